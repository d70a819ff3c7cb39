//! A file on the faulty disk: its cached contents, its durable contents and the pending changes
//! between them.

use std::collections::BTreeSet;
use std::io;

use super::PowerLossOptions;
use crate::disk::memory::{Content, to_index};
use crate::random::Random;

/// The unit that the device writes atomically.
pub(super) const SECTOR_BYTES: u64 = 512;
/// The file system's allocation unit.
const BLOCK_BYTES: u64 = 4096;

/// A change that is not yet durable.
#[derive(Debug, Clone)]
enum Change {
    Write {
        offset: u64,
        bytes: Vec<u8>,
    },
    SetLen(u64),
    /// Grows to at least this length.
    Grow(u64),
}

#[derive(Debug, Clone, Default)]
pub(super) struct Inode {
    /// The page cache, which reads observe.
    cached: Content,
    /// The contents that survive a power loss.
    durable: Content,
    /// Changes applied to `cached` but not `durable`, oldest first. A failed sync may drop a change
    /// from this list without making it durable, although it stays visible in the cache.
    pending: Vec<Change>,
    /// Bytes allocated on the device.
    allocated_bytes: u64,
}

fn write(to: &mut Content, offset: u64, bytes: &[u8]) {
    let Ok(start) = to_index(offset) else { return };
    to.write_at(start, bytes);
}

impl Change {
    fn apply(&self, to: &mut Content) {
        match self {
            Change::Write { offset, bytes } => write(to, *offset, bytes),
            Change::SetLen(len) => to.set_len(to_index(*len).unwrap_or(usize::MAX)),
            Change::Grow(len) => {
                let len = to_index(*len).unwrap_or(usize::MAX);
                to.set_len(to.len().max(len));
            }
        }
    }

    /// Splits a write at sector boundaries. Other changes are atomic.
    fn sectors(&self) -> Vec<(Option<u64>, Change)> {
        let Change::Write { offset, bytes } = self else { return vec![(None, self.clone())] };
        let mut position = *offset;
        let mut rest = bytes.as_slice();
        let mut pieces = Vec::new();
        while !rest.is_empty() {
            let to_boundary = (SECTOR_BYTES - position % SECTOR_BYTES) as usize;
            let (piece, remainder) = rest.split_at(to_boundary.min(rest.len()));
            let change = Change::Write { offset: position, bytes: piece.to_vec() };
            pieces.push((Some(position / SECTOR_BYTES), change));
            position += piece.len() as u64;
            rest = remainder;
        }
        pieces
    }
}

impl Inode {
    pub(super) fn len(&self) -> u64 {
        self.cached.len() as u64
    }

    pub(super) fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<usize> {
        Ok(self.cached.read_at(to_index(offset)?, out))
    }

    fn record_change(&mut self, change: Change) {
        change.apply(&mut self.cached);
        self.pending.push(change);
    }

    pub(super) fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let end = offset.checked_add(bytes.len() as u64).ok_or(io::ErrorKind::InvalidInput)?;
        to_index(end)?;
        if !bytes.is_empty() {
            self.allocated_bytes = self.allocated_bytes.max(end);
            self.record_change(Change::Write { offset, bytes: bytes.to_vec() });
        }
        Ok(())
    }

    /// Returns the size of the allocated blocks.
    pub(super) fn used_bytes(&self) -> u64 {
        self.allocated_bytes.next_multiple_of(BLOCK_BYTES)
    }

    pub(super) fn set_len(&mut self, len: u64) -> io::Result<()> {
        to_index(len)?;
        self.allocated_bytes = self.allocated_bytes.min(len);
        self.record_change(Change::SetLen(len));
        Ok(())
    }

    pub(super) fn allocate(&mut self, len: u64) -> io::Result<()> {
        to_index(len)?;
        self.allocated_bytes = self.allocated_bytes.max(len);
        if self.len() < len {
            self.record_change(Change::Grow(len));
        }
        Ok(())
    }

    pub(super) fn sync(&mut self) {
        for change in self.pending.drain(..) {
            change.apply(&mut self.durable);
        }
    }

    /// Simulates a failed sync: some changes become durable and the rest remain only in the cache,
    /// so a later sync succeeds without them.
    pub(super) fn fail_sync(&mut self, random: &dyn Random) {
        for change in std::mem::take(&mut self.pending) {
            if random.next_bool(0.5) {
                change.apply(&mut self.durable);
            }
        }
    }

    /// Reduces the file to the contents that survive a power loss.
    pub(super) fn power_loss(&mut self, options: PowerLossOptions, random: &dyn Random) {
        let pending = std::mem::take(&mut self.pending);
        match options {
            PowerLossOptions { torn: false, reorder: false } => {}
            PowerLossOptions { torn: true, reorder: false } => self.keep_prefix(&pending, random),
            PowerLossOptions { torn: false, reorder: true } => {
                let probability = survival_probability(random);
                for change in pending.iter().filter(|_| random.next_bool(probability)) {
                    change.apply(&mut self.durable);
                }
            }
            PowerLossOptions { torn: true, reorder: true } => self.keep_sectors(&pending, random),
        }
        self.cached = self.durable.clone();
        self.allocated_bytes = self.len();
    }

    /// Keeps a prefix of the changes, with the last one torn at a sector boundary.
    fn keep_prefix(&mut self, pending: &[Change], random: &dyn Random) {
        let count = random.below(pending.len() as u64 + 1) as usize;
        let (intact_changes, rest) = pending.split_at(count.min(pending.len()));
        for change in intact_changes {
            change.apply(&mut self.durable);
        }
        let torn_sectors = rest.first().map(Change::sectors).unwrap_or_default();
        let count = random.below(torn_sectors.len() as u64 + 1) as usize;
        for (_, piece) in torn_sectors.iter().take(count) {
            piece.apply(&mut self.durable);
        }
    }

    /// Persists a random prefix of each sector's writes, chosen independently per sector.
    fn keep_sectors(&mut self, pending: &[Change], random: &dyn Random) {
        let probability = survival_probability(random);
        let mut frozen_sectors = BTreeSet::new();
        for (sector, piece) in pending.iter().flat_map(Change::sectors) {
            if sector.is_some_and(|sector| frozen_sectors.contains(&sector)) {
                continue;
            }
            if random.next_bool(probability) {
                piece.apply(&mut self.durable);
            } else {
                frozen_sectors.extend(sector);
            }
        }
        // The length may become durable before the data, which then reads as zeros.
        if random.next_bool(0.2) {
            let longest = self.cached.len().max(self.durable.len());
            self.durable.set_len(longest);
        }
    }

    /// Flips a bit in both the cached and the durable contents.
    pub(super) fn flip_bit(&mut self, bit: u64) -> io::Result<()> {
        let byte_index = to_index(bit / 8)?;
        let mask = 1u8 << (bit % 8);
        if byte_index >= self.cached.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        for content in [&mut self.cached, &mut self.durable] {
            let mut byte = [0];
            if content.read_at(byte_index, &mut byte) == 1 {
                write(content, bit / 8, &byte.map(|byte| byte ^ mask));
            }
        }
        Ok(())
    }
}

/// Picks the probability that a change survives a power loss with reordering: 0.1, 0.5 or 0.9.
pub(super) fn survival_probability(random: &dyn Random) -> f64 {
    match random.below(3) {
        0 => 0.1,
        1 => 0.5,
        _ => 0.9,
    }
}
