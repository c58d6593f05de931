//! Converts [`ObjectAttributes`] to and from the forms of each cloud.

use std::collections::BTreeMap;

use driftless_core::error::Result;
use hyper::header::{HeaderName, HeaderValue};
use object_store::{Attribute, HeaderMap, TagSet};
use percent_encoding::{CONTROLS, utf8_percent_encode};
use serde::Deserialize;

use super::signed_requests::{BucketHttpClient, CloudRequestSigner};
use crate::object_layout::OVERWRITABLE;
use crate::object_storage::ObjectAttributes;

const HEADERS: [(&str, Attribute); 5] = [
    ("cache-control", Attribute::CacheControl),
    ("content-disposition", Attribute::ContentDisposition),
    ("content-encoding", Attribute::ContentEncoding),
    ("content-language", Attribute::ContentLanguage),
    ("content-type", Attribute::ContentType),
];
/// The metadata that holds an object's tags in GCS, which has none.
const TAGS: &str = "driftless-tags";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TaggingXml {
    tag_set: TagSetXml,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct TagSetXml {
    tag: Vec<TagXml>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct TagXml {
    key: String,
    value: String,
}

/// Azure takes only identifiers as the names of metadata.
fn identifier(name: &str) -> String {
    let first = if name.starts_with(|c: char| c.is_ascii_digit()) {
        "_"
    } else {
        ""
    };
    format!(
        "{first}{}",
        name.replace(|c: char| !c.is_ascii_alphanumeric(), "_")
    )
}

impl BucketHttpClient {
    /// Returns the attributes of the object whose `GET` had these `headers`. Asks for its tags only if it has some.
    pub(super) async fn attributes(
        &self,
        attempt: &str,
        key: &str,
        version: Option<&str>,
        headers: &HeaderMap,
    ) -> Result<ObjectAttributes> {
        let (prefix, tagging) = match self.cloud {
            CloudRequestSigner::S3 { .. } => (
                "x-amz-meta-",
                Some(("x-amz-tagging-count", ("tagging", Some("")))),
            ),
            CloudRequestSigner::Azure { .. } => (
                "x-ms-meta-",
                Some(("x-ms-tag-count", ("comp", Some("tags")))),
            ),
            CloudRequestSigner::Gcs(_) => ("x-goog-meta-", None),
        };
        let mut found = ObjectAttributes::default();
        for (name, value) in headers {
            let value = String::from_utf8_lossy(value.as_bytes()).into_owned();
            match name.as_str().strip_prefix(prefix) {
                Some(TAGS) => found
                    .tags
                    .extend(url::form_urlencoded::parse(value.as_bytes()).into_owned()),
                Some(name) if name == identifier(OVERWRITABLE) => {
                    found.metadata.extend([(OVERWRITABLE.into(), value)])
                }
                Some(name) => found.metadata.extend([(name.into(), value)]),
                None => found.headers.extend(
                    HEADERS
                        .iter()
                        .any(|(known, _)| name == known)
                        .then(|| (name.to_string(), value)),
                ),
            }
        }
        if let Some((_, query)) =
            tagging.filter(|(count, _)| headers.get(*count).is_some_and(|count| count != "0"))
        {
            let TaggingXml { tag_set } = self
                .xml(attempt, key, &[query, ("versionId", version)])
                .await?;
            found
                .tags
                .extend(tag_set.tag.into_iter().map(|tag| (tag.key, tag.value)));
        }
        Ok(found)
    }
}

impl CloudRequestSigner {
    /// Returns those of `pairs` that can be headers, with values that this cloud takes.
    fn sendable(&self, pairs: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let value = |text: &String| match self {
            Self::S3 { .. } | Self::Gcs(_) if HeaderValue::try_from(text).is_ok() => text.clone(),
            _ => utf8_percent_encode(text, CONTROLS).to_string(),
        };
        let named = pairs
            .iter()
            .filter(|(name, _)| HeaderName::try_from(*name).is_ok());
        named
            .map(|(name, text)| (name.clone(), value(text)))
            .collect()
    }

    /// Returns `attributes` as `object_store` takes them.
    pub(super) fn encode(
        &self,
        attributes: &ObjectAttributes,
    ) -> (object_store::Attributes, TagSet) {
        let [mut headers, mut metadata] =
            [&attributes.headers, &attributes.metadata].map(|pairs| self.sendable(pairs));
        let mut tags = TagSet::default();
        attributes
            .tags
            .iter()
            .for_each(|(key, value)| tags.push(key, value));
        if matches!(self, Self::Gcs(_)) && !tags.is_empty() {
            metadata.insert(TAGS.into(), std::mem::take(&mut tags).encoded().into());
        }
        let named = |name: String| {
            if matches!(self, Self::Azure { .. }) {
                identifier(&name)
            } else {
                name
            }
        };
        let headers = HEADERS
            .into_iter()
            .filter_map(|(name, attribute)| Some((attribute, headers.remove(name)?)));
        let metadata = metadata
            .into_iter()
            .map(|(name, value)| (Attribute::Metadata(named(name).into()), value));
        (headers.chain(metadata).collect(), tags)
    }

    /// Returns `attributes` as the headers of Azure's `Put Block List`.
    pub(super) fn blob_headers(&self, attributes: &ObjectAttributes) -> Vec<(String, String)> {
        let (attributes, tags) = self.encode(attributes);
        let name = |attribute: &Attribute| match attribute {
            Attribute::Metadata(name) => Some(format!("x-ms-meta-{name}")),
            _ => HEADERS
                .iter()
                .find(|(_, known)| known == attribute)
                .map(|(name, _)| format!("x-ms-blob-{name}")),
        };
        let tags = (!tags.is_empty()).then(|| ("x-ms-tags".into(), tags.encoded().into()));
        attributes
            .iter()
            .filter_map(|(attribute, value)| Some((name(attribute)?, value.to_string())))
            .chain(tags)
            .collect()
    }
}
