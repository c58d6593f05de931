//! The verdict is the same in `status --check`, on the page, in the metric and at a webhook.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use driftless_testkit::boto::{self, DynamoDb};
use driftless_testkit::port;
use driftless_testkit::program::{RunningProgram, TestSite, get};
use driftless_testkit::teleport::{SqliteDb, assert_same, now_us};
use driftless_testkit::until::{PATIENCE, within};
use serde_json::{Value, json};

use crate::support::auth_server::{new_cluster, teleport};
use crate::support::cluster::{cluster_items, heartbeat, item};
use crate::support::output::{assert_says, type_command};
use crate::support::refusals::until_refused;

/// The part of a webhook's address that must stay secret.
const TOKEN: &str = "T0KEN-OF-THE-WEBHOOK";
/// How soon everything must agree.
const MINUTE: Duration = Duration::from_secs(60);

/// An HTTP server that keeps each POST, and counts each GET.
struct WebhookReceiver {
    address: SocketAddr,
    inbox: Arc<ReceivedRequests>,
}

#[derive(Default)]
struct ReceivedRequests {
    notices: Mutex<Vec<Value>>,
    heartbeats: AtomicUsize,
    /// How many more requests get the status 503.
    refusals: AtomicUsize,
}

impl WebhookReceiver {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let receiver = Self {
            address: listener.local_addr().unwrap(),
            inbox: Arc::default(),
        };

        let inbox = Arc::clone(&receiver.inbox);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // A process may be killed in the middle of a request.
                drop(inbox.answer(&client));
            }
        });
        receiver
    }

    fn yaml(&self) -> String {
        let url = format!("http://{}/{TOKEN}", self.address);
        format!("notify: {{ url: '{url}', heartbeat_url: '{url}/beat' }}")
    }

    fn notices(&self) -> Vec<Value> {
        self.inbox.notices.lock().unwrap().clone()
    }

    fn last_verdict(&self) -> Value {
        let mut notices = self.notices().into_iter();
        notices
            .rfind(|notice| notice["event"] == "verdict")
            .unwrap_or_default()
    }

    fn heartbeats(&self) -> usize {
        self.inbox.heartbeats.load(Ordering::SeqCst)
    }
}

impl ReceivedRequests {
    fn answer(&self, mut client: &TcpStream) -> std::io::Result<()> {
        let mut request = BufReader::new(client);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if request.read_line(&mut head)? == 0 {
                return Ok(());
            }
        }

        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        request.read_exact(&mut body)?;

        let one_less = |left: usize| left.checked_sub(1);
        let is_refused = self
            .refusals
            .try_update(Ordering::SeqCst, Ordering::SeqCst, one_less)
            .is_ok();
        match head.starts_with("POST") {
            _ if is_refused => {}
            true => self
                .notices
                .lock()
                .unwrap()
                .push(serde_json::from_slice(&body)?),
            false => drop(self.heartbeats.fetch_add(1, Ordering::SeqCst)),
        }

        let status = if is_refused { 503 } else { 200 };
        write!(
            client,
            "HTTP/1.1 {status} X\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
        )
    }
}

/// A site whose process is watched from all sides.
struct MonitoredSite {
    site: TestSite,
    listen: SocketAddr,
    receiver: WebhookReceiver,
}

impl MonitoredSite {
    fn new(name: &str) -> Self {
        Self {
            site: TestSite::new(name, ""),
            listen: port::address(),
            receiver: WebhookReceiver::start(),
        }
    }

    fn sqlite(&self, name: &str) -> SqliteDb {
        SqliteDb::at(self.site.folder().join(name))
    }

    fn cluster(&self, name: &str) -> SqliteDb {
        SqliteDb::create(self.site.folder().join(name), &cluster_items())
    }

    fn configure(&self, pipelines: &str) {
        let notify = self.receiver.yaml();
        self.site
            .configure(&format!("{pipelines}\nlisten: {}\n{notify}", self.listen));
    }

    /// Runs the pipeline `a` from `source` to another SQLite file, until the cluster is protected.
    fn protect(&self, source: &SqliteDb, more: &str) -> RunningProgram {
        let sink = self.sqlite("dst").yaml();
        self.configure(&format!(
            "name: a\nsrc: {}\ndst: {sink}\n{more}",
            source.yaml()
        ));

        let running = self.site.start("run", &[]);
        self.agree("protected", None);
        running
    }

    /// Waits until all four show `level`, for a reason of this `kind`. Returns the webhook's notice.
    #[track_caller]
    fn agree(&self, level: &str, kind: Option<&str>) -> Value {
        let is_wanted = |verdict: &Value| {
            let reasons = verdict["reasons"].as_array().cloned().unwrap_or_default();
            verdict["level"] == level
                && kind.is_none_or(|kind| reasons.iter().any(|reason| reason["kind"] == kind))
        };
        let page = |path| get(self.listen, path).unwrap_or_default().to_lowercase();

        let mut seen = json!(null);
        let do_agree = within(MINUTE, || {
            let status = self.site.run("status", &["--check", "--json"]);
            let notice = self.receiver.last_verdict();
            let agreements = [
                is_wanted(&status.json()["verdict"]),
                status.code == Some(i32::from(level != "protected")),
                page("/").contains(&format!(">{level}</h1>")),
                page("/metrics").contains(&format!("driftless_verdict{{level=\"{level}\"}} 1")),
                is_wanted(&notice["verdict"]),
            ];
            seen = json!([agreements, status.json(), notice]);
            agreements == [true; 5]
        });
        assert!(do_agree, "{level}, {kind:?}: {seen:#}\n{}", self.site.log());
        seen[2].take()
    }

    /// Runs the command that the text of `notice` gives for `purpose`.
    fn follow(&self, notice: &Value, purpose: &str, more: &[&str]) {
        let text = notice["text"].as_str().unwrap();
        let (_, rest) = text.split_once(&format!("{purpose}: `")).expect(text);
        let line = rest.split('`').next().unwrap();
        assert_says(&type_command(&self.site, line, more), 0, &[]);
    }

    fn wait_for_heartbeat(&self) {
        let before = self.receiver.heartbeats();
        self.site.wait("a heartbeat arrives", MINUTE, || {
            self.receiver.heartbeats() > before
        });
    }

    /// Fails if a heartbeat arrives within two of their periods. Only time can show that none is sent.
    fn assert_no_heartbeat(&self) {
        let before = self.receiver.heartbeats();
        let two_periods = 2 * driftless_testkit::timing::timing().periods.heartbeat();
        assert!(!within(two_periods, || self.receiver.heartbeats() > before));
    }
}

#[test]
fn a_hold_a_failover_and_a_failback_are_told() {
    let watched = MonitoredSite::new("verdict-hold");
    let source = watched.cluster("src");
    let _running = watched.protect(&source, "");
    watched.wait_for_heartbeat();

    cluster_items()
        .iter()
        .for_each(|item| source.delete(&item.key));
    let held = watched.agree("degraded", Some("held"));
    assert!(held["verdict"]["recovery"]["at"].is_string(), "{held}");
    watched.assert_no_heartbeat();

    watched.follow(&held, "Fail over", &[]);
    let promoted = watched.agree("unprotected", Some("no_replica"));
    watched.site.done("promote", &["--source-lost"]);
    let notices = watched.receiver.notices();
    let promotions = notices.iter().filter(|one| one["event"] == "promotion");
    assert_eq!(promotions.count(), 1, "{notices:#?}");

    watched.follow(&promoted, "Once the old primary is reachable", &[]);
    watched.agree("protected", None);
    watched.wait_for_heartbeat();
}

#[test]
fn a_silent_source_is_told_although_the_webhook_fails_at_first() {
    let watched = MonitoredSite::new("verdict-silent");
    watched.site.timing("silence=4s");
    watched.receiver.inbox.refusals.store(4, Ordering::SeqCst);
    let source = watched.cluster("src");
    let _running = watched.protect(&source, "");

    std::fs::rename(&source.folder, watched.site.folder().join("away")).unwrap();
    let silent = watched.agree("degraded", Some("source_silent"));
    watched.follow(&silent, "It is lost for good", &[]);

    let log = watched.site.log();
    assert!(
        log.contains("it answers 503") && !log.contains(TOKEN),
        "{log}"
    );
}

#[test]
fn a_failing_backup_is_told_and_the_heartbeat_ends_with_the_process() {
    let watched = MonitoredSite::new("verdict-backup");
    let backup = format!("backup: {}", watched.site.backup());
    let source = watched.cluster("src");
    let running = watched.protect(&source, &backup);

    let [bucket, away] = ["bucket", "away"].map(|name| watched.site.folder().join(name));
    std::fs::rename(&bucket, &away).unwrap();
    std::fs::write(&bucket, "").unwrap();
    watched.agree("degraded", Some("backup_failing"));

    std::fs::remove_file(&bucket).unwrap();
    drop(std::fs::rename(&away, &bucket));
    watched.agree("protected", None);
    watched.wait_for_heartbeat();

    running.kill();
    let status = watched.site.run("status", &["--check"]);
    assert_says(&status, 1, &["Unprotected. driftless does not run"]);
    watched.assert_no_heartbeat();
}

#[test]
fn lost_recordings_are_shipped_again_and_a_primary_without_a_process_is_unprotected() {
    let watched = MonitoredSite::new("verdict-members");
    let site = &watched.site;
    let [recordings, replica, bucket] =
        ["rec", "rec-2", "bucket"].map(|name| site.folder().join(name));
    std::fs::create_dir(&recordings).unwrap();
    std::fs::write(recordings.join("1.tar"), "a recording").unwrap();

    let objects =
        |folder: &Path| format!("{{ type: objects, uri: 'file://{}' }}", folder.display());
    watched.configure(&format!(
        "pipelines:\n- {{ name: a, src: {}, dst: {}, backup: {} }}\n- {{ name: recordings, src: {}, dst: {} }}",
        watched.cluster("src").yaml(),
        watched.sqlite("dst").yaml(),
        site.backup(),
        objects(&recordings),
        objects(&replica),
    ));
    let running = site.start("run", &[]);
    let is_whole = || {
        bucket.join("members/recordings").is_dir()
            && site.run("backup verify", &["-i", "identity"]).code == Some(0)
            && site.status()["backup"]["members"]["recordings"].is_string()
    };
    site.wait("the backup is whole", MINUTE, is_whole);

    std::fs::rename(&bucket, site.folder().join("away")).unwrap();
    // Without the marker, the folder would count as a share that is not mounted.
    std::fs::create_dir_all(bucket.join(".driftless")).unwrap();
    // `backup verify` would tell the process of the loss.
    site.wait("the recordings are shipped again", MINUTE, || {
        bucket.join("members/recordings").is_dir()
    });
    site.wait("the backup is whole again", MINUTE, is_whole);
    watched.agree("protected", None);

    site.done("promote", &[]);
    watched.agree("degraded", Some("no_replica"));
    assert!(running.stop(PATIENCE).success());
    let status = site.run("status", &["--check"]);
    assert_says(
        &status,
        1,
        &["Unprotected.", "does not run on this machine (a)"],
    );
}

#[test]
fn a_pipeline_that_stops_beside_another_is_told() {
    let watched = MonitoredSite::new("verdict-stopped");
    // The next attempt would show the pipeline as starting.
    watched.site.timing("retry=10m");
    let pipeline = |name: &str| {
        let source = watched.cluster(&format!("{name}-src")).yaml();
        let sink = watched.sqlite(name).yaml();
        format!("- {{ name: {name}, src: {source}, dst: {sink} }}")
    };
    watched.configure(&format!("pipelines:\n{}\n{}", pipeline("a"), pipeline("b")));
    let mut running = watched.site.start("run", &[]);
    watched.agree("protected", None);

    watched.sqlite("a").put(&heartbeat("stray"));
    let stopped = watched.agree("unprotected", Some("stopped"));
    assert_eq!(stopped["verdict"]["reasons"][0]["pipeline"], "a");
    assert!(running.is_running());
}

#[test]
fn a_process_whose_only_pipeline_has_stopped_says_why_and_goes_on_by_itself() {
    let watched = MonitoredSite::new("verdict-stays");
    let mut running = watched.protect(&watched.cluster("src"), "");

    watched.sqlite("dst").put(&heartbeat("stray"));
    until_refused(&watched.site, &mut running);
    let notice = watched.agree("unprotected", None);
    assert!(
        notice["text"].to_string().contains("auth server"),
        "{notice}"
    );
    assert!(get(watched.listen, "/livez").unwrap().contains("200 OK"));

    watched.sqlite("dst").delete("/authservers/stray");
    watched.agree("protected", None);
}

#[test]
fn a_new_pod_under_a_hold_keeps_its_pages_and_tells_the_remedy() {
    let first = MonitoredSite::new("verdict-old-pod");
    let source = first.cluster("src");
    let running = first.protect(&source, "");
    let replica = first.sqlite("dst");
    let before = replica.dump(now_us());
    source.delete("/authorities/host/example.com");
    first.agree("degraded", Some("held"));
    running.kill();

    // An auth server has made a new cluster in the wiped backend.
    let name = json!({"kind": "cluster_name", "spec": {"cluster_name": "example.com", "cluster_id": "planted-new"}});
    source.put(&item("/cluster_configuration/name", &name));
    let pod = MonitoredSite::new("verdict-new-pod");
    pod.configure(&format!(
        "name: a\nsrc: {}\ndst: {}",
        source.yaml(),
        replica.yaml()
    ));
    let mut running = pod.site.start("run", &[]);
    until_refused(&pod.site, &mut running);

    let notice = pod.agree("degraded", Some("held"));
    assert_eq!(notice["verdict"]["recovery"]["from"], "replica");
    assert_same(&before, &replica.dump(now_us()));

    // The new pod has no history that could undo earlier damage.
    pod.follow(&notice, "Fail over", &["--accept-risk"]);
    pod.agree("unprotected", Some("no_replica"));
    assert!(running.is_running());
}

#[test]
fn a_process_that_ends_for_a_mistake_in_its_file_says_why_and_a_crash_loop_says_it_once() {
    let watched = MonitoredSite::new("verdict-end");
    let source = watched.cluster("src");
    assert!(watched.protect(&source, "").stop(PATIENCE).success());

    watched.site.timing("notify=1m");
    watched.configure(&format!(
        "name: a\nsrc: {}\ndst: {}",
        source.yaml(),
        watched.cluster("another").yaml()
    ));
    assert_says(&watched.site.run("run", &[]), 2, &["already holds"]);
    let notice = watched.receiver.last_verdict();
    assert_eq!(notice["verdict"]["level"], "unprotected", "{notice}");
    assert!(
        notice["text"].to_string().contains("already holds"),
        "{notice}"
    );

    let before = watched.receiver.notices().len();
    assert_eq!(watched.site.run("run", &[]).code, Some(2));
    assert_eq!(watched.receiver.notices().len(), before);
}

#[test]
fn a_failed_drill_is_told_until_one_passes() {
    let watched = MonitoredSite::new("verdict-drill");
    let source = new_cluster(watched.site.folder());
    source.run("delete from kv where key like '/authservers/%'");
    let _running = watched.protect(&source, "");

    let broken = watched.site.run("drill", &["--teleport", "/bin/false"]);
    assert_says(&broken, 1, &[]);
    let failed = watched.agree("degraded", Some("drill_failed"));

    let working = ["--teleport", &teleport().display().to_string()];
    watched.follow(&failed, "See why, or try again", &working);
    watched.agree("protected", None);
}

#[test]
fn an_equal_replica_without_authorities_is_not_protected() {
    let watched = MonitoredSite::new("verdict-empty");
    let role = item("/roles/dev/params", &json!({}));
    let source = SqliteDb::create(watched.site.folder().join("src"), &[role]);
    watched.configure(&format!(
        "src: {}\ndst: {}",
        source.yaml(),
        watched.sqlite("dst").yaml()
    ));
    let _running = watched.site.start("run", &[]);

    let notice = watched.agree("unprotected", Some("no_cluster"));
    let remedy = &notice["verdict"]["reasons"][0]["remedies"][0]["command"];
    assert_eq!(remedy, "driftless promote --dry-run");
    assert_says(
        &watched.site.run("promote", &["--dry-run"]),
        2,
        &["has no cluster name"],
    );
}

#[test]
#[ignore = "make test-long"]
fn a_throttled_replica_is_told() {
    let watched = MonitoredSite::new("verdict-throttled");
    let server = boto::simulated(&json!({}));
    let sink = DynamoDb::absent_at(server, "throttled");
    let source = watched.cluster("src");
    watched.configure(&format!("src: {}\ndst: {}", source.yaml(), sink.yaml()));
    let _running = watched.site.start("run", &[]);
    watched.agree("protected", None);

    let limit = |units: u32| {
        server
            .service
            .simulate("options", &json!({"write_units_per_second": units}))
    };
    limit(2);
    for number in 0..200 {
        source.put(&item(&format!("/apps/{number}"), &json!({})));
    }
    watched.agree("degraded", Some("replica_behind"));

    limit(0);
    watched.agree("protected", None);
}

#[test]
fn a_second_pod_is_silent_until_it_takes_over() {
    let first = MonitoredSite::new("verdict-first");
    let source = first.cluster("src");
    let owner = first.protect(&source, "");

    let second = MonitoredSite::new("verdict-second");
    let sides = format!(
        "src: {}\ndst: {}",
        source.yaml(),
        first.sqlite("dst").yaml()
    );
    second.configure(&format!("name: a\n{sides}"));
    let _passive = second.site.start("run", &[]);
    second.site.until("it stands by", PATIENCE, |status| {
        status["state"] == "passive"
    });

    assert_says(&second.site.run("status", &["--check"]), 1, &["Unknown."]);
    first.wait_for_heartbeat();
    assert_eq!(
        (second.receiver.notices(), second.receiver.heartbeats()),
        (vec![], 0)
    );

    owner.kill();
    second.agree("protected", None);
    second.wait_for_heartbeat();
}

#[test]
fn check_sends_a_test_and_a_missing_address_never_stops_a_failover() {
    let watched = MonitoredSite::new("verdict-check");
    let source = watched.cluster("src");
    let running = watched.protect(&source, "");

    let tested = watched.site.run("check", &["--test-notify"]);
    assert_says(
        &tested,
        0,
        &["has taken a test message", "has taken a heartbeat"],
    );
    assert!(
        watched
            .receiver
            .notices()
            .iter()
            .any(|one| one["event"] == "test")
    );
    assert!(running.stop(PATIENCE).success());

    let sides = format!(
        "src: {}\ndst: {}",
        source.yaml(),
        watched.sqlite("dst").yaml()
    );
    watched.site.configure(&format!(
        "name: a\n{sides}\nnotify: {{ url: '${{ONLY_THE_SERVICE_HAS_IT}}' }}"
    ));
    assert_says(
        &watched.site.run("run", &[]),
        2,
        &["ONLY_THE_SERVICE_HAS_IT"],
    );
    assert_says(
        &watched.site.run("check", &[]),
        1,
        &["ONLY_THE_SERVICE_HAS_IT"],
    );
    assert_says(
        &watched.site.run("promote", &[]),
        0,
        &["nobody may be told"],
    );
}

#[test]
fn systemd_hears_of_the_start_and_of_the_verdict() {
    let watched = MonitoredSite::new("verdict-systemd");
    let sides = format!(
        "src: {}\ndst: {}",
        watched.cluster("src").yaml(),
        watched.sqlite("dst").yaml()
    );
    watched.configure(&sides);

    let path = watched.site.folder().join("notify.sock");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(PATIENCE)).unwrap();
    let next = || {
        let mut message = [0; 1024];
        let length = systemd.recv(&mut message).unwrap();
        String::from_utf8_lossy(&message[..length]).into_owned()
    };

    let mut command = watched.site.command("run", &[]);
    command
        .env("NOTIFY_SOCKET", &path)
        .env("WATCHDOG_USEC", "900000");
    let _running = watched.site.spawn(command);

    assert!(next().starts_with("READY=1\n"));
    watched.site.wait("it is protected", PATIENCE, || {
        next() == "WATCHDOG=1\nSTATUS=Protected.\n"
    });
}
