//! Heap usage estimates that account for allocator size classes, and cache prefetching.

use std::sync::Arc;

/// Number of blocks to prefetch before using the first.
pub(crate) const PREFETCH_BATCH: usize = 64;

/// Loads the start of a block into the CPU cache.
///
/// An atomic reference count update stalls on a cache miss, whereas plain loads overlap. When
/// iterating over many cold blocks, prefetch a batch before cloning or dropping them.
#[inline]
pub(crate) fn prefetch<T: ?Sized>(block: &Arc<T>) {
    std::hint::black_box(Arc::strong_count(block));
}

/// Returns the heap bytes consumed by an allocation of `bytes`.
///
/// Allocators round up to size classes. mimalloc uses multiples of 16 up to 128 bytes, then four
/// classes per power of two. Other allocators are similar.
pub(crate) fn allocation_size(bytes: usize) -> usize {
    match bytes {
        0 => 0,
        1..=128 => bytes.next_multiple_of(16),
        _ => bytes.next_multiple_of(1 << ((bytes - 1).ilog2() - 2)),
    }
}

/// Returns the heap bytes consumed by an `Arc` of `bytes`, including its two reference counts.
pub(crate) fn arc_size(bytes: usize) -> usize {
    allocation_size(2 * size_of::<usize>() + bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_round_up_to_their_class() {
        let sizes = [0, 1, 16, 17, 129, 160, 161, 250, 257, 1024, 1025].map(allocation_size);
        assert_eq!(sizes, [0, 16, 16, 32, 160, 160, 192, 256, 320, 1024, 1280]);
        assert_eq!(arc_size(10), 32);
    }
}
