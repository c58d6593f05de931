//! A PostgreSQL pipeline whose sink is down. From half of `max_retained` on, the source may forget what the journal has.

use std::time::Instant;

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::sqlite::SqliteLockHolder;
use driftless_testkit::teleport::{PgDb, SqliteDb, assert_same, items, now_us};
use driftless_testkit::test_size::figure;
use driftless_testkit::until::PATIENCE;

const LIMIT: u64 = 64 << 20;

struct WalRetentionFixture {
    source: PgDb,
    sink: SqliteDb,
    site: TestSite,
    written: std::cell::Cell<u32>,
}

impl WalRetentionFixture {
    fn new() -> Self {
        let settings = ["max_wal_size=64MB", "min_wal_size=32MB", "autovacuum=off"];
        let server = postgres::own("retained", &settings);
        let source = PgDb::create(server, "retained", &items(200));
        let site = TestSite::new("retained", "");
        let sink = SqliteDb::at(site.folder().join("dst"));
        site.configure(&format!(
            "name: s\nsrc: {{ type: postgresql, conn_string: {:?} }}\ndst: {{ type: sqlite, path: {:?} }}\n\
             max_retained: 64MiB\njournal: {{ enabled: true }}\n",
            source.url(),
            sink.folder
        ));
        Self {
            source,
            sink,
            site,
            written: 0.into(),
        }
    }

    /// Writes about this many MiB of log, in ten transactions.
    fn write(&self, mib: u32) {
        for _ in 0..10 {
            let from = self.written.get();
            let rows = mib * 80;
            self.source.run(&format!(
                "insert into kv (key, value, revision) select convert_to('/apps/' || n % 9999, 'UTF8'), \
                 convert_to(repeat('x', 1000) || n, 'UTF8'), gen_random_uuid() from generate_series({from} + 1, {from} + {rows}) n \
                 on conflict (key) do update set value = excluded.value, revision = excluded.revision"
            ));
            self.written.set(from + rows);
        }
    }

    /// The bytes of log that the slot retains; `None` without a slot. The server advances a slot once it has decoded
    /// the log record of a checkpoint.
    fn retained(&self) -> Option<u64> {
        self.source.run("checkpoint");
        let sql =
            "select (pg_current_wal_flush_lsn() - restart_lsn)::int8 from pg_replication_slots";
        self.source.run(sql).parse().ok()
    }

    fn until(&self, what: &str, is: impl FnMut() -> bool) {
        self.site.wait(what, PATIENCE, is);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_journal_releases_the_slot_while_the_sink_is_down() {
    let setting = WalRetentionFixture::new();
    let site = &setting.site;
    let source = &setting.source;
    let sink = &setting.sink;
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    let locked = SqliteLockHolder::by_another_process(&sink.file(), "begin immediate");
    setting.write(40);
    setting.until("the source is released", || {
        setting.retained().is_some_and(|bytes| bytes < LIMIT / 4)
    });
    let mut most = 0;
    for _ in 0..5 {
        setting.write(20);
        setting.until("the slot advances", || {
            let retained = setting.retained().expect("the slot exists");
            most = most.max(retained);
            retained < LIMIT / 2
        });
    }
    figure(
        "retained-wal",
        format!(
            "140 MiB of log while the sink is away, at most {} MiB kept",
            most >> 20
        ),
    );
    program.kill();
    let gone = Instant::now();
    drop(locked);
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    figure(
        "released-wal",
        format!(
            "caught up {:.1} s after a kill",
            gone.elapsed().as_secs_f64()
        ),
    );
    assert_eq!(site.status()["gaps"], 0, "{}", site.log());
    let now = now_us();
    assert_same(&source.dump(now), &sink.dump(now));
    assert_eq!(site.done("journal verify", &[])["sound"], true);
    assert!(program.stop(PATIENCE).success());
    assert!(
        !site.log().contains("dropping it"),
        "the slot was dropped: {}",
        site.log()
    );
    assert!(
        site.done("forget --slot-only", &[])["what"]
            .as_str()
            .unwrap()
            .contains("is removed")
    );
}
