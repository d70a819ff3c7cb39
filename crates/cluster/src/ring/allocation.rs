//! Token allocation for joining nodes, balancing both primary and replicated ownership.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use helenus_platform::random::{Random, SeededRandom};

use super::{Member, ReplicaMap, Ring, Strategy, TOKEN_SPACE, TokenRange};

/// The per-data-center replication factor that allocation optimizes for.
const ASSUMED_REPLICATION_FACTOR: usize = 3;
/// Maximum number of candidate allocations compared, including the deterministic one.
const CANDIDATES_MAX: usize = 64;
/// Total tokens examined across all candidates. Large rings get fewer candidates, but each
/// allocation also matters less there.
const TOKEN_BUDGET: usize = 1 << 14;

/// Allocates `count` tokens for `joining`, ignoring any that it already has.
///
/// In a data center without tokens, they are spaced evenly from the offset `seed`. Otherwise each
/// token splits the widest range of the most loaded node, sized so that the new node ends up with a
/// fair share. No range moves between existing nodes.
///
/// Only ranges within the data center count, because `NetworkTopologyStrategy` places replicas per
/// data center. If it has as many racks as replicas, each rack holds one full copy and only the
/// joining node's rack counts.
///
/// Otherwise, balanced primary ownership does not imply balanced replicas, since a node also
/// replicates the ranges of its predecessors. The choice of nodes and ranges is therefore
/// randomized, and the candidate with the best combined balance at replication factors 1 and 3
/// wins.
///
/// In a ring grown node by node to 60, replicated ownership stays within 1.06 × the mean with three
/// equal racks. With one rack, peak primary ownership is 1.08 × the mean, and peak replicated
/// ownership is 1.18 × with five nodes, 1.09 × with up to 15 and 1.14 × with up to 60.
pub fn allocate_tokens(ring: &Ring, joining: &Member, count: usize, seed: u64) -> Vec<i64> {
    let in_data_center = |member: &Member| member.data_center == joining.data_center;
    let in_rack = |member: &Member| in_data_center(member) && member.rack == joining.rack;
    let dc_members = ring.members.iter().filter(|member| in_data_center(member));
    let racks: BTreeSet<&str> = dc_members.map(|member| member.rack.as_str()).collect();
    let mut owned_ranges = OwnedRanges::from_ring(ring, in_data_center);
    let mut candidates_max = CANDIDATES_MAX;
    if racks.len() == ASSUMED_REPLICATION_FACTOR {
        let rack_ranges = OwnedRanges::from_ring(ring, in_rack);
        if !rack_ranges.is_empty() {
            (owned_ranges, candidates_max) = (rack_ranges, 1);
        }
    }
    if owned_ranges.is_empty() {
        let step = u64::MAX / count.max(1) as u64;
        let mut tokens = Vec::with_capacity(count);
        for i in 0..count as u64 {
            tokens.push(next_free_token(ring, &tokens, seed.wrapping_add(i * step).cast_signed()));
        }
        tokens.sort_unstable();
        return tokens;
    }
    let rng = SeededRandom::new(seed);
    let candidate_count = (TOKEN_BUDGET / (ring.tokens.len() + count)).clamp(1, candidates_max);
    if candidate_count == 1 {
        return allocate_candidate(ring, owned_ranges, count, None);
    }
    let candidate = |number| {
        allocate_candidate(ring, owned_ranges.clone(), count, (number > 0).then_some(&rng))
    };
    let allocations = (0..candidate_count).map(candidate);
    let scored = allocations.map(|tokens| (imbalance(ring, joining, &tokens), tokens));
    scored.min_by(|(a, _), (b, _)| a.total_cmp(b)).map_or_else(Vec::new, |(_, t)| t)
}

/// Computes one candidate allocation: deterministic without `rng`, randomized with it.
fn allocate_candidate(
    ring: &Ring,
    mut owned_ranges: OwnedRanges,
    count: usize,
    rng: Option<&SeededRandom>,
) -> Vec<i64> {
    let fair_share = TOKEN_SPACE / (owned_ranges.nodes.len() as u128 + 1);
    let (mut tokens, mut acquired_width) = (Vec::with_capacity(count), 0);
    for remaining in (1..=count as u128).rev() {
        let target_width = fair_share.saturating_sub(acquired_width) / remaining;
        let Some((end, split_width)) = owned_ranges.split_range(target_width, rng) else { break };
        acquired_width += split_width;
        tokens.push(next_free_token(ring, &tokens, end));
    }
    tokens.sort_unstable();
    tokens
}

/// Scores the ownership imbalance of the data center after `joining` is added with `tokens`.
fn imbalance(ring: &Ring, joining: &Member, tokens: &[i64]) -> f64 {
    // Placement within a data center equals placement on a ring of only its members.
    let in_data_center = |member: &&Member| member.data_center == joining.data_center;
    let mut members: Vec<Member> = ring.members.iter().filter(in_data_center).cloned().collect();
    members.push(Member { tokens: tokens.to_vec(), ..joining.clone() });
    let Ok(ring) = Ring::new(members).map(Arc::new) else { return f64::INFINITY };
    let imbalance_at = |factor: usize| {
        let factors = BTreeMap::from([(joining.data_center.clone(), factor)]);
        let strategy = Strategy::NetworkTopology { factors };
        let shares = ReplicaMap::new(ring.clone(), &strategy, None).effective_ownership();
        let mean = shares.iter().sum::<f64>() / shares.len() as f64;
        shares.iter().map(|share| (share / mean - 1.0).powi(2)).sum::<f64>()
    };
    imbalance_at(1) + imbalance_at(ASSUMED_REPLICATION_FACTOR)
}

/// Returns the first unused token at or after `token`. As in Cassandra, the minimum token is
/// reserved for the start of the ring.
fn next_free_token(ring: &Ring, tokens: &[i64], mut token: i64) -> i64 {
    while token == i64::MIN || ring.tokens.binary_search(&token).is_ok() || tokens.contains(&token)
    {
        token = token.wrapping_add(1);
    }
    token
}

/// The ranges owned by each node of a data center or rack.
#[derive(Clone)]
struct OwnedRanges {
    /// Per node, the start and width of each range.
    nodes: Vec<Vec<(i64, u128)>>,
}

impl OwnedRanges {
    fn from_ring(ring: &Ring, include: impl Fn(&Member) -> bool) -> OwnedRanges {
        let mut nodes = vec![Vec::new(); ring.members.len()];
        let is_included = |range: &TokenRange| ring.member(range.owner).is_some_and(&include);
        let ends: Vec<TokenRange> = ring.ranges().filter(is_included).collect();
        // Each range starts at the previous included member's token.
        let starts = ends.last().into_iter().chain(&ends).map(|range| range.end);
        for (start, range) in starts.zip(&ends) {
            let width = TokenRange { start, ..*range }.width();
            if let Some(ranges) = nodes.get_mut(range.owner.get()) {
                ranges.push((start, width));
            }
        }
        nodes.retain(|ranges| !ranges.is_empty());
        OwnedRanges { nodes }
    }

    fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Splits up to `target_width` tokens off the front of the most loaded node's widest range,
    /// leaving at least an eighth of it. Returns the end token and the width, or `None` if no range
    /// can be split. With `rng`, other heavily loaded nodes and wide ranges may be chosen.
    fn split_range(
        &mut self,
        target_width: u128,
        rng: Option<&SeededRandom>,
    ) -> Option<(i64, u128)> {
        // Scales `value` by a random factor within ±`fraction`.
        let jitter = |value: u128, fraction: f64| match rng {
            None => value as f64,
            Some(rng) => value as f64 * (1.0 + fraction * (rng.below(2001) as f64 / 1e3 - 1.0)),
        };
        let total_width =
            |ranges: &Vec<(i64, u128)>| ranges.iter().map(|(_, width)| width).sum::<u128>();
        let nodes = self.nodes.iter_mut().map(|ranges| (jitter(total_width(ranges), 0.3), ranges));
        let (_, heaviest) = nodes.max_by(|(a, _), (b, _)| a.total_cmp(b))?;
        let ranges = heaviest.iter_mut().filter(|(_, width)| *width > 1);
        let ranges = ranges.map(|range| (jitter(range.1, 1.0), range));
        let (_, (start, width)) = ranges.max_by(|(a, _), (b, _)| a.total_cmp(b))?;
        let split_width = target_width.clamp(1, (*width - *width / 8).min(*width - 1));
        let end = start.wrapping_add(u64::try_from(split_width).ok()?.cast_signed());
        *start = end;
        *width -= split_width;
        Some((end, split_width))
    }
}
