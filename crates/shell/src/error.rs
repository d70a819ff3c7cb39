//! The shell's error type.

use std::io;

use cql_lite::wire::{ErrorBody, ErrorKind, Response};
use helenus_client::ClientError;

/// An error from a shell command or statement.
#[derive(Debug)]
pub(super) enum ShellError {
    /// The node returned an error response.
    Server(ErrorBody),
    /// The connection failed or could not be established.
    Connection(String),
    /// A shell command is invalid.
    Usage(String),
    /// Any other failure, such as a file or encoding error.
    Other(String),
    /// The user pressed Ctrl-C.
    Interrupted,
    /// Standard output was closed by its reader.
    OutputClosed,
}

impl ShellError {
    /// Creates a connection error.
    pub(super) fn connection(message: String) -> Self {
        ShellError::Connection(message)
    }

    /// Creates an error for an unexpected response type.
    pub(super) fn unexpected(response: &Response) -> Self {
        match response {
            Response::Error(error) => ShellError::Server(error.clone()),
            other => ClientError::Unexpected(other.opcode()).into(),
        }
    }

    /// Creates an error for an I/O failure on `path`.
    pub(super) fn file(path: &std::path::Path, error: &io::Error) -> Self {
        ShellError::Other(format!("{}: {error}", path.display()))
    }

    /// Returns the process exit code: 2 for an invalid request, 130 for Ctrl-C and 1 otherwise.
    pub(super) fn exit_code(&self) -> u8 {
        match self {
            ShellError::Server(error) if is_client_error(error) => 2,
            ShellError::Usage(_) => 2,
            ShellError::Interrupted => 130,
            _ => 1,
        }
    }
}

impl From<ClientError> for ShellError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Server(error) => ShellError::Server(error),
            other => ShellError::Connection(other.to_string()),
        }
    }
}

/// Returns whether `error` indicates an invalid request rather than a server failure.
pub(super) fn is_client_error(error: &ErrorBody) -> bool {
    matches!(
        error.kind,
        ErrorKind::Syntax
            | ErrorKind::Invalid
            | ErrorKind::Config
            | ErrorKind::Unauthorized
            | ErrorKind::BadCredentials
            | ErrorKind::AlreadyExists { .. }
            | ErrorKind::Protocol
            | ErrorKind::FunctionFailure { .. }
            | ErrorKind::Unprepared { .. }
    )
}

impl std::fmt::Display for ShellError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ShellError::Server(error) => write!(formatter, "{}", format_server_error(error)),
            ShellError::Connection(message)
            | ShellError::Usage(message)
            | ShellError::Other(message) => formatter.write_str(message),
            ShellError::Interrupted => formatter.write_str("cancelled"),
            ShellError::OutputClosed => formatter.write_str("standard output was closed"),
        }
    }
}

/// Formats a server error as cqlsh does, so that existing documentation applies to it.
fn format_server_error(error: &ErrorBody) -> String {
    let (class, name) = python_error_names(&error.kind);
    let message = &error.message;
    match error.kind {
        ErrorKind::Syntax => format!("{class}: {message}"),
        ref kind => {
            let code = kind.code();
            let info = match kind {
                ErrorKind::WriteTimeout { write_type, .. }
                | ErrorKind::WriteFailure { write_type, .. } => {
                    format!(" info={{'write_type': '{}'}}", write_type.name())
                }
                _ => String::new(),
            };
            format!(
                "{class}: Error from server: code={code:04x} [{name}] message=\"{message}\"{info}"
            )
        }
    }
}

/// Returns the Python driver's exception name and summary for an error code.
fn python_error_names(kind: &ErrorKind) -> (&'static str, &'static str) {
    match kind {
        ErrorKind::Server => ("ServerError", "Server error"),
        ErrorKind::Protocol => ("ProtocolException", "Protocol error"),
        ErrorKind::BadCredentials => ("AuthenticationFailed", "Bad credentials"),
        ErrorKind::Unavailable { .. } => ("Unavailable", "Unavailable exception"),
        ErrorKind::Overloaded => ("OverloadedErrorMessage", "Coordinator node overloaded"),
        ErrorKind::Bootstrapping => {
            ("IsBootstrappingErrorMessage", "Coordinator node is bootstrapping")
        }
        ErrorKind::Truncate => ("TruncateError", "Error during truncate"),
        ErrorKind::WriteTimeout { .. } => {
            ("WriteTimeout", "Coordinator node timed out waiting for replica nodes' responses")
        }
        ErrorKind::ReadTimeout { .. } => {
            ("ReadTimeout", "Coordinator node timed out waiting for replica nodes' responses")
        }
        ErrorKind::ReadFailure { .. } => ("ReadFailure", "Replica(s) failed to execute read"),
        ErrorKind::FunctionFailure { .. } => ("FunctionFailure", "User Defined Function failure"),
        ErrorKind::WriteFailure { .. } => ("WriteFailure", "Replica(s) failed to execute write"),
        ErrorKind::CdcWriteFailure => {
            ("CDCWriteException", "Failed to execute write due to CDC space exhaustion")
        }
        ErrorKind::CasWriteUnknown { .. } => ("CasWriteUnknown", "CAS write unknown"),
        ErrorKind::Syntax => ("SyntaxException", "Syntax error in CQL query"),
        ErrorKind::Unauthorized => ("Unauthorized", "Unauthorized"),
        ErrorKind::Invalid => ("InvalidRequest", "Invalid query"),
        ErrorKind::Config => {
            ("ConfigurationException", "Query invalid because of configuration issue")
        }
        ErrorKind::AlreadyExists { .. } => ("AlreadyExists", "Item already exists"),
        ErrorKind::Unprepared { .. } => {
            ("PreparedQueryNotFound", "Requested prepared query not found")
        }
    }
}
