//! Checks that no stored format changes without a new number.
//!
//! A format is described by its fields: each with its path, its type, its attributes for serde, and in a binary format
//! its index. Names of Rust types are no part of that. `tests/fixtures/formats/NAME-NUMBER.txt` has the description
//! from when the number was new. `NAME-NUMBER.added.txt` lists the fields that were added since, which must be optional.
//!
//! Encodings that are written by hand have no fields. The fixtures and `crates/journal/golden` cover those.

use std::collections::{BTreeMap, BTreeSet};

use crate::{files, report, root};

/// A format with a number of its own.
struct StoredFormat {
    name: &'static str,
    /// The file and the name of the constant that holds the number.
    number: (&'static str, &'static str),
    /// The types whose values are stored, and the constants with the SQL that creates tables. A file's path and `::` may
    /// come first.
    roots: &'static [&'static str],
}

const RECORD_NUMBER: (&str, &str) = ("crates/core/src/model/versioned_document.rs", "FORMAT");

const FORMATS: &[StoredFormat] = &[
    StoredFormat {
        name: "records",
        number: RECORD_NUMBER,
        roots: &[
            "PipelineRecord",
            "ControlRecord",
            "SiteRecord",
            "PromotionReceipt",
            "RestoreMark",
            "LogFolderPipelineRecords",
            "TopicCaptureState",
            "crates/postgres/src/checkpoint_records.rs::CREATE",
            "crates/sqlite/src/create_tables.rs::OURS",
            "crates/sqlite/src/create_tables.rs::CONTROL",
        ],
    },
    StoredFormat {
        name: "state-folder",
        number: RECORD_NUMBER,
        roots: &["CachedPipelineState", "SavedPipelineProgress"],
    },
    StoredFormat {
        name: "backup",
        number: ("crates/backup/src/age_encryption.rs", "VERSION"),
        roots: &["BackupObjectManifest", "BackupLine"],
    },
    StoredFormat {
        name: "journal",
        number: ("crates/journal/src/header_format.rs", "VERSION"),
        roots: &[
            "ChangeRunHeader",
            "StoredTableDefinition",
            "StoredResumePoint",
            "StoredRow",
            "JournalSnapshot",
        ],
    },
    StoredFormat {
        name: "topic",
        number: ("crates/kafka/src/record_seal.rs", "VERSION"),
        roots: &["KafkaRecordHeader"],
    },
    StoredFormat {
        name: "postgresql-table",
        number: ("crates/postgres/src/table_definition.rs", "VERSION"),
        roots: &["TableDefinition"],
    },
];

/// The definition of a type that serde or bincode encodes.
#[derive(Default)]
struct EncodedType {
    /// Its own attributes for serde.
    attributes: String,
    /// Each field or variant: its path within the type, and its type and attributes.
    fields: Vec<(String, String)>,
}

/// Returns the types that `code` defines and derives an encoding for. It must be formatted by rustfmt.
fn encoded_types(code: &str) -> BTreeMap<String, EncodedType> {
    let mut types = BTreeMap::new();
    let mut lines = code
        .lines()
        .map(|line| line.split("//").next().unwrap().trim_end());
    let mut attributes = String::new();

    while let Some(line) = lines.next() {
        let definition = ["struct ", "enum "]
            .iter()
            .find_map(|keyword| without_visibility(line).strip_prefix(keyword));
        let Some(definition) = definition else {
            if line.starts_with(['#', ' ', ')']) {
                attributes += line.trim();
            } else if !line.is_empty() {
                attributes.clear();
            }
            continue;
        };

        let attributes = std::mem::take(&mut attributes);
        let derived = words(&attributes).find(|word| ["Serialize", "Encode"].contains(word));
        let Some(derived) = derived else { continue };
        let name = words(definition).next().unwrap();
        let mut fields = match definition.split_once('(') {
            Some((_, inner)) => {
                let inner = without_visibility(inner).trim_end_matches([')', ';']);
                vec![("0".to_owned(), inner.to_owned())]
            }
            None => read_fields(lines.by_ref().take_while(|line| *line != "}")),
        };
        if derived == "Encode" {
            for (index, (path, _)) in fields.iter_mut().enumerate() {
                *path = format!("{index}-{path}");
            }
        }

        let attributes = serde_attributes(&attributes);
        types.insert(name.to_owned(), EncodedType { attributes, fields });
    }
    types
}

fn read_fields<'a>(body: impl Iterator<Item = &'a str>) -> Vec<(String, String)> {
    let mut fields = Vec::new();
    let mut attributes = String::new();
    let mut variant = String::new();

    for line in body.map(str::trim).filter(|line| !line.is_empty()) {
        if line.starts_with('#') || !(attributes.is_empty() || attributes.ends_with(']')) {
            attributes += line;
            continue;
        }
        if line.starts_with('}') {
            variant.clear();
            continue;
        }

        let line = without_visibility(line).trim_end_matches(',');
        let name = words(line).next().unwrap_or_default();
        let field_type = line[name.len()..].trim_matches([':', ' ', '{']);
        let serde = serde_attributes(&std::mem::take(&mut attributes));
        if !words(&serde).any(|word| word == "skip") {
            fields.push((format!("{variant}{name}"), format!("{field_type}{serde}")));
        }
        if line.ends_with('{') {
            variant = format!("{name}.");
        }
    }
    fields
}

fn without_visibility(code: &str) -> &str {
    ["pub ", "pub(crate) ", "pub(super) "]
        .iter()
        .find_map(|visibility| code.strip_prefix(visibility))
        .unwrap_or(code)
}

fn is_in_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|c| !is_in_word(c))
        .filter(|word| !word.is_empty())
}

fn serde_attributes(attributes: &str) -> String {
    let own = attributes.split("#[serde(").skip(1);
    own.map(|rest| format!(" #[{}]", rest.split(")]").next().unwrap().replace(' ', "")))
        .collect()
}

/// Adds the fields of the type `name`, and of the types in them, to `described`.
fn describe(
    types: &BTreeMap<String, EncodedType>,
    name: &str,
    path: &str,
    described: &mut BTreeSet<String>,
) {
    let definition = &types[name];
    for (field, field_type) in &definition.fields {
        let path = format!("{path}.{field}");
        let mut text = String::new();
        for part in field_type.split_inclusive(|c| !is_in_word(c)) {
            let word = part.trim_end_matches(|c| !is_in_word(c));
            if types.contains_key(word) {
                describe(types, word, &path, described);
                text += &part.replacen(word, "_", 1);
            } else {
                text += part;
            }
        }
        let line = format!("{path}: {text}{}", definition.attributes);
        described.insert(line.trim_end().to_owned());
    }
}

/// Returns the value of a constant, without quotes and with single spaces.
fn constant(file: &str, name: &str) -> String {
    let code = std::fs::read_to_string(root().join(file)).unwrap();
    let (_, rest) = code.split_once(&format!("const {name}: ")).unwrap();
    let value = rest.split_once('=').unwrap().1.trim_start();
    let value = match value.strip_prefix('"') {
        Some(text) => text.split("\";\n").next(),
        None => value.split(';').next(),
    };
    let parts = value.unwrap().split_whitespace();
    Vec::from_iter(parts.filter(|part| *part != "\\")).join(" ")
}

fn description(types: &BTreeMap<String, EncodedType>, format: &StoredFormat) -> BTreeSet<String> {
    let mut described = BTreeSet::new();
    for (index, name) in format.roots.iter().enumerate() {
        match name.split_once("::") {
            Some((file, name)) => {
                let sql = constant(file, name);
                let statements = sql.split(';').map(str::trim).filter(|one| !one.is_empty());
                described.extend(statements.map(|statement| format!("{index}: {statement}")));
            }
            None => describe(types, name, &index.to_string(), &mut described),
        }
    }
    described
}

/// Whether a record without the field of this line still opens: it is optional, or lies in a field that `is_added`.
fn is_optional(line: &str, is_added: impl Fn(&str) -> bool) -> bool {
    let (path, field_type) = line.split_once(':').unwrap();
    let (parent, name) = path.rsplit_once('.').unwrap_or_default();
    // Variants begin with a capital, and the fields of a binary format with their index.
    let is_named_field = name.starts_with(char::is_lowercase);
    let has_default =
        field_type.starts_with(" Option<") || words(field_type).any(|word| word == "default");
    (is_named_field && has_default) || is_added(parent)
}

/// Returns what is wrong with the description `now` of a format that began as `frozen`.
fn changes(frozen: &str, added: &str, now: &BTreeSet<String>) -> Vec<String> {
    let known: BTreeSet<_> = frozen.lines().chain(added.lines()).collect();
    let new: Vec<_> = now
        .iter()
        .filter(|line| !frozen.lines().any(|known| known == *line))
        .collect();
    let is_added = |path: &str| new.iter().any(|line| line.starts_with(&format!("{path}:")));
    const RAISE: &str = "raise the format's number, and keep reading the earlier one";

    let mut found = Vec::new();
    for line in known.iter().filter(|line| !now.contains(**line)) {
        found.push(format!("`{line}` was changed or removed; {RAISE}"));
    }
    for line in &new {
        if !is_optional(line, is_added) {
            found.push(format!("`{line}` is new, and not optional; {RAISE}"));
        } else if !known.contains(line.as_str()) {
            found.push(format!(
                "`{line}` is new; if earlier versions may ignore it, add this line to the file `.added.txt`. \
                 Otherwise {RAISE}"
            ));
        }
    }
    found
}

#[test]
fn no_stored_format_changes_without_a_new_number() {
    let code = files(&["src", "crates"], ".rs");
    let types: BTreeMap<_, _> = code
        .iter()
        .filter(|file| !file.path.contains("/tests/") && !file.path.contains("simulator"))
        .flat_map(|file| encoded_types(&file.text))
        .collect();

    let mut findings = Vec::new();
    for format in FORMATS {
        let now = description(&types, format);
        let number = constant(format.number.0, format.number.1);
        let stem = format!("tests/fixtures/formats/{}-{number}", format.name);
        let read = |ending: &str| std::fs::read_to_string(root().join(format!("{stem}{ending}")));

        let Ok(frozen) = read(".txt") else {
            let text: String = now.iter().map(|line| format!("{line}\n")).collect();
            std::fs::write(root().join(format!("{stem}.txt")), text).unwrap();
            findings.push(format!(
                "{stem}.txt:1: was missing, and is written now; commit it"
            ));
            continue;
        };
        let found = changes(&frozen, &read(".added.txt").unwrap_or_default(), &now);
        findings.extend(found.iter().map(|what| format!("{stem}.txt:1: {what}")));
    }
    report(findings);
}

#[test]
fn each_kind_of_change_is_found() {
    const CODE: &str = "#[derive(Serialize)]\npub struct Record {\n    /// Who.\n    pub owner: String,\n    \
                        role: Role,\n}\n\n#[derive(Serialize)]\nenum Role {\n    Primary,\n}\n";
    let described = |code: &str| {
        let mut lines = BTreeSet::new();
        describe(&encoded_types(code), "Record", "0", &mut lines);
        lines
    };
    let frozen = Vec::from_iter(described(CODE)).join("\n");
    let optional = "    note: Option<u8>,\n    role:";

    let cases = [
        // What is replaced and by what, the added fields, and whether that passes.
        ("Role", "SiteRole", "", true),
        ("/// Who.", "#[serde(skip)]\n    seen: u8,", "", true),
        ("    role:", optional, "0.note: Option<u8>", true),
        ("    role:", optional, "", false),
        ("    role:", "    note: u8,\n    role:", "0.note: u8", false),
        ("owner:", "holder:", "", false),
        ("String", "u64", "", false),
        ("/// Who.", "#[serde(rename = \"by\")]", "", false),
        (
            "Primary,",
            "Primary,\n    Replica,",
            "0.role.Replica:",
            false,
        ),
        ("enum", "#[serde(untagged)]\nenum", "", false),
    ];
    for (from, to, added, passes) in cases {
        let found = changes(&frozen, added, &described(&CODE.replace(from, to)));
        assert_eq!(found.is_empty(), passes, "{to}: {found:?}");
    }
}
