//! The ballots that bound the Paxos state of a keyspace, and of its token ranges.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use helenus_cluster::range_ballots::RangeBallots;
use helenus_platform::codec::Reader;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_replica::paxos_table::{Ballot, Column};
use helenus_storage::model::Token;

use super::{CLOCK_SKEW_MAX_MICROS, NO_VALUE};

/// Values that are proposed again within the same interval are tracked together.
const REPROPOSAL_INTERVAL_MICROS: i64 = 1_000_000;
/// Covers far more time than lies between a ballot and the first bound that can pass it.
const REPROPOSALS_MAX: usize = 1024;

/// The ballots that bound the Paxos state of a keyspace, or of one of its tokens, on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    /// No ballot that this node has voted for or written with is higher.
    pub ceiling: Ballot,
    /// Ballots up to this one are rejected.
    pub floor: Ballot,
    /// All rounds up to this ballot are resolved.
    pub repaired: Ballot,
    /// State up to this ballot may have been lost to corruption.
    pub(super) lost: Ballot,
    /// Whether higher ballots may be lost too, because `lost` is only an estimate from the clock.
    /// Until the other replicas have reported their ceilings, `lost` stays above `repaired`.
    pub(super) is_lost_estimated: bool,
    /// No value that may still be committed has a lower timestamp. Not persisted.
    pub(super) oldest: Ballot,
    /// The ceiling at startup.
    pub(super) initial_ceiling: Ballot,
}

impl Bounds {
    /// Returns whether this node may have forgotten votes that still matter.
    pub fn is_incomplete(&self) -> bool {
        self.lost > self.repaired
    }

    /// Returns a lower bound for the timestamps of the values that may still be committed from this
    /// node's state, or `None` if there are none.
    pub fn oldest_unrepaired(&self) -> Option<Ballot> {
        (self.ceiling > self.repaired).then_some(self.oldest)
    }

    pub(super) fn mark_lost_as_estimated(&mut self) {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::LostBallotsFollowClock.is_active() {
            return;
        }
        self.is_lost_estimated = true;
    }

    pub(super) fn raise(&mut self, column: Column, ballot: Ballot) {
        let bound = match column {
            Column::Ceiling => &mut self.ceiling,
            Column::Floor => &mut self.floor,
            Column::Repaired => &mut self.repaired,
            Column::Lost => &mut self.lost,
            Column::Promised | Column::Accepted | Column::Committed | Column::RepairedRanges => {
                return;
            }
        };
        *bound = ballot.max(*bound);
        self.floor = self.floor.max(self.repaired);
        self.ceiling = self.ceiling.max(self.lost);
    }
}

/// The bounds of a keyspace and of its ranges.
#[derive(Clone, Default)]
pub(super) struct KeyspaceBounds {
    /// The bounds that hold for every token.
    pub(super) common: Bounds,
    /// Set while Paxos repairs have got further in some ranges than in others.
    pub(super) ranges: Option<RangeBounds>,
    /// The timestamp of the last [`Column::RepairedRanges`] cell.
    pub(super) ranges_version: Ballot,
    /// The lowest timestamp of the values that were proposed again, by their new ballot, rounded up.
    reproposals: BTreeMap<i64, i64>,
}

#[derive(Clone)]
pub(super) struct RangeBounds {
    /// Raises [`Bounds::repaired`].
    pub(super) repaired: RangeBallots,
    /// Raises [`Bounds::oldest`].
    pub(super) oldest: RangeBallots,
    /// The monotonic time since which the lowest bound has not moved.
    pub(super) lagging_since: Duration,
    /// Whether rows up to `repaired` may remain.
    pub(super) has_obsolete_rows: bool,
}

impl KeyspaceBounds {
    #[inline]
    pub(super) fn at(&self, token: Token) -> Bounds {
        let mut bounds = self.common;
        if let Some(ranges) = &self.ranges {
            bounds.raise(Column::Repaired, Ballot(ranges.repaired.at(token)));
            bounds.oldest = bounds.oldest.max(Ballot(ranges.oldest.at(token)));
        }
        bounds
    }

    pub(super) fn repaired(&self) -> RangeBallots {
        let common = RangeBallots::uniform(self.common.repaired.0);
        let Some(ranges) = &self.ranges else { return common };
        ranges.repaired.combine(&common, i64::max)
    }

    pub(super) fn oldest(&self) -> RangeBallots {
        let common = RangeBallots::uniform(self.common.oldest.0);
        let Some(ranges) = &self.ranges else { return common };
        ranges.oldest.combine(&common, i64::max)
    }

    /// Returns [`Bounds::oldest_unrepaired`] or [`NO_VALUE`] for each token, given its bound.
    pub(super) fn oldest_unrepaired(&self, repaired: &RangeBallots) -> RangeBallots {
        let ceiling = self.common.ceiling.0;
        let unrepaired = |bound, oldest| if ceiling > bound { oldest } else { NO_VALUE };
        repaired.combine(&self.oldest(), unrepaired)
    }

    /// Records that a value with timestamp `origin` may still be committed on `token`.
    pub(super) fn lower_oldest(&mut self, token: Token, origin: Ballot) {
        let oldest = self.common.oldest_unrepaired();
        self.common.oldest = oldest.map_or(origin, |oldest| oldest.min(origin));
        if let Some(ranges) = &mut self.ranges {
            let range = ranges.oldest.range_of(token);
            ranges.oldest.lower(range, origin.0);
        }
        debug_assert!(self.at(token).oldest <= origin, "no pending value is older than the bound");
    }

    /// Records that a value with timestamp `origin` may be committed until a bound passes `ballot`.
    pub(super) fn add_reproposal(&mut self, ballot: Ballot, origin: Ballot) {
        let interval = ballot.0 / REPROPOSAL_INTERVAL_MICROS + 1;
        let rounded = interval.saturating_mul(REPROPOSAL_INTERVAL_MICROS);
        let lowest = self.reproposals.entry(rounded).or_insert(NO_VALUE);
        *lowest = origin.0.min(*lowest);
        if self.reproposals.len() > REPROPOSALS_MAX
            && let Some((_, dropped)) = self.reproposals.pop_first()
            && let Some(mut next) = self.reproposals.first_entry()
        {
            *next.get_mut() = dropped.min(*next.get());
        }
        debug_assert!(self.reproposals.len() <= REPROPOSALS_MAX, "the reproposals are bounded");
        debug_assert!(
            self.oldest_reproposal_above(ballot.0.saturating_sub(1)) <= origin.0,
            "a value is tracked until a bound passes its new ballot"
        );
    }

    /// Returns the lowest timestamp of the values that were proposed again above `bound`.
    fn oldest_reproposal_above(&self, bound: i64) -> i64 {
        let above = self.reproposals.range((Bound::Excluded(bound), Bound::Unbounded));
        above.map(|(_, origin)| *origin).min().unwrap_or(NO_VALUE)
    }

    /// Takes over the `repaired` bounds, which are durable and replace the `previous` ones.
    pub(super) fn advance(
        &mut self,
        previous: &RangeBallots,
        repaired: RangeBallots,
        now: Duration,
    ) {
        debug_assert!(repaired.combine(previous, i64::max) == repaired, "a repair is never undone");
        debug_assert!(
            self.common.floor.0 >= repaired.lowest(),
            "ballots are rejected before their state is purged"
        );
        // A repair may have proposed a value again, which keeps it until a bound passes that ballot.
        let settled = repaired.combine(previous, |new, old| {
            if new > old { old.min(self.oldest_reproposal_above(new)) } else { 0 }
        });
        self.reproposals.retain(|ballot, _| *ballot > repaired.lowest());
        let oldest = self.oldest().combine(&settled, i64::max);
        self.common.oldest = Ballot(oldest.lowest());
        let earlier = self.ranges.take();
        if !repaired.is_uniform() {
            let lagging_since = match earlier {
                Some(ranges) if repaired.lowest() == previous.lowest() => ranges.lagging_since,
                _ => now,
            };
            self.ranges =
                Some(RangeBounds { repaired, oldest, lagging_since, has_obsolete_rows: true });
        }
    }

    /// Loads a cell of the row that stores the bounds.
    pub(super) fn load(
        &mut self,
        column: Column,
        ballot: Ballot,
        value: &[u8],
        now: Duration,
    ) -> helenus_storage::Result<()> {
        self.common.raise(column, ballot);
        if column != Column::RepairedRanges {
            return Ok(());
        }
        self.ranges_version = ballot;
        let groups: BTreeMap<i64, Vec<(Token, Token)>> = helenus_platform::encoding::decode(value)
            .map_err(|_| Reader::new(value).error("Paxos bounds of ranges"))?;
        let mut repaired = RangeBallots::default();
        for (bound, tokens) in groups {
            repaired.raise(&tokens, bound);
        }
        // The cell outlives its use, and follows the keyspace's bound in the row.
        if repaired.highest() > self.common.repaired.0 {
            let oldest = repaired.clone();
            self.ranges =
                Some(RangeBounds { repaired, oldest, lagging_since: now, has_obsolete_rows: true });
        }
        Ok(())
    }
}

/// Returns the earliest deletion time of a tombstone that was written after a value with `timestamp`.
pub(crate) fn earliest_shadowing_seconds(timestamp: Ballot) -> i64 {
    timestamp.0.saturating_sub(CLOCK_SKEW_MAX_MICROS) / 1_000_000
}
