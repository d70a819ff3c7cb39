//! From being taken in to owning ranges.

use std::time::Duration;

use super::start::{await_others, own_state};
use crate::Node;
use helenus_cluster::members::MemberState;
use helenus_cluster::wait::within;

/// How long something may take before it is said what is waited for.
const PATIENCE: Duration = Duration::from_secs(10);
/// Before the cluster is asked again what it has not agreed to.
const PAUSE: Duration = Duration::from_secs(1);

/// Whether a member in this state, or one that has not heard of itself yet, is still to own ranges.
pub(super) fn is_on_its_way(state: Option<MemberState>) -> bool {
    matches!(state, None | Some(MemberState::Arriving | MemberState::Joining))
}

/// Waits for the cluster's metadata, and until this node has received the data of its ranges and
/// owns them, which its mover sees to. Done at once for a node that owns them already.
pub(super) async fn become_normal(node: &Node) {
    let (metadata, runtime) = (node.metadata(), &node.world().runtime);
    loop {
        let epoch = metadata.signal().epoch();
        let state = own_state(node);
        if !is_on_its_way(state) {
            return;
        }
        if state == Some(MemberState::Arriving) {
            // From then on writes wait for this node, so it has to be up for all who send them.
            await_others(node).await;
            let own = node.identity().host_id;
            if let Err(error) = metadata.set_member_state(own, MemberState::Joining).await {
                tracing::info!(%error, "waiting: the cluster has not agreed that the node is there");
                runtime.sleep(PAUSE).await;
            }
            continue;
        }
        let moved = metadata.signal().wait_past(epoch);
        if within(runtime, Some(PATIENCE), moved).await.is_some() {
            continue;
        }
        match (state, node.move_progress()) {
            (None, _) => {
                tracing::info!("waiting: the leader of the cluster has not sent its metadata yet");
            }
            (_, Some(progress)) => {
                let (parts, done, bytes) = (progress.parts, progress.done, progress.bytes);
                let why = progress.waits_for.unwrap_or_default();
                tracing::info!(
                    parts,
                    done,
                    bytes,
                    why,
                    "waiting: receiving the data of its ranges"
                );
            }
            (_, None) => {
                tracing::info!("waiting: for the cluster to agree that the node has joined")
            }
        }
    }
}
