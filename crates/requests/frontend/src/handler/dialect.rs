//! The exception from `cql.dialect` that keeps the shell and the console working.

use cql_lite::lexer::Lexer;
use helenus_request::dialect::Dialect;
use helenus_transport::Client;

/// Returns the dialect of `text` on a node whose setting is `cassandra-5`.
///
/// In the shell and the console, `EXPLAIN` is a diagnostic, and not a statement under test.
#[cold]
pub(super) fn cassandra_unless_explained(client: &Client, text: &str) -> Dialect {
    let driver = client.options.iter().rfind(|(key, _)| key == "DRIVER_NAME");
    if driver.is_some_and(|(_, name)| name == "helenus shell" || name == "Helenus console")
        && let Ok(first) = Lexer::new(text).next_token()
        && first.source(text).eq_ignore_ascii_case("EXPLAIN")
    {
        return Dialect::Helenus;
    }
    Dialect::Cassandra5
}
