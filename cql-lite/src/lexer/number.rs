//! Scanners for numeric, UUID and duration constants.
//!
//! These functions return match lengths and do not advance the lexer.

/// The number of hexadecimal digits in each group of a UUID.
const UUID_GROUPS: [usize; 5] = [8, 4, 4, 4, 12];

/// The result of matching a UUID.
pub(super) enum UuidMatch {
    /// The input does not start with a UUID.
    NoMatch,
    /// A UUID of this length.
    Match(usize),
    /// Eight digits and a dash commit the lexer to a UUID, but it is malformed at this offset. The
    /// flag is `true` if a dash was expected and `false` if a digit was expected.
    Malformed(usize, bool),
}

/// Matches a UUID at the start of `bytes`.
pub(super) fn uuid(bytes: &[u8]) -> UuidMatch {
    let mut offset = 0;
    for (group, digits) in UUID_GROUPS.into_iter().enumerate() {
        if group > 0 {
            match bytes.get(offset) {
                Some(b'-') => offset += 1,
                _ if group == 1 => return UuidMatch::NoMatch,
                _ => return UuidMatch::Malformed(offset, true),
            }
        }
        for _ in 0..digits {
            match bytes.get(offset) {
                Some(byte) if byte.is_ascii_hexdigit() => offset += 1,
                _ if group == 0 => return UuidMatch::NoMatch,
                _ => return UuidMatch::Malformed(offset, false),
            }
        }
    }
    UuidMatch::Match(offset)
}

/// Returns the number of leading decimal digits.
pub(super) fn digit_count(bytes: &[u8]) -> usize {
    bytes.iter().take_while(|byte| byte.is_ascii_digit()).count()
}

/// Returns the length of an exponent (`e10`, `E-3`), or 0.
fn exponent_length(bytes: &[u8]) -> usize {
    if !matches!(bytes.first(), Some(b'e' | b'E')) {
        return 0;
    }
    let sign = usize::from(matches!(bytes.get(1), Some(b'+' | b'-')));
    match digit_count(tail(bytes, 1 + sign)) {
        0 => 0,
        count => 1 + sign + count,
    }
}

/// Returns the length of the fraction and exponent that follow an integer, or 0. The slice `1..2`
/// is two integers, but `1...2` is a float followed by a range.
pub(super) fn fraction_and_exponent(bytes: &[u8]) -> usize {
    let fraction = match bytes {
        [b'.', b'.', b'.', ..] => return 1,
        [b'.', b'.', ..] => return 0,
        [b'.', ..] => 1 + digit_count(tail(bytes, 1)),
        _ => 0,
    };
    fraction + exponent_length(tail(bytes, fraction))
}

/// Returns the length of a duration unit, or 0.
fn unit_length(bytes: &[u8]) -> usize {
    let lower = |offset: usize| bytes.get(offset).map(u8::to_ascii_lowercase);
    match (lower(0), lower(1)) {
        (Some(b'm'), Some(b'o' | b's')) | (Some(b'u' | b'n'), Some(b's')) => 2,
        (Some(b'y' | b'w' | b'd' | b'h' | b'm' | b's'), _) => 1,
        // U+00B5, the micro sign.
        (Some(0xC2), Some(0xB5)) if lower(2) == Some(b's') => 3,
        _ => 0,
    }
}

/// Returns the length of the rest of a duration such as `1h30m` after its first digits, or 0.
pub(super) fn duration_units(bytes: &[u8]) -> usize {
    let mut length = unit_length(bytes);
    if length == 0 {
        return 0;
    }
    loop {
        let rest = tail(bytes, length);
        let count = digit_count(rest);
        let suffix_length = unit_length(tail(rest, count));
        if count == 0 || suffix_length == 0 {
            return length;
        }
        length += count + suffix_length;
    }
}

/// Returns the length of an unsigned ISO 8601 duration, or 0. Accepts `P1Y2M3DT4H5M6S` with
/// optional components, `P2W` and `P0001-02-03T04:05:06`.
pub(super) fn iso_duration(bytes: &[u8]) -> usize {
    if bytes.first() != Some(&b'P') {
        return 0;
    }
    let alternative = iso_alternative(bytes);
    if alternative > 0 {
        return alternative;
    }
    let rest = tail(bytes, 1);
    let weeks = digit_count(rest);
    if weeks > 0 && rest.get(weeks) == Some(&b'W') {
        return 1 + weeks + 1;
    }
    let date_length = designators_length(rest, b"YMD");
    let time_part = tail(rest, date_length);
    let time = match time_part.first() {
        Some(b'T') => match designators_length(tail(time_part, 1), b"HMS") {
            0 => 0,
            time => 1 + time,
        },
        _ => 0,
    };
    if date_length + time == 0 { 0 } else { 1 + date_length + time }
}

/// Returns the length of a duration in the form `P0001-02-03T04:05:06`, or 0.
fn iso_alternative(bytes: &[u8]) -> usize {
    const PATTERN: &[u8] = b"Pdddd-dd-ddTdd:dd:dd";
    let matches = bytes.len() >= PATTERN.len()
        && PATTERN.iter().zip(bytes).all(|(pattern, byte)| match pattern {
            b'd' => byte.is_ascii_digit(),
            other => other == byte,
        });
    if matches { PATTERN.len() } else { 0 }
}

/// Returns the length of a run of numbers with suffixes from `letters`, each used at most once and
/// in order.
fn designators_length(bytes: &[u8], letters: &[u8]) -> usize {
    let mut length = 0;
    for letter in letters {
        let rest = tail(bytes, length);
        let count = digit_count(rest);
        if count > 0 && rest.get(count) == Some(letter) {
            length += count + 1;
        }
    }
    length
}

fn tail(bytes: &[u8], from: usize) -> &[u8] {
    bytes.get(from..).unwrap_or_default()
}
