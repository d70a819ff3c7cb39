//! Error reports: the message, its location in the statement and a "did you mean" suggestion.

use cql_lite::wire::{ErrorBody, ErrorKind};
use helenus_advice::{Diagnosis, Span, diagnose};
use helenus_client::terminal::{printable, printable_lines};

use super::error::{ShellError, format_server_error};
use super::print::color::{Highlight, colored, width};
use super::schema::Schema;

const UNAVAILABLE_ADVICE: &str = "Too few replicas are up. `helenus status` shows the nodes to start. \
                                  CONSISTENCY ONE needs one replica, which may be outdated.";

/// Formats `failure`. Where possible, adds the offending part of the statement and a suggestion.
pub(super) fn report(
    failure: &ShellError,
    statement: &str,
    schema: Option<&Schema>,
    keyspace: Option<&str>,
    colors: bool,
) -> String {
    let ShellError::Server(error) = failure else {
        return colored(colors, Highlight::Error, &printable_lines(&failure.to_string())) + "\n";
    };
    // The node's hint has no position, and Cassandra sends none, so the diagnosis is repeated here.
    let (message, server_hint) = error.split_hint();
    let error = ErrorBody::new(error.kind.clone(), message);
    let mut out =
        colored(colors, Highlight::Error, &printable_lines(&format_server_error(&error))) + "\n";
    let Diagnosis { span, suggestion, advice } =
        diagnose(&error, statement, schema.unwrap_or(&Schema::default()), keyspace);
    let suggestion = suggestion.as_deref().map(printable);
    // A newer node may recognize more mistakes.
    let advice = if suggestion.is_none() { advice.or(server_hint) } else { advice };
    let is_unavailable = matches!(error.kind, ErrorKind::Unavailable { .. });
    let advice = advice.or(is_unavailable.then_some(UNAVAILABLE_ADVICE));
    // A statement with a password is not echoed.
    match span.filter(|_| cql_lite::redact_passwords(statement) == statement) {
        Some(span) => push_caret_line(&mut out, statement, span, suggestion.as_deref(), colors),
        None if let Some(name) = suggestion => out.push_str(&format!("  did you mean {name}?\n")),
        None => {}
    }
    if let Some(advice) = advice {
        for line in advice.lines() {
            out.push_str(&format!("  {}\n", printable(line)));
        }
    }
    out
}

/// Appends the line of `statement` that contains `span`, underlined with carets.
fn push_caret_line(
    out: &mut String,
    statement: &str,
    span: Span,
    suggestion: Option<&str>,
    colors: bool,
) {
    let before = statement.get(..span.start).unwrap_or_default();
    let line_start = before.rfind('\n').map_or(0, |index| index + 1);
    let line = statement.get(line_start..).unwrap_or_default();
    let line = line.split('\n').next().unwrap_or_default();
    let displayed = |text: &str| printable(&text.replace(['\t', '\r'], " ")).into_owned();
    let indent = width(&displayed(statement.get(line_start..span.start).unwrap_or_default()));
    let end = span.end.min(line_start + line.len()).max(span.start);
    let carets = width(&displayed(statement.get(span.start..end).unwrap_or_default())).max(1);
    out.push_str(&format!("  {}\n  {}", displayed(line), " ".repeat(indent)));
    out.push_str(&colored(colors, Highlight::Error, &"^".repeat(carets)));
    if let Some(suggestion) = suggestion {
        out.push_str(&format!(" did you mean {suggestion}?"));
    }
    out.push('\n');
}

#[cfg(test)]
mod tests {
    use cql_lite::parse;
    use helenus_schema::ColumnKind;

    use super::super::schema::{Column, Keyspace};
    use super::*;

    fn schema() -> Schema {
        let column = |name: &str| Column {
            name: name.to_owned(),
            kind: ColumnKind::Regular,
            position: -1,
            ty: "int".to_owned(),
        };
        let mut keyspace = Keyspace::default();
        keyspace.tables.insert("users".to_owned(), vec![column("id"), column("name")]);
        keyspace.views.insert("by_name".to_owned());
        let mut schema = Schema::default();
        schema.keyspaces.insert("app".to_owned(), keyspace);
        schema
    }

    fn render(kind: ErrorKind, message: &str, statement: &str) -> String {
        let failure = ShellError::Server(ErrorBody::new(kind, message));
        report(&failure, statement, Some(&schema()), Some("app"), false)
    }

    #[test]
    fn syntax_error_underlines_token() {
        let statement = "SELECT *\n  FORM users";
        let message = parse(statement).unwrap_err().message;
        let text = render(ErrorKind::Syntax, &message, statement);
        assert!(text.ends_with("\n    FORM users\n    ^^^^ did you mean FROM?\n"), "{text}");
        let text = render(ErrorKind::Syntax, "line 0:-1 no viable alternative", "SELECT * FROM");
        assert!(text.ends_with("  SELECT * FROM\n               ^\n"), "{text}");
    }

    #[test]
    fn broken_rule_suggests_no_keyword() {
        let statement = "CREATE TABLE t (k int PRIMARY KEY, a text CHECK LENGTH(a) < 4)";
        let message = parse(statement).unwrap_err().message;
        let text = render(ErrorKind::Syntax, &message, statement);
        assert!(text.ends_with(" ^\n"), "{text}");
    }

    #[test]
    fn unknown_names_are_located_with_suggestions() {
        let cases = [
            ("table usres does not exist", "SELECT * FROM usres", "^^^^^ did you mean users?"),
            (
                "Undefined column name nmae in table app.users",
                "SELECT nmae FROM users",
                "^^^^ did you mean name?",
            ),
            ("Keyspace 'ap' does not exist", "USE ap", "^^ did you mean app?"),
            ("Unknown function 'mni'", "SELECT mni(id) FROM users", "^^^ did you mean min?"),
            (
                "'tabels' not found in keyspace 'app'",
                "DESCRIBE tabels",
                "^^^^^^ did you mean TABLES?",
            ),
            (
                "Invalid STRING constant (1) for \"id\" of type int",
                "INSERT INTO users (id) VALUES ('1')",
                "\n                                 ^^^",
            ),
            (
                "Table 'by_name' not found in keyspace 'app'",
                "DESCRIBE TABLE by_name",
                "^^^^^^^ did you mean DESCRIBE MATERIALIZED VIEW?",
            ),
            (
                "Base table 'usres' doesn't exist",
                "CREATE MATERIALIZED VIEW v AS SELECT * FROM usres PRIMARY KEY (id)",
                "^^^^^ did you mean users?",
            ),
            ("keyspace apq does not exist", "SELECT * FROM apq.users", "^^^ did you mean app?"),
        ];
        for (message, statement, expected) in cases {
            let text = render(ErrorKind::Invalid, message, statement);
            assert!(text.trim_end().ends_with(expected), "{text}");
        }
    }

    #[test]
    fn mistakes_in_transactions_are_explained() {
        let layout = "^\n  A transaction has its LETs";
        for (body, expected) in [
            ("DELETE FROM t WHERE k = a.v;", " ^\n  WHERE cannot use a value"),
            ("IF a.v = 1 THEN DELETE FROM t WHERE k = 1 END IF DELETE FROM t WHERE k = 2", layout),
            ("IF a.v = 1 THEN DELETE FROM t WHERE k = 1;", layout),
            ("SELECT a.v UPDATE t SET v = a.v WHRE k = 1", "^ did you mean WHERE?"),
            ("DELETE FROM t WHERE k = 1; SELECT a.v;", layout),
            ("UPDATE t SET v = a.v WHRE k = 1;", "^ did you mean WHERE?"),
        ] {
            let statement = format!(
                "BEGIN TRANSACTION LET a = (SELECT v FROM t WHERE k = 1); {body} COMMIT TRANSACTION"
            );
            let message = parse(&statement).unwrap_err().message;
            let text = render(ErrorKind::Syntax, &message, &statement);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn sql_habits_are_underlined_and_explained() {
        let report = |statement| {
            render(ErrorKind::Syntax, &parse(statement).unwrap_err().message, statement)
        };
        let text = report("SELECT * FROM users WHERE name = \"bob\"");
        assert!(text.contains(" ^^^^^\n  Double quotes enclose names."), "{text}");
        let text = report("SELECT * FROM users JOIN orders ON a = b");
        assert!(text.contains(" ^^^^\n  CQL has no joins."), "{text}");
        let text = report("SELEC * FROM users WHERE id = 1 OR id = 2");
        assert!(text.contains("did you mean SELECT?"), "{text}");
        assert!(!report("SELECT * FROM users WHERE name = \"id\"").contains("Double quotes"));
        assert!(!report("ALTER ROLE r WITH PASSWORD = \"secret\"").contains("  ALTER ROLE"));
    }

    #[test]
    fn hint_of_a_newer_node_is_shown() {
        let text = render(ErrorKind::Invalid, "Too late (Hint: Try earlier.)", "USE app");
        assert!(text.ends_with("message=\"Too late\"\n  Try earlier.\n"), "{text}");
    }
}
