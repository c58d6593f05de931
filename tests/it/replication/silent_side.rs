//! One side does not answer. `status` must report how old the standby may be and whether it is complete, and an
//! operator must be able to stop the program.

use std::time::Instant;

use driftless_testkit::etcd::{FaultProxy, NetworkFault};
use driftless_testkit::postgres;
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, assert_same, items, now_us};
use driftless_testkit::until::PATIENCE;
use serde_json::{Value, json};

use crate::support::postgres::OpenSession;

/// The limit after which a source counts as silent, in seconds, in the tests of that limit.
const SILENCE: f64 = 3.0;

/// A copy that has caught up, with a proxy in front of its source.
struct SilentSourceFixture {
    source: PgDb,
    way: FaultProxy,
    sink: SqliteDb,
    site: TestSite,
    running: RunningProgram,
    _folder: tempfile::TempDir,
}

impl SilentSourceFixture {
    fn begin(hint: &str, timing: &str) -> Self {
        let case = Self::start(hint, timing, NetworkFault::Fair);
        case.site.until_caught_up(PATIENCE);
        case
    }

    fn start(hint: &str, timing: &str, weather: NetworkFault) -> Self {
        let source = PgDb::create(postgres::primary(), hint, &items(50));
        let way = FaultProxy::to(postgres::primary().port);
        way.set(weather);
        let folder = tempfile::tempdir().unwrap();
        let sink = SqliteDb::at(folder.path().join("dst"));
        let name = format!("{hint}-{}", std::process::id());
        let src = source.yaml_by(way.port);
        let site = TestSite::new(
            hint,
            &format!("name: {name}\nsrc: {src}\ndst: {}\n", sink.yaml()),
        );
        site.timing(timing);
        let running = site.start("run", &[]);
        Self {
            source,
            way,
            sink,
            site,
            running,
            _folder: folder,
        }
    }
}

/// For how long a status's reason says that the source has not answered.
fn silent_seconds(reason: &str) -> Option<f64> {
    reason
        .strip_prefix("the source has not answered for ")?
        .split_once(" s")?
        .0
        .parse()
        .ok()
}

#[test]
#[ignore = "make test-long"]
fn status_reports_an_unreachable_source_with_the_copys_state() {
    let SilentSourceFixture {
        source,
        way,
        sink,
        site,
        running,
        _folder,
    } = SilentSourceFixture::begin("silence", &format!("silence={SILENCE}s"));

    way.set(NetworkFault::Cut);
    let begun = Instant::now();
    let away = site.until("the status reports a lag", PATIENCE, |status| {
        status["lag_seconds"].as_f64() > Some(SILENCE)
    });
    // The sink still has a state that the source once had. It is unknown what the sink lacks.
    assert_eq!(
        (&away["consistent"], &away["was_consistent"]),
        (&false.into(), &true.into()),
        "{away}"
    );
    let why = away["reason"].as_str().unwrap();
    assert!(silent_seconds(why) >= Some(SILENCE), "{why}");
    assert!(
        why.contains(" s; everything that was received is in the replica"),
        "{why}"
    );
    let table = site.run("status", &[]).stdout;
    assert!(
        table
            .lines()
            .any(|line| line.contains(" source_silent ") && line.contains(" as of ")),
        "{table}"
    );
    let lag = away["lag_seconds"].as_f64().unwrap();
    assert!(lag <= begun.elapsed().as_secs_f64() + 5.0, "{away}");
    source.run("update kv set value = 'planted-late' where key = '/apps/foo'");

    // The first head after the outage does not show when it became the head.
    way.set(NetworkFault::Fair);
    site.until_caught_up(PATIENCE);
    assert!(
        site.log().contains("the source answers again"),
        "{}",
        site.log()
    );
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    assert!(running.stop(PATIENCE).success());
}

#[test]
#[ignore = "make test-long"]
fn status_reports_a_missing_sqlite_source_like_a_silent_server() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(5));
    let sink = SqliteDb::at(folder.path().join("dst"));
    let site = TestSite::new(
        "unmounted",
        &format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()),
    );
    site.timing(&format!("silence={SILENCE}s"));
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    std::fs::rename(folder.path().join("src"), folder.path().join("away")).unwrap();
    let lag = |status: &Value| status["lag_seconds"].as_f64().unwrap();
    let first = site.until("the status reports a lag", PATIENCE, |status| {
        lag(status) > SILENCE + 2.0
    });
    assert!(
        silent_seconds(first["reason"].as_str().unwrap()) >= Some(SILENCE),
        "{first}"
    );
    let assert_away = |status: &Value| {
        let shown = json!([
            status["state"],
            status["consistent"],
            status["was_consistent"]
        ]);
        assert_eq!(shown, json!(["source_silent", false, true]), "{status}");
        assert!(
            status["reason"]
                .as_str()
                .unwrap()
                .starts_with("the source has not answered for "),
            "{status}"
        );
    };
    assert_away(&first);
    // Each retry opens the journal again. That must not look like news from the source.
    let retried = site.until("the pipeline retries", PATIENCE, |status| {
        assert_away(status);
        lag(status) > lag(&first) + 2.0
    });
    site.until("the pipeline has retried again", PATIENCE, |status| {
        assert_away(status);
        lag(status) > lag(&retried) + 2.0
    });
    assert!(running.stop(PATIENCE).success());
}

/// The status and the log must lead an operator to the session that holds a lock at the destination.
#[test]
#[ignore = "make test-long"]
fn status_names_the_session_that_blocks_the_destination() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(20));
    let sink = PgDb::empty(postgres::secondary(), "held");
    let site = TestSite::new(
        "held",
        &format!(
            "src: {}\ndst: {}\n",
            source.yaml(),
            sink.yaml_by(sink.server.port)
        ),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let holder = OpenSession::start(&sink, "begin; lock table driftless.lane");
    let held = "select pid from pg_locks where relation = 'driftless.lane'::regclass and mode = 'AccessExclusiveLock' and granted";
    site.wait("the table is locked", PATIENCE, || {
        !sink.run(held).is_empty()
    });
    let holder_named = format!("process {} (role postgres", sink.run(held));
    source.put(&TeleportItem {
        key: "/apps/late".into(),
        ..items(1)[0].clone()
    });
    let waits = format!("waiting for the destination to take a commit: {holder_named}");
    let status = site.until("the status names the session", PATIENCE, |status| {
        status["reason"].as_str().unwrap().contains(&waits)
    });
    assert!(
        status["reason"]
            .as_str()
            .unwrap()
            .contains("1 change was received"),
        "{status}"
    );
    site.wait("the log names the session", PATIENCE, || {
        site.log().contains(&format!("still {waits}"))
    });
    let checked = site.run("check", &["-v"]);
    assert!(
        checked.code == Some(1) && checked.stdout.contains(&holder_named),
        "{}",
        checked.stdout
    );
    holder.end();
    site.until_caught_up(PATIENCE);
    assert!(
        site.log().contains("no longer waiting for the destination"),
        "{}",
        site.log()
    );
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
}

#[test]
#[ignore = "make test-long"]
fn a_program_started_before_its_source_waits_for_it() {
    let SilentSourceFixture {
        source,
        way,
        sink,
        site,
        running,
        _folder,
    } = SilentSourceFixture::start("early", "", NetworkFault::Cut);
    site.wait("the program waits for its source", PATIENCE, || {
        site.log()
            .contains("the source or the destination does not answer")
    });
    way.set(NetworkFault::Fair);
    site.until_caught_up(PATIENCE);
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    assert!(running.stop(PATIENCE).success());
}

#[test]
fn a_complete_copy_is_recognized_without_source_and_process() {
    let SilentSourceFixture {
        way,
        site,
        running,
        _folder,
        ..
    } = SilentSourceFixture::begin("lost", "");
    assert!(running.stop(PATIENCE).success());
    way.set(NetworkFault::Cut);
    let status = site.status();
    assert_eq!(
        (&status["consistent"], &status["was_consistent"]),
        (&false.into(), &true.into()),
        "{status}"
    );
    let reason = status["reason"].as_str().unwrap();
    assert!(
        reason.starts_with(
            "no process of this machine runs the pipeline; the source did not answer: "
        ),
        "{reason}"
    );
    let table = site.run("status", &[]).stdout;
    assert!(
        table
            .lines()
            .any(|line| line.contains(" stopped ") && line.contains(" as of ")),
        "{table}"
    );

    // An operator asks again and again, and a lost region may still accept connections.
    way.set(NetworkFault::Silent);
    site.timing("answer=1s");
    let reason = site.status()["reason"].to_string();
    assert!(
        reason.contains("the source did not answer: no answer within 1 s"),
        "{reason}"
    );
}

#[test]
fn a_process_that_starts_during_an_outage_calls_the_source_silent() {
    let SilentSourceFixture {
        way,
        site,
        running,
        _folder,
        ..
    } = SilentSourceFixture::begin("restarted", "");
    assert!(running.stop(PATIENCE).success());
    way.set(NetworkFault::Cut);
    site.timing("silence=1s");
    let _running = site.start("run", &[]);
    site.until("the state names the outage", PATIENCE, |status| {
        status["state"] == "source_silent"
    });
}

/// An operator may stop a process whose destination is down, because the source keeps the missing changes.
#[test]
fn a_stop_while_the_destination_is_down_loses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(20));
    let sink = PgDb::empty(postgres::secondary(), "away");
    let way = FaultProxy::to(postgres::secondary().port);
    let dst = sink.yaml_by(way.port);
    let site = TestSite::new("away", &format!("src: {}\ndst: {dst}\n", source.yaml()));
    site.timing("stop_grace=1s");
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    way.set(NetworkFault::Cut);
    source.put(&TeleportItem {
        key: "/apps/late".into(),
        ..items(1)[0].clone()
    });
    site.until("the status gives the reason", PATIENCE, |status| {
        status["reason"]
            .as_str()
            .is_some_and(|reason| reason.contains("the destination did not accept a commit"))
    });
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
    assert!(
        site.log()
            .contains("stopping although the destination did not accept the last commits"),
        "{}",
        site.log()
    );
    way.set(NetworkFault::Fair);
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
}

/// A disk that is mounted late, for instance.
#[test]
fn a_source_file_missing_at_a_restart_is_waited_for() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(20));
    let sink = SqliteDb::at(folder.path().join("dst"));
    let site = TestSite::new(
        "unmounted",
        &format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml()),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    let away = folder.path().join("away");
    std::fs::rename(&source.folder, &away).unwrap();
    let program = site.start("run", &[]);
    site.wait("the missing file is named", PATIENCE, || {
        site.log().contains("No such file")
    });
    std::fs::rename(&away, &source.folder).unwrap();
    source.put(&TeleportItem {
        key: "/apps/planted-late".into(),
        ..items(1)[0].clone()
    });
    site.until_caught_up(PATIENCE);
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
    assert!(program.stop(PATIENCE).success());
}
