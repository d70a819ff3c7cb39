//! The order in which the backups of a repository were taken.
//!
//! That is the order of their names, unless a clock was ahead. The first backup that finds one from
//! the future leaves an empty *marker* beside its manifest. So the order is still known once that
//! date has arrived.

use std::collections::BTreeMap;

use crate::error::Result;
use crate::store::Store;

/// The directory of the manifests.
pub(crate) const BACKUPS: &str = "backups";
/// Separates the names of the earlier and the later backup in the key of a marker.
const MARKER_INFIX: &str = ".before-";

/// The manifests and markers of a repository.
pub(crate) struct Listing {
    /// The names of all backups, oldest first.
    pub(crate) names: Vec<String>,
    /// For each backup with a marker, the first that is known to be later.
    successors: BTreeMap<String, String>,
}

impl Listing {
    pub(crate) async fn read(store: &dyn Store) -> Result<Listing> {
        let mut names = Vec::new();
        let mut successors = BTreeMap::new();
        for key in store.list(BACKUPS).await?.into_keys() {
            let Some((_, file)) = key.rsplit_once('/') else { continue };
            if let Some(name) = file.strip_suffix(".json") {
                names.push(name.to_owned());
            } else if let Some((name, successor)) = file.split_once(MARKER_INFIX) {
                successors.entry(name.to_owned()).or_insert(successor.to_owned());
            }
        }
        names.sort_by_key(|name| match successors.get(name) {
            Some(successor) => (successor.clone(), false, name.clone()),
            None => (name.clone(), true, String::new()),
        });
        Ok(Listing { names, successors })
    }

    /// Records that the backups that are `postdated` precede the one `name`.
    pub(crate) async fn mark(
        &self,
        store: &dyn Store,
        name: &str,
        postdated: impl Fn(&str) -> bool,
    ) -> Result<()> {
        for other in &self.names {
            if postdated(other) && !self.successors.contains_key(other) {
                store.put_all(&marker_key(other, name), Vec::new()).await?;
            }
        }
        Ok(())
    }

    /// Deletes the marker of the backup `name`, if it has one.
    pub(crate) async fn delete_marker(&self, store: &dyn Store, name: &str) -> Result<()> {
        match self.successors.get(name) {
            Some(successor) => store.delete(&marker_key(name, successor)).await,
            None => Ok(()),
        }
    }
}

fn marker_key(name: &str, successor: &str) -> String {
    format!("{BACKUPS}/{name}{MARKER_INFIX}{successor}")
}
