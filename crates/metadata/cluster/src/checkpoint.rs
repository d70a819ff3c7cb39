//! Streaming checkpoints: the token ranges that each receiver has durably streamed.
//!
//! A checkpoint is valid for as long as the range keeps the same current and future replicas, and
//! the receiver is not suspended. It has then been sent every write since, and its sources are
//! still the required ones.
//!
//! Checkpoints live in the metadata log because it sees every ring change, while a receiver may skip
//! some through a snapshot.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::{BTreeMap, BTreeSet};

use helenus_gossip::HostId;
use helenus_storage::model::{KeyspaceId, Token, TokenRanges};
use minicbor::{Decode, Encode};

use crate::operation::{OperationId, Operations};
use crate::ring::{ReplicaMap, Strategy};
use crate::topology_snapshot::TopologySnapshot;

/// Identifies the receiver of a keyspace's ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct CheckpointKey {
    /// The keyspace. A checkpoint covers all of its tables.
    #[n(0)]
    pub keyspace: KeyspaceId,
    /// The member that streamed the ranges.
    #[n(1)]
    pub host: HostId,
    /// The rebuild that streamed them, or `None` for a range movement.
    #[n(2)]
    pub rebuild: Option<OperationId>,
}

/// Token ranges that a receiver has streamed.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StreamingCheckpoint {
    /// The receiver.
    #[n(0)]
    pub key: CheckpointKey,
    /// Inclusive ranges.
    #[n(1)]
    pub tokens: Vec<(Token, Token)>,
}

/// The valid checkpoints of all receivers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoints {
    tokens: BTreeMap<CheckpointKey, TokenRanges>,
}

impl Checkpoints {
    /// Returns whether the receiver has streamed `token`.
    pub fn contains(&self, key: &CheckpointKey, token: Token) -> bool {
        self.tokens.get(key).is_some_and(|tokens| tokens.contains(token))
    }

    /// Returns the tokens after which [`Checkpoints::contains`] changes, for [`split_tokens`].
    pub fn end_tokens(&self, key: &CheckpointKey) -> impl Iterator<Item = i64> + use<'_> {
        let ranges = self.tokens.get(key).into_iter().flat_map(|tokens| tokens.iter());
        ranges.flat_map(|(first, last)| first.0.checked_sub(1).into_iter().chain([last.0]))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = StreamingCheckpoint> + '_ {
        self.tokens
            .iter()
            .map(|(key, tokens)| StreamingCheckpoint { key: *key, tokens: tokens.to_vec() })
    }

    pub(super) fn add(&mut self, checkpoint: &StreamingCheckpoint) {
        let tokens = self.tokens.entry(checkpoint.key).or_default();
        *tokens = tokens.union(&TokenRanges::new(&checkpoint.tokens));
    }

    /// Drops the checkpoints of a member's range movements.
    pub(super) fn discard(&mut self, host: &HostId) {
        self.tokens.retain(|key, _| key.host != *host || key.rebuild.is_some());
    }

    /// Drops the checkpoints that the change from `before` to `after` invalidates.
    pub(super) fn invalidate(
        &mut self,
        before: &TopologySnapshot<'_>,
        after: &TopologySnapshot<'_>,
        operations: &Operations,
    ) {
        let is_active = |id| operations.active().any(|operation| operation.id == id);
        self.tokens.retain(|key, _| {
            after.schema.keyspace_by_id(key.keyspace).is_some() && key.rebuild.is_none_or(is_active)
        });
        if before.ring_epoch == after.ring_epoch {
            return;
        }
        let mut layouts = BTreeMap::new();
        for key in self.tokens.keys().copied().collect::<Vec<_>>() {
            let layouts = layouts.entry(key.keyspace).or_insert_with(|| {
                Layout::new(before, key.keyspace).zip(Layout::new(after, key.keyspace))
            });
            let mut tokens = TokenRanges::default();
            if let Some((old, new)) = layouts
                && old.strategies == new.strategies
            {
                let ends = old.end_tokens().chain(new.end_tokens()).chain(self.end_tokens(&key));
                tokens = TokenRanges::from_iter(split_tokens(ends).filter(|(_, last)| {
                    self.contains(&key, *last) && old.replicas(*last) == new.replicas(*last)
                }));
            }
            self.tokens.insert(key, tokens);
        }
        self.tokens.retain(|_, tokens| !tokens.is_empty());
    }
}

/// A keyspace's current and future replication.
struct Layout {
    strategies: [Strategy; 2],
    maps: [ReplicaMap; 2],
}

impl Layout {
    fn new(state: &TopologySnapshot<'_>, keyspace: KeyspaceId) -> Option<Layout> {
        let next = &state.schema.keyspace_by_id(keyspace)?.options;
        let current = state.previous_replication.get(&keyspace).unwrap_or(&next.replication);
        let current = Strategy::parse(current).ok()?;
        let next = Strategy::parse(&next.replication).ok()?;
        let maps = [
            ReplicaMap::new(state.ring.clone(), &current),
            ReplicaMap::new(state.pending_ring.clone(), &next),
        ];
        Some(Layout { strategies: [current, next], maps })
    }

    fn end_tokens(&self) -> impl Iterator<Item = i64> + '_ {
        self.maps.iter().flat_map(|map| map.ring().ranges().map(|range| range.end))
    }

    fn replicas(&self, token: Token) -> [BTreeSet<HostId>; 2] {
        self.maps.each_ref().map(|map| {
            let members = map.replicas(token.0).iter().filter_map(|i| map.ring().member(*i));
            members.map(|member| member.host_id).collect()
        })
    }
}

/// Splits the token space after each of `ends`, into ascending inclusive ranges.
pub fn split_tokens(ends: impl IntoIterator<Item = i64>) -> std::vec::IntoIter<(Token, Token)> {
    let ends: BTreeSet<i64> = ends.into_iter().chain([i64::MAX]).collect();
    let mut first = i64::MIN;
    let range =
        |last: i64| (Token(std::mem::replace(&mut first, last.saturating_add(1))), Token(last));
    ends.into_iter().map(range).collect::<Vec<_>>().into_iter()
}
