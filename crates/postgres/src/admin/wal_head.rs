//! Identifies a server and finds the end of its log.
//!
//! This module uses IDENTIFY_SYSTEM and TIMELINE_HISTORY of the replication protocol, so the role needs only the right
//! to replicate. The head of a source is the end of the flushed log, because a server streams nothing beyond it. On a
//! standby the head is the end of the replayed log, because only that is visible there.

use driftless_core::error::{Error, Result};
use driftless_core::model::{Checkpoint, PartitionId};
use tokio_postgres::Client;

use crate::admin::timeline_history::{self, WalTimelineFork};
use crate::connect::{ReplicationConnection, TextRow};
use crate::errors::translate;
use crate::session::TypedQueries as _;
use crate::wire::lsn::Lsn;

/// What identifies a server and the connected database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerIdentity {
    /// System identifier. `initdb` creates it, and all standbys share it.
    pub system: String,
    /// The server's current timeline. A failover or a restore starts a new one.
    pub timeline: u32,
    /// Name of the connected database.
    pub database: String,
    /// The database's object id.
    pub database_oid: u32,
}

impl ServerIdentity {
    /// Returns the id under which a checkpoint stores the position of `slot` in this database.
    pub fn partition(&self, slot: &str) -> PartitionId {
        PartitionId::new(format!("pg/{}/{}/{slot}", self.system, self.database_oid))
    }

    /// Returns a checkpoint which says that `slot` is at position `at`.
    pub fn checkpoint(&self, slot: &str, at: Lsn) -> Checkpoint {
        [(self.partition(slot), at.position())]
            .into_iter()
            .collect()
    }
}

/// SQL expression for the head: the end of the flushed log, or of the replayed log on a standby.
pub(super) const FLUSHED: &str = "case when pg_catalog.pg_is_in_recovery() then pg_catalog.pg_last_wal_replay_lsn() \
     else pg_catalog.pg_current_wal_flush_lsn() end";

/// Asks a server for its identity.
pub async fn identify(conn: &mut ReplicationConnection) -> Result<ServerIdentity> {
    let attempt = "ask a PostgreSQL server for its identity";
    let rows = conn
        .simple_query("IDENTIFY_SYSTEM")
        .await
        .map_err(|error| error.during(attempt))?;
    let sql = "select oid::pg_catalog.text from pg_catalog.pg_database where datname = pg_catalog.current_database()";
    let oid = conn
        .simple_query(sql)
        .await
        .map_err(|error| error.during(attempt))?;
    let number = |text: Option<&str>| text.and_then(|text| text.parse::<u32>().ok());
    match (
        column(&rows, 0),
        number(column(&rows, 1)),
        column(&rows, 3),
        number(column(&oid, 0)),
    ) {
        (Some(system), Some(timeline), Some(database), Some(database_oid)) => Ok(ServerIdentity {
            system: system.to_owned(),
            timeline,
            database: database.to_owned(),
            database_oid,
        }),
        _ => Err(Error::corrupt(format!(
            "cannot {attempt}: the answer to IDENTIFY_SYSTEM has an unexpected form"
        ))),
    }
}

/// Returns `pg/<system identifier>/<the database's object id>` without a replication connection. `None` if the role may
/// not read them, as with some managed services.
pub(crate) async fn database_id(client: &Client) -> Result<Option<String>> {
    const SQL: &str = "select c.system_identifier, d.oid \
         from pg_catalog.pg_control_system() c, pg_catalog.pg_database d where d.datname = pg_catalog.current_database()";
    let read = async {
        let row = client.row(SQL, &[]).await?;
        Ok::<_, tokio_postgres::Error>(Some(format!(
            "pg/{}/{}",
            row.try_get::<_, i64>(0)?.cast_unsigned(),
            row.try_get::<_, u32>(1)?
        )))
    };
    match read.await {
        Err(error) if error.code().is_some() => Ok(None),
        found => {
            found.map_err(|error| translate(&error, "read the identity of the PostgreSQL server"))
        }
    }
}

/// Returns the column `at` of the first row.
pub(super) fn column(rows: &[TextRow], at: usize) -> Option<&str> {
    rows.first()?.get(at)?.as_deref()
}

/// Returns the timeline switches that led to `timeline`, oldest first. Timeline 1 has none.
pub async fn ancestors(
    conn: &mut ReplicationConnection,
    timeline: u32,
) -> Result<Vec<WalTimelineFork>> {
    if timeline <= 1 {
        return Ok(Vec::new());
    }
    let rows = conn
        .simple_query(&format!("TIMELINE_HISTORY {timeline}"))
        .await
        .map_err(|error| error.during("read the timeline history of a PostgreSQL server"))?;
    timeline_history::parse(column(&rows, 1).unwrap_or_default())
}

const END: &str = "ask a PostgreSQL server for the end of its WAL";

/// Returns the head: the end of the server's flushed log, or of the replayed log on a standby.
pub async fn flushed(client: &Client) -> Result<Lsn> {
    let text: Result<String, _> = client
        .value(&format!("select ({FLUSHED})::pg_catalog.text"), &[])
        .await;
    text.map_err(|error| translate(&error, END))?.parse()
}

/// Finds the head: the log position that a stream must reach to have delivered every finished transaction.
///
/// The end of the flushed log would not do. A server flushes whole pages, so that end may lie inside a record of an
/// open transaction. A stream cannot get there until the transaction writes more. So the tracker caps the head at the
/// end of a complete record, and moves this cap forward only when a transaction ends.
#[derive(Debug, Default)]
pub struct WalHeadTracker(Option<(String, Lsn)>);

impl WalHeadTracker {
    /// Asks the server for the position that a stream must reach.
    pub async fn ask(&mut self, client: &Client) -> Result<Lsn> {
        // The snapshot changes whenever a transaction ends, and the start time with the server. `offset 0` makes the
        // server read the end of the log only once.
        let sql = format!(
            "select ({FLUSHED})::pg_catalog.text, p.written::pg_catalog.text, \
               (pg_catalog.pg_walfile_name_offset(p.written)).file_offset, \
               case when p.written is not null then pg_catalog.txid_current_snapshot()::pg_catalog.text \
                 || pg_catalog.pg_postmaster_start_time() end \
             from (select case when not pg_catalog.pg_is_in_recovery() then pg_catalog.pg_current_wal_insert_lsn() end \
               as written offset 0) p"
        );
        let row = match client.row(&sql, &[]).await {
            Ok(row) => row,
            // A managed service may lack one of these functions. Then use the end of the flushed log.
            Err(error) if error.as_db_error().is_some() => return flushed(client).await,
            Err(error) => return Err(translate(&error, END)),
        };
        let read = || {
            Ok((
                row.try_get(0)?,
                row.try_get(1)?,
                row.try_get(2)?,
                row.try_get(3)?,
            ))
        };
        let (flushed, written, offset, snapshot): (
            &str,
            Option<&str>,
            Option<i32>,
            Option<String>,
        ) = read().map_err(|error: tokio_postgres::Error| translate(&error, END))?;
        let written = written.map(str::parse::<Lsn>).transpose()?.zip(offset);
        Ok(self.capped(
            flushed.parse()?,
            written
                .map(|(at, offset)| before_header(at, offset))
                .zip(snapshot),
        ))
    }

    fn capped(&mut self, flushed: Lsn, now: Option<(Lsn, String)>) -> Lsn {
        let Some((written, snapshot)) = now else {
            return flushed;
        };
        match &self.0 {
            Some((last, at)) if *last == snapshot => flushed.min(*at),
            _ => {
                self.0 = Some((snapshot, written));
                flushed.min(written)
            }
        }
    }
}

/// Returns where the last WAL record ends. `next` is where the next record begins, and `offset` is the offset of `next`
/// in its WAL file. The result is `next`, unless a page header lies between the two records. That header has 40 bytes
/// in the first page of a file, and 24 in other pages.
fn before_header(next: Lsn, offset: i32) -> Lsn {
    match offset {
        40 => Lsn(next.0 - 40),
        offset if offset % 8192 == 24 => Lsn(next.0 - 24),
        _ => next,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_transaction_does_not_move_the_head() {
        let mut tracker = WalHeadTracker::default();
        let now = |written, snapshot: &str| Some((Lsn(written), snapshot.to_owned()));
        assert_eq!(tracker.capped(Lsn(100), now(100, "7:7:")), Lsn(100));
        // The open transaction writes beyond the end of a page, and the server flushes that page.
        assert_eq!(tracker.capped(Lsn(8192), now(9000, "7:7:")), Lsn(100));
        // Another transaction commits.
        assert_eq!(tracker.capped(Lsn(9100), now(9100, "7:9:7")), Lsn(9100));
        assert_eq!(tracker.capped(Lsn(16384), now(17000, "7:9:7")), Lsn(9100));
        assert_eq!(
            tracker.capped(Lsn(50), None),
            Lsn(50),
            "a standby has replayed whole records"
        );
    }

    #[test]
    fn a_record_ends_before_the_header_of_the_next_page() {
        assert_eq!(before_header(Lsn(0x0100_0028), 40), Lsn(0x0100_0000));
        assert_eq!(before_header(Lsn(0x0100_2018), 0x2018), Lsn(0x0100_2000));
        assert_eq!(before_header(Lsn(0x0100_2028), 0x2028), Lsn(0x0100_2028));
    }
}
