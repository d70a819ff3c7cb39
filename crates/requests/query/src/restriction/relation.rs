//! Compiles one `WHERE` relation: resolves its columns and compiles its terms.

use std::fmt::Display;

use cql_lite::ast::{self, CompareOperator, Identifier, InValues, Predicate, RelationTarget};
use cql_lite::types::CqlType;
use cql_lite::types::names::maybe_quote;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, IndexTarget, Table};

use super::filter::{Filter, FilterPredicate};
use super::index::custom_expression_error;
use super::slices::{ClusteringRestriction, ClusteringRestrictionKind as Kind, TupleBound};
use super::{ColumnRef, InTerms, SearchIndex};
use crate::names::{duration_subject, table_name};
use crate::term::{Receiver, Term, TermCompiler};

/// A compiled relation. A range in it has only one bound.
#[derive(Debug, Clone)]
pub(super) enum Relation {
    Single(ColumnRef, FilterPredicate),
    /// A relation on a tuple of consecutive clustering columns.
    Multi(ClusteringRestriction),
    /// A relation on the partition key's token.
    Token(FilterPredicate),
}

/// A tuple of values to compare several columns with.
#[derive(Debug, Clone)]
pub(crate) enum TupleTerm {
    /// One term per column.
    Components(Vec<Term>),
    /// One bind marker for the whole tuple, with the component types.
    Marker(Term, Vec<CqlType>),
}

/// Looks up a column by name, failing with Cassandra's error if it does not exist.
pub(crate) fn find_column<'t>(table: &'t Table, name: &str) -> Result<(ColumnRef, &'t Column)> {
    if let Some((index, column)) = table.find_column(name)
        && !table.is_hidden(column)
    {
        return Ok((ColumnRef { kind: column.kind, index }, column));
    }
    Err(Error::invalid(format!(
        "Undefined column name {} in table {}",
        maybe_quote(name),
        table_name(table)
    )))
}

/// Compiles a relation. `BETWEEN` yields two.
pub(super) fn compile(
    compiler: &mut TermCompiler<'_>,
    table: &Table,
    relation: &ast::Relation,
) -> Result<Vec<Relation>> {
    let (target, predicate) = match relation {
        ast::Relation::Predicate { target, predicate } => (target, predicate),
        ast::Relation::CustomIndex { index, .. } => {
            return Err(custom_expression_error(table, index));
        }
        ast::Relation::Disjunction(_) => return Err(unsupported_relation_error("OR", relation)),
    };
    if matches!(predicate, Predicate::IsNull | Predicate::IsNotNull) {
        return Err(Error::invalid(format!("Unsupported restriction: {relation}")));
    }
    match target {
        RelationTarget::Column(name) => {
            compile_single_column(compiler, table, name, predicate, relation)
        }
        RelationTarget::Element { column, key } => {
            compile_map_entry(compiler, table, column, key, predicate)
                .map(|relation| vec![relation])
        }
        RelationTarget::Tuple { columns, .. } => {
            compile_multi_column(compiler, table, columns, predicate, relation)
        }
        RelationTarget::Token { columns, .. } => {
            compile_token(compiler, table, columns, predicate, relation)
        }
    }
}

/// Compiles a relation that never selects partitions or slices: `IS [NOT] NULL`, or an operand of
/// `OR`.
pub(super) fn compile_filters(
    compiler: &mut TermCompiler<'_>,
    table: &Table,
    relation: &ast::Relation,
) -> Result<Vec<Filter>> {
    let relations = match relation {
        ast::Relation::Predicate {
            target: RelationTarget::Column(name),
            predicate: predicate @ (Predicate::IsNull | Predicate::IsNotNull),
        } => {
            let (column, _) = find_column(table, name.as_str())?;
            let test = match predicate {
                Predicate::IsNull => FilterPredicate::IsNull,
                _ => FilterPredicate::IsNotNull,
            };
            vec![Relation::Single(column, test)]
        }
        _ => compile(compiler, table, relation)?,
    };
    let mut filters = Vec::new();
    for compiled in relations {
        let Relation::Single(column, predicate) = compiled else {
            return Err(Error::invalid(format!(
                "OR supports only relations on single columns, not on tuples or tokens: {relation}"
            )));
        };
        // The filter copies the column's definition, and the types of the clustering columns before it.
        let preceding = if column.kind == ColumnKind::Clustering { column.index } else { 0 };
        for definition in table.clustering.iter().take(preceding).chain(column.definition(table)) {
            compiler.charge_node(&definition.name, &definition.ty)?;
        }
        filters.extend(Filter::new(table, column, predicate));
    }
    Ok(filters)
}

fn unsupported_relation_error(operator: &str, relation: &dyn Display) -> Error {
    Error::invalid(format!("Unsupported \"{operator}\" relation: {relation}"))
}

/// Returns the operator as it appears in Cassandra's messages.
fn operator_name(predicate: &Predicate) -> &'static str {
    match predicate {
        Predicate::Compare { operator, .. } => operator.symbol(),
        Predicate::Between { .. } => "BETWEEN",
        Predicate::In(_) => "IN",
        Predicate::Contains(_) => "CONTAINS",
        Predicate::ContainsKey(_) => "CONTAINS KEY",
        Predicate::NotIn(_) => "NOT IN",
        Predicate::NotContains(_) => "NOT CONTAINS",
        Predicate::NotContainsKey(_) => "NOT CONTAINS KEY",
        Predicate::Like(_) => "LIKE",
        Predicate::MatchesAny(_) => "BM25",
        Predicate::MatchesAll(_) => ":",
        Predicate::IsNotNull => "IS NOT",
        Predicate::IsNull => "IS",
    }
}

fn check_column(column: &Column, predicate: &Predicate) -> Result<()> {
    let name = &column.name;
    let ty = &column.ty;
    let operator = operator_name(predicate);
    let tests_keys = matches!(predicate, Predicate::ContainsKey(_) | Predicate::NotContainsKey(_));
    if tests_keys && !matches!(ty.unfrozen(), CqlType::Map(..)) {
        return Err(Error::invalid(format!("Cannot use {operator} on non-map column {name}")));
    }
    let is_contains =
        tests_keys || matches!(predicate, Predicate::Contains(_) | Predicate::NotContains(_));
    if is_contains && !ty.is_collection() {
        return Err(Error::invalid(format!(
            "Cannot use {operator} on non-collection column {name}"
        )));
    }
    if ty.is_udt() && ty.is_multi_cell() {
        return Err(Error::invalid(format!(
            "Non-frozen UDT column '{name}' ({ty}) cannot be restricted by any relation"
        )));
    }
    if ty.is_collection() && ty.is_multi_cell() && !is_contains {
        return Err(Error::invalid(format!(
            "Collection column '{name}' ({ty}) cannot be restricted by a '{operator}' relation"
        )));
    }
    let is_slice = matches!(predicate, Predicate::Between { .. } | Predicate::NotIn(_))
        || matches!(predicate, Predicate::Compare { operator, .. }
            if !matches!(operator, CompareOperator::Equal | CompareOperator::NotEqual));
    if is_slice && ty.contains_duration() {
        let subject = duration_subject(ty, "duration columns");
        return Err(Error::invalid(format!("Slice restrictions are not supported on {subject}")));
    }
    Ok(())
}

/// Returns the receiver for a collection's key, or for its value or element.
pub(crate) fn element_receiver(column: &Column, is_key: bool) -> Receiver {
    let subject = if is_key { "key" } else { "value" };
    let ty = match column.ty.unfrozen() {
        CqlType::Map(key, _) if is_key => key,
        CqlType::List(element) | CqlType::Set(element) | CqlType::Map(_, element) => element,
        other => other,
    };
    Receiver::part(subject, &column.name, ty)
}

fn compile_single_column(
    compiler: &mut TermCompiler<'_>,
    table: &Table,
    name: &Identifier,
    predicate: &Predicate,
    relation: &ast::Relation,
) -> Result<Vec<Relation>> {
    let (column_ref, column) = find_column(table, name.as_str())?;
    check_column(column, predicate)?;
    let receiver = Receiver::column(column);
    let target = match predicate {
        Predicate::ContainsKey(_) | Predicate::NotContainsKey(_) => IndexTarget::Keys,
        _ => IndexTarget::Values,
    };
    let element = || element_receiver(column, target == IndexTarget::Keys);
    let predicates = match predicate {
        Predicate::Contains(term) | Predicate::ContainsKey(term) => {
            vec![FilterPredicate::Equal(target, compiler.compile(term, &element())?)]
        }
        Predicate::NotContains(term) | Predicate::NotContainsKey(term) => {
            vec![FilterPredicate::NotContains(target, compiler.compile(term, &element())?)]
        }
        Predicate::Like(term) => vec![FilterPredicate::Like(compiler.compile(term, &receiver)?)],
        Predicate::MatchesAny(query) | Predicate::MatchesAll(query) => {
            SearchIndex::for_text(table, column)?;
            let query = compiler.compile(query, &Receiver::new(&column.name, CqlType::Text))?;
            let requires_all = matches!(predicate, Predicate::MatchesAll(_));
            vec![FilterPredicate::Text { query, requires_all }]
        }
        other => scalar_predicates(compiler, &receiver, other, relation)?,
    };
    for test in &predicates {
        let terms = match test {
            FilterPredicate::Equal(IndexTarget::Simple, term)
            | FilterPredicate::Like(term)
            | FilterPredicate::Range(Some((term, _)), _)
            | FilterPredicate::Range(_, Some((term, _))) => std::slice::from_ref(term),
            FilterPredicate::In(InTerms::List(terms))
            | FilterPredicate::NotIn(InTerms::List(terms)) => terms,
            _ => &[],
        };
        for term in terms.iter() {
            compiler.markers.record_column_value(column, term);
        }
    }
    Ok(predicates.into_iter().map(|test| Relation::Single(column_ref, test)).collect())
}

/// Compiles a comparison, `BETWEEN`, `[NOT] IN` or `IS [NOT] NULL` on a single value. `IN` with one
/// value is `=`.
pub(crate) fn scalar_predicates(
    compiler: &mut TermCompiler<'_>,
    receiver: &Receiver,
    predicate: &Predicate,
    relation: &dyn Display,
) -> Result<Vec<FilterPredicate>> {
    Ok(vec![match predicate {
        Predicate::Compare { operator, value } => {
            let term = compiler.compile(value, receiver)?;
            match operator {
                CompareOperator::Less => FilterPredicate::Range(None, Some((term, false))),
                CompareOperator::LessOrEqual => FilterPredicate::Range(None, Some((term, true))),
                CompareOperator::Greater => FilterPredicate::Range(Some((term, false)), None),
                CompareOperator::GreaterOrEqual => FilterPredicate::Range(Some((term, true)), None),
                CompareOperator::Equal => FilterPredicate::Equal(IndexTarget::Simple, term),
                CompareOperator::NotEqual => FilterPredicate::NotIn(InTerms::List(vec![term])),
            }
        }
        Predicate::Between { low, high } => {
            let low = compiler.compile(low, receiver)?;
            let high = compiler.compile(high, receiver)?;
            return Ok(vec![
                FilterPredicate::Range(Some((low, true)), None),
                FilterPredicate::Range(None, Some((high, true))),
            ]);
        }
        Predicate::In(values) => match in_terms(compiler, receiver, values)? {
            InTerms::List(mut terms) if terms.len() == 1 => {
                FilterPredicate::Equal(IndexTarget::Simple, terms.swap_remove(0))
            }
            terms => FilterPredicate::In(terms),
        },
        Predicate::NotIn(values) => FilterPredicate::NotIn(in_terms(compiler, receiver, values)?),
        Predicate::IsNull => FilterPredicate::IsNull,
        Predicate::IsNotNull => FilterPredicate::IsNotNull,
        other => return Err(unsupported_relation_error(operator_name(other), relation)),
    }])
}

/// Compiles the right-hand side of an `IN` on a single value.
pub(crate) fn in_terms(
    compiler: &mut TermCompiler<'_>,
    receiver: &Receiver,
    values: &InValues,
) -> Result<InTerms> {
    Ok(match values {
        InValues::List(terms) => {
            let terms = terms.iter().map(|term| compiler.compile(term, receiver));
            InTerms::List(terms.collect::<Result<_>>()?)
        }
        InValues::Marker(marker) => {
            let list = CqlType::List(Box::new(receiver.ty.clone())).canonical();
            let list = Receiver::new(format!("in({})", receiver.name), list);
            compiler.compile_marker(marker, &list);
            InTerms::Marker { index: marker.index, element: receiver.ty.clone() }
        }
    })
}

fn compile_map_entry(
    compiler: &mut TermCompiler<'_>,
    table: &Table,
    name: &Identifier,
    key: &ast::Term,
    predicate: &Predicate,
) -> Result<Relation> {
    let (column_ref, column) = find_column(table, name.as_str())?;
    let name = &column.name;
    match column.ty.unfrozen() {
        CqlType::List(_) => {
            return Err(Error::invalid(format!(
                "Indexes on list entries ({name}[index] = value) are not currently supported."
            )));
        }
        CqlType::Map(..) => {}
        _ => return Err(Error::invalid(format!("Column {name} cannot be used as a map"))),
    }
    let (entry_predicate, value): (fn(Term, Term) -> FilterPredicate, _) = match predicate {
        Predicate::Compare { operator: CompareOperator::Equal, value } => {
            (FilterPredicate::Entry, value)
        }
        Predicate::Compare { operator: CompareOperator::NotEqual, value } => {
            (FilterPredicate::UnequalEntry, value)
        }
        _ => return Err(Error::invalid("Only = and != relations are supported on map entries")),
    };
    let key = compiler.compile(key, &element_receiver(column, true))?;
    let value = compiler.compile(value, &element_receiver(column, false))?;
    Ok(Relation::Single(column_ref, entry_predicate(key, value)))
}

/// Resolves the columns of a tuple, which must be consecutive clustering columns.
fn tuple_columns<'t>(
    table: &'t Table,
    names: &[Identifier],
    relation: &ast::Relation,
) -> Result<(usize, Vec<&'t Column>)> {
    let mut columns: Vec<&Column> = Vec::with_capacity(names.len());
    let mut first = 0;
    for name in names {
        let (column_ref, column) = find_column(table, name.as_str())?;
        if !matches!(column.kind, ColumnKind::Clustering) {
            return Err(Error::invalid(format!(
                "Multi-column relations can only be applied to clustering columns but was applied \
                 to: {}",
                column.name
            )));
        }
        if columns.iter().any(|seen| seen.name == column.name) {
            return Err(Error::invalid(format!(
                "Column \"{}\" appeared twice in a relation: {relation}",
                column.name
            )));
        }
        match columns.last() {
            None => first = column_ref.index,
            Some(previous) if previous.position + 1 != column.position => {
                return Err(Error::invalid(format!(
                    "Clustering columns must appear in the PRIMARY KEY order in multi-column \
                     relations: {relation}"
                )));
            }
            Some(_) => {}
        }
        columns.push(column);
    }
    Ok((first, columns))
}

fn tuple_term(
    compiler: &mut TermCompiler<'_>,
    columns: &[&Column],
    term: &ast::Term,
) -> Result<TupleTerm> {
    let types: Vec<CqlType> = columns.iter().map(|column| column.ty.clone()).collect();
    match term {
        ast::Term::Tuple(tuple) => {
            if tuple.elements.len() != columns.len() {
                return Err(Error::invalid(format!(
                    "Expected {} elements in value tuple, but got {}: {term}",
                    columns.len(),
                    tuple.elements.len()
                )));
            }
            let pairs = tuple.elements.iter().zip(columns);
            let components =
                pairs.map(|(term, column)| compiler.compile(term, &Receiver::column(column)));
            Ok(TupleTerm::Components(components.collect::<Result<_>>()?))
        }
        ast::Term::Marker(marker) => {
            let receiver =
                Receiver::new(tuple_name(columns), CqlType::Tuple(types.clone()).canonical());
            Ok(TupleTerm::Marker(compiler.compile_marker(marker, &receiver), types))
        }
        other => Err(Error::invalid(format!("Invalid tuple literal: {other}"))),
    }
}

/// Returns the name of a multi-column bind marker, such as `(a,b)`.
fn tuple_name(columns: &[&Column]) -> String {
    let names: Vec<&str> = columns.iter().map(|column| column.name.as_str()).collect();
    format!("({})", names.join(","))
}

fn compile_multi_column(
    compiler: &mut TermCompiler<'_>,
    table: &Table,
    names: &[Identifier],
    predicate: &Predicate,
    relation: &ast::Relation,
) -> Result<Vec<Relation>> {
    let (first, columns) = tuple_columns(table, names, relation)?;
    let count = columns.len();
    let bound = |term, inclusive| Some(TupleBound { term, count, inclusive, nullable: false });
    let kinds = match predicate {
        Predicate::Compare { operator, value } => {
            let term = tuple_term(compiler, &columns, value)?;
            vec![match operator {
                CompareOperator::Less => Kind::between(None, bound(term, false)),
                CompareOperator::LessOrEqual => Kind::between(None, bound(term, true)),
                CompareOperator::Greater => Kind::between(bound(term, false), None),
                CompareOperator::GreaterOrEqual => Kind::between(bound(term, true), None),
                CompareOperator::Equal => Kind::Equal { count, term },
                CompareOperator::NotEqual => Kind::Equal { count, term }.negated(first),
            }]
        }
        Predicate::Between { low, high } => vec![
            Kind::between(bound(tuple_term(compiler, &columns, low)?, true), None),
            Kind::between(None, bound(tuple_term(compiler, &columns, high)?, true)),
        ],
        Predicate::In(values) => vec![tuple_in(compiler, &columns, values)?],
        Predicate::NotIn(values) => vec![tuple_in(compiler, &columns, values)?.negated(first)],
        other => return Err(unsupported_relation_error(operator_name(other), relation)),
    };
    let relation = |kind| Relation::Multi(ClusteringRestriction { first_column: first, kind });
    Ok(kinds.into_iter().map(relation).collect())
}

/// Compiles an `IN` on a tuple of columns. With one tuple, it is `=`.
fn tuple_in(
    compiler: &mut TermCompiler<'_>,
    columns: &[&Column],
    values: &InValues,
) -> Result<Kind> {
    let count = columns.len();
    Ok(match values {
        InValues::List(terms) => {
            let terms = terms.iter().map(|term| tuple_term(compiler, columns, term));
            match <[_; 1]>::try_from(terms.collect::<Result<Vec<_>>>()?) {
                Ok([term]) => Kind::Equal { count, term },
                Err(tuples) => Kind::InTuples { count, tuples },
            }
        }
        InValues::Marker(marker) => {
            let types: Vec<CqlType> = columns.iter().map(|column| column.ty.clone()).collect();
            let tuple = CqlType::Tuple(types.clone());
            let list = CqlType::List(Box::new(tuple)).canonical();
            let receiver = Receiver::new(format!("in{}", tuple_name(columns)), list);
            Kind::InMarker { term: compiler.compile_marker(marker, &receiver), types }
        }
    })
}

fn compile_token(
    compiler: &mut TermCompiler<'_>,
    table: &Table,
    names: &[Identifier],
    predicate: &Predicate,
    relation: &ast::Relation,
) -> Result<Vec<Relation>> {
    for name in names {
        find_column(table, name.as_str())?;
    }
    let key_names: Vec<&str> =
        table.partition_key.iter().map(|column| column.name.as_str()).collect();
    let argument_names: Vec<&str> = names.iter().map(Identifier::as_str).collect();
    if argument_names != key_names {
        let mut sorted = (argument_names.clone(), key_names.clone());
        sorted.0.sort();
        sorted.1.sort();
        if sorted.0 == sorted.1 {
            return Err(Error::invalid(format!(
                "The token function arguments must be in the partition key order: {}",
                key_names.join(", ")
            )));
        }
        return Err(Error::invalid(
            "The token() function must be applied to all partition key components or none of them",
        ));
    }
    let receiver = Receiver::new("partition key token", CqlType::Bigint);
    if matches!(predicate, Predicate::In(_)) {
        return Err(Error::invalid(format!(
            "IN cannot be used with the token function: {relation}"
        )));
    }
    let is_negation = matches!(
        predicate,
        Predicate::Compare { operator: CompareOperator::NotEqual, .. }
            | Predicate::NotIn(_)
            | Predicate::NotContains(_)
            | Predicate::NotContainsKey(_)
    );
    if is_negation {
        return Err(unsupported_relation_error(operator_name(predicate), relation));
    }
    let predicates = scalar_predicates(compiler, &receiver, predicate, relation)?;
    Ok(predicates.into_iter().map(Relation::Token).collect())
}
