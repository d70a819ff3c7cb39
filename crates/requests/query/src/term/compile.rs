//! Compiles terms, reporting type mismatches with Cassandra's errors.

use std::collections::BTreeMap;
use std::slice;

use cql_lite::ast;
use cql_lite::types::functions::arithmetic::NEGATE;
use cql_lite::types::text::{accepts_constant, encode_constant};
use cql_lite::types::{CqlType, cost};
use cql_lite::wire::ColumnSpec;
use helenus_platform::meter::Meter;
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_schema::{Column, ColumnKind, Schema, Table};

use super::Term;
use super::evaluate::serialize_components;
use crate::dialect::cassandra;
use crate::function::ArithmeticMode;
use crate::transaction::Variables;
use crate::{function, type_name};

/// The cost of planning one term, selector or column, in nanoseconds.
const NODE_COST: usize = 300;
/// The memory of a planned term, selector or column, apart from its type and name.
const NODE_BYTES: usize = 256;
/// The memory of the copies that a plan holds of each component of a type.
const TYPE_COMPONENT_BYTES: usize = 96;

/// The size of a statement's terms, from which the cost of evaluating them is estimated.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TermSize {
    /// The total length of the literals.
    literal_bytes: usize,
    /// The calls whose results have no fixed length.
    pub(crate) growing_calls: u32,
}

impl TermSize {
    /// Returns a generous estimate of the cost of evaluating the terms, in nanoseconds.
    pub(crate) fn evaluation_cost(&self, bound_bytes: usize) -> usize {
        self.value_bytes(bound_bytes).saturating_mul(32)
    }

    /// Returns a generous estimate of the total size of the terms' values.
    pub(crate) fn value_bytes(&self, bound_bytes: usize) -> usize {
        let input_bytes = bound_bytes.saturating_add(64 + self.literal_bytes);
        input_bytes.saturating_mul(4_usize.saturating_pow(self.growing_calls))
    }
}

/// The target of a term's value: a column, or a pseudo-column such as `[limit]`.
#[derive(Debug, Clone)]
pub(crate) struct Receiver {
    /// The name used in error messages and bind marker metadata.
    pub(crate) name: String,
    /// The expected type.
    pub(crate) ty: CqlType,
}

impl Receiver {
    /// Creates a receiver.
    pub(crate) fn new(name: impl Into<String>, ty: CqlType) -> Receiver {
        Receiver { name: name.into(), ty }
    }

    /// Returns the receiver of a whole value of `column`.
    pub(crate) fn column(column: &Column) -> Receiver {
        Receiver::new(&column.name, column.ty.clone())
    }

    /// Returns the receiver of a part of the collection `name`, such as `key(m)` or `idx(l)`.
    pub(crate) fn part(role: &str, name: &str, ty: &CqlType) -> Receiver {
        Receiver::new(format!("{role}({name})"), ty.clone())
    }
}

/// Collects the metadata of a statement's bind markers during compilation.
#[derive(Debug, Default)]
pub(crate) struct Markers {
    specs: Vec<Option<ColumnSpec>>,
    /// The last marker for each partition key column, by the position of the column.
    pub(crate) partition_key: BTreeMap<usize, usize>,
}

impl Markers {
    /// Records a marker's metadata.
    pub(crate) fn set_spec(&mut self, index: usize, spec: ColumnSpec) {
        if self.specs.len() <= index {
            self.specs.resize(index + 1, None);
        }
        self.specs[index] = Some(spec);
    }

    /// Records that `term` is a value of `column`, for [`Markers::key_indexes`].
    pub(crate) fn record_column_value(&mut self, column: &Column, term: &Term) {
        if let (ColumnKind::PartitionKey, Some(marker)) = (column.kind, term.marker()) {
            self.partition_key.insert(column.position, marker);
        }
    }

    /// Returns the markers from which drivers compute the routing key (`pk_index` in the protocol
    /// specification). The result is empty unless every partition key column has a marker.
    pub(crate) fn key_indexes(&self, table: &Table) -> Vec<u16> {
        let marker = |position| u16::try_from(*self.partition_key.get(&position)?).ok();
        (0..table.partition_key.len()).map(marker).collect::<Option<_>>().unwrap_or_default()
    }

    /// Returns the metadata of all markers, in textual order.
    pub(crate) fn finish(self) -> Result<Vec<ColumnSpec>> {
        let specs: Option<Vec<ColumnSpec>> = self.specs.into_iter().collect();
        specs.ok_or_else(|| Error::server("bind marker was not assigned a type"))
    }
}

/// Compiles the terms of one statement.
pub(crate) struct TermCompiler<'a> {
    /// The schema, for resolving types and functions.
    pub(crate) schema: &'a Schema,
    /// The statement's keyspace.
    pub(crate) keyspace: &'a str,
    /// The statement's table.
    pub(crate) table: &'a str,
    /// The rules of the statement.
    pub(crate) dialect: Dialect,
    /// The bind markers compiled so far.
    pub(crate) markers: Markers,
    /// Bounds the planning.
    pub(crate) meter: &'a Meter,
    /// The terms compiled so far.
    pub(crate) size: TermSize,
    /// The statement's `USING TIMEOUT`.
    pub(crate) timeout: Option<Term>,
    /// The variables, if the statement is part of a transaction.
    pub(crate) variables: Option<Box<Variables>>,
    /// Applies to the functions that are resolved. The dialect `cassandra-5` always wraps around.
    pub(crate) arithmetic: ArithmeticMode,
}

impl<'a> TermCompiler<'a> {
    /// Creates a compiler for a statement on this table.
    pub(crate) fn new(
        schema: &'a Schema,
        keyspace: &'a str,
        table: &'a str,
        dialect: Dialect,
        meter: &'a Meter,
    ) -> TermCompiler<'a> {
        TermCompiler {
            schema,
            keyspace,
            table,
            dialect,
            markers: Markers::default(),
            meter,
            size: TermSize::default(),
            timeout: None,
            variables: None,
            arithmetic: ArithmeticMode::Wrapping,
        }
    }

    /// Charges for a part of the plan that holds `name` and a value of type `ty`.
    pub(crate) fn charge_node(&self, name: &str, ty: &CqlType) -> Result<()> {
        self.meter.charge(NODE_COST)?;
        self.meter
            .allocate(NODE_BYTES + 2 * (name.len() + self.keyspace.len() + self.table.len()))?;
        self.charge_type(ty)
    }

    /// Charges for copying and printing `ty`, which may have thousands of components.
    pub(crate) fn charge_type(&self, ty: &CqlType) -> Result<()> {
        let nested_components = cost::component_count(ty) - 1;
        self.meter.charge(nested_components * NODE_COST / 4)?;
        Ok(self.meter.allocate(nested_components * TYPE_COMPONENT_BYTES)?)
    }

    /// Resolves the type of a type hint.
    pub(crate) fn resolve_type(&self, name: &ast::TypeName) -> Result<CqlType> {
        let ty = type_name::resolve(self.schema, self.keyspace, name)?;
        self.charge_type(&ty)?;
        Ok(ty)
    }

    /// Compiles a term for a receiver.
    pub(crate) fn compile(&mut self, term: &ast::Term, receiver: &Receiver) -> Result<Term> {
        let mark = self.meter.allocated();
        self.charge_node(&receiver.name, &receiver.ty)?;
        let compiled = self.compile_term(term, receiver)?;
        // Of a constant, the plan retains only the value.
        if let Term::Constant(value) = &compiled {
            self.meter.release_to(mark);
            let bytes = value.as_ref().map_or(0, |value| value.len());
            self.meter.allocate(size_of::<Term>() + bytes)?;
        }
        Ok(compiled)
    }

    fn compile_term(&mut self, term: &ast::Term, receiver: &Receiver) -> Result<Term> {
        match term {
            ast::Term::Null(_) => Ok(Term::Constant(None)),
            ast::Term::Marker(marker) => Ok(self.compile_marker(marker, receiver)),
            ast::Term::Literal(literal) => self.compile_literal(literal, receiver),
            ast::Term::List(list) => self.compile_list(list, receiver),
            ast::Term::Set(set) => self.compile_set(set, receiver),
            ast::Term::Map(map) => self.compile_map(map, receiver),
            ast::Term::Tuple(tuple) => self.compile_tuple(tuple, receiver),
            ast::Term::Udt(udt) => self.compile_udt(udt, receiver),
            ast::Term::TypeHint(hint) => self.compile_type_hint(hint, receiver),
            ast::Term::Function(call) => {
                self.compile_call(function::native_name(&call.name)?, &call.arguments, receiver)
            }
            ast::Term::Cast(cast) => {
                let name = function::cast_function(cast.target);
                self.compile_call(&name, slice::from_ref(&cast.operand), receiver)
            }
            ast::Term::Reference(reference) => self.compile_reference(reference, receiver),
            ast::Term::Arithmetic(chain) => self.compile_arithmetic(chain, receiver),
            ast::Term::Negate(negate) => {
                self.compile_call(NEGATE, slice::from_ref(&negate.operand), receiver)
            }
        }
    }

    /// Compiles a bind marker for `receiver`.
    pub(crate) fn compile_marker(&mut self, marker: &ast::BindMarker, receiver: &Receiver) -> Term {
        let name = match &marker.name {
            Some(name) => name.name.clone(),
            None => receiver.name.clone(),
        };
        let spec = ColumnSpec {
            keyspace: self.keyspace.to_owned(),
            table: self.table.to_owned(),
            name,
            ty: receiver.ty.clone(),
        };
        self.markers.set_spec(marker.index, spec);
        Term::Marker { index: marker.index, ty: receiver.ty.clone() }
    }

    fn compile_literal(&mut self, literal: &ast::Literal, receiver: &Receiver) -> Result<Term> {
        let ty = receiver.ty.unfrozen();
        if !accepts_constant(literal.kind, ty) {
            return Err(Error::invalid(format!(
                "Invalid {} constant ({}) for \"{}\" of type {}",
                literal.kind.name(),
                literal.text,
                receiver.name,
                receiver.ty
            )));
        }
        if *ty == CqlType::Timestamp && literal.text.eq_ignore_ascii_case("now") {
            return self.compile_call("current_timestamp", &[], receiver);
        }
        let length = literal.text.len();
        self.size.literal_bytes += length;
        if matches!(ty, CqlType::Varint | CqlType::Decimal) {
            self.meter.charge(cost::arithmetic(length))?;
        }
        let bytes = encode_constant(literal.kind, &literal.text, ty)?;
        if self.dialect == Dialect::Cassandra5 {
            cassandra::values::check_literal(ty, &literal.text)?;
        }
        if matches!(ty, CqlType::Legacy(_)) {
            // Its constant may be a blob.
            cql_lite::types::validate(ty, &bytes)?;
        }
        Ok(Term::Constant(Some(bytes.into())))
    }

    /// Builds a composite term, folding it to a constant if all components are constant.
    fn build_composite(&self, ty: &CqlType, components: Vec<Term>) -> Result<Term> {
        if !components.iter().all(Term::is_constant) {
            if self.dialect == Dialect::Cassandra5 {
                cassandra::values::check_composite(ty, &components)?;
            }
            return Ok(Term::Composite { ty: ty.clone(), components });
        }
        let values: Vec<Option<&[u8]>> = components
            .iter()
            .map(|component| match component {
                Term::Constant(bytes) => bytes.as_deref(),
                _ => None,
            })
            .collect();
        Ok(Term::Constant(Some(serialize_components(ty, &values, self.meter)?.into())))
    }

    fn check_element(
        &self,
        literal: &str,
        role: &str,
        receiver: &Receiver,
        element: &ast::Term,
        ty: &CqlType,
    ) -> Result<()> {
        if self.is_assignable(element, ty) {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "Invalid {literal} literal for {}: {role} {element} is not of type {ty}",
            receiver.name
        )))
    }

    fn compile_list(&mut self, list: &ast::Sequence, receiver: &Receiver) -> Result<Term> {
        let (literal, element) = match receiver.ty.unfrozen() {
            CqlType::List(element) => ("list", element),
            CqlType::Vector(element, dimensions) => {
                if list.elements.len() != *dimensions {
                    return Err(Error::invalid(format!(
                        "Invalid vector literal for {} of type {}; expected {dimensions} \
                         elements, but given {}",
                        receiver.name,
                        receiver.ty,
                        list.elements.len()
                    )));
                }
                ("vector", element)
            }
            _ => return Err(invalid_literal_error("list", receiver)),
        };
        self.compile_elements(literal, list, element, receiver)
    }

    fn compile_set(&mut self, set: &ast::Sequence, receiver: &Receiver) -> Result<Term> {
        match receiver.ty.unfrozen() {
            CqlType::Set(element) => self.compile_elements("set", set, element, receiver),
            CqlType::Map(..) if set.elements.is_empty() => {
                self.build_composite(&receiver.ty, Vec::new())
            }
            _ => Err(invalid_literal_error("set", receiver)),
        }
    }

    /// Compiles a list, vector or set `literal` whose elements must be of type `element`.
    fn compile_elements(
        &mut self,
        literal: &str,
        sequence: &ast::Sequence,
        element: &CqlType,
        receiver: &Receiver,
    ) -> Result<Term> {
        for value in &sequence.elements {
            self.check_element(literal, "value", receiver, value, element)?;
        }
        let element = Receiver::part("value", &receiver.name, element);
        let components = sequence.elements.iter().map(|value| self.compile(value, &element));
        let components = components.collect::<Result<_>>()?;
        self.build_composite(&receiver.ty, components)
    }

    fn compile_map(&mut self, map: &ast::MapLiteral, receiver: &Receiver) -> Result<Term> {
        let CqlType::Map(key, value) = receiver.ty.unfrozen() else {
            return Err(invalid_literal_error("map", receiver));
        };
        for (k, v) in &map.entries {
            self.check_element("map", "key", receiver, k, key)?;
            self.check_element("map", "value", receiver, v, value)?;
        }
        let key = Receiver::part("key", &receiver.name, key);
        let value = Receiver::part("value", &receiver.name, value);
        let mut components = Vec::with_capacity(2 * map.entries.len());
        for (k, v) in &map.entries {
            components.push(self.compile(k, &key)?);
            components.push(self.compile(v, &value)?);
        }
        self.build_composite(&receiver.ty, components)
    }

    fn compile_tuple(&mut self, tuple: &ast::Sequence, receiver: &Receiver) -> Result<Term> {
        let ty = receiver.ty.unfrozen();
        if !matches!(ty, CqlType::Tuple(_) | CqlType::Udt(_)) {
            if let [single] = tuple.elements.as_slice() {
                return self.compile(single, receiver);
            }
            return Err(invalid_literal_error("tuple type", receiver));
        }
        let types = ty.children();
        if tuple.elements.len() > types.len() {
            return Err(Error::invalid(format!(
                "Invalid tuple literal for {}: too many elements. Type {} expects {} but got {}",
                receiver.name,
                receiver.ty,
                types.len(),
                tuple.elements.len()
            )));
        }
        let mut components = Vec::with_capacity(types.len());
        for (index, (element, ty)) in tuple.elements.iter().zip(types.iter().copied()).enumerate() {
            if !self.is_assignable(element, ty) {
                return Err(Error::invalid(format!(
                    "Invalid tuple literal for {}: component {index} is not of type {ty}",
                    receiver.name
                )));
            }
            let component_receiver =
                Receiver::new(format!("{}[{index}]", receiver.name), ty.clone());
            components.push(self.compile(element, &component_receiver)?);
        }
        if matches!(ty, CqlType::Udt(_)) {
            components.resize(types.len(), Term::Constant(None));
        }
        self.build_composite(&receiver.ty, components)
    }

    fn compile_udt(&mut self, literal: &ast::UdtLiteral, receiver: &Receiver) -> Result<Term> {
        let CqlType::Udt(udt) = receiver.ty.unfrozen() else {
            return Err(invalid_literal_error("user type", receiver));
        };
        // Fields are matched by linear searches.
        self.meter.charge(4 * udt.fields.len() * literal.fields.len())?;
        let mut components = Vec::with_capacity(udt.fields.len());
        for (name, ty) in &udt.fields {
            let entry = literal.fields.iter().rfind(|(field, _)| field.as_str() == name);
            let Some((_, value)) = entry else {
                components.push(Term::Constant(None));
                continue;
            };
            if !self.is_assignable(value, ty) {
                return Err(Error::invalid(format!(
                    "Invalid user type literal for {}: field {name} is not of type {ty}",
                    receiver.name
                )));
            }
            let field_receiver = Receiver::new(format!("{}.{name}", receiver.name), ty.clone());
            components.push(self.compile(value, &field_receiver)?);
        }
        if let Some((field, _)) =
            literal.fields.iter().find(|(f, _)| udt.field(f.as_str()).is_none())
        {
            return Err(Error::invalid(format!(
                "Unknown field '{}' in value of user defined type {}",
                field.as_str(),
                udt.name
            )));
        }
        self.build_composite(&receiver.ty, components)
    }

    fn compile_type_hint(&mut self, hint: &ast::TypeHint, receiver: &Receiver) -> Result<Term> {
        let hinted_type = self.resolve_type(&hint.type_name)?;
        if !self.is_assignable(&hint.operand, &hinted_type) {
            return Err(Error::invalid(format!(
                "Cannot cast value {} to type {}",
                hint.operand, hint.type_name
            )));
        }
        if !receiver.ty.is_value_compatible_with(&hinted_type) {
            return Err(Error::invalid(format!(
                "Cannot assign value ({}){} to {} of type {}",
                hint.type_name, hint.operand, receiver.name, receiver.ty
            )));
        }
        // A hint only selects an overload: the receiver determines the encoding.
        self.compile(&hint.operand, receiver)
    }
}

fn invalid_literal_error(kind: &str, receiver: &Receiver) -> Error {
    Error::invalid(format!("Invalid {kind} literal for {} of type {}", receiver.name, receiver.ty))
}
