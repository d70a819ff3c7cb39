//! Composite keys: a byte-comparable encoding of (token, key, position), the sort order of an
//! SSTable.
//!
//! ```text
//! composite := token    8 bytes, big-endian, sign bit inverted
//!              key      the partition key with every 00 written as 00 FF
//!              00 00    end of the key
//!              position clustering position; absent for the partition header
//! ```
//!
//! Escaping makes the key self-terminating and preserves its order, so composites of different
//! partitions never interleave and any prefix is a valid separator. Composites are only compared,
//! never decoded, because index separators are truncated.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::{CodecError, Put, Reader};

use crate::model::{PartitionBound, PartitionKeyRef, Token};

const KEY_END: [u8; 2] = [0x00, 0x00];
/// Follows every 00 byte of a key.
const ZERO_ESCAPE: u8 = 0xFF;
/// The terminator plus one: sorts after all composites of a partition and before those of the next.
const KEY_AFTER: [u8; 2] = [0x00, 0x01];

/// Encoded size of a token.
pub(crate) const TOKEN_BYTES: usize = 8;
const SIGN: u64 = 1 << 63;

/// Appends a token in byte-comparable form.
#[inline]
pub(crate) fn put_token(out: &mut Vec<u8>, token: Token) {
    out.put_u64_be(token.0 as u64 ^ SIGN);
}

/// Reads a token written by `put_token`.
#[inline]
pub(crate) fn read_token(reader: &mut Reader<'_>) -> Result<Token, CodecError> {
    Ok(Token((reader.u64_be()? ^ SIGN) as i64))
}

fn put_escaped(out: &mut Vec<u8>, key: &[u8]) {
    if !key.contains(&0) {
        return out.put_bytes(key);
    }
    // Numeric keys contain many zeros, so escaping in chunks is faster than searching for each one.
    for word in key.chunks(8) {
        let mut escaped = [ZERO_ESCAPE; 16];
        let mut length = 0;
        for byte in word {
            if let Some(slot) = escaped.get_mut(length) {
                *slot = *byte;
            }
            length += 1 + usize::from(*byte == 0);
        }
        out.put_bytes(escaped.get(..length).unwrap_or_default());
    }
}

/// Returns enough space for [`put_partition`], if at most half of the key's bytes are zero.
pub(crate) fn partition_bytes_estimate(key: PartitionKeyRef<'_>) -> usize {
    key.key.len() + key.key.len() / 2 + TOKEN_BYTES + KEY_END.len()
}

/// Appends the composite of a partition's header, which is a prefix of all the partition's
/// composites.
pub(crate) fn put_partition(out: &mut Vec<u8>, key: PartitionKeyRef<'_>) {
    out.reserve(partition_bytes_estimate(key));
    put_token(out, key.token);
    put_escaped(out, key.key);
    out.put_bytes(&KEY_END);
}

/// Appends a seek key that sorts at or before every partition after `bound`, and after all others.
///
/// Returns `false` and appends nothing if no partition can follow `bound`.
pub(crate) fn put_bound(out: &mut Vec<u8>, bound: &PartitionBound) -> bool {
    match bound {
        PartitionBound::Min => {}
        PartitionBound::Before(token) => put_token(out, *token),
        PartitionBound::AtKey(key) => put_partition(out, key.as_ref()),
        PartitionBound::AfterKey(key) => {
            put_token(out, key.token);
            put_escaped(out, &key.key);
            out.put_bytes(&KEY_AFTER);
        }
        PartitionBound::After(token) => match token.0.checked_add(1) {
            Some(next) => put_token(out, Token(next)),
            None => return false,
        },
        PartitionBound::Max => return false,
    }
    true
}

/// Returns the length of the common prefix.
#[inline]
pub(crate) fn shared_prefix_len(a: &[u8], b: &[u8]) -> usize {
    let mut len = 0;
    for (x, y) in a.as_chunks().0.iter().zip(b.as_chunks().0) {
        let difference = u64::from_le_bytes(*x) ^ u64::from_le_bytes(*y);
        if difference != 0 {
            return len + difference.trailing_zeros() as usize / 8;
        }
        len += 8;
    }
    let [a, b] = [a, b].map(|bytes| bytes.get(len..).unwrap_or_default());
    len + a.iter().zip(b).take_while(|(x, y)| x == y).count()
}

/// Returns the shortest separator `s` with `last < s <= first`, where `last` is the last key of one
/// block and `first` is the first key of the next. Requires `last < first`.
pub(crate) fn separator<'a>(last: &[u8], first: &'a [u8]) -> &'a [u8] {
    debug_assert!(last < first);
    first.get(..=shared_prefix_len(last, first)).unwrap_or(first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{PartitionKey, Slice};

    fn composite(token: i64, key: &[u8], position: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        put_partition(&mut out, PartitionKeyRef { token: Token(token), key });
        out.extend_from_slice(position);
        out
    }

    #[test]
    fn composites_compare_as_token_then_key_then_position() {
        let keys: [&[u8]; 8] = [b"", b"\0", b"\0\0", b"\0\x01", b"\0\xff", b"a", b"a\0", b"a\x01"];
        let mut tuples = Vec::new();
        for token in [i64::MIN, -1, 0, 1, i64::MAX] {
            for key in keys {
                for position in [&[][..], &[0x00], &[0x30, 5, 0x80], &[0x80], &[0xFF]] {
                    tuples.push((token, key, position));
                }
            }
        }
        for a in &tuples {
            for b in &tuples {
                let left = composite(a.0, a.1, a.2);
                let right = composite(b.0, b.1, b.2);
                assert_eq!(left.cmp(&right), a.cmp(b), "{a:?} {b:?}");
            }
        }
    }

    #[test]
    fn tokens_round_trip() {
        for token in [i64::MIN, -77, 0, 1 << 40, i64::MAX] {
            let mut out = Vec::new();
            put_token(&mut out, Token(token));
            assert_eq!(read_token(&mut Reader::new(&out)), Ok(Token(token)));
        }
    }

    #[test]
    fn bounds_lie_between_partitions() {
        let keys: Vec<_> = [(3, &b"a"[..]), (3, b"a\0"), (3, b"b"), (4, b"")]
            .map(|(token, key)| PartitionKey { token: Token(token), key: Slice::copy(key) })
            .into();
        let mut bounds = vec![PartitionBound::Min, PartitionBound::Max];
        for key in &keys {
            bounds.push(PartitionBound::Before(key.token));
            bounds.push(PartitionBound::AtKey(key.clone()));
            bounds.push(PartitionBound::AfterKey(key.clone()));
            bounds.push(PartitionBound::After(key.token));
        }
        for bound in &bounds {
            let mut target = Vec::new();
            let is_bounded = put_bound(&mut target, bound);
            for key in &keys {
                let header_key = composite(key.token.0, &key.key, &[]);
                let last = composite(key.token.0, &key.key, &[0xFF, 0xFF]);
                let is_after = is_bounded && target <= header_key;
                assert_eq!(is_after, bound.is_before(key.as_ref()), "{bound:?} {key:?}");
                assert_eq!(is_bounded && target <= last, is_after, "{bound:?} splits {key:?}");
            }
        }
    }

    #[test]
    fn separators_are_short_and_separate() {
        let pairs: [(&[u8], &[u8]); 5] = [
            (b"", b"a"),
            (b"abc", b"abd"),
            (b"abc", b"abcd"),
            (b"ab", b"b"),
            (b"0123456789abcdef1", b"0123456789abcdef2zzz"),
        ];
        for (last, first) in pairs {
            let prefix = separator(last, first);
            assert!(last < prefix && prefix <= first);
            assert_eq!(prefix.len(), shared_prefix_len(last, first) + 1);
        }
    }
}
