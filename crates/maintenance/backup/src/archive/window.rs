//! The moments to which a backup and the archive can restore each table.
//!
//! A moment is *covered* for a keyspace if the archive has its acknowledged writes, and the logged
//! batches and decisions that may write it. A table's *window* starts when the backup has finished.
//! It ends a write timeout before the first moment that is not covered, or earlier at a bulk load
//! of that table or a break in the history. The window of a single node ends just before that moment.
//! Design decision 0017 has the argument.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use helenus_cluster::placement::{Placement, SharedPlacements};
use helenus_cluster::state::ClusterState;
use helenus_cluster::transactions::TransactionPhase;
use helenus_gossip::HostId;
use helenus_schema::Table;
use helenus_storage::model::{KeyspaceId, TableId};

use super::timeline::{Timeline, apply_event, format_time};
use crate::error::Result;
use crate::manifest::{ArchiveBase, Manifest, has_required_replicas, lookback_micros, user_tables};

/// The number of nodes of its data center on which a coordinator stores a logged batch.
pub(crate) const BATCHLOG_COPIES: usize = 2;

/// A span of restorable moments, in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) first: i64,
    /// Inclusive. It precedes `first` if the window is empty.
    pub(crate) last: i64,
    /// Whether further archiving cannot extend it, whereas a new backup would open another.
    pub(crate) is_closed: bool,
}

impl Window {
    pub(crate) fn contains(&self, micros: i64) -> bool {
        (self.first..=self.last).contains(&micros)
    }

    /// Returns the first and last restorable millisecond, unless there is none.
    pub(crate) fn format(&self) -> Option<(String, String)> {
        let first = self.first.saturating_add(999).div_euclid(1000) * 1000;
        (first <= self.last).then(|| (format_time(first), format_time(self.last)))
    }
}

/// The window of a table that the backup or the later history mentions.
pub(crate) struct TableWindow {
    pub(crate) table: Arc<Table>,
    keyspace: Option<KeyspaceId>,
    /// The moments at which the table exists.
    pub(crate) lifetime: Range<i64>,
    /// The start of the first bulk load.
    loaded_at: Option<i64>,
    pub(crate) window: Window,
    /// Why the window ends where it does.
    pub(crate) cause: &'static str,
}

/// The windows of one backup.
pub(crate) struct Windows {
    /// Contains the window of every table.
    pub(crate) shared: Window,
    pub(crate) tables: BTreeMap<TableId, TableWindow>,
    /// The time by which a window ends before the first moment that is not covered.
    pub(crate) delay_micros: i64,
}

impl Windows {
    /// Returns the moments to which all the selected tables can be restored.
    pub(crate) fn intersection(&self, is_selected: impl Fn(&TableWindow) -> bool) -> Window {
        let mut window = self.shared;
        for table in self.tables.values().filter(|table| is_selected(table)) {
            window.last = window.last.min(table.window.last);
            window.is_closed |= table.window.is_closed;
        }
        window
    }
}

/// The first moments that are not covered.
#[derive(Default)]
struct Gaps {
    /// For all keyspaces, including later ones.
    shared: Option<i64>,
    keyspaces: BTreeMap<KeyspaceId, i64>,
}

impl Gaps {
    /// Returns the gap of a keyspace, or the shared one for `None`.
    fn of(&self, keyspace: Option<KeyspaceId>) -> Option<i64> {
        let own = keyspace.and_then(|id| self.keyspaces.get(&id).copied());
        own.into_iter().chain(self.shared).min()
    }

    fn earliest(&self) -> Option<i64> {
        self.keyspaces.values().copied().chain(self.shared).min()
    }
}

/// The coverage before a moment at which some node's archive ends.
struct Tail {
    /// A backup that is taken at the end needs the archive from this moment.
    start: i64,
    at_end: Gaps,
    since_start: Gaps,
}

/// Returns whether a keyspace has been covered again since `gap`, for long enough that a new backup
/// would have a window. `tails` are in descending order.
fn has_resumed(tails: &[Tail], keyspace: Option<KeyspaceId>, gap: i64) -> bool {
    let latest = tails.iter().find(|tail| tail.at_end.of(keyspace).is_none());
    latest.is_some_and(|tail| tail.start >= gap && tail.since_start.of(keyspace).is_none())
}

/// Returns whether a transaction may be unfinished in `state`.
pub(crate) fn has_transactions(state: &ClusterState) -> bool {
    state.transaction_states().any(|(_, table)| table.phase != TransactionPhase::Off)
}

impl TableWindow {
    /// Starts with an empty window, which [`Timeline::windows`] extends.
    fn new(state: &ClusterState, table: &Arc<Table>, created_at: i64) -> TableWindow {
        TableWindow {
            table: table.clone(),
            keyspace: state.schema.keyspace(&table.keyspace).map(|keyspace| keyspace.id),
            lifetime: created_at..i64::MAX,
            loaded_at: None,
            window: Window { first: 0, last: i64::MIN, is_closed: true },
            cause: "the backup does not contain it",
        }
    }
}

/// Records the tables that were created or dropped at `micros`, between `old` and `new`.
fn track_lifetimes(
    tables: &mut BTreeMap<TableId, TableWindow>,
    old: &ClusterState,
    new: &ClusterState,
    micros: i64,
) {
    for entry in new.schema.changed_tables(&old.schema) {
        match (tables.get_mut(entry.key), entry.new) {
            (Some(dropped), None) => dropped.lifetime.end = micros,
            (None, Some(table)) if entry.old.is_none() && !table.is_derived() => {
                tables.insert(table.id, TableWindow::new(new, table, micros));
            }
            _ => {}
        }
    }
}

/// What has happened since a backup.
struct Course {
    /// The metadata after the last event.
    state: ClusterState,
    tables: BTreeMap<TableId, TableWindow>,
    gaps: Gaps,
    /// Whether the cluster has had only one member, so that any prefix of its log is consistent.
    is_alone: bool,
}

impl Timeline {
    /// Returns the windows of a backup of this cluster, unless it was taken without an archive.
    pub(crate) fn windows(&self, manifest: &Manifest) -> Result<Option<Windows>> {
        let Some(base) = &manifest.archive else { return Ok(None) };
        let Course { state, mut tables, gaps, is_alone } =
            self.follow(base, base.state(&manifest.name)?)?;
        let history_end = self.history_break(base, state.epoch);
        let tails = self.tails(&state, base, gaps.earliest().unwrap_or(i64::MIN));
        let delay_micros = if is_alone { 0 } else { self.write_timeout_micros(base) };
        let keyspace_window = |keyspace: Option<KeyspaceId>| {
            let gap = gaps.of(keyspace).unwrap_or(i64::MIN);
            let end = gap.saturating_sub(delay_micros);
            let end = end.min(history_end.unwrap_or(i64::MAX));
            let is_closed = history_end.is_some() || has_resumed(&tails, keyspace, gap);
            Window { first: base.finished_at_micros, last: end.saturating_sub(1), is_closed }
        };
        let absent = manifest.absent_ids();
        for table in tables.values_mut().filter(|table| !absent.contains(table.table.id)) {
            if table.keyspace.is_some_and(|id| base.unfinished_keyspaces.contains(&id.0)) {
                table.cause = "the backup could not complete its unfinished transactions";
                continue;
            }
            table.window = keyspace_window(table.keyspace);
            table.cause = "too few nodes have archived its writes";
            let Some(loaded_at) = table.loaded_at else { continue };
            table.window.is_closed = true;
            if loaded_at <= table.window.last {
                table.window.last = loaded_at.saturating_sub(1);
                table.cause = "a restore, undrop or import has loaded data into it";
            }
        }
        Ok(Some(Windows { shared: keyspace_window(None), tables, delay_micros }))
    }

    /// Applies the history that follows `base` to its `state`.
    fn follow(&self, base: &ArchiveBase, mut state: ClusterState) -> Result<Course> {
        let mut tables = BTreeMap::new();
        for table in user_tables(&state) {
            tables.insert(table.id, TableWindow::new(&state, &table, i64::MIN));
        }
        let mut gaps = Gaps::default();
        let mut altered: BTreeSet<_> = state.previous_replication.keys().copied().collect();
        let mut since = base.replay_from_micros();
        let mut is_alone = state.members.active().count() == 1;
        for event in self.events_after(base) {
            let time = event.wall_micros.max(since);
            self.find_gaps(&state, &altered, since..time, &mut gaps);
            let next_state = match apply_event(&state, event) {
                Ok(next_state) => next_state,
                // An event from after a rollback need not apply.
                Err(_) if gaps.earliest().is_some() => {
                    gaps.shared = gaps.earliest();
                    break;
                }
                Err(error) => return Err(error),
            };
            track_lifetimes(&mut tables, &state, &next_state, time);
            for id in event.loaded_tables() {
                if let Some(table) = tables.get_mut(&id) {
                    table.loaded_at.get_or_insert(event.wall_micros);
                }
            }
            altered.extend(next_state.previous_replication.keys());
            is_alone &= next_state.members.hosts().eq(state.members.hosts());
            state = next_state;
            since = time;
        }
        self.find_gaps(&state, &altered, since..i64::MAX, &mut gaps);
        Ok(Course { state, tables, gaps, is_alone })
    }

    /// Returns the coverage, for a new backup, before each end of a node's archive after `gap`.
    fn tails(&self, state: &ClusterState, base: &ArchiveBase, gap: i64) -> Vec<Tail> {
        let altered = state.previous_replication.keys().copied().collect();
        let mut tails = Vec::new();
        for end in self.interval_ends.range(gap.saturating_add(1)..).rev().copied() {
            let start = end.saturating_sub(lookback_micros(base.write_timeout_micros));
            let mut tail = Tail { start, at_end: Gaps::default(), since_start: Gaps::default() };
            self.find_gaps(state, &altered, end - 1..end, &mut tail.at_end);
            if tail.at_end.shared.is_some() {
                continue;
            }
            self.find_gaps(state, &altered, start..end, &mut tail.since_start);
            let is_wholly_covered = tail.at_end.keyspaces.is_empty();
            tails.push(tail);
            if is_wholly_covered {
                break;
            }
        }
        tails
    }

    /// Adds the first of `moments` that is not covered to `gaps`, for each keyspace that has none.
    ///
    /// The replication of the `altered` keyspaces has changed since the backup.
    fn find_gaps(
        &self,
        state: &ClusterState,
        altered: &BTreeSet<KeyspaceId>,
        moments: Range<i64>,
        gaps: &mut Gaps,
    ) {
        if moments.is_empty() {
            return;
        }
        let start = moments.start;
        for moment in [start].into_iter().chain(self.interval_ends.range(moments).copied()) {
            if gaps.shared.is_some() {
                return;
            }
            let ring: BTreeSet<HostId> = state.ring.members().iter().map(|m| m.host_id).collect();
            let archived: BTreeSet<HostId> =
                ring.iter().copied().filter(|host| self.has_archived(host, moment)).collect();
            let may_split_batch =
                !self.accepts_partial_batches && self.may_lack_batches(state, &ring, moment);
            if archived.is_empty() || may_split_batch {
                gaps.shared = Some(moment);
            } else if archived.len() < ring.len() {
                for keyspace in uncovered_keyspaces(state, altered, &archived) {
                    gaps.keyspaces.entry(keyspace).or_insert(moment);
                }
            }
        }
    }

    pub(crate) fn has_archived(&self, host: &HostId, moment: i64) -> bool {
        self.has_host_archived(&host.to_string(), moment)
    }

    /// Returns the start of the last unbroken part of a node's archive.
    pub(crate) fn archiving_since(&self, host: &HostId) -> Option<i64> {
        let host = host.to_string();
        let until = self.rounds.get(&host)?.last()?.until;
        // The last round may have covered no time.
        let last = self.intervals.get(&host)?.last().filter(|(_, end)| *end >= until);
        Some(last.map_or(until, |(start, _)| *start))
    }

    /// Like [`Timeline::has_archived`], for the text of a host id.
    pub(crate) fn has_host_archived(&self, host: &str, moment: i64) -> bool {
        let Some(intervals) = self.intervals.get(host) else { return false };
        let index = intervals.partition_point(|(_, end)| *end <= moment);
        intervals.get(index).is_some_and(|(start, _)| *start <= moment)
    }

    /// Returns whether the nodes that have not archived `moment` may hold all copies of a batchlog
    /// entry. Any nodes of the coordinator's data center may, whichever tables the batch writes.
    fn may_lack_batches(&self, state: &ClusterState, ring: &BTreeSet<HostId>, moment: i64) -> bool {
        let mut data_centers = BTreeMap::<&str, (usize, usize)>::new();
        for member in state.members.active() {
            // A new member is registered before it runs, and uploads its first round at once.
            let intervals = self.intervals.get(&member.host_id.to_string());
            let has_started = intervals.and_then(|all| all.first()).is_some_and(|i| i.0 <= moment);
            if has_started || ring.contains(&member.host_id) {
                let (total, missing) = data_centers.entry(&member.data_center).or_default();
                *total += 1;
                *missing += usize::from(!self.has_archived(&member.host_id, moment));
            }
        }
        data_centers.into_values().any(|(total, missing)| missing >= total.min(BATCHLOG_COPIES))
    }
}

/// Returns the keyspaces of which the `archived` nodes may lack an acknowledged write, or the
/// decision of a transaction.
fn uncovered_keyspaces(
    state: &ClusterState,
    altered: &BTreeSet<KeyspaceId>,
    archived: &BTreeSet<HostId>,
) -> Vec<KeyspaceId> {
    let mut placements = SharedPlacements::new(state, HostId::NIL);
    let keyspaces = state.user_keyspaces().filter(|keyspace| !keyspace.tables.is_empty());
    let all: Vec<(KeyspaceId, Arc<Placement>)> =
        keyspaces.map(|keyspace| (keyspace.id, placements.get(keyspace))).collect();
    let mut lacking = all.clone();
    lacking.retain(|(_, placement)| !has_required_replicas(placement, archived));
    if !has_transactions(state) {
        return lacking.into_iter().map(|(id, _)| id).collect();
    }
    // The keyspaces that one transaction writes had the same replication when it began.
    let mut uncovered = Vec::new();
    for (id, placement) in &all {
        let may_share_transaction = |(other_id, other): &(KeyspaceId, Arc<Placement>)| {
            altered.contains(id)
                || altered.contains(other_id)
                || placement.is_replicated_like(other)
        };
        if lacking.iter().any(may_share_transaction) {
            uncovered.push(*id);
        }
    }
    uncovered
}
