//! A read over several replicas as its caller sees it: steps that never wait.

use std::collections::VecDeque;
use std::sync::Arc;

use helenus_platform::runtime::BoxFuture;
use helenus_storage::model::{LogPosition, PartitionKey, RowRef};
use helenus_storage::replica::Place;
use helenus_storage::{Budget, Flow, Partitions, ReadCommand, Sink};

use super::arrivals::{Arrival, Arrived};
use super::caller::Caller;
use super::part::{PartRead, PartStep};
use super::replan::{PLAN_AGAIN, Replan};
use super::width::Width;
use super::{PAGE_BYTES_MAX, Part, ReadError, ReadOptions, ReadWorld};

/// Bytes that the first pages of all parts ahead have together, at most, but for the last row of each.
const AHEAD_BYTES_MAX: usize = 2 << 20;

/// How a step of a read ended.
pub enum ReadStep {
    /// Everything that the parts name has been told.
    Done,
    /// The sink said `Flow::Stop`.
    Stopped,
    /// The budget is spent: step again when there is time.
    Yield,
    /// This node stepped over more tombstones than the command allows.
    TombstoneLimit,
    /// Await this, hand what it gives to `waited`, then step again. Dropping it loses nothing.
    Wait(BoxFuture<'static, Arrived>),
}

impl std::fmt::Debug for ReadStep {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            ReadStep::Done => "Done",
            ReadStep::Stopped => "Stopped",
            ReadStep::Yield => "Yield",
            ReadStep::TombstoneLimit => "TombstoneLimit",
            ReadStep::Wait(_) => "Wait",
        })
    }
}

/// A read in progress. Dropping it drops the interest in what still comes.
pub struct ReplicatedRead {
    caller: Caller,
    parts: Box<dyn Iterator<Item = Part> + Send>,
    /// The part that is read, or has been read last.
    part: Option<PartRead>,
    /// Those behind it of which the first pages have been asked for.
    ahead: VecDeque<PartRead>,
    width: Width,
    /// Where the read goes on, until the part has come in which that is.
    from: Option<Place>,
    /// All has been told, or the sink has enough.
    end: Option<End>,
    is_part_over: bool,
    /// The partition that was told last.
    partition: Option<PartitionKey>,
    /// Plans what is left once more, if others own the data than the parts say.
    replan: Replan,
}

impl std::fmt::Debug for ReplicatedRead {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ReplicatedRead").finish_non_exhaustive()
    }
}

#[derive(Clone, Copy)]
enum End {
    Done,
    Stopped,
}

impl ReplicatedRead {
    /// A read before its first step. `parts` come in the order in which they are told, each when
    /// the one before is done.
    pub fn new(
        world: Arc<ReadWorld>,
        parts: impl IntoIterator<Item = Part, IntoIter: Send + 'static>,
        options: ReadOptions,
    ) -> ReplicatedRead {
        ReplicatedRead {
            caller: Caller::new(world, &options),
            parts: Box::new(parts.into_iter()),
            part: None,
            ahead: VecDeque::new(),
            width: Width::new(options.rows_hint),
            from: options.from,
            end: None,
            is_part_over: true,
            partition: None,
            replan: Replan::new(options.planner),
        }
    }

    /// Goes on without waiting. Like [`helenus_storage::Engine::read`], it tells the sink live
    /// rows.
    ///
    /// # Errors
    /// Too few replicas answer; see [`ReadError`]. The read is over then.
    pub fn step(
        &mut self,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<ReadStep, ReadError> {
        let step = self.try_step(sink, budget);
        self.caller.deferred = false;
        let metrics = &self.caller.world.metrics;
        match &step {
            Err(ReadError::Timeout { .. }) => metrics.timeouts.increment(),
            Err(ReadError::Failure { .. }) => metrics.failures.increment(),
            _ => {}
        }
        step
    }

    fn try_step(
        &mut self,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<ReadStep, ReadError> {
        loop {
            self.deliver();
            if let Some(step) = self.wait_for_repairs()? {
                return Ok(step);
            }
            if let Some(end) = self.end {
                return Ok(match end {
                    End::Done => ReadStep::Done,
                    End::Stopped => ReadStep::Stopped,
                });
            }
            if let Some(part) = self.part.as_ref().filter(|_| self.replan.is_due()) {
                if self.caller.now() >= self.caller.deadline {
                    return Err(part.timed_out());
                }
                // What still comes was asked of the wrong ones.
                self.caller.take_arrived();
                let ahead = self.ahead.iter().map(PartRead::command);
                let planned = self.replan.parts(&mut self.caller, ahead, &mut self.parts)?;
                let Some((parts, from)) = planned else {
                    return Ok(self.wait(Some(self.caller.now() + PLAN_AGAIN)));
                };
                self.ahead.clear();
                (self.parts, self.from, self.is_part_over) = (parts, from, true);
            }
            if self.is_part_over && !self.next_part() {
                self.end = Some(End::Done);
                continue;
            }
            let Some(part) = &mut self.part else { continue };
            if self.caller.now() >= self.caller.deadline {
                return Err(part.timed_out());
            }
            let (partition, rows) = (&mut self.partition, &mut self.width.rows);
            let mut watched = Watched { sink, partition, rows };
            let step = match part.step(&mut self.caller, &mut watched, budget) {
                Err(_) if self.replan.wants(part) => continue,
                step => step?,
            };
            match step {
                PartStep::Done => {
                    self.is_part_over = true;
                    self.width.parts += 1;
                }
                PartStep::Stopped => {
                    self.is_part_over = true;
                    self.end = Some(End::Stopped);
                    self.ahead.clear();
                }
                PartStep::Yield => return Ok(ReadStep::Yield),
                PartStep::TombstoneLimit => return Ok(ReadStep::TombstoneLimit),
                PartStep::Waits => {
                    self.begin_ahead()?;
                    let (ahead, caller) = (&mut self.ahead, &mut self.caller);
                    if !ahead.iter_mut().all(|part| part.go_ahead(caller, budget)) {
                        return Ok(ReadStep::Yield);
                    }
                    if self.caller.has_unsent() {
                        continue;
                    }
                    let parts = self.part.iter().chain(&self.ahead);
                    let look_again_at =
                        parts.filter_map(|part| part.look_again_at(self.caller.deadline)).min();
                    return Ok(self.wait(look_again_at));
                }
            }
        }
    }

    /// At the end, waits until what replicas lacked has been acknowledged.
    fn wait_for_repairs(&mut self) -> Result<Option<ReadStep>, ReadError> {
        if let Some(part) = self.part.as_ref().filter(|_| self.caller.is_repair_lost) {
            return Err(part.repair_lost());
        }
        Ok((self.end.is_some() && self.caller.has_repairs()).then(|| self.wait(None)))
    }

    /// Hands answers to the parts that have asked. What nobody waits for any more is dropped.
    fn deliver(&mut self) {
        for (tag, arrival) in self.caller.take_arrived() {
            let mut parts = self.part.iter_mut().chain(&mut self.ahead);
            match (parts.find(|part| part.has_asked(tag)), arrival) {
                (Some(part), Arrival::Answer(response)) => {
                    part.arrived(tag, response, &mut self.caller);
                }
                (Some(part), Arrival::Own(back)) => part.own_back(tag, back, &mut self.caller),
                (None, Arrival::Own(Ok(own))) => own.came_too_late(&self.caller.world),
                (None, _) => {}
            }
        }
    }

    /// Goes on to the next part that has something to tell.
    fn next_part(&mut self) -> bool {
        let next = self.ahead.pop_front().or_else(|| self.new_part(PAGE_BYTES_MAX));
        let Some(mut part) = next else { return false };
        part.come_up(&mut self.caller);
        self.part = Some(part);
        self.is_part_over = false;
        true
    }

    fn new_part(&mut self, bytes_max: usize) -> Option<PartRead> {
        let from = &self.from;
        let is_wanted = |part: &Part| from.as_ref().is_none_or(|from| is_in(from, &part.command));
        let part = self.parts.find(is_wanted)?;
        Some(PartRead::new(part, self.from.take(), bytes_max, &self.caller))
    }

    /// Asks for the first pages of as many parts as will be needed.
    fn begin_ahead(&mut self) -> Result<(), ReadError> {
        let wanted = self.width.parts_ahead();
        while self.ahead.len() < wanted {
            let bytes_max = (AHEAD_BYTES_MAX / wanted).min(PAGE_BYTES_MAX);
            let Some(mut part) = self.new_part(bytes_max) else { return Ok(()) };
            part.begin(&mut self.caller)?;
            self.ahead.push_back(part);
        }
        Ok(())
    }

    fn wait(&self, until: Option<std::time::Duration>) -> ReadStep {
        let caller = &self.caller;
        let left = until.map(|until| until.saturating_sub(caller.now()));
        let timer = left.map(|left| caller.world.runtime.sleep(left));
        ReadStep::Wait(caller.arrivals.wait(timer))
    }

    /// Takes what a wait has given.
    pub fn waited(&mut self, _arrived: Arrived) {}

    /// The answer must be held until this node's log has come here.
    pub fn newest(&self) -> LogPosition {
        self.caller.newest
    }

    /// Tombstones that this node stepped over.
    pub fn tombstones(&self) -> u64 {
        self.caller.tombstones
    }

    /// Counts tombstones and time from here on, as if a new page began.
    pub fn begin_page(&mut self) {
        self.caller.begin_page();
    }

    /// The partition that was told last.
    pub fn partition(&self) -> Option<&PartitionKey> {
        self.partition.as_ref()
    }
}

/// Whether the read of this command is where an earlier page ended.
fn is_in(from: &Place, command: &ReadCommand) -> bool {
    match &command.partitions {
        Partitions::One(key) => *key == from.key,
        Partitions::Many(keys) => keys.contains(&from.key),
        Partitions::Range { start, end } => {
            start.is_before(from.key.as_ref()) && !end.is_before(from.key.as_ref())
        }
    }
}

/// Notes which partition is told, and counts rows.
struct Watched<'a> {
    sink: &'a mut dyn Sink,
    partition: &'a mut Option<PartitionKey>,
    rows: &'a mut u64,
}

impl Sink for Watched<'_> {
    fn partition(&mut self, key: &PartitionKey, static_row: Option<RowRef<'_>>) -> Flow {
        *self.partition = Some(key.clone());
        self.sink.partition(key, static_row)
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        *self.rows += 1;
        self.sink.row(position, row)
    }

    fn end_partition(&mut self) -> Flow {
        self.sink.end_partition()
    }
}
