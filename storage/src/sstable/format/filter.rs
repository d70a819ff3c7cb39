//! Blocked bloom filter over partition keys, split into segments of bounded size.
//!
//! ```text
//! section `filter` := varint number of segments
//!                     per segment, in token order:
//!                       first token   8 bytes, biased big-endian
//!                       varint keys
//!                       u8     probes per key
//!                       varint lines
//!                       lines × 64 bytes: the bits, as u64 LE
//! ```
//!
//! A segment covers consecutive partitions, which bounds the hashes that the
//! writer buffers and lets each segment be sized exactly. All bits of a key fall in one 64-byte
//! line, so a lookup touches one cache line. This needs slightly more bits per key for the same
//! false-positive rate, which the sizing accounts for.
//!
//! A *filter page* is a block with the same layout and one segment of up to [`PAGE_LINES`] lines.
//! Pages divide the keys by token, so a lookup needs one page, and a compaction reads each once.
//!
//! The hash is derived from the token, which is already a hash of the key. Keys with the same token
//! share their bits, which can only cause false positives. A filter with no segments matches every
//! key.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;

use helenus_platform::codec::{CodecError, Put, Reader};
use parking_lot::Mutex;

use super::composite::{put_token, read_token};
use super::murmur3;
use crate::model::Token;

/// Maximum lines per filter page, which is then just under 4 KiB with its framing.
const PAGE_LINES: u32 = 63;
const LINE_WORDS: usize = 8;
const LINE_BITS: f64 = 512.0;
const PROBES_MAX: u32 = 16;
/// Upper bound for sizing; enough for any practical false-positive rate.
const BITS_PER_KEY_MAX: f64 = 48.0;

#[derive(Clone, Copy, Debug, Default)]
#[repr(align(64))]
struct Line([u64; LINE_WORDS]);

/// The bits of one segment. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct FilterBits {
    probes: u8,
    lines: Arc<[Line]>,
}

#[derive(Debug)]
struct FilterSegment {
    first_token: Token,
    keys: u64,
    bits: FilterBits,
}

/// An immutable bloom filter.
#[derive(Debug, Default)]
pub(crate) struct Filter {
    segments: Vec<FilterSegment>,
}

/// Applies the MurmurHash3 finalizer, because tests and other partitioners may use tokens that are
/// not hashes.
#[inline]
fn mix(token: Token) -> u64 {
    murmur3::mix(token.0 as u64)
}

/// Maps the upper 32 bits of a hash to a line.
#[inline]
fn line_index(hash: u64, lines: usize) -> usize {
    (((hash >> 32) * lines as u64) >> 32) as usize
}

/// Yields the (word, mask) of each probe, from the top nine bits of successive multiples of the
/// hash's lower half.
#[inline]
fn probe_bits(hash: u64, probes: u8) -> impl Iterator<Item = (usize, u64)> {
    let mut state = hash as u32;
    (0..probes).map(move |_| {
        let bit = state >> 23;
        state = state.wrapping_mul(0x9e37_79b9);
        ((bit / 64) as usize, 1 << (bit % 64))
    })
}

impl FilterBits {
    #[inline]
    fn line(&self, hash: u64) -> Option<&Line> {
        self.lines.get(line_index(hash, self.lines.len()))
    }

    /// Returns whether the segment may contain a key with this token.
    #[inline]
    pub(crate) fn may_contain(&self, token: Token) -> bool {
        let hash = mix(token);
        let Some(Line(words)) = self.line(hash) else { return true };
        probe_bits(hash, self.probes)
            .all(|(word, bit)| words.get(word).is_some_and(|w| w & bit != 0))
    }

    /// Starts loading the line of `token` into the processor's cache.
    #[inline]
    pub(crate) fn prefetch(&self, token: Token) {
        std::hint::black_box(self.line(mix(token)).map(|Line([first, ..])| *first));
    }
}

impl FilterSegment {
    fn new(first_token: Token, hashes: &[u64], params: FilterParams) -> FilterSegment {
        let bits = hashes.len() as f64 * params.bits_per_key;
        let lines = ((bits / LINE_BITS).ceil() as usize).max(1);
        let mut lines = vec![Line::default(); lines];
        for hash in hashes {
            let line_number = line_index(*hash, lines.len());
            for (word, bit) in probe_bits(*hash, params.probes) {
                let line = lines.get_mut(line_number);
                if let Some(word) = line.and_then(|Line(words)| words.get_mut(word)) {
                    *word |= bit;
                }
            }
        }
        let bits = FilterBits { probes: params.probes, lines: lines.into() };
        FilterSegment { first_token, keys: hashes.len() as u64, bits }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_token(out, self.first_token);
        out.put_varint(self.keys);
        out.put_u8(self.bits.probes);
        out.put_varint(self.bits.lines.len() as u64);
        for word in self.bits.lines.iter().flat_map(|Line(words)| words) {
            out.put_u64_le(*word);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<FilterSegment, CodecError> {
        let first_token = read_token(reader)?;
        let keys = reader.varint()?;
        let probes = reader.u8()?;
        let lines = reader.varint()?;
        let bytes = lines.checked_mul(64).filter(|bytes| *bytes <= reader.remaining() as u64);
        let bytes = bytes.ok_or(reader.error("filter line count exceeds the section size"))?;
        let (words, _) = reader.bytes(bytes as usize)?.as_chunks();
        let (lines, _) = words.as_chunks::<LINE_WORDS>();
        let lines = lines.iter().map(|line| Line(line.map(u64::from_le_bytes))).collect();
        Ok(FilterSegment { first_token, keys, bits: FilterBits { probes, lines } })
    }
}

impl Filter {
    /// Returns whether the SSTable may contain a key with this token. There are no false negatives.
    #[inline]
    pub(crate) fn may_contain(&self, token: Token) -> bool {
        if self.segments.is_empty() {
            return true;
        }
        self.segment(token).is_some_and(|segment| segment.bits.may_contain(token))
    }

    /// Returns the bits of a filter page, or `None` if this is not one segment.
    pub(crate) fn page_bits(&self) -> Option<&FilterBits> {
        let [segment] = self.segments.as_slice() else { return None };
        Some(&segment.bits)
    }

    #[inline]
    fn segment(&self, token: Token) -> Option<&FilterSegment> {
        let next = self.segments.partition_point(|segment| segment.first_token <= token);
        self.segments.get(next.checked_sub(1)?)
    }

    /// Returns each segment's first token and key count, in token order.
    pub(crate) fn segments(&self) -> impl DoubleEndedIterator<Item = (Token, u64)> + '_ {
        self.segments.iter().map(|segment| (segment.first_token, segment.keys))
    }

    /// Splits the filter into pages, and returns each with its first token and key count.
    pub(crate) fn into_pages(self) -> impl Iterator<Item = (Token, u32, Filter)> {
        self.segments.into_iter().map(|segment| {
            (segment.first_token, segment.keys as u32, Filter { segments: vec![segment] })
        })
    }

    /// Appends the section.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.segments.len() as u64);
        for segment in self.segments.iter() {
            segment.encode(out);
        }
    }

    /// Reads the section.
    pub(crate) fn decode(section: &[u8]) -> Result<Filter, CodecError> {
        let mut reader = Reader::new(section);
        let mut filter = Filter::default();
        for _ in 0..reader.varint()? {
            let segment = FilterSegment::decode(&mut reader)?;
            if filter.segments.last().is_some_and(|last| last.first_token > segment.first_token) {
                return Err(reader.error("filter segments are not in token order"));
            }
            filter.segments.push(segment);
        }
        filter.segments.shrink_to_fit();
        reader.is_empty().ok_or(reader.error("trailing bytes after the filter"))?;
        Ok(filter)
    }

    /// Returns the heap usage in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        let lines: usize = self.segments.iter().map(|segment| segment.bits.lines.len() * 64).sum();
        lines + self.segments.capacity() * size_of::<FilterSegment>()
    }

    /// Returns one line of text per segment.
    pub(crate) fn describe(&self) -> impl Iterator<Item = String> + '_ {
        self.segments.iter().map(|segment| {
            let FilterSegment { first_token: Token(token), keys, bits } = segment;
            let FilterBits { probes, lines } = bits;
            let bits = lines.len() as f64 * LINE_BITS / (*keys).max(1) as f64;
            format!("from token {token}: {keys} keys, {bits:.1} bits per key, {probes} probes")
        })
    }
}

/// Bloom filter sizing parameters.
#[derive(Debug, Clone, Copy)]
struct FilterParams {
    bits_per_key: f64,
    probes: u8,
}

/// Returns the expected false-positive rate. Keys per 512-bit line are Poisson distributed, and in
/// a line with `n` keys each bit is set with probability 1 - (1 - 1/512)^(n * probes).
fn expected_fp_rate(bits_per_key: f64, probes: u32) -> f64 {
    let mean = LINE_BITS / bits_per_key;
    let p_clear_after_one_key = (1.0 - 1.0 / LINE_BITS).powi(probes as i32);
    let mut poisson_weight = (-mean).exp();
    let mut p_bit_clear = 1.0;
    let mut fp_rate = 0.0;
    for keys in 1..(mean * 2.0) as u32 + 64 {
        poisson_weight *= mean / f64::from(keys);
        p_bit_clear *= p_clear_after_one_key;
        fp_rate += poisson_weight * (1.0f64 - p_bit_clear).powi(probes as i32);
    }
    fp_rate
}

/// The most recently computed false-positive rates and their parameters, oldest first.
static CACHED_PARAMS: Mutex<Vec<(f64, FilterParams)>> = Mutex::new(Vec::new());
const CACHED_RATES_MAX: usize = 8;

impl FilterParams {
    /// Returns the smallest parameters that achieve `fp_rate`. The result is cached, because
    /// computing it takes longer than writing a small SSTable and most tables use the same rate.
    fn for_fp_rate(fp_rate: f64) -> FilterParams {
        let mut cached = CACHED_PARAMS.lock();
        if let Some((_, params)) = cached.iter().find(|(rate, _)| *rate == fp_rate) {
            return *params;
        }
        if cached.len() == CACHED_RATES_MAX {
            cached.remove(0);
        }
        let params = FilterParams::compute(fp_rate);
        cached.push((fp_rate, params));
        params
    }

    /// Finds the parameters by bisection.
    fn compute(fp_rate: f64) -> FilterParams {
        let best_probe_count = |bits: f64| {
            let fp_rates = (1..=PROBES_MAX).map(|probes| (expected_fp_rate(bits, probes), probes));
            fp_rates.min_by(|a, b| a.0.total_cmp(&b.0)).unwrap_or((1.0, 1))
        };
        let mut low = 1.0;
        let mut high = BITS_PER_KEY_MAX;
        for _ in 0..8 {
            let middle = (low + high) / 2.0;
            if best_probe_count(middle).0 <= fp_rate {
                high = middle;
            } else {
                low = middle;
            }
        }
        FilterParams { bits_per_key: high, probes: best_probe_count(high).1 as u8 }
    }
}

/// Builds a filter from tokens in ascending order.
pub(crate) struct FilterBuilder {
    params: Option<FilterParams>,
    segment_keys: usize,
    first_token: Token,
    hashes: Vec<u64>,
    filter: Filter,
}

impl FilterBuilder {
    /// Creates a builder for the given false-positive rate. A rate of 1 or more disables the
    /// filter. Each segment fits in a filter page.
    pub(crate) fn new(fp_rate: f64) -> FilterBuilder {
        let params = (fp_rate < 1.0).then(|| FilterParams::for_fp_rate(fp_rate));
        let page_keys = |params: FilterParams| {
            (f64::from(PAGE_LINES) * LINE_BITS / params.bits_per_key) as usize
        };
        FilterBuilder {
            params,
            segment_keys: params.map_or(0, page_keys),
            first_token: Token(i64::MIN),
            hashes: Vec::new(),
            filter: Filter::default(),
        }
    }

    /// Adds a partition.
    pub(crate) fn add(&mut self, token: Token) {
        if self.params.is_none() {
            return;
        }
        let hash = mix(token);
        // Keys with the same token must share a segment, because a lookup probes only one.
        if self.hashes.len() >= self.segment_keys && self.hashes.last() != Some(&hash) {
            self.finish_segment();
        }
        if self.hashes.is_empty() {
            self.first_token = token;
        }
        if self.hashes.last() != Some(&hash) {
            self.hashes.push(hash);
        }
    }

    /// Completes the current segment. Later keys must have higher tokens.
    pub(crate) fn finish_segment(&mut self) {
        if let Some(params) = self.params.filter(|_| !self.hashes.is_empty()) {
            self.filter.segments.push(FilterSegment::new(self.first_token, &self.hashes, params));
            self.hashes.clear();
        }
    }

    /// Removes the completed segments, and returns them as one filter.
    pub(crate) fn take_segments(&mut self) -> Filter {
        std::mem::take(&mut self.filter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(fp_rate: f64, tokens: impl Iterator<Item = i64>) -> Filter {
        let mut builder = FilterBuilder::new(fp_rate);
        for token in tokens {
            builder.add(Token(token));
        }
        let mut section = Vec::new();
        builder.finish_segment();
        builder.take_segments().encode(&mut section);
        for len in (0..section.len()).step_by(97) {
            assert!(Filter::decode(&section[..len]).is_err());
        }
        Filter::decode(&section).unwrap()
    }

    #[test]
    fn no_false_negatives_and_bounded_false_positives() {
        // Sequential tokens are the worst case for hashing.
        for (fp_rate, bits_max) in [(0.1, 6.0), (0.01, 10.8), (0.001, 17.5), (0.0001, 28.0)] {
            let filter = filter(fp_rate, (0..100_000).map(|n| n * 10));
            assert!((0..100_000).all(|n| filter.may_contain(Token(n * 10))));
            let lookups = 400_000;
            // Each segment gets its share of the lookups.
            let absent = (0..lookups).map(|n| Token(n / 4 * 10 + 1 + n % 4));
            let false_positives = absent.filter(|token| filter.may_contain(*token)).count();
            let rate = false_positives as f64 / lookups as f64;
            assert!(rate < fp_rate * 1.3 && rate > fp_rate * 0.5, "{fp_rate}: {rate}");
            let bits = filter.heap_bytes() as f64 * 8.0 / 100_000.0;
            assert!(bits < bits_max, "{fp_rate}: {bits} bits per key");
        }
    }

    #[test]
    fn segments_split_by_token() {
        let count = FilterBuilder::new(0.01).segment_keys as i64 * 2 + 10;
        let filter = filter(0.01, (0..count).map(|n| n - 7));
        assert_eq!(filter.segments.len(), 3);
        assert_eq!(filter.describe().count(), 3);
        assert!((0..count).all(|n| filter.may_contain(Token(n - 7))));
        assert!(!filter.may_contain(Token(-8)));
    }

    #[test]
    fn fp_rate_of_one_disables_filter() {
        let filter = filter(1.0, 0..1000);
        assert!(filter.may_contain(Token(5_000)) && filter.heap_bytes() == 0);
    }
}
