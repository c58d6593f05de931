//! Short-lived stores beside a destination, on which a drill starts an auth server.

use std::sync::Arc;

use serde_json::{Map, Value};

use super::EndpointSettings;
use crate::source::BoxedFuture;

/// What the name of each scratch store begins with. The rest has only lowercase letters and digits.
pub const SCRATCH_PREFIX: &str = "driftless_drill_";

/// Creates and removes scratch stores on the server of a destination.
///
/// Invariant: a store has its mark of ownership before its first item, and until its last item is gone.
pub trait ScratchStoreFactory: Send + Sync {
    /// Creates the empty store `name`, and keeps `mark` with it. The only pipeline that fills it has the same name.
    ///
    /// `standby` has the keys of `storage:` with which auth servers would use the destination, or is null. They may
    /// give the login, but never the address.
    fn create<'a>(
        &'a self,
        name: &'a str,
        mark: &'a str,
        standby: &'a Value,
    ) -> BoxedFuture<'a, ScratchStore>;

    /// Returns the name and the mark of each store that has one.
    fn marked(&self) -> BoxedFuture<'_, Vec<(String, String)>>;

    /// Removes a store that [`Self::marked`] has named.
    fn remove<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ()>;
}

/// A new scratch store. Has credentials, and so no `Debug`.
pub struct ScratchStore {
    /// The settings with which driftless uses it.
    pub settings: Arc<dyn EndpointSettings>,
    /// The keys of `storage:` with which an auth server uses it, except `type`.
    pub storage: Map<String, Value>,
    /// For a table of audit events, its `audit_events_uri`.
    pub audit_uri: Option<String>,
    /// The environment variables that the server needs for that.
    pub variables: Vec<(String, String)>,
}

impl ScratchStore {
    /// Returns a store that an auth server reaches with nothing but [`EndpointSettings::storage`].
    pub fn new(settings: Arc<dyn EndpointSettings>) -> Self {
        let storage = settings
            .storage()
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect();
        Self {
            audit_uri: settings.audit_uri(),
            settings,
            storage,
            variables: Vec::new(),
        }
    }

    /// Passes on those variables of this process whose names begin with one of `prefixes`, in any case.
    pub fn inherit_variables(&mut self, prefixes: &[&str]) {
        let all = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        self.variables.extend(all.filter(|(name, _)| {
            prefixes
                .iter()
                .any(|prefix| name.to_uppercase().starts_with(prefix))
        }));
    }
}
