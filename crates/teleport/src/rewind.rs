//! What it means for a cluster's security to go back to an earlier state. Pure.
//!
//! Users and tokens that were removed since come back. Locks must not be lost. A bot's certificate has a counter that
//! the cluster knows, and Teleport locks a bot whose counter differs. Agents that have followed a rotation no longer
//! trust the earlier authority.

use std::collections::{BTreeMap, BTreeSet};

use driftless_core::convert::Bodies;
use driftless_core::model::{Op, Row};
use serde::{Deserialize, Serialize};

use crate::catalog::{Access, resource_at};
use crate::resource::name;
use crate::vital::{self, Vitals};

/// What an operator must know after a rewind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consequences {
    /// The users and tokens that were removed later, and exist again. A token's name may be its secret, and is hidden.
    pub revived: Vec<String>,
    /// The locks that were made or changed later, and are kept.
    pub kept_locks: Vec<String>,
    /// The bots that have renewed their certificates since. Teleport locks those that have joined with a token.
    pub bots: Vec<String>,
}

/// Compares an earlier state with what came after it. Pass all rows of that state first.
#[derive(Default)]
pub struct Rewind {
    vitals: Vitals,
    /// The earlier users and tokens, each with whether the replica still has it and no change has removed it.
    credentials: BTreeMap<Vec<u8>, bool>,
    /// The earlier values of locks and bots.
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    kept_locks: BTreeSet<Vec<u8>>,
    bots: BTreeSet<String>,
    /// The type of an authority that was rotated since.
    pub rotated: Option<String>,
}

impl Rewind {
    /// Notes a row of the earlier state.
    pub fn earlier(&mut self, row: Row<'_>, bodies: &dyn Bodies) {
        self.vitals.apply(row, bodies);
        if access(row.key) == Some(Access::Grants) {
            self.credentials.insert(row.key.to_vec(), false);
        }
        if access(row.key) == Some(Access::Revokes) || bot(row.key).is_some() {
            self.values.extend(
                bodies
                    .value(row)
                    .unwrap_or_default()
                    .map(|value| (row.key.to_vec(), value.into_owned())),
            );
        }
    }

    /// Notes a later row: first those of the replica, then the changes in their order. Returns whether it is a lock to
    /// keep. A lock that was deleted again is kept too, because the damage may have deleted it.
    pub fn later(&mut self, row: Row<'_>, bodies: &dyn Bodies) -> bool {
        if let Some(exists) = self.credentials.get_mut(row.key) {
            *exists = row.op != Op::Delete;
        }
        let Some(value) = (row.op == Op::Put)
            .then(|| bodies.value(row).ok()?)
            .flatten()
        else {
            return false;
        };
        if let Some(kind) = self.vitals.rotated_by(row.key, &value) {
            self.rotated = Some(kind.to_owned());
        }
        let earlier = self.values.get(row.key);
        if earlier.is_some_and(|earlier| *earlier == *value) {
            return false;
        }
        self.bots.extend(
            bot(row.key)
                .filter(|_| earlier.is_some())
                .map(|name| format!("bot/{name}")),
        );
        // Damage may have overwritten a lock, or renamed it.
        let keeps =
            access(row.key) == Some(Access::Revokes) && vital::resource(&value)["kind"] == "lock";
        self.kept_locks.extend(keeps.then(|| row.key.to_vec()));
        keeps
    }

    /// Returns what the rows have shown.
    pub fn consequences(self) -> Consequences {
        let revived = self
            .credentials
            .iter()
            .rev()
            .filter(|(_, exists)| !**exists)
            .map(|(key, _)| name(key, false))
            .collect();
        Consequences {
            revived,
            kept_locks: self.kept_locks.iter().map(|key| name(key, false)).collect(),
            bots: Vec::from_iter(self.bots),
        }
    }
}

fn access(key: &[u8]) -> Option<Access> {
    resource_at(key)?.kind.access
}

/// Returns the bot whose counter is stored under `key`: in its instance, or up to Teleport 16 in its user.
fn bot(key: &[u8]) -> Option<&str> {
    let key = std::str::from_utf8(key).ok()?;
    let of_instance = || key.strip_prefix("/bot_instance/")?.split('/').next();
    of_instance().or_else(|| key.strip_prefix("/web/users/bot-")?.strip_suffix("/params"))
}
