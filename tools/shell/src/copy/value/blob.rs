//! Blobs.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cql_lite::types::text::parse_hex;

use super::collection::unquote_escaped;
use super::{Converter, Problem, Program};

/// How a blob without a prefix is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::copy) enum BlobFormat {
    Hex,
    Base64,
}

pub(super) fn parse(converter: &Converter<'_>, field: &str) -> Result<Vec<u8>, Problem> {
    let trimmed = field.trim();
    let digits = trimmed.strip_prefix("0x").or_else(|| trimmed.strip_prefix("0X"));
    let bytes = match converter.syntax.blob_format {
        Some(BlobFormat::Hex) => parse_hex(digits.unwrap_or(trimmed)),
        Some(BlobFormat::Base64) => STANDARD.decode(trimmed).ok(),
        None if converter.program == Some(Program::DuckDb) => duckdb_bytes(field),
        None if let Some(digits) = digits => parse_hex(digits),
        None if let Some(bytes) = postgres_bytes(trimmed) => Some(bytes),
        None if let Some(bytes) = python_bytes(trimmed) => Some(bytes),
        None if field.contains("\\x") => duckdb_bytes(field),
        None => return Err(Problem::BlobForm),
    };
    bytes.ok_or(Problem::Malformed)
}

/// Parses `\x00ff`.
fn postgres_bytes(text: &str) -> Option<Vec<u8>> {
    let digits = text.strip_prefix("\\x")?;
    // Upper case is a sign of DuckDB.
    if digits.bytes().any(|digit| digit.is_ascii_uppercase()) { None } else { parse_hex(digits) }
}

/// Parses `b'a\x00'`.
fn python_bytes(text: &str) -> Option<Vec<u8>> {
    let (characters, "") = unquote_escaped(text.strip_prefix('b')?)? else { return None };
    characters.chars().map(|character| u8::try_from(character).ok()).collect()
}

/// Parses `a\x00\xFF`, in which printable characters stand for themselves.
fn duckdb_bytes(text: &str) -> Option<Vec<u8>> {
    let mut parts = text.split('\\');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.strip_prefix('x')?.split_at_checked(2)?;
        bytes.extend(parse_hex(digits)?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    text.is_ascii().then_some(bytes)
}
