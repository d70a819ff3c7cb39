//! Estimates an SSTable's partitions and bytes up to a token, from its summary.
//!
//! The summary records the key count of each filter page, and a file offset every few hundred
//! blocks. Between those points, tokens are assumed to be uniformly distributed. If the summary is
//! not available, that is assumed for the whole file.

use helenus_platform::codec::Reader;

use super::access::BlockAccess;
use super::format::composite::{put_bound, read_token};
use super::format::summary::Summary;
use super::format::top_index::TopIndex;
use super::metadata::PinnedMetadata;
use super::table::SsTable;
use crate::model::{PartitionBound, Token};

/// Without filter pages, up to this many partitions count as evenly spread over a file's tokens.
const UNIFORM_PARTITIONS_MAX: u64 = 1 << 18;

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
    /// Adds, to each of `estimates`, the data up to and including the corresponding token.
    pub(crate) fn add_estimates(
        &self,
        access: &dyn BlockAccess,
        tokens: &[Token],
        estimates: &mut [SizeEstimate],
    ) {
        let Some((first, last)) = &self.stats().keys else { return };
        let mut metadata = PinnedMetadata::default();
        let needs_summary = tokens.iter().any(|token| (first.token..last.token).contains(token));
        // Corruption is reported by the reads that depend on the summary.
        let summary = if needs_summary { metadata.summary(self, access).ok() } else { None };
        for (estimate, token) in estimates.iter_mut().zip(tokens) {
            let SizeEstimate { partitions, bytes } = self.estimate_up_to(summary, *token);
            estimate.partitions += partitions;
            estimate.bytes += bytes;
        }
    }

    /// The estimate is monotonic in `token` and equals the SSTable's totals from its last token on.
    fn estimate_up_to(&self, summary: Option<&Summary>, token: Token) -> SizeEstimate {
        let stats = self.stats();
        let total = SizeEstimate {
            partitions: stats.partitions as f64,
            bytes: stats.uncompressed_bytes as f64,
        };
        match &stats.keys {
            Some((first, last)) if token >= first.token && token < last.token => {
                let fraction = match summary {
                    Some(summary) => {
                        let blocks = &self.blocks;
                        let bytes = self.stored_bytes_up_to(&summary.index, token, last.token);
                        bytes / (blocks.end - blocks.start).max(1) as f64
                    }
                    None => fraction_up_to(first.token, last.token, token),
                };
                let pages = summary.map_or(&[][..], |summary| &summary.pages);
                let partitions = if !pages.is_empty() {
                    let pages = pages.iter().map(|page| (page.first_token, u64::from(page.keys)));
                    partitions_up_to(pages, token, last.token)
                } else if stats.partitions > UNIFORM_PARTITIONS_MAX {
                    // The offsets show the gaps between the token ranges of a large file.
                    total.partitions * fraction
                } else {
                    partitions_up_to([(first.token, stats.partitions)], token, last.token)
                };
                let bytes = total.bytes * fraction;
                SizeEstimate { partitions: partitions.min(total.partitions), bytes }
            }
            Some((first, _)) if token >= first.token => total,
            _ => SizeEstimate::default(),
        }
    }

    /// Estimates the on-disk bytes of blocks up to `token`.
    fn stored_bytes_up_to(&self, index: &TopIndex, token: Token, last: Token) -> f64 {
        let blocks = &self.blocks;
        let end = |leaf_index: usize| {
            let entry = index.entries.get(leaf_index);
            entry.map_or(blocks.start, |entry| entry.offset + u64::from(entry.stored_len))
        };
        let mut target = Vec::new();
        put_bound(&mut target, &PartitionBound::After(token));
        let leaf_index = index.search(&target);
        let start = leaf_index.checked_sub(1).map_or(blocks.start, end);
        let first = separator_token(index.separator(leaf_index));
        let next = match index.entries.get(leaf_index + 1) {
            Some(_) => separator_token(index.separator(leaf_index + 1)),
            None => last,
        };
        let partial_bytes =
            end(leaf_index).saturating_sub(start) as f64 * fraction_up_to(first, next, token);
        start.saturating_sub(blocks.start) as f64 + partial_bytes
    }
}

/// Estimates the keys up to `token`, from the first token and key count of consecutive segments.
fn partitions_up_to(
    segments: impl IntoIterator<Item = (Token, u64)>,
    token: Token,
    last: Token,
) -> f64 {
    let mut segments = segments.into_iter().peekable();
    let mut keys_before = 0.0;
    while let Some((start, keys)) = segments.next() {
        let next = segments.peek().map(|(next, _)| *next);
        if next.is_some_and(|next| next <= token) {
            keys_before += keys as f64;
            continue;
        }
        // The segment's first key is at its start token, and the SSTable's last key is at its last
        // token. Only the remaining keys are interpolated.
        let interior_keys = keys.saturating_sub(if next.is_some() { 1 } else { 2 }) as f64;
        let fraction = fraction_up_to(start, next.unwrap_or(last), token);
        return keys_before + 1.0 + interior_keys * fraction;
    }
    keys_before
}

/// Returns the token prefix of a separator, zero-padded if the separator is shorter.
fn separator_token(separator: &[u8]) -> Token {
    let mut bytes = [0; 8];
    for (byte, separator_byte) in bytes.iter_mut().zip(separator) {
        *byte = *separator_byte;
    }
    read_token(&mut Reader::new(&bytes)).unwrap_or(Token(i64::MIN))
}
