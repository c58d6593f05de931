//! Runs the preflight checks on a journal's folder. Changes nothing, and takes no lock: another process may write
//! there.

use std::fs::symlink_metadata;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use driftless_core::disk_reserve::{DiskSpace, DiskUse};
use driftless_core::model::{CheckFinding, FindingSeverity, UnixMicros};
use rustix::fs::{Access, access};

use crate::crash_recovery::ASIDE;
use crate::frame_encryption::JournalKeyring;
use crate::journal_disk::{JournalDisk, LocalJournalDisk};
use crate::journal_inspection::verify_beside;
use crate::seek::{reached, snapshots};

/// LIMIT: the check warns if the disk space for the journal is less than `max_bytes / NEARLY_FULL`.
const NEARLY_FULL: u64 = 10;

/// What [`check`] needs to judge a journal: the configured limits and the current time.
#[derive(Clone, Copy, Debug)]
pub struct JournalCheckInput {
    /// The most bytes that the journal may take.
    pub max_bytes: u64,
    /// How old the journal's newest snapshot may become, in microseconds; `None` if no snapshots are taken.
    pub snapshot_every: Option<UnixMicros>,
    /// The current time.
    pub now: UnixMicros,
}

/// Returns all problems of the journal in `folder`, which need not exist yet.
pub fn check(
    folder: &Path,
    keys: &JournalKeyring,
    expected: JournalCheckInput,
) -> Vec<CheckFinding> {
    let existing = folder
        .ancestors()
        .find(|path| symlink_metadata(path).is_ok())
        .unwrap_or(Path::new("."));
    if access(
        existing,
        Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK,
    )
    .is_err()
        || !existing.is_dir()
    {
        let what = format!(
            "driftless cannot keep the journal in {}: {} is not a folder that it can write to",
            folder.display(),
            existing.display()
        );
        return vec![CheckFinding::new(
            FindingSeverity::Error,
            what,
            "let this user write there, or choose another `state_dir`",
        )];
    }
    let mut found = Vec::new();
    let mut used = 0;
    if existing == folder {
        used = check_modes(folder, &mut found);
        let disk = Arc::new(LocalJournalDisk::at(folder)) as Arc<dyn JournalDisk>;
        found.extend(check_contents(&disk, keys));
        found.extend(check_snapshot(&disk, keys, expected));
        found.extend(check_aside(&*disk, folder));
    }
    if let Some(space) = DiskSpace::of(existing) {
        let room = space.room(DiskUse::Routine).saturating_add(used);
        if room < expected.max_bytes / NEARLY_FULL {
            let room = room >> 20;
            let most = expected.max_bytes >> 20;
            let what = format!(
                "the journal may grow to {most} MiB, but the disk of {} has only {room} MiB for it; when that is \
                 used up, driftless pauses reading the source",
                existing.display()
            );
            found.push(CheckFinding::new(
                FindingSeverity::Warning,
                what,
                "make room, or set a smaller `max_bytes`",
            ));
        }
    }
    found
}

/// Reports a folder or files that other users may access. Returns the total size of the files.
fn check_modes(folder: &Path, found: &mut Vec<CheckFinding>) -> u64 {
    let mut bytes = 0;
    let inside = std::fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| (entry.path(), "chmod 600"));
    for (path, chmod) in std::iter::once((folder.to_owned(), "chmod 700")).chain(inside) {
        // A file that is gone by now is no problem.
        let Ok(metadata) = symlink_metadata(&path) else {
            continue;
        };
        if metadata.permissions().mode() & 0o077 != 0 {
            let what = format!(
                "other users can access {}, and the journal holds the private keys of a cluster",
                path.display()
            );
            found.push(CheckFinding::new(
                FindingSeverity::Error,
                what,
                format!("run {chmod} {}", path.display()),
            ));
        }
        if metadata.is_file() {
            bytes += metadata.len();
        }
    }
    bytes
}

/// Reads the whole journal, and reports each damage.
fn check_contents(disk: &Arc<dyn JournalDisk>, keys: &JournalKeyring) -> Vec<CheckFinding> {
    let mut damage = match verify_beside(disk, keys) {
        Ok(verified) => verified.damage,
        Err(error) => {
            return vec![CheckFinding::new(
                FindingSeverity::Error,
                error.to_string(),
                "",
            )];
        }
    };
    let at_end = damage.pop_if(|_| reached(disk, keys).is_err()).map(|what| {
        let remedy = "`run` sets the damaged part aside and reads it again from the source; if the source no longer \
                      has it, `run` resyncs the replica";
        CheckFinding::warning(format!("the journal is damaged at its end: {what}"), remedy)
    });
    let remedy = "check the disk; no moment from there to the next snapshot can be restored, and a replica that still \
                  needs this part resyncs";
    damage
        .iter()
        .map(|what| CheckFinding::warning(format!("the journal is damaged: {what}"), remedy))
        .chain(at_end)
        .collect()
}

/// Reports the segments that recovery has set aside. Only the operator removes them.
fn check_aside(disk: &dyn JournalDisk, folder: &Path) -> Option<CheckFinding> {
    let count = disk
        .names()
        .ok()?
        .iter()
        .filter(|name| name.ends_with(ASIDE))
        .count();
    let what = format!(
        "driftless has set aside damaged or unencrypted segments of the journal (files: {count})"
    );
    let remedy = format!(
        "they may hold private keys; once `driftless verify` passes and you do not need their history, run rm \
         '{}'/*{ASIDE}",
        folder.display()
    );
    (count > 0).then(|| CheckFinding::warning(what, remedy))
}

/// Checks whether the newest snapshot is too old.
fn check_snapshot(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    expected: JournalCheckInput,
) -> Option<CheckFinding> {
    let every = expected.snapshot_every?;
    let ended = snapshots(disk, keys).ok()?.last()?.ended_at;
    let what = "the newest snapshot in the journal is older than two `snapshot_every` intervals";
    let remedy = "start `run`; if it is running, its log says why it takes no snapshot";
    (expected.now.saturating_sub(ended) > every.saturating_mul(2))
        .then(|| CheckFinding::new(FindingSeverity::Warning, what, remedy))
}

#[cfg(test)]
mod tests {
    use std::fs::{Permissions, set_permissions};

    use super::super::tests::{key, one, options};
    use super::super::{JournalKeyring, JournalWriter};
    use super::*;

    const EXPECTED: JournalCheckInput = JournalCheckInput {
        max_bytes: 1 << 20,
        snapshot_every: Some(100),
        now: 1000,
    };

    /// Creates a folder with a journal whose newest snapshot ended at the time 800.
    fn journal(current: Option<u8>) -> tempfile::TempDir {
        let site = tempfile::tempdir().unwrap();
        let folder = LocalJournalDisk::own(&site.path().join("journal")).unwrap();
        let writer = JournalWriter::open(Arc::new(folder), options(1 << 20, current))
            .unwrap()
            .0;
        writer.append(&one(0), 1).unwrap();
        let snapshot = writer.begin_snapshot(&writer.reached(), 700).unwrap();
        writer
            .end_snapshot(snapshot, &writer.reached(), true, 800)
            .unwrap();
        writer.commit().unwrap();
        site
    }

    fn said(
        site: &tempfile::TempDir,
        expected: JournalCheckInput,
    ) -> Vec<(FindingSeverity, String)> {
        let found = check(
            &site.path().join("journal"),
            &JournalKeyring::default(),
            expected,
        );
        found
            .into_iter()
            .map(|finding| (finding.level, finding.what))
            .collect()
    }

    fn only(found: &[(FindingSeverity, String)], level: FindingSeverity, what: &str) {
        assert!(
            found.len() == 1 && found[0].0 == level && found[0].1.contains(what),
            "{found:?}"
        );
    }

    #[test]
    fn missing_or_sound_journal_has_no_findings() {
        let site = tempfile::tempdir().unwrap();
        assert_eq!(said(&site, EXPECTED), []);
        assert!(!site.path().join("journal").exists());
        assert_eq!(said(&journal(None), EXPECTED), []);
    }

    #[test]
    fn each_problem_is_reported() {
        let site = journal(None);
        only(
            &said(
                &site,
                JournalCheckInput {
                    now: 1001,
                    ..EXPECTED
                },
            ),
            FindingSeverity::Warning,
            "older than two",
        );
        assert_eq!(
            said(
                &site,
                JournalCheckInput {
                    now: 1001,
                    snapshot_every: None,
                    ..EXPECTED
                }
            ),
            []
        );
        only(
            &said(
                &site,
                JournalCheckInput {
                    max_bytes: u64::MAX,
                    ..EXPECTED
                },
            ),
            FindingSeverity::Warning,
            "pauses reading the source",
        );
        let segment = site
            .path()
            .join("journal")
            .join(crate::header_format::segment_name(1));
        set_permissions(&segment, Permissions::from_mode(0o640)).unwrap();
        only(
            &said(&site, EXPECTED),
            FindingSeverity::Error,
            "other users can access",
        );
        set_permissions(&segment, Permissions::from_mode(0o600)).unwrap();
        let whole = std::fs::read(&segment).unwrap();
        let mut bytes = whole.clone();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(&segment, bytes).unwrap();
        only(
            &said(&site, EXPECTED),
            FindingSeverity::Warning,
            "damaged at its end",
        );
        only(
            &said(&journal(Some(7)), EXPECTED),
            FindingSeverity::Error,
            "encrypted with key",
        );
        assert_eq!(
            check(
                &journal(Some(7)).path().join("journal"),
                &JournalKeyring::new(key(7)),
                EXPECTED
            ),
            []
        );
        let file = tempfile::tempdir().unwrap();
        std::fs::write(file.path().join("journal"), "").unwrap();
        only(
            &said(&file, EXPECTED),
            FindingSeverity::Error,
            "is not a folder that it can write to",
        );
    }
}
