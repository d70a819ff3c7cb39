//! A bound on unauthenticated connections that idle peers cannot exhaust.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use parking_lot::Mutex;

use crate::signal::WaiterSlot;
use crate::stop::StopFlag;

/// The address and eviction flag of each connection, oldest first.
type Occupants = Arc<Mutex<Vec<(IpAddr, Arc<StopFlag>)>>>;

/// A bounded set of connections. A new connection is always admitted: if no slot is free, it evicts
/// the oldest connection of the address that holds the most slots.
#[derive(Debug, Default)]
pub struct ConnectionSlots(Occupants);

/// One connection's place in [`ConnectionSlots`], which is freed on drop.
#[derive(Debug)]
pub struct ConnectionSlot {
    occupants: Occupants,
    evicted: Arc<StopFlag>,
}

impl ConnectionSlots {
    /// Admits a connection from `peer`, and evicts another if more than `limit` would be open.
    pub fn admit(&self, peer: IpAddr, limit: usize) -> ConnectionSlot {
        let evicted = Arc::<StopFlag>::default();
        let mut occupants = self.0.lock();
        occupants.push((peer, evicted.clone()));
        if occupants.len() > limit {
            let mut counts = BTreeMap::<IpAddr, usize>::new();
            for (ip, _) in occupants.iter() {
                *counts.entry(*ip).or_default() += 1;
            }
            let most = counts.values().max();
            let victim = occupants.iter().position(|(ip, _)| counts.get(ip) == most);
            occupants.remove(victim.unwrap_or(0)).1.trigger();
        }
        ConnectionSlot { occupants: self.0.clone(), evicted }
    }
}

impl ConnectionSlot {
    /// Returns the output of `future`, or `None` if the connection is evicted first.
    pub async fn run<F: Future>(self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        let mut waiter = WaiterSlot::default();
        poll_fn(|context| {
            if self.evicted.poll(&mut waiter, context.waker()) {
                return Poll::Ready(None);
            }
            future.as_mut().poll(context).map(Some)
        })
        .await
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.occupants.lock().retain(|(_, flag)| !Arc::ptr_eq(flag, &self.evicted));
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
