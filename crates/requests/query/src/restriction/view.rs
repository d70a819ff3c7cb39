//! Evaluates the `WHERE` clause of a materialized view to the restrictions that the schema stores.

use std::collections::BTreeSet;

use cql_lite::ast::{
    self, BooleanExpression, CompareOperator, InValues, Predicate, RelationTarget,
};
use helenus_filter::LikeKind;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, Table, ViewOperator, ViewRestriction};

use super::filter::parse_pattern;
use super::relation::element_receiver;
use super::{RestrictionsBuilder, find_column};
use crate::term::{Environment, Receiver, TermCompiler};

/// The evaluated `WHERE` clause of a view.
pub(crate) struct ViewClause {
    pub(crate) restrictions: Vec<ViewRestriction>,
    /// The base table's only partition key column, if the clause leaves it out, as ScyllaDB allows.
    pub(crate) implied_not_null: Option<String>,
    pub(crate) warning: Option<String>,
}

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
) -> Result<ViewClause> {
    // An index must not decide whether the output of `DESCRIBE` is valid.
    let unindexed = Table { indexes: Default::default(), ..base.clone() };
    let mut builder = RestrictionsBuilder::new(&unindexed, None, true);
    let mut restricted = BTreeSet::new();
    let mut tests = Vec::new();
    let mut not_null_tests = Vec::new();
    let mut disjunctions = Vec::new();
    let mut has_filter = false;
    for relation in relations {
        if let ast::Relation::Disjunction(expression) = relation {
            let tests = expression.try_flat_map(&mut |leaf| {
                let test = Test::new(base, leaf)?;
                test.check_key(key, leaf)?;
                restricted.extend(test.columns.iter().map(|column| column.id));
                Ok::<_, Error>(vec![test])
            })?;
            builder.add(compiler, relation)?;
            disjunctions.push(tests);
            has_filter = true;
            continue;
        }
        let test = Test::new(base, relation)?;
        restricted.extend(test.columns.iter().map(|column| column.id));
        let is_on_key = test.columns.iter().all(|column| key.contains(column));
        if *test.predicate == Predicate::IsNotNull && test.map_key.is_none() {
            if !is_on_key && !test.is_tuple {
                not_null_tests.push(test);
            }
            continue;
        }
        test.check_key(key, relation)?;
        builder.add(compiler, relation)?;
        has_filter |= !is_on_key;
        tests.push(test);
    }
    let filters = builder.finish(false, false)?.filters;
    if filters.iter().any(|filter| filter.column.kind == ColumnKind::Clustering)
        && tests.iter().any(Test::is_partition_in)
    {
        return Err(Error::invalid(
            "Select on indexed columns and with IN clause for the PRIMARY KEY are not supported",
        ));
    }

    let mut implied_not_null = None;
    if let [column] = base.partition_key.as_slice()
        && restricted.insert(column.id)
    {
        implied_not_null = Some(column.name.clone());
    }
    let unrestricted = key.iter().filter(|column| !restricted.contains(&column.id));
    if let Some(names) = joined_names(unrestricted) {
        return Err(Error::invalid(format!(
            "Primary key columns {names} must be restricted with 'IS NOT NULL' or otherwise"
        )));
    }
    // A definition that Cassandra or ScyllaDB accepts must have the rows that it has there.
    if has_filter {
        tests.append(&mut not_null_tests);
    }
    let ignored = joined_names(not_null_tests.iter().flat_map(|test| &test.columns));
    let warning = ignored.map(|names| {
        format!(
            "As in Cassandra, IS NOT NULL has no effect on {names}, outside the view's primary \
             key. To omit the rows in which a column is null, compare it with a value"
        )
    });

    let mut restrictions = Vec::new();
    for test in &tests {
        test.evaluate(compiler, environment, &mut restrictions)?;
    }
    for expression in &disjunctions {
        let expression = expression.try_flat_map(&mut |test| {
            let mut parts = Vec::new();
            test.evaluate(compiler, environment, &mut parts).map(|()| parts)
        })?;
        push_postfix(expression, &mut restrictions);
    }
    Ok(ViewClause { restrictions, implied_not_null, warning })
}

fn push_postfix(expression: BooleanExpression<ViewRestriction>, out: &mut Vec<ViewRestriction>) {
    let (operator, operands) = match expression {
        BooleanExpression::Leaf(restriction) => return out.push(restriction),
        BooleanExpression::Or(operands) => (ViewOperator::Or, operands),
        BooleanExpression::And(operands) => (ViewOperator::And, operands),
    };
    for (index, operand) in operands.into_iter().enumerate() {
        push_postfix(operand, out);
        if index > 0 {
            let (columns, operands) = Default::default();
            out.push(ViewRestriction { columns, operator, operands, is_negated: false });
        }
    }
}

fn joined_names<'a, 'c: 'a>(columns: impl Iterator<Item = &'a &'c Column>) -> Option<String> {
    let names: Vec<&str> = columns.map(|column| column.name.as_str()).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// A relation of a view.
struct Test<'a> {
    columns: Vec<&'a Column>,
    is_tuple: bool,
    map_key: Option<&'a ast::Term>,
    predicate: &'a Predicate,
}

impl<'a> Test<'a> {
    fn new(base: &'a Table, relation: &'a ast::Relation) -> Result<Test<'a>> {
        let (target, predicate) = match relation {
            ast::Relation::Predicate { target, predicate } => (target, predicate),
            ast::Relation::CustomIndex { .. } => {
                return Err(Error::invalid(
                    "WHERE clause for a materialized view cannot contain custom index expressions",
                ));
            }
            ast::Relation::Disjunction(_) => {
                return Err(Error::server("the operand of an OR is itself a disjunction"));
            }
        };
        let mut test = Test { columns: Vec::new(), is_tuple: false, map_key: None, predicate };
        let names = match target {
            RelationTarget::Column(column) => std::slice::from_ref(column),
            RelationTarget::Element { column, key } => {
                test.map_key = Some(key);
                std::slice::from_ref(column)
            }
            RelationTarget::Tuple { columns, .. } => {
                test.is_tuple = true;
                columns.as_slice()
            }
            RelationTarget::Token { .. } => {
                return Err(Error::invalid(
                    "Cannot use token relation when defining a materialized view",
                ));
            }
        };
        for name in names {
            test.columns.push(find_column(base, name.as_str())?.1);
        }
        Ok(test)
    }

    /// Rejects a test that no column of the view's `key` supports. None of them is ever null.
    fn check_key(&self, key: &[&Column], relation: &ast::Relation) -> Result<()> {
        let is_on_key = self.columns.iter().all(|column| key.contains(column));
        if is_on_key && (self.map_key.is_some() || *self.predicate == Predicate::IsNull) {
            return Err(Error::invalid(format!(
                "Cannot restrict the primary key of a materialized view with {relation}; compare \
                 the whole column with a value"
            )));
        }
        Ok(())
    }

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
                    let (kind, text) = parse_pattern(&column.ty, pattern, compiler.dialect)?;
                    restriction.operator = like_operator(kind);
                    *pattern = text;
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
            Predicate::Compare {
                operator: CompareOperator::Equal | CompareOperator::NotEqual,
                value,
            } if self.map_key.is_some() => vec![(ViewOperator::Entry, one(value))],
            _ if self.map_key.is_some() => {
                return Err(Error::invalid("A view can restrict a map entry only with = or !="));
            }
            Predicate::IsNull | Predicate::IsNotNull => vec![(ViewOperator::IsNull, &[][..])],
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
            Predicate::MatchesAny(_) | Predicate::MatchesAll(_) => {
                return Err(Error::invalid(
                    "A materialized view cannot be filtered by a text search",
                ));
            }
            Predicate::In(InValues::Marker(_)) | Predicate::NotIn(InValues::Marker(_)) => {
                return Err(Error::server("a view's relation has no value to compare with"));
            }
        };
        let is_negated = matches!(
            self.predicate,
            Predicate::Compare { operator: CompareOperator::NotEqual, .. }
                | Predicate::NotIn(_)
                | Predicate::IsNotNull
                | Predicate::NotContains(_)
                | Predicate::NotContainsKey(_)
        );
        Ok((comparisons, is_negated))
    }

    /// Returns a value for each column, or a map key and value. Returns `None` if one is null.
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
        let mut terms = Vec::new();
        for (column, component) in self.columns.iter().zip(components) {
            terms.extend(self.map_key.map(|key| (key, element_receiver(column, true))));
            let receiver = match operator {
                ViewOperator::Contains | ViewOperator::Entry => element_receiver(column, false),
                ViewOperator::ContainsKey => element_receiver(column, true),
                _ => Receiver::column(column),
            };
            terms.push((component, receiver));
        }
        let mut values = Vec::new();
        for (component, receiver) in terms {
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
        LikeKind::Wildcards => ViewOperator::Wildcards,
    }
}
