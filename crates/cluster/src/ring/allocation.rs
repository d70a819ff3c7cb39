//! Tokens for a node that joins, so that all own about the same, and keep about as many replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use helenus_platform::random::{Random, SeededRandom};

use super::{Member, ReplicaMap, Ring, Strategy, TOKENS, TokenRange};

/// Replicas that most keyspaces are expected to have in a data centre.
const REPLICAS_EXPECTED: usize = 3;
/// Allocations that are compared, the even one among them.
const TRIES: usize = 64;
/// Tokens of all rings that are looked at for that together: with very many nodes fewer are tried, and one
/// allocation matters less.
const TOKENS_TRIED: usize = 1 << 14;

/// `count` tokens for `newcomer`, whose own are not looked at. In a data centre without tokens they
/// are spread evenly from `random` on. Otherwise each is cut from the widest range of the node that
/// owns most, so wide that the newcomer comes to own what an even share would be: those who have
/// most give, and nobody else's range moves.
///
/// Only ranges within the data centre count, because that is among whom
/// `NetworkTopologyStrategy` shares partitions out. Where it has as many racks as replicas, each
/// rack has one replica of everything, and only the newcomer's rack counts.
///
/// Elsewhere even ownership is not yet an even number of replicas: who stands before a node on the ring
/// leaves it a second and a third one. So the choice of nodes and ranges is varied by chance, and of all
/// allocations the one is taken that is best for one and for three replicas together.
///
/// In a ring that grew node by node to 60, replicas are within 1.06 × the mean with three racks of equal
/// size. With one rack the node that owns most owns 1.08 × the mean, and the one with most replicas keeps
/// 1.18 × the mean with five nodes, 1.09 × with up to 15, 1.14 × with up to 60.
pub fn allocate_tokens(ring: &Ring, newcomer: &Member, count: usize, random: u64) -> Vec<i64> {
    let in_data_center = |member: &Member| member.data_center == newcomer.data_center;
    let in_rack = |member: &Member| in_data_center(member) && member.rack == newcomer.rack;
    let neighbours = ring.members.iter().filter(|member| in_data_center(member));
    let racks: BTreeSet<&str> = neighbours.map(|member| member.rack.as_str()).collect();
    let mut owned = Owned::of(ring, in_data_center);
    let mut tries_max = TRIES;
    if racks.len() == REPLICAS_EXPECTED {
        let of_rack = Owned::of(ring, in_rack);
        if !of_rack.is_empty() {
            (owned, tries_max) = (of_rack, 1);
        }
    }
    if owned.is_empty() {
        let step = u64::MAX / count.max(1) as u64;
        let mut given = Vec::with_capacity(count);
        for i in 0..count as u64 {
            given.push(free(ring, &given, random.wrapping_add(i * step).cast_signed()));
        }
        given.sort_unstable();
        return given;
    }
    let chance = SeededRandom::new(random);
    let tries = (TOKENS_TRIED / (ring.tokens.len() + count)).clamp(1, tries_max);
    if tries == 1 {
        return cut_tokens(ring, owned, count, None);
    }
    let draw = |number| cut_tokens(ring, owned.clone(), count, (number > 0).then_some(&chance));
    let allocations = (0..tries).map(draw);
    let scored = allocations.map(|tokens| (unevenness(ring, newcomer, &tokens), tokens));
    scored.min_by(|(one, _), (other, _)| one.total_cmp(other)).map_or_else(Vec::new, |(_, t)| t)
}

/// One allocation: the even one, or a variation of it.
fn cut_tokens(
    ring: &Ring,
    mut owned: Owned,
    count: usize,
    chance: Option<&SeededRandom>,
) -> Vec<i64> {
    let even = TOKENS / (owned.nodes.len() as u128 + 1);
    let (mut given, mut got) = (Vec::with_capacity(count), 0);
    for left in (1..=count as u128).rev() {
        let wanted = even.saturating_sub(got) / left;
        let Some((end, taken)) = owned.cut(wanted, chance) else { break };
        got += taken;
        given.push(free(ring, &given, end));
    }
    given.sort_unstable();
    given
}

/// How far the members of the newcomer's data centre are from even shares, with it and these tokens.
fn unevenness(ring: &Ring, newcomer: &Member, tokens: &[i64]) -> f64 {
    // Replicas in a data centre are those of a ring of its members alone.
    let is_near = |member: &&Member| member.data_center == newcomer.data_center;
    let mut members: Vec<Member> = ring.members.iter().filter(is_near).cloned().collect();
    members.push(Member { tokens: tokens.to_vec(), ..newcomer.clone() });
    let Ok(ring) = Ring::new(members).map(Arc::new) else { return f64::INFINITY };
    let of_factor = |factor: usize| {
        let factors = BTreeMap::from([(newcomer.data_center.clone(), factor)]);
        let strategy = Strategy::NetworkTopology { factors };
        let shares = ReplicaMap::new(ring.clone(), &strategy, None).shares();
        let mean = shares.iter().sum::<f64>() / shares.len() as f64;
        shares.iter().map(|share| (share / mean - 1.0).powi(2)).sum::<f64>()
    };
    of_factor(1) + of_factor(REPLICAS_EXPECTED)
}

/// `token`, or the next one that nobody has. The smallest is not one, as in Cassandra: it stands
/// for the beginning of the ring.
fn free(ring: &Ring, given: &[i64], mut token: i64) -> i64 {
    while token == i64::MIN || ring.tokens.binary_search(&token).is_ok() || given.contains(&token) {
        token = token.wrapping_add(1);
    }
    token
}

/// Nodes of a data centre, or of one of its racks, with their ranges.
#[derive(Clone)]
struct Owned {
    /// For each node its ranges, as where they start and how wide they are.
    nodes: Vec<Vec<(i64, u128)>>,
}

impl Owned {
    fn of(ring: &Ring, counts: impl Fn(&Member) -> bool) -> Owned {
        let mut nodes = vec![Vec::new(); ring.members.len()];
        let here = |range: &TokenRange| ring.member(range.owner).is_some_and(&counts);
        let ends: Vec<TokenRange> = ring.ranges().filter(here).collect();
        // Among those that count, a range begins at the end of the one before.
        let starts = ends.last().into_iter().chain(&ends).map(|range| range.end);
        for (start, range) in starts.zip(&ends) {
            let width = TokenRange { start, ..*range }.width();
            if let Some(ranges) = nodes.get_mut(range.owner.get()) {
                ranges.push((start, width));
            }
        }
        nodes.retain(|ranges| !ranges.is_empty());
        Owned { nodes }
    }

    fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Takes the first `wanted` tokens from the widest range of the node that owns most, but leaves
    /// it an eighth of the range; says where they end and how many they are. With `chance`, others of the
    /// heavier nodes and wider ranges may be taken. `None`, if no range has two tokens.
    fn cut(&mut self, wanted: u128, chance: Option<&SeededRandom>) -> Option<(i64, u128)> {
        // Up to this part of a figure more, or less.
        let vary = |figure: u128, part: f64| match chance {
            None => figure as f64,
            Some(chance) => figure as f64 * (1.0 + part * (chance.below(2001) as f64 / 1e3 - 1.0)),
        };
        let total = |ranges: &Vec<(i64, u128)>| ranges.iter().map(|(_, width)| width).sum::<u128>();
        let nodes = self.nodes.iter_mut().map(|ranges| (vary(total(ranges), 0.3), ranges));
        let (_, most) = nodes.max_by(|(one, _), (other, _)| one.total_cmp(other))?;
        let ranges = most.iter_mut().filter(|(_, width)| *width > 1);
        let ranges = ranges.map(|range| (vary(range.1, 1.0), range));
        let (_, (start, width)) = ranges.max_by(|(one, _), (other, _)| one.total_cmp(other))?;
        let taken = wanted.clamp(1, (*width - *width / 8).min(*width - 1));
        let end = start.wrapping_add(u64::try_from(taken).ok()?.cast_signed());
        *start = end;
        *width -= taken;
        Some((end, taken))
    }
}
