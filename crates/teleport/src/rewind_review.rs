//! The review of going back, for `promote --at` and `restore`: what that means for a cluster's security. Pure.
//!
//! What granted access, and was removed since, comes back. Locks, revocations and the keys of recordings must stay.
//! A bot's certificate has a counter that the cluster knows, and Teleport locks a bot whose counter differs. If the
//! keys of an authority have changed, only the operator knows whether that was a rotation or an intruder.

use std::collections::{BTreeMap, BTreeSet};

use driftless_core::convert::ItemCodec;
use driftless_core::error::CommandObjection;
use driftless_core::model::{BackendItem, ChangeOp, RowChange, UnixMicros};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::catalog::{AccessEffect, part_of_user, resource_at, user_key};
use crate::cert_authority::{CertAuthority, trusted_keys};
use crate::change_freeze::TeleportWriterRole;
use crate::resource_name::name;
use crate::vital_items::{self, NAME, authority_type, private_keys, resource};

const LOCKS: &[u8] = b"/locks/";
/// LIMIT: locks that a question names.
const NAMED_LOCKS: usize = 5;

/// Which version of some items a cluster gets when it goes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RewindVersionChoice {
    /// That of the chosen time.
    Earlier,
    /// The newest one.
    Later,
}

/// The operator's answers to a review.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RewindChoices {
    /// Needed if the keys of an authority have changed since.
    pub ca_keys: Option<RewindVersionChoice>,
    /// Needed if the newer locks shut out every administrator. Otherwise they are kept by default.
    pub locks: Option<RewindVersionChoice>,
    /// Keep nothing from later, as a downgrade needs.
    pub exact: bool,
}

/// What an operator must know after a rewind. Field names are stable: scripts read them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RewindConsequences {
    /// What grants access, was removed later, and exists again. A token's name may be its secret, and is hidden.
    pub revived: Vec<String>,
    /// The locks and revocations that were made or changed later, and are kept.
    pub kept_locks: Vec<String>,
    /// The later authorities and keys of recordings that are kept.
    pub kept_keys: Vec<String>,
    /// Those of all these that are not.
    pub dropped: Vec<String>,
    /// The bots that have renewed their certificates since. Teleport locks those that have joined with a token.
    pub bots: Vec<String>,
    /// The version of Teleport at that time, if the state names it.
    pub version: Option<String>,
    /// The last one, if that is another.
    pub later_version: Option<String>,
}

/// The result of a review.
#[derive(Default)]
pub struct RewindReview {
    /// What the choices come to.
    pub consequences: RewindConsequences,
    /// The later items to write over the earlier state, by their keys.
    pub kept: BTreeMap<Vec<u8>, BackendItem>,
    /// The choices that the operator has yet to make.
    pub questions: Vec<CommandObjection>,
}

/// Compares an earlier state with what came after it. Pass all rows of that state first.
#[derive(Default)]
pub struct RewindComparison {
    /// The earlier items that grant access, each with whether the last later row says that it exists.
    credentials: BTreeMap<Vec<u8>, bool>,
    /// The earlier values of the items whose changes matter.
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The roles of each earlier user.
    users: BTreeMap<String, Vec<String>>,
    /// The earlier roles that may remove locks.
    admin_roles: BTreeSet<String>,
    /// The keys of the earlier revocations that have not expired.
    lasting: BTreeSet<Vec<u8>>,
    /// The later items that may be kept.
    candidates: BTreeMap<Vec<u8>, BackendItem>,
    /// The later revocations that have expired by this machine's clock. That clock may be wrong, so they are written
    /// with their expiry, but not reported.
    lapsed: BTreeMap<Vec<u8>, BackendItem>,
    /// The keys of the later locks that an operator has removed again.
    lifted: BTreeSet<Vec<u8>>,
    /// A lock that was deleted up to this time was lifted on purpose. After it, the damage may have deleted it.
    good_until: UnixMicros,
    /// Set while the later state lacks the cluster: the values of `credentials` in the last state that had it.
    before_loss: Option<Vec<bool>>,
    bots: BTreeSet<String>,
    /// Whether the backend was reinstalled since.
    is_other_cluster: bool,
    version: Option<String>,
    later_version: Option<String>,
}

impl RewindComparison {
    /// Creates the comparison for a cluster whose changes are good up to the time `good_until`.
    pub fn new(good_until: UnixMicros) -> Self {
        Self {
            good_until,
            ..Self::default()
        }
    }

    /// Whether a review needs the item under `key`.
    pub fn concerns(key: &[u8]) -> bool {
        vital_items::is_watched(key)
            || bot(key).is_some()
            || factor_owner(key).is_some()
            || resource_at(key).is_some_and(|found| {
                found.kind.access.is_some()
                    || matches!(found.kind_name, "backend_info" | "auth_server")
            })
    }

    /// Notes a row of the earlier state.
    pub fn earlier(&mut self, row: RowChange<'_>, codec: &dyn ItemCodec, now: UnixMicros) {
        if !Self::concerns(row.key) {
            return;
        }
        let value = codec.value(row).unwrap_or_default().unwrap_or_default();
        self.version = version(row.key, &value).or(self.version.take());

        match resource_at(row.key).map(|found| (found.kind_name, found.name)) {
            Some(("role", _)) => {
                let role = TeleportWriterRole::of(&resource(&value)).filter(|role| role.may_unlock);
                self.admin_roles.extend(role.map(|role| role.name));
            }
            Some(("user", Some(user))) if bot(row.key).is_none() && !user.starts_with('@') => {
                let roles =
                    Vec::deserialize(&resource(&value)["spec"]["roles"]).unwrap_or_default();
                self.users.insert(user.to_owned(), roles);
            }
            _ => {}
        }

        if access(row.key) == Some(AccessEffect::Revokes)
            && !matches!(codec.expired(row, now), Ok(true))
        {
            self.lasting.insert(row.key.to_vec());
        }
        let grants =
            access(row.key) == Some(AccessEffect::Grants) || factor_owner(row.key).is_some();
        if grants && !matches!(codec.expired(row, now), Ok(true)) {
            self.credentials.insert(row.key.to_vec(), true);
        }
        if !grants || bot(row.key).is_some() || bound_bot(row.key, &value).is_some() {
            self.values.insert(row.key.to_vec(), value.into_owned());
        }
    }

    /// Says that the next rows are a whole later state. One without the cluster shows nothing of what was removed on
    /// purpose.
    pub fn begin_later_state(&mut self) {
        self.before_loss
            .get_or_insert_with(|| self.credentials.values().copied().collect());
        self.set_credentials(false);
    }

    /// Says that the next [keys](Self::note_good_key) are those of the last good state. What it has was not removed on
    /// purpose, whatever the states after it lack.
    pub fn begin_last_good_state(&mut self) {
        self.before_loss = None;
        self.set_credentials(false);
    }

    /// Notes a key of the last good state.
    pub fn note_good_key(&mut self, key: &[u8]) {
        if let Some(exists) = self.credentials.get_mut(key) {
            *exists = true;
        }
    }

    /// Says that the earlier state is itself the last good one, so that nothing was removed on purpose since.
    pub fn revive_nothing(&mut self) {
        self.before_loss = None;
        self.set_credentials(true);
    }

    fn set_credentials(&mut self, value: bool) {
        self.credentials
            .values_mut()
            .for_each(|exists| *exists = value);
    }

    /// Notes a later change, or a row of a later state. A lock that the damage may have deleted is kept too.
    pub fn later(&mut self, row: RowChange<'_>, codec: &dyn ItemCodec, now: UnixMicros) {
        if row.op == ChangeOp::Clear {
            return self.begin_later_state();
        }
        if !Self::concerns(row.key) {
            return;
        }
        if let Some(exists) = self.credentials.get_mut(row.key) {
            *exists = row.op != ChangeOp::Delete;
        }
        let is_lifted =
            row.op == ChangeOp::Delete && row.key.starts_with(LOCKS) && row.at <= self.good_until;
        if is_lifted {
            self.candidates.remove(row.key);
            self.lapsed.remove(row.key);
            self.lifted.insert(row.key.to_vec());
        }

        let Some(item) = (row.op == ChangeOp::Put)
            .then(|| codec.item(row).ok())
            .flatten()
        else {
            return;
        };
        self.later_version = version(row.key, &item.value).or(self.later_version.take());
        if item.expired(now) {
            let is_revocation = resource_at(row.key).is_some_and(|found| {
                found.kind.access == Some(AccessEffect::Revokes)
                    && resource(&item.value)["kind"] == found.kind_name
            });
            if is_revocation {
                self.lapsed.insert(row.key.to_vec(), item);
            }
            return;
        }
        if vital_items::is_watched(row.key) {
            return self.note_vital(row.key, item);
        }

        let earlier = self.values.get(row.key);
        if earlier == Some(&item.value) {
            return;
        }
        // The earlier state does not know an instance that has joined since.
        let renewed = bot(row.key).filter(|_| earlier.is_some() || access(row.key).is_none());
        let recovered = earlier.and_then(|_| bound_bot(row.key, &item.value));
        self.bots.extend(
            renewed
                .or(recovered.as_deref())
                .map(|name| format!("bot/{name}")),
        );

        // Damage may have overwritten it, or renamed it.
        if let Some(found) = resource_at(row.key)
            && matches!(
                found.kind.access,
                Some(AccessEffect::Revokes | AccessEffect::Decrypts)
            )
            && resource(&item.value)["kind"] == found.kind_name
        {
            self.candidates.insert(row.key.to_vec(), item);
        }
    }

    /// Notes a row of a state that may be later, or earlier. It only adds a revocation or a key of recordings that no row
    /// before it had.
    pub fn undated(&mut self, row: RowChange<'_>, codec: &dyn ItemCodec, now: UnixMicros) {
        let is_known = self.values.contains_key(row.key)
            || self.candidates.contains_key(row.key)
            || self.lifted.contains(row.key);
        let may_be_kept = matches!(
            access(row.key),
            Some(AccessEffect::Revokes | AccessEffect::Decrypts)
        );
        if may_be_kept && !is_known {
            self.later(row, codec, now);
        }
    }

    fn note_vital(&mut self, key: &[u8], item: BackendItem) {
        let earlier = self.earlier_resource(key);
        let later = resource(&item.value);
        let is_lost = vital_items::loss_of_identity(key, &earlier, &later).is_some();
        if key == NAME {
            self.is_other_cluster |= is_lost && later["spec"]["cluster_id"].is_string();
            if !is_lost {
                self.before_loss = None;
            }
            return;
        }

        let authority = |resource: &Value| CertAuthority::new("", "", resource);
        let is_own = [&earlier, &later]
            .iter()
            .all(|one| !authority(one).locations.is_empty());
        // Rows from several places need not come in their order.
        let is_outdated = self
            .candidates
            .get(key)
            .map(|known| resource(&known.value))
            .iter()
            .chain([&earlier])
            .any(|known| authority(known).rotated_at > authority(&later).rotated_at);
        if is_lost || !is_own || is_outdated {
            return;
        }

        self.candidates.remove(key);
        if authority(&later).has_rotated_since(&authority(&earlier))
            || trusted_keys(&later) != trusted_keys(&earlier)
        {
            self.candidates.insert(key.to_vec(), item);
        }
    }

    fn earlier_resource(&self, key: &[u8]) -> Value {
        self.values
            .get(key)
            .map(|value| resource(value))
            .unwrap_or_default()
    }

    /// Returns what the rows have shown, and what becomes of the later items.
    pub fn decide(mut self, choices: RewindChoices) -> RewindReview {
        if self.is_other_cluster {
            self.candidates
                .retain(|key, _| authority_type(key).is_none());
        }

        let mut review = RewindReview::default();
        if !choices.exact {
            review.questions.extend(
                self.question_of_keys()
                    .filter(|_| choices.ca_keys.is_none()),
            );
            review
                .questions
                .extend(self.question_of_locks().filter(|_| choices.locks.is_none()));
        }

        let found = &mut review.consequences;
        for (key, item) in &self.candidates {
            let (is_wanted, list) = match access(key) {
                Some(AccessEffect::Revokes) => (
                    choices.locks != Some(RewindVersionChoice::Earlier) || !key.starts_with(LOCKS),
                    &mut found.kept_locks,
                ),
                Some(_) => (self.keeps_private_keys(key), &mut found.kept_keys),
                None => (
                    choices.ca_keys == Some(RewindVersionChoice::Later),
                    &mut found.kept_keys,
                ),
            };
            if is_wanted && !choices.exact {
                list.push(name(key, false));
                review.kept.insert(key.clone(), item.clone());
            } else {
                found.dropped.push(name(key, false));
            }
        }

        if !choices.exact && choices.locks != Some(RewindVersionChoice::Earlier) {
            for (key, item) in self.lapsed {
                // A version that has not expired outlasts this one.
                if !self.lasting.contains(&key) {
                    review.kept.entry(key).or_insert(item);
                }
            }
        }

        for (exists, existed) in self
            .credentials
            .values_mut()
            .zip(self.before_loss.into_iter().flatten())
        {
            *exists = existed;
        }
        let removed = self.credentials.iter().rev().filter(|(key, exists)| {
            // A user stands for its second factors.
            let owner =
                factor_owner(key).and_then(|user| self.credentials.get(user_key(user).as_bytes()));
            !**exists && owner != Some(&false)
        });
        found.revived = removed.map(|(key, _)| name(key, false)).collect();
        found.bots = Vec::from_iter(self.bots);
        found.later_version = self.later_version.filter(|later| {
            self.version
                .as_ref()
                .is_some_and(|earlier| earlier != later)
        });
        found.version = self.version;
        review
    }

    fn question_of_keys(&self) -> Option<CommandObjection> {
        let mut changes = Vec::new();
        for (key, item) in &self.candidates {
            let Some(kind) = authority_type(key) else {
                continue;
            };
            let [earlier, later] = [self.earlier_resource(key), resource(&item.value)]
                .map(|one| Vec::from_iter(trusted_keys(&one)).join(" "));
            changes.push(format!(
                "the {kind} authority was rotated or changed since (then {earlier}; later {later})"
            ));
        }

        (!changes.is_empty()).then(|| {
            CommandObjection::new(changes.join(", and "))
                .with_remedy(
                    "If you did that, agents trust the later keys: add",
                    "--ca-keys later",
                )
                .with_remedy("If an intruder did, add", "--ca-keys earlier")
        })
    }

    fn question_of_locks(&self) -> Option<CommandObjection> {
        let targets: Vec<_> = self
            .candidates
            .iter()
            .map(|(key, item)| (key, resource(&item.value)["spec"]["target"].clone()))
            .collect();
        let admins = self
            .users
            .iter()
            .filter(|(_, roles)| roles.iter().any(|role| self.admin_roles.contains(role)));

        let mut locks = BTreeSet::new();
        for (user, roles) in admins {
            let (key, _) = targets.iter().find(|(_, target)| {
                target["user"] == *user || roles.iter().any(|role| target["role"] == *role)
            })?;
            locks.insert(name(key, false));
        }
        if locks.is_empty() {
            return None;
        }

        let more = if locks.len() > NAMED_LOCKS {
            ", …"
        } else {
            ""
        };
        let names = Vec::from_iter(locks.into_iter().take(NAMED_LOCKS)).join(", ");
        let question = CommandObjection::new(format!(
            "the newer locks shut out every administrator ({names}{more}); `tctl` on an auth server can still remove them"
        ));
        Some(
            question
                .with_remedy("To keep them, add", "--locks later")
                .with_remedy("To drop all newer locks, add", "--locks earlier"),
        )
    }

    /// Whether the later items have each private key that the item under `key` had. A rotation moves them.
    fn keeps_private_keys(&self, key: &[u8]) -> bool {
        let later = self
            .candidates
            .values()
            .flat_map(|item| private_keys(&resource(&item.value)));
        private_keys(&self.earlier_resource(key)).is_subset(&later.collect())
    }
}

/// Returns the version of Teleport that an item names.
fn version(key: &[u8], value: &[u8]) -> Option<String> {
    let fields: &[&str] = match resource_at(key)?.kind_name {
        "backend_info" => &["teleport_version", "teleportVersion"],
        "auth_server" => &["version"],
        _ => return None,
    };
    let resource = resource(value);
    fields
        .iter()
        .find_map(|field| resource["spec"][field].as_str().map(str::to_owned))
}

fn access(key: &[u8]) -> Option<AccessEffect> {
    resource_at(key)?.kind.access
}

/// Returns the bot whose counter is stored under `key`: in its instance, or up to Teleport 16 in its user.
fn bot(key: &[u8]) -> Option<&str> {
    let found = resource_at(key)?;
    match found.kind_name {
        "bot_instance" => found.parent_name()?.rsplit('/').next(),
        "user" => found.name?.strip_prefix("bot-"),
        _ => None,
    }
}

/// Returns the bot of a token that is bound to its key pair. Such a token has a counter of its own.
fn bound_bot(key: &[u8], value: &[u8]) -> Option<String> {
    let token = (resource_at(key)?.kind_name == "token").then(|| resource(value))?;
    token["status"].get("bound_keypair")?;
    token["spec"]["bot_name"].as_str().map(str::to_owned)
}

/// Returns the user whose second factor is stored under `key`.
fn factor_owner(key: &[u8]) -> Option<&str> {
    let (user, part) = part_of_user(key)?;
    part.starts_with("mfa/").then_some(user)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_key_of_recordings_never_costs_an_earlier_one() {
        let active = b"/recording_encryption/recording-encryption".to_vec();
        let item = |key: &str| BackendItem {
            value: format!(r#"{{"spec":{{"pairs":[{{"privateKey":"{key}"}}]}}}}"#).into_bytes(),
            ..BackendItem::default()
        };

        for (rotated, is_kept) in [("old", true), ("other", false)] {
            let rewind = RewindComparison {
                values: [(active.clone(), item("old").value)].into(),
                candidates: [
                    (active.clone(), item("new")),
                    (b"/recording_encryption_rotated/f".to_vec(), item(rotated)),
                ]
                .into(),
                ..RewindComparison::default()
            };
            let review = rewind.decide(RewindChoices::default());
            assert_eq!(review.kept.contains_key(&active), is_kept);
            assert_eq!(review.consequences.dropped.is_empty(), is_kept);
        }
    }
}
