//! Whether each materialized view is built, and the progress of the scans that maintain it.
//!
//! A *fill* scans the base table and writes pointers, and a *sweep* scans the view and deletes stale
//! ones. Each member scans its own token ranges and records them here. A scan is identified by the
//! epoch at which it started, so progress from before a restart of the scan does not count.
//!
//! A scan needs only a quorum. Before it goes without some replica of a range, it records the range
//! as *omitted*: a row that only that replica holds may then lack its pointer. A *refill* scans such
//! ranges again, from all their replicas.
//!
//! Rows that bypass the write path have no pointers. A member therefore records a [`BulkLoad`]
//! before it ingests such rows. The views of those tables are unbuilt from then on, and their fill
//! starts when the last load has ended.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_gossip::HostId;
use helenus_storage::model::{TableId, Token, TokenRanges};
use minicbor::{Decode, Encode};

use crate::change::Change;
use crate::members::MemberState;
use crate::state::ClusterState;
use crate::table_set::TableSet;

/// The number of tokens on the ring.
const TOKEN_COUNT: f64 = (1_u128 << 64) as f64;

/// The state of a new view, whose fill starts with its creation.
static NEW_VIEW: ViewBuild = ViewBuild {
    is_built: false,
    fill: ViewScan::new(0),
    sweep: None,
    lost_files: BTreeMap::new(),
    omitted: Vec::new(),
    refill: None,
};

/// The scans that maintain a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum ScanKind {
    /// Scans the base table and writes the pointer of every matching row.
    #[n(0)]
    Fill,
    /// Scans the view and deletes the pointers that match no row.
    #[n(1)]
    Sweep,
    /// A fill of the ranges in which another scan has omitted a replica. It omits none.
    #[n(2)]
    Refill,
}

impl ScanKind {
    /// Every kind.
    pub const ALL: [ScanKind; 3] = [ScanKind::Fill, ScanKind::Sweep, ScanKind::Refill];
}

/// The progress of a fill or sweep, or one member's addition to it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ViewScan {
    /// The epoch at which the scan started, or 0 for the first fill of a view.
    #[n(0)]
    pub start_epoch: u64,
    /// The inclusive ranges that are finished, sorted and disjoint.
    #[n(1)]
    pub tokens: Vec<(Token, Token)>,
    /// The pointers that a fill wrote or a sweep kept in those ranges.
    #[n(2)]
    pub live_pointers: u64,
    /// The pointers that a sweep deleted, or the rows that a fill skipped for an invalid view key.
    #[n(3)]
    pub discarded: u64,
    /// Whether a sweep kept a pointer that can become stale without another write.
    #[n(4)]
    pub needs_another: bool,
    /// The time of the latest progress, in microseconds since the Unix epoch.
    #[n(5)]
    pub updated_at_micros: i64,
}

impl ViewScan {
    /// Creates a scan without progress.
    pub const fn new(start_epoch: u64) -> ViewScan {
        ViewScan {
            start_epoch,
            tokens: Vec::new(),
            live_pointers: 0,
            discarded: 0,
            needs_another: false,
            updated_at_micros: 0,
        }
    }

    /// Returns whether the scan has covered the whole ring.
    pub fn is_complete(&self) -> bool {
        self.tokens == [TokenRanges::WHOLE_RING]
    }

    /// Returns the finished fraction of the ring, from 0 to 1.
    pub fn progress(&self) -> f64 {
        let widths = self.tokens.iter().map(|(first, last)| last.0.abs_diff(first.0) as f64);
        widths.fold(0.0, |sum, width| sum + width / TOKEN_COUNT).min(1.0)
    }

    /// Returns the tokens that are finished.
    pub fn finished(&self) -> TokenRanges {
        TokenRanges::new(&self.tokens)
    }

    /// Returns the tokens that are not finished.
    pub fn unfinished(&self) -> TokenRanges {
        TokenRanges::new(&[TokenRanges::WHOLE_RING]).difference(&self.finished())
    }

    /// Adds the ranges and counts of `other`.
    pub fn add(&mut self, other: &ViewScan) {
        self.tokens = self.finished().union(&other.finished()).to_vec();
        self.live_pointers = self.live_pointers.saturating_add(other.live_pointers);
        self.discarded = self.discarded.saturating_add(other.discarded);
        self.needs_another |= other.needs_another;
        self.updated_at_micros = self.updated_at_micros.max(other.updated_at_micros);
    }
}

/// The build state of one view.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ViewBuild {
    #[n(0)]
    is_built: bool,
    #[n(1)]
    fill: ViewScan,
    #[n(2)]
    sweep: Option<ViewScan>,
    #[n(3)]
    lost_files: BTreeMap<HostId, u64>,
    #[n(4)]
    omitted: Vec<(Token, Token)>,
    /// The ranges that need no refill count as finished.
    #[n(5)]
    refill: Option<ViewScan>,
}

impl ViewBuild {
    /// Returns whether every row of the base table has its pointer, so that the view may be read.
    #[inline]
    pub fn is_built(&self) -> bool {
        self.is_built
    }

    /// Returns the finished fraction of the build, from 0 to 1.
    pub fn progress(&self) -> f64 {
        if self.is_built { 1.0 } else { self.fill.progress() }
    }

    /// Returns the running or last fill.
    pub fn fill(&self) -> &ViewScan {
        &self.fill
    }

    /// Returns the running or last scan of `kind`, or `None` if there has been none.
    pub fn scan(&self, kind: ScanKind) -> Option<&ViewScan> {
        match kind {
            ScanKind::Fill => Some(&self.fill),
            ScanKind::Sweep => self.sweep.as_ref(),
            ScanKind::Refill => self.refill.as_ref(),
        }
    }

    /// Returns the base table's tokens that were scanned without a replica, and whose refill has not
    /// started.
    pub fn omitted(&self) -> TokenRanges {
        TokenRanges::new(&self.omitted)
    }

    /// Returns the base table's tokens in which a row that no quorum has acknowledged may lack its
    /// pointer: those that are omitted, and the rest of a running refill.
    pub fn awaiting_refill(&self) -> TokenRanges {
        let unfinished = self.refill.as_ref().map(ViewScan::unfinished);
        self.omitted().union(&unfinished.unwrap_or_default())
    }

    /// Returns the count of the member's last [`BuildChange::FilesLost`], or 0.
    pub fn lost_files(&self, host: &HostId) -> u64 {
        self.lost_files.get(host).copied().unwrap_or(0)
    }

    /// Returns the scan of `kind` if it has started and is not complete.
    pub fn running(&self, kind: ScanKind) -> Option<&ViewScan> {
        self.scan(kind).filter(|scan| !scan.is_complete())
    }
}

/// A member's ingest of rows that have no pointers, as in a restore.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BulkLoad {
    /// A random id.
    #[n(0)]
    pub id: u64,
    /// The member. Only it ends the load, unless it leaves the cluster.
    #[n(1)]
    pub host: HostId,
    /// The tables that receive rows, whether or not they have views yet.
    #[n(2)]
    pub tables: TableSet,
}

impl BulkLoad {
    /// Describes the load to someone who waits for it. The text completes "waiting for …".
    pub fn describe(&self, state: &ClusterState) -> String {
        let node = state.label_of(&self.host);
        format!(
            "a restore or import on node {node}; see `helenus tasks` there or, if it is down, \
             start, replace or remove it"
        )
    }
}

/// A change to the build state of views. Those that no longer exist are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum BuildChange {
    /// Starts a scan, in place of a running one. A built view stays readable.
    #[n(0)]
    StartScan {
        /// The view.
        #[n(0)]
        view: TableId,
        /// The scan to start.
        #[n(1)]
        kind: ScanKind,
    },
    /// A member has finished some ranges. Ignored unless that scan is still running.
    #[n(1)]
    RangesScanned {
        /// The view.
        #[n(0)]
        view: TableId,
        /// The scan that made progress.
        #[n(1)]
        kind: ScanKind,
        /// The member's progress since its previous record.
        #[n(2)]
        progress: ViewScan,
    },
    /// A member is about to ingest rows.
    #[n(2)]
    StartLoad(#[n(0)] BulkLoad),
    /// The load with this id will ingest nothing more.
    #[n(3)]
    EndLoad(#[n(0)] u64),
    /// Starts a fill, because a member has quarantined a corrupt file of the view or its base table.
    #[n(4)]
    FilesLost {
        /// The view.
        #[n(0)]
        view: TableId,
        /// The member.
        #[n(1)]
        host: HostId,
        /// The number of files of both tables that the member has ever quarantined.
        #[n(2)]
        count: u64,
    },
    /// A scan is about to act on base rows that it has not read from all their replicas.
    #[n(5)]
    OmitReplicas {
        /// Views of one keyspace.
        #[n(0)]
        views: Vec<TableId>,
        /// The inclusive ranges of those rows.
        #[n(1)]
        tokens: Vec<(Token, Token)>,
    },
    /// Moves omitted ranges to the refill, which keeps its recorded progress elsewhere.
    #[n(6)]
    StartRefill {
        /// Views of one keyspace.
        #[n(0)]
        views: Vec<TableId>,
        /// Inclusive ranges whose replicas are all present. Those not omitted are ignored.
        #[n(1)]
        tokens: Vec<(Token, Token)>,
    },
}

impl From<BuildChange> for Change {
    fn from(change: BuildChange) -> Change {
        Change::ViewBuild(change)
    }
}

/// The build state of all views.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ViewBuilds {
    /// A view without a record is new.
    #[n(0)]
    views: BTreeMap<TableId, ViewBuild>,
    #[n(1)]
    loads: Vec<BulkLoad>,
}

impl ClusterState {
    /// Returns the build state of a view. An unknown view is reported as not built.
    #[inline]
    pub fn view_build(&self, view: TableId) -> &ViewBuild {
        self.view_builds.views.get(&view).unwrap_or(&NEW_VIEW)
    }

    /// Returns the bulk loads in progress.
    pub fn bulk_loads(&self) -> &[BulkLoad] {
        &self.view_builds.loads
    }

    /// Returns a load in progress that adds rows to `table`.
    pub fn bulk_load_of(&self, table: TableId) -> Option<&BulkLoad> {
        self.bulk_loads().iter().find(|load| load.tables.contains(table))
    }

    /// Returns the changes that start a fill of every view.
    pub fn refill_views(&self) -> impl Iterator<Item = Change> + '_ {
        let start = |view| BuildChange::StartScan { view, kind: ScanKind::Fill }.into();
        self.schema.views().map(move |view| start(view.id))
    }

    /// Updates the build state for the entry that led from `old` to this state.
    pub(crate) fn advance_view_builds(&mut self, old: &ClusterState, changes: &[Change]) {
        if self.schema.epoch != old.schema.epoch {
            let schema = self.schema.clone();
            if self.view_builds.views.keys().any(|view| schema.table_by_id(*view).is_none()) {
                let views = &mut Arc::make_mut(&mut self.view_builds).views;
                views.retain(|view, _| schema.table_by_id(*view).is_some());
            }
        }
        for change in changes {
            match change {
                Change::ViewBuild(change) => self.apply_build_change(change),
                // The pointers of acknowledged writes may have been on the lost replicas alone.
                Change::PutMember(member)
                    if old.members.is_being_removed(&member.host_id)
                        && matches!(member.state, MemberState::LeftRing | MemberState::Left) =>
                {
                    self.restart_fills(|_| true);
                }
                Change::RangesSkipped(_) => self.restart_fills(|_| true),
                Change::ReplicationChangeComplete { keyspace } => {
                    let name = old.schema.keyspace_by_id(*keyspace).map(|found| &found.name);
                    self.restart_fills(|keyspace| name.is_some_and(|name| name == keyspace));
                }
                _ => {}
            }
        }
        let abandoned = self.bulk_loads().iter().filter(|load| self.members.has_left(&load.host));
        for id in Vec::from_iter(abandoned.map(|load| load.id)) {
            self.end_load(id);
        }
    }

    fn apply_build_change(&mut self, change: &BuildChange) {
        match change {
            BuildChange::StartScan { view, kind } => self.start_scan(*view, *kind),
            BuildChange::RangesScanned { view, kind, progress } => {
                self.record_scan(*view, *kind, progress);
            }
            BuildChange::StartLoad(load) => {
                self.unbuild_views_of(&load.tables);
                Arc::make_mut(&mut self.view_builds).loads.push(load.clone());
            }
            BuildChange::EndLoad(id) => self.end_load(*id),
            BuildChange::FilesLost { view, host, count } => {
                self.start_scan(*view, ScanKind::Fill);
                if let Some(build) = self.view_build_mut(*view) {
                    build.lost_files.insert(*host, *count);
                }
            }
            BuildChange::OmitReplicas { views, tokens } => {
                let tokens = TokenRanges::new(tokens);
                for view in views {
                    if let Some(build) = self.view_build_mut(*view) {
                        build.omitted = build.omitted().union(&tokens).to_vec();
                    }
                }
            }
            BuildChange::StartRefill { views, tokens } => {
                let tokens = TokenRanges::new(tokens);
                for view in views {
                    self.start_refill(*view, &tokens);
                }
            }
        }
    }

    /// The ranges stop being omitted now, and not when they are finished. A scan that finds its
    /// omission recorded thus knows that the refill will follow its fence.
    fn start_refill(&mut self, view: TableId, tokens: &TokenRanges) {
        let epoch = self.epoch;
        let Some(build) = self.view_build_mut(view) else { return };
        let added = build.omitted().intersection(tokens);
        if added.is_empty() {
            return;
        }
        build.omitted = build.omitted().difference(&added).to_vec();
        let finished = match &build.refill {
            Some(refill) => refill.finished(),
            None => TokenRanges::new(&[TokenRanges::WHOLE_RING]),
        };
        let tokens = finished.difference(&added).to_vec();
        build.refill = Some(ViewScan { tokens, ..ViewScan::new(epoch) });
    }

    fn view_build_mut(&mut self, view: TableId) -> Option<&mut ViewBuild> {
        self.schema.view_mapping(view)?;
        let views = &mut Arc::make_mut(&mut self.view_builds).views;
        Some(views.entry(view).or_insert_with(|| NEW_VIEW.clone()))
    }

    fn start_scan(&mut self, view: TableId, kind: ScanKind) {
        let scan = ViewScan::new(self.epoch);
        let Some(build) = self.view_build_mut(view) else { return };
        match kind {
            ScanKind::Fill => build.fill = scan,
            ScanKind::Sweep => build.sweep = Some(scan),
            ScanKind::Refill => build.refill = Some(scan),
        }
    }

    fn restart_fills(&mut self, is_in_keyspace: impl Fn(&str) -> bool) {
        let schema = self.schema.clone();
        for view in schema.views().filter(|view| is_in_keyspace(&view.keyspace)) {
            self.start_scan(view.id, ScanKind::Fill);
        }
    }

    fn record_scan(&mut self, view: TableId, kind: ScanKind, progress: &ViewScan) {
        let Some(mapping) = self.schema.view_mapping(view) else { return };
        if kind == ScanKind::Fill && self.bulk_load_of(mapping.base.id).is_some() {
            return;
        }
        let Some(build) = self.view_build_mut(view) else { return };
        let scan = match kind {
            ScanKind::Fill => Some(&mut build.fill),
            ScanKind::Sweep => build.sweep.as_mut(),
            ScanKind::Refill => build.refill.as_mut(),
        };
        if let Some(scan) = scan.filter(|scan| scan.start_epoch == progress.start_epoch) {
            scan.add(progress);
        }
        build.is_built |= build.fill.is_complete();
    }

    fn end_load(&mut self, id: u64) {
        let Some(index) = self.bulk_loads().iter().position(|load| load.id == id) else { return };
        let load = Arc::make_mut(&mut self.view_builds).loads.remove(index);
        self.unbuild_views_of(&load.tables);
    }

    fn unbuild_views_of(&mut self, tables: &TableSet) {
        let schema = self.schema.clone();
        let fill = ViewScan::new(self.epoch);
        for mapping in tables.iter().flat_map(|table| schema.views_of(table)) {
            if let Some(build) = self.view_build_mut(mapping.view.id) {
                build.is_built = false;
                build.fill = fill.clone();
            }
        }
    }
}
