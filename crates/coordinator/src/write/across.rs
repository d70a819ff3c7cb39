//! A write to another data centre: it travels once, to one of the replicas there, which passes it on
//! to the others (`internode/relay.rs`).
//!
//! Every replica's acknowledgement comes back by itself and counts as if it had been asked directly.
//! Should the one in between die, refuse, or be late, the others are asked directly with the time that
//! is left; what comes of that is final. A replica may so get a write twice, which changes nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use helenus_platform::random::Random;

use super::operation::{Operation, Response, split, tag};
use crate::placement::{NodeNumber, Placement};
use helenus_internode::{
    Failure, Internode, RELAYS_MAX, Relayed, Request, RequestError, Responses, Verb,
};

/// The share of a write's time after which those are asked directly that have not answered.
const PATIENCE_SHARE: u32 = 4;
/// How long somebody who was late does not pass anything on, if another one can.
const REST: Duration = Duration::from_secs(10);

/// Takes those out of `numbers` that are in other data centres, each data centre's together.
pub(super) fn take_far(
    placement: &Placement,
    numbers: &mut Vec<NodeNumber>,
) -> Vec<Vec<NodeNumber>> {
    let mut groups: Vec<Vec<NodeNumber>> = Vec::new();
    let data_center = |number: NodeNumber| placement.node(number).map(|node| &node.data_center);
    numbers.retain(|number| {
        if placement.node(*number).is_none_or(|node| node.is_near) {
            return true;
        }
        let is_its = |group: &&mut Vec<NodeNumber>| {
            let first = group.first().and_then(|first| data_center(*first));
            first == data_center(*number) && group.len() <= RELAYS_MAX
        };
        match groups.iter_mut().find(is_its) {
            Some(group) => group.push(*number),
            None => groups.push(vec![*number]),
        }
        false
    });
    groups
}

/// Nodes that were late in passing a write on, and until when others are preferred.
#[derive(Debug, Default)]
pub(crate) struct LateForwarders(Mutex<BTreeMap<[u8; 16], Duration>>);

impl LateForwarders {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<[u8; 16], Duration>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, host: [u8; 16], now: Duration) {
        self.lock().insert(host, now + REST);
    }

    /// Which of these is to pass a write on: any that was not late.
    fn choose(
        &self,
        placement: &Placement,
        group: &[NodeNumber],
        random: &dyn Random,
        now: Duration,
    ) -> Option<NodeNumber> {
        let mut late = self.lock();
        late.retain(|_, until| *until > now);
        let is_late = |number: &&NodeNumber| {
            placement.node(**number).is_some_and(|node| late.contains_key(&node.host_id))
        };
        let rested = group.iter().filter(|number| !is_late(number)).count();
        let pick = |count: usize| usize::try_from(random.below(count as u64)).unwrap_or_default();
        match rested {
            0 => group.get(pick(group.len().max(1))).copied(),
            _ => group.iter().filter(|number| !is_late(number)).nth(pick(rested)).copied(),
        }
    }
}

/// What sending to other data centres needs.
pub(super) struct Across<'a> {
    pub(super) internode: &'a Arc<Internode>,
    pub(super) random: &'a dyn Random,
    pub(super) late: &'a Arc<LateForwarders>,
    pub(super) operation: &'a Arc<Operation>,
    pub(super) now: Duration,
    pub(super) deadline: Duration,
}

impl Across<'_> {
    /// Sends part `at` of the operation to these, of one data centre, over one of them. Whoever calls
    /// this announces it (`Internode::announce`). Says whether it was taken: if not, nobody was asked.
    pub(super) fn send(
        &self,
        at: usize,
        placement: &Placement,
        group: &[NodeNumber],
        request: &Request,
    ) -> bool {
        let chosen = self.late.choose(placement, group, self.random, self.now);
        let Some((forwarder, node)) = chosen.and_then(|n| Some((n, placement.node(n)?))) else {
            return false;
        };
        let others = group.iter().filter(|number| **number != forwarder);
        let other =
            |number: &NodeNumber| Some((placement.node(*number)?.target, tag(at, *number)?));
        let nodes: Vec<_> = others.filter_map(other).collect();
        let Some(own_tag) = tag(at, forwarder).filter(|_| nodes.len() + 1 == group.len()) else {
            return false;
        };
        let patience = self.deadline.saturating_sub(self.now) / PATIENCE_SHARE;
        let to = Arc::new(PassedOn {
            operation: self.operation.clone(),
            internode: self.internode.clone(),
            late: self.late.clone(),
            forwarder,
            deadline: self.deadline,
        });
        let relayed = Relayed { to, nodes, deadline: self.now + patience };
        let (request, to) = (request.clone(), self.operation.clone());
        self.internode.request_relayed(&node.target, request, to, own_tag, relayed).is_ok()
    }
}

/// Takes the answers of those that a write was passed on to.
struct PassedOn {
    operation: Arc<Operation>,
    internode: Arc<Internode>,
    late: Arc<LateForwarders>,
    forwarder: NodeNumber,
    deadline: Duration,
}

impl PassedOn {
    /// Asks a replica that has not been heard of.
    fn ask_directly(&self, tag: u32, is_late: bool) {
        let (at, number) = split(tag);
        let (target, payload) = {
            let parts = self.operation.parts();
            let Some(part) = parts.parts.get(at) else { return };
            let Some(node) = part.placement.node(number) else { return };
            if is_late
                && part.waiting.contains(&self.forwarder)
                && let Some(forwarder) = part.placement.node(self.forwarder)
            {
                self.late.note(forwarder.host_id, self.internode.deadline(Duration::ZERO));
            }
            (node.target, part.payload.clone())
        };
        let request =
            Request { verb: Verb::Mutation, payload, deadline: self.deadline, trace: None };
        let to = self.operation.clone();
        if let Err(error) = self.internode.request_with(&target, request, to, tag) {
            self.operation.respond(tag, Err(error));
        }
    }
}

impl Responses for PassedOn {
    fn respond(&self, tag: u32, response: Response) {
        match &response {
            // What is below are answers of connections: the replica has said nothing.
            Err(RequestError::Failed(failure)) if failure.code < Failure::OWN_CODES => {
                self.ask_directly(tag, false);
            }
            Ok(_) | Err(RequestError::Failed(_)) => self.operation.respond(tag, response),
            Err(error) => self.ask_directly(tag, *error == RequestError::Timeout),
        }
    }
}
