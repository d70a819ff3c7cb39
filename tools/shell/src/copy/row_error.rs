//! The reasons why one row is not imported.

use cql_lite::wire::ErrorBody;
use helenus_client::terminal::counted;

use super::value::InvalidValue;
use crate::error::format_server_error;

#[derive(Debug, thiserror::Error)]
pub(super) enum RowError {
    #[error("a quote is not closed in the last {} of the input", counted(*.0, "line", "lines"))]
    UnclosedQuote(u64),
    #[error("the line seems to be JSON; specify FORMAT = 'JSON'")]
    JsonAsCsv,
    #[error(
        "text follows a closing quote. A quote may be unclosed, or else specify FORMAT = 'CSV' if \
         backslashes escape quotes, and FORMAT = 'RFC4180' if quotes are doubled"
    )]
    TextAfterQuote,
    #[error(
        "a backslash has several readings. Specify FORMAT = 'RFC4180' if it is an ordinary \
         character, FORMAT = 'CSV' if cqlsh or Helenus wrote the file, SOURCE = 'DSBULK' if DSBulk \
         did, or FORMAT = 'TEXT' for the text format of PostgreSQL and MySQL"
    )]
    Backslash,
    #[error(
        "a backslash precedes a character that needs no escape, or is missing before a quote. \
         Specify FORMAT = 'RFC4180' if it is an ordinary character, or FORMAT = 'TEXT' for the \
         text format of PostgreSQL and MySQL"
    )]
    InvalidEscape,
    #[error(
        "\\N may stand for null; specify NULL = '\\N', or FORMAT = 'RFC4180' to keep it as text"
    )]
    NullMarker,
    #[error("expected {expected} fields, found {found}{advice}")]
    FieldCount { expected: usize, found: usize, advice: &'static str },
    #[error("field {0} has a value, but no name in the header")]
    UnnamedField(usize),
    #[error(
        "the line may be a row, or the header again; import it with HEADER = false, or drop it"
    )]
    RepeatedHeader,
    #[error("the text is not {0}; specify its encoding, such as ENCODING = 'windows-1252'")]
    Encoding(&'static str),
    #[error("{column}: {cause}")]
    Field { column: String, cause: InvalidValue },
    #[error("invalid JSON: {0}")]
    Json(serde_json::Error),
    #[error("the line is not a JSON object; a file has only objects, or one array of them")]
    NotAnObject,
    #[error(
        "the object holds many rows; write one object for each, as with orient='records' in pandas"
    )]
    NotOneRow,
    #[error("unknown column {0}; correct it, or name it in SKIPCOLS")]
    UnknownColumn(String),
    #[error("the object has column {0} twice")]
    DuplicateColumn(String),
    #[error("Cannot insert null value for primary key column '{0}'")]
    NullKey(String),
    #[error("Cannot insert null value for NOT NULL column '{0}'")]
    NullValue(String),
    #[error("{name}: {message}")]
    Invalid { name: String, message: String },
    #[error("{0} does not have one write time and TTL for each element")]
    ElementTimes(String),
    #[error("{}", format_server_error(.0))]
    Rejected(ErrorBody),
    #[error("the increment may have been applied, so check the counter before you repeat it ({0})")]
    UnknownOutcome(String),
    #[error("the import ended before this increment was sent")]
    NotSent,
}
