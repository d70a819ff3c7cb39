//! Compares bloom filter layouts: bits per key for a 1% false-positive rate, and lookup cost, for
//! the standard, cache-line blocked and split-block layouts.
//!
//! Run with `cargo run --release --example filters`. The results are in docs/decisions/0007.
#![expect(clippy::disallowed_methods, reason = "the benchmark measures real time")]

use std::hint::black_box;
use std::time::Instant;

use rustix::time::{ClockId, clock_gettime};

/// The MurmurHash3 finalizer; turns sequential numbers into hashes.
fn mix(number: u64) -> u64 {
    let mut hash = number ^ number >> 33;
    hash = hash.wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash ^= hash >> 33;
    hash = hash.wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ hash >> 33
}

#[derive(Clone, Copy, Debug)]
enum Layout {
    /// Bits anywhere in the filter.
    Standard,
    /// All bits in one 64-byte cache line, as in SSTables.
    CacheLine,
    /// One bit in each of eight 4-byte words, as in Impala and Parquet.
    SplitBlock,
}

struct Filter {
    layout: Layout,
    probes: u32,
    words: Vec<u32>,
}

impl Filter {
    /// Calls `visit` with the word and mask of each probe, until it returns `false`.
    #[inline(always)]
    fn probe(&self, hash: u64, mut visit: impl FnMut(usize, u32) -> bool) -> bool {
        let scale_hash = |count: usize| (((hash >> 32) * count as u64) >> 32) as usize;
        match self.layout {
            Layout::Standard => {
                let bits = self.words.len() as u64 * 32;
                let (mut probe_hash, step) = (hash, hash.rotate_left(32) | 1);
                (0..self.probes).all(|_| {
                    let bit = (u128::from(probe_hash) * u128::from(bits) >> 64) as u64;
                    probe_hash = probe_hash.wrapping_add(step);
                    visit((bit / 32) as usize, 1 << (bit % 32))
                })
            }
            Layout::CacheLine => {
                let line = scale_hash(self.words.len() / 16) * 16;
                let mut state = hash as u32;
                (0..self.probes).all(|_| {
                    let bit = state >> 23;
                    state = state.wrapping_mul(0x9e37_79b9);
                    visit(line + (bit / 32) as usize, 1 << (bit % 32))
                })
            }
            Layout::SplitBlock => {
                const SALTS: [u32; 8] = [
                    0x47b6_137b,
                    0x4497_4d91,
                    0x8824_ad5b,
                    0xa2b7_289d,
                    0x7054_95c7,
                    0x2df1_424b,
                    0x9efc_4947,
                    0x5c6b_fb31,
                ];
                let block = scale_hash(self.words.len() / 8) * 8;
                (0..8).all(|n| visit(block + n, 1 << ((hash as u32).wrapping_mul(SALTS[n]) >> 27)))
            }
        }
    }

    fn new(layout: Layout, keys: u64, bits_per_key: f64, probes: u32) -> Filter {
        let words = (keys as f64 * bits_per_key / 32.0) as usize / 16 * 16 + 16;
        let mut filter = Filter { layout, probes, words: Vec::new() };
        let mut filter_words = vec![0; words];
        filter.words.resize(words, 0);
        for key in 0..keys {
            filter.probe(mix(key), |word, bit| {
                filter_words[word] |= bit;
                true
            });
        }
        filter.words = filter_words;
        filter
    }

    #[inline(always)]
    fn may_contain(&self, key: u64) -> bool {
        self.probe(mix(key), |word, bit| self.words[word] & bit != 0)
    }

    fn false_positive_rate(&self, keys: u64) -> f64 {
        let positives = (keys..2 * keys).filter(|key| self.may_contain(*key)).count();
        positives as f64 / keys as f64
    }
}

/// Returns the mean CPU time per lookup, in nanoseconds.
fn lookup_nanos(filter: &Filter, keys: impl Iterator<Item = u64>) -> f64 {
    let cpu = || clock_gettime(ClockId::ThreadCPUTime);
    let (start, mut count) = (cpu(), 0);
    for key in keys {
        black_box(filter.may_contain(key));
        count += 1;
    }
    let end = cpu();
    let nanos = (end.tv_sec - start.tv_sec) * 1_000_000_000 + end.tv_nsec - start.tv_nsec;
    nanos as f64 / f64::from(count)
}

fn main() {
    let start = Instant::now();
    for keys in [100_000, 20_000_000] {
        for layout in [Layout::Standard, Layout::CacheLine, Layout::SplitBlock] {
            // Find the fewest bits per key, in steps of 0.25, over all probe counts.
            let sample_keys = keys.min(400_000);
            let candidates = (32..80).flat_map(|quarters| {
                let probes = if matches!(layout, Layout::SplitBlock) { 8..=8 } else { 4..=8 };
                probes.map(move |probes| (f64::from(quarters) / 4.0, probes))
            });
            let smallest = candidates.into_iter().find(|&(bits, probes)| {
                Filter::new(layout, sample_keys, bits, probes).false_positive_rate(sample_keys)
                    <= 0.01
            });
            let Some((bits, probes)) = smallest else { continue };
            let filter = Filter::new(layout, keys, bits, probes);
            let mut samples = [const { Vec::new() }; 2];
            for _ in 0..5 {
                let random_keys = |from: u64| (0..2_000_000).map(move |n| from + mix(n) % keys);
                samples[0].push(lookup_nanos(&filter, random_keys(0)));
                samples[1].push(lookup_nanos(&filter, random_keys(keys)));
            }
            let [present, absent] = samples.map(|mut timings| {
                timings.sort_by(f64::total_cmp);
                timings[2]
            });
            println!(
                "{keys:>8} keys, {layout:?}: {bits} bits per key, {probes} probes; {:.2} \
                 % false positives; {present:.1} ns per hit, {absent:.1} ns per miss",
                100.0 * filter.false_positive_rate(keys)
            );
        }
    }
    println!("{:.0} s", start.elapsed().as_secs_f64());
}
