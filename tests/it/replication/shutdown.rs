//! A process that was told to stop, and still finishes its writes to the sink; and one that is suspended.

use driftless_testkit::port;
use driftless_testkit::program::{TestSite, get};
use driftless_testkit::sqlite::SqliteLockHolder;
use driftless_testkit::teleport::{SqliteDb, TeleportItem, assert_same, items, now_us};
use driftless_testkit::until::{PATIENCE, until};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

#[test]
fn a_stopping_process_reports_its_health_until_it_ends() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(20));
    let sink = SqliteDb::at(folder.path().join("dst"));
    let listen = port::address();
    let site = TestSite::new(
        "stopping",
        &format!(
            "src: {}\ndst: {}\nlisten: {listen}\n",
            source.yaml(),
            sink.yaml()
        ),
    );
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    let lock = SqliteLockHolder::by_another_process(&sink.file(), "begin immediate");
    source.put(&TeleportItem {
        key: "/apps/late".into(),
        ..items(1)[0].clone()
    });
    site.until("a change is waiting for the sink", PATIENCE, |status| {
        status["lag_changes"].as_u64() > Some(0)
    });
    running.tell_to_stop();
    until("the process has begun to stop", || {
        site.log().contains("stopping: finishing the writes")
    });
    let alive = get(listen, "/livez").unwrap_or_default();
    assert!(alive.starts_with("HTTP/1.1 200"), "{alive}\n{}", site.log());
    drop(lock);
    assert!(running.ended(PATIENCE).success(), "{}", site.log());
    assert_same(&source.dump(now_us()), &sink.dump(now_us()));
}

#[test]
fn ctrl_z_leaves_no_lock_on_the_source() {
    let folder = tempfile::tempdir().unwrap();
    let source = SqliteDb::create(folder.path().join("src"), &items(5_000));
    let sink = SqliteDb::at(folder.path().join("dst"));
    let yaml = format!("src: {}\ndst: {}\n", source.yaml(), sink.yaml());
    let site = TestSite::new("suspended", &yaml);
    let inode = format!(
        ":{} ",
        std::os::unix::fs::MetadataExt::ino(&source.file().metadata().unwrap())
    );

    for verb in ["clone", "verify"] {
        let mut running = site.start(verb, &[]);
        let pid = Pid::from_raw(running.pid().cast_signed()).unwrap();
        let owner = format!(" {} ", running.pid());
        let holds_lock = || {
            let locks = std::fs::read_to_string("/proc/locks").unwrap();
            locks
                .lines()
                .any(|lock| lock.contains(&owner) && lock.contains(&inode))
        };
        while running.is_running() {
            if !holds_lock() {
                std::thread::sleep(std::time::Duration::from_micros(200));
                continue;
            }
            kill_process(pid, Signal::TSTP).unwrap();
            let changed = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(pid), changed).unwrap();
            assert!(!holds_lock(), "`{verb}` was suspended within a read");
            running.thaw();
        }
        assert!(running.ended(PATIENCE).success(), "{}", site.log());
    }
}
