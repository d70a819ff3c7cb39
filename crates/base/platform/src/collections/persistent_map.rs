//! An ordered map whose versions share their unchanged entries.

use std::cmp::Ordering;
use std::sync::Arc;

use super::iter::{Entries, Shared};
use super::sorted_map::{Leaf, LeafMap};

/// An ordered map for immutable snapshots with an entry per table, keyspace or SSTable.
///
/// It is a B+tree of two levels. A clone copies one pointer per leaf of up to 64 entries, and an
/// update copies the leaf that it changes.
pub type PersistentMap<K, V> = LeafMap<K, V, Arc<Vec<(K, V)>>>;

impl<T: Clone> Leaf<T> for Arc<Vec<T>> {
    fn entries_mut(&mut self) -> &mut Vec<T> {
        Arc::make_mut(self)
    }

    fn take_upper_half(&mut self) -> Self {
        let entries = Arc::make_mut(self);
        let upper_half = entries.take_upper_half();
        entries.shrink_to_fit();
        Arc::new(upper_half)
    }
}

/// An entry that differs between two versions of a [`PersistentMap`].
#[derive(Debug, PartialEq)]
pub struct ChangedEntry<'a, K, V> {
    /// The entry's key.
    pub key: &'a K,
    /// `None` if the entry was added.
    pub old: Option<&'a V>,
    /// `None` if the entry was removed.
    pub new: Option<&'a V>,
}

impl<K: Ord, V> PersistentMap<K, Arc<V>> {
    /// Returns the entries that were added, removed or replaced since `old`, in ascending order.
    ///
    /// Values are compared by address, and leaves that both versions share are skipped.
    pub fn changes_since<'a>(&'a self, old: &'a Self) -> Vec<ChangedEntry<'a, K, Arc<V>>> {
        let value = |(_, value): &'a (K, Arc<V>)| value;
        let mut changes = Vec::new();
        let mut old_entries = Entries::new(old.leaves.iter());
        let mut new_entries = Entries::new(self.leaves.iter());
        loop {
            let (key, order) = match (peek(&mut old_entries), peek(&mut new_entries)) {
                (None, None) => return changes,
                (Some((key, _)), None) => (key, Ordering::Less),
                (None, Some((key, _))) => (key, Ordering::Greater),
                (Some(old), Some(new)) if std::ptr::eq(old, new) => {
                    old_entries.front = [].iter();
                    new_entries.front = [].iter();
                    continue;
                }
                (Some((old, _)), Some((new, _))) => (old.min(new), old.cmp(new)),
            };
            let old = if order.is_le() { old_entries.next().map(value) } else { None };
            let new = if order.is_ge() { new_entries.next().map(value) } else { None };
            if old.map(Arc::as_ptr) != new.map(Arc::as_ptr) {
                changes.push(ChangedEntry { key, old, new });
            }
        }
    }
}

/// Returns the next entry, which is then the first of `entries.front`.
fn peek<'a, K, V>(entries: &mut Shared<'a, K, V, Arc<Vec<(K, V)>>>) -> Option<&'a (K, V)> {
    if entries.front.as_slice().is_empty() {
        entries.front = entries.middle.next()?.iter();
    }
    entries.front.as_slice().first()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::collections::LEAF_ENTRIES_MAX;
    use crate::random::{Random, SeededRandom};

    #[test]
    fn versions_and_their_changes_match_a_model() {
        let random = SeededRandom::new(1);
        let keys: Vec<u64> = (0..500).collect();
        let mut map = PersistentMap::new();
        let mut model = BTreeMap::new();
        for round in 0..1000 {
            let old_map = map.clone();
            let old_model = model.clone();
            let is_draining = round % 500 >= 200;
            for _ in 0..random.below(30) {
                let key = random.below(500);
                let value = Arc::new(random.next_u64());
                if is_draining || random.below(4) == 0 {
                    assert_eq!(map.remove(&key), model.remove(&key));
                } else if random.below(2) == 0 {
                    assert_eq!(map.insert(key, value.clone()), model.insert(key, value));
                } else if let Some(slot) = map.get_mut(&key) {
                    *slot = value.clone();
                    model.insert(key, value);
                }
            }
            assert!(map.iter().eq(&model) && old_map.iter().eq(&old_model));
            assert_eq!(map.len(), model.len());
            let mut expected = Vec::new();
            for key in &keys {
                let entry = ChangedEntry { key, old: old_model.get(key), new: model.get(key) };
                assert_eq!(map.get(key), entry.new);
                if entry.old != entry.new {
                    expected.push(entry);
                }
            }
            assert_eq!(map.changes_since(&old_map), expected);
        }
    }

    #[test]
    fn update_copies_one_leaf() {
        let value = Arc::new(());
        let map: PersistentMap<_, _> = (0..5000).map(|key| (key, value.clone())).collect();
        let mut next = map.clone();
        next.remove(&2500);
        assert!(Arc::strong_count(&value) <= map.len() + LEAF_ENTRIES_MAX);
    }
}
