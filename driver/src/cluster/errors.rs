//! Converts `scylla` errors to [`Error`], preserving the server's error code and message.

use std::error::Error as StdError;

use scylla::errors::{
    ConnectionError, ConnectionPoolError, ConnectionSetupRequestErrorKind, DbError, ExecutionError,
    MetadataError, NewSessionError, PrepareError, RequestAttemptError, UseKeyspaceError,
};
use scylla::frame::protocol_features::ProtocolFeatures;

use crate::error::{Error, ErrorKind};

fn from_db_error(error: &DbError, message: String) -> Error {
    match error {
        // This error's code is negotiated per connection.
        DbError::RateLimitReached { .. } => Error::new(ErrorKind::Unavailable, message),
        error => Error::from_server(error.code(&ProtocolFeatures::default()), message),
    }
}

fn with_source(kind: ErrorKind, error: impl StdError + Send + Sync + 'static) -> Error {
    Error::with_source(kind, error.to_string(), error)
}

pub(super) fn from_execution(error: ExecutionError) -> Error {
    match error {
        ExecutionError::LastAttemptError(error) => from_attempt(error),
        ExecutionError::PrepareError(error) => from_prepare(error),
        ExecutionError::RequestTimeout(timeout) => Error::timeout(timeout),
        ExecutionError::UseKeyspaceError(error) => from_use_keyspace(error),
        ExecutionError::BadQuery(_) => with_source(ErrorKind::Invalid, error),
        ExecutionError::EmptyPlan | ExecutionError::ConnectionPoolError(_) => {
            with_source(ErrorKind::Unavailable, error)
        }
        // The schema change was applied, but not every node is known to have seen it.
        ExecutionError::SchemaAgreementError(_) | ExecutionError::MetadataError(_) => {
            with_source(ErrorKind::Timeout, error)
        }
        error => with_source(ErrorKind::Failed, error),
    }
}

pub(super) fn from_prepare(error: PrepareError) -> Error {
    match error {
        PrepareError::AllAttemptsFailed { first_attempt } => from_attempt(first_attempt),
        PrepareError::ConnectionPoolError(_) => with_source(ErrorKind::Unavailable, error),
        error => with_source(ErrorKind::Failed, error),
    }
}

fn from_use_keyspace(error: UseKeyspaceError) -> Error {
    match error {
        UseKeyspaceError::RequestError(error) => from_attempt(error),
        UseKeyspaceError::RequestTimeout(timeout) => Error::timeout(timeout),
        error => with_source(ErrorKind::Invalid, error),
    }
}

fn from_attempt(error: RequestAttemptError) -> Error {
    match error {
        RequestAttemptError::DbError(error, message) => from_db_error(&error, message),
        // The request may have reached the node.
        RequestAttemptError::BrokenConnectionError(_) => with_source(ErrorKind::Timeout, error),
        RequestAttemptError::UnableToAllocStreamId => with_source(ErrorKind::Unavailable, error),
        RequestAttemptError::SerializationError(_)
        | RequestAttemptError::CqlRequestSerialization(_) => with_source(ErrorKind::Invalid, error),
        error => with_source(ErrorKind::Failed, error),
    }
}

/// Converts a failure to establish a session.
pub(super) fn from_new_session(error: NewSessionError, nodes: &[String]) -> Error {
    #[cfg(feature = "tls")]
    if let Some(cause) = explain_certificate_error(&error, nodes) {
        let nodes = nodes.join(", ");
        let message = format!("cannot connect to {nodes}: rejected the TLS certificate: {cause}");
        return Error::with_source(ErrorKind::Authentication, message, error);
    }
    let message = format!("cannot connect to {}: {error}", nodes.join(", "));
    let kind = match (&error, last_connection_error(&error)) {
        (NewSessionError::EmptyKnownNodesList | NewSessionError::IllegalConfig(_), _) => {
            ErrorKind::Invalid
        }
        (_, Some(ConnectionError::ConnectionSetupRequestError(setup))) => match setup.get_error() {
            ConnectionSetupRequestErrorKind::DbError(error, _)
                if !matches!(error, DbError::RateLimitReached { .. }) =>
            {
                return from_db_error(error, message);
            }
            ConnectionSetupRequestErrorKind::MissingAuthentication => ErrorKind::Authentication,
            _ => ErrorKind::Unavailable,
        },
        _ => ErrorKind::Unavailable,
    };
    Error::with_source(kind, message, error)
}

fn last_connection_error(error: &NewSessionError) -> Option<&ConnectionError> {
    match error {
        NewSessionError::MetadataError(MetadataError::ConnectionPoolError(
            ConnectionPoolError::Broken { last_connection_error },
        )) => Some(last_connection_error),
        _ => None,
    }
}

/// Returns the cause and the remedy if this client rejected the certificate of a node.
#[cfg(feature = "tls")]
fn explain_certificate_error(error: &NewSessionError, nodes: &[String]) -> Option<String> {
    let ConnectionError::IoError(error) = last_connection_error(error)? else { return None };
    let rustls::Error::InvalidCertificate(error) = error.get_ref()?.downcast_ref()? else {
        return None;
    };
    // The driver verifies the address that it connects to, not the configured name.
    let node = nodes.first()?;
    let ip = node.parse::<std::net::SocketAddr>().map(|address| address.ip());
    let host = ip.or_else(|_| node.parse()).map_or("ADDRESS".to_owned(), |ip| ip.to_string());
    Some(helenus_tls::explain_server_certificate_error(error, &host))
}
