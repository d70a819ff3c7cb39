//! Replication strategies. Placement matches Cassandra's strategies of the same names, so
//! token-aware drivers compute the same replicas.

use std::collections::{BTreeMap, BTreeSet};

use super::{MemberIndex, Ring};

/// The Java package prefix of the strategy class names.
pub const STRATEGY_PACKAGE: &str = "org.apache.cassandra.locator.";
const REPLICATION_FACTOR_OPTION: &str = "replication_factor";

/// A keyspace's replication strategy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Strategy {
    /// Each node stores its own data, without replication.
    Local,
    /// Every node is a replica.
    Everywhere,
    /// The first `factor` nodes along the ring, regardless of data center and rack.
    Simple {
        /// The replication factor.
        factor: usize,
    },
    /// The first nodes along the ring in each data center, spread over as many racks as possible.
    NetworkTopology {
        /// The replication factor of each data center.
        factors: BTreeMap<String, usize>,
    },
}

/// An invalid replication option.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StrategyError {
    /// The `class` option is missing.
    #[error("Missing replication strategy class")]
    MissingClass,
    /// The strategy class is unknown.
    #[error("Unable to find replication strategy class '{0}'")]
    UnknownClass(String),
    /// `SimpleStrategy` lacks a replication factor.
    #[error("SimpleStrategy requires a replication_factor strategy option.")]
    MissingReplicationFactor,
    /// The replication factor requests transient replicas, as in `3/1`.
    #[error("Transient replication is not supported by Helenus")]
    Transient,
    /// The replication factor is negative.
    #[error("Replication factor must be non-negative; found {0}")]
    Negative(i32),
    /// The replication factor is not a number.
    #[error("Replication factor must be numeric; found {0}")]
    NotANumber(String),
}

/// Parses a replication factor.
///
/// # Errors
///
/// Fails if `text` is not a number, is negative or requests transient replicas.
pub fn parse_replication_factor(text: &str) -> Result<usize, StrategyError> {
    if text.contains('/') {
        return Err(StrategyError::Transient);
    }
    match text.parse::<i32>() {
        Ok(factor) => usize::try_from(factor).map_err(|_| StrategyError::Negative(factor)),
        Err(_) => Err(StrategyError::NotANumber(text.to_owned())),
    }
}

impl Strategy {
    /// Parses a keyspace's replication options: `class`, with or without its Java package, and the
    /// options of that strategy.
    ///
    /// # Errors
    ///
    /// Fails on a missing or unknown class or an invalid replication factor.
    pub fn parse(options: &BTreeMap<String, String>) -> Result<Strategy, StrategyError> {
        let class = options.get("class").ok_or(StrategyError::MissingClass)?;
        match class.strip_prefix(STRATEGY_PACKAGE).unwrap_or(class) {
            "LocalStrategy" => Ok(Strategy::Local),
            "EverywhereStrategy" => Ok(Strategy::Everywhere),
            "SimpleStrategy" => {
                let factor = options.get(REPLICATION_FACTOR_OPTION);
                let factor = factor.ok_or(StrategyError::MissingReplicationFactor)?;
                Ok(Strategy::Simple { factor: parse_replication_factor(factor)? })
            }
            "NetworkTopologyStrategy" => {
                let factors = options.iter().filter(|(name, _)| *name != "class");
                let factors = factors
                    .map(|(name, text)| Ok((name.clone(), parse_replication_factor(text)?)))
                    .collect::<Result<_, StrategyError>>()?;
                Ok(Strategy::NetworkTopology { factors })
            }
            _ => Err(StrategyError::UnknownClass(class.clone())),
        }
    }

    /// Returns the number of replicas per partition on `ring`, capped by the available nodes.
    pub fn replica_count(&self, ring: &Ring) -> usize {
        let owners = || ring.members().iter().filter(|member| !member.tokens.is_empty());
        match self {
            Strategy::Local => 1,
            Strategy::Everywhere => owners().count(),
            Strategy::Simple { factor } => owners().count().min(*factor),
            Strategy::NetworkTopology { factors } => {
                let count = |name: &String| owners().filter(|m| m.data_center == *name).count();
                factors.iter().map(|(name, factor)| count(name).min(*factor)).sum()
            }
        }
    }
}

/// A strategy prepared for placing replicas on one ring.
pub(super) enum Placement<'a> {
    /// The first N nodes along the ring.
    FirstN(usize),
    /// The initial placement state of each data center.
    PerDataCenter(BTreeMap<&'a str, DataCenterPlacement<'a>>),
}

impl<'a> Placement<'a> {
    pub(super) fn new(strategy: &'a Strategy, ring: &'a Ring) -> Self {
        match strategy {
            Strategy::Local => Placement::FirstN(0),
            Strategy::Everywhere => Placement::FirstN(usize::MAX),
            Strategy::Simple { factor } => Placement::FirstN(*factor),
            Strategy::NetworkTopology { factors } => {
                let placement = |(name, factor): (&'a String, &usize)| {
                    (name.as_str(), DataCenterPlacement::new(ring, name, *factor))
                };
                Placement::PerDataCenter(factors.iter().map(placement).collect())
            }
        }
    }

    /// Appends the replicas of the range at index `range` to `out` in ring order, starting with the
    /// primary owner if it is a replica.
    pub(super) fn append_replicas(&self, ring: &Ring, range: usize, out: &mut Vec<MemberIndex>) {
        match self {
            Placement::FirstN(count) => walk_ring(ring, range, *count, |_| true, out),
            Placement::PerDataCenter(data_centers) => {
                let total = data_centers.values().map(|placement| placement.remaining).sum();
                let mut remaining = data_centers.clone();
                let mut accept = |index| {
                    let member = ring.member(index)?;
                    Some(remaining.get_mut(member.data_center.as_str())?.accept(&member.rack))
                };
                walk_ring(ring, range, total, |index| accept(index).unwrap_or(false), out);
                debug_assert!(
                    remaining.values().all(|placement| placement.remaining == 0),
                    "every data center gets all of its replicas"
                );
                let mut pairs = data_centers.values().zip(remaining.values());
                debug_assert!(
                    pairs
                        .all(|(before, after)| before.rack_repeats == 0
                            || after.unused_racks.is_empty()),
                    "replicas share a rack only if every rack has one"
                );
            }
        }
    }
}

/// Walks the ring from a range's owner and appends up to `count` distinct members for which
/// `accept` returns true.
fn walk_ring(
    ring: &Ring,
    range: usize,
    count: usize,
    mut accept: impl FnMut(MemberIndex) -> bool,
    out: &mut Vec<MemberIndex>,
) {
    debug_assert!(range < ring.owners.len(), "the walk starts at a range of this ring");
    let start_len = out.len();
    let (wrapped_owners, following_owners) = ring.owners.split_at(range.min(ring.owners.len()));
    for index in following_owners.iter().chain(wrapped_owners) {
        if out.len() - start_len >= count {
            return;
        }
        let chosen = out.get(start_len..).unwrap_or_default();
        if !chosen.contains(index) && accept(*index) {
            out.push(*index);
        }
    }
}

/// The replicas still to be placed in one data center.
#[derive(Clone)]
pub(super) struct DataCenterPlacement<'a> {
    remaining: usize,
    unused_racks: BTreeSet<&'a str>,
    /// Replicas that may share a rack with another: the replication factor minus the number of
    /// racks.
    rack_repeats: usize,
}

impl<'a> DataCenterPlacement<'a> {
    fn new(ring: &'a Ring, name: &str, factor: usize) -> Self {
        let dc_members =
            ring.members().iter().filter(|m| m.data_center == name && !m.tokens.is_empty());
        let racks: BTreeSet<&str> = dc_members.clone().map(|member| member.rack.as_str()).collect();
        DataCenterPlacement {
            remaining: dc_members.count().min(factor),
            rack_repeats: factor.saturating_sub(racks.len()),
            unused_racks: racks,
        }
    }

    /// Returns whether the next node, which is on `rack`, becomes a replica.
    fn accept(&mut self, rack: &str) -> bool {
        if self.remaining == 0 {
            return false;
        }
        if !self.unused_racks.remove(rack) {
            if self.rack_repeats == 0 {
                return false;
            }
            self.rack_repeats -= 1;
        }
        self.remaining -= 1;
        true
    }
}

impl From<StrategyError> for helenus_request::error::Error {
    fn from(error: StrategyError) -> Self {
        Self::config(error.to_string())
    }
}
