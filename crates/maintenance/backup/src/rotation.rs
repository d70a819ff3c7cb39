//! Selects the bytes of each reused SSTable that a backup verifies.
//!
//! A cursor passes over every object once per [`PERIOD`], at a position that depends only on the
//! time and the object's key. A backup verifies the blocks that the cursor has passed since the
//! last backup that contains the object. So no state is kept beside the manifests. A backup that
//! failed, or that skipped a node or a table, leaves its share to the next one.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use helenus_config::units::DAY;
use helenus_platform::checksum::crc32;

use crate::context::{BackupContext, micros};
use crate::error::Result;
use crate::manifest::cluster_tag;
use crate::repository::{self, CLOCK_SKEW_MICROS, cluster_of};
use crate::store::Store;

/// A backup verifies every block that none has verified for this long.
const PERIOD: Duration = DAY.saturating_mul(30);
const BLOCK_BYTES: u64 = 64 << 10;

/// The verification that is due in one node's part of a backup.
pub(crate) struct Rotation {
    /// The start of the last backup that contains each of the node's objects, by key.
    backed_up_at: BTreeMap<String, i64>,
    until_micros: i64,
}

impl Rotation {
    /// Reads the manifests back to the last one that has all tables of this node.
    pub(crate) async fn load(context: &BackupContext, store: &dyn Store) -> Result<Rotation> {
        let now_micros = context.clock.wall_micros();
        let cluster = context.metadata.cluster_id();
        let tag = cluster_tag(cluster);
        let host = context.metadata.host_id().to_string();
        let mut backed_up_at = BTreeMap::new();
        for name in repository::names(store).await?.iter().rev() {
            if cluster_of(name) != tag || repository::is_in_future(name, now_micros, cluster) {
                continue;
            }
            // Without it, more is verified.
            let Ok(manifest) = repository::load(store, name).await else { continue };
            let node = manifest.nodes.iter().find(|node| node.host_id == host);
            for file in node.into_iter().flat_map(|node| node.files()) {
                backed_up_at.entry(file.path.clone()).or_insert(manifest.created_at_micros);
            }
            let is_complete = node.is_some() && manifest.absent.is_empty();
            let age_micros = now_micros.saturating_sub(manifest.created_at_micros);
            if is_complete || age_micros >= micros(PERIOD) {
                break;
            }
        }
        // The next backup continues from this one's start by the coordinator's clock.
        Ok(Rotation { backed_up_at, until_micros: now_micros.saturating_add(CLOCK_SKEW_MICROS) })
    }

    /// Returns the byte ranges to verify in an object of `bytes`, or `None` if all of it is due.
    pub(crate) fn due_ranges(&self, key: &str, bytes: u64) -> Option<[Range<u64>; 2]> {
        let since_micros = *self.backed_up_at.get(key)?;
        let period = i128::from(micros(PERIOD));
        let blocks = bytes.div_ceil(BLOCK_BYTES);
        // The phase spreads the objects of one block over the period.
        let phase = (i128::from(crc32(key.as_bytes())) * period) >> u32::BITS;
        let cursor = |time| ((i128::from(time) + phase) * i128::from(blocks)).div_euclid(period);
        let passed = u64::try_from(cursor(self.until_micros) - cursor(since_micros)).ok()?;
        if passed >= blocks {
            return None;
        }
        let first = u64::try_from(cursor(since_micros).rem_euclid(i128::from(blocks))).ok()?;
        let end = first + passed;
        let offset = |block: u64| (block * BLOCK_BYTES).min(bytes);
        Some([offset(first)..offset(end), 0..offset(end.saturating_sub(blocks))])
    }
}
