//! The statements that write the fields which a file has.

use std::sync::Arc;

use cql_lite::types::CqlType;
use cql_lite::types::names::maybe_quote;
use helenus_schema::ColumnKind;

use super::mapping::{Mapping, TableColumn};
use super::window::Order;
use crate::copy::CopyTable;
use crate::copy::error::CopyUsageError;
use crate::copy::options::CopyOptions;

/// An index into [`Plan::statements`].
pub(super) type StatementId = u16;

/// A column that is written.
pub(super) struct Target {
    pub(super) column: TableColumn,
    pub(super) slot: usize,
    /// Adds elements to a collection. For a user-defined type, the first of one for each field.
    /// Binds the times, the value and the key.
    pub(super) add: Option<StatementId>,
    /// Removes elements from a list. Binds the write time, the elements and the key.
    pub(super) remove: Option<StatementId>,
    /// Replaces the value, without writing the row's marker. Binds like `add`.
    pub(super) replace: Option<StatementId>,
}

/// A statement that writes a row. It binds its targets, and then the times.
pub(super) struct Shape {
    pub(super) statement: StatementId,
    /// Indexes into [`Plan::targets`].
    pub(super) targets: Vec<usize>,
}

pub(super) struct Plan {
    /// The fields of the file, sorted.
    pub(super) fields: Vec<usize>,
    /// Primary key first.
    pub(super) targets: Vec<Target>,
    pub(super) partition_key_length: usize,
    pub(super) key_length: usize,
    pub(super) statements: Arc<Vec<String>>,
    /// By the length of the key that a row has. A partition may have only static values, and a row of
    /// a compact table only the first clustering values.
    pub(super) shapes: Vec<Option<Shape>>,
    pub(super) binds_write_time: bool,
    pub(super) binds_ttl: bool,
    /// Whether the file has the times of single columns.
    pub(super) has_column_times: bool,
    pub(super) has_static_lists: bool,
    pub(super) order: Order,
}

impl Plan {
    /// Plans the import of a file that has the sorted `fields`.
    pub(super) fn new(
        mapping: &Mapping,
        fields: Vec<usize>,
        table: &CopyTable,
        options: &CopyOptions,
    ) -> Result<Plan, CopyUsageError> {
        let is_present =
            |slot: &usize| *slot >= mapping.fields.all.len() || fields.binary_search(slot).is_ok();
        let mut inputs = mapping.computed.iter().flat_map(|computed| &computed.inputs);
        if let Some(missing) = inputs.find(|input| !is_present(input)) {
            return Err(CopyUsageError::MissingInput(mapping.fields.all[*missing].name.clone()));
        }
        let mut targets = Vec::new();
        for column in &mapping.columns {
            let Some(slot) = column.slot.filter(is_present) else {
                if column.kind.is_key() {
                    return Err(CopyUsageError::MissingKeyColumn(column.name.clone()));
                }
                continue;
            };
            let column = TableColumn {
                write_time_slot: column.write_time_slot.filter(is_present),
                ttl_slot: column.ttl_slot.filter(is_present),
                ..column.clone()
            };
            targets.push(Target { column, slot, add: None, remove: None, replace: None });
        }
        let has_write_times = targets.iter().any(|target| target.column.write_time_slot.is_some());
        let has_ttls = targets.iter().any(|target| target.column.ttl_slot.is_some());
        let has_static_lists = targets.iter().any(|Target { column, .. }| {
            column.kind == ColumnKind::Static
                && column.is_multi_cell
                && matches!(column.ty, CqlType::List(_))
        });
        let order = match mapping.write_time {
            _ if table.is_counter() => Order::Any,
            _ if has_write_times || mapping.is_transactional => Order::Serial,
            Some(_) => Order::Any,
            None => Order::Stamped,
        };
        let mut plan = Plan {
            partition_key_length: targets
                .partition_point(|t| t.column.kind == ColumnKind::PartitionKey),
            key_length: targets.partition_point(|target| target.column.kind.is_key()),
            fields,
            targets,
            statements: Arc::default(),
            shapes: Vec::new(),
            binds_write_time: has_write_times || mapping.write_time.is_some(),
            binds_ttl: has_ttls || mapping.ttl.is_some(),
            has_column_times: has_write_times || has_ttls,
            has_static_lists,
            order,
        };
        let mut statements = Statements {
            texts: Vec::new(),
            table: table.qualified_name(),
            using: plan.using(options),
        };
        plan.add_shapes(table, &mut statements);
        plan.add_element_statements(&mut statements);
        plan.statements = Arc::new(statements.texts);
        Ok(plan)
    }

    fn using(&self, options: &CopyOptions) -> String {
        let ttl = if self.binds_ttl {
            Some("?".to_owned())
        } else {
            options.ttl.map(|ttl| ttl.to_string())
        };
        match (self.binds_write_time, ttl) {
            (true, Some(ttl)) => format!(" USING TIMESTAMP ? AND TTL {ttl}"),
            (true, None) => " USING TIMESTAMP ?".to_owned(),
            (false, Some(ttl)) => format!(" USING TTL {ttl}"),
            (false, None) => String::new(),
        }
    }

    /// Returns the length of the key that identifies the values of `target`.
    pub(super) fn key_length_of(&self, target: &Target) -> usize {
        if target.column.kind == ColumnKind::Static {
            self.partition_key_length
        } else {
            self.key_length
        }
    }

    fn name(&self, target: usize) -> String {
        maybe_quote(&self.targets[target].column.name)
    }

    fn relations(&self, key_length: usize) -> String {
        Vec::from_iter((0..key_length).map(|key| format!("{} = ?", self.name(key)))).join(" AND ")
    }

    fn add_shapes(&mut self, table: &CopyTable, statements: &mut Statements) {
        self.shapes.resize_with(self.key_length + 1, || None);
        // The statement for whole keys comes first.
        for length in (self.partition_key_length..=self.key_length).rev() {
            let mut values = Vec::from_iter(self.key_length..self.targets.len());
            if length == self.partition_key_length && length < self.key_length {
                values.retain(|index| self.targets[*index].column.kind == ColumnKind::Static);
                if values.is_empty() {
                    continue;
                }
            } else if length < self.key_length && !table.is_dense {
                continue;
            }
            let Statements { table: name, using, .. } = &statements;
            let (text, targets) = if table.is_counter() {
                let increments =
                    values.iter().map(|index| format!("{0} = {0} + ?", self.name(*index)));
                let increments = Vec::from_iter(increments).join(", ");
                let text =
                    format!("UPDATE {name} SET {increments} WHERE {}", self.relations(length));
                (text, Vec::from_iter(values.into_iter().chain(0..length)))
            } else {
                let targets = Vec::from_iter((0..length).chain(values));
                let names =
                    Vec::from_iter(targets.iter().map(|index| self.name(*index))).join(", ");
                let markers = vec!["?"; targets.len()].join(", ");
                (format!("INSERT INTO {name} ({names}) VALUES ({markers}){using}"), targets)
            };
            self.shapes[length] = Some(Shape { statement: statements.add(text), targets });
        }
    }

    fn add_element_statements(&mut self, statements: &mut Statements) {
        let using = statements.using.clone();
        for index in self.key_length..self.targets.len() {
            let target = &self.targets[index];
            if !target.column.is_multi_cell {
                continue;
            }
            let name = self.name(index);
            let relations = self.relations(self.key_length_of(target));
            let mut update = |using: &str, assignment: String| {
                let text = format!(
                    "UPDATE {}{using} SET {assignment} WHERE {relations}",
                    statements.table
                );
                statements.add(text)
            };
            let ty = target.column.ty.unfrozen();
            let remove = (self.binds_write_time && matches!(ty, CqlType::List(_)))
                .then(|| update(" USING TIMESTAMP ?", format!("{name} = {name} - ?")));
            let assignments = match ty {
                _ if !self.has_column_times => Vec::new(),
                CqlType::Udt(udt) => udt
                    .fields
                    .iter()
                    .map(|(field, _)| format!("{name}.{} = ?", maybe_quote(field)))
                    .collect(),
                _ => vec![format!("{name} = {name} + ?")],
            };
            let mut add = None;
            for assignment in assignments {
                add.get_or_insert(update(&using, assignment));
            }
            let replace = add.map(|_| update(&using, format!("{name} = ?")));
            let target = &mut self.targets[index];
            (target.add, target.remove, target.replace) = (add, remove, replace);
        }
    }
}

struct Statements {
    texts: Vec<String>,
    table: String,
    /// The clause with the write time and the TTL, after a space.
    using: String,
}

impl Statements {
    fn add(&mut self, text: String) -> StatementId {
        self.texts.push(text);
        (self.texts.len() - 1) as StatementId
    }
}
