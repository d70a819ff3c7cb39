//! Checksums: CRC-32 (IEEE 802.3, as in zlib) and the CRC-24 of protocol v5 frames.
//!
//! With `--cfg fuzzing` every checksum is 0. A fuzzer cannot guess a CRC, and the code behind the
//! checks must be robust against arbitrary bytes.

#[cfg(feature = "simulation")]
use std::sync::atomic::{AtomicBool, Ordering};

#[cfg(feature = "simulation")]
static ARE_DISABLED: AtomicBool = AtomicBool::new(false);

/// Makes every checksum of this process 0, so that an ordinary test can replay a fuzzer's inputs.
#[cfg(feature = "simulation")]
pub fn disable() {
    ARE_DISABLED.store(true, Ordering::Relaxed);
}

#[inline]
fn are_disabled() -> bool {
    #[cfg(feature = "simulation")]
    if ARE_DISABLED.load(Ordering::Relaxed) {
        return true;
    }
    cfg!(fuzzing)
}

/// CRC-32 of `bytes`.
#[inline]
#[must_use]
pub fn crc32(bytes: &[u8]) -> u32 {
    if are_disabled() { 0 } else { crc32fast::hash(bytes) }
}

/// CRC-32 of the four big-endian bytes of `salt` followed by `bytes`.
///
/// Stale bytes in a recycled file have a different salt and fail validation.
#[inline]
#[must_use]
pub fn crc32_salted(salt: u32, bytes: &[u8]) -> u32 {
    let mut crc = Crc32::salted(salt);
    crc.update(bytes);
    crc.finish()
}

/// An incremental CRC-32 hasher.
#[derive(Debug, Clone, Default)]
pub struct Crc32(crc32fast::Hasher);

impl Crc32 {
    /// Creates an empty hasher.
    #[must_use]
    pub fn new() -> Self {
        Crc32(crc32fast::Hasher::new())
    }

    /// Creates a hasher seeded with `salt`, as in [`crc32_salted`].
    #[must_use]
    pub fn salted(salt: u32) -> Self {
        let mut crc = Crc32::new();
        crc.update(&[24, 16, 8, 0].map(|shift| (salt >> shift) as u8));
        crc
    }

    /// Adds `bytes` to the checksum.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the checksum.
    #[must_use]
    pub fn finish(self) -> u32 {
        if are_disabled() { 0 } else { self.0.finalize() }
    }
}

const CRC24_INIT: u32 = 0x0087_5060;
const CRC24_POLY: u32 = 0x0197_4f0b;

/// CRC-24 of a protocol v5 frame header.
///
/// Bytes are processed in order, most significant bit first, as the protocol specifies. Headers are
/// only 3 or 5 bytes, so a lookup table would not help.
#[must_use]
pub fn crc24(bytes: &[u8]) -> u32 {
    if are_disabled() {
        return 0;
    }
    let mut crc = CRC24_INIT;
    for &byte in bytes {
        crc ^= u32::from(byte) << 16;
        for _ in 0..8 {
            crc <<= 1;
            if crc & 0x0100_0000 != 0 {
                crc ^= CRC24_POLY;
            }
        }
    }
    crc
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc32_matches_ieee_check_value() {
        assert_eq!(crc32(b"123456789"), 0xcbf4_3926);
    }

    #[test]
    fn salt_is_hashed_as_prefix() {
        assert_eq!(crc32_salted(0x3132_3334, b"56789"), 0xcbf4_3926);
        assert_ne!(crc32_salted(1, b"x"), crc32_salted(2, b"x"));
        let mut incremental = Crc32::salted(0x3132_3334);
        incremental.update(b"5");
        incremental.update(b"6789");
        assert_eq!(incremental.finish(), 0xcbf4_3926);
    }

    #[test]
    fn crc24_detects_every_bit_flip() {
        let header = [0x12u8, 0x34, 0x02];
        let expected = crc24(&header);
        assert!(expected < 1 << 24);
        for bit in 0..24 {
            let mut corrupted = header;
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert_ne!(crc24(&corrupted), expected);
        }
        assert_eq!(crc24(&[]), CRC24_INIT);
    }
}
