//! Collects the items that an [`UndoPlan`] needs of two states. Of all others, it holds only a key and a digest. Pure.
//!
//! Pass the earlier state to [`UndoItemCollector::note_earlier`], then the later one to
//! [`UndoItemCollector::note_later`], and then the earlier one again to [`UndoItemCollector::keep_earlier`].

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::digest::{Context, SHA256};
use driftless_core::model::{BackendItem, UnixMicros};

use crate::catalog::part_of_user;
use crate::resource_undo::{ClusterItems, ENTERPRISE_PRESET, UndoPlan};

/// The differences between two states of a cluster.
#[derive(Default)]
pub struct UndoItemCollector {
    /// The digests of the earlier items for which the later state has shown no equal one.
    unmatched: BTreeMap<Vec<u8>, [u8; 16]>,
    /// The users with such an item, once the later state is complete. A user is brought back with all credentials.
    changed_users: Option<BTreeSet<String>>,
    earlier: ClusterItems,
    later: ClusterItems,
}

impl UndoItemCollector {
    /// Notes an item of the earlier state.
    pub fn note_earlier(&mut self, key: &[u8], item: &BackendItem) {
        self.unmatched.insert(key.to_vec(), digest_of(item));
    }

    /// Notes an item of the later state.
    pub fn note_later(&mut self, key: &[u8], item: BackendItem) {
        if self.unmatched.get(key) == Some(&digest_of(&item)) {
            self.unmatched.remove(key);
        } else {
            self.later.insert(key.to_vec(), item);
        }
    }

    /// Keeps an item of the earlier state, if the plan needs it.
    pub fn keep_earlier(&mut self, key: &[u8], item: BackendItem) {
        let changed_users = self.changed_users.get_or_insert_with(|| {
            let parts = self.unmatched.keys().filter_map(|key| part_of_user(key));
            parts.map(|(user, _)| user.to_owned()).collect()
        });

        if self.unmatched.contains_key(key) {
            self.earlier.insert(key.to_vec(), item);
        } else if key == ENTERPRISE_PRESET
            || part_of_user(key).is_some_and(|(user, _)| changed_users.contains(user))
        {
            self.later.insert(key.to_vec(), item.clone());
            self.earlier.insert(key.to_vec(), item);
        }
    }

    /// Returns [`UndoPlan::new`] of the two states.
    pub fn plan(&self, now: UnixMicros, with_secrets: bool) -> UndoPlan {
        UndoPlan::new(&self.earlier, &self.later, now, with_secrets)
    }
}

/// Covers all that makes two items differ for an undo.
fn digest_of(item: &BackendItem) -> [u8; 16] {
    let mut context = Context::new(&SHA256);
    context.update(&[u8::from(item.expires.is_some())]);
    context.update(&item.value);

    let digest = context.finish();
    *digest.as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}
