//! Applies committed schema changes and the repair history to the storage engine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cql_lite::wire::Event;
use helenus_cluster::identity::{IdentityError, IdentityFile};
use helenus_cluster::metadata::Applier;
use helenus_cluster::regained_ranges::regained_ranges;
use helenus_cluster::state::ClusterState;
use helenus_coordinator::LocalCounterId;
use helenus_frontend::serving::failure_state::FailureState;
use helenus_gossip::HostId;
use helenus_platform::clock::Clock;
use helenus_platform::cpu_shares::CpuShares;
use helenus_platform::disk::Disk;
use helenus_platform::encryption::{Keyring, active_key};
use helenus_platform::runtime::{BoxFuture, Supervisor};
use helenus_request::error::{Error, Result};
use helenus_request::workload::TableLatencies;
use helenus_schema::{Change, KeyspaceKind, Schema, Table, TableSource};
use helenus_storage::compaction::RingBoundaries;
use helenus_storage::model::{KeyspaceId, TableId, Token, TokenRanges};
use helenus_storage::{Engine, TableOptions};
use helenus_transport::EventHub;
use parking_lot::Mutex;

use crate::data_dir::encryption::unlock;
use crate::data_dir::repair_times::RepairTimesApplier;
use crate::data_dir::run_history::RunHistory;
use crate::data_dir::schema_events::schema_events;
use crate::data_dir::snapshots::Snapshots;

/// Creates, alters and drops the engine's tables.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct EngineApplier {
    pub engine: Engine,
    /// Carries the keyring.
    pub disk: Arc<dyn Disk>,
    pub failure_state: Arc<FailureState>,
    pub snapshots: Arc<Snapshots>,
    /// Whether data is snapshotted before it is truncated or dropped.
    pub auto_snapshot: bool,
    /// Runs the retries of deferred snapshots.
    pub tasks: Supervisor,
    pub identity: Arc<IdentityFile>,
    pub runs: Arc<RunHistory>,
    /// Publishes schema change events to clients, whichever node coordinated the change.
    pub events: Arc<EventHub>,
    /// Pruned when tables are dropped.
    pub latencies: Arc<TableLatencies>,
    /// The id of this node's counter shards.
    pub counter_id: Arc<LocalCounterId>,
    pub clock: Arc<dyn Clock>,
    pub cpu_shares: Arc<CpuShares>,
    pub repair_times: Mutex<RepairTimesApplier>,
    /// Whether the last change failed because the disk is full.
    pub disk_full: AtomicBool,
}

impl Applier for EngineApplier {
    fn prepare<'a>(
        &'a self,
        state: &'a ClusterState,
        changes: &'a [Change],
        is_committed: bool,
    ) -> BoxFuture<'a, Result<()>> {
        let changes = if self.auto_snapshot { changes } else { &[] };
        Box::pin(self.snapshots.take_automatic(state, changes, is_committed))
    }

    fn defer_preparation(&self, state: &ClusterState, changes: &[Change]) -> Result<()> {
        if !self.auto_snapshot {
            return Ok(());
        }
        let result = self.snapshots.defer(state, changes);
        result.map_err(|error| apply_error("deferring an automatic snapshot", &error))
    }

    fn apply(
        &self,
        old_state: &ClusterState,
        new_state: &ClusterState,
        changes: &[Change],
    ) -> Result<()> {
        let keyring = self.unlock_new_keys(old_state, new_state)?;
        // Truncate before recording the epoch, so that a node that crashes in between truncates
        // again on restart. Newly created tables have no rows to remove.
        let truncates_existing = |change: &&Change| match change {
            Change::Truncate { table } => old_state.schema.table_by_id(*table).is_some(),
            _ => false,
        };
        changes
            .iter()
            .filter(truncates_existing)
            .try_for_each(|c| self.apply_change(old_state, new_state, c))?;
        self.cleanup_regained_ranges(old_state, new_state)?;
        if old_state.ring_epoch != new_state.ring_epoch {
            set_ring_boundaries(&self.engine, new_state);
        }
        // Record the epoch before creating tables. The metadata log then covers every table in the
        // engine, so a table missing from the schema must have been dropped.
        let result = self.identity.update(|identity| {
            identity.metadata_epoch = new_state.epoch;
            identity.required_level = new_state.written_level();
        });
        self.disk_full
            .store(result.as_ref().is_err_and(IdentityError::is_shortage), Ordering::SeqCst);
        result.map_err(|error| apply_error("recording the metadata epoch", &error))?;
        // No file may use a key before its epoch is recorded, or the next start could lack the key.
        if let Some(keyring) = keyring {
            self.install_keys(keyring, new_state)?;
        }
        let mut other_changes = changes.iter().filter(|change| !truncates_existing(change));
        other_changes.try_for_each(|change| self.apply_change(old_state, new_state, change))?;
        if !changes.is_empty() {
            self.snapshots.retry_deferred(&self.tasks);
        }
        if self.runs.is_catching_up() {
            // The lost writes include those that followed a table's creation or truncation.
            withdraw_tables(&self.engine, &new_state.schema)
                .map_err(|error| self.engine_error("marking the tables incomplete", &error))?;
        }
        withhold_skipped_ranges(
            &self.engine,
            old_state.epoch,
            new_state,
            self.identity.get().host_id,
        )
        .map_err(|error| self.engine_error("marking skipped ranges incomplete", &error))?;
        let result = self.repair_times.lock().apply(old_state, new_state, changes);
        result.map_err(|error| self.engine_error("applying the repair history", &error))
    }

    fn is_shortage(&self) -> bool {
        self.disk_full.load(Ordering::SeqCst)
    }

    fn is_drained(&self) -> bool {
        self.engine.is_drained()
    }

    fn stop_node(&self, reason: String) {
        self.disk_full.store(false, Ordering::SeqCst);
        self.engine.drain();
        self.failure_state.set_fatal(reason);
    }

    fn on_published(&self, old_state: &ClusterState, new_state: &ClusterState) {
        if !Arc::ptr_eq(&old_state.roles, &new_state.roles) {
            self.cpu_shares.configure(new_state.epoch, &new_state.roles.service_levels().shares());
        }
        for entry in new_state.schema.changed_tables(&old_state.schema) {
            if entry.new.is_none() {
                self.latencies.remove(*entry.key);
            }
        }
        for change in schema_events(&old_state.schema, &new_state.schema) {
            self.events.publish(Event::Schema(change));
        }
    }
}

fn apply_error(operation: &str, error: &dyn std::fmt::Display) -> Error {
    Error::server(format!(
        "{operation}: {error}; the change is committed, and is applied once the cause is fixed, at \
         the latest by a restart"
    ))
}

impl EngineApplier {
    fn engine_error(&self, operation: &str, error: &helenus_storage::Error) -> Error {
        self.disk_full.store(error.kind().is_shortage(), Ordering::SeqCst);
        apply_error(operation, error)
    }

    /// Unwraps the data keys if they are not in use yet, and stops the node if it cannot.
    fn unlock_new_keys(
        &self,
        old_state: &ClusterState,
        new_state: &ClusterState,
    ) -> Result<Option<&Keyring>> {
        let keys = &new_state.encryption.data_keys;
        let newest = keys.0.last().map(|key| key.id());
        if *keys == old_state.encryption.data_keys && newest == active_key(&*self.disk) {
            return Ok(None);
        }
        unlock(&*self.disk, new_state, self.identity.get().host_id).map_err(|error| {
            self.stop_node(error.to_string());
            Error::server(error.to_string())
        })
    }

    fn install_keys(&self, keyring: &Keyring, state: &ClusterState) -> Result<()> {
        let result = keyring.install(&state.encryption.data_keys.0);
        result.map_err(|error| apply_error("installing the data keys", &error))?;
        let result = self.engine.switch_data_key();
        result.map_err(|error| self.engine_error("encrypting the commit log", &error))?;
        if let Some(key) = state.encryption.data_keys.0.last() {
            tracing::info!(master_key = %key.master(), data_key = %key.id(), "encrypting new files");
        }
        Ok(())
    }

    /// Removes stale data from ranges that this node is about to replicate again.
    fn cleanup_regained_ranges(
        &self,
        old_state: &ClusterState,
        new_state: &ClusterState,
    ) -> Result<()> {
        let local_id = self.identity.get().host_id;
        let existed_before = |table: &Table| old_state.schema.table_by_id(table.id).is_some();
        let stale_ranges = regained_table_ranges(
            Some(old_state),
            old_state.epoch,
            new_state,
            &local_id,
            existed_before,
        );
        if stale_ranges.iter().any(|(table, _)| table.counter) {
            let result =
                renew_counter_id(&self.identity, &self.counter_id, self.clock.wall_micros());
            self.disk_full
                .store(result.as_ref().is_err_and(IdentityError::is_shortage), Ordering::SeqCst);
            result.map_err(|error| apply_error("renewing the counter id", &error))?;
        }
        cleanup_ranges(&self.engine, &stale_ranges)
            .map_err(|error| self.engine_error("cleaning up stale data in regained ranges", &error))
    }

    fn apply_change(
        &self,
        old_state: &ClusterState,
        new_state: &ClusterState,
        change: &Change,
    ) -> Result<()> {
        let truncated_at = |table| new_state.truncated_at(table);
        let old_schema = &old_state.schema;
        let new_schema = &new_state.schema;
        match change {
            Change::PutTable(table) if table.source == TableSource::Stored => {
                let options = table.engine_options();
                let result = if old_schema.table_by_id(table.id).is_some() {
                    self.engine.alter_table(table.id, options)
                } else {
                    self.engine.create_table(table.id, keyspace_id(new_schema, table), options)
                };
                result.map_err(|e| {
                    self.engine_error(&format!("preparing storage for {}", table.name), &e)
                })
            }
            Change::DropTable { name, id, .. } => self
                .snapshots
                .remove_data(*id, None)
                .map_err(|e| self.engine_error(&format!("removing table {name}"), &e)),
            Change::DropKeyspace { name } => {
                let tables = old_schema.keyspace(name).into_iter().flat_map(|k| k.tables.values());
                for table in tables {
                    self.snapshots.remove_data(table.id, None).map_err(|e| {
                        self.engine_error(&format!("removing table {}", table.name), &e)
                    })?;
                }
                Ok(())
            }
            Change::Truncate { table } => {
                let result = self.snapshots.remove_data(*table, Some(truncated_at(*table)));
                result.map_err(|e| self.engine_error("truncating a table", &e))
            }
            _ => Ok(()),
        }
    }
}

/// Switches to a new counter id, because some local counter shards are or will be lost. Blocks on
/// disk I/O.
pub(crate) fn renew_counter_id(
    identity: &IdentityFile,
    counter_id: &LocalCounterId,
    now_micros: i64,
) -> std::result::Result<(), IdentityError> {
    identity.update(|identity| identity.renew_counter_generation(now_micros))?;
    counter_id.renew(identity.get().counter_generation);
    Ok(())
}

/// Returns the ranges that the node regains ([`regained_ranges`]) and may hold stale data for, for
/// each table accepted by `existed_before`. They include those that forced operations gave to it
/// after `applied_epoch`.
pub(crate) fn regained_table_ranges(
    old_state: Option<&ClusterState>,
    applied_epoch: u64,
    new_state: &ClusterState,
    local_id: &HostId,
    existed_before: impl Fn(&Table) -> bool,
) -> Vec<(Arc<Table>, TokenRanges)> {
    let mut stale_ranges = Vec::new();
    let mut regained = regained_ranges(old_state, new_state, local_id);
    for skipped in new_state.skipped_since(*local_id, applied_epoch) {
        if !skipped.stale.is_empty() {
            regained.push((skipped.keyspace, TokenRanges::new(&skipped.stale)));
        }
    }
    for (keyspace, tokens) in regained {
        let keyspace = new_state.schema.keyspace_by_id(keyspace).into_iter();
        let tables = keyspace.flat_map(|keyspace| keyspace.tables.values());
        let stored_tables =
            tables.filter(|table| table.source == TableSource::Stored && existed_before(table));
        stale_ranges.extend(stored_tables.map(|table| (table.clone(), tokens.clone())));
    }
    stale_ranges
}

pub(crate) fn cleanup_ranges(
    engine: &Engine,
    stale_ranges: &[(Arc<Table>, TokenRanges)],
) -> helenus_storage::Result<()> {
    stale_ranges.iter().try_for_each(|(table, tokens)| engine.cleanup(table.id, tokens))
}

/// Marks the ranges incomplete that forced operations gave to this node after `epoch`.
pub(crate) fn withhold_skipped_ranges(
    engine: &Engine,
    epoch: u64,
    state: &ClusterState,
    local_id: HostId,
) -> helenus_storage::Result<()> {
    for skipped in state.skipped_since(local_id, epoch) {
        for (table, keyspace, _) in engine_tables(&state.schema) {
            if keyspace == skipped.keyspace {
                engine.integrity().mark_ranges_incomplete(table, &skipped.incomplete)?;
            }
        }
    }
    Ok(())
}

/// Tells compaction where to cut its output. A node without peers does not cut.
pub(crate) fn set_ring_boundaries(engine: &Engine, state: &ClusterState) {
    let rings = [&state.ring, &state.pending_ring];
    let has_peers = rings.iter().any(|ring| ring.members().len() > 1);
    let tokens = rings.iter().flat_map(|ring| ring.ranges()).map(|range| Token(range.end));
    let grid_shards = state.pending_ring.grid_shards();
    engine
        .compactions()
        .set_ring_boundaries(has_peers.then(|| RingBoundaries::new(tokens, grid_shards)));
}

/// Returns every stored table of `schema`, in the form needed to open the engine.
pub(crate) fn engine_tables(schema: &Schema) -> Vec<(TableId, KeyspaceId, TableOptions)> {
    let stored_tables =
        schema.tables().values().filter(|table| table.source == TableSource::Stored);
    stored_tables.map(|t| (t.id, keyspace_id(schema, t), t.engine_options())).collect()
}

fn keyspace_id(schema: &Schema, table: &Table) -> KeyspaceId {
    schema.keyspace(&table.keyspace).map_or(KeyspaceId(0), |keyspace| keyspace.id)
}

/// Marks all replicated tables incomplete. Blocks on disk I/O.
pub fn withdraw_tables(engine: &Engine, schema: &Schema) -> helenus_storage::Result<()> {
    for keyspace in schema.keyspaces().values() {
        for table in keyspace.tables.values() {
            if keyspace.kind == KeyspaceKind::User && table.source == TableSource::Stored {
                engine.integrity().mark_incomplete(table.id)?;
            }
        }
    }
    Ok(())
}
