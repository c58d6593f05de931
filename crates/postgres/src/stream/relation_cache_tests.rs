//! Tests changes of a table's definition while the stream follows it.

use super::*;
use crate::wire::pgoutput::{self, PgoutputMessage};

/// A catalog with the table as it is now, if it exists, and as it was when the stream was opened.
struct Catalog(Option<TableDefinition>, Option<TableDefinition>);

impl TableDefinitionLookup for Catalog {
    fn shape(&self, _: u32) -> BoxedFuture<'_, Option<TableDefinition>> {
        Box::pin(async { Ok(self.0.clone()) })
    }
    fn shape_at_open(&self, _: u32) -> Option<&TableDefinition> {
        self.1.as_ref()
    }
    fn withdraw(&self, _: u32) -> BoxedFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }
    fn type_name(&self, oid: u32, _: i32) -> BoxedFuture<'_, String> {
        Box::pin(async move { Ok(format!("type {oid}")) })
    }
    fn sequences(&self) -> BoxedFuture<'_, (Lsn, DiscoveredSequences)> {
        Box::pin(async { Ok(Default::default()) })
    }
    fn is_replicated(&self, schema: &str, _: &str) -> bool {
        schema == "public"
    }
}

/// Parses `name:type`; a star marks key columns.
fn columns(text: &str) -> impl Iterator<Item = (bool, &str, u32)> {
    text.split_whitespace().map(|word| {
        let (name, kind) = word.split_once(':').unwrap();
        (
            name.starts_with('*'),
            name.trim_start_matches('*'),
            kind.parse().unwrap(),
        )
    })
}

fn catalog(text: &str) -> Catalog {
    let column = |(_, name, type_oid): (bool, &str, u32)| ColumnDefinition {
        name: name.into(),
        type_oid,
        typmod: -1,
        type_name: "from the catalog".into(),
        ..ColumnDefinition::default()
    };
    let key = columns(text)
        .enumerate()
        .filter(|(_, (key, _, _))| *key)
        .map(|(index, _)| index)
        .collect();
    let shape = TableDefinition {
        schema: "public".into(),
        name: "t".into(),
        columns: columns(text).map(column).collect(),
        key,
        ..TableDefinition::default()
    };
    Catalog(Some(shape), None)
}

fn relation(schema: &str, name: &str, identity: u8, text: &str) -> Vec<u8> {
    let mut out = b"R\0\0\0\x07".to_vec();
    for text in [schema, name] {
        out.extend_from_slice(text.as_bytes());
        out.push(0);
    }
    out.push(identity);
    out.extend_from_slice(&u16::try_from(columns(text).count()).unwrap().to_be_bytes());
    for (key, name, kind) in columns(text) {
        out.push(u8::from(key));
        out.extend_from_slice(name.as_bytes());
        out.push(0);
        out.extend_from_slice(&kind.to_be_bytes());
        out.extend_from_slice(&(-1i32).to_be_bytes());
    }
    out
}

async fn describe(relations: &mut RelationCache, bytes: &[u8], catalog: &Catalog) -> Result<()> {
    let (_, PgoutputMessage::Relation(relation)) = pgoutput::parse(bytes, false).unwrap() else {
        panic!("this must be a relation message")
    };
    relations.describe(&relation, catalog).await
}

fn names(relations: &RelationCache) -> Vec<(String, String)> {
    let shape = &relations.get(7).unwrap().unwrap().shape;
    shape
        .columns
        .iter()
        .map(|column| (column.name.clone(), column.type_name.clone()))
        .collect()
}

#[tokio::test]
async fn added_column_creates_a_new_table_of_the_same_name() {
    let mut relations = RelationCache::default();
    let plain = relation("public", "t", b'd', "*a:1 b:2");
    describe(&mut relations, &plain, &catalog("*a:1 b:2"))
        .await
        .unwrap();
    let first = Arc::clone(&relations.get(7).unwrap().unwrap().table);
    describe(&mut relations, &plain, &catalog("*a:1 b:2"))
        .await
        .unwrap();
    assert!(
        Arc::ptr_eq(&first, &relations.get(7).unwrap().unwrap().table),
        "an equal description gives the same table"
    );

    describe(
        &mut relations,
        &relation("public", "t", b'd', "*a:1 b:2 c:3"),
        &catalog("*a:1 b:2 c:3"),
    )
    .await
    .unwrap();
    let second = relations.get(7).unwrap().unwrap();
    assert_eq!(
        (first.name.as_str(), second.table.name.as_str()),
        ("public.t", "public.t")
    );
    assert_eq!(TableDefinition::of(&second.table).unwrap().columns.len(), 3);
}

#[tokio::test]
async fn stream_behind_the_catalog_uses_the_old_table_shape() {
    let mut relations = RelationCache::default();
    // In the catalog, `c` was added, `gone` was dropped, `b` has another type, and the key column is at another place.
    let now = catalog("b:9 c:3 *a:1");
    describe(
        &mut relations,
        &relation("public", "t", b'd', "*a:1 b:2 gone:4"),
        &now,
    )
    .await
    .unwrap();
    let expected = [
        ("a", "from the catalog"),
        ("b", "type 2"),
        ("gone", "type 4"),
    ];
    assert_eq!(
        names(&relations),
        expected.map(|(name, kind)| (name.to_owned(), kind.to_owned()))
    );
    assert_eq!(relations.get(7).unwrap().unwrap().shape.key, [0]);
}

#[tokio::test]
async fn other_changes_are_a_gap_of_their_table() {
    let before = relation("public", "t", b'd', "*a:1 b:2 c:3");
    // When the stream reaches this point, the catalog no longer has `b`.
    let now = catalog("*a:1 c:3");
    for (after, why) in [
        (
            relation("public", "t", b'd', "*a:1 c:3"),
            "column \"b\" was dropped",
        ),
        (
            relation("public", "t", b'd', "*a:1 x:2 c:3"),
            "column \"b\" was dropped, renamed",
        ),
        (
            relation("public", "t", b'd', "*a:1 b:8 c:3"),
            "type of its column \"b\"",
        ),
        (
            relation("public", "t", b'd', "a:1 *b:2 c:3"),
            "the table's key was changed to (b)",
        ),
        (
            relation("public", "t", b'd', "*a:1 *b:2 c:3"),
            "the table's key was changed to (a, b)",
        ),
    ] {
        let mut relations = RelationCache::default();
        describe(&mut relations, &before, &now).await.unwrap();
        let error = describe(&mut relations, &after, &now).await.unwrap_err();
        assert_eq!(
            (error.kind(), error.tables()),
            (ErrorKind::PositionLost, &["public.t".to_owned()][..])
        );
        describe(
            &mut RelationCache::without(["public.t"].into_iter()),
            &after,
            &now,
        )
        .await
        .unwrap();
        assert!(
            error.to_string().contains(why) && error.to_string().contains("table \"public."),
            "{error}"
        );
    }
}

#[tokio::test]
async fn table_that_lost_its_key_is_skipped() {
    for after in [
        relation("public", "t", b'd', "a:1 b:2"),
        relation("public", "t", b'n', "*a:1 b:2"),
    ] {
        let mut relations = RelationCache::default();
        describe(
            &mut relations,
            &relation("public", "t", b'd', "*a:1 b:2"),
            &catalog("*a:1 b:2"),
        )
        .await
        .unwrap();
        describe(&mut relations, &after, &catalog("a:1 b:2"))
            .await
            .unwrap();
        assert!(relations.get(7).unwrap().is_none());
    }
}

#[tokio::test]
async fn renaming_a_followed_table_is_a_gap() {
    let older = relation("public", "older", b'd', "*a:1");
    let newer = relation("public", "u", b'd', "*a:1");
    let Catalog(t, _) = catalog("*a:1");
    let u = t.clone().map(|shape| TableDefinition {
        name: "u".into(),
        ..shape
    });
    let mut relations = RelationCache::default();
    describe(&mut relations, &older, &Catalog(t.clone(), t.clone()))
        .await
        .unwrap();
    assert_eq!(
        relations.get(7).unwrap().unwrap().table.name,
        "public.t",
        "the table must keep the name that it had when the stream was opened"
    );
    let error = describe(&mut relations, &newer, &Catalog(u, t))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PositionLost, "{error}");
    assert!(
        error
            .to_string()
            .contains("\"public.t\": it was renamed to \"public.u\""),
        "{error}"
    );
}

#[tokio::test]
async fn column_missing_from_the_description_is_a_gap() {
    let before = relation("public", "t", b'd', "*a:1 b:2 c:2");
    let now = catalog("*a:1 c:2 b:2");
    for after in ["*a:1 c:2 b:2", "*a:1 c:2"] {
        let mut relations = RelationCache::default();
        describe(&mut relations, &before, &now).await.unwrap();
        let error = describe(&mut relations, &relation("public", "t", b'd', after), &now)
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::PositionLost, "{error}");
    }
}

#[tokio::test]
async fn a_dropped_table_is_followed_to_its_end_if_its_definition_is_known() {
    for known in [None, catalog("*a:1").0] {
        let mut relations = RelationCache::default();
        let is_known = known.is_some();
        describe(
            &mut relations,
            &relation("public", "t", b'd', "*a:1"),
            &Catalog(None, known),
        )
        .await
        .unwrap();
        assert_eq!(relations.get(7).unwrap().is_some(), is_known);
    }
}

#[tokio::test]
async fn changed_key_stops_the_stream_even_with_full_replica_identity() {
    let before = catalog("*a:1 b:2");
    let after = catalog("*a:1 *b:2");
    let whole = relation("public", "t", b'f', "*a:1 *b:2");
    let mut relations = RelationCache::default();
    describe(&mut relations, &whole, &before).await.unwrap();
    describe(&mut relations, &whole, &before).await.unwrap();
    assert_eq!(relations.get(7).unwrap().unwrap().shape.key, [0]);
    // The table is dropped later in the stream.
    describe(&mut relations, &whole, &Catalog(None, None))
        .await
        .unwrap();
    let met = describe(&mut relations, &whole, &after).await.unwrap_err();
    let opened = Catalog(after.0.clone(), before.0.clone());
    let keyed = relation("public", "t", b'd', "*a:1 *b:2");
    for error in [
        met,
        describe(&mut RelationCache::default(), &whole, &opened)
            .await
            .unwrap_err(),
        describe(&mut RelationCache::default(), &keyed, &opened)
            .await
            .unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::PositionLost, "{error}");
        assert!(
            error
                .to_string()
                .contains("the table's key was changed to (a, b)"),
            "{error}"
        );
    }
    let opened = Catalog(before.0.clone(), before.0.clone());
    describe(&mut RelationCache::default(), &whole, &opened)
        .await
        .unwrap();
}

#[tokio::test]
async fn changes_logged_under_an_older_key_are_a_gap() {
    for (place, now) in [
        ("*a:1 b:2", "*a:1 *b:2"),
        ("*a:1 *b:2", "*a:1 b:2"),
        ("*a:1", "a:1 *b:2"),
    ] {
        let error = describe(
            &mut RelationCache::default(),
            &relation("public", "t", b'd', place),
            &catalog(now),
        )
        .await;
        assert_eq!(
            error.unwrap_err().kind(),
            ErrorKind::PositionLost,
            "{place} and {now}"
        );
    }
}
