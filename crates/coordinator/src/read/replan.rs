//! Replanning after a ring change or a storage failure.
//!
//! Replicas reject a read planned on a stale ring. The remainder is planned again once this node
//! has observed the new owners.
//!
//! A range read merges adjacent token ranges until one spare replica remains. If too many replicas'
//! data is corrupt or incomplete, the remainder is planned again with one subread per token range.

use std::time::Duration;

use helenus_storage::ReadCommand;
use helenus_storage::replica::PagingPosition;

use super::context::ReadContext;
use super::executor::ReadExecutor;
use super::read_repair::ReadRepairs;
use super::{ReadError, Subread};

/// Interval for polling whether this node has observed the ring change.
pub(super) const REPLAN_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) type Subreads = std::vec::IntoIter<Subread>;

/// The command of an abandoned subread, and the position that it has reached.
pub(super) type Remainder = (ReadCommand, Option<PagingPosition>);

/// Replans the remainder of a read that replicas rejected as stale.
#[derive(Default)]
pub(super) struct Replanner {
    rejected: Option<Remainder>,
    /// Whether `rejected` must wait for a newer epoch.
    is_plan_stale: bool,
    /// Whether the read has been replanned, which splits it.
    is_split: bool,
}

impl Replanner {
    /// Abandons a failed subread for replanning, or returns `error` if a new plan cannot help.
    pub(super) fn on_failure(
        &mut self,
        subread: &mut ReadExecutor,
        error: ReadError,
        context: &mut ReadContext,
        read_repairs: &mut ReadRepairs,
    ) -> Result<(), ReadError> {
        self.is_plan_stale = subread.is_plan_stale();
        let should_split = !self.is_split && subread.may_succeed_if_split();
        if context.planner.is_some() && (self.is_plan_stale || should_split) {
            self.rejected = subread.abandon(context, read_repairs)?;
        }
        if self.is_pending() { Ok(()) } else { Err(error) }
    }

    /// Returns whether a rejected subread is waiting to be replanned.
    pub(super) fn is_pending(&self) -> bool {
        self.rejected.is_some()
    }

    /// Replans the rejected subread, then `prefetched` (which has emitted nothing), then
    /// `remaining`.
    ///
    /// Returns the new subreads and the starting position, or `None` until this node has a newer
    /// epoch than a stale plan.
    pub(super) fn replan(
        &mut self,
        context: &mut ReadContext,
        prefetched: impl Iterator<Item = ReadCommand>,
        remaining: &mut Subreads,
    ) -> Result<Option<(Subreads, Option<PagingPosition>)>, ReadError> {
        let Some((planner, consistency)) = &context.planner else { return Ok(None) };
        if self.is_plan_stale && planner.epoch() <= context.placement_epoch {
            return Ok(None);
        }
        let Some((command, from)) = self.rejected.take() else { return Ok(None) };
        let mut commands = vec![command];
        commands.extend(prefetched.chain(remaining.map(|subread| subread.command)));
        let plan = planner.plan(context.keyspace, *consistency, commands);
        let (subreads, epoch) = plan.map_err(ReadError::ReplanFailed)?;
        self.is_split = true;
        context.placement_epoch = epoch;
        context.services.metrics.retries.increment();
        Ok(Some((subreads.into_iter(), from)))
    }
}
