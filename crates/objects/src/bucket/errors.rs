//! Translates the errors of a bucket into driftless' [`Error`].
//!
//! The response to a wrong signature quotes the request, including its session token. So errors show only the HTTP
//! status and the error code of a response, and the reason for a denial.

use driftless_aws::errors::{chain, find_cause};
use driftless_core::error::{Error, ErrorKind};
use object_store::client::{HttpError, HttpErrorKind};

use crate::object_storage::ARCHIVED;

/// The error code for a bucket that does not exist.
pub(super) const NO_BUCKET: &str = "NoSuchBucket";

/// The text that precedes the HTTP status in an error message of `object_store`. The crate has no public type that
/// holds the status.
const STATUS: &str = "status code: ";

/// Translates an error of `object_store`. `attempt` is a verb phrase, such as `read s3://bucket/a`.
pub(super) fn translated(attempt: &str, error: &object_store::Error) -> Error {
    if let Some(ours) = find_cause::<Error>(error) {
        return Error::new(ours.kind(), format!("cannot {attempt}: {ours}"));
    }
    let cause = chain(error)
        .last()
        .map(ToString::to_string)
        .unwrap_or_default();
    let status = cause
        .split_once(STATUS)
        .and_then(|(_, rest)| rest.get(..3)?.parse().ok());
    match status {
        None if !cause.contains('<') => Error::transient(format!("cannot {attempt}: {cause}")),
        status => from_response(attempt, status.unwrap_or(200), &cause),
    }
}

/// Whether the connection was reset, so that the request may have arrived or not.
pub(super) fn is_interrupted(error: &object_store::Error) -> bool {
    find_cause::<HttpError>(error).is_some_and(|cause| cause.kind() == HttpErrorKind::Interrupted)
}

/// Whether the store has refused a write because of its `If-None-Match` or `If-Match`.
pub(super) fn is_unmet_condition(error: &object_store::Error) -> bool {
    matches!(
        error,
        object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. }
    )
}

/// Returns the text of the first element `name` in a document of S3.
pub(super) fn element<'d>(document: &'d str, name: &str) -> Option<&'d str> {
    let (_, rest) = document.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0)
}

/// Translates an HTTP error response.
pub(super) fn from_response(attempt: &str, status: u16, body: &str) -> Error {
    let code = element(body, "Code")
        .filter(|code| code.len() < 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric()));
    let code = code.unwrap_or_default();
    const DENIED: &str =
        "a permission is missing, or the bucket has another owner than `expected_bucket_owner`";
    let (error_kind, what) = match (status, code) {
        (_, NO_BUCKET | "ContainerNotFound") => {
            return Error::refused("the bucket does not exist; check `uri`")
                .during(attempt)
                .with_code(NO_BUCKET);
        }
        (_, ARCHIVED | "BlobArchived") => {
            return Error::refused("the object is archived; restore it")
                .during(attempt)
                .with_code(ARCHIVED);
        }
        (501, _) => (
            ErrorKind::Config,
            "the store lacks a part of S3, and driftless needs conditional PUT (`If-None-Match`), lists of versions, \
             and tags if the source has them; upgrade the store, or choose another one",
        ),
        (_, "BucketAlreadyExists") => (
            ErrorKind::Config,
            "another account has a bucket of this name; choose another one",
        ),
        (301, _) | (_, "AuthorizationHeaderMalformed") => (
            ErrorKind::Config,
            "the bucket is in another region; correct `uri`",
        ),
        (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "AuthenticationFailed") | (401, _) => {
            (
                ErrorKind::Refused,
                "the store refuses the credentials; check them",
            )
        }
        (_, "RequestTimeTooSkewed") => (
            ErrorKind::Transient,
            "this machine's clock is wrong; set it",
        ),
        (403, _) => (ErrorKind::Refused, DENIED),
        (404 | 412, _) => (
            ErrorKind::PositionLost,
            "the object has changed or is gone, or its upload is gone",
        ),
        (429 | 503, _) => (
            ErrorKind::Transient,
            "the store is overloaded; if that lasts, lower `parallel`",
        ),
        _ => (ErrorKind::Transient, "the store refuses the request"),
    };
    let mut response = format!("HTTP {status} {code}");
    if code == "AccessDenied"
        && let Some(reason) = element(body, "Message")
    {
        response += &format!(": {:.600}", reason.replace("&quot;", "\""));
    }

    let sentence = format!("cannot {attempt}: {what} ({})", response.trim_end());
    let error = Error::new(error_kind, sentence).with_code(code);
    if what == DENIED {
        return error.with_remedy("For AWS, see the policy", "driftless check --print-iam");
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_is_shown_without_the_request_that_it_quotes() {
        let said = "Server returned non-2xx status code: 403 Forbidden: <Error><Code>SignatureDoesNotMatch</Code>\
                    <CanonicalRequest>x-amz-security-token:planted-token</CanonicalRequest></Error>";
        let error = translated(
            "read a",
            &object_store::Error::Generic {
                store: "S3",
                source: said.into(),
            },
        );
        assert_eq!(error.kind(), ErrorKind::Refused);
        let expected = "cannot read a: the store refuses the credentials; check them (HTTP 403 SignatureDoesNotMatch)";
        assert_eq!(error.to_string(), expected);
    }
}
