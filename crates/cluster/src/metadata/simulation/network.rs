//! The simulated network between members. It delays, drops and duplicates requests and responses,
//! and can be partitioned.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use helenus_common::HostId;
use helenus_platform::channel;
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::{BoxFuture, Runtime, SimRuntime};
use helenus_platform::signal::Signal;
use parking_lot::Mutex;

use super::super::Metadata;
use crate::transport::{Liveness, MemberAddress, MetadataTransport, TransportError};

struct Endpoint {
    host: HostId,
    metadata: Arc<Metadata>,
}

#[derive(Default)]
struct State {
    endpoints: BTreeMap<SocketAddr, Endpoint>,
    /// Addresses on the far side of the partition.
    isolated: BTreeSet<SocketAddr>,
    loss: f64,
    delay_max: Duration,
}

pub(in super::super) struct Network {
    random: SeededRandom,
    runtime: SimRuntime,
    state: Mutex<State>,
    liveness_changed: Signal,
}

impl Network {
    pub(super) fn new(seed: u64, runtime: SimRuntime) -> Network {
        let state = State { delay_max: Duration::from_millis(2), ..State::default() };
        Network {
            random: SeededRandom::new(seed),
            runtime,
            state: Mutex::new(state),
            liveness_changed: Signal::new(),
        }
    }

    pub(super) fn connect(&self, address: SocketAddr, host: HostId, metadata: Arc<Metadata>) {
        self.state.lock().endpoints.insert(address, Endpoint { host, metadata });
        self.liveness_changed.notify_all();
    }

    pub(super) fn disconnect(&self, address: SocketAddr) {
        let removed = self.state.lock().endpoints.remove(&address);
        drop(removed);
        self.liveness_changed.notify_all();
    }

    /// Sets the loss probability and the maximum delay.
    pub(super) fn set_faults(&self, loss: f64, delay_max: Duration) {
        let mut state = self.state.lock();
        (state.loss, state.delay_max) = (loss, delay_max);
    }

    /// Partitions `isolated` from the other addresses.
    pub(super) fn partition(&self, isolated: BTreeSet<SocketAddr>) {
        self.state.lock().isolated = isolated;
        self.liveness_changed.notify_all();
    }

    async fn transmit(&self) -> bool {
        let (lost, delay) = {
            let state = self.state.lock();
            let micros = u64::try_from(state.delay_max.as_micros()).unwrap_or(1);
            (self.random.next_bool(state.loss), self.random.below(micros.max(1)))
        };
        self.runtime.sleep(Duration::from_micros(50 + delay)).await;
        !lost
    }

    fn route(&self, from: SocketAddr, to: &MemberAddress) -> Option<Arc<Metadata>> {
        let state = self.state.lock();
        let partitioned = state.isolated.contains(&from) != state.isolated.contains(&to.address);
        let endpoint = state.endpoints.get(&to.address).filter(|_| !partitioned)?;
        Some(endpoint.metadata.clone())
    }
}

impl Liveness for Network {
    fn is_up(&self, host: &HostId) -> bool {
        let state = self.state.lock();
        let mut endpoints = state.endpoints.iter();
        endpoints
            .any(|(address, endpoint)| endpoint.host == *host && !state.isolated.contains(address))
    }

    fn changed(&self) -> Option<&Signal> {
        Some(&self.liveness_changed)
    }
}

/// One member's transport.
pub(super) struct SimTransport {
    pub(super) network: Arc<Network>,
    pub(super) from: SocketAddr,
}

impl MetadataTransport for SimTransport {
    fn call(
        &self,
        to: MemberAddress,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let (network, from) = (self.network.clone(), self.from);
        Box::pin(async move {
            let lost = || TransportError("lost".to_owned());
            let arrives = network.transmit().await;
            let Some(target) = network.route(from, &to).filter(|_| arrives) else {
                // The sender notices a lost message only by timing out.
                network.runtime.sleep(Duration::from_secs(5)).await;
                return Err(lost());
            };
            let (sender, mut receiver) = channel::bounded(2);
            let copies = if network.random.next_bool(0.02) { 2 } else { 1 };
            for _ in 0..copies {
                let (response, sender) = (target.handle(None, request.clone()), sender.clone());
                // The request is handled even if the sender has stopped waiting.
                let respond = async move { drop(sender.try_send(response.await)) };
                network.runtime.spawn("respond", Box::pin(respond));
            }
            drop((sender, target));
            let reply = receiver.recv().await.ok_or_else(lost)?;
            if !network.transmit().await || network.route(from, &to).is_none() {
                network.runtime.sleep(Duration::from_secs(5)).await;
                return Err(lost());
            }
            Ok(reply)
        })
    }
}
