//! Checks the catalog, and writes it as the table of docs/reference/kinds.md.

use super::{AccessEffect, KINDS, ResourceKind, SecretContent, is_derived, resource_at};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/kinds.md");
const HEADER: &str = "| key | kind | secret | access | brake | undo |\n|---|---|---|---|---|---|\n";

fn table_row(kind: &ResourceKind) -> String {
    let key = format!("{}{}", kind.prefix, kind.pattern);
    let name = match (kind.name, kind.parent) {
        (Some(name), Some(parent)) => format!("`{name}`, part of `{parent}`"),
        (Some(name), None) => format!("`{name}`"),
        (None, _) => String::new(),
    };
    let secret = match (kind.name, kind.secret) {
        (None, _) | (_, SecretContent::NameAndValue) => "name, value",
        (_, SecretContent::Value) => "value",
        (_, SecretContent::Nothing) => "",
    };
    let access = match kind.access {
        Some(AccessEffect::Grants) => "grants",
        Some(AccessEffect::Revokes) => "revokes",
        Some(AccessEffect::Decrypts) => "decrypts",
        None => "",
    };
    let brake = match kind.guarded {
        Some(class) => format!("`{class}`"),
        None if kind.is_vital => "vital".to_owned(),
        None => String::new(),
    };
    let undo = match kind.stage {
        Some(_) => "piped",
        None if is_derived(key.as_bytes()) => "derived",
        None => "",
    };
    format!("| `{key}` | {name} | {secret} | {access} | {brake} | {undo} |\n")
}

#[test]
fn the_reference_page_has_the_catalog() {
    let page = std::fs::read_to_string(PAGE).unwrap();
    let (introduction, table) = page.split_once(HEADER).unwrap();
    let expected: String = KINDS.iter().map(table_row).collect();

    if std::env::var_os("DRIFTLESS_WRITE_SCHEMA").is_some() {
        return std::fs::write(PAGE, [introduction, HEADER, &expected].concat()).unwrap();
    }
    assert!(
        table == expected,
        "the page is out of date; run `make schema`"
    );
}

#[test]
fn each_prefix_has_one_row() {
    assert!(KINDS.is_sorted_by(|one, next| one.prefix < next.prefix));
}

#[test]
fn no_row_hides_the_resources_of_another() {
    for kind in KINDS.iter().filter(|kind| kind.name.is_some()) {
        let key = format!("{}{}", kind.prefix, kind.pattern.replace('*', "x"));
        assert_eq!(resource_at(key.as_bytes()).unwrap().kind.name, kind.name);
    }
}
