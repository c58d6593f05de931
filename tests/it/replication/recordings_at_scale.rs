//! Proofs for recordings: many of them with crashes and beside rclone, how soon an announced one arrives, and Azure.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use driftless_testkit::audit::{AuditBackend, TestAuditLog, event};
use driftless_testkit::bench::Measurement;
use driftless_testkit::s3::{S3Server, assert_same, contents, pipeline, rclone, session, site};
use driftless_testkit::test_size::{self, figure, pick};
use serde_json::json;

const MIB: usize = 1 << 20;
const PATIENCE: Duration = Duration::from_secs(1_800);

/// Fills a bucket's folder with recordings of 1 KiB to 5 MiB, most of them small, and one of `large` MiB. Returns
/// their size in bytes.
fn fill(folder: &Path, count: u64, large: u64) -> u64 {
    let mut bytes = large << 20;
    for n in 0..count {
        let size = (1024.0 * 5120_f64.powf((n as f64 / (count - 1) as f64).powi(6))) as usize;
        fs::write(
            folder.join(format!("{}.tar", session(n))),
            contents(n, size),
        )
        .unwrap();
        bytes += size as u64;
    }
    let mut file = File::create(folder.join(format!("{}.tar", session(count)))).unwrap();
    (0..large).for_each(|n| file.write_all(&contents(count + n, MIB)).unwrap());
    bytes
}

/// A benchmark. At full size it also holds the program to its memory, over a whole copy.
#[test]
#[ignore = "make test-long"]
fn rate_beside_rclone() {
    let source = S3Server::start();
    let count = pick(20, 100_000);
    source.create("source");
    fill(&source.folder("source"), count, pick(1, 5 << 10));

    // Each copy gets a new server, whose files are removed before the next one begins.
    let measure = |program: &str, copy: &dyn Fn(&S3Server)| {
        let sink = S3Server::start();
        sink.create("copy");
        rustix::fs::sync();

        let begun = Instant::now();
        copy(&sink);
        let seconds = begun.elapsed().as_secs_f64();

        assert_same(&source.remote("source"), &sink.remote("copy"));
        Measurement::of_peers("s3", "recordings", count + 1, program, seconds).record();
    };

    measure("rclone copy", &|sink| {
        // The same concurrency and the same parts as ours. On ext4, the server cannot record a thousand smaller parts.
        let options = ["--transfers=16", "--checkers=16", "--s3-chunk-size=8M"];
        let sides = [source.remote("source"), sink.remote("copy")];
        rclone(&[&["copy"][..], &options, &[&sides[0], &sides[1]]].concat());
    });
    measure("driftless", &|sink| {
        let yaml = pipeline("recordings", &source.uri("source"), &sink.uri("copy"));
        let site = site("rate", &yaml, &[]);
        let running = site.start("run", &[]);
        site.wait("the replica is complete", PATIENCE, || {
            site.log().contains("listed both sides")
        });
        assert!(!test_size::full() || running.peak_memory() < 128 << 20);
    });
}

#[test]
#[ignore = "make test-long"]
fn recordings_survive_crashes_in_little_memory() {
    let source = S3Server::start();
    let count = pick(150, 100_000);
    let large = pick(20, 5 << 10);
    let kills = pick(3, 50);
    source.create("source");
    let bytes = fill(&source.folder("source"), count, large);
    let yaml = |sink: &S3Server| pipeline("recordings", &source.uri("source"), &sink.uri("copy"));
    let mut memory = 0;
    let sink = S3Server::start();
    let site = site("kills", &yaml(&sink), &[]);
    for kill in 0..kills {
        let running = site.start("run", &[]);
        let begun = Instant::now();
        // Crash after a share of the objects, or in the middle of the large one.
        let is_due = |copied: Option<u64>| {
            copied > Some(count / (kills + 5)) || begun.elapsed().as_secs() > 4 + kill % 3
        };
        site.wait("the replica goes on", PATIENCE, || {
            is_due(site.status()["changes"].as_u64())
        });
        memory = memory.max(running.peak_memory());
        running.kill();
    }
    let left = count + 2 - fs::read_dir(sink.folder("copy")).unwrap().count() as u64;
    let running = site.start("run", &[]);
    site.until("the replica is complete", PATIENCE, |status| {
        status["heads"].as_u64() > Some(0)
    });
    memory = memory.max(running.peak_memory());
    assert_same(&source.remote("source"), &sink.remote("copy"));
    let size = bytes >> 20;
    let memory = memory >> 20;
    let what =
        format!("{count} recordings and one of {large} MiB, {size} MiB in all, {kills} × kill -9");
    figure(
        "recordings",
        format!(
            "{what} with {left} left after the last: equal by rclone; at most {memory} MiB resident"
        ),
    );
    assert!(!test_size::full() || memory < 128);
}

#[test]
#[ignore = "make test-long"]
fn announced_recording_arrives_within_seconds_without_a_listing() {
    let source = S3Server::start();
    let sink = S3Server::start();
    let log = TestAuditLog::create(AuditBackend::Dynamodb);
    let log_copy = TestAuditLog::absent(AuditBackend::Dynamodb);
    let others = pick(200, 1_000_000);
    let announced = pick(10, 100);
    source.create("source");
    let indented = |yaml: String| yaml.trim_end().replace('\n', "\n  ");
    let audit = format!(
        "src: {}\ndst: {}\nmanage: {{ stream: true }}",
        log.yaml(),
        log_copy.yaml()
    );
    let recordings = indented(pipeline(
        "recordings",
        &source.uri("source"),
        &sink.uri("copy"),
    ));
    let yaml = format!(
        "pipelines:\n- name: audit\n  {}\n- name: recordings\n  {recordings}\n  announced_by: audit\n  list_every: 24h",
        indented(audit)
    );
    let site = site("announced", &yaml, &[]);
    let _running = site.start("run", &[]);
    let state = || site.done("status", &[])["pipelines"][1].clone();
    site.until_caught_up(PATIENCE);
    site.wait("the first listing has ended", PATIENCE, || {
        state()["consistent"] == true
    });
    let seen = state();
    // S3 has an index of all names. This server reads and sorts a whole folder to list one prefix, which takes seconds
    // with a million names. So the others get a folder of their own in the bucket.
    let older = source.folder("source").join("older");
    std::fs::create_dir(&older).unwrap();
    (0..others)
        .for_each(|n| drop(File::create(older.join(format!("{}.tar", session(n)))).unwrap()));
    // Only a listing could find this one.
    source.put("source", &format!("{}.tar", session(0)), b"not announced");
    let mut delays = Vec::new();
    for n in 0..announced {
        let mut upload = event(5 * n + 3);
        upload["sid"] = json!(session(others + n));
        let name = format!("{}.tar", session(others + n));
        source.put("source", &name, &contents(n, 200_000));
        let begun = Instant::now();
        log.emit(&[upload]);
        site.wait("the recording arrives", PATIENCE / 10, || {
            sink.folder("copy").join(&name).exists()
        });
        delays.push(begun.elapsed().as_secs_f64());
    }
    assert_eq!(
        (sink.versions("copy").len() as u64, &state()["heads"]),
        (announced, &seen["heads"])
    );
    delays.sort_by(f64::total_cmp);
    let median = delays[delays.len() / 2];
    let p99 = delays[delays.len() * 99 / 100];
    figure(
        "announced-recordings",
        format!(
            "{announced} recordings among {others} objects: median {median:.2} s, p99 {p99:.2} s"
        ),
    );
    assert!(!test_size::full() || p99 < 5.0);
}

/// The key that Microsoft has published for the account of its emulator.
#[cfg(feature = "prove")]
const AZURITE_KEY: &str =
    "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==";

#[cfg(feature = "prove")]
#[test]
fn other_clouds_pass_recordings_on() {
    use std::process::{Command, Stdio};
    let s3 = S3Server::start();
    let port = driftless_testkit::port::free();
    let azurite = Path::new(env!("CARGO_TARGET_TMPDIR"))
        .with_file_name("fixtures/azurite/node_modules/.bin/azurite-blob");
    let mut server = Command::new("setpriv");
    server.arg("--pdeathsig=KILL").arg(azurite).args([
        "--blobPort",
        &port.to_string(),
        "--inMemoryPersistence",
    ]);
    let mut server = server
        .args(["--silent", "--disableTelemetry", "--skipApiVersionCheck"])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    driftless_testkit::until::until("Azurite listens", || {
        std::net::TcpStream::connect(("127.0.0.1", port)).is_ok()
    });
    let account = format!("127.0.0.1:{port}/devstoreaccount1");
    let container = format!(":azureblob,use_emulator=true,endpoint='http://{account}':session");
    rclone(&["mkdir", &container]);
    ["first", "google"]
        .iter()
        .for_each(|bucket| s3.create(bucket));
    // Azure lists 5 000 names in one page.
    fill(&s3.folder("first"), 5_100, 20);
    s3.put("first", &format!("{}.metadata", session(0)), b"metadata");
    crate::support::recordings::put_with_attributes(&s3, "first");
    let (mut gcs, gcs_port) = s3.as_gcs();
    let azure = format!("azblob-http://{account}");
    let google = format!("gs://google?path=records&endpoint=http://127.0.0.1:{gcs_port}");
    for pair in [
        [s3.uri("first"), azure.clone()],
        [azure, google.clone()],
        [google, s3.uri("last")],
    ] {
        let site = site(
            "clouds",
            &pipeline("recordings", &pair[0], &pair[1]),
            &[format!("AZURE_STORAGE_ACCOUNT_KEY={AZURITE_KEY}")],
        );
        assert_eq!(
            [site.done("clone", &[]), site.done("clone", &[])].map(|done| done["written"].clone()),
            [5_105, 0]
        );
        assert_eq!(site.done("verify", &[])["compared"], 5_105);
    }
    assert!(rclone(&["lsf", &container]).contains(&format!("{0}\n{0}.metadata\n", session(0))));
    assert_same(&s3.remote("first"), &s3.remote("last"));
    crate::support::recordings::assert_attributes(&s3, "last");
    let backup = format!("azblob-http://{account}?container=session&path=cluster");
    crate::support::backup::round_trip(
        &backup,
        vec![format!("AZURE_STORAGE_ACCOUNT_KEY={AZURITE_KEY}")],
    );
    for server in [&mut server, &mut gcs] {
        server.kill().and_then(|()| server.wait()).unwrap();
    }
    figure(
        "other-clouds",
        "5 105 objects from S3 through Azurite and a stand-in for GCS: equal by rclone",
    );
}
