//! Limits on the work that a request does without yielding.
//!
//! A [`Budget`](crate::budget::Budget) makes a request yield between rows. Planning a statement or
//! evaluating one row cannot be suspended, so that work is charged to a [`Meter`] before it is
//! done. Costs are estimates in nanoseconds of CPU time, derived from sizes and never from a clock,
//! so a statement has the same outcome on every machine.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::memory::{MemoryPermit, MemoryPool};

const MILLISECOND: u64 = 1_000_000;
const INLINE_ALLOWANCE: u64 = 2 * MILLISECOND;
/// Covers an ordinary replica page, whose rows are evaluated without yielding.
const WORKER_ALLOWANCE: u64 = 20 * MILLISECOND;
/// Bounds the wait of one expensive request for another.
const COST_MAX: u64 = 1_000 * MILLISECOND;
/// The cost between two checks for a disconnect.
const CHECK_INTERVAL: u64 = MILLISECOND / 10;

/// Memory that needs no reservation. A meter is in use on one thread at a time, so the total is
/// bounded by the number of threads.
const UNRESERVED_BYTES: usize = 4 << 20;
const RESERVATION_STEP_BYTES: usize = 1 << 20;
/// The memory limit of a request that has no [`ClientAccount`].
const UNACCOUNTED_BYTES_MAX: usize = 192 << 20;

/// Where a request runs, which determines how long it may hold its thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum WorkClass {
    /// On the thread of a caller that cannot restart it, such as an embedded driver.
    #[default]
    Exempt,
    /// On a thread that serves connections.
    Inline,
    /// On a worker that ordinary reads share.
    Worker,
    /// On a worker for expensive requests.
    Expensive,
}

/// The state that a client's connection shares with its requests.
#[derive(Debug)]
pub struct ClientAccount {
    memory: Arc<MemoryPool>,
    is_closed: AtomicBool,
}

impl ClientAccount {
    /// Creates the account of a client whose requests reserve from `memory`.
    pub fn new(memory: Arc<MemoryPool>) -> Arc<ClientAccount> {
        Arc::new(ClientAccount { memory, is_closed: AtomicBool::new(false) })
    }

    /// Records that the client has left, which stops its running requests.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    /// Returns whether the client has left.
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }
}

/// The reason for which a [`Meter`] stopped a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitExceeded {
    /// The request must restart as [`WorkClass::Expensive`].
    Allowance,
    /// The request needs more CPU time than any thread may give it at once.
    Cost,
    /// The request needs more than this many bytes, the most that any request can have.
    Memory(usize),
    /// Other requests hold the memory that this one needs.
    MemoryInUse,
    /// The client has left.
    Cancelled,
}

/// Accounts for the CPU time and memory of one uninterrupted stretch of a request.
///
/// Once a limit is exceeded, every later call fails, so a caller that discards one error cannot
/// continue unbounded.
#[derive(Debug)]
pub struct Meter {
    account: Option<Arc<ClientAccount>>,
    allowance: u64,
    cost_max: u64,
    cost: Cell<u64>,
    /// The cost above which the limits are checked again.
    next_check: Cell<u64>,
    bytes_max: usize,
    /// See [`Meter::holding`].
    held_bytes: usize,
    allocated: Cell<usize>,
    permit: RefCell<Option<MemoryPermit>>,
    exceeded: Cell<Option<LimitExceeded>>,
}

impl Default for Meter {
    fn default() -> Meter {
        Meter::new(WorkClass::Exempt, None)
    }
}

impl Meter {
    /// Creates a meter for work of `class` on behalf of `account`.
    #[inline]
    pub fn new(class: WorkClass, account: Option<Arc<ClientAccount>>) -> Meter {
        let allowance = match class {
            WorkClass::Inline => INLINE_ALLOWANCE,
            WorkClass::Worker => WORKER_ALLOWANCE,
            WorkClass::Exempt | WorkClass::Expensive => u64::MAX,
        };
        let bytes_max = match &account {
            Some(account) => account.memory.limit() / 4 * 3,
            None => UNACCOUNTED_BYTES_MAX,
        };
        Meter {
            account,
            allowance,
            cost_max: COST_MAX,
            cost: Cell::new(0),
            next_check: Cell::new(CHECK_INTERVAL),
            bytes_max,
            held_bytes: 0,
            allocated: Cell::new(0),
            permit: RefCell::new(None),
            exceeded: Cell::new(None),
        }
    }

    /// Creates a meter without limits, for clients and tools.
    pub fn unlimited() -> Meter {
        Meter { cost_max: u64::MAX, bytes_max: usize::MAX, ..Meter::default() }
    }

    /// Counts `bytes` that the request has reserved elsewhere toward its limit. Otherwise a request
    /// that can never fit would blame other requests, and be retried.
    #[must_use]
    pub fn holding(self, bytes: usize) -> Meter {
        Meter { held_bytes: bytes, ..self }
    }

    /// Charges for work that is about to be done.
    ///
    /// # Errors
    ///
    /// Fails if the total is too much for this thread or for any, or if the client has left.
    #[inline]
    pub fn charge(&self, cost: usize) -> Result<(), LimitExceeded> {
        let total = self.cost.get().saturating_add(cost as u64);
        self.cost.set(total);
        if total < self.next_check.get() {
            return Ok(());
        }
        self.check_cost(total)
    }

    #[cold]
    fn check_cost(&self, total: u64) -> Result<(), LimitExceeded> {
        self.check()?;
        if total > self.cost_max {
            return self.fail(LimitExceeded::Cost);
        }
        if total > self.allowance {
            return self.fail(LimitExceeded::Allowance);
        }
        if self.account.as_ref().is_some_and(|account| account.is_closed()) {
            return self.fail(LimitExceeded::Cancelled);
        }
        self.next_check.set(total.saturating_add(CHECK_INTERVAL));
        Ok(())
    }

    /// Checks that this class of request may later do work of up to `cost`, without charging it.
    ///
    /// # Errors
    ///
    /// Fails with [`LimitExceeded::Allowance`].
    pub fn anticipate(&self, cost: usize) -> Result<(), LimitExceeded> {
        if self.cost.get().saturating_add(cost as u64) > self.allowance {
            return self.fail(LimitExceeded::Allowance);
        }
        Ok(())
    }

    /// Reserves `bytes` that are about to be allocated, and charges for filling them.
    ///
    /// # Errors
    ///
    /// Fails like [`Meter::charge`], or if the memory is not available.
    #[inline]
    pub fn allocate(&self, bytes: usize) -> Result<(), LimitExceeded> {
        let total = self.allocated.get().saturating_add(bytes);
        self.allocated.set(total);
        if total > UNRESERVED_BYTES {
            return self.reserve(bytes, total);
        }
        self.charge(bytes / 4)
    }

    #[cold]
    fn reserve(&self, bytes: usize, total: usize) -> Result<(), LimitExceeded> {
        self.check()?;
        if total.saturating_add(self.held_bytes) > self.bytes_max {
            return self.fail(LimitExceeded::Memory(self.bytes_max));
        }
        self.charge(bytes / 4)?;
        let Some(account) = &self.account else { return Ok(()) };
        let mut permit = self.permit.borrow_mut();
        let permit = permit.get_or_insert_with(|| account.memory.empty_permit());
        if total <= permit.bytes() {
            return Ok(());
        }
        let wanted = total.next_multiple_of(RESERVATION_STEP_BYTES).min(self.bytes_max);
        let held_by_others = account.memory.reserved().saturating_sub(permit.bytes());
        // The last eighth is left to requests and responses in transit.
        let total_max = account.memory.limit() / 8 * 7;
        if held_by_others + wanted > total_max || !permit.try_grow(wanted) {
            return self.fail(LimitExceeded::MemoryInUse);
        }
        Ok(())
    }

    /// Records that `bytes` have been freed. They stay reserved until the meter is dropped.
    #[inline]
    pub fn release(&self, bytes: usize) {
        self.allocated.set(self.allocated.get().saturating_sub(bytes));
    }

    /// Records that everything allocated since [`Meter::allocated`] returned `mark` has been freed.
    #[inline]
    pub fn release_to(&self, mark: usize) {
        self.allocated.set(self.allocated.get().min(mark));
    }

    /// Returns the bytes that are allocated and not released.
    #[inline]
    pub fn allocated(&self) -> usize {
        self.allocated.get()
    }

    /// Returns the cost charged so far, in estimated nanoseconds.
    #[inline]
    pub fn cost(&self) -> usize {
        usize::try_from(self.cost.get()).unwrap_or(usize::MAX)
    }

    /// Returns a permit for the allocated bytes, to be held by work that outlives the meter. They
    /// are already in use, so the permit may exceed the pool's limit.
    pub fn retain(&self) -> Option<MemoryPermit> {
        let account = self.account.as_ref()?;
        let mut permit = self.permit.take().unwrap_or_else(|| account.memory.empty_permit());
        permit.force_grow(self.allocated());
        permit.shrink(self.allocated());
        Some(permit)
    }

    /// Returns the limit that an earlier call exceeded, if any.
    ///
    /// # Errors
    ///
    /// Fails with that limit.
    #[inline]
    pub fn check(&self) -> Result<(), LimitExceeded> {
        match self.exceeded.get() {
            Some(limit) => Err(limit),
            None => Ok(()),
        }
    }

    fn fail(&self, limit: LimitExceeded) -> Result<(), LimitExceeded> {
        self.exceeded.set(Some(limit));
        self.next_check.set(0);
        Err(limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn each_class_has_its_allowance_and_a_failure_persists() {
        let inline = Meter::new(WorkClass::Inline, None);
        assert_eq!(inline.charge(1_000_000), Ok(()));
        assert_eq!(inline.charge(2_000_000), Err(LimitExceeded::Allowance));
        assert_eq!(inline.charge(0), Err(LimitExceeded::Allowance));
        let expensive = Meter::new(WorkClass::Expensive, None);
        assert_eq!(expensive.anticipate(usize::MAX), Ok(()));
        assert_eq!(expensive.charge(900_000_000), Ok(()));
        assert_eq!(expensive.charge(200_000_000), Err(LimitExceeded::Cost));
    }

    #[test]
    fn work_stops_when_the_client_leaves() {
        let account = ClientAccount::new(MemoryPool::new(MIB));
        let meter = Meter::new(WorkClass::Expensive, Some(account.clone()));
        assert_eq!(meter.charge(1_000_000), Ok(()));
        account.close();
        assert_eq!(meter.charge(1_000_000), Err(LimitExceeded::Cancelled));
    }

    #[test]
    fn meters_leave_part_of_the_pool_to_connections() {
        let pool = MemoryPool::new(40 * MIB);
        let account = ClientAccount::new(pool.clone());
        let new_meter = || Meter::new(WorkClass::Expensive, Some(account.clone()));
        assert_eq!(new_meter().allocate(31 * MIB), Err(LimitExceeded::Memory(30 * MIB)));
        let first = new_meter();
        assert_eq!(first.allocate(20 * MIB), Ok(()));
        assert_eq!(pool.reserved(), 20 * MIB);
        assert_eq!(new_meter().allocate(16 * MIB), Err(LimitExceeded::MemoryInUse));
        assert!(!pool.is_exhausted(), "connections are not paused");
        first.release(19 * MIB);
        let permit = first.retain();
        drop(first);
        assert_eq!(pool.reserved(), MIB);
        drop(permit);
        assert_eq!(pool.reserved(), 0);
    }
}
