//! Attributes the frames of a connection to the rack of its peer.

use std::sync::Arc;

use helenus_gossip::HostId;

use super::frame::FrameWriter;
use super::shared::Shared;
use super::traffic::{Location, PerKind, WireBytes};

/// Adds the traffic of one connection to the totals.
pub(super) struct TrafficMeter {
    peer: HostId,
    pub(super) is_compressed: bool,
    /// Set once the peer is a member.
    totals: Option<Arc<PerKind<WireBytes>>>,
}

impl TrafficMeter {
    pub(super) fn new(peer: HostId, is_compressed: bool) -> TrafficMeter {
        TrafficMeter { peer, is_compressed, totals: None }
    }

    /// Closes the open frame of `out`, and counts the frames since the last call.
    #[inline]
    pub(super) fn finish_frames(&mut self, shared: &Shared, out: &mut FrameWriter) {
        out.finish();
        let Some(sent) = out.take_sent_bytes() else { return };
        let unknown;
        let totals = match &self.totals {
            Some(totals) => totals,
            None => match shared.locate(&self.peer) {
                Some(location) => self.totals.insert(shared.metrics.traffic.rack(location)),
                None => {
                    unknown = shared.metrics.traffic.rack(Location::default());
                    &unknown
                }
            },
        };
        for (total, bytes) in totals.iter().zip(sent) {
            total.add(bytes as u64, self.is_compressed);
        }
    }
}
