//! The table option `per_partition_rate_limit`.

use std::collections::BTreeSet;
use std::sync::Arc;

use helenus_request::error::{Error, Result};
use helenus_request::workload::PartitionAccess::{self, Read, Write};
use helenus_schema::Table;
use helenus_storage::model::PartitionKey;

use crate::bindings::Bindings;
use crate::modify::ModifyPlan;
use crate::names::table_name;
use crate::partition_rates::RateKey;
use crate::prepared::Plan;
use crate::request::Request;

fn limit(table: &Table, access: PartitionAccess) -> Option<u32> {
    let limits = table.options.per_partition_rate_limit?;
    match access {
        Read => limits.max_reads_per_second,
        Write => limits.max_writes_per_second,
    }
}

/// Returns whether executions of `plan` must pass [`admit`].
pub(crate) fn applies_to(plan: &Plan) -> bool {
    let limits_writes = |plan: &Arc<ModifyPlan>| limit(&plan.table, Write).is_some();
    match plan {
        Plan::Select(plan) => plan.selects_keys() && limit(&plan.table, Read).is_some(),
        Plan::Modify(plan) => limits_writes(plan),
        Plan::Batch(batch) => batch.statements.iter().any(limits_writes),
        _ => false,
    }
}

/// Counts an authorized statement, and rejects it if one of its partitions is over the limit.
pub(crate) fn admit(request: &Request<'_>, plan: &Plan, bindings: &Bindings<'_>) -> Result<()> {
    match plan {
        Plan::Select(plan) => {
            for key in plan.listed_partitions(&request.environment(bindings))? {
                admit_partition(request, &plan.table, &key, Read)?;
            }
            Ok(())
        }
        Plan::Modify(plan) => admit_writes(request, [(plan, bindings)]),
        Plan::Batch(batch) => {
            admit_writes(request, batch.statements.iter().map(|plan| (plan, bindings)))
        }
        _ => Ok(()),
    }
}

/// Like [`admit`], for the statements of a batch. A partition counts once.
#[cold]
pub(crate) fn admit_writes<'a>(
    request: &Request<'_>,
    statements: impl IntoIterator<Item = (&'a Arc<ModifyPlan>, &'a Bindings<'a>)>,
) -> Result<()> {
    let mut counted = BTreeSet::new();
    for (plan, bindings) in statements {
        if limit(&plan.table, Write).is_none() {
            continue;
        }
        for key in plan.partition_keys(&request.environment(bindings))? {
            if counted.insert((plan.table.id, key.token)) {
                admit_partition(request, &plan.table, &key, Write)?;
            }
        }
    }
    Ok(())
}

fn admit_partition(
    request: &Request<'_>,
    table: &Table,
    key: &PartitionKey,
    access: PartitionAccess,
) -> Result<()> {
    let Some(limit) = limit(table, access) else { return Ok(()) };
    let rates = &request.services.partition_rates;
    let second = request.services.clock.monotonic().as_secs();
    let is_expensive = request.context.is_expensive();
    let key = RateKey { table: table.id, token: key.token, access, is_expensive };
    if rates.count(second, key) <= limit {
        return Ok(());
    }
    rates.rejections.add(1);
    let requests = if access == Read { "reads" } else { "writes" };
    let message = format!(
        "A partition of {} has exceeded its per_partition_rate_limit of {limit} {requests} per \
         second; retry later, or raise the limit",
        table_name(table)
    );
    Err(Error::overloaded(message))
}
