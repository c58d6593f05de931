//! Restores and replays from a journal. The state at random moments must match the writer's own log, and a test cluster
//! must get no secrets.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use driftless_testkit::postgres;
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{
    PgDb, TeleportItem, assert_same, expected, hex, items, now_us, uuid,
};
use driftless_testkit::test_size::{PLANTED, figure, pick};

use crate::support::filtered_cluster::{cluster, delete, dumped, expiring, files_with, item, put};
use crate::support::finished_journal::{rfc3339, shown, snapshots};
use crate::support::history::proven_now;
use crate::support::route_side::RouteSide;

const PATIENCE: Duration = Duration::from_secs(300);

/// Random-looking numbers that are the same for the same seed (Steele, Lea, Flood: SplitMix64).
struct SplitMix64(u64);

impl SplitMix64 {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit
    }
}

/// What a transaction did to each key it touched.
type TransactionEffects = Vec<(String, Option<TeleportItem>)>;

/// A transaction of one to eight statements: inserts, updates and deletes, sometimes several for one key.
fn transaction(
    chance: &mut SplitMix64,
    keys: u64,
    number: u64,
    sql: &mut String,
) -> TransactionEffects {
    let mut done = Vec::new();
    // Reads the server's clock before the transaction begins and after its commit.
    sql.push_str(
        "select floor(extract(epoch from clock_timestamp()) * 1000000)::bigint;\nbegin;\n",
    );
    for statement in 0..=chance.below(8) {
        let key = format!("/apps/{PLANTED}{:06}", chance.below(keys));
        let at = hex(key.as_bytes());
        if chance.below(5) == 0 {
            writeln!(sql, "delete from kv where key = '\\x{at}';").unwrap();
            done.push((key, None));
            continue;
        }
        let value = format!(
            "{{\"n\":{number},\"s\":{statement},\"fill\":\"{}\"}}",
            "x".repeat(chance.below(600) as usize)
        );
        let item = TeleportItem {
            key: key.clone(),
            value: Some(value.into_bytes()),
            expires: None,
            revision: uuid(number * 16 + statement),
        };
        let value = hex(item.value.as_deref().unwrap());
        let revision = &item.revision;
        writeln!(
            sql,
            "insert into kv (key, value, expires, revision) values ('\\x{at}', '\\x{value}', null, '{revision}') \
             on conflict (key) do update set value = excluded.value, revision = excluded.revision;"
        )
        .unwrap();
        done.push((key, Some(item)));
    }
    sql.push_str(
        "commit;\nselect floor(extract(epoch from clock_timestamp()) * 1000000)::bigint;\n",
    );
    done
}

/// The writer's own log: what each transaction did, and the server's clock before and after it, in microseconds.
struct WorkloadLog {
    begun: BTreeMap<String, TeleportItem>,
    done: Vec<TransactionEffects>,
    clock: Vec<(i128, i128)>,
}

impl WorkloadLog {
    /// Writes for this long, through one `psql` that executes statements as they arrive.
    fn written(
        db: &PgDb,
        begun: &[TeleportItem],
        span: Duration,
        chance: &mut SplitMix64,
        folder: &std::path::Path,
    ) -> Self {
        let told = folder.join("clock");
        let mut command = db.psql();
        command
            .stdin(Stdio::piped())
            .stdout(std::fs::File::create(&told).unwrap());
        let mut client = command.spawn().unwrap();
        let mut input = client.stdin.take().unwrap();
        let deadline = Instant::now() + span;
        let mut done = Vec::new();
        let mut sql = String::new();
        while Instant::now() < deadline {
            sql.clear();
            for _ in 0..20 {
                done.push(transaction(
                    chance,
                    begun.len() as u64 * 2,
                    done.len() as u64,
                    &mut sql,
                ));
            }
            // The pipe is short, so this loop cannot run ahead of the server.
            input.write_all(sql.as_bytes()).unwrap();
        }
        drop(input);
        assert!(client.wait().unwrap().success());
        let text = std::fs::read_to_string(&told).unwrap();
        let clock: Vec<i128> = text
            .split_whitespace()
            .map(|word| word.parse().unwrap())
            .collect();
        let clock: Vec<_> = clock.chunks(2).map(|pair| (pair[0], pair[1])).collect();
        assert_eq!(clock.len(), done.len());
        Self {
            begun: begun
                .iter()
                .map(|item| (item.key.clone(), item.clone()))
                .collect(),
            done,
            clock,
        }
    }

    /// What the source held between transaction `number` and the next one.
    fn state(&self, number: usize) -> Vec<TeleportItem> {
        let mut state = self.begun.clone();
        for (key, item) in self.done[..=number].iter().flatten() {
            match item {
                Some(item) => drop(state.insert(key.clone(), item.clone())),
                None => drop(state.remove(key)),
            }
        }
        state.into_values().collect()
    }

    /// A random moment between two transactions after `since`, and the number of the transaction before it.
    fn instant(&self, chance: &mut SplitMix64, since: i128) -> (usize, i128) {
        loop {
            let number = chance.below(self.done.len() as u64 - 1) as usize;
            let low = self.clock[number].1;
            let high = self.clock[number + 1].0;
            // `low` is the clock after a commit, and `high` the clock before the next transaction.
            if low > since && high > low {
                return (number, low + chance.below((high - low) as u64) as i128);
            }
        }
    }
}

#[test]
#[ignore = "make test-long"]
fn restore_at_random_moments_matches_the_writers_log() {
    let seed = now_us() as u64;
    let mut chance = SplitMix64(seed);
    let folder = tempfile::tempdir().unwrap();
    let begun = items(pick(300, 20_000));
    let source = PgDb::create(postgres::primary(), "past", &begun);
    let site = TestSite::new("past", "");
    let yaml = |src: &str, dst: &str| {
        format!(
            "name: past\nsrc: {src}\ndst: {dst}\njournal: {{ enabled: true, snapshot_every: {} }}\n\
             brake: {{ enabled: false }} # A fifth of the statements are deletes.\n",
            pick("1s", "10s")
        )
    };
    let src = format!("{{ type: postgresql, conn_string: {:?} }}", source.url());
    let sqlite = |name: &str| format!("{{ type: sqlite, path: {:?} }}", folder.path().join(name));
    site.configure(&yaml(&src, &sqlite("live")));
    let program = site.start("run", &[]);
    let journal = site.folder().join("state/past/journal");
    site.wait("a snapshot is complete", PATIENCE, || {
        journal.is_dir() && !snapshots(&site).is_empty()
    });
    let span = Duration::from_secs(pick(4, 60));
    let log = WorkloadLog::written(&source, &begun, span, &mut chance, folder.path());
    site.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
    site.done("forget --slot-only", &[]);

    let all = snapshots(&site);
    let ended: jiff::Timestamp = all[0]["ended"].as_str().unwrap().parse().unwrap();
    let count = pick(4, 20);
    let mut took = Vec::new();
    for number in 0..count {
        let (transaction, instant) = log.instant(&mut chance, i128::from(ended.as_microsecond()));
        let side = match number % 4 {
            0 => RouteSide::pg(postgres::secondary(), "past", None),
            _ => RouteSide::sqlite(&folder.path().join(format!("restored-{number}")), None),
        };
        site.configure(&yaml(
            "{ type: postgresql, conn_string: \"postgresql://user@127.0.0.1:1/none\" }",
            &side.yaml(),
        ));
        let done = site.done("restore", &["--at", &rfc3339(instant)]);
        let now = now_us();
        let state = log.state(transaction);
        println!(
            "seed {seed}: instant {number} is {}, after transaction {transaction}",
            rfc3339(instant)
        );
        assert_same(&expected(&state, now), &side.dump(now));
        took.push(done["seconds"].as_f64().unwrap());
        if let RouteSide::Sqlite(db) = &side {
            std::fs::remove_dir_all(&db.folder).unwrap();
        }
    }
    took.sort_by(f64::total_cmp);
    let changes: usize = log.done.iter().map(Vec::len).sum();
    figure(
        "point-in-time-recovery",
        format!(
            "{count} of {count} random instants equal to the writer's log: {} transactions with {changes} changes in {} s over \
             {} items, {} snapshots; a restore took {:.2} s (median), {:.2} s (longest); seed {seed}",
            log.done.len(),
            span.as_secs(),
            begun.len(),
            all.len(),
            took[took.len() / 2],
            took[took.len() - 1]
        ),
    );
}

/// The folder with all files of a destination.
fn place_of(side: &RouteSide) -> PathBuf {
    match side {
        RouteSide::Sqlite(db) => db.folder.clone(),
        RouteSide::Pg(db) => db.server.data.clone(),
        _ => panic!("this test does not use that backend"),
    }
}

fn assert_nowhere(side: &RouteSide, site: &TestSite, canary: &str) {
    assert_eq!(
        files_with(&place_of(side), canary),
        Vec::<PathBuf>::new(),
        "{canary} reached the destination"
    );
    let coded = hex(canary.as_bytes());
    for text in [dumped(side), site.log().to_lowercase()] {
        assert!(
            !text.contains(&canary.to_lowercase()) && !text.contains(&coded),
            "{canary} is in the dump or the log"
        );
    }
}

/// Changes a cluster that has a secret in each class. Returns the number of changes, and adds the visible
/// ones to `shown`.
fn happens(source: &RouteSide, canary: &str, shown: &mut Vec<TeleportItem>, rounds: usize) -> u64 {
    let secret = format!("{{\"s\":\"{canary}\"}}");
    let mut changes = 0;
    for round in 0..rounds {
        let held = [
            "/authorities/host/new",
            "/web/users/bob/pwd",
            "/web/users/bob/mfa/1",
            "/new/class/x",
            "/tokens/fixed",
        ];
        for key in held {
            put(
                source,
                &TeleportItem {
                    revision: uuid(round as u64),
                    ..item(key, &secret)
                },
            );
        }
        for key in [
            format!("/tokens/{canary}-{round}-later"),
            format!("/web/sessions/{canary}-{round}-later"),
        ] {
            put(source, &expiring(&key, &secret));
            delete(source, &key);
        }
        let role = item(&format!("/roles/later-{round}/params"), "{}");
        put(source, &role);
        shown.push(role);
        changes += held.len() as u64 + 5;
    }
    let bob = |value: String| item("/web/users/bob/params", &value);
    let whole = bob(format!(
        "{{\"spec\":{{\"local_auth\":\"{canary}\"}},\"n\":1.0}}"
    ));
    put(source, &whole);
    shown.push(TeleportItem {
        revision: whole.revision,
        ..bob("{\"spec\":{},\"n\":1.0}".to_owned())
    });
    changes + 1
}

#[test]
#[ignore = "make test-long"]
fn test_cluster_gets_no_secret_from_restore_or_replay() {
    let mut searched = 0;
    for route in ["ss", "sp", "ps", "pp"] {
        let canary = format!("Canary-Past-{route}-{}", std::process::id());
        let folder = tempfile::tempdir().unwrap();
        let (all, before) = cluster(&canary);
        let source = match &route[..1] {
            "s" => RouteSide::sqlite(&folder.path().join("src"), Some(&all)),
            _ => RouteSide::pg(postgres::primary(), "past_test", Some(&all)),
        };
        let sink = |name: &str| match &route[1..] {
            "s" => RouteSide::sqlite(&folder.path().join(name), None),
            _ => RouteSide::pg(postgres::own("searched", &[]), "past_test", None),
        };
        let site = TestSite::watched(&format!("past-{route}"), "");
        let aim = |side: &RouteSide, rest: &str| {
            let src = source.yaml();
            let dst = side.yaml();
            let journal = "{ enabled: true, snapshot_every: 1s }";
            site.configure(&format!(
                "name: past_{route}\nsrc: {src}\ndst: {dst}\njournal: {journal}\n{rest}"
            ));
        };
        let restored = sink("restored");
        let replayed = sink("replayed");
        aim(&restored, "");
        let capture = site.capture();
        let journal = site.folder().join(format!("state/past_{route}/journal"));
        site.wait("a snapshot is complete", PATIENCE, || {
            journal.is_dir() && !snapshots(&site).is_empty()
        });
        let begin = rfc3339(now_us());
        let mut after = before.clone();
        let changes = happens(&source, &canary, &mut after, pick(2, 40));
        site.wait("the journal has all changes", PATIENCE, || {
            shown(&site) >= changes
        });
        let end = proven_now(&site);
        assert!(capture.stop(PATIENCE).success());
        if let RouteSide::Pg(_) = source {
            drop(site.run("forget --slot-only", &[]));
        }
        assert!(
            !files_with(&site.folder().join("state"), &canary).is_empty(),
            "the journal must contain the secrets"
        );

        aim(&restored, "profile: test-cluster\n");
        site.done("restore", &["--at", &end]);
        assert_same(&expected(&after, now_us()), &restored.dump(now_us()));
        assert_nowhere(&restored, &site, &canary);

        // A test cluster that already runs, with its own authorities.
        aim(&replayed, "profile: test-cluster\n");
        site.done("restore", &["--at", &begin]);
        let own = item("/authorities/host/test.example.com", "its own");
        put(&replayed, &own);
        let range = ["--since", &begin, "--until", &end];
        let refused = site.run("replay", &range);
        assert_eq!(refused.code, Some(2), "{}", refused.stderr);
        assert!(refused.stderr.contains("authorities"), "{}", refused.stderr);
        site.done("replay", &[&range[..], &["--force"]].concat());
        let own = [after.clone(), vec![own]].concat();
        assert_same(&expected(&own, now_us()), &replayed.dump(now_us()));
        assert_nowhere(&replayed, &site, &canary);
        searched += changes as usize + all.len();
    }
    figure(
        "test-cluster",
        format!(
            "no byte of {searched} items and changes with a planted secret in every class that the profile leaves out, in the \
             files and dumps of eight destinations: four kinds of route, each by restore and by replay"
        ),
    );
}
