//! Reads tables that another session rewrites or alters after the snapshot.

use std::sync::Arc;

use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::{ChangeBatch, Position};
use driftless_core::page_reader::PageReader;
use driftless_core::row_store::RowStore;
use driftless_testkit::postgres;

use crate::store::{connect, page, raw_source};

const TABLES: &str = "
    create table plain (id int primary key, v int, w int);
    insert into plain select i, i, -i from generate_series(1, 100) i;
    create table parts (like plain including all) partition by range (id);
    create table low partition of parts for values from (0) to (50);
    create table high partition of parts for values from (50) to (200) partition by range (id);
    create table leaf partition of high default;
    insert into parts table plain;
    create table spare (like plain including all);
    insert into spare values (200, 0, 0)";

/// Returns the keys and bodies of a store with one table.
async fn read_rows(store: &dyn RowStore) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let range = store.ranges(1).await?.remove(0);
    let mut pages = PageReader::new(store, &range, 1 << 20);
    let mut rows = Vec::new();
    while let Some(page) = pages.next().await? {
        rows.extend(page.rows().map(|row| (row.key.to_vec(), row.body.to_vec())));
    }
    Ok(rows)
}

#[tokio::test]
async fn a_snapshot_shows_a_table_as_it_was_or_fails() {
    let server = postgres::primary();
    let database = server.database("altered_later");
    let client = connect(server, &database).await;
    let other_method = "create access method other type table handler heap_tableam_handler";
    client.batch_execute(other_method).await.unwrap();

    let breaking = [
        ("plain", "alter table plain alter v type int using v + 1"),
        ("plain", "alter table plain alter v type text"),
        ("plain", "alter table plain set access method other"),
        ("plain", "alter table plain set unlogged"),
        ("plain", "alter table plain add r float8 default random()"),
        ("plain", "truncate plain; insert into plain table parts"),
        ("plain", "drop table plain"),
        (
            "plain",
            "drop table plain; create table plain (like spare including all)",
        ),
        (
            "plain",
            "alter table plain rename to old; alter table spare rename to plain",
        ),
        (
            "plain",
            "alter table plain drop v; alter table plain add v int",
        ),
        (
            "plain",
            "alter table plain rename v to x; alter table plain rename w to v; alter table plain rename x to w",
        ),
        ("parts", "alter table parts alter v type int using v + 1"),
        ("parts", "truncate leaf"),
        ("parts", "alter table low set access method other"),
        ("parts", "alter table parts detach partition low"),
        (
            "parts",
            "alter table parts detach partition high concurrently",
        ),
        ("parts", "drop table leaf"),
        (
            "parts",
            "alter table parts attach partition spare for values from (200) to (300)",
        ),
    ];
    let harmless = [
        (
            "plain",
            "update plain set v = 0; alter table plain add n int default 5",
        ),
        ("plain", "create index on plain (v); truncate parts"),
        (
            "plain",
            "begin; truncate plain; alter table plain drop v; rollback",
        ),
        (
            "parts",
            "create table new partition of parts default; insert into parts values (900)",
        ),
    ];
    let mut wrong = Vec::new();
    for (table, change) in breaking.into_iter().chain(harmless) {
        let reset = format!("drop schema public cascade; create schema public; {TABLES}");
        client.batch_execute(&reset).await.unwrap();
        let store = raw_source(server, &database, &[&format!("public.{table}")]);
        let before = read_rows(&store).await.unwrap();
        assert_eq!(before.len(), 100);
        let table_before = store.tables().await.unwrap().remove(0);
        let frozen = store.frozen().await.unwrap().unwrap();

        client.batch_execute(change).await.unwrap();
        let scanned = read_rows(frozen.as_ref()).await.map(|rows| rows == before);
        let keys = [&before[0].0[..], &before[99].0[..]];
        let found = frozen.get(&table_before, &keys, ChangeBatch::unpooled());
        let found = found.await.map(|rows| rows.len() == keys.len());

        let expected = if harmless.contains(&(table, change)) {
            Ok(true)
        } else {
            Err(ErrorKind::StageLost)
        };
        let outcomes = [scanned, found].map(|outcome| outcome.map_err(|error| error.kind()));
        if outcomes != [expected; 2] {
            wrong.push(format!("{change}: {outcomes:?}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn the_table_that_was_rewritten_last_is_read_first() {
    let server = postgres::primary();
    let database = server.database("rewritten_first");
    server.psql(&database, TABLES);
    server.psql(&database, "truncate plain; truncate spare");
    let store = raw_source(server, &database, &["public.*"]);
    let frozen = store.frozen().await.unwrap().unwrap();

    let ranges = frozen.ranges(1).await.unwrap();
    let names = Vec::from_iter(ranges.iter().map(|range| &range.table.name));
    assert_eq!(names, ["public.spare", "public.plain", "public.parts"]);
}

#[tokio::test]
async fn a_read_that_waits_for_a_rewrite_sees_the_rows_at_any_default_isolation_level() {
    let server = postgres::primary();
    let database = server.database("isolation");
    server.psql(&database, TABLES);
    let migration = connect(server, &database).await;
    for level in ["repeatable read", "serializable"] {
        let setting =
            format!("alter database {database} set default_transaction_isolation = '{level}'");
        server.psql(&database, &setting);
        let store = Arc::new(raw_source(server, &database, &["public.plain"]));
        let range = store.ranges(1).await.unwrap().remove(0);

        let rewrite = "begin; alter table plain alter v type int using v + 1";
        migration.batch_execute(rewrite).await.unwrap();
        let read =
            tokio::spawn(async move { page(&*store, &range, &Position::Start, 1 << 20).await });
        let waiting = "select from pg_locks where not granted";
        while migration.query(waiting, &[]).await.unwrap().is_empty() && !read.is_finished() {}
        migration.batch_execute("commit").await.unwrap();

        assert_eq!(read.await.unwrap().len(), 100, "{level}");
    }
}

#[tokio::test]
async fn definitions_are_read_while_a_migration_replaces_their_indexes() {
    let server = postgres::primary();
    let database = server.database("replaced_indexes");
    server.psql(&database, TABLES);
    let migration = connect(server, &database).await;
    for change in [
        "alter table plain alter id type bigint",
        "alter table parts detach partition low; drop table low",
    ] {
        let store = raw_source(server, &database, &["public.*"]);
        let begin = format!("begin; {change}");
        migration.batch_execute(&begin).await.unwrap();
        let read = tokio::spawn(async move { store.tables().await });
        let waiting = "select from pg_locks where not granted";
        while migration.query(waiting, &[]).await.unwrap().is_empty() && !read.is_finished() {}
        migration.batch_execute("commit").await.unwrap();

        assert_eq!(read.await.unwrap().unwrap().len(), 3, "{change}");
    }
}

#[tokio::test]
async fn a_snapshot_reads_a_sequence_that_a_migration_has_locked() {
    let server = postgres::primary();
    let database = server.database("locked_sequence");
    let tables = "create table t (id serial primary key); insert into t default values";
    server.psql(&database, tables);
    let store = raw_source(server, &database, &["public.*"]);
    let frozen = store.frozen().await.unwrap().unwrap();
    let range = frozen.ranges(1).await.unwrap().pop().unwrap();

    let migration = connect(server, &database).await;
    let alter = "begin; alter sequence t_id_seq increment 2";
    migration.batch_execute(alter).await.unwrap();
    let read = tokio::spawn(async move { page(&*frozen, &range, &Position::Start, 1 << 20).await });
    // The read waits, and then gives way.
    let waiting = "select from pg_locks where not granted";
    while migration.query(waiting, &[]).await.unwrap().is_empty() && !read.is_finished() {}
    while !migration.query(waiting, &[]).await.unwrap().is_empty() {}
    migration.batch_execute("commit").await.unwrap();

    assert_eq!(read.await.unwrap().len(), 1);
}
