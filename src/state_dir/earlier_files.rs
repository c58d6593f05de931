//! Reads the folder of a version that kept each note in a file of its own. They count until today's file is written.

use driftless_core::model::versioned_document;
use serde_json::{Map, Value};

use super::{PROGRESS, STATE, StateDir};

/// How a file holds its note.
#[derive(Clone, Copy)]
enum NoteEncoding {
    Text,
    Json,
    /// The file is empty, and exists while the note is true.
    Flag,
}

/// Each earlier file, with today's file and field.
const NOTES: [(&str, NoteEncoding, &str, &str); 12] = [
    ("met", NoteEncoding::Text, STATE, "sides"),
    ("ended", NoteEncoding::Text, STATE, "ended"),
    ("found", NoteEncoding::Text, STATE, "found"),
    ("resumed", NoteEncoding::Text, STATE, "resumed"),
    ("verified", NoteEncoding::Json, STATE, "verified"),
    ("drilled", NoteEncoding::Json, STATE, "drilled"),
    ("pins", NoteEncoding::Json, STATE, "first_authorities"),
    ("authorities", NoteEncoding::Json, STATE, "authorities"),
    (
        "clock-repair",
        NoteEncoding::Flag,
        STATE,
        "has_clock_stepped",
    ),
    ("complete", NoteEncoding::Json, PROGRESS, "complete"),
    ("clock", NoteEncoding::Json, PROGRESS, "clock"),
    ("cursor", NoteEncoding::Text, PROGRESS, "cursor"),
];

/// Returns the text that today's file `name` would have.
pub(super) fn convert(folder: &StateDir, name: &str) -> String {
    let mut fields = Map::new();
    for (file, encoding, _, field) in NOTES.into_iter().filter(|note| note.2 == name) {
        let value = folder.read(file).and_then(|text| match encoding {
            NoteEncoding::Text => Some(Value::String(text)),
            NoteEncoding::Json => serde_json::from_str(&text).ok(),
            NoteEncoding::Flag => Some(Value::Bool(true)),
        });
        fields.extend(value.map(|value| (field.to_owned(), value)));
    }

    if let Some(Value::String(sides)) = fields.remove("sides") {
        let id = uuid::Uuid::new_v5(&uuid::Uuid::NAMESPACE_OID, sides.as_bytes());
        let differences = folder
            .read(&format!("differed-{:08x}", id.as_fields().0))
            .or_else(|| folder.read("differed"));
        if let Some(found) = differences {
            fields.insert("differences".to_owned(), serde_json::json!({&sides: found}));
        }
        // The name of a DynamoDB table has more parts today, and would be taken for another side.
        if !sides.lines().any(|side| side.starts_with("dynamodb ")) {
            fields.insert("sides".to_owned(), sides.into());
        }
    }
    versioned_document::encode(&fields)
}
