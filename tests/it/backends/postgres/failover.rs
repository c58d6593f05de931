//! Temporary failures never end a stream that has worked: a failover of either side, a password rotation.

use driftless_testkit::postgres::{self, PostgresServer};
use driftless_testkit::program::{RunningProgram, TestSite};
use driftless_testkit::teleport::{PgDb, SqliteDb, TeleportItem, items};
use driftless_testkit::until::{PATIENCE, until};

fn item(key: &str) -> TeleportItem {
    TeleportItem {
        key: key.into(),
        value: Some(b"planted-item".to_vec()),
        ..items(1).remove(0)
    }
}

/// How many items a PostgreSQL backend has under this key.
fn count(server: &PostgresServer, database: &str, key: &str) -> String {
    server.psql(
        database,
        &format!("select count(*) from kv where key = convert_to('{key}', 'UTF8')"),
    )
}

/// A connection string with both servers, which works before and after a failover.
fn either(servers: [&PostgresServer; 2], database: &str) -> String {
    let [one, two] = servers.map(|server| server.port);
    format!(
        "{{ type: postgresql, conn_string: 'host=127.0.0.1,127.0.0.1 port={one},{two} user=postgres password={} \
         dbname={database} sslmode=disable' }}",
        postgres::PASSWORD
    )
}

fn follow(name: &str, src: &str, dst: &str) -> (TestSite, RunningProgram) {
    let site = TestSite::new(
        name,
        &format!(
            "name: {name}-{}\nsrc: {src}\ndst: {dst}\n",
            std::process::id()
        ),
    );
    let running = site.start("run", &[]);
    site.until_caught_up(PATIENCE);
    (site, running)
}

#[test]
#[ignore = "make test-long"]
fn streams_from_and_to_a_server_survive_its_failover() {
    let folder = tempfile::tempdir().unwrap();
    let primary = postgres::own("failover", &[]);
    let read = PgDb::create(primary, "read", &items(5));
    let written = PgDb::empty(primary, "written");
    let standby = primary.standby("standby");
    let copy = SqliteDb::at(folder.path().join("copy"));
    let source = SqliteDb::create(folder.path().join("source"), &items(5));
    let (reader, mut reads) = follow(
        "fo-reads",
        &either([primary, &standby], &read.name),
        &copy.yaml(),
    );
    let (writer, mut writes) = follow(
        "fo-writes",
        &source.yaml(),
        &either([primary, &standby], &written.name),
    );

    let src = format!(
        "{{ type: postgresql, conn_string: {:?} }}",
        standby.url(&read.name)
    );
    let found = TestSite::new(
        "fo-away",
        &format!("name: fo-away\nsrc: {src}\ndst: {}\n", copy.yaml()),
    )
    .run("check", &["-v"]);
    assert!(
        found.code == Some(1) && found.stdout.contains("is a standby"),
        "{}{}",
        found.stdout,
        found.stderr
    );

    // The standby has the state of both streams, but receives nothing after that.
    let reached = format!(
        "select pg_last_wal_replay_lsn() >= '{}'",
        read.run("select pg_current_wal_lsn()")
    );
    until("the standby has replayed everything", || {
        standby.psql("postgres", &reached) == "t"
    });
    standby.psql("postgres", "alter system set primary_conninfo = ''");
    standby.psql("postgres", "select pg_reload_conf()");
    until("the standby receives nothing more", || {
        standby.psql("postgres", "select count(*) from pg_stat_wal_receiver") == "0"
    });
    read.put(&item("/lost"));
    source.put(&item("/kept"));
    reader.wait("the SQLite replica has the item", PATIENCE, || {
        copy.query("select count(*) from kv where key = '/lost'") == "1"
    });
    writer.wait("the primary has the item", PATIENCE, || {
        count(primary, &written.name, "/kept") == "1"
    });

    primary.kill();
    for site in [&reader, &writer] {
        site.until(
            "the status says what it is waiting for",
            PATIENCE,
            |status| {
                status["reason"].as_str().is_some_and(|reason| {
                    ["promote it", "promote this server", "127.0.0.1"]
                        .iter()
                        .any(|said| reason.contains(said))
                })
            },
        );
    }
    assert!(
        reads.is_running() && writes.is_running(),
        "{}\n{}",
        reader.log(),
        writer.log()
    );
    standby.psql("postgres", "select pg_promote()");
    writer.wait(
        "the promoted server has the item that it had lost",
        PATIENCE,
        || count(&standby, &written.name, "/kept") == "1",
    );
    writer.until_caught_up(PATIENCE);
    // The source has lost a transaction that the replica has, so the operator decides.
    crate::support::brake::held(&reader);
    assert_eq!(
        copy.query("select count(*) from kv where key = '/lost'"),
        "1"
    );
    // The new timeline is still a sign when its WAL has passed the replica's position.
    standby.psql("postgres", "select pg_switch_wal()");
    standby.psql("postgres", "create table later ()");
    crate::support::output::assert_says(&reader.run("check", &["-v"]), 1, &["it left timeline 1"]);
    reader.done("resume", &[]);
    reader.until("the missing slot is a gap", PATIENCE, |status| {
        status["gaps"].as_u64() > Some(0)
    });
    reader.until_caught_up(PATIENCE);
    assert_eq!(
        copy.query("select count(*) from kv where key = '/lost'"),
        "0",
        "{}",
        reader.log()
    );
    assert!(reads.stop(PATIENCE).success() && writes.stop(PATIENCE).success());
    standby.stop();
}

#[test]
#[ignore = "make test-long"]
fn a_rotated_password_is_awaited_while_running_and_at_startup() {
    let folder = tempfile::tempdir().unwrap();
    let server = postgres::secondary();
    let db = PgDb::empty(server, "rotated");
    let role = &db.name;
    db.run(&format!(
        "create role {role} login password 'planted-first'; alter database {role} owner to {role}"
    ));
    db.run(&format!("grant all on schema public to {role}"));
    let secret = folder.path().join("password");
    let write = |password: &str| std::fs::write(&secret, password).unwrap();
    write("planted-first");
    let source = SqliteDb::create(folder.path().join("source"), &items(5));
    let dst = format!(
        "{{ type: postgresql, conn_string: 'postgresql://{role}:${{file:{}}}@127.0.0.1:{}/{role}?sslmode=disable' }}",
        secret.display(),
        server.port
    );
    let (site, mut running) = follow("rotated", &source.yaml(), &dst);

    db.run(&format!("alter role {role} password 'planted-second'"));
    db.run(&format!(
        "select pg_terminate_backend(pid) from pg_stat_activity where usename = '{role}'"
    ));
    source.put(&item("/while-refused"));
    let refused = |status: &serde_json::Value| {
        status["reason"]
            .as_str()
            .is_some_and(|why| why.contains("28P01"))
    };
    site.until(
        "the status says that the server refuses the login",
        PATIENCE,
        refused,
    );
    assert!(running.is_running(), "{}", site.log());
    write("planted-second");
    site.until_caught_up(PATIENCE);
    assert_eq!(count(server, &db.name, "/while-refused"), "1");

    // This process starts in the middle of the next rotation and has never connected before.
    running.kill();
    db.run(&format!("alter role {role} password 'planted-third'"));
    let running = site.start("run", &[]);
    site.wait("the process waits for a valid password", PATIENCE, || {
        site.log().contains("or refuses driftless")
    });
    write("planted-third");
    site.until_caught_up(PATIENCE);
    assert!(running.stop(PATIENCE).success());
}

#[test]
#[ignore = "make test-long"]
fn a_frozen_process_loses_its_slot_but_a_foreign_reader_keeps_it() {
    let source = PgDb::empty(postgres::primary(), "taken");
    let sink = PgDb::empty(postgres::secondary(), "taken");
    source.run("create table t (id int primary key)");
    // Without a takeover, the first process would keep the slot for longer than the test waits.
    source.run(&format!(
        "alter database {} set wal_sender_timeout = '1h'",
        source.name
    ));
    let yaml = format!(
        "name: taken-slot\nsrc: {{ type: postgresql, conn_string: {:?}, layout: raw, tables: [public.t] }}\n\
         dst: {{ type: postgresql, conn_string: {:?}, layout: raw }}\n",
        source.url(),
        sink.url()
    );
    let first = TestSite::new("taken-first", &yaml);
    let second = TestSite::new("taken-second", &yaml);
    let frozen = first.start("run", &[]);
    first.until_caught_up(PATIENCE);
    frozen.freeze();
    second.timing("takeover=2s");
    let program = second.start("run", &[]);
    source.run("insert into t values (1)");
    second.wait(
        "the second process follows before the server times out",
        PATIENCE,
        || sink.run("select count(*) from t") == "1",
    );
    frozen.kill();

    program.kill();
    let slot = source
        .run("select slot_name from pg_replication_slots where database = current_database()");
    let mut stranger = std::process::Command::new(source.server.bin.join("pg_recvlogical"));
    stranger
        .arg("-h")
        .arg(source.server.data.parent().unwrap())
        .args(["-p", &source.server.port.to_string()]);
    stranger.args([
        "-U",
        "postgres",
        "-d",
        &source.name,
        "--start",
        "-f",
        "/dev/null",
        "-o",
        "proto_version=1",
    ]);
    stranger.args(["--slot", &slot, "-o", &format!("publication_names={slot}")]);
    let active = || {
        source.run(&format!(
            "select active from pg_replication_slots where slot_name = '{slot}'"
        ))
    };
    until("the slot is free", || active() == "f");
    let mut stranger = stranger.spawn().unwrap();
    until("another program reads the slot", || active() == "t");
    let program = second.start("run", &[]);
    second.until(
        "the status names the program that reads the slot",
        PATIENCE,
        |status| {
            status["reason"]
                .as_str()
                .is_some_and(|reason| reason.contains("\"pg_recvlogical\" reads the slot now"))
        },
    );
    let found = second.run("check", &["-v"]);
    assert!(
        found.stdout.contains("pg_terminate_backend") && !found.stdout.contains("drop"),
        "{}",
        found.stdout
    );
    stranger.kill().unwrap();
    stranger.wait().unwrap();
    second.until_caught_up(PATIENCE);
    assert!(program.stop(PATIENCE).success());
}

/// A pipeline whose slot is copied to the standby of its source.
struct SynchronizedSlot {
    site: TestSite,
    primary: PgDb,
    standby: PgDb,
    copy: PgDb,
}

impl SynchronizedSlot {
    fn follow(name: &str) -> (Self, RunningProgram) {
        let primary = PgDb::create(postgres::recent(name), name, &items(5));
        let standby = PgDb {
            server: primary.server.synchronizing_standby("standby"),
            name: primary.name.clone(),
        };
        let copy = PgDb::empty(postgres::secondary(), name);
        let src = either([primary.server, standby.server], &primary.name);
        let (site, running) = follow(name, &src, &copy.yaml_by(copy.server.port));
        site.wait("the standby has the slot", PATIENCE, || {
            // The standby keeps a slot only when that has passed its own horizon.
            primary.run("select pg_log_standby_snapshot()");
            standby.run("select count(*) from pg_replication_slots where synced and not temporary")
                == "1"
        });
        (
            Self {
                site,
                primary,
                standby,
                copy,
            },
            running,
        )
    }

    /// Writes to the promoted standby, and waits until the replica has that.
    fn replicate(&self, key: &str) {
        self.standby.put(&item(key));
        self.site.wait(&format!("{key} arrives"), PATIENCE, || {
            count(self.copy.server, &self.copy.name, key) == "1"
        });
    }
}

#[test]
#[ignore = "make test-long"]
fn a_failover_slot_goes_on_without_a_gap_and_its_later_loss_is_no_rollback() {
    let (case, running) = SynchronizedSlot::follow("switchover");
    let SynchronizedSlot {
        site,
        primary,
        standby,
        copy,
    } = &case;
    primary.server.stop();
    site.wait("the standby is refused", PATIENCE, || {
        site.log().contains("has only a copy of the slot")
    });
    standby.run("select pg_promote()");
    case.replicate("/after-the-switchover");
    assert_eq!(site.until_caught_up(PATIENCE)["gaps"], 0, "{}", site.log());
    site.done("check", &[]);

    site.wait("the checkpoint names the new timeline", PATIENCE, || {
        copy.run("select partition from driftless.position")
            .contains("@00000002")
    });
    assert!(running.stop(PATIENCE).success());
    until("the slot is free", || {
        standby.run("select active from pg_replication_slots") == "f"
    });
    standby.run("select pg_drop_replication_slot(slot_name) from pg_replication_slots");
    site.done("check", &[]);

    let _running = site.start("run", &[]);
    case.replicate("/after-the-gap");
    assert_eq!(site.until_caught_up(PATIENCE)["gaps"], 1, "{}", site.log());
}

#[test]
#[ignore = "make test-long"]
fn a_failover_slot_does_not_hide_a_lost_transaction() {
    let (case, running) = SynchronizedSlot::follow("lossy");
    let SynchronizedSlot {
        site,
        primary,
        standby,
        copy,
    } = &case;
    standby.run("select pg_promote()");
    primary.put(&item("/lost"));
    site.until_caught_up(PATIENCE);

    // The new timeline passes the replica's position.
    standby.run("select pg_switch_wal()");
    standby.put(&item("/later"));
    primary.server.kill();
    let hold = crate::support::brake::held(site);
    assert!(hold.to_string().contains("it left timeline 1"), "{hold}");
    assert_eq!(count(copy.server, &copy.name, "/lost"), "1");

    site.done("resume", &[]);
    case.replicate("/after-the-hold");
    assert!(running.stop(PATIENCE).success());
}
