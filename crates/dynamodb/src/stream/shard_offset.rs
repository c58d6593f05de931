//! Converts shards to partitions, and offsets in a shard to positions of a checkpoint. Pure.
//!
//! A partition's name is `dynamodb/<stream's ARN>/<shard>`. The ARN names the region, the account, the table and the
//! time at which the stream was turned on. So a new stream has new partitions.
//!
//! A position is forty digits, a slash, and twelve digits. The first number is the sequence number of the last record
//! that was read. The second is a Unix time in seconds: the reader has read everything that was written to the shard
//! before that time. Sequence numbers are decimal texts of different lengths, so they are padded with zeros. Positions
//! then sort correctly as bytes.
//!
//! Before the first record, the sequence number is zero. Such a position differs from [`Position::Start`], which sorts
//! before it and means that some lane does not know the shard. DynamoDB keeps records for a day. So driftless can
//! continue from sequence number zero only if the position's time is less than a day ago.
//!
//! DynamoDB tells no sequence number for the end of a shard. So a snapshot position is such a zero, followed by a slash
//! and the time of the snapshot. Positions keep that time for as long as older records may follow.

use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, PartitionId, Position, UnixMicros};

/// LIMIT: digits of a sequence number, set by the service.
const DIGITS: usize = 40;
/// Digits of the shortest sequence number that the service accepts.
const SHORTEST: usize = 21;
/// How many digits the Unix time in a position has.
const SECONDS: usize = 12;
/// The latest time that fits into [`SECONDS`] digits.
const LATEST: i64 = 999_999_999_999;

/// The prefix of the names of this backend's partitions.
const KIND: &str = "dynamodb/";

/// Whether a reader that has seen no record of a shard is at a later time than an `other` one. Such a position sorts
/// before every record, also before those that its snapshot has. False for a partition of another backend.
pub fn is_ahead_without_record(partition: &PartitionId, one: &Position, other: &Position) -> bool {
    if !partition.as_str().starts_with(KIND) {
        return false;
    }
    match (ShardOffset::read(one), ShardOffset::read(other)) {
        (Ok(Some(one)), Ok(Some(other))) => one.is_begin() && one.seen > other.seen,
        _ => false,
    }
}

/// Returns the end of the second in which the snapshot position was taken, if older records may follow `checkpoint`.
pub(crate) fn snapshot_time(checkpoint: &Checkpoint) -> Option<UnixMicros> {
    let second = checkpoint
        .iter()
        .filter(|(partition, _)| shard_of(partition).is_some())
        .filter_map(|(_, position)| ShardOffset::read(position).ok()??.snapshot)
        .max()?;
    second.checked_add(1)?.checked_mul(1_000_000)
}

/// A position in a shard.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ShardOffset {
    /// The sequence number of the last record that was read, padded with zeros.
    number: [u8; DIGITS],
    seen: i64,
    /// The time of the snapshot position, if records from before it may follow.
    snapshot: Option<i64>,
}

impl ShardOffset {
    /// Returns the offset before the first record. `seen` is a Unix time in seconds: the reader has read everything
    /// that was written before that time.
    pub(crate) fn begin(seen: i64) -> Self {
        Self {
            number: [b'0'; DIGITS],
            seen: seen.clamp(0, LATEST),
            snapshot: None,
        }
    }

    pub(crate) fn with_snapshot(self, snapshot: Option<i64>) -> Self {
        Self { snapshot, ..self }
    }

    /// Returns the time of the snapshot position, if records from before it may follow.
    pub(crate) fn snapshot(&self) -> Option<i64> {
        self.snapshot
    }

    /// Returns the offset after the record with the sequence number `number`. `seen` is the record's creation time, in
    /// seconds since the Unix epoch.
    ///
    /// # Errors
    /// Corrupt if `number` is not a sequence number.
    pub(crate) fn after(number: &str, seen: i64) -> Result<Self> {
        let digits = number.trim_start_matches('0').as_bytes();
        if digits.is_empty() || digits.len() > DIGITS || !digits.iter().all(u8::is_ascii_digit) {
            return Err(Error::corrupt(
                "cannot read a record of the table's stream: its sequence number is not valid",
            ));
        }
        let mut offset = Self::begin(seen);
        offset.number[DIGITS - digits.len()..].copy_from_slice(digits);
        Ok(offset)
    }

    /// Returns the sequence number in the form that the service accepts; `None` before the first record.
    pub(crate) fn number(&self) -> Option<String> {
        let digits = self.digits().trim_start_matches('0');
        (!digits.is_empty()).then(|| format!("{digits:0>SHORTEST$}"))
    }

    /// Whether this offset has a higher sequence number than `before`. Ignores the times.
    pub(crate) fn follows(&self, before: &Self) -> bool {
        self.number > before.number
    }

    /// Whether no record of the shard was read yet.
    pub(crate) fn is_begin(&self) -> bool {
        self.number == [b'0'; DIGITS]
    }

    fn digits(&self) -> &str {
        std::str::from_utf8(&self.number).expect("an offset holds digits only")
    }

    /// Returns the Unix time, in seconds, up to which the reader has read everything.
    pub(crate) fn seen(&self) -> i64 {
        self.seen
    }

    /// Converts the offset to a position of a checkpoint.
    pub(crate) fn position(&self) -> Position {
        let snapshot = self
            .snapshot
            .map(|second| format!("/{second}"))
            .unwrap_or_default();
        Position::at(format!(
            "{}/{:0SECONDS$}{snapshot}",
            self.digits(),
            self.seen
        ))
    }

    /// Parses a position of a checkpoint. Returns `None` for [`Position::Start`], which means that some lane has no
    /// position in the shard.
    ///
    /// # Errors
    /// Corrupt if the position does not belong to a shard.
    pub(crate) fn read(position: &Position) -> Result<Option<Self>> {
        let broken =
            || Error::corrupt("cannot read the checkpoint of a shard: its format is unknown");
        let boundary = position.boundary().ok_or_else(broken)?;
        if boundary.is_empty() {
            return Ok(None);
        }
        let text = std::str::from_utf8(boundary).map_err(|_| broken())?;
        let (number, seen) = text.split_once('/').ok_or_else(broken)?;
        let (seen, snapshot) = seen
            .split_once('/')
            .map_or((seen, None), |(seen, snapshot)| (seen, Some(snapshot)));
        let snapshot = snapshot.map(str::parse).transpose().map_err(|_| broken())?;
        let are_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
        if seen.len() != SECONDS || !are_digits(number) || !are_digits(seen) {
            return Err(broken());
        }
        let number = number.as_bytes().try_into().map_err(|_| broken())?;
        Ok(Some(Self {
            number,
            seen: seen.parse().map_err(|_| broken())?,
            snapshot,
        }))
    }
}

/// Returns the partition for a shard of the stream with the ARN `stream`.
pub(crate) fn partition(stream: &str, shard: &str) -> PartitionId {
    PartitionId::new(format!("{KIND}{stream}/{shard}"))
}

/// Returns the stream's ARN and the shard's name from the name of a partition; `None` for another backend's partition.
pub(crate) fn shard_of(partition: &PartitionId) -> Option<(&str, &str)> {
    partition.as_str().strip_prefix(KIND)?.rsplit_once('/')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ARN: &str =
        "arn:aws:dynamodb:us-east-1:000000000000:table/teleport/stream/2026-04-01T12:00:00.000";

    #[test]
    fn only_shard_partitions_are_parsed() {
        let partition = partition(ARN, "shardId-00000001775044800000-0a1b2c3d");
        assert_eq!(
            shard_of(&partition),
            Some((ARN, "shardId-00000001775044800000-0a1b2c3d"))
        );
        for other in ["etcd/1", "pg/1/2/slot", "dynamodb", "dynamodb/none"] {
            assert_eq!(shard_of(&PartitionId::new(other)), None, "{other}");
        }
    }

    #[test]
    fn position_encoding_is_stable() {
        let offset = ShardOffset::after("100000000003498069978", 1_775_044_800).unwrap();
        let text = "@0000000000000000000100000000003498069978/001775044800";
        assert_eq!(offset.position().to_string(), text);
        assert_eq!(
            ShardOffset::read(&text.parse().unwrap()).unwrap(),
            Some(offset)
        );
        let begin = "@0000000000000000000000000000000000000000/001775044800";
        assert_eq!(
            ShardOffset::begin(1_775_044_800).position().to_string(),
            begin
        );
    }

    #[test]
    fn sequence_numbers_keep_the_services_format() {
        for text in [
            "100000000003498069978",
            "9999999999999999999999999999999999999999",
            "000000000000000000017",
        ] {
            assert_eq!(
                ShardOffset::after(text, 0).unwrap().number().as_deref(),
                Some(text)
            );
        }
        assert_eq!(ShardOffset::begin(7).number(), None);
        for broken in [
            "",
            "0",
            "00",
            "-1",
            "1e3",
            "99999999999999999999999999999999999999999",
            "١",
        ] {
            assert!(ShardOffset::after(broken, 0).is_err(), "{broken}");
        }
    }

    #[test]
    fn foreign_positions_are_refused() {
        assert_eq!(ShardOffset::read(&Position::Start).unwrap(), None);
        for broken in ["", "1", "0/0", "00000000/0153B248", "\u{ff}"] {
            assert!(
                broken.is_empty() || ShardOffset::read(&Position::at(broken)).is_err(),
                "{broken}"
            );
        }
        assert!(ShardOffset::read(&Position::End).is_err());
    }

    proptest! {
            #[test]
            fn positions_sort_by_sequence_number(a in 1u128.., b in 1u128.., at in 0i64..2_000_000_000) {
                let offset = |number: u128| ShardOffset::after(&format!("{number:021}"), at).unwrap();
                let one = offset(a);
    let two = offset(b);
                prop_assert_eq!(one.position().cmp(&two.position()), a.cmp(&b));
                prop_assert_eq!(one.cmp(&two), a.cmp(&b));
                prop_assert!(Position::Start < ShardOffset::begin(at).position() && ShardOffset::begin(at).position() < one.position());
                prop_assert_eq!(ShardOffset::read(&one.position()).unwrap(), Some(one));
            }

            #[test]
            fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
                drop(ShardOffset::read(&Position::at(&bytes)));
                drop(ShardOffset::after(&String::from_utf8_lossy(&bytes), 0));
            }
        }
}
