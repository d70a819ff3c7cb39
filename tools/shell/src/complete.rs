//! Tab completion.
//!
//! The words before the cursor determine the candidates: schema names where a name is expected, and
//! otherwise the keywords that can follow.

use cql_lite::lexer::{Lexer, TokenKind};
use cql_lite::types::names::maybe_quote;
use helenus_advice::builtins::{FUNCTIONS, MASKS, TYPES};
use helenus_schema::TableOptions;

use super::backslash;
use super::copy::format::FORMAT_NAMES;
use super::copy::options::OPTION_NAMES;
use super::help;
use super::schema::{Column, Keyspace, Schema};
use super::script::split;

/// A completion candidate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Candidate {
    /// The text to insert.
    pub(super) text: String,
    /// Whether the text follows the case of what has been typed.
    is_keyword: bool,
}

/// The candidates at a cursor, and the part of the text that they replace.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Completion {
    /// Byte offset of the word being completed.
    pub(super) start: usize,
    /// Possible replacements for that word.
    pub(super) candidates: Vec<Candidate>,
}

const STATEMENT_KEYWORDS: [&str; 21] = [
    "ALTER",
    "APPLY BATCH",
    "ATTACH SERVICE LEVEL",
    "BEGIN",
    "COMMENT ON",
    "COPY",
    "CREATE",
    "DELETE",
    "DESCRIBE",
    "DETACH SERVICE LEVEL FROM",
    "DROP",
    "EXPLAIN",
    "GRANT",
    "INSERT INTO",
    "LIST",
    "REVOKE",
    "SECURITY LABEL ON",
    "SELECT",
    "TRUNCATE",
    "UPDATE",
    "USE",
];
const LISTED_OBJECTS: [&str; 7] = [
    "ALL ATTACHED SERVICE LEVELS",
    "ALL SERVICE LEVELS",
    "ATTACHED SERVICE LEVEL OF",
    "EFFECTIVE SERVICE LEVEL OF",
    "ROLES",
    "SERVICE LEVEL",
    "USERS",
];
/// What may start a statement or clause of a transaction.
const TRANSACTION_KEYWORDS: [&str; 9] = [
    "COMMIT TRANSACTION",
    "DELETE",
    "ELSE",
    "END IF",
    "IF",
    "INSERT INTO",
    "LET",
    "SELECT",
    "UPDATE",
];
const COMMANDS: [&str; 17] = [
    "CAPTURE",
    "CLEAR",
    "CONSISTENCY",
    "EXIT",
    "EXPAND",
    "HELP",
    "HISTORY",
    "LOGIN",
    "OUTPUT",
    "PAGING",
    "QUIT",
    "SERIAL CONSISTENCY",
    "SHOW",
    "SOURCE",
    "TIMING",
    "TRACING",
    "DESCRIBE",
];
const CONSISTENCY_LEVELS: [&str; 11] = [
    "ALL",
    "ANY",
    "EACH_QUORUM",
    "LOCAL_ONE",
    "LOCAL_QUORUM",
    "LOCAL_SERIAL",
    "ONE",
    "QUORUM",
    "SERIAL",
    "THREE",
    "TWO",
];
const DESCRIBE_TARGETS: [&str; 16] = [
    "AGGREGATE",
    "AGGREGATES",
    "CLUSTER",
    "FULL SCHEMA",
    "FUNCTION",
    "FUNCTIONS",
    "INDEX",
    "KEYSPACE",
    "KEYSPACES",
    "MATERIALIZED VIEW",
    "ONLY KEYSPACE",
    "SCHEMA",
    "TABLE",
    "TABLES",
    "TYPE",
    "TYPES",
];
const OPERATORS: [&str; 14] = [
    "=",
    "IN (",
    "<",
    ">",
    "<=",
    ">=",
    "CONTAINS",
    "CONTAINS KEY",
    "LIKE",
    "BETWEEN",
    "!=",
    "NOT IN (",
    "NOT CONTAINS",
    "NOT CONTAINS KEY",
];
const SAI_OPTIONS: [&str; 5] =
    ["'analyzer'", "'ascii'", "'case_sensitive'", "'normalize'", "'similarity_function'"];
const SCHEMA_OBJECTS: [&str; 10] = [
    "AGGREGATE",
    "FUNCTION",
    "INDEX",
    "KEYSPACE",
    "MATERIALIZED VIEW",
    "ROLE",
    "TABLE",
    "TRIGGER",
    "TYPE",
    "USER",
];

const PERMISSIONS: [&str; 11] = [
    "ALL PERMISSIONS",
    "ALTER",
    "AUTHORIZE",
    "CREATE",
    "DESCRIBE",
    "DROP",
    "EXECUTE",
    "MODIFY",
    "SELECT",
    "SELECT_MASKED",
    "UNMASK",
];
const ROLE_OPTIONS: [&str; 6] = [
    "ACCESS TO ALL DATACENTERS",
    "ACCESS TO DATACENTERS {",
    "HASHED PASSWORD =",
    "LOGIN =",
    "PASSWORD =",
    "SUPERUSER =",
];

struct Word {
    /// The word in upper case, unless it is quoted.
    upper: String,
    /// The identifier that the word denotes.
    name: String,
    is_name: bool,
}

struct CompletionContext<'a> {
    schema: &'a Schema,
    keyspace: Option<&'a str>,
    /// The statement's words before the one being completed.
    words: Vec<Word>,
    /// All words of the statement, including those after the cursor.
    all_words: Vec<Word>,
    /// The keyspace qualifier, if the word being completed follows a dot.
    qualifier: Option<String>,
    /// Whether the words are those of one statement or clause of a transaction.
    in_transaction: bool,
}

/// Returns the completions at byte offset `cursor` in `text`.
pub(super) fn complete(
    text: &str,
    cursor: usize,
    schema: &Schema,
    keyspace: Option<&str>,
) -> Completion {
    let before_cursor = text.get(..cursor).unwrap_or(text);
    let statements = split(before_cursor);
    let last_line = before_cursor.rfind('\n').map_or(0, |index| index + 1);
    // A line command counts as complete even while it is still being typed.
    let open_command = statements
        .complete
        .last()
        .filter(|command| {
            super::script::is_line_command(command.text) && command.offset >= last_line
        })
        .filter(|_| statements.rest.is_none() && !before_cursor.trim_end().ends_with(';'));
    let statement_start =
        statements.rest.or(open_command.copied()).map_or(cursor, |piece| piece.offset);
    let typed_text = before_cursor.get(statement_start..).unwrap_or_default();
    if typed_text.starts_with('\\') {
        let completion = complete_backslash(typed_text, schema, keyspace);
        return Completion { start: statement_start + completion.start, ..completion };
    }
    let word_start = last_word_start(typed_text);
    let starts_literal = typed_text.get(word_start..).is_some_and(|word| word.starts_with('\''));
    if in_string(typed_text) && !starts_literal {
        return Completion { start: cursor, candidates: Vec::new() };
    }
    let (preceding, partial_text) =
        typed_text.split_at_checked(word_start).unwrap_or((typed_text, ""));
    let mut words = tokenize(preceding);
    let mut all_words = tokenize(text.get(statement_start..).unwrap_or_default());
    let in_transaction = enter_transaction(&mut words, &mut all_words);
    enter_copy_query(&mut words, &mut all_words);
    // The statement that follows EXPLAIN is completed as if it stood alone.
    if words.len() > 1 && words.first().is_some_and(|word| word.upper == "EXPLAIN") {
        words.remove(0);
    }
    let mut qualifier = None;
    if words.last().is_some_and(|word| word.upper == ".") {
        words.pop();
        qualifier = words.pop().map(|word| word.name);
    }
    let context =
        CompletionContext { schema, keyspace, words, all_words, qualifier, in_transaction };
    let is_lowercase = partial_text.chars().any(char::is_lowercase);
    let mut candidates = context.candidates();
    // Without a semicolon, the next statement of a transaction can follow a value.
    if in_transaction && context.words.last().is_some_and(ends_value) {
        candidates.extend(keywords(TRANSACTION_KEYWORDS));
    }
    for candidate in &mut candidates {
        if is_lowercase && candidate.is_keyword {
            candidate.text.make_ascii_lowercase();
        }
    }
    let prefix = partial_text.to_lowercase();
    candidates.retain(|candidate| candidate.text.to_lowercase().starts_with(&prefix));
    candidates.dedup_by(|a, b| a.text == b.text);
    Completion { start: statement_start + word_start, candidates }
}

/// Completes a backslash command, or its argument, at the end of `text`.
fn complete_backslash(text: &str, schema: &Schema, keyspace: Option<&str>) -> Completion {
    let Some((command, argument)) = text.split_once(char::is_whitespace) else {
        let commands = backslash::COMMANDS.into_iter().filter(|command| command.starts_with(text));
        return Completion { start: 0, candidates: verbatim(commands) };
    };
    // A statement that takes the same argument.
    let statement = match command {
        r"\d" | r"\d+" => "DESCRIBE TABLE",
        r"\c" | r"\dt" | r"\dv" | r"\dm" | r"\di" | r"\dT" => "USE",
        r"\h" => "HELP",
        r"\x" => "EXPAND",
        r"\timing" => "TIMING",
        _ => return Completion { start: text.len(), candidates: Vec::new() },
    };
    let statement = format!("{statement} {argument}");
    let completion = complete(&statement, statement.len(), schema, keyspace);
    Completion { start: text.len() - (statement.len() - completion.start), ..completion }
}

/// If the cursor is in a transaction, keeps only the words of the statement or clause around it,
/// which is then completed as if it stood alone. `words` are those before the cursor.
fn enter_transaction(words: &mut Vec<Word>, all_words: &mut Vec<Word>) -> bool {
    let is = |index: usize, upper: &str| words.get(index).is_some_and(|word| word.upper == upper);
    let begin = usize::from(is(0, "EXPLAIN"));
    if !is(begin, "BEGIN") || !is(begin + 1, "TRANSACTION") {
        return false;
    }
    let starts_statement = |word: &Word| {
        matches!(word.upper.as_str(), "SELECT" | "INSERT" | "UPDATE" | "DELETE" | "IF")
    };
    let mut start = begin + 2;
    for index in begin + 2..words.len() {
        let ends_block = is(index, "IF") && is(index - 1, "END");
        if is(index, ";") || is(index, "THEN") || is(index, "ELSE") || ends_block {
            start = index + 1;
        } else if words.get(index).is_some_and(starts_statement) {
            start = index;
        }
    }
    words.drain(..start);
    all_words.drain(..start.min(all_words.len()));
    let mut later_words = all_words.iter().skip(1);
    if let Some(end) = later_words.position(|word| word.upper == ";" || starts_statement(word)) {
        all_words.truncate(end + 1);
    }
    true
}

/// If the cursor is in the query of a COPY, removes the words before the query, which is then
/// completed as if it stood alone. If the cursor is after it, removes the query's words.
fn enter_copy_query(words: &mut Vec<Word>, all_words: &mut Vec<Word>) {
    if !words.iter().take(3).map(|word| &word.upper).eq(["COPY", "(", "SELECT"]) {
        return;
    }
    let mut depth = 1;
    for index in 2..words.len() {
        depth += usize::from(words[index].upper == "(");
        depth -= usize::from(words[index].upper == ")");
        if depth == 0 {
            words.drain(2..index);
            return;
        }
    }
    words.drain(..2);
    all_words.drain(..2.min(all_words.len()));
}

fn ends_value(word: &Word) -> bool {
    !word.is_name && word.upper.ends_with(|c: char| c.is_alphanumeric() || ")]}'".contains(c))
}

/// Returns the start offset of the last word in `text`, including its opening quote.
fn last_word_start(text: &str) -> usize {
    let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
    let start = text.char_indices().rev().take_while(|(_, c)| is_word_char(*c)).last();
    let start = start.map_or(text.len(), |(index, _)| index);
    let before = text.get(..start).unwrap_or_default();
    let is_opened_by = |quote| before.ends_with(quote) && before.matches(quote).count() % 2 == 1;
    start - usize::from(is_opened_by('"') || is_opened_by('\''))
}

fn in_string(text: &str) -> bool {
    text.matches('\'').count() % 2 == 1
}

fn tokenize(text: &str) -> Vec<Word> {
    let mut lexer = Lexer::new(text);
    let mut words = Vec::new();
    while let Ok(token) = lexer.next_token() {
        let source = token.source(text);
        let word = match token.kind {
            TokenKind::End => break,
            TokenKind::QuotedName => {
                Word { upper: source.to_owned(), name: token.text(text), is_name: true }
            }
            TokenKind::Identifier | TokenKind::Keyword(_) => Word {
                upper: source.to_ascii_uppercase(),
                name: source.to_ascii_lowercase(),
                is_name: true,
            },
            _ => Word { upper: source.to_owned(), name: source.to_owned(), is_name: false },
        };
        words.push(word);
    }
    words
}

fn keywords<'a>(words: impl IntoIterator<Item = &'a str>) -> Vec<Candidate> {
    words.into_iter().map(|word| Candidate { text: word.to_owned(), is_keyword: true }).collect()
}

fn verbatim(texts: impl IntoIterator<Item = impl Into<String>>) -> Vec<Candidate> {
    texts.into_iter().map(|text| Candidate { text: text.into(), is_keyword: false }).collect()
}

fn names<'a>(names: impl IntoIterator<Item = &'a String>) -> Vec<Candidate> {
    verbatim(names.into_iter().map(|name| maybe_quote(name)))
}

impl CompletionContext<'_> {
    /// Returns the word at `index` before the cursor, or an empty string.
    fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", |word| &word.upper)
    }

    /// Returns the word that is `skipped` words before the last one, or an empty string.
    fn word_from_end(&self, skipped: usize) -> &str {
        self.words.iter().nth_back(skipped).map_or("", |word| &word.upper)
    }

    fn current_keyspace(&self) -> Option<&Keyspace> {
        self.schema.keyspaces.get(self.keyspace?)
    }

    fn candidates(&self) -> Vec<Candidate> {
        if let Some(keyspace) = &self.qualifier {
            return self.members(keyspace);
        }
        let first = self.word(0);
        let last = self.word_from_end(0);
        match (first, last) {
            ("", _) if self.in_transaction => keywords(TRANSACTION_KEYWORDS),
            ("LET", "=") => keywords(["(SELECT"]),
            ("LET", "(") => keywords(["SELECT"]),
            ("IF", _) => keywords(["AND", "IS NOT NULL", "IS NULL", "OR", "THEN"]),
            ("END", "END") => keywords(["IF"]),
            ("COMMIT", "COMMIT") => keywords(["TRANSACTION"]),
            ("", _) => {
                let mut first_words: Vec<_> =
                    STATEMENT_KEYWORDS.into_iter().chain(COMMANDS).collect();
                first_words.sort();
                keywords(first_words)
            }
            ("EXPLAIN", _) => keywords(["BEGIN", "DELETE", "INSERT INTO", "SELECT", "UPDATE"]),
            ("USE", "USE") => self.keyspaces(),
            ("CONSISTENCY", "CONSISTENCY") => keywords(CONSISTENCY_LEVELS),
            ("SERIAL", "SERIAL") => keywords(["CONSISTENCY"]),
            ("SERIAL", "CONSISTENCY") => keywords(["LOCAL_SERIAL", "SERIAL"]),
            ("TRACING" | "TIMING" | "PAGING", _) => keywords(["OFF", "ON"]),
            ("EXPAND", _) => keywords(["AUTO", "OFF", "ON"]),
            ("OUTPUT", _) => keywords(["CSV", "JSON", "TABLE"]),
            ("SHOW", "SHOW") => keywords(["HOST", "SESSION", "VERSION"]),
            ("CAPTURE", _) => keywords(["OFF"]),
            ("HELP", _) => verbatim(help::topics()),
            ("LOGIN", "LOGIN") => self.roles(),
            ("SOURCE" | "LOGIN" | "HISTORY" | "CLEAR" | "EXIT" | "QUIT", _) => Vec::new(),
            (_, "VIEW" | "EXISTS") if self.names_view() => self.views(),
            ("CREATE", "FROM" | "LIKE") if !self.has_word("WHERE") => self.tables(),
            ("CREATE", _) if self.has_word("FROM") && !self.has_word("WITH") => {
                self.view_definition_candidates(last)
            }
            ("DESCRIBE" | "DESC", _) => self.describe_candidates(last),
            ("COPY", _) => self.copy_candidates(last),
            _ if self.names_service_level(first) => self.service_level_candidates(first, last),
            ("GRANT" | "REVOKE" | "LIST", _) => self.permission_candidates(first, last),
            ("CREATE" | "ALTER" | "DROP", _) if self.names_role() => {
                self.role_candidates(first, last)
            }
            ("DROP", "INDEX" | "EXISTS") if self.names_index() => self.indexes(),
            ("CREATE", _) if self.has_word("INDEX") => self.create_index_candidates(last),
            ("CREATE" | "ALTER" | "DROP", _) => self.ddl_candidates(last),
            _ => self.statement_candidates(first, last),
        }
    }

    fn members(&self, keyspace: &str) -> Vec<Candidate> {
        let Some(keyspace) = self.schema.keyspaces.get(keyspace) else { return Vec::new() };
        if self.names_index() {
            return names(&keyspace.indexes);
        }
        if self.names_view() {
            return names(&keyspace.views);
        }
        [names(keyspace.tables.keys()), names(&keyspace.types)].concat()
    }

    fn keyspaces(&self) -> Vec<Candidate> {
        names(self.schema.keyspaces.keys())
    }

    /// Returns the tables of the current keyspace, followed by all keyspace names.
    fn tables(&self) -> Vec<Candidate> {
        self.qualifiable(|keyspace| names(keyspace.tables.keys()))
    }

    fn views(&self) -> Vec<Candidate> {
        self.qualifiable(|keyspace| names(&keyspace.views))
    }

    /// Returns whether the statement alters, drops or describes a materialized view.
    fn names_view(&self) -> bool {
        !self.has_word("CREATE") && self.word(1) == "MATERIALIZED"
    }

    fn indexes(&self) -> Vec<Candidate> {
        self.qualifiable(|keyspace| names(&keyspace.indexes))
    }

    /// Returns whether the statement is `DROP INDEX` or `DESCRIBE INDEX`.
    fn names_index(&self) -> bool {
        !self.has_word("CREATE") && self.word(1) == "INDEX"
    }

    fn qualifiable(&self, members: fn(&Keyspace) -> Vec<Candidate>) -> Vec<Candidate> {
        let qualifiers = self.schema.keyspaces.keys().map(|name| format!("{}.", maybe_quote(name)));
        [self.current_keyspace().map_or_default(members), verbatim(qualifiers)].concat()
    }

    fn types(&self) -> Vec<Candidate> {
        let user_types = self.current_keyspace().map_or_default(|current| names(&current.types));
        [user_types, verbatim(TYPES)].concat()
    }

    /// Returns the columns of the table that the statement refers to.
    fn columns(&self) -> &[Column] {
        let table_keywords = ["FROM", "INTO", "UPDATE", "COPY", "TABLE", "ON"];
        let keyword_index =
            self.all_words.iter().position(|word| table_keywords.contains(&word.upper.as_str()));
        let Some(keyword_index) = keyword_index else { return &[] };
        let name =
            |index: usize| self.all_words.get(keyword_index + index).map(|word| word.name.as_str());
        let is_qualified =
            self.all_words.get(keyword_index + 2).is_some_and(|word| word.upper == ".");
        let (keyspace, table) =
            if is_qualified { (name(1), name(3)) } else { (self.keyspace, name(1)) };
        table.and_then(|table| self.schema.columns(keyspace, table)).unwrap_or_default()
    }

    fn column_names(&self) -> Vec<Candidate> {
        names(self.columns().iter().map(|column| &column.name))
    }

    /// Returns the columns not yet in the parenthesized list.
    fn unlisted_columns(&self) -> Vec<Candidate> {
        let open_paren_index = self.words.iter().rposition(|word| word.upper == "(").unwrap_or(0);
        let listed = self.words.get(open_paren_index..).unwrap_or_default();
        let mut columns = self.column_names();
        columns.retain(|column| !listed.iter().any(|word| maybe_quote(&word.name) == column.text));
        columns
    }

    fn has_word(&self, word: &str) -> bool {
        self.words.iter().any(|existing| existing.upper == word)
    }

    fn describe_candidates(&self, last: &str) -> Vec<Candidate> {
        match last {
            "DESCRIBE" | "DESC" => [keywords(DESCRIBE_TARGETS), self.tables()].concat(),
            "KEYSPACE" | "ONLY" => self.keyspaces(),
            "TABLE" => self.tables(),
            "INDEX" => self.indexes(),
            "TYPE" => self.types(),
            _ => Vec::new(),
        }
    }

    fn copy_candidates(&self, last: &str) -> Vec<Candidate> {
        let is_query = self.word(1) == "(";
        match last {
            "COPY" => [self.tables(), keywords(["(SELECT"])].concat(),
            "(" if is_query => keywords(["SELECT"]),
            ")" if is_query => keywords(["TO"]),
            "(" | "," => self.unlisted_columns(),
            "WITH" | "AND" => verbatim(OPTION_NAMES),
            "TO" | "FROM" => Vec::new(),
            "=" if self.word_from_end(1) == "FORMAT" => verbatim(FORMAT_NAMES),
            _ if self.has_word("WITH") => keywords(["AND"]),
            "USING" => keywords(["TIMESTAMP", "TTL"]),
            "SET" => self.unlisted_columns(),
            _ if self.has_word("TO") => keywords(["WITH"]),
            _ if self.has_word("FROM") => keywords(["SET", "USING", "WITH"]),
            ")" => keywords(["FROM", "TO"]),
            _ => keywords(["(", "FROM", "TO"]),
        }
    }

    fn roles(&self) -> Vec<Candidate> {
        names(&self.schema.roles)
    }

    /// Returns whether the statement creates, alters or drops a role or user.
    fn names_role(&self) -> bool {
        matches!(self.word(1), "ROLE" | "USER")
    }

    fn role_candidates(&self, first: &str, last: &str) -> Vec<Candidate> {
        match (first, last) {
            ("CREATE", "ROLE" | "USER") => keywords(["IF NOT EXISTS"]),
            ("ALTER" | "DROP", "ROLE" | "USER" | "EXISTS") => self.roles(),
            ("DROP", _) => Vec::new(),
            _ if self.has_word("USER") => {
                keywords(["NOSUPERUSER", "SUPERUSER", "WITH HASHED PASSWORD", "WITH PASSWORD"])
            }
            (_, "WITH" | "AND") => keywords(ROLE_OPTIONS),
            (_, "=") => keywords(["FALSE", "TRUE"]),
            _ => keywords([if self.has_word("WITH") { "AND" } else { "WITH" }]),
        }
    }

    fn names_service_level(&self, first: &str) -> bool {
        let mut words = self.words.iter().skip(1).map(|word| word.upper.as_str());
        let object = words.find(|word| !matches!(*word, "ALL" | "ATTACHED" | "EFFECTIVE"));
        let is_level = object.is_some_and(|word| word.starts_with("SERVICE"));
        matches!(first, "ATTACH" | "DETACH")
            || is_level && matches!(first, "CREATE" | "ALTER" | "DROP" | "LIST")
    }

    fn service_level_candidates(&self, first: &str, last: &str) -> Vec<Candidate> {
        match (first, last) {
            (_, "ATTACH" | "DETACH") => keywords(["SERVICE LEVEL"]),
            (_, "SERVICE") if self.has_word("ALL") => keywords(["LEVELS"]),
            (_, "SERVICE") => keywords(["LEVEL"]),
            (_, "TO" | "FROM" | "OF") => self.roles(),
            (_, "WITH" | "AND") => keywords(["SHARES", "TIMEOUT", "WORKLOAD_TYPE"]),
            ("DETACH", "LEVEL" | "SERVICE_LEVEL") => keywords(["FROM"]),
            (_, "LEVEL" | "SERVICE_LEVEL") => Vec::new(),
            ("ATTACH", _) if !self.has_word("TO") => keywords(["TO"]),
            ("CREATE" | "ALTER", _) if !self.has_word("WITH") => keywords(["WITH"]),
            _ => Vec::new(),
        }
    }

    fn permission_candidates(&self, first: &str, last: &str) -> Vec<Candidate> {
        let grantee = match first {
            "GRANT" => "TO",
            "REVOKE" => "FROM",
            _ => "OF",
        };
        let (words, objects): (&[&str], _) = match last {
            "LIST" => (&PERMISSIONS, keywords(LISTED_OBJECTS)),
            "GRANT" | "REVOKE" => (&PERMISSIONS, self.roles()),
            "," => (&PERMISSIONS, Vec::new()),
            "ON" => (&["ALL", "KEYSPACE", "ROLE", "TABLE"], self.tables()),
            "ALL" if self.has_word("ON") => {
                (&["FUNCTIONS", "KEYSPACES", "MBEANS", "ROLES", "TABLES IN KEYSPACE"], Vec::new())
            }
            "KEYSPACE" => (&[], self.keyspaces()),
            "TABLE" => (&[], self.tables()),
            "ROLE" | "TO" | "FROM" | "OF" => (&[], self.roles()),
            _ if self.has_word("OF") => (&["NORECURSIVE"], Vec::new()),
            _ if self.has_word(grantee) => (&[], Vec::new()),
            _ if self.has_word("ON") => (&[], keywords([grantee])),
            _ => (&["ON"], keywords([grantee])),
        };
        [keywords(words.iter().copied()), objects].concat()
    }

    fn create_index_candidates(&self, last: &str) -> Vec<Candidate> {
        match last {
            "INDEX" => keywords(["IF NOT EXISTS", "ON"]),
            "ON" => self.tables(),
            "(" => {
                [self.column_names(), keywords(["ENTRIES(", "FULL(", "KEYS(", "VALUES("])].concat()
            }
            "USING" => verbatim(["'sai'", "'fulltext_index'", "'legacy_local_table'"]),
            "WITH" => keywords(["OPTIONS = {"]),
            "{" | "," => verbatim(SAI_OPTIONS),
            _ if self.has_word("OPTIONS") => Vec::new(),
            _ if self.has_word("USING") => keywords(["WITH OPTIONS = {"]),
            ")" => keywords(["USING"]),
            _ if self.has_word("ON") => Vec::new(),
            _ => keywords(["ON"]),
        }
    }

    /// Returns what may follow the base table in `CREATE MATERIALIZED VIEW`, before its options.
    fn view_definition_candidates(&self, last: &str) -> Vec<Candidate> {
        match last {
            "WHERE" | "AND" | "OR" | "(" | "," => self.column_names(),
            _ if self.in_parentheses() => Vec::new(),
            _ if self.has_word("PRIMARY") => keywords(["WITH"]),
            _ if !self.has_word("WHERE") => keywords(["WHERE"]),
            _ if self.is_column(last) => keywords(["IS NOT NULL", "IS NULL"]),
            _ => keywords(["AND", "OR", "PRIMARY KEY ("]),
        }
    }

    fn ddl_candidates(&self, last: &str) -> Vec<Candidate> {
        let second = self.word(1);
        let previous = self.word_from_end(1);
        match (last, second) {
            ("CREATE" | "ALTER" | "DROP", _) if self.words.len() == 1 => {
                let custom =
                    ["CUSTOM INDEX", "OR REPLACE"].into_iter().filter(|_| last == "CREATE");
                keywords(SCHEMA_OBJECTS.into_iter().chain(custom).chain(["SERVICE LEVEL"]))
            }
            ("CUSTOM", _) => keywords(["INDEX"]),
            ("MATERIALIZED", _) => keywords(["VIEW"]),
            ("KEYSPACE", _) if !self.has_word("CREATE") => self.keyspaces(),
            ("TABLE" | "ON", _) if !self.has_word("CREATE") || last == "ON" => self.tables(),
            ("TYPE", _) if !self.has_word("CREATE") => self.types(),
            ("KEYSPACE" | "TABLE" | "TYPE", _) => keywords(["IF NOT EXISTS"]),
            ("MASKED", _) if previous != "DROP" => keywords(["WITH"]),
            ("WITH", _) if previous == "MASKED" => {
                [keywords(["DEFAULT"]), verbatim(MASKS)].concat()
            }
            ("ALTER", "TABLE") => self.column_names(),
            (_, "TABLE") if previous == "ALTER" && self.words.len() > 3 => {
                keywords(["CHECK", "DROP CHECK", "DROP MASKED", "MASKED WITH"])
            }
            ("WITH" | "AND", "KEYSPACE") => verbatim(["durable_writes", "replication"]),
            ("WITH" | "AND", _) => {
                let clauses = keywords(["CLUSTERING ORDER BY", "COMPACT STORAGE"]);
                [verbatim(TableOptions::NAMES), clauses].concat()
            }
            ("DROP", "TABLE") => [self.column_names(), keywords(["COMPACT STORAGE"])].concat(),
            ("RENAME", "TABLE") => self.column_names(),
            ("REPLICATION" | "COMPACTION" | "COMPRESSION" | "CACHING", _) => keywords(["= {"]),
            ("TRANSACTIONAL_MODE", _) => verbatim(["= 'full'", "= 'mixed_reads'", "= 'off'"]),
            ("=", _) if previous == "TRANSACTIONAL_MODE" => {
                verbatim(["'full'", "'mixed_reads'", "'off'"])
            }
            ("TOMBSTONE_GC", _) => verbatim([
                "= {'mode': 'repair'}",
                "= {'mode': 'timeout'}",
                "= {'mode': 'immediate'}",
                "= {'mode': 'disabled'}",
            ]),
            ("(", "TABLE") if previous == "KEY" => Vec::new(),
            (",", "TABLE") => keywords(["PRIMARY KEY"]),
            ("<", _) => self.types(),
            _ if self.in_parentheses() && self.words.last().is_some_and(|word| word.is_name) => {
                self.types()
            }
            _ => self.ddl_clause_keywords(second),
        }
    }

    /// Returns whether a parenthesis is unclosed.
    fn in_parentheses(&self) -> bool {
        let count = |symbol: &str| self.words.iter().filter(|word| word.upper == symbol).count();
        count("(") > count(")")
    }

    fn ddl_clause_keywords(&self, second: &str) -> Vec<Candidate> {
        let is_alter = self.word(0) == "ALTER";
        match second {
            "TABLE" if is_alter => keywords(["ADD", "ALTER", "DROP", "RENAME", "WITH", "AND"]),
            "TYPE" if is_alter => keywords(["ADD", "RENAME", "TO", "AND"]),
            "MATERIALIZED" if is_alter => keywords(["WITH", "AND"]),
            "MATERIALIZED" => keywords(["AS SELECT", "FROM", "AND"]),
            _ => keywords(["WITH", "AND", "IF EXISTS", "PRIMARY KEY", "STATIC"]),
        }
    }

    fn statement_candidates(&self, first: &str, last: &str) -> Vec<Candidate> {
        let previous = self.word_from_end(1);
        match (first, last) {
            (_, "FROM" | "INTO" | "UPDATE" | "TRUNCATE" | "TABLE") => self.tables(),
            ("COMMENT" | "SECURITY", "ON") => {
                keywords(["COLUMN", "FIELD", "KEYSPACE", "TABLE", "TYPE"])
            }
            ("COMMENT" | "SECURITY", "KEYSPACE") => self.keyspaces(),
            ("SELECT", "IS") => keywords(["NOT NULL", "NULL"]),
            ("SELECT", "NOT") if previous == "IS" => keywords(["NULL"]),
            ("SELECT", "OR") => self.column_names(),
            ("SELECT", "HAVING") if !self.is_column(last) => {
                [self.column_names(), verbatim(FUNCTIONS)].concat()
            }
            ("SELECT", "NOT") => keywords(["CONTAINS", "CONTAINS KEY", "IN ("]),
            (_, "ORDER" | "GROUP") => keywords(["BY"]),
            ("BEGIN", "BEGIN") => {
                keywords(["BATCH", "COUNTER BATCH", "TRANSACTION", "UNLOGGED BATCH"])
            }
            ("BEGIN", "BATCH" | ";") => {
                keywords(["APPLY BATCH", "DELETE", "INSERT INTO", "UPDATE"])
            }
            (_, "WHERE" | "AND") => [self.column_names(), verbatim(["token("])].concat(),
            (_, "IF") => [self.column_names(), keywords(["EXISTS", "NOT EXISTS"])].concat(),
            (_, "SET" | "BY") => self.column_names(),
            ("INSERT", "(" | ",") if !self.has_word("VALUES") => self.unlisted_columns(),
            ("INSERT", ")") if !self.has_word("VALUES") => keywords(["VALUES ("]),
            ("INSERT", ")") => keywords(["IF NOT EXISTS", "USING TIMESTAMP", "USING TTL"]),
            ("SELECT", _) if !self.has_word("FROM") => {
                let words: &[&str] =
                    if last == "SELECT" { &["*", "DISTINCT", "JSON"] } else { &["AS", "FROM"] };
                let functions = verbatim(FUNCTIONS.into_iter().chain(MASKS));
                [self.column_names(), keywords(words.iter().copied()), functions].concat()
            }
            ("SELECT", "FILTERING") => {
                keywords(["BYPASS CACHE", "USING SAMPLE", "USING TIME LIMIT", "USING TIMEOUT"])
            }
            ("SELECT", "USING") => keywords(["SAMPLE", "TIME LIMIT", "TIMEOUT"]),
            (_, "USING") => keywords(["TIMEOUT", "TIMESTAMP", "TTL"]),
            _ if self.is_column(last) && previous == "BY" && self.has_word("ORDER") => {
                keywords(["ANN OF", "ASC", "DESC", "LIMIT"])
            }
            _ if self.is_column(last) && previous != "BY" && self.has_word("WHERE") => {
                let mut candidates = keywords(OPERATORS);
                if first == "SELECT" {
                    candidates.extend(keywords(["IS NOT NULL", "IS NULL"]));
                }
                candidates
            }
            _ => self.clause_keywords(first),
        }
    }

    fn is_column(&self, upper: &str) -> bool {
        self.columns().iter().any(|column| column.name.eq_ignore_ascii_case(upper))
    }

    fn clause_keywords(&self, first: &str) -> Vec<Candidate> {
        match first {
            "SELECT" => keywords([
                "WHERE",
                "AND",
                "ORDER BY",
                "GROUP BY",
                "HAVING",
                "OR",
                "LIMIT",
                "PER PARTITION LIMIT",
                "ALLOW FILTERING",
                "BYPASS CACHE",
                "USING TIMEOUT",
                "ASC",
                "DESC",
            ]),
            "INSERT" => {
                keywords(["(", "JSON", "VALUES (", "IF NOT EXISTS", "USING TIMESTAMP", "USING TTL"])
            }
            "UPDATE" => keywords(["SET", "WHERE", "AND", "IF", "USING TIMESTAMP", "USING TTL"]),
            "DELETE" => keywords(["FROM", "WHERE", "AND", "IF", "USING TIMESTAMP"]),
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_schema::ColumnKind;

    fn schema() -> Schema {
        let column = |name: &str, kind| Column {
            name: name.to_owned(),
            kind,
            position: 0,
            ty: "int".to_owned(),
        };
        let columns = vec![
            column("id", ColumnKind::PartitionKey),
            column("name", ColumnKind::Regular),
            column("Odd", ColumnKind::Regular),
        ];
        let mut keyspace = Keyspace::default();
        keyspace.tables.insert("users".to_owned(), columns);
        keyspace.types.insert("address".to_owned());
        keyspace.indexes.push("by_name".to_owned());
        keyspace.views.insert("by_email".to_owned());
        let mut schema = Schema { roles: vec!["ann".to_owned()], ..Schema::default() };
        schema.keyspaces.insert("app".to_owned(), keyspace);
        schema.keyspaces.insert("system".to_owned(), Keyspace::default());
        schema
    }

    /// Returns the candidates at the position marked by `|`.
    fn candidates_at(text: &str) -> Vec<String> {
        let cursor = text.find('|').unwrap();
        let completion = complete(&text.replace('|', ""), cursor, &schema(), Some("app"));
        completion.candidates.into_iter().map(|candidate| candidate.text).collect()
    }

    #[test]
    fn completes_statement_and_command_keywords() {
        assert_eq!(candidates_at("SEL|"), ["SELECT"]);
        assert_eq!(candidates_at("sel|"), ["select"]);
        assert_eq!(candidates_at("SELECT 1; cons|"), ["consistency"]);
        assert_eq!(candidates_at("CONSISTENCY LOCAL_Q|"), ["LOCAL_QUORUM"]);
        assert_eq!(candidates_at("EXPAND O|"), ["OFF", "ON"]);
        assert_eq!(candidates_at("CREATE TA|"), ["TABLE"]);
        assert_eq!(candidates_at("EXPL|"), ["EXPLAIN"]);
        assert_eq!(candidates_at("EXPLAIN S|"), ["SELECT"]);
        assert_eq!(candidates_at("EXPLAIN SELECT na| FROM users"), ["name"]);
    }

    #[test]
    fn completes_backslash_commands() {
        assert_eq!(candidates_at(r"\|"), backslash::COMMANDS);
        assert_eq!(candidates_at(r"USE app; \t|"), [r"\timing"]);
        assert_eq!(candidates_at(r"\dt ap|"), ["app"]);
        assert_eq!(candidates_at(r"\d+ app.user|"), candidates_at("DESCRIBE TABLE app.user|"));
        let completion = complete(r" \d users", 9, &schema(), Some("app"));
        assert_eq!((completion.start, completion.candidates[0].text.as_str()), (4, "users"));
        let help = help::text(&["BACKSLASH".to_owned()]);
        for command in backslash::COMMANDS {
            assert!(help.split_whitespace().any(|word| word == command), "{command}");
        }
    }

    #[test]
    fn completes_schema_names() {
        assert_eq!(candidates_at("SELECT * FROM us|"), ["users"]);
        assert_eq!(candidates_at("SELECT * FROM app.|"), ["users", "address"]);
        assert_eq!(candidates_at("USE s|"), ["system"]);
        assert_eq!(candidates_at("SELECT na| FROM users"), ["name"]);
        assert_eq!(candidates_at("SELECT * FROM users WHERE i|"), ["id"]);
        assert_eq!(candidates_at("INSERT INTO users (id, |"), ["name", "\"Odd\""]);
        assert_eq!(candidates_at("UPDATE users SET na|"), ["name"]);
        assert_eq!(candidates_at("COPY users (i|"), ["id"]);
        assert_eq!(candidates_at("COPY (|"), ["SELECT"]);
        assert_eq!(candidates_at("COPY (SELECT na| FROM users) TO 'x'"), ["name"]);
        assert_eq!(candidates_at("COPY (SELECT max(id) FROM us|"), ["users"]);
        assert_eq!(candidates_at("COPY (SELECT max(id) FROM users) |"), ["TO"]);
        assert_eq!(candidates_at("COPY (SELECT id FROM users) TO 'x' WITH HEAD|"), ["HEADER"]);
        assert_eq!(candidates_at("DESC TABLE us|"), ["users"]);
        assert_eq!(candidates_at("CREATE TABLE x (a addr|"), ["address"]);
        assert_eq!(candidates_at("SELECT * FROM users WHERE id = 1 ORD|"), ["ORDER BY"]);
        assert_eq!(candidates_at("SELECT * FROM users GROUP BY id HA|"), ["HAVING"]);
        assert_eq!(candidates_at("SELECT * FROM users WHERE id = 1 OR name IS NOT |"), ["NULL"]);
    }

    #[test]
    fn completes_transactions() {
        assert_eq!(candidates_at("BEGIN T|"), ["TRANSACTION"]);
        assert_eq!(candidates_at("BEGIN TRANSACTION L|"), ["LET"]);
        assert_eq!(candidates_at("BEGIN TRANSACTION LET a = (SELECT na| FROM users);"), ["name"]);
        let read = "BEGIN TRANSACTION\nLET a = (SELECT * FROM other WHERE k = 1);\n";
        assert_eq!(candidates_at(&format!("{read}IF a.v = 1 T|")), ["THEN"]);
        let unterminated = read.replace(';', "");
        assert_eq!(candidates_at(&format!("{unterminated}IF a.v = 1 T|")), ["THEN"]);
        let writes = format!("{unterminated}UPDATE users SET na| DELETE FROM other");
        assert_eq!(candidates_at(&writes), ["name"]);
        assert_eq!(candidates_at(&format!("{unterminated}COM|")), ["COMMIT TRANSACTION"]);
        let update = format!("{read}IF a.v = 1 THEN UPDATE users SET");
        assert_eq!(candidates_at(&format!("{update} na|")), ["name"]);
        assert_eq!(candidates_at(&format!("{update} name = 1; E|")), ["ELSE", "END IF"]);
        assert_eq!(candidates_at(&format!("{update} name = 1; END IF C|")), ["COMMIT TRANSACTION"]);
        assert_eq!(
            candidates_at("ALTER TABLE users WITH transactional_mo|"),
            ["transactional_mode"]
        );
        assert_eq!(candidates_at("ALTER TABLE users WITH transactional_mode = 'f|"), ["'full'"]);
    }

    #[test]
    fn completes_analytics() {
        assert_eq!(candidates_at("SELECT approx_p|"), ["approx_percentile"]);
        let select = "SELECT count(*) FROM users ALLOW FILTERING";
        assert_eq!(
            candidates_at(&format!("{select} |")),
            ["BYPASS CACHE", "USING SAMPLE", "USING TIME LIMIT", "USING TIMEOUT"]
        );
        assert_eq!(candidates_at(&format!("{select} USING S|")), ["SAMPLE"]);
    }

    #[test]
    fn completes_index_statements() {
        assert_eq!(candidates_at("CREATE INDEX i ON us|"), ["users"]);
        assert_eq!(candidates_at("CREATE CUSTOM INDEX ON app.users (KEYS(na|"), ["name"]);
        assert_eq!(candidates_at("CREATE INDEX ON users (name) |"), ["USING"]);
        assert_eq!(candidates_at("CREATE INDEX ON users (name) USING 's|"), ["'sai'"]);
        let options = "CREATE INDEX ON users (name) USING 'sai' WITH OPTIONS = {'n|";
        assert_eq!(candidates_at(options), ["'normalize'"]);
        assert_eq!(candidates_at("SELECT * FROM users ORDER BY name AN|"), ["ANN OF"]);
        assert_eq!(candidates_at("DROP INDEX IF EXISTS b|"), ["by_name"]);
        assert_eq!(candidates_at("DESC INDEX app.|"), ["by_name"]);
        assert_eq!(candidates_at("DROP MATERIALIZED VIEW b|"), ["by_email"]);
        assert_eq!(candidates_at("DESC MATERIALIZED VIEW app.|"), ["by_email"]);
    }

    #[test]
    fn completes_views_constraints_and_negations() {
        let view = "CREATE MATERIALIZED VIEW v AS SELECT * FROM users";
        assert_eq!(candidates_at(&format!("{view} |")), ["WHERE"]);
        assert_eq!(candidates_at(&format!("{view} WHERE na|")), ["name"]);
        assert_eq!(candidates_at(&format!("{view} WHERE name |")), ["IS NOT NULL", "IS NULL"]);
        assert_eq!(candidates_at(&format!("{view} WHERE id = 1 OR na|")), ["name"]);
        let key = format!("{view} WHERE name IS NOT NULL PRIMARY KEY (name, i|");
        assert_eq!(candidates_at(&key), ["id"]);
        assert_eq!(candidates_at("CREATE TABLE copies LIKE us|"), ["users"]);
        assert_eq!(candidates_at("ALTER TABLE users ALTER name C|"), ["CHECK"]);
        assert_eq!(candidates_at("SELECT * FROM users WHERE id NOT I|"), ["IN ("]);
    }

    #[test]
    fn completes_role_statements_and_masks() {
        for (text, expected) in [
            ("GRANT UN|", "UNMASK"),
            ("GRANT SELECT ON us|", "users"),
            ("GRANT EXECUTE ON ALL M|", "MBEANS"),
            ("GRANT SELECT ON KEYSPACE app |", "TO"),
            ("REVOKE SELECT ON users FROM |", "ann"),
            ("LIST ROLES OF |", "ann"),
            ("ATTACH SERVICE LEVEL olap TO |", "ann"),
            ("ALTER SERVICE_LEVEL olap WITH SH|", "SHARES"),
            ("DROP ROLE IF EXISTS |", "ann"),
            ("LOGIN a|", "ann"),
            ("CREATE ROLE bob WITH LOGIN = true AND P|", "PASSWORD ="),
            ("ALTER TABLE users ALTER na|", "name"),
            ("ALTER TABLE users ALTER name M|", "MASKED WITH"),
            ("ALTER TABLE users ALTER name MASKED WITH mask_i|", "mask_inner"),
        ] {
            assert_eq!(candidates_at(text), [expected], "{text}");
        }
    }

    #[test]
    fn completes_options_after_with() {
        assert_eq!(
            candidates_at("CREATE TABLE x (a int PRIMARY KEY) WITH gc_|"),
            ["gc_grace_seconds"]
        );
        assert_eq!(candidates_at("CREATE KEYSPACE x WITH rep|"), ["replication"]);
        assert_eq!(candidates_at("COPY users TO 'x' WITH HEAD|"), ["HEADER"]);
        assert_eq!(candidates_at("COPY users TO 'x' WITH FORMAT = R|"), ["RFC4180"]);
        assert!(candidates_at("SELECT * FROM users WHERE name = 'SEL|").is_empty());
    }

    #[test]
    fn replaces_the_partial_word() {
        let text = "SELECT 1; SELECT * FROM us";
        assert_eq!(complete(text, text.len(), &schema(), Some("app")).start, 24);
        let text = "INSERT INTO users (\"Od";
        let completion = complete(text, text.len(), &schema(), Some("app"));
        assert_eq!((completion.start, completion.candidates[0].text.as_str()), (19, "\"Odd\""));
    }
}
