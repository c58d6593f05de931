//! Lists a bucket. `object_store` cannot list versions, renames the key `dir/`, and ends a listing at `a//b`.
//!
//! Teleport plays the *oldest* version of a recording in S3, so that a later upload cannot forge it. Sources:
//! `ListObjectVersions` of S3, `ListObjectsV2` in the XML API of GCS, and `List Blobs` of Azure.

use driftless_core::error::Result;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use jiff::fmt::rfc2822::DateTimeParser;
use percent_encoding::percent_decode_str;
use serde::Deserialize;

use super::signed_requests::{BucketHttpClient, BucketRequest, CloudRequestSigner, unexpected};
use crate::object_layout::ObjectLayout;
use crate::object_storage::{ListedObject, ObjectSkipReason};

/// The id of a version that was written while the bucket kept no versions.
const UNVERSIONED: &str = "null";

/// One page of a listing, with the fields of all three clouds.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct BucketListingPage {
    is_truncated: Option<bool>,
    encoding_type: String,
    next_key_marker: String,
    next_version_id_marker: String,
    next_continuation_token: String,
    next_marker: String,
    /// The newest version of a key comes first.
    #[serde(alias = "Contents")]
    version: Vec<ListedObjectVersion>,
    blobs: Option<AzureBlobList>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ListedObjectVersion {
    key: String,
    version_id: String,
    is_latest: bool,
    #[serde(rename = "ETag", alias = "Etag")]
    tag: String,
    #[serde(alias = "Content-Length")]
    size: u64,
    #[serde(alias = "Last-Modified")]
    last_modified: String,
    #[serde(alias = "AccessTier")]
    storage_class: String,
    restore_status: Option<RestoreStatus>,
    resource_type: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct RestoreStatus {
    restore_expiry_date: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct AzureBlobList {
    blob: Vec<AzureBlob>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AzureBlob {
    name: String,
    properties: ListedObjectVersion,
}

/// Where the next page begins: a key or a token, and a version.
type ListingMarker = (String, String);

impl BucketListingPage {
    /// Returns the page's entries, and the marker of the next page; `None` if this is no listing.
    fn read(self) -> Option<(Vec<ListedObjectVersion>, Option<ListingMarker>)> {
        if let Some(AzureBlobList { blob }) = self.blobs {
            let files = blob
                .into_iter()
                .filter(|blob| blob.properties.resource_type != "directory");
            let next = (!self.next_marker.is_empty()).then(|| (self.next_marker, String::new()));
            return Some((
                files
                    .map(|blob| ListedObjectVersion {
                        key: blob.name,
                        ..blob.properties
                    })
                    .collect(),
                next,
            ));
        }
        let decoded = |key: String| match &*self.encoding_type {
            "url" => percent_decode_str(&key.replace('+', " "))
                .decode_utf8_lossy()
                .into_owned(),
            _ => key,
        };
        let next = (
            decoded(self.next_key_marker) + &self.next_continuation_token,
            self.next_version_id_marker,
        );
        let versions = self.version.into_iter().map(|version| ListedObjectVersion {
            key: decoded(version.key),
            ..version
        });
        Some((versions.collect(), self.is_truncated?.then_some(next)))
    }
}

/// Returns the version of each key that counts. The page's last key may have older versions on the next page, so that
/// key is held back in `held` until the next call. Pure.
fn counting(
    layout: ObjectLayout,
    versions: Vec<ListedObjectVersion>,
    held: &mut Option<ListedObject>,
) -> Vec<ListedObject> {
    let mut objects = Vec::new();
    for ListedObjectVersion {
        key,
        version_id,
        is_latest,
        tag,
        size,
        last_modified,
        storage_class,
        restore_status,
        ..
    } in versions
    {
        let later = held.take_if(|later| later.name == key);
        if later.is_some() && layout.is_summary(&key) {
            *held = later;
            continue;
        }
        let is_archived = ["GLACIER", "DEEP_ARCHIVE", "Archive"].contains(&storage_class.as_str())
            && restore_status.is_none_or(|status| status.restore_expiry_date.is_empty());
        objects.extend(
            held.replace(ListedObject {
                has_later_versions: later
                    .is_some_and(|later| later.has_later_versions || later.tag != tag),
                version: Some(version_id)
                    .filter(|id| !(id.is_empty() || (is_latest && id == UNVERSIONED))),
                modified: last_modified
                    .parse()
                    .or_else(|_| DateTimeParser::new().parse_timestamp(&last_modified))
                    .ok(),
                obstacle: is_archived.then_some(ObjectSkipReason::Archived),
                name: key,
                size,
                tag,
            }),
        );
    }
    objects
}

/// What to list: at least the keys that begin with `prefix` and come after `after`.
pub(super) struct BucketListingRequest {
    pub(super) attempt: String,
    pub(super) layout: ObjectLayout,
    pub(super) prefix: String,
    pub(super) after: String,
}

fn given(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

impl BucketListingRequest {
    /// Returns the objects under their whole keys. A delete marker does not hide one.
    pub(super) fn of(self, requests: &BucketHttpClient) -> BoxStream<'_, Result<ListedObject>> {
        let next = move |(listing, marker, mut held): (
            Self,
            Option<ListingMarker>,
            Option<ListedObject>,
        )| async move {
            let Some(marker) = marker else {
                return Result::Ok(None);
            };
            let (versions, next) = listing.page(requests, &marker).await?;
            let mut objects = counting(listing.layout, versions, &mut held);
            objects.extend(held.take_if(|_| next.is_none()));
            Ok(Some((stream::iter(objects).map(Ok), (listing, next, held))))
        };
        stream::try_unfold((self, Some(ListingMarker::default()), None), next)
            .try_flatten()
            .boxed()
    }

    async fn page(
        &self,
        requests: &BucketHttpClient,
        marker: &ListingMarker,
    ) -> Result<(Vec<ListedObjectVersion>, Option<ListingMarker>)> {
        let from = given(&marker.0);
        let after = given(&self.after);
        let mut headers = Vec::new();
        let mut query = match requests.cloud {
            CloudRequestSigner::S3 { .. } => {
                headers.push((
                    "x-amz-optional-object-attributes".into(),
                    "RestoreStatus".into(),
                ));
                let from = [
                    ("key-marker", from.or(after)),
                    ("version-id-marker", given(&marker.1)),
                ];
                [
                    from,
                    [("versions", Some("")), ("encoding-type", Some("url"))],
                ]
                .concat()
            }
            CloudRequestSigner::Gcs(_) => vec![
                ("list-type", Some("2")),
                ("continuation-token", from),
                ("start-after", after),
            ],
            CloudRequestSigner::Azure { .. } => vec![
                ("restype", Some("container")),
                ("comp", Some("list")),
                ("marker", from),
            ],
        };
        query.extend([
            ("prefix", given(&self.prefix)),
            (
                "delimiter",
                (self.layout == ObjectLayout::Recordings).then_some("/"),
            ),
        ]);
        let (_, body) = requests
            .send(
                &self.attempt,
                BucketRequest {
                    query: &query,
                    headers,
                    ..BucketRequest::default()
                },
            )
            .await?;
        let page = quick_xml::de::from_str(&String::from_utf8_lossy(&body))
            .ok()
            .and_then(BucketListingPage::read);
        let goes_on = |next: &ListingMarker| !next.0.is_empty() && next != marker;
        page.filter(|(_, next)| next.as_ref().is_none_or(goes_on))
            .ok_or_else(|| unexpected(&self.attempt))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_version_is_found_across_pages_and_behind_a_delete_marker() {
        let version = |key: &str, id: &str| {
            format!(
                "<Version><Key>{key}</Key><VersionId>{id}</VersionId><ETag>&quot;{id}&quot;</ETag></Version>"
            )
        };
        let marker = "<DeleteMarker><Key>b</Key></DeleteMarker>".to_owned();
        let pages = [
            [version("a", "1"), marker, version("b", "3")].concat(),
            version("b", "2") + &version("c", "4"),
        ];
        let mut pending = None;
        let mut objects = Vec::new();
        for page in pages {
            let page: BucketListingPage = quick_xml::de::from_str(&format!(
                "<ListVersionsResult>{page}</ListVersionsResult>"
            ))
            .unwrap();
            objects.extend(counting(
                ObjectLayout::Recordings,
                page.version,
                &mut pending,
            ));
        }
        objects.extend(pending);
        let found: Vec<_> = objects
            .iter()
            .map(|one| (&*one.name, &*one.tag, one.has_later_versions))
            .collect();
        assert_eq!(
            found,
            [
                ("a", "\"1\"", false),
                ("b", "\"2\"", true),
                ("c", "\"4\"", false)
            ]
        );
    }

    #[test]
    fn odd_keys_are_listed_as_they_are() {
        for (listed, encoding, key) in [
            ("+a%2B%01//", "url", " a+\x01//"),
            (" a+&#1;%41 ", "", " a+\x01%41 "),
        ] {
            let page = format!(
                "<R><IsTruncated>false</IsTruncated><Contents><Key>{listed}</Key></Contents>\
                 <EncodingType>{encoding}</EncodingType></R>"
            );
            assert_eq!(
                quick_xml::de::from_str::<BucketListingPage>(&page)
                    .unwrap()
                    .read()
                    .unwrap()
                    .0[0]
                    .key,
                key
            );
        }
    }
}
