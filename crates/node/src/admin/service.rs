//! Admin command execution.

use std::sync::Arc;
use std::time::Duration;

use helenus_auth::audit::AuditLog;
use helenus_backup::BackupService;
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::operation::OperationId;
use helenus_common::config::Settings;
use helenus_common::task::{Task, TaskRegistry};
use helenus_coordinator::hints::Hints;
use helenus_coordinator::paxos::Paxos;
use helenus_platform::random::Random;
use helenus_schema::{Schema, Table, TableSource};
use helenus_storage::model::LogPosition;
use helenus_telemetry::TableLatencies;
use helenus_topology::StreamingProgress;
use helenus_transport::ServerMetrics;
use serde_json::{Value, json};

use super::access::Access;
use super::error::{AdminError, Result};
use super::history::RequestHistory;
use super::protocol::{Command, TableSelection};
use super::{
    PoolStats, compactions, endpoints, handoff, histograms, indexes, members, stats, traffic,
};
use crate::cluster::{ClockSkews, Membership};
use crate::config::Config;
use crate::handler::RequestState;
use crate::maintenance::{MaintenanceError, StorageMaintenance};
use crate::readiness::Readiness;
use crate::replication::Replication;
use crate::store::LocalStore;
use crate::tasks::TaskTracker;
use crate::tls::NodeTls;

fn is_stored_table(table: &&Arc<Table>) -> bool {
    table.source == TableSource::Stored
}

fn keyspace_tables(schema: &Schema, keyspace: &str) -> Result<Vec<Arc<Table>>> {
    let definition = schema
        .keyspace(keyspace)
        .ok_or_else(|| AdminError::UnknownKeyspace(keyspace.to_owned()))?;
    Ok(definition.tables.values().filter(is_stored_table).cloned().collect())
}

fn resolve_table(schema: &Schema, keyspace: &str, name: &str) -> Result<Arc<Table>> {
    schema.keyspace(keyspace).ok_or_else(|| AdminError::UnknownKeyspace(keyspace.to_owned()))?;
    let table = schema.table(keyspace, name).filter(is_stored_table).cloned();
    table.ok_or_else(|| AdminError::UnknownTable {
        keyspace: keyspace.to_owned(),
        table: name.to_owned(),
    })
}

/// Resolves keyspace and `keyspace.table` names to stored tables. An empty list selects all.
pub(super) fn resolve_names(schema: &Schema, names: &[String]) -> Result<Vec<Arc<Table>>> {
    if names.is_empty() {
        return Ok(schema.tables().values().filter(is_stored_table).cloned().collect());
    }
    let mut tables = Vec::new();
    for name in names {
        match name.split_once('.') {
            Some((keyspace, table)) => tables.push(resolve_table(schema, keyspace, table)?),
            None => tables.extend(keyspace_tables(schema, name)?),
        }
    }
    tables.sort_by_key(|table| table.id);
    tables.dedup_by_key(|table| table.id);
    Ok(tables)
}

pub(super) fn resolve_selection(
    schema: &Schema,
    selection: &TableSelection,
) -> Result<Vec<Arc<Table>>> {
    match &selection.keyspace {
        None => resolve_names(schema, &[]),
        Some(keyspace) if selection.tables.is_empty() => keyspace_tables(schema, keyspace),
        Some(keyspace) => {
            selection.tables.iter().map(|table| resolve_table(schema, keyspace, table)).collect()
        }
    }
}

pub(super) fn to_json(value: impl serde::Serialize) -> Result<Value> {
    Ok(serde_json::to_value(value)?)
}

/// Reports `table` as the current activity of `task`. Fails if the task is cancelled.
pub(super) fn begin_table(task: &Task, table: &Table) -> Result<()> {
    task.set_activity(format!("{}.{}", table.keyspace, table.name));
    if task.is_cancelled() { Err(AdminError::TablesSkipped) } else { Ok(()) }
}

/// Executes operator commands against the node's services.
pub(crate) struct AdminService {
    pub(crate) config: Arc<Config>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) maintenance: Arc<StorageMaintenance>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) clock_skews: Arc<ClockSkews>,
    pub(crate) locator: Arc<ReplicaLocator>,
    pub(crate) paxos: Arc<Paxos>,
    /// `None` on a standalone node.
    pub(crate) replication: Option<Arc<Replication>>,
    pub(crate) backups: Arc<BackupService>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) server_metrics: Arc<ServerMetrics>,
    pub(crate) request_history: Arc<RequestHistory>,
    /// Per-table client request latencies.
    pub(crate) latencies: Arc<TableLatencies>,
    pub(crate) requests: RequestState,
    pub(crate) timed_samplings: async_lock::Semaphore,
    pub(crate) task_registry: Arc<TaskRegistry>,
    pub(crate) tracker: TaskTracker,
    pub(crate) audit: Option<Arc<AuditLog>>,
    pub(crate) random: Arc<dyn Random>,
    pub(crate) tls: Arc<NodeTls>,
    pub(crate) store: Arc<LocalStore>,
}

impl AdminService {
    /// Executes an admin command. Long-running commands wait asynchronously.
    #[expect(clippy::too_many_lines, reason = "one match arm per command")]
    pub(super) async fn execute(self: &Arc<Self>, command: Command) -> Result<Value> {
        // A joining node is starting for as long as its own operation runs, which may need these.
        let controls_operation = matches!(
            command,
            Command::ResumeOperation { .. } | Command::AbortOperation { .. } | Command::ReloadSsl
        );
        if self.readiness.is_starting() && command.access() != Access::Read && !controls_operation {
            return Err(AdminError::Starting);
        }
        let store = &*self.store;
        let membership = &*self.membership;
        let maintenance = &self.maintenance;
        let schema = store.metadata.schema();
        match command {
            Command::Status { keyspace } => {
                let mut nodes = members::status(store, membership, keyspace.as_deref())?;
                self.add_repair_ages(&mut nodes);
                to_json(nodes)
            }
            Command::Ring { keyspace } => {
                to_json(members::ring_tokens(store, membership, keyspace.as_deref())?)
            }
            Command::DescribeCluster => {
                to_json(members::describe_cluster(&self.config, membership, &self.clock_skews))
            }
            Command::GossipInfo => to_json(members::gossip_info(membership)),
            Command::GetEndpoints { keyspace, table, key } => {
                let state = store.metadata.state();
                let table = resolve_table(&state.schema, &keyspace, &table)?;
                to_json(endpoints::endpoints(&self.locator, &state, &table, &key)?)
            }
            Command::NetStats => {
                to_json(traffic::net_stats(membership, &self.locator, self.replication.as_deref())?)
            }
            Command::TpStats => to_json(self.pool_stats()),
            Command::ProxyHistograms => {
                let now = store.clock.monotonic();
                to_json(traffic::proxy_histograms(
                    &self.server_metrics,
                    &self.latencies,
                    &self.paxos.metrics,
                    now,
                ))
            }
            Command::RequestHistory { count } => to_json(self.request_history.latest(count)),
            Command::RepairStatus => to_json(self.repair_status()),
            Command::AllNodes { inner } => to_json(self.all_nodes(*inner).await?),
            Command::StatementStats { cluster } => to_json(self.statements(cluster).await?),
            Command::TraceStatement { id } => to_json(self.trace_statement(id).await?),
            Command::Trace { id } => to_json(self.trace(id).await?),
            Command::TopPartitions(options) => to_json(self.top_partitions(options).await?),
            Command::GetTraceProbability => to_json(self.requests.tracer.probability()),
            Command::SetTraceProbability { probability } => {
                if !(0.0..=1.0).contains(&probability) {
                    let message = "Trace probability must be between 0 and 1";
                    return Err(AdminError::Invalid(message.to_owned()));
                }
                self.settings
                    .set("tracing.probability", &probability.to_string())
                    .map_err(AdminError::Invalid)?;
                tracing::info!(probability, "trace probability changed");
                Ok(Value::Null)
            }
            Command::StatusHandoff => to_json(self.require_hints()?.is_enabled()),
            Command::EnableHandoff | Command::DisableHandoff => {
                handoff::set_enabled(self.require_hints()?, command == Command::EnableHandoff);
                Ok(Value::Null)
            }
            Command::GetMaxHintWindow => to_json(self.require_hints()?.window().as_millis() as u64),
            Command::SetMaxHintWindow { millis } => {
                self.require_hints()?;
                let window = format!("{millis}ms");
                self.settings
                    .set("cluster.max_hint_window", &window)
                    .map_err(AdminError::Invalid)?;
                tracing::info!(millis, "hint window changed");
                Ok(Value::Null)
            }
            Command::ListPendingHints => {
                to_json(handoff::pending_hints(self.require_hints()?, membership))
            }
            Command::TruncateHints { target } => {
                let hints = self.require_hints()?.clone();
                let host_id =
                    target.as_ref().map(|name| membership.resolve_member(name)).transpose()?;
                self.run_blocking(move |_| Ok(hints.truncate(host_id)?)).await?;
                tracing::warn!(
                    peer = target.as_deref().unwrap_or("all"),
                    "hints truncated by operator"
                );
                Ok(Value::Null)
            }
            Command::ReloadSsl => {
                let tls = self.tls.clone();
                self.run_blocking(move |_| tls.reload().map_err(|e| AdminError::Tls(e.into())))
                    .await?;
                Ok(Value::Null)
            }
            Command::ResetPassword { role, create, password } => {
                to_json(self.reset_password(role, create, password).await?)
            }
            Command::Ready => to_json(self.readiness.check()?),
            Command::ListTasks => to_json(self.task_registry.list()),
            Command::WaitTask { id, timeout_millis } => {
                to_json(self.wait_for_task(id, Duration::from_millis(timeout_millis)).await?)
            }
            Command::CancelTask { id } => {
                to_json(self.task_registry.cancel(id).ok_or(AdminError::UnknownTask(id))?)
            }
            Command::Info => {
                to_json(stats::info(&self.config, store, membership, self.readiness.is_listening()))
            }
            Command::Repair(options) => self.start_repair(options),
            Command::Flush(scope) => {
                for table in resolve_selection(&schema, &scope)? {
                    maintenance.flush(Some(table.id)).await?;
                }
                Ok(Value::Null)
            }
            Command::Compact { scope, tokens } => {
                let service = self.clone();
                let tables = resolve_selection(&schema, &scope)?;
                self.spawn_task("compact", scope.to_string(), |task| async move {
                    service.compact_tables(&tables, tokens, &task).await?;
                    Ok(Value::Null)
                })
            }
            Command::CompactFiles { files } => {
                maintenance.compact_files(&files).await?;
                Ok(Value::Null)
            }
            Command::CompactionStats => {
                to_json(compactions::stats(&store.engine, &schema, maintenance.compactors))
            }
            Command::StopCompaction => {
                let stopped = store.engine.stop_compactions(None)?;
                tracing::warn!(stopped, "compactions stopped; resuming in one minute");
                to_json(stopped)
            }
            Command::SetCompactionThroughput { bytes_per_second } => {
                self.settings
                    .set("compaction.throughput", &bytes_per_second.to_string())
                    .map_err(AdminError::Invalid)?;
                tracing::info!(bytes_per_second, "compaction throughput changed");
                Ok(Value::Null)
            }
            Command::SetStreamThroughput { bytes_per_second } => {
                self.require_streams()?;
                self.settings
                    .set("cluster.stream_throughput", &bytes_per_second.to_string())
                    .map_err(AdminError::Invalid)?;
                tracing::info!(bytes_per_second, "stream throughput changed");
                Ok(Value::Null)
            }
            Command::GetStreamThroughput => {
                let bytes_per_second = self.require_streams()?.throughput();
                to_json(traffic::StreamThroughput { bytes_per_second })
            }
            Command::Verify(scope) => {
                let service = self.clone();
                let tables = resolve_selection(&schema, &scope)?;
                self.spawn_task("verify", scope.to_string(), |task| async move {
                    to_json(service.verify_tables(&tables, &task).await?)
                })
            }
            Command::Scrub(scope) => {
                let service = self.clone();
                let tables = resolve_selection(&schema, &scope)?;
                self.spawn_task("scrub", scope.to_string(), |task| async move {
                    to_json(service.scrub(&tables, &task).await?)
                })
            }
            Command::RebuildIndex { keyspace, table, indexes } => {
                let service = self.clone();
                let table = resolve_table(&schema, &keyspace, &table)?;
                indexes::check_names(&table, &indexes)?;
                let description = format!("{keyspace}.{}", table.name);
                self.spawn_task("rebuild_index", description, |task| async move {
                    service.rebuild_indexes(&table, &task).await?;
                    Ok(Value::Null)
                })
            }
            Command::Drain => {
                tracing::info!("draining; requests are rejected until restart");
                self.drain().await?;
                Ok(Value::Null)
            }
            Command::Decommission { force } => {
                self.spawn_follower(self.start_decommission(force).await?)
            }
            Command::RemoveNode { target, force } => {
                self.spawn_follower(self.start_removal(&target, force).await?)
            }
            Command::ForceRemovals => {
                let service = self.clone();
                self.spawn_task("removenode", "force".to_owned(), |task| async move {
                    service.force_removals(&task).await?;
                    Ok(Value::Null)
                })
            }
            Command::Rebuild { source_data_center, keyspace } => {
                let rebuild =
                    self.start_rebuild(source_data_center.as_deref(), keyspace.as_deref());
                self.spawn_follower(rebuild.await?)
            }
            Command::Cleanup(scope) => {
                let service = self.clone();
                let tables = resolve_selection(&schema, &scope)?;
                self.spawn_task("cleanup", scope.to_string(), |task| async move {
                    to_json(service.cleanup(&tables, &task).await?)
                })
            }
            Command::Operations => to_json(self.operations().await),
            Command::ResumeOperation { id, force } => {
                self.resume_operation(OperationId(id), force).await?;
                self.spawn_follower(Some(OperationId(id)))
            }
            Command::AbortOperation { id } => {
                self.abort_operation(OperationId(id)).await?;
                Ok(Value::Null)
            }
            Command::RecoverMetadata { lost } => {
                to_json(members::MetadataRecovery::new(&membership.recover_metadata(&lost).await?))
            }
            Command::TableStats { names } => {
                let tables = resolve_names(&schema, &names)?;
                to_json(self.run_blocking(move |store| stats::table_stats(store, &tables)).await?)
            }
            Command::TableHistograms { names } => to_json(histograms::table_histograms(
                &store.engine,
                &resolve_names(&schema, &names)?,
            )),
            Command::Quarantine { files } => to_json(
                self.run_blocking(move |store| super::scrub::quarantine(store, &files)).await?,
            ),
            Command::Snapshot { tag, names } => {
                let millis = store.clock.wall_micros() / 1000;
                let tag = tag.unwrap_or_else(|| millis.to_string());
                while !self.try_snapshot(&tag, names.clone()).await? {
                    maintenance.check_running()?;
                }
                Ok(json!(tag))
            }
            Command::Backup { url, action } => self.start_backup(url, action),
            Command::Restore(options) => self.start_restore(options),
            Command::ListSnapshots => {
                to_json(self.run_blocking(|store| Ok(store.snapshots.list()?)).await?)
            }
            Command::ClearSnapshot { tag } => {
                let clear = move |store: &LocalStore| Ok(store.snapshots.clear(tag.as_deref())?);
                to_json(self.run_blocking(clear).await?)
            }
        }
    }

    /// Runs blocking work on the disk pool.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&LocalStore) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let store = self.store.clone();
        self.store.workers.disk().run(move || work(&store)).await?
    }

    pub(crate) fn hints(&self) -> Option<&Arc<Hints>> {
        Some(&self.replication.as_ref()?.hints)
    }

    fn require_hints(&self) -> Result<&Arc<Hints>> {
        self.hints().ok_or(AdminError::HandoffUnavailable)
    }

    fn require_streams(&self) -> Result<&helenus_topology::StreamService> {
        Ok(&self.replication.as_ref().ok_or(AdminError::StreamingUnavailable)?.streams)
    }

    /// Returns the progress of inbound streaming, if any is in progress.
    pub(crate) fn stream_progress(&self) -> Option<StreamingProgress> {
        self.replication.as_ref()?.range_movements.progress()
    }

    pub(crate) fn pool_stats(&self) -> PoolStats {
        let server = self.readiness.is_listening().then_some(&*self.server_metrics);
        traffic::pool_stats(
            &self.store,
            server,
            self.replication.as_deref(),
            self.membership.internode(),
        )
    }

    /// Runs a major compaction of each table. Cancellation stops the current table's compactions.
    async fn compact_tables(
        &self,
        tables: &[Arc<Table>],
        tokens: Option<(i64, i64)>,
        task: &Task,
    ) -> Result<()> {
        task.set_total(tables.len() as u64, "tables");
        for table in tables {
            begin_table(task, table)?;
            self.maintenance.flush(Some(table.id)).await?;
            let compaction = self.maintenance.compact(table.id, tokens);
            let Some(outcome) = task.unless_cancelled(compaction).await else {
                self.store.engine.stop_compactions(Some(table.id))?;
                return Err(AdminError::TablesSkipped);
            };
            outcome?;
            task.advance(1);
        }
        Ok(())
    }

    /// Verifies the tables' SSTables in full and returns their number.
    async fn verify_tables(&self, tables: &[Arc<Table>], task: &Task) -> Result<usize> {
        let engine = &self.store.engine;
        let mut sstable_count = 0;
        let mut details = Vec::new();
        task.set_total(tables.len() as u64, "tables");
        for table in tables {
            begin_table(task, table)?;
            sstable_count += engine.table_files(table.id).len();
            let quarantined_before = engine.quarantined_count(table.id);
            self.maintenance.verify(table.id).await?;
            let corrupt =
                engine.corrupt_sstables().into_iter().filter(|file| file.table == table.id);
            details
                .extend(corrupt.map(|file| format!("  {}: {}", file.path.display(), file.cause)));
            let name = format!("{}.{}", table.keyspace, table.name);
            let quarantined = quarantined_before..engine.quarantined_count(table.id);
            details.extend(quarantined.map(|_| format!("  an SSTable of {name}, now quarantined")));
            task.advance(1);
        }
        if details.is_empty() {
            return Ok(sstable_count);
        }
        Err(AdminError::CorruptSsTables { verified: sstable_count, details })
    }

    /// Rejects all further requests and flushes every memtable.
    pub(crate) async fn drain(&self) -> Result<(), MaintenanceError> {
        let engine = &self.store.engine;
        engine.drain();
        self.membership.withdraw_client_address();
        // In-flight writes may still reach a memtable, so repeat until all are empty.
        while !engine.is_flushed(None, LogPosition(u64::MAX)) {
            self.maintenance.flush(None).await?;
        }
        tracing::info!("drained; all memtables flushed");
        Ok(())
    }

    /// Takes a snapshot. Returns `false`, leaving nothing on disk, if a concurrent DROP or TRUNCATE
    /// discarded a memtable that the snapshot needed.
    async fn try_snapshot(&self, tag: &str, names: Vec<String>) -> Result<bool> {
        let owned_tag = tag.to_string();
        let begin = move |store: &LocalStore| {
            // Pause metadata changes so that the saved schema matches the set of tables in the
            // snapshot.
            store.metadata.with_apply_paused(|state| {
                let tables = resolve_names(&state.schema, &names)?;
                Ok((store.snapshots.begin(state, &owned_tag, &tables)?, tables, state.epoch))
            })
        };
        let (snapshot, tables, epoch) = self.run_blocking(begin).await?;
        let files = self.store.snapshots.await_flushes(&snapshot).await;
        let finish = move |store: &LocalStore| {
            let Err(error) = store.snapshots.finish(snapshot, files) else { return Ok(true) };
            // The engine applies a change before it is published, so wait for the applier to finish
            // before checking for a concurrent DROP or TRUNCATE.
            let interrupted = store.metadata.with_apply_paused(|state| {
                tables.iter().any(|table| {
                    state.schema.table_by_id(table.id).is_none()
                        || state.truncated_at(table.id) > epoch
                })
            });
            if interrupted { Ok(false) } else { Err(error.into()) }
        };
        let created = self.run_blocking(finish).await?;
        if created {
            tracing::info!(snapshot = tag, "snapshot created");
        }
        Ok(created)
    }
}
