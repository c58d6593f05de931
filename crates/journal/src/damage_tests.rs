//! Tests cuts, flipped bits, missing files, full and failing disks, and power losses. A reader returns only what was
//! written, and reports what is missing.

use std::sync::Arc;

use driftless_core::error::ErrorKind;
use proptest::prelude::*;

use crate::durable_offset::{DurableOffset, DurableOffsetFile};
use crate::faulty_disk::FaultyDisk;
use crate::header_format::segment_name;
use crate::segment_reader::segments;
use crate::tests::*;
use crate::*;

#[test]
fn cut_in_durable_data_is_damage_while_the_mark_exists() {
    for current in [None, Some(7)] {
        let faulty = FaultyDisk::default();
        let wrote = simple(&faulty, 6, options(1 << 20, current));
        let name = segment_name(1);
        let whole = faulty.bytes(&name);
        for length in 0..whole.len() {
            faulty.put(&name, whole[..length].to_vec());
            let (read, end) = all(&faulty);
            assert_eq!(read, wrote[..read.len()], "cut at {length}");
            let error = end.unwrap_err();
            assert!(
                error.kind() == ErrorKind::Corrupt && error.to_string().contains(&name),
                "cut at {length}: {error}"
            );
            let refused = JournalWriter::open(disk(&faulty), options(1 << 20, current))
                .err()
                .unwrap();
            assert_eq!(refused.kind(), ErrorKind::Corrupt, "cut at {length}");
        }
    }
}

/// Without the mark file, as after a power loss, a cut looks like an interrupted write.
#[test]
fn cut_without_the_mark_leaves_a_prefix_and_is_reported() {
    for current in [None, Some(7)] {
        let faulty = FaultyDisk::default();
        let wrote = simple(&faulty, 6, options(1 << 20, current));
        let name = segment_name(1);
        let whole = faulty.bytes(&name);
        let mut most = 0;
        for length in 0..=whole.len() {
            faulty.put(&name, whole[..length].to_vec());
            durable_offset::DurableOffset::remove(&faulty).unwrap();
            let (read, end) = all(&faulty);
            assert_eq!(read, wrote[..read.len()], "cut at {length}");
            let torn = match end.unwrap() {
                JournalReadOutcome::Torn(cut) => {
                    assert_eq!(
                        (cut.segment.as_str(), cut.at + cut.bytes),
                        (name.as_str(), length as u64)
                    );
                    Some(cut)
                }
                other => {
                    assert_eq!(other, JournalReadOutcome::End);
                    None
                }
            };
            most = most.max(read.len());
            // A writer that opens the journal reports the same, and continues from there. The torn piece does not come
            // back.
            let (_, found) = JournalWriter::open(disk(&faulty), options(1 << 20, current)).unwrap();
            assert_eq!((found.last as usize, found.cut), (read.len(), torn));
            let more = simple(&faulty, 1, options(1 << 20, current));
            let (again, end) = all(&faulty);
            assert_eq!(again, [&read[..], &more[..]].concat(), "cut at {length}");
            assert_eq!(end.unwrap(), JournalReadOutcome::End);
            for newer in segments(&faulty)
                .unwrap()
                .iter()
                .filter(|first| **first > 1)
            {
                faulty.remove(&segment_name(*newer)).unwrap();
            }
        }
        assert_eq!(most, wrote.len());
    }
}

#[test]
fn each_flipped_bit_is_detected() {
    for current in [None, Some(7)] {
        let faulty = FaultyDisk::default();
        let wrote = simple(&faulty, 6, options(500, current));
        let firsts = segments(&faulty).unwrap();
        assert!(firsts.len() > 1, "{firsts:?}");
        for first in &firsts {
            let name = segment_name(*first);
            let whole = faulty.bytes(&name);
            for bit in 0..whole.len() * 8 {
                let mut flipped = whole.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                faulty.put(&name, flipped);
                let (read, end) = all(&faulty);
                assert_eq!(read, wrote[..read.len()], "bit {bit} of {name}");
                let error = end.unwrap_err();
                assert!(
                    error.to_string().contains(&name),
                    "bit {bit} of {name}: {error}"
                );
            }
            faulty.put(&name, whole);
        }
        assert_eq!(all(&faulty).0, wrote);
    }
}

/// The mark file is missing, as after a power loss. If a later frame says that the broken one was durable, that is
/// damage, not a torn tail.
#[test]
fn later_frame_reveals_a_flipped_bit_without_the_mark() {
    let faulty = FaultyDisk::default();
    let wrote = simple(&faulty, 6, options(1 << 20, None));
    durable_offset::DurableOffset::remove(&faulty).unwrap();
    let name = segment_name(1);
    let whole = faulty.bytes(&name);
    let frames: Vec<usize> = (0..whole.len())
        .filter(|at| whole[*at..].starts_with(b"dlf1"))
        .collect();
    assert_eq!(frames.len(), 6);
    for at in frames[0]..whole.len() {
        let mut flipped = whole.clone();
        flipped[at] ^= 8;
        faulty.put(&name, flipped);
        let (read, end) = all(&faulty);
        assert_eq!(read, wrote[..read.len()], "byte {at}");
        match end {
            Err(error) => assert!(
                at < frames[5] && error.kind() == ErrorKind::Corrupt,
                "byte {at}: {error}"
            ),
            Ok(end) => assert!(
                at >= frames[5] && matches!(end, JournalReadOutcome::Torn(_)),
                "byte {at}: {end:?}"
            ),
        }
    }
}

/// Creates a segment that our writer never makes. `frames` holds the records of each frame.
fn crafted(
    faulty: &FaultyDisk,
    first: u64,
    previous: header_format::SegmentSalt,
    frames: &[Vec<u8>],
) {
    let head = header_format::SegmentHeader {
        lineage: LINEAGE.into(),
        first,
        made: 0,
        key: None,
        salt: [first as u8; 16],
        previous,
    };
    let mut bytes = head.encode().unwrap();
    let mut sealer = frame_codec::FrameEncoder::new(&head, &bytes, &keys(None)).unwrap();
    for (number, records) in (0..).zip(frames) {
        let head = header_format::FrameHeader {
            sequence: first + number,
            ..header_format::FrameHeader::default()
        };
        sealer.seal(records, head, false, &mut bytes);
    }
    faulty.put(&segment_name(first), bytes);
}

fn state_record(
    reached: &[(
        driftless_core::model::PartitionId,
        driftless_core::model::Position,
    )],
) -> Vec<u8> {
    let reached = reached.iter().cloned().collect();
    let mut out = Vec::new();
    journal_records::encode_state(
        &mut out,
        &journal_records::JournalState {
            reached,
            ..journal_records::JournalState::default()
        },
    );
    out
}

fn run(batch: &driftless_core::model::ChangeBatch) -> Vec<u8> {
    let mut out = Vec::new();
    let mut tables = journal_records::SegmentTableRegistry::default();
    let piece = batch_subranges::BatchSubrange::whole(batch);
    journal_records::encode_run(
        &mut out,
        &mut tables,
        &mut journal_records::CommitTimeRange::default(),
        None,
        batch,
        &piece,
    )
    .unwrap();
    out
}

#[test]
fn inconsistent_records_are_damage_despite_valid_checksums() {
    let both = |a: Vec<u8>, b: Vec<u8>| [a, b].concat();
    let end = |faulty: &FaultyDisk| all(faulty).1.unwrap_err().to_string();
    let faulty = FaultyDisk::default();
    crafted(
        &faulty,
        1,
        [0; 16],
        &[both(state_record(&[]), run(&one(0))), run(&one(5))],
    );
    assert!(
        end(&faulty).contains("no gap is recorded") && end(&faulty).contains("frame 2"),
        "{}",
        end(&faulty)
    );
    let faulty = FaultyDisk::default();
    crafted(
        &faulty,
        1,
        [0; 16],
        &[both(state_record(&[]), run(&one(0)))],
    );
    crafted(
        &faulty,
        2,
        [1; 16],
        &[both(state_record(&[(partition(), place(2))]), run(&one(2)))],
    );
    assert!(
        end(&faulty).contains("does not begin at the positions where the previous one ended"),
        "{}",
        end(&faulty)
    );
    crafted(
        &faulty,
        2,
        [1; 16],
        &[both(state_record(&[(partition(), place(1))]), run(&one(1)))],
    );
    assert_eq!(
        all(&faulty).1.unwrap(),
        JournalReadOutcome::End,
        "with the right positions, the segment is accepted"
    );
    // First a segment lacks its `state` record, then it has two.
    crafted(&faulty, 2, [1; 16], &[run(&one(1))]);
    assert!(
        end(&faulty).contains("of this type is not allowed here"),
        "{}",
        end(&faulty)
    );
    crafted(
        &faulty,
        2,
        [1; 16],
        &[
            state_record(&[(partition(), place(1))]),
            state_record(&[(partition(), place(1))]),
        ],
    );
    assert!(
        end(&faulty).contains("of this type is not allowed here"),
        "{}",
        end(&faulty)
    );
    assert_eq!(verify(&faulty, u64::MAX).damage.len(), 1);
}

#[test]
fn damage_report_names_segment_offset_and_frame() {
    let faulty = FaultyDisk::default();
    simple(&faulty, 6, options(1 << 20, None));
    let name = segment_name(1);
    let mut bytes = faulty.bytes(&name);
    let second = bytes
        .windows(5)
        .position(|window| window == b"key 1")
        .unwrap();
    bytes[second] ^= 1;
    faulty.put(&name, bytes);
    let mut reader = JournalReader::at_beginning(disk(&faulty), keys(None)).unwrap();
    let mut next = || {
        reader.next(
            &mut driftless_core::model::ChangeBatch::unpooled(),
            usize::MAX,
            u64::MAX,
        )
    };
    assert_eq!(next().unwrap(), JournalReadOutcome::Run);
    let text = next().unwrap_err().to_string();
    assert!(
        text.contains(&name) && text.contains("at byte ") && text.contains("frame 2 is damaged"),
        "{text}"
    );
    assert!(!text.contains("planted"), "{text}");
    assert_eq!(next().unwrap_err().to_string(), text);
}

#[test]
fn missing_or_shortened_middle_segment_is_detected() {
    let faulty = FaultyDisk::default();
    simple(&faulty, 12, options(500, None));
    let firsts = segments(&faulty).unwrap();
    assert!(firsts.len() >= 3, "{firsts:?}");
    let name = segment_name(firsts[1]);
    let whole = faulty.bytes(&name);
    for length in 0..whole.len() {
        faulty.put(&name, whole[..length].to_vec());
        assert_eq!(
            all(&faulty).1.unwrap_err().kind(),
            ErrorKind::Corrupt,
            "cut at {length}"
        );
    }
    faulty.remove(&name).unwrap();
    let error = all(&faulty).1.unwrap_err();
    assert!(
        error
            .to_string()
            .contains(&format!("frames {} to {}", firsts[1], firsts[2] - 1)),
        "{error}"
    );
    let verified = verify(&faulty, u64::MAX);
    assert_eq!(verified.damage.len(), 1, "{:?}", verified.damage);
    assert_eq!(
        verified.changes as usize,
        12 - (firsts[2] - firsts[1]) as usize,
        "the frames after the damage are read"
    );
}

#[test]
fn verify_reads_past_an_old_mark() {
    let faulty = FaultyDisk::default();
    simple(&faulty, 6, options(1 << 20, None));
    let end = DurableOffset::read(&faulty).unwrap();
    DurableOffsetFile::default().write(&faulty, DurableOffset { sequence: 2, ..end });
    let handle = disk(&faulty);
    let name = segment_name(1);
    assert_eq!(verify(&faulty, 2).frames, 2);
    let all = verify_beside(&handle, &keys(None)).unwrap();
    assert_eq!(
        (all.frames, all.changes, all.torn, all.damage.len()),
        (6, 6, false, 0),
        "{:?}",
        all.damage
    );
    let mut bytes = faulty.bytes(&name);
    let third = bytes
        .windows(5)
        .position(|window| window == b"key 3")
        .unwrap();
    bytes[third] ^= 1;
    faulty.put(&name, bytes);
    assert_eq!(verify_beside(&handle, &keys(None)).unwrap().damage.len(), 1);
    faulty.remove(&name).unwrap();
    assert_eq!(verify_beside(&handle, &keys(None)).unwrap().damage.len(), 1);
}

#[test]
fn missing_newest_segments_are_detected() {
    let faulty = FaultyDisk::default();
    simple(&faulty, 12, options(500, None));
    let mut firsts = segments(&faulty).unwrap();
    while let Some(first) = firsts.pop() {
        faulty.remove(&segment_name(first)).unwrap();
        assert_eq!(all(&faulty).1.unwrap_err().kind(), ErrorKind::Corrupt);
        let refused = JournalWriter::open(disk(&faulty), options(500, None))
            .err()
            .unwrap();
        assert!(refused.to_string().contains("12"), "{refused}");
    }
}

#[test]
fn segment_from_another_history_is_detected() {
    let options = || JournalOptions {
        salt: JournalOptions::new("").salt,
        ..options(500, None)
    };
    let faulty = FaultyDisk::default();
    simple(&faulty, 4, options());
    let before = faulty.copy();
    // From here on, two histories have the same sequences and the same lineage.
    simple(&faulty, 8, options());
    simple(&before, 8, options());
    let firsts = segments(&faulty).unwrap();
    assert_eq!(firsts, segments(&before).unwrap());
    let other = segment_name(firsts[firsts.len() - 2]);
    faulty.put(&other, before.bytes(&other));
    let error = all(&faulty).1.unwrap_err();
    assert!(
        error
            .to_string()
            .contains("not the segment that was written"),
        "{error}"
    );
}

#[test]
fn damaged_end_is_cut_off_only_on_request() {
    let faulty = FaultyDisk::default();
    let wrote = simple(&faulty, 12, options(500, None));
    let newest = *segments(&faulty).unwrap().last().unwrap();
    let name = segment_name(newest);
    let whole = faulty.bytes(&name);
    for at in (0..whole.len()).step_by(7) {
        let mut flipped = whole.clone();
        flipped[at] ^= 4;
        let copy = faulty.copy();
        copy.put(&name, flipped.clone());
        assert_eq!(
            JournalWriter::open(disk(&copy), options(500, None))
                .err()
                .unwrap()
                .kind(),
            ErrorKind::Corrupt,
            "byte {at}"
        );
        let cut = || JournalOptions {
            on_damage: JournalDamageAction::Cut,
            ..options(500, None)
        };
        let (_, found) = JournalWriter::open(disk(&copy), cut()).unwrap();
        let damage = found.damage.unwrap();
        assert!(damage.contains(&name), "{damage}");
        assert_eq!(copy.bytes(&format!("{name}.1.aside")), flipped, "byte {at}");
        assert!(found.last < 12 && found.last >= newest - 1);
        assert_eq!(found.reached.get(&partition()), &place(found.last as u32));
        // The source sends the lost changes again.
        let again = simple(&copy, 12 - found.last as u32, cut());
        let (read, end) = all(&copy);
        assert_eq!(
            (read, end.unwrap()),
            (wrote.clone(), JournalReadOutcome::End),
            "byte {at}"
        );
        assert_eq!(again, wrote[found.last as usize..]);
    }
}

/// The disk fills up at each possible place of a write.
#[test]
fn full_disk_pauses_writing_without_loss() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(600, Some(7)));
    let mut wrote = Vec::new();
    for round in 0..100 {
        faulty.room(Some(round as usize * 7));
        let batch = one(round);
        let sequence = loop {
            match writer.append(&batch, 0) {
                Ok(sequence) => break sequence,
                Err(error) => assert_eq!(error.kind(), ErrorKind::Transient, "{error}"),
            }
            faulty.room(None);
        };
        wrote.push(seen(&batch));
        for _ in 0..3 {
            if let Err(error) = writer.commit() {
                assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
                assert!(error.to_string().contains("no room"), "{error}");
                assert!(
                    writer.back().group.is_some() && writer.durable() < sequence,
                    "the group waits for room"
                );
                // What is on the disk now is sound, and the writer accepts more.
                assert_eq!(all(&faulty).1.unwrap(), JournalReadOutcome::End);
            }
        }
        faulty.room(None);
        assert_eq!(writer.commit().unwrap(), sequence);
        assert!(writer.back().group.is_none());
    }
    let (read, end) = all(&faulty);
    assert_eq!((read, end.unwrap()), (wrote, JournalReadOutcome::End));
}

#[test]
fn full_disk_within_a_group_writes_nothing_twice() {
    for room in (0..3000).step_by(13) {
        let faulty = FaultyDisk::default();
        let writer = open(&faulty, options(600, None));
        let mut wrote = Vec::new();
        for number in 0..9 {
            writer.append(&one(number), 0).unwrap();
            wrote.push(seen(&one(number)));
            // End the segment here, so that there are several.
            if number % 2 == 1 {
                writer.use_keys(keys(None)).unwrap();
            }
        }
        faulty.room(Some(room));
        let first = writer.commit();
        writer.append(&one(9), 0).unwrap();
        wrote.push(seen(&one(9)));
        faulty.room(None);
        writer.commit().unwrap();
        let (read, end) = all(&faulty);
        assert_eq!(
            (read, end.unwrap()),
            (wrote, JournalReadOutcome::End),
            "room {room}, {first:?}"
        );
        assert_eq!(verify(&faulty, u64::MAX).damage, Vec::<String>::new());
    }
}

#[test]
fn failed_fsync_or_write_ends_the_writer() {
    for fsync in [true, false] {
        let faulty = FaultyDisk::default();
        let writer = open(&faulty, options(1 << 20, None));
        writer.append(&one(0), 0).unwrap();
        writer.commit().unwrap();
        writer.append(&one(1), 0).unwrap();
        if fsync {
            faulty.fail(true)
        } else {
            faulty.break_writes(true)
        }
        assert_eq!(writer.commit().unwrap_err().kind(), ErrorKind::Config);
        faulty.fail(false);
        faulty.break_writes(false);
        let syncs = faulty.syncs();
        assert_eq!(writer.commit().unwrap_err().kind(), ErrorKind::Config);
        let error = writer.append(&one(2), 0).unwrap_err();
        assert!(
            error.kind() == ErrorKind::Config && error.to_string().contains("restart driftless"),
            "{error}"
        );
        assert_eq!(
            (faulty.syncs(), writer.durable()),
            (syncs, 1),
            "the writer does not try again"
        );
        assert_eq!(JournalReader::settled(&faulty), 1);
    }
}

#[test]
fn segment_is_renamed_only_after_its_head_is_durable() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 20, None));
    writer.append(&one(0), 0).unwrap();
    writer.use_keys(keys(None)).unwrap();
    writer.append(&one(1), 0).unwrap();
    writer.commit().unwrap();
    let first = segment_name(1);
    let second = segment_name(2);
    let expected = [
        format!("sync {first}.new"),
        format!("rename {first}"),
        "sync names".to_owned(),
        format!("sync {first}.new"),
        format!("sync {second}.new"),
        format!("rename {second}"),
        "sync names".to_owned(),
        format!("sync {second}.new"),
    ];
    assert_eq!(
        faulty.log(),
        expected,
        "the list uses the name under which a file was created"
    );
}

proptest! {
    #[test]
    fn power_loss_removes_no_durable_data(
        plans in proptest::collection::vec((plans(), 0u8..4), 1..12),
        segment_bytes in 200u64..2000, mut dice in any::<u64>(), current in proptest::option::of(7u8..9),
        frame_bytes in 1usize..600,
    ) {
        let options = |segment_bytes, current| JournalOptions { frame_bytes, ..options(segment_bytes, current) };
        let rows = |runs: &[Vec<String>]| runs.iter().flat_map(|run| run[1..].to_vec()).collect::<Vec<_>>();
        let faulty = FaultyDisk::default();
        let writer = open(&faulty, options(segment_bytes, current));
        let mut number = 0;
let mut wrote = Vec::new();
let mut safe = 0;
        for (plan, what) in &plans {
            let batch = batch_of(plan, &mut number);
            writer.append(&batch, 0).unwrap();
            wrote.extend(rows(&[seen(&batch)]));
            if *what == 0 {
                writer.commit().unwrap();
                safe = wrote.len();
            }
        }
        // The last group is written, but its fsync fails.
        faulty.fail(true);
        drop(writer.commit());
        faulty.fail(false);
        drop(writer);
        faulty.power_loss(|sides| {
            dice = dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (dice >> 33) as usize % sides
        });
        let (read, end) = all(&faulty);
        prop_assert!(end.is_ok(), "{:?}", end);
        let read = rows(&read);
        prop_assert!(read.len() >= safe, "{} of {safe}", read.len());
        prop_assert_eq!(&read[..], &wrote[..read.len()]);
        let (writer, found) = JournalWriter::open(disk(&faulty), options(segment_bytes, current)).unwrap();
        prop_assert_eq!(found.cut.is_some(), matches!(end, Ok(JournalReadOutcome::Torn(_))));
        prop_assert_eq!(found.damage, None);
        let (again, end) = all(&faulty);
        prop_assert_eq!(&rows(&again), &read);
        prop_assert!(end.is_ok());
        // Writing continues.
        let at = writer.reached().get(&partition()).clone();
        let mut batch = driftless_core::model::ChangeBatch::unpooled();
        batch.begin(&partition(), at, driftless_core::model::ChangePositionScheme::Ordinal);
        batch.resume_at(place(9999));
        writer.append(&batch, 0).unwrap();
        writer.commit().unwrap();
        prop_assert_eq!(all(&faulty).0.len(), again.len() + 1);
    }

    #[test]
    fn arbitrary_segment_bytes_do_not_panic(
        noise in proptest::collection::vec(any::<u8>(), 0..400), keep in 0usize..400, cut in any::<bool>(),
    ) {
        let faulty = FaultyDisk::default();
        simple(&faulty, 2, options(1 << 20, None));
        let name = segment_name(1);
        let mut bytes = faulty.bytes(&name);
        bytes.truncate(keep);
        bytes.extend(noise);
        faulty.put(&name, bytes);
        prop_assert!(all(&faulty).0.len() <= 2);
        prop_assert!(list(&disk(&faulty)).is_ok());
        let on_damage = if cut { JournalDamageAction::Cut } else { JournalDamageAction::Refuse };
        let opened = JournalWriter::open(disk(&faulty), JournalOptions { on_damage, ..options(1 << 20, None) });
        prop_assert!(opened.is_ok() || opened.is_err_and(|error| error.kind() != ErrorKind::Bug));
    }
}

/// A disk on which something happens once, after a caller has listed the files or read the mark.
struct Meanwhile {
    disk: FaultyDisk,
    at: &'static str,
    act: std::sync::Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Meanwhile {
    fn happens<T>(&self, at: &str, result: T) -> T {
        let act = if at == self.at {
            self.act.lock().unwrap().take()
        } else {
            None
        };
        if let Some(act) = act {
            act();
        }
        result
    }
}

impl JournalDisk for Meanwhile {
    fn names(&self) -> std::io::Result<Vec<String>> {
        self.happens("names", self.disk.names())
    }

    fn create(&self, name: &str) -> std::io::Result<Box<dyn JournalDiskFile>> {
        self.disk.create(name)
    }

    fn open(&self, name: &str) -> std::io::Result<Box<dyn JournalDiskFile>> {
        self.happens(name, self.disk.open(name))
    }

    fn rename(&self, from: &str, to: &str) -> std::io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> std::io::Result<()> {
        self.disk.remove(name)
    }

    fn sync_names(&self) -> std::io::Result<()> {
        self.disk.sync_names()
    }
}

#[test]
fn segment_that_begins_during_a_read_is_no_damage() {
    for at in ["names", "mark"] {
        let faulty = FaultyDisk::default();
        let writer = open(&faulty, options(1, None));
        let write = move |number: u32| {
            writer.append(&one(number), 0).unwrap();
            writer.commit().unwrap();
        };
        write(0);
        let meanwhile = Arc::new(Meanwhile {
            disk: faulty,
            at,
            act: std::sync::Mutex::default(),
        });
        let mut reader =
            JournalReader::at_beginning(Arc::clone(&meanwhile) as Arc<dyn JournalDisk>, keys(None))
                .unwrap();
        let mut next = || {
            let mut batch = driftless_core::model::ChangeBatch::unpooled();
            reader.next(&mut batch, usize::MAX, u64::MAX).unwrap()
        };
        assert_eq!(next(), JournalReadOutcome::Run, "{at}");
        *meanwhile.act.lock().unwrap() = Some(Box::new(move || write(1)));
        if next() == JournalReadOutcome::End {
            assert_eq!(next(), JournalReadOutcome::Run, "{at}");
        }
        assert!(
            meanwhile.act.lock().unwrap().is_none(),
            "{at}: the write must happen during the read"
        );
        assert_eq!(next(), JournalReadOutcome::End, "{at}");
    }
}
