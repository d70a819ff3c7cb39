//! Replication-aware token allocation for joins and weight changes (compare CASSANDRA-7032).
//!
//! The allocator minimizes the sum of `ownership² / tokens` over the nodes of the data center. Total
//! ownership is constant, so the sum is lowest when ownership is proportional to the token count.
//! It is computed for several replication settings, the [`Objective`]s, and weighted.
//!
//! Tokens are placed one at a time, each in the best of a random sample of ranges. Within a range,
//! ownership is linear in the token's position, so the best position has a closed form. Further
//! passes then remove each token and place it again. The sample size does not depend on the size of
//! the ring.
//!
//! A position is rounded to the grid on which compaction cuts SSTables ([`Ring::grid_shards`]), so
//! that a new token splits no file.

use std::collections::BTreeMap;

use helenus_platform::random::{Random, SeededRandom};
use minicbor::{Decode, Decoder, Encode, decode};

use super::{Member, Ring, TOKEN_SPACE};
use crate::config::{ALLOCATION_FACTOR_MAX, NUM_TOKENS_MAX, TokenConfig};

/// Token placements per allocation. Those beyond the number of tokens refine earlier ones.
const PLACEMENTS: usize = 64;
/// Ranges sampled per placement.
const SAMPLES_MAX: usize = 96;
/// Tokens compared per removal.
const REMOVAL_CANDIDATES_MAX: usize = 32;
/// Replica sets computed per allocation, after which each placement samples a single range. A token
/// in a rack much smaller than the others affects the replicas of many ranges.
const WORK_MAX: usize = 1 << 20;
/// The smallest fraction of a range that remains on either side of a new token.
const SPLIT_MARGIN: f64 = 0.05;

// Weights are relative to the balance at the requested replication factor.
/// The weight of the balance at replication factors 1 and 2.
const LOW_FACTOR_WEIGHT: f64 = 0.15;
/// The weight of the balance within the joining node's rack.
const RACK_WEIGHT: f64 = 0.5;
/// The weight of the squared range widths. Without it, old nodes end up among ranges that are too
/// narrow for later nodes to take much from them.
const WIDTH_WEIGHT: f64 = 0.008;

/// The parameters of an allocation, which come from the joining node's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TokenRequest {
    /// The number of tokens. Ownership is proportional to it.
    #[cbor(n(0), decode_with = "decode_count::<NUM_TOKENS_MAX>")]
    pub num_tokens: usize,
    /// The replication factor in the node's data center for which ownership is balanced.
    #[cbor(n(1), decode_with = "decode_count::<ALLOCATION_FACTOR_MAX>")]
    pub replication_factor: usize,
}

impl From<&TokenConfig> for TokenRequest {
    fn from(config: &TokenConfig) -> Self {
        let replication_factor = config.replication_factor;
        TokenRequest { num_tokens: config.num_tokens, replication_factor }
    }
}

impl Default for TokenRequest {
    fn default() -> Self {
        TokenRequest::from(&TokenConfig::default())
    }
}

fn decode_count<const MAX: usize>(
    decoder: &mut Decoder<'_>,
    _: &mut impl Sized,
) -> Result<usize, decode::Error> {
    let count = decoder.decode()?;
    if !(1..=MAX).contains(&count) {
        return Err(decode::Error::message(format!("{count} is not between 1 and {MAX}")));
    }
    Ok(count)
}

/// Returns the requested number of tokens for `joining`. If it has tokens in `ring`, they are either
/// extended or reduced. The result is sorted and depends only on the arguments.
///
/// Only the node's data center counts, because `NetworkTopologyStrategy` places replicas per data
/// center. The first node of a data center gets evenly spaced tokens.
pub fn allocate_tokens(
    ring: &Ring,
    joining: &Member,
    request: TokenRequest,
    seed: u64,
) -> Vec<i64> {
    let count = request.num_tokens;
    let existing = ring.members.iter().find(|member| member.host_id == joining.host_id);
    let mut tokens = existing.map(|member| member.tokens.clone()).unwrap_or_default();
    let random = SeededRandom::new(seed);
    let preferred = match Allocator::new(ring, joining, request) {
        Some(allocator) if count <= tokens.len() => return allocator.reduce(tokens, count),
        Some(allocator) => allocator.allocate(count - tokens.len(), &random),
        None => evenly_spaced_tokens(count, seed),
    };
    for mut token in preferred {
        // As in Cassandra, the minimum token is reserved for the start of the ring.
        while token == i64::MIN
            || ring.tokens.binary_search(&token).is_ok()
            || tokens.contains(&token)
        {
            token = token.wrapping_add(1);
        }
        tokens.push(token);
    }
    tokens.sort_unstable();
    debug_assert_eq!(tokens.len(), count, "a member gets the requested number of tokens");
    debug_assert!(
        tokens.is_sorted_by(|token, next| token < next),
        "a member's tokens are distinct"
    );
    tokens
}

/// Returns `count` sorted tokens, evenly spaced from `offset`.
pub(crate) fn evenly_spaced_tokens(count: usize, offset: u64) -> Vec<i64> {
    let step = u64::MAX / count.max(1) as u64;
    let token = |index| offset.wrapping_add(index * step).cast_signed().max(i64::MIN + 1);
    let mut tokens: Vec<i64> = (0..count as u64).map(token).collect();
    tokens.sort_unstable();
    tokens
}

/// A node of the data center.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Node {
    index: u16,
    rack: u16,
}

/// The joining node comes first, and so does its rack.
const JOINING: Node = Node { index: 0, rack: 0 };

/// The replicas of a range, in ring order.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Replicas {
    len: usize,
    nodes: [Node; ALLOCATION_FACTOR_MAX],
}

impl Replicas {
    fn nodes(&self) -> &[Node] {
        &self.nodes[..self.len]
    }

    /// Returns the replica that `other` lacks. Adding or removing a token replaces at most one.
    fn missing_from(&self, other: &Replicas) -> Option<Node> {
        self.nodes().iter().copied().find(|node| !other.nodes().contains(node))
    }
}

/// Ownership under one replication setting.
struct Objective {
    weight: f64,
    factor: usize,
    /// Replicas that may share a rack with another.
    rack_repeats: usize,
    /// Whether only the joining node's rack has replicas.
    is_rack_local: bool,
    /// By range.
    replicas: Vec<Replicas>,
    /// By node, as a fraction of the ring.
    ownership: Vec<f64>,
}

impl Objective {
    /// Returns the replicas of a range of `owner`, given those of the next range.
    ///
    /// This equals the ring walk of `NetworkTopologyStrategy`: a node that the walk from the next
    /// range skips is also skipped when `owner` precedes it.
    fn replicas_before(&self, owner: Node, next: &Replicas) -> Replicas {
        if self.is_rack_local && owner.rack != JOINING.rack {
            return *next;
        }
        let mut replicas = Replicas { len: 1, ..Replicas::default() };
        let mut repeats = 0;
        replicas.nodes[0] = owner;
        for node in next.nodes() {
            if replicas.len == self.factor {
                break;
            }
            let is_repeat = replicas.nodes().iter().any(|replica| replica.rack == node.rack);
            if *node != owner && (!is_repeat || repeats < self.rack_repeats) {
                repeats += usize::from(is_repeat);
                replicas.nodes[replicas.len] = *node;
                replicas.len += 1;
            }
        }
        debug_assert!(replicas.len <= self.factor, "a range has at most `factor` replicas");
        replicas
    }

    /// Sets the replicas of `range`, which differ in at most one node, and updates the ownership.
    fn set_replicas(&mut self, range: usize, width: f64, new: Replicas) {
        let old = std::mem::replace(&mut self.replicas[range], new);
        debug_assert!(
            new.nodes().iter().filter(|node| !old.nodes().contains(node)).count() <= 1,
            "a token changes at most one replica of a range"
        );
        for (node, sign) in changes(&old, &new) {
            self.ownership[node] += sign * width;
        }
    }
}

/// Returns the index of the node that gains a range, with 1, and of the one that loses it, with -1.
fn changes(old: &Replicas, new: &Replicas) -> impl Iterator<Item = (usize, f64)> + use<> {
    let change = |node: Option<Node>, sign| Some((usize::from(node?.index), sign));
    change(new.missing_from(old), 1.0).into_iter().chain(change(old.missing_from(new), -1.0))
}

/// The ring of one data center, to which the joining node's tokens are being added.
struct Allocator<'a> {
    /// The ring of all data centers before the allocation.
    ring: &'a Ring,
    /// Ascending. Range `i` ends at token `i`.
    tokens: Vec<(i64, Node)>,
    /// The number of tokens of each node.
    token_counts: Vec<f64>,
    objectives: Vec<Objective>,
    /// Counts toward [`WORK_MAX`].
    work: usize,
}

impl<'a> Allocator<'a> {
    /// Returns `None` if the data center has no tokens.
    fn new(ring: &'a Ring, joining: &Member, request: TokenRequest) -> Option<Self> {
        let mut racks = BTreeMap::from([(joining.rack.as_str(), JOINING.rack)]);
        let mut tokens = Vec::new();
        let mut token_counts = vec![0.0];
        let members = ring.members.iter().filter(|member| {
            member.data_center == joining.data_center && !member.tokens.is_empty()
        });
        for member in members {
            let mut node = JOINING;
            if member.host_id != joining.host_id {
                let next_rack = racks.len() as u16;
                node.rack = *racks.entry(&member.rack).or_insert(next_rack);
                node.index = token_counts.len() as u16;
                token_counts.push(0.0);
            }
            tokens.extend(member.tokens.iter().map(|token| (*token, node)));
            token_counts[usize::from(node.index)] = member.tokens.len() as f64;
        }
        if tokens.is_empty() {
            return None;
        }
        tokens.sort_unstable_by_key(|(token, _)| *token);
        let mut allocator =
            Allocator { ring, tokens, token_counts, objectives: Vec::new(), work: 0 };
        // Weights are divided by the squared mean ownership, so that they apply to relative errors.
        let factor = request.replication_factor.clamp(1, ALLOCATION_FACTOR_MAX);
        for (factor, weight) in [(factor, 1.0), (2, LOW_FACTOR_WEIGHT), (1, LOW_FACTOR_WEIGHT)] {
            allocator.add_objective(weight / (factor * factor) as f64, factor, racks.len(), false);
        }
        // With as many racks as replicas, each rack holds one copy. Racks may still be added, so
        // this is balanced from the start.
        allocator.add_objective(RACK_WEIGHT / (racks.len() * racks.len()) as f64, 1, 1, true);
        Some(allocator)
    }

    fn add_objective(&mut self, weight: f64, factor: usize, racks: usize, is_rack_local: bool) {
        let mut objective = Objective {
            weight,
            factor,
            rack_repeats: factor.saturating_sub(racks),
            is_rack_local,
            replicas: vec![Replicas::default(); self.tokens.len()],
            ownership: vec![0.0; self.token_counts.len()],
        };
        // The first lap yields the replicas of range 0, which follows the last range.
        let ranges = self.tokens.iter().enumerate().rev();
        let mut replicas = Replicas::default();
        for (range, (_, owner)) in ranges.clone().chain(ranges) {
            replicas = objective.replicas_before(*owner, &replicas);
            objective.replicas[range] = replicas;
        }
        for (range, replicas) in objective.replicas.iter().enumerate() {
            for node in replicas.nodes() {
                objective.ownership[usize::from(node.index)] += width(&self.tokens, range);
            }
        }
        self.objectives.push(objective);
    }

    fn allocate(mut self, count: usize, random: &SeededRandom) -> Vec<i64> {
        let mut placed = Vec::with_capacity(count);
        while placed.len() < count {
            self.token_counts[usize::from(JOINING.index)] += 1.0;
            placed.push(self.place_token(random.next_u64().cast_signed(), random));
        }
        // `remove` requires the node to have another token.
        for step in (count..PLACEMENTS).filter(|_| count > 1) {
            let token = &mut placed[step % count];
            self.remove(*token);
            *token = self.place_token(*token, random);
        }
        placed
    }

    /// Removes some of the node's `tokens`, one at a time, and returns the `count` that remain.
    fn reduce(mut self, mut tokens: Vec<i64>, count: usize) -> Vec<i64> {
        while tokens.len() > count.max(1) {
            self.token_counts[usize::from(JOINING.index)] -= 1.0;
            let stride = tokens.len().div_ceil(REMOVAL_CANDIDATES_MAX);
            let mut best_index = 0;
            let mut best_cost = f64::INFINITY;
            for (index, token) in tokens.iter().enumerate().step_by(stride) {
                self.remove(*token);
                let cost = self.cost();
                self.insert(*token);
                if cost < best_cost {
                    best_index = index;
                    best_cost = cost;
                }
            }
            self.remove(tokens.remove(best_index));
        }
        tokens
    }

    /// Returns the weighted sum of `ownership² / tokens`.
    fn cost(&self) -> f64 {
        let mut cost = 0.0;
        for objective in &self.objectives {
            for (ownership, count) in objective.ownership.iter().zip(&self.token_counts) {
                cost += objective.weight * ownership * ownership / count;
            }
        }
        cost
    }

    /// Adds a token to the range that contains `incumbent`, or to a better range, and returns it.
    fn place_token(&mut self, incumbent: i64, random: &SeededRandom) -> i64 {
        let mut best = self.best_split(incumbent);
        for _ in 0..SAMPLES_MAX {
            if self.work > WORK_MAX {
                break;
            }
            let split = self.best_split(random.next_u64().cast_signed());
            if split.0 < best.0 {
                best = split;
            }
        }
        self.insert(best.1);
        best.1
    }

    /// Returns the change in cost and the token of the best split of the range around `sample`.
    fn best_split(&mut self, sample: i64) -> (f64, i64) {
        let Allocator { ring, tokens, token_counts, objectives, work } = self;
        let range = tokens.partition_point(|(token, _)| *token < sample) % tokens.len();
        // The change in cost is `constant + linear * x + quadratic * x²` for a new range of width x.
        let mut constant = 0.0;
        let mut linear = 0.0;
        let mut quadratic = 0.0;
        let mut undo_log = Vec::new();
        for objective in objectives {
            let split = objective.replicas_before(JOINING, &objective.replicas[range]);
            let mut replicas = split;
            for earlier in preceding(range, tokens.len()).take(tokens.len() - 1) {
                *work += 1;
                replicas = objective.replicas_before(tokens[earlier].1, &replicas);
                if replicas == objective.replicas[earlier] {
                    break;
                }
                for (node, sign) in changes(&objective.replicas[earlier], &replicas) {
                    let old = objective.ownership[node];
                    let new = old + sign * width(tokens, earlier);
                    constant += objective.weight * (new * new - old * old) / token_counts[node];
                    objective.ownership[node] = new;
                    undo_log.push((node, old));
                }
            }
            for (node, sign) in changes(&objective.replicas[range], &split) {
                let weight = objective.weight / token_counts[node];
                linear += weight * 2.0 * sign * objective.ownership[node];
                quadratic += weight;
            }
            while let Some((node, old)) = undo_log.pop() {
                objective.ownership[node] = old;
            }
        }
        let full_width = width(tokens, range);
        // The squared widths of the two parts replace that of the whole.
        linear -= 2.0 * WIDTH_WEIGHT * full_width;
        quadratic += 2.0 * WIDTH_WEIGHT;
        let optimum = -linear / (2.0 * quadratic);
        let x = optimum.clamp(full_width * SPLIT_MARGIN, full_width * (1.0 - SPLIT_MARGIN));
        let start = start(tokens, range);
        let ideal = start.wrapping_add_unsigned((x * TOKEN_SPACE as f64) as u64);
        let token = round_to_grid(ring, ideal, start, tokens[range].0);
        let x = token.wrapping_sub(start).cast_unsigned() as f64 / TOKEN_SPACE as f64;
        (constant + linear * x + quadratic * x * x, token)
    }

    fn insert(&mut self, token: i64) {
        let range = self.tokens.partition_point(|(other, _)| *other < token);
        for objective in &mut self.objectives {
            objective.replicas.insert(range, objective.replicas[range % self.tokens.len()]);
        }
        self.tokens.insert(range, (token, JOINING));
        self.update_replicas(range);
    }

    fn remove(&mut self, token: i64) {
        let Some(range) = self.tokens.iter().position(|entry| *entry == (token, JOINING)) else {
            debug_assert!(false, "only placed tokens are removed");
            return;
        };
        // Give the range to the owner of the next one, after which the two can be merged.
        self.tokens[range].1 = self.tokens[(range + 1) % self.tokens.len()].1;
        self.update_replicas(range);
        self.tokens.remove(range);
        for objective in &mut self.objectives {
            objective.replicas.remove(range);
        }
    }

    /// Recomputes the replicas of `range`, whose owner has changed, and of the ranges before it.
    fn update_replicas(&mut self, range: usize) {
        let tokens = &self.tokens;
        let next = (range + 1) % self.tokens.len();
        for objective in &mut self.objectives {
            debug_assert_eq!(objective.replicas.len(), tokens.len(), "each range has its replicas");
            let mut replicas = objective.replicas[next];
            for earlier in preceding(next, tokens.len()) {
                replicas = objective.replicas_before(tokens[earlier].1, &replicas);
                if replicas == objective.replicas[earlier] {
                    break;
                }
                objective.set_replicas(earlier, width(tokens, earlier), replicas);
            }
        }
    }
}

/// Returns the end of a shard next to `token` that is unused and lies between `start` and `end`,
/// both exclusive. Divides the ring's grid further until there is one.
fn round_to_grid(ring: &Ring, token: i64, start: i64, end: i64) -> i64 {
    let offset = |token: i64| token.wrapping_sub(start).wrapping_sub(1).cast_unsigned();
    let mut shard_width = (TOKEN_SPACE / u128::from(ring.grid_shards().max(4))) as i64;
    while shard_width > 1 {
        let above = token | (shard_width - 1);
        let below = above.wrapping_sub(shard_width);
        let is_above_nearer = above - token < shard_width / 2;
        let candidates = if is_above_nearer { [above, below] } else { [below, above] };
        for candidate in candidates {
            let is_unused = ring.tokens.binary_search(&candidate).is_err();
            // Clients that add one to the start of a range would overflow on the maximum.
            if is_unused && candidate != i64::MAX && offset(candidate) < offset(end) {
                return candidate;
            }
        }
        shard_width /= 2;
    }
    token
}

/// Iterates backward over all ranges, from the one before `range` to `range` itself.
fn preceding(range: usize, range_count: usize) -> impl Iterator<Item = usize> {
    (0..range).rev().chain((range..range_count).rev())
}

fn start(tokens: &[(i64, Node)], range: usize) -> i64 {
    tokens[range.checked_sub(1).unwrap_or(tokens.len() - 1)].0
}

/// Returns the width of `range` as a fraction of the ring.
fn width(tokens: &[(i64, Node)], range: usize) -> f64 {
    if tokens.len() == 1 {
        return 1.0;
    }
    tokens[range].0.wrapping_sub(start(tokens, range)).cast_unsigned() as f64 / TOKEN_SPACE as f64
}
