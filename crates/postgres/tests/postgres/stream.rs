//! The stream of a PostgreSQL source, from real servers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use driftless_core::batch_pool::BatchPool;
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::{
    ChangeBatch, ChangeOp, Checkpoint, DataLayout, PartitionId, Position, RowChange,
};
use driftless_core::source::{ChangeStream, Source};
use driftless_postgres::PostgresOptions;
use driftless_postgres::PostgresSource;
use driftless_postgres::row_body::{self, ColumnValue, ColumnValueIter};
use driftless_postgres::table_definition::TableDefinition;
use driftless_testkit::postgres::{self, PostgresServer};
use driftless_testkit::until::PATIENCE;

use crate::pg_options;

/// A server that streams transactions before their commit.
fn streaming() -> &'static PostgresServer {
    postgres::own(
        "streaming",
        &["logical_decoding_work_mem=64kB", "wal_sender_timeout=2s"],
    )
}

/// A new database, a source on it, and everything that has arrived so far.
struct StreamFixture {
    server: &'static PostgresServer,
    database: String,
    options: PostgresOptions,
    source: PostgresSource,
    pool: BatchPool,
    pinned: Checkpoint,
    tail: Option<Box<dyn ChangeStream>>,
    /// One line per change, with its position.
    lines: Vec<String>,
    /// Every position at which the stream can be resumed, and how many lines come before it.
    points: Vec<(Position, usize)>,
    /// The tables that result from the changes.
    mirror: BTreeMap<String, BTreeMap<Vec<u8>, Vec<String>>>,
    /// The latest values of sequences.
    seen: BTreeMap<String, String>,
    _state: tempfile::TempDir,
}

impl StreamFixture {
    /// Runs `schema`, pins, and opens the tail there.
    async fn begin(server: &'static PostgresServer, hint: &str, schema: &str) -> Self {
        let mut stream = Self::closed(server, hint, schema);
        stream.pinned = stream.source.snapshot_position().await.unwrap();
        stream.reopen(&stream.pinned.clone()).await.unwrap();
        stream
    }

    fn closed(server: &'static PostgresServer, hint: &str, schema: &str) -> Self {
        let database = server.database(hint);
        server.psql(&database, schema);
        let state = tempfile::tempdir().unwrap();
        let mut options = pg_options(&database, server.url(&database));
        options.layout = DataLayout::Raw;
        options.tables = vec!["public.*".into()];
        options.state_dir = state.path().to_owned();
        options.memory = 64 << 20;
        // These tests judge the stream. The periodic check, which `pgwatch` tests, would race it for a schema change.
        options.timing.periods.slot = 2 * PATIENCE;
        Self {
            server,
            source: PostgresSource::new(&options).unwrap(),
            options,
            database,
            pool: BatchPool::for_memory(64 << 20),
            pinned: Checkpoint::default(),
            tail: None,
            lines: Vec::new(),
            points: Vec::new(),
            mirror: BTreeMap::new(),
            seen: BTreeMap::new(),
            _state: state,
        }
    }

    fn sql(&self, sql: &str) -> String {
        self.server.psql(&self.database, sql)
    }

    async fn reopen(&mut self, from: &Checkpoint) -> Result<()> {
        self.tail = None;
        self.tail = Some(self.source.tail(from, &self.pool).await?);
        Ok(())
    }

    async fn next(&mut self) -> Result<ChangeBatch> {
        let tail = self.tail.as_mut().expect("the tail is open");
        let batch = tokio::time::timeout(PATIENCE, tail.next())
            .await
            .expect("a batch arrives in time")?;
        self.take(&batch);
        Ok(batch)
    }

    fn take(&mut self, batch: &ChangeBatch) {
        let mut points = batch.resume_points().iter().peekable();
        for index in 0..=batch.len() {
            while let Some(point) = points.next_if(|point| point.changes == index) {
                self.points.push((point.upto.clone(), self.lines.len()));
            }
            if index < batch.len() {
                let row = batch.row(index);
                if row.table.name == "!sequences" {
                    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
                    self.seen.insert(text(row.key), text(row.body));
                    continue;
                }
                self.lines
                    .push(format!("{} {}", batch.position(index), line(&row)));
                self.apply(&row);
            }
        }
    }

    fn apply(&mut self, row: &RowChange<'_>) {
        let table = self.mirror.entry(row.table.name.clone()).or_default();
        match row.op {
            ChangeOp::Clear => table.clear(),
            ChangeOp::Delete => drop(table.remove(row.key)),
            ChangeOp::Put | ChangeOp::Patch => {
                let mut values = values(row);
                if row.op == ChangeOp::Patch {
                    let older = table
                        .get(row.from.unwrap_or(row.key))
                        .cloned()
                        .unwrap_or_default();
                    for (value, older) in values.iter_mut().zip(older) {
                        if value == "?" {
                            *value = older;
                        }
                    }
                }
                table.insert(row.key.to_vec(), values);
            }
        }
    }

    /// Reads up to the current head.
    async fn catch_up(&mut self) -> Position {
        let head = self.source.head().await.unwrap();
        let (_, goal) = head.iter().next().unwrap();
        loop {
            let batch = self.next().await.unwrap();
            if batch.upto() >= goal {
                return batch.upto().clone();
            }
        }
    }

    fn partition(&self) -> PartitionId {
        self.pinned.iter().next().unwrap().0.clone()
    }

    fn checkpoint(&self, position: &Position) -> Checkpoint {
        [(self.partition(), position.clone())].into_iter().collect()
    }

    /// The lines without their positions.
    fn said(&self) -> Vec<&str> {
        self.lines
            .iter()
            .map(|line| line.split_once(' ').unwrap().1)
            .collect()
    }

    /// The mirror of a table, as psql prints it with `select * from table order by 1`.
    fn mirrored(&self, table: &str) -> String {
        let mut rows: Vec<_> = self
            .mirror
            .get(table)
            .into_iter()
            .flat_map(BTreeMap::values)
            .map(|row| row.join("|"))
            .collect();
        rows.sort();
        rows.join("\n")
    }

    /// The table, as psql sees it.
    fn actual(&self, table: &str) -> String {
        let text = self.sql(&format!("select * from {table}"));
        let mut rows: Vec<_> = text.lines().collect();
        rows.sort_unstable();
        rows.join("\n")
    }

    fn slot(&self, column: &str) -> String {
        self.sql(&format!(
            "select {column} from pg_replication_slots where slot_name = '{}'",
            self.options.slot()
        ))
    }
}

/// The columns of a body: integers and texts.
fn values(row: &RowChange<'_>) -> Vec<String> {
    let shape = TableDefinition::of(row.table).unwrap();
    let columns = ColumnValueIter::expect(row.body, shape.columns.len())
        .unwrap()
        .zip(&shape.columns);
    columns
        .map(|(value, column)| match value.unwrap() {
            ColumnValue::Null => String::new(),
            ColumnValue::Unchanged => "?".into(),
            ColumnValue::Binary(bytes) if column.type_oid == 23 => {
                i32::from_be_bytes(bytes.try_into().unwrap()).to_string()
            }
            ColumnValue::Text(bytes) | ColumnValue::Binary(bytes) => {
                String::from_utf8(bytes.to_vec()).unwrap()
            }
        })
        .collect()
}

fn key(row: &RowChange<'_>, key: &[u8]) -> String {
    let shape = TableDefinition::of(row.table).unwrap();
    let column = |(bytes, index): (Result<&[u8]>, &usize)| match (
        bytes.unwrap(),
        shape.columns[*index].type_oid,
    ) {
        (bytes, 23) => i32::from_be_bytes(bytes.try_into().unwrap()).to_string(),
        (bytes, _) => String::from_utf8(bytes.to_vec()).unwrap(),
    };
    row_body::key_columns(&shape, key)
        .zip(&shape.key)
        .map(column)
        .collect::<Vec<_>>()
        .join("/")
}

/// `op table key body from`, with long values shortened.
fn line(row: &RowChange<'_>) -> String {
    let short = |value: String| {
        if value.len() > 20 {
            format!("{}*{}", &value[..1], value.len())
        } else {
            value
        }
    };
    let fresh = if row.fresh { "!" } else { "" };
    let mut line = format!("{:?}{fresh} {}", row.op, row.table.name);
    if row.op != ChangeOp::Clear {
        line += &format!(" {}", key(row, row.key));
    }
    if matches!(row.op, ChangeOp::Put | ChangeOp::Patch) {
        let body: Vec<_> = values(row).into_iter().map(short).collect();
        line += &format!(" [{}]", body.join("|"));
    }
    if let Some(from) = row.from {
        line += &format!(" from {}", key(row, from));
    }
    line
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_stream_resumed_anywhere_continues_exactly_there() {
    let mut stream = StreamFixture::begin(
        postgres::primary(),
        "resume",
        "create table t (id int primary key, v text, w text)",
    )
    .await;
    for n in 0..40 {
        let rows = 1 + n * 7 % 23;
        stream.sql(&format!(
            "begin; insert into t select {n} * 100 + g, 'v' || g, repeat('w', 300) from generate_series(1, {rows}) g; \
             update t set v = v || '+' where id % 7 = {n} % 7; delete from t where id % 31 = {n}; commit"
        ));
    }
    stream.catch_up().await;
    assert_eq!(stream.mirrored("public.t"), stream.actual("t"));
    let lines: Vec<String> = stream.said().into_iter().map(str::to_owned).collect();
    let positions: Vec<String> = stream
        .lines
        .drain(..)
        .map(|line| line.split_once(' ').unwrap().0.to_owned())
        .collect();
    let points = std::mem::take(&mut stream.points);
    assert!(
        lines.len() > 400 && points.len() >= 40,
        "{} changes, {} marks",
        lines.len(),
        points.len()
    );
    assert!(
        points.windows(2).all(|pair| pair[0].0 < pair[1].0),
        "marks must increase"
    );

    // At a boundary, nothing comes twice and nothing is missing. The marks may differ, because keepalives can
    // arrive at any time.
    for (point, before) in points.iter().step_by(9) {
        stream.reopen(&stream.checkpoint(point)).await.unwrap();
        stream.catch_up().await;
        assert!(stream.said() == lines[*before..], "resumed at {point}");
        stream.lines.clear();
    }
    // Within a transaction, the whole transaction comes again with the same positions, so that the engine can skip the
    // part that it already has. No mark comes before its end.
    for pair in points
        .windows(2)
        .filter(|pair| pair[1].1 - pair[0].1 > 4)
        .step_by(7)
    {
        let (point, before) = &pair[0];
        let (_, after) = &pair[1];
        stream.points.clear();
        stream
            .reopen(&stream.checkpoint(&point.plus(3)))
            .await
            .unwrap();
        stream.catch_up().await;
        assert!(stream.said() == lines[*before..], "resumed at {point}#3");
        let again: Vec<_> = stream
            .lines
            .iter()
            .map(|line| line.split_once(' ').unwrap().0)
            .collect();
        assert_eq!(again[..after - before], positions[*before..*after]);
        assert_eq!(
            stream.points[0].1,
            after - before,
            "the first mark is the end of that transaction"
        );
        stream.lines.clear();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_long_values_are_omitted_unless_the_old_row_has_them() {
    let schema = "create table d (id int primary key, n int, big text); alter table d alter big set storage external; \
                  create table f (id int primary key, n int, big text); alter table f alter big set storage external; \
                  alter table f replica identity full";
    let mut stream = StreamFixture::begin(postgres::primary(), "toast", schema).await;
    for table in ["d", "f"] {
        stream.sql(&format!(
            "insert into {table} values (1, 1, repeat('x', 9000)), (2, 2, repeat('y', 9000))"
        ));
        stream.sql(&format!("update {table} set n = 10 where id = 1"));
        stream.sql(&format!("update {table} set id = 3 where id = 2"));
        stream.sql(&format!("delete from {table} where id = 1"));
    }
    stream.catch_up().await;
    let expected = [
        "Put! public.d 1 [1|1|x*9000]",
        "Put! public.d 2 [2|2|y*9000]",
        "Patch public.d 1 [1|10|?]",
        "Patch public.d 3 [3|2|?] from 2",
        "Delete public.d 2",
        "Delete public.d 1",
        "Put! public.f 1 [1|1|x*9000]",
        "Put! public.f 2 [2|2|y*9000]",
        "Put public.f 1 [1|10|x*9000]",
        "Delete public.f 2",
        "Put public.f 3 [3|2|y*9000]",
        "Delete public.f 1",
    ];
    assert_eq!(stream.said(), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_those_of_the_replica_identity() {
    let schema = "create table i (id int primary key, code text not null, n int); create unique index i_code on i (code); \
                  alter table i replica identity using index i_code; \
                  create table p (b text, n int, a int, primary key (a, b)); \
                  create table f (n int, id int primary key); alter table f replica identity full";
    let mut stream = StreamFixture::begin(postgres::primary(), "identity", schema).await;
    stream.sql(
        "insert into i values (1, 'one', 0); update i set id = 5; update i set code = 'five'; delete from i; \
         insert into p values ('b', 0, 1); update p set n = 1; update p set b = 'c'; delete from p; \
         insert into f values (7, 1); update f set n = 8; update f set id = 2; delete from f",
    );
    stream.catch_up().await;
    let expected = [
        "Put! public.i one [1|one|0]",
        "Put public.i one [5|one|0]",
        "Delete public.i one",
        "Put public.i five [5|five|0]",
        "Delete public.i five",
        "Put! public.p 1/b [b|0|1]",
        "Put public.p 1/b [b|1|1]",
        "Delete public.p 1/b",
        "Put public.p 1/c [c|1|1]",
        "Delete public.p 1/c",
        "Put! public.f 1 [7|1]",
        "Put public.f 1 [8|1]",
        "Delete public.f 1",
        "Put public.f 2 [8|2]",
        "Delete public.f 2",
    ];
    assert_eq!(stream.said(), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn truncates_arrive_in_order_with_the_other_changes() {
    let schema =
        "create table a (id int primary key); create table b (id int primary key references a)";
    let mut stream = StreamFixture::begin(postgres::primary(), "truncate", schema).await;
    stream.sql(
        "begin; insert into a values (1); truncate a cascade; insert into a values (2); commit",
    );
    stream.catch_up().await;
    let said = stream.said();
    assert_eq!(
        (said[0], said[3]),
        ("Put! public.a 1 [1]", "Put! public.a 2 [2]")
    );
    let mut cleared = said[1..3].to_vec();
    cleared.sort_unstable();
    assert_eq!(cleared, ["Clear public.a", "Clear public.b"]);
    assert_eq!(stream.mirrored("public.a"), "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn sequences_of_replicated_tables_arrive() {
    let schema = "create table s (id int generated always as identity primary key); insert into s select from generate_series(1, 40)";
    let mut stream = StreamFixture::begin(postgres::primary(), "sequences", schema).await;
    let deadline = Instant::now() + PATIENCE;
    // The first reading happens beside the stream, so its place in the stream is not known.
    while !stream.seen.contains_key("public.s_id_seq") {
        assert!(Instant::now() < deadline, "the sequence must arrive");
        stream.sql("create table if not exists other (id int primary key); comment on table other is 'moves the log'");
        stream.catch_up().await;
    }
    // A server may have given out this many values without logging them.
    assert_eq!(
        stream.seen["public.s_id_seq"],
        stream.sql("select last_value + 32 from s_id_seq")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_sequence_does_not_block_the_others() {
    let schema = "create table s (id int generated always as identity primary key); create table gone (id serial primary key)";
    let mut stream = StreamFixture::begin(postgres::primary(), "fewer", schema).await;
    // A new identity column would rewrite the table, which is a gap.
    stream.sql("drop table gone; alter table s add n int; create sequence s_n_seq owned by s.n");
    stream
        .sql("alter table s alter n set default nextval('s_n_seq'); insert into s default values");
    let deadline = Instant::now() + PATIENCE;
    while !["public.s_id_seq", "public.s_n_seq"]
        .iter()
        .all(|name| stream.seen.contains_key(*name))
    {
        assert!(
            Instant::now() < deadline,
            "both sequences must arrive: {:?}",
            stream.seen
        );
        stream.sql("comment on table s is 'moves the log'");
        stream.catch_up().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn teleport_rows_have_flat_keys_and_an_unnamed_table() {
    let schema = "create table kv (key bytea not null primary key, value bytea not null, expires timestamptz, \
                  revision uuid not null); create table other (id int primary key)";
    let mut stream = StreamFixture::closed(postgres::primary(), "teleport", schema);
    stream.options.layout = DataLayout::Cluster;
    stream.options.tables.clear();
    stream.source = PostgresSource::new(&stream.options).unwrap();
    stream.pinned = stream.source.snapshot_position().await.unwrap();
    stream.reopen(&stream.pinned.clone()).await.unwrap();
    stream.sql("insert into kv values ('/nodes/a', 'x', null, gen_random_uuid()); insert into other values (1)");
    stream.sql("update kv set key = '/nodes/b', value = 'y'; delete from kv");
    let tail = stream.tail.as_mut().unwrap();
    let mut seen = Vec::new();
    while seen.len() < 4 {
        let batch = tokio::time::timeout(PATIENCE, tail.next())
            .await
            .unwrap()
            .unwrap();
        for row in batch.rows() {
            assert_eq!(row.table.name, "");
            assert!(TableDefinition::of(row.table).unwrap().flat_key);
            seen.push((row.op, String::from_utf8(row.key.to_vec()).unwrap()));
        }
    }
    let expected = [
        (ChangeOp::Put, "/nodes/a"),
        (ChangeOp::Delete, "/nodes/a"),
        (ChangeOp::Put, "/nodes/b"),
        (ChangeOp::Delete, "/nodes/b"),
    ];
    assert_eq!(seen, expected.map(|(op, key)| (op, key.to_owned())));
}

#[tokio::test(flavor = "multi_thread")]
async fn types_with_a_server_specific_binary_form_arrive_as_text() {
    let schema = "create type mood as enum ('sad', 'fine'); create table e (id int primary key, m mood[], n numeric)";
    let mut stream = StreamFixture::begin(postgres::primary(), "text", schema).await;
    stream.sql("insert into e values (1, '{sad,fine}', 1.50)");
    let batch = loop {
        let tail = stream.tail.as_mut().unwrap();
        let batch = tokio::time::timeout(PATIENCE, tail.next())
            .await
            .unwrap()
            .unwrap();
        if !batch.is_empty() {
            break batch;
        }
    };
    let values: Vec<_> = ColumnValueIter::of(batch.row(0).body)
        .unwrap()
        .map(Result::unwrap)
        .collect();
    assert_eq!(
        values,
        [
            ColumnValue::Text(b"1"),
            ColumnValue::Text(b"{sad,fine}"),
            ColumnValue::Text(b"1.50")
        ]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_partitions_arrive_under_the_root_tables_name() {
    let schema = "create table m (id int, day int, v text, primary key (id, day)) partition by range (day); \
                  create table m1 partition of m for values from (0) to (10); \
                  create table m2 partition of m for values from (10) to (20)";
    let mut stream = StreamFixture::begin(postgres::primary(), "partition", schema).await;
    stream.sql("insert into m values (1, 1, 'a'), (2, 15, 'b'); update m set day = 16 where id = 1; delete from m2 where id = 2");
    stream.catch_up().await;
    assert!(
        stream
            .said()
            .iter()
            .all(|line| line.split(' ').nth(1) == Some("public.m")),
        "{:?}",
        stream.said()
    );
    assert_eq!(stream.mirrored("public.m"), stream.actual("m"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_added_column_is_followed_and_a_renamed_one_stops_the_stream() {
    let mut stream = StreamFixture::begin(
        postgres::primary(),
        "ddl",
        "create table t (id int primary key, v text)",
    )
    .await;
    // The catalog is ahead of the stream: the first rows belong to the old table definition.
    stream.sql("insert into t values (1, 'a')");
    stream.sql("alter table t add column w text default 'd'; insert into t values (2, 'b', 'c')");
    stream.catch_up().await;
    assert_eq!(
        stream.said(),
        ["Put! public.t 1 [1|a]", "Put! public.t 2 [2|b|c]"]
    );

    stream.sql("insert into t values (3, 'x', 'y')");
    stream.sql("alter table t rename column v to u; insert into t values (4, 'p', 'q')");
    let error = loop {
        match stream.next().await {
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    assert_eq!(
        (error.kind(), error.tables()),
        (ErrorKind::PositionLost, &["public.t".to_owned()][..])
    );
    assert!(error.to_string().contains("\"v\""), "{error}");
    assert_eq!(
        stream.said().last(),
        Some(&"Put! public.t 3 [3|x|y]"),
        "earlier changes still arrive"
    );
    stream.sql("insert into t values (5)");
    let mut from = stream.checkpoint(&stream.points.last().unwrap().0.clone());
    from.advance(
        &driftless_core::model::CheckpointMarker::Stale("public.t").id(),
        &Position::End,
    );
    stream.lines.clear();
    stream.reopen(&from).await.unwrap();
    stream.catch_up().await;
    assert!(stream.said().is_empty(), "a stale table is left out");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_changed_primary_key_is_a_gap() {
    for (hint, identity, written) in [
        ("keyed", "default", true),
        ("whole", "full", true),
        ("quiet", "default", false),
    ] {
        let schema = format!(
            "create table t (id int primary key, tenant int not null default 0);
             alter table t replica identity {identity}"
        );
        let mut stream = StreamFixture::begin(postgres::primary(), hint, &schema).await;
        if written {
            stream.sql("insert into t values (7, 1); update t set tenant = 2");
            stream.catch_up().await;
        }
        stream.sql("alter table t drop constraint t_pkey, add primary key (tenant, id)");
        stream.sql("insert into t values (7, 3)");
        let error = loop {
            match stream.next().await {
                Ok(_) => {}
                Err(error) => break error,
            }
        };
        assert_eq!(error.kind(), ErrorKind::PositionLost, "{hint}: {error}");
        assert_eq!(error.tables(), ["public.t"]);
        assert!(
            !stream.said().iter().any(|line| line.ends_with("[7|3]")),
            "{hint}: a row has arrived with its old key"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_reader_that_cancels_most_reads_gets_everything() {
    let mut stream = StreamFixture::begin(
        streaming(),
        "impatient",
        "create table t (id int primary key, v text)",
    )
    .await;
    // More than the server buffers until the commit, so the tail stores it on disk.
    stream.sql("insert into t select g, repeat('v', 500) from generate_series(1, 5000) g");
    stream.sql("insert into t values (0, 'last')");
    let deadline = Instant::now() + PATIENCE;
    while stream.lines.len() < 5001 {
        assert!(
            Instant::now() < deadline,
            "only {} changes arrived",
            stream.lines.len()
        );
        let tail = stream.tail.as_mut().unwrap();
        // Far less time than a catalog query for the table takes.
        if let Ok(batch) = tokio::time::timeout(Duration::from_millis(1), tail.next()).await {
            stream.take(&batch.unwrap());
        }
    }
    assert_eq!(stream.said().last(), Some(&"Put! public.t 0 [0|last]"));
}

#[tokio::test(flavor = "multi_thread")]
async fn streamed_transactions_arrive_whole_without_rolled_back_changes() {
    let mut stream = StreamFixture::begin(
        streaming(),
        "streamed",
        "create table t (id int primary key, v text)",
    )
    .await;
    let insert = |from: u32, to: u32| {
        format!("insert into t select g, repeat('v', 500) from generate_series({from}, {to}) g;")
    };
    // Some savepoints are rolled back, some are nested, changes follow them, and the table is altered in between.
    stream.sql(&format!(
        "begin; {} savepoint a; {} savepoint b; {} rollback to b; {} release a; savepoint c; update t set v = 'no'; \
         rollback to c; {} alter table t add column w int default 7; {} savepoint d; alter table t add column x int; {} \
         rollback to d; {} commit",
        insert(1, 1000),
        insert(1001, 2000),
        insert(2001, 3000),
        insert(3001, 4000),
        insert(4001, 5000),
        insert(5001, 6000),
        insert(6001, 7000),
        insert(7001, 8000),
    ));
    stream.sql(&format!("begin; {} rollback", insert(10_001, 15_000)));
    stream.sql("insert into t values (0, 'last')");
    stream.catch_up().await;
    let spilled = stream.sql(
        "select stream_txns > 0 from pg_stat_replication_slots where slot_name like '%streamed%'",
    );
    assert_eq!(
        stream.lines.len(),
        6001,
        "changes of rolled-back savepoints must not arrive"
    );
    let first: Vec<_> = stream
        .lines
        .iter()
        .take(6000)
        .map(|line| line.split('#').next().unwrap())
        .collect();
    assert!(
        first.iter().all(|boundary| *boundary == first[0]),
        "all positions of the transaction count from the same mark"
    );
    let ordinals = stream.lines.iter().take(6000).map(|line| {
        line.split(['#', ' '])
            .nth(1)
            .unwrap()
            .parse::<u64>()
            .unwrap()
    });
    assert!(ordinals.eq(1..=6000));
    let keys = "select string_agg(id::text, ',' order by id) from t";
    let ours: std::collections::BTreeSet<i32> = stream.mirror["public.t"]
        .values()
        .map(|row| row[0].parse().unwrap())
        .collect();
    assert_eq!(
        ours.iter()
            .map(i32::to_string)
            .collect::<Vec<_>>()
            .join(","),
        stream.sql(keys)
    );
    // The server reports this late, so the test checks it last.
    let deadline = Instant::now() + PATIENCE;
    let mut spilled = spilled;
    while spilled != "t" {
        assert!(
            Instant::now() < deadline,
            "the server must stream the transaction before its commit"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
        spilled = stream.sql("select stream_txns > 0 from pg_stat_replication_slots where slot_name like '%streamed%'");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn concurrent_streamed_transactions_arrive_one_after_the_other() {
    let mut stream = StreamFixture::begin(
        streaming(),
        "sidebyside",
        "create table t (id int primary key, v text)",
    )
    .await;
    let (client, connection) =
        tokio_postgres::connect(&stream.server.url(&stream.database), tokio_postgres::NoTls)
            .await
            .unwrap();
    let (other, other_connection) =
        tokio_postgres::connect(&stream.server.url(&stream.database), tokio_postgres::NoTls)
            .await
            .unwrap();
    tokio::spawn(connection);
    tokio::spawn(other_connection);
    let insert = |from: u32| {
        let to = from + 999;
        format!("insert into t select g, repeat('v', 400) from generate_series({from}, {to}) g")
    };
    client.batch_execute("begin").await.unwrap();
    other.batch_execute("begin").await.unwrap();
    for round in 0..5 {
        client.batch_execute(&insert(round * 1000)).await.unwrap();
        other
            .batch_execute(&insert(100_000 + round * 1000))
            .await
            .unwrap();
        stream.sql(&format!(
            "insert into t values ({}, 'between')",
            900_000 + round
        ));
    }
    other.batch_execute("commit").await.unwrap();
    client.batch_execute("commit").await.unwrap();
    stream.catch_up().await;
    let keys: Vec<u32> = stream
        .said()
        .iter()
        .map(|line| line.split(' ').nth(2).unwrap().parse().unwrap())
        .collect();
    let expected: Vec<u32> = (900_000..900_005)
        .chain(100_000..105_000)
        .chain(0..5000)
        .collect();
    assert!(
        keys == expected,
        "whole transactions arrive in the order of their commits"
    );
    assert_eq!(stream.mirrored("public.t"), stream.actual("t"));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_released_positions_are_confirmed_and_an_idle_slot_advances() {
    let mut stream = StreamFixture::begin(
        postgres::primary(),
        "idle",
        "create table t (id int primary key)",
    )
    .await;
    let before = stream.slot("confirmed_flush_lsn");
    stream.sql("insert into t values (1)");
    stream.catch_up().await;
    // Log from another database, which the stream does not contain.
    let elsewhere = stream.server.database("elsewhere");
    stream.server.psql(
        &elsewhere,
        "create table x as select g from generate_series(1, 1000) g",
    );
    let reached = stream.catch_up().await;
    tokio::time::sleep(Duration::from_millis(700)).await;
    assert_eq!(
        stream.slot("confirmed_flush_lsn"),
        before,
        "without a release, no position is confirmed"
    );

    let upto = stream.checkpoint(&reached);
    stream.tail.as_mut().unwrap().release(&upto).await.unwrap();
    let goal = reached.to_string().replace('@', "");
    let confirmed = format!(
        "select confirmed_flush_lsn = '{goal}' from pg_replication_slots where slot_name = '{}'",
        stream.options.slot()
    );
    let deadline = Instant::now() + PATIENCE;
    while stream.sql(&confirmed) != "t" {
        assert!(
            Instant::now() < deadline,
            "confirmed {}, released {goal}",
            stream.slot("confirmed_flush_lsn")
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // An older position is no longer available, but the newest one is.
    let pinned = stream.pinned.clone();
    assert_eq!(
        stream.reopen(&pinned).await.unwrap_err().kind(),
        ErrorKind::PositionLost
    );
    stream.reopen(&upto).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_tail_that_is_not_read_for_long_keeps_its_connection() {
    let mut stream = StreamFixture::begin(
        streaming(),
        "stall",
        "create table t (id int primary key, v text)",
    )
    .await;
    let rows = "insert into t select g, repeat(md5(g::text), 30) from generate_series";
    for n in 0..60 {
        stream.sql(&format!("{rows}({n} * 1000 + 1, {n} * 1000 + 1000) g"));
    }
    stream.next().await.unwrap();
    let sender = "select pid from pg_stat_replication where application_name like '%stall%'";
    let pid = stream.sql(sender);
    // Three times the server's timeout. Far more data is waiting than the buffers between both sides can hold.
    tokio::time::sleep(Duration::from_secs(6)).await;
    stream.catch_up().await;
    assert_eq!(stream.lines.len(), 60_000);
    assert_eq!(stream.sql(sender), pid, "the connection must stay the same");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_connection_is_temporary_and_the_next_tail_continues() {
    let mut stream = StreamFixture::begin(
        postgres::primary(),
        "lost",
        "create table t (id int primary key)",
    )
    .await;
    stream.sql("insert into t values (1)");
    let at = stream.catch_up().await;
    stream.sql("select pg_terminate_backend(active_pid) from pg_replication_slots where slot_name like '%lost%'");
    let error = loop {
        match stream.next().await {
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
    stream.sql("insert into t values (2)");
    stream.reopen(&stream.checkpoint(&at)).await.unwrap();
    stream.catch_up().await;
    assert_eq!(
        stream.said(),
        ["Put! public.t 1 [1]", "Put! public.t 2 [2]"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_above_the_memory_limit_stops_with_table_and_size() {
    let mut stream = StreamFixture::closed(
        postgres::primary(),
        "large",
        "create table t (id int primary key, v text)",
    );
    stream.options.memory = 8 << 20;
    stream.source = PostgresSource::new(&stream.options).unwrap();
    stream.pinned = stream.source.snapshot_position().await.unwrap();
    stream.reopen(&stream.pinned.clone()).await.unwrap();
    stream.sql("insert into t values (1, repeat('x', 1 << 20))");
    stream.sql("insert into t values (2, repeat('x', 3 << 20))");
    let error = loop {
        match stream.next().await {
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), ErrorKind::Rejected);
    let text = error.to_string();
    assert!(
        text.contains("\"public.t\"") && text.contains("3145") && text.contains("memory"),
        "{text}"
    );
    assert_eq!(stream.lines.len(), 1, "the row before it has arrived");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "prove")]
async fn a_commit_arrives_without_delay() {
    let mut stream = StreamFixture::begin(
        postgres::primary(),
        "delay",
        "create table t (id int primary key)",
    )
    .await;
    stream.sql("insert into t values (0)");
    stream.catch_up().await;
    let (client, connection) =
        tokio_postgres::connect(&stream.server.url(&stream.database), tokio_postgres::NoTls)
            .await
            .unwrap();
    tokio::spawn(connection);
    let mut delays = Vec::new();
    for id in 1..200 {
        let lines = stream.lines.len();
        client
            .execute("insert into t values ($1)", &[&id])
            .await
            .unwrap();
        let committed = std::time::Instant::now();
        while stream.lines.len() == lines {
            stream.next().await.unwrap();
        }
        delays.push(committed.elapsed());
    }
    delays.sort_unstable();
    let text = format!("median {:?}, longest {:?}", delays[100], delays[198]);
    driftless_testkit::test_size::figure("postgresql-delay", &text);
    // If a commit waited for anything, it would take 200 ms.
    assert!(delays[100] < Duration::from_millis(20), "{text}");
}
