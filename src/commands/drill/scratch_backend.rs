//! The scratch store of `drill --real-backend`, on the replica's own server.
//!
//! Invariant: a store is removed only if its mark says that a drill has created it under that very name.

use std::path::Path;
use std::sync::Arc;

use driftless_core::endpoint::{SCRATCH_PREFIX, ScratchStore, ScratchStoreFactory};
use driftless_core::error::Result;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::pipeline_ownership;

/// LIMIT: the age at which the store of another machine's drill is a leftover. A drill takes minutes.
const ABANDONED: SignedDuration = SignedDuration::from_hours(1);

#[derive(Serialize, Deserialize)]
struct ScratchOwnershipMark {
    store: String,
    /// The host and the scratch folder of the drill. A lock lets only one drill have both.
    owner: String,
    created: Timestamp,
}

/// One drill's use of a [`ScratchStoreFactory`].
pub(super) struct DrillScratchBackend {
    space: Arc<dyn ScratchStoreFactory>,
    mark: ScratchOwnershipMark,
}

impl DrillScratchBackend {
    /// Chooses a name for the store of the drill that has locked `folder`.
    pub(super) fn new(space: Arc<dyn ScratchStoreFactory>, folder: &Path) -> Self {
        let mark = ScratchOwnershipMark {
            store: format!("{SCRATCH_PREFIX}{}", Uuid::new_v4().simple()),
            owner: format!("{}:{}", pipeline_ownership::host(), folder.display()),
            created: Timestamp::now(),
        };
        Self { space, mark }
    }

    pub(super) fn name(&self) -> &str {
        &self.mark.store
    }

    /// Creates the store. `standby` has the keys of the standby's `storage:`, or is null.
    pub(super) async fn create(&self, standby: &Value) -> Result<ScratchStore> {
        // This also shows, before any key is copied, that the store can be found again.
        self.clean_up().await?;
        self.space
            .create(self.name(), &json!(self.mark).to_string(), standby)
            .await
    }

    /// Removes the store, and those that killed drills have left.
    pub(super) async fn clean_up(&self) -> Result<()> {
        for (name, mark) in self.space.marked().await? {
            let Ok(mark) = serde_json::from_str::<ScratchOwnershipMark>(&mark) else {
                continue;
            };
            let is_unused = mark.owner == self.mark.owner
                || self.mark.created.duration_since(mark.created) > ABANDONED;
            if is_unused && mark.store == name && name.starts_with(SCRATCH_PREFIX) {
                let removed = self.space.remove(&name).await;
                removed.map_err(|error| {
                    error.with(format!(
                        "{name} holds private keys; the next `drill --real-backend` tries again"
                    ))
                })?;
            }
        }
        Ok(())
    }
}
