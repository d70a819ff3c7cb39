//! The manifest's state: the result of applying all edits.

use std::collections::BTreeSet;
use std::sync::Arc;

use rpds::RedBlackTreeMapSync;

use helenus_platform::invariant;

use super::edit::{ClockDoubt, Edit, LateTombstones, LateWrites, PendingCleanup, TableEdit};
use super::intervals::IntervalSet;
use crate::model::{KeyspaceId, LogPosition, SsTableId, TableId, Token, TokenRanges};
use crate::sstable::SsTableProperties;

/// The persistent metadata of a data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ManifestState {
    /// First half of the ids of all SSTables written here.
    pub(crate) instance: [u8; 8],
    /// SSTable sequence numbers below this may be in use.
    pub(crate) reserved_id_limit: u64,
    /// Latest trusted wall clock, seconds since the epoch; 0 if none was recorded.
    pub(crate) trusted_time: i64,
    /// `None` until the engine may record its purge state.
    pub(crate) clock_doubt: Option<ClockDoubt>,
    /// Whether the commit log has been created.
    pub(crate) has_log: bool,
    /// Position up to which the commit log is known to be durable.
    pub(crate) log_durable: LogPosition,
    /// The commit log's files at the last clean shutdown. Cleared on open.
    pub(crate) log_files: Vec<String>,
    /// Base positions of recycled segments that live segments may still name as their predecessor.
    pub(crate) log_gaps: BTreeSet<LogPosition>,
    /// Live tables.
    pub(crate) tables: RedBlackTreeMapSync<TableId, Arc<TableState>>,
    /// Dropped tables, with the log position of the drop.
    pub(crate) dropped: RedBlackTreeMapSync<TableId, LogPosition>,
}

/// The metadata of a live table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableState {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) created_at: LogPosition,
    /// Records that end at or before this position were truncated.
    pub(crate) truncated_at: LogPosition,
    /// Log intervals that replay must not apply again.
    pub(crate) flushed_intervals: IntervalSet,
    /// Live SSTables.
    pub(crate) sstables: RedBlackTreeMapSync<SsTableId, SsTableState>,
    /// Corrupt SSTables that were removed from the table.
    pub(crate) quarantined: BTreeSet<SsTableId>,
    /// Cleanups whose data may still be in SSTables or the log, oldest first.
    pub(crate) cleanups: Vec<PendingCleanup>,
    pub(crate) late_tombstones: LateTombstones,
    pub(crate) late_writes: LateWrites,
    /// The earliest request time that the table accepted at its last compaction, in microseconds
    /// since the Unix epoch.
    pub(crate) purge_horizon: Option<i64>,
    /// Token ranges that lost data to corruption.
    pub(crate) incomplete: TokenRanges,
}

impl TableState {
    fn apply(&mut self, edit: &TableEdit) -> Result<(), &'static str> {
        match edit {
            TableEdit::Create { .. } | TableEdit::Drop(_) => {
                unreachable!("the manifest applies it")
            }
            TableEdit::Truncate { position, sstables } => {
                self.truncated_at = self.truncated_at.max(*position);
                self.flushed_intervals.insert(LogPosition(0), *position);
                self.incomplete = TokenRanges::default();
                for id in sstables {
                    if !self.sstables.remove_mut(id) {
                        return Err("truncation of an unknown SSTable");
                    }
                }
            }
            TableEdit::Cleanup(cleanup) => self.cleanups.push(cleanup.clone()),
            TableEdit::CleanupComplete(end) => self.cleanups.retain(|other| other.position > *end),
            TableEdit::LateTombstones(late) => {
                let stored = &mut self.late_tombstones;
                stored.repair_started_at = stored.repair_started_at.max(late.repair_started_at);
                stored.arrivals.clone_from(&late.arrivals);
            }
            TableEdit::LateWrites(late) => self.late_writes.clone_from(late),
            TableEdit::RepairStarted(seconds) => {
                let stored = &mut self.late_tombstones;
                stored.repair_started_at = stored.repair_started_at.max(*seconds);
            }
            TableEdit::IncompleteRanges(tokens) => self.incomplete = TokenRanges::new(tokens),
            &TableEdit::AddSsTable { id, file_bytes } => {
                let sstable = SsTableState { file_bytes, tokens: None, properties: None };
                if self.sstables.contains_key(&id) {
                    return Err("SSTable added twice");
                }
                self.sstables.insert_mut(id, sstable);
            }
            TableEdit::RemoveSsTable(id) => {
                if !self.sstables.remove_mut(id) {
                    return Err("removal of an unknown SSTable");
                }
            }
            TableEdit::SsTableTokens(id, tokens) => {
                let sstable = self.sstables.get_mut(id);
                sstable.ok_or("token range for an unknown SSTable")?.tokens = Some(*tokens);
            }
            // A manifest snapshot has no `AddSsTable` edit for a quarantined SSTable, so it may be
            // absent.
            TableEdit::Quarantine(id) => {
                self.sstables.remove_mut(id);
                self.quarantined.insert(*id);
            }
            TableEdit::FlushedInterval(start, end) => self.flushed_intervals.insert(*start, *end),
            TableEdit::PurgeHorizon(micros) => self.purge_horizon = Some(*micros),
        }
        Ok(())
    }

    /// Returns whether a pending cleanup affects the SSTable.
    pub(crate) fn needs_cleanup(&self, file: SsTableId) -> bool {
        self.cleanups.iter().any(|cleanup| cleanup.sstables.contains(&file))
    }

    /// Returns the highest log position of a pending cleanup.
    pub(crate) fn last_cleanup_position(&self) -> LogPosition {
        self.cleanups.iter().map(|cleanup| cleanup.position).max().unwrap_or(LogPosition::START)
    }
}

/// The manifest's metadata for a live SSTable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SsTableState {
    pub(crate) file_bytes: u64,
    /// Tokens of the first and last partition, if recorded.
    pub(crate) tokens: Option<(Token, Token)>,
    /// Absent if release 0.9.0 added the file, until the next commit records them.
    pub(crate) properties: Option<Arc<SsTableProperties>>,
}

impl ManifestState {
    /// Returns the token ranges to remove from an SSTable.
    pub(crate) fn cleanup_ranges_in_sstable(&self, table: TableId, file: SsTableId) -> TokenRanges {
        let cleanups =
            self.cleanups(table).iter().filter(|cleanup| cleanup.sstables.contains(&file));
        cleanups.flat_map(|cleanup| cleanup.tokens.iter().copied()).collect()
    }

    /// Returns the token ranges to remove from a memtable that ends at `end`.
    pub(crate) fn cleanup_ranges_in_log(&self, table: TableId, end: LogPosition) -> TokenRanges {
        let cleanups = self.cleanups(table).iter().filter(|cleanup| end <= cleanup.position);
        cleanups.flat_map(|cleanup| cleanup.tokens.iter().copied()).collect()
    }

    fn cleanups(&self, table: TableId) -> &[PendingCleanup] {
        self.tables.get(&table).map_or(&[], |table| &table.cleanups)
    }

    /// Applies one edit. Fails with a description if it conflicts with the state.
    pub(crate) fn apply(&mut self, edit: &Edit) -> Result<(), &'static str> {
        match edit {
            Edit::Instance(instance) => self.instance = *instance,
            Edit::ReserveIds(next) => self.reserved_id_limit = self.reserved_id_limit.max(*next),
            Edit::TrustedTime(seconds) => self.trusted_time = self.trusted_time.max(*seconds),
            Edit::ClockDoubt(doubt) => self.clock_doubt = Some(*doubt),
            Edit::LogCreated => self.has_log = true,
            Edit::LogClosed(files) => self.log_files.clone_from(files),
            Edit::LogGaps(positions) => self.log_gaps.clone_from(positions),
            Edit::LogDurable(position) => self.log_durable = self.log_durable.max(*position),
            Edit::SsTableProperties(properties) => self.set_properties(properties),
            Edit::Table(table, TableEdit::Create { keyspace, position }) => {
                if self.tables.contains_key(table) || self.dropped.contains_key(table) {
                    return Err("table created twice");
                }
                let state = TableState {
                    keyspace: *keyspace,
                    created_at: *position,
                    truncated_at: LogPosition(0),
                    flushed_intervals: IntervalSet::default(),
                    sstables: RedBlackTreeMapSync::default(),
                    quarantined: BTreeSet::new(),
                    cleanups: Vec::new(),
                    late_tombstones: LateTombstones::default(),
                    late_writes: LateWrites::new(),
                    purge_horizon: None,
                    incomplete: TokenRanges::default(),
                };
                self.tables.insert_mut(*table, Arc::new(state));
            }
            Edit::Table(table, TableEdit::Drop(position)) => {
                self.tables.remove_mut(table);
                self.dropped.insert_mut(*table, *position);
            }
            Edit::Table(table, TableEdit::RepairStarted(_)) if self.dropped.contains_key(table) => {
            }
            Edit::Table(table, edit) => self.table_mut(table)?.apply(edit)?,
        }
        Ok(())
    }

    /// Checks what must hold once a commit of `edits` has turned `previous` into this state.
    pub(super) fn check_successor_of(&self, previous: &ManifestState, edits: &[Edit]) {
        invariant!(self.reserved_id_limit >= previous.reserved_id_limit, "ids are never reused");
        invariant!(self.log_durable >= previous.log_durable, "a durable log stays durable");
        debug_assert!(self.trusted_time >= previous.trusted_time, "trusted time never goes back");
        for edit in edits {
            let &Edit::Table(table, ref edit) = edit else { continue };
            match *edit {
                TableEdit::FlushedInterval(start, end) => {
                    invariant!(
                        start >= end || self.covers(table, start, end),
                        "replay skips flushed records"
                    );
                }
                TableEdit::Truncate { position, .. } => {
                    invariant!(
                        position == LogPosition::START
                            || self.covers(table, LogPosition::START, position),
                        "replay skips truncated records"
                    );
                }
                TableEdit::Create { .. } | TableEdit::Drop(_) => {
                    invariant!(
                        self.tables.contains_key(&table) != self.dropped.contains_key(&table),
                        "a table is either live or dropped"
                    );
                }
                TableEdit::AddSsTable { id, .. } if let Some(table) = self.tables.get(&table) => {
                    debug_assert!(
                        !(table.quarantined.contains(&id) && table.sstables.contains_key(&id)),
                        "a quarantined SSTable never returns under its id"
                    );
                }
                _ => {}
            }
        }
    }

    /// Checks that a new manifest file, which starts with [`Self::snapshot`], loses nothing.
    pub(super) fn check_snapshot(&self) {
        let mut rebuilt = ManifestState::default();
        for edit in self.snapshot() {
            let result = rebuilt.apply(&edit);
            debug_assert_eq!(result, Ok(()), "a snapshot's edits are in a valid order");
        }
        debug_assert!(rebuilt.tables == self.tables, "a snapshot holds every table's whole state");
        debug_assert!(rebuilt.dropped == self.dropped, "a snapshot remembers the dropped tables");
    }

    fn set_properties(&mut self, properties: &Arc<SsTableProperties>) {
        let header = properties.header();
        if let Ok(table) = self.table_mut(&header.table)
            && let Some(sstable) = table.sstables.get_mut(&header.id)
        {
            sstable.properties = Some(properties.clone());
        }
    }

    fn table_mut(&mut self, table: &TableId) -> Result<&mut TableState, &'static str> {
        self.tables.get_mut(table).map(Arc::make_mut).ok_or("edit for an unknown table")
    }

    /// Returns the edits that rebuild this state from scratch.
    pub(crate) fn snapshot(&self) -> Vec<Edit> {
        let mut edits = vec![
            Edit::Instance(self.instance),
            Edit::ReserveIds(self.reserved_id_limit),
            Edit::TrustedTime(self.trusted_time),
        ];
        edits.extend(self.clock_doubt.map(Edit::ClockDoubt));
        if self.has_log {
            edits.push(Edit::LogCreated);
            edits.push(Edit::LogDurable(self.log_durable));
            edits.push(Edit::LogClosed(self.log_files.clone()));
            edits.push(Edit::LogGaps(self.log_gaps.clone()));
        }
        for (&table, state) in &self.tables {
            let edit = |edit| Edit::Table(table, edit);
            edits.push(edit(TableEdit::Create {
                keyspace: state.keyspace,
                position: state.created_at,
            }));
            if state.truncated_at > LogPosition(0) {
                let position = state.truncated_at;
                edits.push(edit(TableEdit::Truncate { position, sstables: Vec::new() }));
            }
            for (start, end) in state.flushed_intervals.iter() {
                edits.push(edit(TableEdit::FlushedInterval(start, end)));
            }
            for (&id, &SsTableState { file_bytes, tokens, ref properties }) in &state.sstables {
                edits.push(edit(TableEdit::AddSsTable { id, file_bytes }));
                edits.extend(tokens.map(|tokens| edit(TableEdit::SsTableTokens(id, tokens))));
                edits.extend(properties.clone().map(Edit::SsTableProperties));
            }
            edits.extend(state.quarantined.iter().map(|&id| edit(TableEdit::Quarantine(id))));
            edits.extend(state.cleanups.iter().cloned().map(TableEdit::Cleanup).map(edit));
            if state.late_tombstones != LateTombstones::default() {
                edits.push(edit(TableEdit::LateTombstones(state.late_tombstones.clone())));
            }
            if !state.late_writes.is_empty() {
                edits.push(edit(TableEdit::LateWrites(state.late_writes.clone())));
            }
            edits.extend(state.purge_horizon.map(|micros| edit(TableEdit::PurgeHorizon(micros))));
            if !state.incomplete.is_empty() {
                edits.push(edit(TableEdit::IncompleteRanges(state.incomplete.to_vec())));
            }
        }
        for (&table, &position) in &self.dropped {
            edits.push(Edit::Table(table, TableEdit::Drop(position)));
        }
        edits
    }

    /// Returns the highest log position referenced by the manifest.
    pub(crate) fn last_position(&self) -> LogPosition {
        let tables = self.tables.values().map(|table| {
            let flushed_end =
                table.flushed_intervals.iter().map(|(_, end)| end).max().unwrap_or_default();
            let changed_at = table.truncated_at.max(table.created_at);
            flushed_end.max(changed_at).max(table.last_cleanup_position())
        });
        let positions = tables.chain(self.dropped.values().copied()).chain([self.log_durable]);
        positions.max().unwrap_or_default()
    }

    /// Returns whether replay must skip the updates to `table` in records within `(start, end)`.
    pub(crate) fn covers(&self, table: TableId, start: LogPosition, end: LogPosition) -> bool {
        match self.tables.get(&table) {
            Some(state) => state.flushed_intervals.covers(start, end),
            None => self.dropped.contains_key(&table),
        }
    }

    /// Returns whether replay must skip a partition of a record that ends at `end`.
    pub(crate) fn is_cleaned_up(&self, table: TableId, token: Token, end: LogPosition) -> bool {
        let cleanups = self.cleanups(table).iter().filter(|cleanup| end <= cleanup.position);
        let mut ranges = cleanups.flat_map(|cleanup| &cleanup.tokens);
        ranges.any(|(first, last)| *first <= token && token <= *last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: TableId = TableId(1);

    fn state(edits: &[Edit]) -> ManifestState {
        let mut state = ManifestState::default();
        for edit in edits.iter() {
            state.apply(edit).unwrap();
        }
        state
    }

    fn create() -> Edit {
        Edit::Table(TABLE, TableEdit::Create { keyspace: KeyspaceId(1), position: LogPosition(5) })
    }

    fn add(n: u8) -> Edit {
        Edit::Table(TABLE, TableEdit::AddSsTable { id: SsTableId([n; 16]), file_bytes: 10 })
    }

    #[test]
    fn snapshot_rebuilds_state() {
        let original = state(&[
            Edit::Instance([3; 8]),
            Edit::ReserveIds(7),
            Edit::TrustedTime(99),
            Edit::ClockDoubt(ClockDoubt { confirmed: 9, until: 999, new_until: 5 }),
            Edit::LogCreated,
            Edit::LogDurable(LogPosition(4711)),
            Edit::LogClosed(vec!["segment".to_owned()]),
            Edit::LogGaps(BTreeSet::from([LogPosition(3)])),
            create(),
            Edit::Table(TABLE, TableEdit::PurgeHorizon(88)),
            add(1),
            add(2),
            add(3),
            Edit::Table(
                TABLE,
                TableEdit::SsTableTokens(SsTableId([2; 16]), (Token(-4), Token(i64::MAX))),
            ),
            Edit::Table(TABLE, TableEdit::Quarantine(SsTableId([3; 16]))),
            Edit::Table(
                TABLE,
                TableEdit::Truncate {
                    position: LogPosition(50),
                    sstables: vec![SsTableId([1; 16])],
                },
            ),
            Edit::Table(TABLE, TableEdit::FlushedInterval(LogPosition(60), LogPosition(70))),
            Edit::Table(
                TABLE,
                TableEdit::LateTombstones(LateTombstones {
                    repair_started_at: 9,
                    arrivals: vec![(8, 1)],
                }),
            ),
            Edit::Table(TABLE, TableEdit::IncompleteRanges(vec![(Token(1), Token(2))])),
            cleanup_edit(61, &[]),
            cleanup_edit(65, &[(5, 9)]),
            Edit::Table(TABLE, TableEdit::CleanupComplete(LogPosition(61))),
            Edit::Table(TableId(2), TableEdit::Drop(LogPosition(3))),
        ]);
        assert_eq!(state(&original.snapshot()), original);
    }

    #[test]
    fn conflicting_edits_are_rejected() {
        let mut state = state(&[create(), add(1)]);
        assert!(state.apply(&create()).is_err());
        assert!(state.apply(&add(1)).is_err());
        let remove = Edit::Table(TABLE, TableEdit::RemoveSsTable(SsTableId([9; 16])));
        assert!(state.apply(&remove).is_err());
        let drop = Edit::Table(TABLE, TableEdit::Drop(LogPosition(9)));
        state.apply(&drop).unwrap();
        assert!(state.apply(&create()).is_err());
    }

    /// Returns a cleanup that affects SSTable 5.
    fn cleanup_edit(position: u64, tokens: &[(i64, i64)]) -> Edit {
        let tokens = tokens.iter().map(|(first, last)| (Token(*first), Token(*last))).collect();
        let sstables = vec![SsTableId([5; 16])];
        Edit::Table(
            TABLE,
            TableEdit::Cleanup(PendingCleanup {
                position: LogPosition(position),
                tokens,
                sstables,
            }),
        )
    }

    #[test]
    fn cleanup_applies_only_to_earlier_data() {
        let mut state = state(&[create(), cleanup_edit(50, &[(5, 9), (20, 20)])]);
        // After a power loss, new positions must follow the cleanup, or it would apply to new
        // records.
        assert_eq!(state.last_position(), LogPosition(50));
        let is_removed = |state: &ManifestState, token, end| {
            state.is_cleaned_up(TABLE, Token(token), LogPosition(end))
        };
        assert!(is_removed(&state, 5, 50) && is_removed(&state, 20, 1));
        assert!(!is_removed(&state, 5, 51) && !is_removed(&state, 10, 50));
        let range_count = |id| state.cleanup_ranges_in_sstable(TABLE, SsTableId([id; 16])).len();
        assert_eq!([4, 5, 6].map(range_count), [0, 2, 0]);
        state.apply(&Edit::Table(TABLE, TableEdit::CleanupComplete(LogPosition(50)))).unwrap();
        assert!(!is_removed(&state, 5, 50));
    }

    #[test]
    fn truncation_covers_earlier_records() {
        let mut state = state(&[create()]);
        let position = LogPosition(50);
        state
            .apply(&Edit::Table(TABLE, TableEdit::Truncate { position, sstables: Vec::new() }))
            .unwrap();
        assert!(state.covers(TABLE, LogPosition(10), LogPosition(50)));
        assert!(!state.covers(TABLE, LogPosition(40), LogPosition(51)));
        assert!(!state.covers(TableId(9), LogPosition(0), LogPosition(1)));
    }
}
