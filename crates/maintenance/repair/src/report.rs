//! What `system_views.repairs` and `system_views.repair_sessions` show.

use std::collections::{BTreeMap, BTreeSet};

use helenus_cluster::table_set::TableSet;
use helenus_gossip::HostId;
use helenus_jobs::task::TaskId;
use helenus_schema::Schema;
use helenus_storage::model::{KeyspaceId, TableId, Token};

use super::RepairScope;
use super::job::RepairJob;

/// A repair of more token ranges than this, over all its keyspaces, does not list them.
const RANGES_MAX: usize = 4096;

/// A repair that this node coordinates.
#[derive(Clone, Debug)]
pub struct RepairReport {
    /// The task that runs it.
    pub task: TaskId,
    /// The options, without the tables. A scheduled repair has the default ones.
    pub options: RepairScope,
    /// What a requested repair has planned, or a scheduled one has begun.
    pub keyspaces: BTreeMap<KeyspaceId, KeyspaceRepair>,
    /// The inclusive ranges of each keyspace, or `None` if there are too many.
    pub ranges: Option<BTreeSet<(KeyspaceId, Token, Token)>>,
}

/// The part of a repair that concerns one keyspace.
#[derive(Clone, Debug, Default)]
pub struct KeyspaceRepair {
    /// The keyspace's name.
    pub name: String,
    /// Its selected tables.
    pub tables: TableSet,
    /// The replicas that take part, including this node. Empty if no range needs a repair.
    pub participants: BTreeSet<HostId>,
}

/// The comparison of some tables and ranges among their replicas, which Cassandra calls a session.
#[derive(Clone, Debug)]
pub struct RepairJobReport {
    /// The id of the repair's activity.
    pub repair_id: u64,
    /// The start of the repair, in microseconds since the Unix epoch.
    pub repair_started_at_micros: i64,
    /// The keyspace of the tables.
    pub keyspace_id: KeyspaceId,
    /// The tables and replicas.
    pub keyspace: KeyspaceRepair,
    /// Inclusive token ranges.
    pub ranges: Vec<(Token, Token)>,
}

impl RepairReport {
    pub(super) fn new(task: TaskId, schema: &Schema, mut options: RepairScope) -> RepairReport {
        let mut keyspaces = BTreeMap::new();
        for table in std::mem::take(&mut options.tables) {
            if let Some((id, empty)) = KeyspaceRepair::containing(schema, table.id) {
                keyspaces.entry(id).or_insert(empty).tables.insert(table.id);
            }
        }
        RepairReport { task, options, keyspaces, ranges: Some(BTreeSet::new()) }
    }

    /// Adds a job that was planned from `schema`. Adding it again changes nothing.
    pub(super) fn add_job(&mut self, schema: &Schema, job: &RepairJob, hosts: &BTreeSet<HostId>) {
        let (id, empty) = KeyspaceRepair::of_job(schema, job);
        let keyspace = self.keyspaces.entry(id).or_insert(empty);
        keyspace.tables.insert_all(&job.tables);
        keyspace.participants.extend(hosts);
        if let Some(ranges) = &mut self.ranges {
            ranges.extend(job.tokens.iter().map(|&(first, last)| (id, first, last)));
            if ranges.len() > RANGES_MAX {
                self.ranges = None;
            }
        }
    }
}

impl KeyspaceRepair {
    /// Returns the keyspace of a table, without tables and participants.
    fn containing(schema: &Schema, table: TableId) -> Option<(KeyspaceId, KeyspaceRepair)> {
        let keyspace = schema.keyspace(&schema.table_by_id(table)?.keyspace)?;
        Some((keyspace.id, KeyspaceRepair { name: keyspace.name.clone(), ..Default::default() }))
    }

    /// Like [`Self::containing`], for a job that was planned from `schema`.
    pub(super) fn of_job(schema: &Schema, job: &RepairJob) -> (KeyspaceId, KeyspaceRepair) {
        KeyspaceRepair::containing(schema, job.oldest_table())
            .unwrap_or_else(|| unreachable!("a job has a table of its plan"))
    }
}
