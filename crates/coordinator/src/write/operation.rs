//! What became of the parts of a write: who has acknowledged, who has not, and who is left a hint.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use bytes::Bytes;
use cql_lite::wire::{Consistency, ErrorKind, Progress, WriteType, failure_reason};

use crate::failure::{self, Failed};
use crate::hints::{Hints, NewHint};
use crate::level::Needs;
use crate::mutation_message;
use crate::placement::{NodeNumber, Placement};
use crate::read::ReadWorld;
use helenus_common::error::Error;
use helenus_internode::{RequestError, Responses};

/// What internode says of one replica's answer.
pub(super) type Response = std::result::Result<Bytes, RequestError>;

/// One mutation of a request.
pub(super) struct Part {
    pub(super) placement: Arc<Placement>,
    pub(super) needs: Needs,
    pub(super) acked: Vec<NodeNumber>,
    /// Asked, and not heard of.
    pub(super) waiting: Vec<NodeNumber>,
    pub(super) failures: Vec<Failed>,
    /// Somebody was left a hint.
    pub(super) hinted: bool,
    /// Somebody has refused because the ring has changed.
    pub(super) is_outdated: bool,
    /// Somebody has passed it over, because of a truncation that this node has not heard of.
    pub(super) is_truncated: bool,
    pub(super) state: PartState,
    pub(super) payload: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PartState {
    Open,
    Fulfilled,
    /// Too few can still acknowledge.
    Hopeless,
}

impl Part {
    /// This node has refused its part.
    pub(super) fn without_own(&mut self) {
        for own in std::mem::take(&mut self.acked) {
            let address = self.placement.node(own).map(|node| node.target.address);
            self.failures.extend(address.map(|at| (at, failure_reason::UNKNOWN)));
        }
    }

    /// Looks whether the level is fulfilled, or cannot be any more.
    pub(super) fn decide(&mut self) {
        if self.state != PartState::Open {
            return;
        }
        if self.placement.are_enough(&self.needs, &self.acked) {
            self.state = PartState::Fulfilled;
            return;
        }
        let possible = [self.acked.as_slice(), &self.waiting].concat();
        if !self.placement.are_enough(&self.needs, &possible) {
            self.state = PartState::Hopeless;
        }
    }
}

/// All parts of a request, and who waits for them.
pub(super) struct Operation {
    pub(super) level: Consistency,
    pub(super) kind: WriteType,
    pub(super) created_micros: i64,
    pub(super) hints: Arc<Hints>,
    /// Is told who misses something.
    pub(super) reads: Arc<ReadWorld>,
    pub(super) progress: Mutex<Parts>,
}

pub(super) struct Parts {
    pub(super) parts: Vec<Part>,
    pub(super) waker: Option<Waker>,
}

/// What became of an operation.
pub(super) enum Outcome {
    Fulfilled,
    /// Nobody has it, but somebody will be given it: enough for ANY.
    Hinted,
    /// The ring has changed meanwhile: to be sent again.
    Outdated,
    Failed(Error),
}

impl Operation {
    pub(super) fn parts(&self) -> MutexGuard<'_, Parts> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn outcome(&self, parts: &[Part]) -> Option<Outcome> {
        let mut is_hinted = false;
        for part in parts {
            match part.state {
                PartState::Fulfilled => {}
                PartState::Open => return None,
                // First: whoever has a hint of it may be no replica any more, and leave with it.
                PartState::Hopeless if part.is_outdated => return Some(Outcome::Outdated),
                PartState::Hopeless if self.level == Consistency::Any && part.hinted => {
                    is_hinted = true;
                }
                PartState::Hopeless => return Some(Outcome::Failed(self.error(part))),
            }
        }
        Some(if is_hinted { Outcome::Hinted } else { Outcome::Fulfilled })
    }

    /// How far a part has come.
    fn progress_of(&self, part: &Part) -> Progress {
        let received = number(part.placement.counted(&part.needs, &part.acked));
        Progress { consistency: self.level, received, block_for: number(part.needs.total()) }
    }

    /// How far the part has come that keeps the others from being done.
    pub(super) fn progress(&self, parts: &[Part]) -> Progress {
        let open = parts.iter().find(|part| part.state != PartState::Fulfilled);
        let nothing = Progress { consistency: self.level, received: 0, block_for: 0 };
        open.or(parts.first()).map_or(nothing, |part| self.progress_of(part))
    }

    fn error(&self, part: &Part) -> Error {
        let (progress, write_type) = (self.progress_of(part), self.kind);
        if part.failures.is_empty() {
            let kind = ErrorKind::WriteTimeout { progress, write_type, contentions: None };
            let received = progress.received;
            let only = format!("Operation timed out - received only {received} responses.");
            return Error::new(kind, only);
        }
        let acked = part.placement.counted(&part.needs, &part.acked);
        let (failures, sentence) = failure::told(acked, &part.failures);
        Error::new(ErrorKind::WriteFailure { progress, failures, write_type }, sentence)
    }

    pub(super) fn leave_hint(&self, part: &mut Part, number: NodeNumber) {
        let Some(node) = part.placement.node(number) else { return };
        let Ok(message) = mutation_message::decode(&part.payload) else { return };
        self.reads.latencies.note_behind(&node.host_id, self.reads.clock.monotonic());
        let hint = NewHint {
            mutation: message.mutation,
            created_micros: self.created_micros,
            decided_at: message.decided_at,
        };
        match node.is_self {
            // A hint here would need the room that the write has not found.
            true => self.hints.entrust(&hint),
            false => part.hinted |= self.hints.take(node.host_id, &hint),
        }
    }

    fn take(&self, part: &mut Part, number: NodeNumber, response: Response) {
        part.waiting.retain(|waiting| *waiting != number);
        match response {
            Ok(_) => part.acked.push(number),
            Err(error) => {
                let mut is_truncated = false;
                if let RequestError::Failed(failure) = &error {
                    is_truncated = failure.code == failure::TRUNCATED;
                    part.is_truncated |= is_truncated;
                    part.is_outdated |= is_truncated || failure.code == failure::OLD_RING;
                    let address = part.placement.node(number).map(|node| node.target.address);
                    part.failures.extend(address.map(|at| (at, failure::reason(failure))));
                }
                if !is_truncated && !failure::is_for_good(&error) {
                    self.leave_hint(part, number);
                }
            }
        }
        part.decide();
    }
}

impl Responses for Operation {
    fn respond(&self, tag: u32, response: Response) {
        let (part, number) = split(tag);
        let mut parts = self.parts();
        let Some(part) = parts.parts.get_mut(part) else { return };
        self.take(part, number, response);
        let is_decided = self.outcome(&parts.parts).is_some();
        let waker = parts.waker.take_if(|_| is_decided);
        drop(parts);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// A count of replicas, as errors tell it.
pub(super) fn number(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// A request has at most 65,535 statements, and a cluster has fewer members.
pub(super) fn tag(part: usize, number: NodeNumber) -> Option<u32> {
    let part = u16::try_from(part).ok()?;
    Some(u32::from(part) << 16 | u32::from(number))
}

pub(super) fn split(tag: u32) -> (usize, NodeNumber) {
    let [low, high, number_high, number_low] = tag.to_be_bytes();
    let part = u16::from_be_bytes([low, high]);
    (usize::from(part), u16::from_be_bytes([number_high, number_low]))
}
