//! The harness with which `make fuzz` tests the objects of a backup.

use std::sync::LazyLock;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, Checkpoint, Position};
use driftless_journal::fuzzing::memory_disk;
use driftless_journal::{Compression, JournalEventRecord, JournalOptions, JournalWriter};

use crate::age_encryption::{BackupKeyring, VERSION, decode_manifest, unpack};
use crate::download_plan::{BackupLogCatalog, RestoreWindow};
use crate::json_lines::{BackupLineDecoder, BackupLineEncoder};
use crate::manifest_format::{BackupPruneHorizon, entry_name, entry_number, snapshot_of};

/// New in each process, so no input is authentic unless the harness seals it.
static KEYS: LazyLock<BackupKeyring> = LazyLock::new(|| {
    let (identity, _) = BackupKeyring::generate();
    BackupKeyring::of_identities(identity.reveal()).expect("a new identity must be valid")
});

/// Reads one layer of a backup, and those inside it. The input is a letter, and then:
///
/// | letter | what follows |
/// |---|---|
/// | `m` | the manifests of a log, one on each line |
/// | `l` | the lines of an object |
/// | `z` | the same, compressed |
/// | `s` | a manifest on one line, and then lines; the harness signs and encrypts them |
/// | any other | an object that a stranger has put into the bucket |
///
/// # Errors
/// If the input is refused.
///
/// # Panics
/// That is a finding.
pub fn backup_objects(input: &[u8]) -> Result<()> {
    match input.split_first().unwrap_or((&0, &[])) {
        (b'm', manifests) => plan_restores(manifests),
        (b'l', lines) => read_lines(lines),
        (b'z', packed) => read_lines(&unpack(packed).ok_or_else(damaged)?),
        (b's', contents) => seal_and_open(contents),
        (_, object) => {
            assert!(KEYS.manifest(object)?.is_none());
            assert!(KEYS.open(object).is_none());
            Err(damaged())
        }
    }
}

fn damaged() -> Error {
    Error::corrupt("the object is damaged")
}

fn seal_and_open(contents: &[u8]) -> Result<()> {
    let mut parts = contents.splitn(2, |byte| *byte == b'\n');
    let manifest = decode_manifest(VERSION, parts.next().unwrap_or_default())?;
    let lines = parts.next().unwrap_or_default();
    let object = KEYS.seal(&manifest.name, manifest.entry, lines)?;

    let (read, size) = KEYS
        .manifest(&object)?
        .expect("a sealed object must be authentic");
    assert_eq!(read.name, manifest.name);
    assert_eq!(size, object.len() as u64);
    assert_eq!(KEYS.open(&object).as_deref(), Some(lines));
    Ok(())
}

/// Plans a restore to the end of the log, and one to the end of each entry.
fn plan_restores(manifests: &[u8]) -> Result<()> {
    let mut catalog = BackupLogCatalog::default();
    for line in manifests.split(|byte| *byte == b'\n') {
        let manifest = decode_manifest(VERSION, line)?;
        snapshot_of(&manifest.name);
        BackupPruneHorizon::parse(&manifest.name).map(BackupPruneHorizon::name);

        if let Some(entry) = manifest.entry {
            assert_eq!(entry_number(&entry_name(entry.number)), Some(entry.number));
            catalog.timeline = entry.knows(entry.timeline()).then(|| entry.timeline());
            catalog.entries.insert(entry.number, entry);
        }
    }

    for end in catalog.entries.values().filter_map(|entry| entry.end()) {
        let window = RestoreWindow::at(end);
        if let Some(plan) = catalog.plan(window) {
            catalog.gap(&plan, window);
        }
    }
    let plan = catalog.plan(RestoreWindow::default());
    plan.map(drop).ok_or_else(damaged)
}

/// Writes the lines into a journal as a download does: as changes, and as the pages of a snapshot.
fn read_lines(lines: &[u8]) -> Result<()> {
    let (batches, files) = BackupLineDecoder::default().decode(lines)?;

    let mut encoder = BackupLineEncoder::default();
    let mut is_open = false;
    batches
        .iter()
        .for_each(|batch| encoder.changes(batch, &mut is_open));
    files.iter().for_each(|file| encoder.file(file));
    let (batches_again, files_again) = BackupLineDecoder::default()
        .decode(&encoder.lines)
        .expect("written lines must be readable");
    assert!(rows(&batches_again).eq(rows(&batches)));
    assert!(files_again == files);

    let options = JournalOptions {
        pack: Compression::Never,
        ..JournalOptions::new("fuzz")
    };
    let (writer, _) = JournalWriter::open(memory_disk(), options)?;
    let began = JournalEventRecord::Began {
        snapshot: 1,
        at: 0,
        head: Checkpoint::default(),
    };
    writer.append_note(&began, 0)?;
    for mut batch in batches {
        writer.append(&batch, 0)?;
        batch.resume_at(Position::End);
        writer.append_page(1, &batch, 0)?;
    }
    writer.close().map(drop)
}

fn rows(batches: &[ChangeBatch]) -> impl Iterator<Item = impl PartialEq> {
    let rows = batches.iter().flat_map(ChangeBatch::rows);
    rows.map(|row| (row.op, row.table, row.key, row.body, row.from))
}

#[cfg(test)]
mod tests {
    use driftless_testkit::fuzz_corpus::replay;

    use super::*;

    #[test]
    fn no_object_of_the_corpus_causes_a_panic() {
        replay("backup_objects", "valid", backup_objects);
    }
}
