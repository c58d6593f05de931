//! Encodes and decodes the records of a stream at a destination: the items of the checkpoint table. Pure.
//!
//! A stream's keys are divided among *lanes*, which write at the same time. A *division* is one generation of lanes. A
//! new division begins, for example, when the number of lanes changes. The *frontier* is the position in each partition
//! that all lanes have reached.
//!
//! An item's partition key, `Stream`, holds the stream's name. The sort key, `Record`, says what kind of item it is:
//!
//! | `Record` | what it holds |
//! |---|---|
//! | `stream` | owner, scope, the name of the present division, and how often this record was written |
//! | `base/<division>/<slot>` | the frontier that the previous division had reached |
//! | `lane/<division>/<lane>` | its epoch, the number of its last commit, and positions newer than those in its slots |
//! | `beat/<division>/<lane>` | the heartbeat: an epoch and a count |
//! | `at/<division>/<lane>/<slot>` | partition → position |
//!
//! Two kinds of items belong to no stream. They have a marker in `Stream`, and a table's name in `Record`.
//! [`UNFINISHED`] means that driftless has not fully created the table yet. [`RESERVED`] means that the pipeline named
//! in `By` has reserved the table.
//!
//! A commit is one transaction that writes the data, the changed positions and the lane's item. The transaction checks
//! the epoch and the commit number in the lane's item, and raises the number. A claim raises the epoch. Each division
//! gets a random name that is never used again. So a late commit from an earlier division or from a forgotten stream
//! fails: its lane's item no longer exists.
//!
//! Positions are stored in a fixed number of *slots*. The name of a partition decides its slot. Every commit writes the
//! lane's item anyway, so changed positions go into that item first. Once the lane's item holds more than a few
//! positions, a commit also rewrites as many slots as fit into its transaction. So any number of positions may change
//! at once, and nearly all of a transaction's 100 actions are left for data.

use std::collections::{BTreeMap, BTreeSet};

use aws_sdk_dynamodb::types::AttributeValue;
use driftless_core::conditional::StoredStream;
use driftless_core::error::{Error, Result};
use driftless_core::ledger::{Takeover, refuse_other_format, slot_of};
use driftless_core::model::{Checkpoint, Claim, LaneRecord, Owner, PartitionId, PipelineRecord, Position, Scope};

use crate::body::Attributes;

/// The name of the checkpoint table's partition key.
pub const STREAM: &str = "Stream";
/// The name of the checkpoint table's sort key.
pub const RECORD: &str = "Record";
/// The partition key of the item that marks a table as still being created. The item's sort key is the table's name.
/// `!made` is not a valid stream name, so it cannot collide with a stream's records.
pub const UNFINISHED: &str = "!made";
/// The partition key of the item that marks a table as reserved by a pipeline. The item's sort key is the table's name.
pub const RESERVED: &str = "!held";
/// The sort key of a stream's main record.
pub const MAIN: &str = "stream";
/// LIMIT: how many items (slots) share the positions of one lane. A commit always rewrites a whole slot, which is about
/// 4 KB if there are 500 shards. Writing all slots takes 16 of a transaction's 100 actions.
pub const SLOTS: usize = 16;

/// LIMIT: how many positions a lane's own item may hold (about 2 KB) before a commit moves positions into slots.
const AHEAD: usize = 16;

/// The main record of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stream {
    pub format: u32,
    pub owner: String,
    pub layout: String,
    pub extent: String,
    pub lanes: u16,
    pub foreign: bool,
    /// The name of the data table.
    pub table: String,
    /// The service's id of the data table. A new table of the same name has another id. Empty if the table did not
    /// exist yet.
    pub table_id: String,
    /// The random name of the current generation of lanes (division).
    pub division: String,
    /// The highest epoch that any lane had in an earlier generation of lanes (division).
    pub floor: u64,
    /// How often this record was written.
    pub version: u64,
}

impl Stream {
    /// Builds the stream's main record that `claim` writes. `table` is the name and the id of the data table.
    /// `division` names the set of lanes that the claimed lane belongs to. `version` is the record's new version.
    pub fn after(claim: &Claim, takeover: &Takeover, table: (&str, String), division: &str, version: u64) -> Self {
        let Scope { layout, extent, lanes } = claim.scope.clone();
        let (owner, table, table_id) = (claim.owner.0.clone(), table.0.to_owned(), table.1);
        let (format, foreign, floor) = (PipelineRecord::FORMAT, takeover.foreign, takeover.floor);
        let division = division.to_owned();
        Self { format, owner, layout, extent, lanes, foreign, table, table_id, division, floor, version }
    }
}

/// A lane's positions, grouped by slot (the item that stores them). A missing slot means that the lane still uses the
/// positions that it inherited from the previous generation of lanes. An empty slot means that the lane has no
/// positions for the slot's partitions.
pub type Slots = BTreeMap<usize, Checkpoint>;

/// Positions in the lane's own item, which override those in its slots. `None` means that the partition was forgotten.
pub type Ahead = BTreeMap<PartitionId, Option<Position>>;

/// What the destination stores about a claimed lane.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Lane {
    pub epoch: u64,
    pub number: u64,
    /// The lane's heartbeat: its epoch and its count.
    pub heartbeat: (u64, u64),
    pub slots: Slots,
    pub ahead: Ahead,
}

/// The positions that a commit writes: into the lane's own item, and into slots.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct PositionWrites {
    pub ahead: Ahead,
    pub slots: Vec<(usize, Checkpoint)>,
}

/// The part of a stream's records that only the DynamoDB backend needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Own {
    /// See [`Stream::version`].
    pub version: u64,
    /// See [`Stream::table_id`].
    pub table_id: String,
    /// The name of the current generation of lanes; see [`Stream::division`].
    pub division: String,
    /// The sort keys of the current lanes' heartbeats and position slots. The lanes' own items are not included.
    pub records: Vec<String>,
    /// The sort keys of records that are left over from earlier generations of lanes.
    pub leftovers: Vec<String>,
}

impl Own {
    /// Whether the data table was replaced: its current id, `table_id`, differs from the id that the stream has
    /// recorded.
    pub fn is_other_table(&self, table_id: &str) -> bool {
        !self.table_id.is_empty() && self.table_id != table_id
    }
}

/// Returns the sort key of a lane's own item.
pub fn lane(division: &str, lane: u16) -> String {
    format!("lane/{division}/{lane}")
}

/// Returns the sort key of a lane's heartbeat.
pub fn heartbeat(division: &str, lane: u16) -> String {
    format!("beat/{division}/{lane}")
}

/// Returns the sort key of the item that holds part number `slot` of a lane's checkpoint.
pub fn at(division: &str, lane: u16, slot: usize) -> String {
    format!("at/{division}/{lane}/{slot}")
}

/// Returns the sort key of the item that holds part number `slot` of the checkpoint at which new lanes start.
pub fn base(division: &str, slot: usize) -> String {
    format!("base/{division}/{slot}")
}

/// Returns the key of the item `record` of a stream.
pub fn key(stream: &str, record: &str) -> Attributes {
    [(STREAM.to_owned(), s(stream)), (RECORD.to_owned(), s(record))].into()
}

/// Returns an item that holds the positions of `checkpoint`.
pub fn positions(stream: &str, record: &str, checkpoint: &Checkpoint) -> Attributes {
    let all = checkpoint.iter().map(|(partition, at)| (partition.as_str().to_owned(), s(&at.to_string())));
    let mut item = key(stream, record);
    item.insert("Positions".to_owned(), AttributeValue::M(all.collect()));
    item
}

/// Returns the part of `checkpoint` that belongs in the slot `slot`.
pub fn slot(checkpoint: &Checkpoint, slot: usize) -> Checkpoint {
    let inside = checkpoint.iter().filter(|(partition, _)| slot_of(partition, SLOTS) == slot);
    inside.map(|(partition, at)| (partition.clone(), at.clone())).collect()
}

/// Decides how a commit stores `checkpoint`: which slots it rewrites, and which positions go into the lane's own item.
/// At most `room` slots fit into the transaction. `ahead` lists the partitions whose slots are out of date, including
/// partitions that this commit advances or forgets. If a slot is rewritten, its partitions are removed from `ahead`.
pub fn writes(checkpoint: &Checkpoint, ahead: &mut BTreeSet<PartitionId>, room: usize) -> PositionWrites {
    let mut written = Vec::new();
    if ahead.len() > AHEAD {
        let mut waiting = [0_usize; SLOTS];
        ahead.iter().for_each(|partition| waiting[slot_of(partition, SLOTS)] += 1);
        written = (0..SLOTS).filter(|slot| waiting[*slot] > 0).collect();
        // If there is no room for all slots, write those that remove the most partitions from `ahead`.
        written.sort_by_key(|slot| std::cmp::Reverse(waiting[*slot]));
        written.truncate(room);
        ahead.retain(|partition| !written.contains(&slot_of(partition, SLOTS)));
    }
    let at = |partition: &PartitionId| checkpoint.names(partition).then(|| checkpoint.get(partition).clone());
    PositionWrites {
        ahead: ahead.iter().map(|partition| (partition.clone(), at(partition))).collect(),
        slots: written.into_iter().map(|number| (number, slot(checkpoint, number))).collect(),
    }
}

/// Encodes a lane's newest positions as an attribute of the lane's item. They stay there until a commit moves them into
/// separate items (slots).
pub fn ahead(ahead: &Ahead) -> AttributeValue {
    let one = |(partition, at): (&PartitionId, &Option<Position>)| {
        let at = at.as_ref().map_or(AttributeValue::Null(true), |at| s(&at.to_string()));
        (partition.as_str().to_owned(), at)
    };
    AttributeValue::M(ahead.iter().map(one).collect())
}

impl Stream {
    /// Returns the item that holds the record.
    pub fn item(&self, stream: &str) -> Attributes {
        let mut item = key(stream, MAIN);
        for (name, value) in [
            ("Format", n(self.format)),
            ("Owner", s(&self.owner)),
            ("Layout", s(&self.layout)),
            ("Extent", s(&self.extent)),
            ("Lanes", n(self.lanes)),
            ("Foreign", AttributeValue::Bool(self.foreign)),
            ("Table", s(&self.table)),
            ("TableId", s(&self.table_id)),
            ("Division", s(&self.division)),
            ("Floor", n(self.floor)),
            ("Version", n(self.version)),
        ] {
            item.insert(name.to_owned(), value);
        }
        item
    }

    /// Reads the record from its item.
    ///
    /// # Errors
    /// Config if the record has another format.
    pub fn read(item: &Attributes) -> Result<Self> {
        let format = number(item, "Format")?;
        refuse_other_format(format)?;
        Ok(Self {
            format: u32::try_from(format).map_err(|_| broken())?,
            owner: text(item, "Owner")?,
            layout: text(item, "Layout")?,
            extent: text(item, "Extent")?,
            lanes: u16::try_from(number(item, "Lanes")?).map_err(|_| broken())?,
            foreign: matches!(item.get("Foreign"), Some(AttributeValue::Bool(true))),
            table: text(item, "Table")?,
            table_id: text(item, "TableId").unwrap_or_default(),
            division: text(item, "Division")?,
            floor: number(item, "Floor")?,
            version: number(item, "Version")?,
        })
    }
}

impl Lane {
    /// Decodes a lane's own item. Leaves `heartbeat` and `slots` empty, because other items hold them.
    pub fn read(item: &Attributes) -> Result<Self> {
        let (epoch, number) = (number(item, "Epoch")?, number(item, "Number")?);
        Ok(Self { epoch, number, ahead: read_ahead(item)?, ..Self::default() })
    }

    /// Reads the item of a lane's heartbeat. Returns the epoch and the count.
    pub fn read_heartbeat(item: &Attributes) -> Result<(u64, u64)> {
        Ok((number(item, "Epoch")?, number(item, "Count")?))
    }

    /// Returns the lane's checkpoint. The sink has every change up to that checkpoint. `base` holds the positions at
    /// which the lane started.
    pub fn checkpoint(&self, base: &Slots) -> Checkpoint {
        let mut all = Checkpoint::default();
        for slot in 0..SLOTS {
            if let Some(inside) = self.slots.get(&slot).or_else(|| base.get(&slot)) {
                all.merge(inside);
            }
        }
        all.retain(|partition| !self.ahead.contains_key(partition));
        for (partition, at) in &self.ahead {
            if let Some(at) = at {
                all.advance(partition, at);
            }
        }
        all
    }

    /// Returns the lane's record in the form that all sinks share.
    pub fn record(&self, base: &Slots) -> LaneRecord {
        let heartbeat = if self.heartbeat.0 == self.epoch { self.heartbeat.1 } else { 0 };
        LaneRecord { epoch: self.epoch, number: self.number, heartbeat, checkpoint: self.checkpoint(base) }
    }
}

/// Reads all items of a stream; `None` if the stream's main record is not among them.
pub fn read(items: &[Attributes]) -> Result<Option<StoredStream<Own>>> {
    let named = items.iter().map(|item| Ok((text(item, RECORD)?, item))).collect::<Result<Vec<_>>>()?;
    let Some((_, main)) = named.iter().find(|(record, _)| record == MAIN) else { return Ok(None) };
    let Stream { format, owner, layout, extent, lanes, foreign, table, table_id, division, floor, version } =
        Stream::read(main)?;
    let mut own = Own { version, table_id, division, records: Vec::new(), leftovers: Vec::new() };
    let (mut base, mut claimed) = (Slots::new(), BTreeMap::<u16, Lane>::new());
    for (record, item) in named {
        let parts: Vec<&str> = record.split('/').collect();
        let slot = |text: &str| text.parse().ok().filter(|slot| *slot < SLOTS).ok_or_else(broken);
        let number = |text: &str| text.parse::<u16>().map_err(|_| broken());
        match parts[..] {
            [MAIN] => continue,
            [_, division, ..] if division != own.division => {
                own.leftovers.push(record);
                continue;
            }
            ["lane", _, lane] => {
                let lane = claimed.entry(number(lane)?).or_default();
                *lane = Lane { slots: std::mem::take(&mut lane.slots), heartbeat: lane.heartbeat, ..Lane::read(item)? };
                continue;
            }
            ["base", _, at] => drop(base.insert(slot(at)?, read_positions(item)?)),
            ["beat", _, lane] => claimed.entry(number(lane)?).or_default().heartbeat = Lane::read_heartbeat(item)?,
            ["at", _, lane, at] => {
                claimed.entry(number(lane)?).or_default().slots.insert(slot(at)?, read_positions(item)?);
            }
            // The format allows further records.
            _ => continue,
        }
        own.records.push(record);
    }
    // An unclaimed lane is at the frontier of the previous division. A lane whose own item is missing counts as
    // unclaimed, too: another process has just begun a new division, or removed the stream.
    let unclaimed = LaneRecord { checkpoint: Lane::default().checkpoint(&base), ..LaneRecord::default() };
    let lane = |lane: u16| claimed.get(&lane).filter(|lane| lane.epoch > 0).map(|lane| lane.record(&base));
    let found = (0..lanes).map(|number| lane(number).unwrap_or_else(|| unclaimed.clone())).collect();
    let (owner, scope) = (Owner(owner), Scope { layout, extent, lanes });
    let record = PipelineRecord { format, owner, scope, foreign, lanes: found };
    Ok(Some(StoredStream { record, target: table, floor, own }))
}

/// Reads the positions in the item of a slot.
pub fn read_positions(item: &Attributes) -> Result<Checkpoint> {
    let Some(AttributeValue::M(all)) = item.get("Positions") else { return Err(broken()) };
    let one = |(partition, at): (&String, &AttributeValue)| {
        let at = at.as_s().map_err(|_| broken())?.parse()?;
        Ok((PartitionId::new(partition.as_str()), at))
    };
    all.iter().map(one).collect()
}

fn read_ahead(item: &Attributes) -> Result<Ahead> {
    let Some(all) = item.get("Ahead") else { return Ok(Ahead::new()) };
    let one = |(partition, at): (&String, &AttributeValue)| {
        let at = match at {
            AttributeValue::Null(_) => None,
            AttributeValue::S(at) => Some(at.parse()?),
            _ => return Err(broken()),
        };
        Ok((PartitionId::new(partition.as_str()), at))
    };
    all.as_m().map_err(|_| broken())?.iter().map(one).collect()
}

/// Encodes a number as an attribute's value.
pub fn n(number: impl ToString) -> AttributeValue {
    AttributeValue::N(number.to_string())
}

/// Encodes a string as an attribute's value.
pub fn s(text: &str) -> AttributeValue {
    AttributeValue::S(text.to_owned())
}

fn number(item: &Attributes, name: &str) -> Result<u64> {
    item.get(name).and_then(|value| value.as_n().ok()).and_then(|text| text.parse().ok()).ok_or_else(broken)
}

fn text(item: &Attributes, name: &str) -> Result<String> {
    item.get(name).and_then(|value| value.as_s().ok()).cloned().ok_or_else(broken)
}

fn broken() -> Error {
    Error::corrupt("cannot read the checkpoint table: a record is damaged, or another program has changed it")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream() -> Stream {
        Stream {
            format: 1,
            owner: "test".into(),
            layout: "teleport dynamodb dynamodb".into(),
            extent: String::new(),
            lanes: 2,
            foreign: true,
            table: "teleport".into(),
            table_id: "one".into(),
            division: "d2".into(),
            floor: 3,
            version: 9,
        }
    }

    fn reached(text: &str) -> Checkpoint {
        [(PartitionId::new("p"), Position::at(text))].into_iter().collect()
    }

    fn item(record: &str, all: &[(&str, AttributeValue)]) -> Attributes {
        let mut item = key("s", record);
        item.extend(all.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
        item
    }

    #[test]
    fn stream_record_is_restored_from_its_items() {
        let in_slot = slot_of(&PartitionId::new("p"), SLOTS);
        let items = [
            stream().item("s"),
            positions("s", &base("d2", in_slot), &reached("3")),
            item(&lane("d2", 0), &[("Epoch", n(5)), ("Number", n(7))]),
            item(&lane("d1", 0), &[("Epoch", n(2)), ("Number", n(2))]),
            item(&heartbeat("d2", 0), &[("Epoch", n(5)), ("Count", n(4))]),
            positions("s", &at("d2", 0, in_slot), &reached("9")),
            positions("s", &at("d1", 1, in_slot), &reached("99")),
        ];
        assert_eq!(Stream::read(&items[0]).unwrap(), stream());
        let StoredStream { record, target, floor, own } = read(&items).unwrap().unwrap();
        assert_eq!((&target[..], floor, own.version, &own.division[..]), ("teleport", 3, 9, "d2"));
        assert_eq!(own.leftovers, ["lane/d1/0", &format!("at/d1/1/{in_slot}")]);
        assert_eq!(own.records, [format!("base/d2/{in_slot}"), "beat/d2/0".into(), format!("at/d2/0/{in_slot}")]);
        assert_eq!(record.lanes[0], LaneRecord { epoch: 5, number: 7, heartbeat: 4, checkpoint: reached("9") });
        assert_eq!(record.lanes[1], LaneRecord { checkpoint: reached("3"), ..LaneRecord::default() });
        assert_eq!(record.frontier(), reached("3"));
        assert!(read(&items[1..]).unwrap().is_none());
    }

    #[test]
    fn empty_slot_overrides_the_base_checkpoint() {
        let base = Slots::from([(slot_of(&PartitionId::new("p"), SLOTS), reached("3"))]);
        let mut lane = Lane::default();
        assert_eq!(lane.checkpoint(&base), reached("3"));
        lane.slots.insert(slot_of(&PartitionId::new("p"), SLOTS), Checkpoint::default());
        assert_eq!(
            lane.checkpoint(&base),
            Checkpoint::default(),
            "a forgotten partition must not return from the base checkpoint"
        );
    }

    /// Reads the lane back after each commit, whichever items hold its positions.
    #[test]
    fn checkpoint_is_restored_after_commits_of_any_size() {
        let name = |n: usize| PartitionId::new(format!("p{n}"));
        let (mut lane, mut names, mut checkpoint) = (Lane::default(), BTreeSet::new(), Checkpoint::default());
        let base = Slots::from([(slot_of(&name(0), SLOTS), [(name(0), Position::at("0"))].into_iter().collect())]);
        checkpoint.merge(&base[&slot_of(&name(0), SLOTS)]);
        let (mut most, mut slots) = (0, 0);
        for step in 0..300_usize {
            // At first many partitions move, as they do at a pin, later only a few. Some are forgotten in between.
            let moved: Vec<_> = (0..if step == 0 { 120 } else { 4 }).map(|n| name((step * 7 + n) % 120)).collect();
            let gone = (step % 5 == 4).then(|| name(step % 120));
            checkpoint.retain(|partition| Some(partition) != gone.as_ref());
            for partition in moved.iter().filter(|partition| Some(*partition) != gone.as_ref()) {
                checkpoint.advance(partition, &Position::at(format!("{step:04}")));
            }
            names.extend(moved.into_iter().chain(gone));
            let room = if step == 0 { 99 } else { 1 };
            let writes = writes(&checkpoint, &mut names, room);
            assert!(writes.slots.len() <= room);
            slots += writes.slots.len();
            let mut item = item(&super::lane("d", 0), &[("Epoch", n(1)), ("Number", n(step))]);
            item.insert("Ahead".into(), ahead(&writes.ahead));
            lane = Lane { slots: lane.slots, ..Lane::read(&item).unwrap() };
            for (number, inside) in writes.slots {
                lane.slots.insert(number, read_positions(&positions("s", "r", &inside)).unwrap());
            }
            assert_eq!(lane.checkpoint(&base), checkpoint, "after {step}");
            assert_eq!(lane.ahead.keys().cloned().collect::<BTreeSet<_>>(), names);
            most = most.max(names.len());
        }
        assert!(most <= 2 * AHEAD, "the lane's own item must hold few positions, not {most}");
        assert!(slots < 2 * 300, "commits must write few slots, not {slots}");
    }

    #[test]
    fn broken_and_newer_records_are_refused() {
        let newer = item(MAIN, &[("Format", n(99))]);
        assert!(read(&[newer]).err().unwrap().to_string().contains("format 99"));
        for broken in [item(MAIN, &[]), item(MAIN, &[("Format", s("1"))]), Attributes::new()] {
            assert!(read(&[broken]).is_err());
        }
    }
}
