//! Keeps the tombstones that may shadow a Paxos value until a Paxos repair has covered it.
//!
//! Until then, any proposer may commit the value again, with its original timestamp. A range with
//! one replica needs no data repair, so nothing else would keep its tombstones. A table on which this
//! node has not voted is not affected, and a range without a quorum does not affect the others.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_cluster::range_ballots::RangeBallots;
use helenus_platform::clock::Clock;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_replica::paxos_table::Ballot;
use helenus_storage::Engine;
use helenus_storage::model::{KeyspaceId, RepairTimes, TableId, Token};
use parking_lot::RwLock;

use crate::store::{NO_VALUE, earliest_shadowing_seconds};

/// Distance by which [`Hold::newest`] is put ahead of a ballot, so that few votes change it.
const NEWEST_AHEAD_MICROS: i64 = 1_000_000;

/// The votes of this node on one table that no Paxos repair has covered.
struct Hold {
    keyspace: KeyspaceId,
    /// No value has a lower timestamp. [`NO_VALUE`] where nothing is held.
    oldest: RangeBallots,
    /// No vote has a higher ballot.
    newest: Ballot,
    /// Like `oldest`, but no later than the time at which it was set. Ballots can be ahead of every
    /// clock, and deletion times cannot.
    since: RangeBallots,
}

impl Hold {
    fn advance(&mut self, RepairProgress { repaired, oldest }: &RepairProgress, now_micros: i64) {
        const UNCHANGED: i64 = i64::MIN;
        let newest = self.newest.0;
        let needed = repaired
            .combine(oldest, |bound, oldest| if newest <= bound { NO_VALUE } else { oldest });
        let since = needed.combine(&self.oldest, |needed, held| match needed {
            NO_VALUE => NO_VALUE,
            _ if needed > held => needed.min(now_micros),
            _ => UNCHANGED,
        });
        self.since =
            self.since.combine(&since, |old, new| if new == UNCHANGED { old } else { new });
        self.oldest = self.oldest.combine(&needed, i64::max);
        if repaired.is_uniform() {
            // Votes need no search from now on.
            self.oldest = RangeBallots::uniform(self.oldest.lowest());
            self.since = RangeBallots::uniform(self.since.lowest());
        }
        debug_assert!(
            self.since.lowest() <= self.oldest.lowest(),
            "tombstones are kept from no later than the oldest pending value"
        );
    }

    /// Returns the earliest deletion times that are kept.
    fn deletion_times(&self) -> RepairTimes {
        let held = self.since.ranges().into_iter().filter(|(.., since)| *since != NO_VALUE);
        RepairTimes::from_ranges(
            held.map(|(first, last, since)| {
                (first, last, earliest_shadowing_seconds(Ballot(since)))
            }),
        )
    }
}

/// What the Paxos repairs of a keyspace have achieved on this node.
pub(super) struct RepairProgress {
    /// The bounds as they are stored, so that a restart cannot undo a repair.
    pub(super) repaired: RangeBallots,
    /// No value that may still be committed has a lower timestamp.
    pub(super) oldest: RangeBallots,
}

pub(super) struct TombstoneHolds {
    engine: Engine,
    clock: Arc<dyn Clock>,
    tables: RwLock<BTreeMap<TableId, Hold>>,
}

impl TombstoneHolds {
    pub(super) fn new(engine: Engine, clock: Arc<dyn Clock>) -> TombstoneHolds {
        TombstoneHolds { engine, clock, tables: RwLock::default() }
    }

    /// Covers a vote on `token` with `ballot`, for a value with timestamp `origin`. The keyspace's
    /// ceiling must already include it. A table's first vote holds all its tokens until the next
    /// [`Self::release`].
    pub(super) fn add(
        &self,
        keyspace: KeyspaceId,
        table: TableId,
        token: Token,
        origin: Ballot,
        ballot: Ballot,
    ) {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::SoleReplicaIgnoresPaxosBound.is_active() {
            return;
        }
        let covers_vote = |hold: &Hold| hold.oldest.at(token) <= origin.0 && ballot <= hold.newest;
        if self.tables.read().get(&table).is_some_and(covers_vote) {
            return;
        }
        let newest = Ballot(ballot.0.saturating_add(NEWEST_AHEAD_MICROS));
        let since = origin.0.min(self.clock.wall_micros());
        let mut tables = self.tables.write();
        let none = || RangeBallots::uniform(NO_VALUE);
        let hold =
            tables.entry(table).or_insert(Hold { keyspace, oldest: none(), newest, since: none() });
        // Lowering a whole range keeps the number of ranges bounded.
        let range = hold.oldest.range_of(token);
        hold.oldest.lower(range, origin.0);
        hold.since.lower(range, since);
        hold.newest = hold.newest.max(newest);
        debug_assert!(
            hold.oldest.at(token) <= origin.0 && ballot <= hold.newest,
            "the hold covers the vote"
        );
        debug_assert_eq!(
            hold.keyspace, keyspace,
            "the repairs of the table's keyspace end its hold"
        );
        self.engine.hold_tombstones(table, hold.deletion_times());
    }

    /// Ends or advances the holds after a repair. No vote is added while `progress` runs, so it
    /// sees the bounds and the ring of every vote that the holds cover.
    pub(super) fn release(&self, progress: impl Fn(KeyspaceId) -> RepairProgress) {
        let mut tables = self.tables.write();
        let mut keyspaces = BTreeMap::new();
        for (table, hold) in tables.iter_mut() {
            let keyspace = hold.keyspace;
            let progress = keyspaces.entry(keyspace).or_insert_with(|| progress(keyspace));
            hold.advance(progress, self.clock.wall_micros());
            self.engine.hold_tombstones(*table, hold.deletion_times());
        }
        tables.retain(|_, hold| hold.oldest.lowest() != NO_VALUE);
    }
}
