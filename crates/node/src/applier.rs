//! Makes committed schema changes real in the engine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cql_lite::wire::Event;
use helenus_platform::clock::Clock;
use helenus_storage::model::{KeyspaceId, TableId, Token};
use helenus_storage::{Engine, ErrorKind, TableOptions};

use super::schema_events::schema_events;
use super::snapshots::Snapshots;
use helenus_cluster::identity::{IdentityError, IdentityFile};
use helenus_cluster::metadata::Applier;
use helenus_cluster::state::ClusterState;
use helenus_common::error::{Error, Result};
use helenus_coordinator::{OwnCounterId, regained};
use helenus_schema::{Change, Schema, Table, TableSource};
use helenus_telemetry::TableLatencies;
use helenus_transport::EventHub;

/// Creates, alters and drops the engine's tables.
pub(super) struct EngineApplier {
    pub(super) engine: Engine,
    /// Takes a snapshot of what a change removes, if the node is to.
    pub(super) auto_snapshots: Option<Arc<Snapshots>>,
    pub(super) identity: Arc<IdentityFile>,
    /// Where clients are told of what has changed, through whichever node it was.
    pub(super) events: Arc<EventHub>,
    /// Where tables that were dropped are to be forgotten.
    pub(super) latencies: Arc<TableLatencies>,
    /// Whose shards this node counts in.
    pub(super) counter_id: Arc<OwnCounterId>,
    pub(super) clock: Arc<dyn Clock>,
    /// The last change that was to be applied has found no room on the disk.
    pub(super) no_room: AtomicBool,
}

impl Applier for EngineApplier {
    fn prepare(&self, state: &ClusterState, changes: &[Change]) -> Result<()> {
        let Some(snapshots) = &self.auto_snapshots else { return Ok(()) };
        let before = &state.schema;
        for change in changes {
            let (what, name, tables) = match change {
                Change::Truncate { table } => match before.table_by_id(*table) {
                    Some(table) => ("truncated", table.name.as_str(), vec![table.clone()]),
                    None => continue,
                },
                Change::DropTable { name, id, .. } => {
                    let table = before.table_by_id(*id).cloned();
                    ("dropped", name.as_str(), table.into_iter().collect())
                }
                Change::DropKeyspace { name } => {
                    let tables = before.keyspace(name).into_iter().flat_map(|k| k.tables.values());
                    ("dropped", name.as_str(), tables.cloned().collect())
                }
                _ => continue,
            };
            let stored: Vec<Arc<Table>> =
                tables.into_iter().filter(|table| table.source == TableSource::Stored).collect();
            snapshots.take_before(what, state, name, &stored)?;
        }
        Ok(())
    }

    fn apply(&self, before: &ClusterState, after: &ClusterState, changes: &[Change]) -> Result<()> {
        // Rows go first: a node that ends before they are gone finds by the version that it has not
        // truncated yet. A table that is new here has none.
        let is_known = |change: &&Change| match change {
            Change::Truncate { table } => before.schema.table_by_id(*table).is_some(),
            _ => false,
        };
        changes.iter().filter(is_known).try_for_each(|c| self.apply_one(before, after, c))?;
        self.discard_regained(before, after)?;
        // Before the engine knows of it: a table that the engine has was created by a change that
        // the metadata log must have, so that one which the log does not name was dropped.
        let recorded = self.identity.update(|identity| identity.metadata_version = after.version);
        self.no_room.store(recorded.as_ref().is_err_and(IdentityError::is_full), Ordering::SeqCst);
        recorded.map_err(|error| failed("recording the version of the schema", &error))?;
        let mut rest = changes.iter().filter(|change| !is_known(change));
        rest.try_for_each(|change| self.apply_one(before, after, change))
    }

    fn waits_for_room(&self) -> bool {
        self.no_room.load(Ordering::SeqCst)
    }

    fn published(&self, before: &ClusterState, after: &ClusterState) {
        if before.schema.tables().keys().any(|table| after.schema.table_by_id(*table).is_none()) {
            self.latencies.retain(|table| after.schema.table_by_id(table).is_some());
        }
        for change in schema_events(&before.schema, &after.schema) {
            self.events.publish(Event::Schema(change));
        }
    }
}

fn failed(what: &str, error: &dyn std::fmt::Display) -> Error {
    Error::server(format!("{what}: {error}; the change is committed and a restart applies it"))
}

impl EngineApplier {
    fn engine_failed(&self, what: &str, error: &helenus_storage::Error) -> Error {
        self.no_room.store(error.kind() == ErrorKind::DiskFull, Ordering::SeqCst);
        failed(what, error)
    }

    /// Gives up what this node still has of ranges that it is to have once more.
    fn discard_regained(&self, before: &ClusterState, after: &ClusterState) -> Result<()> {
        let own = self.identity.get().host_id;
        let is_known = |table: &Table| before.schema.table_by_id(table.id).is_some();
        let lost = tables_regained(Some(before), after, &own, is_known);
        if lost.iter().any(|(table, _)| table.counter) {
            let renewed =
                renew_counters(&self.identity, &self.counter_id, self.clock.wall_micros());
            self.no_room
                .store(renewed.as_ref().is_err_and(IdentityError::is_full), Ordering::SeqCst);
            renewed.map_err(|error| failed("beginning to count anew", &error))?;
        }
        discard(&self.engine, &lost)
            .map_err(|error| self.engine_failed("giving up old rows of ranges to come", &error))
    }

    fn apply_one(
        &self,
        before: &ClusterState,
        after: &ClusterState,
        change: &Change,
    ) -> Result<()> {
        let truncated_at = |table| after.truncated_at(table);
        let (before, after) = (&before.schema, &after.schema);
        match change {
            Change::PutTable(table) if table.source == TableSource::Stored => {
                let options = table.engine_options();
                let done = if before.table_by_id(table.id).is_some() {
                    self.engine.alter_table(table.id, options)
                } else {
                    self.engine.create_table(table.id, keyspace_of(after, table), options)
                };
                done.map_err(|e| {
                    self.engine_failed(&format!("preparing storage for {}", table.name), &e)
                })
            }
            Change::DropTable { name, id, .. } => self
                .engine
                .drop_table(*id)
                .map_err(|e| self.engine_failed(&format!("removing table {name}"), &e)),
            Change::DropKeyspace { name } => {
                let tables = before.keyspace(name).into_iter().flat_map(|k| k.tables.values());
                for table in tables {
                    self.engine.drop_table(table.id).map_err(|e| {
                        self.engine_failed(&format!("removing table {}", table.name), &e)
                    })?;
                }
                Ok(())
            }
            Change::Truncate { table } => {
                let done = self.engine.truncate(*table, truncated_at(*table));
                done.map_err(|e| self.engine_failed("removing the rows of a table", &e))
            }
            _ => Ok(()),
        }
    }
}

/// Counts in new shards from now on: some of what this node has counted so far is lost here, or is about
/// to be. Waits for the disk.
pub(super) fn renew_counters(
    identity: &IdentityFile,
    counter_id: &OwnCounterId,
    micros: i64,
) -> std::result::Result<(), IdentityError> {
    identity.update(|identity| identity.renew_counters(micros))?;
    counter_id.renew(identity.get().counter_generation);
    Ok(())
}

/// A table, and the tokens, from the first to the second of each pair, that a node is to give up of it.
type Lost = (Arc<Table>, Vec<(Token, Token)>);

/// What a node may still have of ranges that it is to have once more ([`regained`]), of these tables.
pub(super) fn tables_regained(
    before: Option<&ClusterState>,
    after: &ClusterState,
    own: &[u8; 16],
    is_known: impl Fn(&Table) -> bool,
) -> Vec<Lost> {
    let mut lost = Vec::new();
    for (keyspace, tokens) in regained(before, after, own) {
        let keyspace = after.schema.keyspaces().values().filter(|known| known.id == keyspace);
        let tables = keyspace.flat_map(|keyspace| keyspace.tables.values());
        let stored = tables.filter(|table| table.source == TableSource::Stored && is_known(table));
        lost.extend(stored.map(|table| (table.clone(), tokens.clone())));
    }
    lost
}

/// Gives these up.
pub(super) fn discard(engine: &Engine, lost: &[Lost]) -> helenus_storage::Result<()> {
    lost.iter().try_for_each(|(table, tokens)| engine.discard(table.id, tokens))
}

/// Every stored table of a schema, as the engine wants it at its opening.
pub(super) fn engine_tables(schema: &Schema) -> Vec<(TableId, KeyspaceId, TableOptions)> {
    let stored = schema.tables().values().filter(|table| table.source == TableSource::Stored);
    stored.map(|t| (t.id, keyspace_of(schema, t), t.engine_options())).collect()
}

fn keyspace_of(schema: &Schema, table: &Table) -> KeyspaceId {
    schema.keyspace(&table.keyspace).map_or(KeyspaceId(0), |keyspace| keyspace.id)
}
