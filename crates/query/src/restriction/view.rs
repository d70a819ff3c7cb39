//! Evaluates the `WHERE` clause of a materialized view to the restrictions that the schema stores.

use std::collections::BTreeSet;

use cql_lite::ast::{self, CompareOperator, Identifier, InValues, Predicate, RelationTarget};
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, LikeKind, Table, ViewOperator, ViewRestriction};

use super::filter::parse_pattern;
use super::relation::element_receiver;
use super::{RestrictionsBuilder, StatementKind, find_column};
use crate::term::{Environment, Receiver, TermCompiler};

/// Validates the relations of a view on `base`, and evaluates their terms. `key` is the view's
/// primary key, all of which must be restricted.
///
/// A term is evaluated only once, even if it calls a function such as `now()`.
pub(crate) fn view_restrictions(
    compiler: &mut TermCompiler<'_>,
    environment: &Environment<'_>,
    base: &Table,
    key: &[&Column],
    relations: &[ast::Relation],
) -> Result<Vec<ViewRestriction>> {
    let mut builder = RestrictionsBuilder::new(base, StatementKind::Select, true);
    let mut restricted = BTreeSet::new();
    let mut tests = Vec::new();
    for relation in relations {
        let (names, predicate) = split_relation(relation)?;
        let mut columns = Vec::new();
        for name in names {
            columns.push(find_column(base, name.as_str())?.1);
        }
        restricted.extend(columns.iter().map(|column| column.id));
        if *predicate == Predicate::IsNotNull {
            continue;
        }
        builder.add(compiler, relation)?;
        let is_tuple = matches!(
            relation,
            ast::Relation::Predicate { target: RelationTarget::Tuple { .. }, .. }
        );
        tests.push(Test { columns, is_tuple, predicate });
    }
    let filters = builder.finish(false, false)?.filters;
    if filters.iter().any(|filter| filter.column.kind == ColumnKind::Clustering)
        && tests.iter().any(Test::is_partition_in)
    {
        return Err(Error::invalid(
            "Select on indexed columns and with IN clause for the PRIMARY KEY are not supported",
        ));
    }

    let unrestricted = key.iter().filter(|column| !restricted.contains(&column.id));
    if let Some(names) = joined_names(unrestricted) {
        return Err(Error::invalid(format!(
            "Primary key columns {names} must be restricted with 'IS NOT NULL' or otherwise"
        )));
    }
    // A pointer must follow from the mutation alone, which has the key but not the other columns.
    let tested = tests.iter().flat_map(|test| &test.columns);
    if let Some(names) = joined_names(tested.filter(|column| !column.kind.is_key())) {
        return Err(Error::invalid(format!(
            "Non-primary key columns can only be restricted with 'IS NOT NULL' (got: {names} \
             restricted illegally)"
        )));
    }

    let mut restrictions = Vec::new();
    for test in &tests {
        test.evaluate(compiler, environment, &mut restrictions)?;
    }
    Ok(restrictions)
}

fn split_relation(relation: &ast::Relation) -> Result<(&[Identifier], &Predicate)> {
    let ast::Relation::Predicate { target, predicate } = relation else {
        return Err(Error::invalid(
            "WHERE clause for a materialized view cannot contain custom index expressions",
        ));
    };
    match target {
        RelationTarget::Column(column) => Ok((std::slice::from_ref(column), predicate)),
        RelationTarget::Element { .. } => {
            Err(Error::invalid("Cannot restrict a map entry when defining a materialized view"))
        }
        RelationTarget::Tuple { columns, .. } => Ok((columns.as_slice(), predicate)),
        RelationTarget::Token { .. } => {
            Err(Error::invalid("Cannot use token relation when defining a materialized view"))
        }
    }
}

fn joined_names<'a, 'c: 'a>(columns: impl Iterator<Item = &'a &'c Column>) -> Option<String> {
    let names: Vec<&str> = columns.map(|column| column.name.as_str()).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// A valid relation other than `IS NOT NULL`.
struct Test<'a> {
    columns: Vec<&'a Column>,
    is_tuple: bool,
    predicate: &'a Predicate,
}

impl Test<'_> {
    fn is_partition_in(&self) -> bool {
        self.columns.iter().any(|column| column.kind == ColumnKind::PartitionKey)
            && matches!(self.predicate, Predicate::In(InValues::List(terms)) if terms.len() != 1)
    }

    /// Appends the restrictions of this relation. `BETWEEN` has two.
    fn evaluate(
        &self,
        compiler: &mut TermCompiler<'_>,
        environment: &Environment<'_>,
        restrictions: &mut Vec<ViewRestriction>,
    ) -> Result<()> {
        let (comparisons, is_negated) = self.comparisons()?;
        for (operator, terms) in comparisons {
            let mut restriction = ViewRestriction {
                columns: self.columns.iter().map(|column| column.id).collect(),
                operator,
                operands: Vec::new(),
                is_negated,
            };
            for term in terms {
                // A comparison with null holds for no row.
                let Some(mut values) = self.operand(compiler, environment, operator, term)? else {
                    if is_negated {
                        return Err(Error::invalid("A view cannot negate a comparison with null"));
                    }
                    continue;
                };
                if let (Predicate::Like(_), [pattern], [column]) =
                    (self.predicate, values.as_mut_slice(), self.columns.as_slice())
                {
                    let (kind, text) = parse_pattern(&column.ty, pattern)?;
                    restriction.operator = like_operator(kind);
                    *pattern = text.to_vec();
                }
                restriction.operands.push(values.into_iter().map(Into::into).collect());
            }
            restrictions.push(restriction);
        }
        Ok(())
    }

    /// Returns each operator with its right-hand sides, and whether the relation is negated.
    fn comparisons(&self) -> Result<(Vec<Comparison<'_>>, bool)> {
        use ViewOperator::{Contains, ContainsKey, Equal, GreaterOrEqual, LessOrEqual};
        let one = std::slice::from_ref::<ast::Term>;
        let comparisons = match self.predicate {
            Predicate::Compare { operator, value } => {
                vec![(compare_operator(*operator), one(value))]
            }
            Predicate::Between { low, high } => {
                vec![(GreaterOrEqual, one(low)), (LessOrEqual, one(high))]
            }
            Predicate::In(InValues::List(terms)) | Predicate::NotIn(InValues::List(terms)) => {
                vec![(Equal, terms.as_slice())]
            }
            Predicate::Contains(term) | Predicate::NotContains(term) => vec![(Contains, one(term))],
            Predicate::ContainsKey(term) | Predicate::NotContainsKey(term) => {
                vec![(ContainsKey, one(term))]
            }
            Predicate::Like(term) => vec![(Equal, one(term))],
            Predicate::In(InValues::Marker(_))
            | Predicate::NotIn(InValues::Marker(_))
            | Predicate::IsNull
            | Predicate::IsNotNull => {
                return Err(Error::server("a view's relation has no value to compare with"));
            }
        };
        let is_negated = matches!(
            self.predicate,
            Predicate::Compare { operator: CompareOperator::NotEqual, .. }
                | Predicate::NotIn(_)
                | Predicate::NotContains(_)
                | Predicate::NotContainsKey(_)
        );
        Ok((comparisons, is_negated))
    }

    /// Returns a value for each column, or `None` if one is null.
    fn operand(
        &self,
        compiler: &mut TermCompiler<'_>,
        environment: &Environment<'_>,
        operator: ViewOperator,
        term: &ast::Term,
    ) -> Result<Option<Vec<Vec<u8>>>> {
        let components = match term {
            ast::Term::Tuple(tuple) if self.is_tuple => tuple.elements.as_slice(),
            term => std::slice::from_ref(term),
        };
        let mut values = Vec::new();
        for (column, component) in self.columns.iter().zip(components) {
            let receiver = match operator {
                ViewOperator::Contains => element_receiver(column, false),
                ViewOperator::ContainsKey => element_receiver(column, true),
                _ => Receiver::new(column.name.clone(), column.ty.clone()),
            };
            let compiled = compiler.compile(component, &receiver)?;
            let value = compiled.evaluate(environment)?;
            let Some(bytes) = value.bytes() else { return Ok(None) };
            environment.meter.allocate(bytes.len())?;
            values.push(bytes.to_vec());
        }
        Ok(Some(values))
    }
}

type Comparison<'a> = (ViewOperator, &'a [ast::Term]);

fn compare_operator(operator: CompareOperator) -> ViewOperator {
    match operator {
        CompareOperator::Equal | CompareOperator::NotEqual => ViewOperator::Equal,
        CompareOperator::Less => ViewOperator::Less,
        CompareOperator::LessOrEqual => ViewOperator::LessOrEqual,
        CompareOperator::Greater => ViewOperator::Greater,
        CompareOperator::GreaterOrEqual => ViewOperator::GreaterOrEqual,
    }
}

fn like_operator(kind: LikeKind) -> ViewOperator {
    match kind {
        LikeKind::Matches => ViewOperator::Equal,
        LikeKind::Prefix => ViewOperator::StartsWith,
        LikeKind::Suffix => ViewOperator::EndsWith,
        LikeKind::Contains => ViewOperator::HasSubstring,
    }
}
