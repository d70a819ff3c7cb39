//! `--mode rows`: keeps the last record of every key in a topic equal to the table's row.
//!
//! An event only says which keys to read. One task reads and publishes, so a later record always
//! comes from a later read. It may be killed or cancelled at any point.
//! docs/decisions/0023-rows-for-kafka.md explains why the topic converges.

mod key;
mod layout;
mod reader;
mod state;
mod topic;
mod verification;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::Rows;
use futures_util::FutureExt;
use futures_util::future::{Either, select};
use helenus_driver::ErrorKind;
use helenus_driver::cdc::{Change, ChangeStream, Event, Operation, Start};
use helenus_platform::clock::{Clock, RealClock};
use helenus_telemetry::Gauge;

use crate::kafka::{KafkaError, Producer};
use crate::pipeline::{Acknowledged, supervise};
use crate::skip::{SkipArgs, Undeliverable};
use crate::source::PageRequest;
use crate::{BridgeError, Client, Result};
use key::RowKey;
use layout::{Layout, Row};
use reader::{Purpose, RowReader};
use state::{BATCH_KEYS, Cursor, State, Update};
use topic::EXPIRY_MARGIN_SECONDS;
pub(super) use verification::{VerificationArgs, Verifier};

/// How often the schema, the clock and the end of the topic are read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The wait for events while there is other work.
const BUSY_WAIT: Duration = Duration::from_millis(2);
/// A schema change fails the reads that it overtakes, so only a lasting rejection is an error.
const REJECTIONS_MAX: u32 = 10;
const REJECTION_DELAY: Duration = Duration::from_millis(200);
/// The wait before a read that was rejected as overload is repeated.
const OVERLOAD_DELAY_SECONDS: i64 = 1;
const BATCH_EVENTS_MAX: usize = 4096;

pub(super) struct RowOptions<'a> {
    pub(super) consumer: &'a str,
    pub(super) state_dir: &'a Path,
    pub(super) skips: &'a SkipArgs,
    pub(super) acknowledged: Acknowledged,
    /// Set to 1 while there are pending keys, or a resync is under way.
    pub(super) pending: Arc<Gauge>,
}

/// Runs until SIGTERM, Ctrl-C or an error that a retry cannot fix.
pub(super) async fn run(
    client: &Client<'_>,
    producer: Producer,
    verifier: Verifier<'_>,
    options: RowOptions<'_>,
) -> Result<()> {
    let Client { log, nodes, runtime, .. } = client;
    let consumer = options.consumer;
    options.pending.set(1);
    let stream = log.subscribe(consumer, Start::Earliest).await?;
    let owner = format!("table {log}, topic {} and consumer {consumer}", producer.topic());
    let state = State::open(options.state_dir, owner).await?;
    tracing::info!(table = %log, consumer, resumed = stream.is_resumed(), "publishing rows");
    let mut bridge = RowBridge {
        client,
        options: &options,
        stream,
        changes: Vec::new(),
        needs_rewind: false,
        retains_tombstones: false,
        layout: None,
        reader: RowReader::new(nodes, log),
        producer,
        header: format!("helenus:{log}"),
        state,
        verifier,
        pending_cursor: None,
        has_new_pending: true,
        deferred_until: None,
    };
    let result = supervise(&options.acknowledged, runtime, async |stop| {
        match select(stop, Box::pin(bridge.run())).await {
            Either::Left(_) => Ok(()),
            Either::Right((result, _)) => result,
        }
    })
    .await;
    result.and(bridge.state.close().await)
}

struct ScannedPage {
    rows: usize,
    next: Option<Cursor>,
    is_confirmed: bool,
}

struct RowBridge<'a> {
    client: &'a Client<'a>,
    options: &'a RowOptions<'a>,
    stream: ChangeStream,
    /// The changes that the stream has returned, until their rows are published.
    changes: Vec<Change>,
    needs_rewind: bool,
    /// Whether this process has checked how long the topic keeps tombstones.
    retains_tombstones: bool,
    /// `None` while the table does not exist.
    layout: Option<Arc<Layout>>,
    reader: RowReader<'a>,
    producer: Producer,
    /// The name of the header with a record's serialized key, since JSON is not always reversible.
    header: String,
    state: State,
    verifier: Verifier<'a>,
    /// The position of the current round over the pending keys.
    pending_cursor: Option<Cursor>,
    /// Whether a read was unconfirmed since that round began.
    has_new_pending: bool,
    /// The cluster time for which the latest rejected read is scheduled, until it is repeated.
    deferred_until: Option<i64>,
}

impl RowBridge<'_> {
    /// Returns only with an error.
    async fn run(&mut self) -> Result<()> {
        if !self.stream.is_resumed() {
            self.state.progress.generation = 0;
            self.state.progress.start_republishing();
        } else if self.log_offset_sum() > self.state.progress.log_offset_sum {
            tracing::warn!("the state directory is behind the consumer's offsets; rebuilding it");
            self.state.progress.start_resync();
            // Only events tell when a row without cells expires.
            self.needs_rewind = true;
        }
        let mut rejections = 0;
        loop {
            match self.round().await {
                Ok(()) => rejections = 0,
                Err(BridgeError::ReadRows(_)) if rejections < REJECTIONS_MAX => {
                    rejections += 1;
                    self.client.runtime.sleep(REJECTION_DELAY).await;
                }
                Err(error @ BridgeError::Kafka { cause: KafkaError::DeletesRows { .. }, .. }) => {
                    // Rows may be gone already, so the next start must publish them again.
                    self.state.progress.start_republishing();
                    self.state.save_progress().await?;
                    return Err(error);
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn log_offset_sum(&self) -> i64 {
        self.stream
            .checkpoint()
            .offsets()
            .values()
            .fold(0, |sum, offset| offset.saturating_add(sum))
    }

    /// Looks for changes that have no events, and then works for [`POLL_INTERVAL`].
    async fn round(&mut self) -> Result<()> {
        self.read_schema().await?;
        self.reader.read_clock().await?;
        if self.needs_rewind && self.layout.as_ref().is_some_and(|layout| layout.has_log) {
            self.state.progress.generation = self.stream.rewind().await?;
            self.state.progress.start_resync();
        }
        self.needs_rewind = false;
        self.catch_up().await?;
        // Only now is it known that the topic does not belong to another application.
        if !self.retains_tombstones {
            self.producer.retain_tombstones().await?;
            self.retains_tombstones = true;
        }
        let clock = RealClock::new();
        let end = clock.monotonic() + POLL_INTERVAL;
        // Retry one batch even without all replicas: its writes may have reached a quorum.
        self.retry_pending().await?;
        loop {
            // The backlog gets as much time as the changes took, so that it cannot starve.
            let started_at = clock.monotonic();
            self.publish_changes().await?;
            let yield_at = clock.monotonic() + POLL_INTERVAL.min(clock.monotonic() - started_at);
            let mut is_busy = self.work_off_backlog().await?;
            while is_busy && clock.monotonic() < yield_at {
                is_busy = self.work_off_backlog().await?;
            }
            let pause = self.verify().await?;
            let remaining = end.saturating_sub(clock.monotonic()).min(pause);
            self.receive(if is_busy { BUSY_WAIT } else { remaining.max(BUSY_WAIT) }).await?;
            if self.needs_rewind || clock.monotonic() >= end {
                return Ok(());
            }
        }
    }

    async fn read_schema(&mut self) -> Result<()> {
        let layout = self.client.log.retry(|| Layout::read(self.client)).await;
        let layout = layout.map_err(BridgeError::ReadRows)?;
        let fingerprint = layout.as_ref().map_or(Vec::new(), |layout| layout.fingerprint.clone());
        if fingerprint != self.state.progress.fingerprint {
            match &layout {
                Some(Layout { has_log: true, .. }) => tracing::info!("resyncing for a new schema"),
                Some(_) => tracing::warn!("CDC is off; changes are published once it is on again"),
                None => tracing::warn!("the table was dropped; deleting every key"),
            }
            self.state.progress.fingerprint = fingerprint;
            self.state.progress.start_resync();
        }
        self.layout = layout.map(Arc::new);
        self.state.save_progress().await
    }

    /// Takes the events that are buffered, after waiting up to `wait` for the first.
    async fn receive(&mut self, wait: Duration) -> Result<()> {
        let mut next = self.client.runtime.timeout(wait, self.stream.next()).await.flatten();
        while let Some(event) = next {
            let progress = &mut self.state.progress;
            match event {
                Ok(Event::Change(change)) => self.changes.push(*change),
                Ok(Event::Truncate { generation }) => {
                    progress.generation = generation;
                    progress.start_resync();
                }
                Ok(Event::Dropped) => {
                    progress.generation = 0;
                    progress.start_resync();
                }
                Ok(Event::Resync) => progress.start_resync(),
                Err(error) if error.kind() == ErrorKind::Expired => {
                    tracing::warn!("unread changes have expired; resyncing");
                    self.needs_rewind = true;
                    break;
                }
                Err(error) => {
                    self.options.skips.skip_undecodable(&mut self.stream, error)?;
                    progress.start_resync();
                }
            }
            if self.changes.len() >= BATCH_EVENTS_MAX {
                break;
            }
            next = self.stream.next().now_or_never().flatten();
        }
        Ok(())
    }

    /// Publishes the rows of the received changes, and acknowledges all received events.
    async fn publish_changes(&mut self) -> Result<()> {
        // An expiry must be scheduled even if the table was created a moment ago.
        let is_known = |change| self.layout.as_ref().is_some_and(|layout| layout.matches(change));
        if !self.changes.iter().all(is_known) {
            self.read_schema().await?;
        }
        let mut keys = BTreeSet::new();
        let mut slices = BTreeSet::new();
        let mut expirations = BTreeSet::new();
        for change in &self.changes {
            // If the layout is outdated, the resync for the next one covers the change.
            let Some(layout) = &self.layout else { break };
            slices.extend(layout.changed_slice(change));
            match layout.changed_key(change) {
                Ok(Some(key)) => {
                    // A read returns the TTLs of cells, but not that of the row itself.
                    if let (Operation::Insert, Some(time)) = (&change.operation, change.expiration)
                    {
                        expirations
                            .insert((key.clone(), time.saturating_add(EXPIRY_MARGIN_SECONDS)));
                    }
                    keys.insert(key);
                }
                Ok(None) => {}
                Err(reason) => {
                    let location = Some(change.location);
                    let event = Undeliverable { location, key: None, reason };
                    self.options.skips.skip_or_fail(event)?;
                }
            }
        }
        let updates: Vec<_> =
            expirations.iter().map(|(key, time)| (key, Update::Schedule(*time))).collect();
        self.state.update(&updates).await?;
        for slice in &slices {
            let mut next = Some(Cursor::new());
            while let Some(cursor) = next {
                let page = self.state.keys_in(slice, &cursor).await?;
                keys.extend(page.keys);
                next = page.next;
                if keys.len() > BATCH_EVENTS_MAX {
                    let batch = Vec::from_iter(std::mem::take(&mut keys));
                    self.refresh(&batch, Purpose::Change).await?;
                }
            }
        }
        self.refresh(&Vec::from_iter(keys), Purpose::Change).await?;
        self.changes.clear();
        self.state.progress.log_offset_sum = self.log_offset_sum();
        self.state.save_progress().await?;
        self.report_backlog(false);
        *self.options.acknowledged.lock() = Some(self.stream.checkpoint());
        Ok(())
    }

    /// Takes a step of each kind of work besides the changes. Returns whether there was any.
    async fn work_off_backlog(&mut self) -> Result<bool> {
        let mut is_busy = self.resync().await?;
        if self.reader.may_confirm() {
            is_busy |= self.retry_pending().await?;
        }
        let time = self.reader.cluster_time();
        if let Some((keys, last_slot)) = self.state.due_keys(time).await? {
            self.refresh(&keys, Purpose::Change).await?;
            self.state.unschedule(last_slot).await?;
            is_busy = true;
        } else if self.deferred_until < Some(time) {
            self.deferred_until = None;
        }
        self.report_backlog(!is_busy);
        Ok(is_busy)
    }

    fn report_backlog(&self, is_idle: bool) {
        let progress = &self.state.progress;
        let cursors = [&progress.sweep, &progress.scan, &progress.rescan, &self.pending_cursor];
        let has_deferred = self.deferred_until.is_some();
        if self.has_new_pending || has_deferred || cursors.iter().any(|cursor| cursor.is_some()) {
            self.options.pending.set(1);
        } else if is_idle {
            self.options.pending.set(0);
        }
    }

    /// Reads the next batch of pending keys. Returns `false` if there are none.
    async fn retry_pending(&mut self) -> Result<bool> {
        if self.pending_cursor.is_none() && self.has_new_pending {
            self.pending_cursor = Some(Cursor::new());
            self.has_new_pending = false;
        }
        let Some(cursor) = &self.pending_cursor else { return Ok(false) };
        let page = self.state.pending_keys(cursor).await?;
        if self.refresh(&page.keys, Purpose::Change).await? {
            let updates: Vec<_> = page.keys.iter().map(|key| (key, Update::Confirmed)).collect();
            self.state.update(&updates).await?;
        }
        self.pending_cursor = page.next;
        Ok(true)
    }

    /// Takes the next step of a resync. Returns `false` if there is none, or it must wait.
    async fn resync(&mut self) -> Result<bool> {
        let mut next = self.state.progress.clone();
        if let Some(cursor) = next.sweep.take() {
            let page = self.state.published_keys(&cursor).await?;
            self.refresh(&page.keys, Purpose::Change).await?;
            next.sweep = page.next;
        } else if let Some(cursor) = next.scan.take() {
            let page = self.scan(&cursor, Purpose::Change).await?;
            next.scan = page.next;
            if !page.is_confirmed && next.rescan.is_none() {
                next.rescan = Some(cursor);
            }
        } else if let Some(cursor) = next.rescan.take_if(|_| self.reader.may_confirm()) {
            let page = self.scan(&cursor, Purpose::Change).await?;
            next.rescan = if page.is_confirmed { page.next } else { Some(cursor) };
        } else {
            return Ok(false);
        }
        // The step starts the resync again if it finds that Kafka has lost records.
        let progress = &mut self.state.progress;
        if progress.salt == next.salt {
            progress.sweep = next.sweep;
            progress.scan = next.scan;
            progress.rescan = next.rescan;
        }
        if progress.scan.is_none() && progress.rescan.is_none() {
            progress.verified_at = self.reader.cluster_time();
            tracing::info!(table = %self.client.log, "resync completed");
        }
        Ok(true)
    }

    /// Reads and publishes a page of the table.
    async fn scan(&mut self, cursor: &[u8], purpose: Purpose) -> Result<ScannedPage> {
        let Some(layout) = self.layout.clone() else {
            return Ok(ScannedPage { rows: 0, next: None, is_confirmed: true });
        };
        let request = PageRequest { text: &layout.scan, values: &[], cursor };
        let read = self.reader.read(&[request], self.state.progress.generation, purpose).await;
        let read = read.map_err(BridgeError::ReadRows)?;
        let Some(page) = &read.pages[0] else {
            self.client.runtime.sleep(REJECTION_DELAY).await;
            return Ok(ScannedPage { rows: 0, next: Some(cursor.to_vec()), is_confirmed: true });
        };
        let mut rows = BTreeMap::new();
        self.collect_rows(&layout, page, &mut rows)?;
        let next = page.metadata.paging_state.clone();
        let page = ScannedPage { rows: rows.len(), next, is_confirmed: read.is_confirmed };
        self.publish(Vec::new(), rows, read.is_confirmed, purpose).await?;
        Ok(page)
    }

    /// Reads and publishes the rows of `keys`. Returns whether all reads are confirmed.
    async fn refresh(&mut self, keys: &[RowKey], purpose: Purpose) -> Result<bool> {
        let mut are_confirmed = true;
        for batch in keys.chunks(BATCH_KEYS) {
            let mut keys = BTreeSet::from_iter(batch.iter().cloned());
            let mut rows = BTreeMap::new();
            let mut is_confirmed = true;
            if let Some(layout) = self.layout.clone() {
                // A partition's first row hides its static row, and deleting the last reveals it.
                keys.extend(batch.iter().filter_map(|key| layout.static_key(key)));
                is_confirmed = self.look_up(&layout, &mut keys, purpose, &mut rows).await?;
            }
            self.publish(Vec::from_iter(keys), rows, is_confirmed, purpose).await?;
            are_confirmed &= is_confirmed;
        }
        Ok(are_confirmed)
    }

    /// Adds the first row that starts with each key. Returns whether all reads are confirmed.
    ///
    /// A key whose read is rejected is removed from `keys` and scheduled for later, so that a
    /// partition over its rate limit does not hold up the others.
    async fn look_up(
        &mut self,
        layout: &Layout,
        keys: &mut BTreeSet<RowKey>,
        purpose: Purpose,
        rows: &mut BTreeMap<String, Row>,
    ) -> Result<bool> {
        let mut is_confirmed = true;
        let mut deferred = Vec::new();
        let mut lookups: Vec<_> =
            layout.lookups(keys).into_iter().map(|lookup| (lookup, Cursor::new())).collect();
        while !lookups.is_empty() {
            let mut requests = Vec::new();
            for (lookup, cursor) in &lookups {
                requests.push(PageRequest { text: lookup.text, values: &lookup.values, cursor });
            }
            let read = self.reader.read(&requests, self.state.progress.generation, purpose).await;
            let read = read.map_err(BridgeError::ReadRows)?;
            is_confirmed &= read.is_confirmed;
            for ((lookup, _), page) in std::mem::take(&mut lookups).into_iter().zip(read.pages) {
                let Some(page) = page else {
                    deferred.extend(lookup.keys.into_iter().cloned());
                    continue;
                };
                self.collect_rows(layout, &page, rows)?;
                // Large rows and many tombstones end a page early.
                if let Some(cursor) = page.metadata.paging_state {
                    lookups.push((lookup, cursor));
                }
            }
        }
        for key in &deferred {
            keys.remove(key);
        }
        self.defer(&deferred).await?;
        Ok(is_confirmed)
    }

    async fn defer(&mut self, keys: &[RowKey]) -> Result<()> {
        if keys.is_empty() {
            return Ok(());
        }
        let time = self.reader.cluster_time().saturating_add(OVERLOAD_DELAY_SECONDS);
        self.deferred_until = Some(time);
        let updates: Vec<_> = keys.iter().map(|key| (key, Update::Schedule(time))).collect();
        self.state.update(&updates).await
    }

    fn collect_rows(
        &self,
        layout: &Layout,
        page: &Rows,
        rows: &mut BTreeMap<String, Row>,
    ) -> Result<()> {
        for row in layout.rows(page).map_err(BridgeError::ReadRows)? {
            match row {
                Ok(row) => {
                    rows.insert(row.key.json.clone(), row);
                }
                Err(row) => self.options.skips.skip_or_fail(*row)?,
            }
        }
        Ok(())
    }
}
