//! Finds the transactions of which the archive has only some commits.
//!
//! A transaction is identified by its ballot and the partitions that it writes, its *parts*.
//!
//! | Decision | Data of some part | The restore |
//! | --- | --- | --- |
//! | Archived | Archived | Applies the decision, which was chosen |
//! | Archived | Not archived | Ignores the decision, which may never have been chosen |
//! | Not archived | Archived | Omits the commits: the decision was chosen after the window |
//!
//! A read repair that may have copied from an ignored or omitted transaction is omitted too.
//!
//! [`Search`] does no I/O. It takes the ballots in ascending *batches* that fit in memory, and
//! reads for each batch the chunks that may mention one of its ballots and write one of its parts.
//! That includes the parts in other tables and ranges than those that the node restores.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use helenus_coordinator::Partition;
use helenus_platform::checksum::crc32;
use helenus_storage::model::{MutationRef, PartitionKeyRef, RequestStamp, TableId, Token};
use helenus_storage::{Error, Result};

use crate::archive::chunk::{ChunkKind, for_each_record, split_stamp};
use crate::archive::proposal::{ArchivedProposal, for_each_timestamp};
use crate::archive::scope::{Scope, table_bit};
use crate::archive::timeline::Chunk;

/// Limit on the parts in a batch, and on the size of the result. A part takes about 100 bytes.
pub(super) const PARTS_MAX: usize = 300_000;

const LEAD_MICROS: i64 = RequestStamp::READ_REPAIR_LEAD_MICROS;

/// A partition that a transaction writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Part {
    ballot: i64,
    table: u32,
    token: i64,
    key_checksum: u32,
}

impl Part {
    fn new(ballot: i64, table: TableId, key: PartitionKeyRef<'_>) -> Part {
        Part { ballot, table: table.0, token: key.token.0, key_checksum: crc32(key.key) }
    }

    fn first_of(ballot: i64) -> Part {
        Part { ballot, table: 0, token: i64::MIN, key_checksum: 0 }
    }

    /// Returns the parts whose values may have written `timestamp`, in any partition.
    fn near(timestamp: i64) -> Range<Part> {
        Part::first_of(timestamp)..Part::first_of(timestamp.saturating_add(LEAD_MICROS))
    }

    fn has_partition_of(&self, other: &Part) -> bool {
        *self == Part { ballot: self.ballot, ..*other }
    }
}

/// The index of a chunk, and that of a record in it.
type RecordId = (usize, usize);

/// What the archive has of a [`Part`].
#[derive(Clone, Copy, Debug, Default)]
struct PartState {
    decision: Option<RecordId>,
    /// The checksum of its mutation. A lock does not tell that of the primary partition.
    checksum: Option<u32>,
    has_commit: bool,
    /// A read repair can copy a commit from a node whose archive lacks it.
    has_data: bool,
    /// Whether a read repair has one of its timestamps, which another value may also have used.
    may_be_copied: bool,
    /// How far its lowest timestamp is below the ballot, if the mutation is known.
    timestamp_span: Option<u8>,
}

impl PartState {
    /// Returns whether the value at `ballot` may have written `timestamp`. A mutation that is not
    /// known may be that of the largest group.
    fn may_have_written(&self, ballot: i64, timestamp: i64) -> bool {
        let span = i64::from(self.timestamp_span.unwrap_or(u8::MAX));
        (ballot.saturating_sub(span)..=ballot).contains(&timestamp)
    }

    /// Tells a commit from another mutation of the partition with the same request time.
    fn is_commit(&self, unstamped: &[u8]) -> bool {
        self.checksum.is_none_or(|checksum| checksum == crc32(unstamped))
    }
}

/// The corrections that make every transaction whole or absent.
#[derive(Debug, Default)]
pub(super) struct Unfinished {
    completed: BTreeSet<RecordId>,
    omitted: BTreeMap<Part, PartState>,
}

impl Unfinished {
    /// Returns whether the chunk with this index has a decision to apply.
    pub(super) fn completes_any(&self, chunk: usize) -> bool {
        self.completed.range((chunk, 0)..=(chunk, usize::MAX)).next().is_some()
    }

    /// Returns whether a record of a chunk is a decision to apply.
    pub(super) fn completes(&self, chunk: usize, record: usize) -> bool {
        self.completed.contains(&(chunk, record))
    }

    /// Returns whether a mutation is the commit of a transaction that is left out, or may be a read
    /// repair of one. Every acknowledged write that a read repair copies is also archived by itself.
    pub(super) fn omits(&self, stamp: RequestStamp, unstamped: &[u8]) -> Result<bool> {
        if self.omitted.is_empty() {
            return Ok(false);
        }
        let mutation = MutationRef::parse(unstamped)?;
        let Some(update) = mutation.tables().next() else { return Ok(false) };
        let update = update?;
        let part = Part::new(stamp.micros, update.table(), mutation.key());
        if self.omitted.get(&part).is_some_and(|state| state.is_commit(unstamped)) {
            return Ok(true);
        }
        // A read repair has only one update.
        let mut is_copy = false;
        for_each_timestamp(&update, |timestamp, _| {
            let is_source = |(other, state): (&Part, &PartState)| {
                other.has_partition_of(&part) && state.may_have_written(other.ballot, timestamp)
            };
            is_copy |= may_be_read_repair(stamp, timestamp)
                && self.omitted.range(Part::near(timestamp)).any(is_source);
        })?;
        Ok(is_copy)
    }
}

/// Tells a read repair from the commit of a value with an adjacent ballot.
fn may_be_read_repair(stamp: RequestStamp, timestamp: i64) -> bool {
    stamp.micros.saturating_sub(timestamp) >= LEAD_MICROS
}

struct QueuedChunk {
    index: usize,
    kind: ChunkKind,
    scope: Scope,
    /// Contains every ballot that the chunk may mention. Reading the chunk narrows it.
    ballots: RangeInclusive<i64>,
}

/// Computes [`Unfinished`] from the chunks that it asks for.
pub(super) struct Search {
    /// The ballots to examine. The last one is the moment of the restore.
    ballots: RangeInclusive<i64>,
    parts_max: usize,
    /// The chunks with proposals, oldest first, and then those with mutations.
    queue: Vec<QueuedChunk>,
    /// The position in `queue` for this batch.
    cursor: usize,
    batch: RangeInclusive<i64>,
    parts: BTreeMap<Part, PartState>,
    /// Contains the partitions of `parts`.
    scope: Scope,
    /// The lowest and highest ballot that the chunk being read has mentioned so far.
    mentioned: (i64, i64),
    unfinished: Unfinished,
}

impl Search {
    /// Starts a search among `ballots`. It needs no chunk unless one has proposals.
    pub(super) fn new(chunks: &[Chunk], ballots: RangeInclusive<i64>, parts_max: usize) -> Search {
        let mut queue = Vec::new();
        for (index, chunk) in chunks.iter().enumerate() {
            let first = match chunk.kind {
                ChunkKind::Proposals => chunk.oldest.unwrap_or(i64::MIN),
                // The data of a read repair is older than its request time.
                ChunkKind::Mutations => i64::MIN,
            };
            queue.push(QueuedChunk {
                index,
                kind: chunk.kind,
                scope: chunk.scope,
                ballots: first..=i64::MAX,
            });
        }
        queue.sort_by_key(|chunk| (chunk.kind == ChunkKind::Mutations, *chunk.ballots.start()));
        Search {
            batch: ballots.clone(),
            ballots,
            parts_max,
            queue,
            cursor: 0,
            parts: BTreeMap::new(),
            scope: Scope::default(),
            mentioned: (i64::MAX, i64::MIN),
            unfinished: Unfinished::default(),
        }
    }

    /// Returns the index of the chunk to pass to [`Self::read`], or `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails if the result exceeds its limit.
    pub(super) fn next_chunk(&mut self) -> Result<Option<usize>> {
        loop {
            while let Some(chunk) = self.queue.get(self.cursor) {
                let overlaps = chunk.ballots.start() <= self.batch.end()
                    && self.batch.start() <= chunk.ballots.end();
                let may_write_part = !self.parts.is_empty() && chunk.scope.overlaps(&self.scope);
                if overlaps && (chunk.kind == ChunkKind::Proposals || may_write_part) {
                    return Ok(Some(chunk.index));
                }
                self.cursor += 1;
            }
            self.finish_batch()?;
            if self.batch.end() >= self.ballots.end() {
                return Ok(None);
            }
            self.batch = *self.batch.end() + 1..=*self.ballots.end();
            self.cursor = 0;
        }
    }

    /// Examines the body of the chunk that [`Self::next_chunk`] has returned.
    ///
    /// # Errors
    ///
    /// Fails if the body is malformed.
    pub(super) fn read(&mut self, body: &[u8]) -> Result<()> {
        let QueuedChunk { index, kind, .. } = self.queue[self.cursor];
        self.mentioned = (i64::MAX, i64::MIN);
        for_each_record(body, |record, bytes| match kind {
            ChunkKind::Proposals => self.add_proposal((index, record), bytes),
            ChunkKind::Mutations => self.add_mutation(bytes),
        })?;
        self.queue[self.cursor].ballots = self.mentioned.0..=self.mentioned.1;
        self.cursor += 1;
        Ok(())
    }

    /// Returns the result, once [`Self::next_chunk`] has returned `None`.
    pub(super) fn finish(self) -> Unfinished {
        self.unfinished
    }

    /// Notes that the chunk mentions `ballot`, and returns whether that is in the batch.
    fn mention(&mut self, ballot: i64) -> bool {
        if self.ballots.contains(&ballot) {
            self.mentioned = (self.mentioned.0.min(ballot), self.mentioned.1.max(ballot));
        }
        self.batch.contains(&ballot)
    }

    fn add_part(&mut self, part: Part) -> &mut PartState {
        self.scope.add(table_bit(TableId(part.table)), Token(part.token));
        self.parts.entry(part).or_default()
    }

    fn add_proposal(&mut self, id: RecordId, bytes: &[u8]) -> Result<()> {
        let proposal = ArchivedProposal::decode(bytes)?;
        let ballot = proposal.stamp.micros;
        if !self.mention(ballot) {
            return Ok(());
        }
        if let Some((table, key)) = proposal.primary {
            self.add_part(Part::new(ballot, table, key));
        }
        for bytes in &proposal.mutations {
            let partition = Partition::written_by(bytes)?;
            let part = Part::new(ballot, partition.table, partition.key.as_ref());
            let state = self.add_part(part);
            state.checksum = Some(crc32(bytes));
            let mut lowest = ballot;
            for update in MutationRef::parse(bytes)?.tables() {
                for_each_timestamp(&update?, |timestamp, _| lowest = lowest.min(timestamp))?;
            }
            let span = u8::try_from(ballot.saturating_sub(lowest)).unwrap_or(u8::MAX);
            state.timestamp_span = Some(span);
            if proposal.primary.is_none() {
                state.decision = Some(id);
            }
        }
        self.shorten_batch()
    }

    /// Leaves the highest ballots to the next batch, until this one is within its limit.
    fn shorten_batch(&mut self) -> Result<()> {
        while self.parts.len() > self.parts_max
            && let Some(last) = self.parts.keys().next_back().copied()
        {
            if last.ballot == *self.batch.start() {
                return Err(Error::invalid("too many partitions are written with one ballot"));
            }
            self.parts.split_off(&Part::first_of(last.ballot));
            self.batch = *self.batch.start()..=last.ballot - 1;
        }
        Ok(())
    }

    fn add_mutation(&mut self, bytes: &[u8]) -> Result<()> {
        let (stamp, unstamped) = split_stamp(bytes)?;
        if stamp.micros > *self.ballots.end() {
            return Ok(());
        }
        let mutation = MutationRef::parse(unstamped)?;
        for update in mutation.tables() {
            let update = update?;
            let part = Part::new(stamp.micros, update.table(), mutation.key());
            if self.mention(stamp.micros)
                && let Some(state) = self.parts.get_mut(&part)
                && !state.has_commit
                && state.is_commit(unstamped)
            {
                state.has_commit = true;
                state.has_data = true;
            }
            for_each_timestamp(&update, |timestamp, is_live| {
                if is_live
                    && timestamp != stamp.micros
                    && self.mention(timestamp)
                    && let Some(state) = self.parts.get_mut(&Part { ballot: timestamp, ..part })
                {
                    state.has_data = true;
                }
                if may_be_read_repair(stamp, timestamp) {
                    self.add_possible_copy(&part, timestamp);
                }
            })?;
        }
        Ok(())
    }

    /// Notes that a read repair of the partition of `part` has `timestamp`.
    fn add_possible_copy(&mut self, part: &Part, timestamp: i64) {
        let near = Part::near(timestamp);
        let first = near.start.ballot.max(*self.ballots.start());
        let last = near.end.ballot.min(*self.ballots.end());
        if first > last {
            return;
        }
        self.mention(first);
        self.mention(last);
        for (other, state) in self.parts.range_mut(near) {
            state.may_be_copied |=
                other.has_partition_of(part) && state.may_have_written(other.ballot, timestamp);
        }
    }

    fn finish_batch(&mut self) -> Result<()> {
        let parts = std::mem::take(&mut self.parts);
        self.scope = Scope::default();
        let mut incomplete = BTreeSet::new();
        for state in parts.values() {
            if !state.has_commit {
                incomplete.extend(state.decision);
            }
        }
        let Unfinished { completed, omitted } = &mut self.unfinished;
        for state in parts.values().filter(|state| state.has_data) {
            completed.extend(state.decision.filter(|id| incomplete.contains(id)));
        }
        for (part, state) in parts {
            let is_left_out = match state.decision {
                Some(id) => incomplete.contains(&id) && !completed.contains(&id),
                None => true,
            };
            if is_left_out && (state.has_commit || state.may_be_copied) {
                omitted.insert(part, state);
            }
        }
        if completed.len() + omitted.len() > self.parts_max {
            return Err(Error::invalid("too many transactions are unfinished"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
