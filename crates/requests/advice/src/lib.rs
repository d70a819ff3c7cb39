//! Explains a rejected statement: where the mistake is, and how to correct it.
//!
//! [`diagnose`] needs only the error, the statement and the names in the schema. A node appends the
//! result to its error message. The shell also calls it, to underline the mistake, and so explains
//! the errors of Cassandra too.

pub mod builtins;
mod names;
mod span;
mod spelling;
mod sql;
mod syntax;

use std::cell::LazyCell;
use std::collections::BTreeSet;

use cql_lite::wire::{ErrorBody, ErrorKind};

pub use names::{Catalog, Names};
use names::{NameKind, Scope, extract_name, find_name};
pub use span::Span;

const SCYLLA_CDC_LOG: &str = "In Helenus, the change log of a table t WITH cdc = {'enabled': true} \
    is t_cdc_log.\nIts columns differ from ScyllaDB's, whose CDC libraries cannot read it. Query \
    it,\nor publish it with the command helenus cdc kafka.";

/// What is known about the cause of an error.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Diagnosis {
    /// The offending part of the statement.
    pub span: Option<Span>,
    /// The name or keyword that was probably meant.
    pub suggestion: Option<String>,
    /// Sentences that say what to write instead, wrapped for a terminal.
    pub advice: Option<&'static str>,
}

impl Diagnosis {
    /// Returns the suggestion and the advice as sentences. They never quote the statement's values.
    pub fn hint(&self) -> Option<String> {
        match (&self.suggestion, self.advice) {
            (Some(suggestion), Some(advice)) => {
                Some(format!("Did you mean {suggestion}? {advice}"))
            }
            (Some(suggestion), None) => Some(format!("Did you mean {suggestion}?")),
            (None, advice) => advice.map(str::to_owned),
        }
    }
}

/// Returns whether an error of this kind is caused by the text of its statement.
pub fn is_mistake(kind: &ErrorKind) -> bool {
    matches!(kind, ErrorKind::Syntax | ErrorKind::Invalid | ErrorKind::Config)
}

/// Returns whether `error` says that a keyspace or table does not exist, which the application
/// could create. That excludes ScyllaDB's change logs.
pub fn reports_missing_keyspace_or_table(error: &ErrorBody) -> bool {
    let Some((name, kind)) = extract_name(error) else { return false };
    matches!(kind, NameKind::Keyspace | NameKind::Table) && !is_scylla_cdc_log(name, kind)
}

fn is_scylla_cdc_log(name: &str, kind: NameKind) -> bool {
    matches!(kind, NameKind::Table) && name.ends_with("_scylla_cdc_log")
}

/// Explains why `statement` failed with `error`. `keyspace` is the session's current keyspace.
///
/// The time is about linear in the lengths of the statement and the message. Only a bounded number
/// of the names in `catalog` is examined.
pub fn diagnose(
    error: &ErrorBody,
    statement: &str,
    catalog: &dyn Catalog,
    keyspace: Option<&str>,
) -> Diagnosis {
    let mut diagnosis = Diagnosis::default();
    if !is_mistake(&error.kind) {
        return diagnosis;
    }
    let scope = LazyCell::new(|| Scope::new(statement, catalog, keyspace));
    diagnosis.advice = sql::advice_for_message(&error.message, statement);
    if let Some((name, kind)) = extract_name(error) {
        diagnosis.span = find_name(statement, name);
        if is_scylla_cdc_log(name, kind) {
            diagnosis.advice = Some(SCYLLA_CDC_LOG);
        } else {
            diagnosis.suggestion = scope.suggest(name, kind);
        }
        return diagnosis;
    }
    if error.kind != ErrorKind::Syntax {
        return diagnosis;
    }
    (diagnosis.span, diagnosis.suggestion) = syntax::locate_syntax_error(error, statement);
    let columns = LazyCell::new(|| scope.columns().collect::<BTreeSet<_>>());
    let habit = sql::find_sql_habit(statement, &|name| columns.contains(name))
        .or_else(|| sql::find_transaction_mistake(statement, diagnosis.span?.start));
    if let Some((token, advice)) = habit {
        diagnosis.advice = Some(advice);
        // The parser often fails a token after the cause, and then a similar keyword is no remedy.
        if diagnosis.span.is_none_or(|span| token.start <= span.start) {
            diagnosis.span = Some(Span { start: token.start, end: token.end });
            diagnosis.suggestion = None;
        }
    }
    diagnosis
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A schema with endlessly many objects, all named `other`.
    struct Endless;

    impl Catalog for Endless {
        fn has_keyspace(&self, keyspace: &str) -> bool {
            keyspace == "other"
        }

        fn is_view(&self, _: &str, _: &str) -> bool {
            false
        }

        fn keyspace_names(&self) -> Names<'_> {
            let numbers = (0..).inspect(|number| assert!(*number < 5_000, "too many names"));
            Box::new(numbers.map(|_| "other"))
        }

        fn table_names(&self, _: &str) -> Names<'_> {
            self.keyspace_names()
        }

        fn type_names(&self, _: &str) -> Names<'_> {
            self.keyspace_names()
        }

        fn column_names(&self, _: &str, table: &str) -> Option<Names<'_>> {
            (table == "other").then(|| self.keyspace_names())
        }
    }

    fn hint(kind: ErrorKind, message: &str, statement: &str) -> Option<String> {
        diagnose(&ErrorBody::new(kind, message), statement, &Endless, Some("other")).hint()
    }

    fn syntax_hint(statement: &str) -> Option<String> {
        hint(ErrorKind::Syntax, &cql_lite::parse(statement).unwrap_err().message, statement)
    }

    #[test]
    fn examines_a_bounded_part_of_the_schema() {
        for message in [
            "keyspace # does not exist",
            "table # does not exist",
            "Unknown type other.#",
            "Undefined column name #",
        ] {
            let hint =
                |name| hint(ErrorKind::Invalid, &message.replace('#', name), "SELECT * FROM other");
            assert_eq!(hint("ohter").unwrap(), "Did you mean other?", "{message}");
            assert_eq!(hint("zebra"), None, "{message}");
        }
        assert!(syntax_hint("SELECT * FROM other WHERE a = \"b\"").is_some());
    }

    #[test]
    fn every_client_is_told_what_replaces_the_change_log_of_scylladb() {
        let message = "table x_scylla_cdc_log does not exist";
        let hint = hint(ErrorKind::Invalid, message, "SELECT * FROM x_scylla_cdc_log");
        assert_eq!(hint.unwrap(), SCYLLA_CDC_LOG);
        assert!(!reports_missing_keyspace_or_table(&ErrorBody::new(ErrorKind::Invalid, message)));
    }

    #[test]
    fn passwords_are_not_corrected() {
        for statement in [
            "ALTER ROLE r WITH PASSWORD = selct",
            "ALTER USER r WITH PASSWORD selct",
            "ALTER ROLE r WITH PASSWORD = 'it'selct'",
            "ALTER ROLE r WITH PASSWORD = 'a' and selct'",
            "ALTER ROLE r WITH PASSWORD = 'a' and selct'x'",
        ] {
            assert_eq!(syntax_hint(statement), None, "{statement}");
        }
        let hint = syntax_hint("CREAT ROLE r WITH PASSWORD = 'secret'");
        assert_eq!(hint.unwrap(), "Did you mean CREATE?");
    }
}
