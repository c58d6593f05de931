//! Shared parts of the journal's tests, and tests of normal operation.

use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind};
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, Checkpoint, PartitionId, Position, SourceTable,
};
use proptest::prelude::*;

use crate::faulty_disk::FaultyDisk;
use crate::header_format::segment_name;
use crate::segment_reader::segments;
use crate::*;

pub(crate) const LINEAGE: &str = "state pg/7/1/s";

pub(crate) fn key(number: u8) -> JournalEncryptionKey {
    JournalEncryptionKey::new(&[number; KEY])
}

/// Returns keys with the numbers 7 and 8, which read older segments. New segments are encrypted with key `current`, if
/// any.
pub(crate) fn keys(current: Option<u8>) -> JournalKeyring {
    current
        .map_or_else(JournalKeyring::default, |number| {
            JournalKeyring::new(key(number))
        })
        .with_old(key(7))
        .with_old(key(8))
}

/// Returns settings for small segments. The salts are counted, so that every run of a test makes the same bytes.
pub(crate) fn options(segment_bytes: u64, current: Option<u8>) -> JournalOptions {
    let mut count = 0;
    let salt = move || {
        count += 1;
        [count; 16]
    };
    JournalOptions {
        segment_bytes,
        keys: keys(current),
        pack: Compression::Always,
        salt: Box::new(salt),
        ..JournalOptions::new(LINEAGE)
    }
}

pub(crate) fn disk(faulty: &FaultyDisk) -> Arc<dyn JournalDisk> {
    Arc::new(faulty.clone())
}

pub(crate) fn open(faulty: &FaultyDisk, options: JournalOptions) -> JournalWriter {
    JournalWriter::open(disk(faulty), options).unwrap().0
}

/// Returns the partition that most tests use.
pub(crate) fn partition() -> PartitionId {
    PartitionId::new("pg/7/1/s")
}

pub(crate) fn place(number: u32) -> Position {
    Position::at(format!("{number:08}"))
}

/// Returns a batch with one change, which leads from the position `number` to the next one.
pub(crate) fn one(number: u32) -> ChangeBatch {
    let mut batch = ChangeBatch::unpooled();
    batch.begin(&partition(), place(number), ChangePositionScheme::Ordinal);
    let table = batch.table(&Arc::new(SourceTable {
        name: "public.t0".into(),
        shape: vec![0; 3],
    }));
    let key = format!("key {number}");
    batch.push(
        ChangeOp::Put,
        false,
        table,
        key.as_bytes(),
        b"a planted-body",
        1000 + i64::from(number),
    );
    batch.resume_at(place(number + 1));
    batch
}

/// Returns a batch that puts `body` under `key` at the time `at`, and leads from the position `base` to `upto`.
pub(crate) fn put(
    partition: &PartitionId,
    base: Position,
    upto: u32,
    key: &[u8],
    body: &[u8],
    at: i64,
) -> ChangeBatch {
    let mut batch = ChangeBatch::unpooled();
    batch.begin(partition, base, ChangePositionScheme::Ordinal);
    let table = batch.table(&Arc::default());
    batch.push(ChangeOp::Put, false, table, key, body, at);
    batch.resume_at(place(upto));
    batch
}

/// Returns everything that `batch` holds as text, to compare batches.
pub(crate) fn seen(batch: &ChangeBatch) -> Vec<String> {
    let mut out = vec![format!(
        "{} {} {:?} {:?}",
        batch.partition,
        batch.base(),
        batch.steps,
        batch.resume_points()
    )];
    for (index, row) in batch.rows().enumerate() {
        let position = batch.position(index);
        out.push(format!("{position} {row:?}"));
    }
    out
}

/// Everything that a reader returned, and how it ended.
pub(crate) type Everything = (Vec<Vec<String>>, Result<JournalReadOutcome, Error>);

pub(crate) fn all(faulty: &FaultyDisk) -> Everything {
    rest(JournalReader::at_beginning(disk(faulty), keys(None)).unwrap())
}

pub(crate) fn rest(mut reader: JournalReader) -> Everything {
    let mut out = Vec::new();
    loop {
        let mut batch = ChangeBatch::unpooled();
        match reader.next(&mut batch, usize::MAX, u64::MAX) {
            Ok(JournalReadOutcome::Run) => out.push(seen(&batch)),
            Ok(JournalReadOutcome::Page(snapshot)) => {
                let mut page = seen(&batch);
                page.insert(0, format!("page of {snapshot}"));
                out.push(page);
            }
            Ok(JournalReadOutcome::Note(note)) => out.push(vec![format!("{note:?}")]),
            end => return (out, end),
        }
    }
}

/// Reads a whole journal, up to the frame `through`, and returns what is wrong with it.
pub(crate) fn verify(faulty: &FaultyDisk, through: u64) -> JournalVerifyReport {
    journal_inspection::verify_through(&disk(faulty), &keys(None), through, false).unwrap()
}

/// Appends `count` batches of one change each to the end of the journal, and returns them as text. Each is durable
/// before the next.
pub(crate) fn simple(faulty: &FaultyDisk, count: u32, options: JournalOptions) -> Vec<Vec<String>> {
    let (writer, found) = JournalWriter::open(disk(faulty), options).unwrap();
    let from = found
        .reached
        .get(&partition())
        .boundary()
        .map_or(0, number_of);
    let mut wrote = Vec::new();
    for number in from..from + count {
        let batch = one(number);
        writer.append(&batch, i64::from(number)).unwrap();
        writer.commit().unwrap();
        wrote.push(seen(&batch));
    }
    wrote
}

fn number_of(boundary: &[u8]) -> u32 {
    std::str::from_utf8(boundary).unwrap().parse().unwrap_or(0)
}

/// The changes of a batch. For each: op, fresh, table, key, body, older key, time, and whether a mark follows.
pub(crate) type Plan = Vec<(u8, bool, u8, Vec<u8>, Vec<u8>, Option<Vec<u8>>, i64, bool)>;

/// Returns a strategy for the random changes of one batch.
pub(crate) fn plans() -> impl Strategy<Value = Plan> {
    let bytes = || proptest::collection::vec(any::<u8>(), 0..20);
    let row = (
        0u8..4,
        any::<bool>(),
        0u8..3,
        bytes(),
        bytes(),
        proptest::option::of(bytes()),
        -5i64..5,
        any::<bool>(),
    );
    proptest::collection::vec(row, 0..12)
}

/// Builds the batch that `plan` describes. The positions of its marks count on from `number`.
pub(crate) fn batch_of(plan: &Plan, number: &mut u32) -> ChangeBatch {
    let mut batch = ChangeBatch::unpooled();
    batch.begin(&partition(), place(*number), ChangePositionScheme::Ordinal);
    let name = |n: u8| {
        Arc::new(SourceTable {
            name: format!("public.t{n}"),
            shape: vec![n; 3],
        })
    };
    let tables: Vec<_> = (0..3).map(name).collect();
    for (op, fresh, table, key, body, from, at, marked) in plan {
        let op = [
            ChangeOp::Put,
            ChangeOp::Patch,
            ChangeOp::Delete,
            ChangeOp::Clear,
        ][usize::from(*op)];
        let table = batch.table(&tables[usize::from(*table)]);
        batch.push_moved(op, *fresh, table, key, body, from.as_deref(), *at);
        if *marked {
            *number += 1;
            batch.resume_at(place(*number));
        }
    }
    *number += 1;
    batch.resume_at(place(*number));
    batch
}

#[test]
fn one_fsync_makes_all_waiting_frames_durable() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 20, None));
    writer.append(&one(0), 0).unwrap();
    writer.commit().unwrap();
    let before = faulty.syncs();
    for number in 1..101 {
        writer.append(&one(number), 0).unwrap();
    }
    writer.commit().unwrap();
    assert_eq!(faulty.syncs(), before + 1);
    writer.commit().unwrap();
    assert_eq!(
        faulty.syncs(),
        before + 1,
        "nothing is waiting to be written"
    );
    assert_eq!(all(&faulty).0.len(), 101);
}

/// Twenty threads wait until their changes are durable, while the first one is blocked at the disk.
#[test]
fn waiting_threads_share_the_next_fsync() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 20, None));
    let batch = |name: u32| {
        put(
            &PartitionId::new(format!("p{name}")),
            Position::Start,
            1,
            b"k",
            b"v",
            0,
        )
    };
    writer.append(&batch(100), 0).unwrap();
    writer.commit().unwrap();
    let before = faulty.syncs();
    faulty.hold(true);
    std::thread::scope(|scope| {
        let first = writer.append(&batch(0), 0).unwrap();
        let settle = |sequence| {
            let writer = writer.clone();
            scope.spawn(move || writer.settle(sequence).unwrap())
        };
        let leader = settle(first);
        faulty.wait_for_sync();
        // These changes are appended while the first thread writes to the disk.
        let taken: Vec<u64> = (1..20)
            .map(|name| writer.append(&batch(name), 0).unwrap())
            .collect();
        let followers: Vec<_> = taken.iter().map(|sequence| settle(*sequence)).collect();
        assert_eq!(writer.durable(), 1);
        faulty.hold(false);
        assert!(leader.join().unwrap() >= first);
        for (sequence, follower) in taken.iter().zip(followers) {
            assert!(follower.join().unwrap() >= *sequence);
        }
    });
    assert_eq!(
        faulty.syncs(),
        before + 2,
        "one fsync for the first thread, and one for all others"
    );
    let (read, end) = all(&faulty);
    assert_eq!((read.len(), end.unwrap()), (21, JournalReadOutcome::End));
}

#[test]
fn append_is_refused_when_too_much_is_waiting() {
    let faulty = FaultyDisk::default();
    let writer = open(
        &faulty,
        JournalOptions {
            waiting_bytes: 2000,
            pack: Compression::Never,
            ..options(1 << 20, None)
        },
    );
    let mut number = 0;
    let error = loop {
        match writer.append(&one(number), 0) {
            Ok(_) => number += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), ErrorKind::Transient);
    assert!((5..40).contains(&number), "{number}");
    assert_eq!(
        writer.reached().get(&partition()),
        &place(number),
        "the refused batch left no trace"
    );
    writer.commit().unwrap();
    writer.append(&one(number), 0).unwrap();
    writer.commit().unwrap();
    assert_eq!(all(&faulty).0.len(), number as usize + 1);
}

#[test]
fn reader_beside_the_writer_sees_only_durable_data() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(700, Some(8)));
    let mut reader = JournalReader::at_beginning(disk(&faulty), keys(None)).unwrap();
    for number in 0..30 {
        let batch = one(number);
        let sequence = writer.append(&batch, 0).unwrap();
        let mut given = ChangeBatch::unpooled();
        assert_eq!(
            reader
                .next(&mut given, usize::MAX, writer.durable())
                .unwrap(),
            JournalReadOutcome::End
        );
        assert_eq!(reader.needs(), sequence);
        writer.commit().unwrap();
        assert_eq!(
            JournalReader::settled(&faulty),
            writer.durable(),
            "another process sees the same durable end"
        );
        assert_eq!(
            reader
                .next(&mut given, usize::MAX, writer.durable())
                .unwrap(),
            JournalReadOutcome::Run
        );
        assert_eq!(seen(&given), seen(&batch));
    }
    assert!(segments(&faulty).unwrap().len() > 3);
}

#[test]
fn repeated_changes_are_written_once() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 20, None));
    let mut number = 0;
    let plan: Plan = (0..4)
        .map(|n| (0, false, 0, vec![n], vec![n], None, 5, n == 1))
        .collect();
    let batch = batch_of(&plan, &mut number);
    writer.append(&batch, 0).unwrap();
    writer.append(&batch, 0).unwrap();
    drop(writer);
    let writer = open(&faulty, options(1 << 20, None));
    writer.append(&batch, 0).unwrap();
    writer.append(&one(number), 0).unwrap();
    writer.append(&batch, 0).unwrap();
    writer.commit().unwrap();
    assert_eq!(all(&faulty).0, [seen(&batch), seen(&one(number))]);
}

#[test]
fn change_after_the_end_of_its_partition_is_refused() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 20, None));
    let mut batch = ChangeBatch::unpooled();
    batch.begin(&partition(), Position::Start, ChangePositionScheme::Ordinal);
    batch.resume_at(Position::End);
    let table = batch.table(&Arc::default());
    batch.push(ChangeOp::Put, false, table, b"k", b"", 0);
    assert_eq!(writer.append(&batch, 0).unwrap_err().kind(), ErrorKind::Bug);
    assert_eq!(writer.reached(), Checkpoint::default());
}

#[test]
fn other_lineage_missing_key_and_other_format_are_refused() {
    let faulty = FaultyDisk::default();
    simple(&faulty, 1, options(1 << 20, Some(7)));
    let refused =
        |options: JournalOptions| JournalWriter::open(disk(&faulty), options).err().unwrap();
    let other = refused(JournalOptions {
        lineage: "state pg/8/1/s".into(),
        ..options(1, None)
    });
    assert_eq!(other.kind(), ErrorKind::Config);
    assert!(
        other
            .to_string()
            .contains("pg/7/1/s, not of state pg/8/1/s"),
        "{other}"
    );
    let missing = refused(JournalOptions {
        keys: JournalKeyring::new(key(8)),
        ..options(1, None)
    });
    assert!(
        missing
            .to_string()
            .contains(&format!("{:016x}", key(7).id())),
        "{missing}"
    );
    let mut bytes = faulty.bytes(&segment_name(1));
    bytes[8] = 2;
    let sum = crc32c::crc32c(&bytes[..72]).to_le_bytes();
    bytes[72..76].copy_from_slice(&sum);
    faulty.put(&segment_name(1), bytes);
    let version = refused(options(1, None));
    assert!(
        version.kind() == ErrorKind::Config && version.to_string().contains("format 2"),
        "{version}"
    );
}

#[test]
fn encrypted_segment_reveals_no_row_key_or_body() {
    for (current, visible) in [(None, true), (Some(7), false)] {
        let faulty = FaultyDisk::default();
        simple(
            &faulty,
            3,
            JournalOptions {
                pack: Compression::Never,
                ..options(1 << 20, current)
            },
        );
        let bytes = faulty.bytes(&segment_name(1));
        for planted in [
            &b"a planted-body"[..],
            b"key 1",
            b"public.t0",
            b"pg/7/1/s",
            &[7; 16],
        ] {
            // Skip the head, which holds the lineage.
            let found = bytes[200..]
                .windows(planted.len())
                .any(|window| window == planted);
            assert_eq!(found, visible && planted != [7; 16]);
        }
    }
}

#[test]
fn new_key_starts_a_segment_and_old_ones_stay_readable() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 20, None));
    let mut wrote = Vec::new();
    for (number, current) in [(0, None), (1, Some(7)), (2, Some(8)), (3, Some(8))] {
        writer.use_keys(keys(current)).unwrap();
        let batch = one(number);
        writer.append(&batch, 0).unwrap();
        writer.commit().unwrap();
        wrote.push(seen(&batch));
    }
    let used: Vec<_> = list(&disk(&faulty))
        .unwrap()
        .into_iter()
        .map(|segment| segment.key)
        .collect();
    assert_eq!(
        used,
        [
            None,
            Some(key(7).id()),
            Some(key(8).id()),
            Some(key(8).id())
        ]
    );
    assert_eq!(all(&faulty).0, wrote);
    let reader =
        JournalReader::at_beginning(disk(&faulty), JournalKeyring::default().with_old(key(8)))
            .unwrap();
    let (read, end) = rest(reader);
    assert_eq!(
        (read.len(), end.unwrap_err().kind()),
        (1, ErrorKind::Config),
        "the second segment needs key 7"
    );
}

#[test]
fn each_segment_is_encrypted_under_its_own_key() {
    let faulty = FaultyDisk::default();
    // Write the same frames twice, with the same sequences, as after a damaged end was removed. The salts are random.
    let random = || JournalOptions {
        salt: JournalOptions::new("").salt,
        pack: Compression::Never,
        ..options(1 << 20, Some(7))
    };
    simple(&faulty, 2, random());
    let first = faulty.bytes(&segment_name(1));
    let again = FaultyDisk::default();
    simple(&again, 2, random());
    let second = again.bytes(&segment_name(1));
    assert_eq!(first.len(), second.len());
    let same = first[100..]
        .iter()
        .zip(&second[100..])
        .filter(|(a, b)| a == b)
        .count();
    assert!(same < first.len() / 2, "{same} of {}", first.len());
}

#[test]
fn large_batch_is_written_in_frames_and_read_in_pieces() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 30, None));
    let mut batch = ChangeBatch::unpooled();
    batch.begin(
        &PartitionId::new("p"),
        Position::Start,
        ChangePositionScheme::Ordinal,
    );
    let table = batch.table(&Arc::default());
    for number in 0..5000u32 {
        batch.push(
            ChangeOp::Put,
            true,
            table,
            &number.to_be_bytes(),
            &[b'x'; 1000],
            5,
        );
        if number % 7 == 6 && number < 4000 {
            batch.resume_at(place(number));
        }
    }
    batch.resume_at(place(5000));
    writer.append(&batch, 0).unwrap();
    assert!(writer.commit().unwrap() >= 5_000_000 / (256 << 10));
    assert!(
        faulty.bytes(&segment_name(1)).len() < 500_000,
        "these bodies pack well"
    );
    for fill in [0, 3000, 100_000, usize::MAX] {
        let mut reader = JournalReader::at_beginning(disk(&faulty), keys(None)).unwrap();
        let mut rows = Vec::new();
        let mut points = Vec::new();
        let mut base = Position::Start;
        let mut piece = ChangeBatch::unpooled();
        while reader.next(&mut piece, fill, u64::MAX).unwrap() == JournalReadOutcome::Run {
            assert_eq!(*piece.base(), base, "each piece continues the previous one");
            assert!(piece.bytes() <= fill.saturating_add(1004));
            base = piece.reached();
            rows.extend(seen(&piece).split_off(1));
            points.extend(piece.resume_points().iter().map(|point| point.upto.clone()));
            piece = ChangeBatch::unpooled();
        }
        assert!(rows == seen(&batch)[1..], "fill {fill}");
        assert_eq!(
            points,
            batch
                .resume_points()
                .iter()
                .map(|point| point.upto.clone())
                .collect::<Vec<_>>()
        );
    }
}

#[test]
fn frames_are_packed_only_if_that_delays_nothing() {
    let sizes = |pack: Compression, rows: usize| {
        let faulty = FaultyDisk::default();
        let writer = open(
            &faulty,
            JournalOptions {
                pack,
                frame_bytes: 4096,
                ..options(1 << 20, None)
            },
        );
        let mut batch = ChangeBatch::unpooled();
        batch.begin(&partition(), place(0), ChangePositionScheme::Ordinal);
        let table = batch.table(&Arc::default());
        for _ in 0..rows {
            batch.push(ChangeOp::Put, false, table, b"k", &[b'x'; 1000], 0);
        }
        batch.resume_at(place(1));
        writer.append(&batch, 0).unwrap();
        writer.commit().unwrap();
        faulty.bytes(&segment_name(1)).len()
    };
    assert!(sizes(Compression::Never, 2) > 2000);
    assert!(
        sizes(Compression::WherePays, 2) < 600,
        "a frame that is not full is packed, which delays nothing"
    );
    assert!(
        sizes(Compression::WherePays, 40) > 36_000,
        "full frames follow each other while the disk is idle, so they are not packed"
    );
    assert!(sizes(Compression::Always, 40) < 3000);
}

#[test]
fn buffer_of_a_large_change_is_freed() {
    const LARGE: usize = 20 << 20;
    let faulty = FaultyDisk::default();
    let writer = open(
        &faulty,
        JournalOptions {
            waiting_bytes: 1 << 20,
            pack: Compression::Never,
            ..options(1 << 30, Some(7))
        },
    );
    for (number, bytes) in [(0, 100), (1, LARGE), (2, 100), (3, 100)] {
        let batch = put(
            &partition(),
            place(number),
            number + 1,
            b"k",
            &vec![7; bytes],
            0,
        );
        writer.append(&batch, 0).unwrap();
        writer.commit().unwrap();
    }
    let back = writer.back();
    let front = writer.front();
    let group = back
        .group
        .as_ref()
        .map_or(0, |group| group.bytes.capacity());
    let held = back.spare.bytes.capacity()
        + group
        + front.records.capacity()
        + front.waiting.bytes.capacity();
    assert!(held < 5 << 20, "{held}");
    let held = |reader: &JournalReader| {
        reader.records.capacity()
            + reader
                .segment
                .as_ref()
                .map_or(0, |segment| segment.window.capacity())
    };
    let mut reader = JournalReader::at_beginning(disk(&faulty), keys(None)).unwrap();
    for number in 0..4 {
        assert_eq!(
            reader
                .next(&mut ChangeBatch::unpooled(), 1 << 20, u64::MAX)
                .unwrap(),
            JournalReadOutcome::Run
        );
        assert_eq!(
            held(&reader) > LARGE,
            number == 1,
            "{number}: {}",
            held(&reader)
        );
    }
    assert!(held(&reader) < 3 << 20, "{}", held(&reader));
}

/// Reads while a writer is at work, on a real disk. The writer begins segment after segment, and retention removes old
/// ones behind a registered reader.
#[test]
fn reader_stays_correct_beside_an_active_writer() {
    const BATCHES: u32 = 600;
    let place = tempfile::tempdir().unwrap();
    let path = place.path().join("journal");
    let folder: Arc<dyn JournalDisk> = Arc::new(LocalJournalDisk::own(&path).unwrap());
    let (writer, _) = JournalWriter::open(folder, options(2000, Some(7))).unwrap();
    let cursor = |sequence| JournalReaderCursor::new("reader", sequence, 0);
    cursor(1).write(&LocalJournalDisk::at(&path)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in 0..BATCHES {
                writer.append(&one(number), 0).unwrap();
                if number % 3 == 2 {
                    writer.commit().unwrap();
                }
                if number % 50 == 49 {
                    writer
                        .retain(
                            &JournalRetention {
                                bytes: 0,
                                age: i64::MAX,
                                outrun: EvictionPolicy::Nothing,
                            },
                            0,
                        )
                        .unwrap();
                }
            }
            writer.commit().unwrap();
        });
        // Read the journal as another process does.
        let disk: Arc<dyn JournalDisk> = Arc::new(LocalJournalDisk::at(&path));
        let mut reader = JournalReader::at_sequence(Arc::clone(&disk), keys(None), 1).unwrap();
        let mut number = 0;
        while number < BATCHES {
            let mut batch = ChangeBatch::unpooled();
            let settled =
                Some(JournalReader::settled(&*disk)).filter(|sequence| *sequence != u64::MAX);
            match reader
                .next(&mut batch, usize::MAX, settled.unwrap_or(0))
                .unwrap()
            {
                JournalReadOutcome::Run => {
                    assert_eq!(seen(&batch), seen(&one(number)));
                    number += 1;
                    if number % 70 == 0 {
                        cursor(reader.needs()).write(&*disk).unwrap();
                    }
                }
                given => assert_eq!(given, JournalReadOutcome::End),
            }
        }
    });
    assert!(
        JournalReader::at_sequence(Arc::new(LocalJournalDisk::at(&path)), keys(None), 1).is_err(),
        "retention must have removed the beginning"
    );
}

#[test]
fn closing_makes_the_mark_durable() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 20, None));
    writer.append(&one(0), 0).unwrap();
    assert_eq!(writer.close().unwrap(), 1);
    faulty.power_loss(|_| 0);
    assert_eq!(JournalReader::settled(&faulty), 1);
}

#[test]
fn a_released_folder_has_room_for_another_writer_and_only_reads() {
    let place = tempfile::tempdir().unwrap();
    let path = place.path().join("journal");
    let first = LocalJournalDisk::own(&path).unwrap();
    first.create("a").unwrap();
    first.release();

    let _second = LocalJournalDisk::own(&path).unwrap();
    assert!(first.open("a").unwrap().write(0, b"x").is_err());
    assert!(
        first.create("b").is_err() && first.rename("a", "b").is_err() && first.remove("a").is_err()
    );
}

#[test]
fn folder_is_private_and_has_one_writer() {
    use std::os::unix::fs::PermissionsExt;
    let place = tempfile::tempdir().unwrap();
    let path = place.path().join("state/journal");
    let mode =
        |path: &std::path::Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let allow = |path: &std::path::Path, mode| {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    };
    let folder: Arc<dyn JournalDisk> = Arc::new(LocalJournalDisk::own(&path).unwrap());
    let second = LocalJournalDisk::own(&path).err().unwrap();
    assert_eq!(second.kind(), ErrorKind::Config);
    assert!(
        second.to_string().contains("another process writes there"),
        "{second}"
    );
    let (writer, _) = JournalWriter::open(Arc::clone(&folder), options(700, None)).unwrap();
    let mut wrote = Vec::new();
    for number in 0..20 {
        writer.append(&one(number), 0).unwrap();
        writer.commit().unwrap();
        wrote.push(seen(&one(number)));
    }
    JournalReaderCursor::new("a/b", 1, 0)
        .write(&*folder)
        .unwrap();
    assert_eq!(mode(&path), 0o700);
    for entry in std::fs::read_dir(&path).unwrap() {
        assert_eq!(mode(&entry.unwrap().path()), 0o600);
    }
    let reader =
        JournalReader::at_beginning(Arc::new(LocalJournalDisk::at(&path)), keys(None)).unwrap();
    assert_eq!(rest(reader).0, wrote);
    drop((writer, folder));
    // A file that other users can read is refused, and the error says what to do.
    let first = path.join(segment_name(1));
    allow(&first, 0o640);
    let error = LocalJournalDisk::own(&path).err().unwrap();
    assert!(
        error.to_string().contains("chmod 600") && error.to_string().contains(&segment_name(1)),
        "{error}"
    );
    allow(&first, 0o600);
    allow(&path, 0o750);
    let error = LocalJournalDisk::own(&path).err().unwrap();
    assert!(
        error.kind() == ErrorKind::Config && error.to_string().contains("chmod 700"),
        "{error}"
    );
    assert_eq!(
        mode(&path),
        0o750,
        "driftless changes no mode by itself: the folder may be the wrong one"
    );
    allow(&path, 0o700);
    LocalJournalDisk::own(&path).unwrap();
}

proptest! {
    #[test]
    fn journal_returns_everything_that_was_written(
        plans in proptest::collection::vec((plans(), any::<bool>(), any::<bool>()), 0..12),
        segment_bytes in 200u64..3000, current in proptest::option::of(7u8..9), frame_bytes in 1usize..400,
    ) {
        let faulty = FaultyDisk::default();
        let options = || JournalOptions { frame_bytes, ..options(segment_bytes, current) };
        let mut writer = open(&faulty, options());
        let mut number = 0;
let mut wrote = Vec::new();
        for (plan, commits, reopens) in &plans {
            let batch = batch_of(plan, &mut number);
            writer.append(&batch, 0).unwrap();
            wrote.extend(seen(&batch).split_off(1));
            if *commits || *reopens {
                writer.commit().unwrap();
            }
            if *reopens {
                drop(writer);
                writer = open(&faulty, options());
            }
        }
        writer.commit().unwrap();
        let (read, end) = all(&faulty);
        prop_assert_eq!(end.unwrap(), JournalReadOutcome::End);
        let rows: Vec<_> = read.into_iter().flat_map(|mut run| run.split_off(1)).collect();
        prop_assert_eq!(rows, wrote);
        prop_assert_eq!(verify(&faulty, u64::MAX).damage, Vec::<String>::new());
    }
}
