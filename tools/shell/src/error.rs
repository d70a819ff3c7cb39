//! The shell's error type.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cql_lite::types::{CqlType, ValueError};
use cql_lite::wire::{ErrorBody, ErrorKind, Response};
use helenus_client::terminal::{ConnectionArgsError, consistency_names};
use helenus_client::{ClientError, PoolError};
use helenus_platform::BoxError;

use crate::copy::error::{CopyError, CopyUsageError};
use crate::ini::IniError;

/// An error from a shell command or statement.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each message describes its variant")]
pub enum ShellError {
    #[error("{}", format_server_error(.0))]
    Server(ErrorBody),
    #[error(transparent)]
    Usage(#[from] UsageError),
    #[error(transparent)]
    Copy(#[from] CopyError),

    #[error(transparent)]
    Options(#[from] ConnectionArgsError),
    #[error(transparent)]
    Pool(PoolError),
    #[error(transparent)]
    Connection(ClientError),
    #[error("connecting to {node} timed out after {} s; use --connect-timeout to increase the limit", .limit.as_secs_f32())]
    ConnectTimeout { node: String, limit: Duration },
    /// Connecting and restoring the current keyspace took too long.
    #[error("connection attempt timed out")]
    ReconnectTimeout,
    #[error("request timed out after {} s; use --request-timeout to increase the limit", .0.as_secs_f32())]
    RequestTimeout(Duration),
    #[error("{0}")]
    OpenEmbedded(BoxError),
    #[error("failed to close {name}: {cause}")]
    CloseEmbedded { name: String, cause: BoxError },

    #[error("{0}: {1}")]
    File(PathBuf, io::Error),
    #[error("failed to encode a value of type {0} as JSON: {1}")]
    Json(CqlType, ValueError),
    #[error("cannot start threads: {0}")]
    Threads(io::Error),
    #[error("cannot get random numbers: {0}")]
    Random(io::Error),
    #[error("failed to install the Ctrl-C handler: {0}")]
    Signals(io::Error),
    #[error("failed to read from the terminal: {0}")]
    Terminal(io::Error),
    #[error("failed to enable raw mode: {0}")]
    RawMode(io::Error),
    #[error("failed to write output: {0}")]
    Output(io::Error),
    #[error("standard output was closed")]
    OutputClosed,
    /// The user pressed Ctrl-C.
    #[error("cancelled")]
    Interrupted,
    /// A script has stopped at a failed statement, and has printed its error.
    #[error("see the error above")]
    ScriptFailed,
}

/// An invalid command or invalid credentials, for which the exit code is 2.
#[derive(Debug, thiserror::Error)]
pub enum UsageError {
    #[error("Improper {command} command: {syntax}")]
    Syntax { command: String, syntax: &'static str },
    #[error("Improper {command} command: {command} [ON | OFF]")]
    NotOnOrOff { command: String },
    #[error(
        "Improper CONSISTENCY command: unknown consistency level '{name}'; expected one of {}",
        consistency_names()
    )]
    UnknownConsistency { name: String },
    #[error("Improper OUTPUT command: '{0}' is not TABLE, JSON or CSV")]
    UnknownOutputFormat(String),
    #[error("Unknown command {0}; \\? lists the backslash commands")]
    UnknownBackslashCommand(String),
    #[error("Keyspace '{0}' does not exist; \\l lists the keyspaces")]
    UnknownKeyspace(String),
    #[error("'{0}' is not a valid UUID")]
    InvalidUuid(String),
    #[error(transparent)]
    Credentials(ConnectionArgsError),
    #[error(transparent)]
    AuthenticationRequired(PoolError),
    #[error(transparent)]
    Ini(#[from] IniError),
    #[error("LOGIN requires a password in non-interactive mode")]
    LoginWithoutPassword,
    #[error("LOGIN failed: the role or password is incorrect")]
    LoginRejected,
    #[error(
        "LOGIN failed: authentication is disabled, or the client certificate determines the role"
    )]
    LoginIgnored,
    #[error(transparent)]
    Copy(CopyUsageError),
}

impl ShellError {
    /// Creates an error for an unexpected response type.
    pub(super) fn unexpected(response: &Response) -> Self {
        match response {
            Response::Error(error) => ShellError::Server(error.clone()),
            other => ClientError::Unexpected(other.opcode()).into(),
        }
    }

    /// Creates an error for an I/O failure on `path`.
    pub(super) fn file(path: &Path, error: io::Error) -> Self {
        ShellError::File(path.to_owned(), error)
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

impl From<IniError> for ShellError {
    fn from(error: IniError) -> Self {
        UsageError::Ini(error).into()
    }
}

impl From<ClientError> for ShellError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Server(error) => ShellError::Server(error),
            other => ShellError::Connection(other),
        }
    }
}

impl From<PoolError> for ShellError {
    fn from(error: PoolError) -> Self {
        match error {
            PoolError::Connect(_, ref cause) => match &**cause {
                ClientError::Server(body) if body.kind != ErrorKind::Protocol => {
                    ShellError::Server(body.clone())
                }
                ClientError::AuthenticationRequired => {
                    UsageError::AuthenticationRequired(error).into()
                }
                _ => ShellError::Pool(error),
            },
            PoolError::ConnectTimeout(endpoint, limit) => {
                ShellError::ConnectTimeout { node: endpoint.name.clone(), limit }
            }
            PoolError::Request(_, cause) => (*cause).into(),
            error => ShellError::Pool(error),
        }
    }
}

impl From<CopyUsageError> for ShellError {
    fn from(error: CopyUsageError) -> Self {
        UsageError::Copy(error).into()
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

/// Formats a server error as cqlsh does, so that existing documentation applies to it.
pub(super) fn format_server_error(error: &ErrorBody) -> String {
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
