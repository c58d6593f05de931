//! A cluster, its topic, and a copy that an applier feeds.

use driftless_testkit::kafka::{self, PATIENCE, name, site, streams, until_applied};
use driftless_testkit::postgres;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::{
    PgDb, REVISION, SqliteDb, TeleportItem, assert_same, items, now_us,
};

pub fn item(key: &str, value: &[u8]) -> TeleportItem {
    TeleportItem {
        key: key.into(),
        value: Some(value.to_vec()),
        expires: None,
        revision: REVISION.into(),
    }
}

/// A cluster in PostgreSQL, its topic with three partitions, and a copy in SQLite.
pub struct KafkaFixture {
    pub source: PgDb,
    pub topic: String,
    pub capture: TestSite,
    pub sink: SqliteDb,
    pub applier: TestSite,
    _folder: tempfile::TempDir,
}

impl KafkaFixture {
    pub fn new(hint: &str) -> Self {
        Self::at(kafka::shared(), hint)
    }

    pub fn at(broker: &kafka::KafkaServer, hint: &str) -> Self {
        Self::with(broker, hint, "")
    }

    /// `more` has further keys of the topic, each after a comma.
    pub fn with(broker: &kafka::KafkaServer, hint: &str, more: &str) -> Self {
        let source = PgDb::create(postgres::primary(), hint, &items(60));
        let topic = name(hint);
        let folder = tempfile::tempdir().unwrap();
        let sink = SqliteDb::at(folder.path());
        let side = broker.yaml(&topic, &format!(", partitions: 3{more}"));
        let capture = site(&topic, &source.yaml_by(postgres::primary().port), &side, "");
        let applier = site("apply", &side, &sink.yaml(), "");
        Self {
            source,
            topic,
            capture,
            sink,
            applier,
            _folder: folder,
        }
    }

    /// Starts the capture and the applier, and waits until the copy is equal.
    pub fn start(&self) -> (RunningProgram, RunningProgram) {
        let capture = self.capture.start("run", &[]);
        self.capture
            .until("the topic is complete", PATIENCE, |status| {
                status["consistent"] == true
            });
        let applier = self.applier.start("run", &[]);
        self.until_equal();
        (capture, applier)
    }

    /// Creates the site of another process that applies the topic to the same copy.
    pub fn another_applier(&self) -> TestSite {
        site(
            "apply",
            &kafka::shared().yaml(&self.topic, ", partitions: 3"),
            &self.sink.yaml(),
            "",
        )
    }

    /// Adds twelve items, which is enough for all partitions, and deletes two.
    pub fn change(&self, round: u8) {
        self.source.run(&format!(
            "delete from kv where key in (select key from kv where key > '/b' order by key desc limit 2);
             insert into kv (key, value, revision) select convert_to('/apps/{round}/' || n, 'UTF8'), 'planted-new',
               gen_random_uuid() from generate_series(1, 12) n"
        ));
    }

    pub fn until_equal(&self) {
        self.capture.until_caught_up(PATIENCE);
        until_applied(&self.applier);
        let now = now_us();
        assert_same(&self.source.dump(now), &self.sink.dump(now));
    }
}

pub fn gaps(site: &TestSite) -> u64 {
    streams(site)
        .iter()
        .map(|stream| stream["gaps"].as_u64().unwrap())
        .sum()
}
