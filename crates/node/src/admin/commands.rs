//! Admin command execution.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use helenus_gossip::{StateKey, Value as GossipValue};
use helenus_storage::model::{LogPosition, TableId};
use helenus_storage::{ErrorKind, JobKind};
use serde_json::{Value, json};

use super::protocol::{Command, TableSelection};
use crate::Node;
use crate::background::wait;
use helenus_common::error::{Error, Result};
use helenus_schema::{Schema, Table, TableSource};

/// Interval at which a waiting command checks for completion, failure or shutdown.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn is_stored(table: &&Arc<Table>) -> bool {
    table.source == TableSource::Stored
}

pub(super) fn no_keyspace(name: &str) -> Error {
    Error::invalid(format!("Keyspace [{name}] does not exist."))
}

fn keyspace_tables(schema: &Schema, keyspace: &str) -> Result<Vec<Arc<Table>>> {
    let definition = schema.keyspace(keyspace).ok_or_else(|| no_keyspace(keyspace))?;
    Ok(definition.tables.values().filter(is_stored).cloned().collect())
}

pub(super) fn resolve_table(schema: &Schema, keyspace: &str, name: &str) -> Result<Arc<Table>> {
    schema.keyspace(keyspace).ok_or_else(|| no_keyspace(keyspace))?;
    let table = schema.table(keyspace, name).filter(is_stored).cloned();
    table.ok_or_else(|| Error::invalid(format!("Unknown keyspace/cf pair ({keyspace}.{name})")))
}

/// Resolves keyspace and `keyspace.table` names to stored tables. An empty list selects all.
fn resolve_names(schema: &Schema, names: &[String]) -> Result<Vec<Arc<Table>>> {
    if names.is_empty() {
        return Ok(schema.tables().values().filter(is_stored).cloned().collect());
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

fn resolve_scope(schema: &Schema, scope: &TableSelection) -> Result<Vec<Arc<Table>>> {
    match &scope.keyspace {
        None => resolve_names(schema, &[]),
        Some(keyspace) if scope.tables.is_empty() => keyspace_tables(schema, keyspace),
        Some(keyspace) => {
            scope.tables.iter().map(|table| resolve_table(schema, keyspace, table)).collect()
        }
    }
}

/// Maps the engine's "no such table" to `None`: the table was dropped after the command resolved
/// its name, which leaves nothing to do.
pub(super) fn unless_dropped<T>(result: helenus_storage::Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => Ok(Some(result?)),
    }
}

fn json(value: impl serde::Serialize) -> Result<Value> {
    serde_json::to_value(value).map_err(|error| Error::server(error.to_string()))
}

impl Node {
    /// Executes an admin command. Long-running commands wait asynchronously.
    pub(super) async fn execute_admin_command(&self, command: Command) -> Result<Value> {
        if self.shared.is_starting.load(Ordering::SeqCst) && !command.is_read_only() {
            return Err(Error::server(
                "the node is still starting: run `helenus netstats` for streaming \
                 progress and `helenus ready` to check readiness",
            ));
        }
        let schema = self.metadata().schema();
        match command {
            Command::Status { keyspace } => json(self.status(keyspace.as_deref())?),
            Command::Ring { keyspace } => json(self.ring_tokens(keyspace.as_deref())?),
            Command::DescribeCluster => json(self.describe_cluster()),
            Command::GossipInfo => json(self.gossip_info()),
            Command::GetEndpoints { keyspace, table, key } => {
                json(self.endpoints(&keyspace, &table, &key)?)
            }
            Command::NetStats => json(self.net_stats()?),
            Command::TpStats => json(self.pool_stats()),
            Command::ProxyHistograms => json(self.proxy_histograms()),
            Command::StatusHandoff => json(self.is_handoff_enabled()?),
            Command::EnableHandoff => json(self.set_handoff(true)?),
            Command::DisableHandoff => json(self.set_handoff(false)?),
            Command::ListPendingHints => json(self.pending_hints()?),
            Command::TruncateHints { target } => {
                let truncate = move |node: &Node| node.truncate_hints(target.as_deref());
                json(self.run_blocking(truncate).await?)
            }
            Command::Ready => json(self.readiness().map_err(Error::server)?),
            Command::Info => json(self.info()),
            Command::Flush(scope) => {
                for table in resolve_scope(&schema, &scope)? {
                    self.flush_table(Some(table.id)).await?;
                }
                Ok(Value::Null)
            }
            Command::Compact { scope, tokens } => {
                for table in resolve_scope(&schema, &scope)? {
                    self.flush_table(Some(table.id)).await?;
                    self.compact_table(table.id, tokens).await?;
                }
                Ok(Value::Null)
            }
            Command::CompactFiles { files } => {
                self.compact_files(&files).await?;
                Ok(Value::Null)
            }
            Command::CompactionStats => json(self.compaction_stats(&schema)),
            Command::StopCompaction => json(self.stop_compactions()?),
            Command::SetCompactionThroughput { bytes_per_second } => {
                tracing::info!(bytes_per_second, "compaction throughput changed");
                self.engine().set_compaction_rate(bytes_per_second);
                Ok(Value::Null)
            }
            Command::Verify(scope) => {
                json(self.verify_tables(&resolve_scope(&schema, &scope)?).await?)
            }
            Command::Drain => {
                tracing::info!("draining; requests are rejected until restart");
                self.drain().await?;
                Ok(Value::Null)
            }
            Command::Decommission { force } => {
                self.decommission(force).await?;
                Ok(Value::Null)
            }
            Command::RemoveNode { target } => {
                self.remove_node(&target).await?;
                Ok(Value::Null)
            }
            Command::TableStats { names } => {
                let tables = resolve_names(&schema, &names)?;
                json(self.run_blocking(move |node| node.table_stats_reports(&tables)).await?)
            }
            Command::TableHistograms { names } => {
                json(self.table_histograms(&resolve_names(&schema, &names)?))
            }
            Command::Quarantine { files } => {
                json(self.run_blocking(move |node| node.quarantine(&files)).await?)
            }
            Command::Snapshot { tag, names } => {
                let millis = self.platform().clock.wall_micros() / 1000;
                let tag = tag.unwrap_or_else(|| millis.to_string());
                while !self.try_snapshot(&tag, names.clone()).await? {
                    self.check_running()?;
                }
                Ok(json!(tag))
            }
            Command::ListSnapshots => {
                json(self.run_blocking(|node| node.shared.snapshots.list()).await?)
            }
            Command::ClearSnapshot { tag } => {
                let clear = move |node: &Node| node.shared.snapshots.clear(tag.as_deref());
                json(self.run_blocking(clear).await?)
            }
        }
    }

    /// Runs blocking work on the disk pool.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Node) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let node = self.clone();
        let result = self.workers().disk().run(move || work(&node)).await;
        result.unwrap_or_else(|error| Err(Error::server(error.to_string())))
    }

    pub(super) fn check_running(&self) -> Result<()> {
        if self.is_stopping() {
            return Err(Error::server("the node is stopping"));
        }
        match self.engine().failure() {
            Some(error) => Err(Error::server(error.to_string())),
            None => Ok(()),
        }
    }

    /// Flushes all previous writes to `table`, or to all tables if `None`.
    async fn flush_table(&self, table: Option<TableId>) -> Result<()> {
        let engine = self.engine();
        let failures = engine.metrics().flush_failures.get();
        let Some(position) = unless_dropped(engine.flush(table))? else { return Ok(()) };
        self.await_flush(table, position, failures).await
    }

    async fn await_flush(
        &self,
        table: Option<TableId>,
        position: LogPosition,
        failures: u64,
    ) -> Result<()> {
        let (engine, runtime) = (self.engine(), self.platform().runtime.as_ref());
        let signal = engine.work_signal(JobKind::Flush);
        loop {
            let epoch = signal.epoch();
            if engine.is_flushed(table, position) {
                return Ok(());
            }
            self.check_running()?;
            if engine.metrics().flush_failures.get() > failures {
                let message = "flush failed and will be retried; see the node's log";
                return Err(Error::server(message));
            }
            wait(runtime, POLL_INTERVAL, signal, epoch).await;
        }
    }

    /// Verifies the tables' SSTables in full and returns their number.
    async fn verify_tables(&self, tables: &[Arc<Table>]) -> Result<usize> {
        let (engine, runtime) = (self.engine(), self.platform().runtime.as_ref());
        let mut files = 0;
        for table in tables {
            files += engine.table_files(table.id).len();
            unless_dropped(engine.verify(table.id))?;
            while engine.is_verifying(table.id) {
                self.check_running()?;
                runtime.sleep(POLL_INTERVAL).await;
            }
        }
        let corruptions = engine.corrupt_sstables().into_iter();
        let relevant = corruptions
            .filter(|corruption| tables.iter().any(|table| table.id == corruption.table));
        let details: Vec<String> = relevant
            .map(|corruption| format!("  {}: {}", corruption.path.display(), corruption.cause))
            .collect();
        if details.is_empty() {
            return Ok(files);
        }
        Err(Error::server(format!(
            "{} of {files} SSTables are corrupt; restore them from a backup or remove \
             them from service with `helenus quarantine`:\n{}",
            details.len(),
            details.join("\n")
        )))
    }

    /// Quarantines the given SSTables and returns their new paths. Blocks on disk I/O.
    pub(crate) fn quarantine(&self, files: &[String]) -> Result<Vec<String>> {
        // Renew the counter id before any counter shards are lost.
        self.renew_counter_id().map_err(|error| Error::server(error.to_string()))?;
        let mut paths = Vec::with_capacity(files.len());
        for file in files {
            let path = self.engine().quarantine(file)?.display().to_string();
            tracing::warn!(
                file,
                moved_to = path,
                "quarantined corrupt SSTable; data stored only in it is missing from the \
                 table"
            );
            paths.push(path);
        }
        Ok(paths)
    }

    /// Rejects all further requests and flushes every memtable.
    pub async fn drain(&self) -> Result<()> {
        let engine = self.engine();
        engine.drain();
        if let Some(gossip) = self.gossip() {
            // Withdraw the client address so that drivers stop routing to this node.
            gossip.set_state(StateKey::CLIENT_ADDRESS, GossipValue::from(&b""[..]));
        }
        // In-flight writes may still reach a memtable, so repeat until all are empty.
        let all = LogPosition(u64::MAX);
        while !engine.is_flushed(None, all) {
            let failures = engine.metrics().flush_failures.get();
            let position = engine.flush(None)?;
            self.await_flush(None, position, failures).await?;
        }
        tracing::info!("drained; all memtables flushed");
        Ok(())
    }

    /// Takes a snapshot. Returns `false`, leaving nothing on disk, if a concurrent DROP or TRUNCATE
    /// discarded a memtable that the snapshot needed.
    async fn try_snapshot(&self, tag: &str, names: Vec<String>) -> Result<bool> {
        let owned_tag = tag.to_string();
        let begin = move |node: &Node| {
            // Hold the metadata so that the saved schema matches the set of tables in the snapshot.
            node.metadata().with_apply_paused(|state| {
                let tables = resolve_names(&state.schema, &names)?;
                Ok((node.shared.snapshots.begin(state, &owned_tag, &tables)?, tables, state.epoch))
            })
        };
        let (snapshot, tables, version) = self.run_blocking(begin).await?;
        let files = self.shared.snapshots.await_flushes(&snapshot).await;
        let finish = move |node: &Node| {
            let Err(error) = node.shared.snapshots.finish(snapshot, files) else { return Ok(true) };
            // The engine applies a change before it is published, so wait for the applier.
            let interrupted = node.metadata().with_apply_paused(|state| {
                tables.iter().any(|table| {
                    state.schema.table_by_id(table.id).is_none()
                        || state.truncated_at(table.id) > version
                })
            });
            if interrupted { Ok(false) } else { Err(error) }
        };
        let created = self.run_blocking(finish).await?;
        if created {
            tracing::info!(snapshot = tag, "snapshot created");
        }
        Ok(created)
    }
}
