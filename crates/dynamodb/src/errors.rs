//! Translates errors of DynamoDB, of the AWS client and of the connection into [`Error`].
//!
//! The service's messages can hold keys and values ("the parameter cannot be converted to a numeric value: …"). So our
//! errors normally show only the call and the error code. They quote a message only to say who lacks which permission,
//! or to name an index and its attribute. They never quote the AWS client's message about an unreadable answer. For a
//! connection error they show the innermost cause, which contains no data.

use std::error::Error as StdError;
use std::fmt::Debug;
use std::time::Duration;

use aws_credential_types::provider::error::CredentialsError;
use aws_sdk_dynamodb::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_dynamodb::types::CancellationReason;
use driftless_aws::errors::{DENIED, because, chain, describe_response, find_cause, status};
use driftless_core::error::{Error, ErrorKind, root_cause};

/// The error type of any call of the AWS client.
pub trait AwsSdkError: ProvideErrorMetadata + StdError + Send + Sync + 'static {}

impl<E: ProvideErrorMetadata + StdError + Send + Sync + 'static> AwsSdkError for E {}

/// The cause of an error, for callers that react differently to some causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DynamoErrorCause {
    /// The table does not exist.
    Missing,
    /// The table is being created, changed or removed.
    InUse,
    /// The service throttles the request.
    Throttled,
    /// Another transaction is changing one of the items.
    Conflict,
    /// A transaction was canceled, for reasons that the answer lists.
    Canceled,
    /// A condition of the request does not hold.
    ConditionFailed,
    /// The credentials lack the permission.
    Denied,
    /// The credentials are not valid.
    BadCredentials,
    /// The credentials have expired. A retry may succeed with new ones.
    Expired,
    /// An item or a request is too large.
    TooLarge,
    /// An index of the table cannot hold an item.
    IndexMismatch,
    /// The account has reached its limit of tables, or of simultaneous changes to tables.
    Limit,
    /// The client cannot make a valid request from its configuration.
    BadConfig,
    /// The service does not answer, or is unavailable at the moment.
    Unavailable,
    /// The answer is cut off, or is not DynamoDB's.
    Unreadable,
    /// The server does not support the call.
    Unsupported,
    /// The request itself is wrong.
    InvalidRequest,
    /// The service blames the request, with a code that driftless does not know.
    Unknown,
}

/// Returns the cause of an error of the AWS client.
pub(crate) fn cause<E: AwsSdkError, R: Debug + 'static>(
    error: &SdkError<E, R>,
) -> DynamoErrorCause {
    match error {
        SdkError::ServiceError(service) => {
            let meta = service.err();
            if meta.code().is_none() && status(service.raw()).is_some_and(|status| status < 300) {
                return DynamoErrorCause::Unreadable;
            }
            match of_code(
                meta.code().unwrap_or_default(),
                meta.message().unwrap_or_default(),
            ) {
                DynamoErrorCause::Unavailable
                    if meta.code().is_some() && status(service.raw()) == Some(400) =>
                {
                    DynamoErrorCause::Unknown
                }
                cause => cause,
            }
        }
        SdkError::ResponseError(_) => DynamoErrorCause::Unreadable,
        // Credentials were loaded once at startup. If they are missing now, their provider is unavailable.
        _ if find_cause::<CredentialsError>(error).is_some() => DynamoErrorCause::Expired,
        SdkError::ConstructionFailure(_) => DynamoErrorCause::BadConfig,
        SdkError::DispatchFailure(failure) if failure.is_user() => DynamoErrorCause::BadConfig,
        _ => DynamoErrorCause::Unavailable,
    }
}

/// Returns why an action of a canceled transaction failed; `None` if the action did not fail.
pub(crate) fn of_reason(reason: &CancellationReason) -> Option<DynamoErrorCause> {
    let code = reason.code().filter(|code| *code != "None")?;
    Some(of_code(code, reason.message().unwrap_or_default()))
}

/// Maps an error code to its cause. The code comes from a failed request, or from an action of a canceled transaction.
fn of_code(code: &str, message: &str) -> DynamoErrorCause {
    match code {
        "ResourceNotFoundException" | "TableNotFoundException" => DynamoErrorCause::Missing,
        "ResourceInUseException"
        | "TableInUseException"
        | "ContinuousBackupsUnavailableException" => DynamoErrorCause::InUse,
        "ProvisionedThroughputExceededException"
        | "ProvisionedThroughputExceeded"
        | "ThrottlingException"
        | "ThrottlingError"
        | "Throttling"
        | "RequestLimitExceeded" => DynamoErrorCause::Throttled,
        "TransactionConflictException"
        | "TransactionConflict"
        | "TransactionInProgressException"
        | "ReplicatedWriteConflictException" => DynamoErrorCause::Conflict,
        "TransactionCanceledException" => DynamoErrorCause::Canceled,
        "ConditionalCheckFailedException" | "ConditionalCheckFailed" => {
            DynamoErrorCause::ConditionFailed
        }
        _ if DENIED.contains(&code) => DynamoErrorCause::Denied,
        // The clock of this machine or of the service is off by minutes. The client learns the difference from this
        // answer, and corrects the time of the next request.
        "InvalidSignatureException"
            if message.contains("Signature expired")
                || message.contains("Signature not yet current") =>
        {
            DynamoErrorCause::Expired
        }
        "UnrecognizedClientException"
        | "InvalidSignatureException"
        | "InvalidClientTokenId"
        | "MissingAuthenticationTokenException"
        | "MissingAuthenticationToken"
        | "IncompleteSignatureException"
        | "SignatureDoesNotMatch" => DynamoErrorCause::BadCredentials,
        "ExpiredTokenException" | "ExpiredToken" | "RequestExpired" => DynamoErrorCause::Expired,
        "LimitExceededException" => DynamoErrorCause::Limit,
        "ItemCollectionSizeLimitExceededException" | "ItemCollectionSizeLimitExceeded" => {
            DynamoErrorCause::TooLarge
        }
        // This case must come before the search for "size": the message may name an attribute with that word.
        "ValidationException" | "ValidationError" if is_index_mismatch(message) => {
            DynamoErrorCause::IndexMismatch
        }
        "ValidationException" | "ValidationError"
            if message.to_ascii_lowercase().contains("size") =>
        {
            DynamoErrorCause::TooLarge
        }
        "UnknownOperationException" => DynamoErrorCause::Unsupported,
        "ValidationException"
        | "ValidationError"
        | "SerializationException"
        | "IdempotentParameterMismatchException" => DynamoErrorCause::InvalidRequest,
        _ => DynamoErrorCause::Unavailable,
    }
}

/// Fragments of DynamoDB's messages for an index key whose value is empty or has the wrong type.
const INDEX_MISMATCH: [&str; 2] = [
    "Type mismatch for Index Key ",
    "A value specified for a secondary index key is not supported",
];

fn is_index_mismatch(message: &str) -> bool {
    INDEX_MISMATCH.iter().any(|said| message.contains(said))
}

/// Why an index cannot hold an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IndexMismatch {
    /// The name of the index.
    pub index: String,
    /// The attribute in the key of the index.
    pub attribute: String,
    /// The type that the index requires: `S`, `N` or `B`. `None` if the index refused an empty value instead.
    pub kind: Option<String>,
}

impl IndexMismatch {
    /// Parses a message of the service, which has one of two forms: `… Index Key ATTRIBUTE Expected: S Actual: N
    /// IndexName: INDEX` or `… IndexName: INDEX, IndexKey: ATTRIBUTE`. Neither holds a value. Returns `None` for any
    /// other message.
    pub(crate) fn read(message: &str) -> Option<Self> {
        let owned = |index: &str, attribute: &str, kind: Option<&str>| Self {
            index: index.trim().to_owned(),
            attribute: attribute.to_owned(),
            kind: kind.map(str::to_owned),
        };
        let (_, rest) = message
            .split_once(INDEX_MISMATCH[0])
            .or_else(|| message.split_once(INDEX_MISMATCH[1]))?;
        if let Some((attribute, rest)) = rest.split_once(" Expected: ") {
            let (kind, rest) = rest.split_once(" Actual: ")?;
            return Some(owned(
                rest.split_once(" IndexName: ")?.1,
                attribute,
                Some(kind),
            ));
        }
        let (index, attribute) = rest
            .split_once("IndexName: ")?
            .1
            .split_once(", IndexKey: ")?;
        Some(owned(index, attribute.trim(), None))
    }
}

/// Translates an error of the AWS client. `attempt` says what was being done.
pub(crate) fn translate_error<E: AwsSdkError, R: Debug + 'static>(
    attempt: &str,
    error: &SdkError<E, R>,
) -> Error {
    let cause = cause(error);
    let said = match error {
        SdkError::ServiceError(service) => Some(describe_response(service.err(), service.raw())),
        SdkError::DispatchFailure(_) | SdkError::TimeoutError(_)
            if cause == DynamoErrorCause::Unavailable =>
        {
            Some(root_cause(error))
        }
        _ => by_system(error),
    };
    because(of_cause(attempt, cause), said)
}

/// Builds the error for `cause`, for callers that have no error of the AWS client. `attempt` says what was being done.
pub(crate) fn of_cause(attempt: &str, cause: DynamoErrorCause) -> Error {
    let (error_kind, what) = match cause {
        DynamoErrorCause::Missing => (
            ErrorKind::Refused,
            "the table does not exist; check `table_name`, `region` and the account",
        ),
        DynamoErrorCause::InUse => (
            ErrorKind::Transient,
            "the table is being created, changed or deleted",
        ),
        DynamoErrorCause::Throttled => (
            ErrorKind::Throttled(Duration::from_secs(1)),
            "the capacity of the table, or a limit of the account, is used up",
        ),
        DynamoErrorCause::Conflict => (
            ErrorKind::Transient,
            "another transaction is changing the same items",
        ),
        DynamoErrorCause::Canceled => (ErrorKind::Transient, "DynamoDB canceled the transaction"),
        DynamoErrorCause::ConditionFailed => {
            (ErrorKind::Bug, "a condition of the request does not hold")
        }
        DynamoErrorCause::Denied => (ErrorKind::Refused, "AWS does not allow this"),
        DynamoErrorCause::BadCredentials => (
            ErrorKind::Refused,
            "AWS rejects the credentials; check them and this machine's clock",
        ),
        DynamoErrorCause::Expired => (
            ErrorKind::Transient,
            "the credentials have expired, or a clock is wrong",
        ),
        DynamoErrorCause::TooLarge => (
            ErrorKind::Rejected,
            "an item, or a key of an index, is larger than DynamoDB allows",
        ),
        DynamoErrorCause::IndexMismatch => (
            ErrorKind::Rejected,
            "an index of the table cannot hold an item",
        ),
        DynamoErrorCause::Limit => (
            ErrorKind::Transient,
            "the account has reached its limit of tables, or of simultaneous changes to tables",
        ),
        DynamoErrorCause::BadConfig => (
            ErrorKind::Config,
            "the AWS client rejects the settings; check `region` and `endpoint`",
        ),
        DynamoErrorCause::Unavailable => (
            ErrorKind::Transient,
            "DynamoDB does not answer or is unavailable",
        ),
        DynamoErrorCause::Unreadable => (
            ErrorKind::Transient,
            "the answer is truncated, or not from DynamoDB; check `endpoint`, and any proxy in front of it",
        ),
        DynamoErrorCause::Unsupported => (
            ErrorKind::Config,
            "the server does not support this DynamoDB request; check `endpoint`",
        ),
        DynamoErrorCause::Unknown => (
            ErrorKind::Rejected,
            "DynamoDB rejects the request; look up the code in its documentation",
        ),
        DynamoErrorCause::InvalidRequest => {
            (ErrorKind::Bug, "DynamoDB rejects the request as invalid")
        }
    };

    let error = Error::new(error_kind, format!("cannot {attempt}: {what}"));
    match cause {
        DynamoErrorCause::Denied => error.with_remedy(
            "See the policy that it needs",
            "driftless check --print-iam",
        ),
        _ => error,
    }
}

/// Returns what the operating system says about a connection, such as refused, reset or no route.
fn by_system(error: &(dyn StdError + 'static)) -> Option<String> {
    let mut errors = chain(error).filter_map(|error| error.downcast_ref::<std::io::Error>());
    errors
        .find(|io| io.raw_os_error().is_some())
        .map(ToString::to_string)
}

#[cfg(test)]
mod tests {
    use aws_sdk_dynamodb::error::{ConnectorError, ErrorMetadata};
    use driftless_aws::errors::of_credentials;

    use super::*;

    #[derive(Debug)]
    struct Said(ErrorMetadata);

    impl std::fmt::Display for Said {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("said")
        }
    }

    impl StdError for Said {}

    impl ProvideErrorMetadata for Said {
        fn meta(&self) -> &ErrorMetadata {
            &self.0
        }
    }

    fn said(code: &str, message: &str) -> SdkError<Said, ()> {
        SdkError::service_error(
            Said(ErrorMetadata::builder().code(code).message(message).build()),
            (),
        )
    }

    const MISMATCH: &str = "One or more parameter values were invalid: Type mismatch for Index Key size of it \
                            Expected: S Actual: N IndexName: by-size";
    const EMPTY: &str = "One or more parameter values are not valid. A value specified for a secondary index key is \
                         not supported. The AttributeValue for a key attribute cannot contain an empty string value. \
                         IndexName: by-size, IndexKey: size";

    #[test]
    fn index_requirement_is_read_from_the_error_message() {
        let wants = |index: &str, attribute: &str, kind: Option<&str>| {
            let index = index.to_owned();
            let attribute = attribute.to_owned();
            let kind = kind.map(str::to_owned);
            Some(super::IndexMismatch {
                index,
                attribute,
                kind,
            })
        };
        assert_eq!(
            super::IndexMismatch::read(MISMATCH),
            wants("by-size", "size of it", Some("S"))
        );
        assert_eq!(
            super::IndexMismatch::read(EMPTY),
            wants("by-size", "size", None)
        );
        for other in [
            "",
            "Type mismatch for Index Key ",
            "Type mismatch for key k expected: S actual: N",
        ] {
            assert_eq!(super::IndexMismatch::read(other), None, "{other}");
        }
    }

    #[test]
    fn each_error_code_has_its_cause_and_error_kind() {
        use DynamoErrorCause::*;
        for (code, message, wanted, reaction) in [
            (
                "ResourceNotFoundException",
                "Requested resource not found",
                Missing,
                ErrorKind::Refused,
            ),
            (
                "ThrottlingException",
                "",
                Throttled,
                ErrorKind::Throttled(Duration::from_secs(1)),
            ),
            (
                "ProvisionedThroughputExceededException",
                "",
                Throttled,
                ErrorKind::Throttled(Duration::from_secs(1)),
            ),
            ("TransactionConflict", "", Conflict, ErrorKind::Transient),
            (
                "UnrecognizedClientException",
                "",
                BadCredentials,
                ErrorKind::Refused,
            ),
            ("ExpiredTokenException", "", Expired, ErrorKind::Transient),
            (
                "InvalidSignatureException",
                "Signature expired: 20260401T1200Z is now earlier than",
                Expired,
                ErrorKind::Transient,
            ),
            (
                "InvalidSignatureException",
                "The request signature we calculated does not match",
                BadCredentials,
                ErrorKind::Refused,
            ),
            ("AccessDeniedException", "", Denied, ErrorKind::Refused),
            (
                "ValidationException",
                "Item size has exceeded the maximum allowed size",
                TooLarge,
                ErrorKind::Rejected,
            ),
            (
                "ValidationException",
                "One or more parameter values were invalid",
                InvalidRequest,
                ErrorKind::Bug,
            ),
            (
                "ValidationError",
                MISMATCH,
                IndexMismatch,
                ErrorKind::Rejected,
            ),
            (
                "ValidationException",
                EMPTY,
                IndexMismatch,
                ErrorKind::Rejected,
            ),
            (
                "UnknownOperationException",
                "",
                Unsupported,
                ErrorKind::Config,
            ),
            ("InternalServerError", "", Unavailable, ErrorKind::Transient),
            ("SomethingNew", "", Unavailable, ErrorKind::Transient),
        ] {
            let error = said(code, message);
            assert_eq!(cause(&error), wanted, "{code}");
            assert_eq!(
                translate_error("do something", &error).kind(),
                reaction,
                "{code}"
            );
        }
    }

    #[test]
    fn only_permission_messages_are_shown() {
        let denied = said(
            "AccessDeniedException",
            "User: arn:x is not authorized to perform: dynamodb:Scan",
        );
        assert!(
            format!("{:#}", translate_error("scan", &denied)).ends_with("perform: dynamodb:Scan")
        );
        for code in [
            "ValidationException",
            "InternalServerError",
            "ResourceNotFoundException",
        ] {
            let told = translate_error(
                "scan",
                &said(code, "cannot be converted to a numeric value: planted"),
            )
            .to_string();
            assert!(!told.contains("planted"), "{told}");
        }
    }

    #[test]
    fn missing_credentials_differ_from_an_unreachable_service() {
        let missing = || CredentialsError::not_loaded("planted");
        let wrapped =
            SdkError::<Said, ()>::dispatch_failure(ConnectorError::other(missing().into(), None));
        assert_eq!(cause(&wrapped), DynamoErrorCause::Expired);
        assert_eq!(
            cause(&SdkError::<Said, ()>::timeout_error("planted")),
            DynamoErrorCause::Unavailable
        );
        // At startup, missing credentials are an operator's mistake, unless their provider does not answer.
        let told = |error| of_credentials("find credentials", "there are none", &error);
        assert_eq!(told(missing()).kind(), ErrorKind::Refused);
        let people = "ProfileFile provider could not be built: This behavior requires following cargo feature(s) enabled: credentials-login.  ";
        let people = told(CredentialsError::invalid_configuration(people));
        assert!(
            people.kind() == ErrorKind::Config && people.to_string().contains("`aws login`"),
            "{people}"
        );
        assert!(!told(missing()).to_string().contains("planted"));
        let away = SdkError::<Said, ()>::dispatch_failure(ConnectorError::io("planted".into()));
        assert_eq!(
            told(CredentialsError::provider_error(away)).kind(),
            ErrorKind::Transient
        );
        let refused = CredentialsError::provider_error(said("AccessDenied", "planted"));
        assert_eq!(told(refused).kind(), ErrorKind::Refused);
    }
}
