//! Groups the directories by their target table, and determines each table's definition.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cql_lite::types::names::maybe_quote;
use helenus_backup::check_columns;
use helenus_backup::manifest::Manifest;
use helenus_cluster::state::ClusterState;
use helenus_platform::disk::Disk;
use helenus_schema::{
    FIRST_USER_KEYSPACE_ID, FIRST_USER_TABLE_ID, Keyspace, KeyspaceKind, Schema, Table,
};
use helenus_storage::model::{KeyspaceId, TableId};
use twox_hash::XxHash3_128;

use crate::ImportOptions;
use crate::definition::{Script, ScriptKind, placeholder_options};
use crate::discovery::{self, TableDirectory};
use crate::dropped_columns::{self, DropCache, Drops};
use crate::error::{ImportError, Result, rejected};
use crate::sstable::Descriptor;
use crate::user_types::UserTypes;

/// A keyspace and a table.
type Name = (String, String);

/// The SSTables of one table, from any number of Cassandra nodes.
pub(crate) struct TablePlan {
    /// The definition that the SSTables are read with, under the target's name. The restore maps it
    /// to the cluster's table, which it creates if necessary.
    pub(crate) table: Arc<Table>,
    pub(crate) sstables: Vec<Descriptor>,
}

pub(crate) struct ImportPlan {
    pub(crate) tables: Vec<TablePlan>,
    pub(crate) warnings: Vec<String>,
}

/// The directories that have the same original name.
#[derive(Default)]
struct TableDirectories {
    /// The id that the paths give the table, and the first directory that has it.
    table_id: Option<(String, PathBuf)>,
    /// The scripts, each with its file.
    scripts: Vec<(PathBuf, Script)>,
    paths: Vec<PathBuf>,
    sstables: Vec<Descriptor>,
}

impl TableDirectories {
    /// One script with drops is enough, because all scripts must agree.
    fn may_omit_drops(&self, disk: &dyn Disk) -> bool {
        !self.scripts.iter().any(|(_, script)| script.has_internals())
            && self.sstables.iter().any(|input| input.is_from_scylla(disk))
    }
}

impl ImportPlan {
    /// Lists the SSTables and reads the schemas. Blocks on disk I/O.
    pub(crate) fn new(disk: &dyn Disk, schema: &Schema, options: &ImportOptions) -> Result<Self> {
        let sources = discovery::find(disk, options)?;
        let mut plan = ImportPlan { tables: Vec::new(), warnings: sources.warnings };
        let groups = plan.group(sources.tables, schema, options)?;
        if groups.is_empty() {
            let skipped = plan.warnings.join("; ");
            return rejected(format!("{skipped}: pass the directory of the base table"));
        }
        let keyspaces = plan.keyspaces(disk, schema, &groups, options)?;
        let mut drop_cache = DropCache::new(disk, sources.dropped_columns)?;
        let mut originals = BTreeMap::new();
        for (id, (original, group)) in (FIRST_USER_TABLE_ID..).zip(groups) {
            let (keyspace, name) = target_name(&original, options);
            if let Some(other) =
                originals.insert((keyspace.clone(), name.clone()), original.clone())
            {
                return rejected(format!(
                    "both {}.{} and {}.{} would be loaded into {keyspace}.{name}: import them \
                     separately",
                    other.0, other.1, original.0, original.1
                ));
            }
            for input in &group.sstables {
                plan.warnings.extend(input.metadata_warning(disk));
            }
            let may_omit_drops = group.may_omit_drops(disk);
            let is_generated = group.scripts.iter().any(|(_, script)| script.is_generated());
            let existing = schema.table(&keyspace, &name);
            let defined = match keyspaces.get(&original.0) {
                Some(base) => plan.define(base, group.scripts, existing.is_some())?,
                None => None,
            };
            let Some(mut table) = defined.or_else(|| existing.map(|table| Table::clone(table)))
            else {
                return rejected(format!(
                    "table {keyspace}.{name} does not exist, and its SSTables have no schema.cql: \
                     create the table, or import a snapshot"
                ));
            };
            if schema.keyspace(&keyspace).is_none() && options.replication_factor.is_none() {
                return rejected(format!(
                    "keyspace {keyspace} does not exist, and SSTables do not record its \
                     replication: create it, or pass --replication-factor"
                ));
            }
            if may_omit_drops {
                if let Some(drops) = drop_cache.find(disk, &original, &group.paths)? {
                    plan.report_drops(&original, &table, &drops);
                    dropped_columns::apply(disk, drops, &group.sstables, &mut table);
                } else if !options.no_readded_columns {
                    plan.check_unknown_drops(&original, &table, is_generated)?;
                }
            }
            if let Some(existing) = existing {
                check_target(&table, existing)?;
            }
            let uuid = identify(disk, &group.sstables);
            let table = Arc::new(Table { id: TableId(id), uuid, keyspace, name, ..table });
            plan.tables.push(TablePlan { table, sstables: group.sstables });
        }
        Ok(plan)
    }

    fn group(
        &mut self,
        dirs: Vec<TableDirectory>,
        cluster: &Schema,
        options: &ImportOptions,
    ) -> Result<BTreeMap<Name, TableDirectories>> {
        let mut groups: BTreeMap<Name, TableDirectories> = BTreeMap::new();
        let mut indexes = Vec::new();
        for TableDirectory { path, name, table_id, schema, sstables } in dirs {
            let (script_path, schema) = schema.unzip();
            let script_path = script_path.unwrap_or_default();
            if let Some((keyspace, table)) = &name
                && let Some(kind) = internal_table_kind(table, schema.as_deref())
            {
                self.warn_once(format!("skipped ScyllaDB's {kind} {keyspace}.{table}"));
                continue;
            }
            let script = schema.as_deref().map(Script::parse).transpose();
            let script = script.map_err(|reason| invalid_script(&script_path, &reason))?;
            let defined = script.as_ref().map(|s| (s.keyspace.clone(), s.table.clone()));
            let Some(name) = defined.or(name).or_else(|| renamed_table(options)) else {
                return rejected(format!(
                    "{} has no schema.cql, and its path does not name a table: pass --as \
                     KEYSPACE.TABLE",
                    path.display()
                ));
            };
            let kind = script.as_ref().map(|script| script.kind);
            match kind.unwrap_or_else(|| kind_in_cluster(&name, cluster, options)) {
                ScriptKind::Table => {}
                ScriptKind::View => {
                    self.warn_once(format!("skipped the materialized view {}.{}", name.0, name.1));
                    continue;
                }
                // The cluster builds the index from the table's rows.
                ScriptKind::Index => {
                    indexes.push((name, script));
                    continue;
                }
            }
            let group = groups.entry(name.clone()).or_default();
            if let Some(id) = table_id {
                let (first_id, first) = group.table_id.get_or_insert((id.clone(), path.clone()));
                if *first_id != id {
                    return rejected(format!(
                        "{} and {} belong to two tables named {}.{}, one of which was dropped: \
                         pass only the directories with the id that the source's \
                         system_schema.tables shows",
                        first.display(),
                        path.display(),
                        name.0,
                        name.1
                    ));
                }
            }
            group.paths.push(path);
            group.scripts.extend(script.map(|script| (script_path, script)));
            group.sstables.extend(sstables);
        }
        for (name, index) in indexes {
            let base = groups.get_mut(&name).and_then(|group| group.scripts.first_mut());
            let (keyspace, table) = name;
            match (index, base) {
                (Some(index), Some((_, base))) => base.add_index(index),
                (Some(_), None) => self.warn_once(format!(
                    "skipped an index of {keyspace}.{table}, whose snapshot is not in this import"
                )),
                (None, _) => self.warn_once(format!("skipped the index table {keyspace}.{table}")),
            }
        }
        Ok(groups)
    }

    /// Adds a warning that the directory of every node would repeat.
    fn warn_once(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// The drops may have been recorded after the table's snapshot, and then hide wanted values.
    fn report_drops(&mut self, (keyspace, name): &Name, table: &Table, drops: &Drops) {
        for (column, dropped_at) in drops {
            if table.column(column).is_some() {
                self.warnings.push(format!(
                    "the source dropped column {column} of {keyspace}.{name} at timestamp \
                     {dropped_at}, so its older values are left out. To recover them, import the \
                     files into another table, without the directory system_schema"
                ));
            }
        }
    }

    /// Handles a table of ScyllaDB whose drops no file records. A generated script is known to omit
    /// them, whereas the author of a script or of the target table can have declared them.
    fn check_unknown_drops(
        &mut self,
        name: &Name,
        table: &Table,
        is_generated: bool,
    ) -> Result<()> {
        let has_only_keys = table.columns().all(|column| column.kind.is_key());
        // ScyllaDB cannot add a dropped counter again.
        if has_only_keys || table.counter {
            return Ok(());
        }
        let name = format!("{}.{}", maybe_quote(&name.0), maybe_quote(&name.1));
        if !is_generated {
            self.warnings.push(format!(
                "{name} was read with your definition. If ScyllaDB has dropped a column and added \
                 it again, the definition must repeat that drop, or the old values return"
            ));
            return Ok(());
        }
        rejected(format!(
            "ScyllaDB's schema.cql of {name} omits dropped columns, so the old values of a column \
             that was dropped and added again would return. Nothing was loaded. Do one of these:\n\
             - If `SELECT * FROM system_schema.dropped_columns` on the source lists no column that \
             its table has again, pass --no-readded-columns\n\
             - Run `nodetool snapshot -t TAG system_schema` on one source node, with this \
             snapshot's tag, and copy its directory system_schema beside the keyspace's. The \
             table's files must still be in snapshots/TAG\n\
             - Replace each schema.cql with the output of `DESCRIBE TABLE {name} WITH INTERNALS`"
        ))
    }

    /// Returns, for each original keyspace that has a script, a schema with its user-defined types.
    fn keyspaces(
        &mut self,
        disk: &dyn Disk,
        cluster: &Schema,
        groups: &BTreeMap<Name, TableDirectories>,
        options: &ImportOptions,
    ) -> Result<BTreeMap<String, Schema>> {
        let mut collected: BTreeMap<&String, UserTypes> = BTreeMap::new();
        for ((keyspace, _), group) in groups.iter().filter(|(_, group)| !group.scripts.is_empty()) {
            let types = collected.entry(keyspace).or_default();
            for (_, script) in &group.scripts {
                types.add_script(script);
            }
            // The conversion reports an SSTable whose header is unreadable.
            for ty in group.sstables.iter().filter_map(|input| input.types(disk).ok()).flatten() {
                types.add_stored(&ty);
            }
        }
        let mut schemas = BTreeMap::new();
        for (keyspace, types) in collected {
            let (target, _) = target_name(&(keyspace.clone(), String::new()), options);
            let target = cluster.keyspace(&target).into_iter();
            let existing: Vec<_> =
                target.flat_map(|target| target.types.values().cloned()).collect();
            let (schema, recovered) = types.into_schema(keyspace, &existing).or_else(rejected)?;
            for name in recovered {
                self.warnings.push(format!(
                    "type {keyspace}.{name} is in no schema.cql, so it has the fields that the \
                     SSTables record"
                ));
            }
            schemas.insert(keyspace.clone(), schema);
        }
        Ok(schemas)
    }

    /// Returns the table that `scripts` define, which must agree, or `None` if there are none.
    fn define(
        &mut self,
        base: &Schema,
        scripts: Vec<(PathBuf, Script)>,
        exists: bool,
    ) -> Result<Option<Table>> {
        let mut first: Option<(PathBuf, Table)> = None;
        for (path, mut script) in scripts {
            if exists || first.is_some() {
                script = script.columns_only();
            }
            let table = script.table(base, &mut self.warnings);
            let table = table.map_err(|reason| invalid_script(&path, &reason))?;
            match &mut first {
                None => first = Some((path, table)),
                Some((_, first_table)) if have_same_columns(first_table, &table) => {
                    add_masks(first_table, &table);
                }
                Some((first_path, _)) => {
                    return rejected(format!(
                        "{} and {} define different columns: take the snapshots again, or keep \
                         only the newest schema.cql",
                        first_path.display(),
                        path.display()
                    ));
                }
            }
        }
        Ok(first.map(|(_, table)| table))
    }

    pub(crate) fn sstables(&self) -> impl Iterator<Item = &Descriptor> {
        self.tables.iter().flat_map(|plan| &plan.sstables)
    }

    pub(crate) fn definitions(&self) -> Vec<Arc<Table>> {
        self.tables.iter().map(|plan| plan.table.clone()).collect()
    }

    /// Records the tables in `manifest`. Their columns carry the user-defined types.
    pub(crate) fn add_definitions(&self, manifest: &mut Manifest, state: &ClusterState) {
        let tables = self.definitions();
        let mut names: Vec<&String> = tables.iter().map(|table| &table.keyspace).collect();
        names.sort();
        names.dedup();
        for (id, name) in (FIRST_USER_KEYSPACE_ID..).zip(names) {
            let options = placeholder_options();
            let keyspace = Keyspace::new(KeyspaceId(id), name.clone(), KeyspaceKind::User, options);
            manifest.add_keyspace(state, &keyspace, &tables);
        }
    }
}

/// Names the kind of a table that ScyllaDB keeps beside a user's table.
fn internal_table_kind(table: &str, script: Option<&str>) -> Option<&'static str> {
    if table.ends_with("$paxos") {
        return Some("Paxos table");
    }
    let has_log_columns = script.is_none_or(|script| script.contains("cdc$stream_id"));
    (table.ends_with("_scylla_cdc_log") && has_log_columns).then_some("CDC log")
}

/// Classifies a directory without a script by the cluster's view or index of the same name.
fn kind_in_cluster(name: &Name, cluster: &Schema, options: &ImportOptions) -> ScriptKind {
    let (keyspace, table) = target_name(name, options);
    if table != name.1 {
        return ScriptKind::Table;
    }
    let index = table.strip_suffix("_index");
    let index = index.and_then(|index| cluster.keyspace(&keyspace)?.index(index));
    match cluster.table(&keyspace, &table) {
        Some(target) if target.is_view() => ScriptKind::View,
        None if index.is_some() => ScriptKind::Index,
        _ => ScriptKind::Table,
    }
}

/// Returns a UUID that changes with the contents of `sstables`. By it, the restore recognizes a
/// repeated import, which brings every tombstone that the earlier one did.
fn identify(disk: &dyn Disk, sstables: &[Descriptor]) -> [u8; 16] {
    let describe = |input: &Descriptor| format!("{:?}", (input.data_bytes, input.checksums(disk)));
    let mut inputs: Vec<String> = sstables.iter().map(describe).collect();
    inputs.sort();
    XxHash3_128::oneshot(inputs.concat().as_bytes()).to_be_bytes()
}

/// Rejects a table that the restore would reject, before any time is spent on the conversion.
fn check_target(source: &Table, target: &Table) -> Result<()> {
    let Table { keyspace, name, .. } = target;
    if target.is_cdc_table() {
        return rejected(format!("cannot import into the CDC table {keyspace}.{name}"));
    }
    if target.is_view() {
        return rejected(format!(
            "cannot import into the materialized view {keyspace}.{name}: import its base table"
        ));
    }
    check_columns(source, target).or_else(|reason| {
        rejected(format!(
            "table {keyspace}.{name} does not match its schema.cql: {reason}; alter or drop it, or \
             import under another name with --as"
        ))
    })
}

fn invalid_script(path: &Path, reason: &str) -> ImportError {
    ImportError::Rejected(format!(
        "cannot use {}: {reason}. Edit the file, or create the table or type first",
        path.display()
    ))
}

/// Returns the name in `--as`, if it is that of a table.
fn renamed_table(options: &ImportOptions) -> Option<Name> {
    let (keyspace, table) = options.rename.as_deref()?.split_once('.')?;
    Some((keyspace.to_owned(), table.to_owned()))
}

fn target_name((keyspace, table): &Name, options: &ImportOptions) -> Name {
    let keyspace = options.rename.as_ref().unwrap_or(keyspace);
    renamed_table(options).unwrap_or_else(|| (keyspace.clone(), table.clone()))
}

/// Compares the columns and their drops, but not their ids, which follow the order in the script.
fn have_same_columns(a: &Table, b: &Table) -> bool {
    let describe = |table: &Table| {
        let columns = table.columns().map(|c| (c.name.clone(), c.ty.clone(), c.kind, c.descending));
        let drops = table.dropped.iter().map(|(name, dropped)| (name.clone(), dropped.dropped_at));
        (columns.collect::<Vec<_>>(), drops.collect::<Vec<_>>())
    };
    describe(a) == describe(b)
}

/// Adds the masks of `other`, whose snapshot may be the only one that was taken after they were set.
fn add_masks(table: &mut Table, other: &Table) {
    for (column, mask) in other.masked_columns() {
        if let Some(id) = table.column(&column.name).map(|column| column.id) {
            table.masks.entry(id).or_insert_with(|| mask.clone());
        }
    }
}
