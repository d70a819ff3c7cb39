//! Terms: value expressions, compiled against their expected type.
//!
//! A term that depends on neither bound values nor the request time is folded to a constant when
//! the statement is prepared.

mod assign;
mod compile;
mod evaluate;

use std::collections::BTreeSet;
use std::sync::Arc;

use cql_lite::types::CqlType;
use helenus_request::dialect::Dialect;

use super::function::Call;

pub(crate) use compile::{Markers, Receiver, TermCompiler, TermSize};
pub(crate) use evaluate::{Environment, TermValue, charge_composite, serialize_components};

/// A compiled term.
#[derive(Debug, Clone)]
pub(crate) enum Term {
    /// A serialized value, or null.
    Constant(Option<Box<[u8]>>),
    /// A bind marker.
    Marker {
        /// The marker's index in the statement.
        index: usize,
        /// The type that the value must have.
        ty: CqlType,
    },
    /// A collection, tuple or UDT literal with at least one non-constant component.
    Composite {
        /// The literal's type.
        ty: CqlType,
        /// The components. For a map, keys and values alternate.
        components: Vec<Term>,
    },
    /// A function call.
    Call(Box<Call<Term>>),
    /// A term used as a type with the same layout but different validation. For example, an `int`
    /// may be empty but a `date` may not.
    Retyped {
        /// The underlying term.
        term: Box<Term>,
        /// The expected type.
        ty: CqlType,
    },
    /// A column's value in an `INSERT JSON` object.
    Json(Arc<JsonColumn>),
}

/// A column's value in an `INSERT JSON` object.
#[derive(Debug)]
pub(crate) struct JsonColumn {
    /// The object.
    pub(crate) source: Arc<JsonSource>,
    /// The column name.
    pub(crate) name: String,
    /// The column type.
    pub(crate) ty: CqlType,
    /// Whether a column missing from the object is left unchanged instead of set to null.
    pub(crate) default_unset: bool,
}

/// The object of an `INSERT JSON`.
#[derive(Debug)]
pub(crate) struct JsonSource {
    /// The JSON text.
    pub(crate) term: Term,
    /// The table's column names. The object may not contain other keys.
    pub(crate) columns: BTreeSet<String>,
    /// The number of components of the largest column type, by which conversions are metered.
    pub(crate) type_components: usize,
    /// The dialect of the statement.
    pub(crate) dialect: Dialect,
}

impl Term {
    /// Returns the marker index if this term is a bind marker.
    pub(crate) fn marker(&self) -> Option<usize> {
        match self {
            Term::Marker { index, .. } => Some(*index),
            Term::Retyped { term, .. } => term.marker(),
            _ => None,
        }
    }

    /// Converts this term from type `actual` to the compatible type `expected`.
    pub(crate) fn retyped(self, actual: &CqlType, expected: &CqlType) -> Term {
        if actual.unfrozen() == expected.unfrozen() {
            return self;
        }
        Term::Retyped { term: Box::new(self), ty: expected.clone() }
    }

    fn is_constant(&self) -> bool {
        matches!(self, Term::Constant(_))
    }
}
