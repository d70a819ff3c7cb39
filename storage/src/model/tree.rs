//! A persistent B+tree ordered by key bytes. Cloning it takes a snapshot.
//!
//! An update copies the nodes on its path that are shared with a snapshot, and modifies the others
//! in place. Ascending or descending inserts fill nodes completely. The tree tracks the heap usage
//! of its nodes; the caller must account for memory referenced by items.

use std::sync::Arc;

use crate::model::Slice;
use crate::model::memory;
use crate::model::position::compare;

mod iter;
#[cfg(test)]
mod tests;

pub(crate) use iter::TreeIter;

/// Maximum number of items in a leaf or children of an inner node.
const FANOUT: usize = 32;

/// An item that can be stored in a [`Tree`].
pub(crate) trait TreeItem: Clone {
    /// Returns the sort key, which must not change while the item is in a tree.
    fn key(&self) -> &[u8];

    /// Prefetches the memory that the item references, if any. See [`memory::prefetch`].
    fn prefetch(&self) {}
}

/// A persistent ordered tree of items with distinct keys.
#[derive(Clone, Debug)]
pub(crate) struct Tree<T> {
    root: Option<Arc<Node<T>>>,
    len: usize,
    heap_bytes: usize,
}

#[derive(Clone, Debug)]
enum Node<T> {
    /// Never empty.
    Leaf(Vec<T>),
    /// `separators[i]` is a lower bound of `children[i + 1]` and greater than all keys in
    /// `children[i]`.
    Inner { separators: Vec<Slice>, children: Vec<Arc<Node<T>>> },
}

impl<T> Default for Tree<T> {
    fn default() -> Tree<T> {
        Tree { root: None, len: 0, heap_bytes: 0 }
    }
}

impl<T: TreeItem> Tree<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the heap usage of the nodes, ignoring any sharing with snapshots.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.heap_bytes
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&T> {
        let mut node = self.root.as_deref()?;
        loop {
            match node {
                Node::Leaf(items) => return items.get(find(items, key).ok()?),
                Node::Inner { separators, children } => {
                    node = &children[child_index(separators, key)]
                }
            }
        }
    }

    /// Returns the last item with a key at or below `key`.
    pub(crate) fn floor(&self, key: &[u8]) -> Option<&T> {
        let (leaf, index) = self.seek(key, true, true)?;
        leaf.items().get(index)
    }

    /// Returns the last item with a key below `key`.
    pub(crate) fn predecessor(&self, key: &[u8]) -> Option<&T> {
        let (leaf, index) = self.seek(key, false, true)?;
        leaf.items().get(index)
    }

    /// Calls `change` with the item for `key`, whose key it must not modify. If there is none,
    /// calls it with `None` and inserts the returned item, which must have this key.
    pub(crate) fn update(&mut self, key: &[u8], modify: impl FnOnce(Option<&mut T>) -> Option<T>) {
        let Some(root) = &mut self.root else {
            if let Some(item) = modify(None) {
                debug_assert_eq!(item.key(), key);
                let root = Node::Leaf(vec![item]);
                self.heap_bytes += root.heap_bytes();
                self.root = Some(Arc::new(root));
                self.len = 1;
            }
            return;
        };
        let mut update_state =
            TreeUpdate { heap_bytes: self.heap_bytes, is_inserted: false, edge: Edge::BOTH };
        let split = update_state.update(root, key, modify);
        if let Some((separator, right)) = split {
            let children = vec![root.clone(), right];
            let new_root = Node::Inner { separators: vec![separator], children };
            update_state.heap_bytes += new_root.heap_bytes();
            *root = Arc::new(new_root);
        }
        self.heap_bytes = update_state.heap_bytes;
        self.len += usize::from(update_state.is_inserted);
    }

    /// Inserts the item, replacing any with the same key.
    pub(crate) fn insert(&mut self, item: T) {
        let key = Slice::copy(item.key());
        self.update(&key, |existing| match existing {
            Some(existing) => {
                *existing = item;
                None
            }
            None => Some(item),
        });
    }

    /// Removes and returns the item with this key.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<T> {
        self.get(key)?;
        let root = self.root.as_mut()?;
        let removed = remove(root, key, &mut self.heap_bytes);
        if removed.is_some() {
            self.len -= 1;
        }
        debug_assert_eq!(
            self.len == 0,
            root.is_empty(),
            "the length counts the items in the nodes"
        );
        if self.len == 0 {
            self.root = None;
            self.heap_bytes = 0;
        }
        removed
    }

    /// Drops the tree with prefetching, which is faster for a large, cold tree.
    pub(crate) fn free(self) {
        self.root.into_iter().for_each(free);
    }

    /// Returns the leaf and index of the first item above `key`, or at it if `inclusive`. If
    /// `reversed`, it is the last item below `key` instead.
    #[inline]
    fn seek(&self, key: &[u8], inclusive: bool, reversed: bool) -> Option<(&Arc<Node<T>>, usize)> {
        // A step beyond either end yields an index that is out of range.
        let step = |index: usize| if reversed { index.wrapping_sub(1) } else { index + 1 };
        let mut node = self.root.as_ref()?;
        let mut sibling = None;
        while let Node::Inner { separators, children } = &**node {
            let index = child_index(separators, key);
            sibling = children.get(step(index)).or(sibling);
            node = &children[index];
        }
        prefetch_leaf(node.items());
        let index = match find(node.items(), key) {
            Ok(index) if inclusive => index,
            Err(index) if !reversed => index,
            Ok(index) | Err(index) => step(index),
        };
        if index < node.items().len() {
            return Some((node, index));
        }
        node = sibling?;
        while let Node::Inner { children, .. } = &**node {
            node = if reversed { children.last()? } else { children.first()? };
        }
        prefetch_leaf(node.items());
        Some((node, if reversed { node.items().len().checked_sub(1)? } else { 0 }))
    }
}

impl<T> Node<T> {
    /// Returns this node's heap usage, excluding children and separator bytes, which are accounted
    /// for separately.
    fn heap_bytes(&self) -> usize {
        let node_bytes = memory::arc_size(size_of::<Node<T>>());
        node_bytes
            + match self {
                Node::Leaf(items) => memory::allocation_size(items.capacity() * size_of::<T>()),
                Node::Inner { separators, children } => {
                    memory::allocation_size(separators.capacity() * size_of::<Slice>())
                        + memory::allocation_size(children.capacity() * size_of::<Arc<Node<T>>>())
                }
            }
    }

    fn is_empty(&self) -> bool {
        match self {
            Node::Leaf(items) => items.is_empty(),
            Node::Inner { children, .. } => children.is_empty(),
        }
    }

    /// Returns the items of a leaf, or nothing for an inner node.
    fn items(&self) -> &[T] {
        match self {
            Node::Leaf(items) => items,
            Node::Inner { .. } => &[],
        }
    }
}

fn free<T: TreeItem>(node: Arc<Node<T>>) {
    match Arc::into_inner(node) {
        Some(Node::Leaf(items)) => items.iter().for_each(T::prefetch),
        Some(Node::Inner { children, .. }) => children.into_iter().for_each(free),
        // Still shared with a snapshot.
        None => {}
    }
}

/// Overlaps the cache misses of a search in a leaf and of the scan that usually follows.
fn prefetch_leaf<T: TreeItem>(items: &[T]) {
    items.iter().for_each(T::prefetch);
}

fn find<T: TreeItem>(items: &[T], key: &[u8]) -> Result<usize, usize> {
    items.binary_search_by(|item| compare(item.key(), key))
}

fn child_index(separators: &[Slice], key: &[u8]) -> usize {
    separators.partition_point(|separator| compare(separator, key).is_le())
}

/// Whether a node lies on the leftmost or rightmost path of the tree.
#[derive(Clone, Copy)]
struct Edge {
    left: bool,
    right: bool,
}

impl Edge {
    const BOTH: Edge = Edge { left: true, right: true };

    /// Like [`find`], but checks the outermost item first. Sequential inserts land beyond it, and
    /// its key is still cached, whereas each binary search probe would be a cache miss.
    fn find<T: TreeItem>(self, items: &[T], key: &[u8]) -> Result<usize, usize> {
        if self.right && items.last().is_some_and(|last| last.key() < key) {
            return Err(items.len());
        }
        if self.left && items.first().is_some_and(|first| key < first.key()) {
            return Err(0);
        }
        find(items, key)
    }

    /// Like [`child_index`], with the same fast path.
    fn child_index(self, separators: &[Slice], key: &[u8]) -> usize {
        if self.right && separators.last().is_some_and(|last| last.as_bytes() <= key) {
            return separators.len();
        }
        if self.left && separators.first().is_some_and(|first| key < first.as_bytes()) {
            return 0;
        }
        child_index(separators, key)
    }
}

/// The state of an update as it descends the tree.
struct TreeUpdate {
    heap_bytes: usize,
    is_inserted: bool,
    edge: Edge,
}

impl TreeUpdate {
    /// Updates the subtree. If the node splits, returns the separator and the right half.
    fn update<T: TreeItem>(
        &mut self,
        node: &mut Arc<Node<T>>,
        key: &[u8],
        modify: impl FnOnce(Option<&mut T>) -> Option<T>,
    ) -> Option<(Slice, Arc<Node<T>>)> {
        let bytes_before = node.heap_bytes();
        let node_mut = Arc::make_mut(node);
        let edge = self.edge;
        let split = match node_mut {
            Node::Leaf(items) => match edge.find(items, key) {
                Ok(index) => {
                    modify(items.get_mut(index));
                    debug_assert!(
                        items.get(index).is_some_and(|item| item.key() == key),
                        "an update keeps the item's key"
                    );
                    None
                }
                Err(index) => {
                    debug_assert!(
                        (index == 0 || items[index - 1].key() < key)
                            && items.get(index).is_none_or(|next| key < next.key()),
                        "an insert keeps its leaf sorted"
                    );
                    let item = modify(None);
                    self.is_inserted = item.is_some();
                    item.and_then(|item| {
                        debug_assert_eq!(item.key(), key);
                        let right = insert_splitting(items, index, item, edge)?;
                        let separator = Slice::copy(right.first()?.key());
                        self.heap_bytes += memory::arc_size(separator.len());
                        Some((separator, Node::Leaf(right)))
                    })
                }
            },
            Node::Inner { separators, children } => {
                debug_assert_eq!(
                    separators.len() + 1,
                    children.len(),
                    "a separator lies between two children"
                );
                let index = edge.child_index(separators, key);
                self.edge.left &= index == 0;
                self.edge.right &= index + 1 == children.len();
                let child_split = self.update(&mut children[index], key, modify);
                child_split.and_then(|(separator, right)| {
                    insert_child(separators, children, index, separator, right, edge)
                })
            }
        };
        let right = split.map(|(separator, right)| {
            self.heap_bytes += right.heap_bytes();
            (separator, Arc::new(right))
        });
        self.heap_bytes = self.heap_bytes + node_mut.heap_bytes() - bytes_before;
        right
    }
}

/// Chooses where to split a full node for an insert at `index`: normally in the middle, but at the
/// edge for sequential inserts, so that nodes stay full.
fn split_point(len: usize, index: usize, edge: Edge) -> usize {
    if edge.right && index == len {
        len
    } else if edge.left && index == 0 {
        0
    } else {
        len / 2
    }
}

fn insert_splitting<T>(items: &mut Vec<T>, index: usize, item: T, edge: Edge) -> Option<Vec<T>> {
    if items.len() < FANOUT {
        items.insert(index, item);
        return None;
    }
    let split_index = split_point(items.len(), index, edge);
    let mut right = items.split_off(split_index);
    if index < split_index || split_index == 0 {
        items.insert(index, item);
    } else {
        right.insert(index - split_index, item);
    }
    debug_assert!(!items.is_empty() && !right.is_empty(), "a split leaves no empty leaf");
    debug_assert!(items.len().max(right.len()) <= FANOUT, "a split leaves no overfull leaf");
    Some(right)
}

fn insert_child<T>(
    separators: &mut Vec<Slice>,
    children: &mut Vec<Arc<Node<T>>>,
    index: usize,
    separator: Slice,
    child: Arc<Node<T>>,
    edge: Edge,
) -> Option<(Slice, Node<T>)> {
    debug_assert!(
        (index == 0 || separators[index - 1] < separator)
            && separators.get(index).is_none_or(|next| separator < *next),
        "a split keeps the separators sorted"
    );
    separators.insert(index, separator);
    children.insert(index + 1, child);
    if children.len() <= FANOUT {
        return None;
    }
    // If the tree's first child was split, or the new child is the tree's last, inserts are
    // sequential, so keep all other children together.
    let index = if index == 0 { 0 } else { index + 1 };
    let split_index = split_point(children.len() - 1, index, edge).max(1);
    let right = children.split_off(split_index);
    let right_separators = separators.split_off(split_index);
    let separator = separators.pop()?;
    debug_assert!(
        separators.len() + 1 == children.len() && right_separators.len() + 1 == right.len(),
        "a split moves exactly one separator up"
    );
    Some((separator, Node::Inner { separators: right_separators, children: right }))
}

/// Removes the item. Empty nodes are dropped, but underfull ones are not merged.
fn remove<T: TreeItem>(node: &mut Arc<Node<T>>, key: &[u8], heap_bytes: &mut usize) -> Option<T> {
    let bytes_before = node.heap_bytes();
    let node_mut = Arc::make_mut(node);
    let removed = match node_mut {
        Node::Leaf(items) => find(items, key).ok().map(|index| items.remove(index)),
        Node::Inner { separators, children } => {
            let index = child_index(separators, key);
            let removed = remove(&mut children[index], key, heap_bytes);
            if children[index].is_empty() {
                *heap_bytes -= children[index].heap_bytes();
                children.remove(index);
                if !separators.is_empty() {
                    *heap_bytes -=
                        memory::arc_size(separators.remove(index.saturating_sub(1)).len());
                }
            }
            removed
        }
    };
    *heap_bytes = *heap_bytes + node_mut.heap_bytes() - bytes_before;
    removed
}
