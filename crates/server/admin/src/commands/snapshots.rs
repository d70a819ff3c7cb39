//! Commands that take, list and delete snapshots.

use std::io;
use std::sync::Arc;

use clap::Args;
use helenus_node::data_dir::snapshots::ListedSnapshot;
use helenus_node::data_dir::store::LocalStore;
use helenus_node::managed::ManagedServices;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::NodeArgs;
use crate::cli::error::{CliError, CliResult};
use crate::cli::layout::{Columns, Out, format_size};
use crate::command::{Command, Reply, run_blocking};
use crate::error::Result;
use crate::selection::resolve_names;

/// Take a snapshot of keyspaces or tables using hard links
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(
    after_help = "The snapshot is point-in-time consistent across its tables. It is stored in \
    DATA_DIR/snapshots/TAG; use `helenus restore` to restore it.\n\nExamples:\n  helenus \
    snapshot -t before-upgrade\n  helenus snapshot -t orders -kt shop.orders,shop.customers"
)]
pub struct Snapshot {
    /// Snapshot name [default: the current time in milliseconds]
    #[arg(short, long, value_name = "TAG")]
    pub tag: Option<String>,
    /// Table to snapshot; requires exactly one keyspace (also -cf)
    #[arg(long, visible_alias = "column-family", conflicts_with = "kt_list")]
    #[serde(skip)]
    pub table: Option<String>,
    /// Comma-separated tables to snapshot (also -kt, -kc)
    #[arg(long, alias = "kc.list", value_name = "KEYSPACE.TABLE", value_delimiter = ',')]
    #[serde(skip)]
    pub kt_list: Vec<String>,
    // A request may also name tables, as `keyspace.table`.
    /// Keyspaces [default: all]
    #[arg(id = "keyspaces", value_name = "KEYSPACES", conflicts_with = "kt_list")]
    pub names: Vec<String>,
}

impl Command for Snapshot {
    const NAME: &str = "snapshot";
    const ACCESS: Access = Access::Execute;
    /// The snapshot's tag.
    type Output = String;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let millis = node.store.clock.wall_micros() / 1000;
        let tag = self.tag.clone().unwrap_or_else(|| millis.to_string());
        while !try_snapshot(node, &tag, self.names.clone()).await? {
            node.maintenance.check_running()?;
        }
        Ok(Reply::Done(tag))
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        let requested = [self.names, self.kt_list].concat();
        let names = match (self.table, requested.as_slice()) {
            (None, _) => requested.clone(),
            (Some(table), [keyspace]) => vec![format!("{keyspace}.{table}")],
            (Some(_), _) => return Err(CliError::usage("--table requires exactly one keyspace")),
        };
        let command = Snapshot { tag: self.tag, names, ..Snapshot::default() };
        node.print(node.request(command)?, |out, tag| write_snapshot(out, &requested, &tag))
    }
}

/// Takes a snapshot. Returns `false`, leaving nothing on disk, if a concurrent DROP or TRUNCATE
/// discarded a memtable that the snapshot needed.
async fn try_snapshot(node: &ManagedServices, tag: &str, names: Vec<String>) -> Result<bool> {
    let owned_tag = tag.to_string();
    let begin = move |store: &LocalStore| {
        // Pause metadata changes so that the saved schema matches the set of tables in the
        // snapshot.
        store.metadata.with_apply_paused(|state| {
            let tables = resolve_names(&state.schema, &names)?;
            Ok((store.snapshots.begin(state, &owned_tag, &tables)?, tables, state.epoch))
        })
    };
    let (snapshot, tables, epoch) = run_blocking(node, begin).await?;
    let files = node.store.snapshots.await_flushes(&snapshot).await;
    let finish = move |store: &LocalStore| {
        let Err(error) = store.snapshots.finish(snapshot, files) else { return Ok(true) };
        // The engine applies a change before it is published, so wait for the applier to finish
        // before checking for a concurrent DROP or TRUNCATE.
        let interrupted = store.metadata.with_apply_paused(|state| {
            tables.iter().any(|table| {
                state.schema.table_by_id(table.id).is_none() || state.truncated_at(table.id) > epoch
            })
        });
        if interrupted { Ok(false) } else { Err(error.into()) }
    };
    let created = run_blocking(node, finish).await?;
    if created {
        tracing::info!(snapshot = tag, "snapshot created");
    }
    Ok(created)
}

/// List snapshots and their disk usage
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(after_help = "True size is the space that clearing the snapshot would free.\n\n\
                        Examples:\n  helenus listsnapshots")]
pub struct ListSnapshots {
    /// Has no effect: snapshots have no TTL (also -nt)
    #[arg(long)]
    #[serde(skip)]
    no_ttl: bool,
    /// Has no effect: there are no ephemeral snapshots
    #[arg(short, long)]
    #[serde(skip)]
    ephemeral: bool,
}

impl Command for ListSnapshots {
    const NAME: &str = "listsnapshots";
    const ACCESS: Access = Access::Read;
    type Output = Vec<ListedSnapshot>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(run_blocking(node, |store| Ok(store.snapshots.list()?)).await?))
    }

    fn print(&self, out: Out<'_>, snapshots: Self::Output) -> io::Result<()> {
        writeln!(out, "Snapshot Details: ")?;
        if snapshots.is_empty() {
            return writeln!(out, "There are no snapshots");
        }
        let mut columns = Columns::new(&snapshots);
        columns.add("Snapshot name", &|snapshot| snapshot.snapshot_name.clone());
        columns.add("Keyspace name", &|snapshot| snapshot.keyspace_name.clone());
        columns.add("Column family name", &|snapshot| snapshot.column_family_name.clone());
        columns.add("True size", &|snapshot| format_size(snapshot.true_size));
        columns.add("Size on disk", &|snapshot| format_size(snapshot.size_on_disk));
        columns.add("Creation time", &|snapshot| snapshot.creation_time.clone());
        columns.add("Expiration time", &|_| String::new());
        columns.write(out)?;
        let total: u64 = snapshots.iter().map(|snapshot| snapshot.true_size).sum();
        writeln!(out, "\nTotal TrueDiskSpaceUsed: {}\n", format_size(total))
    }
}

/// Remove one snapshot or all snapshots
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(after_help = "Examples:\n  helenus clearsnapshot -t before-upgrade\n  \
                        helenus clearsnapshot --all")]
pub struct ClearSnapshot {
    /// Name of the snapshot to remove
    #[arg(short, long, value_name = "TAG", required_unless_present = "all")]
    pub tag: Option<String>,
    /// Remove all snapshots
    #[arg(long, conflicts_with = "tag")]
    #[serde(skip)]
    pub all: bool,
    #[expect(missing_docs, reason = "a doc comment would become help")]
    #[arg(hide = true)]
    #[serde(skip)]
    pub keyspaces: Vec<String>,
}

impl Command for ClearSnapshot {
    const NAME: &str = "clearsnapshot";
    const ACCESS: Access = Access::Execute;
    /// The tags of the deleted snapshots.
    type Output = Vec<String>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let tag = self.tag.clone();
        let clear = move |store: &LocalStore| Ok(store.snapshots.clear(tag.as_deref())?);
        Ok(Reply::Done(run_blocking(node, clear).await?))
    }

    fn print(&self, out: Out<'_>, _: Self::Output) -> io::Result<()> {
        let snapshots = self
            .tag
            .as_ref()
            .map_or("[all snapshots]".to_owned(), |tag| format!("snapshot name [{tag}]"));
        writeln!(out, "Requested clearing snapshot(s) for [all keyspaces] with {snapshots}")
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        if !self.keyspaces.is_empty() {
            return Err(CliError::Unsupported("clearing part of a snapshot".to_owned()));
        }
        node.execute(self)
    }
}

fn write_snapshot(out: Out<'_>, names: &[String], tag: &str) -> io::Result<()> {
    let names = if names.is_empty() { "all keyspaces".to_owned() } else { names.join(", ") };
    writeln!(
        out,
        "Requested creating snapshot(s) for [{names}] with snapshot name [{tag}] and options \
         {{skipFlush=false}}\nSnapshot directory: {tag}"
    )
}
