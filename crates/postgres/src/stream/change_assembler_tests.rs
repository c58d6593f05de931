//! Tests that messages become the expected batches.

use super::*;
use crate::kv_row;
use crate::stream::relation_cache::FollowedTable;
use crate::table_definition::{ColumnDefinition, TableDefinition};
use crate::wire::pgoutput;

/// Oid of the table that the tests write to: key `a`, values `b` and `c`.
const TABLE: u32 = 7;

fn relations() -> RelationCache {
    let column = |name: &str| ColumnDefinition {
        name: name.into(),
        ..ColumnDefinition::default()
    };
    let shape = TableDefinition {
        schema: "public".into(),
        name: "t".into(),
        columns: vec![column("a"), column("b"), column("c")],
        key: vec![0],
        flat_key: true,
        ..TableDefinition::default()
    };
    let mut relations = RelationCache::default();
    relations.insert(TABLE, Some(FollowedTable::new(shape, None)));
    relations.insert(TABLE + 1, None);
    relations
}

/// A tuple in the stream's form: `~` null, `?` unchanged, else text.
fn tuple(values: &[&str]) -> Vec<u8> {
    let mut out = Vec::new();
    row_body::begin(&mut out, values.len());
    for value in values {
        row_body::push(
            &mut out,
            match *value {
                "~" => ColumnValue::Null,
                "?" => ColumnValue::Unchanged,
                text => ColumnValue::Text(text.as_bytes()),
            },
        );
    }
    out
}

fn message(kind: u8, table: u32, tuples: &[(u8, &[&str])]) -> Vec<u8> {
    let mut out = vec![kind];
    out.extend_from_slice(&table.to_be_bytes());
    for (kind, values) in tuples {
        out.push(*kind);
        out.extend(tuple(values));
    }
    out
}

struct Bench {
    assembler: ChangeAssembler,
    relations: RelationCache,
    batch: ChangeBatch,
}

impl Bench {
    fn from(position: &Position) -> Self {
        let mut bench = Self {
            assembler: ChangeAssembler::new(PartitionId::new("pg"), position).unwrap(),
            relations: relations(),
            batch: ChangeBatch::unpooled(),
        };
        bench.assembler.begin(&mut bench.batch);
        bench
    }

    fn next_batch(&mut self) -> ChangeBatch {
        let mut batch = ChangeBatch::unpooled();
        self.assembler.begin(&mut batch);
        std::mem::replace(&mut self.batch, batch)
    }

    fn send(&mut self, bytes: &[u8]) -> Result<()> {
        let (_, message) = pgoutput::parse(bytes, false)?;
        self.assembler
            .change(&message, &self.relations, &mut self.batch)
    }

    fn insert(&mut self, key: &str) {
        self.send(&message(b'I', TABLE, &[(b'N', &[key, "b", "c"])]))
            .unwrap();
    }

    fn close(&mut self, end: u64) -> Result<()> {
        self.assembler.close(Lsn(end), &mut self.batch)
    }

    fn quiet(&mut self, end: u64) {
        self.assembler.keepalive(Lsn(end), &mut self.batch);
    }

    /// Returns each change as `operation key body`, followed by `from` and the old key if there is one. Bodies look as
    /// in [`tuple`].
    fn rows(&self) -> Vec<String> {
        let rows = self.batch.rows().map(|row| {
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
            let body: Vec<_> = match row.body {
                [] => Vec::new(),
                body => ColumnValueIter::of(body)
                    .unwrap()
                    .map(|value| match value.unwrap() {
                        ColumnValue::Null => "~".to_owned(),
                        ColumnValue::Unchanged => "?".to_owned(),
                        ColumnValue::Text(bytes) | ColumnValue::Binary(bytes) => text(bytes),
                    })
                    .collect(),
            };
            let from = row
                .from
                .map_or_else(String::new, |from| format!(" from {}", text(from)));
            format!("{:?} {} {}{from}", row.op, text(row.key), body.join(","))
                .trim_end()
                .to_owned()
        });
        rows.collect()
    }
}

fn position(text: &str) -> Position {
    text.parse().unwrap()
}

#[test]
fn marks_are_set_at_transaction_ends_across_batches() {
    let mut bench = Bench::from(&position("@00000000/00000010"));
    bench.assembler.open(5).unwrap();
    bench.insert("1");
    bench.close(0x20).unwrap();
    bench.assembler.open(6).unwrap();
    bench.insert("2");
    bench.insert("3");
    let first = bench.next_batch();
    bench.insert("4");
    bench.close(0x30).unwrap();
    let second = bench.next_batch();

    let positions = |batch: &ChangeBatch| {
        (0..batch.len())
            .map(|i| batch.position(i).to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        positions(&first),
        [
            "@00000000/00000010#1",
            "@00000000/00000020#1",
            "@00000000/00000020#2"
        ]
    );
    assert_eq!(
        (first.closed(), first.upto().to_string().as_str()),
        (1, "@00000000/00000020")
    );
    assert_eq!(
        first.rows().map(|row| row.at).collect::<Vec<_>>(),
        [5, 6, 6]
    );
    assert_eq!(second.base().to_string(), "@00000000/00000020#2");
    assert_eq!(positions(&second), ["@00000000/00000020#3"]);
    assert_eq!(second.upto().to_string(), "@00000000/00000030");
    assert_eq!(bench.batch.base().to_string(), "@00000000/00000030");
}

#[test]
fn keepalive_sets_a_mark_only_between_transactions() {
    let mut bench = Bench::from(&position("@00000000/00000010"));
    bench.quiet(0x08);
    assert!(bench.batch.resume_points().is_empty());
    bench.quiet(0x18);
    assert_eq!(bench.batch.upto().to_string(), "@00000000/00000018");
    bench.assembler.open(1).unwrap();
    bench.insert("1");
    bench.quiet(0x40);
    assert_eq!(bench.batch.upto().to_string(), "@00000000/00000018");
    bench.close(0x30).unwrap();
    assert_eq!(bench.batch.upto().to_string(), "@00000000/00000030");
}

#[test]
fn resumed_transaction_gets_no_mark_before_its_end() {
    let mut bench = Bench::from(&position("@00000000/00000010#2"));
    // If this set a mark, positions would be counted from it, and the two committed changes would come again.
    bench.quiet(0x18);
    bench.assembler.open(1).unwrap();
    bench.close(0x1C).unwrap();
    assert!(bench.batch.resume_points().is_empty());
    bench.assembler.open(1).unwrap();
    for key in ["1", "2", "3"] {
        bench.insert(key);
    }
    bench.close(0x20).unwrap();
    assert_eq!(bench.batch.position(1).to_string(), "@00000000/00000010#2");
    assert_eq!(bench.batch.upto().to_string(), "@00000000/00000020");
    bench.quiet(0x28);
    assert_eq!(bench.batch.upto().to_string(), "@00000000/00000028");
}

#[test]
fn sequence_values_are_sent_with_a_commit_or_keepalive() {
    let read = |ahead| {
        [SequenceReading {
            name: "public.s".into(),
            ahead,
            increment: 1,
        }]
    };
    let mut bench = Bench::from(&position("@00000000/00000010"));
    bench.assembler.open(1).unwrap();
    bench.insert("1");
    bench.assembler.add_sequences(Lsn(0x18), &read(7));
    bench.quiet(0x18);
    bench.insert("2");
    bench.close(0x20).unwrap();
    bench.assembler.add_sequences(Lsn(0x20), &read(8));
    bench.quiet(0x18);
    bench.quiet(0x28);
    let rows: Vec<_> = bench
        .batch
        .rows()
        .map(|row| (row.table.name.as_str(), row.key, row.body.len()))
        .collect();
    assert_eq!(
        rows[2..],
        [
            ("!sequences", &b"public.s"[..], 1),
            ("!sequences", b"public.s", 1)
        ]
    );
    assert_eq!((rows.len(), bench.batch.closed()), (4, 4));
    let points: Vec<_> = bench
        .batch
        .resume_points()
        .iter()
        .map(|point| (point.changes, point.upto.to_string()))
        .collect();
    assert_eq!(
        points,
        [
            (3, "@00000000/00000020".into()),
            (4, "@00000000/00000028".into())
        ]
    );
}

#[test]
fn rows_become_changes_for_every_replica_identity() {
    let mut bench = Bench::from(&Position::Start);
    bench.assembler.open(1).unwrap();
    for bytes in [
        message(b'U', TABLE, &[(b'N', &["k", "1", "~"])]),
        message(b'U', TABLE, &[(b'N', &["k", "?", "2"])]),
        // REPLICA IDENTITY FULL, same key: the old row fills the hole.
        message(
            b'U',
            TABLE,
            &[(b'O', &["k", "old", "x"]), (b'N', &["k", "?", "3"])],
        ),
        // The key changes.
        message(
            b'U',
            TABLE,
            &[(b'K', &["k", "~", "~"]), (b'N', &["l", "4", "4"])],
        ),
        message(
            b'U',
            TABLE,
            &[(b'K', &["l", "~", "~"]), (b'N', &["m", "?", "5"])],
        ),
        message(
            b'U',
            TABLE,
            &[(b'O', &["m", "old", "x"]), (b'N', &["n", "?", "6"])],
        ),
        // A long key that did not change is also a hole.
        message(
            b'U',
            TABLE,
            &[(b'K', &["n", "~", "~"]), (b'N', &["?", "?", "7"])],
        ),
        message(b'D', TABLE, &[(b'K', &["n", "~", "~"])]),
        message(b'D', TABLE, &[(b'O', &["o", "1", "2"])]),
        message(b'I', TABLE + 1, &[(b'N', &["another table"])]),
        [
            &b"T"[..],
            &3u32.to_be_bytes(),
            &[0],
            &TABLE.to_be_bytes(),
            &(TABLE + 1).to_be_bytes(),
            &TABLE.to_be_bytes(),
        ]
        .concat(),
    ] {
        bench.send(&bytes).unwrap();
    }
    let expected = [
        "Put k k,1,~",
        "Patch k k,?,2",
        "Put k k,old,3",
        "Delete k",
        "Put l l,4,4",
        "Patch m m,?,5 from l",
        "Delete l",
        "Delete m",
        "Put n n,old,6",
        "Patch n n,?,7",
        "Delete n",
        "Delete o",
        "Clear",
        "Clear",
    ];
    assert_eq!(bench.rows(), expected);
    bench.close(0x10).unwrap();
    assert!(Arc::ptr_eq(
        bench.batch.row(0).table,
        bench.batch.row(13).table
    ));
    assert_eq!(bench.batch.tables().len(), 1);
}

#[test]
fn impossible_message_is_corrupt_and_shows_no_value() {
    let mut bench = Bench::from(&position("@00000000/00000010"));
    let put = message(b'I', TABLE, &[(b'N', &["k", "1", "2"])]);
    assert!(
        bench.send(&put).is_err(),
        "a change without a transaction must fail"
    );
    assert!(
        bench.close(0x20).is_err(),
        "a commit without a transaction must fail"
    );
    bench.assembler.open(1).unwrap();
    for bytes in [
        message(b'I', TABLE, &[(b'N', &["secret", "?", "2"])]),
        message(b'I', TABLE, &[(b'N', &["secret", "2"])]),
        message(b'I', TABLE, &[(b'N', &["~", "secret", "2"])]),
        message(b'U', TABLE, &[(b'N', &["?", "secret", "2"])]),
        message(b'D', TABLE, &[(b'K', &["~", "secret", "~"])]),
        message(b'I', 99, &[(b'N', &["secret"])]),
    ] {
        let error = bench.send(&bytes).unwrap_err();
        let text = error.to_string();
        assert_eq!(
            error.kind(),
            driftless_core::error::ErrorKind::Corrupt,
            "{text}"
        );
        assert!(
            !text.contains("secret")
                && (text.contains("public.t") || text.contains("not described")),
            "{text}"
        );
    }
    bench.send(&put).unwrap();
    assert!(
        bench.assembler.open(1).is_err(),
        "a transaction within another must fail"
    );
    assert!(
        bench.close(0x10).is_err(),
        "a commit at an earlier position must fail"
    );
}

#[test]
fn text_rows_of_kv_become_binary_rows() {
    let mut bench = Bench::from(&Position::Start);
    let shape = kv_row::shape("public");
    let text = Some(kv_row::KvColumnIndexes::of(&shape).unwrap());
    bench
        .relations
        .insert(TABLE, Some(FollowedTable::new(shape, text)));
    let revision = "6b1d2a5e-4c1f-4a9e-9a55-0f7c2f7d1b42";
    let row: &[&str] = &["\\x2f61", "\\x00ff", "2026-04-01 12:10:30+00", revision];
    let moved: &[&str] = &["\\x2f62", "?", "~", revision];
    let messages = [
        message(b'I', TABLE, &[(b'N', row)]),
        message(b'U', TABLE, &[(b'O', row), (b'N', moved)]),
        message(b'D', TABLE, &[(b'O', moved)]),
    ];
    bench.assembler.open(5).unwrap();
    messages
        .iter()
        .for_each(|message| bench.send(message).unwrap());
    bench.close(0x20).unwrap();
    let batch = bench.next_batch();
    let keys: Vec<_> = batch.rows().map(|row| (row.op, row.key)).collect();
    assert_eq!(
        keys,
        [
            (ChangeOp::Put, &b"/a"[..]),
            (ChangeOp::Delete, b"/a"),
            (ChangeOp::Put, b"/b"),
            (ChangeOp::Delete, b"/b")
        ]
    );
    let kv = kv_row::KvColumnIndexes::of(&kv_row::shape("public")).unwrap();
    let mut first = Vec::new();
    let mut second = Vec::new();
    let mut item = kv.to_item(batch.row(0).body).unwrap();
    assert_eq!(
        (item.value.as_slice(), item.expires),
        (&b"\x00\xff"[..], Some(1_775_045_430_000_000_000))
    );
    kv.from_item(b"/a", &item, &mut first);
    item.expires = None;
    kv.from_item(b"/b", &item, &mut second);
    assert_eq!(
        [batch.row(0).body, batch.row(2).body],
        [&first[..], &second]
    );
}

#[test]
fn truncate_of_more_tables_than_a_batch_holds_is_an_error() {
    let count: u32 = 1 << 16;
    let oids = TABLE.to_be_bytes().repeat(count as usize);
    let truncate = [&b"T"[..], &count.to_be_bytes(), &[0], &oids].concat();

    let mut bench = Bench::from(&Position::Start);
    bench.assembler.open(5).unwrap();
    let error = bench.send(&truncate).unwrap_err();
    assert!(error.to_string().contains("65536 tables"), "{error}");
}
