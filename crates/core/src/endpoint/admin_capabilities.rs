//! What an opened side can do besides moving rows. Every request fails if the server cannot be reached.

use std::sync::Arc;

use crate::convert::ItemSizeLimit;
use crate::error::Result;
use crate::model::{CheckFinding, Checkpoint, SourceTable, UnverifiedData};
use crate::row_store::RowStore;
use crate::source::BoxedFuture;

/// What a new connection has found out, and an open one cannot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewConnectionProbe {
    /// Whether the side's name leads to another server than the one that its open connections may have.
    pub has_moved: bool,
    /// What needs an operator there, in one sentence.
    pub problem: Option<String>,
}

/// Questions about a side. None of them changes its data.
pub trait BackendInspector: Send + Sync {
    /// Resolves the side's name, reads its secrets and logs in, as a new process would. `run` repeats this every
    /// [`crate::timing_settings::TaskPeriods::fresh_login`].
    fn log_in(&self) -> BoxedFuture<'_, NewConnectionProbe> {
        Box::pin(async { Ok(NewConnectionProbe::default()) })
    }

    /// Begins the logins that `requests` more requests at a time would need. Whoever makes one reports a failed login.
    fn open_ahead(&self, _requests: usize) {}

    /// Returns the unique identity of the side's store, which does not depend on its name or address. `None` if the
    /// store has no identity, or does not exist yet. `replay` must not write to its journal's own source, so it checks
    /// that no partition name in the journal begins with this text.
    fn identity(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async { Ok(None) })
    }

    /// Returns a short text that changes when the source is restored from a backup into a new table, database or
    /// server. The engine records it whenever it takes a snapshot position. `None` if the backend has no such text.
    fn lineage(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async { Ok(None) })
    }

    /// Returns the lineage into which the stream has gone on from the `known` one without a loss, as after a switchover
    /// of the source's server, and the checkpoint from which it holds. `None` if there is none. While the stream is
    /// on its way there, this waits.
    fn next_lineage<'a>(
        &'a self,
        _known: &'a str,
    ) -> BoxedFuture<'a, Option<(String, Checkpoint)>> {
        Box::pin(async { Ok(None) })
    }

    /// Returns the sign that the source has gone back in time, if it shows one. A replica has `reached` this
    /// checkpoint, and has recorded this `lineage`.
    fn rollback<'a>(
        &'a self,
        _lineage: Option<&'a str>,
        _reached: &'a Checkpoint,
    ) -> BoxedFuture<'a, Option<String>> {
        Box::pin(async { Ok(None) })
    }

    /// Returns a number that only a rollback of the source lowers, if the backend has one. `clone` records it, because it
    /// reaches no checkpoint for [`Self::rollback`].
    fn commit_counter(&self) -> BoxedFuture<'_, Option<u64>> {
        Box::pin(async { Ok(None) })
    }

    /// Returns whether the source has rows, and has got all of them since its [`Self::commit_counter`] was `counter`.
    /// That shows a dump which was loaded in ordinary commits. False if the backend does not know.
    fn is_reloaded_since(&self, _counter: u64) -> BoxedFuture<'_, bool> {
        Box::pin(async { Ok(false) })
    }

    /// Runs the backend's own integrity check, if it has a cheap one. Returns what is wrong.
    fn damage(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async { Ok(None) })
    }

    /// Returns what would hinder a cluster's servers on this destination. `storage` has the keys with which they will
    /// use it, and is null if these are unknown.
    fn server_findings<'a>(
        &'a self,
        _storage: &'a serde_json::Value,
    ) -> BoxedFuture<'a, Vec<CheckFinding>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Returns the sign that no server of a cluster follows the changes of this destination. `None` if one does, or if
    /// the backend does not show its readers.
    fn missing_change_feed(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async { Ok(None) })
    }

    /// Returns why the source's clients would fail on this destination, which has `reached` this checkpoint, and what to
    /// do about it. Only for the raw layout.
    fn client_obstacle<'a>(&'a self, _reached: &'a Checkpoint) -> BoxedFuture<'a, Option<String>> {
        Box::pin(async { Ok(None) })
    }

    /// Checks this side, and returns its errors, warnings and notes.
    fn findings(&self) -> BoxedFuture<'_, Vec<CheckFinding>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Lists the data that a comparison of rows does not check, such as a generated column or a table that is not
    /// copied. If `count` is set, also checks that data separately where possible, which may take long.
    fn unseen(&self, _count: bool) -> BoxedFuture<'_, Vec<UnverifiedData>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Returns the facts to compare with the other side, such as clock, encoding and the views on `tables`.
    fn facts<'a>(&'a self, _tables: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, EndpointSummary> {
        Box::pin(async { Ok(EndpointSummary::default()) })
    }

    /// Returns the table's full name and its replicas. `None` if the backend has no replicas, or if the table does not
    /// exist yet.
    fn replicas(&self) -> BoxedFuture<'_, Option<GlobalTableReplicas>> {
        Box::pin(async { Ok(None) })
    }
}

/// A source that keeps its log for a pipeline until it is told not to, as with a replication slot.
pub trait ReplicationSlotAdmin: Send + Sync {
    /// Returns the name of a running stream that copies into this source, from the store whose
    /// [`BackendInspector::identity`] is `place`.
    fn inbound_pipeline<'a>(&'a self, place: &'a str) -> BoxedFuture<'a, Option<String>>;

    /// Undoes what would harm the source while no process watches it. For example, a published table that has lost its
    /// key cannot be updated.
    fn leave(&self) -> BoxedFuture<'_, ()>;

    /// Removes what driftless created at the source for this stream. Returns one sentence for each thing removed. If
    /// driftless may not remove the slot, returns an error finding with the SQL statement to run. The error is
    /// transient while the slot is in use.
    fn remove(&self) -> BoxedFuture<'_, Vec<CheckFinding>>;
}

/// A destination that is a database: it must exist before any other request, and its tables may have any shape.
pub trait DatabaseAdmin: Send + Sync {
    /// Whether the database exists.
    fn exists(&self) -> BoxedFuture<'_, bool>;

    /// Creates the database, unless it exists. If that is not allowed, the error says what the operator must do.
    fn create(&self) -> BoxedFuture<'_, ()>;

    /// Opens a store that reads exactly the raw `tables`, without contacting the source.
    fn store_of(&self, tables: &[Arc<SourceTable>]) -> Result<Arc<dyn RowStore>>;

    /// Whether [`Self::align`] can read the source's database. Then it at least advances the sequences.
    fn sees_source(&self) -> bool;

    /// Whether [`Self::align`] also copies and compares the schema.
    fn follows_schema(&self) -> bool;

    /// Creates the objects that the source has besides `tables`, such as foreign keys and views. Call it when the replica
    /// has every change up to the time at which `tables` were read. Returns the differences that remain, each with its
    /// statement; an error among them means that the application could not rely on the replica.
    fn align<'a>(
        &'a self,
        tables: &'a [Arc<SourceTable>],
        how: SchemaSyncScope,
    ) -> BoxedFuture<'a, Vec<CheckFinding>>;

    /// Refreshes the materialized views, without the source. Returns a warning for each that has failed.
    fn refresh_views(&self) -> BoxedFuture<'_, Vec<CheckFinding>>;
}

/// What [`DatabaseAdmin::align`] creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SchemaSyncScope {
    /// Nothing.
    Compare,
    /// Nothing, and what [`Self::Replica`] would create is no difference.
    DryRun,
    /// All that does not act on replicated rows.
    Replica,
    /// All, because no more rows will be replicated.
    Live,
}

/// Returns the write units that a destination charges for a key and a body in its own encoding.
pub type WriteUnits = fn(&[u8], &[u8]) -> Result<u64>;

/// A destination's limit on the size of an item.
#[derive(Clone, Debug)]
pub struct ItemSizeLimitProbe {
    /// Describes the limit, for messages.
    pub limit: &'static str,
    /// The server's configured limit, as far as it is known. Ignores the backend's fixed limit.
    pub largest: ItemSizeLimit,
    /// Set if the destination charges for each write.
    pub write_units: Option<WriteUnits>,
    /// What one write unit a second then costs in a month, in US dollars.
    pub unit_price: Option<f64>,
}

/// Whether two sides are replicas of each other, so that the backend itself copies every write from one to the other.
///
/// # Errors
/// If one of the two cannot be reached.
pub async fn are_mirrored(
    one: &dyn BackendInspector,
    other: &dyn BackendInspector,
) -> Result<bool> {
    let Some(replicas) = one.replicas().await? else {
        return Ok(false);
    };
    Ok(other
        .replicas()
        .await?
        .is_some_and(|others| are_replicas(&replicas, &others)))
}

/// The full name of a table, and the full names of its replicas. The backend itself copies every write to all of them.
pub type GlobalTableReplicas = (String, Vec<String>);

/// Whether two tables are replicas of each other. It is enough if either table lists the other, because a new replica
/// takes a while to appear in all lists.
fn are_replicas(
    (one, its_others): &GlobalTableReplicas,
    (other, others): &GlobalTableReplicas,
) -> bool {
    its_others.contains(other) || others.contains(one)
}

/// Facts about one side of a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndpointSummary {
    /// Seconds by which the server's clock is ahead of this machine's; `None` if there is no server whose clock could
    /// be read.
    pub clock_ahead: Option<i64>,
    /// The store's text encoding; `None` if it does not matter.
    pub encoding: Option<String>,
    /// The database objects that belong to the tables, such as views. Each has a type (`view`) and a name.
    pub objects: Vec<(String, String)>,
    /// The attribute that holds the time at which an item expires. `Some(None)`: the store's items never expire.
    /// `None`: the store has no such setting, or does not exist yet.
    pub expiry: Option<Option<String>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sides_are_replicas_if_either_lists_the_other() {
        let place = |own: &str, others: &[&str]| -> GlobalTableReplicas {
            (
                own.to_owned(),
                others.iter().map(|&other| other.to_owned()).collect(),
            )
        };
        for (source, sink, alike) in [
            (place("here", &["there"]), place("there", &["here"]), true),
            (place("here", &["there"]), place("there", &[]), true),
            (place("here", &[]), place("there", &["here"]), true),
            (place("here", &["there"]), place("elsewhere", &[]), false),
            (place("here", &[]), place("there", &[]), false),
        ] {
            assert_eq!(are_replicas(&source, &sink), alike, "{source:?} {sink:?}");
        }
    }
}
