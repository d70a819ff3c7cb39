//! What the commands do.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use helenus_gossip::{Key, Value as GossipValue};
use helenus_storage::model::{LogPosition, TableId};
use helenus_storage::{ErrorKind, JobKind};
use serde_json::{Value, json};

use super::protocol::{Command, Scope};
use crate::Node;
use crate::background::wait;
use helenus_common::error::{Error, Result};
use helenus_schema::{Schema, Table, TableSource};

/// How often a command that waits looks whether what it waits for can still come.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(50);

fn is_stored(table: &&Arc<Table>) -> bool {
    table.source == TableSource::Stored
}

pub(super) fn no_keyspace(name: &str) -> Error {
    Error::invalid(format!("Keyspace [{name}] does not exist."))
}

fn tables_of(schema: &Schema, keyspace: &str) -> Result<Vec<Arc<Table>>> {
    let known = schema.keyspace(keyspace).ok_or_else(|| no_keyspace(keyspace))?;
    Ok(known.tables.values().filter(is_stored).cloned().collect())
}

pub(super) fn table_of(schema: &Schema, keyspace: &str, name: &str) -> Result<Arc<Table>> {
    schema.keyspace(keyspace).ok_or_else(|| no_keyspace(keyspace))?;
    let table = schema.table(keyspace, name).filter(is_stored).cloned();
    table.ok_or_else(|| Error::invalid(format!("Unknown keyspace/cf pair ({keyspace}.{name})")))
}

/// The stored tables that `names` mean: keyspaces, or `keyspace.table`.
fn named(schema: &Schema, names: &[String]) -> Result<Vec<Arc<Table>>> {
    if names.is_empty() {
        return Ok(schema.tables().values().filter(is_stored).cloned().collect());
    }
    let mut tables = Vec::new();
    for name in names {
        match name.split_once('.') {
            Some((keyspace, table)) => tables.push(table_of(schema, keyspace, table)?),
            None => tables.extend(tables_of(schema, name)?),
        }
    }
    tables.sort_by_key(|table| table.id);
    tables.dedup_by_key(|table| table.id);
    Ok(tables)
}

fn scoped(schema: &Schema, scope: &Scope) -> Result<Vec<Arc<Table>>> {
    match &scope.keyspace {
        None => named(schema, &[]),
        Some(keyspace) if scope.tables.is_empty() => tables_of(schema, keyspace),
        Some(keyspace) => {
            scope.tables.iter().map(|table| table_of(schema, keyspace, table)).collect()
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
    /// Carries out a command; what takes long is waited for without holding a thread.
    pub(super) async fn carry_out(&self, command: Command) -> Result<Value> {
        if self.shared.is_starting.load(Ordering::SeqCst) && !command.only_looks() {
            return Err(Error::server(
                "the node does not serve yet: `helenus netstats` shows what it receives, and \
                 `helenus ready` when it is ready for this",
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
                json(self.on_pool(truncate).await?)
            }
            Command::Ready => json(self.readiness().map_err(Error::server)?),
            Command::Info => json(self.info()),
            Command::Flush(scope) => {
                for table in scoped(&schema, &scope)? {
                    self.flush_table(Some(table.id)).await?;
                }
                Ok(Value::Null)
            }
            Command::Compact { scope, tokens } => {
                for table in scoped(&schema, &scope)? {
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
                tracing::info!(bytes_per_second, "compactions write at another rate");
                self.engine().set_compaction_rate(bytes_per_second);
                Ok(Value::Null)
            }
            Command::Verify(scope) => json(self.verify_tables(&scoped(&schema, &scope)?).await?),
            Command::Drain => {
                tracing::info!("draining: no requests are served until the node is restarted");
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
                let tables = named(&schema, &names)?;
                json(self.on_pool(move |node| node.table_figures(&tables)).await?)
            }
            Command::TableHistograms { names } => {
                json(self.table_histograms(&named(&schema, &names)?))
            }
            Command::SetAside { files } => {
                json(self.on_pool(move |node| node.set_aside(&files)).await?)
            }
            Command::Snapshot { tag, names } => {
                let millis = self.world().clock.wall_micros() / 1000;
                let tag = tag.unwrap_or_else(|| millis.to_string());
                while !self.try_snapshot(&tag, names.clone()).await? {
                    self.check_running()?;
                }
                Ok(json!(tag))
            }
            Command::ListSnapshots => {
                json(self.on_pool(|node| node.shared.snapshots.list()).await?)
            }
            Command::ClearSnapshot { tag } => {
                let clear = move |node: &Node| node.shared.snapshots.clear(tag.as_deref());
                json(self.on_pool(clear).await?)
            }
        }
    }

    /// Does what waits for the disk on a thread that may.
    async fn on_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Node) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let node = self.clone();
        let done = self.workers().disk().run(move || work(&node)).await;
        done.unwrap_or_else(|error| Err(Error::server(error.to_string())))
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

    /// Flushes what was written so far to a table, or to all.
    async fn flush_table(&self, table: Option<TableId>) -> Result<()> {
        let engine = self.engine();
        let failures = engine.metrics().flush_failures.get();
        let Some(position) = unless_dropped(engine.flush(table))? else { return Ok(()) };
        self.flushed_to(table, position, failures).await
    }

    async fn flushed_to(
        &self,
        table: Option<TableId>,
        position: LogPosition,
        failures: u64,
    ) -> Result<()> {
        let (engine, runtime) = (self.engine(), self.world().runtime.as_ref());
        let signal = engine.work_signal(JobKind::Flush);
        loop {
            let epoch = signal.epoch();
            if engine.is_flushed(table, position) {
                return Ok(());
            }
            self.check_running()?;
            if engine.metrics().flush_failures.get() > failures {
                let what = "a flush failed and will be tried again; the log says why";
                return Err(Error::server(what));
            }
            wait(runtime, LOOK_EVERY, signal, epoch).await;
        }
    }

    /// Reads every byte of the tables' SSTables; how many there are.
    async fn verify_tables(&self, tables: &[Arc<Table>]) -> Result<usize> {
        let (engine, runtime) = (self.engine(), self.world().runtime.as_ref());
        let mut files = 0;
        for table in tables {
            files += engine.table_files(table.id).len();
            unless_dropped(engine.verify(table.id))?;
            while engine.is_verifying(table.id) {
                self.check_running()?;
                runtime.sleep(LOOK_EVERY).await;
            }
        }
        let damages = engine.damages().into_iter();
        let ours = damages.filter(|damage| tables.iter().any(|table| table.id == damage.table));
        let found: Vec<String> =
            ours.map(|damage| format!("  {}: {}", damage.path.display(), damage.why)).collect();
        if found.is_empty() {
            return Ok(files);
        }
        Err(Error::server(format!(
            "{} of {files} SSTables are damaged; put them back from a copy, or give them up with \
             `helenus setaside`:\n{}",
            found.len(),
            found.join("\n")
        )))
    }

    /// Waits for the disk.
    pub(crate) fn set_aside(&self, files: &[String]) -> Result<Vec<String>> {
        // Before anything is missing.
        self.renew_counters().map_err(|error| Error::server(error.to_string()))?;
        let mut kept = Vec::with_capacity(files.len());
        for file in files {
            let path = self.engine().set_aside(file)?.display().to_string();
            tracing::warn!(
                file,
                kept = path,
                "a damaged SSTable was set aside: what only it held is missing from its table"
            );
            kept.push(path);
        }
        Ok(kept)
    }

    /// Refuses requests from now on, and flushes until nothing is left in memory.
    pub async fn drain(&self) -> Result<()> {
        let engine = self.engine();
        engine.drain();
        if let Some(gossip) = self.gossip() {
            // Drivers of other nodes leave it alone.
            gossip.say(Key::CLIENT_ADDRESS, GossipValue::from(&b""[..]));
        }
        // A write may have been under way: only when nothing is left is it over.
        let all = LogPosition(u64::MAX);
        while !engine.is_flushed(None, all) {
            let failures = engine.metrics().flush_failures.get();
            let position = engine.flush(None)?;
            self.flushed_to(None, position, failures).await?;
        }
        tracing::info!("drained: everything is in SSTables");
        Ok(())
    }

    /// Takes a snapshot. Returns `false`, leaving nothing on disk, if a concurrent DROP or TRUNCATE
    /// discarded a memtable that the snapshot needed.
    async fn try_snapshot(&self, tag: &str, names: Vec<String>) -> Result<bool> {
        let owned = tag.to_string();
        let begin = move |node: &Node| {
            // No table comes or goes between the schema that is kept and the files that are.
            node.metadata().held(|state| {
                let tables = named(&state.schema, &names)?;
                Ok((node.shared.snapshots.begin(state, &owned, &tables)?, tables, state.version))
            })
        };
        let (taking, tables, version) = self.on_pool(begin).await?;
        let files = self.shared.snapshots.flushed(&taking).await;
        let finish = move |node: &Node| {
            let Err(error) = node.shared.snapshots.finish(taking, files) else { return Ok(true) };
            // The engine applies a change before it is published, so wait for the applier.
            let interrupted = node.metadata().held(|state| {
                tables.iter().any(|table| {
                    state.schema.table_by_id(table.id).is_none()
                        || state.truncated_at(table.id) > version
                })
            });
            if interrupted { Ok(false) } else { Err(error) }
        };
        let taken = self.on_pool(finish).await?;
        if taken {
            tracing::info!(snapshot = tag, "took a snapshot");
        }
        Ok(taken)
    }
}
