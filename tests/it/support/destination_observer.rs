//! Reads every version of the hot keys that was ever committed at a destination, and judges all of them.
//!
//! The store itself keeps the history, and a client that is not ours reads it afterwards. So nothing depends on how
//! fast the test looks.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use driftless_testkit::postgres;
use driftless_testkit::teleport::{PgDb, SqliteDb, items};

use crate::support::route_side::{HotKeyVersions, RouteSide, number};

/// What one transaction of the destination did to the hot keys.
#[derive(Default)]
pub struct ObservedCommit {
    /// Keys with their new versions, in order. A delete has version 0.
    pub writes: Vec<(String, u64)>,
    /// A time within the transaction in milliseconds since 1970, if the store tells one.
    pub at: Option<i64>,
}

/// A commit after which the keys of a pair had different versions.
#[derive(Debug)]
pub struct TornCommit {
    /// The commit's index in the history.
    pub commit: usize,
    /// As [`ObservedCommit::at`].
    pub at: Option<i64>,
    pub what: String,
}

/// The verdict on a history.
#[derive(Default)]
pub struct HistoryVerdict {
    /// The number of commits that wrote hot keys.
    pub commits: usize,
    pub went_back: Vec<String>,
    /// `None` if the store does not tell where its transactions end.
    pub halves: Option<Vec<TornCommit>>,
}

/// The history of a destination's hot keys, from one moment on.
pub struct DestinationObserver {
    side: RouteSide,
    first: HotKeyVersions,
    /// Where the history begins: SQLite's change counter, etcd's revision, or a number of stream records.
    from: i64,
    /// Whether the observer has switched on the table's stream.
    owns_stream: bool,
}

impl DestinationObserver {
    /// Begins the history of a consistent destination. Unless that is SQLite, nothing may write to it meanwhile.
    pub fn start(side: &RouteSide) -> Self {
        let begun = |from, owns_stream| Self {
            side: side.clone(),
            first: side.hot(),
            from,
            owns_stream,
        };
        match side {
            // The triggers' table begins with the rows that are there.
            RouteSide::Sqlite(db) => Self {
                side: side.clone(),
                first: HotKeyVersions::new(),
                from: record(db),
                owns_stream: false,
            },
            RouteSide::Pg(db) => {
                DecodedTransactions::start(db);
                begun(0, false)
            }
            RouteSide::Firestore(db, _) => begun(db.history(Some("/hot/")).len() as i64, false),
            RouteSide::Etcd(db, _) => begun(db.server.revision(), false),
            RouteSide::Dynamo(db, _) => match crate::support::dynamodb_table::hot_records(db) {
                Some(records) => begun(records.len() as i64, false),
                None => {
                    db.stream(true);
                    begun(0, true)
                }
            },
        }
    }

    /// The commits so far, and whether each of them is a whole transaction of the store.
    fn history(&self) -> (Vec<ObservedCommit>, bool) {
        let (mut commits, are_whole) = match &self.side {
            RouteSide::Sqlite(db) => (recorded(db, self.from), true),
            RouteSide::Pg(db) => (
                DecodedTransactions::transactions(db)
                    .iter()
                    .map(|rows| hot_rows(rows))
                    .collect(),
                true,
            ),
            RouteSide::Etcd(db, _) => {
                let commit = |writes: Vec<(String, Option<String>)>| {
                    let versions = writes
                        .into_iter()
                        .map(|(key, value)| (key, value.as_deref().map_or(0, number)));
                    ObservedCommit {
                        writes: versions.collect(),
                        at: None,
                    }
                };
                (
                    revisions(db, "/hot/", self.from)
                        .into_iter()
                        .map(commit)
                        .collect(),
                    true,
                )
            }
            RouteSide::Dynamo(db, _) => {
                crate::support::dynamodb_table::history(db, self.from as usize)
            }
            // Firestore has no log, so these are samples.
            RouteSide::Firestore(db, _) => {
                let commit = |state| ObservedCommit {
                    writes: crate::support::route_side::versions(state)
                        .into_iter()
                        .collect(),
                    at: None,
                };
                (
                    db.history(Some("/hot/"))[self.from as usize..]
                        .iter()
                        .map(commit)
                        .collect(),
                    true,
                )
            }
        };
        commits.retain(|commit| !commit.writes.is_empty());
        (commits, are_whole)
    }

    /// The index that the next commit will have.
    pub fn position(&self) -> usize {
        self.history().0.len()
    }

    /// Judges the history of a destination that no longer changes. Fails unless the hot keys have changed, and the
    /// history leads to the versions that the destination has now: an observer that is blind must not pass.
    pub fn finish(self) -> HistoryVerdict {
        let (history, are_whole) = self.history();
        let mut state = self.first;
        let mut went_back = Vec::new();
        let mut halves = Vec::new();
        for (index, commit) in history.iter().enumerate() {
            // Readers see only the last write of a key in a transaction.
            for (key, version) in commit.writes.iter().cloned().collect::<HotKeyVersions>() {
                let last = state.insert(key.clone(), version).unwrap_or(0);
                if version < last {
                    went_back.push(format!("{key}: {last} then {version}"));
                }
            }
            state.retain(|_, version| *version > 0);
            halves.extend(torn(&state).map(|what| TornCommit {
                commit: index,
                at: commit.at,
                what,
            }));
        }
        assert!(
            history.len() > 1,
            "the history has only {} commits",
            history.len()
        );
        assert_eq!(
            state,
            self.side.hot(),
            "the history must end with the destination's versions"
        );
        match &self.side {
            RouteSide::Pg(db) => DecodedTransactions::end(db),
            RouteSide::Firestore(db, _) => drop(db.history(None)),
            RouteSide::Dynamo(db, _) if self.owns_stream => db.stream(false),
            _ => {}
        }
        HistoryVerdict {
            commits: history.len(),
            went_back,
            halves: are_whole.then_some(halves),
        }
    }
}

/// Describes the first pair whose keys differ, or of which one is missing.
fn torn(state: &HotKeyVersions) -> Option<String> {
    let mut pairs: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (key, version) in state {
        pairs
            .entry(key.rsplit_once('/').unwrap().0)
            .or_default()
            .push(*version);
    }
    let (pair, versions) = pairs
        .into_iter()
        .find(|(_, versions)| !matches!(versions[..], [a, b] if a == b))?;
    Some(format!("{pair}: {versions:?}"))
}

/// A trigger does not know its transaction. But each transaction of driftless begins with a change of its lane's row,
/// which leaves a row without a key here. [`recorded`] does not trust that, and compares with SQLite's own count.
const TRIGGERS: &str = "
    create table observed (id integer primary key, key text, value text,
        at integer default (cast(round((julianday('now') - 2440587.5) * 86400000) as integer)));
    insert into observed (key) values (null);
    insert into observed (key, value) select key, cast(value as text) from kv where key like '/hot/%';
    create trigger observe_insert after insert on kv when new.key like '/hot/%'
        begin insert into observed (key, value) values (new.key, cast(new.value as text)); end;
    create trigger observe_update after update on kv when new.key like '/hot/%'
        begin insert into observed (key, value) values (new.key, cast(new.value as text)); end;
    create trigger observe_delete after delete on kv when old.key like '/hot/%'
        begin insert into observed (key, value) values (old.key, 'v0'); end;
    create trigger observe_transaction after update on driftless_lane
        when new.number != old.number or new.epoch != old.epoch
        begin insert into observed (key) values (null); end;";

/// Runs `work` while no other program can use the file. Also returns the file's change counter before that, which
/// SQLite raises with each transaction that writes, unless it uses a WAL.
fn locked<T>(db: &SqliteDb, work: impl FnOnce(&rusqlite::Connection) -> T) -> (T, i64) {
    // Closing this file releases all locks of the process on it, so it must outlive the connection.
    let file = File::open(db.file()).unwrap();
    let connection = rusqlite::Connection::open(db.file()).unwrap();
    connection.busy_timeout(Duration::from_secs(120)).unwrap();
    connection.execute_batch("begin exclusive").unwrap();
    let mut counter = [0; 4];
    file.read_exact_at(&mut counter, 24).unwrap();
    let done = work(&connection);
    // Each write of the control record is a transaction without data, and raises its version by one.
    let version =
        "select json_extract(record, '$.version') from driftless_control where record != ''";
    let of_control: i64 = connection
        .query_row(version, [], |row| row.get(0))
        .unwrap_or(0);
    connection.execute_batch("commit").unwrap();
    (done, i64::from(u32::from_be_bytes(counter)) - of_control)
}

/// Lets triggers record the hot keys from now on. Returns the change counter.
fn record(db: &SqliteDb) -> i64 {
    locked(db, |connection| connection.execute_batch(TRIGGERS).unwrap()).1
}

/// What the triggers have recorded since the change counter was `from`.
fn recorded(db: &SqliteDb, from: i64) -> Vec<ObservedCommit> {
    let (rows, counter) = locked(db, |connection| {
        let mut query = connection
            .prepare("select key, value, at from observed order by id")
            .unwrap();
        let rows = query
            .query_map([], |row| {
                <(Option<String>, Option<String>, i64)>::try_from(row)
            })
            .unwrap();
        rows.map(Result::unwrap).collect::<Vec<_>>()
    });
    let mut commits: Vec<ObservedCommit> = Vec::new();
    for (key, value, at) in rows {
        match key.zip(value) {
            Some((key, value)) => commits
                .last_mut()
                .unwrap()
                .writes
                .push((key, number(&value))),
            None => commits.push(ObservedCommit {
                writes: Vec::new(),
                at: Some(at),
            }),
        }
    }
    assert_eq!(
        commits.len() as i64,
        counter - from,
        "SQLite has counted other transactions than the triggers"
    );
    commits
}

/// The transactions of a PostgreSQL database, as the server's own plugin `test_decoding` prints them.
pub struct DecodedTransactions;

impl DecodedTransactions {
    const SLOT: &str = "('observer_' || md5(current_database()))::name";

    /// Lets the server keep all transactions from now on.
    pub fn start(db: &PgDb) {
        db.run(&format!(
            "select pg_create_logical_replication_slot({}, 'test_decoding')",
            Self::SLOT
        ));
    }

    /// The changed rows of each transaction, in the order of the commits.
    pub fn transactions(db: &PgDb) -> Vec<Vec<String>> {
        // Only what is flushed gets decoded, and a commit may have been asynchronous.
        db.run("set synchronous_commit = on; select pg_logical_emit_message(true, 'flush', '')");
        let all = db.run(&format!(
            "select data from pg_logical_slot_peek_changes({}, null, null)",
            Self::SLOT
        ));
        let mut transactions: Vec<Vec<String>> = Vec::new();
        for line in all.lines() {
            match line.strip_prefix("table ") {
                Some(row) => transactions.last_mut().unwrap().push(row.to_owned()),
                None if line.starts_with("BEGIN") => transactions.push(Vec::new()),
                None => {}
            }
        }
        transactions
    }

    /// The newest value of a column in a row such as `public.t: UPDATE: id[integer]:7`. It must not contain a space.
    pub fn column<'a>(row: &'a str, name: &str) -> Option<&'a str> {
        // An update may show the old row first.
        row.rsplit_once(&format!(" {name}["))?
            .1
            .split_once("]:")?
            .1
            .split(' ')
            .next()
    }

    pub fn end(db: &PgDb) {
        db.run(&format!("select pg_drop_replication_slot({})", Self::SLOT));
    }
}

fn hot_rows(rows: &[String]) -> ObservedCommit {
    let text = |quoted: &str| {
        let hex = quoted.trim_matches('\'').strip_prefix("\\x").unwrap();
        let byte = |at| char::from(u8::from_str_radix(&hex[at..at + 2], 16).unwrap());
        (0..hex.len()).step_by(2).map(byte).collect::<String>()
    };
    let write = |row: &String| {
        let key = text(
            DecodedTransactions::column(row, "key")
                .unwrap_or_else(|| panic!("a change without a key: {row}")),
        );
        let version = || {
            DecodedTransactions::column(row, "value")
                .filter(|_| !row.contains(": DELETE: "))
                .map_or(0, |value| number(&text(value)))
        };
        key.starts_with("/hot/").then(|| (key.clone(), version()))
    };
    ObservedCommit {
        writes: rows
            .iter()
            .filter(|row| row.starts_with("public.kv:"))
            .filter_map(write)
            .collect(),
        at: None,
    }
}

/// The puts and deletes of Teleport's keys under `prefix` in each revision after `from`, as `etcdctl watch` shows them.
/// No other test may use the server, because it could compact these revisions.
pub fn revisions(
    db: &driftless_testkit::etcd_backend::EtcdDb,
    prefix: &str,
    from: i64,
) -> Vec<Vec<(String, Option<String>)>> {
    use std::io::{BufRead as _, BufReader};

    use base64::prelude::{BASE64_STANDARD, Engine as _};

    // `etcdctl` buffers all that it watches, which for a whole replica is gigabytes.
    let watched = format!("{}{prefix}", db.prefix);

    // A watch never ends by itself, so it is read up to this put.
    let end = format!("{watched}observer-end");
    let earlier = db.server.revision();
    db.server.put(&end, "");
    db.server.ctl(&["del", &end]);
    let mut watch = db.server.ctl_command(&[
        "watch",
        "--prefix",
        &watched,
        "-w",
        "json",
        &format!("--rev={}", from + 1),
    ]);
    let mut watch = watch.stdout(std::process::Stdio::piped()).spawn().unwrap();
    let decode =
        |text: &str| String::from_utf8_lossy(&BASE64_STANDARD.decode(text).unwrap()).into_owned();
    let mut all = BTreeMap::<i64, Vec<_>>::new();
    let mut has_ended = false;
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    while !has_ended && let Some(line) = lines.next() {
        let said: serde_json::Value = serde_json::from_str(&line.unwrap()).unwrap();
        for kv in said["Events"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|event| &event["kv"])
        {
            let key = decode(kv["key"].as_str().unwrap());
            let revision = kv["mod_revision"].as_i64().unwrap();
            if key == end {
                has_ended |= revision > earlier;
            } else if let Some(key) = key.strip_prefix(&db.prefix) {
                let value = kv["value"].as_str().map(|value| decode(&decode(value)));
                all.entry(revision)
                    .or_default()
                    .push((key.to_owned(), value));
            }
        }
    }
    watch.kill().and_then(|()| watch.wait()).unwrap();
    assert!(has_ended, "the watch has ended early");
    all.into_values().collect()
}

/// Commits a whole pair, half of one, its other half, a step back, and a step forward that hides it. `commit` writes
/// its keys in one transaction.
fn finds_planted_faults(side: &RouteSide, commit: impl Fn(&[(String, String)])) {
    let commit = |halves: &[&str], n: u64| {
        commit(
            &halves
                .iter()
                .map(|half| (format!("/hot/000/{half}"), format!("v{n}")))
                .collect::<Vec<_>>(),
        );
    };
    commit(&["a", "b"], 1);
    let observer = DestinationObserver::start(side);
    commit(&["a", "b"], 2);
    let half = observer.position();
    commit(&["a"], 4);
    commit(&["b"], 4);
    commit(&["a", "b"], 3);
    commit(&["a", "b"], 5);
    let seen = observer.finish();
    assert_eq!(
        seen.went_back,
        ["/hot/000/a: 4 then 3", "/hot/000/b: 4 then 3"]
    );
    let halves: Vec<_> = seen
        .halves
        .unwrap()
        .into_iter()
        .map(|half| (half.commit, half.what))
        .collect();
    assert_eq!(halves, [(half, "/hot/000: [4, 2]".to_owned())]);
}

fn statements(side: &RouteSide, writes: &[(String, String)]) -> String {
    writes
        .iter()
        .map(|(key, value)| side.put(key, value, 1))
        .collect()
}

/// A file with as much of a lane as the triggers need.
fn file_with_lane(folder: &std::path::Path) -> (RouteSide, std::sync::Arc<SqliteDb>) {
    let side = RouteSide::sqlite(folder, Some(&items(1)));
    let RouteSide::Sqlite(db) = side.clone() else {
        unreachable!("the side is SQLite")
    };
    db.run("create table driftless_lane as select 1 as epoch, 1 as number;");
    (side, db)
}

#[test]
fn planted_faults_are_found_in_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let (side, db) = file_with_lane(folder.path());
    finds_planted_faults(&side, |writes| {
        let sql = format!(
            "begin; update driftless_lane set number = number + 1; {} commit;",
            statements(&side, writes)
        );
        rusqlite::Connection::open(db.file())
            .unwrap()
            .execute_batch(&sql)
            .unwrap();
    });
}

#[test]
fn a_transaction_that_bypasses_the_lane_is_found_in_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let (side, _) = file_with_lane(folder.path());
    let observer = DestinationObserver::start(&side);
    side.set("/hot/000/a", "v1");
    let panic =
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| observer.position())).unwrap_err();
    assert!(
        panic
            .downcast_ref::<String>()
            .unwrap()
            .contains("SQLite has counted other transactions")
    );
}

#[test]
fn planted_faults_are_found_in_postgresql() {
    let side = RouteSide::pg(postgres::secondary(), "observer", Some(&items(1)));
    let RouteSide::Pg(db) = &side else {
        unreachable!("the side is PostgreSQL")
    };
    finds_planted_faults(&side, |writes| {
        drop(db.run(&format!("begin; {} commit;", statements(&side, writes))))
    });
}

#[test]
fn planted_faults_are_found_in_etcd() {
    use driftless_testkit::etcd::{EtcdRelease, base64};
    let side = RouteSide::own_etcd("observer", EtcdRelease::Old, &[]);
    let RouteSide::Etcd(db, _) = &side else {
        unreachable!("the side is etcd")
    };
    let put = |(key, value): &(String, String)| {
        (db.stored(key), Some(base64(value.as_bytes()).into_bytes()))
    };
    finds_planted_faults(&side, |writes| {
        db.server.write(&writes.iter().map(put).collect::<Vec<_>>())
    });
    db.server.kill();
}

#[test]
fn planted_faults_are_found_in_dynamodb() {
    use driftless_testkit::boto::{simulated, value};
    let side = RouteSide::dynamo(simulated(&serde_json::json!({})), "observer", Some(&[]));
    let RouteSide::Dynamo(db, _) = &side else {
        unreachable!("the side is DynamoDB")
    };
    let put = |(key, text): &(String, String)| (key.clone(), Some(value(text.as_bytes())));
    finds_planted_faults(&side, |writes| {
        db.server
            .write(&db.table, &writes.iter().map(put).collect::<Vec<_>>())
    });
}
