//! Which replicas a read asks, part by part.

use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_storage::model::{KeyspaceId, PartitionBound, PartitionKey, Token};
use helenus_storage::replica::Place;
use helenus_storage::{Begun, Partitions, ReadCommand};

use super::level::Needs;
use super::placement::{NodeNumber, PlacedRange, Placement, ReplicaNode};
use super::read::{Contact, Contacts, Part, Planner, ReadOptions, ReplicatedRead, Speculation};
use super::requests::Coordinator;
use helenus_common::error::{Error, Result};
#[cfg(feature = "fault-injection")]
use helenus_common::fault_injection::InjectedFault;

/// Asking another replica costs it and the network something: this node's disk has to be so many times
/// slower, as powers of two. From 64 ms on, others are asked first.
const OWN_ADVANTAGE: u32 = 2;

/// How a read is asked for.
#[derive(Debug, Clone)]
pub struct ReadRequested<'a> {
    /// The keyspace of the table.
    pub keyspace: KeyspaceId,
    /// The level.
    pub consistency: Consistency,
    /// The table's `speculative_retry`.
    pub speculative_retry: &'a str,
    /// Where an earlier page ended.
    pub from: Option<Place>,
    /// As [`ReadOptions::by_page`].
    pub by_page: bool,
    /// How this node has counted the read, if it has begun it alone.
    pub begun: Begun,
    /// Live rows that the client wants.
    pub rows: u64,
    /// Its first step is part of a turn, as [`ReadOptions::deferred`].
    pub deferred: bool,
}

/// Where a read is done.
#[derive(Debug)]
enum ReadPlan {
    /// From this node's own engine.
    Here,
    /// From these replicas, one part after the other, by the metadata of this version.
    Replicas {
        /// In the order of the read.
        parts: Vec<Part>,
        /// The version.
        version: u64,
    },
}

/// Consecutive partitions that the same nodes are asked for.
struct Asked {
    partitions: Partitions,
    nodes: Vec<NodeNumber>,
}

impl Coordinator {
    /// Begins a read of several replicas; none if it is one of this node's own engine.
    ///
    /// # Errors
    /// Too few replicas of some partition are up.
    pub fn read(
        self: &Arc<Self>,
        command: &ReadCommand,
        asked: ReadRequested<'_>,
    ) -> Result<Option<Box<ReplicatedRead>>> {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::RejectReads.is_active() {
            return Err(Error::new(cql_lite::wire::ErrorKind::Bootstrapping, "injected fault"));
        }
        match self.plan_read(command, &asked)? {
            ReadPlan::Here => Ok(None),
            ReadPlan::Replicas { parts, version } => {
                self.of_replicas(command, asked, parts, version).map(Some)
            }
        }
    }

    /// What [`Coordinator::read`] has left to this node's own engine, and needs the disk: as a read that
    /// asks another replica if the disk fails or is late, and before it if it has been slow. None if there
    /// is no other replica, for ranges, which change over from one page to the next, and at NODE_LOCAL.
    ///
    /// # Errors
    /// The keyspace has gone.
    pub fn read_from_disk(
        self: &Arc<Self>,
        command: &ReadCommand,
        asked: ReadRequested<'_>,
    ) -> Result<Option<Box<ReplicatedRead>>> {
        let state = self.metadata.state();
        let placement = self.placement(&state, asked.keyspace)?;
        if placement.is_alone()
            || self.peers().is_none()
            || matches!(command.partitions, Partitions::Range { .. })
            || asked.consistency == Consistency::NodeLocal
        {
            return Ok(None);
        }
        let is_faithful = is_never(asked.speculative_retry);
        let parts = self.parts(&placement, asked.consistency, command, is_faithful)?;
        if !parts.iter().any(|part| part.contacts.replicas.len() > part.contacts.block_for) {
            return Ok(None);
        }
        self.of_replicas(command, asked, parts, state.needed_version()).map(Some)
    }

    fn of_replicas(
        self: &Arc<Self>,
        command: &ReadCommand,
        asked: ReadRequested<'_>,
        parts: Vec<Part>,
        version: u64,
    ) -> Result<Box<ReplicatedRead>> {
        let Some(peers) = self.peers() else {
            return Err(Error::server(
                "this node was opened without a network, and the data is on other nodes too: \
                 serve its data directory with `helenus serve`",
            ));
        };
        let timeout = match &command.partitions {
            Partitions::Range { .. } => self.timeouts.range,
            Partitions::One(_) | Partitions::Many(_) => self.timeouts.read,
        };
        let options = ReadOptions {
            keyspace: asked.keyspace,
            from: asked.from,
            rows_hint: asked.rows,
            metadata_version: version,
            deadline: self.clock.monotonic() + timeout,
            speculation: speculation(asked.speculative_retry),
            planner: Some((self.clone(), asked.consistency)),
            by_page: asked.by_page,
            begun: asked.begun,
            deferred: asked.deferred,
        };
        Ok(Box::new(ReplicatedRead::new(peers.reads.clone(), parts, options)))
    }

    fn plan_read(&self, command: &ReadCommand, asked: &ReadRequested<'_>) -> Result<ReadPlan> {
        let state = self.metadata.state();
        let placement = self.placement(&state, asked.keyspace)?;
        let level = asked.consistency;
        let is_faithful = is_never(asked.speculative_retry) || level == Consistency::NodeLocal;
        let needs = placement.needs(level);
        let is_here = |key: &PartitionKey| self.is_read_here(&placement, &needs, key);
        let is_all_here = match &command.partitions {
            Partitions::One(key) => is_here(key),
            Partitions::Many(keys) => keys.iter().all(is_here),
            Partitions::Range { .. } => {
                let is_own = |range| is_own(&placement, &range);
                needs.total() <= 1
                    && placement.ranges().into_iter().all(is_own)
                    && (is_faithful || !self.is_slow_here(&placement))
            }
        };
        if is_all_here {
            return Ok(ReadPlan::Here);
        }
        let parts = self.parts(&placement, level, command, is_faithful)?;
        Ok(ReadPlan::Replicas { parts, version: state.needed_version() })
    }

    /// Who is asked for what a command reads, whether or not this node has all of it. If `is_faithful`,
    /// this node is asked for what it has, however slow its disk is.
    fn parts(
        &self,
        placement: &Placement,
        level: Consistency,
        command: &ReadCommand,
        is_faithful: bool,
    ) -> Result<Vec<Part>> {
        let needs = placement.needs(level);
        let asked = match &command.partitions {
            Partitions::One(key) => {
                self.of_keys(placement, &needs, level, std::slice::from_ref(key))?
            }
            Partitions::Many(keys) => self.of_keys(placement, &needs, level, keys)?,
            Partitions::Range { start, end } => {
                self.of_range(placement, &needs, level, placement.ranges(), (start, end))?
            }
        };
        let now = self.clock.monotonic();
        let standing = |node: &ReplicaNode| match self.standing(node, now) {
            (is_behind, _) if is_faithful && node.is_self => (is_behind, 0),
            standing => standing,
        };
        let part = |asked: Asked| {
            let turn = turn(&asked.partitions);
            Part {
                command: ReadCommand { partitions: asked.partitions, ..command.clone() },
                contacts: contacts(placement, &needs, asked.nodes, turn, &standing),
            }
        };
        Ok(asked.into_iter().map(part).collect())
    }

    fn standing(&self, node: &ReplicaNode, now: Duration) -> Standing {
        let Some(peers) = self.peers() else { return Standing::default() };
        let (is_behind, latency) = peers.reads.latencies.standing(&node.host_id, now);
        match node.is_self {
            true => (is_behind, latency.saturating_sub(OWN_ADVANTAGE)),
            false => (is_behind, latency),
        }
    }

    /// Whether this node's disk has been so slow of late that others are better asked.
    fn is_slow_here(&self, placement: &Placement) -> bool {
        let own = placement.own_number().and_then(|own| placement.node(own));
        !placement.is_alone()
            && own.is_some_and(|own| self.standing(own, self.clock.monotonic()).1 > 0)
    }

    /// Whether one replica is enough, and this node is one.
    fn is_read_here(&self, placement: &Placement, needs: &Needs, key: &PartitionKey) -> bool {
        if needs.total() > 1 {
            return false;
        }
        let own = placement.own_number();
        let natural = || &placement.replicas(key.token.0).natural;
        placement.is_alone() || own.is_some_and(|own| natural().contains(&own))
    }

    fn of_keys(
        &self,
        placement: &Placement,
        needs: &Needs,
        level: Consistency,
        keys: &[PartitionKey],
    ) -> Result<Vec<Asked>> {
        let mut asked: Vec<Asked> = Vec::new();
        for key in keys {
            let replicas = placement.replicas(key.token.0);
            let mut nodes = self.alive(placement, &replicas.natural);
            #[cfg(feature = "fault-injection")]
            if InjectedFault::PartitionReadFromPendingReplica.is_active() {
                nodes.extend(self.alive(placement, &replicas.pending));
            }
            placement.check_alive(level, needs, &nodes)?;
            nodes.sort_unstable();
            match asked.last_mut() {
                Some(Asked { partitions: Partitions::Many(keys), nodes: same })
                    if *same == nodes =>
                {
                    keys.push(key.clone());
                }
                _ => asked.push(Asked { partitions: Partitions::Many(vec![key.clone()]), nodes }),
            }
        }
        for part in &mut asked {
            if let Partitions::Many(keys) = &mut part.partitions
                && keys.len() == 1
                && let Some(only) = keys.pop()
            {
                part.partitions = Partitions::One(only);
            }
        }
        Ok(asked)
    }

    /// Neighbouring ranges are asked for together as long as enough nodes have all of them.
    fn of_range(
        &self,
        placement: &Placement,
        needs: &Needs,
        level: Consistency,
        ranges: Vec<PlacedRange>,
        (start, end): (&PartitionBound, &PartitionBound),
    ) -> Result<Vec<Asked>> {
        let mut asked: Vec<Asked> = Vec::new();
        for range in ranges {
            let Some((start, end)) = within(&range, start, end) else { continue };
            let mut nodes = self.alive(placement, &range.replicas.natural);
            #[cfg(feature = "fault-injection")]
            if InjectedFault::RangeReadFromPendingReplica.is_active() {
                nodes.extend(self.alive(placement, &range.replicas.pending));
            }
            placement.check_alive(level, needs, &nodes)?;
            nodes.sort_unstable();
            if let Some(Asked { partitions: Partitions::Range { end: before, .. }, nodes: had }) =
                asked.last_mut()
            {
                let both: Vec<NodeNumber> =
                    had.iter().copied().filter(|number| nodes.contains(number)).collect();
                if placement.are_enough(needs, &both) {
                    (*before, *had) = (end, both);
                    continue;
                }
            }
            asked.push(Asked { partitions: Partitions::Range { start, end }, nodes });
        }
        Ok(asked)
    }
}

impl Planner for Coordinator {
    fn version(&self) -> u64 {
        self.metadata.state().needed_version()
    }

    fn receivers(&self, keyspace: KeyspaceId, token: Token) -> Vec<Contact> {
        let Ok(placement) = self.placement(&self.metadata.state(), keyspace) else {
            return Vec::new();
        };
        let receiving: Vec<NodeNumber> = placement.replicas(token.0).receiving().collect();
        let alive = self.alive(&placement, &receiving);
        let contact = |node: &ReplicaNode| Contact {
            host_id: node.host_id,
            target: node.target,
            is_self: node.is_self,
        };
        placement.nodes_of(&alive).into_iter().map(contact).collect()
    }

    fn plan(
        &self,
        keyspace: KeyspaceId,
        level: Consistency,
        commands: Vec<ReadCommand>,
    ) -> Result<(Vec<Part>, u64)> {
        let state = self.metadata.state();
        let placement = self.placement(&state, keyspace)?;
        let mut parts = Vec::new();
        for command in &commands {
            parts.extend(self.parts(&placement, level, command, false)?);
        }
        Ok((parts, state.needed_version()))
    }
}

fn is_own(placement: &Placement, range: &PlacedRange) -> bool {
    placement.own_number().is_some_and(|own| range.replicas.natural.contains(&own))
}

/// The part of a range of tokens that lies between two bounds; none if there is none.
fn within(
    range: &PlacedRange,
    start: &PartitionBound,
    end: &PartitionBound,
) -> Option<(PartitionBound, PartitionBound)> {
    let (low, high) = range.bounds();
    let (start, end) = (low.max(start.clone()), high.min(end.clone()));
    (start < end).then_some((start, end))
}

/// By what replicas take turns that are alike: always the same ones have the same partition in memory,
/// and over all partitions each is asked as often as the others.
fn turn(partitions: &Partitions) -> u64 {
    let token = match partitions {
        Partitions::One(key) => key.token.0,
        Partitions::Many(keys) => keys.first().map_or(0, |key| key.token.0),
        Partitions::Range { end, .. } => match end {
            PartitionBound::Before(token) | PartitionBound::After(token) => token.0,
            PartitionBound::AtKey(key) | PartitionBound::AfterKey(key) => key.token.0,
            PartitionBound::Min | PartitionBound::Max => 0,
        },
    };
    token as u64
}

/// A number that is as good as random for each turn and node (the finalizer of SplitMix64).
fn mixed(turn: u64, number: NodeNumber) -> u64 {
    let mut mixed = turn ^ (u64::from(number) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Whether a node has missed writes, and how slow it is.
type Standing = (bool, u32);

/// The nodes in the order in which they are asked: those that the level counts, by data centre; then
/// who has missed writes last, the faster before the slower, and of those that are alike this node
/// first, then each in its `turn`.
fn contacts(
    placement: &Placement,
    needs: &Needs,
    mut nodes: Vec<NodeNumber>,
    turn: u64,
    standing: &dyn Fn(&ReplicaNode) -> Standing,
) -> Contacts {
    if matches!(needs, Needs::Near(_)) {
        nodes.retain(|number| placement.node(*number).is_some_and(|node| node.is_near));
    }
    let rank = |number: &NodeNumber| {
        let node = placement.node(*number)?;
        let (is_behind, latency) = standing(node);
        Some((!node.is_near, is_behind, latency, !node.is_self, mixed(turn, *number)))
    };
    nodes.sort_by_cached_key(rank);
    if let Needs::Each(counts) = needs {
        // As many as each data centre needs. There are no spares: one of another data centre would not
        // do, and Cassandra does not ask more at this level either.
        let mut left = counts.clone();
        let mut is_spare = |number: &NodeNumber| {
            let name = placement.node(*number).map(|node| node.data_center.as_str());
            match name.and_then(|name| left.get_mut(name)) {
                Some(count) if *count > 0 => {
                    *count -= 1;
                    false
                }
                _ => true,
            }
        };
        nodes.retain(|number| !is_spare(number));
    }
    let contact = |number: &NodeNumber| {
        let node = placement.node(*number)?;
        let (host_id, target, is_self) = (node.host_id, node.target, node.is_self);
        Some(Contact { host_id, target, is_self })
    };
    let replicas = nodes.iter().filter_map(contact).collect();
    Contacts { replicas, block_for: needs.total() }
}

/// Whether a table's option says that nobody is asked because another one is late.
fn is_never(text: &str) -> bool {
    text.eq_ignore_ascii_case("never") || text.eq_ignore_ascii_case("none")
}

/// What a table's option says, in the normal form that it was brought to when the table was made:
/// `99p`, `50ms`, a word, `MIN(99p,50ms)`, `MAX(50ms,99p)`.
fn speculation(text: &str) -> Speculation {
    let number = |text: &str, suffix| text.strip_suffix(suffix)?.trim().parse::<f64>().ok();
    let lower = text.to_ascii_lowercase();
    let percent = |text: &str| number(text, "percentile").or_else(|| number(text, "p"));
    let delay = |text: &str| Duration::try_from_secs_f64(number(text, "ms")? / 1000.0).ok();
    let both = |function: &str| {
        let inner = lower.strip_prefix(function)?.trim().strip_prefix('(')?.strip_suffix(')')?;
        let (left, right) = inner.split_once(',')?;
        let (left, right) = (left.trim(), right.trim());
        Some((percent(left).or_else(|| percent(right))?, delay(left).or_else(|| delay(right))?))
    };
    if lower == "always" {
        return Speculation::Always;
    }
    if is_never(text) {
        return Speculation::Never;
    }
    if let Some((percent, delay)) = both("min") {
        return Speculation::Earlier(percent, delay);
    }
    if let Some((percent, delay)) = both("max") {
        return Speculation::Later(percent, delay);
    }
    let simple = percent(&lower).map(Speculation::Percentile);
    // Nothing else is taken into the schema; should it be there all the same, then the default.
    simple.or(delay(&lower).map(Speculation::Fixed)).unwrap_or(Speculation::Percentile(99.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::tests::{placement, simple, topology};
    use helenus_storage::model::{Slice, Token};

    #[test]
    fn speculation_is_what_the_option_says() {
        assert_eq!(speculation("99p"), Speculation::Percentile(99.0));
        assert_eq!(speculation("99.5PERCENTILE"), Speculation::Percentile(99.5));
        assert_eq!(speculation("50ms"), Speculation::Fixed(Duration::from_millis(50)));
        assert_eq!(speculation("ALWAYS"), Speculation::Always);
        assert_eq!(speculation("NEVER"), Speculation::Never);
        let millis = Duration::from_millis;
        assert_eq!(speculation("MIN(99p,50ms)"), Speculation::Earlier(99.0, millis(50)));
        assert_eq!(speculation("MIN(50ms,99p)"), Speculation::Earlier(99.0, millis(50)));
        assert_eq!(speculation("MAX(99.9p,5ms)"), Speculation::Later(99.9, millis(5)));
    }

    #[test]
    fn this_node_is_asked_first_unless_it_is_slow_and_a_level_of_one_data_centre_asks_no_other() {
        let wide = placement(&topology(&[("a", 3), ("b", 3)]), &["a", "a", "a", "b", "b", "b"]);
        let placement = placement(&topology(&[("a", 2), ("b", 2)]), &["a", "a", "b", "b"]);
        let with = |level, standing: &dyn Fn(u8) -> Standing| -> (Vec<u8>, usize) {
            let standing = |node: &ReplicaNode| standing(node.host_id[0]);
            let contacts =
                contacts(&placement, &placement.needs(level), vec![2, 3, 1, 0], 0, &standing);
            (contacts.replicas.iter().map(|c| c.host_id[0]).collect(), contacts.block_for)
        };
        // Those near are alike; the last is the faster one of the others.
        let hosts = |level, behind| with(level, &|host| (host == behind, u32::from(host == 3)));
        assert_eq!(hosts(Consistency::LocalQuorum, 0), (vec![1, 2], 2));
        assert_eq!(hosts(Consistency::EachQuorum, 0).1, 4);
        let each =
            contacts(&wide, &wide.needs(Consistency::EachQuorum), (0..6).collect(), 0, &|_| {
                Standing::default()
            });
        let near = each.replicas.iter().filter(|contact| contact.host_id[0] <= 3).count();
        assert_eq!((near, each.replicas.len(), each.block_for), (2, 4, 4), "no spares");
        let (all, block_for) = hosts(Consistency::Quorum, 0);
        assert_eq!((all, block_for), (vec![1, 2, 4, 3], 3));
        // Who has missed writes is asked after the others of its data centre, also this node.
        assert_eq!(hosts(Consistency::Quorum, 1).0[..2], [2, 1]);
        let slow_here = with(Consistency::Quorum, &|host| (false, u32::from(host == 1)));
        assert_eq!(slow_here.0[..2], [2, 1]);
    }

    #[test]
    fn replicas_that_are_alike_are_asked_in_turn() {
        let placement = placement(&simple(4), &["a", "a", "a", "a"]);
        let needs = placement.needs(Consistency::Quorum);
        let mut asked = [0; 4];
        for token in 0..1000 {
            let token = Token(token << 50);
            let key = PartitionKey { token, key: Slice::copy(b"") };
            let turn = turn(&Partitions::One(key));
            let all =
                contacts(&placement, &needs, (0..4).collect(), turn, &|_| Standing::default());
            all.replicas[..2].iter().for_each(|one| asked[usize::from(one.host_id[0]) - 1] += 1);
        }
        assert_eq!(asked[0], 1000, "this node");
        assert!(asked[1..].iter().all(|count| (280..390).contains(count)), "{asked:?}");
    }

    #[test]
    fn a_range_is_cut_where_its_bounds_are() {
        let placement = placement(&simple(1), &["a", "a"]);
        let range = &placement.ranges()[1];
        let all = within(range, &PartitionBound::Min, &PartitionBound::Max).unwrap();
        assert_eq!(all, range.bounds());
        let before = PartitionBound::Before(Token(range.start.unwrap()));
        assert!(within(range, &PartitionBound::Min, &before).is_none());
    }
}
