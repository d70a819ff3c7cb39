//! Cheaply cloneable byte slices backed by reference-counted blocks.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Deref, Range};
use std::sync::Arc;

/// A range of a shared byte block. Cloning increments a reference count and copies nothing.
///
/// Comparison and hashing use the bytes in the range. Blocks are far below 4 GiB, since they are
/// bounded by `MAX_MUTATION_BYTES` or an SSTable block size.
pub struct Slice {
    block: Arc<[u8]>,
    /// Invariant: `start <= end <= block.len()`.
    start: u32,
    end: u32,
}

impl Default for Slice {
    #[inline]
    fn default() -> Slice {
        thread_local! {
            /// All threads would write to the one reference count of `Arc::default`.
            static EMPTY: Arc<[u8]> = Arc::new([]);
        }
        Slice { block: EMPTY.try_with(Arc::clone).unwrap_or_default(), start: 0, end: 0 }
    }
}

impl Slice {
    /// Copies `bytes` into a new block.
    pub fn copy(bytes: &[u8]) -> Slice {
        Slice::from(Arc::<[u8]>::from(bytes))
    }

    /// Replaces the contents with a copy of `bytes`, reusing the block if it is unshared and large
    /// enough.
    pub fn assign(&mut self, bytes: &[u8]) {
        match Arc::get_mut(&mut self.block).and_then(|block| block.get_mut(..bytes.len())) {
            Some(target) => {
                target.copy_from_slice(bytes);
                (self.start, self.end) = (0, bytes.len() as u32);
            }
            None => *self = Slice::copy(bytes),
        }
    }

    /// Returns the bytes of the slice.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        self.block.get(self.start as usize..self.end as usize).unwrap_or_default()
    }

    /// Returns the subslice at `range`, clamped to this slice.
    #[must_use]
    pub fn subslice(&self, range: Range<usize>) -> Slice {
        self.clone().into_subslice(range)
    }

    /// Like [`Slice::subslice`], but reuses this slice's reference to the block.
    #[must_use]
    pub fn into_subslice(mut self, range: Range<usize>) -> Slice {
        self.narrow(range);
        self
    }

    /// Like `*self = parent.subslice(range)`, but skips the reference count updates if both slices
    /// share a block.
    #[inline]
    pub(crate) fn assign_subslice(&mut self, parent: &Slice, range: Range<usize>) {
        self.clone_from(parent);
        self.narrow(range);
    }

    #[inline]
    fn narrow(&mut self, range: Range<usize>) {
        debug_assert!(range.start <= range.end && range.end <= self.len());
        let end = range.end.min((self.end - self.start) as usize);
        let start = range.start.min(end);
        // The casts are lossless: both values are at most `self.end - self.start`.
        (self.start, self.end) = (self.start + start as u32, self.start + end as u32);
    }

    /// Returns the length of the whole block that this slice keeps alive.
    pub fn block_len(&self) -> usize {
        self.block.len()
    }

    /// Returns `subset` as a slice that shares this block if it lies within this slice, and copies
    /// it otherwise.
    #[must_use]
    pub fn slice_ref(&self, subset: &[u8]) -> Slice {
        let base = self.as_bytes().as_ptr() as usize;
        match (subset.as_ptr() as usize).checked_sub(base) {
            Some(offset) if offset + subset.len() <= self.len() => {
                self.subslice(offset..offset + subset.len())
            }
            _ => Slice::copy(subset),
        }
    }
}

impl Clone for Slice {
    #[inline]
    fn clone(&self) -> Slice {
        Slice { block: self.block.clone(), start: self.start, end: self.end }
    }

    /// Skips the reference count update if both slices share a block, as adjacent SSTable entries
    /// do.
    #[inline]
    fn clone_from(&mut self, second: &Slice) {
        if !Arc::ptr_eq(&self.block, &second.block) {
            self.block = second.block.clone();
        }
        (self.start, self.end) = (second.start, second.end);
    }
}

impl From<Arc<[u8]>> for Slice {
    fn from(block: Arc<[u8]>) -> Slice {
        debug_assert!(u32::try_from(block.len()).is_ok(), "block exceeds 4 GiB");
        let end = u32::try_from(block.len()).unwrap_or(u32::MAX);
        Slice { block, start: 0, end }
    }
}

impl From<&[u8]> for Slice {
    fn from(bytes: &[u8]) -> Slice {
        Slice::copy(bytes)
    }
}

impl From<Vec<u8>> for Slice {
    fn from(bytes: Vec<u8>) -> Slice {
        Slice::from(Arc::<[u8]>::from(bytes))
    }
}

impl Deref for Slice {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl AsRef<[u8]> for Slice {
    fn as_ref(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl Borrow<[u8]> for Slice {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl PartialEq for Slice {
    fn eq(&self, second: &Slice) -> bool {
        self.as_bytes() == second.as_bytes()
    }
}

impl Eq for Slice {}

impl PartialOrd for Slice {
    fn partial_cmp(&self, second: &Slice) -> Option<Ordering> {
        Some(self.cmp(second))
    }
}

impl Ord for Slice {
    fn cmp(&self, second: &Slice) -> Ordering {
        self.as_bytes().cmp(second.as_bytes())
    }
}

impl Hash for Slice {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

impl fmt::Debug for Slice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("x'")?;
        self.as_bytes().iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        f.write_str("'")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subslices_share_block_and_compare_by_bytes() {
        let parent = Slice::copy(b"abcdef");
        let child = parent.subslice(2..4);
        assert_eq!(child, Slice::copy(b"cd"));
        assert!(child < parent.subslice(3..4));
        let shared = parent.slice_ref(&parent.as_bytes()[1..3]);
        assert!(Arc::ptr_eq(&shared.block, &parent.block));
        assert_eq!(&*shared, b"bc");
        assert_eq!(&*child.slice_ref(b"elsewhere"), b"elsewhere");
        assert_eq!(&*parent.subslice(1..5).into_subslice(1..3), b"cd");
        assert_eq!(format!("{child:?}"), "x'6364'");
    }

    #[test]
    fn clone_from_replaces_block_and_range() {
        let first = Slice::copy(b"abcdef");
        let second = Slice::copy(b"ghi");
        let mut slice = first.subslice(0..2);
        for next in [first.subslice(3..6), second.subslice(1..2), second.clone(), first.clone()] {
            slice.clone_from(&next);
            assert_eq!(slice, next);
            assert!(Arc::ptr_eq(&slice.block, &next.block));
        }
        // Only the two bindings and `slice` hold references.
        assert_eq!((Arc::strong_count(&first.block), Arc::strong_count(&second.block)), (2, 1));
    }

    #[test]
    fn assign_does_not_modify_a_shared_block() {
        let mut slice = Slice::copy(b"abcd").into_subslice(1..3);
        slice.assign(b"xyz");
        assert_eq!((&*slice, slice.block_len()), (&b"xyz"[..], 4));
        let shared = slice.clone();
        slice.assign(b"12");
        assert_eq!((&*slice, &*shared), (&b"12"[..], &b"xyz"[..]));
        slice.assign(b"longer");
        assert_eq!(&*slice, b"longer");
    }

    #[test]
    fn slice_ref_handles_bytes_outside_the_slice() {
        let parent = Slice::copy(b"abcdef");
        let tail = parent.subslice(3..6);
        assert_eq!(&*tail.slice_ref(&parent[0..2]), b"ab");
        assert_eq!(&*tail.slice_ref(&parent[4..6]), b"ef");
        assert_eq!(&*tail.slice_ref(&parent[2..5]), b"cde");
    }
}
