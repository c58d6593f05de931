//! Partitions, which are ordered sequences of changes, and positions in them.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::error::{Error, Result};

/// The name of a partition: one totally ordered sequence of changes in a source.
///
/// The name contains the *lineage* of the sequence, such as a server's identifier and slot, or a file's
/// identity and log generation. So positions of two lineages are never compared by accident. Names that start with `!`
/// belong to the engine; [`crate::model::CheckpointMarker`] lists them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct PartitionId(Arc<str>);

impl PartitionId {
    /// Creates the name of a partition.
    pub fn new(name: impl Into<Arc<str>>) -> Self {
        Self(name.into())
    }

    /// Returns the name.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether this is a `!repair` partition. Lanes save no positions for such a partition: after a restart,
    /// the engine compares again to find the rows that need repair.
    pub fn is_unrecorded(&self) -> bool {
        self.0.starts_with("!repair")
    }

    /// Returns whether only the process that has begun this partition can continue it. The last part of its name is
    /// then `passes-<id>` or `listener-<id>`.
    pub fn is_volatile(&self) -> bool {
        let kind = self
            .0
            .rsplit('/')
            .next()
            .and_then(|last| last.split_once('-'));
        !self.is_engine() && matches!(kind, Some(("passes" | "listener", _)))
    }

    /// Returns whether the partition belongs to the engine, not to a source.
    pub fn is_engine(&self) -> bool {
        self.0.starts_with('!')
    }
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A position in a partition. Positions are ordered like the changes of the partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Position {
    /// Before the first change.
    #[default]
    Start,
    /// A position within the partition: the transaction boundary `at`, plus `ordinal` changes of the next transaction.
    At {
        /// A point between two transactions. Later points have bytes that sort higher. Status shows the bytes as they
        /// are, so backends choose readable ones (`00000000/0153B248`). Empty means the start of the partition.
        at: Arc<[u8]>,
        /// Number of changes between the boundary and this position. It is 0 unless a sink has to split a source
        /// transaction into several commits.
        ordinal: u64,
    },
    /// After the last change of a closed partition.
    End,
}

impl Position {
    /// Creates the position at the boundary `at`.
    pub fn at(at: impl AsRef<[u8]>) -> Self {
        Self::At {
            at: Arc::from(at.as_ref()),
            ordinal: 0,
        }
    }

    /// Returns the boundary bytes: empty at the start, `None` at the end.
    pub fn boundary(&self) -> Option<&[u8]> {
        match self {
            Self::Start => Some(&[]),
            Self::At { at, .. } => Some(at),
            Self::End => None,
        }
    }

    /// Returns the number of changes between the boundary and this position.
    pub fn ordinal(&self) -> u64 {
        match self {
            Self::At { ordinal, .. } => *ordinal,
            Self::Start | Self::End => 0,
        }
    }

    /// Returns the position `n` changes further on, after the same boundary.
    ///
    /// # Panics
    /// If this is the end of a partition, because no change follows it.
    #[must_use]
    pub fn plus(&self, n: u64) -> Self {
        match self {
            Self::Start => Self::At {
                at: Arc::from(&[][..]),
                ordinal: n,
            },
            Self::At { at, ordinal } => Self::At {
                at: Arc::clone(at),
                ordinal: ordinal + n,
            },
            Self::End => panic!("no change may follow the end of a partition"),
        }
    }
}

/// Writes the position as text, without loss. All sinks, status and logs use this form: `start`, `end`, or `@` and the
/// boundary. Bytes outside printable ASCII, `%` and `#` are written as `%XX`. An ordinal other than 0 follows after
/// `#`.
impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start => f.write_str("start"),
            Self::End => f.write_str("end"),
            Self::At { at, ordinal } => {
                f.write_str("@")?;
                for &byte in at.iter() {
                    match byte {
                        0x21..=0x7e if !matches!(byte, b'%' | b'#') => {
                            write!(f, "{}", char::from(byte))?
                        }
                        _ => write!(f, "%{byte:02X}")?,
                    }
                }
                if *ordinal > 0 {
                    write!(f, "#{ordinal}")
                } else {
                    Ok(())
                }
            }
        }
    }
}

impl FromStr for Position {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let broken = || {
            Error::corrupt(format!(
                "cannot read position {text:?}: this version does not know its format"
            ))
        };
        let rest = match text {
            "start" => return Ok(Self::Start),
            "end" => return Ok(Self::End),
            _ => text.strip_prefix('@').ok_or_else(broken)?,
        };
        let (boundary, ordinal) = match rest.split_once('#') {
            Some((boundary, ordinal)) => (boundary, ordinal.parse().map_err(|_| broken())?),
            None => (rest, 0),
        };
        let mut at = Vec::with_capacity(boundary.len());
        let mut bytes = boundary.bytes();
        while let Some(byte) = bytes.next() {
            if byte == b'%' {
                let mut digit = || {
                    bytes
                        .next()
                        .and_then(|d| char::from(d).to_digit(16))
                        .ok_or_else(broken)
                };
                let high = digit()?;
                let low = digit()?;
                at.push(u8::try_from(high * 16 + low).map_err(|_| broken())?);
            } else {
                at.push(byte);
            }
        }
        Ok(Self::At {
            at: at.into(),
            ordinal,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn positions_sort_from_start_through_ordinals_to_end() {
        let order = [
            Position::Start,
            Position::Start.plus(1),
            Position::at("a"),
            Position::at("a").plus(1),
            Position::at("a").plus(2),
            Position::at("b"),
            Position::End,
        ];
        assert!(order.is_sorted(), "{order:?}");
    }

    proptest! {
        #[test]
        fn text_form_is_lossless(at in proptest::collection::vec(any::<u8>(), 0..40), ordinal in 0u64..9) {
            let position = Position::At { at: at.into(), ordinal };
            prop_assert_eq!(position.to_string().parse::<Position>().unwrap(), position);
        }
    }
}
