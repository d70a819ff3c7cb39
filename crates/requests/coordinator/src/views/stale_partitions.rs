//! The view partitions in which reads have met many stale pointers.

use std::collections::BTreeMap;
use std::time::Duration;

use helenus_platform::signal::Signal;
use helenus_storage::model::{PartitionKey, Slice, TableId};
use parking_lot::Mutex;

use super::ViewPosition;
use crate::selection::row_range;

/// A read reports a partition whenever it has met this many more stale pointers in it.
pub const STALE_POINTERS_TO_REPORT: u64 = 64;
/// The size of the reports at which further ones are ignored.
const BYTES_MAX: usize = 1 << 20;

/// The part of a view partition in which one read has met stale pointers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaleSlice {
    /// The view.
    pub view: TableId,
    /// The partition.
    pub partition: PartitionKey,
    /// The lowest position of a stale pointer.
    pub first: Slice,
    /// The highest one.
    pub last: Slice,
    /// The number of stale pointers.
    pub pointers: u64,
    /// The monotonic time since which the partition has awaited its sweep.
    pub reported_at: Duration,
}

impl StaleSlice {
    /// Returns the place just before the first stale pointer.
    pub fn start(&self) -> ViewPosition {
        let position = Some(row_range(&self.first).start);
        ViewPosition { partition: self.partition.clone(), position }
    }

    fn bytes(&self) -> usize {
        size_of::<StaleSlice>() + self.partition.key.len() + self.first.len() + self.last.len()
    }
}

/// A bounded set of view partitions that are worth sweeping before the rest of their view.
///
/// It keeps the slice with the most stale pointers of each. Another slice, or a partition that does
/// not fit, is reported again by its next read.
#[derive(Debug, Default)]
pub struct StalePartitions {
    reported: Mutex<Reported>,
    changed: Signal,
}

#[derive(Debug, Default)]
struct Reported {
    slices: BTreeMap<(TableId, PartitionKey), StaleSlice>,
    bytes: usize,
}

impl StalePartitions {
    pub(super) fn insert(&self, mut slice: StaleSlice) {
        let key = (slice.view, slice.partition.clone());
        let mut reported = self.reported.lock();
        let mut other_bytes = reported.bytes;
        if let Some(earlier) = reported.slices.get(&key) {
            if earlier.pointers >= slice.pointers {
                return;
            }
            slice.reported_at = earlier.reported_at;
            other_bytes -= earlier.bytes();
        }
        if other_bytes >= BYTES_MAX {
            return;
        }
        reported.bytes = other_bytes + slice.bytes();
        reported.slices.insert(key, slice);
        drop(reported);
        self.changed.notify_all();
    }

    /// Waits until the set has a partition.
    pub async fn wait_for_report(&self) {
        self.changed.wait_until(|| !self.reported.lock().slices.is_empty()).await;
    }

    /// Removes and returns the slices for which `is_due` holds, ordered by view and token. Their
    /// views may have been dropped.
    pub fn take(&self, is_due: impl Fn(&StaleSlice) -> bool) -> Vec<StaleSlice> {
        let mut reported = self.reported.lock();
        let due = reported.slices.extract_if(.., |_, slice| is_due(slice));
        let due: Vec<StaleSlice> = due.map(|(_, slice)| slice).collect();
        reported.bytes -= due.iter().map(StaleSlice::bytes).sum::<usize>();
        due
    }
}

#[cfg(test)]
mod tests {
    use helenus_storage::model::Token;

    use super::*;

    fn slice(token: i64, pointers: u64, second: u64) -> StaleSlice {
        StaleSlice {
            view: TableId(1),
            partition: PartitionKey { token: Token(token), key: Slice::copy(&[0; 64 << 10]) },
            first: Slice::copy(&[1]),
            last: Slice::copy(&[2]),
            pointers,
            reported_at: Duration::from_secs(second),
        }
    }

    #[test]
    fn set_is_bounded_until_taken() {
        let set = StalePartitions::default();
        for token in 0..100 {
            set.insert(slice(token, 64, 0));
            set.insert(slice(token, 128, 0));
        }
        assert_eq!(set.take(|_| true).len(), 16);
        set.insert(slice(99, 64, 0));
        assert_eq!(set.take(|_| true), [slice(99, 64, 0)]);
    }

    #[test]
    fn partition_keeps_its_largest_slice_and_its_first_time() {
        let set = StalePartitions::default();
        for (pointers, second) in [(64, 1), (192, 2), (128, 3)] {
            set.insert(slice(0, pointers, second));
        }
        assert_eq!(set.take(|slice| slice.pointers > 192), []);
        assert_eq!(set.take(|_| true), [slice(0, 192, 1)]);
    }
}
