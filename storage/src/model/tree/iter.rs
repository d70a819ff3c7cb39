//! Bidirectional iteration over a tree snapshot.

use std::sync::Arc;

use super::{Node, Tree, TreeItem};
use crate::model::Slice;
use crate::model::position::compare;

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
        let bound = if reversed { &end } else { &start };
        let entry = if start < end { self.seek(bound, !reversed, reversed) } else { None };
        let (leaf, index) = entry.map_or((None, 0), |(leaf, index)| (Some(leaf.clone()), index));
        let mut iter = TreeIter { tree: self.clone(), start, end, reversed, leaf, index };
        iter.stop_at_bound();
        iter
    }
}

impl<T: TreeItem> Iterator for TreeIter<T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        let item = self.peek()?.clone();
        self.advance();
        Some(item)
    }
}

impl<T: TreeItem> TreeIter<T> {
    /// Borrows the next item.
    #[inline]
    pub(crate) fn peek(&self) -> Option<&T> {
        self.leaf.as_ref()?.items().get(self.index)
    }

    /// Moves past the next item.
    #[inline]
    pub(crate) fn advance(&mut self) {
        let Some(items) = self.leaf.as_deref().map(Node::items) else { return };
        let next_index = if self.reversed {
            self.index.checked_sub(1)
        } else {
            Some(self.index + 1).filter(|index| *index < items.len())
        };
        match next_index {
            Some(index) => self.index = index,
            None => self.next_leaf(),
        }
        self.stop_at_bound();
    }

    #[inline]
    fn stop_at_bound(&mut self) {
        let is_out_of_range = |item: &T| {
            if self.reversed {
                compare(item.key(), &self.start).is_lt()
            } else {
                compare(item.key(), &self.end).is_ge()
            }
        };
        if self.peek().is_some_and(is_out_of_range) {
            self.leaf = None;
        }
    }

    fn next_leaf(&mut self) {
        let entry = self.peek().and_then(|last| self.tree.seek(last.key(), false, self.reversed));
        (self.leaf, self.index) =
            entry.map_or((None, 0), |(leaf, index)| (Some(leaf.clone()), index));
    }
}
