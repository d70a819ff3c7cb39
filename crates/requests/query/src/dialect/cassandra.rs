//! Rejects what Cassandra 5.0 rejects, with its error code.
//!
//! The checks list what Cassandra has, and not what Helenus adds. They match every variant and name
//! every field of the syntax tree, so new syntax does not compile until it is classified here, and
//! a new function or option is rejected without a change.
//!
//! [`check_statement`] sees the text and the schema, [`check_select`] the plan, and `values` the
//! rules that depend on the type of a term.

mod definitions;
mod expressions;
pub(crate) mod values;

use cql_lite::ast::{
    self, AssignmentOperation, Attribute, ColumnPart, DeleteTarget, IfClause, InsertSource,
    Modification, Predicate, QualifiedName, Relation, RelationTarget, Selection, Selector,
    Statement,
};
use cql_lite::lexer::{Keyword, Lexer, Symbol, TokenKind};
use cql_lite::wire::ErrorBody;
use helenus_platform::meter::Meter;
use helenus_request::error::{Error, ErrorKind, Result};
use helenus_schema::{Column, ColumnKind, Schema, Table};

use crate::ddl::resolve_keyspace;
use crate::restriction::{ColumnRef, Restrictions};
use crate::select::SelectPlan;

const HINT: &str = "This node has cql.dialect = \"cassandra-5\", which accepts only what \
    Cassandra 5.0 accepts. Rewrite the statement, or use the dialect \"helenus\".";

/// The cost of lexing a byte, and of comparing the name of a column, in nanoseconds.
const BYTE_COST: usize = 8;
const COLUMN_COST: usize = 4;

/// Adds the hint that names the dialect.
pub(crate) fn with_hint(error: Error) -> Error {
    let mut body = ErrorBody::from(error);
    body.push_hint(HINT);
    Error::new(body.kind, body.message)
}

fn unsupported(kind: ErrorKind, feature: &str) -> Error {
    with_hint(Error::new(kind, format!("Cassandra 5.0 does not support {feature}")))
}

/// Fails with a syntax error if the statement has `feature`, which Cassandra's grammar lacks.
fn unparsed_if(is_used: bool, feature: &str) -> Result<()> {
    if is_used { unparsed(feature) } else { Ok(()) }
}

fn unparsed(feature: &str) -> Result<()> {
    Err(unsupported(ErrorKind::Syntax, feature))
}

/// Checks `statement`, which was parsed from `text`. `keyspace` is the connection's.
///
/// Returns the error that Cassandra would find after parsing, if any. The caller reports it unless
/// planning fails, whose errors are Cassandra's own.
///
/// # Errors
///
/// Fails if Cassandra cannot parse the statement.
pub(crate) fn check_statement(
    schema: &Schema,
    keyspace: Option<&str>,
    text: &str,
    statement: &Statement,
    meter: &Meter,
) -> Result<Option<Error>> {
    meter.charge(BYTE_COST * text.len())?;
    check_tokens(text)?;
    let mut checker = Checker { schema, keyspace, meter, table: None, rejection: None };
    checker.statement(statement)?;
    Ok(checker.rejection)
}

/// Rejects the spellings that leave no trace in the syntax tree.
fn check_tokens(text: &str) -> Result<()> {
    let mut lexer = Lexer::new(text);
    let mut depth = 0_usize;
    let mut previous = [TokenKind::End; 2];
    let mut rest = text;
    while let Ok(token) = lexer.next_token() {
        match token.kind {
            TokenKind::End => break,
            TokenKind::Symbol(Symbol::OpenParen) => {
                let is_ann = previous == [Keyword::By.into(), Keyword::Ann.into()];
                unparsed_if(is_ann, "ORDER BY ANN(…); write ORDER BY column ANN OF vector")?;
                depth += 1;
            }
            TokenKind::Symbol(Symbol::CloseParen) => depth = depth.saturating_sub(1),
            TokenKind::Keyword(Keyword::And) => unparsed_if(depth > 0, "AND inside parentheses")?,
            // Cassandra's lexer expects -NaN or -Infinity.
            TokenKind::Symbol(Symbol::Minus) => unparsed_if(
                matches!(text.as_bytes().get(token.end), Some(b'i' | b'I' | b'n' | b'N')),
                "a minus sign directly before an I or N; put a space between them",
            )?,
            _ => {}
        }
        previous = [previous[1], token.kind];
        rest = &text[token.end..];
    }
    unparsed_if(ends_in_line_comment(rest), "a final comment without a line break after it")
}

/// Tests a text that consists of white space and comments.
fn ends_in_line_comment(mut text: &str) -> bool {
    loop {
        text = text.trim_start();
        let end = match text.strip_prefix("/*") {
            Some(comment) => comment.split_once("*/"),
            None => text.split_once(['\n', '\r']),
        };
        match end {
            Some((_, rest)) => text = rest,
            None => return !text.is_empty(),
        }
    }
}

struct Checker<'a> {
    schema: &'a Schema,
    keyspace: Option<&'a str>,
    meter: &'a Meter,
    /// The table of the current statement, if it exists.
    table: Option<&'a Table>,
    /// The first error that is not about the grammar.
    rejection: Option<Error>,
}

impl<'a> Checker<'a> {
    fn reject(&mut self, error: Error) {
        self.rejection.get_or_insert(error);
    }

    /// Rejects the statement as invalid if it has `feature`.
    fn invalid_if(&mut self, is_used: bool, feature: &str) {
        if is_used && self.rejection.is_none() {
            self.reject(unsupported(ErrorKind::Invalid, feature));
        }
    }

    fn enter_table(&mut self, name: &QualifiedName) {
        let keyspace = resolve_keyspace(name, self.keyspace).ok();
        let table = keyspace.and_then(|keyspace| self.schema.table(keyspace, name.name.as_str()));
        self.table = table.map(|table| &**table);
    }

    fn column(&self, name: &ast::Identifier) -> Result<Option<&'a Column>> {
        let Some(table) = self.table else { return Ok(None) };
        self.meter.charge(COLUMN_COST * (table.column_count() + table.indexes.len()))?;
        Ok(table.column(name.as_str()))
    }

    fn statement(&mut self, statement: &Statement) -> Result<()> {
        use Statement as S;
        match statement {
            S::Select(select) => self.select(select),
            S::Insert(insert) => self.insert(insert),
            S::Update(update) => self.update(update),
            S::Delete(delete) => self.delete(delete),
            S::Batch(ast::Batch { kind: _, attributes, statements }) => {
                for statement in statements {
                    match statement {
                        Modification::Insert(insert) => self.insert(insert)?,
                        Modification::Update(update) => self.update(update)?,
                        Modification::Delete(delete) => self.delete(delete)?,
                    }
                }
                check_attributes(attributes)
            }
            S::Truncate(truncate) => {
                let ast::Truncate { table: _, timeout } = &**truncate;
                unparsed_if(timeout.is_some(), "USING TIMEOUT")
            }
            S::CreateKeyspace(create) => self.create_keyspace(create),
            S::AlterKeyspace(alter) => self.alter_keyspace(alter),
            S::CreateTable(create) => self.create_table(create),
            S::AlterTable(alter) => self.alter_table(alter),
            S::CreateType(create) => self.create_type(create),
            S::AlterType(alter) => self.alter_type(alter),
            S::CreateIndex(create) => self.create_index(create),
            S::CreateView(create) => self.create_view(create),
            S::AlterView(alter) => self.alter_view(alter),
            S::Transaction(_) => unparsed("BEGIN TRANSACTION"),
            S::CreateTableLike(_) => unparsed("CREATE TABLE … LIKE"),
            S::Annotate(_) => unparsed("COMMENT ON and SECURITY LABEL ON"),
            S::ListSuperusers => unparsed("LIST SUPERUSERS"),
            S::ServiceLevel(_) => unparsed("service levels"),
            S::Explain(_) => unparsed("EXPLAIN"),
            S::Use(_) | S::Describe(_) => Ok(()),
            S::DropKeyspace(_) | S::DropTable(_) | S::DropType(_) => Ok(()),
            S::DropIndex(_) | S::DropView(_) => Ok(()),
            S::CreateTrigger(_) | S::CreateFunction(_) | S::CreateAggregate(_) => Ok(()),
            S::DropTrigger(_) | S::DropFunction(_) | S::DropAggregate(_) => Ok(()),
            S::CreateRole(_) | S::AlterRole(_) | S::DropRole(_) | S::ListRoles(_) => Ok(()),
            S::CreateUser(_) | S::AlterUser(_) | S::DropUser(_) | S::ListUsers => Ok(()),
            S::AddIdentity(_) | S::DropIdentity(_) | S::GrantRole(_) | S::RevokeRole(_) => Ok(()),
            S::Grant(_) | S::Revoke(_) | S::ListPermissions(_) => Ok(()),
        }
    }

    fn select(&mut self, select: &ast::Select) -> Result<()> {
        let ast::Select {
            json: _,
            distinct: _,
            selection,
            table,
            relations,
            group_by,
            having,
            order_by,
            per_partition_limit: _,
            limit: _,
            allow_filtering: _,
            included_indexes,
            excluded_indexes,
            bypass_cache,
            scan_limit,
            timeout,
        } = select;
        let Some(table) = table else { return unparsed("SELECT without FROM") };
        self.enter_table(table);
        unparsed_if(having.is_some(), "HAVING")?;
        unparsed_if(included_indexes.is_some() || excluded_indexes.is_some(), "index hints")?;
        unparsed_if(*bypass_cache, "BYPASS CACHE")?;
        unparsed_if(scan_limit.is_some(), "USING SAMPLE and USING TIME LIMIT")?;
        unparsed_if(timeout.is_some(), "USING TIMEOUT")?;
        match selection {
            Selection::All => {}
            Selection::List(list) => {
                for ast::AliasedSelector { selector, alias: _ } in list {
                    self.typed_selector(selector)?;
                }
            }
        }
        for selector in group_by {
            self.typed_selector(selector)?;
        }
        for ast::Ordering { selector, ann_of, bm25_of, direction: _ } in order_by {
            unparsed_if(bm25_of.is_some(), "BM25")?;
            unparsed_if(!matches!(selector, Selector::Column(_)), "expressions in ORDER BY")?;
            self.terms(ann_of)?;
        }
        for selector in group_by.iter().chain(order_by.iter().map(|ordering| &ordering.selector)) {
            if let Selector::Column(name) = selector {
                let is_alias = self.table.is_some() && self.column(name)?.is_none();
                self.invalid_if(is_alias, "aliases in GROUP BY and ORDER BY");
            }
        }
        let has_null_test = relations.iter().any(|relation| {
            matches!(relation, Relation::Predicate { predicate: Predicate::IsNotNull, .. })
        });
        self.invalid_if(has_null_test, "IS NOT NULL in a query");
        self.relations(relations)
    }

    fn insert(&mut self, insert: &ast::Insert) -> Result<()> {
        let ast::Insert { table, source, if_not_exists: _, attributes } = insert;
        self.enter_table(table);
        match source {
            InsertSource::Values { columns: _, values } => self.terms(values)?,
            InsertSource::Json { value: _, default: _ } => {}
        }
        check_attributes(attributes)
    }

    fn update(&mut self, update: &ast::Update) -> Result<()> {
        let ast::Update { table, attributes, assignments, relations, condition } = update;
        self.enter_table(table);
        for ast::Assignment { column, operation } in assignments {
            match operation {
                AssignmentOperation::Set(term)
                | AssignmentOperation::Add(term)
                | AssignmentOperation::Prepend(term)
                | AssignmentOperation::SetField { field: _, value: term } => self.term(term)?,
                AssignmentOperation::SetElement { key, value } => self.terms([key, value])?,
                AssignmentOperation::Subtract(term) => {
                    let ty = self.column(column)?.map(|column| &column.ty);
                    self.invalid_if(
                        ty.is_some_and(|ty| !ty.is_counter() && !ty.is_collection()),
                        "subtracting from a column that is not a counter or a collection",
                    );
                    self.term(term)?;
                }
            }
        }
        self.relations(relations)?;
        self.condition(condition.as_ref())?;
        check_attributes(attributes)
    }

    fn delete(&mut self, delete: &ast::Delete) -> Result<()> {
        let ast::Delete { targets, table, attributes, relations, condition } = delete;
        self.enter_table(table);
        for DeleteTarget { column: _, part } in targets {
            match part {
                ColumnPart::Whole | ColumnPart::Field(_) => {}
                ColumnPart::Element(key) => self.term(key)?,
            }
        }
        self.relations(relations)?;
        self.condition(condition.as_ref())?;
        check_attributes(attributes)
    }

    fn condition(&mut self, clause: Option<&IfClause>) -> Result<()> {
        let conditions = match clause {
            None | Some(IfClause::Exists) => return Ok(()),
            Some(IfClause::Conditions(conditions)) => conditions,
        };
        for ast::Condition { column: _, part, predicate } in conditions {
            match part {
                ColumnPart::Whole | ColumnPart::Field(_) => {}
                ColumnPart::Element(key) => self.term(key)?,
            }
            self.predicate(predicate)?;
        }
        Ok(())
    }
}

fn check_attributes(ast::Attributes { list }: &ast::Attributes) -> Result<()> {
    for attribute in list {
        match attribute {
            Attribute::Timestamp(_) | Attribute::Ttl(_) => {}
            Attribute::Timeout(_) => unparsed("USING TIMEOUT")?,
        }
    }
    Ok(())
}

/// Rejects a query that Cassandra can parse, but for which it has no such plan.
pub(crate) fn check_select(statement: &ast::Select, plan: &SelectPlan) -> Result<()> {
    let restrictions = &plan.restrictions;
    let filters_by_tuple = |relation: &Relation| match relation {
        Relation::Predicate {
            target: RelationTarget::Tuple { columns, .. },
            predicate: Predicate::Compare { operator, .. },
        } if *operator != ast::CompareOperator::Equal => {
            let mut filtered = restrictions.filtered_columns();
            filtered.any(|column| {
                let name = column.definition(&plan.table).map(|column| column.name.as_str());
                name == columns.first().map(ast::Identifier::as_str)
            })
        }
        _ => false,
    };
    let feature = if plan.is_analytical() {
        "a GROUP BY or ORDER BY that does not follow the primary key of the selected partitions"
    } else if statement.distinct && plan.is_sorted() {
        "DISTINCT with ORDER BY and an IN on the partition key"
    } else if statement.relations.iter().any(filters_by_tuple) {
        "filtering by a slice of a tuple of columns"
    } else if restrictions.ranking.is_none() {
        return Ok(());
    } else if restrictions.partition.has_in() {
        "an IN on the partition key of a vector search"
    } else if !is_search_indexed(&plan.table, restrictions) {
        "a vector search that filters by a column without an index"
    } else if !statement.allow_filtering && restrictions.filters.iter().any(|f| f.is_in_list()) {
        "IN in a vector search without ALLOW FILTERING"
    } else {
        return Ok(());
    };
    Err(unsupported(ErrorKind::Invalid, feature))
}

/// Returns whether each restriction of a search selects partitions or slices, or has an index.
fn is_search_indexed(table: &Table, restrictions: &Restrictions) -> bool {
    let has_index = |column: ColumnRef| {
        let id = column.definition(table).map(|column| column.id);
        column.kind != ColumnKind::PartitionKey
            && table.indexes.iter().any(|index| Some(index.column) == id)
    };
    let mut sliced = restrictions.clustering.iter().flat_map(|part| part.first_column..part.end());
    let selects_slices = restrictions.partition.selects_keys()
        && restrictions.filtered_columns().all(|column| column.kind != ColumnKind::Clustering);
    restrictions.filtered_columns().all(has_index)
        && (selects_slices
            || sliced.all(|index| has_index(ColumnRef { kind: ColumnKind::Clustering, index })))
}
