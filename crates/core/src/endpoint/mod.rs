//! What the commands know about one side of a pipeline: its settings, and the opened side.
//!
//! To open a side, driftless parses its settings and looks at files, but does not connect. So driftless reports
//! mistakes in the settings of either side before it connects to any store.

pub mod facts;
mod from_journal;
mod lost;
mod registration;
mod settings;
mod sliced;
mod topic;

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use self::facts::Facts;
pub use self::from_journal::past;
pub use self::registration::{EventCodec, RawConverter, Registration};
pub use self::settings::{Manage, PipelineOptions, Settings, Side, SourceTraits, settings_of};
pub use self::topic::Topic;
use crate::convert::Largest;
use crate::error::{Error, Result};
use crate::model::{Backend, Finding, Layout, Promotion, StreamId, Table, Unseen};
use crate::sink::Sink;
use crate::source::{AskIdentity, AskPromotion, Fut, Source};
use crate::store::Store;

/// An opened side of a pipeline.
pub struct Endpoint {
    /// The side's backend.
    pub backend: Backend,
    /// How the side stores items.
    pub layout: Layout,
    /// The source that changes are read from. `None` if this side is the destination.
    pub source: Option<Arc<dyn Source>>,
    /// The destination that changes are written to. `None` if this side is the source.
    pub sink: Option<Arc<dyn Sink>>,
    /// Reads the current rows of all tables or keys that the configuration selects.
    pub store: Option<Arc<dyn Store>>,
    /// Reads the current rows of only those tables whose changes the source delivers. For PostgreSQL, these are the
    /// tables in the publication.
    pub followed: Option<Arc<dyn Store>>,
    /// The side's name in messages.
    pub place: String,
    /// The backend-specific operations.
    pub extension: Arc<dyn Extension>,
}

/// The message and the advice for two sides that are replicas of each other, see [`Endpoint::mirrors`].
pub const MIRRORED: (&str, &str) = (
    "`src` and `dst` are replicas of one global table, so AWS would copy every write to `dst` back into `src`",
    "choose a table for `dst` that is not one of these replicas",
);

/// The full name of a table, and the full names of its replicas. The backend itself copies every write to all of them.
pub type Replicas = (String, Vec<String>);

/// Whether two tables are replicas of each other. It is enough if either table lists the other, because a new replica
/// takes a while to appear in all lists.
fn are_replicas((one, its_others): &Replicas, (other, others): &Replicas) -> bool {
    its_others.contains(other) || others.contains(one)
}

/// The backend-specific operations on one side of a pipeline. [`Endpoint`] describes most of them.
pub trait Extension: Send + Sync {
    /// Returns the unique identity of the side's store, which does not depend on its name or address. `replay` must not
    /// write to its journal's own source, so it checks that no partition name in the journal begins with this text.
    fn identity(&self) -> Fut<'_, Option<String>>;

    /// Returns the side as a topic, if it is one.
    fn topic(self: Arc<Self>) -> Option<Arc<dyn Topic>> {
        None
    }

    /// Returns the table or key prefix that this side uses; empty if the backend does not divide a store that way.
    fn part(&self) -> &str {
        ""
    }

    /// Whether the side's database exists; only a PostgreSQL destination can lack it. If `make` is set, creates it.
    fn has_database(&self, _make: bool) -> Fut<'_, bool> {
        Box::pin(async { Ok(true) })
    }

    /// Describes the destination's limit on an item's size, for messages. `None` if no source's item can exceed it.
    fn limit(&self) -> Option<&'static str> {
        None
    }

    /// Returns the write units that the destination charges for an item; `None` if it charges none.
    fn write_units(&self, _key: &[u8], _body: &[u8]) -> Result<Option<u64>> {
        Ok(None)
    }

    /// Returns the size of the largest item that the side takes, see [`Endpoint::largest`].
    fn largest(&self) -> Largest {
        Largest::default()
    }

    /// Returns the table's full name and its replicas. `None` if the backend has no replicas, or if the table does not
    /// exist yet.
    fn replicas(&self) -> Fut<'_, Option<Replicas>> {
        Box::pin(async { Ok(None) })
    }

    /// Whether [`Extension::inbound_stream`] can answer.
    fn can_find_inbound_stream(&self) -> bool {
        false
    }

    /// Returns an active stream that copies into this side, see [`Endpoint::inbound_stream`].
    fn inbound_stream<'a>(&'a self, _place: &'a str) -> Fut<'a, Option<String>> {
        Box::pin(async { Ok(None) })
    }

    /// Checks this side, see [`Endpoint::findings`].
    fn findings(&self) -> Fut<'_, Vec<Finding>>;

    /// Returns what a copy leaves out or a comparison cannot see, see [`Endpoint::unseen`].
    fn unseen(&self, _count: bool) -> Fut<'_, Vec<Unseen>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Returns the facts to compare with the other side, such as clock, encoding and the views on `tables`.
    fn facts<'a>(&'a self, _tables: &'a [Arc<Table>]) -> Fut<'a, Facts> {
        Box::pin(async { Ok(Facts::default()) })
    }

    /// Opens a store that reads exactly `tables` from the destination, without contacting the source. Returns `None` if
    /// [`Endpoint::store`] already works without the source.
    fn store_of(&self, _tables: &[Arc<Table>]) -> Result<Option<Arc<dyn Store>>> {
        Ok(None)
    }

    /// Cleans up at the source before the process stops, see [`Endpoint::leave`].
    fn leave(&self) -> Fut<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Returns the smallest access policy that lets driftless work on this side; `None` if the backend has no policies.
    fn policy(&self) -> Option<Value> {
        None
    }

    /// Returns the access policy that auth servers need to use this store; `None` if the backend has no policies.
    fn server_policy(&self) -> Option<Value> {
        None
    }

    /// Whether the backend can keep a replication slot for a stream, see [`Endpoint::drop_slot`].
    fn has_slot(&self) -> bool {
        false
    }

    /// Removes what driftless created at the source, see [`Endpoint::drop_slot`].
    fn drop_slot(&self) -> Fut<'_, Vec<Finding>> {
        let what = "cannot drop the slot: only a PostgreSQL source has one, so there is nothing to remove";
        Box::pin(async move { Err(Error::config(what)) })
    }
}

impl Endpoint {
    /// Returns the side's name in messages: its backend and its address or path, never a user or a password.
    pub fn describe(&self) -> &str {
        &self.place
    }

    /// Returns the unique identity of the side's store. Two names of one store give the same identity. `None` if the
    /// store has no identity, or does not exist yet.
    ///
    /// # Errors
    /// If the store cannot be reached.
    pub fn identity(&self) -> Fut<'_, Option<String>> {
        self.extension.identity()
    }

    /// Returns a function that reads the record of the last `promote` to this destination. The function returns `None`
    /// if there is no such record.
    pub fn ask_promotion(&self) -> AskPromotion {
        let (stream, sink) = (self.promotion_stream(), self.sink.clone());
        Box::new(move || -> Fut<'static, Option<Promotion>> {
            let (stream, sink) = (stream.clone(), sink.clone());
            Box::pin(async move {
                let Some(sink) = sink else { return Ok(None) };
                Ok(sink.inspect(&stream).await?.as_ref().map(Promotion::of))
            })
        })
    }

    /// Returns the stream whose record [`Endpoint::ask_promotion`] reads.
    pub fn promotion_stream(&self) -> StreamId {
        Promotion::stream(self.extension.part())
    }

    /// Returns a function that reads [`Endpoint::identity`] each time it is called, also after this endpoint is
    /// dropped.
    pub fn ask_identity(&self) -> AskIdentity {
        let extension = Arc::clone(&self.extension);
        Box::new(move || -> Fut<'static, Option<String>> {
            let extension = Arc::clone(&extension);
            Box::pin(async move { extension.identity().await })
        })
    }

    /// Whether the destination's database exists. Only a PostgreSQL destination can lack its database, and then all
    /// other requests fail.
    ///
    /// # Errors
    /// If the server cannot be reached.
    pub fn has_database(&self) -> Fut<'_, bool> {
        self.extension.has_database(false)
    }

    /// Creates the destination's database, if the backend needs one before it can answer other requests.
    ///
    /// # Errors
    /// Config if it cannot be created. The message says what the operator must do.
    pub async fn create_database(&self) -> Result<()> {
        self.extension.has_database(true).await.map(drop)
    }

    /// Returns this server's configured limit on an item's size, if known. Ignores the backend's fixed limit.
    pub fn largest(&self) -> Largest {
        self.extension.largest()
    }

    /// Describes the destination's limit on an item's size, for messages. `None` if no source's item can exceed it.
    pub fn limit(&self) -> Option<&'static str> {
        self.extension.limit()
    }

    /// Returns the write units that the destination charges for an item; `None` if it charges none. `body` is in the
    /// destination's encoding.
    ///
    /// # Errors
    /// Corrupt if `body` cannot be read.
    pub fn write_units(&self, key: &[u8], body: &[u8]) -> Result<Option<u64>> {
        self.extension.write_units(key, body)
    }

    /// Whether this side and `other` are replicas of each other, so that the backend itself copies every write from one
    /// to the other.
    ///
    /// # Errors
    /// If one of the two cannot be reached.
    pub async fn mirrors(&self, other: &Self) -> Result<bool> {
        let Some(replicas) = self.extension.replicas().await? else { return Ok(false) };
        Ok(other.extension.replicas().await?.is_some_and(|others| are_replicas(&replicas, &others)))
    }

    /// Whether [`Endpoint::inbound_stream`] can answer for this backend.
    pub fn can_find_inbound_stream(&self) -> bool {
        self.extension.can_find_inbound_stream()
    }

    /// Returns the name of a running stream that copies into this side from another store, if the backend knows of one.
    /// `place` is the [`Endpoint::identity`] of that other store.
    ///
    /// # Errors
    /// If the server cannot be reached.
    pub fn inbound_stream<'a>(&'a self, place: &'a str) -> Fut<'a, Option<String>> {
        self.extension.inbound_stream(place)
    }

    /// Checks this side, and returns its errors, warnings and notes. Changes nothing.
    ///
    /// # Errors
    /// If the check itself fails. Problems that the check finds are returned as findings.
    pub fn findings(&self) -> Fut<'_, Vec<Finding>> {
        self.extension.findings()
    }

    /// Lists the data that a comparison of rows does not check, such as a generated column or a table that is not
    /// copied. If `count` is set, also checks that data separately where possible, which may take long.
    ///
    /// # Errors
    /// If the server cannot be reached.
    pub fn unseen(&self, count: bool) -> Fut<'_, Vec<Unseen>> {
        self.extension.unseen(count)
    }

    /// Returns the facts to compare with the other side, such as clock, encoding and the views on `tables`.
    ///
    /// # Errors
    /// If the server cannot be reached.
    pub fn facts<'a>(&'a self, tables: &'a [Arc<Table>]) -> Fut<'a, Facts> {
        self.extension.facts(tables)
    }

    /// Cleans up at the source before the process stops. For example, if a PostgreSQL table has lost its key, removes
    /// the table from the publication: PostgreSQL refuses to update a published table without a key. Gives up if the
    /// source does not answer within two seconds.
    pub async fn leave(&self, timeout: Duration) {
        if let Ok(Err(error)) = tokio::time::timeout(timeout, self.extension.leave()).await {
            tracing::debug!(%error, "cleaning up at the source failed; the source stays as it is");
        }
    }

    /// Returns the smallest access policy that lets driftless work on this side; `None` if the backend has no policies.
    pub fn policy(&self) -> Option<Value> {
        self.extension.policy()
    }

    /// Returns the access policy that auth servers need to use this store; `None` if the backend has no policies.
    pub fn server_policy(&self) -> Option<Value> {
        self.extension.server_policy()
    }

    /// Limits the destination's store to `tables`, which the source had at an earlier time. The store then no longer
    /// asks the source for its current tables.
    ///
    /// # Errors
    /// Corrupt if the description of a table cannot be read.
    pub fn limit_to_tables(&mut self, tables: &[Arc<Table>]) -> Result<()> {
        if let Some(store) = self.extension.store_of(tables)? {
            (self.store, self.followed) = (Some(Arc::clone(&store)), Some(store));
        }
        Ok(())
    }

    /// Whether the backend can keep a slot for a stream, which [`Endpoint::drop_slot`] removes.
    pub fn has_slot(&self) -> bool {
        self.extension.has_slot()
    }

    /// Removes what driftless created at the source for this stream. Returns one sentence for each thing removed. If
    /// driftless may not remove the slot, returns an error finding with the SQL statement to run.
    ///
    /// # Errors
    /// Config if the backend has no slots. Transient while the slot is in use.
    pub fn drop_slot(&self) -> Fut<'_, Vec<Finding>> {
        self.extension.drop_slot()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sides_are_replicas_if_either_lists_the_other() {
        let place = |own: &str, others: &[&str]| -> Replicas {
            (own.to_owned(), others.iter().map(|&other| other.to_owned()).collect())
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
