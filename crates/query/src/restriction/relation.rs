//! Compiles one `WHERE` relation: resolves its columns and compiles its terms.

use cql_lite::ast::{self, CompareOperator, Identifier, InValues, Predicate, RelationTarget};
use cql_lite::types::CqlType;
use cql_lite::types::names::maybe_quote;

use crate::term::{Receiver, Term, TermCompiler};
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, IndexOperator, IndexTarget, Table};

use super::index::custom_expression_error;
use super::{ColumnRef, InTerms};

/// The name of a feature in errors.
pub(crate) const UNINDEXED_LIKE: &str = "LIKE without an index";

/// A predicate on a single value.
#[derive(Debug, Clone)]
pub(crate) enum ColumnPredicate {
    /// `= term`
    Equal(Term),
    /// `IN …`
    In(InTerms),
    /// `> term`, or `>= term` if the flag is set.
    GreaterThan(Term, bool),
    /// `< term`, or `<= term` if the flag is set.
    LessThan(Term, bool),
    /// `CONTAINS term`
    Contains(Term),
    /// `CONTAINS KEY term`
    ContainsKey(Term),
    /// `column[key] = value`
    Entry(Term, Term),
    /// `LIKE term`
    Like(Term),
    /// `NOT IN …`, or `!= term` as a list of one.
    NotIn(InTerms),
    /// `NOT CONTAINS term` or `NOT CONTAINS KEY term`, depending on the target.
    NotContains(IndexTarget, Term),
    /// `column[key] != value`
    UnequalEntry(Term, Term),
}

/// A compiled relation.
#[derive(Debug, Clone)]
pub(crate) enum Relation {
    /// A relation on one column.
    Single {
        /// The restricted column.
        column: ColumnRef,
        /// The predicate on the column.
        predicate: ColumnPredicate,
    },
    /// A relation on a tuple of consecutive clustering columns.
    Multi {
        /// The index of the first column in the clustering key.
        first: usize,
        /// The number of columns.
        count: usize,
        /// The predicate on the tuple.
        predicate: TuplePredicate,
    },
    /// A relation on the partition key's token.
    Token {
        /// The predicate on the token.
        predicate: ColumnPredicate,
    },
}

/// A tuple of values to compare several columns with.
#[derive(Debug, Clone)]
pub(crate) enum TupleTerm {
    /// One term per column.
    Components(Vec<Term>),
    /// One bind marker for the whole tuple, with the component types.
    Marker(Term, Vec<CqlType>),
}

/// A predicate on a tuple of columns.
#[derive(Debug, Clone)]
pub(crate) enum TuplePredicate {
    /// `= (…)`
    Equal(TupleTerm),
    /// `IN ((…), …)`
    In(Vec<TupleTerm>),
    /// `IN ?`, a list of tuples of these types.
    InMarker(Term, Vec<CqlType>),
    /// `> (…)`, or `>= (…)` if the flag is set.
    GreaterThan(TupleTerm, bool),
    /// `< (…)`, or `<= (…)` if the flag is set.
    LessThan(TupleTerm, bool),
    /// `!= (…)` or `NOT IN …`: the negation of an equality or `IN`.
    Not(Box<TuplePredicate>),
}

/// Looks up a column by name, failing with Cassandra's error if it does not exist.
pub(crate) fn find_column<'t>(table: &'t Table, name: &str) -> Result<(ColumnRef, &'t Column)> {
    if let Some((index, column)) = table.find_column(name)
        && !table.is_hidden(column)
    {
        return Ok((ColumnRef { kind: column.kind, index }, column));
    }
    Err(Error::invalid(format!(
        "Undefined column name {} in table {}.{}",
        maybe_quote(name),
        maybe_quote(&table.keyspace),
        maybe_quote(&table.name)
    )))
}

/// Compiles a relation. `BETWEEN` yields two.
pub(crate) fn compile(
    compiler: &mut TermCompiler<'_>,
    table: &Table,
    relation: &ast::Relation,
) -> Result<Vec<Relation>> {
    let (target, predicate) = match relation {
        ast::Relation::Predicate { target, predicate } => (target, predicate),
        ast::Relation::CustomIndex { index, .. } => {
            return Err(custom_expression_error(table, index));
        }
    };
    if matches!(predicate, Predicate::IsNotNull) {
        return Err(Error::invalid(format!("Unsupported restriction: {relation}")));
    }
    if let Some(operator) = negated_operator(predicate) {
        compiler.use_extension(operator);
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

fn unsupported_relation_error(operator: &str, relation: &ast::Relation) -> Error {
    Error::invalid(format!("Unsupported \"{operator}\" relation: {relation}"))
}

/// Describes the operator of `predicate`, if it is a negation.
fn negated_operator(predicate: &Predicate) -> Option<&'static str> {
    match predicate {
        Predicate::Compare { operator: CompareOperator::NotEqual, .. } => {
            Some("!= in a WHERE clause")
        }
        Predicate::NotIn(_) | Predicate::NotContains(_) | Predicate::NotContainsKey(_) => {
            Some(operator_name(predicate))
        }
        _ => None,
    }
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
        Predicate::IsNotNull => "IS NOT",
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
        let subject = match ty.unfrozen() {
            CqlType::Duration => "duration columns",
            CqlType::Tuple(_) => "tuples containing durations",
            CqlType::Udt(_) => "UDTs containing durations",
            _ => "collections containing durations",
        };
        return Err(Error::invalid(format!("Slice restrictions are not supported on {subject}")));
    }
    Ok(())
}

/// Returns the receiver for a collection's key, or for its value or element.
pub(super) fn element_receiver(column: &Column, is_key: bool) -> Receiver {
    let subject = if is_key { "key" } else { "value" };
    let ty = match column.ty.unfrozen() {
        CqlType::List(element) | CqlType::Set(element) => element,
        CqlType::Map(map_key, value) => {
            if is_key {
                map_key
            } else {
                value
            }
        }
        other => other,
    };
    Receiver::new(format!("{subject}({})", column.name), ty.clone())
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
    let receiver = Receiver::new(column.name.clone(), column.ty.clone());
    let predicates = match predicate {
        Predicate::Contains(term) => {
            vec![ColumnPredicate::Contains(
                compiler.compile(term, &element_receiver(column, false))?,
            )]
        }
        Predicate::ContainsKey(term) => {
            vec![ColumnPredicate::ContainsKey(
                compiler.compile(term, &element_receiver(column, true))?,
            )]
        }
        Predicate::NotContains(term) => {
            let term = compiler.compile(term, &element_receiver(column, false))?;
            vec![ColumnPredicate::NotContains(IndexTarget::Values, term)]
        }
        Predicate::NotContainsKey(term) => {
            let term = compiler.compile(term, &element_receiver(column, true))?;
            vec![ColumnPredicate::NotContains(IndexTarget::Keys, term)]
        }
        Predicate::Like(term) => {
            let term = compiler.compile(term, &receiver)?;
            if !table.indexes.iter().any(|index| index.supports(column, IndexOperator::Like(None)))
            {
                compiler.use_extension(UNINDEXED_LIKE);
            }
            vec![ColumnPredicate::Like(term)]
        }
        other => scalar_predicates(compiler, &receiver, other, relation)?,
    };
    for test in &predicates {
        let terms = match test {
            ColumnPredicate::Equal(term)
            | ColumnPredicate::Like(term)
            | ColumnPredicate::GreaterThan(term, _)
            | ColumnPredicate::LessThan(term, _) => std::slice::from_ref(term),
            ColumnPredicate::In(InTerms::List(terms))
            | ColumnPredicate::NotIn(InTerms::List(terms)) => terms,
            _ => &[],
        };
        for term in terms.iter() {
            compiler.markers.record_column_value(column, term);
        }
    }
    Ok(predicates
        .into_iter()
        .map(|test| Relation::Single { column: column_ref, predicate: test })
        .collect())
}

/// Compiles a comparison, `BETWEEN` or `[NOT] IN` on a single value. `IN` with one value is `=`.
fn scalar_predicates(
    compiler: &mut TermCompiler<'_>,
    receiver: &Receiver,
    predicate: &Predicate,
    relation: &ast::Relation,
) -> Result<Vec<ColumnPredicate>> {
    Ok(vec![match predicate {
        Predicate::Compare { operator, value } => {
            let term = compiler.compile(value, receiver)?;
            match operator {
                CompareOperator::Less => ColumnPredicate::LessThan(term, false),
                CompareOperator::LessOrEqual => ColumnPredicate::LessThan(term, true),
                CompareOperator::Greater => ColumnPredicate::GreaterThan(term, false),
                CompareOperator::GreaterOrEqual => ColumnPredicate::GreaterThan(term, true),
                CompareOperator::Equal => ColumnPredicate::Equal(term),
                CompareOperator::NotEqual => ColumnPredicate::NotIn(InTerms::List(vec![term])),
            }
        }
        Predicate::Between { low, high } => {
            let low = compiler.compile(low, receiver)?;
            let high = compiler.compile(high, receiver)?;
            return Ok(vec![
                ColumnPredicate::GreaterThan(low, true),
                ColumnPredicate::LessThan(high, true),
            ]);
        }
        Predicate::In(values) => match in_terms(compiler, receiver, values)? {
            InTerms::List(mut terms) if terms.len() == 1 => {
                ColumnPredicate::Equal(terms.swap_remove(0))
            }
            terms => ColumnPredicate::In(terms),
        },
        Predicate::NotIn(values) => ColumnPredicate::NotIn(in_terms(compiler, receiver, values)?),
        other => return Err(unsupported_relation_error(operator_name(other), relation)),
    }])
}

fn in_terms(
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
            let term = compiler.compile_marker(marker, &list);
            InTerms::Marker { term, element: receiver.ty.clone() }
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
        CqlType::Map(..) if !column.ty.is_multi_cell() => {
            compiler.use_extension("a restriction on an entry of a frozen map");
        }
        CqlType::Map(..) => {}
        _ => return Err(Error::invalid(format!("Column {name} cannot be used as a map"))),
    }
    let (entry_predicate, value): (fn(Term, Term) -> ColumnPredicate, _) = match predicate {
        Predicate::Compare { operator: CompareOperator::Equal, value } => {
            (ColumnPredicate::Entry, value)
        }
        Predicate::Compare { operator: CompareOperator::NotEqual, value } => {
            (ColumnPredicate::UnequalEntry, value)
        }
        _ => return Err(Error::invalid("Only = and != relations are supported on map entries")),
    };
    let key = compiler.compile(key, &element_receiver(column, true))?;
    let value = compiler.compile(value, &element_receiver(column, false))?;
    Ok(Relation::Single { column: column_ref, predicate: entry_predicate(key, value) })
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
        if !matches!(column.kind, helenus_schema::ColumnKind::Clustering) {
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
            let components = pairs.map(|(element, column)| {
                let receiver = Receiver::new(column.name.clone(), column.ty.clone());
                compiler.compile(element, &receiver)
            });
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
    let predicates = match predicate {
        Predicate::Compare { operator, value } => {
            let term = tuple_term(compiler, &columns, value)?;
            vec![match operator {
                CompareOperator::Less => TuplePredicate::LessThan(term, false),
                CompareOperator::LessOrEqual => TuplePredicate::LessThan(term, true),
                CompareOperator::Greater => TuplePredicate::GreaterThan(term, false),
                CompareOperator::GreaterOrEqual => TuplePredicate::GreaterThan(term, true),
                CompareOperator::Equal => TuplePredicate::Equal(term),
                CompareOperator::NotEqual => {
                    TuplePredicate::Not(Box::new(TuplePredicate::Equal(term)))
                }
            }]
        }
        Predicate::Between { low, high } => vec![
            TuplePredicate::GreaterThan(tuple_term(compiler, &columns, low)?, true),
            TuplePredicate::LessThan(tuple_term(compiler, &columns, high)?, true),
        ],
        Predicate::In(values) => vec![tuple_in_predicate(compiler, &columns, values)?],
        Predicate::NotIn(values) => {
            vec![TuplePredicate::Not(Box::new(tuple_in_predicate(compiler, &columns, values)?))]
        }
        other => return Err(unsupported_relation_error(operator_name(other), relation)),
    };
    let count = columns.len();
    Ok(predicates
        .into_iter()
        .map(|test| Relation::Multi { first, count, predicate: test })
        .collect())
}

/// Compiles an `IN` on a tuple of columns. With one tuple, it is `=`.
fn tuple_in_predicate(
    compiler: &mut TermCompiler<'_>,
    columns: &[&Column],
    values: &InValues,
) -> Result<TuplePredicate> {
    Ok(match values {
        InValues::List(terms) => {
            let terms = terms.iter().map(|term| tuple_term(compiler, columns, term));
            match <[_; 1]>::try_from(terms.collect::<Result<Vec<_>>>()?) {
                Ok([tuple]) => TuplePredicate::Equal(tuple),
                Err(tuples) => TuplePredicate::In(tuples),
            }
        }
        InValues::Marker(marker) => {
            let types: Vec<CqlType> = columns.iter().map(|column| column.ty.clone()).collect();
            let tuple = CqlType::Tuple(types.clone());
            let list = CqlType::List(Box::new(tuple)).canonical();
            let receiver = Receiver::new(format!("in{}", tuple_name(columns)), list);
            TuplePredicate::InMarker(compiler.compile_marker(marker, &receiver), types)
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
        sorted.0.sort_unstable();
        sorted.1.sort_unstable();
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
    if negated_operator(predicate).is_some() {
        return Err(unsupported_relation_error(operator_name(predicate), relation));
    }
    let predicates = scalar_predicates(compiler, &receiver, predicate, relation)?;
    Ok(predicates.into_iter().map(|test| Relation::Token { predicate: test }).collect())
}
