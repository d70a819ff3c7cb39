//! Schema migration. The source's `DESCRIBE` output runs through the DDL planner of a node, which
//! decides what is supported and yields the table definitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cql_lite::parser::parse_statements;
use cql_lite::types::CqlType;
use cql_lite::types::names::maybe_quote;
use cql_lite::wire::{Consistency, ErrorKind};
use helenus_client::terminal::outln;
use helenus_platform::random::SeededRandom;
use helenus_query::ddl::{self, DdlContext};
use helenus_request::dialect::Dialect;
use helenus_request::guardrails::GuardrailConfig;
use helenus_schema::{
    ColumnKind, MAX_TTL_SECONDS, Schema, Table, TableOptions, TombstoneGc, ViewOperator,
};

use super::catalog::{Catalog, Object, SCYLLA_KEYSPACES, VIEW_KIND, describe, user_keyspaces};
use super::completion::{ViewPlan, check_clauses};
use super::error::Unsupported;
use super::layout::{HiddenTimes, Layout, qualified_name};
use super::rehearsal::rehearse;
use super::session::{Session, Side};
use super::{MigrateError, MigrateOptions, Result, Sessions};

/// The `gc_grace_seconds` of a target table until the cutover. If a dual-written tombstone were
/// purged, the copy could resurrect the data that it deleted.
const SUSPENDED_GC_GRACE: i32 = i32::MAX;
/// The same in Cassandra: 385 days. It uses the value as the TTL of Paxos state, so the maximum
/// would fail every conditional write. No table is likely to have this value by chance.
const CASSANDRA_SUSPENDED_GC_GRACE: i32 = 33_333_333;
/// The kinds of objects in the target whose definitions are compared with the source's.
const PLANNED_KINDS: [&str; 3] = ["type", "table", VIEW_KIND];

/// Applies DDL to a schema in memory.
#[derive(Clone)]
struct Planner<'a> {
    schema: Schema,
    dialect: Dialect,
    datacenters: &'a BTreeMap<String, usize>,
    /// Whether the last script asks for encryption, which the schema does not record.
    requires_encryption: bool,
}

impl<'a> Planner<'a> {
    fn new(datacenters: &'a BTreeMap<String, usize>) -> Self {
        Planner {
            schema: Schema::new(),
            dialect: Dialect::Helenus,
            datacenters,
            requires_encryption: false,
        }
    }

    /// Starts with an empty keyspace, so that its contents are checked whatever its replication.
    fn with_keyspace(name: &str, datacenters: &'a BTreeMap<String, usize>) -> Result<Self> {
        let mut planner = Planner::new(datacenters);
        let replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}";
        let name = maybe_quote(name);
        planner.apply(&format!("CREATE KEYSPACE {name} WITH replication = {replication}"))?;
        Ok(planner)
    }

    /// Returns a planner that also has the `existing` objects of the target.
    fn with_objects(&self, existing: &[Object]) -> Result<Self> {
        let mut planner = self.clone();
        for object in existing.iter().filter(|object| PLANNED_KINDS.contains(&&*object.kind)) {
            planner.apply(&object.statement)?;
        }
        for object in existing.iter().filter(|object| object.kind == "index") {
            // An index that Helenus rejects differs from any that can be migrated.
            let _ = planner.apply(&object.statement);
        }
        Ok(planner)
    }

    /// Returns the definition of an index.
    fn index(&self, keyspace: &str, name: &str) -> Option<String> {
        let (table, index) = self.schema.keyspace(keyspace)?.index(name)?;
        Some(index.create_statement(table))
    }

    /// Returns whether `script` creates a view whose `LIKE` means something else to ScyllaDB.
    fn has_wildcards(&self, keyspace: &str, name: &str, script: &str) -> bool {
        let mut planner = Planner { dialect: Dialect::ScyllaDb, ..self.clone() };
        let table = planner.apply(script).ok().and_then(|_| planner.schema.table(keyspace, name));
        let view = table.and_then(|table| table.view.as_ref());
        view.is_some_and(|view| {
            view.restrictions.iter().any(|part| part.operator == ViewOperator::Wildcards)
        })
    }

    /// Applies all statements of `script` or none, and returns their warnings.
    fn apply(&mut self, script: &str) -> Result<Vec<String>, Unsupported> {
        let mut schema = self.schema.clone();
        let mut warnings = Vec::new();
        self.requires_encryption = false;
        for parsed in parse_statements(script)? {
            let epoch = schema.epoch + 1;
            let context = DdlContext {
                schema: &schema,
                keyspace: None,
                now: 0,
                uuid: u128::from(epoch).to_be_bytes(),
                datacenters: self.datacenters,
                is_single_copy: false,
                limits: &GuardrailConfig::default(),
                dialect: self.dialect,
                meter: &helenus_platform::meter::Meter::unlimited(),
            };
            let plan = ddl::plan(&context, &parsed.statement)
                .map_err(|error| Unsupported::Rejected(Box::new(error)))?;
            let changes = schema.with_derived_changes(plan.changes, &SeededRandom::new(epoch))?;
            schema = schema.apply_all(&changes, epoch)?;
            warnings.extend(plan.warnings);
            self.requires_encryption |= plan.requires_encryption;
        }
        self.schema = schema;
        Ok(warnings)
    }
}

/// A table that can be migrated.
pub(super) struct TablePlan {
    pub(super) source: Arc<Table>,
    /// Whether the table existed in the target before this run, without some of its constraints.
    pub(super) lacks_constraints: bool,
    /// The target's options, if the table existed there before this run.
    target_options: Option<TableOptions>,
    /// Whether the table existed in the target before this run, with its mode on.
    is_target_transactional: bool,
    pub(super) layouts: Vec<Layout>,
    /// Identifies the table in both clusters; see [`SchemaPlan::load_identities`].
    pub(super) identity: String,
    /// The target's record of the table's last `TRUNCATE`, if any.
    pub(super) truncation: Option<String>,
}

/// The selected part of the source's schema, compared with the target's.
#[derive(Default)]
pub(super) struct SchemaPlan {
    /// Whether the target is Cassandra. If so, the source is Helenus.
    pub(super) is_to_cassandra: bool,
    target_dialect: Dialect,
    /// Whether exactly one of the clusters has ScyllaDB's wildcards.
    does_like_differ: bool,
    pub(super) tables: Vec<TablePlan>,
    pub(super) views: Vec<ViewPlan>,
    /// The other objects that the target lacks and their statements, in dependency order.
    missing: Vec<(String, String)>,
    /// The qualified names of the tables that the source encrypts.
    encrypted: Vec<String>,
    /// The service levels that the target lacks, and their statements.
    pub(super) missing_levels: Vec<(String, String)>,
    /// The roles that have no service level in the target, and their level in the source.
    pub(super) missing_attachments: Vec<(String, String)>,
    /// Objects that cannot be migrated, with the reasons.
    pub(super) unsupported: Vec<String>,
    pub(super) notes: Vec<String>,
}

impl SchemaPlan {
    /// Reads both schemas, without changing either.
    pub(super) async fn load(sessions: &Sessions, options: &MigrateOptions) -> Result<Self> {
        let Sessions { source, target } = sessions;
        let local = "SELECT partitioner, host_id, data_center FROM system.local";
        let [partitioner, source_host] = source.query_text(local).await?.pop().unwrap_or_default();
        let [_, target_host, datacenter] =
            target.query_text(local).await?.pop().unwrap_or_default();
        if !partitioner.ends_with("Murmur3Partitioner") {
            return Err(MigrateError::Partitioner { partitioner });
        }
        let mut target_hosts = target.query_text("SELECT host_id FROM system.peers").await?;
        target_hosts.push([target_host]);
        if target_hosts.contains(&[source_host]) {
            return Err(MigrateError::SameCluster);
        }
        let is_to_cassandra = !target.is_helenus().await?;
        if is_to_cassandra {
            check_way_back(sessions).await?;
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

        let target_dialect = target.dialect().await?;
        let does_like_differ =
            (source.dialect().await? == Dialect::ScyllaDb) != (target_dialect == Dialect::ScyllaDb);
        let mut plan =
            SchemaPlan { is_to_cassandra, target_dialect, does_like_differ, ..Default::default() };
        for (keyspace, tables) in &selection {
            if !keyspaces.contains(keyspace) {
                return Err(MigrateError::UnknownKeyspace { keyspace: keyspace.clone() });
            }
            if options.names.is_empty() && SCYLLA_KEYSPACES.contains(&keyspace.as_str()) {
                plan.notes.push(format!(
                    "keyspace {keyspace} is skipped: it is ScyllaDB's own; name it to copy it"
                ));
                continue;
            }
            plan.add_keyspace(sessions, options, &datacenters, keyspace, tables).await?;
        }
        if !source.has_now_in_seconds {
            let note = "the source lacks protocol v5, so the TTL of a row itself is hidden: a row \
                        expires with its last value, and one without values gets the default TTL";
            plan.notes.push(note.to_owned());
        }
        plan.add_service_levels(sessions, options).await?;
        plan.add_roles(sessions).await?;
        Ok(plan)
    }

    async fn add_keyspace(
        &mut self,
        sessions: &Sessions,
        options: &MigrateOptions,
        datacenters: &BTreeMap<String, usize>,
        keyspace: &str,
        tables: &BTreeSet<&str>,
    ) -> Result<()> {
        let catalog = Catalog::load(&sessions.source, keyspace, &options.names).await?;
        if catalog.is_alternator(keyspace) {
            self.unsupported.push(format!("keyspace {keyspace}: {}", Unsupported::Alternator));
            return Ok(());
        }
        let has_table = |name: &str| {
            catalog.objects.iter().any(|object| object.kind == "table" && object.name == name)
                || catalog.internal.iter().any(|(table, _)| table == name)
                || catalog.undescribed.iter().any(|table| table == name)
        };
        if let Some(name) = tables.iter().find(|name| !has_table(name)) {
            return Err(MigrateError::UnknownTable {
                keyspace: keyspace.to_owned(),
                table: (*name).to_owned(),
            });
        }
        let is_selected = |table: &str| tables.is_empty() || tables.contains(table);
        for (name, contents) in catalog.internal.iter().filter(|(name, _)| is_selected(name)) {
            self.notes.push(format!("table {keyspace}.{name} is skipped: it is {contents}"));
        }
        if catalog.is_internal() {
            return Ok(());
        }
        let mut planner = match Planner::with_keyspace(keyspace, datacenters) {
            Ok(planner) => planner,
            Err(error) => {
                self.unsupported.push(format!("keyspace {keyspace}: {error}"));
                return Ok(());
            }
        };
        self.add_objects(sessions, options, &mut planner, keyspace, tables, catalog.objects)
            .await?;
        for name in catalog.undescribed.iter().filter(|name| is_selected(name)) {
            // The planner derives the CDC tables of a Helenus source from their base table.
            if self.is_to_cassandra {
                self.notes.push(format!(
                    "table {keyspace}.{name} is skipped: Cassandra has no change log in tables; \
                     let its consumers catch up before the cutover"
                ));
            } else if planner.schema.table(keyspace, name).is_none() {
                let reason = Unsupported::Undescribed;
                self.unsupported.push(format!("table or view {keyspace}.{name}: {reason}"));
            }
        }
        for [table, name] in catalog.triggers.iter().filter(|[table, _]| is_selected(table)) {
            let reason = "triggers are not supported by Helenus";
            self.unsupported.push(format!("trigger {name} on {keyspace}.{table}: {reason}"));
        }
        Ok(())
    }

    async fn add_objects(
        &mut self,
        Sessions { source, target }: &Sessions,
        options: &MigrateOptions,
        planner: &mut Planner<'_>,
        keyspace: &str,
        tables: &BTreeSet<&str>,
        mut objects: Vec<Object>,
    ) -> Result<()> {
        let datacenters = planner.datacenters;
        let existing = if user_keyspaces(target).await?.contains(keyspace) {
            describe(target, keyspace).await?
        } else {
            Vec::new()
        };
        planner.dialect = self.target_dialect;
        let target_planner = planner.with_objects(&existing)?;
        if self.target_dialect == Dialect::Cassandra5 || self.is_to_cassandra {
            let mut is_selected = true;
            objects.retain(|object| {
                if object.kind == "table" {
                    is_selected = tables.is_empty() || tables.contains(object.name.as_str());
                }
                is_selected
            });
            objects = rehearse(target, keyspace, objects, &existing, &mut self.unsupported).await?;
        }

        // Indexes and views follow their table.
        let mut is_table_included = tables.is_empty();
        for object in objects {
            let label = object.label(keyspace);
            let Object { kind, name, mut statement } = object;
            if kind == "table" {
                is_table_included = tables.is_empty() || tables.contains(name.as_str());
            }
            let exists = existing.iter().any(|other| other.kind == kind && other.name == name);
            let mut result = match kind.as_str() {
                "keyspace" if exists => continue,
                "keyspace" => {
                    let result = Planner::new(datacenters).apply(&statement);
                    result.map_err(|error| Unsupported::Keyspace(Box::new(error)))
                }
                // Only Cassandra 6 describes these. The caller reports them.
                "trigger" => continue,
                VIEW_KIND
                    if is_table_included
                        && self.does_like_differ
                        && planner.has_wildcards(keyspace, &name, &statement) =>
                {
                    Err(Unsupported::OtherWildcards)
                }
                _ if kind == "type" || is_table_included => planner.apply(&statement),
                _ => continue,
            };
            // The planner's warnings are about Helenus.
            if self.is_to_cassandra {
                result = result.map(|_| Vec::new());
            }
            let planned = planner.schema.table(keyspace, &name).filter(|_| result.is_ok());
            let copy = target_planner.schema.table(keyspace, &name).map(Arc::as_ref);
            if let Some(view) = planned.filter(|_| kind == VIEW_KIND) {
                if copy.is_none() {
                    let warnings = result.iter().flatten();
                    self.notes.extend(warnings.map(|text| format!("{label}: {text}")));
                }
                self.add_view(view, copy, &label, statement);
                continue;
            }
            if let Some(table) = planned.filter(|_| kind == "table") {
                let hidden = hidden_times(source, table).await?;
                match table_problem(source, options, table, copy, &hidden).await? {
                    Some(problem) => result = Err(problem),
                    None => statement = self.add_table(table, copy, &hidden),
                }
                if planner.requires_encryption && result.is_ok() {
                    self.notes.push(format!(
                        "{label} is encrypted: the copy starts only if the target is encrypted too"
                    ));
                    self.encrypted.push(qualified_name(table));
                }
            }
            if kind == "index"
                && exists
                && result.is_ok()
                && planner.index(keyspace, &name) != target_planner.index(keyspace, &name)
            {
                result = Err(Unsupported::OtherDefinition);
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
        // The tables have gained their indexes.
        for TablePlan { source, .. } in &mut self.tables {
            if let Some(indexed) = planner.schema.table(&source.keyspace, &source.name) {
                *source = Arc::clone(indexed);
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
    fn add_table(
        &mut self,
        table: &Arc<Table>,
        copy: Option<&Table>,
        hidden: &HiddenTimes,
    ) -> String {
        let mut note =
            |text: &str| self.notes.push(format!("table {}{text}", qualified_name(table)));
        if let Some(times) = approximated_times(table, hidden) {
            note(&format!(": write time 0 and the default TTL replace {times}"));
        }
        if table.options.cdc && copy.is_none() {
            note(" has cdc = true: every copied row is also written to its change log");
        }
        if table.is_transactional() {
            note(
                " is transactional: its mode stays off in the target until --finish, because the \
                 copy needs its own write timestamps",
            );
        }
        if self.is_to_cassandra && table.options.gc_grace_seconds > MAX_TTL_SECONDS {
            note(
                " has a gc_grace_seconds with which conditional writes fail in Cassandra; lower it \
                 in the source before --finish",
            );
        }
        let layouts = Layout::of(table, hidden);
        if layouts.iter().any(Layout::needs_reconciliation) {
            note(" has counters or non-frozen lists: pause its writers for its final copy");
        }
        self.tables.push(TablePlan {
            source: table.clone(),
            lacks_constraints: copy.is_some_and(|copy| !includes_constraints(copy, table)),
            target_options: copy.map(|copy| copy.options.clone()),
            is_target_transactional: copy.is_some_and(Table::is_transactional),
            layouts,
            identity: String::new(),
            truncation: None,
        });
        let mut suspended = Table::clone(table);
        suspended.options.gc_grace_seconds = self.suspended_gc_grace();
        suspended.options.transactional_mode = None;
        suspended.options.per_partition_rate_limit = None;
        if table.options.tombstone_gc == TombstoneGc::Immediate {
            suspended.options.tombstone_gc = TombstoneGc::Repair;
        }
        suspended.create_statement(false)
    }

    pub(super) fn layouts(&self) -> impl Iterator<Item = &Layout> {
        self.tables.iter().flat_map(|table| &table.layouts)
    }

    /// Creates the objects that the target lacks, except for views.
    pub(super) async fn create(&self, target: &Session) -> Result<()> {
        self.create_service_levels(target).await?;
        for (label, statement) in &self.missing {
            create_object(target, label, statement).await?;
        }
        for table in &self.encrypted {
            // This changes nothing, but a target without encryption rejects it.
            alter_table(target, table, "WITH scylla_encryption_options = {}").await?;
        }
        Ok(())
    }

    pub(super) async fn create_service_levels(&self, target: &Session) -> Result<()> {
        for (label, statement) in &self.missing_levels {
            create_object(target, label, statement).await?;
        }
        Ok(())
    }

    /// Reads the cluster names, table ids and truncations, to which a checkpoint is tied.
    pub(super) async fn load_identities(&mut self, sessions: &Sessions) -> Result<()> {
        let truncations = sessions.target.truncations().await?;
        for session in [&sessions.source, &sessions.target] {
            let names = session.query_text("SELECT cluster_name FROM system.local").await?;
            let [cluster] = names.into_iter().next().unwrap_or_default();
            let query = "SELECT keyspace_name, table_name, id FROM system_schema.tables";
            let ids = session.query_text::<3>(query).await?;
            for TablePlan { source: table, identity, truncation, .. } in &mut self.tables {
                let row = ids.iter().find(|row| row[0] == table.keyspace && row[1] == table.name);
                let [.., id] =
                    row.ok_or_else(|| MigrateError::Dropped { table: qualified_name(table) })?;
                *identity += &format!("{cluster}/{id};");
                if session.side == Side::Target {
                    *truncation = truncations.get(id).cloned();
                }
            }
        }
        Ok(())
    }

    /// Fails if the target lacks one of the tables.
    pub(super) fn require_tables(&self) -> Result<()> {
        match self.tables.iter().find(|table| table.target_options.is_none()) {
            Some(table) => Err(MigrateError::NotMigrated { table: qualified_name(&table.source) }),
            None => Ok(()),
        }
    }

    fn suspended_gc_grace(&self) -> i32 {
        if self.is_to_cassandra { CASSANDRA_SUSPENDED_GC_GRACE } else { SUSPENDED_GC_GRACE }
    }

    /// Returns whether `table` exists in the target, and its migration has not been finished.
    pub(super) fn is_suspended(&self, table: &TablePlan) -> bool {
        let options = table.target_options.as_ref();
        options.is_some_and(|options| options.gc_grace_seconds == self.suspended_gc_grace())
    }

    fn purging_tables(&self) -> impl Iterator<Item = &Table> {
        let suspended = self.suspended_gc_grace();
        let is_purging = move |table: &&TablePlan| {
            let options = table.target_options.as_ref();
            options.is_some_and(|options| options.assured_grace_seconds() != suspended)
        };
        self.tables.iter().filter(is_purging).map(|table| &*table.source)
    }

    /// Fails if the target has rows from before this migration. The source may have deleted them,
    /// and the copy would not.
    ///
    /// Once the migration `has_begun`, the rows of a suspended table are taken to be its own.
    pub(super) async fn require_new_tables(&self, target: &Session, has_begun: bool) -> Result<()> {
        let mut old = Vec::new();
        for table in &self.tables {
            if table.target_options.is_none() || (has_begun && self.is_suspended(table)) {
                continue;
            }
            let table = qualified_name(&table.source);
            match target.has_rows(&table, Consistency::All).await {
                Ok(true) => old.push(table),
                Ok(false) => {}
                Err(cause) => {
                    return Err(MigrateError::UnknownContents { table, cause: Box::new(cause) });
                }
            }
        }
        if old.is_empty() { Ok(()) } else { Err(MigrateError::OldTables(old)) }
    }

    /// Fails if a table that is being migrated has rows only in the source. The checkpoint misses
    /// a table that was created again with its id, and a `TRUNCATE` in Helenus 0.10.
    pub(super) async fn require_copied_rows(&self, sessions: &Sessions) -> Result<()> {
        let mut emptied = Vec::new();
        for table in self.tables.iter().filter(|table| self.is_suspended(table)) {
            let table = qualified_name(&table.source);
            match is_emptied(sessions, &table).await {
                Ok(true) => emptied.push(table),
                Ok(false) => {}
                // Too many tombstones fail the read, and only finishing lets the target purge them.
                Err(cause) => outln!("note: cannot check that {table} still has its rows: {cause}"),
            }
        }
        if emptied.is_empty() { Ok(()) } else { Err(MigrateError::EmptiedTables(emptied)) }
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

    /// Suspends tombstone purging and rate limits in the tables that already existed in the target.
    pub(super) async fn suspend_purging(&self, target: &Session) -> Result<()> {
        for table in self.purging_tables() {
            set_gc_grace(target, table, self.suspended_gc_grace()).await?;
        }
        for TablePlan { source, target_options, .. } in &self.tables {
            let Some(current) = target_options else { continue };
            if current.tombstone_gc == TombstoneGc::Immediate {
                set_option(target, source, "tombstone_gc", "{'mode': 'repair'}").await?;
            }
            // Only the source's limit can be restored.
            let limit = current.per_partition_rate_limit;
            if limit.is_some() && limit == source.options.per_partition_rate_limit {
                set_option(target, source, "per_partition_rate_limit", "{}").await?;
            }
        }
        outln!("The schema is ready. Tombstone purging is suspended until you run --finish.");
        Ok(())
    }

    /// Gives each suspended table the source's options for purging, and its rate limit.
    pub(super) async fn resume_purging(&self, target: &Session) -> Result<()> {
        for TablePlan { source, target_options, .. } in &self.tables {
            if let Some(current) = target_options
                && current.gc_grace_seconds == self.suspended_gc_grace()
            {
                restore_options(target, source, current).await?;
            }
            if source.options.grace_seconds() == SUSPENDED_GC_GRACE {
                outln!(
                    "note: {} never purges tombstones, as in the source",
                    qualified_name(source)
                );
            }
        }
        outln!("Tombstone purging has resumed.");
        Ok(())
    }
}

/// Fails unless the source is Helenus, and the target a Cassandra whose copy can be verified.
async fn check_way_back(Sessions { source, target }: &Sessions) -> Result<()> {
    if !source.is_helenus().await? {
        return Err(MigrateError::NoHelenus);
    }
    let query = "SELECT release_version FROM system.local";
    let [version] = target.query_text(query).await?.pop().unwrap_or_default();
    let major = version.split_once('.').and_then(|(major, _)| major.parse::<u32>().ok());
    if !target.has_now_in_seconds || major.is_none_or(|major| major < 5) {
        return Err(MigrateError::OldTarget(version));
    }
    Ok(())
}

/// Runs the statements that create an object and set its comments and security labels.
pub(super) async fn create_object(target: &Session, label: &str, script: &str) -> Result<()> {
    for parsed in parse_statements(script).map_err(Unsupported::from)? {
        target.query(parsed.text).await.map_err(|cause| MigrateError::Create {
            object: label.to_owned(),
            cause: Box::new(cause),
        })?;
    }
    outln!("Created {label}.");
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

/// Sets `gc_grace_seconds` last, because it marks the table as suspended.
async fn restore_options(target: &Session, source: &Table, current: &TableOptions) -> Result<()> {
    if let Some(limit) = source.options.per_partition_rate_limit
        && current.per_partition_rate_limit.is_none()
    {
        let entries: Vec<String> =
            limit.as_map().iter().map(|(name, max)| format!("'{name}': {max}")).collect();
        let value = format!("{{{}}}", entries.join(", "));
        set_option(target, source, "per_partition_rate_limit", &value).await?;
    }
    if source.options.tombstone_gc == TombstoneGc::Immediate {
        set_option(target, source, "tombstone_gc", "{'mode': 'immediate'}").await?;
    }
    set_gc_grace(target, source, source.options.gc_grace_seconds).await
}

pub(super) async fn alter_table(target: &Session, name: &str, change: &str) -> Result<()> {
    let result = target.query(&format!("ALTER TABLE {name} {change}")).await;
    result.map_err(|cause| MigrateError::Alter { table: name.to_owned(), cause: Box::new(cause) })
}

async fn set_gc_grace(target: &Session, table: &Table, seconds: i32) -> Result<()> {
    set_option(target, table, "gc_grace_seconds", &seconds.to_string()).await
}

async fn set_option(target: &Session, table: &Table, option: &str, value: &str) -> Result<()> {
    let name = qualified_name(table);
    alter_table(target, &name, &format!("WITH {option} = {value}")).await?;
    outln!("Set {option} of {name} to {value}.");
    Ok(())
}

/// Returns the reason why the data of `table` cannot be copied faithfully into `copy`, if any.
async fn table_problem(
    source: &Session,
    options: &MigrateOptions,
    table: &Table,
    copy: Option<&Table>,
    hidden: &HiddenTimes,
) -> Result<Option<Unsupported>> {
    if copy.is_some_and(|copy| shape(copy) != shape(table) || copy.compact != table.compact) {
        return Ok(Some(Unsupported::OtherColumns));
    }
    let default_ttl = table.options.default_time_to_live;
    if copy.is_some_and(|copy| copy.options.default_time_to_live != default_ttl) {
        return Ok(Some(Unsupported::OtherDefaultTtl));
    }
    if copy.is_some_and(|copy| !includes_constraints(table, copy)) {
        return Ok(Some(Unsupported::OtherConstraints));
    }
    if !table.masks.is_empty() && !options.unmasked {
        return Ok(Some(Unsupported::Masked));
    }
    for layout in Layout::of(table, hidden) {
        match source.prepare(&layout.scan).await {
            Ok(_) => {}
            Err(failure) if failure.is_transient() => return Err(failure),
            Err(failure) => return Ok(Some(Unsupported::ScanRejected(Box::new(failure)))),
        }
    }
    if options.approximate_times {
        return Ok(None);
    }
    Ok(approximated_times(table, hidden).map(Unsupported::HiddenTimes))
}

/// Asks the source which times it exposes. Cassandra 5.0 is the first to expose all of them.
async fn hidden_times(source: &Session, table: &Table) -> Result<HiddenTimes> {
    let mut columns = Vec::new();
    for column in table.statics.iter().chain(&table.regulars) {
        if !column.ty.is_collection() && !column.ty.is_udt() {
            continue;
        }
        let name = maybe_quote(&column.name);
        let query = format!("SELECT WRITETIME({name}), TTL({name}) FROM {}", qualified_name(table));
        let is_exposed = match source.prepare(&query).await {
            // Some versions return a single time for all cells of a column.
            Ok(prepared) if column.ty.is_multi_cell() => {
                let write_time = prepared.columns.iter().flatten().next();
                write_time.is_some_and(|times| matches!(times.ty.unfrozen(), CqlType::List(_)))
            }
            Ok(_) => true,
            Err(error) if error.rejection() == Some(&ErrorKind::Invalid) => false,
            Err(error) if error.is_transient() => return Err(error),
            // The scan is rejected likewise, which makes the table unsupported.
            Err(_) => true,
        };
        if !is_exposed {
            columns.push(column.name.clone());
        }
    }
    Ok(HiddenTimes { columns, row_markers: !source.has_now_in_seconds })
}

/// Names the hidden times for which a copy of `table` needs `--approximate-times`, if any.
fn approximated_times(table: &Table, hidden: &HiddenTimes) -> Option<String> {
    let mut times = Vec::new();
    if !hidden.columns.is_empty() {
        times.push(format!("the write times and TTLs of {}", hidden.columns.join(", ")));
    }
    let has_only_keys = |layout: &Layout| layout.has_row_markers && layout.slots.is_empty();
    if hidden.row_markers && Layout::of(table, hidden).iter().any(has_only_keys) {
        times.push("the TTLs of rows that have only a primary key".to_owned());
    }
    (!times.is_empty()).then(|| times.join(" and "))
}

async fn is_emptied(Sessions { source, target }: &Sessions, table: &str) -> Result<bool> {
    Ok(!target.has_rows(table, target.consistency).await?
        && source.has_rows(table, source.consistency).await?)
}
