//! The PostgreSQL sink against real servers. psql reads the results.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, ErrorKind};
use driftless_core::model::{
    ChangeBatch, ChangeOp, ChangePositionScheme, ChangeSelection, Checkpoint, DataLayout,
    FindingSeverity, LaneClaim, LaneCommit, LaneRecord, OwnerId, PartitionId, PipelineId, Position,
    SourceTable, StoredPipelineSettings,
};
use driftless_core::row_store::RowStore;
use driftless_core::sink::{Sink, SinkWriter};
use driftless_postgres::catalog::{self, CatalogReadPurpose};
use driftless_postgres::preflight_checks;
use driftless_postgres::row_reader::PostgresStore;
use driftless_postgres::sink::PostgresSink;
use driftless_postgres::table_definition::{ColumnDefinition, TableConstraint, TableDefinition};
use driftless_postgres::{PostgresConnector, PostgresOptions, PostgresSource, kv_row};
use driftless_testkit::postgres::{self, PostgresServer};
use driftless_testkit::until::{PATIENCE, until};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::pg_options;

const PIPELINE: &str = "s";

fn options(server: &PostgresServer, database: &str, layout: DataLayout) -> PostgresOptions {
    let mut options = pg_options(PIPELINE, server.url(database));
    options.layout = layout;
    options
}

pub(crate) fn raw_sink(server: &PostgresServer, database: &str) -> PostgresSink {
    PostgresSink::new(&options(server, database, DataLayout::Raw)).unwrap()
}

/// A sink of tables whose values must stay out of the server's log.
fn secret_sink(server: &PostgresServer, database: &str) -> PostgresSink {
    PostgresSink::new(&PostgresOptions {
        is_audit: true,
        ..options(server, database, DataLayout::Raw)
    })
    .unwrap()
}

fn claim(lane: u16, lanes: u16, seen_epoch: Option<u64>) -> LaneClaim {
    LaneClaim {
        pipeline: PipelineId::new(PIPELINE),
        lane,
        owner: OwnerId("owner".into()),
        scope: StoredPipelineSettings {
            layout: "test".into(),
            extent: "all".into(),
            lanes,
            history: None,
        },
        seen_epoch,
        seen_commit: None,
        foreign: false,
    }
}

pub(crate) async fn claimed(
    sink: &PostgresSink,
    seen_epoch: Option<u64>,
) -> (LaneRecord, Box<dyn SinkWriter>) {
    sink.claim(&claim(0, 1, seen_epoch)).await.unwrap()
}

/// The shape of a table, read with psql. Bodies are text unless `binary` is set.
fn shape(server: &PostgresServer, database: &str, name: &str, binary: bool) -> TableDefinition {
    let listed = server.psql(
        database,
        &format!(
            "select a.attname, a.atttypid, format_type(a.atttypid, a.atttypmod), \
             coalesce((select array_position(i.indkey::int[], a.attnum::int) from pg_index i \
               where i.indrelid = a.attrelid and i.indisprimary), -1) \
             from pg_attribute a where attrelid = '{name}'::regclass and attnum > 0 and not attisdropped \
             and attgenerated = '' order by attnum"
        ),
    );
    let mut shape = TableDefinition {
        schema: "public".into(),
        name: name.into(),
        binary,
        ..TableDefinition::default()
    };
    let mut key = Vec::new();
    for (index, line) in listed.lines().enumerate() {
        let fields: Vec<&str> = line.split('|').collect();
        shape.columns.push(ColumnDefinition {
            name: fields[0].into(),
            type_oid: fields[1].parse().unwrap(),
            type_name: fields[2].into(),
            binary,
            ..ColumnDefinition::default()
        });
        let place: i32 = fields[3].parse().unwrap();
        if place >= 0 {
            key.push((place, index));
        }
    }
    key.sort_unstable();
    shape.key = key.into_iter().map(|(_, index)| index).collect();
    shape
}

/// Returns all tables as a topic or a journal gets them.
pub(crate) async fn recorded_tables(
    server: &PostgresServer,
    database: &str,
) -> Vec<Arc<SourceTable>> {
    let options = PostgresOptions {
        records_schema: true,
        tables: vec!["*.*".into()],
        ..options(server, database, DataLayout::Raw)
    };
    let store = PostgresStore::source(
        &PostgresConnector::new(&options).unwrap(),
        catalog::ReplicatedTableScope::of(&options).unwrap(),
        CatalogReadPurpose::Scan,
    );
    let tables = store
        .with_scripts_of(&PostgresSource::new(&options).unwrap())
        .tables()
        .await
        .unwrap();
    tables
        .into_iter()
        .filter(|table| !table.is_pseudo())
        .collect()
}

fn text_table(server: &PostgresServer, database: &str, name: &str) -> Arc<SourceTable> {
    shape(server, database, name, false).table()
}

/// A body of text columns: `None` is NULL, `Some("\0")` a column that the change leaves out.
fn body(values: &[Option<&str>]) -> Vec<u8> {
    let mut out = (values.len() as u16).to_be_bytes().to_vec();
    for value in values {
        match value {
            None => out.push(b'n'),
            Some("\0") => out.push(b'u'),
            Some(text) => {
                out.push(b't');
                out.extend((text.len() as u32).to_be_bytes());
                out.extend(text.as_bytes());
            }
        }
    }
    out
}

fn key(values: &[&str]) -> Vec<u8> {
    values
        .iter()
        .flat_map(|value| [&(value.len() as u32).to_be_bytes()[..], value.as_bytes()].concat())
        .collect()
}

/// One change of a commit.
struct ScriptedChange {
    op: ChangeOp,
    fresh: bool,
    table: Arc<SourceTable>,
    key: Vec<u8>,
    body: Vec<u8>,
    from: Option<Vec<u8>>,
}

fn act(
    op: ChangeOp,
    table: &Arc<SourceTable>,
    key_values: &[&str],
    values: &[Option<&str>],
) -> ScriptedChange {
    let body = if values.is_empty() {
        Vec::new()
    } else {
        body(values)
    };
    ScriptedChange {
        op,
        fresh: false,
        table: Arc::clone(table),
        key: key(key_values),
        body,
        from: None,
    }
}

fn put(table: &Arc<SourceTable>, values: &[Option<&str>]) -> ScriptedChange {
    act(ChangeOp::Put, table, &[values[0].unwrap()], values)
}

fn insert(table: &Arc<SourceTable>, values: &[Option<&str>]) -> ScriptedChange {
    ScriptedChange {
        fresh: true,
        ..put(table, values)
    }
}

fn delete(table: &Arc<SourceTable>, key: &str) -> ScriptedChange {
    act(ChangeOp::Delete, table, &[key], &[])
}

fn patch(table: &Arc<SourceTable>, values: &[Option<&str>], from: Option<&str>) -> ScriptedChange {
    ScriptedChange {
        from: from.map(|from| key(&[from])),
        ..act(ChangeOp::Patch, table, &[values[0].unwrap()], values)
    }
}

fn clear(table: &Arc<SourceTable>) -> ScriptedChange {
    act(ChangeOp::Clear, table, &[], &[])
}

fn partition() -> PartitionId {
    PartitionId::new("pg/1/1/slot")
}

fn changes(all: Vec<ScriptedChange>) -> ChangeSelection {
    let mut batch = ChangeBatch::unpooled();
    batch.begin(&partition(), Position::Start, ChangePositionScheme::Ordinal);
    for one in &all {
        let table = batch.table(&one.table);
        batch.push_moved(
            one.op,
            one.fresh,
            table,
            &one.key,
            &one.body,
            one.from.as_deref(),
            0,
        );
    }
    let batch = Arc::new(batch);
    let mut changes = ChangeSelection::default();
    let held = changes.hold(&batch);
    for index in 0..all.len() {
        changes.pick(held, index as u32);
    }
    changes
}

fn commit(number: u64, all: Vec<ScriptedChange>) -> Arc<LaneCommit> {
    let upto = [(partition(), Position::at(format!("{number:08}")))]
        .into_iter()
        .collect();
    Arc::new(LaneCommit {
        number,
        changes: changes(all),
        forget: Vec::new(),
        upto,
    })
}

fn position(server: &PostgresServer, database: &str) -> String {
    server.psql(
        database,
        "select l.number || ' ' || coalesce(string_agg(partition || position, ','), '') from driftless.lane l \
         left join driftless.position p using (pipeline, lane) where pipeline = 's' and lane = 0 group by l.number",
    )
}

/// Creates a database on the secondary server, with a table of two columns.
fn plain_table() -> (&'static PostgresServer, String, Arc<SourceTable>) {
    let server = postgres::secondary();
    let database = server.database("sink");
    server.psql(&database, "create table t (id int primary key, v text)");
    let table = text_table(server, &database, "t");
    (server, database, table)
}

#[tokio::test]
async fn inspect_creates_nothing_and_a_claim_writes_readable_records() {
    let server = postgres::secondary();
    let database = server.database("sink");
    let sink = raw_sink(server, &database);
    assert_eq!(
        sink.inspect(&PipelineId::new(PIPELINE)).await.unwrap(),
        None
    );
    assert_eq!(
        server.psql(
            &database,
            "select count(*) from pg_namespace where nspname = 'driftless'"
        ),
        "0"
    );

    let (record, _writer) = claimed(&sink, None).await;
    assert_eq!(
        (record.epoch, record.number, record.checkpoint.len()),
        (1, 0, 0)
    );
    let row = "select name, manifest->>'format', manifest->>'owner', manifest#>>'{scope,extent}' from driftless.pipeline";
    assert_eq!(server.psql(&database, row), "s|2|owner|all");
    let row = "select pipeline, lane, epoch, number from driftless.lane";
    assert_eq!(server.psql(&database, row), "s|0|1|0");

    let known = sink
        .inspect(&PipelineId::new(PIPELINE))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(known.lanes, [record]);
    assert_eq!(known.owner, OwnerId("owner".into()));
    assert_eq!(sink.inspect(&PipelineId::new("other")).await.unwrap(), None);
}

#[tokio::test]
async fn a_commit_lands_once_and_together_with_its_checkpoint() {
    let (server, database, table) = plain_table();
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    let first = commit(
        1,
        vec![
            insert(&table, &[Some("1"), Some("a")]),
            put(&table, &[Some("2"), None]),
        ],
    );
    writer.commit(Arc::clone(&first)).await.unwrap();
    assert_eq!(
        server.psql(&database, "select * from t order by id"),
        "1|a\n2|"
    );
    assert_eq!(position(server, &database), "1 pg/1/1/slot@00000001");

    // The row changes between the two attempts. The second attempt must not write it again.
    server.psql(&database, "update t set v = 'touched' where id = 1");
    writer.commit(Arc::clone(&first)).await.unwrap();
    assert_eq!(
        server.psql(&database, "select v from t where id = 1"),
        "touched"
    );

    let error = writer
        .commit(commit(3, vec![delete(&table, "1")]))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Bug, "{error}");
    writer
        .commit(commit(
            2,
            vec![delete(&table, "1"), put(&table, &[Some("2"), Some("b")])],
        ))
        .await
        .unwrap();
    assert_eq!(server.psql(&database, "select * from t"), "2|b");
    assert_eq!(position(server, &database), "2 pg/1/1/slot@00000002");
}

/// Starts a proxy that passes a server's answers on in small pieces; returns its port.
async fn in_pieces(server: &'static PostgresServer) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            client.set_nodelay(true).unwrap();
            let (mut requests, mut answers) = client.into_split();
            let server = TcpStream::connect(("127.0.0.1", server.port))
                .await
                .unwrap();
            let (mut from, mut to) = server.into_split();
            tokio::spawn(async move { copy(&mut requests, &mut to).await });
            tokio::spawn(async move {
                let mut piece = [0; 16];
                while let Ok(count @ 1..) = from.read(&mut piece).await {
                    answers.write_all(&piece[..count]).await.unwrap_or_default();
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            });
        }
    });
    port
}

/// The driver reads nothing more while it holds several pieces of an answer that no task takes.
#[tokio::test]
async fn answers_in_small_pieces_do_not_block_a_commit() {
    let (server, database, first) = plain_table();
    server.psql(&database, "create table other (id int primary key, v text)");
    let other = text_table(server, &database, "other");
    let through = server.url(&database).replace(
        &server.port.to_string(),
        &in_pieces(server).await.to_string(),
    );
    let mut options = pg_options(PIPELINE, through);
    options.layout = DataLayout::Raw;
    let (_, mut writer) = claimed(&PostgresSink::new(&options).unwrap(), None).await;
    let row = [Some("1"), Some("a")];
    let commits = [
        vec![put(&first, &row), put(&other, &row)],
        vec![delete(&first, "1"), delete(&other, "1")],
    ];
    let commits = commits
        .into_iter()
        .zip(1..)
        .map(|(rows, number)| writer.commit(commit(number, rows)));
    let answers = futures_util::future::join_all(commits);
    for answer in tokio::time::timeout(PATIENCE, answers).await.unwrap() {
        answer.unwrap();
    }
    assert_eq!(
        server.psql(
            &database,
            "select (select count(*) from t) + (select count(*) from other)"
        ),
        "0"
    );
}

/// Ends the lane's session and retries commit 3 until a new session has read the lane's record. Returns that
/// session's error.
async fn error_of_a_new_session(
    writer: &mut Box<dyn SinkWriter>,
    server: &PostgresServer,
    database: &str,
    table: &Arc<SourceTable>,
) -> Error {
    let backend = "select backend_pid from driftless.lane";
    let ended = server.psql(database, backend);
    server.psql(database, &format!("select pg_terminate_backend({ended})"));
    let left = format!("select count(*) from pg_stat_activity where pid = {ended}");
    until("the session has ended", || {
        server.psql(database, &left) == "0"
    });
    loop {
        let error = writer
            .commit(commit(3, vec![put(table, &[Some("1"), Some("lost")])]))
            .await
            .unwrap_err();
        if server.psql(database, backend) != ended {
            return error;
        }
    }
}

#[tokio::test]
async fn the_server_itself_refuses_a_duplicate_commit() {
    let (server, database, table) = plain_table();
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    writer
        .commit(commit(1, vec![put(&table, &[Some("1"), Some("a")])]))
        .await
        .unwrap();
    // Simulates that the same commit has landed over a connection unknown to the writer.
    server.psql(&database, "update driftless.lane set number = 2");
    writer
        .commit(commit(2, vec![put(&table, &[Some("1"), Some("twin")])]))
        .await
        .unwrap();
    assert_eq!(server.psql(&database, "select v from t"), "a");
    assert_eq!(position(server, &database), "2 pg/1/1/slot@00000001");

    // No process can have committed more than was sent.
    server.psql(&database, "update driftless.lane set number = 4");
    let error = writer
        .commit(commit(3, vec![put(&table, &[Some("1"), Some("lost")])]))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Bug, "{error}");
    let refused = error_of_a_new_session(&mut writer, server, &database, &table).await;
    assert_eq!(refused.kind(), ErrorKind::Bug, "{refused}");
    assert_eq!(server.psql(&database, "select v from t"), "a");

    // The server has fewer commits than it has confirmed, so it has lost some. The pipeline continues from
    // what the server has.
    server.psql(&database, "update driftless.lane set number = 0");
    let refused = error_of_a_new_session(&mut writer, server, &database, &table).await;
    assert_eq!(refused.kind(), ErrorKind::StageLost, "{refused}");
    assert_eq!(server.psql(&database, "select v from t"), "a");
}

#[tokio::test]
async fn a_failed_commit_leaves_neither_rows_nor_a_checkpoint() {
    let (server, database, table) = plain_table();
    server.psql(
        &database,
        "alter table t add constraint short check (length(v) < 5)",
    );
    let sink = secret_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    let bad = vec![
        put(&table, &[Some("1"), Some("a")]),
        put(&table, &[Some("2"), Some("planted-value-in-a-row")]),
    ];
    let error = writer.commit(commit(1, bad)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert!(
        error.to_string().contains("short") && !error.to_string().contains("planted"),
        "{error}"
    );
    assert_eq!(server.psql(&database, "select count(*) from t"), "0");
    assert_eq!(position(server, &database), "0");

    writer
        .commit(commit(1, vec![put(&table, &[Some("1"), Some("a")])]))
        .await
        .unwrap();
    assert_eq!(position(server, &database), "1 pg/1/1/slot@00000001");
    let log = std::fs::read_to_string(&server.log).unwrap();
    assert!(
        !log.contains("planted-value-in-a-row"),
        "the server's log shows a value of a failing statement"
    );
}

#[tokio::test]
async fn concurrent_commits_land_in_order() {
    let (server, database, table) = plain_table();
    let sink = raw_sink(server, &database);
    assert!(
        sink.limits().in_flight > 1,
        "with one commit at a time, this test would prove nothing"
    );
    let (_, mut writer) = claimed(&sink, None).await;
    let answers: Vec<_> = (1..=40u64)
        .map(|number| {
            let own = (100 + number).to_string();
            let text = number.to_string();
            let rows = vec![
                put(&table, &[Some("1"), Some(&text)]),
                put(&table, &[Some(&own), Some("x")]),
            ];
            writer.commit(commit(number, rows))
        })
        .collect();
    for answer in answers {
        answer.await.unwrap();
    }
    assert_eq!(
        server.psql(
            &database,
            "select count(*), max(v) filter (where id = 1) from t"
        ),
        "41|40"
    );
    assert_eq!(position(server, &database), "40 pg/1/1/slot@00000040");
}

#[tokio::test]
async fn commits_sent_after_a_refused_one_do_not_land() {
    let (server, database, table) = plain_table();
    server.psql(
        &database,
        "alter table t add constraint short check (length(v) < 5)",
    );
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    let first = writer.commit(commit(1, vec![put(&table, &[Some("1"), Some("too long")])]));
    let second = writer.commit(commit(2, vec![put(&table, &[Some("2"), Some("b")])]));
    assert_eq!(first.await.unwrap_err().kind(), ErrorKind::Rejected);
    assert_eq!(second.await.unwrap_err().kind(), ErrorKind::Transient);
    assert_eq!(server.psql(&database, "select count(*) from t"), "0");
    assert_eq!(position(server, &database), "0");
    writer
        .commit(commit(1, vec![put(&table, &[Some("1"), Some("a")])]))
        .await
        .unwrap();
    writer
        .commit(commit(2, vec![put(&table, &[Some("2"), Some("b")])]))
        .await
        .unwrap();
    assert_eq!(position(server, &database), "2 pg/1/1/slot@00000002");
}

#[tokio::test]
async fn a_partly_sent_commit_does_not_land_with_the_next_one() {
    let (server, database, table) = plain_table();
    server.psql(&database, "create table u (id int primary key, v text)");
    let other = text_table(server, &database, "u");
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    // Rows of the first table are already sent when the broken row of the second one is found.
    let mut broken = put(&other, &[Some("7"), Some("x")]);
    broken.body.truncate(broken.body.len() - 1);
    let first = writer.commit(commit(
        1,
        vec![put(&table, &[Some("1"), Some("half")]), broken],
    ));
    let second = writer.commit(commit(2, vec![put(&table, &[Some("2"), Some("b")])]));
    assert_eq!(first.await.unwrap_err().kind(), ErrorKind::Corrupt);
    assert!(second.await.is_err());
    assert_eq!(server.psql(&database, "select count(*) from t"), "0");
    assert_eq!(position(server, &database), "0");
}

#[tokio::test]
async fn a_commit_that_needs_another_method_is_repeated_with_its_successors() {
    let (server, database, _) = plain_table();
    server
        .psql(&database, "create table w (id int primary key, v text unique); insert into w values (1, 'a'), (2, 'b')");
    let table = text_table(server, &database, "w");
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    let swapped = vec![
        put(&table, &[Some("1"), Some("b")]),
        put(&table, &[Some("2"), Some("a")]),
    ];
    let first = writer.commit(commit(1, swapped));
    let rows: Vec<String> = (10..1_500).map(|n| n.to_string()).collect();
    let second = writer.commit(commit(
        2,
        rows.iter()
            .map(|n| insert(&table, &[Some(n), Some(n)]))
            .collect(),
    ));
    first.await.unwrap();
    second.await.unwrap();
    assert_eq!(
        server.psql(
            &database,
            "select string_agg(v, '' order by id) from w where id < 3"
        ),
        "ba"
    );
    assert_eq!(server.psql(&database, "select count(*) from w"), "1492");
    assert_eq!(position(server, &database), "2 pg/1/1/slot@00000002");
}

#[tokio::test]
async fn partitions_are_forgotten_before_positions_are_written() {
    let (server, database, _) = plain_table();
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    let a = PartitionId::new("a");
    let b = PartitionId::new("b");
    let c = PartitionId::new("c");
    let to = |all: &[(&PartitionId, &str)]| -> Checkpoint {
        all.iter()
            .map(|(partition, at)| ((*partition).clone(), Position::at(at)))
            .collect()
    };
    let send = |number, forget, upto| {
        Arc::new(LaneCommit {
            number,
            changes: ChangeSelection::default(),
            forget,
            upto,
        })
    };
    writer
        .commit(send(1, vec![], to(&[(&a, "1"), (&b, "1")])))
        .await
        .unwrap();
    writer
        .commit(send(
            2,
            vec![a.clone(), b.clone()],
            to(&[(&b, "0"), (&c, "7#%")]),
        ))
        .await
        .unwrap();
    let record = sink
        .inspect(&PipelineId::new(PIPELINE))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(record.lanes[0].checkpoint, to(&[(&b, "0"), (&c, "7#%")]));
}

#[tokio::test]
async fn an_older_epoch_is_fenced_and_a_stale_claim_is_refused() {
    let (server, database, table) = plain_table();
    let sink = raw_sink(server, &database);
    let (_, mut old) = claimed(&sink, None).await;
    old.commit(commit(1, vec![put(&table, &[Some("1"), Some("old")])]))
        .await
        .unwrap();

    let error = sink.claim(&claim(0, 1, None)).await.err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Fenced, "{error}");
    old.commit(commit(2, vec![put(&table, &[Some("1"), Some("still")])]))
        .await
        .unwrap();

    let (record, mut new) = claimed(&sink, Some(1)).await;
    assert_eq!((record.epoch, record.number), (2, 2));
    assert_eq!(
        record.checkpoint.get(&partition()),
        &Position::at("00000002")
    );
    let error = old
        .commit(commit(3, vec![put(&table, &[Some("1"), Some("zombie")])]))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Fenced, "{error}");
    let owner = "select count(*) from pg_stat_activity join driftless.lane on backend_pid = pid";
    assert_eq!(
        server.psql(&database, owner),
        "1",
        "the old owner must not end the session of the new one"
    );
    new.commit(commit(3, vec![put(&table, &[Some("2"), Some("new")])]))
        .await
        .unwrap();
    assert_eq!(
        server.psql(&database, "select * from t order by id"),
        "1|still\n2|new"
    );
}

#[tokio::test]
async fn a_claim_ends_an_owner_with_an_open_transaction() {
    let (server, database, table) = plain_table();
    server.psql(&database, "insert into t values (1, 'first')");
    let sink = raw_sink(server, &database);
    let (_, mut old) = claimed(&sink, None).await;
    old.stage(&Arc::new(changes(vec![put(
        &table,
        &[Some("1"), Some("staged")],
    )])))
    .await
    .unwrap();

    let (record, mut new) = claimed(&sink, Some(1)).await;
    assert_eq!((record.epoch, record.number), (2, 0));
    new.commit(commit(1, vec![put(&table, &[Some("1"), Some("new")])]))
        .await
        .unwrap();
    let error = old.commit(commit(1, vec![])).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Fenced, "{error}");
    assert_eq!(server.psql(&database, "select v from t"), "new");
}

#[tokio::test]
async fn only_one_of_two_concurrent_first_claims_succeeds() {
    let server = postgres::secondary();
    let database = server.database("sink");
    let one = raw_sink(server, &database);
    let two = raw_sink(server, &database);
    let asked = claim(0, 1, None);
    let (a, b) = tokio::join!(one.claim(&asked), two.claim(&asked));
    let (won, mut lost) = if a.is_ok() { (a, b) } else { (b, a) };
    assert!(won.is_ok(), "{:?}", won.err());
    // Both may have created the records at the same moment. The server refuses one of them, and it claims again.
    if lost
        .as_ref()
        .is_err_and(|error| error.kind() == ErrorKind::Transient)
    {
        lost = one.claim(&asked).await;
    }
    assert_eq!(
        lost.err().map(|error| error.kind()),
        Some(ErrorKind::Fenced)
    );
}

#[tokio::test]
async fn a_changed_layout_and_an_unknown_format_are_refused() {
    let (server, database, _) = plain_table();
    let sink = raw_sink(server, &database);
    let (_, _writer) = claimed(&sink, None).await;
    let mut other = claim(0, 1, Some(1));
    other.scope.layout = "another".into();
    let error = sink.claim(&other).await.err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Config, "{error}");
    server.psql(
        &database,
        "update driftless.pipeline set manifest = json_build_object('format', 0)",
    );
    assert_eq!(
        sink.inspect(&PipelineId::new(PIPELINE))
            .await
            .unwrap_err()
            .kind(),
        ErrorKind::Config
    );
    server.psql(
        &database,
        "update driftless.pipeline set manifest = json_build_object('format', 9)",
    );
    let error = sink.inspect(&PipelineId::new(PIPELINE)).await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Config && error.to_string().contains("format 9"),
        "{error}"
    );
    assert_eq!(
        sink.claim(&claim(0, 1, Some(1)))
            .await
            .err()
            .unwrap()
            .kind(),
        ErrorKind::Config
    );
}

/// A sink with its own role, which may write to table `t`. With `maker`, it may also create schemas.
fn sink_of(
    server: &PostgresServer,
    database: &str,
    role: &str,
    maker: bool,
) -> (PostgresSink, PostgresOptions) {
    server.psql(
        database,
        &format!("create role {role} login password 'planted-role'"),
    );
    if maker {
        server.psql(
            database,
            &format!(
                "grant create on database {database} to {role}; alter table t owner to {role}"
            ),
        );
    }
    let url = server.url(database).replace(
        &format!("postgres:{}", postgres::PASSWORD),
        &format!("{role}:planted-role"),
    );
    let mut options = pg_options(PIPELINE, url);
    options.layout = DataLayout::Raw;
    (PostgresSink::new(&options).unwrap(), options)
}

#[tokio::test]
async fn a_foreign_session_with_the_recorded_process_id_is_left_alone() {
    let (server, database, _) = plain_table();
    let (sink, _) = sink_of(server, &database, &format!("{database}_one"), true);
    drop(claimed(&sink, None).await);
    let mut stranger = Command::new(server.psql_program())
        .args([
            "-X",
            "-q",
            &server.url(&database),
            "-c",
            "select pg_sleep(600)",
        ])
        .spawn()
        .unwrap();
    let sleeps = "select pid from pg_stat_activity where datname = current_database() and query like '%pg_sleep(600)%' \
        and pid <> pg_backend_pid()";
    until("the other session is running", || {
        !server.psql(&database, sleeps).is_empty()
    });
    let pid = server.psql(&database, sleeps);
    // As after a restart of the server, which assigns process ids from the beginning again.
    server.psql(
        &database,
        &format!("update driftless.lane set backend_pid = {pid}"),
    );
    let (record, _writer) = claimed(&sink, Some(1)).await;
    assert_eq!(record.epoch, 2);
    assert_eq!(server.psql(&database, sleeps), pid);
    server.psql(&database, &format!("select pg_terminate_backend({pid})"));
    drop(stranger.wait());
}

#[tokio::test]
#[ignore = "make test-long"]
async fn a_second_role_can_take_over_after_the_statements_of_check() {
    let (server, database, table) = plain_table();
    let (first, _) = sink_of(server, &database, &format!("{database}_one"), true);
    let (_, mut old) = claimed(&first, None).await;
    old.commit(commit(1, vec![put(&table, &[Some("1"), Some("one")])]))
        .await
        .unwrap();
    let (second, options) = sink_of(server, &database, &format!("{database}_two"), false);
    let errors = async || {
        let mut found = preflight_checks::destination(&options).await;
        found.retain(|finding| {
            finding.level == FindingSeverity::Error && !finding.what.contains("log_")
        });
        found
    };
    let found = errors().await;
    assert_eq!(found.len(), 2, "{found:?}");
    for finding in found {
        server.psql(&database, &finding.advice);
    }
    assert_eq!(errors().await, []);
    // The second role may not end the session of the first one, which is still connected.
    let (record, mut new) = claimed(&second, Some(1)).await;
    assert_eq!((record.epoch, record.number), (2, 1));
    new.commit(commit(2, vec![put(&table, &[Some("1"), Some("two")])]))
        .await
        .unwrap();
    let error = old
        .commit(commit(2, vec![put(&table, &[Some("1"), Some("late")])]))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Fenced, "{error}");
    assert_eq!(server.psql(&database, "select v from t"), "two");
}

#[tokio::test]
async fn a_destination_that_lost_commits_restarts_the_lane() {
    let (server, database, table) = plain_table();
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    writer.commit(commit(1, vec![])).await.unwrap();
    writer
        .commit(commit(2, vec![put(&table, &[Some("1"), Some("a")])]))
        .await
        .unwrap();
    // As after the promotion of a replica that was behind.
    server.psql(&database, "update driftless.lane set number = 1");
    let error = error_of_a_new_session(&mut writer, server, &database, &table).await;
    assert_eq!(error.kind(), ErrorKind::StageLost, "{error}");
}

#[tokio::test]
async fn a_commit_applies_clears_deletes_patches_and_puts_in_order() {
    let (server, database, table) = plain_table();
    server.psql(
        &database,
        "create table w (id int primary key, big text, n int); insert into w values (1, 'large one', 1), (2, 'large two', 2); \
         insert into t values (1, 'goes'), (2, 'goes')",
    );
    let wide = text_table(server, &database, "w");
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    // Two rows of `w` swap their keys. Each row keeps its large column, which the change leaves out.
    let all = vec![
        clear(&table),
        insert(&table, &[Some("1"), Some("after")]),
        patch(&wide, &[Some("2"), Some("\0"), Some("11")], Some("1")),
        patch(&wide, &[Some("1"), Some("\0"), Some("22")], Some("2")),
    ];
    writer.commit(commit(1, all)).await.unwrap();
    assert_eq!(
        server.psql(&database, "select * from t order by id"),
        "1|after"
    );
    assert_eq!(
        server.psql(&database, "select * from w order by id"),
        "1|large two|22\n2|large one|11"
    );

    let all = vec![
        patch(&wide, &[Some("1"), Some("\0"), Some("5")], None),
        patch(&wide, &[Some("9"), Some("\0"), None], Some("2")),
        delete(&wide, "2"),
    ];
    writer.commit(commit(2, all)).await.unwrap();
    assert_eq!(
        server.psql(&database, "select * from w order by id"),
        "1|large two|5\n9|large one|"
    );

    for (from, id) in [(None, "77"), (Some("77"), "78")] {
        let lost = vec![patch(&wide, &[Some(id), Some("\0"), Some("5")], from)];
        let error = writer.commit(commit(3, lost)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");
    }
    assert_eq!(position(server, &database), "2 pg/1/1/slot@00000002");
}

#[tokio::test]
async fn unique_values_can_move_between_rows() {
    let server = postgres::secondary();
    let database = server.database("sink");
    server.psql(
        &database,
        "create table u (id int primary key, email text unique, big text); \
         insert into u select i, 'mail' || i, 'big' || i from generate_series(1, 3) i",
    );
    let table = text_table(server, &database, "u");
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    let swap = vec![
        put(&table, &[Some("1"), Some("mail2"), Some("one")]),
        patch(&table, &[Some("2"), Some("mail3"), Some("\0")], None),
        put(&table, &[Some("3"), Some("mail1"), Some("three")]),
    ];
    writer.commit(commit(1, swap)).await.unwrap();
    assert_eq!(
        server.psql(&database, "select * from u order by id"),
        "1|mail2|one\n2|mail3|big2\n3|mail1|three"
    );

    // The same in an open transaction, which must keep what was staged before.
    writer
        .stage(&Arc::new(changes(vec![insert(
            &table,
            &[Some("4"), Some("mail4"), None],
        )])))
        .await
        .unwrap();
    let swap = vec![
        put(&table, &[Some("1"), Some("mail3"), None]),
        put(&table, &[Some("2"), Some("mail2"), None]),
    ];
    writer.stage(&Arc::new(changes(swap))).await.unwrap();
    writer
        .commit(commit(2, vec![delete(&table, "3")]))
        .await
        .unwrap();
    assert_eq!(
        server.psql(&database, "select id, email from u order by id"),
        "1|mail3\n2|mail2\n4|mail4"
    );

    // A first copy reads row 5 after that row took over the value of row 4. The change of row 4 is still to come.
    writer
        .commit(commit(
            3,
            vec![put(&table, &[Some("5"), Some("mail4"), None])],
        ))
        .await
        .unwrap();
    assert_eq!(
        server.psql(
            &database,
            "select id, email from u where id > 3 order by id"
        ),
        "5|mail4"
    );
}

#[tokio::test]
async fn rows_with_values_no_longer_unique_at_the_source_are_kept() {
    let server = postgres::secondary();
    let database = server.database("sink");
    server.psql(
        &database,
        "create table u (id int primary key, email text unique)",
    );
    let table = text_table(server, &database, "u");
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    writer
        .commit(commit(1, vec![put(&table, &[Some("1"), Some("mail")])]))
        .await
        .unwrap();
    let points = |number, forget: &[&str], upto: &str, position| {
        let forget = forget.iter().map(|name| PartitionId::new(*name)).collect();
        let upto = [(PartitionId::new(upto), position)].into_iter().collect();
        Arc::new(LaneCommit {
            number,
            changes: ChangeSelection::default(),
            forget,
            upto,
        })
    };
    let refused = async |writer: &mut Box<dyn SinkWriter>, number, table: &Arc<SourceTable>| {
        let error = writer
            .commit(commit(number, vec![put(table, &[Some("2"), Some("mail")])]))
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        assert!(
            error.to_string().contains("u_email_key")
                && error.to_string().contains("drop constraint if exists"),
            "{error}"
        );
        assert_eq!(server.psql(&database, "select * from u"), "1|mail");
    };
    writer
        .commit(points(2, &[], "!settled/1", Position::End))
        .await
        .unwrap();
    refused(&mut writer, 3, &table).await;
    let (_, mut writer) = claimed(&sink, Some(1)).await;
    refused(&mut writer, 3, &table).await;

    // During a resync, a row that the sweep has yet to delete may be in the way.
    writer
        .commit(points(3, &["!settled/1"], "!snapshot/2", Position::Start))
        .await
        .unwrap();
    writer
        .commit(commit(4, vec![put(&table, &[Some("2"), Some("mail")])]))
        .await
        .unwrap();
    assert_eq!(server.psql(&database, "select * from u"), "2|mail");
}

#[tokio::test]
async fn a_conflict_deletes_only_rows_that_the_source_no_longer_has() {
    let source = postgres::primary();
    let server = postgres::secondary();
    let from = source.database("rivals");
    let to = server.database("rivals");
    source.psql(
        &from,
        "create table u (id int primary key, mail text); insert into u values (1, 'b'), (2, 'A')",
    );
    server.psql(
        &to,
        "create table u (id int primary key, mail text); create unique index only_here on u (lower(mail)) where id > 0; \
         insert into u values (1, 'a')",
    );
    let endpoint = PostgresConnector::new(&options(source, &from, DataLayout::Raw)).unwrap();
    let scope = catalog::ReplicatedTableScope::Raw(vec!["public.u".parse().unwrap()]);
    let store: Arc<dyn RowStore> = Arc::new(PostgresStore::source(
        &endpoint,
        scope,
        CatalogReadPurpose::Scan,
    ));
    let table = store.tables().await.unwrap().remove(0);
    let row = |id: i32, mail: &str| {
        let key = [&4_u32.to_be_bytes()[..], &id.to_be_bytes()].concat();
        let mail = [
            &b"b"[..],
            &(mail.len() as u32).to_be_bytes(),
            mail.as_bytes(),
        ]
        .concat();
        let body = [&2_u16.to_be_bytes()[..], b"b", &key, &mail].concat();
        ScriptedChange {
            op: ChangeOp::Put,
            fresh: false,
            table: Arc::clone(&table),
            key,
            body,
            from: None,
        }
    };
    let sink = raw_sink(server, &to);
    sink.attach_source(&store);
    let (_, mut writer) = claimed(&sink, None).await;
    let rows = || server.psql(&to, "select * from u order by id");
    writer.commit(commit(1, vec![row(2, "A")])).await.unwrap();
    assert_eq!(
        rows(),
        "2|A",
        "row 1 was deleted, because the source has another value for it"
    );
    writer
        .commit(commit(2, vec![row(1, "a"), row(3, "c")]))
        .await
        .unwrap();
    assert_eq!(
        rows(),
        "2|A\n3|c",
        "row 1 was skipped, because the source has another value for it"
    );

    source.psql(&from, "update u set mail = 'a' where id = 1");
    let error = writer
        .commit(commit(3, vec![row(1, "a")]))
        .await
        .unwrap_err();
    assert!(
        error.kind() == ErrorKind::Rejected && error.to_string().contains("only_here"),
        "{error}"
    );
    assert_eq!(
        rows(),
        "2|A\n3|c",
        "the source has both rows, so neither is deleted"
    );
}

#[tokio::test]
async fn existing_rows_do_not_fail_a_commit_that_copies_twice() {
    let (server, database, table) = plain_table();
    let mut later = shape(server, &database, "t", false);
    later.oid += 1;
    let later = later.table();
    let rows = |from: u32, value: &str| -> Vec<ScriptedChange> {
        let row = |id: u32| {
            insert(
                if id < from + 600 { &table } else { &later },
                &[Some(&id.to_string()), Some(value)],
            )
        };
        (from..from + 1200).map(row).collect()
    };
    server.psql(
        &database,
        "insert into t values (7, 'there'), (2007, 'there')",
    );
    let (_, mut writer) = claimed(&raw_sink(server, &database), None).await;
    writer.commit(commit(1, rows(1, "new"))).await.unwrap();
    let (_, mut writer) = claimed(&raw_sink(server, &database), Some(1)).await;
    writer
        .stage(&Arc::new(changes(rows(2001, "new"))))
        .await
        .unwrap();
    writer.commit(commit(2, Vec::new())).await.unwrap();
    assert_eq!(
        server.psql(&database, "select v, count(*) from t group by v"),
        "new|2400"
    );
}

#[tokio::test]
async fn staged_changes_are_invisible_until_the_commit() {
    let (server, database, table) = plain_table();
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    let rows = |from: i32| -> Vec<ScriptedChange> {
        (from..from + 1000)
            .map(|i| insert(&table, &[Some(&i.to_string()), Some("x")]))
            .collect()
    };
    writer.stage(&Arc::new(changes(rows(0)))).await.unwrap();
    writer.stage(&Arc::new(changes(rows(1000)))).await.unwrap();
    assert_eq!(server.psql(&database, "select count(*) from t"), "0");
    writer
        .commit(commit(1, vec![delete(&table, "7")]))
        .await
        .unwrap();
    assert_eq!(server.psql(&database, "select count(*) from t"), "1999");

    writer
        .stage(&Arc::new(changes(vec![clear(&table)])))
        .await
        .unwrap();
    let end = "select count(pg_terminate_backend(backend_pid)) from driftless.lane";
    assert_eq!(server.psql(&database, end), "1");
    let error = writer
        .commit(commit(2, vec![put(&table, &[Some("5"), Some("y")])]))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StageLost, "{error}");
    assert_eq!(server.psql(&database, "select count(*) from t"), "1999");
    writer
        .commit(commit(2, vec![put(&table, &[Some("5"), Some("y")])]))
        .await
        .unwrap();
    assert_eq!(
        server.psql(&database, "select count(*), max(v) from t"),
        "1999|y"
    );
}

#[tokio::test]
async fn inserts_overwrite_existing_rows() {
    let (server, database, table) = plain_table();
    server.psql(
        &database,
        "insert into t select i, 'old' from generate_series(1, 2000) i",
    );
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    let rows = |tag: &str| -> Vec<ScriptedChange> {
        (1000..3000)
            .map(|i| insert(&table, &[Some(&i.to_string()), Some(tag)]))
            .collect()
    };
    for number in 1..4 {
        writer
            .commit(commit(number, rows(&format!("new{number}"))))
            .await
            .unwrap();
    }
    assert_eq!(
        server.psql(&database, "select v, count(*) from t group by v order by v"),
        "new3|2000\nold|999"
    );
}

#[tokio::test]
async fn columns_are_matched_by_name_and_generated_ones_are_skipped() {
    let server = postgres::secondary();
    let database = server.database("sink");
    server.psql(
        &database,
        "create table g (id int generated always as identity primary key, a text, double_id int generated always as (id * 2) stored); \
         create table h (id int primary key, n int generated always as identity, a text)",
    );
    let table = text_table(server, &database, "g");
    let never_updated = text_table(server, &database, "h");
    server.psql(
        &database,
        "drop table g; create table g (extra int default 5, a text, double_id int generated always as (id * 2) stored, \
         id int generated always as identity primary key)",
    );
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    writer
        .commit(commit(1, vec![put(&table, &[Some("7"), Some("x")])]))
        .await
        .unwrap();
    writer
        .commit(commit(2, vec![put(&table, &[Some("7"), Some("y")])]))
        .await
        .unwrap();
    assert_eq!(
        server.psql(&database, "select id, a, double_id, extra from g"),
        "7|y|14|5"
    );
    for (number, a) in [(3, "x"), (4, "y")] {
        writer
            .commit(commit(
                number,
                vec![put(&never_updated, &[Some("7"), Some("70"), Some(a)])],
            ))
            .await
            .unwrap();
    }
    assert_eq!(server.psql(&database, "select * from h"), "7|70|y");
}

#[tokio::test]
async fn a_mismatched_table_is_refused_with_all_its_problems() {
    let server = postgres::secondary();
    let database = server.database("sink");
    server.psql(
        &database,
        "create table f (id int primary key, a text, b int)",
    );
    let table = text_table(server, &database, "f");
    server.psql(
        &database,
        "drop table f; create table f (id bigint primary key, b int, c int not null)",
    );
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    let error = writer
        .commit(commit(1, vec![put(&table, &[Some("1"), None, None])]))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Config, "{error}");
    for wrong in ["\"id\"", "\"a\"", "\"c\""] {
        assert!(error.to_string().contains(wrong), "{error}");
    }
}

#[tokio::test]
async fn a_column_added_at_the_source_is_added_at_the_destination() {
    let (server, database, table) = plain_table();
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    writer
        .commit(commit(1, vec![put(&table, &[Some("1"), Some("a")])]))
        .await
        .unwrap();
    let mut wider = shape(server, &database, "t", false);
    let column = |name: &str, type_name: &str, default: Option<&str>| ColumnDefinition {
        name: name.into(),
        type_name: type_name.into(),
        default: default.map(str::to_owned),
        older: default.map(str::to_owned),
        not_null: default.is_some(),
        ..ColumnDefinition::default()
    };
    wider.columns.push(column("w", "text", None));
    wider.columns.push(column("n", "integer", Some("5")));
    let table = wider.table();
    writer
        .stage(&Arc::new(changes(vec![put(
            &table,
            &[Some("2"), None, Some("b"), Some("7")],
        )])))
        .await
        .unwrap();
    writer
        .commit(commit(
            2,
            vec![patch(
                &table,
                &[Some("1"), Some("\0"), Some("c"), Some("5")],
                None,
            )],
        ))
        .await
        .unwrap();
    assert_eq!(
        server.psql(&database, "select * from t order by id"),
        "1|a|c|5\n2||b|7"
    );

    // The source gave each existing row its own value when it added this column.
    wider.columns.push(ColumnDefinition {
        older: None,
        ..column("u", "uuid", Some("gen_random_uuid()"))
    });
    let error = writer
        .commit(commit(
            3,
            vec![put(
                &wider.table(),
                &[Some("3"), None, None, Some("1"), None],
            )],
        ))
        .await;
    let error = error.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Config && error.to_string().contains("verify --repair"),
        "{error}"
    );
    sink.prepare(&[table], false).await.unwrap();
}

#[tokio::test]
async fn a_constraint_only_at_the_destination_is_named_before_the_copy() {
    let (server, database, _) = plain_table();
    let mut source = shape(server, &database, "t", false);
    let key = TableConstraint {
        name: "other_name".into(),
        kind: 'p',
        definition: "PRIMARY KEY (id)".into(),
    };
    source.constraints.push(key);
    server.psql(&database, "create unique index only_here on t (v)");
    let sink = raw_sink(server, &database);
    let found = sink
        .preflight(&claim(0, 1, None), &[source.table()], true)
        .await
        .unwrap();
    assert!(
        matches!(&found[..], [one] if one.what.contains("\"only_here\"")),
        "{found:?}"
    );
}

#[tokio::test]
async fn an_error_for_a_missing_column_contains_its_statement() {
    let (server, database, _) = plain_table();
    let role = format!("{database}_writer");
    let (sink, _) = sink_of(server, &database, &role, true);
    server.psql(
        &database,
        &format!("alter table t owner to postgres; grant all on t to {role}"),
    );
    let (_, mut writer) = claimed(&sink, None).await;
    let mut wider = shape(server, &database, "t", false);
    wider.columns.push(ColumnDefinition {
        name: "w".into(),
        type_name: "text".into(),
        ..ColumnDefinition::default()
    });
    let one = commit(
        1,
        vec![put(&wider.table(), &[Some("1"), Some("a"), Some("b")])],
    );
    let error = writer.commit(Arc::clone(&one)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Refused, "{error}");
    server.psql(&database, error.to_string().split('`').nth(1).unwrap());
    writer.commit(one).await.unwrap();
    assert_eq!(server.psql(&database, "select * from t"), "1|a|b");
}

#[tokio::test]
async fn a_truncate_blocked_by_a_reader_fails_and_names_the_reader() {
    let (server, database, table) = plain_table();
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    writer
        .commit(commit(1, vec![put(&table, &[Some("1"), Some("a")])]))
        .await
        .unwrap();
    let reader = locked(server, &database, "t in access share mode").await;
    let one = commit(2, vec![clear(&table), put(&table, &[Some("2"), Some("b")])]);
    let error = writer.commit(Arc::clone(&one)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
    let pid = server.psql(
        &database,
        "select pid from pg_locks where relation = 't'::regclass",
    );
    assert!(
        error
            .to_string()
            .contains(&format!("process {pid} (role postgres")),
        "{error}"
    );
    reader.batch_execute("rollback").await.unwrap();
    writer.commit(one).await.unwrap();
    assert_eq!(server.psql(&database, "select * from t"), "2|b");
}

#[tokio::test]
async fn a_new_session_refuses_a_table_that_became_unlogged() {
    let (server, database, table) = plain_table();
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    sink.prepare(&[Arc::clone(&table)], false).await.unwrap();
    writer
        .commit(commit(1, vec![put(&table, &[Some("1"), Some("a")])]))
        .await
        .unwrap();
    server.psql(
        &database,
        "alter table t set unlogged; select pg_terminate_backend(backend_pid) from driftless.lane",
    );
    let error = loop {
        // No row for the table arrives, so no other check would notice.
        match writer.commit(commit(2, vec![])).await {
            Err(error) if error.kind() == ErrorKind::Transient => {}
            ended => break ended.unwrap_err(),
        }
    };
    assert!(
        error.kind() == ErrorKind::Config && error.to_string().contains("set logged"),
        "{error}"
    );
    server.psql(&database, "alter table t set logged");
    writer.commit(commit(2, vec![])).await.unwrap();
}

#[tokio::test]
async fn trigger_errors_never_reveal_row_values() {
    let (server, database, table) = plain_table();
    server.psql(
        &database,
        "create function deny() returns trigger language plpgsql as $$ begin \
           if new.id = 1 then raise exception 'denied %', new.v using errcode = '42501'; end if; \
           execute format('insert into %I values (1)', new.v); return new; end $$; \
         create trigger deny before insert on t for each row execute function deny(); \
         alter table t enable always trigger deny",
    );
    let sink = secret_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    for (id, code) in [("1", "42501"), ("2", "42P01")] {
        let error = writer
            .commit(commit(
                1,
                vec![put(&table, &[Some(id), Some("planted-value")])],
            ))
            .await
            .unwrap_err();
        let said = error.to_string();
        assert!(
            !said.contains("planted") && said.contains(code) && said.contains("public.t"),
            "{said}"
        );
    }
}

#[tokio::test]
async fn a_renamed_column_is_not_added_and_extra_columns_are_ignored() {
    let (server, database, table) = plain_table();
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    writer
        .commit(commit(1, vec![put(&table, &[Some("1"), Some("a")])]))
        .await
        .unwrap();
    let mut renamed = shape(server, &database, "t", false);
    renamed.columns[1].name = "u".into();
    // The source's catalog is ahead of the pipeline, and older rows need the table as it is.
    sink.prepare(&[renamed.table()], false).await.unwrap();
    writer
        .commit(commit(2, vec![put(&table, &[Some("2"), Some("b")])]))
        .await
        .unwrap();
    let error = writer
        .commit(commit(
            3,
            vec![put(&renamed.table(), &[Some("3"), Some("c")])],
        ))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Config, "{error}");
    for name in ["\"public.t\"", "\"u\"", "\"v\""] {
        assert!(error.to_string().contains(name), "{error}");
    }
    assert_eq!(
        server.psql(&database, "select * from t order by id"),
        "1|a\n2|b"
    );

    server.psql(
        &database,
        "alter table t rename v to u; alter table t add own int default 9",
    );
    let (_, mut writer) = claimed(&sink, Some(1)).await;
    sink.prepare(&[renamed.table()], false).await.unwrap();
    renamed.columns.push(ColumnDefinition {
        name: "w".into(),
        type_name: "text".into(),
        ..ColumnDefinition::default()
    });
    writer
        .commit(commit(
            3,
            vec![put(&renamed.table(), &[Some("3"), Some("c"), Some("d")])],
        ))
        .await
        .unwrap();
    assert_eq!(
        server.psql(&database, "select id, u, own, w from t order by id"),
        "1|a|9|\n2|b|9|\n3|c|9|d"
    );
}

#[tokio::test]
async fn sequences_are_set_to_the_sources_values() {
    let server = postgres::secondary();
    let database = server.database("sink");
    server.psql(
        &database,
        "create sequence q; create schema \"Odd.name\"; create sequence \"Odd.name\".\"Q\"",
    );
    let table = Arc::new(SourceTable {
        name: "!sequences".into(),
        shape: Vec::new(),
    });
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    let set = |name: &str, value: &str| ScriptedChange {
        op: ChangeOp::Put,
        fresh: false,
        table: Arc::clone(&table),
        key: name.into(),
        body: value.into(),
        from: None,
    };
    let all = vec![
        set("public.q", "41"),
        set("\"Odd.name\".Q", "9"),
        set("public.not_there", "1"),
    ];
    writer.commit(commit(1, all)).await.unwrap();
    assert_eq!(
        server.psql(
            &database,
            "select nextval('q'), nextval('\"Odd.name\".\"Q\"')"
        ),
        "42|10"
    );
}

/// Reads a table's rows through `COPY … (format binary)`, as bodies.
fn binary_rows(server: &PostgresServer, database: &str, name: &str) -> Vec<Vec<u8>> {
    let output = Command::new("psql")
        .args(["-X", "-q", "-h"])
        .arg(server.data.parent().unwrap())
        .args([
            "-p",
            &server.port.to_string(),
            "-U",
            "postgres",
            "-d",
            database,
            "-c",
        ])
        .arg(format!("copy {name} to stdout (format binary)"))
        .output()
        .unwrap();
    assert!(output.status.success());
    let mut rest = &output.stdout[19..];
    let mut rows = Vec::new();
    let mut take = |len: usize| {
        let (taken, tail) = rest.split_at(len);
        rest = tail;
        taken
    };
    loop {
        let columns = i16::from_be_bytes(take(2).try_into().unwrap());
        if columns < 0 {
            return rows;
        }
        let mut row = (columns as u16).to_be_bytes().to_vec();
        for _ in 0..columns {
            match i32::from_be_bytes(take(4).try_into().unwrap()) {
                -1 => row.push(b'n'),
                len => {
                    row.push(b'b');
                    row.extend(len.to_be_bytes());
                    row.extend(take(len as usize));
                }
            }
        }
        rows.push(row);
    }
}

const ALL_TYPES: &str = "\
    create type mood as enum ('sad', 'glad'); create domain positive as int check (value > 0); \
    create table a (id bigint primary key, b boolean, by bytea, c char(5), vc varchar(9), tx text, ch \"char\", nm name, \
        i2 smallint, i4 int, f4 real, f8 double precision, nu numeric(20,5), mo money, da date, ti time, tz timetz, \
        ts timestamp, tstz timestamptz(3), iv interval, u uuid, j json, jb jsonb, x xml, ip inet, ci cidr, ma mac_t, \
        bi bit(5), vb bit varying(9), pt point, bx box, m mood, p positive, ia int[], ta text[], r int4range, tv tsvector, \
        o oid)";
const ALL_VALUES: &str = "\
    insert into a select i, i % 2 = 0, decode(md5(i::text), 'hex'), 'c' || i, 'v' || i, E'tab\\there\\\\N\\nline ' || i, 'x', \
        'n' || i, i, i, i / 3.0, i / 7.0, i * 1.5, i::money, date '2026-01-01' + i, '12:30:00.5', '12:30:00+02', \
        timestamp '2026-01-01' + i * interval '1 hour', timestamptz '2026-01-01 00:00:00.123+00' + i * interval '1 day', \
        make_interval(months => i, days => -i, secs => i), md5(i::text)::uuid, '{\"a\": 1}', '{\"b\": [1, null]}', \
        '<a/>', '10.0.0.1/24', '10.0.0.0/8', '08:00:2b:01:02:03', B'10101', B'101', point(i, -i), box(point(0, 0), point(i, i)), \
        'glad', 5, array[1, null, i], array['a,b', 'quote\"', null], int4range(i, i + 5), to_tsvector('cat sat'), i::oid \
    from generate_series(1, ROWS) i; insert into a (id) values (0)";

/// Copies the table of all types with bodies of one form. Both sides must print the same.
async fn all_types(binary: bool, rows: usize) {
    let server = postgres::secondary();
    let from = server.database("types");
    let to = server.database("types");
    for database in [&from, &to] {
        server.psql(database, &ALL_TYPES.replace("mac_t", "macaddr"));
    }
    server.psql(&from, &ALL_VALUES.replace("ROWS", &rows.to_string()));
    let table = shape(server, &from, "a", binary).table();
    let bodies: Vec<Vec<u8>> = match binary {
        true => binary_rows(server, &from, "a"),
        false => text_rows(server, &from, "a"),
    };
    let ids: Vec<Vec<u8>> = bodies.iter().map(|body| first_column(body)).collect();
    let all = |fresh: bool| -> Vec<ScriptedChange> {
        let one = |(body, id): (&Vec<u8>, &Vec<u8>)| ScriptedChange {
            op: ChangeOp::Put,
            fresh,
            table: Arc::clone(&table),
            key: [&(id.len() as u32).to_be_bytes()[..], id].concat(),
            body: body.clone(),
            from: None,
        };
        bodies.iter().zip(&ids).map(one).collect()
    };
    let sink = raw_sink(server, &to);
    let (_, mut writer) = claimed(&sink, None).await;
    writer.commit(commit(1, all(true))).await.unwrap();
    let look = "select a::text from a order by id";
    assert_eq!(server.psql(&to, look), server.psql(&from, look));
    server.psql(&to, "update a set tx = 'changed', ia = null");
    writer.commit(commit(2, all(false))).await.unwrap();
    assert_eq!(server.psql(&to, look), server.psql(&from, look));
    let gone: Vec<ScriptedChange> = all(false)
        .into_iter()
        .map(|put| ScriptedChange {
            op: ChangeOp::Delete,
            body: Vec::new(),
            ..put
        })
        .collect();
    writer.commit(commit(3, gone)).await.unwrap();
    assert_eq!(server.psql(&to, "select count(*) from a"), "0");
}

fn first_column(body: &[u8]) -> Vec<u8> {
    let len = u32::from_be_bytes(body[3..7].try_into().unwrap()) as usize;
    body[7..7 + len].to_vec()
}

fn text_rows(server: &PostgresServer, database: &str, name: &str) -> Vec<Vec<u8>> {
    // Reads each field in hexadecimal, so that no value can contain a separator.
    let columns = shape(server, database, name, false).columns;
    let fields: Vec<String> = columns
        .iter()
        .map(|column| {
            format!(
                "coalesce(encode(convert_to({0}::text, 'UTF8'), 'hex'), 'null')",
                format_args!("\"{}\"", column.name)
            )
        })
        .collect();
    let listed = server.psql(
        database,
        &format!("select {} from {name}", fields.join(", ")),
    );
    let unhex = |hex: &str| -> String {
        let bytes = (0..hex.len())
            .step_by(2)
            .map(|i| u8::from_str_radix(&hex[i..i + 2], 16).unwrap())
            .collect();
        String::from_utf8(bytes).unwrap()
    };
    let row = |line: &str| {
        let values: Vec<Option<String>> = line
            .split('|')
            .map(|hex| {
                if hex == "null" {
                    None
                } else {
                    Some(unhex(hex))
                }
            })
            .collect();
        body(&values.iter().map(Option::as_deref).collect::<Vec<_>>())
    };
    listed.lines().map(row).collect()
}

#[tokio::test]
async fn values_of_all_types_arrive_in_binary_form() {
    all_types(true, 3).await;
    all_types(true, 1200).await;
}

#[tokio::test]
#[ignore = "make test-long"]
async fn values_of_all_types_arrive_in_text_form() {
    all_types(false, 3).await;
    all_types(false, 1200).await;
}

/// A row of `kv` as the writer gets it from another backend.
fn kv_row(key: &str, value: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let item = driftless_core::model::BackendItem {
        value: value.to_vec(),
        expires: Some(1_775_045_430_000_000_000),
        revision: vec![],
    };
    let mut body = Vec::new();
    kv_row::KvColumnIndexes::of(&kv_row::shape("public"))
        .unwrap()
        .from_item(key.as_bytes(), &item, &mut body);
    (key.as_bytes().to_vec(), body)
}

#[tokio::test]
async fn a_new_teleport_destination_has_teleports_own_schema() {
    let server = postgres::secondary();
    let ours = server.database("teleport");
    let theirs = server.database("teleport");
    server.psql(
        &theirs,
        "CREATE TABLE backend_version (version integer PRIMARY KEY CHECK (version > 0), created timestamptz NOT NULL DEFAULT now()); \
         CREATE TABLE kv (key bytea NOT NULL, value bytea NOT NULL, expires timestamptz, revision uuid NOT NULL, \
         CONSTRAINT kv_pkey PRIMARY KEY (key)); \
         CREATE INDEX kv_expires_idx ON kv (expires) WHERE expires IS NOT NULL; \
         ALTER TABLE kv REPLICA IDENTITY FULL",
    );
    let sink = PostgresSink::new(&options(server, &ours, DataLayout::Cluster)).unwrap();
    let (_, mut writer) = claimed(&sink, None).await;
    let dump = |database: &str| {
        let output = Command::new(server.bin.join("pg_dump"))
            .args(["--schema-only", "--no-owner", "--schema=public", "-h"])
            .arg(server.data.parent().unwrap())
            .args(["-p", &server.port.to_string(), "-U", "postgres", database])
            .output()
            .unwrap();
        assert!(output.status.success());
        let text = String::from_utf8(output.stdout).unwrap();
        text.lines()
            .filter(|line| !line.starts_with("\\"))
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    assert_eq!(dump(&ours), dump(&theirs));
    assert_eq!(
        server.psql(&ours, "select version from backend_version"),
        "2"
    );

    let other_kind = Arc::new(SourceTable {
        name: String::new(),
        shape: b"another table's".to_vec(),
    });
    let put = |key: &str, value: &[u8]| {
        let (key, body) = kv_row(key, value);
        ScriptedChange {
            op: ChangeOp::Put,
            fresh: false,
            table: Arc::clone(&other_kind),
            key,
            body,
            from: None,
        }
    };
    writer
        .commit(commit(
            1,
            vec![put("/a", b"\0\xff"), put("/b", b"2"), put("/c", b"3")],
        ))
        .await
        .unwrap();
    let before = server.psql(&ours, "select xmin from kv where key = '/a'");
    let gone = ScriptedChange {
        op: ChangeOp::Delete,
        body: Vec::new(),
        ..put("/b", b"")
    };
    writer
        .commit(commit(2, vec![gone, put("/a", b"\0\xff"), put("/c", b"4")]))
        .await
        .unwrap();
    let listed = server.psql(
        &ours,
        "select convert_from(key, 'UTF8'), value, expires, revision from kv order by key",
    );
    let tail = "2026-04-01 12:10:30+00|00000000-0000-0000-0000-000000000000";
    assert_eq!(listed, format!("/a|\\x00ff|{tail}\n/c|\\x34|{tail}"));
    assert_eq!(
        server.psql(&ours, "select xmin from kv where key = '/a'"),
        before,
        "an equal row must not be written again"
    );

    let (_, _writer) = claimed(&sink, Some(1)).await;
    assert_eq!(
        server.psql(&ours, "select count(*) from backend_version"),
        "1"
    );
}

#[tokio::test]
async fn items_stay_out_of_a_server_log_that_shows_parameters() {
    let server = postgres::secondary();
    let database = server.database("overheard");
    let role = format!("{database}_role");
    server.psql(
        &database,
        &format!(
            "create role {role} login password 'planted-role'; alter role {role} set log_statement = 'all'; \
             grant create on database {database} to {role}; grant create on schema public to {role}"
        ),
    );
    let mut weak = options(server, &database, DataLayout::Cluster);
    weak.conn_string = weak.conn_string.replace(
        &format!("postgres:{}@", postgres::PASSWORD),
        &format!("{role}:planted-role@"),
    );
    let sink = PostgresSink::new(&weak).unwrap();
    let (_, mut writer) = claimed(&sink, None).await;
    let table = kv_row::shape("public").table();
    let put = |key: &str, value: &[u8]| {
        let (key, body) = kv_row(key, value);
        ScriptedChange {
            op: ChangeOp::Put,
            fresh: false,
            table: Arc::clone(&table),
            key,
            body,
            from: None,
        }
    };
    let secret = b"planted-key-of-an-authority";
    writer
        .commit(commit(1, vec![put("/a", secret), put("/b", b"1")]))
        .await
        .unwrap();
    let gone = ScriptedChange {
        op: ChangeOp::Delete,
        body: Vec::new(),
        ..put("/b", b"")
    };
    writer
        .commit(commit(
            2,
            vec![put("/a", &[&secret[..], b"-2"].concat()), gone],
        ))
        .await
        .unwrap();
    let look = "select convert_from(key, 'UTF8'), convert_from(value, 'UTF8') from kv";
    assert_eq!(
        server.psql(&database, look),
        "/a|planted-key-of-an-authority-2"
    );
    let log = std::fs::read_to_string(&server.log).unwrap();
    assert!(
        log.contains("update driftless.lane set number"),
        "the log must contain statements of this session, or the test proves nothing"
    );
    let hex: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
    assert!(
        !log.contains(&hex),
        "the server's log shows the value of an item"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn a_server_killed_during_commits_gets_each_of_them_once() {
    let server = PostgresServer::start("sink-crash", &["fsync=on"]);
    let database = server.database("crash");
    server.psql(
        &database,
        "create table t (id int primary key, v text, hits int); create table log (n int)",
    );
    let table = text_table(&server, &database, "t");
    // A trigger logs each write of a row. It fires although triggers are off for replicas.
    server.psql(
        &database,
        "create function hit() returns trigger language plpgsql as $$ begin insert into log values (new.id); return new; end $$; \
         create trigger hit after insert or update on t for each row execute function hit(); \
         alter table t enable always trigger hit",
    );
    let sink = raw_sink(&server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    let mut lost = 0;
    for number in 1..=60u64 {
        let id = number.to_string();
        let one = commit(
            number,
            vec![put(&table, &[Some(&id), Some("v"), Some("0")])],
        );
        // The first disturbed commit waits for a lock, so that it is certainly in progress. The others may
        // be at any point.
        let holder = if number == 10 {
            Some(locked(&server, &database, "t").await)
        } else {
            None
        };
        let mut sent = writer.commit(Arc::clone(&one));
        if holder.is_some() {
            let waits = "select count(*) from pg_stat_activity where wait_event_type = 'Lock'";
            until("the commit waits", || server.psql(&database, waits) == "1");
        }
        if number % 20 == 10 {
            server.kill();
            server.spawn(&["fsync=on"]);
            server.wait_ready();
        }
        loop {
            match sent.await {
                Ok(()) => break,
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::Transient, "{error}");
                    lost += 1;
                    server.wait_ready();
                    sent = writer.commit(Arc::clone(&one));
                }
            }
        }
    }
    assert!(lost >= 1, "no commit was disturbed");
    assert_eq!(
        server.psql(&database, "select count(*), count(distinct n) from log"),
        "60|60"
    );
    assert_eq!(position(&server, &database), "60 pg/1/1/slot@00000060");
}

/// Locks a table until the returned client is dropped.
async fn locked(server: &PostgresServer, database: &str, table: &str) -> tokio_postgres::Client {
    let (holder, connection) =
        tokio_postgres::connect(&server.url(database), tokio_postgres::NoTls)
            .await
            .unwrap();
    tokio::spawn(connection);
    holder
        .batch_execute(&format!("begin; lock table {table}"))
        .await
        .unwrap();
    holder
}

/// A proxy that closes its connections to clients when `cut` changes. Its connections to the server stay open.
async fn proxy(server: &PostgresServer) -> (u16, watch::Sender<u32>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let to = server.port;
    let (cut, watched) = watch::channel(0);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut watched = watched.clone();
            watched.mark_unchanged();
            tokio::spawn(async move {
                let mut behind = TcpStream::connect(("127.0.0.1", to)).await.unwrap();
                tokio::select! {
                    _ = copy_bidirectional(&mut client, &mut behind) => {}
                    _ = watched.changed() => {
                        drop(client);
                        // As in a network partition, the server does not notice anything.
                        std::future::pending::<()>().await;
                    }
                }
            });
        }
    });
    (port, cut)
}

#[tokio::test]
#[ignore = "make test-long"]
async fn a_hanging_commit_is_ended_before_it_is_sent_again() {
    let (server, database, table) = plain_table();
    server.psql(
        &database,
        "insert into t values (1, 'first'); create table log (v text); \
         create function hit() returns trigger language plpgsql as $$ begin insert into log values (new.v); return new; end $$; \
         create trigger hit after insert or update on t for each row execute function hit(); \
         alter table t enable always trigger hit",
    );
    let (port, cut) = proxy(server).await;
    let mut through = options(server, &database, DataLayout::Raw);
    through.conn_string = through
        .conn_string
        .replace(&format!(":{}/", server.port), &format!(":{port}/"));
    let sink = PostgresSink::new(&through).unwrap();
    let (_, mut writer) = claimed(&sink, None).await;
    // Looks up the table before the lock could prevent that.
    writer
        .commit(commit(1, vec![delete(&table, "9")]))
        .await
        .unwrap();
    let old = server.psql(&database, "select backend_pid from driftless.lane");

    // The lock keeps the commit in progress at the server.
    let holder = locked(server, &database, "t").await;
    let one = commit(2, vec![put(&table, &[Some("1"), Some("second")])]);
    let sent = writer.commit(Arc::clone(&one));
    let waits = format!(
        "select count(*) from pg_stat_activity where pid = {old} and wait_event_type = 'Lock'"
    );
    while server.psql(&database, &waits) != "1" {
        tokio::task::yield_now().await;
    }
    cut.send_modify(|count| *count += 1);
    let error = sent.await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Transient, "{error}");

    let again = writer.commit(Arc::clone(&one));
    let gone = format!("select count(*) from pg_stat_activity where pid = {old}");
    while server.psql(&database, &gone) != "0" {
        tokio::task::yield_now().await;
    }
    holder.batch_execute("rollback").await.unwrap();
    again.await.unwrap();
    assert_eq!(
        server.psql(&database, "select * from t, log"),
        "1|second|second"
    );
    assert_ne!(
        server.psql(&database, "select backend_pid from driftless.lane"),
        old
    );
    writer
        .commit(commit(3, vec![delete(&table, "1")]))
        .await
        .unwrap();
    assert_eq!(position(server, &database), "3 pg/1/1/slot@00000003");
}

fn schema_of(server: &PostgresServer, database: &str) -> String {
    let output = Command::new(server.bin.join("pg_dump"))
        .args([
            "--schema-only",
            "--no-owner",
            "--exclude-schema=driftless",
            "-d",
            &server.url(database),
        ])
        .output()
        .unwrap();
    assert!(output.status.success());
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines()
        .filter(|line| !line.starts_with("\\"))
        .map(|line| format!("{line}\n"))
        .collect()
}

/// A page of a first copy.
fn page(number: u64, all: Vec<ScriptedChange>) -> Arc<LaneCommit> {
    let upto = [(
        PartitionId::new("!snapshot/1/t"),
        Position::at(format!("{number:08}")),
    )]
    .into_iter()
    .collect();
    Arc::new(LaneCommit {
        number,
        changes: changes(all),
        forget: Vec::new(),
        upto,
    })
}

#[tokio::test]
#[ignore = "make test-long"]
async fn missing_tables_are_created_loaded_and_then_indexed() {
    let source = postgres::primary();
    let server = postgres::secondary();
    let from = source.database("made");
    let to = server.database("made");
    source.psql(
        &from,
        "create type mood as enum ('sad', 'glad'); \
         create table m (id int generated always as identity primary key, email text unique, m mood default 'sad', \
           n numeric(9,2) check (n > 0), upper_email text generated always as (upper(email)) stored); \
         create index on m (n) where n > 5; \
         insert into m (email, n) select 'mail' || i, i from generate_series(1, 3000) i",
    );
    let table = recorded_tables(source, &from).await.remove(0);
    assert!(TableDefinition::of(&table).unwrap().binary);
    let rows = |condition: &str| -> Vec<ScriptedChange> {
        source.psql(
            &from,
            "drop view if exists v; create view v as select id, email, m, n from m",
        );
        binary_rows(
            source,
            &from,
            &format!("(select * from v where {condition} order by id)"),
        )
        .into_iter()
        .map(|body| {
            let id = first_column(&body);
            let key = [&(id.len() as u32).to_be_bytes()[..], &id].concat();
            ScriptedChange {
                op: ChangeOp::Put,
                fresh: false,
                table: Arc::clone(&table),
                key,
                body,
                from: None,
            }
        })
        .collect()
    };
    let sink = raw_sink(server, &to);
    let (_, mut writer) = claimed(&sink, None).await;
    let tables = [Arc::clone(&table)];
    sink.prepare(&tables, true).await.unwrap();
    sink.prepare(&tables, true).await.unwrap();
    assert_eq!(
        server.psql(
            &to,
            "select count(*) from pg_index where indrelid = 'm'::regclass"
        ),
        "0"
    );
    writer.commit(page(1, rows("id <= 1500"))).await.unwrap();
    // Row 2000 takes over the address of row 7 before it is read. The change of row 7 is still to come.
    source.psql(
        &from,
        "update m set email = 'other' where id = 7; update m set email = 'mail7' where id = 2000",
    );
    writer.commit(page(2, rows("id > 1500"))).await.unwrap();
    sink.settle(&tables).await.unwrap();
    source.psql(&from, "drop view v");
    assert_eq!(
        server.psql(&to, "select count(*) from m where email = 'mail7'"),
        "2",
        "no row must be deleted for an index"
    );
    assert_ne!(schema_of(server, &to), schema_of(source, &from));

    writer
        .commit(commit(3, rows("id in (7, 8)")))
        .await
        .unwrap();
    source.psql(&from, "drop view v");
    sink.settle(&tables).await.unwrap();
    sink.settle(&tables).await.unwrap();
    assert_eq!(schema_of(server, &to), schema_of(source, &from));
    let look = "select md5(string_agg(m::text, ',' order by id)) from m";
    assert_eq!(server.psql(&to, look), source.psql(&from, look));
}

#[tokio::test]
async fn tables_with_arrays_keep_separate_temporary_tables() {
    let source = postgres::primary();
    let server = postgres::secondary();
    let from = source.database("arrays");
    let to = server.database("arrays");
    source.psql(
        &from,
        "create table a (id int primary key, hits bigint, tags text[]); insert into a values (1, 7, '{x}'); \
         create table b (id int primary key, score float8, tags text[]); insert into b values (1, 0.5, '{y}')",
    );
    let tables = recorded_tables(source, &from).await;
    assert!(
        TableDefinition::of(&tables[0]).unwrap().binary,
        "this test needs binary bodies: text uses no temporary table"
    );
    let row = |table: &Arc<SourceTable>| -> ScriptedChange {
        let body = binary_rows(source, &from, &table.name).remove(0);
        let id = first_column(&body);
        let key = [&(id.len() as u32).to_be_bytes()[..], &id].concat();
        ScriptedChange {
            op: ChangeOp::Put,
            fresh: false,
            table: Arc::clone(table),
            key,
            body,
            from: None,
        }
    };
    let sink = raw_sink(server, &to);
    let (_, mut writer) = claimed(&sink, None).await;
    sink.prepare(&tables, true).await.unwrap();
    writer
        .commit(page(1, tables.iter().map(row).collect()))
        .await
        .unwrap();
    sink.settle(&tables).await.unwrap();
    source.psql(&from, "update b set score = 2.5");
    writer
        .commit(commit(2, vec![row(&tables[1])]))
        .await
        .unwrap();
    assert_eq!(server.psql(&to, "select * from b"), "1|2.5|{y}");
    assert_eq!(server.psql(&to, "select * from a"), "1|7|{x}");
}

#[tokio::test]
async fn all_mismatched_tables_are_named_before_any_is_created() {
    let source = postgres::primary();
    let server = postgres::secondary();
    let from = source.database("misfit");
    let to = server.database("misfit");
    source.psql(&from, "create table a (id int primary key, v text); create table b (id int primary key); create table c (id int primary key)");
    server.psql(
        &to,
        "create table a (id int primary key); create table b (id int)",
    );
    let tables = recorded_tables(source, &from).await;
    let sink = raw_sink(server, &to);
    let (_, _writer) = claimed(&sink, None).await;
    let error = sink.prepare(&tables, true).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Config, "{error}");
    assert!(
        error.to_string().contains("\"v\"") && error.to_string().contains("\"public.b\""),
        "{error}"
    );
    assert_eq!(server.psql(&to, "select to_regclass('c') is null"), "t");
}

async fn keepalives(sink: &PostgresSink, epoch: u64) {
    let pipeline = PipelineId::new(PIPELINE);
    let keepalive = tokio::time::timeout(PATIENCE, sink.keepalive(&pipeline, 0, epoch));
    keepalive
        .await
        .expect("a keepalive must not wait for a lock")
        .unwrap();
}

#[tokio::test]
async fn keepalives_and_claims_do_not_block_each_other() {
    let server = postgres::secondary();
    let database = server.database("beat");
    let sink = raw_sink(server, &database);
    let (_, _older) = claimed(&sink, None).await;
    let (holder, connection) =
        tokio_postgres::connect(&server.url(&database), tokio_postgres::NoTls)
            .await
            .unwrap();
    tokio::spawn(connection);
    // Holds the locks that a claim and a commit take.
    let locks = "begin; select from driftless.lane for update; select from driftless.pipeline for update; \
        select pg_advisory_xact_lock(hashtext('driftless'), hashtext('s'))";
    holder.batch_execute(locks).await.unwrap();
    keepalives(&sink, 1).await;
    assert_eq!(
        server.psql(&database, "select epoch, beat from driftless.beat"),
        "1|1"
    );
    // A keepalive that never ends.
    holder
        .batch_execute("rollback; begin; update driftless.beat set beat = 100")
        .await
        .unwrap();
    // Its lock is held until the claim has returned, so a claim that waited for the lock would fail.
    let (record, _newer) = claimed(&sink, Some(1)).await;
    assert_eq!((record.epoch, record.keepalive), (2, 0));
    keepalives(&sink, 2).await;
    holder.batch_execute("commit").await.unwrap();
    keepalives(&sink, 1).await;
    let known = sink
        .inspect(&PipelineId::new(PIPELINE))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        (known.lanes[0].epoch, known.lanes[0].keepalive),
        (2, 1),
        "keepalives of an older owner do not count"
    );
    let (_, _newest) = claimed(&sink, Some(2)).await;
    assert_eq!(
        server.psql(&database, "select epoch, beat from driftless.beat"),
        "3|0",
        "keepalives of older owners are removed"
    );
}

#[tokio::test]
async fn a_dropped_keepalive_table_is_created_by_the_next_claim() {
    let (server, database, table) = plain_table();
    let sink = raw_sink(server, &database);
    let (_, mut writer) = claimed(&sink, None).await;
    writer
        .commit(commit(1, vec![put(&table, &[Some("1"), Some("a")])]))
        .await
        .unwrap();
    server.psql(&database, "drop table driftless.beat");
    let known = sink
        .inspect(&PipelineId::new(PIPELINE))
        .await
        .unwrap()
        .expect("the pipeline is known");
    assert_eq!(
        (
            known.lanes[0].epoch,
            known.lanes[0].number,
            known.lanes[0].keepalive
        ),
        (1, 1, 0)
    );
    let pipeline = PipelineId::new(PIPELINE);
    assert!(
        sink.keepalive(&pipeline, 0, 1).await.is_err(),
        "without its table, a keepalive fails"
    );
    writer
        .commit(commit(2, vec![put(&table, &[Some("1"), Some("b")])]))
        .await
        .unwrap();
    let (record, mut writer) = claimed(&sink, Some(1)).await;
    assert_eq!((record.epoch, record.number), (2, 2));
    keepalives(&sink, 2).await;
    let known = sink
        .inspect(&PipelineId::new(PIPELINE))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(known.lanes[0].keepalive, 1);
    writer
        .commit(commit(3, vec![put(&table, &[Some("1"), Some("c")])]))
        .await
        .unwrap();
    assert_eq!(server.psql(&database, "select v from t"), "c");
}
