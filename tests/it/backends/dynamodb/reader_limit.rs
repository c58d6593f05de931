//! A table whose stream two auth servers read. `tests/teleport/two_servers.py` has real ones.

use driftless_testkit::etcd::{FaultProxy, NetworkFault};
use driftless_testkit::postgres;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::simulated_dynamodb::{OtherReader, SimulatedDynamo};
use driftless_testkit::teleport::{PgDb, SqliteDb, now_us};
use driftless_testkit::until::PATIENCE;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::support::output::{assert_says, follow_advice};

struct ReaderLimitFixture {
    source: SimulatedDynamo,
    sink: SqliteDb,
    site: TestSite,
}

impl ReaderLimitFixture {
    /// The clock stands still, so the first two readers keep their places until the test moves it.
    fn new(name: &str, readers: u32, more: &str) -> Self {
        let limits = json!({"readers_per_shard": readers, "get_records_per_second": 0, "describe_stream_per_second": 0});
        let source = SimulatedDynamo::start(&limits, 0);
        let site = TestSite::new(&format!("dynamodb-crowded-{name}"), "");
        let sink = SqliteDb::at(site.folder().join("dst"));
        let src = source.yaml(&format!(", stream_settle: 100ms, reader_budget: 20{more}"));
        site.configure(&format!("src: {src}\ndst: {}\n", sink.yaml()));
        site.timing("tables=1s");
        source.put("/roles/0", b"{}", None);
        Self { source, sink, site }
    }

    fn start_server(&self, name: &str) -> OtherReader<'_> {
        self.source.put(
            &format!("/authservers/{name}"),
            b"{}",
            Some((now_us() / 1_000_000 + 3_000) as u64),
        );
        OtherReader::of(&self.source)
    }

    /// Replaces the only role, and waits until that has arrived by this `way`.
    fn assert_follows(&self, way: &str, role: u32) -> Value {
        let status = self.site.until(way, PATIENCE, |status| {
            status["feed"]["way"] == way && status["state"] == "following"
        });
        self.source.delete(&format!("/roles/{}", role - 1));
        self.source.put(&format!("/roles/{role}"), b"{}", None);
        let roles = || {
            self.sink
                .query("select key from kv where key like '/roles/%'")
        };
        self.site.wait("the role is replaced", PATIENCE, || {
            roles() == format!("/roles/{role}")
        });
        status
    }

    /// Starts a server, driftless, and a second server.
    fn grow(&self) -> RunningProgram {
        let mut first = self.start_server("a");
        assert!(first.is_served());

        let mut second = None;
        let run = self.site.command("run", &[]);
        let running = self.site.provoke_failpoint(run, "stream-paused", 1, || {
            self.assert_follows("stream", 1);
            second = Some(self.start_server("b"));
        });

        self.source.service.advance(1);
        assert!(first.is_served() && second.unwrap().is_served());
        running.thaw();
        running
    }
}

#[test]
fn driftless_reads_no_page_while_it_gives_way_to_a_second_server() {
    let cluster = ReaderLimitFixture::new("paused", 3, "");
    let ReaderLimitFixture { source, site, .. } = &cluster;
    site.timing("give_way=1h,guard=500ms");
    cluster.start_server("a");
    let _running = site.start("run", &[]);
    cluster.assert_follows("stream", 1);

    cluster.start_server("b");
    site.until("driftless gives way", PATIENCE, |status| {
        status["feed"]["way"] == "paused"
    });

    // The task that reads the pages also looks for servers, but less often.
    let calls = |name: &str| source.world()["calls"][name].clone();
    let until_next_look = || {
        let before = calls("Query");
        site.wait("driftless looks for servers", PATIENCE, || {
            calls("Query") != before
        });
    };

    // A request may have been under way when the pause began.
    until_next_look();
    let pages = calls("GetRecords");
    assert!(pages.is_object());

    (0..3).for_each(|_| until_next_look());
    assert_eq!(calls("GetRecords"), pages);
}

#[test]
fn driftless_leaves_the_stream_to_two_servers_and_comes_back_to_one() {
    let cluster = ReaderLimitFixture::new("refused", 2, "");
    let _running = cluster.grow();
    assert_eq!(cluster.assert_follows("compare", 2)["gaps"], 1);
    let status = cluster.site.run("status", &[]).stdout;
    let check = cluster.site.run("check", &[]).stdout;
    assert!(
        status.contains("in passes (RPO about") && status.contains("about $1"),
        "{status}"
    );
    assert!(check.contains("2 auth servers read"), "{check}");
    assert_eq!(cluster.site.done("verify", &[])["equal"], true);
    cluster.source.service.advance(1);
    cluster.source.delete("/authservers/b");
    assert_eq!(cluster.assert_follows("stream", 3)["gaps"], 2);
}

#[test]
fn driftless_stays_on_a_stream_that_takes_three_readers() {
    let cluster = ReaderLimitFixture::new("served", 3, "");
    let _running = cluster.grow();
    assert_eq!(cluster.assert_follows("stream", 2)["gaps"], 0);
}

#[test]
fn passes_begin_without_a_gap_and_outlast_an_outage_and_a_restart() {
    let cluster = ReaderLimitFixture::new("last", 2, "");
    assert!(cluster.start_server("a").is_served() && cluster.start_server("b").is_served());
    let running = cluster.site.start("run", &[]);
    cluster.assert_follows("compare", 1);
    cluster
        .source
        .service
        .simulate("options", &json!({"faults": {"internal_error": 1000}}));
    cluster.site.wait("a pass fails", PATIENCE, || {
        cluster.site.log().contains("into the journal failed")
    });
    cluster
        .source
        .service
        .simulate("options", &json!({"faults": {"internal_error": 0}}));
    cluster.assert_follows("compare", 2);
    assert_eq!(cluster.site.status()["gaps"], 0);
    running.kill();
    cluster.source.delete("/roles/2");
    let _running = cluster.site.start("run", &[]);
    cluster.assert_follows("compare", 4);
}

#[test]
fn changes_compare_never_touches_the_stream() {
    let cluster = ReaderLimitFixture::new("compare", 2, ", changes: compare");
    let _running = cluster.site.start("run", &[]);
    cluster.assert_follows("compare", 1);
    let calls = &cluster.source.world()["calls"];
    assert!(
        calls["Query"].is_object()
            && calls["GetRecords"].is_null()
            && calls["DescribeStream"].is_null(),
        "{calls}"
    );
}

#[test]
fn a_replica_catches_up_with_passes_that_outlast_a_tick() {
    let ReaderLimitFixture { source, sink, site } =
        &ReaderLimitFixture::new("slow", 2, ", changes: compare");
    site.timing("tick=20ms");
    let _running = site.start("run", &[]);

    for value in ["1", "2", "3"] {
        source.put("/users/ann", value.as_bytes(), None);
        site.until_caught_up(PATIENCE);

        let found = sink.query("select cast(value as text) from kv where key = '/users/ann'");
        assert_eq!(found, value);
    }
}

#[test]
fn a_source_that_is_lost_during_the_resync_leaves_a_state_to_promote() {
    ["good", "evil"].into_iter().for_each(promote_during_resync);
}

/// The machine dies before it has recorded that the last passes were complete.
fn promote_during_resync(wanted: &str) {
    let cluster = ReaderLimitFixture::new(wanted, 2, ", changes: compare");
    let ReaderLimitFixture { source, sink, site } = &cluster;
    site.timing("backup=1m");
    crate::support::cluster::cluster_items()
        .iter()
        .for_each(|item| source.put(&item.key, item.value.as_ref().unwrap(), None));
    let running = site.start("run", &[]);
    site.wait("the journal has a snapshot", PATIENCE, || {
        site.log().contains("the journal has a new snapshot")
    });

    let ann = || sink.query("select cast(value as text) from kv where key = '/users/ann'");
    let write = |value: &str| {
        source.put("/users/ann", value.as_bytes(), None);
        site.wait("a pass brings the change", PATIENCE, || ann() == value);
    };
    let progress = site.folder().join("state/dynamodb-to-sqlite/progress.json");
    let next_progress = || {
        let begun = Timestamp::now().as_microsecond();
        let mut recorded = Vec::new();
        site.wait("the progress is recorded", PATIENCE, || {
            recorded = std::fs::read(&progress).unwrap_or_default();
            let known: Value = serde_json::from_slice(&recorded).unwrap_or_default();
            known["complete"].as_i64() > Some(begun)
                && known["observed"][0][1]["complete"].as_i64() > Some(begun)
        });
        recorded
    };
    let recorded = next_progress();

    write("good");
    let good = Timestamp::now();
    write("evil");
    // On a slow disk, the replica has a change before the journal does.
    next_progress();
    running.kill();
    std::fs::write(&progress, recorded).unwrap();

    let running = site.start("run", &[]);
    site.wait("the pause is recorded", PATIENCE, || {
        std::fs::read_to_string(&progress).is_ok_and(|known| known.contains("until"))
    });
    site.until_caught_up(PATIENCE);
    running.stop(PATIENCE);

    // The replica may learn that it is complete a moment before the journal does.
    let mut known: Value = serde_json::from_slice(&std::fs::read(&progress).unwrap()).unwrap();
    known["complete"] = Timestamp::now().as_microsecond().into();
    std::fs::write(&progress, known.to_string()).unwrap();
    site.start_until("resync-page", 1).kill();

    let refused = site.run("promote", &["--source-lost"]);
    assert_says(&refused, 2, &["a resync is not finished"]);
    assert_says(&follow_advice(site, &refused, &["--dry-run"]), 0, &[]);
    if wanted == "good" {
        site.done("promote", &["--at", &good.to_string()]);
    } else {
        site.done("promote", &["--source-lost", "--accept-risk"]);
    }
    assert_eq!(ann(), wanted);
}

/// The second replica takes its initial snapshot between two passes, when the journal can already restore.
#[test]
#[ignore = "make test-long"]
fn a_rewind_keeps_what_the_replica_held_during_its_initial_snapshot() {
    let ReaderLimitFixture { source, sink, site } = &ReaderLimitFixture::new("between", 2, "");
    for item in crate::support::cluster::cluster_items() {
        source.put(&item.key, item.value.as_ref().unwrap(), None);
    }
    let late = PgDb::create(postgres::primary(), "late", &[]);
    let way = FaultProxy::to(late.server.port);
    way.set(NetworkFault::Cut);
    let src = source.yaml(", changes: compare");
    site.configure(&format!(
        "pipelines:\n- {{name: early, reader: early, src: {src}, dst: {}}}\n- {{name: late, reader: early, src: {src}, dst: {}}}\n",
        sink.yaml(),
        late.yaml_by(way.port)
    ));
    site.timing("rescan=4s");
    let running = site.start("run", &[]);
    site.wait("the journal has a snapshot", PATIENCE, || {
        site.log().contains("the journal has a new snapshot")
    });

    let ann = || late.run("select encode(value, 'escape') from kv where key = '/users/ann'");
    source.put("/users/ann", b"good", None);
    way.set(NetworkFault::Fair);
    site.wait("the user arrives", PATIENCE, || ann() == "good");
    let good = Timestamp::now().to_string();
    source.put("/users/ann", b"evil", None);
    site.wait("the damage arrives", PATIENCE, || ann() == "evil");
    running.stop(PATIENCE);

    site.done("promote", &["-p", "late", "--at", &good]);
    assert_eq!(ann(), "good");
}

#[test]
fn an_initial_snapshot_is_never_ahead_of_the_passes() {
    let ReaderLimitFixture { source, sink, site } =
        &ReaderLimitFixture::new("ahead", 2, ", changes: compare");
    source.put("/roles/1", b"old", None);
    // No pass follows the first.
    site.timing("rescan=1h");
    let running = site.start_until("snapshot-begins", 1);
    source.put("/roles/1", b"new", None);
    source.put("/roles/2", b"new", None);
    running.thaw();
    site.wait("the snapshot ends", PATIENCE, || {
        site.log().contains("the initial snapshot is complete")
    });
    assert_eq!(sink.query("select key from kv"), "/roles/0");
    assert_eq!(site.status()["consistent"], false);
}
