//! Compiles the expressions of a selection clause into typed selectors.

use std::collections::BTreeSet;
use std::slice;

use cql_lite::ast::{self, CellInfoKind, PathStep};
use cql_lite::types::CqlType;
use cql_lite::types::functions::aggregates::{AggregateFunction, Aggregation};
use cql_lite::types::functions::arithmetic::NEGATE;
use cql_lite::types::functions::{Argument, ArgumentKind};
use cql_lite::types::text::exact_type;

use crate::function::{Call, cast_function, native_name, operator_function, quoted};
use crate::restriction::{ColumnRef, find_column};
use crate::term::{Receiver, Term, TermCompiler};
use crate::type_name;
use helenus_common::error::{Error, Result};
use helenus_schema::Table;

/// A compiled expression over columns.
#[derive(Debug, Clone)]
pub(crate) enum Selector {
    /// A column's value.
    Column {
        /// Which.
        column: ColumnRef,
        /// Its type.
        ty: CqlType,
    },
    /// The same value for every row.
    Term {
        /// The term.
        term: Term,
        /// Its type.
        ty: CqlType,
    },
    /// `writetime(c)`, `maxwritetime(c)`, `ttl(c)`.
    Info {
        /// Which of them.
        kind: CellInfoKind,
        /// The column.
        column: ColumnRef,
        /// The part of the column, if not the whole is meant.
        part: Option<Box<Selector>>,
        /// One value per cell, as a list.
        list: bool,
    },
    /// A function's result.
    Call(Box<Call<Selector>>),
    /// A literal with expressions in it.
    Composite {
        /// What it is.
        ty: CqlType,
        /// Its parts; of a map keys and values by turns.
        parts: Vec<Selector>,
    },
    /// A field of a UDT.
    Field {
        /// The UDT.
        base: Box<Selector>,
        /// Which field.
        index: usize,
        /// The field's type.
        ty: CqlType,
    },
    /// The value of a map's key; of a set, the element if it is there.
    Element {
        /// The collection.
        base: Box<Selector>,
        /// The key.
        key: Term,
        /// The type of the result.
        ty: CqlType,
    },
    /// The part of a map or set between two keys, both included.
    Slice {
        /// The collection.
        base: Box<Selector>,
        /// The lower bound.
        from: Option<Term>,
        /// The upper bound.
        to: Option<Term>,
        /// The type of the collection.
        ty: CqlType,
        /// The collection has a cell for each element, and is null without any.
        cells: bool,
    },
    /// An aggregate's result for the group of rows that ends.
    Aggregate {
        /// Which aggregate.
        function: Box<AggregateFunction>,
        /// What is aggregated; none: rows.
        argument: Option<Box<Selector>>,
        /// Its place among the plan's aggregates.
        index: usize,
    },
}

impl Selector {
    /// The type of its value.
    pub(crate) fn ty(&self) -> CqlType {
        match self {
            Selector::Column { ty, .. }
            | Selector::Term { ty, .. }
            | Selector::Composite { ty, .. }
            | Selector::Field { ty, .. }
            | Selector::Element { ty, .. }
            | Selector::Slice { ty, .. } => ty.clone(),
            Selector::Aggregate { function, .. } => function.returns.clone(),
            Selector::Call(call) => call.function.returns().clone(),
            Selector::Info { kind, list, .. } => {
                let ty = match kind {
                    CellInfoKind::Ttl => CqlType::Int,
                    CellInfoKind::WriteTime | CellInfoKind::MaxWriteTime => CqlType::Bigint,
                };
                if *list { CqlType::List(Box::new(ty)).frozen() } else { ty }
            }
        }
    }
}

/// Compiles the selectors of one SELECT.
pub(super) struct SelectorCompiler<'c, 's> {
    pub(super) terms: &'c mut TermCompiler<'s>,
    pub(super) table: &'c Table,
    /// The aggregates met so far.
    pub(super) aggregates: usize,
    /// Line and column of each cast to the type of its operand. Column names omit these casts.
    pub(super) redundant_casts: BTreeSet<(u32, u32)>,
}

impl<'c, 's> SelectorCompiler<'c, 's> {
    pub(super) fn new(terms: &'c mut TermCompiler<'s>, table: &'c Table) -> Self {
        SelectorCompiler { terms, table, aggregates: 0, redundant_casts: BTreeSet::new() }
    }

    /// Compiles an expression; `wanted`: the type that it is for, if one is known.
    pub(super) fn compile(
        &mut self,
        selector: &ast::Selector,
        wanted: Option<&CqlType>,
    ) -> Result<Selector> {
        match selector {
            ast::Selector::Column(name) => {
                let (column, found) = find_column(self.table, name.as_str())?;
                Ok(Selector::Column { column, ty: found.ty.clone() })
            }
            ast::Selector::Term(term) => self.term(term, wanted),
            ast::Selector::CountRows(_) => self.aggregate("count", Aggregation::Count, None),
            ast::Selector::CellInfo(info) => self.info(info),
            ast::Selector::Function(call) => self.call(native_name(&call.name)?, &call.arguments),
            ast::Selector::TypeHint(hint) => self.type_hint(hint),
            ast::Selector::Parenthesized(sequence) => self.tuple(sequence, wanted, selector),
            ast::Selector::List(sequence) | ast::Selector::Set(sequence) => {
                self.elements(sequence, wanted, selector)
            }
            ast::Selector::MapOrUdt(map) => self.map(map, wanted, selector),
            ast::Selector::Path(path) => {
                let base = self.compile(&path.base, None)?;
                self.path(base, &path.base, &path.steps)
            }
            ast::Selector::Cast(cast) => self.cast(cast),
            ast::Selector::Arithmetic(chain) => self.arithmetic(chain),
            ast::Selector::Negate(negate) => self.call(NEGATE, slice::from_ref(&negate.operand)),
        }
    }

    fn term(&mut self, term: &ast::Term, wanted: Option<&CqlType>) -> Result<Selector> {
        let ty = match (wanted, term) {
            (Some(ty), _) => ty.clone(),
            (None, ast::Term::Literal(literal)) => exact_type(literal.kind, &literal.text),
            (None, _) => return Err(no_type(&term.to_string())),
        };
        let receiver = Receiver::new("[selection]", ty.clone());
        Ok(Selector::Term { term: self.terms.compile(term, &receiver)?, ty })
    }

    fn aggregate(
        &mut self,
        name: &str,
        aggregation: Aggregation,
        argument: Option<Selector>,
    ) -> Result<Selector> {
        let ty = argument.as_ref().map(Selector::ty);
        let Some(function) = AggregateFunction::new(aggregation, ty.as_ref()) else {
            let ty = ty.map_or_else(String::new, |ty| ty.to_string());
            return Err(Error::invalid(format!(
                "Invalid call to function {name}, none of its type signatures match (given: {ty})"
            )));
        };
        let index = self.aggregates;
        self.aggregates += 1;
        Ok(Selector::Aggregate {
            function: Box::new(function),
            argument: argument.map(Box::new),
            index,
        })
    }

    fn info(&mut self, info: &ast::CellInfo) -> Result<Selector> {
        let (column, found) = find_column(self.table, info.column.as_str())?;
        let name = info.kind.name();
        if column.kind.is_key() {
            return Err(Error::invalid(format!(
                "Cannot use selection function {name} on PRIMARY KEY part {}",
                found.name
            )));
        }
        let written = ast::Selector::Column(info.column.clone());
        let whole = Selector::Column { column, ty: found.ty.clone() };
        let part = self.path(whole, &written, &info.path)?;
        let cells = part.ty().is_multi_cell();
        let part = (!info.path.is_empty()).then(|| Box::new(part));
        let list = cells && info.kind != CellInfoKind::MaxWriteTime;
        Ok(Selector::Info { kind: info.kind, column, part, list })
    }

    fn type_hint(&mut self, hint: &ast::SelectorTypeHint) -> Result<Selector> {
        let ty = type_name::resolve(self.terms.schema, self.terms.keyspace, &hint.type_name)?;
        self.part(&hint.selector, &ty.frozen())
    }

    /// Describes an argument for overload resolution. It is also compiled, unless it is a term,
    /// whose type depends on the overload.
    fn argument(
        &mut self,
        written: &ast::Selector,
        wanted: Option<&CqlType>,
    ) -> Result<(Argument, Option<Selector>)> {
        let mut bare = written;
        while let ast::Selector::Parenthesized(sequence) = bare
            && let [single] = sequence.elements.as_slice()
            && !wanted.is_some_and(CqlType::is_tuple)
        {
            bare = single;
        }
        if let ast::Selector::Term(term) = bare {
            return Ok((self.terms.argument(term)?, None));
        }
        let compiled = self.compile(bare, wanted)?;
        let kind = ArgumentKind::Typed(compiled.ty());
        Ok((Argument { kind, text: quoted(written) }, Some(compiled)))
    }

    /// Returns the type that the function `name` gives to a collection, tuple or UDT literal
    /// that follows the arguments `before`.
    fn literal_type(
        &self,
        name: &str,
        before: &[Argument],
        written: &ast::Selector,
    ) -> Option<CqlType> {
        match (name, written) {
            ("token", _) => self.table.partition_key.get(before.len()).map(|key| key.ty.clone()),
            ("mask_replace", _) => before.first().and_then(Argument::own_type),
            (_, ast::Selector::List(list)) if name.starts_with("similarity_") => {
                let dimension = list.elements.len();
                (dimension > 0).then(|| CqlType::Vector(Box::new(CqlType::Float), dimension))
            }
            _ => None,
        }
    }

    /// The compiled argument, for a parameter of this type.
    fn passed(
        &mut self,
        written: &ast::Selector,
        compiled: Option<Selector>,
        ty: &CqlType,
    ) -> Result<Selector> {
        match compiled {
            Some(selector) => Ok(selector),
            None => self.compile(written, Some(ty)),
        }
    }

    fn call(&mut self, name: &str, written: &[ast::Selector]) -> Result<Selector> {
        if counts_rows(name, written) {
            return self.aggregate(name, Aggregation::Count, None);
        }
        if let Some(aggregation) = Aggregation::named(name) {
            return self.aggregate_call(name, aggregation, written);
        }
        let mut arguments = Vec::with_capacity(written.len());
        let mut compiled = Vec::with_capacity(written.len());
        for written in written {
            let wanted = self.literal_type(name, &arguments, written);
            let (argument, selector) = self.argument(written, wanted.as_ref())?;
            arguments.push(argument);
            compiled.push(selector);
        }
        let function = self.terms.resolve(name, &arguments, None)?;
        let mut passed = Vec::with_capacity(compiled.len());
        for ((compiled, written), ty) in compiled.into_iter().zip(written).zip(function.arguments())
        {
            passed.push(self.passed(written, compiled, ty)?);
        }
        Ok(Selector::Call(Box::new(Call { function, arguments: passed })))
    }

    fn aggregate_call(
        &mut self,
        name: &str,
        aggregation: Aggregation,
        arguments: &[ast::Selector],
    ) -> Result<Selector> {
        let [argument] = arguments else {
            return Err(Error::invalid(format!(
                "Invalid number of arguments in call to function system.{name}: 1 required but {} \
                 provided",
                arguments.len()
            )));
        };
        let before = self.aggregates;
        // A counted marker or null is a blob.
        let is_blob =
            aggregation == Aggregation::Count && matches!(argument, ast::Selector::Term(_));
        let argument = self.compile(argument, is_blob.then_some(&CqlType::Blob))?;
        if self.aggregates != before {
            return Err(Error::invalid(
                "aggregate functions cannot be used as arguments of aggregate functions",
            ));
        }
        self.aggregate(name, aggregation, Some(argument))
    }

    fn cast(&mut self, written: &ast::SelectorCast) -> Result<Selector> {
        let inner = self.compile(&written.selector, None)?;
        if inner.ty() == type_name::native_type(written.target) {
            self.redundant_casts.insert((written.position.line, written.position.column));
            return Ok(inner);
        }
        let kind = ArgumentKind::Typed(inner.ty());
        let argument = Argument { kind, text: quoted(&written.selector) };
        let function = self.terms.resolve(&cast_function(written.target), &[argument], None)?;
        Ok(Selector::Call(Box::new(Call { function, arguments: vec![inner] })))
    }

    fn arithmetic(&mut self, chain: &ast::Arithmetic<ast::Selector>) -> Result<Selector> {
        let (mut left, mut compiled) = self.argument(&chain.first, None)?;
        for step in &chain.rest {
            let (right, second) = self.argument(&step.operand, None)?;
            let name = operator_function(step.operator);
            let function = self.terms.resolve(name, &[left.clone(), right], None)?;
            let [left_type, right_type] = function.arguments() else {
                return Err(Error::server("an operator has two sides"));
            };
            let first = self.passed(&chain.first, compiled.take(), left_type)?;
            let second = self.passed(&step.operand, second, right_type)?;
            left.kind = ArgumentKind::Typed(function.returns().clone());
            let arguments = vec![first, second];
            compiled = Some(Selector::Call(Box::new(Call { function, arguments })));
        }
        match compiled {
            Some(selector) => Ok(selector),
            None => self.compile(&chain.first, None),
        }
    }

    /// Applies field, element and slice selections to `base`, which was compiled from `written`.
    fn path(
        &mut self,
        mut base: Selector,
        written: &ast::Selector,
        steps: &[PathStep],
    ) -> Result<Selector> {
        let mut name = quoted(&self.name(written));
        for step in steps {
            base = self.path_step(base, step, &name)?;
            name = quoted(&format_args!("{name}{}", self.name(step)));
        }
        Ok(base)
    }

    fn path_step(&mut self, base: Selector, step: &PathStep, written: &str) -> Result<Selector> {
        let ty = base.ty();
        let cells = ty.is_multi_cell();
        let base = Box::new(base);
        match step {
            PathStep::Field(field) => {
                let CqlType::Udt(udt) = ty.unfrozen() else {
                    return Err(Error::invalid(format!(
                        "Invalid field selection: {written} of type {ty} is not a user type"
                    )));
                };
                let Some((index, ty)) = udt.field(field.as_str()) else {
                    return Err(Error::invalid(format!(
                        "{written} of type {ty} has no field {}",
                        field.as_str()
                    )));
                };
                Ok(Selector::Field { base, index, ty: ty.clone().frozen() })
            }
            PathStep::Element(key) => {
                let (receiver, result) = collection_parts(&ty, "Element", written)?;
                let key = self.terms.compile(key, &receiver)?;
                Ok(Selector::Element { base, key, ty: result.frozen() })
            }
            PathStep::Slice(from, to) => {
                let (receiver, _) = collection_parts(&ty, "Slice", written)?;
                let mut bound = |term: &Option<ast::Term>| {
                    term.as_ref().map(|term| self.terms.compile(term, &receiver)).transpose()
                };
                let (from, to) = (bound(from)?, bound(to)?);
                Ok(Selector::Slice { base, from, to, ty, cells })
            }
        }
    }
}

/// Returns whether a call is another spelling of `count(*)`.
pub(super) fn counts_rows(name: &str, arguments: &[ast::Selector]) -> bool {
    matches!(
        (name, arguments),
        ("count", [ast::Selector::Term(ast::Term::Literal(_))]) | ("count_rows" | "countRows", [])
    )
}

/// Returns the receiver for the keys of a map or set, and the type of a selected element.
fn collection_parts(ty: &CqlType, what: &str, written: &str) -> Result<(Receiver, CqlType)> {
    let receiver =
        |role: &str, ty: &CqlType| Receiver::new(format!("{role}({written})"), ty.clone());
    match ty.unfrozen() {
        CqlType::Map(key, value) => Ok((receiver("key", key), (**value).clone())),
        CqlType::Set(element) => Ok((receiver("value", element), (**element).clone())),
        CqlType::List(_) => Err(Error::invalid(format!(
            "{what} selection is only allowed on sets and maps, but {written} is a list"
        ))),
        _ => Err(Error::invalid(format!(
            "{what} selection is only allowed on sets and maps, but {written} is a {ty}"
        ))),
    }
}

pub(super) fn no_type(written: &str) -> Error {
    Error::invalid(format!(
        "Cannot infer type for term {written} in selection clause (try using a cast to force a \
         type)"
    ))
}
