//! The SYN, ACK and ACK2 handlers: compare digests and exchange the missing states.

use std::cmp::Ordering;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::delta::EndpointDelta;
use crate::digest::{DigestWindow, GossipDigest};
use crate::id::{Generation, HostId};
use crate::message::{Body, Message, MessageBudget, digest_len};
use crate::state::StateKey;
use crate::table::Liveness;
use crate::{Error, Gossiper};

/// Upper bound on the size of a heartbeat-only delta, for a quick check that all deltas fit.
const HEARTBEAT_DELTA_BYTES: usize = 48;

/// The result of comparing a peer's digests with the local table.
#[derive(Default)]
struct DigestDiff {
    /// Nodes for which we have newer state: the table index and the peer's version.
    to_send: Vec<(u32, u64)>,
    /// Our digests of the nodes for which the peer has newer state.
    to_request: Vec<GossipDigest>,
    /// The peer's version of our own state, if it is higher than ours.
    newer_local_version: Option<u64>,
}

impl Gossiper {
    /// Responds to a SYN with an ACK.
    pub(crate) fn handle_syn(&mut self, from: SocketAddr, message: Message, in_shadow: bool) {
        let Body::Syn { window, digests } = message.body else { return };
        // In shadow mode, respond only to shadow SYNs, and only with our cluster id.
        if in_shadow && !message.shadow {
            return;
        }
        if self.responses_left == 0 {
            self.counters.responses_throttled += 1;
            return;
        }
        self.responses_left -= 1;
        self.counters.responses += 1;
        let empty_ack = Body::Ack { requests: Vec::new(), deltas: Vec::new(), complete: false };
        let mut ack = self.new_message(message.exchange_id, message.shadow, empty_ack);
        if in_shadow {
            ack.cluster_id = self.config.previous_cluster_id.or(ack.cluster_id);
        } else {
            if !message.shadow {
                self.on_syn_contact(message.host, message.generation, &digests);
            }
            let mut diff = self.examine_digests(window, &digests, message.shadow);
            if let Some(version) = diff.newer_local_version {
                self.bump_versions_past(version);
                diff = self.examine_digests(window, &digests, message.shadow);
            }
            let mut budget = MessageBudget::for_message(&ack, self.config.message_bytes_max);
            let requests = self.fit_requests(diff.to_request, &mut budget);
            let (deltas, complete) = self.build_deltas(&diff.to_send, &mut budget);
            ack.body = Body::Ack { requests, deltas, complete: complete && window.is_all() };
        }
        self.send(from, ack);
    }

    /// Applies an ACK and responds with an ACK2.
    pub(crate) fn handle_ack(&mut self, from: SocketAddr, message: Message) {
        if message.shadow {
            self.counters.late_messages += 1;
            return;
        }
        let exchange_id = message.exchange_id;
        let in_flight = self
            .pending_exchanges
            .iter()
            .position(|pending| pending.address == from && pending.exchange_id == exchange_id);
        let Body::Ack { requests, deltas, .. } = message.body else { return };
        match in_flight {
            Some(index) => {
                self.pending_exchanges.swap_remove(index);
                // A response to a recent SYN proves that the peer is alive.
                self.mark_alive(message.host, message.generation);
            }
            None => self.counters.late_messages += 1,
        }
        self.apply_deltas(message.host, deltas);
        // Send at most one ACK2 per SYN, even if the ACK is duplicated.
        if in_flight.is_none() || requests.is_empty() || self.removed {
            return;
        }
        let mut to_send = Vec::with_capacity(requests.len());
        let mut hint = 0;
        for request in requests {
            let Some(index) = self.table.find_near(request.host, hint) else { continue };
            hint = index + 1;
            let state = self.table.heartbeat_states[index];
            match request.generation.cmp(&state.generation) {
                Ordering::Less => to_send.push((index as u32, 0)),
                Ordering::Equal if request.version < state.version => {
                    to_send.push((index as u32, request.version));
                }
                _ => {}
            }
        }
        let mut ack2 = self.new_message(exchange_id, false, Body::Ack2 { deltas: Vec::new() });
        let mut budget = MessageBudget::for_message(&ack2, self.config.message_bytes_max);
        let (deltas, _) = self.build_deltas(&to_send, &mut budget);
        if !deltas.is_empty() {
            ack2.body = Body::Ack2 { deltas };
            self.send(from, ack2);
        }
    }

    /// Announces shutdown to all live peers, so that they mark this node down immediately. Call
    /// this last. Peers that miss the message fall back on failure detection.
    pub fn stop(&mut self, now: Duration) -> Result<(), Error> {
        self.advance_clock(now);
        if self.shadow.is_some() || self.removed {
            return Ok(());
        }
        self.set_local_state(StateKey::SHUTDOWN, Arc::from([1]))?;
        let local_index = self.local_index();
        let mut shutdown = self.new_message(0, false, Body::Ack2 { deltas: Vec::new() });
        let mut budget = MessageBudget::for_message(&shutdown, self.config.message_bytes_max);
        // Send the full state, so that it applies whatever version a peer has.
        let (deltas, _) = self.build_deltas(&[(local_index as u32, 0)], &mut budget);
        shutdown.body = Body::Ack2 { deltas };
        let is_live = |index: &usize| {
            *index != local_index && self.table.health[*index].liveness == Liveness::Up
        };
        let live_indexes = (0..self.table.len()).filter(is_live);
        let peers: Vec<SocketAddr> =
            live_indexes.filter_map(|index| self.table.endpoints[index].address).collect();
        for peer in peers {
            self.send(peer, shutdown.clone());
        }
        Ok(())
    }

    /// Applies the states of an ACK, or those that our ACK has requested.
    pub(crate) fn apply_deltas(&mut self, sender: HostId, deltas: Vec<EndpointDelta>) {
        let mut hint = 0;
        for delta in deltas {
            hint = self.apply_delta(sender, delta, hint);
        }
    }

    /// Compares a peer's digests with the local table in a single merge pass.
    fn examine_digests(
        &mut self,
        window: DigestWindow,
        digests: &[GossipDigest],
        shadow: bool,
    ) -> DigestDiff {
        let local = self.local_index();
        let hosts = &self.table.hosts;
        let mut diff = DigestDiff::default();
        let mut index = 0;
        let mut claimed_generation = None;
        for remote in digests {
            while hosts.get(index).is_some_and(|host| *host < remote.host) {
                if window.contains(hosts[index]) {
                    diff.to_send.push((index as u32, 0));
                }
                index += 1;
            }
            if hosts.get(index) != Some(&remote.host) {
                if !shadow && self.can_add_endpoint(remote) {
                    let empty_digest =
                        GossipDigest { generation: Generation(0), version: 0, ..*remote };
                    diff.to_request.push(empty_digest);
                }
                continue;
            }
            let state = self.table.heartbeat_states[index];
            let local_digest =
                GossipDigest { generation: state.generation, version: state.version, ..*remote };
            match remote.generation.cmp(&state.generation) {
                Ordering::Less => diff.to_send.push((index as u32, 0)),
                Ordering::Equal if remote.version < state.version => {
                    diff.to_send.push((index as u32, remote.version));
                }
                Ordering::Equal if remote.version == state.version => {}
                Ordering::Equal if index == local => {
                    diff.newer_local_version = Some(remote.version)
                }
                Ordering::Greater if index == local && remote.generation != Generation::REMOVED => {
                    claimed_generation = Some(remote.generation);
                }
                _ if !shadow && !self.is_too_far_ahead(remote.generation) => {
                    diff.to_request.push(local_digest)
                }
                _ => {}
            }
            index += 1;
        }
        for (index, host) in hosts.iter().enumerate().skip(index) {
            if window.contains(*host) {
                diff.to_send.push((index as u32, 0));
            }
        }
        if let Some(generation) = claimed_generation {
            self.report_duplicate_host_id(generation);
        }
        diff
    }

    /// Returns whether an unknown node may be added to the table.
    fn can_add_endpoint(&self, remote: &GossipDigest) -> bool {
        self.table.len() < self.config.nodes_max
            && !self.quarantine.contains(remote.host, remote.generation)
            && !self.is_too_far_ahead(remote.generation)
    }

    /// Keeps as many requests as fit in half of the budget, starting at a random position.
    fn fit_requests(
        &self,
        mut to_request: Vec<GossipDigest>,
        budget: &mut MessageBudget,
    ) -> Vec<GossipDigest> {
        let sender_generation = self.local_generation;
        let half_budget = budget.remaining() / 2;
        let total_bytes: usize =
            to_request.iter().map(|digest| digest_len(digest, sender_generation)).sum();
        if total_bytes <= half_budget {
            budget.try_take(total_bytes);
            return to_request;
        }
        let start = self.random.below(to_request.len() as u64) as usize;
        to_request.rotate_left(start);
        let mut used_bytes = 0;
        let fitting = to_request.iter().take_while(|digest| {
            used_bytes += digest_len(digest, sender_generation);
            used_bytes <= half_budget && budget.try_take(digest_len(digest, sender_generation))
        });
        let request_count = fitting.count();
        to_request.truncate(request_count);
        to_request
    }

    /// Builds as many deltas as fit in the budget, and returns whether all did.
    fn build_deltas(
        &self,
        to_send: &[(u32, u64)],
        budget: &mut MessageBudget,
    ) -> (Vec<EndpointDelta>, bool) {
        let sender_generation = self.local_generation;
        let start = match to_send.len() {
            nodes if nodes * HEARTBEAT_DELTA_BYTES > budget.remaining() => {
                self.random.below(nodes as u64) as usize
            }
            _ => 0,
        };
        let (head, tail) = to_send.split_at_checked(start).unwrap_or_default();
        let mut deltas = Vec::with_capacity(to_send.len());
        for (index, base_version) in tail.iter().chain(head) {
            let Some((delta, bytes, complete)) = self.table.delta_since(
                *index as usize,
                *base_version,
                sender_generation,
                budget.remaining(),
            ) else {
                return (deltas, false);
            };
            budget.try_take(bytes);
            deltas.push(delta);
            if !complete {
                return (deltas, false);
            }
        }
        (deltas, true)
    }
}
