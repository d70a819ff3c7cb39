//! A read that was planned by a ring that is gone: replicas refuse it, and what is left of it is
//! planned once more, when this node has heard of the new owners too.

use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_storage::ReadCommand;
use helenus_storage::replica::Place;

use super::caller::Caller;
use super::part::PartRead;
use super::{Part, Planner, ReadError};

/// How often it is looked whether this node has heard of the change.
pub(super) const PLAN_AGAIN: Duration = Duration::from_millis(10);

type Parts = Box<dyn Iterator<Item = Part> + Send>;

/// See the file's head.
pub(super) struct Replan {
    planner: Option<(Arc<dyn Planner>, Consistency)>,
    /// The part that was refused, and where it began.
    refused: Option<(ReadCommand, Option<Place>)>,
}

impl Replan {
    pub(super) fn new(planner: Option<(Arc<dyn Planner>, Consistency)>) -> Replan {
        Replan { planner, refused: None }
    }

    /// Whether a part that has failed is to be planned anew.
    pub(super) fn wants(&mut self, part: &PartRead) -> bool {
        if self.planner.is_some() {
            self.refused = part.to_plan_anew();
        }
        self.is_due()
    }

    /// Whether something was refused.
    pub(super) fn is_due(&self) -> bool {
        self.refused.is_some()
    }

    /// The parts from the refused one on, and where the first one begins; none as long as this node
    /// has not heard of anything newer than the read was planned by. Those behind the refused one are
    /// `ahead`, of which nothing has been told, and then `rest`.
    pub(super) fn parts(
        &mut self,
        caller: &mut Caller,
        ahead: impl Iterator<Item = ReadCommand>,
        rest: &mut Parts,
    ) -> Result<Option<(Parts, Option<Place>)>, ReadError> {
        let Some((planner, level)) = &self.planner else { return Ok(None) };
        if planner.version() <= caller.metadata_version {
            return Ok(None);
        }
        let Some((command, from)) = self.refused.take() else { return Ok(None) };
        let mut commands = vec![command];
        commands.extend(ahead.chain(rest.map(|part| part.command)));
        let planned = planner.plan(caller.keyspace, *level, commands);
        let (parts, version) = planned.map_err(ReadError::Unplanned)?;
        caller.metadata_version = version;
        caller.world.metrics.retries.increment();
        Ok(Some((Box::new(parts.into_iter()), from)))
    }
}
