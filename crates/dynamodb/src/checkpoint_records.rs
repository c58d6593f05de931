//! Encodes and decodes the records of a pipeline at a destination: the items of the checkpoint table. Pure.
//!
//! A pipeline's keys are divided among *lanes*, which write at the same time. A *division* is one generation of lanes.
//! A new division begins, for example, when the number of lanes changes. The *frontier* is the position in each
//! partition that all lanes have reached.
//!
//! An item's partition key, `Pipeline`, holds the pipeline's name. The sort key, `Record`, says what kind of item it
//! is:
//!
//! | `Record` | what it holds |
//! |---|---|
//! | `manifest` | the manifest, the data table's id, the name of the present division, and how often it was written |
//! | `lane/<division>/<lane>` | its epoch, the number of its last commit, and positions newer than those in its slots |
//! | `beat/<division>/<lane>` | the keepalive: an epoch and a count |
//! | `at/<division>/<lane>/<slot>` | partition → position |
//!
//! Three kinds of items belong to no pipeline. They have a marker in `Pipeline`, and a table's name in `Record`.
//! [`UNFINISHED`] means that driftless has not fully created the table yet. [`RESERVED`] means that the pipeline named
//! in `By` has reserved the table. [`CONTROL`] has its control record.
//!
//! A commit is one transaction that writes the data, the changed positions and the lane's item. The transaction checks
//! the epoch and the commit number in the lane's item, and raises the number. A claim raises the epoch. Each division
//! gets a random name that is never used again. So a late commit from an earlier division or from a forgotten pipeline
//! fails: its lane's item no longer exists.
//!
//! Positions are stored in a fixed number of *slots*. The name of a partition decides its slot. Every commit writes the
//! lane's item anyway, so changed positions go into that item first. Once the lane's item holds more than a few
//! positions, a commit also rewrites as many slots as fit into its transaction. So any number of positions may change
//! at once, and nearly all of a transaction's 100 actions are left for data.

use std::collections::{BTreeMap, BTreeSet};

use aws_sdk_dynamodb::types::AttributeValue;
use driftless_core::conditional_sink::StoredPipelineRecords;
use driftless_core::error::Result;
use driftless_core::lane_ownership::slot_of;
use driftless_core::model::versioned_document::damaged;
use driftless_core::model::{Checkpoint, LaneRecord, PartitionId, PipelineRecord, Position};

use crate::format_1::{self, Format1Migration};
use crate::row_body::ItemAttributes;

/// The name of the checkpoint table's partition key.
pub(crate) const PIPELINE: &str = "Pipeline";
/// The name of the checkpoint table's sort key.
pub(crate) const RECORD: &str = "Record";
/// The partition key of the item that marks a table as still being created. The item's sort key is the table's name.
/// `!made` is not a valid pipeline name, so it cannot collide with a pipeline's records.
pub(crate) const UNFINISHED: &str = "!made";
/// The partition key of the item that marks a table as reserved by a pipeline. The item's sort key is the table's name.
pub(crate) const RESERVED: &str = "!held";
/// The partition key of the item with a table's control record. The item's sort key is the table's name.
pub(crate) const CONTROL: &str = "!control";
/// The attribute that holds a manifest or a control record.
pub(crate) const JSON: &str = "Json";
/// The sort key of a pipeline's manifest.
pub(crate) const MAIN: &str = "manifest";
/// LIMIT: how many items (slots) share the positions of one lane. A commit always rewrites a whole slot, which is about
/// 4 KB if there are 500 shards. Writing all slots takes 16 of a transaction's 100 actions.
pub(crate) const SLOTS: usize = 16;

/// LIMIT: how many positions a lane's own item may hold (about 2 KB) before a commit moves positions into slots.
const AHEAD: usize = 16;

/// A lane's positions, grouped by slot (the item that stores them).
pub(crate) type PositionSlots = BTreeMap<usize, Checkpoint>;

/// Positions in the lane's own item, which override those in its slots. `None` means that the partition was forgotten.
pub(crate) type InlinePositions = BTreeMap<PartitionId, Option<Position>>;

/// What the destination stores about a claimed lane.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct DynamoLaneRecord {
    pub epoch: u64,
    pub number: u64,
    /// The lane's keepalive: its epoch and its count.
    pub keepalive: (u64, u64),
    pub slots: PositionSlots,
    pub ahead: InlinePositions,
}

/// The positions that a commit writes: into the lane's own item, and into slots.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(crate) struct CheckpointPositionWrites {
    pub ahead: InlinePositions,
    pub slots: Vec<(usize, Checkpoint)>,
}

/// The part of a pipeline's records that only the DynamoDB backend needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DynamoLedgerFields {
    /// How often the manifest was written.
    pub version: u64,
    /// The service's id of the data table. A new table of the same name has another id. Empty if there was none yet.
    pub table_id: String,
    /// The random name of the current set of lanes.
    pub division: String,
    /// The sort keys of the current lanes' keepalives and position slots. The lanes' own items are not included.
    pub records: Vec<String>,
    /// The sort keys of records that are left over from earlier generations of lanes.
    pub leftovers: Vec<String>,
    /// Set while the pipeline's records have format 1.
    pub format_1: Option<Format1Migration>,
}

impl DynamoLedgerFields {
    /// Returns the sort key of the pipeline's manifest.
    pub(crate) fn main(&self) -> &'static str {
        match self.format_1 {
            Some(_) => format_1::MAIN,
            None => MAIN,
        }
    }

    /// Whether the data table was replaced: its current id, `table_id`, differs from the id that the pipeline has
    /// recorded.
    pub(crate) fn is_other_table(&self, table_id: &str) -> bool {
        !self.table_id.is_empty() && self.table_id != table_id
    }
}

/// Returns the sort key of a lane's own item.
pub(crate) fn lane(division: &str, lane: u16) -> String {
    format!("lane/{division}/{lane}")
}

/// Returns the sort key of a lane's keepalive.
pub(crate) fn keepalive(division: &str, lane: u16) -> String {
    format!("beat/{division}/{lane}")
}

/// Returns the sort key of the item that holds part number `slot` of a lane's checkpoint.
pub(crate) fn at(division: &str, lane: u16, slot: usize) -> String {
    format!("at/{division}/{lane}/{slot}")
}

/// Returns the key of the item `record` of a pipeline, in a table whose partition key has the name `key_name`.
pub(crate) fn key(key_name: &str, pipeline: &str, record: &str) -> ItemAttributes {
    [
        (key_name.to_owned(), s(pipeline)),
        (RECORD.to_owned(), s(record)),
    ]
    .into()
}

/// Returns an item that holds the positions of `checkpoint`.
pub(crate) fn positions(
    key_name: &str,
    pipeline: &str,
    record: &str,
    checkpoint: &Checkpoint,
) -> ItemAttributes {
    let mut item = key(key_name, pipeline, record);
    item.insert("Positions".to_owned(), position_map(checkpoint));
    item
}

/// Encodes the positions of a slot as an attribute.
pub(crate) fn position_map(checkpoint: &Checkpoint) -> AttributeValue {
    let all = checkpoint
        .iter()
        .map(|(partition, at)| (partition.as_str().to_owned(), s(&at.to_string())));
    AttributeValue::M(all.collect())
}

/// Returns the part of `checkpoint` that belongs in the slot `slot`.
pub(crate) fn slot(checkpoint: &Checkpoint, slot: usize) -> Checkpoint {
    let inside = checkpoint
        .iter()
        .filter(|(partition, _)| slot_of(partition, SLOTS) == slot);
    inside
        .map(|(partition, at)| (partition.clone(), at.clone()))
        .collect()
}

/// Decides how a commit stores `checkpoint`: which slots it rewrites, and which positions go into the lane's own item.
/// At most `room` slots fit into the transaction. `ahead` lists the partitions whose slots are out of date, including
/// partitions that this commit advances or forgets. If a slot is rewritten, its partitions are removed from `ahead`.
pub(crate) fn writes(
    checkpoint: &Checkpoint,
    ahead: &mut BTreeSet<PartitionId>,
    room: usize,
) -> CheckpointPositionWrites {
    let mut written = Vec::new();
    if ahead.len() > AHEAD {
        let mut waiting = [0_usize; SLOTS];
        ahead
            .iter()
            .for_each(|partition| waiting[slot_of(partition, SLOTS)] += 1);
        written = (0..SLOTS).filter(|slot| waiting[*slot] > 0).collect();
        // If there is no room for all slots, write those that remove the most partitions from `ahead`.
        written.sort_by_key(|slot| std::cmp::Reverse(waiting[*slot]));
        written.truncate(room);
        ahead.retain(|partition| !written.contains(&slot_of(partition, SLOTS)));
    }
    let at = |partition: &PartitionId| {
        checkpoint
            .names(partition)
            .then(|| checkpoint.get(partition).clone())
    };
    CheckpointPositionWrites {
        ahead: ahead
            .iter()
            .map(|partition| (partition.clone(), at(partition)))
            .collect(),
        slots: written
            .into_iter()
            .map(|number| (number, slot(checkpoint, number)))
            .collect(),
    }
}

/// Encodes a lane's newest positions as an attribute of the lane's item. They stay there until a commit moves them into
/// separate items (slots).
pub(crate) fn ahead(ahead: &InlinePositions) -> AttributeValue {
    let one = |(partition, at): (&PartitionId, &Option<Position>)| {
        let at = at
            .as_ref()
            .map_or(AttributeValue::Null(true), |at| s(&at.to_string()));
        (partition.as_str().to_owned(), at)
    };
    AttributeValue::M(ahead.iter().map(one).collect())
}

impl DynamoLaneRecord {
    /// Decodes a lane's own item. Leaves `keepalive` and `slots` empty, because other items hold them.
    pub fn read(item: &ItemAttributes) -> Result<Self> {
        let epoch = number(item, "Epoch")?;
        let number = number(item, "Number")?;
        Ok(Self {
            epoch,
            number,
            ahead: read_ahead(item)?,
            ..Self::default()
        })
    }

    /// Reads the item of a lane's keepalive. Returns the epoch and the count.
    pub(crate) fn read_keepalive(item: &ItemAttributes) -> Result<(u64, u64)> {
        Ok((number(item, "Epoch")?, number(item, "Count")?))
    }

    /// Returns the lane's checkpoint. The sink has every change up to that checkpoint.
    pub fn checkpoint(&self) -> Checkpoint {
        let mut all = Checkpoint::default();
        self.slots.values().for_each(|inside| all.merge(inside));
        all.retain(|partition| !self.ahead.contains_key(partition));
        for (partition, at) in &self.ahead {
            if let Some(at) = at {
                all.advance(partition, at);
            }
        }
        all
    }

    /// Returns the lane's record in the form that all sinks share.
    pub fn record(&self) -> LaneRecord {
        let keepalive = if self.keepalive.0 == self.epoch {
            self.keepalive.1
        } else {
            0
        };
        LaneRecord {
            epoch: self.epoch,
            number: self.number,
            keepalive,
            checkpoint: self.checkpoint(),
        }
    }
}

/// Reads all items of a pipeline; `None` if the pipeline's main record is not among them.
pub(crate) fn read(
    items: &[ItemAttributes],
) -> Result<Option<StoredPipelineRecords<DynamoLedgerFields>>> {
    let named = items
        .iter()
        .map(|item| Ok((text(item, RECORD)?, item)))
        .collect::<Result<Vec<_>>>()?;
    let find = |name| named.iter().find(|(record, _)| record == name);
    let Some((main_record, main)) = find(MAIN).or_else(|| find(format_1::MAIN)) else {
        return Ok(None);
    };
    let mut found = manifest(main)?;
    let version = number(main, "Version")?;
    let table_id = text(main, "TableId")?;
    let division = text(main, "Division")?;
    let mut own = DynamoLedgerFields {
        version,
        table_id,
        division,
        records: Vec::new(),
        leftovers: Vec::new(),
        format_1: (main_record != MAIN).then(Format1Migration::default),
    };
    let mut base = PositionSlots::new();
    let mut claimed = BTreeMap::<u16, DynamoLaneRecord>::new();
    for (record, item) in named {
        let parts: Vec<&str> = record.split('/').collect();
        let slot = |text: &str| {
            text.parse()
                .ok()
                .filter(|slot| *slot < SLOTS)
                .ok_or_else(damaged)
        };
        let number = |text: &str| text.parse::<u16>().map_err(|_| damaged());
        match parts[..] {
            [MAIN] => continue,
            [_, division, ..] if division != own.division => {
                own.leftovers.push(record);
                continue;
            }
            ["base", _, at] => {
                base.insert(slot(at)?, read_positions(item)?);
                own.leftovers.push(record);
                continue;
            }
            ["lane", _, lane] => {
                let lane = claimed.entry(number(lane)?).or_default();
                *lane = DynamoLaneRecord {
                    slots: std::mem::take(&mut lane.slots),
                    keepalive: lane.keepalive,
                    ..DynamoLaneRecord::read(item)?
                };
                continue;
            }

            ["beat", _, lane] => {
                claimed.entry(number(lane)?).or_default().keepalive =
                    DynamoLaneRecord::read_keepalive(item)?
            }
            ["at", _, lane, at] => {
                claimed
                    .entry(number(lane)?)
                    .or_default()
                    .slots
                    .insert(slot(at)?, read_positions(item)?);
            }
            // The format allows further records.
            _ => continue,
        }
        own.records.push(record);
    }
    if let Some(migration) = &mut own.format_1 {
        for (slot, positions) in &base {
            found.start.merge(positions);
            for (number, lane) in claimed.iter_mut().filter(|(_, lane)| lane.epoch > 0) {
                if !lane.slots.contains_key(slot) {
                    lane.slots.insert(*slot, positions.clone());
                    let record = at(&own.division, *number, *slot);
                    migration.inherited.push((record, positions.clone()));
                }
            }
        }
        for lane in &mut found.lanes {
            lane.checkpoint = found.start.clone();
        }
    }
    // A lane whose own item is missing counts as unclaimed: another process has just reset or removed the lanes.
    for (number, lane) in claimed.into_iter().filter(|(_, lane)| lane.epoch > 0) {
        *found.lane_mut(number)? = lane.record();
    }
    Ok(Some(StoredPipelineRecords { record: found, own }))
}

/// Decodes the item of a manifest.
pub(crate) fn manifest(item: &ItemAttributes) -> Result<PipelineRecord> {
    if text(item, RECORD)? == format_1::MAIN {
        return format_1::manifest(item);
    }
    PipelineRecord::from_manifest(text(item, JSON)?.as_bytes())
}

/// Reads the positions in the item of a slot.
pub(crate) fn read_positions(item: &ItemAttributes) -> Result<Checkpoint> {
    let Some(AttributeValue::M(all)) = item.get("Positions") else {
        return Err(damaged());
    };
    let one = |(partition, at): (&String, &AttributeValue)| {
        let at = at.as_s().map_err(|_| damaged())?.parse()?;
        Ok((PartitionId::new(partition.as_str()), at))
    };
    all.iter().map(one).collect()
}

fn read_ahead(item: &ItemAttributes) -> Result<InlinePositions> {
    let Some(all) = item.get("Ahead") else {
        return Ok(InlinePositions::new());
    };
    let one = |(partition, at): (&String, &AttributeValue)| {
        let at = match at {
            AttributeValue::Null(_) => None,
            AttributeValue::S(at) => Some(at.parse()?),
            _ => return Err(damaged()),
        };
        Ok((PartitionId::new(partition.as_str()), at))
    };
    all.as_m().map_err(|_| damaged())?.iter().map(one).collect()
}

/// Encodes a number as an attribute's value.
pub(crate) fn n(number: impl ToString) -> AttributeValue {
    AttributeValue::N(number.to_string())
}

/// Encodes a string as an attribute's value.
pub(crate) fn s(text: &str) -> AttributeValue {
    AttributeValue::S(text.to_owned())
}

pub(crate) fn number(item: &ItemAttributes, name: &str) -> Result<u64> {
    item.get(name)
        .and_then(|value| value.as_n().ok())
        .and_then(|text| text.parse().ok())
        .ok_or_else(damaged)
}

pub(crate) fn text(item: &ItemAttributes, name: &str) -> Result<String> {
    item.get(name)
        .and_then(|value| value.as_s().ok())
        .cloned()
        .ok_or_else(damaged)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn main_item() -> ItemAttributes {
        let scope = driftless_core::model::StoredPipelineSettings {
            layout: "l".into(),
            extent: String::new(),
            lanes: 2,
            history: None,
        };
        let new = PipelineRecord::new(driftless_core::model::OwnerId("test".into()), scope);
        let manifest = s(&PipelineRecord {
            start: reached("3"),
            ..new
        }
        .manifest());
        item(
            MAIN,
            &[
                (JSON, manifest),
                ("Version", n(9)),
                ("TableId", s("one")),
                ("Division", s("d2")),
            ],
        )
    }

    fn reached(text: &str) -> Checkpoint {
        [(PartitionId::new("p"), Position::at(text))]
            .into_iter()
            .collect()
    }

    fn item(record: &str, all: &[(&str, AttributeValue)]) -> ItemAttributes {
        let mut item = key(PIPELINE, "s", record);
        item.extend(
            all.iter()
                .map(|(name, value)| ((*name).to_owned(), value.clone())),
        );
        item
    }

    #[test]
    fn pipeline_record_is_restored_from_its_items() {
        let in_slot = slot_of(&PartitionId::new("p"), SLOTS);
        let items = [
            main_item(),
            item(&lane("d2", 0), &[("Epoch", n(5)), ("Number", n(7))]),
            item(&lane("d1", 0), &[("Epoch", n(2)), ("Number", n(2))]),
            item(&keepalive("d2", 0), &[("Epoch", n(5)), ("Count", n(4))]),
            positions(PIPELINE, "s", &at("d2", 0, in_slot), &reached("9")),
            positions(PIPELINE, "s", &at("d1", 1, in_slot), &reached("99")),
        ];

        let StoredPipelineRecords { record, own } = read(&items).unwrap().unwrap();
        assert_eq!((own.version, &own.division[..]), (9, "d2"));
        assert_eq!(own.leftovers, ["lane/d1/0", &format!("at/d1/1/{in_slot}")]);
        assert_eq!(
            own.records,
            ["beat/d2/0".into(), format!("at/d2/0/{in_slot}")]
        );
        assert_eq!(
            record.lanes[0],
            LaneRecord {
                epoch: 5,
                number: 7,
                keepalive: 4,
                checkpoint: reached("9")
            }
        );
        assert_eq!(
            record.lanes[1],
            LaneRecord {
                checkpoint: reached("3"),
                ..LaneRecord::default()
            }
        );
        assert_eq!(record.frontier(), reached("3"));
        assert!(read(&items[1..]).unwrap().is_none());
    }

    /// Reads the lane back after each commit, whichever items hold its positions.
    #[test]
    fn checkpoint_is_restored_after_commits_of_any_size() {
        let name = |n: usize| PartitionId::new(format!("p{n}"));
        let mut lane = DynamoLaneRecord::default();
        let mut names = BTreeSet::new();
        let mut checkpoint = Checkpoint::default();

        let mut most = 0;
        let mut slots = 0;
        for step in 0..300_usize {
            // At first many partitions move, as they do at a pin, later only a few. Some are forgotten in between.
            let moved: Vec<_> = (0..if step == 0 { 120 } else { 4 })
                .map(|n| name((step * 7 + n) % 120))
                .collect();
            let gone = (step % 5 == 4).then(|| name(step % 120));
            checkpoint.retain(|partition| Some(partition) != gone.as_ref());
            for partition in moved
                .iter()
                .filter(|partition| Some(*partition) != gone.as_ref())
            {
                checkpoint.advance(partition, &Position::at(format!("{step:04}")));
            }
            names.extend(moved.into_iter().chain(gone));
            let room = if step == 0 { 99 } else { 1 };
            let writes = writes(&checkpoint, &mut names, room);
            assert!(writes.slots.len() <= room);
            slots += writes.slots.len();
            let mut item = item(
                &super::lane("d", 0),
                &[("Epoch", n(1)), ("Number", n(step))],
            );
            item.insert("Ahead".into(), ahead(&writes.ahead));
            lane = DynamoLaneRecord {
                slots: lane.slots,
                ..DynamoLaneRecord::read(&item).unwrap()
            };
            for (number, inside) in writes.slots {
                lane.slots.insert(
                    number,
                    read_positions(&positions(PIPELINE, "s", "r", &inside)).unwrap(),
                );
            }
            assert_eq!(lane.checkpoint(), checkpoint, "after {step}");
            assert_eq!(lane.ahead.keys().cloned().collect::<BTreeSet<_>>(), names);
            most = most.max(names.len());
        }
        assert!(
            most <= 2 * AHEAD,
            "the lane's own item must hold few positions, not {most}"
        );
        assert!(slots < 2 * 300, "commits must write few slots, not {slots}");
    }

    #[test]
    fn broken_and_newer_records_are_refused() {
        let newer = item(MAIN, &[(JSON, s(r#"{"format":99}"#))]);
        assert!(
            read(&[newer])
                .err()
                .unwrap()
                .to_string()
                .contains("format 99")
        );
        for broken in [
            item(MAIN, &[]),
            item(MAIN, &[(JSON, n(1))]),
            ItemAttributes::new(),
        ] {
            assert!(read(&[broken]).is_err());
        }
    }
}
