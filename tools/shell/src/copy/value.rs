//! Converts the text of a field to a serialized value.
//!
//! The column's type decides which spellings are accepted: those of CQL, and those of other programs
//! that have only one meaning. Any other spelling is refused with the option that settles it.

mod blob;
mod collection;
mod interval;
mod number;
#[cfg(test)]
mod tests;
mod time;

use std::net::IpAddr;

use cql_lite::types::{CqlType, text};

use crate::print::value::ValueStyle;
pub(super) use blob::BlobFormat;
pub(super) use number::has_decimal_comma;
pub(super) use time::TimeUnit;

/// A zero-length value of any type but text. `""` cannot be used, because some writers quote null.
pub(super) const EMPTY_VALUE: &str = "0x";
/// The most characters of a field that a message repeats.
const EXCERPT_CHARS_MAX: usize = 60;
/// What other programs write for null, in lower case.
const NULL_SPELLINGS: [&str; 10] =
    ["null", "none", "nil", "na", "n/a", "#n/a", "nan", "nat", "<na>", "\\n"];
const BOOLEAN_SPELLINGS: [(&str, &str); 5] =
    [("t", "f"), ("yes", "no"), ("y", "n"), ("on", "off"), ("1", "0")];

/// The program that wrote a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    /// Helenus or cqlsh, which write CQL's literals.
    Helenus,
    Postgres,
    Pandas,
    DuckDb,
    Dsbulk,
}

/// The options that say how values are spelled.
#[derive(Debug, Clone)]
pub(super) struct Syntax {
    pub(super) style: ValueStyle,
    pub(super) program: Option<Program>,
    pub(super) date_format: Option<String>,
    pub(super) time_format: Option<String>,
    pub(super) time_unit: Option<TimeUnit>,
    pub(super) blob_format: Option<BlobFormat>,
}

impl Default for Syntax {
    fn default() -> Self {
        Syntax {
            style: ValueStyle { empty: EMPTY_VALUE, ..ValueStyle::file() },
            program: None,
            date_format: None,
            time_format: None,
            time_unit: None,
            blob_format: None,
        }
    }
}

/// A field, or an element of one, that is not a value of its type.
#[derive(Debug, thiserror::Error)]
#[error("'{text}' is not a valid {ty}{problem}")]
pub(super) struct InvalidValue {
    text: String,
    ty: String,
    problem: Problem,
}

/// Why a text was refused. Each message continues that of [`InvalidValue`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum Problem {
    #[error("")]
    Malformed,
    #[error(": it is out of range")]
    OutOfRange,
    #[error("; if it stands for null, specify NULL = '{0}'")]
    NullSpelling(String),
    #[error("; specify the words for true and false with BOOLSTYLE")]
    Boolean,
    #[error(": only version 1 UUIDs have a time")]
    UuidVersion,
    #[error(
        "; import the whole file again with its separators, such as THOUSANDSSEP = ',' for 1,234.5, or \
         THOUSANDSSEP = '.' AND DECIMALSEP = ',' for 1.234,5"
    )]
    Separators,
    #[error("; write only digits, with any minus sign before them")]
    NotANumber,
    #[error(": it has digits after the decimal point")]
    Fraction,
    #[error(": a spreadsheet may have rounded it; save the number with all its digits")]
    Rounded,
    #[error("; write it like 2026-03-04, or specify a DATEFORMAT that matches, such as '%d/%m/%y'")]
    DateForm,
    #[error("; write it like 10:15:00, or specify its format with TIMEFORMAT")]
    TimeForm,
    #[error(
        "; write it like 2026-03-04 10:15:00+0000, or specify a DATETIMEFORMAT that matches, such as \
         '%d/%m/%y %H:%M'"
    )]
    TimestampForm,
    #[error(
        ": a bare number has several meanings. Write it like {example}, or specify its format with \
         {option}, or its unit with TIMEUNIT"
    )]
    BareNumber { example: &'static str, option: &'static str },
    #[error(": a bare number has no unit; write it like 90m, or specify TIMEUNIT")]
    BareDuration,
    #[error(": the day or the month may come first; specify {0} = '%d/%m/%Y' or '%m/%d/%Y'")]
    DayOrMonth(&'static str),
    #[error(": its day and month are not in the order of {0}. If that is wrong, so are other rows")]
    OtherOrder(&'static str),
    #[error("; write it like 1h30m, or like 01:30:00")]
    DurationForm,
    #[error(": several time zones have that name; replace it with an offset, such as +0800")]
    Zone,
    #[error(": there is no such day")]
    NoSuchDay,
    #[error(
        ": it has a time of day. To drop that, list the field as a timestamp, and SET the column to \
         its to_date()"
    )]
    HasTime,
    #[error(": its months and the rest have different signs")]
    MixedSigns,
    #[error(
        "; without the prefix 0x, specify BLOBFORMAT = 'BASE64' or 'HEX', or SOURCE = 'DUCKDB'"
    )]
    BlobForm,
    #[error(": expected {0}")]
    Expected(&'static str),
    #[error(": it has {0} elements")]
    ElementCount(usize),
    #[error(": the type has no field {0}")]
    UnknownField(String),
    #[error(": null is not allowed inside a collection")]
    NullElement,
    #[error(
        ": a comma between digits may separate elements, or be the DECIMALSEP or THOUSANDSSEP. Put \
         each number in single quotes"
    )]
    CommaInNumber,
    #[error(
        ": its quotes or backslashes have two readings. Name the program that wrote the file, with \
         SOURCE = 'HELENUS', 'PANDAS', 'DUCKDB' or 'POSTGRESQL'"
    )]
    Quoting,
}

impl Problem {
    fn of(self, text: &str, ty: &CqlType) -> InvalidValue {
        InvalidValue { text: excerpt(text), ty: ty.unfrozen().to_string(), problem: self }
    }
}

/// Returns the start of `text`, for a message.
pub(super) fn excerpt(text: &str) -> String {
    match text.char_indices().nth(EXCERPT_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Returns whether every string is a value of `ty`, with its spaces.
pub(super) fn is_text(ty: &CqlType) -> bool {
    matches!(ty, CqlType::Text | CqlType::Ascii)
}

fn is_composite(ty: &CqlType) -> bool {
    use CqlType::{List, Map, Set, Tuple, Udt, Vector};
    matches!(ty.unfrozen(), List(_) | Set(_) | Map(..) | Tuple(_) | Udt(_) | Vector(..))
}

/// Converts the fields of one file.
#[derive(Clone, Copy)]
pub(super) struct Converter<'a> {
    pub(super) syntax: &'a Syntax,
    /// From the options, or from what is known about the file.
    pub(super) program: Option<Program>,
    /// Whether the text is JSON, whose numbers and booleans have one spelling.
    pub(super) is_json: bool,
    /// Whether other numbers of the file have a decimal comma, although no option says so.
    pub(super) has_decimal_commas: bool,
}

impl<'a> Converter<'a> {
    pub(super) fn new(syntax: &'a Syntax) -> Self {
        Converter { syntax, program: syntax.program, is_json: false, has_decimal_commas: false }
    }

    /// Appends the value that `field` spells.
    pub(super) fn convert(
        &self,
        ty: &CqlType,
        field: &str,
        out: &mut Vec<u8>,
    ) -> Result<(), InvalidValue> {
        if *ty == CqlType::Text {
            out.extend_from_slice(field.as_bytes());
            return Ok(());
        }
        let result = if is_composite(ty) {
            collection::parse(*self, ty, field).map(|value| out.extend(value))
        } else {
            self.scalar(ty.unfrozen(), field, out).map_err(|problem| problem.of(field, ty))
        };
        result.map_err(|invalid| {
            let is_null = NULL_SPELLINGS.iter().any(|null| null.eq_ignore_ascii_case(field.trim()));
            if is_null {
                Problem::NullSpelling(field.trim().to_owned()).of(field, ty)
            } else {
                invalid
            }
        })
    }

    fn scalar(&self, ty: &CqlType, field: &str, out: &mut Vec<u8>) -> Result<(), Problem> {
        let parse_cql = |field| text::parse(ty, field).map_err(|_| Problem::Malformed);
        let trimmed = field.trim();
        match ty {
            CqlType::Text | CqlType::Ascii => out.extend(parse_cql(field)?),
            CqlType::Legacy(_) if !field.starts_with("0x") => out.extend(parse_cql(field)?),
            CqlType::Blob | CqlType::Legacy(_) | CqlType::Custom(_) | CqlType::Empty => {
                out.extend(blob::parse(self, field)?);
            }
            _ if field == EMPTY_VALUE && ty.allows_empty() => {}
            _ if trimmed.is_empty() => return Err(Problem::Malformed),
            CqlType::Boolean => out.push(u8::from(self.boolean(trimmed)?)),
            CqlType::Timestamp => out.extend(time::timestamp(self, trimmed)?.to_be_bytes()),
            CqlType::Date => out.extend(time::date(self, trimmed)?.to_be_bytes()),
            CqlType::Time => out.extend(time::time(self, trimmed)?.to_be_bytes()),
            CqlType::Duration => out.extend(interval::parse(self, trimmed)?.to_bytes()),
            CqlType::Uuid | CqlType::Timeuuid => {
                let uuid = uuid::Uuid::try_parse(trimmed).map_err(|_| Problem::Malformed)?;
                if *ty == CqlType::Timeuuid && uuid.get_version_num() != 1 {
                    return Err(Problem::UuidVersion);
                }
                out.extend(uuid.as_bytes());
            }
            CqlType::Inet => out.extend(parse_cql(host_address(trimmed)?)?),
            _ => number::parse(self, ty, trimmed, out)?,
        }
        Ok(())
    }

    fn boolean(&self, field: &str) -> Result<bool, Problem> {
        let choose = |(yes, no): (&str, &str)| match field {
            _ if field == yes || field == no => Some(field == yes),
            _ if field.eq_ignore_ascii_case(yes) => Some(true),
            _ if field.eq_ignore_ascii_case(no) => Some(false),
            _ => None,
        };
        let (yes, no) = &self.syntax.style.booleans;
        let styled = if self.is_json { None } else { choose((yes, no)) };
        if let Some(value) = styled.or_else(|| choose(("true", "false"))) {
            return Ok(value);
        }
        // With its own words, a file may use one of the usual ones for something else.
        if !yes.eq_ignore_ascii_case("true") {
            return Err(Problem::Boolean);
        }
        BOOLEAN_SPELLINGS.into_iter().find_map(choose).ok_or(Problem::Boolean)
    }
}

/// Removes the mask of a single host. Refuses the short forms of IPv4, in which any number is valid.
fn host_address(field: &str) -> Result<&str, Problem> {
    let mask = if field.contains(':') { "/128" } else { "/32" };
    let address = field.strip_suffix(mask).unwrap_or(field);
    let is_complete = address.split('.').count() == 4 || address.starts_with('[');
    if is_complete || address.parse::<IpAddr>().is_ok() {
        Ok(address)
    } else {
        Err(Problem::Malformed)
    }
}
