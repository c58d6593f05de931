//! A stream with long quiet stretches, which a reader cannot tell from its end.

use driftless_testkit::program::TestSite;
use driftless_testkit::simulated_dynamodb::SimulatedDynamo;
use driftless_testkit::teleport::SqliteDb;
use driftless_testkit::until::PATIENCE;
use serde_json::json;

const HOUR: u64 = 3600;

struct QuietTableFixture {
    source: SimulatedDynamo,
    sink: SqliteDb,
    site: TestSite,
}

impl QuietTableFixture {
    /// Ann was an admin, and was revoked after a `pause`. That is `ago` seconds ago.
    fn new(page_seconds: u64, pause: u64, ago: u64) -> Self {
        let source = SimulatedDynamo::start(
            &json!({"page_seconds": page_seconds, "get_records_per_second": 0}),
            1,
        );
        for (value, seconds) in [("admin", pause), ("revoked", ago)] {
            source.put("/users/ann", value.as_bytes(), None);
            source.service.advance(seconds);
        }
        let site = TestSite::new(&format!("dynamodb-quiet-{page_seconds}-{pause}"), "");
        let sink = SqliteDb::at(site.folder().join("dst"));
        let src = source.yaml(", stream_settle: 100ms, reader_budget: 300");
        site.configure(&format!("src: {src}\ndst: {}\n", sink.yaml()));
        Self { source, sink, site }
    }

    fn value(&self, key: &str) -> String {
        self.sink.query(&format!(
            "select cast(value as text) from kv where key = '{key}'"
        ))
    }

    /// Runs driftless until it first says "consistent".
    fn assert_consistent_with(&self, ann: &str) {
        let running = self.site.start("run", &[]);
        let is_consistent = || {
            self.site
                .ask_control_socket()
                .is_some_and(|status| status["consistent"] == true)
        };
        self.site
            .wait("the replica is consistent", PATIENCE, is_consistent);
        assert_eq!(self.value("/users/ann"), ann);
        running.stop(PATIENCE);
    }

    fn play(self, pause: u64) {
        self.assert_consistent_with("revoked");
        // The next reader has no record to begin after, so it meets the old ones.
        self.sink.run(
            "create table written (value); \
             create trigger inserted after insert on kv begin insert into written values (new.value); end; \
             create trigger updated after update on kv begin insert into written values (new.value); end",
        );
        self.assert_consistent_with("revoked");
        self.source.service.advance(pause);
        self.source.put("/users/ann", b"locked", None);
        self.source.service.advance(600);
        self.assert_consistent_with("locked");
        let written = self.sink.query("select cast(value as text) from written");
        assert!(
            written.contains("locked") && !written.contains("admin"),
            "{written}"
        );
    }
}

#[test]
fn records_from_before_the_snapshot_are_not_replayed() {
    QuietTableFixture::new(120, 3 * HOUR, 600).play(0);
}

#[test]
fn a_replica_is_not_consistent_while_a_change_may_wait_behind_empty_pages() {
    QuietTableFixture::new(10, 100, 0).play(HOUR);
}

#[test]
#[ignore = "make test-long"]
fn no_old_value_is_consistent_whatever_the_pages_and_pauses() {
    for (page_seconds, pause) in [
        (10, 3 * HOUR),
        (10, 23 * HOUR),
        (120, 23 * HOUR),
        (720, 60),
        (720, 23 * HOUR),
    ] {
        QuietTableFixture::new(page_seconds, pause, 600).play(pause);
    }
}

#[test]
fn a_comparison_confirms_the_replica_and_the_lag_stays_an_estimate() {
    let story = QuietTableFixture::new(720, 3 * HOUR, 0);
    story.assert_consistent_with("revoked");
    let QuietTableFixture { source, sink, site } = &story;
    site.configure(&format!(
        "src: {}\ndst: {}\n",
        source.yaml(", stream_settle: 100ms, reader_budget: 8"),
        sink.yaml()
    ));
    source.service.advance(1200);
    site.timing("first_verify=100ms");
    let _running = site.start("run", &[]);
    assert_eq!(
        site.until_caught_up(PATIENCE)["feed"]["evidence"],
        "unconfirmed"
    );
    let text = site.run("status", &[]).stdout;
    assert!(
        text.contains("~0.0 s") && text.contains("quiet stretch") && !text.contains("up to date"),
        "{text}"
    );
}

#[test]
fn neither_the_probe_nor_the_log_vouches_for_a_replica_that_may_lack_a_change() {
    // A record from the snapshot's own second would show the reader that another one must follow.
    let story = QuietTableFixture::new(10, 100, 10);
    story.assert_consistent_with("revoked");
    let QuietTableFixture { source, sink, site } = &story;
    let listen = driftless_testkit::port::address();
    let src = source.yaml(", stream_settle: 100ms, reader_budget: 8");
    site.configure(&format!(
        "listen: {listen}\nsrc: {src}\ndst: {}\n",
        sink.yaml()
    ));
    // After four hours the shard would be closed, and its end known.
    source.service.advance(3 * HOUR);
    source.put("/users/ann", b"locked", None);
    let claims = || site.log().matches("is consistent").count();
    let before = claims();
    let _running = site.start("run", &[]);
    site.until("the stream seems to have ended", PATIENCE, |status| {
        status["state"] == "following"
    });
    assert!(
        driftless_testkit::program::get(listen, "/readyz")
            .unwrap()
            .starts_with("HTTP/1.1 503")
    );
    assert_eq!(
        (claims(), story.value("/users/ann")),
        (before, "revoked".into())
    );
}

#[test]
#[ignore = "make test-long"]
fn a_stream_that_serves_empty_pages_is_not_silent() {
    let story = QuietTableFixture::new(10, 100, 0);
    story.assert_consistent_with("revoked");
    let QuietTableFixture { source, sink, site } = &story;
    site.configure(&format!(
        "src: {}\ndst: {}\n",
        source.yaml(", stream_settle: 100ms, reader_budget: 1"),
        sink.yaml()
    ));
    source.service.advance(HOUR);
    site.timing("silence=8s");
    let _running = site.start("run", &[]);
    site.until("the stream seems to have ended", PATIENCE, |status| {
        assert_ne!(status["state"], "source_silent");
        status["state"] == "following"
    });
}
