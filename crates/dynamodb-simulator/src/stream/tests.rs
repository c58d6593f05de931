//! Tests how shards begin and end, with many seeds.

use std::collections::BTreeMap;

use super::*;
use crate::options::SimulatorOptions;
use crate::rng::Rng;
use crate::table::{KeySchema, PrimaryKey};
use crate::value::SimulatedValue;

fn schema() -> KeySchema {
    crate::table::tests_schema("id")
}

fn stream(options: &SimulatorOptions, rng: &mut Rng) -> TableStream {
    TableStream::new(
        "arn:aws:dynamodb:x:0:table/t/stream/s".into(),
        "t",
        schema(),
        "NEW_IMAGE",
        1_000_000,
        options,
        rng,
    )
}

fn change(n: u64) -> ItemChange {
    let key = PrimaryKey {
        hash: SimulatedValue::S(format!("k{n}")),
        range: None,
    };
    let item = schema().item(&key);
    ItemChange {
        token: key.shard_token(),
        keys: item.clone(),
        old: None,
        new: Some(Arc::new(item)),
        by_service: false,
    }
}

#[test]
fn open_shards_cover_every_hash_exactly_once() {
    for seed in 0..50 {
        let options = SimulatorOptions {
            shards: 3,
            rotate_every_seconds: 60,
            split_permille: 400,
            seed,
            ..SimulatorOptions::default()
        };
        let mut rng = Rng::new(seed);
        let mut stream = stream(&options, &mut rng);
        for minute in 1..30 {
            stream.rotate_due(1_000_000 + minute * 60_000, &options, &mut rng);
            let mut open: Vec<(u64, u64)> = stream
                .shards
                .iter()
                .filter(|s| s.is_open())
                .map(|s| s.range)
                .collect();
            open.sort_unstable();
            assert_eq!((open[0].0, open[open.len() - 1].1), (0, u64::MAX));
            assert!(
                open.windows(2).all(|pair| pair[0].1 + 1 == pair[1].0),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn child_shards_continue_after_their_parents() {
    let options = SimulatorOptions {
        shards: 2,
        rotate_every_seconds: 60,
        split_permille: 300,
        ..SimulatorOptions::default()
    };
    let mut rng = Rng::new(7);
    let mut stream = stream(&options, &mut rng);
    let mut written: BTreeMap<String, u64> = BTreeMap::new();
    for step in 0..3000 {
        let now = 1_000_000 + step * 1000;
        stream.rotate_due(now, &options, &mut rng);
        *written.entry(format!("k{}", step % 17)).or_default() += 1;
        stream.append(change(step % 17), now, &options, &mut rng);
    }
    for shard in &stream.shards {
        assert!(
            shard
                .records
                .iter()
                .all(|record| shard.covers(record.sequence))
        );
        let parent = shard.parent.as_ref().map(|id| stream.shard(id).unwrap());
        assert!(
            parent.is_none_or(|p| p.closed.unwrap().sequence < shard.start
                && p.closed.unwrap().at <= shard.opened)
        );
    }
    assert_eq!(
        stream.shards.iter().map(|s| s.records.len()).sum::<usize>(),
        3000
    );
    assert_eq!(written.values().sum::<u64>(), stream.written);
}

#[test]
fn records_are_seen_late_but_never_out_of_order() {
    let options = SimulatorOptions {
        late_milliseconds: 5000,
        ..SimulatorOptions::default()
    };
    let mut rng = Rng::new(3);
    let mut stream = stream(&options, &mut rng);
    for n in 0..500 {
        stream.append(change(n), 1_000_000 + n, &options, &mut rng);
    }
    let shard = &stream.shards[0];
    assert!(
        shard
            .records
            .iter()
            .zip(shard.records.iter().skip(1))
            .all(|(a, b)| a.visible <= b.visible)
    );
    assert!(
        shard
            .records
            .iter()
            .any(|record| record.visible > record.at + 1000)
    );
}

#[test]
fn records_and_shards_beyond_the_retention_are_gone() {
    let options = SimulatorOptions {
        rotate_every_seconds: 3600,
        ..SimulatorOptions::default()
    };
    let mut rng = Rng::new(1);
    let mut stream = stream(&options, &mut rng);
    let hour = 3_600_000;
    stream.append(change(1), 1_000_000, &options, &mut rng);
    stream.rotate_due(1_000_000 + hour, &options, &mut rng);
    stream.append(change(2), 1_000_000 + hour, &options, &mut rng);
    stream.trim(1_000_000 + 24 * hour, &options);
    assert_eq!(
        (stream.shards.len(), stream.shards[0].records.len()),
        (2, 0)
    );
    assert!(stream.shards[0].trimmed.is_some());
    stream.trim(1_000_000 + 25 * hour, &options);
    assert_eq!(
        (stream.shards.len(), stream.shards[0].records.len()),
        (1, 0)
    );
    assert!(
        stream.shards[0].parent.is_some(),
        "a parent that is gone is still named"
    );
}

#[test]
fn listing_may_be_wrong_until_the_lag_has_passed() {
    let mut childless = 0;
    let mut parentless = 0;
    let mut open_parent = 0;
    for seed in 0..200 {
        let options = SimulatorOptions {
            tree_lag_milliseconds: 10_000,
            seed,
            ..SimulatorOptions::default()
        };
        let mut rng = Rng::new(seed);
        let mut stream = stream(&options, &mut rng);
        let first = stream.shards[0].id.clone();
        stream.end_shard(&first, seed % 2 == 0, 2_000_000, &options, &mut rng);
        let early = listing(&stream, None, None, 2_003_000, &options);
        let parent = early.iter().find(|view| view.id == first);
        let child = early.iter().any(|view| view.parent.is_some());
        childless += usize::from(parent.is_some_and(|p| p.end.is_some()) && !child);
        parentless += usize::from(parent.is_none() && child);
        open_parent += usize::from(parent.is_some_and(|p| p.end.is_none()) && child);
        let late = listing(&stream, None, None, 2_010_001, &options);
        assert_eq!(late.len(), stream.shards.len());
        assert!(
            late.iter()
                .find(|view| view.id == first)
                .unwrap()
                .end
                .is_some()
        );
        let children = listing(&stream, Some(&first), None, 2_010_001, &options);
        assert_eq!(children.len(), stream.shards.len() - 1);
    }
    assert!(
        childless > 0 && parentless > 0 && open_parent > 0,
        "{childless} {parentless} {open_parent}"
    );
}

#[test]
fn only_issued_iterators_are_accepted() {
    let token = ShardIterator {
        stream: "arn:aws:x/stream/2026-01-01T00:00:00.000".into(),
        shard: "s".into(),
        from: IteratorPosition::After(7),
        looked: 8,
        issued: 9,
        reader: 3,
    };
    let text = token.text();
    assert_eq!(ShardIterator::parse(&text), Some(token));
    assert_eq!(ShardIterator::parse(&text.replace("2026", "2027")), None);
    assert_eq!(ShardIterator::parse("x"), None);
}

#[test]
fn a_third_reader_within_a_second_is_refused() {
    let mut readers = shard::RecentShardReads::default();
    assert!(readers.call(1, 0, 2, 5).is_ok() && readers.call(2, 10, 2, 5).is_ok());
    assert!(readers.call(3, 20, 2, 5).is_err());
    assert!(
        readers.call(3, 1000, 2, 5).is_ok(),
        "only readers of the last second count"
    );
    for n in 0..3 {
        assert!(readers.call(2, 1000 + n, 2, 5).is_ok());
    }
    assert!(
        readers.call(2, 1005, 2, 5).is_err(),
        "a shard allows only five calls within a second"
    );
}
