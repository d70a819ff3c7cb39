//! Deterministic test rows shared by all engines.

/// Total value size of a row, across all columns.
pub const VALUE_BYTES: usize = 200;
/// Number of equally sized columns in a multi-column row.
pub const COLUMNS: usize = 5;
/// Number of wide partitions.
pub const WIDE_PARTITIONS: u64 = 100;

/// Data layout of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// One row per partition, one column.
    Single,
    /// One row per partition, [`COLUMNS`] columns.
    Columns,
    /// Many rows per partition, one column.
    Wide,
}

/// A 16-byte row key: a partition key, or an 8-byte partition key followed by a clustering key.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    pub bytes: [u8; 16],
    pub partition_bytes: usize,
}

impl Key {
    /// Returns the key of a single-row partition. Consecutive numbers give keys in random order.
    pub fn single(number: u64) -> Key {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&mix(number).to_be_bytes());
        bytes[8..].copy_from_slice(&number.to_be_bytes());
        Key { bytes, partition_bytes: 16 }
    }

    /// Returns the key of row `row` in a wide partition.
    pub fn wide(partition: u64, row: u64) -> Key {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&mix(partition).to_be_bytes());
        bytes[8..].copy_from_slice(&row.to_be_bytes());
        Key { bytes, partition_bytes: 8 }
    }

    /// Returns a nearby key that has no row.
    pub fn absent(mut self) -> Key {
        self.bytes[8] = 1;
        self
    }

    /// Splits the key into its partition key and clustering key.
    pub fn split(&self) -> (&[u8], &[u8]) {
        self.bytes.split_at(self.partition_bytes)
    }
}

/// Bijective 64-bit hash (SplitMix64).
pub fn mix(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(0x9E37_79B9_7F4A_7C15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

/// Deterministic pseudorandom number generator.
pub struct Rng(u64);

impl Rng {
    pub fn new(seed: u64) -> Rng {
        Rng(mix(seed) << 20)
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 += 1;
        mix(self.0) % bound
    }
}

/// Generates a value whose columns are half random and half constant, so that it compresses like
/// text.
pub fn value(number: u64) -> [u8; VALUE_BYTES] {
    let mut value = [b'x'; VALUE_BYTES];
    for (column, bytes) in value.chunks_mut(VALUE_BYTES / COLUMNS).enumerate() {
        let mut state = number * COLUMNS as u64 + column as u64;
        for word in bytes[..24].chunks_mut(8).take(if column % 2 == 0 { 3 } else { 2 }) {
            state = mix(state);
            word.copy_from_slice(&state.to_le_bytes());
        }
    }
    value
}
