//! The syntax of the COPY command.

use cql_lite::lexer::{Lexer, Symbol, TokenKind};

use super::error::CopySyntaxError;

type Result<T> = std::result::Result<T, CopySyntaxError>;

/// The words that end an expression.
const CLAUSE_WORDS: [&str; 4] = ["AND", "SET", "USING", "WITH"];

/// What a COPY command copies.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CopySubject {
    Table {
        keyspace: Option<String>,
        name: String,
    },
    /// The text of a SELECT, which can only be exported.
    Query(String),
}

/// An entry of the column list.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ListedColumn {
    pub(super) name: String,
    /// The type of a field that only expressions use.
    pub(super) ty: Option<String>,
}

/// The text of the expressions of an import.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Expressions {
    /// From `SET`, each after the name of its column.
    pub(super) columns: Vec<(String, String)>,
    /// From `USING`.
    pub(super) write_time: Option<String>,
    pub(super) ttl: Option<String>,
}

/// A parsed COPY command.
#[derive(Debug)]
pub(super) struct CopyCommand {
    pub(super) subject: CopySubject,
    /// Empty if there is no list.
    pub(super) columns: Vec<ListedColumn>,
    pub(super) is_export: bool,
    /// The file path, or `None` for STDIN or STDOUT.
    pub(super) file: Option<String>,
    pub(super) expressions: Expressions,
    /// The WITH clause: names in upper case, and values.
    pub(super) options: Vec<(String, String)>,
}

/// Returns whether `text`, which may be malformed, is a `COPY … FROM STDIN`.
pub(crate) fn reads_stdin(text: &str) -> bool {
    let mut parser = CopyParser { text, lexer: Lexer::new(text) };
    while let Some((kind, word)) = parser.next_token() {
        if kind != TokenKind::String
            && word.eq_ignore_ascii_case("FROM")
            && parser.eat_word("STDIN")
        {
            return true;
        }
    }
    false
}

/// Parses a COPY command.
pub(super) fn parse(text: &str) -> Result<CopyCommand> {
    let mut parser = CopyParser { text, lexer: Lexer::new(text) };
    parser.next_token();
    let subject = parser.subject()?;
    let is_query = matches!(subject, CopySubject::Query(_));
    let columns = if is_query { Vec::new() } else { parser.columns()? };
    let is_export = match parser.word().as_str() {
        "TO" => true,
        _ if is_query => return Err(CopySyntaxError::Expected("TO after the query")),
        "FROM" => false,
        _ => return Err(CopySyntaxError::Expected("TO or FROM after the table name")),
    };
    let (kind, file) = parser.next_token().ok_or(CopySyntaxError::Missing("file name"))?;
    let file = match (kind, file.to_ascii_uppercase().as_str()) {
        (TokenKind::String | TokenKind::QuotedName, _) => Some(file),
        (_, "STDIN") if !is_export => None,
        (_, "STDOUT") if is_export => None,
        _ => {
            return Err(CopySyntaxError::Expected("a file name in single quotes, STDIN or STDOUT"));
        }
    };
    let mut expressions = Expressions::default();
    let mut options = Vec::new();
    while let Some((_, word)) = parser.next_token() {
        match word.to_ascii_uppercase().as_str() {
            "WITH" => parser.options(&mut options)?,
            "SET" if !is_export => parser.assignments(&mut expressions.columns)?,
            "USING" if !is_export => parser.times(&mut expressions)?,
            _ => {
                let expected = if options.is_empty() { "WITH" } else { "AND" };
                return Err(CopySyntaxError::Unexpected { expected, found: word });
            }
        }
    }
    if is_export && columns.iter().any(|column| column.ty.is_some()) {
        return Err(CopySyntaxError::OnlyForImport("a type in the column list"));
    }
    Ok(CopyCommand { subject, columns, is_export, file, expressions, options })
}

struct CopyParser<'a> {
    text: &'a str,
    lexer: Lexer<'a>,
}

impl CopyParser<'_> {
    /// Returns the next token's kind and text, or `None` at the end of input.
    fn next_token(&mut self) -> Option<(TokenKind, String)> {
        let token = self.lexer.next_token().ok().filter(|token| token.kind != TokenKind::End)?;
        Some((token.kind, token.text(self.text)))
    }

    fn word(&mut self) -> String {
        self.next_token().map_or_else(String::new, |(_, text)| text.to_ascii_uppercase())
    }

    fn eat_symbol(&mut self, symbol: Symbol) -> bool {
        let mut lookahead = self.lexer;
        let found = lookahead.next_token().is_ok_and(|token| token.kind == symbol.into());
        if found {
            self.lexer = lookahead;
        }
        found
    }

    fn name(&mut self, description: &'static str) -> Result<String> {
        match self.next_token() {
            Some((TokenKind::QuotedName, text)) => Ok(text),
            Some((TokenKind::Identifier | TokenKind::Keyword(_), text)) => {
                Ok(text.to_ascii_lowercase())
            }
            _ => Err(CopySyntaxError::Missing(description)),
        }
    }

    fn subject(&mut self) -> Result<CopySubject> {
        if self.eat_symbol(Symbol::OpenParen) {
            return Ok(CopySubject::Query(self.query()?));
        }
        let first = self.name("table name")?;
        if !self.eat_symbol(Symbol::Dot) {
            return Ok(CopySubject::Table { keyspace: None, name: first });
        }
        Ok(CopySubject::Table { keyspace: Some(first), name: self.name("table name")? })
    }

    /// Returns the SELECT after an opening parenthesis, and consumes the closing one.
    fn query(&mut self) -> Result<String> {
        let start = self.lexer.offset();
        // Another statement could write, and would be repeated after a timeout.
        if self.word() != "SELECT" {
            return Err(CopySyntaxError::Expected("SELECT after '('"));
        }
        let mut depth = 1;
        let mut end = start;
        while depth > 0 {
            end = self.lexer.offset();
            let Some((kind, _)) = self.next_token() else {
                return Err(CopySyntaxError::Expected("')' after the query"));
            };
            depth += usize::from(kind == Symbol::OpenParen.into());
            depth -= usize::from(kind == Symbol::CloseParen.into());
        }
        Ok(self.text.get(start..end).unwrap_or_default().to_owned())
    }

    fn eat_word(&mut self, word: &str) -> bool {
        let mut lookahead = self.lexer;
        let found =
            lookahead.next_token().is_ok_and(|t| t.source(self.text).eq_ignore_ascii_case(word));
        if found {
            self.lexer = lookahead;
        }
        found
    }

    fn columns(&mut self) -> Result<Vec<ListedColumn>> {
        let mut columns: Vec<ListedColumn> = Vec::new();
        let mut has_next = self.eat_symbol(Symbol::OpenParen);
        while has_next {
            let name = self.name("column name")?;
            let ty = self.balanced_text(true);
            columns.push(ListedColumn { name, ty });
            has_next = self.eat_symbol(Symbol::Comma);
            if !has_next && !self.eat_symbol(Symbol::CloseParen) {
                return Err(CopySyntaxError::Expected("')' after the column list"));
            }
        }
        Ok(columns)
    }

    /// Returns the text up to the next comma, closing bracket or clause outside brackets, if any.
    fn balanced_text(&mut self, has_angle_brackets: bool) -> Option<String> {
        let start = self.lexer.offset();
        let mut depth = 0;
        loop {
            let mut lookahead = self.lexer;
            let Ok(token) = lookahead.next_token() else { break };
            let source = token.source(self.text);
            match source {
                "" => break,
                "(" | "[" | "{" => depth += 1,
                "<" if has_angle_brackets => depth += 1,
                ")" | "]" | "}" | "," if depth == 0 => break,
                ")" | "]" | "}" => depth -= 1,
                ">" if has_angle_brackets && depth > 0 => depth -= 1,
                _ if has_angle_brackets || depth > 0 => {}
                _ if CLAUSE_WORDS.iter().any(|word| word.eq_ignore_ascii_case(source)) => break,
                _ => {}
            }
            self.lexer = lookahead;
        }
        let text = self.text[start..self.lexer.offset()].trim();
        (!text.is_empty()).then(|| text.to_owned())
    }

    fn expression(&mut self) -> Result<String> {
        self.balanced_text(false).ok_or(CopySyntaxError::Missing("expression"))
    }

    fn assignments(&mut self, columns: &mut Vec<(String, String)>) -> Result<()> {
        loop {
            let name = self.name("column name")?;
            if columns.iter().any(|(other, _)| *other == name) {
                return Err(CopySyntaxError::Repeated(name));
            }
            if !self.eat_symbol(Symbol::Equal) {
                return Err(CopySyntaxError::MissingEquals(name));
            }
            columns.push((name, self.expression()?));
            if !self.eat_symbol(Symbol::Comma) {
                return Ok(());
            }
        }
    }

    fn times(&mut self, expressions: &mut Expressions) -> Result<()> {
        loop {
            let word = self.word();
            let target = match word.as_str() {
                "TIMESTAMP" => &mut expressions.write_time,
                "TTL" => &mut expressions.ttl,
                _ => return Err(CopySyntaxError::Expected("TIMESTAMP or TTL after USING")),
            };
            if target.replace(self.expression()?).is_some() {
                return Err(CopySyntaxError::Repeated(word));
            }
            if !self.eat_word("AND") {
                return Ok(());
            }
        }
    }

    fn options(&mut self, options: &mut Vec<(String, String)>) -> Result<()> {
        loop {
            let name = self.word();
            if !self.eat_symbol(Symbol::Equal) {
                return Err(CopySyntaxError::MissingEquals(name));
            }
            let Some((_, value)) = self.next_token() else {
                return Err(CopySyntaxError::MissingValue(name));
            };
            options.push((name, value));
            if !self.eat_word("AND") {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_every_clause() {
        let command = parse(
            "COPY ks.\"T\" (a, \"B\", c map<text, int>) FROM 'y.csv' SET d = floor(a, 1h), e = [1, 2] \
             USING TTL a + 1d AND TIMESTAMP a WITH HEADER = true AND delimiter='|'",
        );
        let command = command.unwrap();
        let table = CopySubject::Table { keyspace: Some("ks".to_owned()), name: "T".to_owned() };
        assert_eq!((command.subject, command.file.as_deref()), (table, Some("y.csv")));
        let columns = command.columns.iter().map(|c| (c.name.as_str(), c.ty.as_deref()));
        assert!(columns.eq([("a", None), ("B", None), ("c", Some("map<text, int>"))]));
        let pairs = |pairs: [(&str, &str); 2]| pairs.map(|(a, b)| (a.into(), b.into())).to_vec();
        let expected = Expressions {
            columns: pairs([("d", "floor(a, 1h)"), ("e", "[1, 2]")]),
            write_time: Some("a".to_owned()),
            ttl: Some("a + 1d".to_owned()),
        };
        assert_eq!(command.expressions, expected);
        assert_eq!(command.options, pairs([("HEADER", "true"), ("DELIMITER", "|")]));
        assert!(
            reads_stdin("copy t (a b c from stdin WITH") && !reads_stdin("COPY t FROM 'STDIN'")
        );
    }

    #[test]
    fn mistakes_are_named() {
        for (text, hint) in [
            ("COPY t", "TO or FROM"),
            ("COPY (SELECT f(a) FROM t TO 'x'", "')' after the query"),
            ("COPY (SELECT a FROM t) FROM 'x'", "TO after the query"),
            ("COPY (SELECT a FROM t) (a) TO 'x'", "TO after the query"),
            ("COPY t TO x", "single quotes"),
            ("COPY t TO 'x' HEADER = true", "expected WITH"),
            ("COPY t TO 'x' SET a = 1", "expected WITH"),
            ("COPY t (a int) TO 'x'", "only for COPY FROM"),
            ("COPY t FROM 'x' SET a = WITH HEADER = true", "missing expression"),
            ("COPY t FROM 'x' USING TTL 1 AND TTL 2", "twice"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.to_string().contains(hint), "{error}");
        }
    }
}
