//! Error reports: the message, its location in the statement and a "did you mean" suggestion.

use cql_lite::lexer::{Keyword, Lexer, TokenKind};
use cql_lite::parser::parse;
use cql_lite::wire::{ErrorBody, ErrorKind};

use super::builtins::FUNCTIONS;
use super::error::ShellError;
use super::print::color::{Highlight, colored, width};
use super::schema::Schema;
use super::sql_advice::{advice_for_unknown_type, find_sql_habit, find_transaction_mistake};
use helenus_config::suggest::closest_match;
use helenus_schema::TableOptions;

/// A byte range in a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Span {
    start: usize,
    end: usize,
}

/// The subject of an error message: an unknown name, or a constant of the wrong type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameKind {
    Column,
    Table,
    Keyspace,
    Type,
    Function,
    Option,
    Constant,
}

/// The keywords that DESCRIBE accepts in place of a name.
const DESCRIBE_KEYWORDS: [&str; 7] =
    ["AGGREGATES", "CLUSTER", "FUNCTIONS", "KEYSPACES", "SCHEMA", "TABLES", "TYPES"];

/// Server messages that mention a name, as `(prefix, suffix, kind)`.
const MESSAGE_PATTERNS: [(&str, &str, NameKind); 18] = [
    ("Undefined column name ", " in table", NameKind::Column),
    ("Undefined column name ", "", NameKind::Column),
    ("Unknown column '", "'", NameKind::Column),
    ("Column with name '", "'", NameKind::Column),
    ("Unknown identifier ", "", NameKind::Column),
    ("table ", " does not exist", NameKind::Table),
    ("Table '", "' doesn't exist", NameKind::Table),
    ("Table '", "' not found", NameKind::Table),
    ("Base table '", "' doesn't exist", NameKind::Table),
    ("'", "' not found in keyspace", NameKind::Table),
    ("keyspace ", " does not exist", NameKind::Keyspace),
    ("Keyspace '", "' do", NameKind::Keyspace),
    ("'", "' not found in keyspaces", NameKind::Keyspace),
    ("Unknown type ", "", NameKind::Type),
    ("Type '", "' doesn't exist", NameKind::Type),
    ("Unknown function '", "'", NameKind::Function),
    ("Unknown property '", "'", NameKind::Option),
    ("constant (", ") for", NameKind::Constant),
];

/// Formats `failure`. Where possible, adds the offending part of the statement and a suggestion.
pub(super) fn report(
    failure: &ShellError,
    statement: &str,
    schema: Option<&Schema>,
    keyspace: Option<&str>,
    colors: bool,
) -> String {
    let mut out = colored(colors, Highlight::Error, &failure.to_string());
    out.push('\n');
    let ShellError::Server(error) = failure else { return out };
    let (mut span, mut suggestion) = match error.kind {
        ErrorKind::Syntax => {
            let property = extract_name(&error.message)
                .filter(|(_, name_kind)| *name_kind == NameKind::Option);
            match property {
                Some((name, name_kind)) => {
                    locate_and_suggest(&name, name_kind, statement, schema, keyspace)
                }
                None => locate_syntax_error(error, statement),
            }
        }
        _ => match extract_name(&error.message) {
            Some((name, name_kind)) => {
                locate_and_suggest(&name, name_kind, statement, schema, keyspace)
            }
            None => (None, None),
        },
    };
    let mut habit = None;
    if error.kind == ErrorKind::Syntax {
        habit = find_sql_habit(statement, &|name| is_column(name, statement, schema));
        if habit.is_none()
            && let Some(span) = span
        {
            habit = find_transaction_mistake(statement, span.start);
        }
    }
    // The parser often fails a token after the cause, and then a similar keyword is no remedy.
    if let Some((token, _)) = habit
        && span.is_none_or(|span| token.start <= span.start)
    {
        span = Some(Span { start: token.start, end: token.end });
        suggestion = None;
    }
    // A statement with a password is not echoed.
    match span.filter(|_| cql_lite::redact_passwords(statement) == statement) {
        Some(span) => push_caret_line(&mut out, statement, span, suggestion.as_deref(), colors),
        None => {
            if let Some(suggestion) = suggestion {
                out.push_str(&format!("  did you mean {suggestion}?\n"));
            }
        }
    }
    let advice = habit.map(|(_, advice)| advice);
    if let Some(advice) = advice.or_else(|| advice_for_unknown_type(&error.message)) {
        for line in advice.lines() {
            out.push_str(&format!("  {line}\n"));
        }
    }
    out
}

/// Returns whether `name` is a column of a table that `statement` mentions.
fn is_column(name: &str, statement: &str, schema: Option<&Schema>) -> bool {
    let words = identifiers(statement);
    let keyspaces = schema.into_iter().flat_map(|schema| schema.keyspaces.values());
    let mut tables = keyspaces.flat_map(|keyspace| &keyspace.tables);
    tables.any(|(table, columns)| {
        words.contains(table) && columns.iter().any(|column| column.name == name)
    })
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
    let replace_tabs = |text: &str| text.replace('\t', " ");
    let indent = width(&replace_tabs(statement.get(line_start..span.start).unwrap_or_default()));
    let end = span.end.min(line_start + line.len()).max(span.start);
    let carets = width(&replace_tabs(statement.get(span.start..end).unwrap_or_default())).max(1);
    out.push_str(&format!("  {}\n  {}", replace_tabs(line), " ".repeat(indent)));
    out.push_str(&colored(colors, Highlight::Error, &"^".repeat(carets)));
    if let Some(suggestion) = suggestion {
        out.push_str(&format!(" did you mean {suggestion}?"));
    }
    out.push('\n');
}

/// Returns the location of a syntax error and the closest keyword, if any.
fn locate_syntax_error(error: &ErrorBody, statement: &str) -> (Option<Span>, Option<String>) {
    let local_error = parse(statement).err();
    let reported_position = parse_position(&error.message);
    let position = reported_position
        .or(local_error.as_ref().map(|local_error| (local_error.line, local_error.column)));
    let Some((line, column)) = position else { return (None, None) };
    let start = match line {
        // Line 0 means the end of the statement.
        0 => statement.trim_end().len(),
        line => offset_of(statement, line, column),
    };
    let span = token_at(statement, start);
    let word = statement.get(span.start..span.end).unwrap_or_default();
    let is_word = !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphabetic());
    let is_keyword = Keyword::lookup(word.as_bytes()).is_some();
    // A message without a position, or for a statement that parses, is not about the grammar.
    if !is_word || is_keyword || reported_position.is_none() || local_error.is_none() {
        return (Some(span), None);
    }
    let expected = local_error.and_then(|local_error| local_error.expected);
    let expected = expected.as_deref().and_then(|name| name.strip_prefix("K_"));
    let expected = expected.map(str::to_ascii_lowercase);
    let expected_match =
        expected.as_deref().and_then(|keyword| closest_match(word, [keyword].into_iter()));
    let keywords = Keyword::ALL.iter().map(|keyword| keyword.word());
    // EXPLAIN is not a keyword, and can only start a statement.
    let keywords = keywords.chain((start == 0).then_some("explain"));
    let suggestion = expected_match.or_else(|| closest_match(word, keywords));
    (Some(span), suggestion.map(str::to_ascii_uppercase))
}

/// Parses the `line L:C` prefix of a syntax error message.
fn parse_position(message: &str) -> Option<(u32, u32)> {
    let position = message.strip_prefix("line ")?.split(' ').next()?;
    let (line, column) = position.split_once(':')?;
    if line == "0" {
        return Some((0, 0));
    }
    Some((line.parse().ok()?, column.parse().ok()?))
}

/// Converts a 1-based line and a 0-based column in UTF-16 code units to a byte offset.
fn offset_of(text: &str, line: u32, column: u32) -> usize {
    let mut start = 0;
    for _ in 1..line {
        let rest = text.get(start..).unwrap_or_default();
        let Some(end) = rest.find('\n') else { break };
        start += end + 1;
    }
    let mut units = 0;
    let rest = text.get(start..).unwrap_or_default();
    for (index, character) in rest.char_indices() {
        if units >= column as usize || character == '\n' {
            return start + index;
        }
        units += character.len_utf16();
    }
    text.len()
}

/// Returns the span of the token at `start`, or of one character if there is no valid token.
fn token_at(text: &str, start: usize) -> Span {
    let rest = text.get(start..).unwrap_or_default();
    let length = match Lexer::new(rest).next_token() {
        Ok(token) if token.start == 0 => token.end,
        _ => rest.chars().next().map_or(0, char::len_utf8),
    };
    Span { start, end: start + length }
}

/// Extracts the offending name from an error message.
fn extract_name(message: &str) -> Option<(String, NameKind)> {
    for (prefix, suffix, name_kind) in MESSAGE_PATTERNS {
        let Some(index) = message.find(prefix) else { continue };
        // The prefix must start at a word boundary.
        let preceding = message.get(..index).and_then(|text| text.chars().next_back());
        if preceding.is_some_and(char::is_alphanumeric) {
            continue;
        }
        let rest = message.get(index + prefix.len()..)?;
        let end = if suffix.is_empty() {
            Some(rest.find([' ', ',', ';']).unwrap_or(rest.len()))
        } else {
            rest.find(suffix)
        };
        let Some(name) = end.and_then(|end| rest.get(..end)) else { continue };
        if !name.is_empty() && !name.contains(' ') {
            return Some((name.trim_matches('"').to_owned(), name_kind));
        }
    }
    None
}

fn locate_and_suggest(
    name: &str,
    name_kind: NameKind,
    statement: &str,
    schema: Option<&Schema>,
    keyspace: Option<&str>,
) -> (Option<Span>, Option<String>) {
    // The name may be qualified with a keyspace.
    let unqualified_name = name.rsplit('.').next().unwrap_or(name);
    let span = find_name(statement, unqualified_name);
    let suggestion = match name_kind {
        NameKind::Function => {
            closest_match(unqualified_name, FUNCTIONS.into_iter()).map(str::to_owned)
        }
        NameKind::Option => {
            closest_match(unqualified_name, TableOptions::NAMES.into_iter()).map(str::to_owned)
        }
        _ => schema.and_then(|schema| {
            suggest_name(unqualified_name, name_kind, statement, schema, keyspace)
        }),
    };
    (span, suggestion)
}

fn suggest_name(
    name: &str,
    name_kind: NameKind,
    statement: &str,
    schema: &Schema,
    keyspace: Option<&str>,
) -> Option<String> {
    let words = identifiers(statement);
    let is_describe = words.first().is_some_and(|word| word.starts_with("desc"));
    if is_describe
        && let Some(word) = closest_match(&name.to_ascii_uppercase(), DESCRIBE_KEYWORDS.into_iter())
    {
        return Some(word.to_owned());
    }
    // Prefer a keyspace that the statement mentions to the current one.
    let mentioned_keyspace = words.iter().find(|word| schema.keyspaces.contains_key(*word));
    let target_keyspace = mentioned_keyspace
        .map(String::as_str)
        .or(keyspace)
        .and_then(|name| schema.keyspaces.get(name));
    let is_view = target_keyspace.is_some_and(|metadata| metadata.views.contains(name));
    match name_kind {
        NameKind::Table if is_describe && is_view => Some("DESCRIBE MATERIALIZED VIEW".to_owned()),
        NameKind::Keyspace => {
            closest_match(name, schema.keyspaces.keys().map(String::as_str)).map(str::to_owned)
        }
        NameKind::Table => {
            let nearest_table = target_keyspace.and_then(|target_keyspace| {
                closest_match(name, target_keyspace.tables.keys().map(String::as_str))
            });
            nearest_table.map(str::to_owned).or_else(|| {
                let owner = schema
                    .keyspaces
                    .iter()
                    .find(|(_, metadata)| metadata.tables.contains_key(name));
                owner.map(|(owner, _)| format!("{owner}.{name}"))
            })
        }
        NameKind::Column => {
            let tables = target_keyspace?.tables.iter().filter(|(table, _)| words.contains(table));
            let columns = tables.flat_map(|(_, columns)| columns.iter().map(|c| c.name.as_str()));
            closest_match(name, columns).map(str::to_owned)
        }
        NameKind::Type => {
            let types = target_keyspace
                .into_iter()
                .flat_map(|target_keyspace| target_keyspace.types.keys().map(String::as_str));
            closest_match(name, types.chain(super::builtins::TYPES)).map(str::to_owned)
        }
        NameKind::Function | NameKind::Option | NameKind::Constant => None,
    }
}

/// Returns the identifiers and keywords in `statement`.
fn identifiers(statement: &str) -> Vec<String> {
    let mut lexer = Lexer::new(statement);
    let mut names = Vec::new();
    while let Ok(token) = lexer.next_token() {
        match token.kind {
            TokenKind::End => break,
            TokenKind::QuotedName => names.push(token.text(statement)),
            TokenKind::Identifier | TokenKind::Keyword(_) => {
                names.push(token.source(statement).to_ascii_lowercase());
            }
            _ => {}
        }
    }
    names
}

fn find_name(statement: &str, name: &str) -> Option<Span> {
    let mut lexer = Lexer::new(statement);
    while let Ok(token) = lexer.next_token() {
        let is_match = match token.kind {
            TokenKind::End => return None,
            TokenKind::QuotedName | TokenKind::String => token.text(statement) == name,
            _ => token.source(statement).eq_ignore_ascii_case(name),
        };
        if is_match {
            return Some(Span { start: token.start, end: token.end });
        }
    }
    None
}

#[cfg(test)]
mod tests {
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
            ("IF a.v = 1 THEN DELETE FROM t WHERE k = 1 END IF", layout),
            ("IF a.v = 1 THEN DELETE FROM t WHERE k = 1;", layout),
            ("IF a.v = 1 THEN DELETE FROM t WHERE k = 1; END IF;", layout),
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
    fn positions_count_utf16_units() {
        assert_eq!(offset_of("é😀x", 1, 3), "é😀".len());
        assert_eq!(offset_of("a\nbc", 2, 1), 3);
    }
}
