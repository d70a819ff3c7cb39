//! Rejects a restore that would not fit on a node, before it changes anything.
//!
//! A node stores the copies of all backed-up replicas of its ranges until compaction merges them.
//! The estimate assumes that a file's data is spread evenly over its tokens.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_cluster::members::Member;
use helenus_cluster::placement::Placement;
use helenus_cluster::state::ClusterState;
use helenus_config::units::format_rounded_size;
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_storage::model::{TableId, TokenRanges};

use crate::context::BackupContext;
use crate::downloads::Downloads;
use crate::error::{BackupError, Result};
use crate::lease::Lease;
use crate::manifest::{from_stored, to_stored};
use crate::message::{BackupStep, MeasureStep, Resumption, SourceId, StepOutput};
use crate::restore_plan::RestorePlan;
use crate::steps::{self, StepRunner};
use crate::verify::reopen_source;

/// Returns the step of each member.
pub(crate) fn plan_steps(
    state: &ClusterState,
    members: Vec<Arc<Member>>,
    source: &SourceId,
    plan: &RestorePlan,
    archived_bytes: &BTreeMap<u32, u64>,
) -> Vec<(Arc<Member>, MeasureStep)> {
    let ids = plan.sources.iter().map(|table| table.id.0);
    let tables = ids.map(|id| (id, archived_bytes.get(&id).copied().unwrap_or(0))).collect();
    let step = MeasureStep { source: source.clone(), tables, ranges: BTreeMap::new() };
    let mut steps: Vec<_> = members.into_iter().map(|member| (member, step.clone())).collect();
    for (name, keyspace) in &plan.keyspaces {
        let placement = Placement::new(state, keyspace, &HostId::NIL);
        for (member, step) in &mut steps {
            step.ranges.insert(name.clone(), to_stored(&placement.written_ranges(&member.host_id)));
        }
    }
    steps
}

/// Runs `planned`, and fails with the sizes of each node that lacks space.
pub(crate) async fn check(
    runner: &Arc<StepRunner>,
    planned: &[(Arc<Member>, MeasureStep)],
    lease: Option<&mut Lease<'_>>,
    task: &Task,
) -> Result<()> {
    if planned.is_empty() {
        return Ok(());
    }
    let members: Vec<Arc<Member>> = planned.iter().map(|(member, _)| member.clone()).collect();
    let step = |index: usize| BackupStep::Measure(planned[index].1.clone());
    let outputs = steps::run(runner, &members, step, lease, task).await?.require_all()?;
    let mut shortages = Vec::new();
    for (member, output) in members.iter().zip(outputs) {
        let StepOutput::Measured { needed_bytes, available_bytes } = output else {
            return Err(steps::unexpected_output());
        };
        if needed_bytes > available_bytes {
            shortages.push(format!(
                "{} needs about {} of disk space, but has {}",
                steps::address(member),
                format_rounded_size(needed_bytes),
                format_rounded_size(available_bytes)
            ));
        }
    }
    if shortages.is_empty() {
        return Ok(());
    }
    // Only `helenus restore` has that flag.
    let has_flag = planned.iter().all(|(_, step)| step.source.members.is_none());
    let flag = if has_flag { ". If the estimate is too high, pass --skip-space-check" } else { "" };
    Err(BackupError::Rejected(format!(
        "{}\nNothing was changed. Free some space, for example with `helenus clearsnapshot`, add \
         nodes, or load fewer tables at a time{flag}",
        shortages.join("\n")
    )))
}

/// Returns the part of `bytes` that falls on `part`, if they are spread evenly over `whole`.
fn share(bytes: u64, part: &TokenRanges, whole: &TokenRanges) -> u64 {
    let share = u128::from(bytes).saturating_mul(part.width()).div_ceil(whole.width().max(1));
    u64::try_from(share).unwrap_or(u64::MAX)
}

/// Estimates the space that a load takes on this node. Blocks on disk I/O.
pub(crate) async fn measure(
    context: &BackupContext,
    downloads: &Downloads,
    step: &MeasureStep,
    task: &Task,
) -> Result<StepOutput> {
    let source = reopen_source(context, &step.source, task).await?;
    let schema = source.manifest.schema()?;
    let whole_ring = TokenRanges::new(&[TokenRanges::WHOLE_RING]);
    let mut loaded_bytes = 0_u64;
    // A remote file is downloaded whole, one at a time.
    let mut download_bytes = 0;
    let resumption = step.source.resumption.as_ref();
    for (id, archived_bytes) in &step.tables {
        if let Some(resumption) = resumption
            && let Some(tables) = resumption.begun.iter().find(|(source, _)| source == id)
            && downloads.loaded_version(resumption.key, *tables).await.is_some()
        {
            continue;
        }
        let table = schema.table_by_id(TableId(*id)).ok_or(BackupError::ClusterChanged)?;
        let local = from_stored(step.ranges.get(&table.keyspace).map_or(&[], Vec::as_slice));
        loaded_bytes = loaded_bytes.saturating_add(share(*archived_bytes, &local, &whole_ring));
        for (node, file, ranges) in source.manifest.needed_files(table, &local) {
            let mut held = file.token_ranges();
            if file.is_tail.is_none() {
                held = held.intersection(&node.replicated_ranges(table));
            }
            loaded_bytes = loaded_bytes.saturating_add(share(file.bytes, &ranges, &held));
            if source.store.local_path(&file.path).is_none() {
                download_bytes = file.bytes.max(download_bytes);
            }
        }
    }
    let mut needed_bytes = loaded_bytes.saturating_add(download_bytes);
    let mut available_bytes = context.free_bytes();
    if let Some(Resumption { holders, tables, .. }) = resumption
        && let Some(index) = holders.iter().position(|host| *host == context.metadata.host_id())
    {
        let share = source.share(tables, (index, holders.len()));
        // The only holder gives up each file as it loads it.
        let file_count = if holders.len() == 1 { 0 } else { share.files.len() };
        for (_, bytes) in share.objects().into_iter().take(share.chunks.len() + file_count) {
            needed_bytes = needed_bytes.saturating_add(bytes);
        }
        available_bytes = available_bytes.saturating_add(downloads.total_bytes().await?);
    }
    Ok(StepOutput::Measured { needed_bytes, available_bytes })
}
