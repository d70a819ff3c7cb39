//! Reacts to metadata and gossip changes: publishes this node's application states, forgets
//! departed nodes and notifies drivers.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use helenus_gossip::StateKey;
use helenus_gossip::state::encode_u64;
use helenus_platform::signal::Signal;

use super::start::{local_state, status};
use super::topology_events::NotifiedState;
use crate::Node;
use helenus_cluster::members::MemberState;
use helenus_cluster::wait::with_timeout;

/// The reason a node must shut down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShutdownReason {
    /// The node was decommissioned.
    Left,
    /// The node was removed, another process uses its host id, or its disk failed. Holds the error
    /// message.
    Failed(String),
}

/// Time for which a decommissioned node keeps serving admin commands.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);
const LOAD_PUBLISH_INTERVAL: Duration = Duration::from_secs(30);

/// Waits until any of the signals advances past its epoch.
pub(super) async fn wait_any(signals: &[(&Signal, u64)]) {
    let mut waits: Vec<_> =
        signals.iter().map(|(signal, epoch)| Box::pin(signal.wait_past(*epoch))).collect();
    poll_fn(|context| {
        let is_signaled = waits.iter_mut().any(|wait| Pin::new(wait).poll(context).is_ready());
        if is_signaled { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// Runs until the node stops.
pub(super) async fn run(node: Node) {
    let (metadata, stopped) = (node.metadata(), &node.shared.stopped);
    let (Some(gossip), Some(internode)) = (node.gossip(), node.internode()) else { return };
    let runtime = &node.platform().runtime;
    let local_id = node.identity().host_id;
    let (mut next_load_publish, mut version, mut notified) =
        (Duration::ZERO, None, NotifiedState::default());
    loop {
        let epochs = (metadata.signal().epoch(), gossip.changed().epoch(), stopped.epoch());
        if node.is_stopping() {
            return;
        }
        let state = metadata.state();
        if version != Some(state.epoch) {
            version = Some(state.epoch);
            gossip.set_state(StateKey::STATUS, status(local_state(&node)).to_value());
            gossip.set_state(StateKey::METADATA_EPOCH, encode_u64(state.epoch));
            gossip.set_state(StateKey::REQUIRED_EPOCH, encode_u64(state.required_epoch()));
            for member in state.members.all().filter(|m| m.state == MemberState::Left) {
                gossip.mark_removed(&member.host_id);
                internode.disconnect(member.host_id);
            }
        }
        let view = gossip.view();
        for member in state.members.active() {
            let endpoint_state =
                view.get(member.host_id).filter(|endpoint_state| endpoint_state.up);
            if let Some(address) = endpoint_state.and_then(|endpoint_state| endpoint_state.address)
            {
                metadata.update_address(member.host_id, address);
            }
        }
        for event in notified.diff(&local_id, &state, &view) {
            node.events().publish(event);
        }
        let now = node.platform().clock.monotonic();
        if now >= next_load_publish {
            gossip.set_state(StateKey::LOAD, encode_u64(node.load()));
            next_load_publish = now + LOAD_PUBLISH_INTERVAL;
        }
        let signals =
            [(metadata.signal(), epochs.0), (gossip.changed(), epochs.1), (stopped, epochs.2)];
        with_timeout(runtime, Some(next_load_publish.saturating_sub(now)), wait_any(&signals))
            .await;
    }
}

/// Completes when the node must shut down.
pub(super) async fn await_shutdown_reason(node: &Node) -> ShutdownReason {
    let (metadata, never_signaled) = (node.metadata(), Signal::new());
    let (gossip, faults) = (node.gossip(), &node.shared.faults);
    let gossip_changed = gossip.map_or(&never_signaled, |gossip| gossip.changed());
    loop {
        let epochs = (metadata.signal().epoch(), gossip_changed.epoch(), faults.changed().epoch());
        let is_removed = gossip.is_some_and(|gossip| gossip.is_removed());
        let is_leaving =
            matches!(local_state(node), Some(MemberState::Leaving | MemberState::LeftRing));
        if is_removed && is_leaving {
            metadata.mark_left();
        }
        if local_state(node) == Some(MemberState::Left) {
            // Let the decommission command send its response first.
            node.platform().runtime.sleep(SHUTDOWN_GRACE).await;
            return ShutdownReason::Left;
        }
        if let Some(reason) = gossip.and_then(|gossip| gossip.fatal_error()) {
            return ShutdownReason::Failed(reason.to_owned());
        }
        if let Some(reason) = faults.fatal() {
            return ShutdownReason::Failed(reason.to_owned());
        }
        wait_any(&[
            (metadata.signal(), epochs.0),
            (gossip_changed, epochs.1),
            (faults.changed(), epochs.2),
        ])
        .await;
    }
}
