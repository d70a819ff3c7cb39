//! Merges sources into new files, in slices of work: what flush and compaction have in common.

use std::sync::Arc;

use super::output::Output;
use super::purge::Purge;
use crate::error::{Error, Result};
use crate::manifest::TokenRanges;
use crate::memtable::{MemPartition, Memtable};
use crate::model::{
    Deletion, DroppedColumns, PartitionBound, PartitionHead, PartitionKey, PositionRange, RowRef,
    Slice, Token, Unfiltered, UnfilteredRef, lives_for_ever, purge_row,
};
use crate::read::{Access, BlockList, Budget, Merge, Next, PartitionWalk, Source, Step, Walk};
use crate::sstable::BlockAccess;

/// A rewriting in progress.
pub(crate) struct Rewrite {
    /// What is flushed, if this is a flush: then nothing is merged with it and nothing purged.
    drain: Option<Drain>,
    walk: PartitionWalk,
    merge: Merge,
    pub(crate) output: Output,
    current: Option<Current>,
    /// Everything before this has been rewritten.
    bound: PartitionBound,
    scratch: Vec<u8>,
    /// For each source the tokens of partitions that are left out; empty if nothing is.
    discarded: Vec<TokenRanges>,
    dropped_columns: DroppedColumns,
    /// Rows of which nothing was left.
    pub(crate) dropped: u64,
}

/// The partitions of a memtable that nobody writes to any more, taken several at a time.
struct Drain {
    memtable: Arc<Memtable>,
    /// Those that come next, the first one last.
    ahead: Vec<MemPartition>,
    /// Behind the last one of `ahead`.
    bound: PartitionBound,
}

impl Drain {
    fn next(&mut self) -> Option<MemPartition> {
        if self.ahead.is_empty() {
            self.memtable.next_partitions(&self.bound, &mut self.ahead, 64);
            self.bound = PartitionBound::AfterKey(self.ahead.first()?.key());
        }
        self.ahead.pop()
    }
}

/// The partition that is being rewritten.
struct Current {
    head: PartitionHead,
    /// What may be purged of it; found out when there is anything that might be.
    purge: Option<Purge>,
    /// The output knows of it. A partition of which nothing is left is never begun.
    is_begun: bool,
    /// The range deletion in force in the output.
    open: Deletion,
}

impl Rewrite {
    /// A merge of all that the sources hold.
    pub(crate) fn new(sources: Vec<Source>, output: Output, dropped: &DroppedColumns) -> Rewrite {
        let mut rewrite = Rewrite::over(None, output);
        rewrite.dropped_columns = dropped.purgeable();
        rewrite.walk.begin_all(sources);
        rewrite
    }

    /// The same without partitions of these tokens in each source.
    pub(crate) fn without(mut self, discarded: Vec<TokenRanges>) -> Rewrite {
        if discarded.iter().any(|tokens| !tokens.is_empty()) {
            self.discarded = discarded;
        }
        self
    }

    /// The flush of a memtable that nobody writes to any more.
    pub(crate) fn flush(memtable: Arc<Memtable>, output: Output) -> Rewrite {
        let drain = Drain { memtable, ahead: Vec::new(), bound: PartitionBound::Min };
        Rewrite::over(Some(drain), output)
    }

    fn over(drain: Option<Drain>, output: Output) -> Rewrite {
        Rewrite {
            drain,
            walk: PartitionWalk::default(),
            merge: Merge::default(),
            output,
            current: None,
            bound: PartitionBound::Min,
            scratch: Vec::new(),
            discarded: Vec::new(),
            dropped_columns: DroppedColumns::NONE,
            dropped: 0,
        }
    }

    /// Rewrites until the budget is spent; whether everything has been rewritten.
    pub(crate) fn step(
        &mut self,
        blocks: &dyn BlockAccess,
        purge_of: &dyn Fn(&PartitionKey) -> Purge,
        budget: &mut Budget,
    ) -> Result<bool> {
        while !budget.is_spent() {
            // Blocks come from an access that waits, so none is ever missing.
            let mut missing = BlockList::default();
            let mut access = Access { blocks, missing: &mut missing };
            if self.current.is_some() {
                let step = self.merge.step(&mut self.walk.sources, &mut access)?;
                self.take(step, purge_of, budget)?;
                continue;
            }
            budget.spend_row(0);
            if let Some(drain) = &mut self.drain {
                let Some(partition) = drain.next() else { return Ok(true) };
                if is_in(&self.discarded, 0, partition.key().token) {
                    continue;
                }
                if let Some((key, position, row)) = partition.single_row() {
                    budget.spend_row(row.len());
                    self.output.single_row(key, position, row)?;
                    continue;
                }
                let head = partition.head()?;
                self.walk.begin_only(Source::memtable_at(drain.memtable.clone(), partition)?);
                self.enter(head, purge_of)?;
                continue;
            }
            match self.walk.open_next(&self.bound, &PartitionBound::Max, &mut access)? {
                Walk::At if !self.discarded.is_empty() && self.is_discarded()? => {}
                Walk::At if self.pass_on(&mut access, budget)? => {}
                Walk::At => self.enter(self.walk.head()?.clone(), purge_of)?,
                Walk::End => return Ok(true),
                Walk::Missing => return Err(block_missing()),
            }
        }
        Ok(false)
    }

    /// The partition that is being rewritten, or at which that failed.
    pub(crate) fn partition(&self) -> Option<&PartitionKey> {
        self.current.as_ref().map(|current| &current.head.key)
    }

    /// Everything up to here has been rewritten.
    pub(crate) fn reached(&self) -> Option<Token> {
        match &self.bound {
            PartitionBound::AfterKey(key) => Some(key.token),
            _ => None,
        }
    }

    /// Leaves out those sources of which the partition that the walk stands on was given up; whether
    /// nothing is left of it.
    fn is_discarded(&mut self) -> Result<bool> {
        let key = self.walk.head()?.key.clone();
        let is_out = |source| is_in(&self.discarded, source, key.token);
        let is_left = matches!(self.walk.leave_out(is_out)?, Walk::At);
        if !is_left {
            self.bound = PartitionBound::AfterKey(key);
        }
        Ok(!is_left)
    }

    /// Writes the partition that the walk stands on without a merge, if only one source has it, and it
    /// is one row of which nothing may ever be purged; whether that was so.
    fn pass_on(&mut self, access: &mut Access<'_>, budget: &mut Budget) -> Result<bool> {
        if self.walk.participants.len() != 1 {
            return Ok(false);
        }
        let source = self.walk.only_participant()?;
        let is_plain = |head: &PartitionHead| head.static_row.is_none() && head.deletion.is_none();
        // Lent, since the row is where the source has it.
        let Some(head) = source.partition.take_if(|head| is_plain(head)) else { return Ok(false) };
        source.start(&PositionRange::whole(), false);
        let mut is_written = false;
        if let Next::Last(UnfilteredRef::Row { position, row }) = source.next(access)?
            && lives_for_ever(RowRef::parse(row)?, Deletion::NONE, &self.dropped_columns)?
        {
            budget.spend_row(row.len());
            self.output.single_row(head.key.as_ref(), position, row)?;
            self.bound = PartitionBound::AfterKey(head.key.clone());
            is_written = true;
        }
        source.partition = Some(head);
        if is_written {
            self.walk.pass();
        }
        Ok(is_written)
    }

    fn enter(
        &mut self,
        head: PartitionHead,
        purge_of: &dyn Fn(&PartitionKey) -> Purge,
    ) -> Result<()> {
        self.merge.set_partition_deletion(head.deletion);
        self.walk.start(&PositionRange::whole(), false);
        self.merge.begin(&self.walk.participants, false);
        let mut current = Current { head, purge: None, is_begun: false, open: Deletion::NONE };
        if current.head.static_row.is_some() || !current.head.deletion.is_none() {
            let (purge, deletion) = (current.purge(purge_of), current.head.deletion);
            if let Some(row) = current.head.static_row.take() {
                current.head.static_row = self.purged(&row, deletion, &purge)?;
            }
            current.head.deletion = purge.rest(deletion);
            if current.head.static_row.is_some() || !current.head.deletion.is_none() {
                let begun = current.begin(&mut self.output);
                // Even if that has failed: whoever asks is told at which partition.
                self.current = Some(current);
                return begun;
            }
        }
        self.current = Some(current);
        Ok(())
    }

    /// What is left of a row.
    fn purged(&mut self, row: &[u8], covering: Deletion, purge: &Purge) -> Result<Option<Slice>> {
        self.scratch.clear();
        let purges = |timestamp, time| purge.purges(timestamp, time);
        let row = RowRef::parse(row)?;
        let is_left =
            purge_row(row, covering, purge.now, &purges, &self.dropped_columns, &mut self.scratch)?;
        Ok(is_left.then(|| Slice::copy(&self.scratch)))
    }

    fn take(
        &mut self,
        step: Step,
        purge_of: &dyn Fn(&PartitionKey) -> Purge,
        budget: &mut Budget,
    ) -> Result<()> {
        let Some(current) = &mut self.current else { return Ok(()) };
        match step {
            Step::Row => {
                let row = self.merge.row();
                budget.spend_row(row.len());
                self.scratch.clear();
                let (row, covering) = (RowRef::parse(row)?, self.merge.covering());
                let is_whole = self.drain.is_some() && covering.is_none();
                let kept = if is_whole || lives_for_ever(row, covering, &self.dropped_columns)? {
                    Some(self.merge.shared_row())
                } else {
                    let purge = current.purge(purge_of);
                    let purges = |timestamp, time| purge.purges(timestamp, time);
                    purge_row(
                        row,
                        covering,
                        purge.now,
                        &purges,
                        &self.dropped_columns,
                        &mut self.scratch,
                    )?
                    .then(|| Slice::copy(&self.scratch))
                };
                if let Some(row) = kept {
                    let position = self.merge.position().clone();
                    current.begin(&mut self.output)?;
                    self.output.push(&Unfiltered::Row { position, row })?;
                } else {
                    self.dropped += 1;
                }
            }
            Step::Marker => {
                budget.spend_row(0);
                let (_, after) = self.merge.marker();
                let (before, after) = (current.open, current.purge(purge_of).rest(after));
                if before != after {
                    current.begin(&mut self.output)?;
                    current.open = after;
                    let position = self.merge.position().clone();
                    self.output.push(&Unfiltered::Marker { position, before, after })?;
                }
            }
            Step::Missing => return Err(block_missing()),
            Step::End => {
                if current.is_begun {
                    self.output.end_partition()?;
                }
                self.bound = PartitionBound::AfterKey(current.head.key.clone());
                self.current = None;
                self.walk.pass();
            }
        }
        Ok(())
    }
}

fn is_in(discarded: &[TokenRanges], source: usize, token: Token) -> bool {
    let mut ranges = discarded.get(source).into_iter().flatten();
    ranges.any(|(first, last)| *first <= token && token <= *last)
}

/// Must not happen, and must above all not look like the end of the data.
fn block_missing() -> Error {
    Error::invalid("rewriting met a block that it did not wait for")
}

impl Current {
    fn purge(&mut self, purge_of: &dyn Fn(&PartitionKey) -> Purge) -> Purge {
        let key = &self.head.key;
        *self.purge.get_or_insert_with(|| purge_of(key))
    }

    fn begin(&mut self, output: &mut Output) -> Result<()> {
        if !std::mem::replace(&mut self.is_begun, true) {
            output.partition(&self.head)?;
        }
        Ok(())
    }
}
