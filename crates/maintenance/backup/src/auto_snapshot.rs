//! Lists automatic snapshots, and matches those that different nodes took before the same DROP or
//! TRUNCATE.
//!
//! Tags and times differ among nodes, and so do metadata epochs: the coordinator takes its snapshot
//! before it proposes the change, and a node that was down may apply many changes at once. But each
//! DROP or TRUNCATE ends one *generation* of a table, which is identified by the table's id and the
//! epoch of the truncation that began it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_platform::disk::Disk;
use helenus_storage::model::KeyspaceId;
use minicbor::{Decode, Encode};

use crate::manifest::removal::{Generation, Removal, RemovalKind};
use crate::manifest::{Manifest, SNAPSHOT_FILE_NAME};
use crate::message::SnapshotPart;
use crate::restore_plan::split_name;

/// The number of its newest matching snapshots that a node reports.
const SNAPSHOTS_MAX: usize = 1000;
/// The sibling of the snapshots' directory that has a manifest for each deferred one.
const DEFERRED_DIR_NAME: &str = "deferred-snapshots";

impl Removal {
    /// Returns whether this statement removes all the rows that `other` does.
    pub fn includes(&self, other: &Removal) -> bool {
        other.tables.iter().all(|table| self.tables.contains(table))
    }
}

/// An automatic snapshot, as its holder reports it.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct AutoSnapshot {
    #[n(0)]
    pub(crate) tag: String,
    #[n(1)]
    pub(crate) created_at_micros: i64,
    #[n(2)]
    pub(crate) removal: Removal,
    /// The size of each table's SSTables, by table id.
    #[n(3)]
    bytes: BTreeMap<u32, u64>,
}

impl AutoSnapshot {
    fn table_bytes(&self, table: &Generation) -> u64 {
        self.bytes.get(&table.id).copied().unwrap_or(0)
    }
}

/// Returns the newest automatic snapshots in `root` of the keyspace or table `name`, or of all.
/// Blocks on disk I/O.
pub(crate) fn list_local(
    disk: &dyn Disk,
    root: &Path,
    name: Option<&str>,
) -> std::io::Result<Vec<AutoSnapshot>> {
    if name.is_some() {
        check_none_deferred(disk, root, name)?;
    }
    if !disk.exists(root)? {
        return Ok(Vec::new());
    }
    let prefixes = [RemovalKind::Truncate, RemovalKind::DropTable].map(RemovalKind::tag_prefix);
    let mut tags = Vec::new();
    for entry in disk.list(root)? {
        let suffix = prefixes.iter().find_map(|prefix| entry.name.strip_prefix(prefix));
        if let Some(time_and_name) = suffix
            && entry.is_dir
        {
            tags.push((time_and_name.to_owned(), entry.name.clone()));
        }
    }
    tags.sort();
    let mut snapshots = Vec::new();
    for (_, tag) in tags.into_iter().rev() {
        let dir = root.join(&tag);
        if !disk.exists(&dir.join(SNAPSHOT_FILE_NAME))? {
            continue;
        }
        match Manifest::load_snapshot(disk, &dir) {
            Ok(manifest) => snapshots.extend(describe(tag, manifest, name)),
            Err(error) => tracing::warn!(%error, "skipping an unreadable automatic snapshot"),
        }
        if snapshots.len() == SNAPSHOTS_MAX {
            break;
        }
    }
    Ok(snapshots)
}

/// Fails while a snapshot of `name` is deferred. An older one would be taken for it: that of a
/// failed attempt at the statement, or of an earlier table with the name.
fn check_none_deferred(disk: &dyn Disk, root: &Path, name: Option<&str>) -> std::io::Result<()> {
    let dir = root.with_file_name(DEFERRED_DIR_NAME);
    if !disk.exists(&dir)? {
        return Ok(());
    }
    for tag in disk.list_names(&dir)? {
        // The file is still being written, or the snapshot has just been taken.
        let Ok(manifest) = Manifest::load(disk, &dir.join(&tag)) else { continue };
        let is_taken = disk.exists(&root.join(&tag).join(SNAPSHOT_FILE_NAME)).unwrap_or(false);
        if !is_taken && let Some(AutoSnapshot { tag, .. }) = describe(tag, manifest, name) {
            return Err(std::io::Error::other(format!(
                "its automatic snapshot {tag} is deferred: fix the cause in its log, such as a \
                 full disk, or give up that node's rows with `helenus clearsnapshot --tag {tag}`"
            )));
        }
    }
    Ok(())
}

/// Returns `None` unless the snapshot is an automatic one that matches `name`.
fn describe(tag: String, manifest: Manifest, name: Option<&str>) -> Option<AutoSnapshot> {
    let removal = manifest.removal?;
    if let Some((keyspace, table)) = name.map(split_name) {
        let has_table = |name| removal.tables.iter().any(|table| table.name == name);
        if removal.keyspace != keyspace || !table.is_none_or(has_table) {
            return None;
        }
    }
    let mut bytes = BTreeMap::new();
    for table in manifest.nodes.iter().flat_map(|node| &node.tables) {
        let size = table.files.iter().fold(0, |sum, file| file.bytes.saturating_add(sum));
        bytes.insert(table.id, size);
    }
    Some(AutoSnapshot { tag, created_at_micros: manifest.created_at_micros, removal, bytes })
}

/// An automatic snapshot and the member that has it.
pub(crate) struct HeldSnapshot {
    pub(crate) host: HostId,
    pub(crate) snapshot: AutoSnapshot,
}

/// A committed DROP or TRUNCATE, and the snapshots of what it removed.
pub(crate) struct Candidate<'a> {
    /// The snapshot at the highest epoch, which has the last definitions.
    pub(crate) newest: &'a HeldSnapshot,
    /// The table, or `None` for the whole keyspace.
    pub(crate) table: Option<&'a Generation>,
    /// One snapshot for each node and table.
    copies: Vec<(&'a HeldSnapshot, &'a Generation)>,
}

impl<'a> Candidate<'a> {
    fn new(
        held: &'a [HeldSnapshot],
        newest: &'a HeldSnapshot,
        table: Option<&'a Generation>,
    ) -> Candidate<'a> {
        let tables: BTreeSet<&Generation> = match table {
            Some(table) => BTreeSet::from([table]),
            None => newest.snapshot.removal.tables.iter().collect(),
        };
        let mut copies = Vec::new();
        for copy in held {
            let matching = copy.snapshot.removal.tables.iter().filter(|t| tables.contains(t));
            copies.extend(matching.map(|table| (copy, table)));
        }
        // A node has several snapshots of a generation after a failed proposal, or after a crash
        // that made it apply the change again. The last one may then be empty.
        copies.sort_by_key(|(copy, table)| {
            let has_data = copy.snapshot.table_bytes(table) > 0;
            (copy.host, table.id, Reverse((has_data, recency(copy))))
        });
        copies.dedup_by_key(|(copy, table)| (copy.host, table.id));
        Candidate { newest, table, copies }
    }

    pub(crate) fn removal(&self) -> &'a Removal {
        &self.newest.snapshot.removal
    }

    /// Returns the time of the statement. A node that was down takes its snapshot much later.
    pub(crate) fn removed_at_micros(&self) -> i64 {
        let mut earliest = self.newest.snapshot.created_at_micros;
        for (copy, _) in &self.copies {
            if copy.snapshot.removal.epoch == self.removal().epoch {
                earliest = earliest.min(copy.snapshot.created_at_micros);
            }
        }
        earliest
    }

    /// Returns `KEYSPACE[.TABLE]`.
    pub(crate) fn name(&self) -> String {
        let keyspace = &self.removal().keyspace;
        match self.table {
            Some(table) => format!("{keyspace}.{}", table.name),
            None => keyspace.clone(),
        }
    }

    pub(crate) fn has_tag(&self, tag: &str) -> bool {
        self.newest.snapshot.tag == tag
            || self.copies.iter().any(|(copy, _)| copy.snapshot.tag == tag)
    }

    pub(crate) fn hosts(&self) -> BTreeSet<HostId> {
        self.copies.iter().map(|(copy, _)| copy.host).collect()
    }

    /// Returns the size of the SSTables, summed over all nodes.
    pub(crate) fn bytes(&self) -> u64 {
        let sizes = self.copies.iter().map(|(copy, table)| copy.snapshot.table_bytes(table));
        sizes.fold(0, u64::saturating_add)
    }

    /// Returns what to restore, starting with the snapshot that defines the tables.
    pub(crate) fn parts(&self) -> Vec<SnapshotPart> {
        let first = (self.newest.host, &self.newest.snapshot.tag);
        let mut tables = BTreeMap::from([(first, Vec::new())]);
        for (copy, table) in &self.copies {
            tables.entry((copy.host, &copy.snapshot.tag)).or_default().push(table.id);
        }
        let mut parts: Vec<_> = tables.into_iter().collect();
        parts.sort_by_key(|(snapshot, _)| *snapshot != first);
        let part = |((host, tag), ids): ((HostId, &String), Vec<u32>)| SnapshotPart {
            host,
            tag: tag.clone(),
            tables: Some(ids),
        };
        parts.into_iter().map(part).collect()
    }
}

fn recency(held: &HeldSnapshot) -> (u64, i64) {
    (held.snapshot.removal.epoch, held.snapshot.created_at_micros)
}

/// Returns the committed removals that `held` has snapshots of, newest first. With `table`, they are
/// those of the tables of that name; otherwise a dropped keyspace is one removal.
pub(crate) fn candidates<'a>(
    held: &'a [HeldSnapshot],
    state: &ClusterState,
    table: Option<&str>,
) -> Vec<Candidate<'a>> {
    let mut newest_first: Vec<&HeldSnapshot> = held.iter().collect();
    newest_first.sort_by_key(|held| Reverse(recency(held)));
    let mut seen_keyspaces = BTreeSet::new();
    let mut seen_tables = BTreeSet::new();
    let mut candidates = Vec::new();
    for newest in newest_first {
        let removal = &newest.snapshot.removal;
        let is_keyspace_dropped = removal.kind == RemovalKind::DropKeyspace
            && state.schema.keyspace_by_id(KeyspaceId(removal.keyspace_id)).is_none();
        if is_keyspace_dropped && table.is_none() {
            if seen_keyspaces.insert(removal.keyspace_id) {
                seen_tables.extend(&removal.tables);
                candidates.push(Candidate::new(held, newest, None));
            }
            continue;
        }
        for generation in &removal.tables {
            let is_selected = table.is_none_or(|name| name == generation.name);
            if is_selected && !generation.is_current(state) && seen_tables.insert(generation) {
                candidates.push(Candidate::new(held, newest, Some(generation)));
            }
        }
    }
    candidates
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(host: u128, tag: &str, epoch: u64, truncated_at: u64, bytes: u64) -> HeldSnapshot {
        let removal = Removal {
            kind: RemovalKind::Truncate,
            epoch,
            keyspace: "k".into(),
            keyspace_id: 1000,
            tables: vec![Generation { name: "t".into(), id: 1000, truncated_at }],
        };
        let bytes = BTreeMap::from([(1000, bytes)]);
        let snapshot = AutoSnapshot { tag: tag.into(), created_at_micros: 0, removal, bytes };
        HeldSnapshot { host: HostId::from_u128(host), snapshot }
    }

    #[test]
    fn each_node_contributes_its_newest_snapshot_with_data_of_the_generation() {
        let held = [
            held(1, "failed-proposal", 5, 0, 10),
            held(1, "proposal", 8, 0, 20),
            held(1, "after-crash", 9, 0, 0),
            held(2, "lagging", 3, 0, 5),
            held(1, "next", 14, 10, 7),
        ];
        let candidates = candidates(&held, &ClusterState::empty(), Some("t"));
        let describe = |candidate: &Candidate<'_>| -> Vec<(String, usize)> {
            let parts = candidate.parts().into_iter();
            parts.map(|part| (part.tag, part.tables.unwrap().len())).collect()
        };
        assert_eq!(candidates.len(), 2);
        assert_eq!(describe(&candidates[0]), [("next".into(), 1)]);
        let expected = [("after-crash".into(), 0), ("proposal".into(), 1), ("lagging".into(), 1)];
        assert_eq!(describe(&candidates[1]), expected);
        assert_eq!(candidates[1].bytes(), 25);
    }
}
