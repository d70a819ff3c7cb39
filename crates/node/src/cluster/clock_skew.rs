//! How far the clocks of other members are from this one's. Where two writes of a cell meet, the
//! later timestamp wins: a node whose clock is behind loses writes that it has acknowledged. So
//! that is measured by pings, shown, and warned of.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cql_lite::types::text::print_uuid;
use helenus_platform::codec::Reader;

use crate::Node;
use helenus_cluster::wait::within;
use helenus_internode::{Request, Target, Verb};

/// How often every member that is up is asked, and when for the first time.
const EVERY: Duration = Duration::from_secs(60);
const FIRST: Duration = Duration::from_secs(5);
/// How long an answer may take: the longer, the less it says.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// From here on it is warned of: half a second is far beyond what NTP leaves.
const WARNED_FROM_MICROS: i64 = 500_000;

/// By how many microseconds members' clocks are ahead of this one's, by host id.
#[derive(Debug, Default)]
pub(crate) struct ClockSkews(Mutex<BTreeMap<[u8; 16], i64>>);

impl ClockSkews {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<[u8; 16], i64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// As measured last, of the members that answered.
    pub(crate) fn all(&self) -> BTreeMap<[u8; 16], i64> {
        self.lock().clone()
    }
}

/// What a ping has shown of another clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Measured {
    /// By how much it is ahead, most likely.
    ahead: i64,
    /// By how much it is off at least, whatever the way took in each direction.
    off_at_least: i64,
}

/// `sent` is when the ping was sent by this clock, `theirs` what the other one showed, `took` how
/// long the answer took; all in microseconds.
fn measure(sent: i64, theirs: i64, took: i64) -> Measured {
    let ahead = theirs.saturating_sub(sent.saturating_add(took / 2));
    let off_at_least = ahead.saturating_abs().saturating_sub(took / 2).max(0);
    Measured { ahead, off_at_least }
}

async fn ask(node: &Node, target: &Target) -> Option<Measured> {
    let (internode, clock) = (node.internode()?, &node.world().clock);
    let deadline = internode.deadline(PING_TIMEOUT);
    let ping = Request { verb: Verb::Ping, payload: Vec::new().into(), deadline, trace: None };
    let (sent, begun) = (clock.wall_micros(), clock.monotonic());
    let answer = internode.request(target, ping).await.ok()?;
    let took = clock.monotonic().saturating_sub(begun);
    let theirs = Reader::new(&answer).i64_be().ok()?;
    Some(measure(sent, theirs, i64::try_from(took.as_micros()).ok()?))
}

/// The task.
pub(super) async fn run(node: Node) {
    let (runtime, own) = (node.world().runtime.clone(), node.identity().host_id);
    let mut warned = BTreeMap::new();
    let mut pause = FIRST;
    loop {
        let stopped = node.shared.stopped.epoch();
        if node.is_stopping() {
            return;
        }
        within(&runtime, Some(pause), node.shared.stopped.wait_past(stopped)).await;
        pause = EVERY;
        let state = node.metadata().state();
        let mut skews = BTreeMap::new();
        for member in state.members.present().filter(|member| member.host_id != own) {
            if node.is_stopping() {
                return;
            }
            let host_id = member.host_id;
            let target = Target { address: member.internode_address, host_id: Some(host_id) };
            if !node.liveness().is_up(&host_id) {
                continue;
            }
            let Some(measured) = ask(&node, &target).await else { continue };
            skews.insert(host_id, measured.ahead);
            let is_off = measured.off_at_least >= WARNED_FROM_MICROS;
            if is_off != warned.insert(host_id, is_off).unwrap_or(false) {
                say(&print_uuid(&host_id), &target, measured, is_off);
            }
        }
        warned.retain(|host_id, _| state.members.get(host_id).is_some());
        *node.shared.clock_skews.lock() = skews;
    }
}

fn say(host_id: &str, target: &Target, measured: Measured, is_off: bool) {
    let (peer, ahead_ms) = (target.address, measured.ahead / 1000);
    match is_off {
        true => tracing::warn!(
            %peer,
            host_id,
            ahead_ms,
            "the clock of another node differs from this one's: of two writes the one with the \
             later clock wins, whichever was made last; let both nodes keep time by NTP"
        ),
        false => tracing::info!(%peer, host_id, ahead_ms, "the clocks of two nodes agree again"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_way_may_have_taken_is_not_blamed_on_the_clock() {
        let agree = measure(1_000_000, 1_000_200, 400);
        assert_eq!(agree, Measured { ahead: 0, off_at_least: 0 });
        let ahead = measure(1_000_000, 3_000_200, 400);
        assert_eq!(ahead, Measured { ahead: 2_000_000, off_at_least: 1_999_800 });
        let behind = measure(5_000_000, 4_000_000, 1_000_000);
        assert_eq!(behind, Measured { ahead: -1_500_000, off_at_least: 1_000_000 });
        assert_eq!(measure(0, 400_000, 1_000_000).off_at_least, 0);
        assert_eq!(measure(i64::MAX, i64::MIN, 2).off_at_least, i64::MAX - 1);
    }
}
