//! Schema migration. The source's `DESCRIBE` output runs through the DDL planner of a node, which
//! decides what is supported and yields the table definitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cql_lite::parser::parse_statements;
use cql_lite::types::CqlType;
use cql_lite::types::names::maybe_quote;
use helenus_platform::random::SeededRandom;
use helenus_query::config::GuardrailConfig;
use helenus_query::ddl::{self, DdlContext};
use helenus_schema::{ColumnKind, Schema, Table};

use super::completion::{ViewPlan, check_clauses};
use super::error::Unsupported;
use super::layout::{Layout, qualified_name};
use super::session::Session;
use super::{MigrateError, MigrateOptions, Result, Sessions};

/// The `gc_grace_seconds` of a target table until the cutover. If a dual-written tombstone were
/// purged, the copy could resurrect the data that it deleted.
const SUSPENDED_GC_GRACE: i32 = i32::MAX;
const VIEW_KIND: &str = "materialized_view";
/// The kinds of objects in the target whose definitions are compared with the source's.
const PLANNED_KINDS: [&str; 3] = ["type", "table", VIEW_KIND];
const SYSTEM_KEYSPACES: [&str; 7] = [
    "system",
    "system_accord",
    "system_auth",
    "system_cluster_metadata",
    "system_distributed",
    "system_schema",
    "system_traces",
];

/// Applies DDL to a schema in memory.
struct Planner<'a> {
    schema: Schema,
    datacenters: &'a BTreeMap<String, usize>,
}

impl<'a> Planner<'a> {
    /// Starts with an empty keyspace, so that its contents are checked whatever its replication.
    fn with_keyspace(name: &str, datacenters: &'a BTreeMap<String, usize>) -> Result<Self> {
        let mut planner = Planner { schema: Schema::new(), datacenters };
        let replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}";
        let name = maybe_quote(name);
        planner.apply(&format!("CREATE KEYSPACE {name} WITH replication = {replication}"))?;
        Ok(planner)
    }

    /// Applies all statements of `script` or none, and returns their warnings.
    fn apply(&mut self, script: &str) -> Result<Vec<String>, Unsupported> {
        let mut schema = self.schema.clone();
        let mut warnings = Vec::new();
        for parsed in parse_statements(script)? {
            let epoch = schema.epoch + 1;
            let context = DdlContext {
                keyspace: None,
                now: 0,
                uuid: u128::from(epoch).to_be_bytes(),
                datacenters: self.datacenters,
                is_single_copy: false,
                limits: &GuardrailConfig::default(),
                meter: &helenus_platform::meter::Meter::unlimited(),
            };
            let plan = ddl::plan(&schema, &context, &parsed.statement)
                .map_err(|error| Unsupported::Rejected(Box::new(error)))?;
            let changes = schema.with_derived_changes(plan.changes, &SeededRandom::new(epoch))?;
            schema = schema.apply_all(&changes, epoch)?;
            warnings.extend(plan.warnings);
        }
        self.schema = schema;
        Ok(warnings)
    }
}

/// A row of `DESCRIBE KEYSPACE`.
struct Object {
    kind: String,
    name: String,
    statement: String,
}

async fn describe(session: &Session, keyspace: &str) -> Result<Vec<Object>> {
    let rows = session.query_text(&format!("DESCRIBE KEYSPACE {}", maybe_quote(keyspace))).await?;
    let object = |[_, kind, name, statement]: [String; 4]| Object {
        statement: if kind == "table" {
            ddl::executable_description(&statement)
        } else {
            statement
        },
        kind,
        name: name
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'))
            .unwrap_or(&name)
            .to_owned(),
    };
    Ok(rows.into_iter().map(object).collect())
}

async fn user_keyspaces(session: &Session) -> Result<BTreeSet<String>> {
    let rows = session.query_text::<1>("SELECT keyspace_name FROM system_schema.keyspaces").await?;
    Ok(rows.into_iter().flatten().filter(|name| !SYSTEM_KEYSPACES.contains(&&**name)).collect())
}

/// A table that can be migrated.
pub(super) struct TablePlan {
    pub(super) source: Arc<Table>,
    /// Whether the table existed in the target before this run, without some of its constraints.
    pub(super) lacks_constraints: bool,
    /// The target's `gc_grace_seconds`, if the table existed there before this run.
    target_gc_grace: Option<i32>,
    /// Whether the table existed in the target before this run, with its mode on.
    is_target_transactional: bool,
    pub(super) layouts: Vec<Layout>,
    /// Identifies the table in both clusters; see [`SchemaPlan::load_identities`].
    pub(super) identity: String,
}

/// The selected part of the source's schema, compared with the target's.
#[derive(Default)]
pub(super) struct SchemaPlan {
    pub(super) tables: Vec<TablePlan>,
    pub(super) views: Vec<ViewPlan>,
    /// The other objects that the target lacks and their statements, in dependency order.
    missing: Vec<(String, String)>,
    /// Objects that cannot be migrated, with the reasons.
    pub(super) unsupported: Vec<String>,
    pub(super) notes: Vec<String>,
}

impl SchemaPlan {
    /// Reads both schemas, without changing either.
    pub(super) async fn load(sessions: &Sessions, options: &MigrateOptions) -> Result<Self> {
        let Sessions { source, target } = sessions;
        let local = "SELECT partitioner, CAST(host_id AS text), data_center FROM system.local";
        let [partitioner, source_host] = source.query_text(local).await?.pop().unwrap_or_default();
        let [_, target_host, datacenter] =
            target.query_text(local).await?.pop().unwrap_or_default();
        if !partitioner.ends_with("Murmur3Partitioner") {
            return Err(MigrateError::Partitioner { partitioner });
        }
        let mut target_hosts =
            target.query_text("SELECT CAST(host_id AS text) FROM system.peers").await?;
        target_hosts.push([target_host]);
        if target_hosts.contains(&[source_host]) {
            return Err(MigrateError::SameCluster);
        }
        let tables = "SELECT table_name FROM system_virtual_schema.tables";
        if !target.query_text(tables).await?.contains(&["helenus".to_owned()]) {
            return Err(MigrateError::TargetIsNotHelenus);
        }
        let mut datacenters = BTreeMap::from([(datacenter, 1)]);
        for [name] in target.query_text("SELECT data_center FROM system.peers").await? {
            *datacenters.entry(name).or_default() += 1;
        }

        // An empty set selects the whole keyspace.
        let mut selection: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
        for (keyspace, table) in options.names.iter().filter_map(|name| name.split_once('.')) {
            selection.entry(keyspace.to_owned()).or_default().insert(table);
        }
        let keyspaces = user_keyspaces(source).await?;
        let whole = options.names.iter().filter(|name| !name.contains('.'));
        let whole = whole.chain(keyspaces.iter().filter(|_| options.names.is_empty()));
        selection.extend(whole.map(|name| (name.clone(), BTreeSet::new())));

        let mut plan = SchemaPlan::default();
        for (keyspace, tables) in &selection {
            if !keyspaces.contains(keyspace) {
                return Err(MigrateError::UnknownKeyspace { keyspace: keyspace.clone() });
            }
            plan.add_keyspace(sessions, options, &datacenters, keyspace, tables).await?;
        }
        Ok(plan)
    }

    async fn add_keyspace(
        &mut self,
        Sessions { source, target }: &Sessions,
        options: &MigrateOptions,
        datacenters: &BTreeMap<String, usize>,
        keyspace: &str,
        tables: &BTreeSet<&str>,
    ) -> Result<()> {
        let objects = describe(source, keyspace).await?;
        let has_table = |name| objects.iter().any(|o| o.kind == "table" && o.name == name);
        if let Some(name) = tables.iter().find(|name| !has_table(**name)) {
            return Err(MigrateError::UnknownTable {
                keyspace: keyspace.to_owned(),
                table: (*name).to_owned(),
            });
        }
        let existing = if user_keyspaces(target).await?.contains(keyspace) {
            describe(target, keyspace).await?
        } else {
            Vec::new()
        };
        let mut target_planner = Planner::with_keyspace(keyspace, datacenters)?;
        for object in existing.iter().filter(|object| PLANNED_KINDS.contains(&&*object.kind)) {
            target_planner.apply(&object.statement)?;
        }

        let mut planner = Planner::with_keyspace(keyspace, datacenters)?;
        let is_selected = |table: &str| tables.is_empty() || tables.contains(table);
        // Indexes and views follow their table.
        let mut is_table_included = tables.is_empty();
        for Object { kind, name, mut statement } in objects {
            if kind == "table" {
                is_table_included = is_selected(&name);
            }
            let exists = existing.iter().any(|other| other.kind == kind && other.name == name);
            let mut label = format!("{} {keyspace}.{name}", kind.replace('_', " "));
            let mut result = match kind.as_str() {
                "keyspace" if exists => continue,
                "keyspace" => {
                    label = format!("keyspace {keyspace}");
                    let result = Planner { schema: Schema::new(), datacenters }.apply(&statement);
                    result.map_err(|error| Unsupported::Keyspace(Box::new(error)))
                }
                // Only Cassandra 6 describes these. They are reported below.
                "trigger" => continue,
                _ if kind == "type" || is_table_included => planner.apply(&statement),
                _ => continue,
            };
            let planned = planner.schema.table(keyspace, &name).filter(|_| result.is_ok());
            let copy = target_planner.schema.table(keyspace, &name).map(Arc::as_ref);
            if let Some(view) = planned.filter(|_| kind == VIEW_KIND) {
                self.add_view(view, copy, &label, statement);
                continue;
            }
            if let Some(table) = planned.filter(|_| kind == "table") {
                match table_problem(source, options, table, copy).await? {
                    Some(problem) => result = Err(problem),
                    None => statement = self.add_table(table, copy),
                }
            }
            match result {
                Ok(_) if exists => {}
                Ok(warnings) => {
                    self.notes.extend(warnings.iter().map(|text| format!("{label}: {text}")));
                    self.missing.push((label, statement));
                }
                Err(error) => {
                    is_table_included &= kind != "table";
                    self.unsupported.push(format!("{label}: {error}"));
                    if kind == "keyspace" && options.skip_unsupported {
                        return Ok(());
                    }
                }
            }
        }
        let triggers = "SELECT keyspace_name, table_name, trigger_name FROM system_schema.triggers";
        for [trigger_keyspace, table, name] in source.query_text(triggers).await? {
            if trigger_keyspace == keyspace && is_selected(&table) {
                let reason = "triggers are not supported by Helenus";
                self.unsupported.push(format!("trigger {name} on {keyspace}.{table}: {reason}"));
            }
        }
        Ok(())
    }

    fn add_view(
        &mut self,
        view: &Arc<Table>,
        copy: Option<&Table>,
        label: &str,
        statement: String,
    ) {
        let definition = |table: &Table| {
            let view = table.view.as_ref();
            (shape(table), view.map(|view| (view.base.clone(), view.where_clause.clone())))
        };
        if copy.is_some_and(|copy| definition(copy) != definition(view)) {
            self.unsupported.push(format!("{label}: {}", Unsupported::OtherDefinition));
            return;
        }
        if copy.is_none() {
            self.notes.push(format!("{label} is created and built after the copy"));
        }
        let missing = copy.is_none().then_some(statement);
        self.views.push(ViewPlan { source: Arc::clone(view), missing });
    }

    /// Includes a table, and returns the statement that creates it with purging suspended.
    fn add_table(&mut self, table: &Arc<Table>, copy: Option<&Table>) -> String {
        if table.options.cdc && copy.is_none() {
            self.notes.push(format!(
                "table {} has cdc = true: every copied row is also written to its change log",
                qualified_name(table)
            ));
        }
        if table.is_transactional() {
            self.notes.push(format!(
                "table {} is transactional: its mode stays off in the target until --finish, \
                 because the copy needs its own write timestamps",
                qualified_name(table)
            ));
        }
        let layouts = Layout::of(table);
        if layouts.iter().any(Layout::needs_reconciliation) {
            self.notes.push(format!(
                "table {} has counters or non-frozen lists: pause its writers for its final copy",
                qualified_name(table)
            ));
        }
        self.tables.push(TablePlan {
            source: table.clone(),
            lacks_constraints: copy.is_some_and(|copy| !includes_constraints(copy, table)),
            target_gc_grace: copy.map(|copy| copy.options.gc_grace_seconds),
            is_target_transactional: copy.is_some_and(Table::is_transactional),
            layouts,
            identity: String::new(),
        });
        let mut suspended = Table::clone(table);
        suspended.options.gc_grace_seconds = SUSPENDED_GC_GRACE;
        suspended.options.transactional_mode = None;
        ddl::executable_description(&suspended.create_statement(false))
    }

    pub(super) fn layouts(&self) -> impl Iterator<Item = &Layout> {
        self.tables.iter().flat_map(|table| &table.layouts)
    }

    /// Creates the objects that the target lacks, except for views.
    pub(super) async fn create(&self, target: &Session) -> Result<()> {
        for (label, statement) in &self.missing {
            create_object(target, label, statement).await?;
        }
        Ok(())
    }

    /// Reads the cluster names and table ids, to which a checkpoint is tied.
    pub(super) async fn load_identities(&mut self, sessions: &Sessions) -> Result<()> {
        for session in [&sessions.source, &sessions.target] {
            let names = session.query_text("SELECT cluster_name FROM system.local").await?;
            let [cluster] = names.into_iter().next().unwrap_or_default();
            let query =
                "SELECT keyspace_name, table_name, CAST(id AS text) FROM system_schema.tables";
            let ids = session.query_text::<3>(query).await?;
            for TablePlan { source: table, identity, .. } in &mut self.tables {
                let row = ids.iter().find(|row| row[0] == table.keyspace && row[1] == table.name);
                let [.., id] =
                    row.ok_or_else(|| MigrateError::Dropped { table: qualified_name(table) })?;
                *identity += &format!("{cluster}/{id};");
            }
        }
        Ok(())
    }

    /// Fails if the target lacks one of the tables.
    pub(super) fn require_tables(&self) -> Result<()> {
        match self.tables.iter().find(|table| table.target_gc_grace.is_none()) {
            Some(table) => Err(MigrateError::NotMigrated { table: qualified_name(&table.source) }),
            None => Ok(()),
        }
    }

    fn purging_tables(&self) -> impl Iterator<Item = &Table> {
        let is_purging =
            |table: &&TablePlan| table.target_gc_grace.is_some_and(|s| s != SUSPENDED_GC_GRACE);
        self.tables.iter().filter(is_purging).map(|table| &*table.source)
    }

    /// Fails if a table exists in the target and may purge tombstones.
    pub(super) fn require_suspended_purging(&self) -> Result<()> {
        match self.purging_tables().next() {
            Some(table) => Err(MigrateError::PurgesTombstones { table: qualified_name(table) }),
            None => Ok(()),
        }
    }

    /// Fails if a table is transactional in the target, which would not keep the timestamps.
    pub(super) fn require_plain_targets(&self) -> Result<()> {
        match self.tables.iter().find(|table| table.is_target_transactional) {
            Some(table) => {
                Err(MigrateError::Transactional { table: qualified_name(&table.source) })
            }
            None => Ok(()),
        }
    }

    /// Gives each table the source's `transactional_mode`, unless that is off.
    pub(super) async fn enable_transactions(&self, target: &Session) -> Result<()> {
        for TablePlan { source, is_target_transactional, .. } in &self.tables {
            if source.is_transactional() && !is_target_transactional {
                let mode = format!("'{}'", source.transactional_mode().name());
                set_option(target, source, "transactional_mode", &mode).await?;
            }
        }
        Ok(())
    }

    /// Suspends tombstone purging in the tables that already existed in the target.
    pub(super) async fn suspend_purging(&self, target: &Session) -> Result<()> {
        for table in self.purging_tables() {
            set_gc_grace(target, table, SUSPENDED_GC_GRACE).await?;
        }
        println!("The schema is ready. Tombstone purging is suspended until you run --finish.");
        Ok(())
    }

    /// Gives each suspended table the source's `gc_grace_seconds`.
    pub(super) async fn resume_purging(&self, target: &Session) -> Result<()> {
        for TablePlan { source, target_gc_grace, .. } in &self.tables {
            if source.options.gc_grace_seconds == SUSPENDED_GC_GRACE {
                println!(
                    "note: {} never purges tombstones, as in the source",
                    qualified_name(source)
                );
            } else if *target_gc_grace == Some(SUSPENDED_GC_GRACE) {
                set_gc_grace(target, source, source.options.gc_grace_seconds).await?;
            }
        }
        println!("Tombstone purging has resumed.");
        Ok(())
    }
}

/// Runs the statements that create an object and set its comments and security labels.
pub(super) async fn create_object(target: &Session, label: &str, script: &str) -> Result<()> {
    for parsed in parse_statements(script).map_err(Unsupported::from)? {
        target.query(parsed.text).await.map_err(|cause| MigrateError::Create {
            object: label.to_owned(),
            cause: Box::new(cause),
        })?;
    }
    println!("Created {label}.");
    Ok(())
}

fn shape(table: &Table) -> Vec<(String, CqlType, ColumnKind, bool)> {
    table.columns().map(|c| (c.name.clone(), c.ty.clone(), c.kind, c.descending)).collect()
}

/// Returns whether each constrained column of `other` has the same constraints in `table`.
fn includes_constraints(table: &Table, other: &Table) -> bool {
    check_clauses(other).all(|(column, clause)| {
        table.column(&column.name).and_then(|column| table.check_clause(column)) == Some(clause)
    })
}

async fn set_gc_grace(target: &Session, table: &Table, seconds: i32) -> Result<()> {
    set_option(target, table, "gc_grace_seconds", &seconds.to_string()).await
}

async fn set_option(target: &Session, table: &Table, option: &str, value: &str) -> Result<()> {
    let name = qualified_name(table);
    let statement = format!("ALTER TABLE {name} WITH {option} = {value}");
    target
        .query(&statement)
        .await
        .map_err(|cause| MigrateError::Alter { table: name.clone(), cause: Box::new(cause) })?;
    println!("Set {option} of {name} to {value}.");
    Ok(())
}

/// Returns the reason why the data of `table` cannot be copied faithfully into `copy`, if any.
async fn table_problem(
    source: &Session,
    options: &MigrateOptions,
    table: &Table,
    copy: Option<&Table>,
) -> Result<Option<Unsupported>> {
    if copy.is_some_and(|copy| shape(copy) != shape(table) || copy.compact != table.compact) {
        return Ok(Some(Unsupported::OtherColumns));
    }
    if copy.is_some_and(|copy| !includes_constraints(table, copy)) {
        return Ok(Some(Unsupported::OtherConstraints));
    }
    if !table.masks.is_empty() && !options.unmasked {
        return Ok(Some(Unsupported::Masked));
    }
    let mut write_time_lists = 0;
    for layout in Layout::of(table) {
        match source.prepare(&layout.scan).await {
            Ok(prepared) => {
                let is_list =
                    |ty: &CqlType| *ty.unfrozen() == CqlType::List(CqlType::Bigint.into());
                let columns = prepared.columns.iter().flatten();
                write_time_lists +=
                    columns.filter(|c| c.name.starts_with("writetime(") && is_list(&c.ty)).count();
            }
            Err(failure) if failure.is_transient() => return Err(failure),
            Err(failure) => return Ok(Some(Unsupported::ScanRejected(Box::new(failure)))),
        }
    }
    let multi_cell_columns = table.columns().filter(|column| column.ty.is_multi_cell()).count();
    Ok((write_time_lists < multi_cell_columns).then_some(Unsupported::NoWriteTimes))
}
