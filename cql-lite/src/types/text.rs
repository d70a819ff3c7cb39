//! Conversions between values and Cassandra's text forms: CQL constants, printed literals and JSON.

mod datetime;
mod floats;
pub mod json;
mod literal;
mod parse;
mod print;

use std::net::IpAddr;

pub use datetime::{
    is_cassandra_timestamp, parse_date, parse_time, parse_timestamp, print_date, print_time,
    print_timestamp_iso, print_timestamp_json,
};
pub use floats::{java_double, java_float};
pub use helenus_platform::codec::hex;
pub use literal::{accepts_constant, encode_constant, infer_constant_type};
pub use parse::{parse, parse_uuid};
pub use print::{cast_text, to_literal};

/// Decodes an even number of hexadecimal digits.
pub fn parse_hex(text: &str) -> Option<Vec<u8>> {
    let nibble = |digit: u8| char::from(digit).to_digit(16).map(|value| value as u8);
    let (pairs, rest) = text.as_bytes().as_chunks::<2>();
    if !rest.is_empty() {
        return None;
    }
    pairs.iter().map(|[high, low]| Some(nibble(*high)? << 4 | nibble(*low)?)).collect()
}

/// Formats a UUID in its hyphenated, lower-case form.
pub fn print_uuid(uuid: &[u8; 16]) -> String {
    let digits = hex(uuid);
    let mut out = String::with_capacity(36);
    for (index, digit) in digits.chars().enumerate() {
        if matches!(index, 8 | 12 | 16 | 20) {
            out.push('-');
        }
        out.push(digit);
    }
    out
}

/// Formats an address as Java does: IPv6 in eight groups, without `::`.
pub fn print_inet(address: &IpAddr) -> String {
    match address {
        IpAddr::V4(v4) => v4.to_string(),
        IpAddr::V6(v6) => v6.segments().map(|group| format!("{group:x}")).join(":"),
    }
}
