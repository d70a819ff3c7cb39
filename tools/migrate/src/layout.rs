//! The statements that read and write a table cell by cell, and the decoded form of its rows.

use std::cmp::Ordering;

use cql_lite::types::names::maybe_quote;
use cql_lite::types::serialization::{
    list_elements, map_entries, nullable_list_elements, udt_fields,
};
use cql_lite::types::text::{hex, to_literal};
use cql_lite::types::{CqlType, ValueError, compare, normalize};
use cql_lite::wire::{BoundValue, Rows};
use helenus_schema::{Column, CompactLayout, ReadRepair, Table};

use super::{MigrateError, Result};

/// The expiry of a cell or row without a TTL.
pub(super) const NEVER: i64 = i64::MAX;
/// An expiry that the source does not expose. The copy gets the table's default TTL.
pub(super) const UNKNOWN_EXPIRY: i64 = NEVER - 1;
/// Replaces a write time that the source does not expose, such as that of any row marker. With this
/// one, every write and deletion by the application takes precedence.
pub(super) const UNKNOWN_TIMESTAMP: i64 = 0;
/// A longer value of a key is abbreviated in messages.
const LITERAL_CHARS_MAX: usize = 500;

/// The times in a table that the source does not expose. They are not read from the target either,
/// so that the records of both clusters are comparable.
#[derive(Clone, Default)]
pub(super) struct HiddenTimes {
    /// The columns that lack a `WRITETIME` and a `TTL` for each cell.
    pub(super) columns: Vec<String>,
    /// Whether the expiry of row markers is hidden, for lack of `now_in_seconds`.
    pub(super) row_markers: bool,
}

impl HiddenTimes {
    /// Returns whether the `WRITETIME` and `TTL` of `column` are selected after its value.
    fn selects_times(&self, column: &Column) -> bool {
        !column.ty.is_counter() && !self.columns.contains(&column.name)
    }
}

/// How the cells of a [`Slot`] are written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotKind {
    /// One cell: a scalar, a frozen value, or a field of a non-frozen UDT.
    Single,
    Set,
    Map,
    List,
    Counter,
}

/// One assignment of [`KeyStatements::update`]: a column, or a field of a non-frozen UDT.
pub(super) struct Slot {
    /// The quoted name.
    pub(super) name: String,
    pub(super) kind: SlotKind,
    /// The type of [`Cell::key`] in a map.
    key_ty: Option<CqlType>,
    /// The type of [`Cell::value`].
    ty: CqlType,
}

/// A live cell.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Cell {
    /// An index into [`Layout::slots`].
    pub(super) slot: usize,
    /// The key of a map entry; otherwise empty.
    pub(super) key: Vec<u8>,
    /// The value, or the element of a set or list.
    pub(super) value: Vec<u8>,
    /// The write time in microseconds; [`UNKNOWN_TIMESTAMP`] for a counter.
    pub(super) timestamp: i64,
    /// The first second at which the cell is dead, [`NEVER`] or [`UNKNOWN_EXPIRY`].
    pub(super) expiry: i64,
}

/// A row, or the static cells of a partition.
pub(super) struct Record {
    pub(super) token: i64,
    /// One value for each of [`Layout::key`], or for a prefix of them in a compact table.
    pub(super) key: Vec<Vec<u8>>,
    /// Ordered by slot, then in the order of the collection.
    pub(super) cells: Vec<Cell>,
    /// The expiry of the row marker, if it is known to outlive every cell.
    pub(super) marker_expiry: Option<i64>,
}

impl Record {
    /// Returns the time at which the row disappears, or `None` if nothing keeps it alive.
    pub(super) fn expiry(&self) -> Option<i64> {
        self.cells.iter().map(|cell| cell.expiry).chain(self.marker_expiry).max()
    }
}

pub(super) fn key_values(key: &[Vec<u8>]) -> impl Iterator<Item = BoundValue<'_>> {
    key.iter().map(|value| BoundValue::Bytes(value))
}

/// The regular or the static columns of a table. They are migrated separately, so that a wide
/// partition does not repeat its static cells, and one without rows needs no special case.
pub(super) struct Layout {
    /// The name in messages and in the checkpoint.
    pub(super) label: String,
    /// The table's name in a statement.
    pub(super) table: String,
    /// The partition key, followed by the clustering columns unless the layout is static.
    key: Vec<Column>,
    pub(super) partition_key_len: usize,
    columns: Vec<Column>,
    pub(super) slots: Vec<Slot>,
    pub(super) is_counter: bool,
    pub(super) has_row_markers: bool,
    pub(super) hidden: HiddenTimes,
    pub(super) default_ttl: i32,
    pub(super) source_read_repair: ReadRepair,
    /// Selects the records of a token range. Binds the exclusive start and the inclusive end.
    pub(super) scan: String,
    /// For the whole key, and then for each shorter prefix that a row of a compact table may have.
    by_key: Vec<KeyStatements>,
    /// Removes list elements by value. Binds the timestamp, one value per list, and the key.
    pub(super) remove_elements: String,
}

/// The statements on the records whose keys have a given number of values.
pub(super) struct KeyStatements {
    /// Selects one record. Binds the key. If that is a prefix, the result may have a longer key.
    pub(super) lookup: String,
    /// Returns the key of a row if it is alive, and those of partitions with the same token. Binds
    /// the token and the clustering.
    pub(super) probe: String,
    /// Adds cells without any tombstone. Binds the timestamp and TTL (except for counters), one
    /// value per slot, and the key.
    pub(super) update: String,
    /// Writes a row marker. Binds the key, the timestamp and the TTL.
    pub(super) insert_marker: String,
}

fn join(items: impl Iterator<Item = String>, separator: &str) -> String {
    items.collect::<Vec<_>>().join(separator)
}

pub(super) fn qualified_name(table: &Table) -> String {
    format!("{}.{}", maybe_quote(&table.keyspace), maybe_quote(&table.name))
}

fn slots_of(column: &Column) -> Vec<Slot> {
    let name = maybe_quote(&column.name);
    let (kind, key_ty, ty) = match &column.ty {
        CqlType::Udt(udt) => {
            let slot = |(field, ty): &(String, CqlType)| Slot {
                name: format!("{name}.{}", maybe_quote(field)),
                kind: SlotKind::Single,
                key_ty: None,
                ty: ty.clone(),
            };
            return udt.fields.iter().map(slot).collect();
        }
        CqlType::Set(element) => (SlotKind::Set, None, &**element),
        CqlType::Map(key, value) => (SlotKind::Map, Some(CqlType::clone(key)), &**value),
        CqlType::List(element) => (SlotKind::List, None, &**element),
        CqlType::Counter => (SlotKind::Counter, None, &column.ty),
        ty => (SlotKind::Single, None, ty),
    };
    vec![Slot { name, kind, key_ty, ty: ty.clone() }]
}

impl Layout {
    /// Returns the layouts that together cover `table`.
    pub(super) fn of(table: &Table, hidden: &HiddenTimes) -> Vec<Layout> {
        let is_counter = table.columns().any(|column| column.ty.is_counter());
        let has_rows = !is_counter || !table.regulars.is_empty();
        let rows = (has_rows && table.compact != Some(CompactLayout::Static)).then_some(false);
        let statics = (!table.statics.is_empty()).then_some(true);
        let layout = |is_static| Layout::new(table, hidden, is_static, is_counter);
        rows.into_iter().chain(statics).map(layout).collect()
    }

    fn new(table: &Table, hidden: &HiddenTimes, is_static: bool, is_counter: bool) -> Layout {
        let name = qualified_name(table);
        let (key, mut columns) = if is_static {
            (table.partition_key.clone(), table.statics.clone())
        } else {
            ([&*table.partition_key, &table.clustering].concat(), table.regulars.clone())
        };
        columns.retain(|column| !table.is_hidden(column));
        let quoted = |column: &Column| maybe_quote(&column.name);
        let token = format!("token({})", join(table.partition_key.iter().map(quoted), ", "));
        let key_names = join(key.iter().map(quoted), ", ");
        let relations =
            |key: &[Column]| join(key.iter().map(|c| format!("{} = ?", quoted(c))), " AND ");
        let selectors = columns.iter().map(|column| {
            let name = quoted(column);
            if hidden.selects_times(column) {
                format!(", {name}, WRITETIME({name}), TTL({name})")
            } else {
                format!(", {name}")
            }
        });
        let distinct = if is_static { "DISTINCT " } else { "" };
        let select =
            format!("SELECT {distinct}{token}, {key_names}{} FROM {name}", join(selectors, ""));
        let slots: Vec<Slot> = columns.iter().flat_map(slots_of).collect();
        let assignments = slots.iter().map(|Slot { name, kind, .. }| match kind {
            SlotKind::Single => format!("{name} = ?"),
            _ => format!("{name} = {name} + ?"),
        });
        let assignments = join(assignments, ", ");
        let lists = slots.iter().filter(|slot| slot.kind == SlotKind::List);
        let removals = join(lists.map(|slot| format!("{0} = {0} - ?", slot.name)), ", ");
        // The TTL is always bound, since 0 overrides the table's default_time_to_live.
        let using = if is_counter { "" } else { " USING TIMESTAMP ? AND TTL ?" };
        let is_dense = table.compact == Some(CompactLayout::Dense);
        let shortest_key = if is_dense { table.partition_key.len() + 1 } else { key.len() };
        let mut by_key = Vec::new();
        for prefix in (shortest_key..=key.len()).rev().map(|length| &key[..length]) {
            let names = join(prefix.iter().map(quoted), ", ");
            let markers = vec!["?"; prefix.len()].join(", ");
            let clustering = prefix.iter().skip(table.partition_key.len());
            let by_clustering = join(clustering.map(|c| format!(" AND {} = ?", quoted(c))), "");
            // The row of a prefix precedes the other rows that start with it.
            let limit = if prefix.len() < key.len() { " PER PARTITION LIMIT 1" } else { "" };
            by_key.push(KeyStatements {
                lookup: format!("{select} WHERE {}{limit}", relations(prefix)),
                probe: format!(
                    "SELECT {key_names} FROM {name} WHERE {token} = ?{by_clustering}{limit} ALLOW \
                     FILTERING"
                ),
                update: format!(
                    "UPDATE {name}{using} SET {assignments} WHERE {}",
                    relations(prefix)
                ),
                insert_marker: format!("INSERT INTO {name} ({names}) VALUES ({markers}){using}"),
            });
        }
        let is_labeled = is_static && table.compact.is_none();
        Layout {
            label: if is_labeled { format!("{name} (static columns)") } else { name.clone() },
            table: name.clone(),
            partition_key_len: table.partition_key.len(),
            is_counter,
            // The hidden value column of a compact table acts as its row marker.
            has_row_markers: !is_static && !is_counter && (!is_dense || columns.is_empty()),
            hidden: hidden.clone(),
            default_ttl: table.options.default_time_to_live,
            source_read_repair: table.options.read_repair,
            scan: format!("{select} WHERE {token} > ? AND {token} <= ?"),
            by_key,
            remove_elements: format!(
                "UPDATE {name} USING TIMESTAMP ? SET {removals} WHERE {}",
                relations(&key)
            ),
            key,
            columns,
            slots,
        }
    }

    /// Returns the statements on the record with `key`, which [`Layout::decode`] has returned.
    pub(super) fn statements(&self, key: &[Vec<u8>]) -> &KeyStatements {
        &self.by_key[self.key.len() - key.len()]
    }

    /// Returns whether repeating a write of this slot changes the result.
    pub(super) fn is_reconciled(&self, slot: usize) -> bool {
        matches!(self.slots[slot].kind, SlotKind::List | SlotKind::Counter)
    }

    /// Returns whether the layout has counters or non-frozen lists.
    pub(super) fn needs_reconciliation(&self) -> bool {
        (0..self.slots.len()).any(|slot| self.is_reconciled(slot))
    }

    /// Decodes a result of [`Layout::scan`] or [`KeyStatements::lookup`] that was evaluated at `now`.
    pub(super) fn decode(&self, rows: &Rows, now: i32) -> Result<Vec<Record>> {
        let width = |column: &Column| if self.hidden.selects_times(column) { 3 } else { 1 };
        let widths: Vec<usize> = self.columns.iter().map(width).collect();
        let row_width = 1 + self.key.len() + widths.iter().sum::<usize>();
        let mut records = Vec::with_capacity(rows.len());
        for row in rows.iter() {
            if row.len() != row_width {
                return Err(MigrateError::ColumnCount);
            }
            let (key, mut remaining) = row[1..].split_at(self.key.len());
            let key: Vec<_> = key.iter().map_while(|value| value.map(<[u8]>::to_vec)).collect();
            // A partition that has only static cells appears as a row with a null clustering.
            if key.len() < self.key.len() && key.len() <= self.partition_key_len {
                continue;
            }
            if self.key.len() - key.len() >= self.by_key.len() {
                return Err(MigrateError::PrefixRow { key: self.format_key(&key) });
            }
            let token = i64::from_be_bytes(fixed(row[0])?);
            let mut record = Record { token, key, cells: Vec::new(), marker_expiry: None };
            let mut slot = 0;
            for (column, width) in self.columns.iter().zip(&widths) {
                let (values, rest) = remaining.split_at(*width);
                remaining = rest;
                decode_column(&column.ty, values, slot, now, &mut record.cells).map_err(
                    |cause| MigrateError::Decode {
                        column: column.name.clone(),
                        key: self.format_key(&record.key),
                        cause,
                    },
                )?;
                slot += if let CqlType::Udt(udt) = &column.ty { udt.fields.len() } else { 1 };
            }
            if self.has_row_markers || !record.cells.is_empty() {
                records.push(record);
            }
        }
        Ok(records)
    }

    /// Compares two records in the order of a scan.
    pub(super) fn compare_keys(&self, a: &Record, b: &Record) -> Ordering {
        let components = self.key.iter().zip(a.key.iter().zip(&b.key)).enumerate();
        let mut orders = components.map(|(index, (column, (a, b)))| {
            if index >= self.partition_key_len {
                let order = compare(&column.ty, a, b);
                if column.descending { order.reverse() } else { order }
            } else if self.partition_key_len > 1 {
                // The components of a serialized composite key have a length prefix.
                (a.len(), a).cmp(&(b.len(), b))
            } else {
                a.cmp(b)
            }
        });
        let length_order = a.key.len().cmp(&b.key.len());
        a.token.cmp(&b.token).then_with(|| orders.find(|o| o.is_ne()).unwrap_or(length_order))
    }

    /// Returns whether two cells have the same position and value.
    pub(super) fn has_same_value(&self, a: &Cell, b: &Cell) -> bool {
        let Slot { key_ty, ty, .. } = &self.slots[a.slot];
        a.slot == b.slot
            && key_ty.as_ref().is_none_or(|key_ty| is_same_value(key_ty, &a.key, &b.key))
            && is_same_value(ty, &a.value, &b.value)
    }

    /// Formats a key as a `WHERE` clause.
    pub(super) fn format_key(&self, key: &[Vec<u8>]) -> String {
        let relations = self.key.iter().zip(key).map(|(column, value)| {
            let literal = to_literal(&column.ty, Some(value));
            let mut literal = literal.unwrap_or_else(|_| format!("0x{}", hex(value)));
            if let Some((end, _)) = literal.char_indices().nth(LITERAL_CHARS_MAX) {
                literal.replace_range(end.., "…");
            }
            format!("{} = {literal}", maybe_quote(&column.name))
        });
        join(relations, " AND ")
    }
}

/// Returns whether two encodings stand for the same value. Helenus sorts the nested sets and maps
/// that Cassandra stores as the client sent them. Cassandra encodes the elements of a bound
/// collection again, which removes the padding of a `varint`.
fn is_same_value(ty: &CqlType, a: &[u8], b: &[u8]) -> bool {
    let literal = |value| to_literal(ty, Some(&normalize(ty, value).ok()?)).ok();
    a == b || literal(a).is_some_and(|text| Some(text) == literal(b))
}

pub(super) fn fixed<const N: usize>(bytes: Option<&[u8]>) -> Result<[u8; N], ValueError> {
    let array = bytes.and_then(|bytes| bytes.try_into().ok());
    array.ok_or_else(|| ValueError::invalid(format!("expected a number of {N} bytes")))
}

/// Appends the cells of one column, given its value and, if selected, its `WRITETIME` and `TTL`.
fn decode_column(
    ty: &CqlType,
    selected: &[Option<&[u8]>],
    slot: usize,
    now: i32,
    cells: &mut Vec<Cell>,
) -> Result<(), ValueError> {
    let Some(value) = selected[0] else { return Ok(()) };
    let has_times = selected.len() > 1;
    let [timestamps, ttls] = [1, 2].map(|index| selected.get(index).copied().flatten());
    let mut push = |slot, key: &[u8], value: &[u8], timestamp, ttl: Option<&[u8]>| {
        let timestamp =
            if has_times { i64::from_be_bytes(fixed(timestamp)?) } else { UNKNOWN_TIMESTAMP };
        let expiry = match ttl {
            Some(_) => i64::from(now) + i64::from(i32::from_be_bytes(fixed(ttl)?)),
            None if has_times || ty.is_counter() => NEVER,
            None => UNKNOWN_EXPIRY,
        };
        cells.push(Cell { slot, key: key.to_vec(), value: value.to_vec(), timestamp, expiry });
        Ok::<(), ValueError>(())
    };
    if !ty.is_multi_cell() {
        return push(slot, &[], value, timestamps, ttls);
    }
    let timestamps = timestamps.map_or(Ok(Vec::new()), nullable_list_elements)?;
    let ttls = ttls.map_or(Ok(Vec::new()), nullable_list_elements)?;
    let mut push_element = |slot, index: usize, key: &[u8], value: &[u8]| {
        let [timestamp, ttl] = [&timestamps, &ttls].map(|list| list.get(index).copied().flatten());
        push(slot, key, value, timestamp, ttl)
    };
    match ty {
        CqlType::Udt(udt) => {
            for (index, field) in udt_fields(value, udt)?.into_iter().enumerate() {
                field.map_or(Ok(()), |field| push_element(slot + index, index, &[], field))?;
            }
        }
        CqlType::Map(..) => {
            for (index, (key, value)) in map_entries(value)?.into_iter().enumerate() {
                push_element(slot, index, key, value)?;
            }
        }
        // Sets and lists have the same serialization.
        _ => {
            for (index, element) in list_elements(value)?.enumerate() {
                push_element(slot, index, &[], element?)?;
            }
        }
    }
    Ok(())
}
