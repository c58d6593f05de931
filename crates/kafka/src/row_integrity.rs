//! Proves that a partition has exactly the rows that the capture wrote. Only a topic with a key has a census.
//!
//! A seal cannot do that. A rejected record still *covers* the real record at its address: compaction removes the real
//! one, and if the forgery is a tombstone, no trace remains. So each put has a secret *stamp*, and a partition's
//! *digest* is the XOR of the stamps of its current rows. The capture seals the digest into every record and into its
//! state. A reader that lacks a row, or has an outdated one, computes another digest. All functions block.

use std::path::Path;
use std::sync::Arc;

use driftless_core::error::Result;
use rusqlite::{Connection, OptionalExtension as _, Params, params};

use crate::capture_state::{RecordSequenceNumber, TableId};
use crate::record_format::{KafkaRecordHeader, KafkaRecordOperation};
use crate::record_seal::{RecordAddress, TopicEncryptionKeys};
use crate::temporary_database::{self, translate_error};

/// The transaction stays open, because only this connection reads the file.
const SCHEMA: &str =
    "create table census (address blob primary key, stamp integer, id integer, key blob, covered)
    without rowid; create index is_covered on census (covered) where covered; begin";

/// The stamp of each row, by the hash of its address.
pub(crate) struct RowIntegrityIndex {
    key: Arc<TopicEncryptionKeys>,
    file: Connection,
    /// The digest of each partition.
    pub(crate) digests: Vec<u64>,
}

impl RowIntegrityIndex {
    pub(crate) fn new(
        key: Arc<TopicEncryptionKeys>,
        partitions: u16,
        folder: &Path,
    ) -> Result<Self> {
        Ok(Self {
            key,
            file: temporary_database::create(folder, SCHEMA)?,
            digests: vec![0; partitions.into()],
        })
    }

    fn hash(&self, (partition, key): RecordAddress<'_>) -> [u8; 16] {
        self.key.hash(&[b"address", &partition.to_be_bytes(), key])
    }

    fn execute(&self, statement: &str, values: impl Params) -> Result<()> {
        self.file
            .prepare_cached(statement)
            .and_then(|mut it| it.execute(values))
            .map(drop)
            .map_err(translate_error)
    }

    /// Notes the next record of the capture. Returns the digest of its partition after it.
    pub(crate) fn accept(
        &mut self,
        at: RecordAddress<'_>,
        serial: RecordSequenceNumber,
        header: &KafkaRecordHeader<'_>,
    ) -> Result<u64> {
        let address = self.hash(at);
        let mut query = self
            .file
            .prepare_cached("select stamp from census where address = ?1")
            .map_err(translate_error)?;
        let mut change: i64 = query
            .query_row([address], |row| row.get(0))
            .optional()
            .map_err(translate_error)?
            .unwrap_or(0);
        if matches!(
            header.effect,
            KafkaRecordOperation::Delete | KafkaRecordOperation::Tombstone
        ) {
            self.execute("delete from census where address = ?1", [address])?;
        } else {
            let stamp = i64::from_be_bytes(self.key.hash(&[b"stamp", &address, &serial.bytes()]));
            let values = params![address, stamp, header.table.cast_signed(), header.key];
            self.execute(
                "insert or replace into census values (?1, ?2, ?3, ?4, false)",
                values,
            )?;
            change ^= stamp;
        }
        let digest = &mut self.digests[at.0 as usize];
        *digest ^= change.cast_unsigned();
        Ok(*digest)
    }

    /// Notes a rejected record. `replayed` is its header, if its seal is valid. Such a record counts even where no row
    /// is: once compaction has removed the newer records before it, its serial no longer gives it away.
    pub(crate) fn reject(
        &self,
        at: RecordAddress<'_>,
        replayed: Option<KafkaRecordHeader<'_>>,
    ) -> Result<()> {
        let address = self.hash(at);
        if let Some(header) = replayed {
            let values = params![address, header.table.cast_signed(), header.key];
            self.execute(
                "insert or ignore into census values (?1, 0, ?2, ?3, true)",
                values,
            )?;
        }
        self.execute(
            "update census set covered = true where address = ?1",
            [address],
        )
    }

    /// Returns the table and the key of a covered row, which the capture must write or delete again. Each comes once.
    pub(crate) fn take_covered(&self) -> Result<Option<(TableId, Vec<u8>)>> {
        let statement = "update census set covered = false
            where address = (select address from census where covered limit 1) returning id, key";
        let found = self.file.query_row(statement, [], |row| {
            Ok((row.get::<_, i64>(0)?.cast_unsigned(), row.get(1)?))
        });
        found.optional().map_err(translate_error)
    }
}
