//! Translates errors of etcd, of its client library and of the connection into driftless errors.
//!
//! The server's own messages are fixed sentences without keys or values, so we pass them on. We never show other texts
//! of the client library, because they may quote a request. The exception is the root cause of a connection error: that
//! text comes from the operating system, the resolver or TLS. If no text is safe to show, we show the gRPC code.

use std::error::Error as StdError;
use std::time::Duration;

use driftless_core::error::{Error, ErrorKind, root_cause};
use etcd_client::Error as ClientError;
use tonic::{Code, Status};

/// What an error of etcd means, for callers that treat some errors differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EtcdErrorCause {
    /// The requested revision is compacted.
    Compacted,
    /// The requested revision has not happened yet.
    Future,
    /// The transaction has more operations than the server accepts.
    TooManyOps,
    /// The request is larger than the server, or a proxy in front of it, accepts.
    RequestTooLarge,
    /// The response is larger than driftless accepts.
    AnswerTooLarge,
    /// The server's quota is used up, so it accepts no writes.
    NoSpace,
    /// The server is overloaded.
    Busy,
    /// We tried to log in, but the server has authentication disabled.
    AuthOff,
    /// We did not log in, but the server requires authentication.
    NoUser,
    /// User or password is wrong.
    BadPassword,
    /// The login token has expired.
    TokenExpired,
    /// The user lacks the permission.
    Denied,
    /// One side rejects the other's certificate.
    Certificate,
    /// The lease does not exist.
    NoLease,
    /// The cluster reports that its data is damaged.
    Damaged,
    /// The server did not answer, or it is not ready.
    Unavailable,
    /// The request itself is wrong.
    Misused,
}

/// Finds out what an error of the client library means.
pub(crate) fn cause(error: &ClientError) -> EtcdErrorCause {
    match error {
        ClientError::GRpcStatus(status) => of_status(status),
        ClientError::TransportError(error) if tls(error).is_some() => EtcdErrorCause::Certificate,
        ClientError::TransportError(_) | ClientError::IoError(_) | ClientError::WatchError(_) => {
            EtcdErrorCause::Unavailable
        }
        ClientError::LeaseKeepAliveError(_)
        | ClientError::EndpointError(_)
        | ClientError::Internal(_) => EtcdErrorCause::Unavailable,
        _ => EtcdErrorCause::Misused,
    }
}

fn of_status(status: &Status) -> EtcdErrorCause {
    let has = |text: &str| status.message().contains(text);
    if status.source().is_some_and(|source| tls(source).is_some()) {
        return EtcdErrorCause::Certificate;
    }
    match status.code() {
        Code::OutOfRange if has("required revision has been compacted") => {
            EtcdErrorCause::Compacted
        }
        Code::OutOfRange if has("future revision") => EtcdErrorCause::Future,
        Code::OutOfRange | Code::ResourceExhausted if has("decoded message length too large") => {
            EtcdErrorCause::AnswerTooLarge
        }
        Code::InvalidArgument if has("too many operations") => EtcdErrorCause::TooManyOps,
        Code::InvalidArgument if has("request is too large") => EtcdErrorCause::RequestTooLarge,
        Code::ResourceExhausted if has("database space exceeded") => EtcdErrorCause::NoSpace,
        Code::ResourceExhausted if has("too many requests") => EtcdErrorCause::Busy,
        Code::ResourceExhausted | Code::OutOfRange if has("message") => {
            EtcdErrorCause::RequestTooLarge
        }
        Code::ResourceExhausted => EtcdErrorCause::Busy,
        Code::FailedPrecondition if has("authentication is not enabled") => EtcdErrorCause::AuthOff,
        Code::InvalidArgument if has("user name is empty") => EtcdErrorCause::NoUser,
        Code::InvalidArgument if has("authentication failed") => EtcdErrorCause::BadPassword,
        Code::InvalidArgument if has("revision of auth store is old") => {
            EtcdErrorCause::TokenExpired
        }
        Code::FailedPrecondition if has("user name not found") => EtcdErrorCause::BadPassword,
        Code::Unauthenticated => EtcdErrorCause::TokenExpired,
        Code::PermissionDenied => EtcdErrorCause::Denied,
        Code::NotFound if has("lease not found") => EtcdErrorCause::NoLease,
        Code::DataLoss => EtcdErrorCause::Damaged,
        // A proxy in front of the cluster has a limit of its own.
        _ if has("HTTP status code 413") => EtcdErrorCause::RequestTooLarge,
        Code::InvalidArgument | Code::Unimplemented => EtcdErrorCause::Misused,
        _ => EtcdErrorCause::Unavailable,
    }
}

/// Returns the reason why TLS rejected the other side, if that caused the error. The text contains no secret.
fn tls(error: &(dyn StdError + 'static)) -> Option<String> {
    /// The prefix of a TLS alert's message. An alert that arrives late can be recognized only by this text.
    const ALERT: &str = "received fatal alert: ";
    let mut next = Some(error);
    while let Some(error) = next {
        let io = error.downcast_ref::<std::io::Error>();
        let inner = io.and_then(std::io::Error::get_ref);
        let found = error.downcast_ref::<rustls::Error>();
        if let Some(found) = found.or_else(|| inner?.downcast_ref::<rustls::Error>()) {
            let judged = matches!(
                found,
                rustls::Error::InvalidCertificate(_)
                    | rustls::Error::NoCertificatesPresented
                    | rustls::Error::AlertReceived(_)
                    | rustls::Error::PeerIncompatible(_)
            );
            return judged.then(|| found.to_string());
        }
        if let Some(said) = inner
            .map(ToString::to_string)
            .filter(|said| said.starts_with(ALERT))
        {
            return Some(said);
        }
        next = error.source();
    }
    None
}

/// The advice for a server that has ended the handshake of TLS without a word.
pub(crate) const NO_TLS: &str = "if this etcd has no TLS, end its URI with ?insecure=true, or in a file write http:// before each peer";

/// Whether a server has accepted the connection, and has then closed it or sent something else than TLS.
pub(crate) fn is_cut_off(error: &(dyn StdError + 'static)) -> bool {
    use std::io::ErrorKind::{ConnectionReset, InvalidData, UnexpectedEof};

    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    tls(error).is_none()
        && causes.any(|cause| {
            let kind = cause.downcast_ref().map(std::io::Error::kind);
            matches!(kind, Some(ConnectionReset | InvalidData | UnexpectedEof))
        })
}

/// Converts an error of etcd's client library to an [`Error`]. `attempt`: what driftless tried to do.
pub(crate) fn translate_error(attempt: &str, error: &ClientError) -> Error {
    let cause = cause(error);
    let (error_kind, what) = match cause {
        EtcdErrorCause::Compacted => (
            ErrorKind::PositionLost,
            "the cluster has already compacted the requested revision",
        ),
        EtcdErrorCause::Future => (
            ErrorKind::PositionLost,
            "the cluster has not reached the requested revision: it was restored from a backup",
        ),
        EtcdErrorCause::TooManyOps => (
            ErrorKind::Rejected,
            "the transaction has too many operations (--max-txn-ops)",
        ),
        EtcdErrorCause::RequestTooLarge => (
            ErrorKind::Rejected,
            "the request is larger than the cluster accepts (--max-request-bytes)",
        ),
        EtcdErrorCause::AnswerTooLarge => (ErrorKind::Rejected, "one value is larger than 32 MiB"),
        EtcdErrorCause::NoSpace => (
            ErrorKind::Transient,
            "the cluster's quota is used up, so it accepts no writes: compact and defragment it, or raise \
             --quota-backend-bytes; then run `etcdctl alarm disarm`",
        ),
        EtcdErrorCause::Busy => (
            ErrorKind::Throttled(Duration::from_millis(200)),
            "the cluster is overloaded",
        ),
        EtcdErrorCause::AuthOff => (
            ErrorKind::Refused,
            "the cluster does not use logins; remove `username` and `password_file`",
        ),
        EtcdErrorCause::NoUser => (
            ErrorKind::Refused,
            "the cluster requires a login; set `username` and `password_file`",
        ),
        EtcdErrorCause::BadPassword => (
            ErrorKind::Refused,
            "the cluster refuses username or password",
        ),
        EtcdErrorCause::TokenExpired => (ErrorKind::Transient, "the login has expired"),
        EtcdErrorCause::Denied => (
            ErrorKind::Refused,
            "the user lacks permission; grant its role access to `prefix`, and at a destination also to `/driftless/`",
        ),
        EtcdErrorCause::Certificate => (
            ErrorKind::Refused,
            "a certificate is refused; check `tls_ca_file`, `tls_cert_file` and `tls_key_file`",
        ),
        EtcdErrorCause::NoLease => (ErrorKind::Transient, "the lease no longer exists"),
        EtcdErrorCause::Damaged => (
            ErrorKind::Corrupt,
            "the cluster reports that its data is damaged",
        ),
        EtcdErrorCause::Unavailable => (
            ErrorKind::Transient,
            "the cluster does not answer, or is not ready",
        ),
        EtcdErrorCause::Misused => (ErrorKind::Bug, "etcd does not accept such a request"),
    };
    let translated = Error::new(error_kind, format!("cannot {attempt}: {what}"));
    match safe_text(error) {
        Some(said) => translated.because(said),
        None => translated,
    }
}

/// Returns the part of the error's text that cannot contain a key or a value.
fn safe_text(error: &ClientError) -> Option<String> {
    let source: &(dyn StdError + 'static) = match error {
        ClientError::GRpcStatus(status) if status.message().starts_with("etcdserver: ") => {
            return Some(status.message().to_owned());
        }
        ClientError::GRpcStatus(status) => match status.source() {
            Some(source) => source,
            None => return Some(format!("gRPC code {:?}", status.code())),
        },
        ClientError::TransportError(error) => error,
        ClientError::IoError(error) => return Some(error.kind().to_string()),
        _ => return None,
    };
    tls(source).or_else(|| Some(root_cause(source)))
}

/// Returns the error for a peer that did not answer in time. `waited`: how long driftless has waited.
pub(crate) fn timed_out(attempt: &str, waited: Duration) -> Error {
    Error::transient(format!(
        "cannot {attempt}: no answer within {} ms",
        waited.as_millis()
    ))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn status(code: Code, text: &str) -> ClientError {
        ClientError::GRpcStatus(Status::new(code, text))
    }

    #[test]
    fn each_server_error_has_its_cause_and_error_kind() {
        use EtcdErrorCause::*;
        for (code, text, wanted, reaction) in [
            (
                Code::OutOfRange,
                "etcdserver: mvcc: required revision has been compacted",
                Compacted,
                ErrorKind::PositionLost,
            ),
            (
                Code::OutOfRange,
                "etcdserver: mvcc: required revision is a future revision",
                Future,
                ErrorKind::PositionLost,
            ),
            (
                Code::InvalidArgument,
                "etcdserver: too many operations in txn request",
                TooManyOps,
                ErrorKind::Rejected,
            ),
            (
                Code::InvalidArgument,
                "etcdserver: request is too large",
                RequestTooLarge,
                ErrorKind::Rejected,
            ),
            (
                Code::ResourceExhausted,
                "grpc: received message larger than max (3 vs. 2)",
                RequestTooLarge,
                ErrorKind::Rejected,
            ),
            (
                Code::OutOfRange,
                "Error, decoded message length too large: found 9 bytes, the limit is: 4 bytes",
                AnswerTooLarge,
                ErrorKind::Rejected,
            ),
            (
                Code::ResourceExhausted,
                "etcdserver: mvcc: database space exceeded",
                NoSpace,
                ErrorKind::Transient,
            ),
            (
                Code::InvalidArgument,
                "etcdserver: user name is empty",
                NoUser,
                ErrorKind::Refused,
            ),
            (
                Code::InvalidArgument,
                "etcdserver: authentication failed, invalid user ID or password",
                BadPassword,
                ErrorKind::Refused,
            ),
            (
                Code::FailedPrecondition,
                "etcdserver: authentication is not enabled",
                AuthOff,
                ErrorKind::Refused,
            ),
            (
                Code::Unauthenticated,
                "etcdserver: invalid auth token",
                TokenExpired,
                ErrorKind::Transient,
            ),
            (
                Code::InvalidArgument,
                "etcdserver: revision of auth store is old",
                TokenExpired,
                ErrorKind::Transient,
            ),
            (
                Code::PermissionDenied,
                "etcdserver: permission denied",
                Denied,
                ErrorKind::Refused,
            ),
            (
                Code::NotFound,
                "etcdserver: requested lease not found",
                NoLease,
                ErrorKind::Transient,
            ),
            (
                Code::Unavailable,
                "etcdserver: no leader",
                Unavailable,
                ErrorKind::Transient,
            ),
            (
                Code::Unavailable,
                "etcdserver: leader changed",
                Unavailable,
                ErrorKind::Transient,
            ),
            (
                Code::Unknown,
                "etcdserver: something new",
                Unavailable,
                ErrorKind::Transient,
            ),
            (
                Code::DataLoss,
                "etcdserver: corrupt cluster",
                Damaged,
                ErrorKind::Corrupt,
            ),
        ] {
            let error = status(code, text);
            assert_eq!(cause(&error), wanted, "{text}");
            assert_eq!(
                translate_error("do something", &error).kind(),
                reaction,
                "{text}"
            );
        }
        let busy = status(Code::ResourceExhausted, "etcdserver: too many requests");
        assert_matches!(
            translate_error("do something", &busy).kind(),
            ErrorKind::Throttled(_)
        );
    }

    #[test]
    fn only_messages_without_secrets_are_shown() {
        let said = translate_error(
            "scan",
            &status(Code::PermissionDenied, "etcdserver: permission denied"),
        )
        .to_string();
        assert!(
            said.starts_with("cannot scan: the user lacks permission")
                && said.ends_with("etcdserver: permission denied"),
            "{said}"
        );
        for error in [
            status(Code::Internal, "frame with planted-1"),
            ClientError::InvalidArgs("planted-1".into()),
            ClientError::WatchError("planted-1".into()),
        ] {
            assert!(
                !translate_error("scan", &error)
                    .to_string()
                    .contains("planted")
            );
        }
    }

    #[test]
    fn nested_tls_error_is_found() {
        let refused = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        let wrapped = std::io::Error::new(std::io::ErrorKind::InvalidData, refused);
        let status = Status::from_error(Box::new(wrapped));
        let error = ClientError::GRpcStatus(status);
        assert_eq!(cause(&error), EtcdErrorCause::Certificate);
        let said = translate_error("connect", &error);
        assert_eq!(said.kind(), ErrorKind::Refused);
        assert!(said.to_string().contains("UnknownIssuer"), "{said}");
        let late = std::io::Error::new(
            std::io::ErrorKind::InvalidData,
            "received fatal alert: CertificateRequired",
        );
        let late = ClientError::GRpcStatus(Status::from_error(Box::new(late)));
        assert_eq!(cause(&late), EtcdErrorCause::Certificate);
        assert!(
            translate_error("connect", &late)
                .to_string()
                .contains("CertificateRequired")
        );
    }
}
