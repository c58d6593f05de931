//! Saves items to the file `replaced.jsonl` when the first copy overwrites or removes them in a cluster's old store.
//!
//! After a failover, auth servers may have kept writing to the old store for a while. driftless cannot merge these
//! writes into the new cluster. But an operator can look them up in the file, and re-enter the important ones.
//!
//! The file is not encrypted. So if an item may hold credentials, the file has its key but not its value.

use std::fs::File;
use std::io::Write as _;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use driftless_core::convert::Bodies;
use driftless_core::error::{Error, Result};
use driftless_core::model::Batch;
use driftless_engine::pipeline::Keep;
use driftless_teleport::filter::classes::{self, Class};
use parking_lot::Mutex;
use serde_json::json;

use crate::ops::local::Local;

/// The name of the file, in the pipeline's directory for local state.
pub(crate) const FILE: &str = "replaced.jsonl";

/// Appends replaced items to a file that only its user may read.
pub(crate) struct Replaced {
    local: Local,
    bodies: Arc<dyn Bodies>,
    file: Mutex<Option<File>>,
}

impl Replaced {
    /// Returns a writer that creates its file when the first item arrives. `bodies` decodes the destination's items.
    pub(crate) fn new(local: &Local, bodies: Arc<dyn Bodies>) -> Self {
        Self { local: local.clone(), bodies, file: Mutex::default() }
    }
}

impl Keep for Replaced {
    fn keep(&self, rows: &Batch, indices: &[usize]) -> Result<()> {
        // After the first complete copy, the destination has only items of the source, so there is nothing to save.
        if indices.is_empty() || self.local.complete().is_some() {
            return Ok(());
        }
        let mut text = String::new();
        for row in indices.iter().map(|&index| rows.row(index)) {
            text += &line(row.key, &self.bodies.value(row)?.unwrap_or_default());
        }
        let mut file = self.file.lock();
        let path = self.local.file(FILE);
        let failed = |error: std::io::Error| {
            Error::transient(format!("cannot save replaced items in {}", path.display())).because(error)
        };
        if file.is_none() {
            tracing::warn!(
                file = %path.display(),
                "saving items of the destination before the replica replaces or removes them"
            );
            let mut opened = self.local.open(FILE)?;
            std::io::Seek::seek(&mut opened, std::io::SeekFrom::End(0)).map_err(failed)?;
            *file = Some(opened);
        }
        let Some(file) = file.as_mut() else { return Ok(()) };
        file.write_all(text.as_bytes()).and_then(|()| file.sync_data()).map_err(failed)
    }
}

/// Formats an item as one line of JSON.
fn line(key: &[u8], value: &[u8]) -> String {
    let shown = String::from_utf8_lossy(key);
    let line = match std::str::from_utf8(value) {
        _ if may_hold_credentials(key) => json!({ "key": shown }),
        Ok(value) => json!({ "key": shown, "value": value }),
        Err(_) => json!({ "key": shown, "base64": BASE64_STANDARD.encode(value) }),
    };
    format!("{line}\n")
}

/// Whether the item with this key may hold credentials. True if the item's class is unknown.
fn may_hold_credentials(key: &[u8]) -> bool {
    let Some(class) = classes::of(key).map(|known| known.class) else { return true };
    let is_plain =
        matches!(class, Class::Locks | Class::Requests | Class::Updates | Class::Presence | Class::Migrations);
    // Classes for test clusters hold no credentials either.
    !is_plain && !class.is_for_tests()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_not_saved() {
        assert_eq!(line(b"/roles/a", b"{}"), "{\"key\":\"/roles/a\",\"value\":\"{}\"}\n");
        assert!(line(b"/locks/a", b"\xff").contains("\"base64\":\"/w==\""));
        for key in ["/authorities/host/a", "/web/users/a/pwd", "/web/users/a/mfa/b", "/unknown/a"] {
            assert_eq!(line(key.as_bytes(), b"planted"), format!("{{\"key\":\"{key}\"}}\n"));
        }
    }
}
