//! Two replicators with one destination table: one works while the other stands by. After a takeover, the frozen one
//! must change nothing when it resumes, and neither may its delayed requests.

use std::time::{Duration, Instant};

use driftless_testkit::boto::{DynamoDb, DynamoServer, assert_exact, lines, server, simulated};
use driftless_testkit::etcd::{FaultProxy, NetworkFault};
use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{items, now_us};
use driftless_testkit::test_size::{figure, pick};
use serde_json::{Value, json};

use crate::support::route_side::{ClusterWorkload, RouteSide};

/// A PostgreSQL source needs a minute to notice that the reader of its slot is frozen. Then DynamoDB Local may need
/// seconds for each transaction of the backlog, if other tests use it at the same time.
const PATIENCE: Duration = Duration::from_secs(400);

/// The proxy blocks a copy after this many bytes. By then, some transactions have arrived.
const COPIED: usize = 400 << 10;

/// When the first replicator is frozen.
#[derive(Clone, Copy, Debug, PartialEq)]
enum FreezeMoment {
    Copying,
    Following,
}

/// All items of a table with every attribute, sorted.
fn whole(server: &DynamoServer, table: &str) -> Vec<String> {
    let mut all: Vec<String> = server.items(table).iter().map(Value::to_string).collect();
    all.sort_unstable();
    all
}

/// The epochs of all lanes in our own table.
fn epochs(sink: &DynamoDb) -> Vec<u64> {
    let ours = sink.server.items(&format!("{}_driftless", sink.table));
    let lanes = ours
        .iter()
        .filter(|item| item["Record"]["S"].as_str().unwrap().starts_with("lane/"));
    lanes
        .map(|item| item["Epoch"]["N"].as_str().unwrap().parse().unwrap())
        .collect()
}

/// Fails unless the destination has what the source has.
fn assert_same(source: &RouteSide, sink: &DynamoDb) {
    let now = now_us();
    assert_exact(&lines(&source.dump(now)), &sink.dump(now));
}

/// One takeover with this many lanes. With `ends`, the second replicator has ended before the first one resumes, so no
/// process may write at all.
fn round(
    server: &'static DynamoServer,
    source: &RouteSide,
    moment: FreezeMoment,
    lanes: usize,
    ends: bool,
) -> f64 {
    let sink = DynamoDb::absent_at(server, "two");
    if pick(false, true) {
        // For each item of a table with a stream, DynamoDB Local searches all records that it has ever emitted. This
        // table has no stream.
        server.teleport(&sink.table);
    }
    // The slot is named after the stream.
    let name = sink.table.clone();
    // This proxy can hold back requests of the first replicator.
    let way = FaultProxy::to(server.service.port);
    let yaml = |dst: String| {
        format!(
            "name: {name}\nsrc: {}\ndst: {dst}\nmemory: 40MiB\nlanes: {lanes}\n",
            source.yaml()
        )
    };
    let first = TestSite::new(
        "two-first",
        &yaml(sink.yaml().replace(&server.url(), &way.url())),
    );
    let second = TestSite::new("two-second", &yaml(sink.yaml()));
    if moment == FreezeMoment::Copying {
        way.silent_after(COPIED);
    }
    let owner = first.start("run", &[]);
    if moment == FreezeMoment::Copying {
        first.wait("the replica is blocked", PATIENCE, || way.is_silent());
        assert_eq!(first.status()["state"], "snapshot", "{}", first.log());
        let copied = server.items(&sink.table).len();
        assert!(
            copied > 0 && copied < source.dump(now_us()).len(),
            "{copied} are copied"
        );
    } else {
        first.until_caught_up(PATIENCE);
    }
    let writer = ClusterWorkload::start(source, Duration::from_millis(pick(200, 25)));
    let owned = epochs(&sink);
    assert_eq!(owned.len(), lanes);
    let waiting = second.start("run", &[]);
    // Checks the log, because the state may already have changed when it is queried.
    second.wait("the second replicator is standing by", PATIENCE, || {
        second.log().contains("standing by")
    });
    way.set(NetworkFault::Silent);
    // Long enough for a transaction to be sent and held back.
    let versions = || writer.versions.load(std::sync::atomic::Ordering::Relaxed);
    let written = versions();
    while versions() < written + 12 {
        std::thread::sleep(Duration::from_millis(2));
    }
    owner.freeze_between_transactions();
    let begun = Instant::now();
    second.until("the second replicator has taken over", PATIENCE, |status| {
        status["consistent"] == true
    });
    let took = begun.elapsed().as_secs_f64();
    writer.finish();
    second.until_caught_up(PATIENCE);
    // The takeover may need several attempts if it has to wait for the slot of the frozen process.
    let taken = epochs(&sink);
    assert!(
        taken.len() == lanes && taken.iter().min() > owned.iter().max(),
        "{owned:?} {taken:?}"
    );
    assert_same(source, &sink);
    let waiting = match ends {
        true => {
            assert!(waiting.stop(PATIENCE).success(), "{}", second.log());
            None
        }
        false => Some(waiting),
    };
    let ours = format!("{}_driftless", sink.table);
    // A replicator that works keeps sending heartbeats. In that case, only the data table must stay the same.
    let look = || {
        (
            whole(server, &sink.table),
            if ends {
                whole(server, &ours)
            } else {
                Vec::new()
            },
        )
    };
    let before = look();
    way.set(NetworkFault::Fair);
    owner.thaw();
    let ended = owner.ended(PATIENCE);
    assert_eq!(ended.code(), Some(3), "{}", first.log());
    assert!(
        before == look(),
        "the frozen replicator changed something after it resumed; {}",
        first.log()
    );
    if let Some(waiting) = waiting {
        source.change();
        second.until_caught_up(PATIENCE);
        assert_same(source, &sink);
        assert!(waiting.stop(PATIENCE).success(), "{}", second.log());
    }
    assert_eq!(epochs(&sink), taken);
    took
}

/// Proves takeovers this many `times` for each source and moment. With SQLite, some have one lane and some have three.
fn proved(name: &str, server: &'static DynamoServer, times: usize, sources: &[&str]) {
    let folder = tempfile::tempdir().unwrap();
    let mut rounds = 0;
    let mut longest = 0.0_f64;
    for n in 0..times {
        for kind in sources {
            for moment in [FreezeMoment::Copying, FreezeMoment::Following] {
                let all = items(pick(1_200, 10_000));
                let source = match *kind {
                    "sqlite" => {
                        RouteSide::sqlite(&folder.path().join(format!("src-{rounds}")), Some(&all))
                    }
                    _ => RouteSide::pg(postgres::primary(), "two", Some(&all)),
                };
                let lanes = match (*kind, moment) {
                    ("postgresql", _) => 1,
                    (_, FreezeMoment::Copying) => 3,
                    (_, FreezeMoment::Following) => 1 + 2 * (n % 2),
                };
                longest = longest.max(round(server, &source, moment, lanes, (n + rounds) % 2 == 0));
                rounds += 1;
            }
        }
    }
    figure(
        "dynamodb-fencing",
        format!(
            "{name}: {rounds} takeovers from {} of a process that stood still, while copying and while following, \
             the longest took {longest:.1} s; what it had sent and what it did when it woke up changed nothing",
            sources.join(" and ")
        ),
    );
}

#[test]
#[ignore = "make test-long"]
fn a_replaced_replicator_changes_nothing_in_the_simulator() {
    proved(
        "simulator",
        simulated(&json!({})),
        pick(1, 5),
        pick(&["sqlite"], &["sqlite", "postgresql"]),
    );
}

mod local {
    use super::*;

    #[test]
    #[ignore = "make test-long"]
    fn a_replaced_replicator_changes_nothing_in_dynamodb_local() {
        proved(
            "DynamoDB Local",
            server(),
            pick(1, 2),
            pick(&["postgresql"], &["sqlite", "postgresql"]),
        );
    }
}
