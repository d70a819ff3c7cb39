//! Memory for large rows, which reads and background work hold outside the block cache.
//!
//! A row is merged, filtered and written whole, so working on it takes several times its size.
//! Reads share a pool for that. Work on a row that is too large to share the pool takes turns
//! instead, so that a read, a flush and a compaction of such rows never add up.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::memory::{MemoryPermit, MemoryPool};
use parking_lot::{Condvar, Mutex};

use crate::error::{Error, ErrorKind, Result};

/// A row exists in its block, merged, and filtered.
const COPIES_PER_READ: usize = 3;
/// Background work takes turns for rows above the pool's size divided by this.
const BACKGROUND_DIVISOR: usize = 8;
/// Longer than a read or a step of background work should take.
const TURN_TIMEOUT: Duration = Duration::from_secs(20);

/// The limits on the large rows of one engine.
pub(crate) struct LargeRowMemory {
    reads: Arc<MemoryPool>,
    turns: Mutex<TurnQueue>,
    turn_ended: Condvar,
}

/// The first ticket has the turn, and the others wait for it.
#[derive(Default)]
struct TurnQueue {
    tickets: VecDeque<u64>,
    next_ticket: u64,
}

/// A place in the queue for the largest rows, given up on drop.
pub(super) struct Turn {
    memory: Arc<LargeRowMemory>,
    ticket: u64,
}

/// Covers the most that one read has needed for large rows.
pub(crate) struct ReadReservation {
    memory: Arc<LargeRowMemory>,
    permit: MemoryPermit,
    turn: Option<Turn>,
}

impl LargeRowMemory {
    /// Creates a pool of `bytes`, which is also the size of the largest readable row.
    pub(super) fn new(bytes: usize) -> Arc<LargeRowMemory> {
        Arc::new(LargeRowMemory {
            reads: MemoryPool::new(bytes),
            turns: Mutex::default(),
            turn_ended: Condvar::new(),
        })
    }

    /// Returns the most bytes that the stored versions of a readable row may have.
    pub(crate) fn row_bytes_max(&self) -> usize {
        self.reads.limit()
    }

    /// Returns whether background work on rows of `bytes` must wait for its turn.
    pub(super) fn needs_turn(&self, bytes: usize) -> bool {
        bytes > self.reads.limit() / BACKGROUND_DIVISOR
    }

    /// Blocks until all earlier turns have ended.
    ///
    /// # Errors
    ///
    /// `ErrorKind::Overloaded` after [`TURN_TIMEOUT`].
    pub(super) fn wait_for_turn(self: &Arc<Self>) -> Result<Turn> {
        let turn = self.join_queue();
        let is_waiting = |queue: &mut TurnQueue| queue.tickets.front() != Some(&turn.ticket);
        let wait = self.turn_ended.wait_while_for(&mut self.turns.lock(), is_waiting, TURN_TIMEOUT);
        if wait.timed_out() {
            return Err(overloaded());
        }
        Ok(turn)
    }

    fn try_take_turn(self: &Arc<Self>) -> Option<Turn> {
        let turn = self.join_queue();
        let is_first = self.turns.lock().tickets.front() == Some(&turn.ticket);
        is_first.then_some(turn)
    }

    fn join_queue(self: &Arc<Self>) -> Turn {
        let mut queue = self.turns.lock();
        let ticket = queue.next_ticket;
        queue.next_ticket += 1;
        queue.tickets.push_back(ticket);
        Turn { memory: self.clone(), ticket }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.memory.turns.lock().tickets.retain(|ticket| *ticket != self.ticket);
        self.memory.turn_ended.notify_all();
    }
}

impl ReadReservation {
    pub(crate) fn new(memory: &Arc<LargeRowMemory>) -> ReadReservation {
        ReadReservation { memory: memory.clone(), permit: memory.reads.empty_permit(), turn: None }
    }

    /// Grows the reservation to cover rows of `bytes` in all. A read that is alone and has the turn
    /// may exceed the pool with its copies, but not with the rows themselves.
    ///
    /// # Errors
    ///
    /// `ErrorKind::TooLarge` or `ErrorKind::Overloaded`. The reservation must then be dropped.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<()> {
        let pool = &self.memory.reads;
        if bytes > pool.limit() {
            let message = format!(
                "the stored versions of a row have over {} bytes, the most that a read may hold; \
                 compact the table, after deleting the row if it is that large itself, or raise \
                 cache.file_cache_size",
                pool.limit()
            );
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
        let bytes = bytes.saturating_mul(COPIES_PER_READ);
        if self.permit.try_grow(bytes) {
            return Ok(());
        }
        if bytes <= pool.limit() {
            return Err(overloaded());
        }
        if self.turn.is_none() {
            self.turn = Some(self.memory.try_take_turn().ok_or_else(overloaded)?);
        }
        self.permit.force_grow(bytes);
        if pool.reserved() > self.permit.bytes() {
            return Err(overloaded());
        }
        Ok(())
    }
}

fn overloaded() -> Error {
    let message = "other reads or compactions hold the memory for large rows; retry, read fewer \
                   of them at once, or raise cache.file_cache_size";
    Error::new(ErrorKind::Overloaded, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reserve(memory: &Arc<LargeRowMemory>, bytes: usize) -> Result<ReadReservation, ErrorKind> {
        let mut reservation = ReadReservation::new(memory);
        reservation.grow(bytes).map_err(|error| error.kind())?;
        Ok(reservation)
    }

    #[test]
    fn background_work_excludes_only_reads_that_exceed_the_pool() {
        let memory = LargeRowMemory::new(90);
        let turn = memory.wait_for_turn().unwrap();
        assert!(reserve(&memory, 30).is_ok());
        assert_eq!(reserve(&memory, 31).err(), Some(ErrorKind::Overloaded));
        drop(turn);
        assert!(reserve(&memory, 90).is_ok());
        assert_eq!(reserve(&memory, 91).err(), Some(ErrorKind::TooLarge));
    }

    #[test]
    fn waiting_background_work_precedes_later_reads() {
        let memory = LargeRowMemory::new(90);
        let read = reserve(&memory, 90).unwrap();
        std::thread::scope(|scope| {
            let job = scope.spawn(|| memory.wait_for_turn());
            while memory.turns.lock().tickets.len() < 2 {
                std::thread::yield_now();
            }
            assert!(!job.is_finished());
            drop(read);
            assert_eq!(reserve(&memory, 90).err(), Some(ErrorKind::Overloaded));
            assert!(job.join().unwrap().is_ok());
        });
    }
}
