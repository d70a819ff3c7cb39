//! Turns column operations into the cells and tombstones of a row.

use std::collections::HashSet;

use cql_lite::types::key::path;
use cql_lite::types::{CqlType, cost, serialization};
use helenus_request::error::{Error, Result};
use helenus_schema::Column;
use helenus_storage::model::{Cell, RowBuilder};

use super::counters::CounterDeltas;
use super::limits::check_row_size;
use super::list_paths::ListPaths;
use super::operation::{Action, Operation};
use super::read::{ReadSet, RowScope};
use super::write::{CellTimes, WriteContext};
use crate::function::Function;
use crate::number::to_i64;
use crate::term::{Environment, Term, TermValue};

/// Adds the cells of one operation to `row`, or its delta to `counters`.
pub(super) fn apply(
    row: &mut RowBuilder,
    operation: &Operation,
    times: CellTimes,
    context: &WriteContext<'_>,
    scope: &RowScope<'_>,
    reads: &mut ReadSet<'_>,
    counters: &mut CounterDeltas,
) -> Result<()> {
    let column = &operation.column;
    let mut writer = ColumnWriter { row, column, times, context };
    let evaluate = |term| Term::evaluate(term, context.environment);
    match &operation.action {
        Action::Set(term) => writer.set(&term.evaluate_assigned(&column.ty, context.environment)?),
        Action::Delete => writer.delete(),
        Action::Arithmetic(operator, term) => {
            let current = reads.cells(scope, column.id, writer.row)?.pop();
            let current = current.as_ref().map(|(_, value)| value.as_slice());
            let operand = evaluate(term)?;
            if operand == TermValue::Unset || (reads.is_skipped && current.is_none()) {
                return Ok(());
            }
            writer.calculate(operator, current, operand.bytes())
        }
        Action::Add(term) => writer.add_elements(&evaluate(term)?, false),
        Action::Prepend(term) => writer.add_elements(&evaluate(term)?, true),
        Action::SetEntry(key, term) => writer.set_entry(&evaluate(key)?, &evaluate(term)?),
        Action::RemoveKeys(term) => {
            let TermValue::Bytes(keys) = evaluate(term)? else { return Ok(()) };
            serialization::set_elements(&keys)?.try_for_each(|key| {
                writer.set_entry(&TermValue::Bytes(key?.into()), &TermValue::Null)
            })
        }
        Action::SetField(index, term) => {
            writer.set_element(&field_path(*index), None, &evaluate(term)?)
        }
        // Whether the index is in bounds depends on the stored list.
        Action::SetIndex(index, term) if reads.is_skipped => {
            list_index(evaluate(index)?)?;
            let TermValue::Bytes(value) = evaluate(term)? else { return Ok(()) };
            context.guard.check_element(column, &value)
        }
        Action::SetIndex(index, term) => {
            let elements = reads.cells(scope, column.id, writer.row)?;
            let path = list_path(&elements, evaluate(index)?, "set an element on a list")?;
            writer.set_element(path, None, &evaluate(term)?)
        }
        Action::RemoveIndex(index) => match evaluate(index)? {
            TermValue::Unset => Ok(()),
            index if reads.is_skipped => list_index(index).map(drop),
            index => {
                let elements = reads.cells(scope, column.id, writer.row)?;
                let path = list_path(&elements, index, "delete an element from a list")?;
                writer.set_element(path, None, &TermValue::Null)
            }
        },
        Action::RemoveValues(term) => {
            let TermValue::Bytes(values) = evaluate(term)? else { return Ok(()) };
            let removed: HashSet<&[u8]> =
                serialization::list_elements(&values)?.collect::<std::result::Result<_, _>>()?;
            let elements = reads.cells(scope, column.id, writer.row)?;
            let mut matches = elements.iter().filter(|(_, value)| removed.contains(&value[..]));
            matches.try_for_each(|(path, _)| writer.set_element(path, None, &TermValue::Null))
        }
        Action::Increment(term, negative) => {
            let Some(delta) = counter_delta(evaluate(term)?, *negative)? else { return Ok(()) };
            counters.add(scope, column.id, delta);
            Ok(())
        }
    }
}

/// Writes to one column of a row.
struct ColumnWriter<'a> {
    row: &'a mut RowBuilder,
    column: &'a Column,
    times: CellTimes,
    context: &'a WriteContext<'a>,
}

impl ColumnWriter<'_> {
    fn live_cell<'v>(&self, value: &'v [u8]) -> Cell<'v> {
        let times = self.times;
        Cell::expiring(self.column.id, times.timestamp, times.ttl, times.expiry(), value)
    }

    fn tombstone(&self) -> Cell<'static> {
        let constructor =
            if self.column.ty.is_counter() { Cell::counter_tombstone } else { Cell::tombstone };
        constructor(self.column.id, self.times.timestamp, self.times.now_seconds)
    }

    fn push(&mut self, cell: Cell<'_>) -> Result<()> {
        check_row_size(self.row.cell(cell), self.context.bytes_max)
    }

    fn set(&mut self, value: &TermValue<'_>) -> Result<()> {
        match value {
            TermValue::Unset => Ok(()),
            _ if self.column.ty.is_multi_cell() => {
                self.row.column_deletion(self.column.id, self.times.overwrite_deletion());
                self.add_elements(value, false)
            }
            TermValue::Null => self.push(self.tombstone()),
            TermValue::Bytes(bytes) => {
                self.context.guard.check_value(self.column, bytes)?;
                self.row.cell(self.live_cell(bytes));
                Ok(())
            }
        }
    }

    fn delete(&mut self) -> Result<()> {
        if !self.column.ty.is_multi_cell() {
            return self.push(self.tombstone());
        }
        self.row.column_deletion(self.column.id, self.times.deletion());
        Ok(())
    }

    /// Writes `current operator operand`. As in Cassandra 6, a null result changes nothing. In a
    /// transaction, `operator` fails instead.
    fn calculate(
        &mut self,
        operator: &Function,
        current: Option<&[u8]>,
        operand: Option<&[u8]>,
    ) -> Result<()> {
        let Environment { now, random, meter, .. } = *self.context.environment;
        let result = operator.call(&[current, operand], now, random, meter)?;
        let Some(result) = result else { return Ok(()) };
        self.context.guard.check_value(self.column, &result)?;
        self.push(self.live_cell(&result))
    }

    /// Sets the cell at `path`; null deletes it.
    fn set_element(
        &mut self,
        path: &[u8],
        original_path: Option<&[u8]>,
        value: &TermValue<'_>,
    ) -> Result<()> {
        match value {
            TermValue::Unset => Ok(()),
            TermValue::Null => self.push(self.tombstone().with_path(path)),
            TermValue::Bytes(bytes) => {
                self.context.guard.check_element(self.column, bytes)?;
                self.push(Cell { original_path, ..self.live_cell(bytes).with_path(path) })
            }
        }
    }

    /// Sets the cell of a map key or set element; null deletes it.
    fn set_entry(&mut self, key: &TermValue<'_>, value: &TermValue<'_>) -> Result<()> {
        let (ty, role) = match &self.column.ty {
            CqlType::Set(ty) => (ty, "set element"),
            CqlType::Map(ty, _) => (ty, "map key"),
            other => return Err(Error::server(format!("keyed update of a {other} column"))),
        };
        match key {
            TermValue::Null => Err(Error::invalid(format!("Invalid null {role}"))),
            TermValue::Unset => Err(Error::invalid(format!("Invalid unset {role}"))),
            TermValue::Bytes(key) => {
                self.context.guard.check_element(self.column, key)?;
                self.context.environment.meter.charge(cost::key(ty, key.len()))?;
                self.set_element(&path::element(ty, key)?, path::original_key(ty, key), value)
            }
        }
    }

    /// Adds one cell per element of a collection or field of a UDT.
    fn add_elements(&mut self, value: &TermValue<'_>, prepend: bool) -> Result<()> {
        let Some(bytes) = value.bytes() else { return Ok(()) };
        self.context.guard.check_value(self.column, bytes)?;
        match &self.column.ty {
            CqlType::List(_) => {
                let mut paths = ListPaths::new(self.context, prepend);
                serialization::list_elements(bytes)?.try_for_each(|element| {
                    self.push(self.live_cell(element?).with_path(&paths.next()?))
                })
            }
            CqlType::Set(ty) => serialization::set_elements(bytes)?
                .try_for_each(|key| self.push_entry(ty, key?, &[])),
            CqlType::Map(ty, _) => {
                let mut entries = serialization::map_entries(bytes)?.into_iter();
                entries.try_for_each(|(key, value)| self.push_entry(ty, key, value))
            }
            CqlType::Udt(udt) => {
                for (index, field) in serialization::udt_fields(bytes, udt)?.into_iter().enumerate()
                {
                    if let Some(field) = field {
                        self.push(self.live_cell(field).with_path(&field_path(index)))?;
                    }
                }
                Ok(())
            }
            other => Err(Error::server(format!("element update of a {other} column"))),
        }
    }

    fn push_entry(&mut self, key_type: &CqlType, key: &[u8], value: &[u8]) -> Result<()> {
        self.context.environment.meter.charge(cost::key(key_type, key.len()))?;
        let (path, original_path) =
            (path::element(key_type, key)?, path::original_key(key_type, key));
        self.push(Cell { original_path, ..self.live_cell(value).with_path(&path) })
    }
}

fn field_path(index: usize) -> Vec<u8> {
    path::field(u16::try_from(index).unwrap_or(u16::MAX))
}

fn list_index(index: TermValue<'_>) -> Result<i64> {
    match index {
        TermValue::Bytes(bytes) if bytes.is_empty() => {
            Err(Error::invalid("Invalid empty value for list index"))
        }
        TermValue::Bytes(bytes) => Ok(to_i64(&bytes)),
        TermValue::Null => Err(Error::invalid("Invalid null value for list index")),
        TermValue::Unset => Err(Error::invalid("Invalid unset value for list index")),
    }
}

/// Returns the cell path of the list element at `index`.
fn list_path<'e>(
    elements: &'e [(Vec<u8>, Vec<u8>)],
    index: TermValue<'_>,
    operation: &str,
) -> Result<&'e [u8]> {
    let index = list_index(index)?;
    if elements.is_empty() {
        return Err(Error::invalid(format!("Attempted to {operation} which is null")));
    }
    let element = usize::try_from(index).ok().and_then(|index| elements.get(index));
    element.map(|(path, _)| path.as_slice()).ok_or_else(|| {
        Error::invalid(format!("List index {index} out of bound, list has size {}", elements.len()))
    })
}

/// Returns the counter delta, or `None` if the value is unset.
fn counter_delta(value: TermValue<'_>, negative: bool) -> Result<Option<i64>> {
    match value {
        TermValue::Unset => Ok(None),
        TermValue::Null => Err(Error::invalid("Invalid null value for counter increment")),
        TermValue::Bytes(bytes) if bytes.is_empty() => {
            Err(Error::invalid("Invalid empty value for counter increment"))
        }
        TermValue::Bytes(bytes) => {
            let delta = to_i64(&bytes);
            if negative && delta == i64::MIN {
                return Err(Error::invalid(format!(
                    "The negation of {delta} overflows supported counter precision (signed 8 bytes \
                     integer)"
                )));
            }
            Ok(Some(if negative { -delta } else { delta }))
        }
    }
}
