//! CREATE INDEX and DROP INDEX. Checks run in Cassandra's order, so that the same error wins.

use std::collections::{BTreeMap, BTreeSet};

use cql_lite::ast::{self, CreateIndex, Drop, IndexTargetKind};
use cql_lite::types::CqlType;
use cql_lite::types::names::maybe_quote;
use cql_lite::wire::SchemaChangeKind;

use helenus_request::error::{Error, Result};
use helenus_schema::{
    Column, ColumnKind, Index, IndexClass, IndexOperator, IndexTarget, Keyspace, KeyspaceKind,
    NativeProperties, Properties, Table,
};

use super::derived::{DirectChange, check_not_derived};
use super::index_options::{check_sai, check_sasi, check_text_index};
use super::{
    DdlContext, DdlPlan, check_modifiable, existing_keyspace, is_valid_name, properties,
    resolve_keyspace, scylla,
};
use crate::names::{duration_subject, table_name};
use crate::restriction::find_column;

const LEGACY_CLASS: &str = "legacy_local_table";
const SAI_CLASS: &str = "org.apache.cassandra.index.sai.StorageAttachedIndex";
const SAI_ALIASES: [&str; 3] = ["sai", "StorageAttachedIndex", Index::FULLTEXT_CLASS];
const SASI_CLASS: &str = "org.apache.cassandra.index.sasi.SASIIndex";

const SASI_WARNING: &str =
    "SASI indexes are experimental and are not recommended for production use.";

/// Cassandra fails above this length, because `.<name>` is a directory name.
const NAME_CHARS_MAX: usize = 254;

pub(super) fn create(context: &DdlContext<'_>, statement: &CreateIndex) -> Result<DdlPlan> {
    let (keyspace, table_name) = context.resolve_target(&statement.table)?;
    let mut native = NativeProperties::of_index(properties(&statement.properties)?)?;
    let mut options = options(statement, &native.properties)?;
    if scylla::is_vector_index(statement) {
        scylla::translate_vector_index(&mut options, &mut native);
    }
    let class = index_class(options.get(Index::CLASS_OPTION));
    let mut warnings = Vec::new();
    if matches!(class, Ok(IndexClass::Sasi)) {
        warnings.push(SASI_WARNING.to_owned());
    }
    let already_exists = |message: String| {
        let plan = DdlPlan::no_op_if(statement.if_not_exists, message)?;
        Ok(DdlPlan { warnings: warnings.clone(), ..plan })
    };
    let keyspace = existing_keyspace(context.schema, keyspace)?;
    let Some(table) = keyspace.tables.get(table_name) else {
        return Err(Error::invalid(format!("Table '{table_name}' doesn't exist")));
    };
    let name = statement.name.as_ref().map(|name| name.as_str());
    if let Some(name) = name.filter(|name| keyspace.index(name).is_some()) {
        return already_exists(format!("Index '{name}' already exists"));
    }
    if table.counter {
        return Err(Error::invalid("Secondary indexes on counter tables aren't supported"));
    }
    check_not_derived(table, DirectChange::Index)?;
    if !statement.partition_key.is_empty() {
        scylla::check_local_index(table, statement)?;
        native.is_foreign = true;
        if matches!(class, Ok(IndexClass::Legacy)) {
            options.insert(Index::LOCAL_OPTION.to_owned(), "true".to_owned());
        }
    }
    let split =
        statement.targets.split_at_checked(1).filter(|_| scylla::is_vector_index(statement));
    let (targets, filter_columns) = split.unwrap_or((&statement.targets, &[]));
    let (column, target) = single_target(table, statement, targets, &class)?;
    if scylla::is_vector_index(statement) && !column.ty.is_vector() {
        let name = &column.name;
        return Err(Error::invalid(format!(
            "A vector_index needs a vector, but {name} is not one"
        )));
    }
    let name = name.map_or_else(
        || keyspace.available_index_name(table, &default_name(table, column)),
        str::to_owned,
    );
    let is_equivalent = |other: &&Index| {
        (other.column, other.target, &other.options) == (column.id, target, &options)
    };
    if let Some(Index { name: other, .. }) = table.indexes.iter().find(is_equivalent) {
        return already_exists(format!("Index {name} is a duplicate of existing index {other}"));
    }
    check_index_name(&name)?;
    let index =
        Index { name, column: column.id, target, class: class?, options, analyzer_version: None };
    match index.class {
        IndexClass::Legacy => {}
        IndexClass::Sai
            if index.is_fulltext() || index.options.contains_key(Index::INDEX_ANALYZER_OPTION) =>
        {
            check_text_index(table, column, &index)?;
        }
        IndexClass::Sai => check_sai(table, column, &index, &mut warnings)?,
        IndexClass::Sasi => check_sasi(column, &index)?,
    }
    let mut table = Table::clone(table);
    table.insert_index(index);
    for target in filter_columns {
        add_filter_index(keyspace, &mut table, target, &mut warnings)?;
    }
    let plan = DdlPlan::put_table(table, SchemaChangeKind::Updated);
    Ok(DdlPlan { warnings, ..plan }.with_foreign_options(native))
}

/// Gives a filtering column of ScyllaDB's `vector_index` an index of its own, unless it has one.
fn add_filter_index(
    keyspace: &Keyspace,
    table: &mut Table,
    target: &ast::IndexTarget,
    warnings: &mut Vec<String>,
) -> Result<()> {
    let (column, target) = resolve_target(table, target)?;
    let serves = |index: &Index| {
        (index.class, index.column, index.target) == (IndexClass::Sai, column.id, target)
            && index.word_analyzer().is_none()
    };
    let is_whole_key = column.kind == ColumnKind::PartitionKey && table.partition_key.len() == 1;
    if is_whole_key || table.indexes.iter().any(serves) {
        return Ok(());
    }
    check_target(table, column, target)?;
    let name = keyspace.available_index_name(table, &default_name(table, column));
    check_index_name(&name)?;
    warnings.push(format!("Creating the index {name} for the filtering column {}", column.name));
    let options = BTreeMap::from([(Index::CLASS_OPTION.to_owned(), "sai".to_owned())]);
    let index = Index {
        name,
        column: column.id,
        target,
        class: IndexClass::Sai,
        options,
        analyzer_version: None,
    };
    check_sai(table, column, &index, warnings)?;
    table.insert_index(index);
    Ok(())
}

pub(super) fn check_index_name(name: &str) -> Result<()> {
    if is_valid_name(name, NAME_CHARS_MAX) {
        return Ok(());
    }
    Err(Error::config(format!("Illegal index name {name}")))
}

pub(super) fn drop(context: &DdlContext<'_>, statement: &Drop) -> Result<DdlPlan> {
    let keyspace_name = resolve_keyspace(&statement.name, context.keyspace)?;
    let name = statement.name.name.as_str();
    let keyspace = context.schema.keyspace(keyspace_name);
    if keyspace.is_some_and(|keyspace| keyspace.kind != KeyspaceKind::User) {
        return Err(Error::invalid(format!(
            "System keyspace '{keyspace_name}' is not user-modifiable"
        )));
    }
    check_modifiable(context.schema, keyspace_name)?;
    let Some((table, _)) = keyspace.and_then(|keyspace| keyspace.index(name)) else {
        // The unbalanced quote is Cassandra's.
        let message = format!("Index '{keyspace_name}.{name}' doesn't exist'");
        return DdlPlan::no_op_if(statement.if_exists, message);
    };
    let mut table = table.clone();
    table.indexes.retain(|index| index.name != name);
    Ok(DdlPlan::put_table(table, SchemaChangeKind::Updated))
}

/// Returns a valid `CREATE INDEX` statement whose index serves `operator` on `column`, if any.
pub(crate) fn suggest_index(
    table: &Table,
    column: &Column,
    operator: IndexOperator,
) -> Option<String> {
    use IndexTarget::{Entries, Full, Keys, Simple, Values};
    if table.counter || table.is_derived() {
        return None;
    }
    let is_suitable = |target: &IndexTarget| {
        let index = Index {
            name: default_name(table, column),
            column: column.id,
            target: *target,
            class: IndexClass::Sai,
            options: BTreeMap::from([(Index::CLASS_OPTION.to_owned(), SAI_CLASS.to_owned())]),
            analyzer_version: None,
        };
        index.supports(column, operator)
            && check_target(table, column, *target).is_ok()
            && check_sai(table, column, &index, &mut Vec::new()).is_ok()
    };
    let target = [Simple, Full, Values, Keys, Entries].into_iter().find(is_suitable)?;
    let name = table_name(table);
    Some(format!("CREATE INDEX ON {name} ({}) USING 'sai'", target.format(column)))
}

/// Returns the class and the options of a custom index, and nothing for a plain one.
fn options(statement: &CreateIndex, properties: &Properties) -> Result<BTreeMap<String, String>> {
    let class = statement.class.as_deref().unwrap_or(LEGACY_CLASS);
    if !statement.custom && class.eq_ignore_ascii_case(LEGACY_CLASS) {
        if !properties.is_empty() {
            return Err(Error::invalid("Cannot specify options for a non-CUSTOM index"));
        }
        return Ok(BTreeMap::new());
    }
    let mut options = properties.map("options")?.cloned().unwrap_or_default();
    for reserved in [Index::CLASS_OPTION, Index::TARGET_OPTION] {
        if options.contains_key(reserved) {
            return Err(Error::invalid(format!("Cannot specify {reserved} as a CUSTOM option")));
        }
    }
    options.insert(Index::CLASS_OPTION.to_owned(), class.to_owned());
    Ok(options)
}

/// Returns whether Helenus has the class that `statement` names.
pub(crate) fn has_known_index_class(statement: &CreateIndex) -> bool {
    scylla::is_vector_index(statement) || index_class(statement.class.as_ref()).is_ok()
}

fn index_class(class_name: Option<&String>) -> Result<IndexClass> {
    match class_name.map(String::as_str) {
        None => Ok(IndexClass::Legacy),
        Some(SASI_CLASS) => Ok(IndexClass::Sasi),
        Some(SAI_CLASS) => Ok(IndexClass::Sai),
        Some(name) if SAI_ALIASES.iter().any(|alias| alias.eq_ignore_ascii_case(name)) => {
            Ok(IndexClass::Sai)
        }
        Some(name) => Err(Error::config(format!("Unable to find custom indexer class '{name}'"))),
    }
}

pub(super) fn default_name(table: &Table, column: &Column) -> String {
    let mut name = format!("{}_{}_idx", table.name, column.name);
    name.retain(|c| c.is_ascii_alphanumeric() || c == '_');
    name
}

/// Resolves the statement's target. The grammar allows any number, but no class supports that.
fn single_target<'t>(
    table: &'t Table,
    statement: &CreateIndex,
    targets: &[ast::IndexTarget],
    class: &Result<IndexClass>,
) -> Result<(&'t Column, IndexTarget)> {
    let targets = targets.iter().map(|target| resolve_target(table, target));
    let targets = targets.collect::<Result<Vec<_>>>()?;
    if let [(column, target)] = targets[..] {
        check_target(table, column, target)?;
        return Ok((column, target));
    }
    let is_custom = !matches!(class, Ok(IndexClass::Legacy));
    let mut seen = BTreeSet::new();
    if is_custom && let Some((column, _)) = targets.iter().find(|(c, _)| !seen.insert(c.id)) {
        let name = &column.name;
        return Err(Error::invalid(format!("Duplicate column '{name}' in index target list")));
    }
    if is_custom {
        targets.iter().try_for_each(|(column, target)| check_target(table, column, *target))?;
        if let Some(name) = &statement.name {
            check_index_name(name.as_str())?;
        }
    }
    let list: Vec<String> = targets.iter().map(|(column, target)| target.format(column)).collect();
    let list = list.join(", ");
    Err(match (class.clone()?, targets.is_empty()) {
        (IndexClass::Legacy, true) => {
            Error::invalid("Only CUSTOM indexes can be created without specifying a target column")
        }
        (IndexClass::Legacy, false) => {
            Error::invalid("Only CUSTOM indexes support multiple columns")
        }
        (IndexClass::Sai, true) => Error::invalid("Failed to retrieve target column for: "),
        (IndexClass::Sai, false) => Error::invalid(format!(
            "A storage-attached index cannot be created over multiple columns: {list}"
        )),
        (IndexClass::Sasi, _) => {
            Error::config(format!("failed to retrieve target column for: {list}"))
        }
    })
}

fn resolve_target<'t>(
    table: &'t Table,
    target: &ast::IndexTarget,
) -> Result<(&'t Column, IndexTarget)> {
    let (_, column) = find_column(table, target.column.as_str())?;
    let target = match target.kind {
        IndexTargetKind::Simple if column.ty.is_collection() && !column.descending => {
            IndexTarget::Values
        }
        IndexTargetKind::Simple => IndexTarget::Simple,
        IndexTargetKind::Values => IndexTarget::Values,
        IndexTargetKind::Keys => IndexTarget::Keys,
        IndexTargetKind::Entries => IndexTarget::Entries,
        IndexTargetKind::Full => IndexTarget::Full,
    };
    Ok((column, target))
}

fn check_target(table: &Table, column: &Column, target: IndexTarget) -> Result<()> {
    super::compact::check_indexable(table, column)?;
    let name = &column.name;
    let ty = &column.ty;
    let function = target.function();
    let is_frozen_collection = ty.is_collection() && !ty.is_multi_cell();
    let message = if ty.contains_duration() && !ty.is_vector() {
        format!(
            "Secondary indexes are not supported on {}",
            duration_subject(ty, "duration columns")
        )
    } else if column.kind == ColumnKind::PartitionKey && table.partition_key.len() == 1 {
        format!("Cannot create secondary index on the only partition key column {name}")
    } else if is_frozen_collection && target != IndexTarget::Full {
        format!(
            "Cannot create {function}() index on frozen column {name}. Frozen collections are \
             immutable and must be fully indexed by using the 'full({})' modifier",
            maybe_quote(name)
        )
    } else if !is_frozen_collection && target == IndexTarget::Full {
        "full() indexes can only be created on frozen collections".to_owned()
    } else if !ty.is_collection() && target != IndexTarget::Simple {
        format!(
            "Cannot create {function}() index on {name}. Non-collection columns only support \
             simple indexes"
        )
    } else if matches!(target, IndexTarget::Keys | IndexTarget::Entries)
        && !matches!(ty, CqlType::Map(..))
    {
        format!("Cannot create index on {function} of column {name} with non-map type")
    } else if ty.is_udt() && ty.is_multi_cell() {
        format!("Cannot create index on non-frozen UDT column {name}")
    } else {
        return Ok(());
    };
    Err(Error::invalid(message))
}

/// Rejects dropping or renaming an indexed column. `action` starts the error message.
pub(super) fn check_not_indexed(table: &Table, column: &Column, action: &str) -> Result<()> {
    let indexes = table.indexes.iter().filter(|index| index.column == column.id);
    let names: Vec<&str> = indexes.map(|index| index.name.as_str()).collect();
    if names.is_empty() {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "{action} column {} because it has dependent secondary indexes ({})",
        column.name,
        names.join(", ")
    )))
}
