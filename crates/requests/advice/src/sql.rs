//! Advice for SQL constructs that are errors in CQL.
//!
//! The rules match tokens, so strings, comments and quoted names never trigger them. Each matches
//! only a sequence that CQL does not allow, because many SQL keywords are ordinary names in CQL.

use std::collections::BTreeSet;

use cql_lite::lexer::{Lexer, Token, TokenKind};

const DOUBLE_QUOTES: &str = "Double quotes enclose names. Write a string in single quotes: 'text'.";
const JOIN: &str = "CQL has no joins. Query each table, or keep the columns that are read together\n\
    in one table and write them to it too.";
const ALIAS: &str = "CQL has no table aliases. Name the columns without a prefix.";
const OR: &str = "OR needs a SELECT with ALLOW FILTERING, and uses no key or index.\n\
    For several values of one column, write column IN (a, b).";
const SUBQUERY: &str = "CQL has no subqueries, UNION or INSERT ... SELECT. Run each SELECT on its \
    own.\nPass its results to IN (...), or move rows between tables with the shell's COPY.";
const OFFSET: &str = "CQL has no OFFSET. Page through the result, or continue after \
    the\nlast row with a restriction such as clustering_column > value.";
const HAVING: &str = "HAVING needs ALLOW FILTERING at the end of the query.";
const KEY_NOT_NULL: &str = "A primary key column is always required; remove NOT NULL.";
const ALTER_NOT_NULL: &str = "In ALTER TABLE, write CHECK NOT NULL, as in ADD name type CHECK NOT \
    NULL\nor ALTER name CHECK NOT NULL.";
const CHECK_PARENTHESES: &str =
    "A constraint follows its column's type, without parentheses: age int CHECK age >= 0.";
const VIEW: &str = "CQL has only materialized views. Write MATERIALIZED VIEW.";
const AUTO_INCREMENT: &str = "CQL has no auto-increment. Use a uuid column and insert uuid(), or a \
    timeuuid and now().";
const ROW_TTL: &str =
    "ScyllaDB's per-row TTL column is not supported by Helenus. Write the rows with USING TTL.";
const PRUNE: &str = "Helenus does not need ScyllaDB's PRUNE MATERIALIZED VIEW; remove the \
    statement.\nA view has no ghost rows, because every read checks the base table.";
const TYPE_LENGTH: &str =
    "CQL types have no length or precision. Write text, int or decimal alone.";
const FOREIGN_KEY: &str = "CQL has no foreign keys; remove the constraint and keep the column.";
const DATABASE: &str = "A database is called a keyspace: CREATE KEYSPACE or DROP KEYSPACE.";
const TRANSACTION: &str = "A transaction is one statement, and has no ROLLBACK: BEGIN TRANSACTION \
    ... COMMIT TRANSACTION,\nwithout a semicolon after BEGIN TRANSACTION.";
const TRANSACTION_LAYOUT: &str = "A transaction has its LETs, at most one SELECT, and then either \
    writes or one\nIF ... THEN ... END IF.";
const REFERENCE_IN_WHERE: &str = "WHERE cannot use a value that the transaction reads. Read the \
    key beforehand,\nand test in IF that it has not changed.";
const IS_NULL: &str = "IS NULL needs a SELECT with ALLOW FILTERING.\n\
    In an IF condition, write column = null.";
const NOT_EQUAL: &str = "CQL has no <>. Write column != value.";
const COUNT_DISTINCT: &str = "CQL has no count(DISTINCT ...). For an estimate, use \
    approx_count_distinct(column).\nFor one row per value, use GROUP BY column ALLOW FILTERING.";
const CURRENT_TIMESTAMP: &str = "Call it as a function: current_timestamp().";
const SEVERAL_ROWS: &str = "An INSERT writes one row. Write one INSERT for each, or load a file \
    with the shell's COPY.";
const COLUMN_LIST: &str = "An INSERT must name its columns: INSERT INTO t (a, b) VALUES (1, 2).";
const DELETE_ALL: &str = "DELETE needs a WHERE clause. To delete every row, use TRUNCATE.";
const EXPLAIN_ANALYZE: &str = "EXPLAIN alone shows the plan. To time each step, trace the \
    statement:\nin the shell, enter TRACING ON.";
const ADD_COLUMN: &str = "Omit the word COLUMN: ALTER TABLE t ADD name type.";
const UNIQUE_INDEX: &str = "CQL has no unique indexes. Make the column the primary key of a table, \
    and\nclaim each value with INSERT ... IF NOT EXISTS, or in a transaction.";
const INTEGER: &str = "The integer types are tinyint, smallint, int, bigint and varint.";
const NO_TABLE: &str = "A SELECT of columns needs FROM and a table.";
const ORDER_BY: &str = "Rows are sorted only within a partition, by its clustering columns. For \
    any other\norder, add ALLOW FILTERING, which reads all selected rows. To read only \
    the\nfirst ones of a partition, create a materialized view that is clustered in that order.";
const RESULT_ALIAS: &str = "To use an alias in GROUP BY or ORDER BY, add ALLOW FILTERING.";
const GROUP_BY: &str = "To group by any columns or expressions, add ALLOW FILTERING. The groups are \
    then\nheld in memory until all selected rows are read.";
const RENAME_TABLE: &str = "A table cannot be renamed. Create another with CREATE TABLE new LIKE \
    old,\nand move the rows with the shell's COPY.";
const RENAME_COLUMN: &str = "Omit the word COLUMN: ALTER TABLE t RENAME a TO b. Only primary key \
    columns can be renamed.";
const UNDROP: &str = "UNDROP is not a statement. On a node, run the command helenus undrop \
    keyspace.table.";
const HAVING_OPERAND: &str = "HAVING compares an expression with a constant. Instead of a > b, \
    write a - b > 0.";
const BACKSLASH: &str = "Backslash commands work only in helenus shell. Elsewhere, use DESCRIBE \
    TABLES\nor DESCRIBE name.";

const JOIN_WORDS: [&str; 8] =
    ["join", "inner", "left", "right", "full", "outer", "cross", "natural"];
/// The tokens other than `=` that a value follows. In a schema statement, a type may follow them.
const VALUE_OPERATORS: [&str; 9] = ["!=", "<", "<=", ">", ">=", "contains", "key", "like", "json"];
const SIZED_TYPES: [&str; 9] =
    ["varchar", "char", "text", "int", "bigint", "tinyint", "decimal", "numeric", "float"];

/// The words that start a part of a transaction.
const TRANSACTION_PARTS: [&str; 9] =
    ["let", "select", "if", "insert", "update", "delete", "else", "end", "commit"];

/// The tokens of a statement, without a leading `EXPLAIN`.
struct Tokens<'a> {
    text: &'a str,
    tokens: Vec<Token>,
    has_explain: bool,
}

/// What precedes a token.
#[derive(Default)]
struct Context {
    /// For each open bracket, whether its elements are values.
    brackets: Vec<bool>,
    is_in_selection: bool,
    has_condition: bool,
    has_values: bool,
    has_group_by: bool,
    is_in_having: bool,
    /// Whether the token is on the right side of a comparison.
    follows_comparison: bool,
    /// Whether the statement is a query with `ALLOW FILTERING`, which follows the token.
    allows_filtering: bool,
}

/// Returns the first SQL construct in `statement` and the advice for it. `is_column` tells whether
/// a name is that of a column, and so was quoted deliberately.
pub(super) fn find_sql_habit(
    statement: &str,
    is_column: &dyn Fn(&str) -> bool,
) -> Option<(Token, &'static str)> {
    let tokens = Tokens::new(statement);
    // Subqueries, OR and IS NULL are valid in a transaction.
    if tokens.is_cql_transaction() {
        return None;
    }
    let is_data_statement = tokens.is(0, &["select", "insert", "update", "delete", "begin"]);
    let defines_table = tokens.is(0, &["create", "alter"]) && tokens.is(1, &["table"]);
    if let Some((index, advice)) = tokens.check_start() {
        return Some((*tokens.tokens.get(index)?, advice));
    }
    let mut context = Context { is_in_selection: tokens.is(0, &["select"]), ..Context::default() };
    context.allows_filtering = tokens.is(0, &["select"])
        && (0..tokens.tokens.len()).any(|index| tokens.is(index, &["allow"]));
    for (index, token) in tokens.tokens.iter().enumerate().skip(1) {
        if tokens.is_quoted_value(index, &context, is_data_statement)
            && !is_column(&token.text(statement))
        {
            return Some((*token, DOUBLE_QUOTES));
        }
        let mut found = None;
        if is_data_statement && tokens.is(index, &["from"]) {
            found = tokens.check_from(index, &context);
        } else if is_data_statement {
            found = tokens.check_clause(index, &context).map(|advice| (index, advice));
        } else if defines_table {
            found = tokens.check_definition(index).map(|advice| (index, advice));
        }
        if let Some((index, advice)) = found {
            return Some((*tokens.tokens.get(index)?, advice));
        }
        tokens.advance(index, &mut context, is_data_statement);
    }
    None
}

/// Returns the cause of a syntax error at byte `offset` of a transaction, and the advice for it.
pub(super) fn find_transaction_mistake(
    statement: &str,
    offset: usize,
) -> Option<(Token, &'static str)> {
    let tokens = Tokens::new(statement);
    if !tokens.is_cql_transaction() {
        return None;
    }
    let failed = tokens.tokens.iter().position(|token| token.start == offset)?;
    if let Some(variable) = tokens.find_reference_in_where(failed) {
        return Some((*tokens.tokens.get(variable)?, REFERENCE_IN_WHERE));
    }
    let follows_end_if = tokens.is(failed.saturating_sub(2), &["end"])
        && tokens.is(failed.saturating_sub(1), &["if"]);
    let lacks_parenthesis = tokens.is(failed.saturating_sub(1), &["="]);
    if follows_end_if || (tokens.is(failed, &TRANSACTION_PARTS) && !lacks_parenthesis) {
        return Some((*tokens.tokens.get(failed)?, TRANSACTION_LAYOUT));
    }
    None
}

/// The starts of Cassandra's messages about searches, with their advice.
const SEARCH_ADVICE: [(&str, &str); 5] = [
    ("ANN ordering by vector requires all", "Add ALLOW FILTERING, or index those columns."),
    ("ANN ordering by vector requires the column", "Its index must be created with USING 'sai'."),
    ("Top-K queries must have a limit", "Add a LIMIT of at most 1000."),
    ("Properties specified [analyzer]", "An analyzer needs USING 'fulltext_index'."),
    ("Unable to find custom indexer class", "The usual classes are 'sai' and 'fulltext_index'."),
];

/// Returns the advice for a mistake that the error `message` identifies.
pub(super) fn advice_for_message(message: &str, statement: &str) -> Option<&'static str> {
    if statement.trim_start().starts_with('\\') {
        return Some(BACKSLASH);
    }
    let lacks_from = ["'<EOF>' expecting K_FROM", "';' expecting K_FROM"];
    if lacks_from.iter().any(|text| message.contains(text))
        && Tokens::new(statement).is(0, &["select"])
    {
        return Some(NO_TABLE);
    }
    if let Some((_, advice)) = SEARCH_ADVICE.iter().find(|(start, _)| message.starts_with(start)) {
        return Some(advice);
    }
    let starts_with = |texts: &[&str]| texts.iter().any(|text| message.starts_with(text));
    let is_order = starts_with(&[
        "ORDER BY is only supported",
        "ORDER BY with 2ndary indexes",
        "Order by ",
        "Unsupported order by relation",
    ]);
    let is_group = starts_with(&[
        "Group by ",
        "Functions are only supported on the last element of the GROUP BY",
        "Only monotonic functions are supported in the GROUP BY",
    ]);
    if let Some(name) = message.strip_prefix("Undefined column name ") {
        let name = [name.split(' ').next()?];
        let tokens = Tokens::new(statement);
        let follows = |word| {
            (1..tokens.tokens.len()).any(|at| tokens.is(at - 1, &[word]) && tokens.is(at, &name))
        };
        return (follows("as") && follows("by")).then_some(RESULT_ALIAS);
    }
    if is_order || is_group {
        let tokens = Tokens::new(statement);
        let has = |word| (0..tokens.tokens.len()).any(|index| tokens.is(index, &[word]));
        if has("bm25") {
            return is_order
                .then_some("To sort by relevance, write ORDER BY BM25(column, 'words').");
        }
        // ALLOW FILTERING does not help with these.
        let is_excluded = has("distinct") || has("partition") && has("per") || has("transaction");
        return (!is_excluded).then_some(if is_order { ORDER_BY } else { GROUP_BY });
    }
    // A user-defined type can have the name of a type of SQL.
    let (_keyspace, name) = message.strip_prefix("Unknown type ")?.split_once('.')?;
    match name {
        "integer" => Some(INTEGER),
        "smallserial" | "serial" | "bigserial" => Some(AUTO_INCREMENT),
        _ => None,
    }
}

impl<'a> Tokens<'a> {
    fn new(text: &'a str) -> Self {
        let mut lexer = Lexer::new(text);
        let mut tokens = Vec::new();
        let mut has_explain = false;
        while let Ok(token) = lexer.next_token()
            && token.kind != TokenKind::End
        {
            if tokens.is_empty() && token.source(text).eq_ignore_ascii_case("explain") {
                has_explain = true;
            } else {
                tokens.push(token);
            }
        }
        Tokens { text, tokens, has_explain }
    }

    /// Returns the text of a token, including any quotes, or nothing after the last one.
    fn source(&self, index: usize) -> &'a str {
        self.tokens.get(index).map_or("", |token| token.source(self.text))
    }

    fn kind(&self, index: usize) -> TokenKind {
        self.tokens.get(index).map_or(TokenKind::End, |token| token.kind)
    }

    /// Returns whether a token is one of `words`, which are unquoted words or symbols.
    fn is(&self, index: usize, words: &[&str]) -> bool {
        words.iter().any(|word| self.source(index).eq_ignore_ascii_case(word))
    }

    fn is_word(&self, index: usize) -> bool {
        use TokenKind::{Identifier, Keyword, QuotedName};
        matches!(self.kind(index), Identifier | Keyword(_) | QuotedName)
    }

    fn is_unsigned(&self, index: usize) -> bool {
        self.kind(index) == TokenKind::Integer && !self.source(index).starts_with('-')
    }

    /// Returns whether a token ends the statement. An invalid character also ends the tokens, so
    /// this examines the text.
    fn is_last(&self, index: usize) -> bool {
        let rest = self.tokens.get(index).and_then(|token| self.text.get(token.end..));
        rest.is_some_and(|rest| matches!(rest.trim(), "" | ";"))
    }

    fn advance(&self, index: usize, context: &mut Context, is_data_statement: bool) {
        match self.source(index).to_ascii_lowercase().as_str() {
            "(" => {
                let holds_values = is_data_statement && self.is(index - 1, &["values", "in"]);
                context.brackets.push(holds_values);
            }
            "[" | "{" => context.brackets.push(true),
            ")" | "]" | "}" => {
                context.brackets.pop();
            }
            "from" => context.is_in_selection = false,
            "where" | "if" => context.has_condition = true,
            "values" | "json" => context.has_values = true,
            "having" if !context.is_in_selection && self.starts_having(index) => {
                context.is_in_having = true;
                context.follows_comparison = false;
            }
            "order" | "per" | "limit" | "allow" => context.is_in_having = false,
            "=" | "!=" | "<" | "<=" | ">" | ">=" => context.follows_comparison = true,
            "and" | "or" => context.follows_comparison = false,
            "by" => context.has_group_by |= self.is(index - 1, &["group"]),
            _ => {}
        }
    }

    /// Returns whether the word `having` starts a clause, rather than naming a table or column.
    fn starts_having(&self, index: usize) -> bool {
        !self.is(index - 1, &["from", "where", "and", "or", "by", ".", ",", "(", ":"])
    }

    /// Returns whether a token of an operand is a column, an alias or the `*` of `count(*)`.
    fn refers_to_rows(&self, index: usize) -> bool {
        let starts_operand =
            self.is(index - 1, &["=", "!=", "<", "<=", ">", ">=", "(", "+", "-", "*", "/"]);
        let is_name = self.kind(index) == TokenKind::Identifier && !self.is(index + 1, &["(", "."]);
        starts_operand && (is_name || self.is(index, &["*"]))
    }

    /// Returns whether a token is a quoted name in a place where only a value can be.
    fn is_quoted_value(&self, index: usize, context: &Context, is_data_statement: bool) -> bool {
        let is_quoted =
            matches!(self.kind(index), TokenKind::QuotedName | TokenKind::EmptyQuotedName);
        is_quoted && self.must_be_value(index, context, is_data_statement)
    }

    /// Returns whether a token is in a place where only a value can be.
    fn must_be_value(&self, index: usize, context: &Context, is_data_statement: bool) -> bool {
        // Functions, fields and the column in `c = c + 1` are names.
        let is_name = self.is(index + 1, &["(", ".", ":", "+", "-"])
            || self.kind(index + 1) == TokenKind::Integer;
        if is_name || context.is_in_selection {
            return false;
        }
        let previous = index - 1;
        let is_in_values = context.brackets.last() == Some(&true);
        // Without a key before it, a colon starts a named bind marker.
        let follows_key = self.is(previous, &[":"])
            && !self.is(previous.saturating_sub(1), &["(", "[", "{", ",", ":"]);
        self.is(previous, &["="])
            || (is_data_statement && self.is(previous, &VALUE_OPERATORS))
            || (is_in_values && (follows_key || self.is(previous, &["(", "[", "{", ","])))
    }

    /// Returns whether the statement starts and ends like a transaction of CQL, unlike one of SQL.
    fn is_cql_transaction(&self) -> bool {
        let is_commit = |index| self.is(index, &["commit"]) && self.is(index + 1, &["transaction"]);
        self.is(0, &["begin"])
            && self.is(1, &["transaction"])
            && !self.is(2, &[";"])
            && (2..self.tokens.len()).any(is_commit)
    }

    /// Finds a variable of a `LET` in the `WHERE` clause that reaches the token at `end`.
    fn find_reference_in_where(&self, end: usize) -> Option<usize> {
        let boundaries = ["where", "if", ";", "select", "insert", "update", "delete"];
        let clause = (0..end).rfind(|index| self.is(*index, &boundaries))?;
        if !self.is(clause, &["where"]) {
            return None;
        }
        let mut variables = BTreeSet::new();
        for index in 0..clause {
            if self.is(index, &["let"]) && self.is(index + 2, &["="]) {
                variables.insert(self.source(index + 1).to_ascii_lowercase());
            }
        }
        let is_variable = |index| variables.contains(&self.source(index).to_ascii_lowercase());
        (clause..end).find(|index| is_variable(*index) && self.is(index + 1, &["."]))
    }

    /// Finds a construct that the first tokens of a statement identify.
    fn check_start(&self) -> Option<(usize, &'static str)> {
        // The table's own name in `INSERT INTO`, `DELETE FROM` and `ALTER TABLE`.
        let table = if self.is(3, &["."]) { 4 } else { 2 };
        let found = match self.source(0).to_ascii_lowercase().as_str() {
            "create" | "drop" if self.is(1, &["database"]) => (1, DATABASE),
            "create" | "alter" | "drop" if self.is(1, &["view"]) => (1, VIEW),
            "create" if self.is(1, &["unique"]) && self.is(2, &["index"]) => (1, UNIQUE_INDEX),
            "begin" if self.is(1, &[";"]) => (0, TRANSACTION),
            "begin" | "start" if self.is(1, &["transaction", "work"]) => (0, TRANSACTION),
            "commit" | "rollback" => (0, TRANSACTION),
            "alter" if self.is(1, &["table"]) && self.is(table + 1, &["ttl"]) => {
                (table + 1, ROW_TTL)
            }
            "prune" if self.is(1, &["materialized"]) => (0, PRUNE),
            "undrop" => (0, UNDROP),
            "rename" if self.is(1, &["table"]) => (0, RENAME_TABLE),
            "analyze" if self.has_explain => (0, EXPLAIN_ANALYZE),
            "insert" if self.is(1, &["into"]) && self.is(table + 1, &["values"]) => {
                (table + 1, COLUMN_LIST)
            }
            "delete" if self.is(1, &["from"]) && self.is_last(table) => (0, DELETE_ALL),
            _ => return None,
        };
        Some(found)
    }

    /// Finds a join or an alias after the table that follows the `FROM` at `from`.
    fn check_from(&self, from: usize, context: &Context) -> Option<(usize, &'static str)> {
        if !self.is_word(from + 1) {
            return None;
        }
        let after_table = if self.is(from + 2, &["."]) { from + 4 } else { from + 2 };
        let has_as = self.is(after_table, &["as"]);
        let alias = after_table + usize::from(has_as);
        let has_alias = self.kind(alias) == TokenKind::Identifier && !self.is(alias, &JOIN_WORDS);
        let after_alias = alias + usize::from(has_alias);
        let mut join_words = (after_alias..).take_while(|index| self.is(*index, &JOIN_WORDS));
        if self.is(after_alias, &[","]) || join_words.any(|index| self.is(index, &["join"])) {
            return Some((after_table, JOIN));
        }
        // Any other word may be a misspelled keyword.
        let is_prefix = |index| self.is(index, &[self.source(alias)]) && self.is(index + 1, &["."]);
        // Only the first FROM searches backwards, which keeps the time linear.
        let is_used = context.is_in_selection && (0..from).any(is_prefix);
        let is_alias = has_alias && (has_as || self.is(after_alias, &["where"]) || is_used);
        is_alias.then_some((after_table, ALIAS))
    }

    fn check_clause(&self, index: usize, context: &Context) -> Option<&'static str> {
        let previous = index - 1;
        let next = index + 1;
        let is_between_rows = self.is(0, &["insert"])
            && context.has_values
            && context.brackets.is_empty()
            && self.is(previous, &[")"])
            && self.is(next, &["("]);
        let is_in_count =
            self.is(previous, &["("]) && self.is(previous.saturating_sub(1), &["count"]);
        let advice = match self.source(index).to_ascii_lowercase().as_str() {
            "or" | "having" | "is" if context.allows_filtering => return None,
            _ if context.is_in_having
                && context.follows_comparison
                && self.refers_to_rows(index) =>
            {
                HAVING_OPERAND
            }
            "or" if context.has_condition => OR,
            "select" if self.is(previous, &["(", "union", "all"]) => SUBQUERY,
            "select" if self.is(0, &["insert"]) && !context.has_values => SUBQUERY,
            "offset" if self.is_unsigned(next) && !context.is_in_selection => OFFSET,
            "," if self.is(previous.saturating_sub(1), &["limit"]) && self.is_unsigned(next) => {
                OFFSET
            }
            "having" if context.has_group_by && !self.is(previous, &["by", ",", "("]) => HAVING,
            "," if is_between_rows => SEVERAL_ROWS,
            "is" if context.has_condition && self.is(next, &["null"]) => IS_NULL,
            "<" if context.has_condition && self.is(next, &[">"]) => NOT_EQUAL,
            "distinct" if is_in_count && self.is_word(next) => COUNT_DISTINCT,
            "current_timestamp" if self.must_be_value(index, context, true) => CURRENT_TIMESTAMP,
            _ => return None,
        };
        Some(advice)
    }

    fn check_definition(&self, index: usize) -> Option<&'static str> {
        let next = index + 1;
        let is_name = self.is(index - 1, &["(", ",", ".", "table", "exists", "add", "drop", "to"]);
        // In `ADD column text STATIC`, the column is named `column`.
        let precedes_name_and_type = self.is_word(next)
            && self.is_word(next + 1)
            && !self.is(next + 1, &["static", "masked", "check"]);
        let allows_not_null = self.is(index - 1, &["check", "and"])
            || (self.is(0, &["create"])
                && !self.is(index - 1, &["key"])
                && !self.is(next + 1, &["primary"]));
        let is_misplaced_not_null = self.is(next, &["null"]) && !allows_not_null;
        let advice = match self.source(index).to_ascii_lowercase().as_str() {
            "not" if is_misplaced_not_null && self.is(0, &["create"]) => KEY_NOT_NULL,
            "not" if is_misplaced_not_null => ALTER_NOT_NULL,
            "check" if !is_name && self.is(next, &["("]) => CHECK_PARENTHESES,
            "column" if self.is(index - 1, &["add"]) && precedes_name_and_type => ADD_COLUMN,
            "rename" if !is_name && self.is(next, &["to"]) => RENAME_TABLE,
            "column" if self.is(index - 1, &["rename"]) && self.is(next + 1, &["to"]) => {
                RENAME_COLUMN
            }
            "auto_increment" | "autoincrement" if !is_name => AUTO_INCREMENT,
            "ttl"
                if self.is(index - 1, &["timestamp", "bigint", "int"])
                    && (self.is(next, &[",", ")"]) || self.is_last(index)) =>
            {
                ROW_TTL
            }
            "foreign" if self.is(next, &["key"]) && self.is(next + 1, &["("]) => FOREIGN_KEY,
            "references" if !is_name && self.is_word(next) && self.is(next + 1, &["("]) => {
                FOREIGN_KEY
            }
            "(" if self.is(index - 1, &SIZED_TYPES) && self.is_unsigned(next) => TYPE_LENGTH,
            _ => return None,
        };
        Some(advice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice(statement: &str) -> Option<&'static str> {
        find_sql_habit(statement, &|_| false).map(|(_, advice)| advice)
    }

    #[test]
    fn sql_habits_get_advice() {
        for (statement, expected) in [
            (r#"SELECT * FROM t WHERE name = "bob""#, DOUBLE_QUOTES),
            (r#"SELECT * FROM t WHERE name IN ('a', "b") LIMIT 1"#, DOUBLE_QUOTES),
            (r#"INSERT INTO t ("K", v) VALUES (1, "")"#, DOUBLE_QUOTES),
            (r#"UPDATE t SET v = "x" WHERE k = 1"#, DOUBLE_QUOTES),
            (r#"ALTER KEYSPACE k WITH replication = {'class': "SimpleStrategy"}"#, DOUBLE_QUOTES),
            (r#"ALTER TABLE t WITH comment = "text""#, DOUBLE_QUOTES),
            ("SELECT * FROM a JOIN b ON a.k = b.k", JOIN),
            ("explain SELECT x.* FROM ks.a AS x left outer join b y ON x.k = y.k", JOIN),
            ("SELECT x.k FROM a x INNER JOIN b y USING (k)", JOIN),
            ("SELECT * FROM a x, b y WHERE x.k = y.k", JOIN),
            ("SELECT x.k FROM a x", ALIAS),
            ("SELECT * FROM t WHERE (k = 1 or k = 2)", OR),
            ("DELETE FROM t WHERE k IN (SELECT k FROM u)", SUBQUERY),
            ("INSERT INTO t (k) SELECT k FROM u", SUBQUERY),
            ("SELECT * FROM t LIMIT 10 OFFSET 20", OFFSET),
            ("SELECT * FROM t LIMIT 20, 10", OFFSET),
            ("SELECT k, count(*) FROM t GROUP BY k HAVING count(*) > 1", HAVING),
            ("CREATE TABLE t (k int PRIMARY KEY NOT NULL)", KEY_NOT_NULL),
            ("ALTER TABLE t ADD v int NOT NULL", ALTER_NOT_NULL),
            ("ALTER TABLE t ALTER v SET NOT NULL", ALTER_NOT_NULL),
            ("CREATE TABLE t (k int PRIMARY KEY, v int CHECK (v > 0))", CHECK_PARENTHESES),
            ("CREATE VIEW v AS SELECT * FROM t", VIEW),
            ("CREATE TABLE t (k int PRIMARY KEY AUTO_INCREMENT)", AUTO_INCREMENT),
            ("ALTER TABLE t ADD v VARCHAR(20)", TYPE_LENGTH),
            ("CREATE TABLE t (k int PRIMARY KEY, FOREIGN KEY (k) REFERENCES u (k))", FOREIGN_KEY),
            ("CREATE DATABASE shop", DATABASE),
            ("BEGIN; DELETE FROM t WHERE k = 1; ROLLBACK", TRANSACTION),
            ("begin transaction", TRANSACTION),
            ("BEGIN TRANSACTION; DELETE FROM t WHERE k = 1; COMMIT TRANSACTION", TRANSACTION),
            ("START TRANSACTION", TRANSACTION),
            ("COMMIT", TRANSACTION),
            ("ROLLBACK", TRANSACTION),
            ("SELECT * FROM t WHERE v IS NULL", IS_NULL),
            ("SELECT * FROM t WHERE v <> 1", NOT_EQUAL),
            ("SELECT count(DISTINCT v) FROM t", COUNT_DISTINCT),
            ("INSERT INTO t (k, v) VALUES (1, CURRENT_TIMESTAMP)", CURRENT_TIMESTAMP),
            ("UPDATE t SET v = CURRENT_TIMESTAMP WHERE k = 1", CURRENT_TIMESTAMP),
            ("INSERT INTO t (k, v) VALUES (1, 1), (2, 2)", SEVERAL_ROWS),
            ("INSERT INTO ks.t VALUES (1, 1)", COLUMN_LIST),
            ("DELETE FROM t", DELETE_ALL),
            ("DELETE FROM ks.t;", DELETE_ALL),
            ("EXPLAIN ANALYZE SELECT * FROM t", EXPLAIN_ANALYZE),
            ("ALTER TABLE t ADD COLUMN v text", ADD_COLUMN),
            ("ALTER TABLE ks.t RENAME TO u", RENAME_TABLE),
            ("RENAME TABLE t TO u", RENAME_TABLE),
            ("ALTER TABLE t RENAME COLUMN a TO b", RENAME_COLUMN),
            ("CREATE TABLE t (k int, expires timestamp TTL, PRIMARY KEY (k))", ROW_TTL),
            ("ALTER TABLE t ADD expires bigint TTL", ROW_TTL),
            ("ALTER TABLE ks.t TTL expires", ROW_TTL),
            ("PRUNE MATERIALIZED VIEW ks.v WHERE k = 1", PRUNE),
            ("UNDROP TABLE t", UNDROP),
            ("SELECT k FROM t GROUP BY k HAVING a > b ALLOW FILTERING", HAVING_OPERAND),
            ("SELECT sum(a) FROM t HAVING max(a) = 2 * min(b) ALLOW FILTERING", HAVING_OPERAND),
            ("SELECT sum(a) FROM t HAVING sum(a) < count(*) ALLOW FILTERING", HAVING_OPERAND),
            ("CREATE UNIQUE INDEX ON t (v)", UNIQUE_INDEX),
        ] {
            assert!(cql_lite::parse(statement).is_err(), "{statement}");
            assert_eq!(advice(statement), Some(expected), "{statement}");
        }
    }

    #[test]
    fn unknown_sql_types_get_advice() {
        assert_eq!(advice_for_message("Unknown type ks.integer", ""), Some(INTEGER));
        assert_eq!(advice_for_message("Unknown type ks.serial", ""), Some(AUTO_INCREMENT));
        assert_eq!(advice_for_message("Unknown type serial.address", ""), None);
        assert_eq!(advice_for_message("table ks.serial does not exist", ""), None);
    }

    #[test]
    fn strings_names_and_other_mistakes_get_no_advice() {
        for statement in [
            r#"SELECT "or", ["A"] FROM "join" WHERE "B" = 'a OR "b" JOIN c' /* OR */ LIMT 1"#,
            r#"UPDATE t SET "C" = "C" + 1, u = {"F": :"V"}, v = "Fn"(1) WHERE k = :"K" x"#,
            r#"INSERT INTO t ("A", "B") VALUES (:"A", ("Type") ?) x"#,
            r#"CREATE INDEX ON t (VALUES("M")) x"#,
            r#"CREATE TABLE t (k frozen<"Type">, auto_increment int, references text"#,
            "SELECT join, offset, having FROM join WHERE offset = 1 GROUP BY having x",
            "SELECT * FROM t WHERE a = 1 OR b IS NULL LIMT 1 ALLOW FILTERING",
            "SELECT * FROM t WHRE k = 1",
            "SELECT * FROM t SELECT * FROM u",
            "CREATE OR REPLACE FUNCTON f",
            "BEGIN BACTH DELETE FROM t WHERE k = 1; APPLY BATCH",
            "BEGIN TRANSACTION LET a = (SELECT * FROM t); IF a IS NULL THN COMMIT TRANSACTION",
            "SELECT k FROM t WHERE k = 1 HAVING max(a) > abs(:b) AND (c < 1) LIMT 1 ALLOW FILTERING",
            "SELECT k FROM t WHERE having > b ALLOW FILTERING",
            "ALTER TABLE t RENAME column TO b x",
            "ANALYZE t",
            "DELETE FROM t WHRE k = 1",
            "DELETE FROM t # WHERE k = 1",
            "DELETE v FROM t",
            "SELECT * FROM t WHERE v NOT IN (1, 2) LIMT 1",
            "CREATE TABLE check (k int PRIMARY KEY) x",
            "ALTER TABLE t ADD column text STATIC x",
            "CREATE TABLE t (k int PRIMARY KEY, v int NOT NULL, w int CHECK NOT NULL x",
            "SELECT count(distinct), current_timestamp FROM t WHERE current_timestamp = 1 x",
            "INSERT INTO t (current_timestamp) VALUES (current_timestamp()) x",
            "INSERT INTO t (a, b) VALUES ((1, 2), (3, 4)) IF NOT EXISTS x",
            "",
        ] {
            assert_eq!(advice(statement), None, "{statement}");
        }
    }
}
