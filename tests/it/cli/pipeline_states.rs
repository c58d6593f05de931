//! Each state has one name, wherever an operator or a probe looks, and the probes stay reachable.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use driftless_testkit::etcd::{FaultProxy, NetworkFault};
use driftless_testkit::program::{RunningProgram, TestSite, get};
use driftless_testkit::teleport::{PgDb, SqliteDb};
use driftless_testkit::until::PATIENCE;
use driftless_testkit::{port, postgres};

use crate::support::cluster::cluster_items;

/// A pipeline that has caught up, from SQLite to `dst` or to another SQLite file.
fn following(
    hint: &str,
    dst: Option<String>,
    timing: &str,
) -> (TestSite, SocketAddr, RunningProgram) {
    let site = TestSite::new(hint, "");
    let listen = port::address();
    let src = SqliteDb::create(site.folder().join("src"), &cluster_items()).yaml();
    let dst = dst.unwrap_or_else(|| SqliteDb::at(site.folder().join("dst")).yaml());
    site.configure(&format!(
        "name: a\nlisten: {listen}\nsrc: {src}\ndst: {dst}\n"
    ));
    site.timing(timing);
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    (site, listen, running)
}

fn assert_shown_everywhere(site: &TestSite, listen: SocketAddr, state: &str) {
    site.until(state, PATIENCE, |status| status["state"] == state);
    site.wait("the pipeline is not ready", PATIENCE, || {
        get(listen, "/readyz").unwrap().starts_with("HTTP/1.1 503")
    });
    for (shown, wanted) in [
        (site.run("status", &[]).stdout, format!(" {state} ")),
        (get(listen, "/").unwrap(), format!(">{state}<")),
        (
            get(listen, "/metrics").unwrap(),
            format!("state=\"{state}\"}} 1"),
        ),
    ] {
        assert!(shown.contains(&wanted), "{shown}");
    }
}

#[test]
fn a_lost_source_has_one_name_and_a_promoted_replica_is_not_called_inconsistent() {
    let (site, listen, _running) = following("state-source", None, "silence=4s");
    std::fs::rename(site.folder().join("src"), site.folder().join("away")).unwrap();
    assert_shown_everywhere(&site, listen, "source_silent");
    site.done("promote", &["--source-lost"]);
    let table = site.run("status", &[]).stdout;
    assert!(
        table
            .lines()
            .find(|line| line.starts_with("a "))
            .unwrap()
            .split_whitespace()
            .eq(["a", "promoted", "-", "-", "-"]),
        "{table}"
    );
}

#[test]
fn a_silent_destination_is_not_ready_although_the_source_is_quiet() {
    let sink = PgDb::empty(postgres::primary(), "stalled");
    let way = FaultProxy::to(sink.server.port);
    let (site, listen, _running) =
        following("state-sink", Some(sink.yaml_by(way.port)), "silence=2s");
    // `status` reads the replica's CAs unless they are known. Later it would wait out its time limit for them.
    site.status();
    way.set(NetworkFault::Silent);
    assert_shown_everywhere(&site, listen, "destination_stalled");
    way.set(NetworkFault::Cut);
    way.set(NetworkFault::Fair);
    site.wait("the pipeline is ready again", PATIENCE, || {
        get(listen, "/readyz").unwrap().starts_with("HTTP/1.1 200")
    });
}

#[test]
fn a_destination_that_answers_only_reads_is_stalled() {
    let (site, listen, running) = following("state-locked", None, "silence=2s");
    assert!(running.stop(PATIENCE).success());
    let holder =
        rusqlite::Connection::open(SqliteDb::at(site.folder().join("dst")).file()).unwrap();
    holder.execute_batch("begin immediate").unwrap();
    let _running = site.start("run", &[]);
    assert_shown_everywhere(&site, listen, "destination_stalled");
    drop(holder);
    site.until("the pipeline follows again", PATIENCE, |status| {
        status["state"] == "following"
    });
}

#[test]
fn a_frozen_process_is_not_called_stopped() {
    let (site, _, running) = following("state-frozen", None, "status=1s");
    running.freeze_between_transactions();
    let status = site.status();
    assert!(
        status["state"] == "unresponsive" && status["was_consistent"] == true,
        "{status}"
    );
    running.kill();
    assert_eq!(site.status()["state"], "stopped");
}

#[test]
fn probes_pass_clients_that_hang_and_other_hosts_are_refused() {
    let (_site, listen, _running) = following("state-probes", None, "tick=200ms");
    let code = |host: &str| {
        let mut curl = Command::new("curl");
        curl.args([
            "-s",
            "--noproxy",
            "*",
            "-m",
            "60",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            "-H",
            &format!("Host: {host}"),
        ]);
        String::from_utf8(
            curl.arg(format!("http://{listen}/livez"))
                .output()
                .unwrap()
                .stdout,
        )
        .unwrap()
    };
    // Some ask for more than the kernel buffers, and never read. Others never finish their request.
    let flood = "GET / HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(2_000);
    let hang = |text: &str| {
        let mut client = TcpStream::connect(listen).unwrap();
        client.set_nonblocking(true).unwrap();
        drop(client.write(text.as_bytes()));
        client
    };
    let _clients = ([&flood[..]; 70].map(hang), ["GET /"; 70].map(hang));
    assert_eq!(
        ["localhost:1", "127.0.0.1", "[::1]:9464"].map(code),
        ["200"; 3]
    );
    assert_eq!(
        ["evil.example", "localhost.evil.example:9464"].map(code),
        ["421"; 2]
    );
}

#[test]
#[ignore = "make test-long"]
fn what_cannot_bring_a_cluster_back_is_never_a_yes() {
    const REPLICA: &str = "dst: { type: sqlite, path: dst }";
    for (items, keys, status) in [
        (Vec::new(), REPLICA.to_owned(), "no failover is possible"),
        (
            Vec::new(),
            "backup: { uri: 'file://FOLDER/bucket', recipients: [KEY] }".into(),
            "is empty",
        ),
        (
            cluster_items(),
            format!("{REPLICA}\nprofile: test-cluster"),
            "The only copy is a test cluster",
        ),
    ] {
        let site = TestSite::new("never-yes", "");
        let listen = port::address();
        let src = SqliteDb::create(site.folder().join("src"), &items).yaml();
        let keys = keys
            .replace("path: ", "path: FOLDER/")
            .replace("KEY", &site.recipient());
        let keys = keys.replace("FOLDER", site.folder().to_str().unwrap());
        site.configure(&format!("name: a\nlisten: {listen}\nsrc: {src}\n{keys}\n"));
        assert!(
            !items.is_empty()
                || site
                    .run("check", &[])
                    .stdout
                    .contains("it has no item to copy")
        );
        let _running = site.start("run", &[]);
        site.wait(status, PATIENCE, || {
            site.run("status", &[]).stdout.contains(status)
        });
        site.wait("the page says no", PATIENCE, || {
            get(listen, "/").unwrap().contains(">Not now</p>")
        });
        assert!(site.run("status", &[]).stdout.starts_with("Unprotected."));
    }
}

#[test]
fn a_replica_whose_file_is_gone_names_two_remedies_that_work() {
    let (site, _, running) = following("state-gone", None, "retry=200ms");
    let source = SqliteDb::at(site.folder().join("src"));
    let sink = SqliteDb::at(site.folder().join("dst"));
    let away = site.folder().join("away");
    let advises = |remedy: &str| {
        let status = site.until("the loss is noticed", PATIENCE, |status| {
            status["reason"].to_string().contains("the file is gone")
        });
        assert!(status["reason"].to_string().contains(remedy), "{status}");
    };

    running.freeze_between_transactions();
    std::fs::rename(&sink.folder, &away).unwrap();
    running.thaw();
    advises("put it back");
    source.put(&crate::support::cluster::item("/late", &"value".into()));
    std::fs::rename(&away, &sink.folder).unwrap();
    site.until_caught_up(PATIENCE);
    assert_eq!(sink.query("select count(*) from kv"), "4");

    std::fs::remove_file(sink.file()).unwrap();
    advises("restart `driftless run`");
    running.kill();
    let _running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    assert_eq!(sink.query("select count(*) from kv"), "4");
}
