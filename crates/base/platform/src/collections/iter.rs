//! The iterators of a [`LeafMap`](super::sorted_map::LeafMap) and a [`SortedSet`](super::SortedSet).

use std::{slice, vec};

/// Like [`IntoIterator`] for a leaf, which a reference to a shared leaf does not implement.
pub(super) trait IntoEntries<I> {
    fn into_entries(self) -> I;
}

impl<'a, T, L: AsRef<Vec<T>>> IntoEntries<slice::Iter<'a, T>> for &'a L {
    fn into_entries(self) -> slice::Iter<'a, T> {
        L::as_ref(self).iter()
    }
}

impl<'a, T> IntoEntries<slice::IterMut<'a, T>> for &'a mut Vec<T> {
    fn into_entries(self) -> slice::IterMut<'a, T> {
        self.iter_mut()
    }
}

impl<T> IntoEntries<vec::IntoIter<T>> for Vec<T> {
    fn into_entries(self) -> vec::IntoIter<T> {
        self.into_iter()
    }
}

/// The entries of consecutive leaves. It is [`std::iter::Flatten`] in a fraction of the code.
#[derive(Clone)]
pub(super) struct Entries<Leaves, Leaf> {
    pub(super) front: Leaf,
    pub(super) middle: Leaves,
    pub(super) back: Leaf,
}

impl<Leaves, Leaf: Default> Entries<Leaves, Leaf> {
    pub(super) fn new(leaves: Leaves) -> Self {
        Entries { front: Leaf::default(), middle: leaves, back: Leaf::default() }
    }
}

impl<Leaves: Iterator<Item: IntoEntries<Leaf>>, Leaf: Iterator> Iterator for Entries<Leaves, Leaf> {
    type Item = Leaf::Item;

    #[inline]
    fn next(&mut self) -> Option<Leaf::Item> {
        loop {
            if let Some(entry) = self.front.next() {
                return Some(entry);
            }
            match self.middle.next() {
                Some(leaf) => self.front = leaf.into_entries(),
                None => return self.back.next(),
            }
        }
    }
}

impl<Leaves, Leaf> DoubleEndedIterator for Entries<Leaves, Leaf>
where
    Leaves: DoubleEndedIterator<Item: IntoEntries<Leaf>>,
    Leaf: DoubleEndedIterator,
{
    fn next_back(&mut self) -> Option<Leaf::Item> {
        loop {
            if let Some(entry) = self.back.next_back() {
                return Some(entry);
            }
            match self.middle.next_back() {
                Some(leaf) => self.back = leaf.into_entries(),
                None => return self.front.next_back(),
            }
        }
    }
}

pub(super) type Shared<'a, K, V, L> = Entries<slice::Iter<'a, L>, slice::Iter<'a, (K, V)>>;
pub(super) type Exclusive<'a, K, V> =
    Entries<slice::IterMut<'a, Vec<(K, V)>>, slice::IterMut<'a, (K, V)>>;
type Owned<K, V> = Entries<vec::IntoIter<Vec<(K, V)>>, vec::IntoIter<(K, V)>>;

/// Defines an iterator over a whole map, which yields `$item` for each `$entry`. One that has the
/// parameter `$leaf` works with any type of leaf.
macro_rules! iterator {
    (
        $(#[$attribute:meta])*
        $name:ident<$($life:lifetime)? $(, $leaf:ident)?>($entries:ty) -> $item_type:ty {
            $entry:pat => $item:expr
        }
    ) => {
        $(#[$attribute])*
        #[must_use]
        pub struct $name<$($life,)? K, V $(, $leaf = Vec<(K, V)>)?> {
            pub(super) entries: $entries,
            pub(super) len: usize,
        }

        impl<$($life,)? K, V $(, $leaf: AsRef<Vec<(K, V)>>)?> Iterator
            for $name<$($life,)? K, V $(, $leaf)?>
        {
            type Item = $item_type;

            #[inline]
            fn next(&mut self) -> Option<$item_type> {
                let $entry = self.entries.next()?;
                self.len -= 1;
                Some($item)
            }

            fn size_hint(&self) -> (usize, Option<usize>) {
                (self.len, Some(self.len))
            }
        }

        impl<$($life,)? K, V $(, $leaf: AsRef<Vec<(K, V)>>)?> DoubleEndedIterator
            for $name<$($life,)? K, V $(, $leaf)?>
        {
            fn next_back(&mut self) -> Option<$item_type> {
                let $entry = self.entries.next_back()?;
                self.len -= 1;
                Some($item)
            }
        }

        impl<$($life,)? K, V $(, $leaf: AsRef<Vec<(K, V)>>)?> ExactSizeIterator
            for $name<$($life,)? K, V $(, $leaf)?>
        {
        }
    };
}

iterator! {
    /// Borrows the entries, in the order of their keys, as do the iterators below.
    #[derive(Clone)]
    Iter<'a, L>(Shared<'a, K, V, L>) -> (&'a K, &'a V) { (key, value) => (key, value) }
}
iterator! {
    /// Borrows the keys.
    #[derive(Clone)]
    Keys<'a, L>(Shared<'a, K, V, L>) -> &'a K { (key, _) => key }
}
iterator! {
    /// Borrows the values.
    #[derive(Clone)]
    Values<'a, L>(Shared<'a, K, V, L>) -> &'a V { (_, value) => value }
}
iterator! {
    /// Borrows the entries in order to change their values.
    IterMut<'a>(Exclusive<'a, K, V>) -> (&'a K, &'a mut V) { (key, value) => (key, value) }
}
iterator! {
    /// Borrows the values in order to change them.
    ValuesMut<'a>(Exclusive<'a, K, V>) -> &'a mut V { (_, value) => value }
}
iterator! {
    /// Moves the entries.
    IntoIter<>(Owned<K, V>) -> (K, V) { entry => entry }
}
iterator! {
    /// Moves the keys.
    IntoKeys<>(Owned<K, V>) -> K { (key, _) => key }
}
iterator! {
    /// Moves the values.
    IntoValues<>(Owned<K, V>) -> V { (_, value) => value }
}
