//! Compiles the expressions of a selection clause into typed selectors.

use std::collections::BTreeSet;
use std::slice;

use cql_lite::ast::{self, CellInfoKind, LiteralKind, PathStep};
use cql_lite::types::CqlType;
use cql_lite::types::functions::aggregates::{AggregateFunction, Aggregation};
use cql_lite::types::functions::arithmetic::NEGATE;
use cql_lite::types::functions::{Argument, ArgumentKind};
use cql_lite::types::text::infer_constant_type;
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_schema::Table;

use crate::dialect::cassandra;
use crate::function::{
    ArithmeticMode, Call, Function, cast_function, format_argument, native_name,
};
use crate::restriction::{ColumnRef, SearchIndex, find_column};
use crate::term::{Receiver, Term, TermCompiler};

/// A compiled expression over columns.
#[derive(Debug, Clone)]
pub(crate) enum Selector {
    /// A column's value.
    Column {
        /// The selected column.
        column: ColumnRef,
        /// The column type.
        ty: CqlType,
    },
    /// A term, which has the same value for every row.
    Term {
        /// The term.
        term: Term,
        /// The term's type.
        ty: CqlType,
    },
    /// `writetime(c)`, `maxwritetime(c)`, `ttl(c)`.
    CellMetadata {
        /// The function.
        kind: CellInfoKind,
        /// The column.
        column: ColumnRef,
        /// The selected element, slice or field, or `None` for the whole column.
        sub_selector: Option<Box<Selector>>,
        /// Whether the result is a list with one value per cell.
        is_list: bool,
    },
    /// `BM25(column, query)`.
    Score {
        /// The text column.
        column: ColumnRef,
        /// Its text index.
        index: Box<SearchIndex>,
        /// The text to search for.
        query: Term,
    },
    /// A function's result.
    Call(Box<Call<Selector>>),
    /// A collection, tuple or UDT literal that contains expressions.
    Composite {
        /// The literal's type.
        ty: CqlType,
        /// The components. For a map, keys and values alternate.
        components: Vec<Selector>,
    },
    /// A field of a UDT.
    Field {
        /// The UDT.
        base: Box<Selector>,
        /// The field's index.
        index: usize,
        /// The field's type.
        ty: CqlType,
    },
    /// A map value by key, a list element by index, or a set element if present.
    Element {
        /// The collection.
        base: Box<Selector>,
        /// The key.
        key: Term,
        /// The type of the result.
        ty: CqlType,
    },
    /// The elements of a map or set between two inclusive keys.
    Slice {
        /// The collection.
        base: Box<Selector>,
        /// The lower bound.
        from: Option<Term>,
        /// The upper bound.
        to: Option<Term>,
        /// The type of the collection.
        ty: CqlType,
        /// Whether the collection is multi-cell, in which case an empty result is null.
        is_multi_cell: bool,
    },
    /// An aggregate's result for the current group.
    Aggregate {
        /// The aggregate function.
        function: Box<AggregateFunction>,
        /// The aggregated expression, or `None` to count rows.
        argument: Option<Box<Selector>>,
        /// The index among the plan's aggregates.
        index: usize,
    },
}

impl Selector {
    /// Returns the result type.
    pub(crate) fn ty(&self) -> CqlType {
        match self {
            Selector::Column { ty, .. }
            | Selector::Term { ty, .. }
            | Selector::Composite { ty, .. }
            | Selector::Field { ty, .. }
            | Selector::Element { ty, .. }
            | Selector::Slice { ty, .. } => ty.clone(),
            Selector::Aggregate { function, .. } => function.returns.clone(),
            Selector::Score { .. } => CqlType::Float,
            Selector::Call(call) => call.function.return_type().clone(),
            Selector::CellMetadata { kind, is_list: list, .. } => {
                let ty = match kind {
                    CellInfoKind::Ttl => CqlType::Int,
                    CellInfoKind::WriteTime | CellInfoKind::MaxWriteTime => CqlType::Bigint,
                };
                if *list { CqlType::List(Box::new(ty)).frozen() } else { ty }
            }
        }
    }

    /// Returns the nested selectors. Their terms precede [those of this one](Self::term_count).
    pub(super) fn operands(&self) -> &[Selector] {
        match self {
            Selector::CellMetadata { sub_selector: Some(base), .. }
            | Selector::Aggregate { argument: Some(base), .. }
            | Selector::Field { base, .. }
            | Selector::Element { base, .. }
            | Selector::Slice { base, .. } => slice::from_ref(base),
            Selector::Call(call) => &call.arguments,
            Selector::Composite { components, .. } => components,
            Selector::Column { .. }
            | Selector::Term { .. }
            | Selector::Score { .. }
            | Selector::CellMetadata { sub_selector: None, .. }
            | Selector::Aggregate { argument: None, .. } => &[],
        }
    }

    /// Returns whether the expression can fail with an overflow.
    pub(super) fn has_checked_call(&self) -> bool {
        matches!(self, Selector::Call(call) if matches!(call.function, Function::Checked(_)))
            || self.operands().iter().any(Selector::has_checked_call)
    }

    /// Returns the number of terms, apart from those of the operands.
    pub(super) fn term_count(&self) -> usize {
        match self {
            Selector::Term { .. } | Selector::Score { .. } | Selector::Element { .. } => 1,
            Selector::Slice { from, to, .. } => from.iter().chain(to).count(),
            Selector::Column { .. }
            | Selector::CellMetadata { .. }
            | Selector::Call(_)
            | Selector::Composite { .. }
            | Selector::Field { .. }
            | Selector::Aggregate { .. } => 0,
        }
    }
}

/// Compiles the selectors of one SELECT.
pub(super) struct SelectorCompiler<'c, 's> {
    pub(super) terms: &'c mut TermCompiler<'s>,
    pub(super) table: &'c Table,
    /// The number of aggregates compiled so far.
    pub(super) aggregate_count: usize,
    /// The selectors whose aliases are in scope. An alias hides a column of the same name.
    pub(super) aliased: &'c [ast::AliasedSelector],
    /// Whether the functions that Cassandra lacks are available.
    allows_extensions: bool,
    /// The line and column of each redundant cast, whose operand already has the target type.
    /// Column names omit these casts.
    pub(super) redundant_casts: BTreeSet<(u32, u32)>,
}

impl<'c, 's> SelectorCompiler<'c, 's> {
    pub(super) fn new(
        terms: &'c mut TermCompiler<'s>,
        table: &'c Table,
        allows_extensions: bool,
    ) -> Self {
        let redundant_casts = BTreeSet::new();
        SelectorCompiler {
            terms,
            table,
            aggregate_count: 0,
            aliased: &[],
            allows_extensions,
            redundant_casts,
        }
    }

    /// Compiles an expression. `expected` is the type that its context requires, if known.
    pub(super) fn compile(
        &mut self,
        selector: &ast::Selector,
        expected: Option<&CqlType>,
    ) -> Result<Selector> {
        let compiled = self.compile_selector(selector, expected)?;
        self.terms.charge_node("", &compiled.ty())?;
        Ok(compiled)
    }

    fn compile_selector(
        &mut self,
        selector: &ast::Selector,
        expected: Option<&CqlType>,
    ) -> Result<Selector> {
        match selector {
            ast::Selector::Column(name) => self.compile_name(name),
            ast::Selector::Term(term) => self.compile_term(term, expected),
            ast::Selector::CountRows(_) => self.build_aggregate("count", Aggregation::Count, None),
            ast::Selector::CellInfo(info) => self.compile_cell_metadata(info),
            ast::Selector::Function(call) => {
                self.compile_call(native_name(&call.name)?, &call.arguments)
            }
            ast::Selector::TypeHint(hint) => self.compile_type_hint(hint),
            ast::Selector::Parenthesized(sequence) => {
                self.compile_tuple(sequence, expected, selector)
            }
            ast::Selector::List(sequence) | ast::Selector::Set(sequence) => {
                self.compile_list_or_set(sequence, expected, selector)
            }
            ast::Selector::MapOrUdt(map) => self.compile_map_or_udt(map, expected, selector),
            ast::Selector::Path(path) => {
                let base = self.compile(&path.base, None)?;
                self.compile_path(base, &path.base, &path.steps)
            }
            ast::Selector::Cast(cast) => self.compile_cast(cast),
            ast::Selector::Arithmetic(chain) => self.compile_arithmetic(chain),
            ast::Selector::Negate(negate) => {
                self.compile_call(NEGATE, slice::from_ref(&negate.operand))
            }
        }
    }

    fn compile_name(&mut self, name: &ast::Identifier) -> Result<Selector> {
        self.terms.meter.charge(2 * self.aliased.len())?;
        if let Some(selected) = self.aliased.iter().find(|selected| has_alias(selected, name)) {
            return self.compile_without_aliases(&selected.selector, None);
        }
        let (column, definition) = find_column(self.table, name.as_str())?;
        Ok(Selector::Column { column, ty: definition.ty.clone() })
    }

    fn compile_without_aliases(
        &mut self,
        selector: &ast::Selector,
        expected: Option<&CqlType>,
    ) -> Result<Selector> {
        let aliased = std::mem::take(&mut self.aliased);
        let compiled = self.compile(selector, expected);
        self.aliased = aliased;
        compiled
    }

    fn compile_term(&mut self, term: &ast::Term, expected: Option<&CqlType>) -> Result<Selector> {
        let ty = match (expected, term) {
            (Some(ty), _) => ty.clone(),
            (None, ast::Term::Literal(literal)) => infer_constant_type(literal.kind, &literal.text),
            (None, _) => return Err(type_inference_error(&term.to_string())),
        };
        let receiver = Receiver::new("[selection]", ty.clone());
        Ok(Selector::Term { term: self.terms.compile(term, &receiver)?, ty })
    }

    fn build_aggregate(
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
        let (function, index) = (Box::new(function), self.aggregate_count);
        self.aggregate_count += 1;
        Ok(Selector::Aggregate { function, argument: argument.map(Box::new), index })
    }

    fn compile_cell_metadata(&mut self, cell_info: &ast::CellInfo) -> Result<Selector> {
        let (column, definition) = find_column(self.table, cell_info.column.as_str())?;
        let name = cell_info.kind.name();
        if column.kind.is_key() {
            return Err(Error::invalid(format!(
                "Cannot use selection function {name} on PRIMARY KEY part {}",
                definition.name
            )));
        }
        let syntax = ast::Selector::Column(cell_info.column.clone());
        let column_selector = Selector::Column { column, ty: definition.ty.clone() };
        let sub_selector = self.compile_path(column_selector, &syntax, &cell_info.path)?;
        let is_multi_cell = sub_selector.ty().is_multi_cell();
        let sub_selector = (!cell_info.path.is_empty()).then(|| Box::new(sub_selector));
        let is_list = is_multi_cell && cell_info.kind != CellInfoKind::MaxWriteTime;
        Ok(Selector::CellMetadata { kind: cell_info.kind, column, sub_selector, is_list })
    }

    fn compile_type_hint(&mut self, hint: &ast::TypeHint<ast::Selector>) -> Result<Selector> {
        let ty = self.terms.resolve_type(&hint.type_name)?;
        self.compile_as(&hint.operand, &ty.frozen())
    }

    /// Describes an argument for overload resolution and compiles it. A term is not compiled yet,
    /// because its type depends on the overload.
    fn describe_argument(
        &mut self,
        syntax: &ast::Selector,
        expected: Option<&CqlType>,
    ) -> Result<(Argument, Option<Selector>)> {
        let mut unparenthesized = syntax;
        while let ast::Selector::Parenthesized(sequence) = unparenthesized
            && let [single] = sequence.elements.as_slice()
            && !expected.is_some_and(CqlType::is_tuple)
        {
            unparenthesized = single;
        }
        if let ast::Selector::Term(term) = unparenthesized {
            return Ok((self.terms.describe_argument(term)?, None));
        }
        let compiled = self.compile(unparenthesized, expected)?;
        let kind = ArgumentKind::Typed(compiled.ty());
        Ok((Argument { kind, text: format_argument(syntax) }, Some(compiled)))
    }

    /// Returns the type that the function `name` gives to a collection, tuple or UDT literal that
    /// follows `preceding_arguments`.
    fn literal_type(
        &self,
        name: &str,
        preceding_arguments: &[Argument],
        syntax: &ast::Selector,
    ) -> Option<CqlType> {
        match (name, syntax) {
            ("token", _) => {
                self.table.partition_key.get(preceding_arguments.len()).map(|key| key.ty.clone())
            }
            ("mask_replace", _) => preceding_arguments.first().and_then(Argument::inferred_type),
            (_, ast::Selector::List(list)) if name.starts_with("similarity_") => {
                let dimension = list.elements.len();
                (dimension > 0).then(|| CqlType::Vector(Box::new(CqlType::Float), dimension))
            }
            _ => None,
        }
    }

    /// Returns the compiled argument, compiling it as type `ty` if it is a term.
    fn finish_argument(
        &mut self,
        syntax: &ast::Selector,
        compiled: Option<Selector>,
        ty: &CqlType,
    ) -> Result<Selector> {
        match compiled {
            Some(selector) => Ok(selector),
            None => self.compile(syntax, Some(ty)),
        }
    }

    fn compile_call(&mut self, name: &str, syntax: &[ast::Selector]) -> Result<Selector> {
        if counts_rows(name, syntax) {
            return self.build_aggregate(name, Aggregation::Count, None);
        }
        if let Some(aggregation) = Aggregation::from_name(name) {
            return self.compile_aggregate_call(name, aggregation, syntax);
        }
        if name == "bm25" {
            return self.compile_score(syntax);
        }
        if matches!(name, "approx_count_distinct" | "approx_percentile" | "scanned_fraction") {
            return self.compile_extension(name, syntax);
        }
        let mut arguments = Vec::with_capacity(syntax.len());
        let mut compiled = Vec::with_capacity(syntax.len());
        for syntax in syntax {
            let expected = self.literal_type(name, &arguments, syntax);
            let (argument, selector) = self.describe_argument(syntax, expected.as_ref())?;
            arguments.push(argument);
            compiled.push(selector);
        }
        let function = self.terms.resolve(name, &arguments, None)?;
        let mut selectors = Vec::with_capacity(compiled.len());
        for ((compiled, syntax), ty) in
            compiled.into_iter().zip(syntax).zip(function.parameter_types())
        {
            selectors.push(self.finish_argument(syntax, compiled, ty)?);
        }
        Ok(Selector::Call(Box::new(Call { function, arguments: selectors })))
    }

    fn compile_score(&mut self, arguments: &[ast::Selector]) -> Result<Selector> {
        let [ast::Selector::Column(name), ast::Selector::Term(query)] = arguments else {
            return Err(Error::invalid(
                "Invalid call to function system.bm25: expected a column, then a string or a bind \
                 marker",
            ));
        };
        let (column, definition) = find_column(self.table, name.as_str())?;
        let index = Box::new(SearchIndex::for_text(self.table, definition)?);
        let query = self.terms.compile(query, &Receiver::new(&definition.name, CqlType::Text))?;
        Ok(Selector::Score { column, index, query })
    }

    fn compile_extension(&mut self, name: &str, arguments: &[ast::Selector]) -> Result<Selector> {
        if !self.allows_extensions {
            return Err(Error::invalid(format!(
                "Unknown function '{name}': it is only available with ALLOW FILTERING"
            )));
        }
        let usage = |signature: &str| {
            Error::invalid(format!("Invalid call to function system.{name}: expected {signature}"))
        };
        match (name, arguments) {
            ("scanned_fraction", []) => {
                self.build_aggregate(name, Aggregation::ScannedFraction, None)
            }
            ("scanned_fraction", _) => Err(usage("no arguments")),
            ("approx_percentile", _) => {
                if let [value, ast::Selector::Term(ast::Term::Literal(rank))] = arguments
                    && matches!(rank.kind, LiteralKind::Integer | LiteralKind::Float)
                    && let Ok(rank @ 0.0..=1.0) = rank.text.parse::<f64>()
                {
                    let aggregation = Aggregation::ApproxPercentile(rank);
                    return self.compile_aggregate_call(name, aggregation, slice::from_ref(value));
                }
                Err(usage("a numeric value, then a constant quantile from 0 to 1"))
            }
            _ => self.compile_aggregate_call(name, Aggregation::ApproxCountDistinct, arguments),
        }
    }

    fn compile_aggregate_call(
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
        let previous_count = self.aggregate_count;
        // A bind marker or null passed to `count` has no type of its own, so treat it as a blob.
        let is_blob =
            aggregation == Aggregation::Count && matches!(argument, ast::Selector::Term(_));
        let outer_mode = std::mem::replace(&mut self.terms.arithmetic, ArithmeticMode::Checked);
        let argument = self.compile_without_aliases(argument, is_blob.then_some(&CqlType::Blob));
        self.terms.arithmetic = outer_mode;
        let argument = argument?;
        if self.aggregate_count != previous_count {
            return Err(Error::invalid(
                "aggregate functions cannot be used as arguments of aggregate functions",
            ));
        }
        self.build_aggregate(name, aggregation, Some(argument))
    }

    fn compile_cast(&mut self, syntax: &ast::Cast<ast::Selector>) -> Result<Selector> {
        let inner = self.compile(&syntax.operand, None)?;
        if inner.ty() == syntax.target.cql_type() {
            self.redundant_casts.insert((syntax.position.line, syntax.position.column));
            return Ok(inner);
        }
        let kind = ArgumentKind::Typed(inner.ty());
        let argument = Argument { kind, text: format_argument(&syntax.operand) };
        let function = self.terms.resolve(&cast_function(syntax.target), &[argument], None)?;
        Ok(Selector::Call(Box::new(Call { function, arguments: vec![inner] })))
    }

    fn compile_arithmetic(&mut self, chain: &ast::Arithmetic<ast::Selector>) -> Result<Selector> {
        let (mut left, mut compiled) = self.describe_argument(&chain.first, None)?;
        for step in &chain.rest {
            let (right, second) = self.describe_argument(&step.operand, None)?;
            let name = step.operator.function_name();
            let symbol = step.operator.symbol();
            let text = format_argument(&format_args!("{} {symbol} {}", left.text, right.text));
            self.terms.meter.charge(text.len())?;
            let function = self.terms.resolve(name, &[left, right], None)?;
            let [left_type, right_type] = function.parameter_types() else {
                return Err(Error::server("binary operator does not have two parameters"));
            };
            let first = self.finish_argument(&chain.first, compiled.take(), left_type)?;
            let second = self.finish_argument(&step.operand, second, right_type)?;
            left = Argument { kind: ArgumentKind::Typed(function.return_type().clone()), text };
            let arguments = vec![first, second];
            compiled = Some(Selector::Call(Box::new(Call { function, arguments })));
        }
        match compiled {
            Some(selector) => Ok(selector),
            None => self.compile(&chain.first, None),
        }
    }

    /// Applies field, element and slice selections to `base`, which was compiled from `syntax`.
    fn compile_path(
        &mut self,
        mut base: Selector,
        syntax: &ast::Selector,
        steps: &[PathStep],
    ) -> Result<Selector> {
        let mut name = format_argument(&self.column_name(syntax));
        for step in steps {
            base = self.compile_path_step(base, step, &name)?;
            name = format_argument(&format_args!("{name}{}", self.column_name(step)));
        }
        Ok(base)
    }

    fn compile_path_step(
        &mut self,
        base: Selector,
        step: &PathStep,
        syntax: &str,
    ) -> Result<Selector> {
        let ty = base.ty();
        let is_multi_cell = ty.is_multi_cell();
        let base = Box::new(base);
        match step {
            PathStep::Field(field) => {
                let CqlType::Udt(udt) = ty.unfrozen() else {
                    return Err(Error::invalid(format!(
                        "Invalid field selection: {syntax} of type {ty} is not a user type"
                    )));
                };
                let Some((index, ty)) = udt.field(field.as_str()) else {
                    return Err(Error::invalid(format!(
                        "{syntax} of type {ty} has no field {}",
                        field.as_str()
                    )));
                };
                Ok(Selector::Field { base, index, ty: ty.clone().frozen() })
            }
            PathStep::Element(key) => {
                if self.terms.dialect == Dialect::Cassandra5 {
                    cassandra::values::check_element_selection(&ty)?;
                }
                let (receiver, result) = match ty.unfrozen() {
                    CqlType::List(element) => {
                        (Receiver::part("idx", syntax, &CqlType::Int), (**element).clone())
                    }
                    _ => key_receiver_and_element_type(&ty, "Element", syntax)?,
                };
                let key = self.terms.compile(key, &receiver)?;
                Ok(Selector::Element { base, key, ty: result.frozen() })
            }
            PathStep::Slice(from, to) => {
                let (receiver, _) = key_receiver_and_element_type(&ty, "Slice", syntax)?;
                let mut bound = |term: &Option<ast::Term>| {
                    term.as_ref().map(|term| self.terms.compile(term, &receiver)).transpose()
                };
                let from = bound(from)?;
                let to = bound(to)?;
                Ok(Selector::Slice { base, from, to, ty, is_multi_cell })
            }
        }
    }
}

/// Returns whether a call is equivalent to `count(*)`.
pub(super) fn counts_rows(name: &str, arguments: &[ast::Selector]) -> bool {
    matches!(
        (name, arguments),
        ("count", [ast::Selector::Term(ast::Term::Literal(_))]) | ("count_rows" | "countRows", [])
    )
}

/// Returns the receiver for the keys of a map or set, and the type of a selected element.
fn key_receiver_and_element_type(
    ty: &CqlType,
    selection: &str,
    syntax: &str,
) -> Result<(Receiver, CqlType)> {
    let kind = match ty.unfrozen() {
        CqlType::Map(key, value) => {
            return Ok((Receiver::part("key", syntax, key), (**value).clone()));
        }
        CqlType::Set(element) => {
            return Ok((Receiver::part("value", syntax, element), (**element).clone()));
        }
        CqlType::List(_) => "list".to_owned(),
        _ => ty.to_string(),
    };
    Err(Error::invalid(format!(
        "{selection} selection is only allowed on sets and maps, but {syntax} is a {kind}"
    )))
}

pub(super) fn type_inference_error(syntax: &str) -> Error {
    Error::invalid(format!(
        "Cannot infer type for term {syntax} in selection clause (try using a cast to force a \
         type)"
    ))
}

/// Returns the selected expression for which an element of `GROUP BY` or `ORDER BY` stands, or else
/// the element itself. Aliases need `ALLOW FILTERING`, and a column hides an alias of the same name.
pub(super) fn resolve_alias<'s>(
    table: &Table,
    statement: &'s ast::Select,
    element: &'s ast::Selector,
) -> &'s ast::Selector {
    if let (ast::Selector::Column(name), ast::Selection::List(list)) =
        (element, &statement.selection)
        && statement.allow_filtering
        && table.column(name.as_str()).is_none()
        && let Some(aliased) = list.iter().find(|selected| has_alias(selected, name))
    {
        return &aliased.selector;
    }
    element
}

pub(super) fn has_alias(selected: &ast::AliasedSelector, name: &ast::Identifier) -> bool {
    selected.alias.as_ref().is_some_and(|alias| alias.as_str() == name.as_str())
}
