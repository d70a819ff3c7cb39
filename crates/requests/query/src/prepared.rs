//! Prepared statements: parsed, validated and planned once, then executed many times.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use cql_lite::ast::{self, BindMarkers, Modification, Selection, Statement};
use cql_lite::lexer::{Lexer, TokenKind};
use cql_lite::parser::{TOKENS_MAX, parse_with_markers};
use cql_lite::redact_passwords;
use cql_lite::types::CqlType;
use cql_lite::wire::{
    BatchKind, ColumnSpec, EncodedColumns, ProtocolVersion, ResponseWriter, class_name,
};
use helenus_platform::meter::Meter;
use helenus_platform::stripe::StripedArc;
use helenus_storage::model::TableId;
use md5::{Digest, Md5};

use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_request::workload::{RequestTables, StatementStats};
use helenus_schema::{Schema, Table, TableSource};
use helenus_telemetry::{OperationType, Span};

use super::ddl::{DirectChange, check_no_markers, check_not_derived, resolve_keyspace};
use super::modify::{
    ModifyPlan, check_batch, compile_attributes, prepare_delete, prepare_insert, prepare_update,
    previous_row_specs,
};
use super::select::{self, SelectPlan};
use super::term::{Markers, Term, TermCompiler};
use super::transaction::{self, TransactionPlan};
use crate::dialect::cassandra;
use crate::dialect::scylla::{self, SharedParameters};
use crate::names::system_column_spec;
use crate::rate_limit;
use crate::request::Request;

/// Maximum length of a statement's text.
pub const STATEMENT_BYTES_MAX: usize = 16 << 20;

/// The cost of lexing, hashing and copying a byte of a statement, in nanoseconds.
const TEXT_BYTE_COST: usize = 16;
/// The cost of parsing a token, in nanoseconds.
const TOKEN_COST: usize = 100;
/// The memory of a token in the syntax tree.
const TOKEN_BYTES: usize = 160;
/// The syntax tree of a statement of up to this length is too small to account for.
const SHORT_STATEMENT_BYTES: usize = 2 << 10;

/// The execution plan of a statement.
#[derive(Debug)]
pub(crate) enum Plan {
    Select(StripedArc<SelectPlan>),
    Modify(Arc<ModifyPlan>),
    Batch(BatchPlan),
    Transaction(Arc<TransactionPlan>),
    Use(String),
    Truncate(Arc<Table>),
    Describe(ast::Describe),
    /// Planned at execution time, against the then-current schema.
    Ddl(Box<Statement>),
    /// A role, permission or identity statement, which is also planned at execution time.
    Role(Box<Statement>),
    Explain(Box<ExplainPlan>),
}

impl Plan {
    /// Returns whether the tables of the plan are those of `schema`.
    fn is_current(&self, schema: &Schema) -> bool {
        let is_unchanged = |table: &Arc<Table>| {
            schema.table_by_id(table.id).is_some_and(|current| Arc::ptr_eq(current, table))
        };
        match self {
            Plan::Select(plan) => is_unchanged(&plan.table),
            Plan::Modify(plan) => is_unchanged(&plan.table),
            Plan::Batch(batch) => batch.statements.iter().all(|plan| is_unchanged(&plan.table)),
            Plan::Transaction(plan) => plan.tables().all(is_unchanged),
            Plan::Truncate(table) => is_unchanged(table),
            Plan::Explain(explain) => explain.plan.is_current(schema),
            Plan::Use(_) | Plan::Describe(_) | Plan::Ddl(_) | Plan::Role(_) => true,
        }
    }
}

/// The metadata that planning produces for clients. See the fields of [`Prepared`].
#[derive(Default)]
pub(crate) struct Signature {
    pub(crate) markers: Vec<ColumnSpec>,
    shared_parameters: Option<Box<SharedParameters>>,
    pub(crate) key_indexes: Vec<u16>,
    pub(crate) columns: Option<Vec<ColumnSpec>>,
    pub(crate) has_changeable_columns: bool,
    extension: Option<Box<Extension>>,
}

/// A planned `BEGIN BATCH … APPLY BATCH`.
#[derive(Debug)]
pub(crate) struct BatchPlan {
    pub(crate) kind: BatchKind,
    pub(crate) timestamp: Option<Term>,
    /// Bind markers are numbered across the whole batch.
    pub(crate) statements: Vec<Arc<ModifyPlan>>,
}

/// A statement that is ready to execute.
#[derive(Debug)]
pub struct Prepared {
    /// The statement id: the MD5 digest of keyspace and text.
    pub id: [u8; 16],
    /// The current keyspace at preparation time.
    pub keyspace: Option<String>,
    /// The CQL text, with passwords redacted. Such statements are never planned again.
    pub text: Arc<str>,
    /// The length of the original text.
    pub text_bytes: usize,
    /// The estimated memory of the plan, excluding the text.
    pub plan_bytes: usize,
    /// The cost of visiting every part of the plan, in nanoseconds.
    pub(crate) execution_cost: usize,
    /// Whether the statement contains a password, which can be guessed from [`Prepared::id`].
    pub has_password: bool,
    /// The dialect in which the statement was planned.
    pub dialect: Dialect,
    /// The bind markers.
    pub markers: Vec<ColumnSpec>,
    /// Present if a client binds one value for several markers.
    pub(crate) shared_parameters: Option<Box<SharedParameters>>,
    /// The index among the [parameters](Prepared::parameters) of each partition key component.
    /// Empty unless every component is a plain marker.
    pub key_indexes: Vec<u16>,
    /// The result columns, or `None` if the statement returns no rows.
    pub columns: Option<Vec<ColumnSpec>>,
    /// A digest of the result columns, which lets clients detect changes.
    pub metadata_id: [u8; 16],
    /// Whether `ALTER` can change the result's columns or their UDT fields.
    pub has_changeable_columns: bool,
    pub(crate) plan: Plan,
    /// Present if the statement needs more than its plan when it starts.
    pub(crate) extension: Option<Box<Extension>>,
    /// The schema version that the statement was planned against.
    schema_version: u64,
    encoded_columns_by_version: [OnceLock<EncodedColumns>; 3],
    stats: OnceLock<Option<StripedArc<StatementStats>>>,
}

impl Prepared {
    /// Returns what a client binds values to.
    pub fn parameters(&self) -> &[ColumnSpec] {
        self.shared_parameters.as_ref().map_or(&self.markers, |parameters| &parameters.specs)
    }

    /// Returns the result metadata encoded for `version`.
    pub(crate) fn encoded_columns(&self, version: ProtocolVersion) -> &EncodedColumns {
        let index = match version {
            ProtocolVersion::V3 => 0,
            ProtocolVersion::V4 => 1,
            ProtocolVersion::V5 => 2,
        };
        let columns = self.columns.as_deref().unwrap_or_default();
        #[expect(clippy::indexing_slicing, reason = "one slot per protocol version")]
        self.encoded_columns_by_version[index].get_or_init(|| EncodedColumns::new(columns, version))
    }

    /// Returns the operation class under which the statement's latency is recorded.
    pub fn operation_type(&self) -> OperationType {
        match &self.plan {
            Plan::Select(plan) if plan.table.source != TableSource::Stored => OperationType::Other,
            Plan::Select(plan) if plan.selects_keys() => OperationType::Read,
            Plan::Select(_) => OperationType::Range,
            Plan::Transaction(plan) if plan.is_read_only() => OperationType::Read,
            Plan::Modify(_) | Plan::Batch(_) | Plan::Transaction(_) => OperationType::Write,
            _ => OperationType::Other,
        }
    }

    /// Returns whether the statement is a write that its values and its timestamp determine.
    pub fn is_commutative_write(&self) -> bool {
        matches!(&self.plan, Plan::Modify(plan) if plan.is_commutative())
    }

    /// Returns whether the statement is a `BEGIN TRANSACTION`.
    pub fn is_transaction(&self) -> bool {
        matches!(self.plan, Plan::Transaction(_))
    }

    /// Returns whether the statement changes nothing on the node and reads no stored data.
    pub fn is_introspection(&self) -> bool {
        match &self.plan {
            Plan::Select(plan) => plan.table.source != TableSource::Stored,
            Plan::Use(_) | Plan::Describe(_) => true,
            // Building the mutations of a write may advance the timestamp generator.
            Plan::Explain(_) => false,
            Plan::Modify(_)
            | Plan::Batch(_)
            | Plan::Transaction(_)
            | Plan::Truncate(_)
            | Plan::Ddl(_)
            | Plan::Role(_) => false,
        }
    }

    /// Returns the table that the statement accesses, if it is a single stored table.
    #[inline]
    pub fn table(&self) -> Option<TableId> {
        let table = match &self.plan {
            Plan::Select(plan) => &plan.table,
            Plan::Modify(plan) => &plan.table,
            _ => return None,
        };
        (table.source == TableSource::Stored).then_some(table.id)
    }

    /// Returns the stored tables that the statement accesses.
    pub fn tables(&self) -> RequestTables {
        match &self.plan {
            Plan::Batch(batch) => {
                RequestTables::from_ids(batch.statements.iter().map(|plan| plan.table.id))
            }
            Plan::Transaction(plan) => RequestTables::from_ids(plan.tables().map(|table| table.id)),
            _ => self.table().map_or(RequestTables::None, RequestTables::One),
        }
    }

    /// Returns the statistics that executions add to, or `None` if the statement accesses no stored
    /// table. The first call obtains them from `init`.
    #[inline]
    pub fn stats_or_init(
        &self,
        init: impl FnOnce(RequestTables) -> Arc<StatementStats>,
    ) -> Option<&StripedArc<StatementStats>> {
        let init = || {
            let stats = init(Some(self.tables()).filter(|tables| !tables.as_slice().is_empty())?);
            if let Plan::Select(plan) = &self.plan {
                plan.stats.get_or_init(|| stats.clone());
            } else if let Plan::Transaction(plan) = &self.plan {
                plan.stats.get_or_init(|| stats.clone());
            }
            Some(stats.into())
        };
        self.stats.get_or_init(init).as_ref()
    }

    /// Returns the response to `PREPARE`.
    pub fn to_response(&self) -> cql_lite::wire::Prepared {
        cql_lite::wire::Prepared {
            id: self.id.to_vec(),
            result_metadata_id: self.metadata_id.to_vec(),
            bindings: self.parameters().to_vec(),
            key_indexes: self.key_indexes.clone(),
            columns: self.columns.clone(),
        }
    }

    /// Returns a digest of the metadata that clients cache: bind markers and result columns.
    pub fn metadata_digest(&self) -> [u8; 16] {
        Md5::digest([metadata_id(Some(&self.markers)), self.metadata_id].concat()).into()
    }

    /// Returns whether `ALTER TYPE` can change the type of a bind marker.
    pub fn has_udt_markers(&self) -> bool {
        self.markers.iter().any(|marker| has_udt(&marker.ty))
    }

    /// Returns whether the plan is valid for `schema`. If not, the text must be prepared again.
    pub fn is_current(&self, schema: &Schema) -> bool {
        self.schema_version == schema.epoch || self.plan.is_current(schema)
    }
}

/// Returns a prepared statement's id, on which all nodes agree if they give it the same parameters
/// and result columns.
pub fn statement_id(keyspace: Option<&str>, text: &str, dialect: Dialect) -> [u8; 16] {
    let mut digest = Md5::new();
    if dialect == Dialect::ScyllaDb {
        // No name of a keyspace starts with these bytes.
        digest.update(b"\0scylladb\0");
    }
    digest.update(keyspace.unwrap_or_default().as_bytes());
    digest.update(text.as_bytes());
    digest.finalize().into()
}

/// Parses a statement.
pub(crate) fn parse_statement(text: &str) -> Result<(Statement, BindMarkers)> {
    if text.len() > STATEMENT_BYTES_MAX {
        return Err(Error::invalid(format!(
            "statement of {} bytes exceeds the maximum of {STATEMENT_BYTES_MAX} bytes",
            text.len()
        )));
    }
    parse_with_markers(text).map_err(|error| match redact_passwords(text) {
        // The parser's message quotes the tokens around the error.
        Cow::Owned(redacted) if error.near.is_some() => {
            let expected = error.expected.map(|token| format!(", expecting {token}"));
            let line = error.line;
            let column = error.column;
            let expected = expected.unwrap_or_default();
            Error::syntax(format!("line {line}:{column} unexpected input{expected} ({redacted})"))
        }
        _ => Error::syntax(error.to_string()),
    })
}

/// Charges for parsing `text`, and returns the memory of its syntax tree.
fn charge_parsing(text: &str, meter: &Meter) -> Result<usize> {
    meter.charge(TEXT_BYTE_COST * text.len().min(STATEMENT_BYTES_MAX))?;
    if text.len() <= SHORT_STATEMENT_BYTES {
        return Ok(0);
    }
    let mut lexer = Lexer::new(text);
    let mut tokens = 0;
    while tokens < TOKENS_MAX && lexer.next_token().is_ok_and(|token| token.kind != TokenKind::End)
    {
        tokens += 1;
        meter.charge(TOKEN_COST)?;
    }
    meter.allocate(tokens * TOKEN_BYTES)?;
    Ok(tokens * TOKEN_BYTES)
}

/// Prepares a statement. `keyspace` is the connection's current keyspace.
///
/// # Errors
///
/// Fails if the statement is invalid or exceeds a limit of `meter`, in which the plan remains
/// allocated.
pub fn prepare(
    schema: &Schema,
    keyspace: Option<&str>,
    text: &str,
    dialect: Dialect,
    trace: Option<&Span>,
    meter: &Meter,
) -> Result<Prepared> {
    let mark = meter.allocated();
    let tree_bytes = charge_parsing(text, meter)?;
    let parsing_cost = meter.cost();
    let result = parse_and_plan(schema, keyspace, text, dialect, trace, meter);
    // The planner tries alternatives after some errors, so it may have hidden this one.
    meter.check()?;
    let mut prepared = result?;
    if !matches!(prepared.plan, Plan::Ddl(_) | Plan::Role(_)) {
        meter.release(tree_bytes);
    }
    prepared.plan_bytes = meter.allocated().saturating_sub(mark);
    prepared.execution_cost = (meter.cost() - parsing_cost) / 4;
    Ok(prepared)
}

fn parse_and_plan(
    schema: &Schema,
    keyspace: Option<&str>,
    text: &str,
    dialect: Dialect,
    trace: Option<&Span>,
    meter: &Meter,
) -> Result<Prepared> {
    if let Some(trace) = trace {
        trace.private_event(|| format!("Parsing {}", redact_passwords(text)));
    }
    let (statement, markers) = parse_statement(text)?;
    let shown_text = match statement {
        Statement::CreateRole(_)
        | Statement::AlterRole(_)
        | Statement::CreateUser(_)
        | Statement::AlterUser(_) => redact_passwords(text),
        _ => Cow::Borrowed(text),
    };
    let shared_text: Arc<str> = shown_text.as_ref().into();
    if let Some(trace) = trace {
        trace.event("Preparing statement");
    }
    let signature = Signature::default();
    let mut planner = Planner {
        schema,
        keyspace,
        text: &shared_text,
        markers: &markers,
        dialect,
        meter,
        signature,
    };
    let plan = match dialect {
        Dialect::Helenus => planner.plan_statement(statement)?,
        Dialect::Cassandra5 => planner.plan_as_cassandra(text, statement)?,
        Dialect::ScyllaDb => planner.plan_as_scylla(statement)?,
    };
    let mut signature = planner.signature;
    // A plan with a rate limit gets an extension, so that no other statement checks for one.
    if rate_limit::applies_to(&plan) {
        signature.extension.get_or_insert_default();
    }
    let id = statement_id(keyspace, text, dialect);
    Ok(Prepared {
        id,
        keyspace: keyspace.map(str::to_owned),
        text: shared_text,
        text_bytes: text.len(),
        plan_bytes: 0,
        execution_cost: 0,
        has_password: matches!(shown_text, Cow::Owned(_)),
        dialect,
        markers: signature.markers,
        shared_parameters: signature.shared_parameters,
        key_indexes: signature.key_indexes,
        metadata_id: metadata_id(signature.columns.as_deref()),
        has_changeable_columns: signature.has_changeable_columns,
        columns: signature.columns,
        extension: signature.extension,
        plan,
        schema_version: schema.epoch,
        encoded_columns_by_version: [const { OnceLock::new() }; 3],
        stats: OnceLock::new(),
    })
}

/// Plans one statement, and collects its signature.
pub(crate) struct Planner<'a> {
    schema: &'a Schema,
    /// The connection's current keyspace.
    keyspace: Option<&'a str>,
    pub(crate) text: &'a Arc<str>,
    markers: &'a BindMarkers,
    dialect: Dialect,
    pub(crate) meter: &'a Meter,
    pub(crate) signature: Signature,
}

impl<'a> Planner<'a> {
    #[cold]
    fn plan_as_cassandra(&mut self, text: &str, statement: Statement) -> Result<Plan> {
        let Planner { schema, keyspace, meter, .. } = *self;
        let rejection = cassandra::check_statement(schema, keyspace, text, &statement, meter)?;
        let plan = match statement {
            Statement::Select(select) => {
                let plan = self.plan_select(&select, self.text)?;
                if rejection.is_none() {
                    cassandra::check_select(&select, &plan)?;
                }
                Plan::Select(StripedArc::new(plan))
            }
            statement => self.plan_statement(statement)?,
        };
        rejection.map_or(Ok(plan), Err)
    }

    #[cold]
    fn plan_as_scylla(&mut self, statement: Statement) -> Result<Plan> {
        let parameter_indexes = scylla::parameter_indexes(self.markers);
        let plan = match statement {
            Statement::Select(select) => self.prepare_scylla_select(*select)?,
            statement => self.plan_statement(statement)?,
        };
        let signature = &mut self.signature;
        let writes = match &plan {
            Plan::Modify(plan) => std::slice::from_ref(plan),
            Plan::Batch(batch) => &batch.statements,
            _ => &[],
        };
        let writes: Vec<&ModifyPlan> = writes.iter().map(|plan| &**plan).collect();
        if let Some(columns) = previous_row_specs(&writes, matches!(plan, Plan::Batch(_))) {
            signature.columns = Some(columns);
            signature.has_changeable_columns = true;
        }
        if let Some(indexes) = parameter_indexes.filter(|_| !signature.markers.is_empty()) {
            for key_index in &mut signature.key_indexes {
                *key_index = indexes[usize::from(*key_index)] as u16;
            }
            let parameters = SharedParameters::new(&signature.markers, indexes)?;
            signature.shared_parameters = Some(Box::new(parameters));
        }
        Ok(plan)
    }

    /// ScyllaDB selects slices of all partitions without `ALLOW FILTERING`, and warns.
    fn prepare_scylla_select(&mut self, mut select: ast::Select) -> Result<Plan> {
        let plan = match self.plan_select(&select, self.text) {
            Err(error) if error.is_filtering_required() => {
                select.allow_filtering = true;
                // Replicas plan the text of an aggregate again, in the default dialect.
                let plan = self.plan_select(&select, &select.to_string().into())?;
                if plan.restrictions.has_filters() || plan.is_analytical() {
                    return Err(error);
                }
                let extension = self.signature.extension.get_or_insert_default();
                extension.warning = Some(scylla::FILTERING_WARNING);
                plan
            }
            plan => plan?,
        };
        Ok(Plan::Select(StripedArc::new(plan)))
    }

    fn plan_statement(&mut self, statement: Statement) -> Result<Plan> {
        Ok(match statement {
            Statement::Select(select) => self.prepare_select(&select)?,
            Statement::Insert(insert) => self.prepare_write(&Modification::Insert(*insert))?,
            Statement::Update(update) => self.prepare_write(&Modification::Update(*update))?,
            Statement::Delete(delete) => self.prepare_write(&Modification::Delete(*delete))?,
            Statement::Use(name) => Plan::Use(name.name),
            Statement::Truncate(truncate) => {
                let table = self.find_table(&truncate.table)?;
                if table.source == TableSource::Virtual {
                    let hint = crate::system_auth::modification_hint(&table);
                    return Err(Error::invalid(format!("Cannot truncate virtual tables{hint}")));
                }
                check_not_derived(&table, DirectChange::Truncate)?;
                if let Some(timeout) = &truncate.timeout {
                    let mut compiler = self.compiler(&table)?;
                    compiler.compile_timeout(timeout)?;
                    self.finish(compiler)?;
                }
                Plan::Truncate(table)
            }
            Statement::Batch(batch) => self.prepare_batch(batch)?,
            Statement::Transaction(ref transaction) => {
                let marker_count = self.markers.count;
                Plan::Transaction(Arc::new(transaction::prepare(self, transaction, marker_count)?))
            }
            Statement::Describe(describe) => Plan::Describe(describe),
            Statement::Explain(statement) => self.prepare_explain(*statement)?,
            statement @ Statement::CreateView(_) => {
                check_no_markers(self.markers)?;
                Plan::Ddl(Box::new(statement))
            }
            statement if is_role_statement(&statement) => Plan::Role(Box::new(statement)),
            statement => Plan::Ddl(Box::new(statement)),
        })
    }

    fn prepare_select(&mut self, select: &ast::Select) -> Result<Plan> {
        Ok(Plan::Select(StripedArc::new(self.plan_select(select, self.text)?)))
    }

    #[inline]
    fn plan_select(&mut self, select: &ast::Select, text: &Arc<str>) -> Result<SelectPlan> {
        let table = self.find_selected_table(select)?;
        let mut compiler = self.compiler(&table)?;
        let plan = select::prepare(&mut compiler, &table, select, text)?;
        self.signature.key_indexes = compiler.markers.key_indexes(&table);
        self.finish(compiler)?;
        self.signature.has_changeable_columns = select.selection == Selection::All
            || plan.columns.iter().any(|column| has_udt(&column.ty));
        self.signature.columns = Some(plan.columns.clone());
        Ok(plan)
    }

    /// Plans `EXPLAIN statement`. A `SELECT` that is valid only with `ALLOW FILTERING` is planned with
    /// it.
    fn prepare_explain(&mut self, statement: Statement) -> Result<Plan> {
        let mut filtering_error = None;
        let plan = match statement {
            Statement::Select(mut select) if !select.allow_filtering => {
                match self.prepare_select(&select) {
                    Ok(plan) => plan,
                    Err(error) => {
                        select.allow_filtering = true;
                        let retry = self.prepare_select(&select);
                        let Ok(plan) = retry else { return Err(error) };
                        filtering_error = Some(error);
                        plan
                    }
                }
            }
            statement => self.plan_statement(statement)?,
        };
        let column = |name| system_column_spec("explain", name, CqlType::Text);
        self.signature.columns = Some(vec![column("property"), column("value")]);
        self.signature.has_changeable_columns = false;
        Ok(Plan::Explain(Box::new(ExplainPlan { plan, filtering_error })))
    }

    fn prepare_write(&mut self, statement: &Modification) -> Result<Plan> {
        let table = self.find_table(table_name(statement))?;
        let mut compiler = self.compiler(&table)?;
        let plan = plan_modification(&mut compiler, &table, statement)?;
        self.signature.key_indexes = compiler.markers.key_indexes(&table);
        self.finish(compiler)?;
        Ok(Plan::Modify(Arc::new(plan)))
    }

    fn prepare_batch(&mut self, batch: ast::Batch) -> Result<Plan> {
        let mut batch_markers = Markers::default();
        let mut statements = Vec::with_capacity(batch.statements.len());
        for statement in &batch.statements {
            let table = self.find_table(table_name(statement))?;
            let mut compiler = self.compiler(&table)?;
            compiler.markers = batch_markers;
            statements.push(Arc::new(plan_modification(&mut compiler, &table, statement)?));
            if compiler.timeout.is_some() {
                return Err(batch_member_timeout_error());
            }
            batch_markers = compiler.markers;
        }
        let mut compiler =
            TermCompiler::new(self.schema, "[batch]", "[batch]", self.dialect, self.meter);
        compiler.markers = batch_markers;
        let (timestamp, ttl) = compile_attributes(&mut compiler, &batch.attributes)?;
        if ttl.is_some() {
            return Err(Error::invalid("Global TTL on the BATCH statement is not supported."));
        }
        let kind = batch.kind;
        let plans: Vec<&ModifyPlan> = statements.iter().map(|plan| &**plan).collect();
        check_batch(kind, &plans, timestamp.is_some())?;
        // Drivers take the routing keyspace from the markers, so all markers must belong to one table.
        // A marker for the batch timestamp or timeout belongs to no table.
        if let Some((first, rest)) = plans.split_first()
            && timestamp.iter().chain(&compiler.timeout).all(|term| term.marker().is_none())
            && rest.iter().all(|plan| plan.table.id == first.table.id)
        {
            self.signature.key_indexes = compiler.markers.key_indexes(&first.table);
        }
        self.finish(compiler)?;
        Ok(Plan::Batch(BatchPlan { kind, timestamp, statements }))
    }

    /// Moves the timeout and the bind markers of the statement to its signature.
    fn finish(&mut self, compiler: TermCompiler<'_>) -> Result<()> {
        let with_timeout = |term| Box::new(Extension { timeout: Some(term), ..Default::default() });
        self.signature.extension = compiler.timeout.map(with_timeout);
        self.signature.markers = compiler.markers.finish()?;
        Ok(())
    }

    /// Creates the compiler of a statement on `table`. Every plan has a slot for each of the
    /// columns of the table.
    pub(crate) fn compiler<'t>(&self, table: &'t Table) -> Result<TermCompiler<'t>>
    where
        'a: 't,
    {
        let Planner { schema, dialect, meter, .. } = *self;
        let key_columns = table.partition_key.len() + table.clustering.len();
        // Restrictions on the primary key are matched by linear searches.
        meter.charge(16 * table.column_count() + 8 * key_columns * key_columns)?;
        meter.allocate(size_of::<usize>() * table.column_count() + size_of::<ModifyPlan>())?;
        Ok(TermCompiler::new(schema, &table.keyspace, &table.name, dialect, meter))
    }

    pub(crate) fn find_table(&self, name: &ast::QualifiedName) -> Result<Arc<Table>> {
        self.table_in(resolve_keyspace(name, self.keyspace)?, name.name.as_str())
    }

    /// Resolves the table of a query. One without `FROM` reads the only row of `system.local`.
    pub(crate) fn find_selected_table(&self, select: &ast::Select) -> Result<Arc<Table>> {
        match &select.table {
            Some(name) => self.find_table(name),
            None => self.table_in("system", "local"),
        }
    }

    /// Resolves a table name. Applications compare the errors with those of their own database.
    fn table_in(&self, keyspace: &str, name: &str) -> Result<Arc<Table>> {
        if let Some(table) = self.schema.table(keyspace, name) {
            return Ok(Arc::clone(table));
        }
        Err(Error::invalid(match (self.schema.keyspace(keyspace), self.dialect) {
            (None, Dialect::ScyllaDb) => format!("Keyspace {keyspace} does not exist"),
            (None, _) => format!("keyspace {keyspace} does not exist"),
            (Some(_), Dialect::ScyllaDb) => format!("unconfigured table {name}"),
            (Some(_), _) => format!("table {name} does not exist"),
        }))
    }
}

/// Returns the result metadata id, which v5 clients compare to detect changes.
fn metadata_id(columns: Option<&[ColumnSpec]>) -> [u8; 16] {
    let mut digest = Md5::new();
    for column in columns.unwrap_or_default() {
        // The class name includes a UDT's fields, not only its name.
        let ty =
            if has_udt(&column.ty) { class_name::print(&column.ty) } else { column.ty.to_string() };
        for field in [&column.keyspace, &column.table, &column.name, &ty] {
            digest.update(field.as_bytes());
            digest.update([0]);
        }
    }
    digest.finalize().into()
}

pub(crate) fn has_udt(ty: &CqlType) -> bool {
    ty.any(&|ty| matches!(ty, CqlType::Udt(_)))
}

pub(crate) fn table_name(statement: &Modification) -> &ast::QualifiedName {
    match statement {
        Modification::Insert(insert) => &insert.table,
        Modification::Update(update) => &update.table,
        Modification::Delete(delete) => &delete.table,
    }
}

/// Plans an INSERT, UPDATE or DELETE.
pub(crate) fn plan_modification(
    compiler: &mut TermCompiler<'_>,
    table: &Arc<Table>,
    statement: &Modification,
) -> Result<ModifyPlan> {
    if table.source == TableSource::Virtual {
        let name = table.qualified_name();
        let hint = crate::system_auth::modification_hint(table);
        return Err(Error::invalid(format!("Modification is not supported by table {name}{hint}")));
    }
    check_not_derived(table, DirectChange::Modify)?;
    let plan = match statement {
        Modification::Insert(insert) => prepare_insert(compiler, table, insert),
        Modification::Update(update) => prepare_update(compiler, table, update),
        Modification::Delete(delete) => prepare_delete(compiler, table, delete),
    }?;
    plan.complete(compiler)
}

/// A planned `EXPLAIN`.
#[derive(Debug)]
pub(crate) struct ExplainPlan {
    /// The plan of a `SELECT`, a modification, a batch or a transaction.
    pub(crate) plan: Plan,
    /// The error of the statement as it was written, if `plan` adds `ALLOW FILTERING` to it.
    pub(crate) filtering_error: Option<Error>,
}

/// Returns whether this module executes `statement`.
fn is_role_statement(statement: &Statement) -> bool {
    use Statement as S;
    matches!(
        statement,
        S::CreateRole(_)
            | S::AlterRole(_)
            | S::DropRole(_)
            | S::CreateUser(_)
            | S::AlterUser(_)
            | S::DropUser(_)
            | S::AddIdentity(_)
            | S::DropIdentity(_)
            | S::GrantRole(_)
            | S::RevokeRole(_)
            | S::Grant(_)
            | S::Revoke(_)
            | S::ListPermissions(_)
            | S::ListRoles(_)
            | S::ListUsers
            | S::ListSuperusers
            | S::ServiceLevel(_)
    )
}

/// Marks a statement that has a timeout, a rate limit or a check of ScyllaDB's dialect.
#[derive(Debug, Default)]
pub(crate) struct Extension {
    pub(crate) timeout: Option<Term>,
    /// The warning of every execution.
    pub(crate) warning: Option<&'static str>,
}

pub(crate) fn batch_member_timeout_error() -> Error {
    Error::invalid(
        "A statement in a batch cannot have its own timeout; write BEGIN BATCH USING TIMEOUT",
    )
}

/// Begins the result of a statement that returns rows.
#[inline]
pub(crate) fn begin_rows(
    request: &Request<'_>,
    prepared: &Prepared,
    writer: &mut ResponseWriter<'_>,
) {
    let is_stale = request.metadata_id.is_some_and(|id| id != prepared.metadata_id);
    let new_metadata_id = is_stale.then_some(prepared.metadata_id.as_slice());
    let columns = prepared.encoded_columns(writer.version());
    writer.begin_rows(columns, request.options.skip_metadata, new_metadata_id);
}
