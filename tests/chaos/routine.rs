//! Sequences of what happens every month. Nobody types a command in them, and `run` is started once.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use driftless_testkit::etcd::{
    EtcdRelease, EtcdServer, EtcdSetup, FaultProxy, NetworkFault, TestCertificates,
};
use driftless_testkit::pgbouncer::PgBouncer;
use driftless_testkit::postgres;
use driftless_testkit::program::has_passed;
use driftless_testkit::until::{until, within};
use serde_json::json;

use crate::OPTIONS;
use crate::backend::{BackendKind, ChaosBackend};
use crate::cluster::{
    BackendItems, CriticalClass, ItemWrites, difference, ordinary_changes, resource,
};
use crate::machine::{ChaosMachine, Transcript};
use crate::oracles::{SequenceReport, ViolationKind};
use crate::site::{DST, SITE_NAMES, SRC};
use crate::steps::{ChaosSequence, ChaosStep, RoutineEvent, TargetRole};

/// How long throttling or a refusal lasts.
const SPELL: Duration = Duration::from_secs(3);
/// How long a change may be missing under a green status.
const LONGEST_UNNOTICED: Duration = Duration::from_secs(60);
const NODES: u64 = 100;
const LOGOUT: &str =
    "select pg_terminate_backend(pid) from pg_stat_activity where usename = 'driftless'";

/// A backend with a name that can move, and with secrets in files.
struct ManagedSite {
    folder: PathBuf,
    kind: BackendKind,
    backend: ChaosBackend,
    name: FaultProxy,
    /// The name of the application's pooler, and all that have had it.
    poolers: Option<(FaultProxy, Vec<PgBouncer>)>,
    /// Servers that have lost the name, and still run.
    retired: Vec<ChaosBackend>,
    certificates: TestCertificates,
    /// All passwords or access keys so far.
    secrets: Vec<String>,
}

fn start_backend(
    kind: BackendKind,
    folder: &Path,
    certificates: &TestCertificates,
) -> ChaosBackend {
    if kind != BackendKind::Etcd {
        return ChaosBackend::start(kind, folder, || {
            postgres::own("routine", &["shared_buffers=8MB"])
        });
    }

    let setup = EtcdSetup {
        options: &[
            "--heartbeat-interval=50",
            "--election-timeout=250",
            "--bcrypt-cost=4",
        ],
        certificates: Some(certificates),
        mutual: true,
        ..EtcdSetup::default()
    };
    ChaosBackend::of_etcd(
        EtcdServer::start("routine", EtcdRelease::Old, &setup),
        folder,
    )
}

impl ManagedSite {
    fn start(folder: PathBuf, kind: BackendKind, is_pooled: bool) -> Self {
        let certificates = TestCertificates::generate();
        let backend = start_backend(kind, &folder, &certificates);
        match &backend {
            ChaosBackend::Postgresql(db) => drop(db.run("create role driftless superuser login")),
            ChaosBackend::Etcd(server, _) => server.ask_for_users("driftless", "/", true),
            _ => {}
        }

        let port = backend.port().expect("routine events need servers");
        let mut site = Self {
            folder,
            kind,
            backend,
            name: FaultProxy::to(port),
            poolers: is_pooled.then(|| (FaultProxy::to(port), Vec::new())),
            retired: Vec::new(),
            certificates,
            secrets: Vec::new(),
        };
        site.start_pooler();
        site.rotate_password();
        site
    }

    fn yaml(&self) -> String {
        let port = self.name.port;
        let secret = self.folder.with_extension("secret");
        let reference = format!("${{file:{}}}", secret.display());
        let side = match &self.backend {
            ChaosBackend::Postgresql(db) => {
                let url = |login: &str, port| {
                    format!(
                        "postgresql://{login}@127.0.0.1:{port}/{}?sslmode=disable",
                        db.name
                    )
                };
                let direct = url(&format!("driftless:{reference}"), port);
                match &self.poolers {
                    None => json!({"type": "postgresql", "conn_string": direct}),
                    Some((name, _)) => json!({
                        "type": "postgresql",
                        "conn_string": url(&format!("postgres:{}", postgres::PASSWORD), name.port),
                        "change_feed_conn_string": direct,
                    }),
                }
            }
            ChaosBackend::Etcd(..) => json!({
                "type": "etcd",
                "peers": [format!("https://127.0.0.1:{port}")],
                "prefix": "/teleport",
                "username": "driftless",
                "password_file": secret,
                "tls_ca_file": self.certificates.file("ca.crt"),
                "tls_cert_file": self.certificates.file("root.crt"),
                "tls_key_file": self.certificates.file("root.key"),
            }),
            backend => {
                let keys = format!("{{ access_key: '{reference}', secret_key: planted-secret,");
                return backend.addresses(Some(port)).0.replacen('{', &keys, 1);
            }
        };
        side.to_string()
    }

    fn start_pooler(&mut self) {
        if let (ChaosBackend::Postgresql(db), Some((name, all))) =
            (&self.backend, &mut self.poolers)
        {
            let pooler = PgBouncer::start(db.server, &["pool_mode = transaction"]);
            name.redirect(pooler.port);
            all.push(pooler);
        }
    }

    fn restart_pooler(&mut self) {
        if let Some((_, all)) = &mut self.poolers {
            all.clear();
        }
        self.start_pooler();
    }

    /// Lets the application use a copy of the server. Only a switchover stops the old one.
    fn replace_server(&mut self, event: RoutineEvent) {
        let stops_first = event == RoutineEvent::Switchover;
        match &mut self.backend {
            ChaosBackend::Postgresql(db) if event == RoutineEvent::MoveToBaseBackup => {
                db.server = db.server.base_backup("b");
            }
            ChaosBackend::Postgresql(db) => {
                let standby = Box::leak(Box::new(db.server.standby("s")));
                let has_all = format!(
                    "select pg_last_wal_replay_lsn() >= '{}'",
                    db.run("select pg_current_wal_flush_lsn()")
                );
                until("the standby streams", || {
                    standby.psql(
                        "postgres",
                        &format!("{has_all} from pg_stat_wal_receiver where status = 'streaming'"),
                    ) == "t"
                });
                if stops_first {
                    db.server.stop();
                }
                standby.psql("postgres", "select pg_promote()");
                db.server = standby;
            }
            ChaosBackend::Etcd(server, _) if stops_first => server.restart(),
            old => {
                let dump = self.folder.with_extension("dump");
                let new = start_backend(self.kind, &self.folder, &self.certificates);
                old.dump(&dump);
                new.load(&dump);
                self.retired.push(std::mem::replace(old, new));
            }
        }
        if event != RoutineEvent::MovePoolerFirst {
            self.move_name();
        }
        self.start_pooler();
    }

    fn move_name(&self) {
        self.name.redirect(self.backend.port().unwrap());
    }

    /// Makes the server refuse every secret but this one.
    fn accept_only(&self, secret: &str) {
        match &self.backend {
            ChaosBackend::Postgresql(db) => {
                drop(db.run(&format!("alter role driftless password $q${secret}$q$")))
            }
            ChaosBackend::Etcd(server, _) => {
                let passwd =
                    server.ctl_command(&["user", "passwd", "driftless", "--interactive=false"]);
                driftless_testkit::etcd::run(passwd, format!("{secret}\n").as_bytes()).unwrap();
            }
            ChaosBackend::Dynamodb(service) => {
                let revoked: Vec<_> = self.secrets.iter().filter(|old| *old != secret).collect();
                service.simulate("options", &json!({"revoked_keys": revoked}));
            }
            ChaosBackend::Sqlite(_) => {}
        }
    }

    fn rotate_password(&mut self) {
        let odd = if self.kind == BackendKind::Dynamodb {
            ""
        } else {
            "?#@/%41':"
        };
        let secret = format!("planted{odd}{}", self.secrets.len());
        self.accept_only(&secret);
        fs::write(self.folder.with_extension("secret"), &secret).unwrap();
        self.secrets.push(secret);
    }

    /// Replaces the authority, and the certificates of the server and of its clients.
    fn rotate_certificates(&self) {
        if let ChaosBackend::Etcd(server, _) = &self.backend {
            let new = TestCertificates::generate();
            for name in ["ca.crt", "server.crt", "server.key", "root.crt", "root.key"] {
                fs::rename(new.file(name), self.certificates.file(name)).unwrap();
            }
            server.restart();
        }
    }

    fn set_refusing(&self, is_on: bool) {
        self.accept_only(if is_on {
            "planted-unknown"
        } else {
            self.secrets.last().unwrap()
        });
        if let (ChaosBackend::Postgresql(db), true) = (&self.backend, is_on) {
            db.run(LOGOUT);
        }
    }

    /// Other servers than DynamoDB stall when they are out of I/O.
    fn set_throttling(&self, is_on: bool) {
        match &self.backend {
            ChaosBackend::Dynamodb(service) => {
                service.simulate(
                    "options",
                    &json!({"faults": {"throttle": if is_on { 900 } else { 0 }}}),
                );
            }
            _ => self.name.set(if is_on {
                NetworkFault::Silent
            } else {
                NetworkFault::Fair
            }),
        }
    }
}

impl Drop for ManagedSite {
    fn drop(&mut self) {
        self.name.set(NetworkFault::Cut);
    }
}

struct RoutineWorld {
    machine: ChaosMachine,
    sites: [ManagedSite; 2],
    items: BackendItems,
    serial: u64,
    /// When the oldest change was written that the replica was not yet seen to have.
    missing_since: Option<Instant>,
}

type RoutineResult = Result<(), (ViolationKind, String)>;

pub fn play(sequence: &ChaosSequence, root: &Path, transcript: &Transcript) -> SequenceReport {
    let sites = [(SRC, TargetRole::Primary), (DST, TargetRole::Replica)].map(|(site, role)| {
        let is_pooled = [RoutineEvent::RestartPooler, RoutineEvent::MovePoolerFirst]
            .into_iter()
            .any(|event| sequence.steps.contains(&ChaosStep::Routine(role, event)));
        ManagedSite::start(
            root.join(SITE_NAMES[site]),
            sequence.backends[site],
            is_pooled,
        )
    });
    let mut world = RoutineWorld {
        machine: ChaosMachine::new("first", root, transcript),
        sites,
        items: BackendItems::new(),
        serial: 0,
        missing_since: None,
    };

    let mut report = SequenceReport::default();
    let played = world.set_up().and_then(|()| {
        sequence
            .steps
            .iter()
            .chain([&ChaosStep::Protect])
            .try_for_each(|step| {
                report.steps += 1;
                transcript.note(&format!("=== step {}: {step}", report.steps));
                match *step {
                    ChaosStep::Routine(role, event) => {
                        report.count(event.name());
                        world.befall(role, event)
                    }
                    ChaosStep::Protect => world.await_replica(),
                    _ => panic!("only `protect` goes with routine events"),
                }
            })
    });
    match played {
        Ok(()) => report.count("routine sequences that needed nobody"),
        Err((oracle, detail)) => report.add(oracle, detail),
    }
    report
}

impl RoutineWorld {
    fn set_up(&mut self) -> RoutineResult {
        let [src, dst] = self.sites.each_ref().map(ManagedSite::yaml);
        self.machine
            .configure(&format!("- name: state\n  src: {src}\n  dst: {dst}\n"));
        self.sites[SRC].backend.create_schema();

        let items = CriticalClass::ALL
            .into_iter()
            .flat_map(|class| class.items(0));
        self.commit(items.map(|(key, value)| (key, Some(value))).collect())?;
        self.machine.start();
        self.await_replica()
    }

    fn befall(&mut self, role: TargetRole, event: RoutineEvent) -> RoutineResult {
        if role == TargetRole::Primary && event.is_move() {
            // Nobody makes a copy live seconds after another one: the stream has brought a heartbeat in between.
            self.await_replica()?;
            self.heartbeat()?;
            self.await_replica()?;
        }
        // The event meets a change on its way.
        self.write()?;

        let index = if role == TargetRole::Primary {
            SRC
        } else {
            DST
        };
        let site = &mut self.sites[index];
        let spell = |site: &ManagedSite, set: fn(&ManagedSite, bool)| {
            set(site, true);
            std::thread::sleep(SPELL);
            set(site, false);
        };
        match event {
            RoutineEvent::Switchover | RoutineEvent::MoveName | RoutineEvent::MoveToBaseBackup => {
                site.replace_server(event)
            }
            RoutineEvent::MovePoolerFirst => {
                site.replace_server(event);
                self.write()?;
                self.await_doubt()?;
                self.sites[index].move_name();
            }
            RoutineEvent::RestartPooler => site.restart_pooler(),
            RoutineEvent::RotatePassword => site.rotate_password(),
            RoutineEvent::RotateCertificates => site.rotate_certificates(),
            RoutineEvent::Throttle => spell(site, ManagedSite::set_throttling),
            RoutineEvent::Refuse => spell(site, ManagedSite::set_refusing),
        }
        self.write()
    }

    fn write(&mut self) -> RoutineResult {
        self.serial += 1;
        self.commit(ordinary_changes(&self.items, self.serial))?;
        self.heartbeat()
    }

    /// The next of the cluster's nodes announces itself.
    fn heartbeat(&mut self) -> RoutineResult {
        self.serial += 1;
        let name = format!("node-{}", self.serial % NODES);
        let node = resource("node", &name, self.serial);
        self.commit(vec![(format!("/nodes/default/{name}"), Some(node))])
    }

    fn commit(&mut self, changes: ItemWrites) -> RoutineResult {
        let source = &self.sites[SRC];
        let application = || {
            source.backend.write(&changes);
            if let (ChaosBackend::Postgresql(db), Some((_, poolers))) =
                (&source.backend, &source.poolers)
            {
                // It fails in a session that has our `search_path`, or that we have left read-only.
                poolers
                    .last()
                    .unwrap()
                    .psql(&db.name, "delete from kv where false");
            }
        };
        catch_unwind(AssertUnwindSafe(application)).map_err(|_| {
            (
                ViolationKind::ApplicationError,
                format!("write {} has failed; see above", self.serial),
            )
        })?;

        self.missing_since.get_or_insert_with(Instant::now);
        for (key, value) in changes {
            match value {
                Some(value) => self.items.insert(key, value),
                None => self.items.remove(&key),
            };
        }
        Ok(())
    }

    /// Waits until `run` no longer calls the replica up to date.
    fn await_doubt(&self) -> RoutineResult {
        let has_doubt = || {
            let status = self.machine.status().unwrap_or_default();
            status["pipelines"][0]["consistent"] != true
        };
        if within(LONGEST_UNNOTICED, has_doubt) {
            return Ok(());
        }
        Err((
            ViolationKind::StaleButGreen,
            "the pooler has moved unnoticed".into(),
        ))
    }

    /// Waits until the server that has the replica's name is equal to the primary, and `run` says so.
    fn await_replica(&mut self) -> RoutineResult {
        let mut verdict = Ok(());
        within(OPTIONS.patience, || {
            self.machine.supervise();
            if let Some(exit) = &self.machine.last_exit {
                verdict = Err((ViolationKind::PersonNeeded, exit.summary()));
                return true;
            }

            let is_overdue = self
                .missing_since
                .is_some_and(|since| since.elapsed() > LONGEST_UNNOTICED);
            let status = &self.machine.status().unwrap_or_default()["pipelines"][0];
            verdict = Err((
                ViolationKind::PersonNeeded,
                format!("{}: {}", status["state"], status["reason"]),
            ));
            if !has_passed(status, 0) {
                return status["state"] == "held";
            }

            verdict = match difference(&self.sites[DST].backend.read(), &[&self.items]) {
                None => Ok(()),
                Some(missing) => Err((ViolationKind::StaleButGreen, missing)),
            };
            verdict.is_ok() || is_overdue
        });
        self.missing_since = None;

        match difference(&self.sites[SRC].backend.read(), &[&self.items]) {
            Some(wrong) => Err((ViolationKind::PrimaryWritten, wrong)),
            None => verdict,
        }
    }
}
