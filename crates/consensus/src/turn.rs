//! A proposer's turn on a partition, among this node's requests and among coordinators.

use helenus_coordinator::PartitionGuard;

use crate::leases::Lease;

/// A proposer's place in this node's queue for its partition.
#[derive(Default)]
enum Place {
    #[default]
    NotQueued,
    /// It is at the head of the queue until the guard is dropped.
    Head { _guard: PartitionGuard },
    /// It runs during the turn of another proposer, which may be waiting for it.
    Borrowed,
}

/// What lets a proposer run its rounds without preempting others. It does not affect safety.
#[derive(Default)]
pub(crate) struct Turn {
    /// The turn among coordinators. It is returned before the next local transaction requests it.
    lease: Option<Lease>,
    has_missed_lease: bool,
    place: Place,
}

impl Turn {
    /// Returns whether the proposer need not wait in this node's queue.
    #[inline]
    pub(crate) fn has_started(&self) -> bool {
        !matches!(self.place, Place::NotQueued)
    }

    /// Starts the turn with the lock of the partition's queue.
    #[inline]
    pub(crate) fn start(&mut self, guard: PartitionGuard) {
        self.place = Place::Head { _guard: guard };
    }

    /// Lets the proposer run during the turn of another one.
    pub(crate) fn start_borrowed(&mut self) {
        self.place = Place::Borrowed;
    }

    /// Records the outcome of a request for the lease.
    pub(crate) fn set_lease(&mut self, lease: Option<Lease>) {
        self.has_missed_lease = lease.is_none();
        self.lease = lease;
    }

    /// Returns whether the proposer has asked for a lease in vain.
    #[inline]
    pub(crate) fn has_missed_lease(&self) -> bool {
        self.has_missed_lease
    }

    #[inline]
    pub(crate) fn return_lease(&mut self) {
        self.lease = None;
    }

    /// Returns the lease, and lets this node's next request start.
    #[inline]
    pub(crate) fn end(&mut self) {
        self.lease = None;
        self.place = Place::NotQueued;
    }
}
