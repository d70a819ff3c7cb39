//! Heap usage estimates that account for allocator size classes, and cache prefetching.

use std::sync::Arc;

use prefetch_index::prefetch_index;

use super::LARGE_ROW_BYTES;

const CACHE_LINE_BYTES: usize = 64;
const PREFETCH_LINES_MAX: usize = 16;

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

/// Starts loading `items` into the CPU cache without waiting, so that their misses overlap. Only the
/// first few cache lines are requested: the hardware prefetcher follows a longer sequential read.
#[inline]
pub(crate) fn prefetch_slice<T>(items: &[T]) {
    let step = (CACHE_LINE_BYTES / size_of::<T>()).max(1);
    let indexes = (0..items.len() + step - 1).step_by(step).take(PREFETCH_LINES_MAX);
    for index in indexes {
        prefetch_index(items, index.min(items.len().saturating_sub(1)));
    }
}

/// Empties a reusable buffer, and frees it if a large row has made it grow.
#[inline]
pub(crate) fn recycle(buffer: &mut Vec<u8>) {
    buffer.clear();
    if buffer.capacity() > 2 * LARGE_ROW_BYTES {
        *buffer = Vec::new();
    }
}

/// Makes room for a filtered copy of a row of `bytes`, if it is large. A buffer that doubles would
/// hold the copy twice while it moves.
#[inline]
pub(crate) fn reserve_for_large_row(buffer: &mut Vec<u8>, bytes: usize) {
    if bytes >= LARGE_ROW_BYTES {
        buffer.reserve(bytes);
    }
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
