//! Tests of Cassandra-compatible replica placement and of token allocation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use helenus_gossip::HostId;
use helenus_platform::random::{Random, SeededRandom};

use super::*;

fn member(number: u16, data_center: &str, rack: &str, tokens: Vec<i64>) -> Member {
    let host_id = HostId::from_u128(u128::from(number) << 112);
    Member { host_id, data_center: data_center.into(), rack: rack.into(), tokens }
}

fn random_below(random: &SeededRandom, bound: usize) -> usize {
    (random.next_u64() % bound as u64) as usize
}

/// Builds a ring of 1 to 30 nodes with random tokens, in up to 3 data centers of up to 4 racks.
fn random_ring(random: &SeededRandom) -> Arc<Ring> {
    let (data_centers, racks) = (1 + random_below(random, 3), 1 + random_below(random, 4));
    let members = (0..1 + random_below(random, 30) as u16).map(|number| {
        let data_center = format!("dc{}", random_below(random, data_centers));
        let rack = format!("r{}", random_below(random, racks));
        let tokens =
            (0..1 + random_below(random, 5)).map(|_| random.next_u64().cast_signed()).collect();
        member(number, &data_center, &rack, tokens)
    });
    Arc::new(Ring::new(members.collect()).unwrap())
}

fn member_numbers(replicas: &[MemberIndex]) -> Vec<u16> {
    replicas.iter().map(|index| index.0).collect()
}

/// Returns the distinct members in ring order, starting at `token`.
fn ring_order(ring: &Ring, token: i64) -> Vec<usize> {
    let mut distances: Vec<(u64, usize)> = Vec::new();
    for (number, member) in ring.members().iter().enumerate() {
        // Clockwise distance from `token`.
        let distance = |t: &i64| (t.wrapping_sub(token).cast_unsigned(), number);
        distances.extend(member.tokens.iter().map(distance));
    }
    distances.sort_unstable();
    let mut seen = BTreeSet::new();
    distances.into_iter().map(|(_, number)| number).filter(|number| seen.insert(*number)).collect()
}

#[test]
fn range_ends_at_owner_token_and_first_range_wraps() {
    let ring = Ring::new(vec![
        member(0, "dc1", "r1", vec![-100, 50]),
        member(1, "dc1", "r1", vec![0]),
        member(2, "dc1", "r1", vec![100]),
    ])
    .unwrap();
    let map = ReplicaMap::new(Arc::new(ring), &Strategy::Simple { factor: 2 });
    let cases: [(i64, [u16; 2]); 9] = [
        (i64::MIN, [0, 1]),
        (-100, [0, 1]),
        (-99, [1, 0]),
        (0, [1, 0]),
        (1, [0, 2]),
        (50, [0, 2]),
        (100, [2, 0]),
        (101, [0, 1]),
        (i64::MAX, [0, 1]),
    ];
    for (token, expected) in cases {
        assert_eq!(member_numbers(map.replicas(token)), expected, "token {token}");
    }
}

#[test]
fn invalid_rings_are_rejected() {
    let duplicates = vec![member(0, "dc1", "r1", vec![5]), member(1, "dc1", "r1", vec![7, 5])];
    assert_eq!(Ring::new(duplicates), Err(RingError::DuplicateToken(5)));
    let duplicates = vec![member(0, "dc1", "r1", vec![5]), member(0, "dc1", "r1", vec![6])];
    assert_eq!(Ring::new(duplicates), Err(RingError::DuplicateMember));
    let too_many_members =
        (0..=MEMBERS_MAX as u16).map(|number| member(number, "dc1", "r1", vec![]));
    assert_eq!(
        Ring::new(too_many_members.collect()),
        Err(RingError::TooManyMembers(MEMBERS_MAX + 1))
    );
}

#[test]
fn empty_and_single_node_rings_are_valid() {
    let empty = Arc::new(Ring::new(Vec::new()).unwrap());
    assert_eq!(empty.ranges().len(), 0);
    for strategy in [Strategy::Everywhere, Strategy::Simple { factor: 3 }] {
        assert_eq!(ReplicaMap::new(empty.clone(), &strategy).replicas(7), []);
    }
    let two_token_member = member(0, "dc1", "r1", vec![9, 7]);
    let two_token_ring = Ring::new(vec![two_token_member]).unwrap();
    assert_eq!(two_token_ring.ranges().len(), 2);
    assert_eq!(primary_ownership(&two_token_ring), [1.0]);
    let only_member = member(0, "dc1", "r1", vec![7]);
    let one_token_ring = Arc::new(Ring::new(vec![only_member]).unwrap());
    let ranges: Vec<TokenRange> = one_token_ring.ranges().collect();
    assert_eq!(ranges, [TokenRange { start: 7, end: 7, owner: MemberIndex(0) }]);
    assert_eq!(primary_ownership(&one_token_ring), [1.0]);
    let map = ReplicaMap::new(one_token_ring, &Strategy::Simple { factor: 3 });
    assert_eq!(member_numbers(map.replicas(i64::MIN)), [0]);
    assert_eq!(map.effective_ownership(), [1.0]);
}

#[test]
fn simple_strategy_picks_first_nodes_in_ring_order() {
    for seed in 0..200 {
        let random = SeededRandom::new(seed);
        let ring = random_ring(&random);
        let factor = random_below(&random, 5);
        let map = ReplicaMap::new(ring.clone(), &Strategy::Simple { factor });
        for _ in 0..50 {
            let token = random.next_u64().cast_signed();
            let mut expected = ring_order(&ring, token);
            expected.truncate(factor);
            let actual: Vec<usize> = map.replicas(token).iter().map(|index| index.get()).collect();
            assert_eq!(actual, expected, "seed {seed}, token {token}");
        }
    }
}

/// Checks properties rather than the algorithm: each data center has as many replicas as possible,
/// on as many racks as possible, and no eligible node is skipped.
#[test]
fn network_topology_strategy_spreads_replicas_over_racks() {
    for seed in 0..300 {
        let random = SeededRandom::new(seed);
        let ring = random_ring(&random);
        let factors: BTreeMap<String, usize> =
            (0..3).map(|number| (format!("dc{number}"), random_below(&random, 5))).collect();
        let strategy = Strategy::NetworkTopology { factors: factors.clone() };
        let map = ReplicaMap::new(ring.clone(), &strategy);
        for _ in 0..30 {
            let token = random.next_u64().cast_signed();
            let walk_order = ring_order(&ring, token);
            let actual: Vec<usize> = map.replicas(token).iter().map(|index| index.get()).collect();
            let in_order: Vec<usize> =
                walk_order.iter().copied().filter(|n| actual.contains(n)).collect();
            assert_eq!(
                actual, in_order,
                "seed {seed}: replicas must be distinct and in ring order"
            );
            for (name, factor) in &factors {
                let member = |number: &usize| &ring.members()[*number];
                let in_data_center = |number: &usize| member(number).data_center == *name;
                let nodes: Vec<usize> = walk_order.iter().copied().filter(in_data_center).collect();
                let replicas: Vec<usize> = actual.iter().copied().filter(in_data_center).collect();
                assert_eq!(replicas.len(), nodes.len().min(*factor), "seed {seed}, {name}");
                let racks = |indexes: &[usize]| -> BTreeSet<String> {
                    indexes.iter().map(|number| member(number).rack.clone()).collect()
                };
                let expected_racks = racks(&nodes).len().min(replicas.len());
                assert_eq!(racks(&replicas).len(), expected_racks, "seed {seed}, {name}");
                if let Some(first_replica) = replicas.first() {
                    assert_eq!(
                        first_replica, &nodes[0],
                        "seed {seed}: first replica must be the data center's first node"
                    );
                }
                for rack in racks(&nodes) {
                    // Within a rack, nodes are chosen in ring order.
                    let in_rack = |number: &&usize| member(number).rack == rack;
                    let chosen: Vec<&usize> = replicas.iter().filter(in_rack).collect();
                    let expected: Vec<&usize> =
                        nodes.iter().filter(in_rack).take(chosen.len()).collect();
                    assert_eq!(chosen, expected, "seed {seed}, {name}, {rack}");
                }
            }
        }
    }
}

fn primary_ownership(ring: &Ring) -> Vec<f64> {
    ReplicaMap::new(Arc::new(ring.clone()), &Strategy::Simple { factor: 1 }).effective_ownership()
}

#[test]
fn local_and_everywhere_strategies() {
    let random = SeededRandom::new(3);
    let ring = random_ring(&random);
    let count = ring.members().len();
    let local = ReplicaMap::new(ring.clone(), &Strategy::Local);
    let everywhere = ReplicaMap::new(ring.clone(), &Strategy::Everywhere);
    for _ in 0..50 {
        let token = random.next_u64().cast_signed();
        assert_eq!(local.replicas(token), []);
        let replicas: Vec<usize> =
            everywhere.replicas(token).iter().map(|index| index.get()).collect();
        assert_eq!(replicas, ring_order(&ring, token));
    }
    assert_eq!(everywhere.effective_ownership(), vec![1.0; count]);
}

#[test]
fn parses_replication_options() {
    let parse = |text: &str| {
        let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
        Strategy::parse(&pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    };
    assert_eq!(
        parse("class=SimpleStrategy replication_factor=3"),
        Ok(Strategy::Simple { factor: 3 })
    );
    let qualified_options =
        "class=org.apache.cassandra.locator.NetworkTopologyStrategy east=3 west=2";
    let factors = BTreeMap::from([("east".to_owned(), 3), ("west".to_owned(), 2)]);
    assert_eq!(parse(qualified_options), Ok(Strategy::NetworkTopology { factors }));
    assert_eq!(parse("class=LocalStrategy"), Ok(Strategy::Local));
    assert_eq!(parse("class=EverywhereStrategy"), Ok(Strategy::Everywhere));
    assert_eq!(parse("replication_factor=3"), Err(StrategyError::MissingClass));
    assert_eq!(parse("class=SimpleStrategy"), Err(StrategyError::MissingReplicationFactor));
    assert_eq!(parse("class=Other"), Err(StrategyError::UnknownClass("Other".into())));
    for (text, error) in [
        ("3/1", StrategyError::Transient),
        ("-1", StrategyError::Negative(-1)),
        ("many", StrategyError::NotANumber("many".into())),
    ] {
        let options = format!("class=SimpleStrategy replication_factor={text}");
        assert_eq!(parse(&options), Err(error));
    }
}

/// Adds one node to `dc1` for each rack and token count in `nodes`.
fn grow(
    members: &mut Vec<Member>,
    nodes: impl IntoIterator<Item = (usize, usize)>,
    replication_factor: usize,
    random: &SeededRandom,
) {
    for (rack, num_tokens) in nodes {
        let ring = Ring::new(members.clone()).unwrap();
        let mut joining = member(members.len() as u16, "dc1", &format!("r{rack}"), vec![]);
        let request = TokenRequest { num_tokens, replication_factor };
        joining.tokens = allocate_tokens(&ring, &joining, request, random.next_u64());
        assert_eq!(joining.tokens.len(), num_tokens);
        members.push(joining);
    }
}

/// Returns the largest relative error of a node in `dc1` from ownership proportional to its tokens.
fn imbalance(members: &[Member], factor: usize) -> f64 {
    let ring = Arc::new(Ring::new(members.to_vec()).unwrap());
    let strategy = Strategy::NetworkTopology { factors: BTreeMap::from([("dc1".into(), factor)]) };
    let shares = ReplicaMap::new(ring.clone(), &strategy).effective_ownership();
    let nodes = ring.members().iter().zip(shares).filter(|(node, _)| node.data_center == "dc1");
    let tokens: usize = nodes.clone().map(|(node, _)| node.tokens.len()).sum();
    let fair_share = |node: &Member| (factor * node.tokens.len()) as f64 / tokens as f64;
    nodes.map(|(node, share)| (share / fair_share(node) - 1.0).abs()).fold(0.0, f64::max)
}

#[track_caller]
fn assert_balanced(members: &[Member], seed: u64) {
    let errors = [3, 2, 1].map(|factor| imbalance(members, factor));
    assert!(
        errors[0] < 0.1 && errors[1] < 0.25 && errors[2] < 0.25,
        "seed {seed}, {} nodes: errors {errors:?} at RF 3, 2 and 1",
        members.len()
    );
}

#[test]
fn ownership_is_even_when_racks_grow_in_turn() {
    let TokenRequest { num_tokens, replication_factor } = TokenRequest::default();
    for racks in 1..=3 {
        let (seed, mut members) = (racks as u64, Vec::new());
        let random = SeededRandom::new(seed);
        for count in 1..=100 {
            grow(&mut members, [(count % racks, num_tokens)], replication_factor, &random);
            if count >= 4 && count % racks == 0 {
                assert_balanced(&members, seed);
            }
        }
    }
}

#[test]
fn ownership_is_even_when_racks_are_added_one_after_another() {
    let TokenRequest { num_tokens, replication_factor } = TokenRequest::default();
    for (seed, (racks, count)) in (0..).zip([(2, 4), (2, 6), (3, 6), (2, 12), (3, 12), (3, 99)]) {
        let nodes = (0..count).map(|number| (number / (count / racks), num_tokens));
        let mut members = Vec::new();
        grow(&mut members, nodes, replication_factor, &SeededRandom::new(seed));
        assert_balanced(&members, seed);
    }
}

#[test]
fn ownership_follows_the_token_count_and_the_requested_factor() {
    let (random, mut members) = (SeededRandom::new(1), Vec::new());
    // The tokens of another data center must not matter.
    members.push(member(0, "dc2", "r0", (1..50).map(|token| token << 56).collect()));
    let counts = [16, 16, 16, 16, 16, 16, 32, 16, 8, 16, 16, 32, 16, 16];
    grow(&mut members, counts.map(|count| (0, count)), 5, &random);
    assert!(imbalance(&members, 5) < 0.1, "{}", imbalance(&members, 5));
}

#[test]
fn allocation_is_deterministic_and_handles_extreme_token_counts() {
    let grown = |seed| {
        let mut members = Vec::new();
        let nodes = [(0, 1), (0, 1), (1, 1), (2, 256), (1, 2), (3, 1)];
        grow(&mut members, nodes, 3, &SeededRandom::new(seed));
        Ring::new(members).unwrap()
    };
    assert_eq!(grown(1), grown(1));
    assert_ne!(grown(1), grown(2));
}

#[test]
fn join_moves_ranges_only_to_new_node() {
    let random = SeededRandom::new(1);
    let mut members = Vec::new();
    for number in 0..6 {
        let ring = Ring::new(members.clone()).unwrap();
        let data_center = if number % 2 == 0 { "even" } else { "odd" };
        let mut joining = member(number, data_center, "r1", vec![]);
        joining.tokens =
            allocate_tokens(&ring, &joining, TokenRequest::default(), random.next_u64());
        members.push(joining);
    }
    let mut new_members = members.clone();
    let old_ring = Arc::new(Ring::new(members).unwrap());
    let mut joining = member(6, "even", "r1", vec![]);
    joining.tokens = allocate_tokens(&old_ring, &joining, TokenRequest::default(), 0);
    new_members.push(joining);
    let new_ring = Arc::new(Ring::new(new_members).unwrap());
    let factors = BTreeMap::from([("even".to_owned(), 1), ("odd".to_owned(), 1)]);
    let strategy = Strategy::NetworkTopology { factors };
    let (old, new) =
        (ReplicaMap::new(old_ring, &strategy), ReplicaMap::new(new_ring.clone(), &strategy));
    let mut moved = 0;
    for _ in 0..10_000 {
        let token = random.next_u64().cast_signed();
        let (old, new) = (member_numbers(old.replicas(token)), member_numbers(new.replicas(token)));
        for removed in old.iter().filter(|number| !new.contains(number)) {
            assert!(removed % 2 == 0, "a node in the other data center lost a range");
            assert!(new.contains(&6));
            moved += 1;
        }
    }
    // The data center grew from three nodes to four, so about a quarter moves.
    assert!((2_300..2_700).contains(&moved), "{moved} of 10,000");
}

#[test]
fn allocation_avoids_tokens_in_use() {
    let dense_ring = Ring::new(vec![member(0, "dc1", "r1", (0..100).collect())]).unwrap();
    let tokens =
        allocate_tokens(&dense_ring, &member(1, "dc1", "r1", vec![]), TokenRequest::default(), 0);
    let unique_tokens: BTreeSet<i64> = tokens.iter().copied().collect();
    assert_eq!(unique_tokens.len(), 16);
    assert!(tokens.iter().all(|token| !(0..100).contains(token) && *token != i64::MIN));
    // A second data center whose evenly spaced tokens would collide.
    let dc2_tokens =
        allocate_tokens(&dense_ring, &member(1, "dc2", "r1", vec![]), TokenRequest::default(), 0);
    assert!(dc2_tokens.iter().all(|token| !(0..100).contains(token)));
}

#[test]
fn new_tokens_lie_on_the_grid_of_the_previous_ring() {
    for seed in 0..10 {
        let random = SeededRandom::new(seed);
        let mut members = Vec::new();
        grow(&mut members, [(0, 16); 3], 3, &random);
        let mask = u64::MAX / u64::from(Ring::new(members.clone()).unwrap().grid_shards());
        grow(&mut members, [(0, 16)], 3, &random);
        let on_grid = members[3].tokens.iter().filter(|token| token.cast_unsigned() & mask == mask);
        assert!(on_grid.count() >= 15, "seed {seed}");
    }
}

#[test]
fn weight_change_keeps_the_other_tokens_and_the_balance() {
    let random = SeededRandom::new(1);
    let mut members = Vec::new();
    grow(&mut members, [(0, 16); 12], 3, &random);
    for (index, num_tokens) in [(0, 32), (5, 8), (0, 16), (5, 17), (5, 17)] {
        let ring = Ring::new(members.clone()).unwrap();
        let request = TokenRequest { num_tokens, replication_factor: 3 };
        let tokens = allocate_tokens(&ring, &members[index], request, random.next_u64());
        let old_tokens = &members[index].tokens;
        let kept = tokens.iter().filter(|token| old_tokens.contains(token)).count();
        assert_eq!((tokens.len(), kept), (num_tokens, num_tokens.min(old_tokens.len())));
        members[index].tokens = tokens;
        assert!(imbalance(&members, 3) < 0.15, "{num_tokens}: {}", imbalance(&members, 3));
    }
}
