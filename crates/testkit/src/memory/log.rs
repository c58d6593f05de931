//! Applies a write: adds a change to the log, and a new version to the row. Pure.
//!
//! Each version has a position. A transaction's n-th change in a shard is at `end + n`, where `end` is the position
//! after the shard's previous transaction. So a test can tell which versions any checkpoint includes.

use std::collections::BTreeMap;
use std::sync::Arc;

use driftless_core::model::{ChangeOp, Position};

use crate::memory::MemoryRowBody;
use crate::memory::database::{
    LoggedChange, MemoryDatabaseState, RowVersion, TransactionWrite, position_after,
};

impl MemoryDatabaseState {
    /// Applies one write of transaction `number` to the rows, and adds its changes to `logs`: one list for each shard,
    /// by the shard's index.
    pub(super) fn write(
        &mut self,
        number: u64,
        write: &TransactionWrite,
        logs: &mut BTreeMap<usize, Vec<LoggedChange>>,
    ) {
        self.versions += 1;
        let version = self.versions;
        let exists = |table, key: &[u8]| self.data.body(table, key).is_some();
        let body = |fields: [Option<&[u8]>; 2]| MemoryRowBody { version, fields }.bytes();
        let logged = |op, table, key: &[u8], body| {
            let key = key.to_vec();
            LoggedChange {
                op,
                fresh: false,
                table,
                key,
                body,
                from: None,
            }
        };
        let changes = match write {
            TransactionWrite::Put(table, key, [first, second]) => {
                let put = logged(
                    ChangeOp::Put,
                    *table,
                    key,
                    body([Some(first), Some(second)]),
                );
                vec![LoggedChange {
                    fresh: !exists(*table, key),
                    ..put
                }]
            }
            TransactionWrite::Touch(table, key, first) if exists(*table, key) => {
                vec![logged(
                    ChangeOp::Patch,
                    *table,
                    key,
                    body([Some(first), None]),
                )]
            }
            TransactionWrite::Move(table, from, to, first)
                if exists(*table, from) && !exists(*table, to) =>
            {
                let moved = logged(ChangeOp::Patch, *table, to, body([Some(first), None]));
                vec![
                    LoggedChange {
                        from: Some(from.clone()),
                        ..moved
                    },
                    logged(ChangeOp::Delete, *table, from, vec![]),
                ]
            }
            TransactionWrite::Delete(table, key) if exists(*table, key) => {
                vec![logged(ChangeOp::Delete, *table, key, vec![])]
            }
            TransactionWrite::Clear(table) => vec![logged(ChangeOp::Clear, *table, &[], vec![])],
            TransactionWrite::Touch(..)
            | TransactionWrite::Move(..)
            | TransactionWrite::Delete(..) => vec![],
        };
        for change in changes {
            self.log(number, change, logs);
        }
    }

    /// Applies one change to the rows, and adds it to the log of its shard.
    fn log(
        &mut self,
        number: u64,
        change: LoggedChange,
        logs: &mut BTreeMap<usize, Vec<LoggedChange>>,
    ) {
        let shard = self.data.shard_of(&change.key);
        assert!(
            change.op != ChangeOp::Clear && change.from.is_none()
                || self
                    .data
                    .shards
                    .iter()
                    .filter(|shard| !shard.closed)
                    .count()
                    == 1,
            "clears and moves need a world with one open shard"
        );
        let before = &self.data.shards[shard];
        let boundary = if before.last == 0 {
            Position::Start
        } else {
            position_after(before.last)
        };
        let partition = before.id.clone();
        let log = logs.entry(shard).or_default();
        let position = boundary.plus(log.len() as u64 + 1);
        let version = |body| RowVersion {
            transaction: number,
            partition,
            position,
            body,
        };
        let body = match change.op {
            ChangeOp::Put => Some(Arc::from(&change.body[..])),
            ChangeOp::Patch => {
                let older = self
                    .data
                    .body(change.table, change.from.as_ref().unwrap_or(&change.key));
                let older = older.expect("a patch must have a row to patch");
                let read = |bytes| {
                    MemoryRowBody::read(bytes)
                        .expect("a world must be able to decode its own bodies")
                };
                Some(Arc::from(read(&change.body).filled(read(&older)).bytes()))
            }
            ChangeOp::Delete => None,
            ChangeOp::Clear => {
                let gone = version(None);
                let of_table = self
                    .data
                    .rows
                    .range_mut((change.table, vec![])..(change.table + 1, vec![]));
                for (_, versions) in
                    of_table.filter(|(_, v)| v.last().is_some_and(|v| v.body.is_some()))
                {
                    versions.push(gone.clone());
                }
                log.push(change);
                return;
            }
        };
        let version = version(body);
        self.data
            .rows
            .entry((change.table, change.key.clone()))
            .or_default()
            .push(version);
        log.push(change);
    }
}
