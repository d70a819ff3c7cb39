//! Appends a suggested correction to the error of a rejected statement.

use cql_lite::wire::ErrorBody;
use helenus_advice::{diagnose, is_mistake, reports_missing_keyspace_or_table};
use helenus_platform::stripe::LocalArc;
use helenus_query::Prepared;
use helenus_request::error::Error;
use helenus_request::identity::Identity;
use helenus_transport::Client;

use super::RequestHandler;

/// Longer statements and messages get no advice, because it is computed on the connection's task.
const TEXT_BYTES_MAX: usize = 8 << 10;

/// A deferred statement whose names are resolved only when it runs, such as DDL.
pub(super) struct UnresolvedStatement {
    pub(super) client: Client,
    pub(super) prepared: LocalArc<Prepared>,
}

impl RequestHandler {
    /// Returns `error` with a hint, if the mistake in `text` is recognized.
    #[cold]
    pub(super) fn advise(
        &self,
        mut error: Error,
        client: &Client,
        keyspace: Option<&str>,
        text: &str,
    ) -> Error {
        if !is_mistake(&error.kind) || text.len().max(error.message.len()) > TEXT_BYTES_MAX {
            return error;
        }
        // A hint can name any object in `system_schema`, which every valid login may read.
        if self.check_login(client).is_err() {
            return error;
        }
        let mut body = ErrorBody::from(error.clone());
        // The dialect has explained the error already.
        if body.split_hint().1.is_some() {
            return error;
        }
        // Applications compare these messages in full, to decide whether to create their schema.
        if reports_missing_keyspace_or_table(&body) && !is_helenus_client(client) {
            return error;
        }
        if let Some(hint) = diagnose(&body, text, &*self.metadata().schema(), keyspace).hint() {
            body.push_hint(&hint);
            error.message = body.message;
        }
        error
    }
}

/// Returns whether the client is part of Helenus, and so was not written for Cassandra's messages.
fn is_helenus_client(client: &Client) -> bool {
    let driver = client.options.iter().rfind(|(key, _)| key == "DRIVER_NAME");
    let prefix = driver.and_then(|(_, name)| name.get(.."helenus".len()));
    client.identity == Identity::Internal
        || prefix.is_some_and(|name| name.eq_ignore_ascii_case("helenus"))
}
