//! `MASKED WITH`: validates a column's mask and evaluates its arguments.

use cql_lite::ast;
use cql_lite::types::functions::{Argument, ArgumentKind};
use helenus_platform::random::SeededRandom;
use helenus_request::error::{Error, Result};
use helenus_schema::{ColumnMask, Table};

use super::DdlContext;
use crate::bindings::Bindings;
use crate::function::native_name;
use crate::term::{Environment, Receiver};

/// Replaces the mask of `column`, or removes it if `mask` is `None`.
pub(super) fn set_mask(
    context: &DdlContext<'_>,
    table: &mut Table,
    column: &str,
    mask: Option<&ast::ColumnMask>,
) -> Result<()> {
    let Some(column) = table.column(column) else {
        return Err(Error::invalid(format!(
            "Column with name '{column}' doesn't exist on table '{}'",
            table.name
        )));
    };
    let id = column.id;
    let Some(mask) = mask else {
        table.masks.remove(&id);
        return Ok(());
    };
    let name = mask.function.as_ref().map_or(Ok("mask_default"), native_name)?;
    if !name.starts_with("mask_") {
        return Err(Error::invalid(format!(
            "Not-masking function {name} cannot be used for masking table columns"
        )));
    }
    let mut compiler = context.compiler(table);
    let kind = ArgumentKind::Typed(column.ty.clone());
    let mut described = vec![Argument { kind, text: column.name.clone() }];
    for term in &mask.arguments {
        described.push(compiler.describe_argument(term)?);
    }
    let function = compiler.resolve(name, &described, None)?;
    if function.return_type().unfrozen() != column.ty.unfrozen() {
        return Err(Error::invalid(format!(
            "Masking function {name} return type is {}. This is different to the type of the masked \
             column {} of type {}.",
            function.return_type(),
            column.name,
            column.ty
        )));
    }
    let mut terms = Vec::new();
    for (term, ty) in mask.arguments.iter().zip(function.parameter_types().iter().skip(1)) {
        terms.push(compiler.compile(term, &Receiver::new(name, ty.clone()))?);
    }
    if !compiler.markers.finish()?.is_empty() {
        return Err(Error::invalid("The arguments of a column mask cannot be bind markers"));
    }
    // Planning is a pure function of the context.
    let random = &SeededRandom::new(u128::from_le_bytes(context.uuid) as u64);
    let bindings = Bindings::EMPTY;
    let environment = Environment::new(&bindings, context.now, random, context.meter);
    let mut arguments = Vec::with_capacity(terms.len());
    for term in &terms {
        arguments.push(term.evaluate(&environment)?.bytes().map(<[u8]>::to_vec));
    }
    if arguments.iter().flatten().any(|value| value.len() > ColumnMask::ARGUMENT_BYTES_MAX) {
        return Err(Error::invalid(format!(
            "An argument of the mask of column {} exceeds {} bytes",
            column.name,
            ColumnMask::ARGUMENT_BYTES_MAX
        )));
    }
    // A trial call rejects an unknown hash algorithm or an invalid padding.
    let values: Vec<_> = [None].into_iter().chain(arguments.iter().map(Option::as_deref)).collect();
    function.call(&values, context.now, random, context.meter)?;
    table.masks.insert(id, ColumnMask { function: name.to_owned(), arguments });
    Ok(())
}
