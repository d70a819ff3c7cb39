//! Estimates an SSTable's partitions and bytes up to a token, without I/O.
//!
//! The bloom filter records the key count of each segment, and the top-level index records a file
//! offset every few hundred blocks. Between those points, tokens are assumed to be uniformly
//! distributed.

use helenus_platform::codec::Reader;

use super::format::composite::{put_bound, read_token};
use super::table::SsTable;
use crate::model::{PartitionBound, Token};

/// Estimated amount of data in a token range.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SizeEstimate {
    /// Number of partitions.
    pub partitions: f64,
    /// Uncompressed size in bytes.
    pub bytes: f64,
}

/// Returns the fraction of the range from `start` to `end` that is at or below `token`.
fn fraction_up_to(start: Token, end: Token, token: Token) -> f64 {
    let distance = |from: Token, to: Token| (i128::from(to.0) - i128::from(from.0)).max(0) as f64;
    match distance(start, end) {
        0.0 => f64::from(token >= start),
        total => (distance(start, token) / total).min(1.0),
    }
}

impl SsTable {
    /// Estimates the data with tokens up to and including `token`. The estimate is monotonic in
    /// `token` and equals the SSTable's totals from its last token on.
    pub(crate) fn estimate_up_to(&self, token: Token) -> SizeEstimate {
        let stats = self.stats();
        let total = SizeEstimate {
            partitions: stats.partitions as f64,
            bytes: stats.uncompressed_bytes as f64,
        };
        match &stats.keys {
            Some((first, last)) if token >= first.token && token < last.token => {
                let partitions = self.partitions_up_to(token, first.token, last.token);
                let bytes = self.stored_bytes_up_to(token, last.token);
                let blocks = self.blocks_range();
                let ratio = total.bytes / (blocks.end - blocks.start).max(1) as f64;
                SizeEstimate { partitions: partitions.min(total.partitions), bytes: bytes * ratio }
            }
            Some((first, _)) if token >= first.token => total,
            _ => SizeEstimate::default(),
        }
    }

    fn partitions_up_to(&self, token: Token, first: Token, last: Token) -> f64 {
        let mut segments: Vec<(Token, u64)> = self.filter().segments().collect();
        if segments.is_empty() {
            // The bloom filter is disabled.
            segments.push((first, self.stats().partitions));
        }
        let mut keys_before = 0.0;
        for (index, (start, keys)) in segments.iter().enumerate() {
            let next = segments.get(index + 1).map(|(next, _)| *next);
            if next.is_some_and(|next| next <= token) {
                keys_before += *keys as f64;
                continue;
            }
            // The segment's first key is at its start token, and the SSTable's last key is at its
            // last token. Only the remaining keys are interpolated.
            let interior_keys = keys.saturating_sub(if next.is_some() { 1 } else { 2 }) as f64;
            return keys_before
                + 1.0
                + interior_keys * fraction_up_to(*start, next.unwrap_or(last), token);
        }
        keys_before
    }

    /// Estimates the on-disk bytes of blocks up to `token`.
    fn stored_bytes_up_to(&self, token: Token, last: Token) -> f64 {
        let index = self.top_index();
        let blocks = self.blocks_range();
        let end = |leaf_index: usize| {
            let entry = index.entry(leaf_index);
            entry.map_or(blocks.start, |entry| entry.offset + u64::from(entry.stored_len))
        };
        let mut target = Vec::new();
        put_bound(&mut target, &PartitionBound::After(token));
        let leaf_index = index.search(&target);
        let start = leaf_index.checked_sub(1).map_or(blocks.start, end);
        let first = separator_token(index.separator(leaf_index));
        let next = match index.entry(leaf_index + 1) {
            Some(_) => separator_token(index.separator(leaf_index + 1)),
            None => last,
        };
        let partial_bytes =
            end(leaf_index).saturating_sub(start) as f64 * fraction_up_to(first, next, token);
        start.saturating_sub(blocks.start) as f64 + partial_bytes
    }
}

/// Returns the token prefix of a separator, zero-padded if the separator is shorter.
fn separator_token(separator: &[u8]) -> Token {
    let mut bytes = [0; 8];
    for (byte, separator_byte) in bytes.iter_mut().zip(separator) {
        *byte = *separator_byte;
    }
    read_token(&mut Reader::new(&bytes)).unwrap_or(Token(i64::MIN))
}
