//! Derives a store in another AWS region: a table keeps its name, and a bucket gets the region as a suffix.
//!
//! Settings that work only in the old region are left out, each with a note.

use crate::init::store_description::StoreDescription;
use crate::init::store_uri::StoreUri;

/// LIMIT: characters in the name of an S3 bucket, set by AWS.
const MAX_BUCKET: usize = 63;

/// Whether a text has the form of an AWS region, such as `us-west-2` or `us-gov-east-1`.
pub(super) fn is_region(text: &str) -> bool {
    let Some((words, number)) = text.rsplit_once('-') else {
        return false;
    };
    let is_word =
        |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase());
    words.contains('-') && words.split('-').all(is_word) && number.parse::<u8>().is_ok()
}

/// Returns the store in `region` that corresponds to `source`, or the reason why there is none.
pub(super) fn derive(
    source: &StoreDescription,
    region: &str,
    notes: &mut Vec<String>,
) -> Result<StoreDescription, &'static str> {
    match source {
        StoreDescription::DynamoDb(keys) => {
            let mut table = keys.clone().set_text("region", region);
            for key in ["endpoint", "streams_endpoint"] {
                if keys
                    .str(key)
                    .is_some_and(|endpoint| drops_endpoint(endpoint, keys.str("region"), notes))
                {
                    table = table.set_text(key, "");
                }
            }
            Ok(StoreDescription::DynamoDb(table))
        }
        StoreDescription::Objects(uri) if uri.scheme == "s3" => {
            let mut bucket = uri.clone().with("region", Some(region));
            bucket.host = format!("{}-{region}", uri.host);
            if bucket.host.len() > MAX_BUCKET {
                return Err("the bucket's name would be longer than 63 characters with the region");
            }
            Ok(StoreDescription::Objects(without_old_region(
                bucket, uri, notes,
            )))
        }
        _ => Err("a region works as a destination only for DynamoDB tables and S3 buckets"),
    }
}

fn without_old_region(
    mut bucket: StoreUri,
    source: &StoreUri,
    notes: &mut Vec<String>,
) -> StoreUri {
    let old = source.parameters();
    if old.get("sse_kms_key").is_some() {
        notes.push("`dst` has no `sse_kms_key`, because a key belongs to one region; add the new region's key".into());
        bucket = bucket.with("sse_kms_key", None);
    }
    if old
        .str("endpoint")
        .is_some_and(|endpoint| drops_endpoint(endpoint, old.str("region"), notes))
    {
        bucket = bucket.with("endpoint", None);
    }
    bucket
}

/// Returns whether `dst` must omit `endpoint` because it serves only the old region. Adds a note in either case.
fn drops_endpoint(endpoint: &str, old_region: Option<&str>, notes: &mut Vec<String>) -> bool {
    let is_regional =
        endpoint.contains(".amazonaws.com") || old_region.is_some_and(|old| endpoint.contains(old));
    notes.push(match is_regional {
        true => "`dst` uses the public endpoint of its region; the source's endpoint serves only the old region".into(),
        false => "`dst` has the source's endpoint; change it if the new region has another one".into(),
    });
    is_regional
}
