//! driftless inside another program: the `Replicator`, and the examples.

use std::assert_matches;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;

use driftless::config::{BackupConfig, BackupKeyring, LaneCount};
use driftless::{
    CancellationToken, Config, ErrorKind, FindingSeverity, Overrides, PipelineConfig,
    PipelineState, Replicator, VerifyOptions, sqlite,
};
use driftless_testkit::teleport::{SqliteDb, assert_same, items, now_us};
use driftless_testkit::timing::timing;
use driftless_testkit::until::until;
use rustix::process::{Pid, Signal, kill_process};

use crate::support::cluster::cluster_items;

fn config(folder: &Path) -> Config {
    let [src, dst] =
        ["src", "dst"].map(|name| Arc::new(sqlite::SqliteOptions::new(folder.join(name))));
    let mut config = Config::new([PipelineConfig::new("cluster", src, dst)]);
    config.state_dir = folder.join("state");
    config.timing = timing();
    config
}

#[test]
fn a_program_checks_copies_runs_verifies_and_promotes() {
    let folder = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let source = SqliteDb::create(
        folder.path().join("src"),
        &[items(5), cluster_items()].concat(),
    );
    let replicator = Replicator::new(config(folder.path())).unwrap();
    let stop = CancellationToken::new();
    let state = || {
        runtime
            .block_on(replicator.status())
            .remove(0)
            .unwrap()
            .state
    };
    assert!(
        runtime
            .block_on(replicator.check())
            .iter()
            .all(|finding| finding.severity != FindingSeverity::Error)
    );
    runtime.block_on(replicator.copy(&stop)).unwrap();
    source.delete("/apps/foo");
    assert_eq!(
        runtime
            .block_on(replicator.verify(VerifyOptions::default()))
            .unwrap()[0]
            .extra,
        1
    );

    let follower = replicator.clone();
    let stops = stop.clone().drop_guard();
    let running = runtime.spawn(async move { follower.run(&stop).await });
    until("the replica follows", || {
        state() == PipelineState::Following
    });
    let last = source.dump(now_us());
    std::fs::remove_dir_all(folder.path().join("src")).unwrap();
    let promote = |source_lost| {
        let confirmed = Overrides {
            source_lost,
            ..Overrides::default()
        };
        runtime.block_on(async {
            replicator
                .prepare_failover(driftless::FailoverOptions::default())
                .await?
                .promote(confirmed, |_| Ok(()))
                .await
                .map(drop)
        })
    };
    assert_eq!(promote(false).unwrap_err().kind(), ErrorKind::Config);
    promote(true).unwrap();
    assert_eq!(state(), PipelineState::Promoted);
    assert_matches!(
        runtime.block_on(replicator.gate()),
        Ok(driftless::StartupGateDecision::Open { .. })
    );
    assert!(!running.is_finished());
    drop(stops);
    runtime.block_on(running).unwrap().unwrap();
    assert_same(
        &last,
        &SqliteDb::at(folder.path().join("dst")).dump(now_us()),
    );
}

#[test]
fn a_pipeline_without_a_replica_is_neither_copied_nor_compared_but_resumed() {
    let folder = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    SqliteDb::create(folder.path().join("src"), &cluster_items());
    let mut alone = PipelineConfig::with_defaults(
        "alone",
        Arc::new(sqlite::SqliteOptions::new(folder.path().join("other"))),
        None,
    );
    let keys =
        BackupKeyring::of_recipients(&[BackupKeyring::generate().1.reveal().to_owned()]).unwrap();
    alone.backup = Some(BackupConfig::new("file:///nowhere", keys).unwrap());
    let mut config = config(folder.path());
    config.backup_pipelines.push(alone);
    let replicator = Replicator::new(config).unwrap();
    assert_eq!(
        runtime
            .block_on(replicator.copy(&CancellationToken::new()))
            .unwrap()
            .len(),
        1
    );
    assert_eq!(
        runtime
            .block_on(replicator.verify(VerifyOptions::default()))
            .unwrap()
            .len(),
        1
    );
    std::fs::create_dir(folder.path().join("state/alone")).unwrap();
    assert_eq!(runtime.block_on(replicator.resume()).unwrap(), []);
}

#[test]
fn values_are_checked_like_a_file() {
    let refusal = |change: fn(&mut PipelineConfig)| {
        let mut config = config(Path::new("/nowhere"));
        change(&mut config.pipelines[0]);
        Replicator::new(config).unwrap_err().to_string()
    };
    assert!(refusal(|one| one.name = "../up".into()).contains("`name` must begin with a letter"));
    assert!(refusal(|one| one.dst = Arc::clone(&one.src)).contains("are the same SQLite file"));
    assert!(refusal(|one| one.lanes = LaneCount::Fixed(0)).contains("`lanes` must be from 1"));
}

/// An example that runs in a folder, and prints into its file `out`.
struct RunningExample(Child);

impl RunningExample {
    fn start(name: &str, folder: &Path) -> Self {
        let mut command = Command::new(
            Path::new(env!("CARGO_BIN_EXE_driftless"))
                .with_file_name("examples")
                .join(name),
        );
        command
            .args(["src", "dst"])
            .current_dir(folder)
            .stdout(std::fs::File::create(folder.join("out")).unwrap());
        Self(
            command
                .spawn()
                .expect("`cargo test` builds the examples, unless it is given `--test`"),
        )
    }
}

impl Drop for RunningExample {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

#[test]
fn the_first_example_replicates_until_it_is_interrupted() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(5));
    let sink = SqliteDb::at(folder.path().join("dst"));
    let mut example = RunningExample::start("replicate", folder.path());
    until("the replica is complete", || {
        std::fs::read_to_string(folder.path().join("driftless-state/cluster/progress.json"))
            .is_ok_and(|progress| !progress.contains(r#""complete":null"#))
    });
    source.delete("/apps/foo");
    until("the change arrives", || {
        source.dump(now_us()) == sink.dump(now_us())
    });
    kill_process(Pid::from_child(&example.0), Signal::INT).unwrap();
    assert!(example.0.wait().unwrap().success());
}

#[test]
fn the_own_sink_receives_rows_and_changes() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(5));
    let _example = RunningExample::start("own_sink", folder.path());
    let printed = |what| {
        std::fs::read_to_string(folder.path().join("out"))
            .unwrap()
            .contains(what)
    };
    until("the rows arrive", || printed("put /apps/"));
    source.delete("/apps/foo");
    until("the change arrives", || printed("delete /apps/"));
}
