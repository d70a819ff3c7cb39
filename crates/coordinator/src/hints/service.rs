//! Hints at work: a worker that writes what was taken once a second, and brings it to those who
//! are back.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use helenus_platform::clock::Clock;
use helenus_platform::runtime::Runtime;
use helenus_platform::signal::Signal;
use helenus_storage::model::MutationRef;

use super::absences::Absences;
use super::dispatch::{DispatchOptions, HintDispatch};
use super::flushes::Flushes;
use super::store::{
    Hint, HintCounts, HintCursor, HintStore, HostId, NewHint, SmallestGrace, Taken,
};
use super::{hand_over, moved};
use crate::mutation_message::{self, MutationMessage};
use crate::requests::Coordinator;
use crate::{batch_log, failure};
use helenus_cluster::members::MemberState;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_cluster::transport::Liveness;
use helenus_common::error::{Error, Result};
use helenus_internode::{Internode, Request, RequestError, Responses, Target, Verb};
use helenus_schema::Schema;

/// How often what was taken is written.
const FLUSH_EVERY: Duration = Duration::from_secs(1);
/// How long the target of a batch may take to acknowledge all of it.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// What hints need of the node.
pub struct HintsWorld {
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// Sleeps.
    pub runtime: Arc<dyn Runtime>,
    /// Who the members are, and how long what their tables say may be needed.
    pub metadata: Arc<Metadata>,
    /// Who is up.
    pub liveness: Arc<dyn Liveness>,
    /// The way to them.
    pub internode: Arc<Internode>,
    /// Knows who has what, and writes what this node is to have. It knows of these hints, so this is weak.
    pub coordinator: Weak<Coordinator>,
}

/// Hints of a node, taken, kept and delivered.
pub struct Hints {
    // Fixed.
    pub(super) store: HintStore,
    pub(super) world: HintsWorld,
    pub(super) own: [u8; 16],
    // Synchronised by themselves.
    work: Signal,
    stopping: AtomicBool,
    /// An operator has switched it off: nothing is taken, and what is kept is still delivered.
    disabled: AtomicBool,
    /// Somebody waits for a flush.
    flush_wanted: AtomicBool,
    flushes: Flushes,
    flush_ended: Signal,
    counts: Counts,
    absences: Absences,
    delivered: Mutex<Vec<Delivered>>,
    /// Hints that were sent and are not acknowledged yet.
    under_way: AtomicU64,
    /// Up to where hints of a target were given to other replicas, and who had what then: a batch that is sent
    /// again does not give them a second time.
    moved: Mutex<BTreeMap<HostId, (HintCursor, moved::Ownership)>>,
    /// Batches that others were given to keep.
    pub(super) turns: AtomicU64,
}

/// What has been counted since the start.
#[derive(Debug, Default)]
pub struct Counts {
    /// Hints taken.
    pub taken: AtomicU64,
    /// Hints not taken: the window is over, too many, too large, or an operator wants none.
    pub refused: AtomicU64,
    /// Hints acknowledged by their targets.
    pub delivered: AtomicU64,
    /// Batches that were not.
    pub failed_batches: AtomicU64,
    /// Hints that were passed over because they are too old or their tables are gone.
    pub expired: AtomicU64,
}

struct Delivered {
    target: HostId,
    cursor: HintCursor,
    hints: u64,
    all: bool,
}

/// A batch on its way.
pub(super) struct Batch {
    hints: Weak<Hints>,
    pub(super) target: HostId,
    cursor: HintCursor,
    count: u64,
    left: AtomicU64,
    failed: AtomicBool,
}

impl Responses for Batch {
    fn respond(&self, _tag: u32, response: std::result::Result<Bytes, RequestError>) {
        let is_lost = match &response {
            Ok(_) => false,
            // Its table was dropped there: nothing that could be delivered.
            Err(RequestError::Failed(failed)) if failed.code == failure::UNKNOWN_TABLE => false,
            Err(error) if failure::is_for_good(error) => {
                // The others must not wait for it.
                tracing::warn!(%error, "a hint is given up: its target will never take it");
                false
            }
            Err(_) => true,
        };
        self.failed.fetch_or(is_lost, Ordering::SeqCst);
        self.one_less();
    }
}

impl Batch {
    fn one_less(&self) {
        if self.left.fetch_sub(1, Ordering::SeqCst) != 1 {
            return;
        }
        let Some(hints) = self.hints.upgrade() else { return };
        let all = !self.failed.load(Ordering::SeqCst);
        let (target, cursor, count) = (self.target, self.cursor, self.count);
        hints.under_way.fetch_sub(count, Ordering::Relaxed);
        lock(&hints.delivered).push(Delivered { target, cursor, hints: count, all });
        hints.work.notify_all();
    }
}

/// The graces of a schema's tables.
pub(crate) struct Graces(pub(crate) Arc<Schema>);

impl SmallestGrace for Graces {
    fn smallest_grace_seconds(&self, mutation: &[u8]) -> Option<i64> {
        let mutation = MutationRef::parse(mutation).ok()?;
        let mut smallest = None;
        for update in mutation.tables() {
            let table = self.0.table_by_id(update.ok()?.table());
            let Some(table) = table else { continue };
            let grace = i64::from(table.options.gc_grace_seconds);
            smallest = Some(smallest.map_or(grace, |known: i64| known.min(grace)));
        }
        smallest
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl std::fmt::Debug for Hints {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Hints").field("counts", &self.counts).finish_non_exhaustive()
    }
}

impl Hints {
    /// The hints of node `own` in an open store, and who of the others is away.
    pub fn new(store: HintStore, absences: Absences, own: [u8; 16], world: HintsWorld) -> Hints {
        Hints {
            store,
            world,
            own,
            work: Signal::new(),
            stopping: AtomicBool::new(false),
            disabled: AtomicBool::new(false),
            flush_wanted: AtomicBool::new(false),
            flushes: Flushes::default(),
            flush_ended: Signal::new(),
            counts: Counts::default(),
            absences,
            delivered: Mutex::default(),
            under_way: AtomicU64::new(0),
            moved: Mutex::default(),
            turns: AtomicU64::new(0),
        }
    }

    /// Takes a hint; whether it is sure to be kept, as far as anything is here.
    pub fn take(&self, target: [u8; 16], hint: &NewHint<'_>) -> bool {
        let down_for = self.absences.lasts(&HostId(target), self.now());
        let metadata = &self.world.metadata;
        // Without a grace it would be too old at once.
        let lasts = || Graces(metadata.schema()).smallest_grace_seconds(hint.mutation) != Some(0);
        self.take_by(|| {
            self.is_enabled()
                && lasts()
                && self.store.take(HostId(target), hint, down_for) == Taken::Yes
        })
    }

    /// Keeps a hint that was taken before for another target, however long this one has been away. False if
    /// there is no room for it now.
    pub(super) fn keep(&self, target: [u8; 16], hint: &NewHint<'_>) -> bool {
        let is_kept = self.store.take(HostId(target), hint, Duration::ZERO) == Taken::Yes;
        let count = if is_kept { &self.counts.taken } else { &self.counts.refused };
        count.fetch_add(1, Ordering::Relaxed);
        is_kept
    }

    /// What of a batch was for others they have now.
    pub(super) fn have_moved(&self, batch: &Batch, by: moved::Ownership) {
        lock(&self.moved).insert(batch.target, (batch.cursor, by));
    }

    fn has_moved(&self, batch: &Batch, by: moved::Ownership) -> bool {
        let moved = lock(&self.moved).get(&batch.target).copied();
        moved.is_some_and(|(until, then)| batch.cursor <= until && by == then)
    }

    /// Takes a hint in this way, and counts it; whether it is sure to be kept.
    pub fn take_by(&self, take: impl FnOnce() -> bool) -> bool {
        let is_taken = take();
        let count = if is_taken { &self.counts.taken } else { &self.counts.refused };
        count.fetch_add(1, Ordering::Relaxed);
        // Looked at last: whoever has left a moment later may not have handed it over.
        is_taken && !batch_log::is_closed(&self.world.metadata.state(), &self.own)
    }

    /// Takes hints from now on, or none. Until the node is restarted; then it takes them.
    pub fn set_enabled(&self, enabled: bool) {
        self.disabled.store(!enabled, Ordering::SeqCst);
    }

    /// Whether hints are taken.
    pub fn is_enabled(&self) -> bool {
        !self.disabled.load(Ordering::Relaxed)
    }

    /// Waits until what was taken before survives a power cut.
    ///
    /// # Errors
    /// The disk refused.
    pub async fn flushed(&self) -> Result<()> {
        let wanted = self.flushes.next();
        loop {
            let epoch = self.flush_ended.epoch();
            match self.flushes.has_succeeded(wanted) {
                Some(true) => return Ok(()),
                None if !self.is_stopping() => {}
                _ => {
                    let what = "a hint could not be written; the log has the reason";
                    return Err(Error::server(what));
                }
            }
            self.flush_soon();
            self.flush_ended.wait_past(epoch).await;
        }
    }

    /// Has the worker write what was taken.
    pub(super) fn flush_soon(&self) {
        self.flush_wanted.store(true, Ordering::SeqCst);
        self.work.notify_all();
    }

    pub(super) fn now(&self) -> Duration {
        self.world.clock.monotonic()
    }

    /// What is kept for whom.
    pub fn kept(&self) -> BTreeMap<[u8; 16], HintCounts> {
        self.store.counts().into_iter().map(|(host, counts)| (host.0, counts)).collect()
    }

    /// What has been counted.
    pub fn counts(&self) -> &Counts {
        &self.counts
    }

    /// Hints that were sent and are not acknowledged yet.
    pub fn under_way(&self) -> u64 {
        self.under_way.load(Ordering::Relaxed)
    }

    /// Forgets all hints of a target, or of all.
    ///
    /// # Errors
    /// The disk refused.
    pub fn truncate(&self, target: Option<[u8; 16]>) -> Result<()> {
        let done = self.store.truncate(target.map(HostId));
        done.map_err(|error| Error::server(format!("cannot remove hints: {error}")))
    }

    /// Ends the worker, which writes what was taken first.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::SeqCst);
        self.work.notify_all();
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// The worker: on a thread that may wait for the disk. Ends when the hints are stopped.
    pub async fn run(self: Arc<Self>) {
        let mut dispatch = HintDispatch::new(DispatchOptions::default());
        self.store.counts().keys().for_each(|target| dispatch.has_hints(*target));
        let mut next_flush = self.world.clock.monotonic() + FLUSH_EVERY;
        let mut is_complaining = false;
        loop {
            let epoch = self.work.epoch();
            let now = self.world.clock.monotonic();
            let is_last = self.is_stopping();
            let state = self.world.metadata.state();
            self.look_around(&state, &mut dispatch, now);
            if now >= next_flush || is_last || self.flush_wanted.swap(false, Ordering::SeqCst) {
                self.flush(&mut dispatch, &mut is_complaining);
                next_flush = now + FLUSH_EVERY;
            }
            if is_last {
                return;
            }
            self.take_deliveries(&mut dispatch, now);
            for send in dispatch.next(now) {
                self.send(&mut dispatch, send.target, send.bytes_max, now);
            }
            let until = dispatch.wake_at().map_or(next_flush, |at| at.min(next_flush));
            let pause = until.saturating_sub(now).max(Duration::from_millis(1));
            let mut sleep = self.world.runtime.sleep(pause);
            let mut moved = pin!(self.work.wait_past(epoch));
            poll_fn(|context| match moved.as_mut().poll(context) {
                Poll::Ready(()) => Poll::Ready(()),
                Poll::Pending => sleep.as_mut().poll(context),
            })
            .await;
        }
    }

    /// Who is up, who is down since when, and who has left.
    fn look_around(&self, state: &ClusterState, dispatch: &mut HintDispatch, now: Duration) {
        // Then others take what is for those who are down.
        let leaves = hand_over::leaves(state, &self.own);
        for member in state.members.all().filter(|member| member.host_id != self.own) {
            let target = HostId(member.host_id);
            if member.state == MemberState::Left {
                self.absences.end(&target);
                // What was for it others get.
                dispatch.up(target, now);
            } else if self.world.liveness.is_up(&member.host_id) {
                self.absences.end(&target);
                dispatch.up(target, now);
            } else {
                self.absences.goes_on(target, now);
                match leaves {
                    true => dispatch.up(target, now),
                    false => dispatch.down(target),
                }
            }
        }
    }

    fn flush(&self, dispatch: &mut HintDispatch, is_complaining: &mut bool) {
        let number = self.flushes.begin();
        let flushed = self.store.flush();
        self.flushes.end(number, flushed.is_ok());
        match flushed {
            Ok(()) => *is_complaining = false,
            Err(error) if !*is_complaining => {
                tracing::error!(%error, "cannot write hints; they are kept in memory meanwhile");
                *is_complaining = true;
            }
            Err(_) => {}
        }
        self.flush_ended.notify_all();
        self.store.counts().keys().for_each(|target| dispatch.has_hints(*target));
    }

    fn take_deliveries(&self, dispatch: &mut HintDispatch, now: Duration) {
        let delivered = std::mem::take(&mut *lock(&self.delivered));
        for Delivered { target, cursor, hints, all } in delivered {
            if !all {
                self.counts.failed_batches.fetch_add(1, Ordering::Relaxed);
                self.store.rewind(target);
                dispatch.failed(target, now);
                continue;
            }
            self.counts.delivered.fetch_add(hints, Ordering::Relaxed);
            if let Err(error) = self.store.acknowledge(target, cursor) {
                tracing::warn!(%error, "cannot remove delivered hints");
            }
            dispatch.delivered(target);
        }
    }

    /// Sends the next batch of a target.
    fn send(
        self: &Arc<Self>,
        dispatch: &mut HintDispatch,
        target: HostId,
        bytes_max: u64,
        now: Duration,
    ) {
        // Writing what was taken may have lasted.
        let state = self.world.metadata.state();
        let graces = Graces(state.schema.clone());
        let wall = self.world.clock.wall_micros();
        let batch = match self.store.read(target, bytes_max, wall, &graces) {
            Ok(batch) => batch,
            Err(error) => {
                tracing::warn!(%error, "cannot read hints");
                return dispatch.failed(target, now);
            }
        };
        for damage in &batch.damage {
            tracing::error!(%damage, lost_bytes = batch.damaged_bytes, "hints are damaged");
        }
        self.counts.expired.fetch_add(batch.expired, Ordering::Relaxed);
        if batch.hints.is_empty() {
            // Nothing of what was passed over is to be looked at again.
            if let Err(error) = self.store.acknowledge(target, batch.cursor) {
                tracing::warn!(%error, "cannot remove hints that are done");
            }
            return dispatch.sent(target, 0, now);
        }
        let leaves = hand_over::leaves(&state, &self.own);
        // Who is up may yet take nothing, because its disk is full.
        let is_up = self.world.liveness.is_up(&target.0) && !dispatch.is_on_other_way(target);
        let is_kept_on = leaves && !is_up;
        let member = match is_kept_on {
            true => self.heir(&state, target),
            false => state.members.get(&target.0),
        };
        let Some(member) = member else {
            self.store.rewind(target);
            return dispatch.failed(target, now);
        };
        // Who leaves is in a hurry.
        let paid = |hint: &Hint| if leaves { 1 } else { hint.mutation.len() as u64 };
        let bytes = batch.hints.iter().map(paid).sum();
        let count = batch.hints.len() as u64;
        let under_way = Arc::new(Batch {
            hints: Arc::downgrade(self),
            target,
            cursor: batch.cursor,
            count,
            // One more, so that it does not end before all are sent.
            left: AtomicU64::new(count + 1),
            failed: AtomicBool::new(false),
        });
        self.under_way.fetch_add(count, Ordering::Relaxed);
        let address = Target { address: member.internode_address, host_id: Some(member.host_id) };
        let deadline = self.world.internode.deadline(DELIVERY_TIMEOUT);
        let coordinator = self.world.coordinator.upgrade().filter(|_| !is_kept_on);
        let have_moved = self.has_moved(&under_way, moved::ownership(&state));
        let mut moved = Vec::new();
        for hint in batch.hints {
            let elsewhere = coordinator
                .as_ref()
                .and_then(|coordinator| moved::replicas_of_now(coordinator, &state, target, &hint));
            if let Some(replicas) = elsewhere {
                match have_moved {
                    true => under_way.respond(0, Ok(Bytes::new())),
                    false => moved.push((hint, replicas)),
                }
                continue;
            }
            let (verb, payload) = match is_kept_on {
                true => (Verb::HintStore, hand_over::encode(target, &hint.as_new())),
                false => (Verb::HintedMutation, delivery(&state, &hint)),
            };
            let request = Request { verb, payload, deadline, trace: None };
            let sent = self.world.internode.request_with(&address, request, under_way.clone(), 0);
            if let Err(error) = sent {
                under_way.respond(0, Err(error));
            }
        }
        if let Some(coordinator) = coordinator.filter(|_| !moved.is_empty()) {
            let batch = under_way.clone();
            let passed_on = moved::pass_on(self.clone(), coordinator, moved, batch, state);
            self.world.runtime.spawn("moved hints", Box::pin(passed_on));
        }
        dispatch.sent(target, bytes, now);
        under_way.one_less();
    }
}

/// The payload that gives a target its hint, placed by the ring as it is now.
pub(super) fn delivery(state: &ClusterState, hint: &Hint) -> Bytes {
    let left = without_dropped(state, hint);
    mutation_message::encode(&MutationMessage {
        placed_at: state.needed_version(),
        decided_at: hint.decided_at,
        mutation: left.as_ref().unwrap_or(&hint.mutation),
    })
}

/// The mutation without what it says of tables that were dropped since, if it says something of others: a
/// replica takes all of it or nothing.
fn without_dropped(state: &ClusterState, hint: &Hint) -> Option<Vec<u8>> {
    let is_dropped = |table| state.schema.table_by_id(table).is_none();
    let mutation = MutationRef::parse(&hint.mutation).ok()?;
    let mut tables = mutation.tables().flatten();
    if state.version < hint.decided_at || !tables.any(|update| is_dropped(update.table())) {
        return None;
    }
    mutation.without(is_dropped).ok()?
}
