//! Guardrails that are checked before a statement executes.

use cql_lite::wire::{Consistency, ResponseWriter};
use helenus_cluster::future_timestamps::{self, LEAD_MICROS_MAX};
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_request::guardrails::GuardrailConfig;
use helenus_schema::{Table, TableSource};

use super::{Guardrail, Violation};
use crate::modify::{ModifyPlan, WriteStatement, timestamp_value};
use crate::request::Request;
use crate::select::SelectPlan;

const ALLOW_FILTERING: Guardrail = Guardrail::with_reason(
    "allow_filtering",
    "ALLOW FILTERING can potentially visit all the data in the table and have unpredictable \
     performance.",
);
const GROUP_BY: Guardrail = Guardrail::new("group_by");
const READ_LEVELS: Guardrail = Guardrail::new("read_consistency_levels");
const WRITE_LEVELS: Guardrail = Guardrail::new("write_consistency_levels");
const PAGE_SIZE: Guardrail = Guardrail::new("page_size");
const PARTITION_KEYS: Guardrail = Guardrail::new("partition_keys_in_select");
const CARTESIAN: Guardrail = Guardrail::new("in_select_cartesian_product");
const USER_TIMESTAMPS: Guardrail = Guardrail::new("user_timestamps");
const LIST_OPERATIONS: Guardrail = Guardrail::new("read_before_write_list_operations");
const MAXIMUM_TIMESTAMP: Guardrail = Guardrail::with_reason(
    "maximum_timestamp",
    "Timestamps too far in the future can lead to data that can't be easily overwritten",
);
const MINIMUM_TIMESTAMP: Guardrail = Guardrail::with_reason(
    "minimum_timestamp",
    "Timestamps too far in the past can cause writes can be unexpectedly lost",
);

fn consistency_names(levels: &[Consistency]) -> Vec<&'static str> {
    levels.iter().map(|level| level.name()).collect()
}

/// Checks a `SELECT`. Called only if a read guardrail is enabled.
#[cold]
pub(crate) fn check_select(
    limits: &GuardrailConfig,
    plan: &SelectPlan,
    consistency: Consistency,
    writer: &mut ResponseWriter<'_>,
) -> Result<()> {
    let is_system_table = plan.table.source != TableSource::Stored;
    if plan.allow_filtering && !is_system_table {
        ALLOW_FILTERING
            .ensure_enabled(limits.allow_filtering_enabled, "Querying with ALLOW FILTERING")?;
    }
    if plan.has_groups() {
        GROUP_BY.ensure_enabled(limits.group_by_enabled, "GROUP BY functionality")?;
    }
    if is_system_table {
        return Ok(());
    }
    let subject = "read consistency levels";
    let provided = [consistency.name()];
    let disallowed = consistency_names(&limits.read_consistency_levels_disallowed);
    let warned = consistency_names(&limits.read_consistency_levels_warned);
    if let Some(warning) = READ_LEVELS.check_values(&provided, &disallowed, &warned, subject)? {
        writer.warn(warning);
    }
    Ok(())
}

/// Checks the requested page size.
#[inline]
pub(crate) fn check_page_size(
    limits: &GuardrailConfig,
    table: &Table,
    rows: u64,
) -> Result<Option<String>> {
    PAGE_SIZE.check_max(limits.page_size, rows, |violation| {
        let name = &table.name;
        match violation {
            Violation::Warning(threshold) => format!(
                "Query for table {name} with page size {rows} exceeds warning threshold of \
                 {threshold}."
            ),
            Violation::Failure(threshold) => format!(
                "Aborting query for table {name}, page size {rows} exceeds fail threshold of \
                 {threshold}."
            ),
        }
    })
}

/// Checks the number of partitions selected by `IN`.
#[inline]
pub(crate) fn check_partitions(
    limits: &GuardrailConfig,
    table: &Table,
    count: u64,
) -> Result<Option<String>> {
    PARTITION_KEYS.check_max(limits.partition_keys_in_select, count, |violation| {
        let name = &table.name;
        match violation {
            Violation::Warning(threshold) => format!(
                "Query with partition keys in IN clause on table {name}, with number of partition \
                 keys {count} exceeds warning threshold of {threshold}."
            ),
            Violation::Failure(threshold) => format!(
                "Aborting query with partition keys in IN clause on table {name}, number of \
                 partition keys {count} exceeds fail threshold of {threshold}."
            ),
        }
    })
}

/// Checks the size of the cartesian product of `IN` restrictions on a partition or clustering key.
#[inline]
pub(crate) fn check_combinations(
    limits: &GuardrailConfig,
    key: &str,
    count: u64,
) -> Result<Option<String>> {
    CARTESIAN.check_max(limits.in_select_cartesian_product, count, |violation| match violation {
        Violation::Warning(threshold) => format!(
            "The cartesian product of the IN restrictions on {key} produces {count} values, this \
             exceeds warning threshold of {threshold}."
        ),
        Violation::Failure(threshold) => format!(
            "Aborting query because the cartesian product of the IN restrictions on {key} \
             produces {count} values, this exceeds fail threshold of {threshold}."
        ),
    })
}

/// Checks modification statements. Called only if a write guardrail is enabled.
///
/// `batch_timestamp` is the batch-level timestamp, if any.
#[cold]
pub(crate) fn check_modifications(
    request: &Request<'_>,
    statements: &[WriteStatement<'_>],
    batch_timestamp: Option<i64>,
    writer: &mut ResponseWriter<'_>,
) -> Result<()> {
    let Request { services, options, .. } = *request;
    let now = request.context.timestamp_micros;
    let limits = &services.guardrails.limits;
    let serial_consistency = options.serial_consistency.unwrap_or(Consistency::Serial);
    let subject = "write consistency levels";
    let provided = [options.consistency.name(), serial_consistency.name()];
    let disallowed = consistency_names(&limits.write_consistency_levels_disallowed);
    let warned = consistency_names(&limits.write_consistency_levels_warned);
    if let Some(warning) = WRITE_LEVELS.check_values(&provided, &disallowed, &warned, subject)? {
        writer.warn(warning);
    }
    for WriteStatement { plan, bindings } in statements {
        check_list_operations(limits, plan)?;
        let timestamp = match &plan.timestamp {
            None => batch_timestamp,
            Some(term) => timestamp_value(term, &request.environment(bindings))?.or(Some(now)),
        };
        let Some(timestamp) = timestamp else { continue };
        let feature = "User provided timestamps (USING TIMESTAMP)";
        USER_TIMESTAMPS.ensure_enabled(limits.user_timestamps_enabled, feature)?;
        if let Some(w) = check_minimum_timestamp(limits, &plan.table, timestamp, now)? {
            writer.warn(w);
        }
    }
    Ok(())
}

fn check_list_operations(limits: &GuardrailConfig, plan: &ModifyPlan) -> Result<()> {
    if limits.read_before_write_list_operations_enabled {
        return Ok(());
    }
    let subject = plan.actions().find_map(|action| action.read_before_write_description());
    subject.map_or(Ok(()), |subject| {
        LIST_OPERATIONS.ensure_enabled(false, &format!("{subject} requiring read before write"))
    })
}

/// Checks the highest timestamp that the client has chosen for `statements`. `default_timestamp` is
/// that of the batch or the request, in microseconds.
#[inline]
pub(crate) fn check_maximum_timestamp(
    request: &Request<'_>,
    statements: &[WriteStatement<'_>],
    default_timestamp: Option<i64>,
) -> Result<Option<String>> {
    let now = request.context.timestamp_micros;
    let mut highest = now;
    let mut name = "";
    for WriteStatement { plan, bindings } in statements {
        let mut timestamp = default_timestamp;
        // Execution reports an invalid term, in the same order as Cassandra.
        if let Some(term) = &plan.timestamp
            && let Ok(Some(value)) = timestamp_value(term, &request.environment(bindings))
        {
            timestamp = Some(value);
        }
        if let Some(timestamp) = timestamp
            && timestamp > now
            && !plan.table.is_transactional()
        {
            if timestamp.saturating_sub(now) > LEAD_MICROS_MAX {
                check_far_future(request, statements, plan, timestamp)?;
            }
            if timestamp > highest {
                highest = timestamp;
                name = &plan.table.name;
            }
        }
    }
    let threshold = request.services.guardrails.limits.maximum_timestamp;
    MAXIMUM_TIMESTAMP.check_max(threshold, highest.abs_diff(now), |violation| {
        let latest = now.saturating_add_unsigned(violation.threshold());
        format!(
            "The modification to table {name} has a timestamp {highest} after the maximum \
             allowable {} threshold {latest}",
            violation.severity()
        )
    })
}

/// Rejects a `timestamp` that is over three days ahead, unless the table or the dialect allows it.
#[cold]
fn check_far_future(
    request: &Request<'_>,
    statements: &[WriteStatement<'_>],
    plan: &ModifyPlan,
    timestamp: i64,
) -> Result<()> {
    let is_ignored = plan.table.counter || statements.iter().any(|s| s.plan.is_conditional());
    if is_ignored
        || plan.dialect == Dialect::Cassandra5
        || plan.table.options.allows_future_timestamps()
        || request.services.metadata.state().feature_level < future_timestamps::LEVEL
    {
        return Ok(());
    }
    let name = plan.table.qualified_name();
    Err(Error::invalid(format!(
        "The timestamp {timestamp} of a write to {name} is over three days in the future, so later \
         writes and deletes would have no effect. Use microseconds since 1970, and check the \
         client's clock. If it is intended, run ALTER TABLE {name} WITH allow_future_timestamps = true"
    )))
}

fn check_minimum_timestamp(
    limits: &GuardrailConfig,
    table: &Table,
    timestamp: i64,
    now: i64,
) -> Result<Option<String>> {
    let micros_in_past = u64::try_from(now.saturating_sub(timestamp)).unwrap_or(0);
    let name = &table.name;
    MINIMUM_TIMESTAMP.check_max(limits.minimum_timestamp, micros_in_past, |violation| {
        let earliest = now.saturating_sub_unsigned(violation.threshold());
        format!(
            "The modification to table {name} has a timestamp {timestamp} before the minimum \
             allowable {} threshold {earliest}",
            violation.severity()
        )
    })
}
