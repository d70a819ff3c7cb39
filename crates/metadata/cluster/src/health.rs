//! The conditions that a node has diagnosed in itself, and reports to peers and operators.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use helenus_platform::signal::Signal;
use parking_lot::Mutex;

/// A fault of a running node. The discriminant is its bit in gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// The disk is nearly full. This is only a warning.
    DiskLow = 0,
    /// Writes are rejected until space is freed.
    DiskFull = 1,
    /// Disk I/O does not complete.
    DiskStalled = 2,
    /// Disk I/O fails.
    DiskFailed = 3,
    /// The wall clock has jumped, or disagrees with the other nodes.
    SuspectClock = 4,
    /// The node lacks writes that it has acknowledged.
    StaleData = 5,
    /// Some token ranges cannot be read until they are repaired. The others can.
    IncompleteRanges = 6,
    /// No file can be opened until a descriptor is free.
    TooManyOpenFiles = 7,
    /// The node serves clients with a weaker authenticator than the cluster or another member has.
    WeakAuthentication = 8,
    /// The node refuses clients, because its authenticator is too weak. It remains a replica.
    ClientsRefused = 9,
}

impl Condition {
    /// Every condition.
    pub const ALL: [Condition; 10] = [
        Condition::DiskLow,
        Condition::DiskFull,
        Condition::DiskStalled,
        Condition::DiskFailed,
        Condition::SuspectClock,
        Condition::StaleData,
        Condition::IncompleteRanges,
        Condition::TooManyOpenFiles,
        Condition::WeakAuthentication,
        Condition::ClientsRefused,
    ];

    /// Returns the name in logs, metrics and admin commands.
    pub fn name(self) -> &'static str {
        match self {
            Condition::DiskLow => "disk_low",
            Condition::DiskFull => "disk_full",
            Condition::DiskStalled => "disk_stalled",
            Condition::DiskFailed => "disk_failed",
            Condition::SuspectClock => "suspect_clock",
            Condition::StaleData => "stale_data",
            Condition::IncompleteRanges => "incomplete_ranges",
            Condition::TooManyOpenFiles => "too_many_open_files",
            Condition::WeakAuthentication => "weak_authentication",
            Condition::ClientsRefused => "clients_refused",
        }
    }

    #[inline]
    fn bit(self) -> u64 {
        1 << self as u32
    }
}

/// A set of conditions, one bit each. A newer release may set unknown bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Conditions(pub u64);

impl Conditions {
    /// Returns whether `condition` is in the set.
    #[inline]
    pub fn contains(self, condition: Condition) -> bool {
        self.0 & condition.bit() != 0
    }

    /// Returns whether the node is healthy.
    #[inline]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns whether reads from this replica are likely to fail or to wait.
    #[inline]
    pub fn impairs_reads(self) -> bool {
        self.contains(Condition::DiskStalled)
            || self.contains(Condition::DiskFailed)
            || self.contains(Condition::StaleData)
    }

    /// Returns whether writes to this replica are likely to fail or to wait.
    #[inline]
    pub fn impairs_writes(self) -> bool {
        self.contains(Condition::DiskFull)
            || self.contains(Condition::TooManyOpenFiles)
            || self.contains(Condition::DiskStalled)
            || self.contains(Condition::DiskFailed)
    }

    /// Returns the names of the known conditions in the set.
    pub fn names(self) -> Vec<String> {
        let present = Condition::ALL.into_iter().filter(|condition| self.contains(*condition));
        present.map(|condition| condition.name().to_owned()).collect()
    }
}

/// The current conditions of this node. Whoever raises one also enforces and clears it.
#[derive(Debug, Default)]
pub struct Health {
    reasons: Mutex<BTreeMap<Condition, String>>,
    /// The keys of `reasons`, for readers on the path of requests. Written under its lock.
    bits: AtomicU64,
    changed: Signal,
}

impl Health {
    /// Raises `condition`, or updates its reason. The reason includes the remedy.
    pub fn raise(&self, condition: Condition, reason: String) {
        let mut reasons = self.reasons.lock();
        if reasons.insert(condition, reason.clone()).is_some() {
            return;
        }
        self.bits.fetch_or(condition.bit(), Ordering::SeqCst);
        drop(reasons);
        self.changed.notify_all();
        if matches!(
            condition,
            Condition::DiskFull | Condition::DiskFailed | Condition::ClientsRefused
        ) {
            tracing::error!(condition = condition.name(), "{reason}");
        } else {
            tracing::warn!(condition = condition.name(), "{reason}");
        }
    }

    /// Clears `condition`, if it is raised.
    pub fn clear(&self, condition: Condition) {
        let mut reasons = self.reasons.lock();
        if reasons.remove(&condition).is_none() {
            return;
        }
        self.bits.fetch_and(!condition.bit(), Ordering::SeqCst);
        drop(reasons);
        self.changed.notify_all();
        tracing::info!(condition = condition.name(), "the condition has cleared");
    }

    /// Returns the raised conditions, without taking a lock.
    #[inline]
    pub fn conditions(&self) -> Conditions {
        Conditions(self.bits.load(Ordering::SeqCst))
    }

    /// Returns why `condition` is raised, if it is.
    pub fn reason(&self, condition: Condition) -> Option<String> {
        self.reasons.lock().get(&condition).cloned()
    }

    /// Returns the signal that is notified after a condition is raised or cleared.
    pub fn changed(&self) -> &Signal {
        &self.changed
    }
}
