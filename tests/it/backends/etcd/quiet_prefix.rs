//! The followed keys do not change for a long time, while other clients write to the cluster and compact it.
//! Then one put must arrive. A lease that is kept alive must live on in the copy, and driftless must touch
//! nothing at the source.

use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use driftless_testkit::etcd::{self, EtcdRelease, EtcdServer};
use driftless_testkit::etcd_backend::{EtcdDb, EtcdDump, lines};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{SqliteDb, hex, items, now_us};
use driftless_testkit::test_size::{figure, full, pick};
use driftless_testkit::until::{PATIENCE, until};

use crate::support::stop_on_drop::StopOnDrop;

/// The number of keys under the lease that is kept alive.
const ALIVE: usize = 5;

/// Both versions, each into another backend, in parallel, because the test mostly waits.
#[test]
#[ignore = "make test-long"]
fn after_a_long_quiet_time_a_put_arrives_and_live_leases_remain() {
    let folder = tempfile::tempdir().unwrap();
    let sqlite = SqliteDb::at(folder.path().join("dst"));
    let etcd = EtcdDb::empty(etcd::sink(), "quiet");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            quiet("new-to-etcd", EtcdRelease::New, &etcd.yaml(), || {
                etcd.dump()
            })
        });
        scope.spawn(|| {
            quiet("old-to-sqlite", EtcdRelease::Old, &sqlite.yaml(), || {
                lines(&sqlite.dump(now_us()))
            })
        });
    });
}

fn quiet(name: &str, release: EtcdRelease, dst: &str, sink: impl Fn() -> EtcdDump + Sync) {
    let server = etcd::own(&format!("quiet-{name}"), release, &[]);
    let source = EtcdDb::create(server, "quiet", &items(200));
    let seconds = pick(5, 60);
    let lease = server.grant(seconds);
    let alive = |n: usize| format!("/alive/{n}");
    let puts: Vec<_> = (0..ALIVE)
        .map(|n| {
            (
                source.stored(&alive(n)),
                Some(STANDARD.encode("v").into_bytes()),
                Some(lease.as_str()),
            )
        })
        .collect();
    server.write_leased(&puts);
    let mut keeper = server
        .ctl_command(&["lease", "keep-alive", &lease])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let site = TestSite::watched(
        &format!("etcd-{name}"),
        &format!("name: {name}\nsrc: {}\ndst: {dst}\n", source.yaml()),
    );
    let program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let before = (server.dump(&source.prefix), leases(server));
    let told = AtomicBool::new(false);
    let compactions = AtomicU32::new(0);
    let begun = Instant::now();
    let mut looks = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !told.load(Ordering::Relaxed) {
                server.put("/another/client", "1");
                server.compact();
                compactions.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(pick(200, 2_000)));
            }
        });
        let over = StopOnDrop(&told);
        // At the small size the lease would have ended twice.
        while begun.elapsed() < Duration::from_secs(pick(11, 900)) {
            let now = now_us();
            let held = sink();
            for n in 0..ALIVE {
                let line = held.get(&hex(alive(n).as_bytes()));
                let at = line.and_then(|line| line.1);
                assert!(
                    at.is_some_and(|at| at > now),
                    "the key expired in the replica: {line:?}\n{}",
                    site.log()
                );
            }
            let status = site.status();
            assert!(
                status["consistent"] == true && status["gaps"] == 0,
                "{status}\n{}",
                site.log()
            );
            looks += 1;
            std::thread::sleep(Duration::from_millis(pick(100, 1_000)));
        }
        drop(over);
    });
    let length = begun.elapsed();
    assert_eq!(
        (server.dump(&source.prefix), leases(server)),
        before,
        "driftless must change nothing at the source"
    );
    let put = Instant::now();
    source.put("/at/last", b"1");
    until("the put arrives", || sink().contains_key(&hex(b"/at/last")));
    let arrived = put.elapsed();
    assert_eq!(site.log().matches("a gap").count(), 0, "{}", site.log());
    keeper.kill().unwrap();
    keeper.wait().unwrap();
    // The keep-alive has stopped, so the keys must end on both sides.
    let ended = || (0..ALIVE).all(|n| !sink().contains_key(&hex(alive(n).as_bytes())));
    until("the keys end", ended);
    assert_eq!(site.done("verify", &[])["equal"], true);
    assert!(program.stop(PATIENCE).success(), "{}", site.log());
    server.stop();
    figure(
        "etcd-quiet-prefix",
        format!(
            "{name}: quiet for {:.0} s through {} compactions, then a put was there after {:.1} s; no gap; {ALIVE} keys under a \
             lease of {seconds} s that was kept alive were there at each of {looks} looks, and nothing was touched at the source",
            length.as_secs_f64(),
            compactions.load(Ordering::Relaxed),
            arrived.as_secs_f64()
        ),
    );
    assert!(!full() || length >= Duration::from_secs(900));
}

fn leases(server: &EtcdServer) -> Vec<String> {
    let said = server.ctl(&["lease", "list"]);
    let mut leases: Vec<String> = said.lines().map(str::to_owned).collect();
    leases.sort_unstable();
    leases
}
