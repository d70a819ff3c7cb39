//! Maps the schema of a backup onto the cluster's: what must be created, and whether what exists is
//! compatible.

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::types::{CqlType, UdtType};
use helenus_auth::Resource;
use helenus_cluster::ring::{STRATEGY_PACKAGE, Strategy};
use helenus_cluster::state::ClusterState;
use helenus_platform::random::Random;
use helenus_schema::{
    Change, Column, Index, Keyspace, KeyspaceKind, KeyspaceOptions, Schema, Table, ViewMapping,
};
use helenus_storage::model::{ColumnId, KeyspaceId, TableId};
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::error::{BackupError, Result};
use crate::manifest::definition_of;
use crate::restore_access::{ForeignTargets, MaskSources, Origin, can_read, describe_readers};

const KEYSPACE_NAME_CHARS_MAX: usize = 48;
const TABLE_NAME_CHARS_MAX: usize = 222;

/// What to restore, and where to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreOptions {
    /// One repository, or the snapshot directories of one or more nodes.
    pub urls: Vec<String>,
    /// The backup's name. Without it and `at_micros`, this cluster's latest backup is restored, or
    /// the newest moment of another cluster.
    pub backup: Option<String>,
    /// The cluster whose backups count, by the end of their names.
    #[serde(default)]
    pub cluster: Option<String>,
    /// A keyspace or `keyspace.table` to restore instead of everything.
    pub only: Option<String>,
    /// A new name for `only`, in the same form.
    pub rename: Option<String>,
    /// The replication factor, in every data center, of the keyspaces that are created.
    pub replication_factor: Option<usize>,
    /// Merges into tables that are not empty.
    pub force: bool,
    /// Accepts an incomplete backup, a source whose intact replicas do not intersect every write
    /// quorum, and a moment at which the archive may have only a part of an unfinished logged batch.
    pub partial: bool,
    /// Also adds the backup's roles and their permissions. Existing roles keep their options.
    #[serde(default)]
    pub roles: bool,
    /// Restores to this moment, in microseconds since the Unix epoch, with the commit log archive.
    #[serde(default)]
    pub at_micros: Option<i64>,
    /// Truncates the tables that exist, or recreates those whose definition differs.
    #[serde(default)]
    pub replace: bool,
    /// Accepts that rows may return whose tombstones a table has purged.
    #[serde(default)]
    pub allow_resurrection: bool,
    /// Accepts that roles may read the rows through grants on a keyspace or table that the rows do
    /// not come from.
    #[serde(default)]
    pub allow_readers: bool,
    /// Accepts that clients need no login for rows whose cluster required one.
    #[serde(default)]
    pub allow_weaker_authentication: bool,
    /// Loads the data even if a node seems to lack the disk space.
    #[serde(default)]
    pub skip_space_check: bool,
}

/// The ids of a table and of its non-key columns, in the source and in the cluster.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct TableMapping {
    #[n(0)]
    pub(crate) source: u32,
    #[n(1)]
    pub(crate) target: u32,
    #[n(2)]
    pub(crate) columns: Vec<(u32, u32)>,
}

impl TableMapping {
    pub(crate) fn column_ids(&self) -> BTreeMap<ColumnId, ColumnId> {
        self.columns.iter().map(|(from, to)| (ColumnId(*from), ColumnId(*to))).collect()
    }
}

/// `sources`, `targets` and `mappings` have one element per table.
#[derive(Default)]
pub(crate) struct RestorePlan {
    /// The changes that create the missing objects, in dependency order.
    pub(crate) changes: Vec<Change>,
    pub(crate) sources: Vec<Arc<Table>>,
    pub(crate) targets: Vec<Arc<Table>>,
    pub(crate) mappings: Vec<TableMapping>,
    /// The target keyspaces, which may not exist yet, by their names in the source.
    pub(crate) keyspaces: BTreeMap<String, Keyspace>,
    pub(crate) warnings: Vec<String>,
}

fn rejected<T>(message: String) -> Result<T> {
    Err(BackupError::Rejected(message))
}

/// Returns whether `schema` has the keyspace or table that the argument of `--only` names.
pub(crate) fn defines(schema: &Schema, name: &str) -> bool {
    match split_name(name) {
        (keyspace, None) => schema.keyspace(keyspace).is_some(),
        (keyspace, Some(table)) => schema.table(keyspace, table).is_some_and(|t| !t.is_cdc_table()),
    }
}

pub(crate) fn split_name(name: &str) -> (&str, Option<&str>) {
    name.split_once('.').map_or((name, None), |(keyspace, table)| (keyspace, Some(table)))
}

fn check_name(name: &str, chars_max: usize) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    if (1..=chars_max).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    rejected(format!("invalid name '{name}': use 1 to {chars_max} letters, digits or underscores"))
}

impl RestorePlan {
    pub(crate) fn new(
        source: &Schema,
        origin: Origin,
        state: &ClusterState,
        options: &RestoreOptions,
        random: &dyn Random,
    ) -> Result<RestorePlan> {
        let only = options.only.as_deref().map(split_name);
        let rename = options.rename.as_deref().map(split_name);
        if rename.is_some_and(|new| only.is_none_or(|old| old.1.is_some() != new.1.is_some())) {
            return rejected("--as needs --only, and both must be keyspaces or both tables".into());
        }
        if let Some(name) = options.only.as_deref().filter(|name| !defines(source, name)) {
            return rejected(format!("the backup does not contain {name}"));
        }
        if let Some((keyspace, Some(name))) = only
            && let Some(view) = source.table(keyspace, name).and_then(|table| table.view.as_ref())
        {
            return rejected(format!(
                "{keyspace}.{name} is a materialized view: restore its base table {keyspace}.{}",
                view.base
            ));
        }
        let mut planner = Planner {
            plan: RestorePlan::default(),
            state,
            origin,
            options,
            foreign: ForeignTargets::new(),
            random,
            next_keyspace_id: state.schema.next_keyspace_id().0,
            next_table_id: state.schema.next_table_id().0,
        };
        let only_table = only.and_then(|(_, table)| table);
        for keyspace in source.keyspaces().values() {
            if only.is_some_and(|(name, _)| name != keyspace.name) {
                continue;
            }
            let name = rename.map_or(keyspace.name.as_str(), |(name, _)| name);
            let mut target = planner.keyspace(keyspace, name)?;
            for udt in keyspace.types.values().filter(|_| only_table.is_none()) {
                planner.user_type(udt, &mut target)?;
            }
            // A snapshot also has the CDC tables, but a restored table starts a new change log.
            for table in keyspace.tables.values().filter(|table| !table.is_derived()) {
                if only_table.is_none_or(|name| name == table.name) {
                    let name = rename.and_then(|(_, name)| name).unwrap_or(&table.name);
                    if options.replace {
                        planner.clear_table(table, name, &mut target);
                    }
                    let base = planner.table(table, name, &mut target)?;
                    planner.record_foreign(keyspace, table, &base);
                    for mapping in source.views_of(table.id) {
                        planner.view(mapping, &base, &mut target);
                    }
                    if options.replace {
                        planner.truncate_views(&base, &target);
                    }
                }
            }
            if options.replace && only_table.is_none() {
                planner.warn_of_other_tables(keyspace, &target);
            }
            planner.plan.keyspaces.insert(keyspace.name.clone(), target);
        }
        if let Some(readers) = describe_readers(&state.roles, &planner.foreign) {
            if !options.allow_readers {
                return rejected(format!(
                    "{readers}. Nothing was loaded. Revoke their permissions, choose another name \
                     with --as, or accept that with --allow-readers"
                ));
            }
            planner.plan.warnings.push(readers);
        }
        let changes = state.schema.with_derived_changes(planner.plan.changes, random);
        let changes = changes.or_else(|error| rejected(error.to_string()))?;
        Ok(RestorePlan { changes, ..planner.plan })
    }

    /// Returns a committed plan with the definitions in `state`, or `None` if a target no longer
    /// fits or has lost a mask. Targets are found by id, because another table may have the name.
    pub(crate) fn refreshed(&self, state: &ClusterState) -> Option<RestorePlan> {
        let mut plan = RestorePlan { sources: self.sources.clone(), ..RestorePlan::default() };
        for (source, planned) in self.sources.iter().zip(&self.targets) {
            let target = state.schema.table_by_id(planned.id)?;
            if planned.masks.iter().any(|(column, mask)| target.masks.get(column) != Some(mask)) {
                return None;
            }
            let columns = map_columns(source, target).ok()?;
            plan.mappings.push(TableMapping { source: source.id.0, target: target.id.0, columns });
            plan.targets.push(target.clone());
            let keyspace = state.schema.keyspace(&target.keyspace)?;
            plan.keyspaces.insert(source.keyspace.clone(), Keyspace::clone(keyspace));
        }
        Some(plan)
    }

    pub(crate) fn truncates(&self) -> bool {
        self.changes.iter().any(|change| matches!(change, Change::Truncate { .. }))
    }

    /// Iterates over the keyspaces of `targets`.
    pub(crate) fn loaded_keyspaces(&self) -> impl Iterator<Item = &Keyspace> {
        let keyspaces = self.keyspaces.values();
        keyspaces
            .filter(|keyspace| self.targets.iter().any(|table| table.keyspace == keyspace.name))
    }
}

struct Planner<'a> {
    plan: RestorePlan,
    state: &'a ClusterState,
    origin: Origin,
    options: &'a RestoreOptions,
    foreign: ForeignTargets,
    random: &'a dyn Random,
    next_keyspace_id: u32,
    next_table_id: u32,
}

impl Planner<'_> {
    /// Returns the target keyspace, planning its creation if it is missing.
    fn keyspace(&mut self, source: &Keyspace, name: &str) -> Result<Keyspace> {
        check_name(name, KEYSPACE_NAME_CHARS_MAX)?;
        let keyspace = match self.state.schema.keyspace(name) {
            Some(existing) => Keyspace::clone(existing),
            None => {
                let replication = self.replication(source, name)?;
                let options = KeyspaceOptions { replication, ..source.options.clone() };
                let id = KeyspaceId(self.next_keyspace_id);
                self.next_keyspace_id += 1;
                let keyspace = Keyspace::new(id, name.to_owned(), KeyspaceKind::User, options);
                self.plan.changes.push(Change::PutKeyspace(definition_of(&keyspace)));
                keyspace
            }
        };
        if keyspace.kind != KeyspaceKind::User {
            return rejected(format!("cannot restore into the system keyspace {name}"));
        }
        let replica_count = |keyspace: &Keyspace| {
            let strategy = self.state.strategy(&keyspace.options.replication);
            strategy.map_or(0, |strategy| strategy.replica_count(&self.state.ring))
        };
        if replica_count(&keyspace) == 0 && !source.tables.is_empty() {
            return rejected(format!(
                "keyspace {name} has no replicas: first create or alter it with a factor above 0"
            ));
        }
        Ok(keyspace)
    }

    /// Adds `target` and its keyspace to `foreign`, unless they are now the source's `table` and
    /// `keyspace`. A table that `--replace` recreates keeps its grants, and so its standing.
    fn record_foreign(&mut self, keyspace: &Keyspace, table: &Table, target: &Table) {
        let Table { keyspace: keyspace_name, name, .. } = target;
        let mut record = |resource| {
            *self.foreign.entry(resource).or_insert(false) |= !target.masks.is_empty();
        };
        let existing = self.state.schema.keyspace(keyspace_name);
        if !existing.is_some_and(|existing| self.origin.is_own_keyspace(keyspace, existing)) {
            record(Resource::Keyspace(keyspace_name.clone()));
            record(Resource::AllTables(keyspace_name.clone()));
        }
        let existing = self.state.schema.table(keyspace_name, name);
        if !existing.is_some_and(|existing| self.origin.is_own_table(table, existing)) {
            record(Resource::Table(keyspace_name.clone(), name.clone()));
        }
    }

    /// Returns replication options with no factor above the number of nodes, which would make
    /// quorums unreachable. A single copy satisfies any quorum, so it keeps the source's options.
    fn replication(&mut self, source: &Keyspace, name: &str) -> Result<BTreeMap<String, String>> {
        let data_centers = self.state.ring.data_centers();
        let mut options = source.options.replication.clone();
        let strategy = match self.options.replication_factor {
            Some(factor) => {
                if let Some((data_center, nodes)) = data_centers.iter().find(|dc| *dc.1 < factor) {
                    return rejected(format!(
                        "--replication-factor {factor} exceeds the number of nodes in data center \
                         {data_center} ({nodes}): lower it, add nodes, or create keyspace {name} \
                         first"
                    ));
                }
                let class = format!("{STRATEGY_PACKAGE}NetworkTopologyStrategy");
                options = BTreeMap::from([("class".to_owned(), class)]);
                let factors = data_centers.keys().map(|name| ((*name).to_owned(), factor));
                Strategy::NetworkTopology { factors: factors.collect() }
            }
            None if self.state.accepts_any_replication() => return Ok(options),
            None => Strategy::parse(&options).map_err(|error| BackupError::corrupt(name, error))?,
        };
        let mut fit = |option: &str, factor: usize, nodes: usize| {
            if factor > nodes {
                self.plan.warnings.push(format!(
                    "keyspace {name}: lowered {option} from {factor} to {nodes}, the number of nodes"
                ));
            }
            options.insert(option.to_owned(), factor.min(nodes).to_string());
        };
        match strategy {
            Strategy::Simple { factor } => {
                fit("replication_factor", factor, data_centers.values().sum());
            }
            Strategy::NetworkTopology { factors } => {
                for (data_center, factor) in factors {
                    let Some(nodes) = data_centers.get(data_center.as_str()) else {
                        return rejected(format!(
                            "keyspace {} is replicated to data center {data_center}, which this \
                             cluster lacks: create keyspace {name} first or, in a restore or an \
                             import, pass --replication-factor",
                            source.name
                        ));
                    };
                    fit(&data_center, factor, *nodes);
                }
            }
            Strategy::Local | Strategy::Everywhere => {}
        }
        Ok(options)
    }

    /// Returns the type of the same name in `keyspace`, planning its creation if it is missing.
    fn user_type(
        &mut self,
        source: &Arc<UdtType>,
        keyspace: &mut Keyspace,
    ) -> Result<Arc<UdtType>> {
        if let Some(existing) = keyspace.types.get(&source.name) {
            if !can_read(&CqlType::Udt(existing.clone()), &CqlType::Udt(source.clone())) {
                return rejected(format!(
                    "type {}.{} has different fields in the backup: restore into another keyspace \
                     with --as",
                    keyspace.name, source.name
                ));
            }
            return Ok(existing.clone());
        }
        let mut fields = Vec::new();
        for (name, ty) in &source.fields {
            fields.push((name.clone(), self.resolve_type(ty, keyspace)?));
        }
        let name = source.name.clone();
        let udt = Arc::new(UdtType { keyspace: keyspace.name.clone(), name, fields });
        keyspace.types.insert_mut(udt.name.clone(), udt.clone());
        self.plan.changes.push(Change::PutType(udt.clone()));
        Ok(udt)
    }

    /// Replaces the user-defined types in `ty` with those of `keyspace`.
    fn resolve_type(&mut self, ty: &CqlType, keyspace: &mut Keyspace) -> Result<CqlType> {
        let mut resolve = |ty: &CqlType| self.resolve_type(ty, keyspace);
        Ok(match ty {
            CqlType::List(element) => CqlType::List(resolve(element)?.into()),
            CqlType::Set(element) => CqlType::Set(resolve(element)?.into()),
            CqlType::Map(key, value) => CqlType::Map(resolve(key)?.into(), resolve(value)?.into()),
            CqlType::Tuple(parts) => {
                CqlType::Tuple(parts.iter().map(resolve).collect::<Result<_>>()?)
            }
            CqlType::Vector(element, length) => CqlType::Vector(resolve(element)?.into(), *length),
            CqlType::Frozen(inner) => CqlType::Frozen(resolve(inner)?.into()),
            CqlType::Udt(udt) => CqlType::Udt(self.user_type(udt, keyspace)?),
            scalar => scalar.clone(),
        })
    }

    /// Plans to truncate the table `name` if it is defined like `source`, apart from its masks, and
    /// otherwise to drop it.
    fn clear_table(&mut self, source: &Table, name: &str, keyspace: &mut Keyspace) {
        let Some(existing) = keyspace.tables.get(name).filter(|t| !t.is_derived()) else {
            return;
        };
        let id = existing.id;
        let mut renamed = Table {
            id,
            uuid: existing.uuid,
            keyspace: existing.keyspace.clone(),
            name: existing.name.clone(),
            masks: existing.masks.clone(),
            ..source.clone()
        };
        renamed.options.cdc_role = existing.options.cdc_role;
        if renamed == **existing {
            self.plan.changes.push(Change::Truncate { table: id });
            return;
        }
        self.plan.warnings.push(format!(
            "recreated table {}.{name}, because its columns, indexes or options differed",
            keyspace.name
        ));
        for mapping in self.state.schema.views_of(id) {
            // The restore of an earlier table may have taken the name.
            if keyspace.tables.get(&mapping.view.name) == Some(&mapping.view) {
                self.plan.warnings.push(format!(
                    "dropped materialized view {}.{} with its table; it is created again only if \
                     the source has it",
                    keyspace.name, mapping.view.name
                ));
                self.drop_table(&mapping.view.name, mapping.view.id, keyspace);
            }
        }
        self.drop_table(name, id, keyspace);
    }

    /// Plans to discard the pointers of the existing views of `base` that are kept.
    fn truncate_views(&mut self, base: &Table, keyspace: &Keyspace) {
        for mapping in self.state.schema.views_of(base.id) {
            if keyspace.tables.get(&mapping.view.name) == Some(&mapping.view) {
                self.plan.changes.push(Change::Truncate { table: mapping.view.id });
            }
        }
    }

    fn drop_table(&mut self, name: &str, id: TableId, keyspace: &mut Keyspace) {
        let name = name.to_owned();
        keyspace.tables.remove_mut(&name);
        self.plan.changes.push(Change::DropTable { keyspace: keyspace.name.clone(), name, id });
    }

    /// Plans to create a view of the source on `base`, unless its name is taken. With `--replace`, a
    /// view of `base` that has the name and another definition is dropped first.
    fn view(&mut self, source: &ViewMapping, base: &Table, keyspace: &mut Keyspace) {
        let name = &source.view.name;
        let existing = keyspace.tables.get(name).cloned();
        let is_of_base = |table: &Table| table.view.as_ref().is_some_and(|v| v.base == base.name);
        if existing.as_deref().is_some_and(is_of_base) && !self.options.replace {
            return;
        }
        let skipped = |reason: &str| {
            format!(
                "skipped materialized view {name} of {}.{}, because {reason}; create it yourself \
                 if you need it",
                base.keyspace, base.name
            )
        };
        if existing.as_deref().is_some_and(|table| !is_of_base(table)) {
            self.plan.warnings.push(skipped("its name is taken"));
            return;
        }
        let Some(mut view) = rebase_view(source, base) else {
            self.plan.warnings.push(skipped("the table has other columns than in the source"));
            return;
        };
        if let Some(existing) = existing {
            view.id = existing.id;
            view.uuid = existing.uuid;
            // The masks follow those of the base table.
            view.masks.clone_from(&existing.masks);
            if view == *existing {
                return;
            }
            self.plan.warnings.push(format!(
                "recreated materialized view {}.{name}, because its definition differed",
                keyspace.name
            ));
            self.drop_table(name, existing.id, keyspace);
        }
        view.id = TableId(self.next_table_id);
        view.uuid = self.random.uuid_v4();
        self.next_table_id += 1;
        let view = Arc::new(view);
        keyspace.tables.insert_mut(name.clone(), view.clone());
        self.plan.changes.push(Change::PutTable(view));
    }

    fn warn_of_other_tables(&mut self, source: &Keyspace, target: &Keyspace) {
        for table in target.tables.values().filter(|table| !table.is_cdc_table()) {
            if source.tables.get(&table.name).is_none() {
                self.plan.warnings.push(format!(
                    "kept table {}.{}, which the source does not have; drop it if it is unwanted",
                    target.name, table.name
                ));
            }
        }
    }

    /// Returns the target table, planning its creation if it is missing, and its masks.
    fn table(
        &mut self,
        source: &Arc<Table>,
        name: &str,
        keyspace: &mut Keyspace,
    ) -> Result<Arc<Table>> {
        check_name(name, TABLE_NAME_CHARS_MAX)?;
        let mut target = match keyspace.tables.get(name) {
            Some(existing) if existing.is_cdc_table() => {
                let keyspace = &keyspace.name;
                return rejected(format!("cannot restore into the CDC table {keyspace}.{name}"));
            }
            Some(existing) if existing.is_view() => {
                return rejected(format!(
                    "cannot restore into the materialized view {}.{name}: drop it, or restore \
                     under another name with --as",
                    keyspace.name
                ));
            }
            Some(existing) => Table::clone(existing),
            None => {
                let mut table = Table {
                    id: TableId(self.next_table_id),
                    uuid: self.random.uuid_v4(),
                    keyspace: keyspace.name.clone(),
                    name: name.to_owned(),
                    ..Table::clone(source)
                };
                self.next_table_id += 1;
                let Table { partition_key, clustering, statics, regulars, .. } = &mut table;
                for column in [partition_key, clustering, statics, regulars].into_iter().flatten() {
                    column.ty = self.resolve_type(&column.ty, keyspace)?;
                }
                self.rename_conflicting_indexes(&mut table, keyspace);
                table
            }
        };
        let columns = map_columns(source, &target).or_else(|reason| {
            rejected(format!(
                "table {}.{name} is incompatible with the backup: {reason}; recreate it with \
                 --replace, or restore under another name with --as",
                keyspace.name
            ))
        })?;
        let masks = MaskSources::new(&self.state.schema, self.origin, source, &target);
        self.plan.warnings.extend(masks.apply(&mut target));
        let target = Arc::new(target);
        if keyspace.tables.get(name) != Some(&target) {
            keyspace.tables.insert_mut(name.to_owned(), target.clone());
            self.plan.changes.push(Change::PutTable(target.clone()));
        }
        self.plan.mappings.push(TableMapping { source: source.id.0, target: target.id.0, columns });
        self.plan.sources.push(source.clone());
        self.plan.targets.push(target.clone());
        Ok(target)
    }

    /// Renames the indexes of a new table that conflict with an index in `keyspace`.
    fn rename_conflicting_indexes(&mut self, table: &mut Table, keyspace: &Keyspace) {
        let (conflicting, kept) = std::mem::take(&mut table.indexes)
            .into_iter()
            .partition(|index| keyspace.index(&index.name).is_some());
        table.indexes = kept;
        for index in conflicting {
            let name = keyspace.available_index_name(table, &index.name);
            self.plan.warnings.push(format!(
                "table {}.{}: renamed index {} to {name}, because the name is taken",
                table.keyspace, table.name, index.name
            ));
            table.insert_index(Index { name, ..index });
        }
    }
}

/// Returns the view of `source` as one of `base`, or `None` unless that table has the same columns
/// as the view's original base table.
fn rebase_view(source: &ViewMapping, base: &Table) -> Option<Table> {
    let columns = |table: &Table| -> BTreeMap<ColumnId, String> {
        table.columns().map(|column| (column.id, column.name.clone())).collect()
    };
    if columns(base) != columns(&source.base) {
        return None;
    }
    let mut view = Table { keyspace: base.keyspace.clone(), ..Table::clone(&source.view) };
    view.view.as_mut()?.base.clone_from(&base.name);
    let Table { partition_key, clustering, regulars, .. } = &mut view;
    for column in [partition_key, clustering, regulars].into_iter().flatten() {
        column.ty = base.column(&column.name)?.ty.clone();
    }
    Some(view)
}

/// Checks that the data of `source` can be restored into `target`.
///
/// # Errors
///
/// Fails with the reason that some data would be lost or misread.
pub fn check_columns(source: &Table, target: &Table) -> std::result::Result<(), String> {
    map_columns(source, target).map(drop)
}

/// Pairs the ids of the non-key columns by name, or returns the reason that some data would be lost
/// or misread.
fn map_columns(source: &Table, target: &Table) -> std::result::Result<Vec<(u32, u32)>, String> {
    let key_lengths = |table: &Table| (table.partition_key.len(), table.clustering.len());
    if key_lengths(source) != key_lengths(target) {
        return Err("its primary key differs".to_owned());
    }
    if target.compact.is_some() && source.compact != target.compact {
        return Err("it has COMPACT STORAGE, which would hide some data".to_owned());
    }
    let mut columns = Vec::new();
    for column in source.columns() {
        let name = &column.name;
        let other = target.column(name).ok_or_else(|| format!("it has no column {name}"))?;
        let role = |column: &Column| (column.kind, column.position, column.descending);
        if role(column) != role(other) {
            return Err(format!("column {name} differs in its kind, position or clustering order"));
        }
        if !can_read(&other.ty, &column.ty) {
            return Err(format!("column {name} has type {}, not {}", other.ty, column.ty));
        }
        let dropped_at = |table: &Table| table.dropped.get(name).map(|dropped| dropped.dropped_at);
        if dropped_at(target) > dropped_at(source) {
            return Err(format!("column {name} was dropped and added again, which hides its data"));
        }
        if !column.kind.is_key() {
            columns.push((column.id.0, other.id.0));
        }
    }
    Ok(columns)
}
