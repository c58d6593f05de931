//! Encodes iterators, which hold the position of a reader between two calls.
//!
//! An iterator is a text that contains all of its state, so nothing is stored for readers that never come back. A
//! checksum detects damaged and made-up iterators.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;

use crate::rng::hash;

/// The position of an iterator in its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IteratorPosition {
    /// The record with this sequence number is next. If there is none, the first later record is.
    At(u128),
    /// The record after this sequence number is next.
    After(u128),
}

impl IteratorPosition {
    /// Returns the lowest sequence number that may come next.
    pub fn next(self) -> u128 {
        match self {
            Self::At(sequence) => sequence,
            Self::After(sequence) => sequence + 1,
        }
    }
}

/// An iterator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardIterator {
    /// The stream's ARN.
    pub stream: String,
    /// The shard's name.
    pub shard: String,
    /// The position in the shard.
    pub from: IteratorPosition,
    /// The time up to which earlier pages have searched the shard, in milliseconds.
    pub looked: u64,
    /// When the iterator was issued, in milliseconds.
    pub issued: u64,
    /// The reader, which is the same for all iterators that follow from one GetShardIterator.
    pub reader: u64,
}

impl ShardIterator {
    /// Encodes the iterator as text.
    pub fn text(&self) -> String {
        let (how, sequence) = match self.from {
            IteratorPosition::At(sequence) => ("at", sequence),
            IteratorPosition::After(sequence) => ("after", sequence),
        };
        let inner = format!(
            "{}|{how}|{sequence}|{}|{}|{}",
            self.shard, self.looked, self.issued, self.reader
        );
        let sum = hash(format!("{}|{inner}", self.stream).as_bytes());
        format!(
            "{}|1|{}",
            self.stream,
            BASE64.encode(format!("{inner}|{sum:016x}"))
        )
    }

    /// Decodes an iterator; `None` if `text` is not one.
    pub fn parse(text: &str) -> Option<Self> {
        let (stream, rest) = text.split_once("|1|")?;
        let inner = String::from_utf8(BASE64.decode(rest).ok()?).ok()?;
        let (body, sum) = inner.rsplit_once('|')?;
        if u64::from_str_radix(sum, 16).ok()? != hash(format!("{stream}|{body}").as_bytes()) {
            return None;
        }
        let mut parts = body.split('|');
        let shard = parts.next()?.to_owned();
        let how = parts.next()?;
        let sequence = parts.next()?.parse().ok()?;
        let from = if how == "at" {
            IteratorPosition::At(sequence)
        } else {
            IteratorPosition::After(sequence)
        };
        let looked = parts.next()?.parse().ok()?;
        let issued = parts.next()?.parse().ok()?;
        let reader = parts.next()?.parse().ok()?;
        Some(Self {
            stream: stream.to_owned(),
            shard,
            from,
            looked,
            issued,
            reader,
        })
    }
}
