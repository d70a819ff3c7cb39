//! Bidirectional iteration over a tree snapshot.

use std::sync::Arc;

use super::{Node, Tree, TreeItem};
use crate::model::Slice;

/// Iterates over the items in `start..end`, in either direction.
///
/// It holds one leaf and finds the next by seeking from the root. The tree is shallow, and this
/// avoids keeping a stack of nodes alive.
#[derive(Clone, Debug)]
pub(crate) struct TreeIter<T> {
    tree: Tree<T>,
    start: Slice,
    end: Slice,
    reversed: bool,
    leaf: Option<Arc<Node<T>>>,
    /// Index of the next item in `leaf`.
    index: usize,
}

impl<T: TreeItem> Tree<T> {
    /// Iterates over the items in `start..end`, in either direction.
    pub(crate) fn range(&self, start: Slice, end: Slice, reversed: bool) -> TreeIter<T> {
        let entry = if start >= end {
            None
        } else if reversed {
            self.seek_back_leaf(&end, false)
        } else {
            self.seek(&start, true)
        };
        let (leaf, index) = match entry {
            Some((leaf, index)) => (Some(leaf.clone()), index),
            None => (None, 0),
        };
        TreeIter { tree: self.clone(), start, end, reversed, leaf, index }
    }
}

impl<T: TreeItem> Iterator for TreeIter<T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        let items = self.leaf.as_ref()?.items();
        let item = items.get(self.index)?;
        let is_out_of_range = match self.reversed {
            false => item.key() >= self.end.as_bytes(),
            true => item.key() < self.start.as_bytes(),
        };
        if is_out_of_range {
            self.leaf = None;
            return None;
        }
        let item = item.clone();
        let next_index = match self.reversed {
            false => Some(self.index + 1).filter(|index| *index < items.len()),
            true => self.index.checked_sub(1),
        };
        match next_index {
            Some(index) => self.index = index,
            None => self.next_leaf(item.key()),
        }
        Some(item)
    }
}

impl<T: TreeItem> TreeIter<T> {
    fn next_leaf(&mut self, last_key: &[u8]) {
        let entry = match self.reversed {
            false => self.tree.seek(last_key, false),
            true => self.tree.seek_back_leaf(last_key, false),
        };
        let entry = entry.map(|(leaf, index)| (leaf.clone(), index));
        self.index = entry.as_ref().map_or(0, |(_, index)| *index);
        self.leaf = entry.map(|(leaf, _)| leaf);
        // A scan that finished one leaf will probably read all of the next.
        self.leaf.iter().flat_map(|leaf| leaf.items()).for_each(T::prefetch);
    }
}
