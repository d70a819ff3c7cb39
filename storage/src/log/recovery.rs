//! Startup recovery: finds the end of the log and distinguishes a torn tail from corruption.
//!
//! Each group header records the durable position at the time it was written. Let D be the highest
//! such position in any intact header. Everything below D was synced, so missing or invalid data
//! there is corruption. Nothing at or above D was guaranteed to survive a power loss, so the first
//! missing or invalid group there is the torn tail, and everything after it is dropped.
//!
//! The decision is persisted in an order that lets an interrupted recovery reach the same result:
//! 1. Create a new segment, which records a base above every position ever issued.
//! 2. Retire the segments after the torn tail, newest first, so that none loses its predecessor.
//! 3. Rewrite and sync the retained data above D. It may exist only in the page cache, and after a
//!    failed sync the kernel marks such pages clean, so a sync alone would not persist them.
//! 4. Seal the torn segment and truncate it after the seal.
//!
//! Two cases count as corruption even above D: a group with a single flipped bit, which a torn
//! write cannot produce (`chain::find_bit_flip`), and a missing predecessor segment that was not
//! recycled.
//!
//! Segments are preallocated before they are renamed into place, so a short unsealed segment was
//! truncated externally. That is corruption regardless of D.
//!
//! Recovery never changes existing records or appends records to an old segment. It therefore
//! encrypts nothing: step 3 writes the same ciphertext again, and a seal has no records.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::BTreeSet;
use std::sync::Arc;

use super::chain::{
    GroupScan, find_bit_flip, first_torn_group, open_segment, read_segment, scan_groups,
};
use super::format::GroupHeader;
use super::options::{LogOptions, SEGMENT_BYTES_MIN};
use super::segment::{Segment, SegmentStore, segment_name};
use crate::error::{Error, ErrorKind, Result};
use crate::model::LogPosition;

/// A segment that belongs to the log, up to `end`.
pub(crate) struct RetainedSegment {
    pub(crate) segment: Arc<Segment>,
    /// Log position just past its last used byte.
    pub(crate) end: u64,
}

/// The result of recovery.
pub(crate) struct RecoveredLog {
    /// A fresh, empty segment.
    pub(crate) active: Arc<Segment>,
    /// Segments to be replayed, in order.
    pub(crate) retained: Vec<RetainedSegment>,
    /// Corruption that the options allowed recovery to skip.
    pub(crate) skipped_errors: Vec<Error>,
    /// The position at which the log of the previous run ends.
    pub(crate) end: u64,
    /// The same, without a last segment that is empty.
    pub(crate) data_end: u64,
}

struct ScannedSegment {
    segment: Arc<Segment>,
    chain: GroupScan,
}

/// The segments to retain, drop and seal.
struct RecoveryPlan {
    retained: Vec<RetainedSegment>,
    dropped: Vec<Arc<Segment>>,
    /// The unsealed segment and its end position.
    torn: Option<(Arc<Segment>, u64)>,
    end: u64,
}

/// The corruption that the options allow recovery to skip.
struct SkippedErrors {
    is_allowed: bool,
    errors: Vec<Error>,
}

impl SkippedErrors {
    /// Records `error`, or returns it if it may not be skipped.
    fn skip(&mut self, error: Error) -> Result<()> {
        if !self.is_allowed || error.kind() != ErrorKind::Corrupt {
            return Err(error);
        }
        self.errors.push(error);
        Ok(())
    }
}

/// Finds the end of the log and creates a new segment after it.
pub(crate) fn recover(store: &SegmentStore, options: &LogOptions) -> Result<RecoveredLog> {
    let mut skipped = SkippedErrors { is_allowed: options.skip_corrupt, errors: Vec::new() };
    let mut scanned = Vec::new();
    let mut bytes = Vec::new();
    let mut unreadable = BTreeSet::new();
    let mut next_base = options.min_position.0;
    for base in store.scan()? {
        match open_segment(store, base) {
            Ok(segment) => {
                next_base = next_base.max(segment.limit());
                read_segment(&segment, &mut bytes)?;
                let chain = scan_groups(&segment.header, segment.salt, &bytes);
                scanned.push(ScannedSegment { segment, chain });
            }
            Err(error) => {
                skipped.skip(error)?;
                next_base = next_base.max(base.saturating_add(options.segment_bytes));
                store.retire(&store.dir.join(segment_name(base)), base, true)?;
                unreadable.insert(base);
            }
        }
    }
    for error in find_lost_segments(store, options, &scanned, &unreadable) {
        skipped.skip(error)?;
    }
    let recorded_durable = scanned.iter().map(|scanned| scanned.chain.durable).max().unwrap_or(0);
    let end = scanned.iter().map(|scanned| scanned.chain.end).max().unwrap_or(0);
    let durable = recorded_durable.max(options.durable_position.0);
    let mut missing_tail = None;
    if end < options.durable_position.0 {
        let message = format!(
            "the commit log ends at position {end} but was durable up to {durable}: a \
             segment is missing or corrupt"
        );
        let last_path =
            scanned.last().map_or(store.dir.as_path(), |last_scanned| &last_scanned.segment.path);
        let error = Error::corrupt(message).at_file(last_path, None);
        if !options.skip_corrupt {
            return Err(error);
        }
        missing_tail = Some(error);
    }
    let plan = plan_recovery(scanned, durable, &mut skipped)?;
    let mut skipped_errors = skipped.errors;
    // Any other error explains the loss more precisely.
    if skipped_errors.is_empty() {
        skipped_errors.extend(missing_tail);
    }
    let last_base = plan.retained.last().map(|retained| retained.segment.base());
    let active = match store.create(next_base, options.first_segment_bytes(), last_base) {
        // A record that does not fit goes to the next segment, once there is space for that.
        Err(error) if error.kind() == ErrorKind::DiskFull => {
            store.create(next_base, SEGMENT_BYTES_MIN, last_base)?
        }
        result => result?,
    };
    debug_assert!(
        active.base() >= options.min_position.0,
        "new records are not mistaken for flushed ones"
    );
    debug_assert!(
        plan.retained.iter().all(|retained| retained.segment.limit() <= active.base()),
        "the new segment lies above every position ever issued"
    );
    for segment in plan.dropped.iter().rev() {
        store.retire(&segment.path, segment.base(), false)?;
    }
    for retained in plan.retained.iter().filter(|retained| retained.end > durable) {
        rewrite(retained, durable, &mut bytes)?;
    }
    if let Some((segment, end)) = &plan.torn {
        seal(segment, *end)?;
    }
    let end = plan.end.max(options.min_position.0);
    let data_end = plan.retained.last().map_or(0, |last| last.end).max(options.min_position.0);
    Ok(RecoveredLog { active, retained: plan.retained, skipped_errors, end, data_end })
}

/// Returns an error for each predecessor segment that is missing but was not recycled.
fn find_lost_segments(
    store: &SegmentStore,
    options: &LogOptions,
    scanned: &[ScannedSegment],
    unreadable: &BTreeSet<u64>,
) -> Vec<Error> {
    let Some(gaps) = &options.gaps else { return Vec::new() };
    let present: BTreeSet<u64> = scanned.iter().map(|scanned| scanned.segment.base()).collect();
    let predecessors = scanned.iter().filter_map(|scanned| scanned.segment.previous());
    let is_lost = |base: &u64| {
        !present.contains(base) && !unreadable.contains(base) && !gaps.contains(&LogPosition(*base))
    };
    let missing_error = |base| {
        let message = "a commit log segment is missing but its successor exists";
        Error::corrupt(message).at_file(&store.dir.join(segment_name(base)), None)
    };
    predecessors.filter(is_lost).map(missing_error).collect()
}

fn plan_recovery(
    scanned: Vec<ScannedSegment>,
    durable: u64,
    skipped: &mut SkippedErrors,
) -> Result<RecoveryPlan> {
    let mut plan = RecoveryPlan { retained: Vec::new(), dropped: Vec::new(), torn: None, end: 0 };
    let mut found_end = false;
    let mut bytes = Vec::new();
    for ScannedSegment { segment, chain } in scanned {
        if found_end {
            plan.dropped.push(segment);
            continue;
        }
        if !chain.sealed && (chain.end < durable || chain.is_truncated) {
            // Replay resynchronizes at the next intact group.
            skipped.skip(segment.corruption_error(chain.reason, chain.end))?;
            plan.end = segment.limit();
            plan.retained.push(RetainedSegment { end: segment.limit(), segment });
            continue;
        }
        let mut end = chain.end;
        if end > durable {
            read_segment(&segment, &mut bytes)?;
            let torn_position = first_torn_group(&segment, &mut bytes, durable);
            if let Some(torn_position) = torn_position {
                found_end = true;
                end = torn_position;
            }
        }
        plan.end = end;
        if !chain.sealed || found_end {
            found_end = true;
            read_segment(&segment, &mut bytes)?;
            let offset = usize::try_from(end - segment.base()).unwrap_or(usize::MAX);
            if let Some(flip_position) = find_bit_flip(&segment, &bytes, offset) {
                let message = "bit flip in the last written group; subsequent records are lost";
                skipped.skip(segment.corruption_error(message, flip_position))?;
            }
            if end == segment.data_start() {
                plan.dropped.push(segment);
                continue;
            }
            plan.torn = Some((segment.clone(), end));
        }
        plan.retained.push(RetainedSegment { segment, end });
    }
    debug_assert!(
        plan.dropped.first().is_none_or(|dropped| plan
            .retained
            .iter()
            .all(|retained| retained.segment.base() < dropped.base())),
        "recovery retains a prefix of the log"
    );
    debug_assert!(
        plan.torn.as_ref().is_none_or(|(torn, _)| plan
            .retained
            .last()
            .is_some_and(|last| Arc::ptr_eq(&last.segment, torn))),
        "nothing is replayed after the torn tail"
    );
    Ok(plan)
}

/// Rewrites and syncs the retained data above `durable`, regardless of earlier sync failures.
fn rewrite(unsynced: &RetainedSegment, durable: u64, bytes: &mut Vec<u8>) -> Result<()> {
    let segment = &unsynced.segment;
    read_segment(segment, bytes)?;
    let start_offset = durable.max(segment.data_start()) - segment.base();
    let end_offset = (unsynced.end - segment.base()).min(bytes.len() as u64);
    let unsynced = bytes.get(start_offset as usize..end_offset as usize).unwrap_or_default();
    let result =
        segment.file.write_all_at(start_offset, unsynced).and_then(|()| segment.file.sync_data());
    result.map_err(|error| Error::io("rewriting a commit log segment", &segment.path, error))
}

/// Seals a segment at `end`. The seal declares all earlier data durable, so it must be synced
/// already.
fn seal(segment: &Segment, end: u64) -> Result<()> {
    debug_assert!(end > segment.data_start(), "an empty torn segment is dropped, not sealed");
    let header = GroupHeader { length: 0, position: end, durable: end, records: 0, is_seal: true };
    let offset = end - segment.base();
    let encoded = header.encode(segment.salt);
    // Sync before truncating: only a durably sealed file may be shorter than its capacity.
    let io_error = |error| Error::io("sealing a torn commit log segment", &segment.path, error);
    segment.file.write_all_at(offset, &encoded).map_err(io_error)?;
    segment.file.sync_data().map_err(io_error)?;
    segment.file.set_len(offset + encoded.len() as u64).map_err(io_error)
}
