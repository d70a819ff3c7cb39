//! Keeps the tombstones that may shadow a Paxos value until a Paxos repair has covered it.
//!
//! Until then, any proposer may commit the value again, with its original timestamp. A range with
//! one replica needs no data repair, so nothing else would keep its tombstones. A table on which this
//! node has not voted is not affected.

use std::collections::BTreeMap;
use std::sync::Arc;

#[cfg(feature = "fault-injection")]
use helenus_fault_injection::InjectedFault;
use helenus_platform::clock::Clock;
use helenus_replica::paxos_table::Ballot;
use helenus_storage::Engine;
use helenus_storage::model::{KeyspaceId, TableId};
use parking_lot::RwLock;

use crate::store::{Bounds, earliest_shadowing_seconds};

/// Distance by which [`Hold::newest`] is put ahead of a ballot, so that few votes change it.
const NEWEST_AHEAD_MICROS: i64 = 1_000_000;

/// The votes of this node on one table that no Paxos repair has covered.
struct Hold {
    keyspace: KeyspaceId,
    /// No value has a lower timestamp.
    oldest: Ballot,
    /// No vote has a higher ballot.
    newest: Ballot,
    /// The earliest deletion time that is kept, in seconds.
    seconds: i64,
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

    /// Covers a vote with `ballot` on a value with timestamp `origin`. The keyspace's ceiling must
    /// already include it.
    pub(super) fn add(&self, keyspace: KeyspaceId, table: TableId, origin: Ballot, ballot: Ballot) {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::SoleReplicaIgnoresPaxosBound.is_active() {
            return;
        }
        let covers_vote = |hold: &Hold| hold.oldest <= origin && ballot <= hold.newest;
        if self.tables.read().get(&table).is_some_and(covers_vote) {
            return;
        }
        let newest = Ballot(ballot.0.saturating_add(NEWEST_AHEAD_MICROS));
        let seconds = self.seconds_for(origin);
        let mut tables = self.tables.write();
        let hold =
            tables.entry(table).or_insert(Hold { keyspace, oldest: origin, newest, seconds });
        hold.oldest = hold.oldest.min(origin);
        hold.newest = hold.newest.max(newest);
        hold.seconds = hold.seconds.min(seconds);
        self.engine.hold_tombstones(table, Some(hold.seconds));
    }

    /// Ends or advances the holds after a repair. `bounds` returns those of a keyspace as they are
    /// stored, so that a restart cannot undo the repair.
    pub(super) fn release(&self, bounds: impl Fn(KeyspaceId) -> Bounds) {
        let mut tables = self.tables.write();
        let mut released = Vec::new();
        for (table, hold) in tables.iter_mut() {
            let bounds = bounds(hold.keyspace);
            if hold.newest <= bounds.repaired {
                released.push(*table);
                continue;
            }
            match bounds.oldest_unrepaired() {
                None => released.push(*table),
                Some(oldest) if oldest > hold.oldest => {
                    hold.oldest = oldest;
                    hold.seconds = self.seconds_for(oldest);
                    self.engine.hold_tombstones(*table, Some(hold.seconds));
                }
                Some(_) => {}
            }
        }
        for table in released {
            tables.remove(&table);
            self.engine.hold_tombstones(table, None);
        }
    }

    fn seconds_for(&self, timestamp: Ballot) -> i64 {
        // Ballots can be ahead of every clock, and deletion times cannot.
        earliest_shadowing_seconds(timestamp.min(Ballot(self.clock.wall_micros())))
    }
}
