//! The control record: what a destination says about itself, whichever pipelines write to it. It outlives them.
//!
//! A backend stores one text, and replaces it with a compare-and-set. This module gives that text its meaning.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::append_only::TamperAlarm;
use crate::error::{Error, Result};
use crate::model::{Hold, Promotion, document};
use crate::source::Fut;

/// LIMIT: each partition of a topic may write at the same moment, and one succeeds in each round.
const ROUNDS: u32 = 64;

/// Stores the control record of a destination: a few kilobytes of JSON. A destination without one cannot be promoted.
pub trait ControlStore: Send + Sync {
    /// Returns the text that the last successful [`ControlStore::swap`] of any process has stored. Creates nothing.
    fn load(&self) -> Fut<'_, Option<String>>;

    /// Durably stores `new` if the stored text is `seen`, in one step. Otherwise changes nothing, and returns false.
    fn swap<'a>(&'a self, seen: Option<&'a str>, new: &'a str) -> Fut<'a, bool>;

    /// Fails if the destination would refuse a [`ControlStore::swap`], and changes no record. By default, tries a swap
    /// whose condition cannot hold: no stored text is empty.
    fn check_writable(&self) -> Fut<'_, ()> {
        Box::pin(async { self.swap(Some(""), "").await.map(drop) })
    }
}

/// The control record of a destination.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ControlRecord {
    /// Each write raises it, so no two writes store the same text.
    version: u64,
    /// The last promotion that concerns this destination.
    #[serde(deserialize_with = "Option::deserialize")]
    // A record that has lost the field is damaged.
    pub promotion: Option<Promotion>,
    /// The last failback of each pipeline, by its name in the configuration.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub turns: BTreeMap<String, Turn>,
    /// The pipelines whose changes the brake holds, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub holds: BTreeMap<String, Hold>,
    /// The audit pipelines that have refused to change or remove events, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub alarms: BTreeMap<String, TamperAlarm>,
    /// The text from which the record was decoded.
    #[serde(skip)]
    seen: Option<String>,
}

/// Says which way a pipeline runs since its last failback. Both of its backends record it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    /// Counts the promotions that a failback has followed.
    pub number: u64,
    /// Whether this backend is the one that the pipeline reads.
    pub is_source: bool,
}

impl ControlRecord {
    /// Reads the record; an empty one if the destination has none.
    ///
    /// # Errors
    /// If the destination does not answer, and those of [`document::decode`].
    pub async fn read(store: &dyn ControlStore) -> Result<Self> {
        let Some(text) = store.load().await? else {
            return Ok(Self::default());
        };
        let record = document::decode(text.as_bytes())
            .map_err(|error| error.during("read the control record"))?;
        Ok(Self {
            seen: Some(text),
            ..record
        })
    }

    /// Lets `edit` set, change or remove the hold of `pipeline`, and writes the record if that has changed it. Returns
    /// the hold as it is then.
    ///
    /// # Errors
    /// If the destination does not answer, or if other processes keep writing the record.
    pub async fn edit_hold(
        store: &dyn ControlStore,
        pipeline: &str,
        edit: impl Fn(Option<Hold>) -> Option<Hold> + Sync,
    ) -> Result<Option<Hold>> {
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
        store: &dyn ControlStore,
        pipeline: &str,
        check_claim: impl Fn() -> F + Sync,
        edit: impl Fn(Option<Hold>) -> Option<Hold> + Sync,
    ) -> Result<Option<Hold>> {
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
    pub async fn fence_holds(store: &dyn ControlStore) -> Result<()> {
        // If this swap loses, another one has raised the version, which does as well.
        Self::read(store).await?.swap(store).await.map(drop)
    }

    /// Writes the record back to the `store` from which it was read.
    ///
    /// # Errors
    /// Transient, if another process has written it since, or if the destination does not answer.
    pub async fn write(self, store: &dyn ControlStore) -> Result<()> {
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
        store: &dyn ControlStore,
        pipeline: &str,
        attempts: TamperAlarm,
    ) -> Result<TamperAlarm> {
        for _ in 0..ROUNDS {
            let mut record = Self::read(store).await?;
            let alarm = record.alarms.remove(pipeline).unwrap_or_default() + attempts;
            record.alarms.insert(pipeline.to_owned(), alarm);
            if record.swap(store).await? {
                return Ok(alarm);
            }
        }
        Err(contended())
    }

    async fn swap(mut self, store: &dyn ControlStore) -> Result<bool> {
        self.version = self.version.wrapping_add(1);
        store
            .swap(self.seen.as_deref(), &document::encode(&self))
            .await
    }
}

fn contended() -> Error {
    Error::transient(
        "cannot write the control record: another process has just changed it; try again",
    )
}
