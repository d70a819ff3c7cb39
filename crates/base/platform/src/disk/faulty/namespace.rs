//! The faulty disk's namespace: cached directory entries, durable entries and the pending changes
//! between them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::PowerLossOptions;
use super::inode::survival_probability;
use crate::disk::tree::{Node, Tree};
use crate::random::Random;

/// A namespace change that a power loss keeps or loses atomically. A rename sets two names.
#[derive(Debug, Clone)]
struct Change<F>(Vec<(PathBuf, Option<Node<F>>)>);

impl<F: Clone> Change<F> {
    fn apply(&self, to: &mut Tree<F>) {
        for (path, node) in &self.0 {
            to.set(path, node.clone());
        }
    }

    fn touches(&self, dir: &Path, names: &BTreeSet<PathBuf>) -> bool {
        self.0.iter().any(|(path, _)| path.parent() == Some(dir) || names.contains(path))
    }
}

#[derive(Debug, Clone)]
pub(super) struct Namespace<F> {
    /// The entries that the process observes.
    pub(super) cached: Tree<F>,
    /// The entries that survive a power loss.
    pub(super) durable: Tree<F>,
    /// Changes applied to `cached` but not `durable`, oldest first.
    pending: Vec<Change<F>>,
}

impl<F> Default for Namespace<F> {
    fn default() -> Self {
        Namespace { cached: Tree::default(), durable: Tree::default(), pending: Vec::new() }
    }
}

impl<F: Clone> Namespace<F> {
    /// Updates cached entries as one atomic change.
    pub(super) fn set(&mut self, names: Vec<(PathBuf, Option<Node<F>>)>) {
        let change = Change(names);
        change.apply(&mut self.cached);
        self.pending.push(change);
    }

    /// Makes the changes in `dir` durable, along with earlier changes to the same names. Otherwise
    /// an older change could be applied after a newer one.
    pub(super) fn sync(&mut self, dir: &Path) {
        let mut names = BTreeSet::new();
        let mut synced = Vec::new();
        let mut unsynced = Vec::new();
        for change in self.pending.drain(..).rev() {
            if change.touches(dir, &names) {
                names.extend(change.0.iter().map(|(path, _)| path.clone()));
                synced.push(change);
            } else {
                unsynced.push(change);
            }
        }
        for change in synced.iter().rev() {
            change.apply(&mut self.durable);
        }
        unsynced.reverse();
        self.pending = unsynced;
    }

    /// Reduces the namespace to the entries that survive a power loss.
    pub(super) fn power_loss(&mut self, options: PowerLossOptions, random: &dyn Random) {
        let pending = std::mem::take(&mut self.pending);
        if options.reorder {
            let probability = survival_probability(random);
            for change in pending.iter().filter(|_| random.next_bool(probability)) {
                change.apply(&mut self.durable);
            }
        } else if options.torn {
            let count = random.below(pending.len() as u64 + 1) as usize;
            for change in pending.iter().take(count) {
                change.apply(&mut self.durable);
            }
        }
        self.durable.drop_orphans();
        self.cached = self.durable.clone();
    }

    /// Returns a copy with every file mapped through `replace`.
    pub(super) fn map(&self, mut replace: impl FnMut(&F) -> F) -> Self {
        let mut pending = self.pending.clone();
        for (_, node) in pending.iter_mut().flat_map(|change| &mut change.0) {
            *node = node.as_ref().map(|node| node.map(&mut replace));
        }
        let cached = self.cached.map(&mut replace);
        Namespace { cached, durable: self.durable.map(&mut replace), pending }
    }
}
