//! Reads rows from `COPY … TO STDOUT (FORMAT binary)`.
//!
//! PostgreSQL's manual describes the format under COPY: a header (signature, flags, extension area), the rows, and -1
//! as the end mark. A row is a field count (i16) and the fields. A field is a length (i32, -1 for null) and that many
//! bytes. A row may span several messages from the server.

use std::pin::Pin;

use bytes::{Buf, Bytes};
use driftless_core::error::{Error, Result};
use futures_util::StreamExt;
use tokio_postgres::CopyOutStream;

use super::super::conn::translate;

const SIGNATURE: &[u8; 11] = b"PGCOPY\n\xff\r\n\0";

/// The rows of a COPY, one after the other.
pub(crate) struct Rows {
    stream: Pin<Box<CopyOutStream>>,
    /// Received bytes that were not read yet. They begin with a row.
    chunk: Bytes,
    parser: Parser,
    /// Length in bytes of the row that was read last.
    last_len: usize,
}

impl Rows {
    pub(crate) fn new(stream: CopyOutStream) -> Self {
        Self { stream: Box::pin(stream), chunk: Bytes::new(), parser: Parser::default(), last_len: 0 }
    }

    /// Waits for the next row and passes its fields to `see`. Returns what `see` returns, or `None` after the last row.
    pub(crate) async fn next<T>(&mut self, see: impl FnOnce(Fields<'_>) -> Result<T>) -> Result<Option<T>> {
        loop {
            match self.parser.parse(&self.chunk)? {
                Step::Row(len) => {
                    let seen = see(Fields { bytes: &self.chunk, spans: &self.parser.fields })?;
                    self.chunk.advance(len);
                    self.last_len = len;
                    return Ok(Some(seen));
                }
                Step::End => {
                    // Read to the end of the stream: the server may still report an error.
                    while let Some(more) = self.stream.next().await {
                        more.map_err(|error| translate(&error, "read a table"))?;
                    }
                    return Ok(None);
                }
                Step::More => {
                    let more = self.stream.next().await.ok_or_else(|| broken("the data ends within a row"))?;
                    let more = more.map_err(|error| translate(&error, "read a table"))?;
                    self.chunk = if self.chunk.is_empty() { more } else { [&self.chunk[..], &more].concat().into() };
                }
            }
        }
    }

    /// Skips the remaining rows, but stops after about `bytes` bytes. Returns whether the end was reached.
    pub(crate) async fn skip_rest(&mut self, bytes: usize) -> Result<bool> {
        let mut skipped = 0;
        while skipped < bytes {
            match self.next(|_| Ok(())).await? {
                Some(()) => skipped += self.last_len,
                None => return Ok(true),
            }
        }
        Ok(false)
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Fields<'a> {
    bytes: &'a [u8],
    spans: &'a [Option<(usize, usize)>],
}

impl<'a> Fields<'a> {
    /// Returns the bytes of field `index`; `None` if the field is null or does not exist.
    pub(crate) fn get(&self, index: usize) -> Option<&'a [u8]> {
        let (start, len) = self.spans.get(index).copied().flatten()?;
        self.bytes.get(start..start + len)
    }
}

/// What the parser found at the start of the received bytes.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// A row of this many bytes. [`Parser::fields`] says where its fields are.
    Row(usize),
    /// The end of all rows.
    End,
    /// Not enough bytes.
    More,
}

/// Finds the rows in received bytes. Remembers where the fields of the last row are.
#[derive(Default)]
struct Parser {
    started: bool,
    fields: Vec<Option<(usize, usize)>>,
}

impl Parser {
    fn parse(&mut self, bytes: &[u8]) -> Result<Step> {
        let mut at = 0;
        if !self.started {
            let Some(header) = bytes.first_chunk::<19>() else { return Ok(Step::More) };
            let extension = u32::from_be_bytes([header[15], header[16], header[17], header[18]]);
            if !header.starts_with(SIGNATURE) || extension != 0 {
                return Err(broken("the data does not begin with a valid header"));
            }
            at = header.len();
        }
        let Some(count) = bytes.get(at..).and_then(|rest| rest.first_chunk()) else { return Ok(Step::More) };
        at += count.len();
        let count = i16::from_be_bytes(*count);
        if count == -1 {
            self.started = true;
            return Ok(Step::End);
        }
        self.fields.clear();
        for _ in 0..count {
            let Some(len) = bytes.get(at..).and_then(|rest| rest.first_chunk()) else { return Ok(Step::More) };
            at += len.len();
            match i32::from_be_bytes(*len) {
                -1 => self.fields.push(None),
                len => {
                    let len = usize::try_from(len).map_err(|_| broken("a field has a negative length"))?;
                    if bytes.len() - at < len {
                        return Ok(Step::More);
                    }
                    self.fields.push(Some((at, len)));
                    at += len;
                }
            }
        }
        self.started = true;
        Ok(Step::Row(at))
    }
}

fn broken(what: &str) -> Error {
    Error::corrupt(format!("cannot read a table in the binary form of COPY: {what}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn stream(rows: &[Vec<Option<Vec<u8>>>]) -> Vec<u8> {
        let mut out = [&SIGNATURE[..], &[0; 8]].concat();
        for row in rows {
            out.extend((row.len() as i16).to_be_bytes());
            for field in row {
                match field {
                    None => out.extend((-1i32).to_be_bytes()),
                    Some(bytes) => {
                        out.extend((bytes.len() as i32).to_be_bytes());
                        out.extend(bytes);
                    }
                }
            }
        }
        out.extend((-1i16).to_be_bytes());
        out
    }

    proptest! {
        #[test]
        fn rows_are_parsed_across_message_boundaries(
            rows in proptest::collection::vec(proptest::collection::vec(proptest::option::of(proptest::collection::vec(any::<u8>(), 0..9)), 0..4), 0..5),
            piece in 1usize..20,
        ) {
            let bytes = stream(&rows);
            let (mut parser, mut held, mut found, mut ended) = (Parser::default(), Vec::new(), Vec::new(), false);
            for piece in bytes.chunks(piece) {
                held.extend_from_slice(piece);
                loop {
                    match parser.parse(&held).unwrap() {
                        Step::Row(len) => {
                            found.push(parser.fields.iter().map(|f| f.map(|(s, l)| held[s..s + l].to_vec())).collect::<Vec<_>>());
                            held.drain(..len);
                        }
                        Step::End => { ended = true; break }
                        Step::More => break,
                    }
                }
            }
            prop_assert!(ended);
            prop_assert_eq!(found, rows);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
            drop(Parser::default().parse(&bytes));
            drop(Parser { started: true, ..Parser::default() }.parse(&bytes));
        }
    }
}
