//! Tests journals that were written once and kept. A change that breaks these tests breaks every existing journal:
//! raise the version in `format`, and keep reading this version.

use driftless_core::model::Checkpoint;

use crate::faulty_disk::FaultyDisk;
use crate::roundtrip_tests::{pages, tail};
use crate::tests::*;
use crate::*;

const PLAIN: &str = include_str!("../golden/journal-v1.txt");
const ENCRYPTED: &str = include_str!("../golden/journal-v1-encrypted.txt");
const PACKED: &str = include_str!("../golden/journal-v1-packed.txt");

/// Writes a journal with a record of each kind, over three segments.
fn sample(faulty: &FaultyDisk, options: JournalOptions) {
    let writer = open(
        faulty,
        JournalOptions {
            segment_age: i64::MAX,
            ..options
        },
    );
    for (number, batch) in (0..).zip(tail()) {
        writer.append(&batch, 1_700_000_000_000_000).unwrap();
        if number % 3 == 1 {
            writer.commit().unwrap();
        }
    }
    let head = writer.reached();
    let snapshot = writer.begin_snapshot(&head, 11).unwrap();
    for page in pages() {
        writer.append_page(snapshot, &page, 12).unwrap();
    }
    writer.commit().unwrap();
    writer.end_snapshot(snapshot, &head, true, 13).unwrap();
    writer.released(&head, 14).unwrap();
    writer
        .forget(
            &[driftless_core::model::PartitionId::new("arn:x/shard-1")],
            15,
        )
        .unwrap();
    writer
        .gap(&[partition()], "the slot was dropped", 16)
        .unwrap();
    writer.append(&one(90), 17).unwrap();
    writer.begin_snapshot(&Checkpoint::default(), 18).unwrap();
    writer.use_keys(keys(None)).unwrap();
    writer.append(&one(91), 19).unwrap();
    writer.commit().unwrap();
    JournalReaderCursor::new("sink/one", 3, 20)
        .write(faulty)
        .unwrap();
}

/// Returns all files on the disk as text, in lines of 32 bytes.
fn text(faulty: &FaultyDisk) -> String {
    let mut out = String::new();
    for name in faulty.names().unwrap() {
        out += &format!("{name}\n");
        for line in faulty.bytes(&name).chunks(32) {
            out.push_str("  ");
            line.iter().for_each(|byte| out += &format!("{byte:02x}"));
            out.push('\n');
        }
    }
    out
}

/// Returns the disk that a text from [`text`] describes.
fn files(text: &str) -> FaultyDisk {
    let faulty = FaultyDisk::default();
    let mut name = "";
    let mut bytes = Vec::new();
    for line in text.lines().chain(["end"]) {
        match line.strip_prefix("  ") {
            Some(digits) => {
                bytes.extend(
                    (0..digits.len())
                        .step_by(2)
                        .map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()),
                );
            }
            None => {
                if !name.is_empty() {
                    faulty.put(name, std::mem::take(&mut bytes));
                }
                name = line;
            }
        }
    }
    faulty
}

fn judge(golden: &str, made: &FaultyDisk) {
    let old = files(golden);
    let (wrote, end) = all(made);
    assert_eq!(end.unwrap(), JournalReadOutcome::End);
    let (read, end) = all(&old);
    assert_eq!((read, end.unwrap()), (wrote, JournalReadOutcome::End));
    assert_eq!(
        verify(&old, JournalReader::settled(&old)).damage,
        Vec::<String>::new()
    );
    assert_eq!(
        JournalReaderCursor::all(&old).unwrap(),
        JournalReaderCursor::all(made).unwrap()
    );
    // A writer can continue the old journal, whose last segment is plain.
    let more = simple(&old, 1, options(1 << 20, None));
    assert_eq!(all(&old).0.last(), more.last());
}

#[test]
fn journal_format_is_stable() {
    for (golden, current) in [(PLAIN, None), (ENCRYPTED, Some(7))] {
        let faulty = FaultyDisk::default();
        sample(
            &faulty,
            JournalOptions {
                pack: Compression::Never,
                ..options(1 << 20, current)
            },
        );
        let made = text(&faulty);
        assert!(made == golden, "this release writes\n{made}");
        judge(golden, &faulty);
    }
}

/// Another version of zstd may pack the same bytes differently, but it must read what an older one packed.
#[test]
fn old_packed_journal_is_still_readable() {
    let faulty = FaultyDisk::default();
    sample(
        &faulty,
        JournalOptions {
            pack: Compression::Always,
            ..options(1 << 20, Some(8))
        },
    );
    assert!(PACKED.len() < ENCRYPTED.len());
    judge(PACKED, &faulty);
}
