//! The view partitions in which reads have met many stale pointers.

use std::collections::BTreeSet;

use helenus_storage::model::{PartitionKey, TableId};
use parking_lot::Mutex;

/// The size of the recorded keys at which further partitions are ignored.
const BYTES_MAX: usize = 1 << 20;

/// A bounded set of view partitions that are worth sweeping before the rest of their view.
///
/// A partition that does not fit is reported again by its next read.
#[derive(Debug, Default)]
pub struct StalePartitions(Mutex<Reported>);

#[derive(Debug, Default)]
struct Reported {
    partitions: BTreeSet<(TableId, PartitionKey)>,
    bytes: usize,
}

impl StalePartitions {
    pub(super) fn insert(&self, view: TableId, key: &PartitionKey) {
        let mut reported = self.0.lock();
        if reported.bytes >= BYTES_MAX {
            return;
        }
        if reported.partitions.insert((view, key.as_ref().to_key())) {
            reported.bytes += size_of::<(TableId, PartitionKey)>() + key.key.len();
        }
    }

    /// Removes and returns the partitions, ordered by view and token. Their views may have been
    /// dropped.
    pub fn drain(&self) -> Vec<(TableId, PartitionKey)> {
        let reported = std::mem::take(&mut *self.0.lock());
        reported.partitions.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use helenus_storage::model::{Slice, Token};

    use super::*;

    #[test]
    fn set_is_bounded_until_drained() {
        let set = StalePartitions::default();
        let key = |token| PartitionKey { token: Token(token), key: Slice::copy(&[0; 64 << 10]) };
        for token in 0..100 {
            set.insert(TableId(1), &key(token));
            set.insert(TableId(1), &key(token));
        }
        assert_eq!(set.drain().len(), 16);
        set.insert(TableId(1), &key(99));
        assert_eq!(set.drain(), [(TableId(1), key(99))]);
    }
}
