//! The one format of the records in a destination: a JSON object with the field `format`.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// The version of the format that this release writes. [`super::earlier_formats`] converts the records of earlier ones.
const FORMAT: u32 = 2;

#[derive(Serialize, Deserialize)]
struct VersionedDocument<T> {
    format: u32,
    #[serde(flatten)]
    fields: T,
}

/// Encodes a record, which must be a struct.
pub fn encode(record: &impl Serialize) -> String {
    serde_json::to_string(&VersionedDocument {
        format: FORMAT,
        fields: record,
    })
    .expect("a record is a struct of plain values")
}

/// Returns the version of a record's format.
///
/// # Errors
/// Corrupt, if the record is damaged.
pub fn format_of(json: &[u8]) -> Result<u32> {
    let VersionedDocument { format, fields: () } =
        serde_json::from_slice(json).map_err(|_| damaged())?;
    Ok(format)
}

/// Decodes what [`encode`] has returned.
///
/// # Errors
/// Config, if the record has another format. Corrupt, if it is damaged.
pub fn decode<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    let format = format_of(json)?;
    if format != FORMAT {
        return Err(Error::config(format!(
            "a record of driftless has format {format}, and this version knows only format {FORMAT}; use the version \
             that wrote it"
        )));
    }
    serde_json::from_slice(json).map_err(|_| damaged())
}

/// Returns the error for a record that cannot be decoded.
pub fn damaged() -> Error {
    Error::corrupt(
        "a record of driftless is damaged, or another program has changed it; \"Records in a destination\" in \
         docs/reference/encodings.md says where it is and how to replace it",
    )
}
