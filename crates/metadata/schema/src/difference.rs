//! Finds the entries that differ between two versions of a map of the schema.

use std::cmp::Ordering;
use std::sync::Arc;

use rpds::RedBlackTreeMapSync;

/// An entry that was added, removed or replaced.
#[derive(Debug, PartialEq)]
pub struct ChangedEntry<'a, K, V> {
    /// The entry's key.
    pub key: &'a K,
    /// `None` if the entry was added.
    pub old: Option<&'a Arc<V>>,
    /// `None` if the entry was removed.
    pub new: Option<&'a Arc<V>>,
}

/// Returns the entries that differ between `old` and `new`, in ascending order.
///
/// Values are compared by address. This visits every entry, unless one map is a clone of the other.
pub fn changed_entries<'a, K: Ord, V>(
    old: &'a RedBlackTreeMapSync<K, Arc<V>>,
    new: &'a RedBlackTreeMapSync<K, Arc<V>>,
) -> Vec<ChangedEntry<'a, K, V>> {
    let mut changes = Vec::new();
    if old.ptr_eq(new) {
        return changes;
    }
    let mut old_entries = old.iter().peekable();
    let mut new_entries = new.iter().peekable();
    loop {
        let (key, order) = match (old_entries.peek(), new_entries.peek()) {
            (None, None) => return changes,
            (Some(&(key, _)), None) => (key, Ordering::Less),
            (None, Some(&(key, _))) => (key, Ordering::Greater),
            // Versions share their entries, so most keys need no comparison.
            (Some(&(old, _)), Some(&(new, _))) if std::ptr::eq(old, new) => (old, Ordering::Equal),
            (Some(&(old, _)), Some(&(new, _))) => (old.min(new), old.cmp(new)),
        };
        let old = old_entries.next_if(|_| order.is_le()).map(|(_, value)| value);
        let new = new_entries.next_if(|_| order.is_ge()).map(|(_, value)| value);
        if old.map(Arc::as_ptr) != new.map(Arc::as_ptr) {
            changes.push(ChangedEntry { key, old, new });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_removed_and_replaced_entries_are_found_in_order() {
        let old: RedBlackTreeMapSync<_, _> = (1..8).map(|key| (key, Arc::new(key))).collect();
        let mut new = old.remove(&1).remove(&4);
        for (key, value) in [(0, 0), (3, 3), (9, 9)] {
            new.insert_mut(key, Arc::new(value));
        }
        new.insert_mut(5, old[&5].clone());
        let changes = changed_entries(&old, &new).into_iter();
        let changes: Vec<_> =
            changes.map(|entry| (*entry.key, entry.old.is_some(), entry.new.is_some())).collect();
        let expected = [
            (0, false, true),
            (1, true, false),
            (3, true, true),
            (4, true, false),
            (9, false, true),
        ];
        assert_eq!(changes, expected);
        assert_eq!(changed_entries(&new, &new.clone()), []);
    }
}
