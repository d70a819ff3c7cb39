//! Token derivation from keys. The engine accepts arbitrary tokens, but a block whose tokens all
//! match Cassandra's partitioner omits them, saving eight incompressible bytes per partition.

use helenus_platform::murmur3;

use crate::model::Token;

/// Returns the token that Cassandra's `Murmur3Partitioner` assigns to a partition key. SSTables do
/// not need to store such tokens.
pub fn murmur3_token(key: &[u8]) -> Token {
    Token(murmur3::token(key))
}

/// The MurmurHash3 64-bit finalizer.
#[inline]
pub(super) fn mix(mut hash: u64) -> u64 {
    for factor in [0xff51_afd7_ed55_8ccd, 0xc4ce_b9fe_1a85_ec53] {
        hash = (hash ^ hash >> 33).wrapping_mul(factor);
    }
    hash ^ hash >> 33
}
