//! Translates errors about AWS credentials, and describes error responses without revealing user data.

use std::any::{Any, type_name};
use std::error::Error as StdError;

use aws_credential_types::provider::error::CredentialsError;
use aws_sdk_sts::config::http::HttpResponse;
use aws_sdk_sts::error::{ConnectorError, ProvideErrorMetadata, SdkError};
use aws_sdk_sts::operation::assume_role::AssumeRoleError;
use aws_sdk_sts::operation::assume_role_with_web_identity::AssumeRoleWithWebIdentityError;
use driftless_core::error::{Error, root_cause};

/// The codes with which AWS denies a permission.
pub const DENIED: [&str; 3] = ["AccessDeniedException", "AccessDenied", "NotAuthorized"];
/// The error codes for a throttled request to STS, the AWS service that issues temporary credentials.
const THROTTLED: [&str; 3] = ["ThrottlingException", "Throttling", "RequestLimitExceeded"];

/// Returns `error` and its causes.
pub fn chain<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Returns the first error of type `E` among `error` and its causes.
pub fn find_cause<'a, E: StdError + 'static>(error: &'a (dyn StdError + 'static)) -> Option<&'a E> {
    chain(error).find_map(|error| error.downcast_ref())
}

/// Text in the AWS client's message when a profile needs a feature that is not built in. No error type marks this case.
const MISSING_FEATURE: &str = "cargo feature(s) enabled";

/// Whether the profile needs the sign-in of `aws login`.
fn needs_sign_in(error: &CredentialsError) -> bool {
    chain(error)
        .skip(1)
        .any(|error| error.to_string().contains(MISSING_FEATURE))
}

/// Whether a request to assume a role failed because STS was unavailable or throttled the request.
fn is_busy<E: ProvideErrorMetadata + StdError + 'static>(error: &CredentialsError) -> bool {
    let Some(SdkError::ServiceError(cause)) = find_cause::<SdkError<E>>(error) else {
        return false;
    };
    cause.raw().status().is_server_error()
        || cause
            .err()
            .code()
            .is_some_and(|code| THROTTLED.contains(&code))
}

/// Translates a failure to load credentials at startup. The error is transient only if the credentials provider is
/// unavailable. Otherwise `advice` tells the operator what to check.
pub fn of_credentials(attempt: &str, advice: &str, error: &CredentialsError) -> Error {
    let silent = find_cause::<ConnectorError>(error)
        .is_some_and(|error| error.is_io() || error.is_timeout());
    let busy =
        is_busy::<AssumeRoleError>(error) || is_busy::<AssumeRoleWithWebIdentityError>(error);
    if silent || busy || matches!(error, CredentialsError::ProviderTimedOut(_)) {
        let unavailable = Error::transient(format!(
            "cannot {attempt}: the credentials provider does not answer"
        ));
        return because(
            unavailable,
            find_cause::<ConnectorError>(error).map(|cause| root_cause(cause)),
        );
    }
    if needs_sign_in(error) {
        return Error::config(format!(
            "cannot {attempt}: the profile signs in by `aws login`, which driftless does not \
             support; set `profile` to a new profile with `credential_process = aws configure export-credentials \
             --profile NAME`, where NAME is the old profile"
        ));
    }
    let cause = refused::<AssumeRoleError>(error)
        .or_else(|| refused::<AssumeRoleWithWebIdentityError>(error));
    because(Error::refused(format!("cannot {attempt}: {advice}")), cause)
}

/// Adds `cause` to `error`, if the cause is known.
pub fn because(error: Error, cause: Option<String>) -> Error {
    match cause {
        Some(cause) => error.because(cause),
        None => error,
    }
}

/// Describes the response of STS, if STS rejected a request to assume a role; `None` for any other error.
fn refused<E: ProvideErrorMetadata + StdError + 'static>(
    error: &CredentialsError,
) -> Option<String> {
    let Some(SdkError::ServiceError(cause)) = find_cause::<SdkError<E>>(error) else {
        return None;
    };
    Some(describe_response(cause.err(), cause.raw()))
}

/// Describes an error response without revealing data: the call and the error code, or who lacks which permission.
pub fn describe_response<E: ProvideErrorMetadata, R: 'static>(error: &E, raw: &R) -> String {
    let is_word = |code: &&str| code.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let code = error.code().filter(is_word);
    if let Some(message) = error
        .message()
        .filter(|_| code.is_some_and(|code| DENIED.contains(&code)))
    {
        // `User: arn:… is not authorized to perform: dynamodb:… on resource: arn:…`
        return message.to_owned();
    }
    // Each call has its own error type, such as `…::query::ReplicationCommandError`.
    let call = type_name::<E>()
        .rsplit("::")
        .next()
        .and_then(|name| name.strip_suffix("Error"))
        .unwrap_or("it");
    match (code, status(raw)) {
        (Some(code), _) => format!("{call} was answered with {code}"),
        (None, Some(status)) => format!("{call} was answered with HTTP status {status}"),
        (None, None) => format!("{call} was answered without a code"),
    }
}

/// Returns the HTTP status of an answer.
pub fn status<R: 'static>(raw: &R) -> Option<u16> {
    (raw as &dyn Any)
        .downcast_ref::<HttpResponse>()
        .map(|answer| answer.status().as_u16())
}
