//! An ordered map with the interface of [`std::collections::BTreeMap`].

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;
use std::ops::{Bound, Index, RangeBounds};

use super::iter::{Entries, Exclusive, Shared};
pub use super::iter::{IntoIter, IntoKeys, IntoValues, Iter, IterMut, Keys, Values, ValuesMut};
use super::{LEAF_ENTRIES_MAX, search};

/// An ordered map, whose methods behave like those of `BTreeMap`.
///
/// It is a B+tree of two levels. A lookup takes logarithmic time. An update moves the entries of one
/// leaf, and adding or removing a leaf moves the list of leaves. That suits up to a few million
/// entries; the memtables use `BTreeMap`.
pub type SortedMap<K, V> = LeafMap<K, V, Vec<(K, V)>>;

/// The tree of a [`SortedMap`] or a [`PersistentMap`](super::PersistentMap), with leaves of type `L`.
#[derive(Clone)]
pub struct LeafMap<K, V, L> {
    /// Ascending, and none is empty.
    pub(super) leaves: Vec<L>,
    len: usize,
    entries: PhantomData<(K, V)>,
}

const HALF: usize = LEAF_ENTRIES_MAX / 2;

/// A leaf whose entries can be changed.
pub trait Leaf<T>: AsRef<Vec<T>> + Default {
    /// Returns the entries, after copying them if another map shares them.
    fn entries_mut(&mut self) -> &mut Vec<T>;

    /// Splits a full leaf.
    fn take_upper_half(&mut self) -> Self;
}

impl<T> Leaf<T> for Vec<T> {
    fn entries_mut(&mut self) -> &mut Vec<T> {
        self
    }

    fn take_upper_half(&mut self) -> Self {
        self.split_off(HALF)
    }
}

/// The place of an entry. The index may be the length of the leaf.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
struct Position {
    leaf: usize,
    index: usize,
}

impl Position {
    const FIRST: Position = Position { leaf: 0, index: 0 };
}

impl<K, V, L> LeafMap<K, V, L> {
    /// Creates an empty map, without allocating.
    pub const fn new() -> Self {
        LeafMap { leaves: Vec::new(), len: 0, entries: PhantomData }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

impl<K, V, L: AsRef<Vec<(K, V)>>> LeafMap<K, V, L> {
    /// Iterates over the entries in ascending order.
    pub fn iter(&self) -> Iter<'_, K, V, L> {
        Iter { entries: Entries::new(self.leaves.iter()), len: self.len }
    }

    /// Iterates over the keys in ascending order.
    pub fn keys(&self) -> Keys<'_, K, V, L> {
        Keys { entries: Entries::new(self.leaves.iter()), len: self.len }
    }

    /// Iterates over the values in the order of their keys.
    pub fn values(&self) -> Values<'_, K, V, L> {
        Values { entries: Entries::new(self.leaves.iter()), len: self.len }
    }

    /// Returns the position of `key`, or as the error the position at which it belongs.
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        let leaves = self.leaves.as_slice();
        if leaves.is_empty() {
            return Err(Position::FIRST);
        }
        // The last leaf that starts at or before the key, or else the first.
        let mut leaf = 0;
        let mut end = leaves.len();
        while leaf + 1 < end {
            let middle = (leaf + end) / 2;
            match leaves[middle].as_ref()[0].0.borrow().cmp(key) {
                Ordering::Greater => end = middle,
                Ordering::Less | Ordering::Equal => leaf = middle,
            }
        }
        match search(leaves[leaf].as_ref(), key) {
            Ok(index) => Ok(Position { leaf, index }),
            Err(index) => Err(Position { leaf, index }),
        }
    }

    fn at(&self, position: Position) -> &(K, V) {
        &self.leaves[position.leaf].as_ref()[position.index]
    }

    /// Looks up a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.find(key) else { return None };
        Some(&self.at(position).1)
    }

    /// Returns whether the map has the key.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.find(key).is_ok()
    }
}

impl<K, V, L: Leaf<(K, V)>> LeafMap<K, V, L> {
    fn value_at(&mut self, position: Position) -> &mut V {
        &mut self.leaves[position.leaf].entries_mut()[position.index].1
    }

    fn insert_at(&mut self, mut position: Position, key: K, value: V) -> &mut V {
        if self.leaves.is_empty() {
            self.leaves = Vec::with_capacity(1);
            self.leaves.insert(0, L::default());
        }
        if self.leaves[position.leaf].as_ref().len() == LEAF_ENTRIES_MAX {
            let upper_half = self.leaves[position.leaf].take_upper_half();
            self.leaves.insert(position.leaf + 1, upper_half);
            if position.index > HALF {
                position = Position { leaf: position.leaf + 1, index: position.index - HALF };
            }
        }
        self.leaves[position.leaf].entries_mut().insert(position.index, (key, value));
        self.len += 1;
        self.value_at(position)
    }

    fn remove_at(&mut self, position: Position) -> (K, V) {
        let leaf = self.leaves[position.leaf].entries_mut();
        let entry = leaf.remove(position.index);
        if leaf.is_empty() {
            self.leaves.remove(position.leaf);
        } else if leaf.len() < leaf.capacity() / 8 {
            // Leaves are never merged, so this bounds the unused memory.
            leaf.shrink_to_fit();
        }
        self.len -= 1;
        entry
    }

    /// Looks up a key in order to change its value.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.find(key) else { return None };
        Some(self.value_at(position))
    }

    /// Removes a key, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.find(key) else { return None };
        Some(self.remove_at(position).1)
    }

    /// Inserts an entry, and returns the key's previous value. An equal key is not replaced.
    pub fn insert(&mut self, key: K, value: V) -> Option<V>
    where
        K: Ord,
    {
        match self.find(&key) {
            Ok(position) => Some(std::mem::replace(self.value_at(position), value)),
            Err(position) => {
                self.insert_at(position, key, value);
                None
            }
        }
    }
}

impl<K, V> SortedMap<K, V> {
    /// Removes all entries.
    pub fn clear(&mut self) {
        *self = SortedMap::new();
    }

    /// Like [`iter`](Self::iter), with mutable values.
    pub fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut { entries: Entries::new(self.leaves.iter_mut()), len: self.len }
    }

    /// Like [`keys`](Self::keys), and consumes the map.
    pub fn into_keys(self) -> IntoKeys<K, V> {
        IntoKeys { entries: Entries::new(self.leaves.into_iter()), len: self.len }
    }

    /// Like [`values`](Self::values), with mutable values.
    pub fn values_mut(&mut self) -> ValuesMut<'_, K, V> {
        ValuesMut { entries: Entries::new(self.leaves.iter_mut()), len: self.len }
    }

    /// Like [`values`](Self::values), and consumes the map.
    pub fn into_values(self) -> IntoValues<K, V> {
        IntoValues { entries: Entries::new(self.leaves.into_iter()), len: self.len }
    }

    /// Returns the entry with the lowest key.
    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        let (key, value) = self.leaves.first()?.first()?;
        Some((key, value))
    }

    /// Returns the entry with the highest key.
    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        let (key, value) = self.leaves.last()?.last()?;
        Some((key, value))
    }

    /// Returns the entry with the lowest key, in order to change or remove it.
    pub fn first_entry(&mut self) -> Option<OccupiedEntry<'_, K, V>> {
        (!self.is_empty()).then_some(OccupiedEntry { map: self, position: Position::FIRST })
    }

    /// Removes the entry with the lowest key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        self.leaves.first()?;
        Some(self.remove_at(Position::FIRST))
    }

    /// Removes the entry with the highest key.
    pub fn pop_last(&mut self) -> Option<(K, V)> {
        let index = self.leaves.last()?.len() - 1;
        Some(self.remove_at(Position { leaf: self.leaves.len() - 1, index }))
    }

    /// Keeps the entries for which `keep` returns true. Visits them in ascending order.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.remove_where(&mut |key, value| !keep(key, value), &mut drop);
    }

    /// Removes the entries that are selected, and returns them in ascending order.
    pub fn take_where(&mut self, mut is_selected: impl FnMut(&K, &mut V) -> bool) -> Vec<(K, V)> {
        let mut taken = Vec::new();
        self.remove_where(&mut is_selected, &mut |entry| taken.push(entry));
        taken
    }

    /// The map is valid whenever a callback runs, so one that panics does not corrupt it.
    fn remove_where(
        &mut self,
        is_selected: &mut dyn FnMut(&K, &mut V) -> bool,
        consume: &mut dyn FnMut((K, V)),
    ) {
        let mut position = Position::FIRST;
        while position.leaf < self.leaves.len() {
            let leaf = &mut self.leaves[position.leaf];
            if position.index == leaf.len() {
                position = Position { leaf: position.leaf + 1, index: 0 };
                continue;
            }
            let (key, value) = &mut leaf[position.index];
            if is_selected(key, value) {
                consume(self.remove_at(position));
            } else {
                position.index += 1;
            }
        }
    }

    /// Looks up a key, and also returns the stored one.
    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.find(key) else { return None };
        let (key, value) = self.at(position);
        Some((key, value))
    }

    /// Removes a key, and returns its entry.
    pub fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.find(key) else { return None };
        Some(self.remove_at(position))
    }

    /// Iterates over the entries within `keys`. Unlike in `BTreeMap`, a range that ends before its
    /// start is empty.
    pub fn range<Q: Ord + ?Sized>(&self, keys: impl RangeBounds<Q>) -> Range<'_, K, V>
    where
        K: Borrow<Q>,
    {
        self.between(self.locate(keys.start_bound(), keys.end_bound()))
    }

    fn between(&self, span: Option<(Position, Position)>) -> Range<'_, K, V> {
        let mut entries: Shared<'_, K, V, Vec<(K, V)>> = Entries::new([].iter());
        if let Some((start, end)) = span {
            let first = &self.leaves[start.leaf];
            if start.leaf == end.leaf {
                entries.front = first[start.index..end.index].iter();
            } else {
                entries.front = first[start.index..].iter();
                entries.middle = self.leaves[start.leaf + 1..end.leaf].iter();
                entries.back = self.leaves[end.leaf][..end.index].iter();
            }
        }
        Range(entries)
    }

    /// Like [`range`](Self::range), with mutable values.
    pub fn range_mut<Q: Ord + ?Sized>(
        &mut self,
        keys: impl RangeBounds<Q>,
    ) -> impl DoubleEndedIterator<Item = (&K, &mut V)>
    where
        K: Borrow<Q>,
    {
        let mut entries: Exclusive<'_, K, V> = Entries::new([].iter_mut());
        if let Some((start, end)) = self.locate(keys.start_bound(), keys.end_bound()) {
            match &mut self.leaves[start.leaf..=end.leaf] {
                [] => unreachable!("a range ends after its start"),
                [leaf] => entries.front = leaf[start.index..end.index].iter_mut(),
                [first, middle @ .., last] => {
                    entries.front = first[start.index..].iter_mut();
                    entries.middle = middle.iter_mut();
                    entries.back = last[..end.index].iter_mut();
                }
            }
        }
        entries.map(|(key, value)| (&*key, value))
    }

    /// Returns the positions of a range's first entry and after its last, unless it is empty.
    fn locate<Q: Ord + ?Sized>(
        &self,
        start: Bound<&Q>,
        end: Bound<&Q>,
    ) -> Option<(Position, Position)>
    where
        K: Borrow<Q>,
    {
        let index = self.leaves.last()?.len();
        let start = match start {
            Bound::Included(key) => self.boundary(key, 0),
            Bound::Excluded(key) => self.boundary(key, 1),
            Bound::Unbounded => Position::FIRST,
        };
        let end = match end {
            Bound::Included(key) => self.boundary(key, 1),
            Bound::Excluded(key) => self.boundary(key, 0),
            Bound::Unbounded => Position { leaf: self.leaves.len() - 1, index },
        };
        if start < end { Some((start, end)) } else { None }
    }

    /// Returns the position at which `key` belongs, plus `offset` if the map has it.
    fn boundary<Q: Ord + ?Sized>(&self, key: &Q, offset: usize) -> Position
    where
        K: Borrow<Q>,
    {
        match self.find(key) {
            Ok(position) => Position { index: position.index + offset, ..position },
            Err(position) => position,
        }
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    /// Looks up a key in order to insert, change or remove its entry.
    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        match self.find(&key) {
            Ok(position) => Entry::Occupied(OccupiedEntry { map: self, position }),
            Err(position) => Entry::Vacant(VacantEntry { map: self, position, key }),
        }
    }

    /// Moves all entries of `other` into this map, where they replace those with equal keys.
    pub fn append(&mut self, other: &mut Self) {
        self.extend(std::mem::take(other));
    }

    /// Removes and returns the entries from `key` on.
    pub fn split_off<Q: Ord + ?Sized>(&mut self, key: &Q) -> Self
    where
        K: Borrow<Q>,
    {
        let Some((start, _)) = self.locate(Bound::Included(key), Bound::Unbounded) else {
            return SortedMap::new();
        };
        let mut leaves = self.leaves.split_off(start.leaf);
        if start.index == leaves[0].len() {
            self.leaves.push(leaves.remove(0));
        } else if start.index > 0 {
            let upper_part = leaves[0].split_off(start.index);
            self.leaves.push(std::mem::replace(&mut leaves[0], upper_part));
        }
        let len = leaves.iter().map(Vec::len).sum();
        self.len -= len;
        SortedMap { leaves, len, entries: PhantomData }
    }
}

/// An iterator over some entries of a [`SortedMap`].
#[derive(Clone)]
#[must_use]
pub struct Range<'a, K, V>(Shared<'a, K, V, Vec<(K, V)>>);

impl<'a, K, V> Iterator for Range<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, value) = self.0.next()?;
        Some((key, value))
    }
}

impl<K, V> DoubleEndedIterator for Range<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let (key, value) = self.0.next_back()?;
        Some((key, value))
    }
}

/// The place of a key in a [`SortedMap`].
pub enum Entry<'a, K, V> {
    /// The map has the key.
    Occupied(OccupiedEntry<'a, K, V>),
    /// The map lacks the key.
    Vacant(VacantEntry<'a, K, V>),
}

impl<'a, K, V> Entry<'a, K, V> {
    /// Returns the value, after inserting `value` if there is none.
    pub fn or_insert(self, value: V) -> &'a mut V {
        match self {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(value),
        }
    }

    /// Returns the value, after inserting the result of `create` if there is none.
    pub fn or_insert_with(self, create: impl FnOnce() -> V) -> &'a mut V {
        match self {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(create()),
        }
    }

    /// Returns the value, after inserting the default if there is none.
    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }

    /// Changes the value, if there is one.
    pub fn and_modify(mut self, modify: impl FnOnce(&mut V)) -> Self {
        if let Entry::Occupied(entry) = &mut self {
            modify(entry.get_mut());
        }
        self
    }
}

/// An entry of a [`SortedMap`].
pub struct OccupiedEntry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    position: Position,
}

impl<'a, K, V> OccupiedEntry<'a, K, V> {
    /// Returns the key.
    pub fn key(&self) -> &K {
        &self.map.at(self.position).0
    }

    /// Returns the value.
    pub fn get(&self) -> &V {
        &self.map.at(self.position).1
    }

    /// Returns the value in order to change it.
    pub fn get_mut(&mut self) -> &mut V {
        self.map.value_at(self.position)
    }

    /// Like [`get_mut`](Self::get_mut), for as long as the map is borrowed.
    pub fn into_mut(self) -> &'a mut V {
        self.map.value_at(self.position)
    }

    /// Removes the entry, and returns its value.
    pub fn remove(self) -> V {
        self.map.remove_at(self.position).1
    }
}

/// A key that a [`SortedMap`] lacks.
pub struct VacantEntry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    position: Position,
    key: K,
}

impl<'a, K, V> VacantEntry<'a, K, V> {
    /// Inserts the key with `value`.
    pub fn insert(self, value: V) -> &'a mut V {
        self.map.insert_at(self.position, self.key, value)
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = IntoIter<K, V>;

    fn into_iter(self) -> IntoIter<K, V> {
        IntoIter { entries: Entries::new(self.leaves.into_iter()), len: self.len }
    }
}

impl<'a, K, V, L: AsRef<Vec<(K, V)>>> IntoIterator for &'a LeafMap<K, V, L> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V, L>;

    fn into_iter(self) -> Iter<'a, K, V, L> {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> IterMut<'a, K, V> {
        self.iter_mut()
    }
}

impl<K: Ord, V, L: Leaf<(K, V)>> Extend<(K, V)> for LeafMap<K, V, L> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<'a, K: Ord + Copy, V: Copy> Extend<(&'a K, &'a V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (&'a K, &'a V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(*key, *value);
        }
    }
}

impl<K: Ord, V, L: Leaf<(K, V)>> FromIterator<(K, V)> for LeafMap<K, V, L> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        SortedMap::from_iter(entries)
    }
}

impl<K: Borrow<Q>, V, Q: Ord + ?Sized, L: AsRef<Vec<(K, V)>>> Index<&Q> for LeafMap<K, V, L> {
    type Output = V;

    #[track_caller]
    #[expect(clippy::expect_used, reason = "like the standard maps")]
    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map has the key")
    }
}

impl<K, V, L> Default for LeafMap<K, V, L> {
    fn default() -> Self {
        Self::new()
    }
}

// Equal maps may have different leaves, so none of these traits can be derived.
impl<K: PartialEq, V: PartialEq, L: AsRef<Vec<(K, V)>>> PartialEq for LeafMap<K, V, L> {
    fn eq(&self, other: &Self) -> bool {
        if self.len != other.len {
            return false;
        }
        let mut others = other.iter();
        for entry in self {
            if others.next() != Some(entry) {
                return false;
            }
        }
        true
    }
}

impl<K: Eq, V: Eq, L: AsRef<Vec<(K, V)>>> Eq for LeafMap<K, V, L> {}

impl<K: PartialOrd, V: PartialOrd> PartialOrd for SortedMap<K, V> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        self.iter().partial_cmp(other)
    }
}

impl<K: Ord, V: Ord> Ord for SortedMap<K, V> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.iter().cmp(other)
    }
}

impl<K: Hash, V: Hash> Hash for SortedMap<K, V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len.hash(state);
        for entry in self {
            entry.hash(state);
        }
    }
}

impl<K: fmt::Debug, V: fmt::Debug, L: AsRef<Vec<(K, V)>>> fmt::Debug for LeafMap<K, V, L> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self).finish()
    }
}
