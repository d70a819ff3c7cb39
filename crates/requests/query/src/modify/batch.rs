//! Batch validation and warnings.

use std::collections::BTreeMap;

use cql_lite::wire::BatchKind;
use helenus_request::error::{Error, Result};
use helenus_schema::{ColumnKind, Table};

use super::condition::Conditions;
use super::plan::ModifyPlan;
use crate::services::Services;

/// Checks that the statements may be combined in a batch of this kind.
pub(crate) fn check(
    kind: BatchKind,
    plans: &[&ModifyPlan],
    has_batch_timestamp: bool,
) -> Result<()> {
    let is_conditional = plans.iter().any(|plan| plan.conditions.is_conditional());
    let counter_count = plans.iter().filter(|plan| plan.table.counter).count();
    let non_counter_count = plans.len() - counter_count;
    if has_batch_timestamp {
        if is_conditional {
            return Err(Error::invalid("Cannot provide custom timestamp for conditional BATCH"));
        }
        if kind == BatchKind::Counter {
            return Err(Error::invalid("Cannot provide custom timestamp for counter BATCH"));
        }
        if plans.iter().any(|plan| plan.timestamp.is_some()) {
            return Err(Error::invalid(
                "Timestamp must be set either on BATCH or individual statements",
            ));
        }
        if counter_count > 0 {
            return Err(Error::invalid(
                "Cannot provide custom timestamp for a BATCH containing counters",
            ));
        }
    }
    if kind == BatchKind::Counter && non_counter_count > 0 {
        return Err(Error::invalid("Cannot include non-counter statement in a counter batch"));
    }
    if counter_count > 0 && non_counter_count > 0 {
        return Err(Error::invalid(
            "Counter and non-counter mutations cannot exist in the same batch",
        ));
    }
    if kind == BatchKind::Logged && counter_count > 0 {
        return Err(Error::invalid("Cannot include a counter statement in a logged batch"));
    }
    if is_conditional
        && let Some((first, rest)) = plans.split_first()
        && rest.iter().any(|plan| plan.table.id != first.table.id)
    {
        return Err(Error::invalid("Batch with conditions cannot span multiple tables"));
    }
    Ok(())
}

/// Warns about a logged batch on tables with a `gc_grace_seconds` of 0. Its batchlog entry expires
/// immediately, so it is not replayed if the coordinator fails.
pub(super) fn warn_if_zero_gc_grace<'t>(
    batch: Option<BatchKind>,
    tables: &dyn Fn() -> Vec<&'t Table>,
    warn: &mut dyn FnMut(String),
) {
    if batch != Some(BatchKind::Logged) {
        return;
    }
    let mut zero_grace_tables = tables();
    zero_grace_tables.retain(|table| table.options.gc_grace_seconds == 0);
    if zero_grace_tables.is_empty() {
        return;
    }
    let (plural, table_names) = format_table_names(&zero_grace_tables);
    warn(format!(
        "Executing a LOGGED BATCH on table{plural} {table_names}, configured with a gc_grace_seconds of \
         0. The gc_grace_seconds is used to TTL batchlog entries, so setting gc_grace_seconds too \
         low on tables involved in an atomic batch might cause batchlog entries to expire before \
         being replayed."
    ));
}

/// Applies the warning and failure thresholds on batch size and partition count.
pub(super) fn check_size(
    services: &Services,
    kind: BatchKind,
    mutations: &[Vec<u8>],
    partitions: usize,
    tables: &[&Table],
    warn: &mut dyn FnMut(String),
) -> Result<()> {
    if partitions <= 1 {
        return Ok(());
    }
    let limits = &services.guardrails.limits;
    let bytes = mutations.iter().map(Vec::len).sum::<usize>() as u64;
    if bytes > limits.batch_size.fail() {
        return Err(Error::invalid("Batch too large"));
    }
    let threshold = limits.batch_size.warn();
    if bytes > threshold {
        let (_, table_names) = format_table_names(tables);
        warn(format!(
            "Batch for {table_names} is of size {bytes}, exceeding specified threshold of \
             {threshold} by {}.",
            bytes - threshold
        ));
    }
    let threshold = limits.unlogged_batch_across_partitions;
    if kind == BatchKind::Unlogged && partitions as u64 > threshold {
        let (plural, table_names) = format_table_names(tables);
        warn(format!(
            "Unlogged batch covering {partitions} partitions detected against table{plural} \
             {table_names}. You should use a logged batch for atomicity, or asynchronous writes \
             for performance."
        ));
    }
    Ok(())
}

/// Returns the plural suffix for "table" and the deduplicated list of qualified table names.
fn format_table_names(tables: &[&Table]) -> (&'static str, String) {
    let mut names: Vec<String> = tables.iter().map(|table| table.qualified_name()).collect();
    names.sort();
    names.dedup();
    (if names.len() == 1 { "" } else { "s" }, format!("[{}]", names.join(", ")))
}

/// The kind of condition that a batch places on each row.
#[derive(Debug, Default)]
pub(super) struct RowConditions(BTreeMap<Option<Vec<u8>>, u8>);

const EXISTS: u8 = 1;
const NOT_EXISTS: u8 = 2;
const COLUMNS: u8 = 3;

impl RowConditions {
    /// Adds a statement's conditions, rejecting kinds that conflict on the same row.
    pub(super) fn add(&mut self, position: Option<&[u8]>, conditions: &Conditions) -> Result<()> {
        match conditions {
            Conditions::None => Ok(()),
            Conditions::Exists => self.add_kind(position, EXISTS),
            Conditions::NotExists => self.add_kind(position, NOT_EXISTS),
            Conditions::Columns(conditions) => conditions.iter().try_for_each(|condition| {
                let is_static = condition.column.kind == ColumnKind::Static;
                self.add_kind(position.filter(|_| !is_static), COLUMNS)
            }),
        }
    }

    fn add_kind(&mut self, position: Option<&[u8]>, new_kind: u8) -> Result<()> {
        let existing_kind = *self.0.entry(position.map(<[u8]>::to_vec)).or_insert(new_kind);
        if existing_kind == new_kind {
            return Ok(());
        }
        Err(Error::invalid(match (existing_kind, new_kind) {
            (COLUMNS, EXISTS) => "Cannot mix IF conditions and IF EXISTS for the same row",
            (COLUMNS, _) | (_, COLUMNS) => {
                "Cannot mix IF conditions and IF NOT EXISTS for the same row"
            }
            _ => "Cannot mix IF EXISTS and IF NOT EXISTS conditions for the same row",
        }))
    }
}
