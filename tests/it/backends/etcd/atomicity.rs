//! Transactions of a hundred puts are never visible in part, and readers of the destination only see states that the
//! source had. `etcdctl` reads every revision that the destination had, also during kills.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use driftless_testkit::etcd::{self, EtcdRelease, EtcdServer};
use driftless_testkit::etcd_backend::{EtcdDb, assert_near};
use driftless_testkit::port;
use driftless_testkit::program::{TestSite, get};
use driftless_testkit::test_size::{figure, pick};
use driftless_testkit::until::PATIENCE;
use etcd_client::{Client, Txn, TxnOp};

use crate::support::destination_observer::revisions;
use crate::support::stop_on_drop::StopOnDrop;

/// The number of key sets. Each transaction writes the next set. A commit has no room for more than one transaction.
const SETS: u64 = 7;
/// The number of puts in a transaction.
const PUTS: usize = 100;

#[test]
#[ignore = "make test-long"]
fn a_transaction_of_a_hundred_puts_is_never_seen_in_part() {
    watched("old", EtcdRelease::Old);
}

#[test]
#[ignore = "make test-long"]
fn a_transaction_of_a_hundred_puts_is_never_seen_in_part_in_the_newer_etcd() {
    watched("new", EtcdRelease::New);
}

/// Whether transaction `n` deletes its keys, as every ninth does.
fn removes(n: u64) -> bool {
    n % 9 == 4
}

/// The version of each set after transaction `n`, or `None` for an empty set. The first transaction is number 1.
fn state(n: u64) -> Vec<Option<u64>> {
    let last = |set: u64| {
        (n.saturating_sub(SETS - 1)..=n)
            .find(|n| n % SETS == set)
            .filter(|n| *n > 0 && !removes(*n))
    };
    (0..SETS).map(last).collect()
}

fn watched(name: &str, release: EtcdRelease) {
    // On a shared server, another test could compact the revisions before they are read.
    let [from, to] =
        ["src", "dst"].map(|side| etcd::own(&format!("whole-{name}-{side}"), release, &[]));
    let source = EtcdDb::empty(from, "whole");
    source.put("/other", b"0");
    let sink = EtcdDb::empty(to, "whole");
    let listen = port::address();
    let site = TestSite::new(
        &format!("etcd-whole-{name}"),
        &format!(
            "name: whole-{name}\nsrc: {}\ndst: {}\nlisten: {listen}\n",
            source.yaml(),
            sink.yaml()
        ),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    program.kill();
    let told = AtomicBool::new(false);
    let written = AtomicU64::new(0);
    let kills = pick(2, 12);
    let program = std::thread::scope(|scope| {
        scope.spawn(|| on_runtime(write(&source, &told, &written)));
        let _over = StopOnDrop(&told);
        for failpoint in ["commit-built", "commit-landed"]
            .into_iter()
            .cycle()
            .take(kills)
        {
            site.start_until(failpoint, pick(10, 120)).kill();
        }
        site.start("run", &[])
    });
    site.wait("the program answers", PATIENCE, || {
        get(listen, "/livez").is_some()
    });
    site.until_caught_up(PATIENCE);
    assert_near(&source.dump(), &sink.dump(), false);
    let page = get(listen, "/metrics").unwrap();
    let split = page
        .lines()
        .find(|line| line.starts_with("driftless_split_transactions_total"))
        .map(str::to_owned);
    assert!(
        split.as_ref().is_none_or(|line| line.ends_with(" 0")),
        "{split:?}"
    );
    assert_eq!(site.log().matches("a gap").count(), 0, "{}", site.log());
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
    let written = written.into_inner();
    let states = assert_whole(revisions(&sink, "/whole/", 0), written);
    [from, to].into_iter().for_each(EtcdServer::kill);
    figure(
        "etcd-atomicity",
        format!(
            "into etcd ({name}): {written} transactions of {PUTS}; all {states} states of the replica were states of \
             the source, none in part; {kills} kills"
        ),
    );
}

fn on_runtime<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(work)
}

/// Writes one transaction after the other, with single puts between them, so that commits can begin and end anywhere.
async fn write(db: &EtcdDb, told: &AtomicBool, written: &AtomicU64) {
    let mut client = Client::connect([db.server.url()], None).await.unwrap();
    let mut n = 0;
    while !told.load(Ordering::Relaxed) {
        n += 1;
        let value = STANDARD.encode(format!("{n:09}"));
        let one = |key: usize| {
            let key = db.stored(&format!("/whole/{}/{key:03}", n % SETS));
            if removes(n) {
                TxnOp::delete(key, None)
            } else {
                TxnOp::put(key, value.clone(), None)
            }
        };
        client
            .txn(Txn::new().and_then((0..PUTS).map(one).collect::<Vec<_>>()))
            .await
            .unwrap();
        written.store(n, Ordering::Relaxed);
        for _ in 0..n % 4 {
            client
                .put(db.stored("/other"), value.clone(), None)
                .await
                .unwrap();
        }
        tokio::time::sleep(Duration::from_millis(pick(30, 20))).await;
    }
}

/// Fails unless each revision left a state of the source, never an older one, and at last the state after transaction
/// `written`. Returns the number of revisions.
fn assert_whole(revisions: Vec<Vec<(String, Option<String>)>>, written: u64) -> usize {
    let mut rows = BTreeMap::new();
    let mut last = 0;
    let count = revisions.len();
    for writes in revisions {
        rows.extend(writes);
        let found = sets(&rows);
        let newest = found.iter().flatten().max().copied().unwrap_or(0);
        // The newest transaction may have been a delete.
        let known = (newest..=newest + 1).find(|n| state(*n) == found);
        let known = known.unwrap_or_else(|| panic!("the source never had {found:?}"));
        assert!(
            known >= last,
            "the replica went back from {last} to {known}"
        );
        last = known;
    }
    assert!(
        count > 1 && state(last) == state(written),
        "{count} revisions lead to transaction {last} of {written}"
    );
    count
}

/// The version of each set. All keys of a set must have the same one.
fn sets(rows: &BTreeMap<String, Option<String>>) -> Vec<Option<u64>> {
    let mut found: Vec<Vec<u64>> = vec![Vec::new(); SETS as usize];
    for (key, value) in rows {
        let set = usize::from(key.as_bytes()["/whole/".len()] - b'0');
        found[set].extend(value.as_ref().map(|value| value.parse::<u64>().unwrap()));
    }
    let whole = |versions: Vec<u64>| {
        let first = versions.first().copied();
        let same = versions.iter().all(|version| Some(*version) == first);
        assert!(
            same && [0, PUTS].contains(&versions.len()),
            "a reader saw a part of a transaction: {versions:?}"
        );
        first
    };
    found.into_iter().map(whole).collect()
}
