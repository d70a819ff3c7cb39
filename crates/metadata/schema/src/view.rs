//! Materialized views: their definitions, and the mapping between their keys and the base table's.
//!
//! A view is a stored [`Table`] whose columns have the ids of the base table's. Its stored rows are
//! only *pointers*: the view's primary key and a row marker (docs/build/views.md).
//!
//! Some types have equal values with different bytes, such as the decimals `1.0` and `1.00`.
//! Partition keys compare bytes and clustering positions compare values, so a column that moves
//! from one to the other needs care:
//!
//! - A base clustering column has its canonical form in the view's partition key. Any write to a
//!   row may change the form that the base table returns, without writing a pointer.
//! - If a base partition key column is not canonical in the view's position, the position gets one
//!   more component before its terminator: the base partition key, as a blob.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use cql_lite::ast::{BooleanExpression, Relation, RelationTarget, Statement};
use cql_lite::types::key::clustering::{self, ClusteringReader, KeyColumn};
use cql_lite::types::key::{KeyReader, decode_component, encode_component, needs_original_key};
use cql_lite::types::names::maybe_quote;
use cql_lite::types::order::{try_compare, try_equal};
use cql_lite::types::{CqlType, cost, partition_key, serialization};
use helenus_filter::matches_wildcards;
use helenus_platform::encoding;
use helenus_platform::meter::Meter;
use helenus_request::error::{Error, Result};
use helenus_storage::model::position::POSITION_BYTES_MAX;
use helenus_storage::model::{ColumnId, TableId};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use rpds::RedBlackTreeMapSync;
use smallvec::SmallVec;

use crate::difference::changed_entries;
use crate::{Column, Schema, SchemaError, Table, ViewFilter};

/// The cost of testing a restriction and of deriving a key, apart from their values, in nanoseconds.
const RESTRICTION_COST: usize = 50;
const KEY_COST: usize = 500;

/// The part of a materialized view's definition that an ordinary table lacks.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct View {
    /// The name of the base table, in the same keyspace. A restore assigns new ids.
    #[n(0)]
    pub base: String,
    /// Whether the view was defined with `SELECT *`, and so gains the base table's new columns.
    #[n(1)]
    pub includes_all_columns: bool,
    /// The `WHERE` clause, as `DESCRIBE` prints it.
    #[n(2)]
    pub where_clause: String,
    /// The relations that a row must satisfy, except `IS NOT NULL` on the view's key. Those with
    /// `OR` are in postfix notation, so that decoding does not recurse.
    #[cbor(n(3), decode_with = "encoding::strict")]
    pub restrictions: Vec<ViewRestriction>,
}

/// A relation on columns of the base table, with its terms evaluated.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct ViewRestriction {
    /// One column, or the columns of a multi-column relation.
    #[n(0)]
    pub columns: Vec<ColumnId>,
    /// The operator.
    #[n(1)]
    pub operator: ViewOperator,
    /// The right-hand sides, each with a serialized value per column. The relation holds if it
    /// holds for one of them, so `IN` is `=` with several.
    #[n(2)]
    pub operands: Vec<Vec<ByteVec>>,
    /// Whether a row must fail the test instead, as for `!=` and `NOT IN`.
    #[n(3)]
    pub is_negated: bool,
}

/// The operator of a [`ViewRestriction`]. Tuples compare by value, whatever the clustering order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ViewOperator {
    /// `=` or `IN`
    #[n(0)]
    Equal,
    /// `<`
    #[n(1)]
    Less,
    /// `<=`
    #[n(2)]
    LessOrEqual,
    /// `>`
    #[n(3)]
    Greater,
    /// `>=`
    #[n(4)]
    GreaterOrEqual,
    /// `CONTAINS`
    #[n(5)]
    Contains,
    /// `CONTAINS KEY`
    #[n(6)]
    ContainsKey,
    /// `LIKE 'text%'`
    #[n(7)]
    StartsWith,
    /// `LIKE '%text'`
    #[n(8)]
    EndsWith,
    /// `LIKE '%text%'`
    #[n(9)]
    HasSubstring,
    /// `map[key] = value`, whose operand is the key and the value. Only outside the view's key.
    #[n(10)]
    Entry,
    /// `IS NULL`, without operands. Only outside the view's key.
    #[n(11)]
    IsNull,
    /// `LIKE` with a pattern of [`LikeKind::Wildcards`](helenus_filter::LikeKind::Wildcards).
    #[n(12)]
    Wildcards,
    /// Replaces the two preceding conditions by their disjunction. It has no columns.
    #[n(13)]
    Or,
    /// Replaces the two preceding conditions by their conjunction. It has no columns.
    #[n(14)]
    And,
}

/// Maximum depth of the conditions of a view. The parser's limit keeps a valid one below 40.
const DEPTH_MAX: usize = 64;

impl View {
    /// Formats a `WHERE` clause without its keyword. `rename` returns a column's new name, if any.
    pub fn format_relations(
        mut relations: Vec<Relation>,
        rename: impl Fn(&str) -> Option<String>,
    ) -> String {
        for relation in &mut relations {
            rename_columns(relation, &rename);
        }
        let relations: Vec<String> = relations.iter().map(Relation::to_string).collect();
        relations.join(" AND ")
    }

    /// Returns the conditions that must all hold, or `None` if the postfix notation is malformed.
    fn conditions(&self) -> Option<Vec<BooleanExpression<&ViewRestriction>>> {
        let mut stack: Vec<(BooleanExpression<_>, usize)> = Vec::new();
        for restriction in &self.restrictions {
            if !matches!(restriction.operator, ViewOperator::Or | ViewOperator::And) {
                stack.push((BooleanExpression::Leaf(restriction), 0));
                continue;
            }
            let is_or = restriction.operator == ViewOperator::Or;
            let mut operands = Vec::new();
            let mut depth = 0;
            for (operand, operand_depth) in stack.split_off(stack.len().checked_sub(2)?) {
                let is_merged = match operand {
                    BooleanExpression::Leaf(_) => false,
                    BooleanExpression::Or(_) => is_or,
                    BooleanExpression::And(_) => !is_or,
                };
                depth = depth.max(operand_depth + usize::from(!is_merged));
                operands.push(operand);
            }
            if depth > DEPTH_MAX {
                return None;
            }
            let combine = if is_or { BooleanExpression::any } else { BooleanExpression::all };
            stack.push((combine(operands), depth));
        }
        Some(stack.into_iter().map(|(condition, _)| condition).collect())
    }
}

fn rename_columns(relation: &mut Relation, rename: &dyn Fn(&str) -> Option<String>) {
    let columns = match relation {
        Relation::CustomIndex { .. } => return,
        Relation::Disjunction(expression) => {
            **expression = expression.map(|leaf| {
                let mut leaf = leaf.clone();
                rename_columns(&mut leaf, rename);
                leaf
            });
            return;
        }
        Relation::Predicate { target, .. } => match target {
            RelationTarget::Column(column) | RelationTarget::Element { column, .. } => {
                std::slice::from_mut(column)
            }
            RelationTarget::Tuple { columns, .. } | RelationTarget::Token { columns, .. } => {
                columns.as_mut_slice()
            }
        },
    };
    for column in columns {
        if let Some(name) = rename(&column.name) {
            column.name = name;
        }
        column.quoted = maybe_quote(&column.name) != column.name;
    }
}

impl ViewRestriction {
    /// Tests the types and values of the restricted columns.
    fn matches(&self, values: &[(&CqlType, &[u8])], meter: &Meter) -> Result<bool> {
        let bytes: usize = values.iter().map(|(_, value)| value.len()).sum();
        meter.charge(RESTRICTION_COST + bytes)?;
        for operand in &self.operands {
            let ordering = || -> Result<std::cmp::Ordering> {
                for ((ty, value), operand) in values.iter().zip(operand) {
                    let ordering = try_compare(ty, value, operand, meter)?;
                    if ordering.is_ne() {
                        return Ok(ordering);
                    }
                }
                Ok(std::cmp::Ordering::Equal)
            };
            let mut texts = values.iter().zip(operand).map(|((_, value), text)| (*value, &**text));
            let holds = match self.operator {
                ViewOperator::StartsWith => texts.all(|(value, text)| value.starts_with(text)),
                ViewOperator::EndsWith => texts.all(|(value, text)| value.ends_with(text)),
                ViewOperator::HasSubstring => {
                    texts.all(|(value, text)| memchr::memmem::find(value, text).is_some())
                }
                ViewOperator::Equal => ordering()?.is_eq(),
                ViewOperator::Less => ordering()?.is_lt(),
                ViewOperator::LessOrEqual => ordering()?.is_le(),
                ViewOperator::Greater => ordering()?.is_gt(),
                ViewOperator::GreaterOrEqual => ordering()?.is_ge(),
                ViewOperator::Contains | ViewOperator::ContainsKey => {
                    self.contains(values, operand, meter)?
                }
                ViewOperator::Wildcards => match texts.next() {
                    Some((value, pattern)) => {
                        matches_wildcards(pattern, value, |cost| meter.charge(cost))?
                    }
                    None => false,
                },
                ViewOperator::Entry
                | ViewOperator::IsNull
                | ViewOperator::Or
                | ViewOperator::And => {
                    return Err(Error::server("a view's key has an unsupported restriction"));
                }
            };
            if holds {
                return Ok(!self.is_negated);
            }
        }
        Ok(self.is_negated)
    }

    fn contains(
        &self,
        values: &[(&CqlType, &[u8])],
        operand: &[ByteVec],
        meter: &Meter,
    ) -> Result<bool> {
        let ([(ty, collection)], [operand]) = (values, operand) else {
            return Err(Error::server("a view's CONTAINS restriction must have one column"));
        };
        if collection.is_empty() {
            return Ok(false);
        }
        let (ty, elements): (_, Vec<&[u8]>) = match ty.unfrozen() {
            CqlType::List(ty) | CqlType::Set(ty) => (
                ty,
                serialization::nullable_list_elements(collection)?.into_iter().flatten().collect(),
            ),
            CqlType::Map(key_type, value_type) => {
                let (keys, values) = serialization::map_entries(collection)?.into_iter().unzip();
                let is_key = self.operator == ViewOperator::ContainsKey;
                if is_key { (key_type, keys) } else { (value_type, values) }
            }
            _ => {
                return Err(Error::server("a view's CONTAINS restriction must be on a collection"));
            }
        };
        for element in elements {
            if try_equal(ty, element, operand, meter)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The primary key of a row, as the storage engine encodes it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowKey {
    /// The serialized partition key, without its token.
    pub partition: Vec<u8>,
    /// The row's position, including its terminator.
    pub clustering: Vec<u8>,
}

/// The base row to which a pointer refers, as adjacent ranges of a buffer, in this order.
#[derive(Debug, Clone)]
pub struct PointerTarget {
    /// The serialized partition key.
    pub partition: Range<usize>,
    /// The row's position.
    pub clustering: Range<usize>,
    /// The pointer's value of [`ViewMapping::key_column`]. Empty if there is no such column.
    pub key_value: Range<usize>,
    /// Whether the pointer's position needs no extra component for the base partition key.
    pub is_canonical: bool,
}

/// Converts between the primary keys of a view and of its base table.
///
/// A base row matches a pointer if it is live and its [`view_key`](Self::view_key) is the pointer's
/// key.
#[derive(Debug)]
pub struct ViewMapping {
    /// The view.
    pub view: Arc<Table>,
    /// Its base table.
    pub base: Arc<Table>,
    key_column: Option<Column>,
    /// For each primary key column of the view, its index among the *base values*: those of the
    /// base table's primary key columns, and then that of `key_column`.
    sources: Vec<usize>,
    /// Each restriction on the view's key, with the indexes of its columns among the base values.
    restrictions: Vec<(ViewRestriction, Vec<usize>)>,
    filter: Option<ViewFilter>,
}

impl ViewMapping {
    /// Returns `None` unless `view` is a view whose primary key consists of that of `base` and at
    /// most one of its regular columns.
    pub fn new(view: Arc<Table>, base: Arc<Table>) -> Option<ViewMapping> {
        let key_len = base.primary_key().count();
        let key_index = |id: ColumnId| base.primary_key().position(|column| column.id == id);
        let mut key_column = None;
        let mut sources = Vec::new();
        for column in view.primary_key() {
            let source = key_index(column.id).unwrap_or(key_len);
            if sources.contains(&source) {
                return None;
            }
            if source == key_len {
                key_column = Some(base.regulars.iter().find(|c| c.id == column.id)?.clone());
            }
            sources.push(source);
        }
        if sources.len() != key_len + usize::from(key_column.is_some()) {
            return None;
        }
        let value_index =
            |id: &ColumnId| base.primary_key().chain(&key_column).position(|c| c.id == *id);
        let mut restrictions = Vec::new();
        let mut outside_key = Vec::new();
        for condition in view.view.as_ref()?.conditions()? {
            if let BooleanExpression::Leaf(restriction) = condition
                && let Some(indexes) = restriction.columns.iter().map(value_index).collect()
            {
                restrictions.push((restriction.clone(), indexes));
            } else {
                outside_key.push(condition);
            }
        }
        let mut filter = None;
        if !outside_key.is_empty() {
            filter = Some(ViewFilter::new(&base, &outside_key)?);
        }
        Some(ViewMapping { view, base, key_column, sources, restrictions, filter })
    }

    /// Returns the restrictions with `OR` or outside the view's key, which only reads apply.
    pub fn filter(&self) -> Option<&ViewFilter> {
        self.filter.as_ref()
    }

    /// Iterates over the base table's columns that the view compares with a value.
    pub fn restricted_columns(&self) -> impl Iterator<Item = &Column> {
        let restrictions = self.view.view.iter().flat_map(|view| &view.restrictions);
        let ids = restrictions.flat_map(|restriction| &restriction.columns);
        ids.filter_map(|id| self.base.column_by_id(*id))
    }

    /// Returns the base table's regular column in the view's primary key, if there is one.
    pub fn key_column(&self) -> Option<&Column> {
        self.key_column.as_ref()
    }

    /// Returns the key of a base row's pointer, or `None` if the row has none. This ignores
    /// [`Self::filter`]. `key_value` is the live value of [`Self::key_column`].
    ///
    /// As in Cassandra, the partition key is empty if it consists of one empty value.
    ///
    /// # Errors
    ///
    /// An invalid request if the key is too long, and a server error if the base key is malformed.
    /// Also fails if the work exceeds a limit of `meter`.
    pub fn view_key(
        &self,
        base_partition_key: &[u8],
        base_clustering: &[u8],
        key_value: Option<&[u8]>,
        meter: &Meter,
    ) -> Result<Option<RowKey>> {
        if self.key_column.is_some() && key_value.is_none() {
            return Ok(None);
        }
        let clustering_values = decode_clustering(&self.base, base_clustering, None)?;
        let Some(values) = self.base_values(base_partition_key, &clustering_values, key_value)?
        else {
            return Ok(None);
        };
        let value_cost = |(ty, value): &TypedValue<'_>| value.len() + cost::key(ty, value.len());
        meter.charge(KEY_COST + 2 * values.iter().map(value_cost).sum::<usize>())?;
        for (restriction, indexes) in &self.restrictions {
            let restricted: Vec<_> = select(&values, indexes).collect();
            if !restriction.matches(&restricted, meter)? {
                return Ok(None);
            }
        }

        let (partition_sources, clustering_sources) = self.split_sources();
        let components: Vec<_> = select(&values, partition_sources).map(|(_, v)| v).collect();
        let partition = partition_key::compose(&components).map_err(|_| self.too_long_error())?;

        let mut position = Vec::new();
        let mut needs_base_key = false;
        let columns = self.view.clustering.iter().zip(clustering_sources);
        for ((column, source), (ty, value)) in columns.zip(select(&values, clustering_sources)) {
            if value.len() > partition_key::PARTITION_KEY_BYTES_MAX {
                return Err(self.too_long_error());
            }
            encode_component(ty, Some(value), column.descending, &mut position)?;
            needs_base_key |=
                *source < self.base.partition_key.len() && needs_original_key(ty, value);
        }
        if needs_base_key {
            encode_component(&CqlType::Blob, Some(base_partition_key), false, &mut position)?;
        }
        position.push(clustering::ROW);
        if position.len() > POSITION_BYTES_MAX {
            return Err(self.too_long_error());
        }
        Ok(Some(RowKey { partition, clustering: position }))
    }

    /// Returns the key of the base row that a pointer refers to.
    ///
    /// # Errors
    ///
    /// Fails if the pointer's key is malformed.
    pub fn base_key(&self, view_partition_key: &[u8], view_clustering: &[u8]) -> Result<RowKey> {
        let mut out = Vec::new();
        let target = self.target(view_partition_key, view_clustering, &mut Vec::new(), &mut out)?;
        let copy = |range: Range<usize>| out.get(range).unwrap_or_default().to_vec();
        Ok(RowKey { partition: copy(target.partition), clustering: copy(target.clustering) })
    }

    /// Like [`Self::base_key`], but appends to `out`, and reuses `scratch` for the decoded values.
    ///
    /// # Errors
    ///
    /// Fails if the pointer's key is malformed.
    pub fn target(
        &self,
        view_partition_key: &[u8],
        view_clustering: &[u8],
        scratch: &mut Vec<u8>,
        out: &mut Vec<u8>,
    ) -> Result<PointerTarget> {
        let (partition_sources, clustering_sources) = self.split_sources();
        // The start and end of each base value in `scratch`.
        let mut ranges: SmallVec<(usize, usize), 8> =
            std::iter::repeat_n((0, 0), self.sources.len()).collect();
        let mut end = 0;
        let mut end_value = |source: &usize, scratch: &[u8]| {
            if let Some(range) = ranges.get_mut(*source) {
                *range = (end, scratch.len());
            }
            end = scratch.len();
        };
        scratch.clear();
        if let [source] = partition_sources {
            scratch.extend_from_slice(view_partition_key);
            end_value(source, scratch);
        } else {
            let components = split_partition_key(&self.view, view_partition_key)?;
            for (source, component) in partition_sources.iter().zip(components) {
                scratch.extend_from_slice(component);
                end_value(source, scratch);
            }
        }
        let mut reader = ClusteringReader::new(view_clustering, None)?;
        for (source, column) in clustering_sources.iter().zip(&self.view.clustering) {
            if !reader.next(key_column(column), scratch)? {
                return Err(Error::server("a pointer of a materialized view has a null key"));
            }
            end_value(source, scratch);
        }

        let value = |(start, end): &(usize, usize)| scratch.get(*start..*end).unwrap_or_default();
        let (components, others) = ranges.split_at(self.base.partition_key.len());
        let start = out.len();
        let is_canonical = reader.at_end();
        if !is_canonical {
            reader.next(KeyColumn { ty: &CqlType::Blob, descending: false }, out)?;
        } else if let [component] = components {
            out.extend_from_slice(value(component));
        } else {
            let components: SmallVec<&[u8], 4> = components.iter().map(value).collect();
            out.extend(partition_key::compose(&components).map_err(|_| self.too_long_error())?);
        }
        let partition = start..out.len();
        for (column, range) in self.base.clustering.iter().zip(others) {
            encode_component(&column.ty, Some(value(range)), column.descending, out)?;
        }
        out.push(clustering::ROW);
        let position = partition.end..out.len();
        if let Some(range) = others.get(self.base.clustering.len()) {
            out.extend_from_slice(value(range));
        }
        let key_value = position.end..out.len();
        Ok(PointerTarget { partition, clustering: position, key_value, is_canonical })
    }

    /// Returns the original key of the view's row for a base row: the client's form of the view's
    /// clustering values, if one of them is not canonical. Pointers do not store it.
    ///
    /// # Errors
    ///
    /// Fails if the base key is malformed.
    pub fn original_key(
        &self,
        base_partition_key: &[u8],
        base_clustering: &[u8],
        base_original_key: Option<&[u8]>,
        key_value: Option<&[u8]>,
    ) -> Result<Option<Vec<u8>>> {
        let clustering_values = decode_clustering(&self.base, base_clustering, base_original_key)?;
        let values = self.base_values(base_partition_key, &clustering_values, key_value)?;
        let values = values.unwrap_or_default();
        let values: Vec<_> =
            select(&values, self.split_sources().1).map(|(_, value)| Some(value)).collect();
        let columns: Vec<_> = self.view.clustering.iter().map(key_column).collect();
        Ok(clustering::original_key(&columns, &values))
    }

    /// Returns the partition that holds the pointers for a partition key given by a client, or
    /// `None` if it is that key itself. See the module's documentation.
    ///
    /// # Errors
    ///
    /// Fails if the key is malformed.
    pub fn canonical_partition_key(&self, view_partition_key: &[u8]) -> Result<Option<Vec<u8>>> {
        let first_clustering = self.base.partition_key.len();
        let base_clustering = first_clustering..first_clustering + self.base.clustering.len();
        let components = split_partition_key(&self.view, view_partition_key)?;
        let columns = self.view.partition_key.iter().zip(&self.sources);
        let mut canonical = Vec::new();
        for ((column, source), component) in columns.zip(components) {
            if !base_clustering.contains(source) || !needs_original_key(&column.ty, component) {
                canonical.push(component.to_vec());
                continue;
            }
            let mut encoded = Vec::new();
            encode_component(&column.ty, Some(component), false, &mut encoded)?;
            let mut value = Vec::new();
            decode_component(&column.ty, &mut KeyReader::new(&encoded, false), &mut value)?;
            canonical.push(value);
        }
        let components: Vec<_> = canonical.iter().map(Vec::as_slice).collect();
        let key = partition_key::compose(&components).map_err(|_| self.too_long_error())?;
        Ok((key != view_partition_key).then_some(key))
    }

    /// Returns the base values with their types, or `None` if one is null.
    fn base_values<'a>(
        &'a self,
        base_partition_key: &'a [u8],
        clustering_values: &'a [Option<Vec<u8>>],
        key_value: Option<&'a [u8]>,
    ) -> Result<Option<Vec<TypedValue<'a>>>> {
        let components = split_partition_key(&self.base, base_partition_key)?;
        let values = components.into_iter().map(Some);
        let values =
            values.chain(clustering_values.iter().map(Option::as_deref)).chain([key_value]);
        let columns = self.base.primary_key().chain(&self.key_column);
        Ok(columns.zip(values).map(|(column, value)| Some((&column.ty, value?))).collect())
    }

    /// Returns the sources of the view's partition key and of its clustering key.
    fn split_sources(&self) -> (&[usize], &[usize]) {
        self.sources.split_at(self.view.partition_key.len())
    }

    fn too_long_error(&self) -> Error {
        Error::invalid(format!(
            "The row's key in materialized view {}.{} is longer than maximum of {} bytes. Write a \
             shorter value, or drop the view",
            self.view.keyspace,
            self.view.name,
            partition_key::PARTITION_KEY_BYTES_MAX
        ))
    }
}

type TypedValue<'a> = (&'a CqlType, &'a [u8]);

fn select<'a>(
    values: &'a [TypedValue<'a>],
    indexes: &'a [usize],
) -> impl Iterator<Item = TypedValue<'a>> {
    indexes.iter().filter_map(|index| values.get(*index).copied())
}

fn key_column(column: &Column) -> KeyColumn<'_> {
    KeyColumn { ty: &column.ty, descending: column.descending }
}

fn split_partition_key<'a>(table: &Table, key: &'a [u8]) -> Result<Vec<&'a [u8]>> {
    partition_key::split(key, table.partition_key.len())
        .map_err(|error| Error::server(format!("{}.{}: {error}", table.keyspace, table.name)))
}

fn decode_clustering(
    table: &Table,
    position: &[u8],
    original_key: Option<&[u8]>,
) -> Result<Vec<Option<Vec<u8>>>> {
    let mut reader = ClusteringReader::new(position, original_key)?;
    let mut values = Vec::with_capacity(table.clustering.len());
    for column in &table.clustering {
        let mut value = Vec::new();
        let is_present = reader.next(key_column(column), &mut value)?;
        values.push(is_present.then_some(value));
    }
    Ok(values)
}

/// The mappings of all views in a schema.
#[derive(Debug, Default)]
pub(crate) struct Views {
    by_id: BTreeMap<TableId, Arc<ViewMapping>>,
    by_base: BTreeMap<TableId, Vec<Arc<ViewMapping>>>,
}

impl Views {
    /// Derives the views of `schema`, given that `self` describes the tables `old`.
    pub(crate) fn updated(
        &self,
        old: &RedBlackTreeMapSync<TableId, Arc<Table>>,
        schema: &Schema,
    ) -> crate::error::Result<Views> {
        let mut ids: Vec<TableId> = self.by_id.keys().copied().collect();
        for entry in changed_entries(old, &schema.tables) {
            if entry.new.is_some_and(|table| table.is_view()) {
                ids.push(*entry.key);
            }
        }
        ids.sort();
        ids.dedup();

        let mut views = Views::default();
        for view in ids.into_iter().filter_map(|id| schema.table_by_id(id)) {
            let mapping = self.mapping_in(schema, view).ok_or_else(|| view.invalid_view_error())?;
            views.by_base.entry(mapping.base.id).or_default().push(Arc::clone(&mapping));
            views.by_id.insert(view.id, mapping);
        }
        Ok(views)
    }

    fn mapping_in(&self, schema: &Schema, view: &Arc<Table>) -> Option<Arc<ViewMapping>> {
        let base = schema.base_of(view)?;
        if let Some(old) = self.by_id.get(&view.id)
            && Arc::ptr_eq(&old.view, view)
            && Arc::ptr_eq(&old.base, base)
        {
            return Some(Arc::clone(old));
        }
        ViewMapping::new(Arc::clone(view), Arc::clone(base)).map(Arc::new)
    }
}

impl Table {
    /// Returns whether this is a materialized view.
    #[inline]
    pub fn is_view(&self) -> bool {
        self.view.is_some()
    }

    /// Returns this view with the current names, types and masks of the columns of `base`, and with
    /// its new regular columns if the view selects `*`. Returns `None` if a key column is missing.
    pub(crate) fn following_base(&self, base: &Table) -> Option<Table> {
        let base_columns: BTreeMap<ColumnId, &Column> =
            base.columns().map(|column| (column.id, column)).collect();
        let mut view = self.clone();
        let mut renames = BTreeMap::new();
        for column in view.partition_key.iter_mut().chain(&mut view.clustering) {
            let source = base_columns.get(&column.id)?;
            column.ty = source.ty.clone();
            if column.name != source.name {
                let old_name = std::mem::replace(&mut column.name, source.name.clone());
                renames.insert(old_name, source.name.clone());
            }
        }

        let definition = view.view.as_mut()?;
        if !renames.is_empty() {
            let text = format!("SELECT * FROM t WHERE {} ALLOW FILTERING", definition.where_clause);
            let Ok(Statement::Select(select)) = cql_lite::parse(&text) else { return None };
            definition.where_clause =
                View::format_relations(select.relations, |name| renames.get(name).cloned());
        }
        let includes_all_columns = definition.includes_all_columns;

        let key: BTreeSet<ColumnId> = self.primary_key().map(|column| column.id).collect();
        let regulars: BTreeSet<ColumnId> = self.regulars.iter().map(|column| column.id).collect();
        let is_regular =
            |id: &ColumnId| regulars.contains(id) || (includes_all_columns && !key.contains(id));
        view.regulars = base.regulars.iter().filter(|c| is_regular(&c.id)).cloned().collect();
        let masks = view.columns().filter_map(|c| Some((c.id, base.masks.get(&c.id)?.clone())));
        view.masks = masks.collect();
        Some(view)
    }

    pub(crate) fn invalid_view_error(&self) -> SchemaError {
        SchemaError::InvalidView(format!("{}.{}", self.keyspace, self.name))
    }
}

impl Schema {
    /// Returns whether any keyspace has a materialized view.
    #[inline]
    pub fn has_views(&self) -> bool {
        !self.views.by_id.is_empty()
    }

    /// Iterates over the materialized views, in the order of their ids.
    pub fn views(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.views.by_id.values().map(|mapping| &mapping.view)
    }

    /// Returns the views of a table, in the order of their ids.
    pub fn views_of(&self, base: TableId) -> &[Arc<ViewMapping>] {
        self.views.by_base.get(&base).map_or(&[], Vec::as_slice)
    }

    /// Returns the mapping of a view, or `None` for any other table.
    pub fn view_mapping(&self, view: TableId) -> Option<&Arc<ViewMapping>> {
        self.views.by_id.get(&view)
    }
}
