//! Tests of the image with a simple body format, in which holes, expiry and the key are easy to see.
#![allow(clippy::unwrap_used)] // A failing test panics.

use std::borrow::Cow;

use driftless_core::error::ErrorKind;
use driftless_core::model::{
    ChangeBatch, ChangePositionScheme, PartitionId, Position, SourceTable,
};

use super::super::filter_rules::{
    FilterProfile, FilterRules, RenameRule, ReplaceRule, ValueSubstitution,
};
use super::super::item_classes::ItemClass;
use super::*;

/// A body is `<key>|<expires: y, n, ?>|<value, or ? for a hole>`.
struct Plain;

fn parts(body: &[u8]) -> Vec<&[u8]> {
    body.splitn(3, |&byte| byte == b'|').collect()
}

impl ItemBodyEditor for Plain {
    fn expires(&self, row: RowChange<'_>) -> Result<Option<bool>> {
        Ok(match parts(row.body)[1] {
            b"?" => None,
            says => Some(says == b"y"),
        })
    }

    fn value<'a>(&self, row: RowChange<'a>) -> Result<Option<Cow<'a, [u8]>>> {
        Ok(Some(parts(row.body)[2])
            .filter(|value| *value != b"?")
            .map(Cow::Borrowed))
    }

    fn rewrite(
        &self,
        row: RowChange<'_>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<bool> {
        let all = parts(row.body);
        out.extend_from_slice(
            &[key.unwrap_or(all[0]), all[1], value.unwrap_or(all[2])].join(&b'|'),
        );
        Ok(true)
    }
}

fn image(rules: FilterRules) -> RowFilter {
    let source = Arc::new(Plain);
    let sink = Arc::new(Plain);
    RowFilter {
        has_rules: !rules.is_empty(),
        filter: ItemFilter::new(&rules).unwrap(),
        source,
        sink,
    }
}

type Change<'a> = (ChangeOp, &'a str, &'a str, Option<&'a str>);

fn batch(changes: &[Change<'_>]) -> ChangeBatch {
    let mut batch = ChangeBatch::unpooled();
    batch.begin(
        &PartitionId::new("p"),
        Position::Start,
        ChangePositionScheme::Ordinal,
    );
    let table = batch.table(&Arc::new(SourceTable::default()));
    for (op, key, body, from) in changes {
        batch.push_moved(
            *op,
            false,
            table,
            key.as_bytes(),
            body.as_bytes(),
            from.map(str::as_bytes),
            0,
        );
    }
    batch
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Returns what a change becomes: `-` if left out, otherwise operation, key, body and older key.
fn of(image: &RowFilter, from_tail: bool, change: Change<'_>) -> Result<String> {
    let mut batch = batch(&[change]);
    let mut pass = FilterPassCounters::default();
    batch.edit(|row, draft| image.of(row, from_tail, draft, &mut pass))?;
    let row = batch.row(0);
    if row.is_left_out() {
        return Ok("-".to_owned());
    }
    let from = row
        .from
        .map(|from| format!(" from {}", text(from)))
        .unwrap_or_default();
    Ok(
        format!("{:?} {} {}{from}", row.op, text(row.key), text(row.body))
            .trim_end()
            .to_owned(),
    )
}

fn rename() -> Vec<RenameRule> {
    vec![RenameRule {
        from: "/a/".into(),
        to: "/b/".into(),
    }]
}

fn masks() -> Vec<ReplaceRule> {
    let field = ValueSubstitution::Field {
        path: vec!["s".into()],
        json: None,
    };
    vec![
        ReplaceRule {
            prefix: "/json/".into(),
            with: field,
        },
        ReplaceRule {
            prefix: "/fixed/".into(),
            with: ValueSubstitution::Value(b"X".to_vec()),
        },
    ]
}

#[test]
fn renaming_changes_key_body_and_old_key() {
    let image = image(FilterRules {
        rename: rename(),
        ..FilterRules::default()
    });
    let of = |change| of(&image, true, change).unwrap();
    assert_eq!(
        of((ChangeOp::Put, "/a/k", "/a/k|n|v", None)),
        "Put /b/k /b/k|n|v"
    );
    assert_eq!(of((ChangeOp::Delete, "/a/k", "", None)), "Delete /b/k");
    assert_eq!(
        of((ChangeOp::Patch, "/a/k", "/a/k|n|?", Some("/a/old"))),
        "Patch /b/k /b/k|n|? from /b/old"
    );
    assert_eq!(
        of((ChangeOp::Patch, "/c", "/c|n|?", Some("/a/old"))),
        "Patch /c /c|n|? from /b/old"
    );
    assert_eq!(
        of((ChangeOp::Patch, "/a/k", "/a/k|n|?", Some("/c"))),
        "Patch /b/k /b/k|n|? from /c"
    );
    assert_eq!(of((ChangeOp::Put, "/c", "/c|n|v", None)), "Put /c /c|n|v");
}

#[test]
fn possible_key_collision_stops_the_stream() {
    let image = image(FilterRules {
        rename: rename(),
        ..FilterRules::default()
    });
    for op in [ChangeOp::Put, ChangeOp::Delete] {
        let error = of(&image, true, (op, "/b/k", "/b/k|n|v", None)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Config);
    }
}

#[test]
fn presence_row_that_gains_an_expiry_is_deleted() {
    let image = image(FilterRules {
        drop: vec![ItemClass::Presence],
        rename: vec![RenameRule {
            from: "/nodes/".into(),
            to: "/n/".into(),
        }],
        ..FilterRules::default()
    });
    let of = |from_tail, op, body| of(&image, from_tail, (op, "/nodes/x", body, None));
    assert_eq!(
        of(true, ChangeOp::Put, "/nodes/x|n|v").unwrap(),
        "Put /n/x /n/x|n|v"
    );
    assert_eq!(
        of(true, ChangeOp::Put, "/nodes/x|y|v").unwrap(),
        "Delete /n/x"
    );
    assert_eq!(
        of(false, ChangeOp::Put, "/nodes/x|y|v").unwrap(),
        "-",
        "in a scan, the row is left out"
    );
    assert_eq!(
        of(true, ChangeOp::Patch, "/nodes/x|y|?").unwrap(),
        "Delete /n/x"
    );
    assert_eq!(
        of(true, ChangeOp::Patch, "/nodes/x|?|v")
            .unwrap_err()
            .kind(),
        ErrorKind::Rejected
    );
}

#[test]
fn puts_and_patches_are_masked_or_removed() {
    let image = image(FilterRules {
        replace: masks(),
        ..FilterRules::default()
    });
    let of = |from_tail, op, key: &str, value: &str| {
        of(&image, from_tail, (op, key, &format!("k|n|{value}"), None))
    };
    assert_eq!(
        of(true, ChangeOp::Put, "/json/k", r#"{"s":1,"t":2}"#).unwrap(),
        r#"Put /json/k k|n|{"t":2}"#
    );
    assert_eq!(
        of(true, ChangeOp::Patch, "/json/k", r#"{"s":1,"t":2}"#).unwrap(),
        r#"Patch /json/k k|n|{"t":2}"#
    );
    assert_eq!(
        of(true, ChangeOp::Put, "/json/k", "secret").unwrap(),
        "Delete /json/k"
    );
    assert_eq!(of(false, ChangeOp::Put, "/json/k", "secret").unwrap(), "-");
    assert_eq!(
        of(true, ChangeOp::Patch, "/json/k", "?")
            .unwrap_err()
            .kind(),
        ErrorKind::Rejected
    );
    assert_eq!(
        of(true, ChangeOp::Put, "/fixed/k", "secret").unwrap(),
        "Put /fixed/k k|n|X"
    );
    assert_eq!(
        of(true, ChangeOp::Patch, "/fixed/k", "?").unwrap(),
        "Patch /fixed/k k|n|?"
    );
    assert_eq!(
        of(true, ChangeOp::Delete, "/json/k", "").unwrap(),
        "Delete /json/k ".trim_end().to_owned() + " k|n|"
    );
}

/// If a patch has changed a row's key, the rules may treat both keys differently. Then neither side has the complete
/// row.
#[test]
fn patch_that_moves_a_row_across_a_rule_is_refused() {
    let image = image(FilterRules {
        replace: masks(),
        exclude: vec!["/out/".into()],
        ..FilterRules::default()
    });
    let of = |key, from| {
        of(&image, true, (ChangeOp::Patch, key, "k|n|?", Some(from))).map_err(|error| error.kind())
    };
    for (key, from) in [("/k", "/out/k"), ("/k", "/json/k"), ("/fixed/k", "/k")] {
        assert_eq!(of(key, from), Err(ErrorKind::Rejected), "{key} from {from}");
    }
    assert_eq!(of("/out/k", "/k"), Ok("-".to_owned()));
    assert_eq!(of("/k", "/l"), Ok("Patch /k k|n|? from /l".to_owned()));
}

#[test]
fn clear_of_a_filtered_source_is_a_gap() {
    let clear = (ChangeOp::Clear, "", "", None);
    assert_eq!(
        of(&image(FilterRules::default()), true, clear).unwrap(),
        "Clear"
    );
    let error = of(
        &image(FilterRules {
            exclude: vec!["/a/".into()],
            ..FilterRules::default()
        }),
        true,
        clear,
    )
    .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PositionLost);
}

#[test]
fn stream_owns_only_sink_rows_that_its_filter_can_produce() {
    let image = image(FilterRules {
        exclude: vec!["/out/".into()],
        drop: vec![ItemClass::Presence],
        rename: rename(),
        ..FilterRules::default()
    });
    for (key, body, wanted) in [
        ("/b/k", "k|n|v", true),
        ("/a/k", "k|n|v", false),
        ("/out/k", "k|n|v", false),
        (".locks/k", "k|n|v", false),
        ("/nodes/k", "k|y|v", false),
        ("/nodes/k", "k|n|v", true),
        ("/c", "k|y|v", true),
    ] {
        let batch = batch(&[(ChangeOp::Put, key, body, None)]);
        assert_eq!(
            image
                .holds(batch.row(0), &mut FilterPassCounters::default())
                .unwrap(),
            wanted,
            "{key} {body}"
        );
    }
}

#[test]
fn left_out_rows_are_counted_by_reason_without_their_keys() {
    let image = image(FilterRules {
        profile: Some(FilterProfile::TestCluster),
        ..FilterRules::default()
    });
    let keys = [
        "/tokens/1",
        "/tokens/2",
        "/custom/secret",
        "/custom/other",
        "/secret",
        "/s e/x",
        "odd",
        ".locks/x",
    ];
    let changes: Vec<Change<'_>> = keys
        .iter()
        .map(|key| (ChangeOp::Put, *key, "k|n|v", None))
        .collect();
    let mut pass = FilterPassCounters::default();
    batch(&changes)
        .edit(|row, draft| image.of(row, true, draft, &mut pass))
        .unwrap();
    let tokens = ExclusionReason::Class(ItemClass::Tokens);
    assert_eq!(
        pass.counts,
        [
            (tokens, 2),
            (ExclusionReason::Unknown, 5),
            (ExclusionReason::Never, 1)
        ]
    );
    assert_eq!(pass.families.into_iter().collect::<Vec<_>>(), ["/custom/"]);
}
