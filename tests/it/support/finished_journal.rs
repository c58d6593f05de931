//! A complete journal whose source is gone, and what that source held.

use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, assert_same, now_us, uuid};
use driftless_testkit::test_size::PLANTED;
use driftless_testkit::until::PATIENCE;
use serde_json::Value;

/// A SQLite or PostgreSQL backend.
pub enum RestoreBackend {
    Sqlite(SqliteDb),
    Pg(PgDb),
}

impl RestoreBackend {
    pub fn yaml(&self) -> String {
        match self {
            Self::Sqlite(db) => db.yaml(),
            Self::Pg(db) => format!("{{ type: postgresql, conn_string: {:?} }}", db.url()),
        }
    }

    /// The source's configuration with an address where nothing exists, for commands that must not contact the source.
    pub fn gone(&self) -> String {
        match self {
            Self::Sqlite(_) => "{ type: sqlite, path: /nowhere/at/all }".to_owned(),
            Self::Pg(_) => {
                "{ type: postgresql, conn_string: \"postgresql://user@127.0.0.1:1/none\" }"
                    .to_owned()
            }
        }
    }

    pub fn dump(&self, now_us: i128) -> Vec<String> {
        match self {
            Self::Sqlite(db) => db.dump(now_us),
            Self::Pg(db) => db.dump(now_us),
        }
    }

    pub fn put(&self, item: &TeleportItem) {
        match self {
            Self::Sqlite(db) => db.put(item),
            Self::Pg(db) => db.put(item),
        }
    }

    pub fn delete(&self, key: &str) {
        match self {
            Self::Sqlite(db) => db.delete(key),
            Self::Pg(db) => db.delete(key),
        }
    }

    /// Writes hot keys and new keys, and deletes some. Returns the number of changes.
    pub fn write(&self, round: u64) -> u64 {
        for n in round * 6..round * 6 + 6 {
            let key = match n % 3 {
                0 => format!("/apps/{PLANTED}{:07}", n % 12),
                1 => format!("/apps/{PLANTED}{n:07}-new"),
                _ => format!("/tokens/{PLANTED}{:07}", n % 30),
            };
            let value = Some(format!("planted-{n}").into_bytes());
            self.put(&TeleportItem {
                key,
                value,
                expires: None,
                revision: uuid(n),
            });
        }
        let Some(last) = round.checked_sub(1) else {
            return 6;
        };
        self.delete(&format!("/apps/{PLANTED}{:07}-new", last * 6 + 1));
        7
    }

    /// Rolls back what a killed process had not committed. A read-only client cannot do that.
    pub fn recover(&self) {
        if let Self::Sqlite(db) = self {
            db.run("select count(*) from sqlite_schema;");
        }
    }

    /// The records that driftless has left in the backend.
    pub fn residue(&self) -> String {
        match self {
            Self::Sqlite(db) => db
                .query("select group_concat(name) from sqlite_schema where name like 'driftless%'"),
            Self::Pg(db) => db.run("select nspname from pg_namespace where nspname = 'driftless'"),
        }
    }
}

/// What a source held at one moment.
pub struct SourceMoment {
    pub at: String,
    pub lines: Vec<String>,
}

/// A complete journal and its source, which commands can no longer reach.
pub struct FinishedJournal {
    pub site: TestSite,
    pub source: RestoreBackend,
    pub moments: Vec<SourceMoment>,
    pub folder: tempfile::TempDir,
    pub gone: String,
}

pub fn rfc3339(now_us: i128) -> String {
    jiff::Timestamp::from_microsecond(i64::try_from(now_us).unwrap())
        .unwrap()
        .to_string()
}

pub fn snapshots(site: &TestSite) -> Vec<Value> {
    site.done("journal ls", &[])["snapshots"]
        .as_array()
        .unwrap()
        .clone()
}

impl FinishedJournal {
    /// Copies a source while it changes, and saves its content in between.
    pub fn made(
        name: &str,
        source: RestoreBackend,
        count: u64,
        work: impl Fn(&RestoreBackend, u64) -> u64,
    ) -> Self {
        Self::made_with(true, name, source, count, work)
    }

    /// The same with or without a destination.
    pub fn made_with(
        has_replica: bool,
        name: &str,
        source: RestoreBackend,
        count: u64,
        work: impl Fn(&RestoreBackend, u64) -> u64,
    ) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let site = TestSite::new(name, "");
        let sink = SqliteDb::at(folder.path().join("live"));
        let dst = RestoreBackend::Sqlite(SqliteDb::at(&sink.folder)).yaml();
        let journal = "{ enabled: true, snapshot_every: 2s }";
        site.configure(&format!(
            "name: s\nsrc: {}\ndst: {dst}\njournal: {journal}\n",
            source.yaml()
        ));
        let program = if has_replica {
            site.start("run", &[])
        } else {
            site.capture()
        };
        let journal = site.folder().join("state/s/journal");
        site.wait("a snapshot is complete", PATIENCE, || {
            journal.is_dir() && !snapshots(&site).is_empty()
        });
        let mut moments = Vec::new();
        let mut changes = shown(&site);
        for round in 0..count {
            if round == count / 2 {
                // Ensures that there are moments before and after a snapshot, however fast the rounds pass.
                let known = snapshots(&site).len();
                site.wait("another snapshot is complete", PATIENCE, || {
                    snapshots(&site).len() > known
                });
            }
            changes += work(&source, round);
            // driftless captures each read of SQLite's log as one transaction, so such a transaction must end here.
            site.wait("the changes are captured", PATIENCE, || {
                shown(&site) >= changes
            });
            moments.push(SourceMoment {
                lines: source.dump(now_us()),
                at: rfc3339(now_us()),
            });
        }
        changes += work(&source, count);
        site.wait("the last changes are captured", PATIENCE, || {
            shown(&site) >= changes
        });
        if has_replica {
            site.until_caught_up(PATIENCE);
        }
        assert!(program.stop(PATIENCE).success());
        let gone = source.gone();
        let past = Self {
            site,
            source,
            moments,
            folder,
            gone,
        };
        if let RestoreBackend::Pg(_) = past.source {
            past.site.done("forget --slot-only", &[]);
        }
        past
    }

    /// A destination that does not exist yet.
    pub fn empty(&self, name: &str) -> RestoreBackend {
        RestoreBackend::Sqlite(SqliteDb::at(self.folder.path().join(name)))
    }

    /// Sets the destination. `rest` may add further settings.
    pub fn aim(&self, dst: &RestoreBackend, rest: &str) {
        self.aim_at(&dst.yaml(), rest);
    }

    /// The same with a value for `dst:`.
    pub fn aim_at(&self, dst: &str, rest: &str) {
        let journal = "{ enabled: true, snapshot_every: 2s }";
        let yaml = format!(
            "name: s\nsrc: {}\ndst: {dst}\njournal: {journal}\n{rest}\n",
            self.gone
        );
        self.site.configure(&yaml);
    }

    /// Fails unless the destination has the state of this moment, and no records of driftless.
    pub fn assert_is(&self, dst: &RestoreBackend, moment: &SourceMoment) {
        assert_same(&moment.lines, &dst.dump(now_us()));
        assert_eq!(dst.residue(), "", "no records of driftless must be left");
    }
}

/// The number of changes in the journal.
pub fn shown(site: &TestSite) -> u64 {
    site.done("journal verify", &[])["changes"]
        .as_u64()
        .unwrap()
}
