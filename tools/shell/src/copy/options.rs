//! Parser for the COPY command and its options.

use std::path::Path;
use std::time::Duration;

use cql_lite::lexer::{Lexer, Symbol, TokenKind};

use super::csv::Dialect;
use super::error::{CopySyntaxError, CopyUsageError, OptionError, Suggestion};
use super::format::{Format, extension, is_gzip};
use super::literal::EMPTY_VALUE;
use crate::error::ShellError;
use crate::print::datetime;
use crate::print::value::ValueStyle;

/// Names of the supported options.
pub(crate) const OPTION_NAMES: [&str; 33] = [
    "BEGINTOKEN",
    "BOOLSTYLE",
    "CHUNKSIZE",
    "DATETIMEFORMAT",
    "DECIMALSEP",
    "DELIMITER",
    "DOUBLEPRECISION",
    "ENCODING",
    "ENDTOKEN",
    "ERRFILE",
    "ESCAPE",
    "FLOATPRECISION",
    "FORMAT",
    "HEADER",
    "INGESTRATE",
    "MAXATTEMPTS",
    "MAXBATCHSIZE",
    "MAXINSERTERRORS",
    "MAXPARSEERRORS",
    "MAXREQUESTS",
    "MAXROWS",
    "MINBATCHSIZE",
    "NULL",
    "NUMPROCESSES",
    "PAGESIZE",
    "PAGETIMEOUT",
    "PREPAREDSTATEMENTS",
    "QUOTE",
    "REPORTFREQUENCY",
    "SKIPCOLS",
    "SKIPROWS",
    "THOUSANDSSEP",
    "TTL",
];

const EXPORT_ONLY_OPTIONS: [&str; 2] = ["BEGINTOKEN", "ENDTOKEN"];
/// Options that select rows or columns, as a query does itself.
const TABLE_ONLY_OPTIONS: [&str; 3] = ["BEGINTOKEN", "ENDTOKEN", "SKIPCOLS"];
const IMPORT_ONLY_OPTIONS: [&str; 3] = ["INGESTRATE", "SKIPROWS", "TTL"];
/// Options that describe how values are written as text.
const TEXT_OPTIONS: [&str; 11] = [
    "BOOLSTYLE",
    "DATETIMEFORMAT",
    "DECIMALSEP",
    "DELIMITER",
    "DOUBLEPRECISION",
    "ESCAPE",
    "FLOATPRECISION",
    "HEADER",
    "NULL",
    "QUOTE",
    "THOUSANDSSEP",
];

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

/// A parsed COPY command.
#[derive(Debug)]
pub(super) struct CopyCommand {
    pub(super) subject: CopySubject,
    /// The listed columns; empty means all columns.
    pub(super) columns: Vec<String>,
    pub(super) is_export: bool,
    /// The file path, or `None` for STDIN or STDOUT.
    pub(super) file: Option<String>,
    pub(super) options: CopyOptions,
    /// Whether the format was specified, and not derived from the file name.
    pub(super) has_explicit_format: bool,
    /// Describes options that have no effect.
    pub(super) warnings: Vec<String>,
}

/// Options from the WITH clause, with defaults applied.
#[derive(Debug, Clone)]
pub(super) struct CopyOptions {
    pub(super) format: Format,
    pub(super) header: bool,
    pub(super) dialect: Dialect,
    pub(super) style: ValueStyle,
    pub(super) rows_max: u64,
    pub(super) skip_rows: u64,
    pub(super) skip_columns: Vec<String>,
    pub(super) begin_token: i64,
    pub(super) end_token: i64,
    pub(super) connections: usize,
    pub(super) in_flight_max: usize,
    pub(super) chunk_rows: usize,
    pub(super) batch_rows_max: usize,
    pub(super) batch_rows_min: usize,
    pub(super) rows_per_second: Option<u64>,
    pub(super) page_size: i32,
    pub(super) page_timeout: Duration,
    pub(super) attempts_max: u32,
    pub(super) ttl: Option<u32>,
    pub(super) error_file: Option<String>,
    pub(super) parse_errors_max: u64,
    pub(super) insert_errors_max: u64,
    pub(super) report_interval: Duration,
}

impl Default for CopyOptions {
    fn default() -> Self {
        CopyOptions {
            format: Format::Csv,
            header: false,
            dialect: Dialect { escape: b'\\', ..Dialect::default() },
            style: ValueStyle { empty: EMPTY_VALUE, ..ValueStyle::file() },
            rows_max: u64::MAX,
            skip_rows: 0,
            skip_columns: Vec::new(),
            begin_token: i64::MIN,
            end_token: i64::MAX,
            connections: 4,
            in_flight_max: 128,
            chunk_rows: 5_000,
            batch_rows_max: 20,
            batch_rows_min: 10,
            rows_per_second: None,
            page_size: 5_000,
            page_timeout: Duration::from_secs(10),
            attempts_max: 5,
            ttl: None,
            error_file: None,
            parse_errors_max: u64::MAX,
            insert_errors_max: 1_000,
            report_interval: Duration::from_millis(250),
        }
    }
}

/// Parses a COPY command.
pub(super) fn parse(text: &str) -> Result<CopyCommand, ShellError> {
    let mut parser = CopyParser { text, lexer: Lexer::new(text) };
    parser.next_token();
    let subject = parser.subject()?;
    let is_query = matches!(subject, CopySubject::Query(_));
    let mut columns = Vec::new();
    if !is_query && parser.eat_symbol(Symbol::OpenParen) {
        loop {
            columns.push(parser.name("column name")?);
            if !parser.eat_symbol(Symbol::Comma) {
                break;
            }
        }
        if !parser.eat_symbol(Symbol::CloseParen) {
            return Err(CopySyntaxError::Expected("')' after the column list").into());
        }
    }
    let is_export = match parser.word().as_str() {
        "TO" => true,
        _ if is_query => return Err(CopySyntaxError::Expected("TO after the query").into()),
        "FROM" => false,
        _ => return Err(CopySyntaxError::Expected("TO or FROM after the table name").into()),
    };
    let (kind, file) = parser.next_token().ok_or(CopySyntaxError::Missing("file name"))?;
    let file = match (kind, file.to_ascii_uppercase().as_str()) {
        (TokenKind::String | TokenKind::QuotedName, _) => Some(file),
        (_, "STDIN") if !is_export => None,
        (_, "STDOUT") if is_export => None,
        _ => {
            let expected = "a file name in single quotes, STDIN or STDOUT";
            return Err(CopySyntaxError::Expected(expected).into());
        }
    };
    let mut options = CopyOptions::default();
    let names = parser.options(&mut options)?;
    let is_specified = |option: &str| names.iter().any(|name| name == option);
    let has_explicit_format = is_specified("FORMAT");
    if let Some(path) = file.as_deref().map(Path::new) {
        if !has_explicit_format {
            options.format = Format::from_path(path, is_export)?;
        }
        if is_export && extension(path) == "tsv" && !is_specified("DELIMITER") {
            return Err(CopySyntaxError::TsvWithoutDelimiter.into());
        }
    }
    if options.format == Format::Parquet {
        check_parquet_file(file.as_deref())?;
    }
    let mut warnings = Vec::new();
    for name in &names {
        if is_query && TABLE_ONLY_OPTIONS.contains(&name.as_str()) {
            return Err(CopySyntaxError::NotForQuery(name.clone()).into());
        }
        if is_query && name == "NUMPROCESSES" {
            warnings.push(format!("{name} has no effect on a query"));
        } else if is_export && IMPORT_ONLY_OPTIONS.contains(&name.as_str()) {
            warnings.push(format!("{name} has no effect on COPY TO"));
        } else if !is_export && EXPORT_ONLY_OPTIONS.contains(&name.as_str()) {
            warnings.push(format!("{name} has no effect on COPY FROM"));
        } else if options.format == Format::Parquet && TEXT_OPTIONS.contains(&name.as_str()) {
            warnings.push(format!("{name} has no effect on Parquet files"));
        }
    }
    Ok(CopyCommand { subject, columns, is_export, file, options, has_explicit_format, warnings })
}

fn check_parquet_file(file: Option<&str>) -> Result<(), ShellError> {
    let Some(file) = file else { return Err(CopySyntaxError::ParquetStream.into()) };
    if is_gzip(Path::new(file)) {
        return Err(CopySyntaxError::ParquetWithGzip.into());
    }
    if !cfg!(feature = "parquet") {
        return Err(CopyUsageError::ParquetDisabled.into());
    }
    Ok(())
}

impl From<CopySyntaxError> for ShellError {
    fn from(error: CopySyntaxError) -> Self {
        CopyUsageError::Syntax(error).into()
    }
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

    fn name(&mut self, description: &'static str) -> Result<String, CopySyntaxError> {
        match self.next_token() {
            Some((TokenKind::QuotedName, text)) => Ok(text),
            Some((TokenKind::Identifier | TokenKind::Keyword(_), text)) => {
                Ok(text.to_ascii_lowercase())
            }
            _ => Err(CopySyntaxError::Missing(description)),
        }
    }

    fn subject(&mut self) -> Result<CopySubject, CopySyntaxError> {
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
    fn query(&mut self) -> Result<String, CopySyntaxError> {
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

    /// Parses the WITH clause into `options`, and returns the names that it specifies.
    fn options(&mut self, options: &mut CopyOptions) -> Result<Vec<String>, CopySyntaxError> {
        let mut names = Vec::new();
        let mut expected = "WITH";
        while let Some((_, word)) = self.next_token() {
            if !word.eq_ignore_ascii_case(expected) {
                return Err(CopySyntaxError::Unexpected { expected, found: word });
            }
            expected = "AND";
            let name = self.word();
            if !self.eat_symbol(Symbol::Equal) {
                return Err(CopySyntaxError::MissingEquals(name));
            }
            let Some((_, value)) = self.next_token() else {
                return Err(CopySyntaxError::MissingValue(name));
            };
            if let Err(cause) = options.set(&name, &value) {
                return Err(CopySyntaxError::InvalidOption { name, cause });
            }
            names.push(name);
        }
        if options.format == Format::Rfc4180 {
            if names.iter().any(|name| name == "ESCAPE") {
                return Err(CopySyntaxError::Rfc4180WithEscape);
            }
            options.dialect.escape = options.dialect.quote;
            options.dialect.line_ending = "\r\n";
        }
        if options.begin_token > options.end_token {
            return Err(CopySyntaxError::InvertedTokens);
        }
        let dialect = options.dialect;
        if dialect.delimiter == dialect.quote || dialect.delimiter == dialect.escape {
            return Err(CopySyntaxError::AmbiguousDelimiter);
        }
        if !dialect.can_write_null(&options.style.null) {
            return Err(CopySyntaxError::UnwritableNull);
        }
        Ok(names)
    }
}

fn parse_number<T: std::str::FromStr>(value: &str) -> Result<T, OptionError> {
    value.parse().map_err(|_| OptionError::OutOfRange(value.to_owned()))
}

/// Parses a limit, where -1 means unlimited.
fn parse_limit(value: &str) -> Result<u64, OptionError> {
    if value == "-1" { Ok(u64::MAX) } else { parse_number(value) }
}

fn parse_ascii_byte(value: &str) -> Result<u8, OptionError> {
    match value.as_bytes() {
        br"\t" => Ok(b'\t'),
        [byte] if byte.is_ascii() && *byte != b'\n' => Ok(*byte),
        _ => Err(OptionError::NotAscii(value.to_owned())),
    }
}

fn parse_bool(value: &str) -> Result<bool, OptionError> {
    value.to_ascii_lowercase().parse().map_err(|_| OptionError::NotBoolean(value.to_owned()))
}

fn parse_optional_char(value: &str) -> Result<Option<char>, OptionError> {
    let mut characters = value.chars();
    match (characters.next(), characters.next()) {
        (character, None) => Ok(character),
        _ => Err(OptionError::SeveralCharacters(value.to_owned())),
    }
}

impl CopyOptions {
    pub(super) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    pub(super) fn is_csv(&self) -> bool {
        matches!(self.format, Format::Csv | Format::Rfc4180)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), OptionError> {
        match name {
            "FORMAT" => self.format = Format::parse(value)?,
            "HEADER" => self.header = parse_bool(value)?,
            "DELIMITER" => self.dialect.delimiter = parse_ascii_byte(value)?,
            "QUOTE" => self.dialect.quote = parse_ascii_byte(value)?,
            "ESCAPE" => self.dialect.escape = parse_ascii_byte(value)?,
            "NULL" => value.clone_into(&mut self.style.null),
            "ENCODING" => {
                if !["utf8", "utf-8"].contains(&value.to_ascii_lowercase().as_str()) {
                    return Err(OptionError::Encoding);
                }
            }
            "DATETIMEFORMAT" => {
                datetime::validate_format(value)?;
                value.clone_into(&mut self.style.timestamp_format);
            }
            "DECIMALSEP" => {
                let separator = parse_optional_char(value)?;
                self.style.decimal_separator = separator.ok_or(OptionError::NoCharacter)?;
            }
            "THOUSANDSSEP" => self.style.thousands_separator = parse_optional_char(value)?,
            "BOOLSTYLE" => {
                let pair = value.split_once(',').ok_or(OptionError::NotTwoWords)?;
                self.style.booleans = (pair.0.trim().to_owned(), pair.1.trim().to_owned());
                if self.style.booleans.0 == self.style.booleans.1 {
                    return Err(OptionError::EqualWords);
                }
            }
            "FLOATPRECISION" => self.style.float_precision = Some(parse_number(value)?),
            "DOUBLEPRECISION" => self.style.double_precision = Some(parse_number(value)?),
            "MAXROWS" => self.rows_max = parse_limit(value)?,
            "PREPAREDSTATEMENTS" if parse_bool(value)? => {}
            "PREPAREDSTATEMENTS" => return Err(OptionError::Unprepared),
            "SKIPROWS" => self.skip_rows = parse_number(value)?,
            "SKIPCOLS" => {
                self.skip_columns = value.split(',').map(|name| name.trim().to_owned()).collect();
            }
            "BEGINTOKEN" if !value.is_empty() => self.begin_token = parse_number(value)?,
            "ENDTOKEN" if !value.is_empty() => self.end_token = parse_number(value)?,
            "BEGINTOKEN" | "ENDTOKEN" => {}
            "NUMPROCESSES" => self.connections = parse_number::<usize>(value)?.clamp(1, 64),
            "MAXREQUESTS" => self.in_flight_max = parse_number::<usize>(value)?.clamp(1, 1_024),
            "CHUNKSIZE" => self.chunk_rows = parse_number::<usize>(value)?.clamp(1, 1_000_000),
            "MAXBATCHSIZE" => self.batch_rows_max = parse_number::<usize>(value)?.clamp(1, 1_000),
            "MINBATCHSIZE" => self.batch_rows_min = parse_number::<usize>(value)?.max(1),
            "INGESTRATE" => {
                self.rows_per_second =
                    Some(parse_limit(value)?).filter(|rate| *rate > 0 && *rate < u64::MAX)
            }
            "PAGESIZE" => {
                self.page_size = parse_number::<i32>(value)?.max(1);
                let seconds = (self.page_size / 500).max(10);
                self.page_timeout = Duration::from_secs(u64::try_from(seconds).unwrap_or(10));
            }
            "PAGETIMEOUT" => {
                self.page_timeout = Duration::from_secs(parse_number::<u64>(value)?.max(1))
            }
            "MAXATTEMPTS" => self.attempts_max = parse_number::<u32>(value)?.max(1),
            "TTL" => self.ttl = if value == "-1" { None } else { Some(parse_number(value)?) },
            "ERRFILE" => self.error_file = Some(value.to_owned()),
            "MAXPARSEERRORS" => self.parse_errors_max = parse_limit(value)?,
            "MAXINSERTERRORS" => self.insert_errors_max = parse_limit(value)?,
            "REPORTFREQUENCY" => {
                let seconds = parse_number::<f64>(value)?.clamp(0.05, 3_600.0);
                self.report_interval = Duration::try_from_secs_f64(seconds)
                    .map_err(|_| OptionError::NotANumber(value.to_owned()))?;
            }
            "CONFIGFILE" => return Err(OptionError::ConfigFile),
            _ => return Err(OptionError::Unknown(Suggestion::new(name, OPTION_NAMES.into_iter()))),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_full_command() {
        let text = "COPY ks.\"T\" (a, \"B\") TO '/x/y.csv' WITH HEADER = true AND delimiter='|' AND \
                    MAXROWS = -1 AND NULL = 'nil' AND DATETIMEFORMAT = '%Y' AND PAGESIZE = 100";
        let command = parse(text).unwrap();
        let table = CopySubject::Table { keyspace: Some("ks".to_owned()), name: "T".to_owned() };
        assert_eq!(command.subject, table);
        assert_eq!(
            (command.columns.as_slice(), command.is_export),
            (&["a".to_owned(), "B".to_owned()][..], true)
        );
        assert_eq!(command.file.as_deref(), Some("/x/y.csv"));
        assert!(command.options.header && command.options.dialect.delimiter == b'|');
        assert_eq!((command.options.style.null.as_str(), command.options.page_size), ("nil", 100));
        assert!(parse("COPY t FROM STDIN").unwrap().file.is_none());
        assert!(parse("copy t from 'a.jsonl'").unwrap().options.is_json());
    }

    #[test]
    fn invalid_options_report_hints() {
        for (text, hint) in [
            ("COPY t", "TO or FROM"),
            ("COPY (SELECT f(a) FROM t TO 'x'", "')' after the query"),
            ("COPY (SELECT a FROM t) FROM 'x'", "TO after the query"),
            ("COPY (SELECT a FROM t) (a) TO 'x'", "TO after the query"),
            ("COPY (SELECT a FROM t) TO 'x' WITH SKIPCOLS = 'a'", "does not apply to a query"),
            ("COPY (SELECT a FROM t) TO 'x' WITH ENDTOKEN = 5", "does not apply to a query"),
            ("COPY t TO x", "single quotes"),
            ("COPY t TO 'x' WITH HEADR = true", "did you mean HEADER?"),
            ("COPY t TO 'x' WITH HEADER = maybe", "neither true nor false"),
            ("COPY t TO 'x' WITH ENCODING = 'latin1'", "only utf8"),
            ("COPY t TO 'x' WITH CONFIGFILE = 'y'", "not supported"),
            ("COPY t TO 'x' WITH QUOTE = ','", "must differ"),
            ("COPY t TO 'x' WITH NULL = 'a,b' AND ESCAPE = '\"'", "needs an ESCAPE"),
            ("COPY t TO STDOUT WITH FORMAT = 'parquet'", "needs a file name"),
            ("COPY t TO 'x.parquet.gz'", "its own compression"),
            ("COPY t TO 'x.tsv.gz'", "DELIMITER"),
            ("COPY t TO 'x' HEADER = true", "expected WITH"),
        ] {
            let Err(ShellError::Usage(error)) = parse(text) else { panic!("{text} was accepted") };
            assert!(error.to_string().contains(hint), "{error}");
        }
    }
}
