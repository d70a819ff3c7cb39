//! The directory tree shared by the in-memory disks. `F` is their file representation.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::Entry;

/// A directory or file.
#[derive(Debug, Clone)]
pub(super) enum Node<F> {
    Dir,
    File(F),
}

/// Maps paths to nodes. `/` and the empty path are always directories.
///
/// Paths sort by component, so a directory's descendants follow it contiguously.
#[derive(Debug, Clone)]
pub(super) struct Tree<F>(BTreeMap<PathBuf, Node<F>>);

impl<F> Default for Tree<F> {
    fn default() -> Self {
        Tree(BTreeMap::new())
    }
}

fn is_root(path: &Path) -> bool {
    path.parent().is_none()
}

impl<F: Clone> Tree<F> {
    pub(super) fn exists(&self, path: &Path) -> bool {
        is_root(path) || self.0.contains_key(path)
    }

    pub(super) fn is_dir(&self, path: &Path) -> bool {
        is_root(path) || matches!(self.0.get(path), Some(Node::Dir))
    }

    pub(super) fn check_dir(&self, path: &Path) -> io::Result<()> {
        if self.is_dir(path) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    pub(super) fn file(&self, path: &Path) -> io::Result<F> {
        match self.0.get(path) {
            Some(Node::File(file)) => Ok(file.clone()),
            Some(Node::Dir) => Err(io::ErrorKind::IsADirectory.into()),
            None if is_root(path) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Checks that a file can be created or replaced at `path`.
    pub(super) fn check_file_target(&self, path: &Path) -> io::Result<()> {
        if self.is_dir(path) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        path.parent().map_or(Ok(()), |parent| self.check_dir(parent))
    }

    /// Checks that `path` does not exist and its parent is a directory.
    pub(super) fn check_absent(&self, path: &Path) -> io::Result<()> {
        if self.exists(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.check_file_target(path)
    }

    /// Inserts or removes a node without validation.
    pub(super) fn set(&mut self, path: &Path, node: Option<Node<F>>) {
        match node {
            Some(node) => self.0.insert(path.to_path_buf(), node),
            None => self.0.remove(path),
        };
    }

    pub(super) fn list(&self, dir: &Path, len: impl Fn(&F) -> u64) -> io::Result<Vec<Entry>> {
        self.check_dir(dir)?;
        let mut entries = Vec::new();
        for (path, node) in self.descendants(dir).filter(|(path, _)| path.parent() == Some(dir)) {
            let Some(name) = path.file_name().and_then(|name| name.to_str()) else { continue };
            let (len, is_dir) = match node {
                Node::Dir => (0, true),
                Node::File(file) => (len(file), false),
            };
            entries.push(Entry { name: name.to_owned(), len, is_dir });
        }
        entries.sort();
        Ok(entries)
    }

    /// Returns `dir` and its descendants, each directory after its contents.
    pub(super) fn removal_order(&self, dir: &Path) -> Vec<PathBuf> {
        let mut paths = vec![dir.to_path_buf()];
        paths.extend(self.descendants(dir).map(|(path, _)| path.clone()));
        paths.reverse();
        paths
    }

    /// Iterates over the descendants of `dir` in path order.
    fn descendants<'a>(
        &'a self,
        dir: &'a Path,
    ) -> impl Iterator<Item = (&'a PathBuf, &'a Node<F>)> {
        let entries = self.0.range(dir.to_path_buf()..);
        entries
            .filter(move |(path, _)| path.as_path() != dir)
            .take_while(move |(path, _)| path.starts_with(dir))
    }

    /// Returns the directories to create for `dir` to exist, outermost first.
    pub(super) fn missing_dirs(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut missing = Vec::new();
        for ancestor in dir.ancestors().filter(|ancestor| !is_root(ancestor)) {
            match self.0.get(ancestor) {
                Some(Node::Dir) => {}
                Some(Node::File(_)) => return Err(io::ErrorKind::NotADirectory.into()),
                None => missing.push(ancestor.to_path_buf()),
            }
        }
        missing.reverse();
        Ok(missing)
    }
}

#[cfg(feature = "simulation")]
impl<F: Clone> Tree<F> {
    /// Removes every entry whose parent directory does not exist.
    pub(super) fn drop_orphans(&mut self) {
        let mut reachable = Tree::default();
        for (path, node) in std::mem::take(&mut self.0) {
            if path.parent().is_none_or(|parent| reachable.is_dir(parent)) {
                reachable.0.insert(path, node);
            }
        }
        *self = reachable;
    }

    pub(super) fn files(&self) -> impl Iterator<Item = &F> {
        self.0.values().filter_map(|node| match node {
            Node::File(file) => Some(file),
            Node::Dir => None,
        })
    }

    /// Returns a copy with every file mapped through `replace`.
    pub(super) fn map(&self, mut replace: impl FnMut(&F) -> F) -> Self {
        Tree(self.0.iter().map(|(path, node)| (path.clone(), node.map(&mut replace))).collect())
    }
}

#[cfg(feature = "simulation")]
impl<F> Node<F> {
    pub(super) fn map(&self, replace: impl FnOnce(&F) -> F) -> Node<F> {
        match self {
            Node::Dir => Node::Dir,
            Node::File(file) => Node::File(replace(file)),
        }
    }
}
