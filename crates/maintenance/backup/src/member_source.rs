//! A restore source that consists of snapshots in the members' data directories.

use std::collections::BTreeSet;
use std::path::Path;

use helenus_storage::model::{TableId, TokenRanges};

use crate::context::BackupContext;
use crate::error::{BackupError, Result};
use crate::keys;
use crate::manifest::{self, Manifest, SNAPSHOT_FILE_NAME};
use crate::member_store::MemberStore;
use crate::message::{SnapshotPart, SourceId};
use crate::second_cluster::{SNAPSHOTS_DIR, TAG_PREFIX};
use crate::source::{RestoreSource, is_snapshot};
use crate::store::{self, Store};

/// Reads the manifests of `parts` and combines them. The first that has a keyspace defines it.
pub(crate) async fn open(context: &BackupContext, parts: &[SnapshotPart]) -> Result<RestoreSource> {
    let store: Box<dyn Store> = Box::new(MemberStore::new(context));
    let mut manifests = Vec::new();
    for part in parts {
        manifests.push(load(&*store, part).await?);
        // That cluster had its own data keys.
        if part.tag.starts_with(TAG_PREFIX) {
            let dir = format!("{}/{}", part.host, part.tag);
            keys::import_bundle(&*context.disk, &*store, &dir).await?;
        }
    }
    let times = manifests.iter().map(|manifest| manifest.created_at_micros);
    let taken_at_micros = times.min().unwrap_or(i64::MIN);
    let id = SourceId { members: Some(parts.to_vec()), ..SourceId::default() };
    RestoreSource::new(context, id, store, merge(manifests)?, taken_at_micros)
}

/// Returns the snapshot that `urls` names if it is the one in which this node has saved the rows of
/// a second cluster. No other node can reach its directory.
pub(crate) async fn second_cluster_snapshot(
    context: &BackupContext,
    urls: &[String],
) -> Result<Option<SnapshotPart>> {
    let [url] = urls else { return Ok(None) };
    let tag = Path::new(url).file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let dir = context.data_dir.join(SNAPSHOTS_DIR).join(tag);
    if !tag.starts_with(TAG_PREFIX)
        || !is_snapshot(context, url)
        || !context.disk.exists(&dir).unwrap_or(false)
    {
        return Ok(None);
    }
    keys::write_bundle(&*store::directory(context, &dir)).await?;
    Ok(Some(SnapshotPart { host: context.metadata.host_id(), tag: tag.to_owned(), tables: None }))
}

/// Returns the manifest of `part`, with the keys of `store` as its paths.
async fn load(store: &dyn Store, part: &SnapshotPart) -> Result<Manifest> {
    let dir = format!("{}/{}", part.host, part.tag);
    let key = format!("{dir}/{SNAPSHOT_FILE_NAME}");
    let bytes = store.get_all(&key, manifest::BYTES_MAX).await?;
    let mut manifest = Manifest::decode(&bytes, &store.location(&key))?;
    for node in &mut manifest.nodes {
        if let Some(ids) = &part.tables {
            node.tables.retain(|table| ids.contains(&table.id));
        }
        for file in node.tables.iter_mut().flat_map(|table| &mut table.files) {
            file.path = format!("{dir}/{}", file.path);
        }
    }
    Ok(manifest)
}

fn merge(manifests: Vec<Manifest>) -> Result<Manifest> {
    let Some(mut merged) = manifests.first().cloned() else {
        return Err(BackupError::Rejected("no snapshot was given".to_owned()));
    };
    merged.nodes.clear();
    merged.ring_epoch = manifests.iter().map(|manifest| manifest.ring_epoch).max().unwrap_or(0);
    for mut manifest in manifests {
        if manifest.cluster_id != merged.cluster_id {
            let message = format!("snapshot {} was taken in another cluster", manifest.name);
            return Err(BackupError::Rejected(message));
        }
        if manifest.ring_epoch < merged.ring_epoch {
            // The node may have lost its ranges in the later ring, and so counts in no quorum.
            for node in &mut manifest.nodes {
                let ids: Vec<u32> = node.tables.iter().map(|table| table.id).collect();
                for id in ids {
                    node.mark_incomplete(TableId(id), &[TokenRanges::WHOLE_RING]);
                }
            }
        }
        merged.raise_level_to(&manifest);
        merged.nodes.extend(manifest.nodes);
        for (name, keyspace) in manifest.keyspaces {
            merged.keyspaces.entry(name).or_insert(keyspace);
        }
    }
    check_tables(&merged)?;
    Ok(merged)
}

/// Checks that every table has a definition, and that no replica counts twice.
fn check_tables(manifest: &Manifest) -> Result<()> {
    let schema = manifest.schema()?;
    let mut copies = BTreeSet::new();
    for node in &manifest.nodes {
        for table in &node.tables {
            let is_defined = schema.table_by_id(TableId(table.id)).is_some();
            if !is_defined || !copies.insert((&node.host_id, table.id)) {
                return Err(BackupError::Rejected(format!(
                    "the snapshot of {}.{} on host {} does not belong with the others: they must \
                     hold the same tables, once for each node",
                    table.keyspace, table.table, node.host_id
                )));
            }
        }
    }
    Ok(())
}
