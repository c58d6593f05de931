//! pgbench and a seeded stream of migrations run beside `run`, `clone` and `backup`.
//!
//! `DRIFTLESS_SECONDS` sets the duration, and `DRIFTLESS_SEED` the migrations. With an even seed, `run` also keeps a
//! journal. `DRIFTLESS_TEST_PG_BIN` chooses the server, whose `pg_dump` must be first on the `PATH`.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use driftless_testkit::postgres::{self, PostgresServer};
use driftless_testkit::program::TestSite;
use driftless_testkit::teleport::PgDb;
use driftless_testkit::test_size::{figure, full, pick};
use driftless_testkit::timing::timing;
use driftless_testkit::until::{PATIENCE, within};

use super::migration_stream::{FULL_IDENTITY, MigrationStream, OTHER_METHOD, PREFIX, digests};
use super::pgbench::{pgbench, pgbench_command};
use crate::support::postgres::{JOURNAL, raw_sides};
use crate::support::stop_on_drop::StopOnDrop;

const PGBENCH_TABLES: [&str; 4] = [
    "pgbench_accounts",
    "pgbench_branches",
    "pgbench_history",
    "pgbench_tellers",
];
/// The rows that `pgbench -i` writes. Only its history grows.
const PGBENCH_ROWS: u64 = 100_011;
const MIGRATIONS_PER_ROUND: usize = 6;
const WRITES_PER_MIGRATION: usize = 6;
const WRITE_PAUSE: Duration = Duration::from_millis(300);

/// What the threads of the test share.
struct Workload {
    source: PgDb,
    major_version: u32,
    is_over: AtomicBool,
    /// The number of rows outside of pgbench's tables after each transaction of the application.
    sizes: Mutex<Vec<u64>>,
    /// How often each thing has happened.
    counts: Mutex<BTreeMap<&'static str, usize>>,
    /// A long run goes on after a fault, so that it shows all of them.
    faults: Mutex<Vec<String>>,
}

impl Workload {
    fn count(&self, what: &'static str) {
        *self.counts.lock().unwrap().entry(what).or_default() += 1;
    }

    fn fault(&self, what: String) {
        eprintln!("fault: {what}");
        self.faults.lock().unwrap().push(what);
    }

    fn try_commit(&self, sql: &str) -> Result<(), String> {
        let size = query(&self.source, sql)?.parse().unwrap();
        self.sizes.lock().unwrap().push(size);
        Ok(())
    }

    /// Commits a transaction of the application. Any error is a fault, and ends the test if it comes again.
    fn commit(&self, sql: &str) {
        if let Err(error) = self.try_commit(sql) {
            self.fault(format!("the application got an error: {error}{sql}"));
            self.try_commit(sql).unwrap();
        }
    }

    /// Commits the first write after a generated column was added to the table with a full replica identity. PostgreSQL
    /// 18 refuses it until driftless has withdrawn that table. Returns how long that took.
    fn commit_when_withdrawn(&self, sql: &str) -> Duration {
        let begun = Instant::now();
        let mut refused_for = Duration::ZERO;
        while let Err(error) = self.try_commit(sql) {
            let is_expected = error.contains(&format!("cannot update table \"{FULL_IDENTITY}\""));
            assert!(is_expected && begun.elapsed() < PATIENCE, "{error}");
            refused_for = begun.elapsed();
            thread::sleep(Duration::from_millis(50));
        }
        refused_for
    }

    /// Runs one round of migrations with writes between them. Returns the longest time for which writes were refused.
    fn migrate(&self, stream: &mut MigrationStream) -> Duration {
        let mut refused_for = Duration::ZERO;
        for _ in 0..MIGRATIONS_PER_ROUND {
            let migration = stream.next_migration();
            eprintln!("{}", migration.split(" delete from ledger").next().unwrap());
            self.commit(&migration);
            self.count("migrations");

            let blocks_writes = |statement: &str| {
                statement.contains(FULL_IDENTITY) && statement.contains("generated always")
            };
            if self.major_version >= 18 && migration.split(';').any(blocks_writes) {
                refused_for = refused_for.max(self.commit_when_withdrawn(&stream.next_write()));
                self.count("generated columns that withdraw a table");
            }
            for _ in 0..WRITES_PER_MIGRATION {
                self.commit(&stream.next_write());
                thread::sleep(WRITE_PAUSE);
            }
        }
        refused_for
    }

    /// Waits until each of `tables` is equal in the replica, or driftless names it. Then does what an operator would do
    /// as the last resort, and drops the named tables there, so that the next round tests them again.
    fn judge_replica(&self, replica: &PgDb, site: &TestSite, log_start: usize, tables: &[&str]) {
        let mut open = tables.to_vec();
        let mut named = Vec::new();
        let mut reason = String::new();
        within(PATIENCE, || {
            let status = site.ask_control_socket().unwrap_or_default();
            reason = status["reason"].as_str().unwrap_or_default().to_owned();
            open.retain(|table| {
                if self.is_equal(replica, table, "*") {
                    self.count("replica tables equal");
                } else if is_stopped(&reason, table) {
                    self.count("replica tables named as stopped");
                    named.push(*table);
                } else if self.keeps_dropped_column(replica, site, log_start, table) {
                    self.count("replica tables equal, with a dropped column that is named");
                    named.push(*table);
                } else {
                    return true;
                }
                false
            });
            open.is_empty()
        });
        if !open.is_empty() {
            self.fault(format!("the replica differs in {open:?}: {reason}"));
        }
        for table in named.iter().chain(&open) {
            eprintln!("the operator drops {table}");
            let partitions = self.source.run(&format!(
                "select string_agg(', ' || relid, '') from pg_partition_tree('{table}') where level > 0"
            ));
            let drop = format!("drop table if exists {table}{partitions} cascade");
            site.wait(&drop, PATIENCE, || query(replica, &drop).is_ok());
        }
    }

    fn is_equal(&self, copy: &PgDb, table: &str, columns: &str) -> bool {
        let rows = format!(
            "select count(*), sum(hashtextextended(to_jsonb(t)::text, 0)) from (select {columns} from {table}) t"
        );
        query(copy, &rows) == Ok(self.source.run(&rows))
    }

    /// Whether all columns of the source are equal, and driftless says that the table's definition differs. It never
    /// drops a column of the replica. `check` compares definitions only if it finds no other error, so what `run` has
    /// logged after the offset `log_start` counts too.
    fn keeps_dropped_column(
        &self,
        replica: &PgDb,
        site: &TestSite,
        log_start: usize,
        table: &str,
    ) -> bool {
        let columns = self.source.run(&format!(
            "select string_agg(attname, ', ') from pg_attribute \
             where attrelid = '{table}'::regclass and attnum > 0 and not attisdropped"
        ));
        let names_it = |line: &str| line.contains("differs in") && has_word(line, table);
        self.is_equal(replica, table, &columns)
            && (site.log()[log_start..].lines().any(names_it)
                || site.run("check", &["--json"]).stdout.lines().any(names_it))
    }

    fn new_destination(&self, server: &'static PostgresServer) -> (PgDb, TestSite) {
        let copy = PgDb::empty(server, "migrated");
        copy.run(OTHER_METHOD);
        let yaml = format!("name: {}\n{}", copy.name, raw_sides(&self.source, &copy));
        (copy, TestSite::new("migrations", &yaml))
    }

    /// Clones into a new database, and then into the same one again. A clone may refuse a table whose columns have
    /// changed meanwhile, but must otherwise have the state of one moment.
    fn clone_twice(&self, server: &'static PostgresServer) {
        let (copy, site) = self.new_destination(server);
        for _ in 0..2 {
            let cloned = site.run("clone", &[]);
            let error = cloned
                .stderr
                .lines()
                .rfind(|line| line.contains("cannot") || line.contains("differ"));
            let error = error.unwrap_or_default();
            let has_all_rows = cloned.code == Some(0) || error.contains("only the rows are copied");
            if has_all_rows && let Err(why) = check_one_moment(&copy) {
                self.fault(format!("a clone is wrong: {why}\n{}", site.log()));
            }
            if cloned.code == Some(0) {
                self.count("clones of one moment");
                continue;
            }
            eprintln!("clone: {error}");
            if error.contains(PREFIX) || error.contains("pgbench_branches") {
                self.count("clones that named a migrated table");
            } else {
                self.fault(format!("a clone has failed: {}", cloned.stderr));
            }
            break;
        }
        server.psql(
            "postgres",
            &format!("drop database {} with (force)", copy.name),
        );
    }

    /// Makes a backup, which must have as many rows as the source had at one moment.
    fn back_up(&self) {
        let site = TestSite::new("migrations-backup", "");
        site.configure(&format!(
            "name: shop\nbackup: {}\nsrc: {{ type: postgresql, conn_string: {:?}, layout: raw, \
             tables: ['public.*', '!public.pgbench_history'] }}",
            site.backup(),
            self.source.url()
        ));
        let first = self.sizes.lock().unwrap().len() - 1;
        let done = site.run("backup", &["--json"]);
        if done.code != Some(0) {
            return self.fault(format!("a backup has failed: {}", done.stderr));
        }

        let size = done.json()["items"].as_u64().unwrap() - PGBENCH_ROWS;
        // The application notes a size just after its commit.
        let sizes = || self.sizes.lock().unwrap()[first..].to_vec();
        let known = sizes().len();
        within(PATIENCE, || {
            sizes().contains(&size) || sizes().len() > known
        });
        if sizes().contains(&size) {
            self.count("backups");
        } else {
            self.fault(format!("a backup has {size} rows, and not {:?}", sizes()));
        }
    }

    /// Repeats `work` until the test is over, with pauses as long as the work.
    fn repeat(&self, work: impl Fn()) {
        while !self.is_over.load(Ordering::Relaxed) {
            let begun = Instant::now();
            work();
            within(begun.elapsed(), || self.is_over.load(Ordering::Relaxed));
        }
    }
}

fn query(database: &PgDb, sql: &str) -> Result<String, String> {
    database.server.try_psql(&database.name, sql)
}

fn has_word(text: &str, word: &str) -> bool {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
        .any(|one| one == word)
}

fn is_stopped(reason: &str, table: &str) -> bool {
    let mut lists = reason.split("stopped ").skip(1);
    lists.any(|list| has_word(list.split(':').next().unwrap(), table))
}

/// Checks that the tables of `copy` match its ledger, and that pgbench's balances add up.
fn check_one_moment(copy: &PgDb) -> Result<(), String> {
    let names = query(copy, "select name from ledger")?;
    let found = query(copy, &format!("{} order by 1", digests(names.lines())))?;
    let expected = query(copy, "table ledger order by 1")?;
    if found != expected {
        return Err(format!("it has\n{found}\nand its ledger\n{expected}"));
    }
    let sums = query(
        copy,
        "select sum(abalance) from pgbench_accounts union select sum(tbalance) from pgbench_tellers \
         union select sum(bbalance) from pgbench_branches union select coalesce(sum(delta), 0) from pgbench_history",
    )?;
    if sums.lines().count() > 1 {
        return Err(format!("pgbench's balances are {sums:?}"));
    }
    Ok(())
}

fn setting(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |value| value.parse().unwrap())
}

#[test]
#[ignore = "make test-long"]
fn migrations_beside_run_clone_and_backup_neither_fail_nor_drift() {
    let seconds = setting("DRIFTLESS_SECONDS", pick(15, 600));
    let seed = setting("DRIFTLESS_SEED", 1);
    let server = postgres::own("migrations", &["autovacuum_naptime=20s"]);
    let source = PgDb::empty(server, "migrations");
    pgbench(server, &source.name, &["-i", "-q"]);
    source.run("alter table pgbench_history add id bigserial primary key");
    let version: u32 = source.run("show server_version_num").parse().unwrap();
    let workload = &Workload {
        source,
        major_version: version / 10_000,
        is_over: AtomicBool::new(false),
        sizes: Mutex::default(),
        counts: Mutex::default(),
        faults: Mutex::default(),
    };
    let (mut stream, schema) = MigrationStream::new(seed, workload.major_version >= 18);
    workload.commit(&schema);

    let destinations = postgres::secondary();
    let (replica, site) = workload.new_destination(destinations);
    if seed.is_multiple_of(2) {
        site.configure(&format!("{}{JOURNAL}", site.configured()));
    }
    let mut program = site.start("run", &[]);
    site.until_caught_up(PATIENCE);

    let options = ["-n", "-c", "2", "-R", "10", "-T", &seconds.to_string()];
    let mut bench = pgbench_command(server, &workload.source.name, &options);
    bench.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut bench = bench.spawn().unwrap();
    let mut refused_for = Duration::ZERO;
    let mut log_start = 0;
    thread::scope(|scope| {
        let _stop = StopOnDrop(&workload.is_over);
        scope.spawn(|| workload.repeat(|| workload.clone_twice(destinations)));
        scope.spawn(|| workload.repeat(|| workload.back_up()));
        while bench.try_wait().unwrap().is_none() && program.is_running() {
            log_start = site.log().len();
            refused_for = refused_for.max(workload.migrate(&mut stream));
            let tables = Vec::from_iter(stream.table_names().chain(["ledger"]));
            workload.judge_replica(&replica, &site, log_start, &tables);
        }
    });
    assert!(program.is_running(), "{}", site.log());

    let bench = bench.wait_with_output().unwrap();
    let report = String::from_utf8_lossy(&bench.stdout);
    if !bench.status.success() || !report.contains("number of failed transactions: 0 ") {
        workload.fault(format!("pgbench got an error: {bench:?}"));
    }
    let tables = Vec::from_iter(stream.table_names().chain(["ledger"]).chain(PGBENCH_TABLES));
    workload.judge_replica(&replica, &site, log_start, &tables);
    assert!(program.stop(PATIENCE).success(), "{}", site.log());

    let (copy, last_clone) = workload.new_destination(destinations);
    last_clone.done("clone", &[]);
    for table in tables {
        assert!(workload.is_equal(&copy, table, "*"), "{table}");
    }

    let counts = workload.counts.lock().unwrap();
    let counts = Vec::from_iter(
        counts
            .iter()
            .map(|(what, count)| format!("{what}: {count}")),
    );
    let faults = workload.faults.lock().unwrap();
    figure(
        "migrations",
        format!(
            "PostgreSQL {}, seed {seed}, {seconds} s, {} transactions of pgbench; {}; writes refused for at most \
             {:.1} s; faults: {}",
            workload.major_version,
            workload.source.run("select count(*) from pgbench_history"),
            counts.join("; "),
            refused_for.as_secs_f64(),
            faults.len()
        ),
    );
    assert!(faults.is_empty(), "{}\n{}", faults.join("\n\n"), site.log());
    // One poll is a fifth of this period. The withdrawal may also wait a second for autovacuum.
    let limit = timing().periods.slot / 5 + Duration::from_secs(2);
    assert!(!full() || refused_for < limit, "{refused_for:?}");
}
