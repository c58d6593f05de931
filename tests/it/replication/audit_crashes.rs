//! Copies audit events by all routes, and kills the program during the first copy and while events arrive. At the
//! end, Teleport's searches must find each event once on both sides, as boto3 and `psql` run them.

use std::time::{Duration, Instant};

use driftless_testkit::audit::AuditBackend::{self, Dynamodb, Files, Postgresql};
use driftless_testkit::audit::{TestAuditLog, events};
use driftless_testkit::program::TestSite;
use driftless_testkit::test_size::{figure, pick};

const PATIENCE: Duration = Duration::from_secs(300);

#[test]
#[ignore = "make test-long"]
fn events_from_dynamodb_to_dynamodb_survive_kills() {
    route(Dynamodb, Dynamodb);
}

#[test]
#[ignore = "make test-long"]
fn events_from_dynamodb_to_postgresql_survive_kills() {
    route(Dynamodb, Postgresql);
}

#[test]
#[ignore = "make test-long"]
fn events_from_postgresql_to_dynamodb_survive_kills() {
    route(Postgresql, Dynamodb);
}

#[test]
#[ignore = "make test-long"]
fn events_from_postgresql_to_postgresql_survive_kills() {
    route(Postgresql, Postgresql);
}

#[test]
#[ignore = "make test-long"]
fn events_from_and_to_files_survive_kills() {
    for other in [Dynamodb, Postgresql] {
        route(Files, other);
        route(other, Files);
    }
}

fn route(from: AuditBackend, to: AuditBackend) {
    let count = pick(100, 20_000);
    let kills = pick(1, 10);
    let source = TestAuditLog::create(from);
    let sink = TestAuditLog::absent(to);
    let all = events(0..count);
    let (first, later) = all.split_at(all.len() / 2);
    source.emit(first);
    let site = TestSite::new("audit", &source.pipeline(&sink));
    let begun = Instant::now();
    let mut in_copy = 0;
    for (round, part) in later.chunks(later.len() / kills).enumerate() {
        std::thread::scope(|scope| {
            scope.spawn(|| source.emit(part));
            // In the first rounds, kill the program at its first write. Later, let it finish the first copy.
            let running = if round < kills / 2 {
                site.start_until("commit-landed", 1)
            } else {
                site.start("run", &[])
            };
            if round >= kills / 2 {
                site.wait("the program writes", PATIENCE, || {
                    let status = site.run("status", &["--json"]).stdout;
                    let seen = &serde_json::from_str::<serde_json::Value>(&status)
                        .unwrap_or_default()["pipelines"][0];
                    seen["changes"].as_u64() > Some(0) && seen["state"] != "snapshot"
                });
            }
            running.kill();
            in_copy += usize::from(!site.log().contains("the replica is consistent"));
        });
    }
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let seconds = begun.elapsed().as_secs_f64();
    let memory = running.peak_memory() >> 20;
    let verified = site.done("verify", &[]);
    assert_eq!(verified["equal"], true);
    assert!(running.stop(PATIENCE).success());
    site.run("forget --slot-only", &[]);

    source.assert_holds(&all);
    sink.assert_holds(&all);
    if to != Files {
        sink.assert_retention((from != Files).then_some(365));
    }
    if from == to {
        assert!(source.dump() == sink.dump(), "the rows differ");
        assert_eq!(sink.schema(), source.schema());
    } else if to != Files {
        assert_eq!(sink.schema(), TestAuditLog::create(to).schema());
    }
    let text = format!(
        "{from:?}→{to:?}: {count} events, {kills} kills ({in_copy} in the initial snapshot), {seconds:.1} s, {memory} \
         MiB; verify {:.1} s; searches, indexes and expiry are equal",
        verified["seconds"].as_f64().unwrap()
    );
    figure(
        "audit-events",
        text.replace("Dynamodb", "dynamodb")
            .replace("Postgresql", "postgresql"),
    );
}
