//! API errors. A response is `{"kind": ..., "message": ...}`; the page presents each kind
//! differently.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use cql_lite::wire::ErrorKind;
use helenus_client::ClientError;
use serde_json::json;

pub(crate) type Result<T> = std::result::Result<T, ApiError>;

pub(crate) enum ApiError {
    /// The request has no valid session.
    NoSession,
    BadCredentials(String),
    /// The role lacks a permission.
    Denied(String),
    /// The request would reveal data to an anonymous remote client.
    LoopbackOnly,
    /// The request violates a rule of the HTTP port.
    Forbidden(&'static str),
    /// The node cannot serve the request at the moment.
    Unavailable(String),
    /// Too few replicas are up for the consistency level, so the statement did not run.
    TooFewReplicas(String),
    /// The statement or command failed.
    Failed(String),
}

impl From<ClientError> for ApiError {
    fn from(error: ClientError) -> ApiError {
        match error {
            ClientError::Server(error) => match error.kind {
                ErrorKind::BadCredentials => ApiError::BadCredentials(error.message),
                ErrorKind::Unauthorized => ApiError::Denied(error.message),
                ErrorKind::Unavailable { .. } => ApiError::TooFewReplicas(error.message),
                ErrorKind::Overloaded | ErrorKind::Bootstrapping => {
                    ApiError::Unavailable(error.message)
                }
                _ => ApiError::Failed(error.message),
            },
            ClientError::AuthenticationRequired => {
                ApiError::BadCredentials("Enter a role and its password.".to_owned())
            }
            ClientError::Closed | ClientError::Io(_) => ApiError::Unavailable(
                "The node closed the console's connection: it is shutting down, or has reached \
                 limits.max_concurrent_connections or limits.max_concurrent_connections_per_ip."
                    .to_owned(),
            ),
            error => ApiError::Failed(error.to_string()),
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let (status, kind, message) = match &self {
            ApiError::NoSession => (StatusCode::UNAUTHORIZED, "no_session", "Log in to continue."),
            ApiError::BadCredentials(message) => {
                (StatusCode::UNAUTHORIZED, "bad_credentials", message.as_str())
            }
            ApiError::Denied(message) => (StatusCode::FORBIDDEN, "denied", message.as_str()),
            ApiError::LoopbackOnly => (
                StatusCode::FORBIDDEN,
                "loopback_only",
                "Without authentication, only a browser on the node's own machine can read data. \
                 Set auth.authenticator = \"password\", or connect through a tunnel.",
            ),
            ApiError::Forbidden(message) => (StatusCode::FORBIDDEN, "forbidden", *message),
            ApiError::Unavailable(message) => {
                (StatusCode::SERVICE_UNAVAILABLE, "unavailable", message.as_str())
            }
            ApiError::TooFewReplicas(message) | ApiError::Failed(message) => {
                (StatusCode::BAD_REQUEST, "failed", message.as_str())
            }
        };
        (status, Json(json!({"kind": kind, "message": message}))).into_response()
    }
}
