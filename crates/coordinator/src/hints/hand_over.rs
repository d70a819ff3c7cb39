//! Hints that others keep for a node: those of a node that leaves, for who is still away, and those of
//! a node whose disk is full, for itself.
//!
//! As long as a node leaves, its worker sends what it has for targets that are down, or take nothing, to
//! other members, by turns. A coordinator that has no room for its own part of a write has another member keep it at
//! once, and gets it back as any hint. Payload of `HintStore`, to which the answer is empty, and comes when the hint survives a
//! power cut:
//!
//! ```text
//! u8 version (1) | 16 bytes host id of the target | i64 LE microseconds since the epoch at which the
//! hint was made | u64 LE metadata version at which the mutation was decided on | mutation (storage)
//! ```
//!
//! A hint keeps its age: it expires as if it had stayed where it was.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use helenus_platform::codec::{CodecError, Put, Reader};

use super::service::Hints;
use super::store::{HostId, NewHint, Taken};
use crate::failure;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::state::ClusterState;
use helenus_common::error::{Error, Result};
use helenus_internode::{
    Answer, Failure, Received, ReplyWriter, Request, RequestError, Responses, Target, Verb,
};

const VERSION: u8 = 1;
/// How many others are asked to keep a hint for this node, one after the other.
const TRIES: u32 = 3;
/// How long each of them may take.
const KEEP_TIMEOUT: Duration = Duration::from_secs(5);
/// How often it is looked whether all hints are elsewhere.
const LOOK_AGAIN: Duration = Duration::from_millis(100);
/// How long nobody may take any before they are given up.
const PATIENCE: Duration = Duration::from_secs(60);

/// The payload that has another node keep a hint.
pub(super) fn encode(target: HostId, hint: &NewHint<'_>) -> Bytes {
    let mut payload = BytesMut::with_capacity(33 + hint.mutation.len());
    payload.put_u8(VERSION);
    payload.put_bytes(&target.0);
    payload.put_i64_le(hint.created_micros);
    payload.put_u64_le(hint.decided_at);
    payload.put_bytes(hint.mutation);
    payload.freeze()
}

fn decode(payload: &[u8]) -> std::result::Result<(HostId, NewHint<'_>), CodecError> {
    let mut reader = Reader::new(payload);
    let unknown = reader.error("a hint for another node of version 1");
    if reader.u8()? != VERSION {
        return Err(unknown);
    }
    let target = reader.bytes(16)?.first_chunk().copied().ok_or(unknown)?;
    let (created_micros, decided_at) = (reader.i64_le()?, reader.u64_le()?);
    Ok((HostId(target), NewHint { mutation: reader.rest(), created_micros, decided_at }))
}

/// Whether a node leaves, and its hints with it unless others take them.
pub(super) fn leaves(state: &ClusterState, own: &[u8; 16]) -> bool {
    let goes = |state| matches!(state, MemberState::Leaving | MemberState::Released);
    state.members.get(own).is_some_and(|own| goes(own.state))
}

impl Hints {
    /// Who is to keep a hint for a target that takes none itself: each of the others in its turn.
    pub(super) fn heir<'a>(
        &self,
        state: &'a ClusterState,
        target: HostId,
    ) -> Option<&'a Arc<Member>> {
        let stays = |member: &&Arc<Member>| {
            member.state == MemberState::Normal
                && ![self.own, target.0].contains(&member.host_id)
                && self.world.liveness.is_up(&member.host_id)
        };
        let heirs: Vec<_> = state.members.present().filter(stays).collect();
        let turn = self.turns.fetch_add(1, Ordering::Relaxed);
        heirs.get(usize::try_from(turn).unwrap_or_default() % heirs.len().max(1)).copied()
    }

    /// Has another node keep what this one has no room for. Nobody waits for it: a hint that nobody takes
    /// is counted as refused, and reads repair what it would have brought.
    pub fn entrust(self: &Arc<Self>, hint: &NewHint<'_>) {
        if !self.is_enabled() {
            self.counts().refused.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let payload = encode(HostId(self.own), hint);
        Entrusted::send(self, payload, 0);
    }

    /// Waits until others have all hints of this node, which leaves. Should nobody take any for long,
    /// they are given up: they are the only thing that keeps the node.
    ///
    /// # Errors
    /// The node stops.
    pub async fn handed_over(&self) -> Result<()> {
        let mut delivered = 0;
        let mut give_up_at = Duration::ZERO;
        loop {
            let kept = self.kept();
            if kept.is_empty() {
                return Ok(());
            }
            if self.is_stopping() {
                return Err(Error::server("this node is stopping"));
            }
            let (now, count) = (self.now(), self.counts().delivered.load(Ordering::Relaxed));
            if give_up_at.is_zero() || count != delivered {
                (delivered, give_up_at) = (count, now + PATIENCE);
            }
            if now >= give_up_at {
                let bytes: u64 = kept.values().map(|kept| kept.bytes + kept.pending_bytes).sum();
                let targets = kept.len();
                tracing::error!(
                    targets,
                    bytes,
                    "no other node takes the hints that this one has for nodes that are away: they \
                     are lost when it has left, and those nodes lack what only the hints have"
                );
                return Ok(());
            }
            self.flush_soon();
            self.world.runtime.sleep(LOOK_AGAIN).await;
        }
    }

    /// Keeps a hint for another node: of one that leaves, or of itself.
    pub fn receive(self: &Arc<Self>, payload: &Bytes, reply: &mut ReplyWriter<'_>) -> Received {
        let mut refuse = |code, text: &str| {
            reply.fail(&Failure::new(code, text));
            Received::NOW
        };
        let Ok((target, hint)) = decode(payload) else {
            return refuse(failure::MALFORMED, "a hint for another node that cannot be read");
        };
        if target.0 == self.own || leaves(&self.world.metadata.state(), &self.own) {
            return refuse(failure::STOPPING, "this node cannot keep the hint");
        }
        // Its window was looked at when it was made.
        if !self.is_enabled() || self.store.take(target, &hint, Duration::ZERO) != Taken::Yes {
            return refuse(failure::OVERLOADED, "this node takes no more hints for that one");
        }
        self.counts().taken.fetch_add(1, Ordering::Relaxed);
        let hints = self.clone();
        Received::Pending(Box::pin(async move {
            let flushed = hints.flushed().await;
            let result = flushed.map(|()| Bytes::new());
            let result = result.map_err(|error| Failure::new(failure::ENGINE, error.message));
            Answer { result, hold_until: None }
        }))
    }
}

/// A hint for this node on its way to one who keeps it.
struct Entrusted {
    hints: Weak<Hints>,
    payload: Bytes,
    /// How many have been asked.
    asked: u32,
}

impl Entrusted {
    fn send(hints: &Arc<Hints>, payload: Bytes, asked_before: u32) {
        let internode = &hints.world.internode;
        let state = hints.world.metadata.state();
        for asked in asked_before + 1..=TRIES {
            let Some(member) = hints.heir(&state, HostId(hints.own)) else { break };
            let address = member.internode_address;
            let target = Target { address, host_id: Some(member.host_id) };
            let deadline = internode.deadline(KEEP_TIMEOUT);
            let request =
                Request { verb: Verb::HintStore, payload: payload.clone(), deadline, trace: None };
            let to = Entrusted { hints: Arc::downgrade(hints), payload: payload.clone(), asked };
            if internode.request_with(&target, request, Arc::new(to), 0).is_ok() {
                return;
            }
        }
        hints.counts().refused.fetch_add(1, Ordering::Relaxed);
    }
}

impl Responses for Entrusted {
    fn respond(&self, _tag: u32, response: std::result::Result<Bytes, RequestError>) {
        let Some(hints) = self.hints.upgrade() else { return };
        match response {
            Ok(_) => drop(hints.counts().taken.fetch_add(1, Ordering::Relaxed)),
            Err(_) => Entrusted::send(&hints, self.payload.clone(), self.asked),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::store::Hint;
    use super::*;

    #[test]
    fn a_hint_arrives_as_it_was_and_other_versions_are_refused() {
        let hint = Hint { created_micros: -5, decided_at: 7, mutation: b"mutation".to_vec() };
        let payload = encode(HostId([3; 16]), &hint.as_new());
        let (target, read) = decode(&payload).unwrap();
        assert_eq!((target, read.created_micros, read.decided_at), (HostId([3; 16]), -5, 7));
        assert_eq!(read.mutation, b"mutation");
        assert!(decode(&payload[..32]).is_err());
        assert!(decode(&[&[2], &payload[1..]].concat()).is_err());
    }
}
