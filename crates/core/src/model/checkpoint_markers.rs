//! The entries that the engine keeps in a checkpoint, beside the positions of the source. Their names begin with `!`.
//!
//! A *generation* is a first copy or a resync; each new one has the next number. A *walk* reads one store from end to
//! end, in ranges.
//!
//! | partition | meaning |
//! |---|---|
//! | `!snapshot/<n>` | generation *n* is pinned in this lane; `End`: its walk over the source is finished |
//! | `!snapshot/<n>/<range>` | position of that walk in a range; removed when the walk is finished |
//! | `!sweep/<n>`, `!sweep/<n>/<range>` | the same for the resync's walk over the sink, which removes extra rows |
//! | `!clone/<n>`, `!clone/<n>/<range>` | the same as `!snapshot` for `clone`, which does not pin the source |
//! | `!settled/<n>` | `End`: the sink has become consistent in generation *n*, and stays so at later checkpoints |
//! | `!loaded` | `End`: a complete copy was made once, so a new generation resyncs |
//! | `!accepted/<time>/<n>` | `End`: the sink has then caught up with accepted changes, which left *n* vital items |
//! | `!left/<n>/<class>` | `End`: they left *n* items without expiry in this class |
//! | `!scope/<hash>` | `End`: hash of what the copy covers: its tables, exclusions and masks |
//! | `!table/` | `End`: every table of the copy has a `!table/<id>` entry |
//! | `!table/<id>` | a table of the copy; the position is a fingerprint of its definition, or `End` if unknown |
//! | `!stale/<name>` | `End`: this table lacks changes, whatever the positions say; it is resynced alone |
//! | `!over/<partition>` | `End`: the lanes are forgetting this closed partition; some lanes may still list it |
//! | `!replaced` | `End`: the sink found that its data does not match these positions |
//! | `!reset` | `End`: the lanes were reset, so the sink may hold rows whose positions are unknown |
//! | `!cloned/<scope>/<keys>` | `End`: digest of the keys that a finished `clone` left in the sink |
//! | `!heartbeat/<server>` | time at which this server's newest heartbeat in the source expires |
//! | `!source/<hash>` | `End`: identity of the source; absent if the copied data already identifies its source |
//! | `!lineage/<text>` | `End`: what tells the source from a restored backup of it |
//!
//! Each lane has its own `!snapshot/<n>`, which shows that the lane is pinned. The lane's position cannot show that: it
//! may be `Start` before and after the pin.

use std::fmt;

use crate::model::{Checkpoint, PartitionId, Position, UnixMicros};

/// Identifies a walk: a scan of one store from end to end. `Snapshot` and `Sweep` hold the number of their generation
/// (a first copy or a resync). `Clone` holds the number of the `clone` run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FullScanId {
    /// The scan of the source in a first copy or a resync.
    Snapshot(u64),
    /// The scan of the sink in a resync, which removes extra rows.
    Sweep(u64),
    /// The scan of the source by `clone`, which does not pin the source.
    Clone(u64),
}

/// An entry that the engine adds to a checkpoint, beside the source's positions. It is stored as a partition whose name
/// begins with `!`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckpointMarker<'a> {
    /// A whole walk.
    Walk(FullScanId),
    /// One range of a walk, with the name of the range.
    Range(FullScanId, &'a str),
    /// The sink was consistent in the generation with this number.
    Settled(u64),
    /// The sink has held a complete copy before, so a new generation resyncs instead of copying everything.
    Loaded,
    /// When the sink has last caught up with accepted changes, in microseconds since 1970, and how many vital items
    /// they have left.
    Accepted(UnixMicros, usize),
    /// How many items without expiry they have left in a class.
    Left(u64, &'a str),
    /// The hash of the copy's scope.
    Scope(&'a str),
    /// The id of a table that the copy covers. An extra entry with an empty id says that all tables are listed.
    Table(&'a str),
    /// The name of a table that lacks changes which the other tables have.
    Stale(&'a str),
    /// A closed partition that the lanes are removing from their checkpoints.
    Ended(&'a str),
    /// The sink's data does not match its checkpoints, for example because a table was dropped.
    Replaced,
    /// The lanes were reset. The sink may hold rows, and no position says which.
    Reset,
    /// The scope of a finished `clone`, and a digest of the keys that it left in the sink: `<scope>/<keys>`.
    Cloned(&'a str),
    /// The source's commit counter when a `clone` began.
    Commits(u64),
    /// A server that has written a heartbeat at the source.
    Heartbeat(&'a str),
    /// The hash of the source's identity.
    Source(&'a str),
    /// The source's lineage when the snapshot position was taken, or the one into which the stream has gone on since.
    Lineage(&'a str),
}

impl FullScanId {
    /// Returns the walk whose progress `partition` records, or `None` if the partition belongs to no walk.
    pub fn of(partition: &PartitionId) -> Option<Self> {
        CheckpointMarker::of(partition)?.walk()
    }

    /// Returns the partition that records this walk.
    pub fn id(self) -> PartitionId {
        CheckpointMarker::Walk(self).id()
    }

    /// Returns the partition that records the range `name` of this walk.
    pub fn range(self, name: &str) -> PartitionId {
        CheckpointMarker::Range(self, name).id()
    }

    /// Returns the ranges of this walk in `checkpoint`, with their positions.
    pub fn ranges(self, checkpoint: &Checkpoint) -> impl Iterator<Item = (&str, &Position)> {
        checkpoint
            .entries()
            .filter_map(move |(entry, position)| match entry {
                CheckpointMarker::Range(walk, name) if walk == self => Some((name, position)),
                _ => None,
            })
    }

    /// Returns the generation number, or the number of the `clone` run.
    pub fn number(self) -> u64 {
        match self {
            Self::Snapshot(number) | Self::Sweep(number) | Self::Clone(number) => number,
        }
    }
}

impl<'a> CheckpointMarker<'a> {
    /// Reads an entry from the name of its partition. Returns `None` for a partition of the source.
    pub fn of(partition: &'a PartitionId) -> Option<Self> {
        let name = partition.as_str().strip_prefix('!')?;
        let (kind, rest) = name.split_once('/').unwrap_or((name, ""));
        match kind {
            "settled" => rest.parse().ok().map(Self::Settled),
            "loaded" => Some(Self::Loaded),
            "accepted" => {
                let (at, vital) = rest.split_once('/')?;
                Some(Self::Accepted(at.parse().ok()?, vital.parse().ok()?))
            }
            "left" => {
                let (items, class) = rest.split_once('/')?;
                Some(Self::Left(items.parse().ok()?, class))
            }
            "scope" => Some(Self::Scope(rest)),
            "table" => Some(Self::Table(rest)),
            "stale" => Some(Self::Stale(rest)),
            "over" => Some(Self::Ended(rest)),
            "replaced" => Some(Self::Replaced),
            "reset" => Some(Self::Reset),
            "cloned" => Some(Self::Cloned(rest)),
            "commits" => rest.parse().ok().map(Self::Commits),
            "heartbeat" => Some(Self::Heartbeat(rest)),
            "source" => Some(Self::Source(rest)),
            "lineage" => Some(Self::Lineage(rest)),
            _ => {
                let walk = match kind {
                    "snapshot" => FullScanId::Snapshot,
                    "sweep" => FullScanId::Sweep,
                    "clone" => FullScanId::Clone,
                    _ => return None,
                };
                match rest.split_once('/') {
                    None => Some(Self::Walk(walk(rest.parse().ok()?))),
                    Some((number, range)) => Some(Self::Range(walk(number.parse().ok()?), range)),
                }
            }
        }
    }

    /// Returns the walk of a [`Self::Walk`] or [`Self::Range`], and `None` for any other entry.
    pub fn walk(self) -> Option<FullScanId> {
        if let Self::Walk(walk) | Self::Range(walk, _) = self {
            Some(walk)
        } else {
            None
        }
    }

    /// Returns the partition that has this entry as its name.
    pub fn id(self) -> PartitionId {
        PartitionId::new(self.to_string())
    }
}

impl fmt::Display for FullScanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Snapshot(number) => write!(f, "!snapshot/{number}"),
            Self::Sweep(number) => write!(f, "!sweep/{number}"),
            Self::Clone(number) => write!(f, "!clone/{number}"),
        }
    }
}

impl fmt::Display for CheckpointMarker<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Walk(walk) => write!(f, "{walk}"),
            Self::Range(walk, name) => write!(f, "{walk}/{name}"),
            Self::Settled(generation) => write!(f, "!settled/{generation}"),
            Self::Loaded => f.write_str("!loaded"),
            Self::Accepted(at, vital) => write!(f, "!accepted/{at}/{vital}"),
            Self::Left(items, class) => write!(f, "!left/{items}/{class}"),
            Self::Scope(hash) => write!(f, "!scope/{hash}"),
            Self::Table(stamp) => write!(f, "!table/{stamp}"),
            Self::Stale(name) => write!(f, "!stale/{name}"),
            Self::Ended(partition) => write!(f, "!over/{partition}"),
            Self::Replaced => f.write_str("!replaced"),
            Self::Reset => f.write_str("!reset"),
            Self::Cloned(keys) => write!(f, "!cloned/{keys}"),
            Self::Commits(counter) => write!(f, "!commits/{counter}"),
            Self::Heartbeat(server) => write!(f, "!heartbeat/{server}"),
            Self::Source(hash) => write!(f, "!source/{hash}"),
            Self::Lineage(text) => write!(f, "!lineage/{text}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the names of all entries with fixed texts. Checkpoints in destinations contain them, so they may never
    /// change.
    #[test]
    fn names_of_points_are_stable() {
        let walks = [
            FullScanId::Snapshot(7),
            FullScanId::Sweep(7),
            FullScanId::Clone(7),
        ];
        let entries = [
            (CheckpointMarker::Walk(walks[0]), "!snapshot/7"),
            (
                CheckpointMarker::Range(walks[0], "a/b..c"),
                "!snapshot/7/a/b..c",
            ),
            (CheckpointMarker::Walk(walks[1]), "!sweep/7"),
            (CheckpointMarker::Range(walks[1], ".."), "!sweep/7/.."),
            (CheckpointMarker::Walk(walks[2]), "!clone/7"),
            (CheckpointMarker::Range(walks[2], ""), "!clone/7/"),
            (CheckpointMarker::Settled(7), "!settled/7"),
            (CheckpointMarker::Loaded, "!loaded"),
            (CheckpointMarker::Accepted(17, 3), "!accepted/17/3"),
            (CheckpointMarker::Left(40, "a/b"), "!left/40/a/b"),
            (CheckpointMarker::Scope("x"), "!scope/x"),
            (CheckpointMarker::Table(""), "!table/"),
            (CheckpointMarker::Table("1/2"), "!table/1/2"),
            (CheckpointMarker::Ended("table/shard"), "!over/table/shard"),
            (CheckpointMarker::Replaced, "!replaced"),
            (CheckpointMarker::Cloned("x/12"), "!cloned/x/12"),
            (CheckpointMarker::Commits(9), "!commits/9"),
            (CheckpointMarker::Heartbeat("a/b"), "!heartbeat/a/b"),
            (CheckpointMarker::Source("x"), "!source/x"),
        ];
        for (entry, name) in entries {
            assert_eq!(entry.to_string(), name);
            assert_eq!(CheckpointMarker::of(&PartitionId::new(name)), Some(entry));
        }
        for other in [
            "pg/7/5/slot",
            "!repair",
            "!snapshot/x",
            "!snapshot",
            "!unknown/1",
        ] {
            assert_eq!(
                CheckpointMarker::of(&PartitionId::new(other)),
                None,
                "{other}"
            );
        }
    }
}
