//! The SSTable file format, one module per structure. See docs/format/sstable.md for the
//! specification.
//!
//! These modules do no I/O: encoders append to buffers, and decoders read slices and report
//! malformed input as a [`CodecError`](helenus_platform::codec::CodecError). Every decoder
//! validates lengths before allocating, rejects unknown flag bits and checks reserved bytes.

pub(crate) mod codec;
pub(crate) mod column_block;
pub(crate) mod columns;
pub(crate) mod composite;
pub(crate) mod data_block;
pub(crate) mod data_builder;
pub(crate) mod filter;
pub(crate) mod footer;
pub(crate) mod frame;
pub(crate) mod header;
pub(crate) mod histogram;
pub(crate) mod index_block;
pub(crate) mod largest;
pub(crate) mod murmur3;
pub(crate) mod sections;
pub(crate) mod sizes;
pub(crate) mod sketch;
pub(crate) mod split_block;
pub(crate) mod stats;
pub(crate) mod summary;
pub(crate) mod top_index;

/// Returns the first of `indexes` for which `is_before` is false. It must be true for a prefix.
#[inline]
pub(crate) fn partition_point<E>(
    indexes: std::ops::Range<usize>,
    mut is_before: impl FnMut(usize) -> Result<bool, E>,
) -> Result<usize, E> {
    let (mut start, mut end) = (indexes.start, indexes.end);
    while start < end {
        let middle = start.midpoint(end);
        if is_before(middle)? {
            start = middle + 1;
        } else {
            end = middle;
        }
    }
    Ok(start)
}
