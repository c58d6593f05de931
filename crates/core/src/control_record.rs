//! The control record: what a destination says about itself, whichever pipelines write to it. It outlives them.
//!
//! A backend stores one text, and replaces it with a compare-and-set. This module gives that text its meaning.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::append_only_policy::{AuditLogComparison, TamperAlarm};
use crate::error::{Error, Result};
use crate::model::earlier_formats::{self, EarlierSiteState};
use crate::model::{BrakeHold, OwnerId, versioned_document};
use crate::source::BoxedFuture;

/// LIMIT: each partition of a topic may write at the same moment, and one succeeds in each round.
const ROUNDS: u32 = 64;

/// The [`Error::code`] with which a standby server refuses [`ControlRecordStore::load`]: its record may be
/// old. It is the SQLSTATE `read_only_sql_transaction`.
pub const STANDBY: &str = "25006";

/// Stores the control record of a destination: a few kilobytes of JSON. A destination without one cannot be promoted.
pub trait ControlRecordStore: Send + Sync {
    /// Returns the text that the last successful [`ControlRecordStore::swap`] of any process has stored. Creates nothing.
    fn load(&self) -> BoxedFuture<'_, Option<String>>;

    /// Durably stores `new` if the stored text is `seen`, in one step. Otherwise changes nothing, and returns false.
    fn swap<'a>(&'a self, seen: Option<&'a str>, new: &'a str) -> BoxedFuture<'a, bool>;

    /// Fails if the destination would refuse a [`ControlRecordStore::swap`], and changes no record. By default, tries a
    /// swap whose condition cannot hold: no stored text is empty.
    fn check_writable(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async { self.swap(Some(""), "").await.map(drop) })
    }
}

/// The control record of a destination.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ControlRecord {
    /// Each write raises it, so no two writes store the same text.
    version: u64,
    /// Its role and its timeline. The crate `driftless-lifecycle` gives this field its meaning.
    #[serde(deserialize_with = "Option::deserialize")]
    // A record that has lost the field is damaged.
    pub site: Option<serde_json::Value>,
    /// What `promote` has printed for each pipeline, so that it can print it again.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub receipts: BTreeMap<String, serde_json::Value>,
    /// Who works on this destination, where no claim says so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<CaptureOwnerLease>,
    /// The pipelines whose changes the brake holds, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub holds: BTreeMap<String, BrakeHold>,
    /// The audit pipelines that have refused to change or remove events, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub alarms: BTreeMap<String, TamperAlarm>,
    /// The last comparison of each audit pipeline that `run` watches.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub compared: BTreeMap<String, AuditLogComparison>,
    /// What an earlier version has recorded in place of `site`. It counts only while `site` is `None`.
    #[serde(skip)]
    pub earlier_site: Option<EarlierSiteState>,
    /// The text from which the record was decoded.
    #[serde(skip)]
    seen: Option<String>,
}

/// Names the process that captures a primary without a replica, or the command that has taken a
/// replica's pipelines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaptureOwnerLease {
    /// The text of its [`OwnerId`].
    pub owner: String,
    /// Each renewal raises it. Others see by their own clocks how long it stays the same.
    renewals: u64,
}

impl CaptureOwnerLease {
    /// Returns the lease of `owner` that follows `earlier`.
    pub fn renewed(earlier: Option<&Self>, owner: &OwnerId) -> Self {
        Self {
            owner: owner.0.clone(),
            renewals: earlier.map_or(0, |lease| lease.renewals.wrapping_add(1)),
        }
    }
}

impl ControlRecord {
    /// Reads the record; an empty one if the destination has none.
    ///
    /// # Errors
    /// If the destination does not answer, and those of [`versioned_document::decode`].
    pub async fn read(store: &dyn ControlRecordStore) -> Result<Self> {
        let Some(text) = store.load().await? else {
            return Ok(Self::default());
        };
        let record =
            Self::decode(&text).map_err(|error| error.during("read the control record"))?;
        Ok(Self {
            seen: Some(text),
            ..record
        })
    }

    /// Decodes the text of a record of this or an earlier version.
    ///
    /// # Errors
    /// Those of [`versioned_document::decode`].
    pub fn decode(text: &str) -> Result<Self> {
        let Some((fields, earlier_site)) = earlier_formats::decode_control(text)? else {
            return versioned_document::decode(text.as_bytes());
        };
        let record = Self::deserialize(fields).map_err(|_| versioned_document::damaged())?;
        Ok(Self {
            earlier_site,
            ..record
        })
    }

    fn encode(&self) -> String {
        match (&self.site, &self.earlier_site) {
            (None, Some(state)) => earlier_formats::encode_control(self, state),
            _ => versioned_document::encode(self),
        }
    }

    /// Lets `edit` change the record, and writes it if it has. Calls `edit` again whenever another
    /// process was faster.
    ///
    /// # Errors
    /// Those of `edit`. If the destination does not answer, or if other processes keep writing.
    pub async fn edit<T>(
        store: &dyn ControlRecordStore,
        edit: impl Fn(&mut Self) -> Result<T> + Sync,
    ) -> Result<T> {
        for _ in 0..ROUNDS {
            let mut record = Self::read(store).await?;
            let before = record.encode();
            let result = edit(&mut record)?;
            if record.encode() == before || record.swap(store).await? {
                return Ok(result);
            }
        }
        Err(contended())
    }

    /// Lets `edit` set, change or remove the hold of `pipeline`, and writes the record if that has changed it. Returns
    /// the hold as it is then.
    ///
    /// # Errors
    /// If the destination does not answer, or if other processes keep writing the record.
    pub async fn edit_hold(
        store: &dyn ControlRecordStore,
        pipeline: &str,
        edit: impl Fn(Option<BrakeHold>) -> Option<BrakeHold> + Sync,
    ) -> Result<Option<BrakeHold>> {
        Self::edit_hold_as_owner(store, pipeline, || std::future::ready(Ok(())), edit).await
    }

    /// The same for the owner of the pipeline. `check_claim` must fail if another process has claimed it since.
    ///
    /// No backend compares an epoch and swaps this record in one step. So the claim is checked between the read and
    /// the swap, and each new owner calls [`ControlRecord::fence_holds`]: either the check fails, or the swap does, or
    /// the edit lands before the new owner reads the hold.
    ///
    /// # Errors
    /// Those of [`ControlRecord::edit_hold`] and of `check_claim`.
    pub async fn edit_hold_as_owner<F: Future<Output = Result<()>>>(
        store: &dyn ControlRecordStore,
        pipeline: &str,
        check_claim: impl Fn() -> F + Sync,
        edit: impl Fn(Option<BrakeHold>) -> Option<BrakeHold> + Sync,
    ) -> Result<Option<BrakeHold>> {
        for _ in 0..ROUNDS {
            let mut record = Self::read(store).await?;
            let known = record.holds.remove(pipeline);
            let hold = edit(known.clone());
            record
                .holds
                .extend(hold.clone().map(|hold| (pipeline.to_owned(), hold)));
            if hold == known {
                return Ok(hold);
            }
            check_claim().await?;
            if record.swap(store).await? {
                return Ok(hold);
            }
        }
        Err(contended())
    }

    /// Voids every swap that an earlier owner has under way. Call it after a claim, and before you read the hold.
    ///
    /// # Errors
    /// If the destination does not answer.
    pub async fn fence_holds(store: &dyn ControlRecordStore) -> Result<()> {
        // If this swap loses, another one has raised the version, which does as well.
        Self::read(store).await?.swap(store).await.map(drop)
    }

    /// Writes the record back to the `store` from which it was read.
    ///
    /// # Errors
    /// Transient, if another process has written it since, or if the destination does not answer.
    pub async fn write(self, store: &dyn ControlRecordStore) -> Result<()> {
        if self.swap(store).await? {
            Ok(())
        } else {
            Err(contended())
        }
    }

    /// Adds `attempts` to the alarm of `pipeline`, and returns the sum.
    ///
    /// # Errors
    /// Those of [`ControlRecord::edit_hold`].
    pub async fn raise_alarm(
        store: &dyn ControlRecordStore,
        pipeline: &str,
        attempts: TamperAlarm,
    ) -> Result<TamperAlarm> {
        Self::edit(store, |record| {
            let alarm = record.alarms.entry(pipeline.to_owned()).or_default();
            *alarm = *alarm + attempts;
            Ok(*alarm)
        })
        .await
    }

    async fn swap(mut self, store: &dyn ControlRecordStore) -> Result<bool> {
        self.version = self.version.wrapping_add(1);
        store.swap(self.seen.as_deref(), &self.encode()).await
    }
}

fn contended() -> Error {
    Error::transient(
        "cannot write the control record: another process has just changed it; try again",
    )
}
