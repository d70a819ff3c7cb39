//! Tells the passing errors of an object store from the lasting ones, and names the remedy.

use std::error::Error;
use std::iter::successors;

use object_store::RetryError;

use super::http::TransportError;
use crate::config::Provider;

const MESSAGE_CHARS_MAX: usize = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The server is overloaded or failing, or the connection broke.
    Unavailable,
    /// The server is down, or the endpoint is wrong.
    Unreachable,
    /// The machine's metadata service is down, or there is none.
    NoCredentials,
    /// The object or the multipart upload does not exist.
    NotFound,
    /// The object is in an archive storage class.
    Archived,
    /// The server does not support the checksum of an upload.
    ChecksumUnsupported,
    /// The endpoint has a bad certificate, or is no object store.
    Unusable,
    /// The credentials or the bucket are wrong.
    Rejected,
    Cancelled,
}

/// The reason that a request failed.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) kind: Kind,
    /// Contains no credentials.
    pub(super) cause: String,
}

impl Failure {
    pub(super) fn describe(&self, provider: Provider) -> String {
        let variables = format!("the node's {}* environment variables", provider.variable_prefix());
        let remedy = match self.kind {
            Kind::Unreachable => format!("check the network, and the endpoint in {variables}"),
            Kind::Unusable => format!("check the endpoint in {variables}, and its certificate"),
            Kind::NoCredentials => format!("set them in {variables}"),
            Kind::Rejected => format!("check the bucket, and the credentials in {variables}"),
            Kind::ChecksumUnsupported => "set AWS_CHECKSUM_ALGORITHM=none on each node".to_owned(),
            Kind::Unavailable => "repeat the command once the store has recovered".to_owned(),
            Kind::NotFound | Kind::Archived | Kind::Cancelled => return self.cause.clone(),
        };
        format!("{}; {remedy}", self.cause)
    }

    fn from_response(status: u16, body: &str) -> Failure {
        let code = xml_element(body, "Code").unwrap_or_default();
        // The other elements of an S3 error can repeat the request's session token.
        let message = xml_element(body, "Message").and_then(|message| message.lines().next());
        let message = message.or(body.starts_with('{').then_some(body)).unwrap_or_default();
        let kind = match (status, code) {
            (_, "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated") => Kind::Archived,
            (_, "NoSuchBucket" | "ContainerNotFound") => Kind::Rejected,
            (404, _) | (_, "NoSuchUpload" | "InvalidBlockList") => Kind::NotFound,
            (400 | 501, _) if is_about_checksum_support(message) => Kind::ChecksumUnsupported,
            (501 | 505, _) => Kind::Rejected,
            // S3 sends some of these with the status 200, 400 or 409.
            (408 | 429 | 500.., _)
            | (
                _,
                "InternalError"
                | "SlowDown"
                | "ServiceUnavailable"
                | "RequestTimeout"
                | "IncompleteBody"
                | "OperationAborted"
                | "Throttling"
                | "IDPCommunicationError",
            ) => Kind::Unavailable,
            _ => Kind::Rejected,
        };
        let mut cause = format!("the server answered {status} {code}").trim_end().to_owned();
        if !message.is_empty() {
            cause.push_str(": ");
            cause.extend(message.trim_end_matches('.').chars().take(MESSAGE_CHARS_MAX));
        }
        Failure { kind, cause }
    }
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Failure {
        let causes = || successors(Some::<&(dyn Error + 'static)>(&error), |&cause| cause.source());
        if let Some(error) = causes().find_map(|cause| cause.downcast_ref::<TransportError>()) {
            let kind = match error {
                TransportError::Connect { .. } => Kind::Unreachable,
                TransportError::Interrupted { .. } => Kind::Unavailable,
                TransportError::NoCredentials => Kind::NoCredentials,
                TransportError::Unusable { .. } => Kind::Unusable,
            };
            return Failure { kind, cause: error.to_string() };
        }
        let is_not_found = matches!(error, object_store::Error::NotFound { .. });
        let response = causes().find_map(|cause| cause.downcast_ref::<RetryError>());
        if let Some(response) = response
            && let Some(status) = response.status()
        {
            let body = response.body().unwrap_or_default();
            let mut failure = Failure::from_response(status.as_u16(), body);
            // A provider of credentials can answer 404 too.
            if failure.kind == Kind::NotFound && !is_not_found && !body.contains("<Code>") {
                failure.kind = Kind::Rejected;
            }
            return failure;
        }
        let cause = error.to_string();
        // Azure deletes only in batches, and the crate gives the status of an entry only as text.
        let kind = if cause.contains("(code: 5") || cause.contains("(code: 429") {
            Kind::Unavailable
        } else if is_not_found {
            Kind::NotFound
        } else {
            Kind::Rejected
        };
        Failure { kind, cause }
    }
}

fn is_about_checksum_support(message: &str) -> bool {
    let message = message.to_ascii_lowercase();
    message.contains("checksum") && !message.contains("object lock")
}

fn xml_element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_classified_by_status_and_code() {
        for (status, code, kind) in [
            (503, "SlowDown", Kind::Unavailable),
            (502, "", Kind::Unavailable),
            (429, "", Kind::Unavailable),
            (400, "RequestTimeout", Kind::Unavailable),
            (200, "InternalError", Kind::Unavailable),
            (501, "NotImplemented", Kind::Rejected),
            (403, "AccessDenied", Kind::Rejected),
            (404, "NoSuchBucket", Kind::Rejected),
            (404, "ContainerNotFound", Kind::Rejected),
            (404, "NoSuchKey", Kind::NotFound),
            (400, "InvalidBlockList", Kind::NotFound),
            (403, "InvalidObjectState", Kind::Archived),
            (409, "BlobArchived", Kind::Archived),
        ] {
            let failure = Failure::from_response(status, &format!("<Error><Code>{code}</Code>"));
            assert_eq!(failure.kind, kind, "{status} {code}");
            let blames_credentials = failure.describe(Provider::S3).contains("credentials");
            assert_eq!(blames_credentials, kind == Kind::Rejected, "{status} {code}");
        }
    }

    #[test]
    fn error_does_not_repeat_the_request() {
        let body = "<Error><Code>SignatureDoesNotMatch</Code><Message>Check your key.</Message>\
                    <CanonicalRequest>x-amz-security-token:secret</CanonicalRequest></Error>";
        let cause = Failure::from_response(403, body).cause;
        assert_eq!(cause, "the server answered 403 SignatureDoesNotMatch: Check your key");
    }
}
