//! Bootstrap: takes a registered node through joining to normal.

use std::time::Duration;

use super::start::{await_peers, local_state};
use crate::Node;
use helenus_cluster::members::MemberState;
use helenus_cluster::wait::with_timeout;

const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before retrying a failed state transition.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns whether a member in `state` has yet to own ranges. `None` means it is not in the local
/// metadata yet.
pub(super) fn needs_bootstrap(state: Option<MemberState>) -> bool {
    matches!(state, None | Some(MemberState::Registered | MemberState::Joining))
}

/// Waits until the node has the cluster metadata, and the range movement driver has streamed its
/// ranges and made it normal. Returns immediately if it already owns them.
pub(super) async fn become_normal(node: &Node) {
    let (metadata, runtime) = (node.metadata(), &node.platform().runtime);
    loop {
        let epoch = metadata.signal().epoch();
        let state = local_state(node);
        if !needs_bootstrap(state) {
            return;
        }
        if state == Some(MemberState::Registered) {
            // Writes wait for a joining node, so all coordinators must see it as up first.
            await_peers(node).await;
            let local_id = node.identity().host_id;
            if let Err(error) = metadata.set_member_state(local_id, MemberState::Joining).await {
                tracing::info!(%error, "failed to enter joining state, retrying");
                runtime.sleep(RETRY_DELAY).await;
            }
            continue;
        }
        let changed = metadata.signal().wait_past(epoch);
        if with_timeout(runtime, Some(PROGRESS_LOG_INTERVAL), changed).await.is_some() {
            continue;
        }
        match (state, node.stream_progress()) {
            (None, _) => {
                tracing::info!("waiting for metadata from the leader");
            }
            (_, Some(progress)) => {
                let (parts, done, bytes) = (progress.parts, progress.done, progress.bytes);
                let blocked_on = progress.blocked_on.unwrap_or_default();
                tracing::info!(parts, done, bytes, blocked_on, "bootstrap streaming in progress");
            }
            (_, None) => {
                tracing::info!("waiting for the cluster to commit the join")
            }
        }
    }
}
