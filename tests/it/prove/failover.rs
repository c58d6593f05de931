//! The source is lost while its writers are at full speed, the copy is promoted, the lost store returns as the copy, and
//! so on, for each pair of stores.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;

use super::sides::Side;
use crate::promote::cluster_items;
use crate::support::boto::simulated;
use crate::support::etcd::{Proxy, Weather};
use crate::support::program::{Finished, Site};
use crate::support::scale::{figure, pick};
use crate::support::teleport::{Item, hex, items, now_us};
use crate::support::{etcd, pg};

const PATIENCE: Duration = Duration::from_secs(900);

/// A store that can be lost.
struct Store {
    side: Side,
    /// The folder of an SQLite store. All others are behind a proxy.
    folder: Option<PathBuf>,
    way: Option<Arc<Proxy>>,
}

impl Store {
    /// Creates a store of this backend: with `items`, or empty.
    fn new(backend: &str, hint: &str, folder: PathBuf, items: Option<&[Item]>) -> Self {
        let server = if items.is_some() { pg::primary() } else { pg::secondary() };
        let side = match backend {
            "sqlite" => return Self { side: Side::sqlite(&folder, items), folder: Some(folder), way: None },
            "postgresql" => {
                let side = Side::pg(server, hint, items);
                return Self { side, folder: None, way: Some(Arc::new(Proxy::to(server.port))) };
            }
            "etcd" => match items {
                Some(items) => Side::etcd_with(etcd::source(), hint, items),
                None => Side::etcd(etcd::sink(), hint),
            },
            _ => Side::dynamo(simulated(&json!({})), hint, items),
        };
        let way = Some(side.way());
        Self { side, folder: None, way }
    }

    fn yaml(&self) -> String {
        match (&self.side, &self.way) {
            (Side::Pg(db), Some(way)) => db.yaml_by(way.port),
            _ => self.side.yaml(),
        }
    }

    /// Loses the store, or brings it back. A test's own client still reaches a store behind a proxy.
    fn lose(&self, lost: bool) {
        if let Some(way) = &self.way {
            way.set(if lost { Weather::Cut } else { Weather::Fair });
        }
        if let Some(folder) = &self.folder {
            let away = folder.with_extension("lost");
            let (from, to) = if lost { (folder, &away) } else { (&away, folder) };
            std::fs::rename(from, to).unwrap();
        }
    }
}

/// What a writer did to one key: the time before and after each call, and whether the key is there since.
type Calls = BTreeMap<String, Vec<(i128, i128, bool)>>;

/// Writes until told to stop. Each key is written once, and later deleted.
fn write(side: Side, round: usize, stop: Arc<AtomicBool>) -> std::thread::JoinHandle<Calls> {
    std::thread::spawn(move || {
        let mut calls = Calls::new();
        let mut call = |key: String, there: bool| {
            let before = now_us();
            if there {
                side.set(&key, "planted-once")
            } else {
                side.unset(&key)
            }
            calls.entry(key).or_default().push((before, now_us(), there));
        };
        for n in 0.. {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            call(format!("/once/{round}/{n}"), true);
            if n >= 20 && n % 2 == 0 {
                call(format!("/once/{round}/{}", n - 20), false);
            }
        }
        calls
    })
}

fn done(finished: &Finished) -> serde_json::Value {
    assert_eq!(finished.code, Some(0), "{}{}", finished.stdout, finished.stderr);
    serde_json::from_str(finished.stdout.lines().last().unwrap()).unwrap()
}

/// Fails if the promoted store lacks a change that the source had acknowledged before `complete`.
fn assert_complete(store: &Store, calls: &Calls, complete: i128, round: usize) -> usize {
    let held = store.side.keys();
    let mut checked = 0;
    for (key, calls) in calls {
        // A call that ended later may have arrived, too.
        if calls.iter().all(|(_, ended, _)| *ended < complete) {
            let there = calls.last().unwrap().2;
            assert_eq!(held.contains(&hex(key.as_bytes())), there, "round {round}: {key}, complete up to {complete}");
            checked += 1;
        }
    }
    checked
}

/// Promotes the copy of a source that answers, which includes a comparison of both. Returns the seconds.
fn promote_as_planned(site: &Site) -> f64 {
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let begun = Instant::now();
    let receipt = done(&site.run("promote", &["--json"]));
    assert_eq!((&receipt["promoted"], &receipt["source"]), (&json!(true), &json!("answers")));
    begun.elapsed().as_secs_f64()
}

/// Goes there and back `rounds` times between two stores that hold a cluster with `count` items.
fn failover(from: &str, to: &str, count: usize, rounds: usize) {
    let name = format!("failover-{from}-{to}-{count}");
    let folder = tempfile::tempdir().unwrap();
    let is_other = |item: &Item| item.expires.is_none() && !item.key.starts_with("/authorities/");
    let all: Vec<Item> = items(count * 3 / 2).into_iter().filter(is_other).take(count).chain(cluster_items()).collect();
    let hint = name.replace('-', "_");
    let stores = [
        Store::new(from, &format!("{hint}_a"), folder.path().join("a"), Some(&all)),
        Store::new(to, &format!("{hint}_b"), folder.path().join("b"), None),
    ];
    drop(all);
    let there = format!("name: {name}\nsrc: {}\ndst: {}\nsnapshot: diff\n", stores[0].yaml(), stores[1].yaml());
    let there = Site::new(&name, &there);
    let back = Site::new(&format!("{name}-back"), "");
    let (mut seconds, mut risks, mut checked) = (Vec::new(), Vec::new(), 0);
    for round in 0..rounds {
        let (live, copy, site) =
            if round % 2 == 0 { (&stores[0], &stores[1], &there) } else { (&stores[1], &stores[0], &back) };
        let running = site.start("run", &[]);
        site.until_caught_up(PATIENCE);
        let stop = Arc::new(AtomicBool::new(false));
        let writer = write(live.side.clone(), round, Arc::clone(&stop));
        std::thread::sleep(Duration::from_secs(3));
        let stopped = |stop: &AtomicBool| stop.store(true, Ordering::Relaxed);
        let calls = if live.folder.is_some() {
            stopped(&stop);
            let calls = writer.join().unwrap();
            live.lose(true);
            calls
        } else {
            live.lose(true);
            std::thread::sleep(Duration::from_millis(200));
            stopped(&stop);
            writer.join().unwrap()
        };
        let begun = Instant::now();
        let receipt = done(&site.run("promote", &["--source-lost", "--json"]));
        seconds.push(begun.elapsed().as_secs_f64());
        assert_eq!((&receipt["promoted"], &receipt["source"]), (&json!(true), &json!("lost")));
        let complete: jiff::Timestamp = receipt["last_change"].as_str().unwrap().parse().unwrap();
        risks.push(receipt["data_at_risk_seconds"].as_f64().unwrap());
        checked += assert_complete(copy, &calls, i128::from(complete.as_microsecond()), round);
        assert_eq!(running.ended(PATIENCE).code(), Some(1), "{}", site.log());
        live.lose(false);
        if round == 0 {
            copy.side.turns_source();
            let way = there.run("reverse", &[]);
            assert_eq!(way.code, Some(0), "{}", way.stderr);
            back.configure(&way.stdout.replace("state_dir", "# state_dir").replace("listen", "# listen"));
        }
    }
    let planned = promote_as_planned(&there);
    seconds.sort_by(f64::total_cmp);
    risks.sort_by(f64::total_cmp);
    let text = format!(
        "{from} and {to}, {count} items: {rounds} promotions, median {:.1} s, worst {:.1} s; at most {:.1} s at risk; \
         {checked} keys checked; {planned:.1} s if the source answers",
        seconds[rounds / 2],
        seconds[rounds - 1],
        risks[rounds - 1]
    );
    assert!(checked > 0, "no write was acknowledged before the time in the receipt: {text}");
    figure("7.1", "failover", text);
    assert!(seconds[rounds - 1] < 30.0);
    // The comparison reads every item of both stores, so its time grows with the cluster.
    assert!(planned < 30.0 || count > 100_000);
}

macro_rules! pairs {
    ($items:literal, $rounds:literal; $($name:ident: $from:literal, $to:literal;)*) => {
        $(#[test] fn $name() { failover($from, $to, pick(200, $items), pick(2, $rounds)); })*
    };
}

pairs! {
    10_000, 20;
    sqlite_and_sqlite_at_full_size: "sqlite", "sqlite";
    sqlite_and_postgresql_at_full_size: "sqlite", "postgresql";
    sqlite_and_etcd_at_full_size: "sqlite", "etcd";
    sqlite_and_dynamodb_at_full_size: "sqlite", "dynamodb";
    postgresql_and_postgresql_at_full_size: "postgresql", "postgresql";
    postgresql_and_etcd_at_full_size: "postgresql", "etcd";
    postgresql_and_dynamodb_at_full_size: "postgresql", "dynamodb";
    etcd_and_etcd_at_full_size: "etcd", "etcd";
    etcd_and_dynamodb_at_full_size: "etcd", "dynamodb";
    dynamodb_and_dynamodb_at_full_size: "dynamodb", "dynamodb";
}

// The items begin in SQLite, because the other stores' own clients need too long to write a million.
pairs! {
    1_000_000, 2;
    a_million_items_in_postgresql_at_full_size: "sqlite", "postgresql";
    a_million_items_in_etcd_at_full_size: "sqlite", "etcd";
    a_million_items_in_dynamodb_at_full_size: "sqlite", "dynamodb";
}
