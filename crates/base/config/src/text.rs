//! The encoding of text files that users supply: scripts, CSV, configuration and passwords.

use std::borrow::Cow;

/// The UTF-8 byte order mark, which Windows tools write at the start of a file.
pub const BYTE_ORDER_MARK: &str = "\u{feff}";

/// A file is not text in an encoding that can be known.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the text is not valid UTF-8, nor UTF-16 with a byte order mark; convert it with `iconv`, or save \
     it as UTF-8"
)]
pub struct EncodingError;

/// Returns `bytes` without a leading [`BYTE_ORDER_MARK`].
pub fn strip_byte_order_mark(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix(BYTE_ORDER_MARK.as_bytes()).unwrap_or(bytes)
}

/// Returns the text of a file in the encoding of its byte order mark, or else in UTF-8.
///
/// # Errors
///
/// Fails if `bytes` is invalid in that encoding, or has a NUL, as text in any wider encoding does.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, EncodingError> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if has_errors || text.contains('\0') { Err(EncodingError) } else { Ok(text) }
}

/// Like [`decode`], for a format whose readers skip whatever is not ASCII, and report binary data.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    encoding_rs::UTF_8.decode(bytes).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_mark_decides_the_encoding() {
        assert_eq!(decode("\u{feff}é\u{feff}".as_bytes()).unwrap(), "é\u{feff}");
        assert_eq!(decode(b"\xff\xfe\xe9\0").unwrap(), "é");
        for bytes in [&b"a\0b\0"[..], b"\0a\0b", b"caf\xe9", b"\xff\xfe\0\0a\0\0\0"] {
            assert_eq!(decode(bytes), Err(EncodingError));
        }
    }
}
