//! Tests recovery after a killed process or a failed disk. The journal first makes durable what it finds, and then
//! continues.

use driftless_core::error::ErrorKind;
use driftless_core::model::{ChangeBatch, Checkpoint};

use crate::durable_offset::DurableOffset;
use crate::faulty_disk::FaultyDisk;
use crate::header_format::{SegmentHeader, segment_name};
use crate::tests::*;
use crate::*;

#[test]
fn writing_continues_after_an_empty_segment() {
    let options = || JournalOptions {
        salt: JournalOptions::new("").salt,
        ..options(1 << 20, None)
    };
    let faulty = FaultyDisk::default();
    let before = simple(&faulty, 2, options());
    let name = segment_name(3);
    let written = simple(&faulty, 1, options());
    let whole = faulty.bytes(&name);
    let (_, head) = SegmentHeader::decode(&whole).unwrap();
    for length in head..whole.len() {
        let killed = faulty.copy();
        killed.put(&name, whole[..length].to_vec());
        DurableOffset::remove(&killed).unwrap();
        assert_eq!(
            simple(&killed, 1, options()),
            written,
            "cut to {length} bytes"
        );
        let (read, end) = all(&killed);
        assert_eq!(
            (read, end.unwrap()),
            ([&before[..], &written].concat(), JournalReadOutcome::End),
            "cut to {length} bytes"
        );
        assert_eq!(verify(&killed, u64::MAX).damage, Vec::<String>::new());
    }
}

#[test]
fn unsynced_data_is_synced_before_it_counts_as_durable() {
    for (marked, first) in [(true, false), (false, false), (true, true)] {
        let faulty = FaultyDisk::default();
        let writer = open(&faulty, options(1 << 20, None));
        writer.append(&one(0), 0).unwrap();
        writer.commit().unwrap();
        if first {
            // This frame is the first of its segment.
            writer.use_keys(keys(None)).unwrap();
            writer.append(&one(1), 0).unwrap();
            faulty.fail_after(1);
        } else {
            writer.append(&one(1), 0).unwrap();
            faulty.fail(true);
        }
        assert_eq!(writer.commit().unwrap_err().kind(), ErrorKind::Config);
        drop(writer);
        if !marked {
            DurableOffset::remove(&faulty).unwrap();
        }
        faulty.fail(true);
        let refused = JournalWriter::open(disk(&faulty), options(1 << 20, None))
            .err()
            .unwrap();
        assert_eq!(refused.kind(), ErrorKind::Config, "{refused}");
        faulty.fail(false);
        let (writer, found) = JournalWriter::open(disk(&faulty), options(1 << 20, None)).unwrap();
        assert_eq!((writer.durable(), found.last), (2, 2));
        assert!(JournalReader::settled(&faulty) >= 2, "others read it too");
        faulty.power_loss(|_| 0);
        assert_eq!(
            all(&faulty).0,
            [seen(&one(0)), seen(&one(1))],
            "marked: {marked}, first: {first}"
        );
    }
}

#[test]
fn cleanly_closed_journal_opens_without_a_sync() {
    let faulty = FaultyDisk::default();
    simple(&faulty, 3, options(1 << 20, None));
    let syncs = faulty.syncs();
    assert_eq!(open(&faulty, options(1 << 20, None)).durable(), 3);
    assert_eq!(faulty.syncs(), syncs);
}

#[test]
fn new_reader_returns_only_durable_data() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 20, None));
    writer.append(&one(0), 0).unwrap();
    writer.commit().unwrap();
    writer.append(&one(1), 0).unwrap();
    faulty.fail(true);
    writer.commit().unwrap_err();
    let from: Checkpoint = [(partition(), place(1))].into_iter().collect();
    let by_checkpoint = JournalReader::at_checkpoint(disk(&faulty), keys(None), &from).unwrap();
    let by_position =
        JournalReader::at_position(disk(&faulty), keys(None), &partition(), &place(1)).unwrap();
    for mut reader in [by_checkpoint, by_position] {
        let mut batch = ChangeBatch::unpooled();
        assert_eq!(
            reader
                .next(&mut batch, usize::MAX, writer.durable())
                .unwrap(),
            JournalReadOutcome::End
        );
        assert_eq!(reader.needs(), 2);
        assert_eq!(
            reader.next(&mut batch, usize::MAX, 2).unwrap(),
            JournalReadOutcome::Run,
            "the reader returns the frame once it is durable"
        );
        assert_eq!(seen(&batch), seen(&one(1)));
    }
}

#[test]
fn plain_segment_is_damage_wherever_it_lies_if_there_is_a_key() {
    for plain in 0..3 {
        let faulty = FaultyDisk::default();
        let writer = open(&faulty, options(1 << 20, None));
        for number in 0..3 {
            writer
                .use_keys(keys((number != plain).then_some(7)))
                .unwrap();
            writer.append(&one(number), 0).unwrap();
            writer.commit().unwrap();
        }
        let (read, end) = rest(JournalReader::at_beginning(disk(&faulty), keys(Some(8))).unwrap());
        assert_eq!(
            (read.len(), end.unwrap_err().kind()),
            (plain as usize, ErrorKind::Corrupt)
        );
        assert_eq!(
            verify_beside(&disk(&faulty), &keys(Some(8)))
                .unwrap()
                .damage
                .len(),
            1
        );
    }
}

#[test]
fn neither_a_full_disk_nor_later_damage_destroys_a_damaged_segment() {
    let faulty = FaultyDisk::default();
    let name = segment_name(1);
    let cut = || JournalOptions {
        on_damage: JournalDamageAction::Cut,
        ..options(1 << 20, None)
    };
    simple(&faulty, 9, cut());
    let damaged = [1, 2].map(|number| {
        let mut bytes = faulty.bytes(&name);
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        faulty.put(&name, bytes.clone());
        faulty.room(Some(10));
        assert_eq!(
            JournalWriter::open(disk(&faulty), cut())
                .err()
                .unwrap()
                .kind(),
            ErrorKind::Transient
        );
        faulty.room(None);
        drop(open(&faulty, cut()));
        (format!("{name}.{number}.aside"), bytes)
    });
    faulty.power_loss(|_| 0);
    assert!(
        damaged
            .iter()
            .all(|(name, bytes)| faulty.bytes(name) == *bytes)
    );
}
