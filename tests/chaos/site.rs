//! One of the two regions: a backend, audit events, recordings, and the way from driftless to them.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use driftless_testkit::etcd::{FaultProxy, NetworkFault};
use driftless_testkit::postgres;
use driftless_testkit::sqlite::SqliteLockHolder;
use driftless_testkit::teleport::uuid;
use jiff::Timestamp;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::{Value, json};

use crate::backend::{BackendKind, ChaosBackend};

/// The indexes of the sites, and their keys in the file.
pub const SRC: usize = 0;
pub const DST: usize = 1;
pub const SITE_NAMES: [&str; 2] = ["src", "dst"];

/// How driftless fails to reach a site. Files cannot be silent: in both cases they do not open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteOutage {
    Cut,
    Silent,
}

pub struct ChaosSite {
    /// The cluster and the tester reach it even in an outage.
    pub backend: ChaosBackend,
    pub yaml: String,
    pub uri: String,
    /// Where driftless looks for the site's files. In an outage this is a plain file, so nothing can be created below.
    pub mount: PathBuf,
    proxy: Option<FaultProxy>,
    outage: Option<SiteOutage>,
}

impl ChaosSite {
    pub fn start(index: usize, kind: BackendKind, root: &Path) -> Self {
        let mount = root.join(SITE_NAMES[index]);
        create_folders(&mount);
        fs::write(mount.with_extension("away"), "").unwrap();

        let backend = ChaosBackend::start(
            kind,
            &mount,
            [postgres::primary, postgres::secondary][index],
        );
        let proxy = backend.port().map(FaultProxy::to);
        let (yaml, uri) = backend.addresses(proxy.as_ref().map(|proxy| proxy.port));
        Self {
            backend,
            yaml,
            uri,
            mount,
            proxy,
            outage: None,
        }
    }

    pub fn is_reachable(&self) -> bool {
        self.outage.is_none()
    }

    fn folder(&self) -> PathBuf {
        self.mount
            .with_extension(if self.is_reachable() { "" } else { "away" })
    }

    pub fn set_outage(&mut self, outage: Option<SiteOutage>) {
        if outage.is_some() != self.outage.is_some() {
            let _lock = self.lock_file();
            renameat_with(
                CWD,
                &self.mount,
                CWD,
                self.mount.with_extension("away"),
                RenameFlags::EXCHANGE,
            )
            .unwrap();
        }
        self.outage = outage;

        let folder = self.folder();
        if let ChaosBackend::Sqlite(db) = &mut self.backend {
            db.folder = folder.join("backend");
        }
        self.set_weather(outage);
    }

    /// Keeps others out of a SQLite file, which must not move in the middle of a transaction.
    fn lock_file(&self) -> Option<SqliteLockHolder> {
        let file = self.folder().join("backend/sqlite.db");
        file.exists()
            .then(|| SqliteLockHolder::by_another_process(&file, "begin exclusive"))
    }

    fn set_weather(&self, outage: Option<SiteOutage>) {
        let Some(proxy) = &self.proxy else { return };
        proxy.set(match outage {
            None => NetworkFault::Fair,
            Some(SiteOutage::Cut) => NetworkFault::Cut,
            Some(SiteOutage::Silent) => NetworkFault::Silent,
        });
    }

    pub fn dump(&self) {
        self.backend.dump(&self.mount.with_extension("dump"));
    }

    pub fn load_dump(&self) {
        self.set_weather(Some(SiteOutage::Cut));
        self.backend.load(&self.mount.with_extension("dump"));
        self.set_weather(self.outage);
    }

    pub fn destroy_backend(&self) {
        let _lock = self.lock_file();
        self.set_weather(Some(SiteOutage::Cut));
        self.backend.destroy();
        self.set_weather(self.outage);
    }

    /// Moves the site's files into the folder `disk`, and leaves empty folders. The site must be reachable.
    pub fn move_files(&self, disk: &Path) {
        fs::rename(&self.mount, disk.join(self.mount.file_name().unwrap())).unwrap();
        create_folders(&self.mount);
    }

    pub fn is_sqlite(&self) -> bool {
        matches!(self.backend, ChaosBackend::Sqlite(_))
    }

    /// Writes an audit event and a recording.
    pub fn record_session(&self, serial: u64) {
        let now = Timestamp::now();
        let id = uuid(serial);
        let folder = self.folder();

        let event = json!({"uid": id, "time": format!("{now:.3}"), "event": "user.login", "ei": 0});
        let path = folder.join(format!("log/auth/{}.00:00:00.log", now.strftime("%F")));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let mut log = fs::File::options()
            .append(true)
            .create(true)
            .open(path)
            .unwrap();
        log.write_all(format!("{event}\n").as_bytes()).unwrap();

        fs::write(folder.join("upload"), &id).unwrap();
        fs::rename(
            folder.join("upload"),
            folder.join(format!("recordings/{id}.tar")),
        )
        .unwrap();
    }

    pub fn sessions(&self) -> BTreeSet<String> {
        sessions_in(&self.folder())
    }
}

/// Creates the folders of a site's audit events and recordings.
pub fn create_folders(mount: &Path) {
    fs::create_dir_all(mount.join("log")).unwrap();
    fs::create_dir_all(mount.join("recordings")).unwrap();
}

/// Names all audit events and recordings.
pub fn sessions_in(folder: &Path) -> BTreeSet<String> {
    let logs = read_files(&folder.join("log"), "log");
    let events = logs
        .iter()
        .flat_map(|log| log.lines())
        .flat_map(serde_json::from_str::<Value>);
    let events = events.map(|event| format!("event {}", event["uid"]));
    let recordings = read_files(&folder.join("recordings"), "tar");
    events
        .chain(recordings.iter().map(|id| format!("recording {id}")))
        .collect()
}

impl Drop for ChaosSite {
    fn drop(&mut self) {
        self.set_weather(Some(SiteOutage::Cut));
    }
}

fn read_files(folder: &Path, extension: &str) -> Vec<String> {
    let mut texts = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            texts.extend(read_files(&path, extension));
        } else if path.extension().is_some_and(|found| found == extension) {
            texts.extend(fs::read_to_string(path));
        }
    }
    texts
}
