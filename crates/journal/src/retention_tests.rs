//! Tests how long retention keeps segments, and what can make it keep them longer.

use driftless_core::error::ErrorKind;
use driftless_core::model::{ChangeBatch, commit_time};

use crate::faulty_disk::FaultyDisk;
use crate::header_format::segment_name;
use crate::segment_reader::segments;
use crate::tests::*;
use crate::*;

const HOUR: i64 = 3_600_000_000;

fn cursor(name: &str, sequence: u64) -> JournalReaderCursor {
    JournalReaderCursor::new(name, sequence, 0)
}

/// Writes `count` segments with one frame each, one segment an hour.
fn hourly(faulty: &FaultyDisk, count: u32) -> JournalWriter {
    let writer = open(faulty, options(1, None));
    for number in 0..count {
        writer
            .append(&one(number), i64::from(number) * HOUR)
            .unwrap();
        writer.commit().unwrap();
    }
    assert_eq!(segments(faulty).unwrap().len(), count as usize);
    writer
}

fn bytes(faulty: &FaultyDisk) -> u64 {
    list(&disk(faulty))
        .unwrap()
        .iter()
        .map(|segment| segment.bytes)
        .sum()
}

const ALL: JournalRetention = JournalRetention {
    bytes: u64::MAX,
    age: i64::MAX,
    outrun: EvictionPolicy::Nothing,
};

#[test]
fn segments_beyond_the_age_limit_are_removed() {
    let faulty = FaultyDisk::default();
    let writer = hourly(&faulty, 10);
    assert_eq!(writer.retain(&ALL, 100 * HOUR).unwrap().removed, 0);
    let done = writer
        .retain(
            &JournalRetention {
                age: 4 * HOUR,
                ..ALL
            },
            10 * HOUR,
        )
        .unwrap();
    // The segment of hour 5 stays: it ended at hour 6, when the next one began.
    assert_eq!((done.removed, done.oldest, done.held.len()), (5, 6, 0));
    assert_eq!((done.bytes, all(&faulty).0.len()), (bytes(&faulty), 5));
    assert!(done.freed > 0);
    // The newest segment stays, however old it is: it holds the position of each partition.
    let done = writer
        .retain(&JournalRetention { age: 1, ..ALL }, 1000 * HOUR)
        .unwrap();
    assert_eq!(
        (done.removed, done.oldest, all(&faulty).0.len()),
        (4, 10, 1)
    );
    writer.append(&one(10), 1000 * HOUR).unwrap();
    writer.commit().unwrap();
    assert_eq!(all(&faulty).0.len(), 2);
    let (_, found) = JournalWriter::open(disk(&faulty), options(1, None)).unwrap();
    assert_eq!((found.oldest, found.last), (10, 11));
}

#[test]
fn oldest_segments_beyond_the_size_limit_are_removed() {
    let faulty = FaultyDisk::default();
    let writer = hourly(&faulty, 10);
    let whole = bytes(&faulty);
    faulty.log();
    let done = writer
        .retain(
            &JournalRetention {
                bytes: whole / 2,
                ..ALL
            },
            0,
        )
        .unwrap();
    assert!(
        done.bytes <= whole / 2 && done.bytes > whole / 4,
        "{done:?}"
    );
    assert_eq!(done.freed + done.bytes, whole);
    let log = faulty.log();
    let removed: Vec<_> = log.iter().step_by(2).collect();
    assert!(
        removed.is_sorted() && removed.len() == done.removed,
        "{log:?}"
    );
    assert!(
        log.iter().skip(1).step_by(2).all(|act| act == "sync names"),
        "one segment at a time: {log:?}"
    );
}

#[test]
fn segment_stays_until_a_later_one_is_durable() {
    let faulty = FaultyDisk::default();
    let writer = hourly(&faulty, 3);
    writer.append(&one(3), 3 * HOUR).unwrap();
    faulty.room(Some(200));
    writer.commit().unwrap_err();
    let done = writer
        .retain(&JournalRetention { bytes: 0, ..ALL }, 0)
        .unwrap();
    assert_eq!((done.removed, done.oldest), (2, 3));
}

#[test]
fn segment_removed_before_it_is_opened_is_a_lost_position() {
    let faulty = FaultyDisk::default();
    let _writer = hourly(&faulty, 3);
    let mut reader = JournalReader::at_beginning(disk(&faulty), keys(None)).unwrap();
    faulty.vanish(segment_name(1));
    let error = reader
        .next(&mut ChangeBatch::unpooled(), usize::MAX, u64::MAX)
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PositionLost, "{error}");
}

#[test]
fn registered_reader_holds_back_retention() {
    let faulty = FaultyDisk::default();
    let writer = hourly(&faulty, 10);
    cursor("behind", 4).write(&faulty).unwrap();
    cursor("ahead", 9).write(&faulty).unwrap();
    let limits = JournalRetention {
        bytes: 0,
        age: HOUR,
        outrun: EvictionPolicy::Nothing,
    };
    let done = writer.retain(&limits, 100 * HOUR).unwrap();
    assert_eq!((done.removed, done.oldest), (3, 4));
    assert_eq!(
        done.held,
        [RetentionHolder {
            by: RetentionBlocker::Reader("behind".into()),
            sequence: 4
        }]
    );
    assert_eq!(
        rest(JournalReader::at_sequence(disk(&faulty), keys(None), 4).unwrap())
            .0
            .len(),
        7
    );
    // The registration survives restarts, and holds everything if its file is damaged. Retention continues when the
    // reader advances.
    drop(writer);
    let writer = open(&faulty, options(1, None));
    let mut damaged = faulty.bytes("behind.reader");
    damaged[13] ^= 1;
    faulty.put("behind.reader", damaged);
    let done = writer.retain(&limits, 100 * HOUR).unwrap();
    assert_eq!((done.removed, done.held[0].sequence), (0, 0));
    cursor("behind", 6).write(&faulty).unwrap();
    assert_eq!(writer.retain(&limits, 100 * HOUR).unwrap().oldest, 6);
    JournalReaderCursor::remove(&faulty, "behind").unwrap();
    let done = writer.retain(&limits, 100 * HOUR).unwrap();
    assert_eq!((done.oldest, done.held.len()), (9, 1));
}

#[test]
fn reader_is_outrun_only_if_allowed_and_recorded_first() {
    let faulty = FaultyDisk::default();
    let writer = hourly(&faulty, 10);
    cursor("behind", 4).write(&faulty).unwrap();
    let limits = JournalRetention {
        bytes: 0,
        age: i64::MAX,
        outrun: EvictionPolicy::All,
    };
    faulty.log();
    let done = writer.retain(&limits, 0).unwrap();
    assert_eq!(done.oldest, 10);
    assert_eq!(
        done.outrun,
        [RetentionHolder {
            by: RetentionBlocker::Reader("behind".into()),
            sequence: 4
        }]
    );
    assert!(
        JournalReaderCursor::of(&faulty, "behind")
            .unwrap()
            .unwrap()
            .outrun
    );
    let log = faulty.log();
    let written = log
        .iter()
        .position(|act| act == "rename behind.reader")
        .unwrap();
    let gone = log
        .iter()
        .position(|act| act.contains("remove 00000000000000000004"))
        .unwrap();
    assert!(written < gone, "{log:?}");
    assert_eq!(
        JournalReader::at_sequence(disk(&faulty), keys(None), 4)
            .err()
            .unwrap()
            .kind(),
        ErrorKind::PositionLost
    );
    // A reader that was outrun no longer keeps segments from being removed, and is not reported again.
    writer.append(&one(10), 0).unwrap();
    writer.commit().unwrap();
    let done = writer.retain(&limits, 0).unwrap();
    assert_eq!(
        (done.oldest, done.outrun.len(), done.held.len()),
        (11, 0, 0)
    );
    // Age alone outruns no reader, because the disk has room.
    cursor("late", 11).write(&faulty).unwrap();
    writer.append(&one(11), 0).unwrap();
    writer.commit().unwrap();
    let done = writer
        .retain(
            &JournalRetention {
                age: 1,
                bytes: u64::MAX,
                outrun: EvictionPolicy::All,
            },
            100 * HOUR,
        )
        .unwrap();
    assert_eq!((done.oldest, done.held.len()), (11, 1));
}

#[test]
fn active_reader_gets_an_error_when_it_is_outrun() {
    let faulty = FaultyDisk::default();
    let writer = hourly(&faulty, 5);
    let mut reader = JournalReader::at_beginning(disk(&faulty), keys(None)).unwrap();
    let mut next = || {
        reader.next(
            &mut driftless_core::model::ChangeBatch::unpooled(),
            usize::MAX,
            u64::MAX,
        )
    };
    assert_eq!(next().unwrap(), JournalReadOutcome::Run);
    writer
        .retain(&JournalRetention { bytes: 0, ..ALL }, 0)
        .unwrap();
    let error = next().unwrap_err();
    assert!(
        error.kind() == ErrorKind::PositionLost && error.to_string().contains("retention"),
        "{error}"
    );
    assert_eq!(next().unwrap_err().kind(), ErrorKind::PositionLost);
}

#[test]
fn snapshot_needed_to_restore_within_the_age_is_kept() {
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1, None));
    let mut took = Vec::new();
    for number in 0..20u32 {
        let now = i64::from(number) * HOUR;
        writer.append(&one(number), now).unwrap();
        // Take a snapshot every five hours, each over two segments.
        match number % 5 {
            1 => took.push((
                writer.begin_snapshot(&writer.reached(), now).unwrap(),
                number,
            )),
            2 => drop(
                writer
                    .end_snapshot(took.last().unwrap().0, &writer.reached(), true, now)
                    .unwrap(),
            ),
            _ => {}
        }
        writer.commit().unwrap();
    }
    let whole = snapshots(&disk(&faulty), &keys(None)).unwrap();
    let times: Vec<_> = whole
        .iter()
        .map(|snapshot| snapshot.ended_at / HOUR)
        .collect();
    assert_eq!(times, [2, 7, 12, 17]);
    // At hour 20, the snapshot of hour 7 serves the state of 10 hours ago.
    let done = writer
        .retain(
            &JournalRetention {
                age: 10 * HOUR,
                ..ALL
            },
            20 * HOUR,
        )
        .unwrap();
    // `age` requires this snapshot, so there is no alarm.
    assert_eq!(done.held, []);
    assert!(done.oldest <= whole[1].began && done.removed > 0);
    assert_eq!(snapshots(&disk(&faulty), &keys(None)).unwrap(), whole[1..]);
    // A held destination also keeps the snapshot before its position, however old that is.
    JournalReaderCursor::new("held", whole[2].began - 1, 0)
        .write(&*disk(&faulty))
        .unwrap();
    writer
        .retain(&JournalRetention { age: HOUR, ..ALL }, 20 * HOUR)
        .unwrap();
    assert_eq!(snapshots(&disk(&faulty), &keys(None)).unwrap(), whole[1..]);
    JournalReaderCursor::remove(&*disk(&faulty), "held").unwrap();
    // The size limit takes all but the newest snapshot.
    let done = writer
        .retain(&JournalRetention { bytes: 0, ..ALL }, 20 * HOUR)
        .unwrap();
    assert_eq!(done.held.len(), 1);
    // Retention reports snapshots that the age requires and the size limit removes.
    assert_eq!(
        done.outrun.iter().map(|lost| &lost.by).collect::<Vec<_>>(),
        [
            &RetentionBlocker::Snapshot(2),
            &RetentionBlocker::Snapshot(3)
        ]
    );
    assert_eq!(snapshots(&disk(&faulty), &keys(None)).unwrap(), whole[3..]);
    let done = writer
        .retain(
            &JournalRetention {
                bytes: 0,
                age: i64::MAX,
                outrun: EvictionPolicy::All,
            },
            20 * HOUR,
        )
        .unwrap();
    assert_eq!(done.outrun.len(), 1);
    assert!(snapshots(&disk(&faulty), &keys(None)).unwrap().is_empty());
}

#[test]
fn segment_list_needs_no_key() {
    let faulty = FaultyDisk::default();
    simple(&faulty, 6, options(500, Some(7)));
    let all = list(&disk(&faulty)).unwrap();
    assert_eq!(
        all.first().map(|segment| (segment.first, segment.earliest)),
        Some((1, commit_time(1000)))
    );
    assert_eq!(
        all.last().map(|segment| (segment.last, segment.latest)),
        Some((6, commit_time(1005)))
    );
    assert!(all.windows(2).all(|pair| pair[0].last + 1 == pair[1].first));
    for segment in &all {
        assert_eq!(
            (segment.lineage.as_str(), segment.key, &segment.damage),
            (LINEAGE, Some(key(7).id()), &None)
        );
        assert!(segment.bytes > 0 && segment.unpacked > 0);
    }
    let mut bytes = faulty.bytes(&all[0].name);
    bytes[120] ^= 1;
    faulty.put(&all[0].name, bytes);
    let damaged = list(&disk(&faulty)).unwrap();
    assert!(
        damaged[0].damage.is_some() && damaged[1].damage.is_none(),
        "{damaged:?}"
    );
}

#[test]
fn segment_from_the_future_stops_neither_rolling_nor_retention() {
    const HOUR: i64 = 3_600_000_000;
    let faulty = FaultyDisk::default();
    let writer = open(&faulty, options(1 << 20, None));
    for (number, hour) in (0..).zip([1, 9_000, 2, 3, 4]) {
        writer.append(&one(number), hour * HOUR).unwrap();
        writer.commit().unwrap();
    }
    let retention = JournalRetention {
        bytes: u64::MAX,
        age: HOUR,
        outrun: EvictionPolicy::Nothing,
    };
    assert_eq!(writer.retain(&retention, 4 * HOUR).unwrap().oldest, 3);
}
