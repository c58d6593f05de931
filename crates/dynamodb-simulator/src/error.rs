//! The errors of the simulated service: type, HTTP status and message.
//!
//! Types and statuses are those of the API reference. Messages are the service's own where a client could match on
//! them.

use crate::value::AttributeMap;

/// The types of errors that the simulator returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExceptionKind {
    /// The policy does not allow the call.
    AccessDenied,
    /// The request breaks a rule of the API.
    Validation,
    /// The table, index, stream or shard does not exist.
    ResourceNotFound,
    /// The table exists already, or is being changed.
    ResourceInUse,
    /// A condition did not hold.
    ConditionalCheckFailed,
    /// A transaction was canceled; the reasons say why.
    TransactionCanceled,
    /// An ordinary write conflicted with a transaction.
    TransactionConflict,
    /// The token of a transaction was used before, with another request.
    IdempotentParameterMismatch,
    /// The request needs more than the table's throughput.
    ProvisionedThroughputExceeded,
    /// There were too many calls of this type.
    Throttling,
    /// Too many programs read the shard, or they call too often.
    LimitExceeded,
    /// The iterator is older than 15 minutes.
    ExpiredIterator,
    /// The record is older than 24 hours.
    TrimmedDataAccess,
    /// The service itself failed.
    InternalServerError,
    /// The request is not the JSON that the call expects.
    Serialization,
    /// The call does not exist.
    UnknownOperation,
    /// The request is not signed.
    MissingAuthenticationToken,
    /// The access key is not valid.
    UnrecognizedClient,
    /// The table is too new for continuous backups.
    ContinuousBackupsUnavailable,
}

impl ExceptionKind {
    /// Returns the error's type, as the protocol names it, and its HTTP status.
    pub fn wire(self) -> (&'static str, u16) {
        match self {
            Self::AccessDenied => ("com.amazon.coral.service#AccessDeniedException", 400),
            Self::Validation => ("com.amazon.coral.validate#ValidationException", 400),
            Self::ResourceNotFound => (
                "com.amazonaws.dynamodb.v20120810#ResourceNotFoundException",
                400,
            ),
            Self::ResourceInUse => (
                "com.amazonaws.dynamodb.v20120810#ResourceInUseException",
                400,
            ),
            Self::ConditionalCheckFailed => (
                "com.amazonaws.dynamodb.v20120810#ConditionalCheckFailedException",
                400,
            ),
            Self::TransactionCanceled => (
                "com.amazonaws.dynamodb.v20120810#TransactionCanceledException",
                400,
            ),
            Self::TransactionConflict => (
                "com.amazonaws.dynamodb.v20120810#TransactionConflictException",
                400,
            ),
            Self::IdempotentParameterMismatch => (
                "com.amazonaws.dynamodb.v20120810#IdempotentParameterMismatchException",
                400,
            ),
            Self::ProvisionedThroughputExceeded => (
                "com.amazonaws.dynamodb.v20120810#ProvisionedThroughputExceededException",
                400,
            ),
            Self::Throttling => ("com.amazon.coral.availability#ThrottlingException", 400),
            Self::LimitExceeded => (
                "com.amazonaws.dynamodb.v20120810#LimitExceededException",
                400,
            ),
            Self::ExpiredIterator => (
                "com.amazonaws.dynamodb.v20120810#ExpiredIteratorException",
                400,
            ),
            Self::TrimmedDataAccess => (
                "com.amazonaws.dynamodb.v20120810#TrimmedDataAccessException",
                400,
            ),
            Self::InternalServerError => {
                ("com.amazonaws.dynamodb.v20120810#InternalServerError", 500)
            }
            Self::Serialization => ("com.amazon.coral.service#SerializationException", 400),
            Self::UnknownOperation => ("com.amazon.coral.service#UnknownOperationException", 400),
            Self::UnrecognizedClient => {
                ("com.amazon.coral.service#UnrecognizedClientException", 400)
            }
            Self::ContinuousBackupsUnavailable => (
                "com.amazonaws.dynamodb.v20120810#ContinuousBackupsUnavailableException",
                400,
            ),
            Self::MissingAuthenticationToken => (
                "com.amazon.coral.service#MissingAuthenticationTokenException",
                400,
            ),
        }
    }
}

/// What became of one action of a canceled transaction.
#[derive(Clone, Debug, PartialEq)]
pub struct CancellationReason {
    /// The code: `None`, `ConditionalCheckFailed`, `TransactionConflict`, …
    pub code: &'static str,
    /// The message; `None` if the code is `None`.
    pub message: Option<String>,
    /// The item as the transaction found it, if the action asked for it.
    pub item: Option<AttributeMap>,
}

impl CancellationReason {
    /// The entry of an action that did not make the transaction fail.
    pub const NONE: Self = Self {
        code: "None",
        message: None,
        item: None,
    };
}

/// An error that the service returns.
#[derive(Clone, Debug, PartialEq)]
pub struct Error {
    pub kind: ExceptionKind,
    pub message: String,
    /// For a canceled transaction: what became of each action.
    pub reasons: Vec<CancellationReason>,
    /// The item that did not meet a condition, if the request asked for it.
    pub item: Option<AttributeMap>,
}

/// The result of a call.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Creates an error of the type `kind`.
    pub fn new(kind: ExceptionKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            reasons: Vec::new(),
            item: None,
        }
    }

    /// Creates the error for a request that breaks a rule.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ExceptionKind::Validation, message)
    }

    /// Creates the error for a parameter whose value breaks a rule.
    pub fn parameter(message: impl Into<String>) -> Self {
        Self::invalid(format!(
            "One or more parameter values were invalid: {}",
            message.into()
        ))
    }

    /// Creates the error for a parameter that breaks a constraint. `must` says what the constraint asks for.
    pub fn constraint(name: &str, value: &str, must: &str) -> Self {
        let mut name = name.to_owned();
        name[..1].make_ascii_lowercase();
        Self::invalid(format!(
            "1 validation error detected: Value {value} at '{name}' failed to satisfy constraint: Member must {must}"
        ))
    }

    /// Creates the error for a condition that does not hold. `item` is the item, if the request asked for it.
    pub fn condition(item: Option<AttributeMap>) -> Self {
        Self {
            item,
            ..Self::new(
                ExceptionKind::ConditionalCheckFailed,
                "The conditional request failed",
            )
        }
    }

    /// Creates the error for a canceled transaction. `reasons` has one entry for each action.
    pub fn canceled(reasons: Vec<CancellationReason>) -> Self {
        let codes: Vec<&str> = reasons.iter().map(|reason| reason.code).collect();
        let message = format!(
            "Transaction cancelled, please refer cancellation reasons for specific reasons [{}]",
            codes.join(", ")
        );
        Self {
            reasons,
            ..Self::new(ExceptionKind::TransactionCanceled, message)
        }
    }
}
