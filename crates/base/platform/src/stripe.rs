//! State that is divided among threads, so that requests do not write to the same cache lines.
//!
//! A cache line moves to each core that writes it, which takes about 50 ns and admits one core at a
//! time. A single counter or reference count that every request touches therefore limits a node to
//! a few million requests per second, however many cores it has.

use std::ops::{Deref, Index};
use std::sync::{Arc, OnceLock};

pub use crate::sync::{STRIPES, stripe};

/// Aligns a value to its own cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct CachePadded<T>(pub T);

/// One value for each of the [`STRIPES`] groups of threads, on cache lines of its own.
#[derive(Debug)]
pub struct Striped<T>(Box<[CachePadded<T>; STRIPES]>);

impl<T: Default> Default for Striped<T> {
    fn default() -> Striped<T> {
        Striped::from_fn(T::default)
    }
}

impl<T> Striped<T> {
    /// Calls `new` for each stripe.
    pub fn from_fn(mut new: impl FnMut() -> T) -> Striped<T> {
        Striped(Box::new(std::array::from_fn(|_| CachePadded(new()))))
    }

    /// Returns the value of the calling thread, which other threads may share.
    #[inline]
    pub fn local(&self) -> &T {
        &self[stripe()]
    }

    /// Iterates over all values, in the order of their indexes.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|padded| &padded.0)
    }
}

impl<T> Index<usize> for Striped<T> {
    type Output = T;

    #[inline]
    fn index(&self, stripe: usize) -> &T {
        &self.0[stripe].0
    }
}

/// A reference to a shared value that has a reference count of its own.
///
/// Cloning it leaves the count of the underlying [`Arc`] alone. It needs no padding, because the
/// allocator gives each thread its own pages.
#[derive(Debug)]
#[expect(clippy::redundant_allocation, reason = "the second count is the purpose")]
pub struct LocalArc<T>(Arc<Arc<T>>);

impl<T> LocalArc<T> {
    /// Shares a new value.
    pub fn new(value: T) -> LocalArc<T> {
        Arc::new(value).into()
    }
}

impl<T> From<Arc<T>> for LocalArc<T> {
    #[inline]
    fn from(value: Arc<T>) -> LocalArc<T> {
        LocalArc(Arc::new(value))
    }
}

impl<T> Clone for LocalArc<T> {
    #[inline]
    fn clone(&self) -> LocalArc<T> {
        LocalArc(self.0.clone())
    }
}

impl<T> Deref for LocalArc<T> {
    type Target = Arc<T>;

    #[inline]
    fn deref(&self) -> &Arc<T> {
        &self.0
    }
}

/// An [`Arc`] that gives each stripe of threads its own [`LocalArc`].
pub struct StripedArc<T> {
    value: Arc<T>,
    /// The first stripe to ask. Most values never have another.
    first: OnceLock<(usize, LocalArc<T>)>,
    others: OnceLock<Box<[OnceLock<LocalArc<T>>; STRIPES]>>,
}

impl<T: std::fmt::Debug> std::fmt::Debug for StripedArc<T> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.value.fmt(formatter)
    }
}

impl<T> StripedArc<T> {
    /// Shares a new value.
    pub fn new(value: T) -> StripedArc<T> {
        Arc::new(value).into()
    }

    /// Returns the calling thread's reference, which a request clones to keep the value.
    #[inline]
    pub fn local(&self) -> &LocalArc<T> {
        let stripe = stripe();
        let new = || LocalArc::from(self.value.clone());
        let (first_stripe, first) = self.first.get_or_init(|| (stripe, new()));
        if *first_stripe == stripe {
            return first;
        }
        self.others.get_or_init(Box::default)[stripe].get_or_init(new)
    }
}

impl<T> From<Arc<T>> for StripedArc<T> {
    fn from(value: Arc<T>) -> StripedArc<T> {
        StripedArc { value, first: OnceLock::new(), others: OnceLock::new() }
    }
}

impl<T> Deref for StripedArc<T> {
    type Target = Arc<T>;

    #[inline]
    fn deref(&self) -> &Arc<T> {
        &self.value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_do_not_touch_the_shared_count() {
        let value = Arc::new(7);
        let striped = StripedArc::from(value.clone());
        let mut kept = Vec::new();
        for _ in 0..4 * STRIPES {
            let request = || striped.local().clone();
            kept.push(std::thread::scope(|scope| scope.spawn(request).join().unwrap()));
        }
        assert!(Arc::strong_count(&value) <= 2 + STRIPES);
        drop(striped);
        assert!(kept.iter().all(|local| ***local == 7));
        drop(kept);
        assert_eq!(Arc::strong_count(&value), 1);
    }
}
