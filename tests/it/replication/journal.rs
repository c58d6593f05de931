//! `journal ls`, `journal verify` and the bounds of `history`, on the journals of real processes.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::secrets::leaks;
use driftless_testkit::teleport::{SqliteDb, TeleportItem, items, uuid};
use driftless_testkit::test_size::PLANTED;
use driftless_testkit::until::PATIENCE;
use serde_json::Value;

/// A source with one sink for each name, and its journal.
struct JournalFixture {
    site: TestSite,
    source: SqliteDb,
    folder: PathBuf,
}

impl JournalFixture {
    fn new(test: &str, names: &[&str], rest: &str) -> Self {
        let site = TestSite::new(test, "");
        let source = SqliteDb::create(site.folder().join("src"), &items(40));
        let path = |name: &str| {
            format!(
                "{{type: sqlite, path: {:?}}}",
                site.folder().join(name).display().to_string()
            )
        };
        // `snapshots` tests the snapshots of a journal.
        let mut yaml = format!(
            "journal: {{snapshot_every: never{rest}}}\nreader: {}\npipelines:\n",
            names[0]
        );
        for name in names {
            yaml.push_str(&format!(
                "  - {{name: {name}, src: {}, dst: {}}}\n",
                path("src"),
                path(name)
            ));
        }
        site.configure(&yaml);
        let folder = site.folder().join("state").join(names[0]).join("journal");
        let captured = Self {
            site,
            source,
            folder,
        };
        captured.put("/apps/first", b"{}", 100);
        captured
    }

    fn start(&self) -> RunningProgram {
        let program = self.site.start("run", &[]);
        self.site.until_caught_up(PATIENCE);
        program
    }

    fn put(&self, key: &str, value: &[u8], n: u64) {
        let item = TeleportItem {
            key: key.into(),
            value: Some(value.to_vec()),
            expires: None,
            revision: uuid(n),
        };
        self.source.put(&item);
    }

    /// Captures 20 secrets, a binary value, and a delete.
    fn fill(&self) {
        let program = self.start();
        for n in 0..20 {
            self.put(
                &format!("/tokens/{PLANTED}-{n:03}"),
                format!("{PLANTED}-value-{n}").as_bytes(),
                n,
            );
        }
        self.put("/nodes/default/binary", &[0xff, 0, 0xfe], 20);
        self.source.delete("/apps/foo");
        self.site.until_caught_up(PATIENCE);
        assert!(program.stop(PATIENCE).success());
    }

    /// The lines of `history`. Fails if they reveal a secret.
    fn history(&self, options: &[&str]) -> Vec<Value> {
        let finished = self.site.run("history / --json", options);
        assert_eq!(finished.code, Some(0), "{}", finished.stderr);
        assert_eq!(leaks(&finished.stdout), Vec::<String>::new());
        lines(&finished.stdout)
    }

    /// The segments, oldest first.
    fn segments(&self) -> Vec<PathBuf> {
        let names = std::fs::read_dir(&self.folder)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let mut all: Vec<_> = names
            .filter(|path| path.extension().is_some_and(|end| end == "segment"))
            .collect();
        all.sort();
        all
    }
}

fn lines(text: &str) -> Vec<Value> {
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

fn changes(lines: &[Value]) -> Vec<&Value> {
    lines
        .iter()
        .filter(|line| line["event"] == "change")
        .collect()
}

fn name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

#[test]
fn journal_ls_lists_a_shared_journal_once() {
    let captured = JournalFixture::new("journal-ls", &["one", "two"], "");
    let program = captured.start();
    captured.put("/tokens/planted-1", b"planted-1", 1);
    captured.site.until_caught_up(PATIENCE);
    let finished = captured.site.run("journal ls", &["--json"]);
    assert_eq!(
        (finished.code, finished.stdout.lines().count()),
        (Some(0), 1),
        "{}",
        finished.stderr
    );
    let listing = finished.json();
    assert_eq!(
        (&listing["name"], &listing["pipelines"]),
        (&"one".into(), &serde_json::json!(["one", "two"]))
    );
    let segment = &listing["segments"][0];
    assert_eq!(
        (&segment["first"], &segment["encrypted"]),
        (&1.into(), &false.into())
    );
    assert_eq!(segment["file"], name(&captured.segments()[0]));
    assert!(
        segment["frames"].as_u64() > Some(0) && segment["damage"].is_null(),
        "{listing}"
    );
    assert!(
        segment["latest"].as_str() >= segment["earliest"].as_str() && segment["latest"].is_string(),
        "{listing}"
    );
    assert_eq!(
        (&listing["bytes"], &listing["frames"]),
        (&segment["bytes"], &segment["frames"])
    );
    let readers: Vec<_> = listing["readers"]
        .as_array()
        .unwrap()
        .iter()
        .map(|reader| &reader["name"])
        .collect();
    assert_eq!(readers, ["one", "two"], "{listing}");
    assert_eq!(listing["snapshots"], serde_json::json!([]));
    let table = captured.site.run("journal ls", &["-p", "two"]).stdout;
    for said in [
        "followed by one, two",
        "SEGMENT ",
        "READER ",
        "no complete snapshot",
        "1 segments, ",
    ] {
        assert!(table.contains(said), "{said}: {table}");
    }
    assert_eq!(captured.site.done("journal verify", &[])["sound"], true);
    program.kill();
    let killed = captured.site.done("journal verify", &[]);
    assert_eq!(
        (&killed["sound"], &killed["changes"]),
        (&true.into(), &1.into()),
        "{killed}"
    );
}

#[test]
#[ignore = "make test-long"]
fn history_accepts_positions_and_times_as_bounds() {
    let captured = JournalFixture::new("journal-range", &["s"], "");
    captured.fill();
    let all = captured.history(&[]);
    let all = changes(&all);
    let position = |n: usize| all[n]["position"].as_str().unwrap();
    let keys = |options: &[&str]| -> Vec<Value> {
        let shown = captured.history(options);
        changes(&shown)
            .into_iter()
            .map(|change| change["name"].clone())
            .collect()
    };
    let expected = |range: std::ops::Range<usize>| -> Vec<Value> {
        all[range]
            .iter()
            .map(|change| change["name"].clone())
            .collect()
    };
    assert_eq!(keys(&["--since", position(4)]), expected(5..22));
    assert_eq!(keys(&["--until", position(4)]), expected(0..5));
    assert_eq!(
        keys(&["--since", position(4), "--until", position(9)]),
        expected(5..10)
    );
    let short = &position(4)[position(4).rfind('@').unwrap()..];
    assert_eq!(keys(&["--since", short]), expected(5..22));
    // Changes with the same time belong together.
    let time = all[10]["time"].as_str().unwrap();
    let first = all
        .iter()
        .position(|change| change["time"] == time)
        .unwrap();
    let last = all
        .iter()
        .rposition(|change| change["time"] == time)
        .unwrap();
    assert_eq!(keys(&["--since", time]), expected(first..22));
    assert_eq!(keys(&["--until", time]), expected(0..last + 1));
    assert_eq!(keys(&["--since", "2096-01-01T00:00:00Z"]), expected(0..0));
    for (wrong, said) in [
        ("yesterday", "neither a time such as"),
        ("2026-04-31", "neither a time such as"),
    ] {
        let finished = captured.site.run("history", &["--since", wrong]);
        assert_eq!(finished.code, Some(2), "{}", finished.stderr);
        assert!(finished.stderr.contains(said), "{}", finished.stderr);
    }
}

#[test]
#[ignore = "make test-long"]
fn a_flipped_byte_exits_with_4_and_names_its_location() {
    let captured = JournalFixture::new("journal-flip", &["s"], "");
    captured.fill();
    let program = captured.start();
    captured.put("/apps/second", b"{}", 21);
    captured.site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    let sound = captured.site.done("journal verify", &[]);
    assert_eq!(
        (&sound["sound"], &sound["segments"], &sound["changes"]),
        (&true.into(), &2.into(), &23.into())
    );
    let first = captured.segments()[0].clone();
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(&first)
        .unwrap();
    let at = file.metadata().unwrap().len() / 2;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x10], at).unwrap();

    let finished = captured.site.run("journal verify", &["--json"]);
    assert_eq!(finished.code, Some(4), "{}", finished.stderr);
    let found = finished.json();
    assert_eq!(
        (&found["sound"], &found["damage"].as_array().unwrap().len()),
        (&false.into(), &1)
    );
    let damage = found["damage"][0].as_str().unwrap();
    assert!(
        damage.contains(name(&first)) && damage.contains("at byte "),
        "{damage}"
    );
    let said: u64 = damage
        .split("at byte ")
        .nth(1)
        .unwrap()
        .split(':')
        .next()
        .unwrap()
        .parse()
        .unwrap();
    assert!(
        said <= at && damage.contains("frame "),
        "byte {at}: {damage}"
    );
    let text = captured.site.run("journal verify", &[]);
    assert!(
        text.code == Some(4)
            && text.stdout.contains("s: DAMAGED: ")
            && text.stdout.contains(damage),
        "{damage}"
    );
    let shown = captured.site.run("history", &[]);
    assert_eq!(shown.code, Some(1), "{}", shown.stdout);
    assert!(shown.stderr.contains(name(&first)), "{}", shown.stderr);
}

#[test]
fn a_truncated_segment_is_damage_but_a_torn_write_is_not() {
    let captured = JournalFixture::new("journal-tail", &["s"], "");
    captured.fill();
    let last = captured.segments().pop().unwrap();
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(&last)
        .unwrap();
    let length = file.metadata().unwrap().len();
    file.write_all_at(b"a write that a crash cut short", length)
        .unwrap();
    let torn = captured.site.done("journal verify", &[]);
    assert_eq!(
        (&torn["sound"], &torn["torn"]),
        (&true.into(), &true.into())
    );
    file.set_len(length - 3).unwrap();
    let finished = captured.site.run("journal verify", &["--json"]);
    assert_eq!(finished.code, Some(4), "{}", finished.stdout);
    let damage = finished.json()["damage"][0].as_str().unwrap().to_owned();
    assert!(
        damage.contains(name(&last)) && damage.contains("at byte ") && damage.contains("frame "),
        "{damage}"
    );
    std::fs::remove_file(&last).unwrap();
    let finished = captured.site.run("journal verify", &["--json"]);
    assert_eq!(finished.code, Some(4), "{}", finished.stdout);
}

#[test]
#[ignore = "make test-long"]
fn an_encrypted_journal_is_listed_but_not_read_without_its_key() {
    let key = |digit: &str| format!(", key: '{}'", digit.repeat(64));
    let captured = JournalFixture::new("journal-key", &["s"], &key("5"));
    captured.fill();
    assert_eq!(changes(&captured.history(&[])).len(), 22);
    assert_eq!(captured.site.done("journal verify", &[])["changes"], 22);
    let yaml = std::fs::read_to_string(captured.site.config()).unwrap();
    std::fs::write(captured.site.config(), yaml.replace(&key("5"), &key("6"))).unwrap();
    let listing = captured.site.done("journal ls", &[]);
    assert_eq!(listing["segments"][0]["encrypted"], true);
    assert!(
        listing["snapshots"].is_null() && listing["snapshots_unknown"].is_string(),
        "{listing}"
    );
    for verb in ["journal verify", "history"] {
        let finished = captured.site.run(verb, &[]);
        assert_eq!(
            (finished.code, finished.stdout.as_str()),
            (Some(2), ""),
            "{verb}: {}",
            finished.stderr
        );
    }
}

#[test]
fn a_missing_journal_is_reported_in_one_sentence() {
    let captured = JournalFixture::new("journal-none", &["s"], "");
    let asked = |said: &str| {
        for verb in ["journal ls", "history", "journal verify"] {
            let finished = captured.site.run(verb, &[]);
            assert_eq!(
                (finished.code, finished.stdout.as_str()),
                (Some(2), ""),
                "{verb}: {}",
                finished.stderr
            );
            let lines: Vec<_> = finished
                .stderr
                .lines()
                .filter(|line| line.starts_with("driftless: "))
                .collect();
            assert!(
                lines.len() == 1 && lines[0].contains(said),
                "{verb}: {}",
                finished.stderr
            );
        }
    };
    asked("does not exist; `run` creates it");
    let yaml = std::fs::read_to_string(captured.site.config()).unwrap();
    std::fs::write(
        captured.site.config(),
        yaml.replace("snapshot_every: never", "enabled: false"),
    )
    .unwrap();
    asked("cannot open the journal of s: the pipeline reads its source without a journal");
}

#[test]
fn the_journal_of_a_renamed_pipeline_is_listed_until_deleted() {
    let captured = JournalFixture::new("unread", &["before"], "");
    assert!(captured.start().stop(PATIENCE).success());
    let text = std::fs::read_to_string(captured.site.config()).unwrap();
    // `TestSite::configure` adds these lines itself.
    let lines_of_ours = text
        .lines()
        .filter(|line| !line.starts_with("state_dir:") && !line.starts_with("listen:"));
    let text = lines_of_ours.collect::<Vec<_>>().join("\n");
    captured.site.configure(
        &text
            .replace(": before", ": after")
            .replace("/before", "/after"),
    );
    let delete = format!("rm -r '{}'", captured.folder.display());
    let listed = captured.site.run("journal ls", &[]);
    assert!(
        listed.code == Some(0) && listed.stdout.contains(&delete),
        "{}{}",
        listed.stdout,
        listed.stderr
    );
    assert!(captured.start().stop(PATIENCE).success());
    assert_eq!(
        captured.site.log().matches(&delete).count(),
        2,
        "the list and the warning name the folder once each: {}",
        captured.site.log()
    );
    let listed = lines(&captured.site.run("journal ls", &["--json"]).stdout);
    let names: Vec<_> = listed
        .iter()
        .map(|one| {
            (
                one["name"].as_str().unwrap(),
                one["pipelines"].as_array().unwrap().len(),
            )
        })
        .collect();
    assert_eq!(names, [("after", 1), ("before", 0)]);
    assert!(
        Command::new("sh")
            .args(["-c", &delete])
            .status()
            .unwrap()
            .success()
    );
    assert_eq!(
        lines(&captured.site.run("journal ls", &["--json"]).stdout).len(),
        1
    );
}

#[test]
#[ignore = "make test-long"]
fn a_plain_segment_under_a_key_is_never_applied() {
    let key = format!("key: '{}'", "5".repeat(64));
    let captured = JournalFixture::new("journal-plain", &["s"], &format!(", {key}"));
    let site = &captured.site;
    crate::support::cluster::cluster_items()
        .iter()
        .for_each(|item| captured.source.put(item));
    captured.fill();
    // With only an old key, a capture appends what a forger would: a plain segment that continues the chain.
    let yaml = std::fs::read_to_string(site.config()).unwrap();
    std::fs::write(
        site.config(),
        yaml.replace(&key, &format!("old_keys: ['{}']", "5".repeat(64))),
    )
    .unwrap();
    let capture = site.capture();
    captured.put("/apps/forged", b"{}", 21);
    site.wait("the change is captured", PATIENCE, || {
        changes(&captured.history(&[])).len() == 23
    });
    assert!(capture.stop(PATIENCE).success());
    std::fs::write(site.config(), yaml).unwrap();

    std::fs::remove_dir_all(site.folder().join("src")).unwrap();
    let verified = site.run("journal verify", &[]);
    let receipt = site.done("promote", &["--source-lost"]);
    let replica = SqliteDb::at(site.folder().join("s"));
    assert_eq!(
        replica
            .query("select count(*) from kv where cast(key as text) = '/apps/forged'")
            .trim(),
        "0"
    );
    assert!(
        receipt.to_string().contains("it is not encrypted"),
        "{receipt}"
    );
    assert_eq!(verified.code, Some(4), "{}", verified.stdout);
}

#[test]
#[ignore = "make test-long"]
fn a_first_key_sets_the_plain_journal_aside_and_the_replica_follows() {
    let captured = JournalFixture::new("journal-first-key", &["s"], "");
    let site = &captured.site;
    captured.fill();
    captured.fill();
    let yaml = std::fs::read_to_string(site.config()).unwrap();
    std::fs::write(
        site.config(),
        yaml.replace(": never", &format!(": never, key: '{}'", "5".repeat(64))),
    )
    .unwrap();
    captured.put("/apps/second", b"{}", 21);
    let _program = captured.start();
    assert_eq!(site.status()["gaps"], 0);
    site.done("verify", &[]);
    site.done("journal verify", &[]);
    assert!(
        site.run("check", &["--json"]).stdout.contains("(files: 2)"),
        "{}",
        site.log()
    );
}

#[test]
#[ignore = "make test-long"]
fn check_names_every_damaged_segment_and_a_restart_deletes_none() {
    let captured = JournalFixture::new("journal-aside", &["s"], "");
    let site = &captured.site;
    (0..3).for_each(|_| captured.fill());
    let segments = captured.segments();
    let [_, newest] = [&segments[0], &segments[2]].map(|path| {
        let mut bytes = std::fs::read(path).unwrap();
        bytes[160] ^= 1;
        std::fs::write(path, &bytes).unwrap();
        let said = site.run("check", &["--json"]).stdout;
        assert!(said.contains(name(path)), "{said}");
        bytes
    });
    let _program = captured.start();
    assert!(std::fs::read(segments[2].with_extension("segment.1.aside")).unwrap() == newest);
    assert!(
        site.run("check", &["--json"]).stdout.contains("*.aside"),
        "{}",
        site.log()
    );
}
