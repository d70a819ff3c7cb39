//! A bound on connections that idle peers cannot exhaust.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;

use futures_util::future::{Either, select};
use parking_lot::Mutex;

use crate::open_files::auxiliary_connections_max;
use crate::stop::StopFlag;

#[derive(Debug, Default)]
struct Occupants {
    /// The address and eviction flag of each connection, oldest first.
    by_sequence: BTreeMap<u64, (IpAddr, Arc<StopFlag>)>,
    next_sequence: u64,
}

/// A set of connections. It makes room by evicting the oldest connection of the address that holds
/// the most slots.
#[derive(Debug, Default)]
pub struct ConnectionSlots(Arc<Mutex<Occupants>>);

/// One connection's place in [`ConnectionSlots`], which is freed on drop.
#[derive(Debug)]
pub struct ConnectionSlot {
    occupants: Arc<Mutex<Occupants>>,
    sequence: u64,
    evicted: Arc<StopFlag>,
}

impl ConnectionSlots {
    /// Admits a connection from `peer`, and evicts others if more than `limit` would be open, or
    /// more than [`auxiliary_connections_max`].
    pub fn admit(&self, peer: IpAddr, limit: usize) -> ConnectionSlot {
        let slot = self.insert(peer);
        self.shrink_to(limit.min(auxiliary_connections_max(self.count())));
        slot
    }

    /// Adds a connection from `peer`, and evicts none.
    pub fn insert(&self, peer: IpAddr) -> ConnectionSlot {
        let evicted = Arc::<StopFlag>::default();
        let mut occupants = self.0.lock();
        occupants.next_sequence += 1;
        let sequence = occupants.next_sequence;
        occupants.by_sequence.insert(sequence, (peer, evicted.clone()));
        ConnectionSlot { occupants: self.0.clone(), sequence, evicted }
    }

    /// Returns the number of connections.
    pub fn count(&self) -> usize {
        self.0.lock().by_sequence.len()
    }

    /// Evicts the newest connections until at most `limit` are left, and returns their number.
    pub fn evict_newest(&self, limit: usize) -> usize {
        let occupants = &mut self.0.lock().by_sequence;
        let excess = occupants.len().saturating_sub(limit);
        while occupants.len() > limit
            && let Some((_, (_, evicted))) = occupants.pop_last()
        {
            evicted.trigger();
        }
        excess
    }

    fn shrink_to(&self, limit: usize) {
        let occupants = &mut self.0.lock().by_sequence;
        let excess = occupants.len().saturating_sub(limit);
        if excess == 0 {
            return;
        }
        // A connection's rank is its address's count at the time that it would be evicted.
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        let mut ranked = Vec::with_capacity(occupants.len());
        for (sequence, (ip, _)) in occupants.iter().rev() {
            let count = counts.entry(*ip).or_default();
            *count += 1;
            ranked.push((Reverse(*count), *sequence));
        }
        ranked.sort_unstable();
        for (_, sequence) in ranked.into_iter().take(excess) {
            if let Some((_, evicted)) = occupants.remove(&sequence) {
                evicted.trigger();
            }
        }
    }
}

impl ConnectionSlot {
    /// Returns the output of `future`, or `None` if the connection is evicted first.
    pub async fn run<F: Future>(self, future: F) -> Option<F::Output> {
        match select(self.evicted.triggered(), pin!(future)).await {
            Either::Left(_) => None,
            Either::Right((output, _)) => Some(output),
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.occupants.lock().by_sequence.remove(&self.sequence);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_connection_of_the_busiest_address_is_evicted() {
        let slots = ConnectionSlots::default();
        let admit = |host| slots.admit([10, 0, 0, host].into(), 3);
        let mut open = Vec::from([1, 2, 2, 2, 3].map(admit));
        let evicted = open.iter().map(|slot| slot.evicted.is_triggered());
        assert_eq!(evicted.collect::<Vec<_>>(), [false, true, true, false, false]);
        open.pop();
        let _newest = admit(4);
        assert!(!open[0].evicted.is_triggered(), "a dropped slot is free");
    }
}
