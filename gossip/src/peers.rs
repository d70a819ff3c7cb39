//! Peer selection and exchange timeouts.
//!
//! As in Cassandra, each round contacts random live nodes, occasionally an unreachable node to
//! detect its return, and occasionally a seed so that disjoint parts of a cluster merge.

use std::net::SocketAddr;
use std::time::Duration;

use crate::Gossiper;
use crate::gossip::micros;
use crate::message::Body;
use crate::table::Liveness;

/// Rounds after which an unacknowledged exchange times out.
const EXCHANGE_TIMEOUT_ROUNDS: u64 = 2;
/// Random probes before falling back to a full scan of the candidates.
const RANDOM_PROBES: usize = 8;

/// An exchange awaiting its ACK. There is at most one per peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingExchange {
    pub(crate) address: SocketAddr,
    pub(crate) exchange_id: u64,
    pub(crate) deadline: u64,
}

impl Gossiper {
    pub(crate) fn expire_exchanges(&mut self) {
        let previous_len = self.pending_exchanges.len();
        let now = self.now;
        self.pending_exchanges.retain(|pending| pending.deadline > now);
        self.counters.exchanges_timed_out += (previous_len - self.pending_exchanges.len()) as u64;
    }

    /// Starts an immediate exchange with each of `peers`, so that a node that has just started need
    /// not wait for its state to spread. Replaces any exchange in flight with them, whose SYN may
    /// have been lost.
    pub fn gossip_with(&mut self, now: Duration, peers: &[SocketAddr]) {
        self.advance_clock(now);
        if self.shadow.is_some() || self.removed {
            return;
        }
        self.pending_exchanges.retain(|pending| !peers.contains(&pending.address));
        let mut chosen = Vec::new();
        for peer in peers {
            if self.can_contact(*peer, &chosen) {
                chosen.push(*peer);
            }
        }
        self.exchange_with(chosen);
    }

    pub(crate) fn exchange_with(&mut self, peers: Vec<SocketAddr>) {
        if peers.is_empty() {
            return;
        }
        let (window, digests) = self.digests();
        let interval = micros(self.config.interval);
        let deadline = self.now.saturating_add(interval * EXCHANGE_TIMEOUT_ROUNDS);
        for address in peers {
            let exchange_id = self.random.next_u64() >> 32;
            self.pending_exchanges.push(PendingExchange { address, exchange_id, deadline });
            let digests = digests.clone();
            let syn = self.new_message(exchange_id, false, Body::Syn { window, digests });
            self.send(address, syn);
        }
    }

    pub(crate) fn select_peers(&mut self) -> Vec<SocketAddr> {
        let mut chosen = Vec::with_capacity(self.config.fan_out + 2);
        for _ in 0..self.config.fan_out.min(self.live_count) {
            chosen.extend(self.random_peer(&chosen, |liveness| liveness == Liveness::Up));
        }
        let is_unreachable = |liveness| matches!(liveness, Liveness::Down | Liveness::Unknown);
        let probability = self.unreachable_count as f64 / (self.live_count + 1) as f64;
        if self.unreachable_count > 0 && self.random.next_bool(probability) {
            chosen.extend(self.random_peer(&chosen, is_unreachable));
        }
        let has_seed = chosen.iter().any(|address| self.seeds.contains(address));
        if !self.seeds.is_empty() && (!has_seed || self.live_count < self.seeds.len()) {
            let probability =
                self.seeds.len() as f64 / (self.live_count + self.unreachable_count).max(1) as f64;
            if self.live_count == 0 || self.random.next_bool(probability) {
                let seed = self.seeds[self.random.below(self.seeds.len() as u64) as usize];
                chosen.extend(Some(seed).filter(|seed| self.can_contact(*seed, &chosen)));
            }
        }
        chosen
    }

    /// Returns whether a new exchange with `address` is allowed.
    fn can_contact(&self, address: SocketAddr, chosen: &[SocketAddr]) -> bool {
        address != self.local_address
            && !chosen.contains(&address)
            && !self.pending_exchanges.iter().any(|pending| pending.address == address)
    }

    /// Picks a random peer whose liveness satisfies `is_eligible`.
    fn random_peer(
        &mut self,
        chosen: &[SocketAddr],
        is_eligible: impl Fn(Liveness) -> bool,
    ) -> Option<SocketAddr> {
        let local = self.local_index();
        let candidate = |index: usize| {
            let address = self.table.endpoints[index].address?;
            let is_eligible = index != local && is_eligible(self.table.health[index].liveness);
            (is_eligible && self.can_contact(address, chosen)).then_some(address)
        };
        let node_count = self.table.len();
        let random_index = || self.random.below(node_count as u64) as usize;
        if let Some(address) = (0..RANDOM_PROBES).find_map(|_| candidate(random_index())) {
            return Some(address);
        }
        let candidates: Vec<SocketAddr> = (0..node_count).filter_map(candidate).collect();
        candidates.get(self.random.below(candidates.len() as u64) as usize).copied()
    }
}
