//! The options of COPY.

use std::path::Path;
use std::time::Duration;

use encoding_rs::{Encoding, UTF_8};

use super::command::{CopyCommand, CopySubject};
use super::csv::Dialect;
use super::defaults::CopyDefaults;
use super::error::{CopySyntaxError, CopyUsageError, OptionError, Suggestion};
use super::format::{FORMAT_NAMES, Format, extension, is_gzip};
use super::value::{BlobFormat, Program, Syntax, TimeUnit};
use crate::print::datetime;

/// Names of the supported options.
pub(crate) const OPTION_NAMES: [&str; 43] = [
    "BEGINTOKEN",
    "BLOBFORMAT",
    "BOOLSTYLE",
    "CHUNKSIZE",
    "CONFIGFILE",
    "DATEFORMAT",
    "DATETIMEFORMAT",
    "DECIMALSEP",
    "DELETENULLS",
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
    "MASKED",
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
    "PRESERVE",
    "QUOTE",
    "REPORTFREQUENCY",
    "RESUME",
    "SKIPCOLS",
    "SKIPROWS",
    "SOURCE",
    "THOUSANDSSEP",
    "TIMEFORMAT",
    "TIMEUNIT",
    "TTL",
];
/// Options of cqlsh that have no counterpart here.
const UNSUPPORTED_OPTIONS: [&str; 7] = [
    "CHILDTIMEOUT",
    "MAXBACKOFFATTEMPTS",
    "MAXINFLIGHTMESSAGES",
    "MAXOUTPUTSIZE",
    "MAXPENDINGCHUNKS",
    "RATEFILE",
    "REQUESTTIMEOUT",
];
const EXPORT_ONLY_OPTIONS: [&str; 3] = ["BEGINTOKEN", "ENDTOKEN", "MASKED"];
/// Options that select rows or columns, as a query does itself.
const TABLE_ONLY_OPTIONS: [&str; 4] = ["BEGINTOKEN", "ENDTOKEN", "PRESERVE", "SKIPCOLS"];
const IMPORT_ONLY_OPTIONS: [&str; 10] = [
    "BLOBFORMAT",
    "DATEFORMAT",
    "DELETENULLS",
    "INGESTRATE",
    "RESUME",
    "SKIPROWS",
    "SOURCE",
    "TIMEFORMAT",
    "TIMEUNIT",
    "TTL",
];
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

/// The values of `FORMAT`, in the order of [`FORMAT_NAMES`].
const FORMATS: [Format; 6] = [
    Format::Csv,
    Format::Json,
    Format::Parquet,
    Format::Rfc4180,
    Format::Spreadsheet,
    Format::Text,
];
const PROGRAMS: [(&str, Program); 6] = [
    ("CQLSH", Program::Helenus),
    ("DSBULK", Program::Dsbulk),
    ("DUCKDB", Program::DuckDb),
    ("HELENUS", Program::Helenus),
    ("PANDAS", Program::Pandas),
    ("POSTGRESQL", Program::Postgres),
];
const TIME_UNITS: [(&str, TimeUnit); 6] = [
    ("DAYS", TimeUnit::Days),
    ("SECONDS", TimeUnit::Seconds),
    ("MILLISECONDS", TimeUnit::Milliseconds),
    ("MICROSECONDS", TimeUnit::Microseconds),
    ("NANOSECONDS", TimeUnit::Nanoseconds),
    ("SPREADSHEET", TimeUnit::Spreadsheet),
];
const BLOB_FORMATS: [(&str, BlobFormat); 2] =
    [("BASE64", BlobFormat::Base64), ("HEX", BlobFormat::Hex)];

/// The times of each value that an export writes beside it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Preserved {
    pub(super) write_time: bool,
    pub(super) ttl: bool,
}

/// The options of a command, with defaults applied. `None` leaves the choice to the file.
#[derive(Debug, Clone)]
pub(super) struct CopyOptions {
    pub(super) format: Format,
    /// Whether the format is that of the file's name.
    pub(super) is_format_implied: bool,
    pub(super) header: Option<bool>,
    pub(super) delimiter: Option<u8>,
    pub(super) quote: u8,
    escape: Option<u8>,
    /// `None` for UTF-8.
    pub(super) encoding: Option<&'static Encoding>,
    pub(super) syntax: Syntax,
    pub(super) rows_max: u64,
    pub(super) skip_rows: u64,
    pub(super) skip_columns: Vec<String>,
    pub(super) begin_token: i64,
    pub(super) end_token: i64,
    pub(super) preserved: Preserved,
    pub(super) allows_masked: bool,
    pub(super) deletes_nulls: bool,
    pub(super) resumes: Option<bool>,
    pub(super) connections: usize,
    pub(super) in_flight_max: usize,
    pub(super) window_rows_max: usize,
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
    /// Describes options that have no effect.
    pub(super) warnings: Vec<String>,
}

impl Default for CopyOptions {
    fn default() -> Self {
        CopyOptions {
            format: Format::Detected,
            is_format_implied: true,
            header: None,
            delimiter: None,
            quote: b'"',
            escape: None,
            encoding: None,
            syntax: Syntax::default(),
            rows_max: u64::MAX,
            skip_rows: 0,
            skip_columns: Vec::new(),
            begin_token: i64::MIN,
            end_token: i64::MAX,
            preserved: Preserved::default(),
            allows_masked: false,
            deletes_nulls: false,
            resumes: None,
            connections: 4,
            in_flight_max: 128,
            window_rows_max: usize::MAX,
            batch_rows_max: 100,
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
            warnings: Vec::new(),
        }
    }
}

impl From<CopySyntaxError> for CopyUsageError {
    fn from(error: CopySyntaxError) -> Self {
        CopyUsageError::Syntax(error)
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

fn parse_choice<T>(
    value: &str,
    choices: impl IntoIterator<Item = (&'static str, T)>,
) -> Result<T, OptionError> {
    let mut names = Vec::new();
    for (name, choice) in choices {
        if name.eq_ignore_ascii_case(value) {
            return Ok(choice);
        }
        names.push(name);
    }
    Err(OptionError::UnknownChoice { value: value.to_owned(), choices: names.join(", ") })
}

fn parse_time_format(value: &str) -> Result<String, OptionError> {
    datetime::validate_format(value)?;
    Ok(value.to_owned())
}

/// Accepts the labels of the Encoding Standard, also as Python spells them.
fn parse_encoding(value: &str) -> Result<&'static Encoding, OptionError> {
    let label = value.to_ascii_lowercase().replace('_', "-");
    let label = label.trim_end_matches("-sig");
    let find = |label: &str| Encoding::for_label_no_replacement(label.as_bytes());
    find(label)
        .or_else(|| find(&label.replace('-', "")))
        .ok_or(OptionError::Encoding(value.to_owned()))
}

impl CopyOptions {
    /// Applies the `defaults` for the `keyspace.table` of a command, and then its WITH clause.
    pub(super) fn new(
        command: &CopyCommand,
        defaults: &CopyDefaults,
        table: Option<&str>,
    ) -> Result<CopyOptions, CopyUsageError> {
        let mut options = CopyOptions::default();
        let mut has_null = false;
        for (name, value) in defaults.of(command.is_export, table) {
            has_null |= name == "NULL";
            match options.set(name, value) {
                Ok(()) => {}
                Err(
                    cause @ (OptionError::Unknown(_)
                    | OptionError::Unsupported
                    | OptionError::Unprepared),
                ) => {
                    options.warnings.push(format!("{}: {name} is ignored: {cause}", defaults.file));
                }
                Err(cause) => {
                    let name = format!("{name} in {}", defaults.file);
                    return Err(CopySyntaxError::InvalidOption { name, cause }.into());
                }
            }
        }
        for (name, value) in &command.options {
            has_null |= name == "NULL";
            let result = options.set(name, value);
            result.map_err(|cause| CopySyntaxError::InvalidOption { name: name.clone(), cause })?;
        }
        if let Some(file) = command.file.as_deref().filter(|_| options.is_format_implied) {
            options.format = Format::from_path(Path::new(file), command.is_export)?;
        }
        if options.format == Format::Text && !has_null {
            "\\N".clone_into(&mut options.syntax.style.null);
        }
        options.settle_format();
        options.check(command)?;
        options.warn_of_unused(command)?;
        Ok(options)
    }

    /// Applies what the format and the other options imply for each other.
    pub(super) fn settle_format(&mut self) {
        self.format = match (self.format, self.syntax.program) {
            (Format::Detected, _) if self.escape.is_some() => Format::Csv,
            (Format::Detected, Some(Program::Helenus | Program::Dsbulk)) => Format::Csv,
            (Format::Detected, Some(_)) => Format::Rfc4180,
            (format, _) => format,
        };
        if self.format == Format::Text {
            self.syntax.program.get_or_insert(Program::Postgres);
        }
        self.syntax.style.escapes_backslashes = self.escape() == self.quote;
    }

    fn check(&self, command: &CopyCommand) -> Result<(), CopyUsageError> {
        let file = command.file.as_deref().map(Path::new);
        let dialect = self.dialect(file);
        let style = &self.syntax.style;
        let is_headless = command.is_export && self.header == Some(false);
        let error = match self.format {
            Format::Parquet if file.is_none() => CopySyntaxError::ParquetStream,
            Format::Parquet if file.is_some_and(is_gzip) => CopySyntaxError::ParquetWithGzip,
            Format::Parquet if !cfg!(feature = "parquet") => {
                return Err(CopyUsageError::ParquetDisabled);
            }
            Format::Text if command.is_export => CopySyntaxError::OnlyForImport("FORMAT = 'TEXT'"),
            Format::Rfc4180 | Format::Spreadsheet | Format::Text
                if command.options.iter().any(|(name, _)| name == "ESCAPE") =>
            {
                CopySyntaxError::UnusedEscape
            }
            Format::Spreadsheet if is_headless => {
                CopySyntaxError::NeedsHeader("FORMAT = 'SPREADSHEET'")
            }
            format if is_headless && format.is_delimited() && self.preserves_times() => {
                CopySyntaxError::NeedsHeader("PRESERVE")
            }
            _ if self.begin_token > self.end_token => CopySyntaxError::InvertedTokens,
            _ if [dialect.quote, dialect.escape].contains(&dialect.delimiter) => {
                CopySyntaxError::AmbiguousDelimiter
            }
            _ if style.thousands_separator == Some(style.decimal_separator) => {
                CopySyntaxError::EqualSeparators
            }
            _ if !dialect.can_write_null(&style.null) => CopySyntaxError::UnwritableNull,
            _ if self.resumes == Some(true) && file.is_none() && !command.is_export => {
                CopySyntaxError::ResumedStream
            }
            _ => return Ok(()),
        };
        Err(error.into())
    }

    fn warn_of_unused(&mut self, command: &CopyCommand) -> Result<(), CopySyntaxError> {
        let is_query = matches!(command.subject, CopySubject::Query(_));
        for (name, _) in &command.options {
            let name = name.as_str();
            let context = match name {
                _ if is_query && TABLE_ONLY_OPTIONS.contains(&name) => {
                    return Err(CopySyntaxError::NotForQuery(name.to_owned()));
                }
                "NUMPROCESSES" if is_query => "a query",
                _ if command.is_export && IMPORT_ONLY_OPTIONS.contains(&name) => "COPY TO",
                _ if !command.is_export && EXPORT_ONLY_OPTIONS.contains(&name) => "COPY FROM",
                _ if self.format == Format::Parquet && TEXT_OPTIONS.contains(&name) => {
                    "Parquet files"
                }
                _ => continue,
            };
            self.warnings.push(format!("{name} has no effect on {context}"));
        }
        Ok(())
    }

    pub(super) fn preserves_times(&self) -> bool {
        self.preserved != Preserved::default()
    }

    /// Returns whether an export starts with the names of its columns.
    pub(super) fn writes_header(&self) -> bool {
        let is_needed = self.format == Format::Spreadsheet || self.preserves_times();
        self.header.unwrap_or(is_needed) && self.format.is_delimited()
    }

    /// Returns the character that precedes a quote within a field.
    pub(super) fn escape(&self) -> u8 {
        match self.format {
            Format::Rfc4180 | Format::Spreadsheet => self.quote,
            Format::Text => b'\\',
            _ => self.escape.unwrap_or(b'\\'),
        }
    }

    /// Returns the delimiter of an export to `path`, which an import tries first.
    pub(super) fn default_delimiter(&self, path: &Path) -> u8 {
        let has_tabs = self.format == Format::Text || extension(path) == "tsv";
        self.delimiter.unwrap_or(if has_tabs { b'\t' } else { b',' })
    }

    /// Returns the dialect of an export to `path`.
    pub(super) fn dialect(&self, path: Option<&Path>) -> Dialect {
        let is_standard = matches!(self.format, Format::Rfc4180 | Format::Spreadsheet);
        Dialect {
            delimiter: self.default_delimiter(path.unwrap_or(Path::new(""))),
            quote: self.quote,
            escape: self.escape(),
            line_ending: if is_standard { "\r\n" } else { "\n" },
            marks_text: self.format == Format::Spreadsheet,
        }
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), OptionError> {
        let Syntax { style, program, date_format, time_format, time_unit, blob_format } =
            &mut self.syntax;
        match name {
            "FORMAT" => {
                self.format = parse_choice(value, FORMAT_NAMES.into_iter().zip(FORMATS))?;
                self.is_format_implied = false;
            }
            "HEADER" => self.header = Some(parse_bool(value)?),
            "DELIMITER" => self.delimiter = Some(parse_ascii_byte(value)?),
            "QUOTE" => self.quote = parse_ascii_byte(value)?,
            "ESCAPE" => self.escape = Some(parse_ascii_byte(value)?),
            "ENCODING" => self.encoding = Some(parse_encoding(value)?).filter(|e| *e != UTF_8),
            "NULL" => value.clone_into(&mut style.null),
            "SOURCE" => *program = Some(parse_choice(value, PROGRAMS)?),
            "DATETIMEFORMAT" => style.timestamp_format = parse_time_format(value)?,
            "DATEFORMAT" => *date_format = Some(parse_time_format(value)?),
            "TIMEFORMAT" => *time_format = Some(parse_time_format(value)?),
            "TIMEUNIT" => *time_unit = Some(parse_choice(value, TIME_UNITS)?),
            "BLOBFORMAT" => *blob_format = Some(parse_choice(value, BLOB_FORMATS)?),
            "DECIMALSEP" => {
                style.decimal_separator =
                    parse_optional_char(value)?.ok_or(OptionError::NoCharacter)?;
            }
            "THOUSANDSSEP" => style.thousands_separator = parse_optional_char(value)?,
            "BOOLSTYLE" => {
                let pair = value.split_once(',').ok_or(OptionError::NotTwoWords)?;
                style.booleans = (pair.0.trim().to_owned(), pair.1.trim().to_owned());
                if style.booleans.0 == style.booleans.1 {
                    return Err(OptionError::EqualWords);
                }
            }
            "FLOATPRECISION" => style.float_precision = Some(parse_number(value)?),
            "DOUBLEPRECISION" => style.double_precision = Some(parse_number(value)?),
            _ => return self.set_behavior(name, value),
        }
        Ok(())
    }

    /// Sets an option that does not describe the file.
    fn set_behavior(&mut self, name: &str, value: &str) -> Result<(), OptionError> {
        match name {
            "PRESERVE" => {
                self.preserved = Preserved::default();
                for word in value.split(',') {
                    let Preserved { write_time, ttl } = &mut self.preserved;
                    *parse_choice(word.trim(), [("WRITETIME", write_time), ("TTL", ttl)])? = true;
                }
            }
            "MASKED" => self.allows_masked = parse_bool(value)?,
            "DELETENULLS" => self.deletes_nulls = parse_bool(value)?,
            "RESUME" => self.resumes = Some(parse_bool(value)?),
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
            "CHUNKSIZE" => self.window_rows_max = parse_number::<usize>(value)?.max(1),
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
            // It has supplied the defaults.
            "CONFIGFILE" => {}
            _ if UNSUPPORTED_OPTIONS.contains(&name) => return Err(OptionError::Unsupported),
            _ => return Err(OptionError::Unknown(Suggestion::new(name, OPTION_NAMES.into_iter()))),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copy::command::parse;

    fn options(text: &str) -> Result<CopyOptions, CopyUsageError> {
        CopyOptions::new(&parse(text).unwrap(), &CopyDefaults::default(), None)
    }

    #[test]
    fn file_name_and_source_imply_the_format() {
        for (text, format) in [
            ("COPY t FROM 'a.jsonl'", Format::Json),
            ("COPY t FROM 'a.jsonl' WITH FORMAT = csv", Format::Csv),
            ("COPY t FROM STDIN", Format::Detected),
            ("COPY t FROM 'a.csv' WITH SOURCE = 'pandas'", Format::Rfc4180),
            ("COPY t FROM 'a.json' WITH SOURCE = 'pandas'", Format::Json),
            ("COPY t FROM 'a' WITH FORMAT = 'spreadsheet'", Format::Spreadsheet),
        ] {
            assert_eq!(options(text).unwrap().format, format, "{text}");
        }
    }

    #[test]
    fn invalid_options_report_hints() {
        for (text, hint) in [
            ("COPY (SELECT a FROM t) TO 'x' WITH SKIPCOLS = 'a'", "does not apply to a query"),
            ("COPY (SELECT a FROM t) TO 'x' WITH ENDTOKEN = 5", "does not apply to a query"),
            ("COPY t TO 'x' WITH HEADR = true", "did you mean HEADER?"),
            ("COPY t TO 'x' WITH HEADER = maybe", "neither true nor false"),
            ("COPY t TO 'x' WITH ENCODING = 'latin99'", "not a known encoding"),
            ("COPY t TO 'x' WITH RATEFILE = 'y'", "not supported"),
            ("COPY t TO 'x' WITH QUOTE = ','", "must differ"),
            ("COPY t TO 'x' WITH THOUSANDSSEP = '.'", "must differ"),
            ("COPY t TO 'x' WITH NULL = 'a,b' AND ESCAPE = '\"'", "needs an ESCAPE"),
            ("COPY t TO STDOUT WITH FORMAT = 'parquet'", "needs a file name"),
            ("COPY t TO 'x.parquet.gz'", "its own compression"),
            ("COPY t TO 'x' WITH PRESERVE = 'all'", "not one of WRITETIME, TTL"),
            ("COPY t TO 'x' WITH PRESERVE = 'ttl' AND HEADER = false", "needs a header"),
            ("COPY t FROM STDIN WITH RESUME = true", "needs files"),
        ] {
            let error = options(text).unwrap_err();
            assert!(error.to_string().contains(hint), "{error}");
        }
    }
}
