//! The errors of COPY.

use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, io};

use helenus_client::terminal::counted;
use helenus_config::suggest::closest_match;
use helenus_config::text::EncodingError;

use crate::print::datetime::UnsupportedConversion;

/// The end of a message about an unknown name: a similar name, if there is one.
#[derive(Debug)]
pub struct Suggestion(Option<String>);

impl Suggestion {
    pub(super) fn new<'a>(name: &str, candidates: impl Iterator<Item = &'a str>) -> Self {
        Suggestion(closest_match(name, candidates).map(str::to_owned))
    }
}

impl fmt::Display for Suggestion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Some(name) => write!(formatter, "; did you mean {name}?"),
            None => Ok(()),
        }
    }
}

/// A command that is rejected before any row is copied.
#[derive(Debug, thiserror::Error)]
pub enum CopyUsageError {
    #[error("Improper COPY command: {0}; see HELP COPY")]
    Syntax(CopySyntaxError),
    #[error("no keyspace specified; use COPY <keyspace>.<table>")]
    NoKeyspace,
    #[error("table {keyspace}.{table} does not exist{suggestion}")]
    UnknownTable { keyspace: String, table: String, suggestion: Suggestion },
    #[error("{table} has no column {column}{suggestion}")]
    UnknownColumn { table: String, column: String, suggestion: Suggestion },
    #[error(
        "{table} has no column '{column}'; correct the name, or list it in SKIPCOLS{suggestion}"
    )]
    UnknownField { table: String, column: String, suggestion: Suggestion },
    #[error("the header has column {0} twice; rename one, and list it in SKIPCOLS")]
    RepeatedName(String),
    #[error(
        "the header has {0} in another place than the column list. Use the header's order in the \
         list or, to ignore the header, replace HEADER = true with SKIPROWS = 1"
    )]
    MisplacedName(String),
    #[error("{name}: {cause}")]
    InFile { name: String, cause: Box<CopyUsageError> },
    #[error("cannot compute {name}: {message}")]
    Expression { name: String, message: String },
    #[error("an expression needs the field {0}, but the file or the column list lacks it")]
    MissingInput(String),
    #[error("the query has two columns named {0}; rename one with AS")]
    DuplicateColumn(String),
    #[error("Primary key column '{0}' missing or skipped")]
    MissingKeyColumn(String),
    #[error("counters have no TTL and no write time; remove TTL, USING and PRESERVE")]
    CounterTimes,
    #[error(
        "this role reads substitutes for the masked columns {0}, and an import of them would replace \
         the real values. Log in with a role that has UNMASK, leave those columns out, or specify \
         MASKED = true"
    )]
    Masked(String),
    #[error(
        "an import of these files ended after {0} records, and importing those again would count them \
         twice. Specify RESUME = true to continue it, or RESUME = false to start again"
    )]
    UnfinishedCounters(u64),
    #[error("no import of these files is unfinished; remove RESUME to add all their counts")]
    NothingToResume,
    #[error(
        "the files or the table have changed since the import ended after {0} records; specify \
         RESUME = false to start again, with SKIPROWS if those records are the same"
    )]
    ChangedInput(u64),
    #[error("{0}: {1}")]
    Pattern(PathBuf, glob::PatternError),
    #[error(
        "{path}: COPY does not support .{extension} files; {remedy}. To use this name for a plain \
         text file, specify FORMAT"
    )]
    UnsupportedExtension { path: PathBuf, extension: String, remedy: &'static str },
    #[error(
        "the name {path} implies another format than {first}; import each format separately, or \
         specify FORMAT"
    )]
    MixedFormats { path: PathBuf, first: PathBuf },
    #[error(
        "this build of helenus has no Parquet support; use CSV or JSON Lines, or run \
         `cargo install --locked --path . --features parquet` in the Helenus repository"
    )]
    ParquetDisabled,
}

#[derive(Debug, thiserror::Error)]
pub enum CopySyntaxError {
    #[error("expected {0}")]
    Expected(&'static str),
    #[error("expected {expected}, found '{found}'")]
    Unexpected { expected: &'static str, found: String },
    #[error("missing {0}")]
    Missing(&'static str),
    #[error("expected '=' after {0}")]
    MissingEquals(String),
    #[error("missing value for {0}")]
    MissingValue(String),
    #[error("{name}: {cause}")]
    InvalidOption { name: String, cause: OptionError },
    #[error("only FORMAT = 'CSV' has an ESCAPE")]
    UnusedEscape,
    #[error("{0} is only for COPY FROM")]
    OnlyForImport(&'static str),
    #[error("{0} needs a header; remove HEADER = false")]
    NeedsHeader(&'static str),
    #[error("RESUME needs files, not STDIN")]
    ResumedStream,
    #[error("{0} is specified twice")]
    Repeated(String),
    #[error("Parquet needs a file name, not STDIN or STDOUT")]
    ParquetStream,
    #[error("Parquet has its own compression; use a file that is not compressed with gzip")]
    ParquetWithGzip,
    #[error("{0} does not apply to a query; select the rows and columns in the SELECT")]
    NotForQuery(String),
    #[error("BEGINTOKEN must not be greater than ENDTOKEN")]
    InvertedTokens,
    #[error("DELIMITER must differ from QUOTE and ESCAPE")]
    AmbiguousDelimiter,
    #[error("DECIMALSEP, which is '.' by default, must differ from THOUSANDSSEP")]
    EqualSeparators,
    #[error("a NULL marker with special characters needs an ESCAPE that differs from QUOTE")]
    UnwritableNull,
}

/// An invalid option of the WITH clause.
#[derive(Debug, thiserror::Error)]
pub enum OptionError {
    #[error("unknown option{0}")]
    Unknown(Suggestion),
    #[error("'{0}' is not a number in the valid range")]
    OutOfRange(String),
    #[error("'{0}' is not a number")]
    NotANumber(String),
    #[error("'{0}' is not a single ASCII character")]
    NotAscii(String),
    #[error("'{0}' is neither true nor false")]
    NotBoolean(String),
    #[error("'{0}' is more than one character")]
    SeveralCharacters(String),
    #[error("expected exactly one character")]
    NoCharacter,
    #[error("'{value}' is not one of {choices}")]
    UnknownChoice { value: String, choices: String },
    #[error("'{0}' is not a known encoding; examples are utf-8, utf-16 and windows-1252")]
    Encoding(String),
    #[error(transparent)]
    TimeFormat(#[from] UnsupportedConversion),
    #[error("expected two words separated by a comma")]
    NotTwoWords,
    #[error("the two words must differ")]
    EqualWords,
    #[error("statements are always prepared")]
    Unprepared,
    #[error("this option of cqlsh is not supported")]
    Unsupported,
}

/// A failure of a running COPY.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error(
        "cannot read the constraints of {0} from DESCRIBE TABLE; use the shell of the server's \
         release"
    )]
    UnknownConstraints(String),
    #[error("page request timed out after {} s; use PAGETIMEOUT to increase the limit", .0.as_secs())]
    PageTimeout(Duration),
    #[error("the table was altered during the export; repeat the command")]
    ColumnsChanged,
    #[error("export made no progress for 24 hours")]
    Stalled,
    #[error("{name}: {cause}")]
    Input { name: String, cause: InputError },
    #[cfg(feature = "parquet")]
    #[error("{name}: {cause}")]
    Parquet { name: String, cause: Box<super::parquet::FileError> },
    #[error("a value cannot be written in {0}; export it as UTF-8")]
    Unencodable(&'static str),
    #[error("the node at {0} belongs to another cluster")]
    OtherNode(String),
    #[error("no response within {} s", .0.as_secs())]
    InsertTimeout(Duration),
    #[error("Exceeded maximum number of parse errors {0}")]
    TooManyParseErrors(u64),
    #[error("Exceeded maximum number of insert errors {0}")]
    TooManyInsertErrors(u64),
    #[error("{} not imported", counted(*.0, "row was", "rows were"))]
    NotImported(u64),
}

/// The reason why an input file cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the content is in {0} format; decompress it, or convert it to CSV or JSON Lines")]
    Binary(&'static str),
    #[error(
        "the content is in {format} format; import it from a file whose name ends with .{extension}"
    )]
    Misnamed { format: &'static str, extension: &'static str },
    #[error("the file is truncated, corrupt or not in gzip format ({0}); no rows were imported")]
    Gzip(io::Error),
    #[error(transparent)]
    Encoding(#[from] EncodingError),
    #[error("the text seems to be {0} without a byte order mark; specify ENCODING = '{0}'")]
    Unmarked(&'static str),
    #[error(
        "the record that starts on line {line} exceeds {limit} MiB; check for an unclosed quote, or \
         missing line ends"
    )]
    RecordTooLong { line: u64, limit: usize },
    #[error(
        "the header does not end within 1 MiB; check for an unclosed quote, or missing line ends"
    )]
    UnendedHeader,
    #[error(
        "record {0} has the names of the columns, but those above it look like rows. Specify \
         HEADER = true to skip them, or HEADER = false to import every line"
    )]
    LateHeader(usize),
    #[error(
        "the first line has the names of only some columns. Specify HEADER = true and list the file's \
         columns after the table's name, or HEADER = false if the line is a row"
    )]
    PartialHeader,
    #[error(
        "the first line after SKIPROWS has names of columns. If it is the header, remove SKIPROWS or \
         skip that line too. If it is a row, specify HEADER = false"
    )]
    HeaderAfterSkip,
    #[error("an error file has only the rows that failed; remove SKIPROWS")]
    SkippedErrors,
    #[error("every line can be split in two ways; specify DELIMITER = ',' or '{}'", .0.escape_ascii())]
    TwoDelimiters(u8),
    #[error("the content seems to be JSON; specify FORMAT = 'JSON'")]
    Json,
    #[error("the JSON array is not closed; the file may be truncated")]
    OpenArray,
}
