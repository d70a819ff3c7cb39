//! The shadow round: before announcing itself, a node queries its seeds for the cluster's state.
//!
//! It learns whether a cluster exists, whether its address is in use, and whether a newer
//! generation of itself is known, while it can still react. A seed responds to a shadow SYN without
//! recording the sender.

use std::net::SocketAddr;

use crate::delta::EndpointDelta;
use crate::detector::FailureDetector;
use crate::event::{Event, SeedResponse};
use crate::id::{ClusterId, Generation, HostId};
use crate::message::{Body, Message};
use crate::state::{StateKey, Status, decode_address};
use crate::{Error, Gossiper};

/// A reason not to announce this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Conflict {
    /// The cluster knows a generation of this node that is not older than the current one: the
    /// clock was set back, or another process has our host id. A generation above `known` is
    /// required.
    Generation {
        /// The generation known to the cluster.
        known: Generation,
        /// The address of that generation.
        address: Option<SocketAddr>,
    },
    /// Another member uses our address.
    Address {
        /// That member's host id.
        host: HostId,
    },
    /// This node has left or was removed, so its host id cannot rejoin.
    Departed {
        /// The final status.
        status: Status,
    },
    /// A seed belongs to a different cluster than this node or the other seeds.
    Cluster {
        /// The conflicting cluster id.
        conflicting_id: ClusterId,
    },
}

/// The outcome of a shadow round.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShadowReport {
    /// One response per seed that responded.
    pub responses: Vec<SeedResponse>,
    /// The number of seeds, excluding this node.
    pub seeds: usize,
    /// The existing cluster. `None` if no seed reported one, which proves that none exists only if
    /// every seed responded.
    pub cluster_id: Option<ClusterId>,
    /// Whether a seed sent its complete state. For a restarting member, the seed must be in the
    /// same cluster.
    pub complete: bool,
    /// The latest generation of this node known to a seed.
    pub known_generation: Option<Generation>,
    /// Reasons not to announce this node.
    pub conflicts: Vec<Conflict>,
}

/// The cluster's record of an earlier generation of this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PreviousState {
    generation: Generation,
    address: Option<SocketAddr>,
    status: Option<Status>,
}

/// A shadow round in progress.
#[derive(Debug, Default)]
pub(crate) struct ShadowRound {
    pub(crate) deadline: u64,
    responses: Vec<SeedResponse>,
    complete: bool,
    /// One for each SYN that this round has sent to the seeds.
    exchange_ids: Vec<u64>,
    reported: bool,
}

impl ShadowRound {
    pub(crate) fn new(deadline: u64) -> Self {
        ShadowRound { deadline, ..ShadowRound::default() }
    }
}

impl Gossiper {
    /// Sends a shadow SYN to every seed, or ends the round if it is finished.
    pub(crate) fn shadow_tick(&mut self, now: u64) {
        let exchange_id = self.random.next_u64();
        let Some(shadow) = &mut self.shadow else { return };
        if shadow.reported {
            return;
        }
        // Finish when one seed has sent its complete state, or when all seeds are in shadow mode
        // too.
        let all_in_shadow = shadow.responses.len() == self.seeds.len()
            && shadow.responses.iter().all(|response| response.in_shadow);
        if shadow.complete || all_in_shadow || now >= shadow.deadline {
            shadow.reported = true;
            let report = self.shadow_report();
            self.emit(Event::ShadowRoundComplete(report));
            return;
        }
        shadow.exchange_ids.push(exchange_id);
        let (window, digests) = self.digests();
        for seed in self.seeds.clone() {
            let body = Body::Syn { window, digests: digests.clone() };
            let syn = self.new_message(exchange_id, true, body);
            self.send(seed, syn);
        }
    }

    /// Handles a seed's response to a shadow SYN.
    pub(crate) fn handle_shadow_ack(&mut self, from: SocketAddr, message: Message) {
        let Some(shadow) = &mut self.shadow else { return };
        let Body::Ack { deltas, complete: is_complete, .. } = message.body else { return };
        if !message.shadow || !self.seeds.contains(&from) || message.host == self.local_host {
            return;
        }
        if shadow.exchange_ids.last() != Some(&message.exchange_id) {
            self.counters.late_messages += 1;
        }
        // A seed may have joined a cluster since it sent a delayed response that it has none.
        let is_member = |known: &SeedResponse| known.address == from && known.cluster_id.is_some();
        let is_outdated = !shadow.exchange_ids.contains(&message.exchange_id)
            || shadow.responses.iter().any(is_member);
        if message.cluster_id.is_none() && is_outdated {
            return;
        }
        let in_shadow = !is_complete && deltas.is_empty();
        let host = message.host;
        let cluster_id = message.cluster_id;
        let response = SeedResponse { address: from, host, cluster_id, in_shadow };
        shadow.responses.retain(|existing| existing.address != from);
        shadow.responses.push(response);
        // A restarting member waits for its own cluster, even if a foreign seed responds first.
        let is_own_cluster = self
            .config
            .previous_cluster_id
            .is_none_or(|previous_id| cluster_id == Some(previous_id));
        shadow.complete |= is_complete && is_own_cluster;
        for delta in deltas {
            if delta.host == self.local_host {
                self.record_previous_state(&delta);
            } else {
                self.apply_delta(message.host, delta, 0);
            }
        }
    }

    /// Records the latest known generation of this node.
    fn record_previous_state(&mut self, delta: &EndpointDelta) {
        if self.previous_state.is_none_or(|previous| previous.generation <= delta.generation) {
            let value = |key| delta.entries.iter().find(|e| e.key == key).map(|e| &*e.value);
            self.previous_state = Some(PreviousState {
                generation: delta.generation,
                address: value(StateKey::ADDRESS).and_then(decode_address),
                status: value(StateKey::STATUS).and_then(Status::from_value),
            });
        }
    }

    fn shadow_report(&self) -> ShadowReport {
        let shadow = self.shadow.as_ref();
        let responses = shadow.map(|shadow| shadow.responses.clone()).unwrap_or_default();
        let mut conflicts = Vec::new();
        if let Some(previous) = self.previous_state {
            if let Some(status) = previous.status.filter(|status| status.is_departed()) {
                conflicts.push(Conflict::Departed { status });
            } else if previous.generation >= self.local_generation {
                let PreviousState { generation: known, address, .. } = previous;
                conflicts.push(Conflict::Generation { known, address });
            }
        }
        for (index, endpoint) in self.table.endpoints.iter().enumerate() {
            let host = self.table.hosts[index];
            let departed = endpoint.status.is_some_and(Status::is_departed);
            if host != self.local_host && endpoint.address == Some(self.local_address) && !departed
            {
                conflicts.push(Conflict::Address { host });
            }
        }
        let mut cluster_id = self.config.cluster_id;
        for seed_cluster_id in responses.iter().filter_map(|response| response.cluster_id) {
            let cluster = *cluster_id.get_or_insert(seed_cluster_id);
            let conflict = Conflict::Cluster { conflicting_id: seed_cluster_id };
            if cluster != seed_cluster_id && !conflicts.contains(&conflict) {
                conflicts.push(conflict);
            }
        }
        let complete = shadow.is_some_and(|shadow| shadow.complete);
        let known_generation = self.previous_state.map(|previous| previous.generation);
        let seeds = self.seeds.len();
        ShadowReport { responses, seeds, cluster_id, complete, known_generation, conflicts }
    }

    /// Ends the shadow round and starts gossiping this node's state.
    ///
    /// `cluster_id` is the existing cluster or the one being initialized. `generation` may be
    /// higher than the initial one, to resolve a conflict.
    pub fn announce(&mut self, cluster_id: ClusterId, generation: Generation) -> Result<(), Error> {
        let previous = self.previous_state.map_or(0, |previous| previous.generation.0);
        let minimum = previous.saturating_add(1).max(self.local_generation.0);
        if !(minimum..=Generation::MAX.0).contains(&generation.0) {
            return Err(Error::StaleGeneration {
                generation: generation.0,
                known_generation: minimum - 1,
            });
        }
        self.config.cluster_id = Some(cluster_id);
        self.local_generation = generation;
        let index = self.local_index();
        self.table.heartbeat_states[index].generation = generation;
        self.table.endpoints[index].view = None;
        self.view = None;
        self.shadow = None;
        // Restart the failure detectors, which did not run in shadow mode.
        let now = self.active_time.now();
        for health in &mut self.table.health {
            health.detector = FailureDetector::new(now, &self.detector_config);
        }
        Ok(())
    }
}
