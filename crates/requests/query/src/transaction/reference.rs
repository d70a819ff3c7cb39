//! References to the rows that `LET` statements have read.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cql_lite::ast::{self, PathStep};
use cql_lite::types::{CqlType, cost};
use helenus_request::error::{Error, Result};
use helenus_schema::Table;

use crate::function::format_argument;
use crate::masks::ColumnMasks;
use crate::restriction::ColumnRef;
use crate::select::{SelectPlan, VariableRow, collection_element, list_index, udt_field};
use crate::term::{Environment, Receiver, Term, TermCompiler};

/// The value of a reference to a whole row that exists.
const EXISTING_ROW: &[u8] = &[1];

/// The variables of a transaction that is being planned, and the references to them so far.
#[derive(Debug, Default)]
pub(crate) struct Variables {
    by_name: BTreeMap<String, Variable>,
    /// The number of bind markers in the text. Those of the references follow them.
    marker_count: usize,
    pub(super) references: Vec<Reference>,
}

#[derive(Debug)]
struct Variable {
    /// The index of its read in the plan.
    index: usize,
    table: Arc<Table>,
    /// The columns that its query selects.
    columns: BTreeSet<ColumnRef>,
}

/// A compiled reference.
#[derive(Debug)]
pub(super) struct Reference {
    /// The index of the variable's read in the plan.
    pub(super) variable: usize,
    /// The column, or `None` for the whole row.
    pub(super) column: Option<ColumnRef>,
    /// Each access within the column, with the type of the value that it applies to.
    pub(super) path: Vec<(CqlType, Access<Term>)>,
}

/// An access to a part of a value. `K` represents the key or index of an element.
#[derive(Debug)]
pub(super) enum Access<K> {
    Field(usize),
    Element(K),
}

/// A reference whose names and types have been checked, but whose keys are not compiled yet.
pub(super) struct ResolvedReference<'r> {
    variable: usize,
    column: Option<ColumnRef>,
    path: Vec<(CqlType, Access<(&'r ast::Term, Receiver)>)>,
    /// The type of the value, and the name of a bind marker that is compared with it.
    pub(super) receiver: Receiver,
}

impl Variables {
    pub(super) fn new(marker_count: usize) -> Variables {
        Variables { marker_count, ..Variables::default() }
    }

    /// Adds the variable of the next `LET`.
    pub(super) fn define(&mut self, name: &str, select: &SelectPlan) -> Result<()> {
        let variable = Variable {
            index: self.by_name.len(),
            table: Arc::clone(&select.table),
            columns: select.selected_columns().into_iter().collect(),
        };
        if self.by_name.insert(name.to_owned(), variable).is_some() {
            return Err(Error::invalid(format!(
                "The name '{name}' has already been used by a LET assignment."
            )));
        }
        Ok(())
    }

    /// Returns the table of the variable that `reference` names.
    pub(super) fn table(&self, reference: &ast::Reference) -> Result<Arc<Table>> {
        Ok(Arc::clone(&self.variable(reference)?.table))
    }

    fn variable(&self, reference: &ast::Reference) -> Result<&Variable> {
        let name = reference.variable.as_str();
        let undefined = || {
            Error::invalid(format!(
                "Cannot resolve reference to tuple '{name}'; name a row with LET, and refer to its \
                 columns as variable.column"
            ))
        };
        self.by_name.get(name).ok_or_else(undefined)
    }

    fn resolve<'r>(&self, reference: &'r ast::Reference) -> Result<ResolvedReference<'r>> {
        let variable = self.variable(reference)?;
        let mut resolved = ResolvedReference {
            variable: variable.index,
            column: None,
            path: Vec::new(),
            receiver: Receiver::new(reference.variable.as_str(), CqlType::Boolean),
        };
        let Some(name) = &reference.column else { return Ok(resolved) };
        let Some((index, definition)) = variable.table.find_column(name.as_str()) else {
            return Err(Error::invalid(format!(
                "Column '{}' does not exist in tuple '{}'.",
                name.name, reference.variable.name
            )));
        };
        let column = ColumnRef { kind: definition.kind, index };
        if !variable.columns.contains(&column) {
            return Err(Error::invalid(format!(
                "LET {} does not select column '{}'; add it to the selection",
                reference.variable, name.name
            )));
        }
        resolved.column = Some(column);
        resolved.receiver = Receiver::new(name.as_str(), definition.ty.clone());
        for step in &reference.path {
            let (access, receiver) = resolve_step(&resolved.receiver, step)?;
            let container = std::mem::replace(&mut resolved.receiver, receiver);
            resolved.path.push((container.ty, access));
        }
        Ok(resolved)
    }
}

/// Resolves one access to `container`, and returns it with the receiver of its result.
fn resolve_step<'r>(
    container: &Receiver,
    step: &'r PathStep,
) -> Result<(Access<(&'r ast::Term, Receiver)>, Receiver)> {
    let Receiver { name, ty } = container;
    let receiver = |role: &str, ty: &CqlType| {
        Receiver::new(format_argument(&format_args!("{role}({name})")), ty.clone())
    };
    let (key, key_receiver, element) = match (step, ty.unfrozen()) {
        (PathStep::Field(field), CqlType::Udt(udt)) => {
            let Some((index, field_type)) = udt.field(field.as_str()) else {
                return Err(Error::invalid(format!("{name} of type {ty} has no field {field}")));
            };
            let field_name = format_argument(&format_args!("{name}.{}", field.name));
            return Ok((Access::Field(index), Receiver::new(field_name, field_type.clone())));
        }
        (PathStep::Element(key), CqlType::List(element)) => {
            (key, receiver("idx", &CqlType::Int), element)
        }
        (PathStep::Element(key), CqlType::Set(element)) => {
            (key, receiver("value", element), element)
        }
        (PathStep::Element(key), CqlType::Map(key_type, value)) => {
            (key, receiver("key", key_type), value)
        }
        (PathStep::Slice(..), _) => {
            return Err(Error::syntax(format!("A reference cannot select a slice of {name}")));
        }
        _ => {
            let step = format_argument(step);
            return Err(Error::invalid(format!("Cannot select {step} of {name}, which is a {ty}")));
        }
    };
    Ok((Access::Element((key, key_receiver)), receiver("value", element)))
}

/// Returns the first reference within `term`.
pub(super) fn first_reference(term: &ast::Term) -> Option<&ast::Reference> {
    use ast::Term as T;
    match term {
        T::Reference(reference) => Some(reference),
        T::Literal(_) | T::Null(_) | T::Marker(_) => None,
        T::List(sequence) | T::Set(sequence) | T::Tuple(sequence) => {
            sequence.elements.iter().find_map(first_reference)
        }
        T::Map(map) => {
            map.entries.iter().flat_map(|(key, value)| [key, value]).find_map(first_reference)
        }
        T::Udt(udt) => udt.fields.iter().find_map(|(_, value)| first_reference(value)),
        T::Function(call) => call.arguments.iter().find_map(first_reference),
        T::TypeHint(hint) => first_reference(&hint.operand),
        T::Cast(cast) => first_reference(&cast.operand),
        T::Negate(negate) => first_reference(&negate.operand),
        T::Arithmetic(chain) => first_operand_reference(chain),
    }
}

/// Returns the first reference within the operands of `chain`.
pub(crate) fn first_operand_reference(
    chain: &ast::Arithmetic<ast::Term>,
) -> Option<&ast::Reference> {
    let rest = chain.rest.iter().map(|step| &step.operand);
    std::iter::once(&*chain.first).chain(rest).find_map(first_reference)
}

fn outside_transaction_error() -> Error {
    Error::invalid("A reference can only be used in the conditions and values of a transaction")
}

impl TermCompiler<'_> {
    pub(super) fn resolve_reference<'r>(
        &self,
        reference: &'r ast::Reference,
    ) -> Result<ResolvedReference<'r>> {
        let variables = self.variables.as_deref().ok_or_else(outside_transaction_error)?;
        let resolved = variables.resolve(reference)?;
        self.charge_type(&resolved.receiver.ty)?;
        for (ty, _) in &resolved.path {
            self.charge_node("", ty)?;
        }
        Ok(resolved)
    }

    /// Like [`Self::resolve_reference`], but rejects a reference to a whole row.
    fn resolve_value<'r>(&self, reference: &'r ast::Reference) -> Result<ResolvedReference<'r>> {
        let resolved = self.resolve_reference(reference)?;
        if resolved.column.is_none() {
            return Err(Error::invalid(format!(
                "The row {reference} is not a value; name one of its columns, or test it with IS \
                 NULL"
            )));
        }
        Ok(resolved)
    }

    /// Returns the type of a reference that is used as a value.
    pub(crate) fn reference_type(&self, reference: &ast::Reference) -> Result<CqlType> {
        Ok(self.resolve_value(reference)?.receiver.ty)
    }

    /// Compiles a reference that is used as a value.
    pub(crate) fn compile_reference(
        &mut self,
        reference: &ast::Reference,
        receiver: &Receiver,
    ) -> Result<Term> {
        let resolved = self.resolve_value(reference)?;
        if !receiver.ty.is_value_compatible_with(&resolved.receiver.ty) {
            return Err(Error::invalid(format!(
                "Invalid reference type {} ({}) for \"{}\" of type {}",
                resolved.receiver.ty,
                format_argument(reference),
                receiver.name,
                receiver.ty
            )));
        }
        self.add_reference(resolved, receiver.ty.clone())
    }

    /// Returns the marker of type `ty` to which each evaluation binds the reference's value.
    pub(super) fn add_reference(
        &mut self,
        resolved: ResolvedReference<'_>,
        ty: CqlType,
    ) -> Result<Term> {
        let reference = self.compile_path(resolved)?;
        let variables = self.variables.as_deref_mut().ok_or_else(outside_transaction_error)?;
        let index = variables.marker_count + variables.references.len();
        variables.references.push(reference);
        Ok(Term::Marker { index, ty })
    }

    /// Compiles the keys of a reference.
    pub(super) fn compile_path(&mut self, resolved: ResolvedReference<'_>) -> Result<Reference> {
        let mut path = Vec::with_capacity(resolved.path.len());
        for (ty, access) in resolved.path {
            let access = match access {
                Access::Field(index) => Access::Field(index),
                Access::Element((key, receiver)) => {
                    if first_reference(key).is_some() {
                        return Err(Error::invalid(format!(
                            "The {} of a reference cannot contain another reference",
                            receiver.name
                        )));
                    }
                    Access::Element(self.compile(key, &receiver)?)
                }
            };
            path.push((ty, access));
        }
        Ok(Reference { variable: resolved.variable, column: resolved.column, path })
    }
}

impl Reference {
    /// Returns the value in `row`, which is null if the row or any part of the path is missing.
    pub(super) fn evaluate<'r>(
        &self,
        row: Option<&'r VariableRow<'_>>,
        masks: Option<&ColumnMasks>,
        environment: &Environment<'_>,
    ) -> Result<Option<Cow<'r, [u8]>>> {
        let Environment { random, meter, .. } = *environment;
        let mut value = match (row, self.column, masks) {
            (None, ..) => None,
            (Some(_), None, _) => Some(Cow::Borrowed(EXISTING_ROW)),
            (Some(row), Some(column), None) => row.value(column).map(Cow::Borrowed),
            (Some(row), Some(column), Some(masks)) => {
                masks.apply(column, row.value(column), random, meter)?
            }
        };
        for (ty, access) in &self.path {
            meter.charge(cost::scan(ty, value.as_deref().map_or(0, <[u8]>::len)))?;
            value = match access {
                Access::Field(index) => udt_field(ty, value, *index)?,
                Access::Element(key) => {
                    let key = key.evaluate(environment)?;
                    let Some(key) = key.bytes() else {
                        return Err(Error::invalid(format!(
                            "Invalid null or unset value for an element of a reference to a {ty}"
                        )));
                    };
                    if matches!(ty.unfrozen(), CqlType::List(_)) && list_index(key).is_none() {
                        return Err(Error::invalid(
                            "Invalid negative or empty list index in a reference",
                        ));
                    }
                    collection_element(ty, value, Some(key), meter)?
                }
            };
            meter.allocate(value.as_deref().map_or(0, <[u8]>::len))?;
        }
        Ok(value)
    }
}
