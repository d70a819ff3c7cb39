//! The [`CdcService`]: runs a task for each queue of the outbox, and handles messages from peers.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, join, select};
use futures_util::stream::FuturesUnordered;
use helenus_cluster::metadata::Metadata;
use helenus_coordinator::{Coordinator, LocalServices};
use helenus_internode::{Failure, VerbRegistry};
use helenus_jobs::task::TaskRegistry;
use helenus_platform::backoff::Backoff;
use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::any_notified;
use helenus_replica::outbox::{Outbox, QueueId, Watermark};
use helenus_replica::{ReplicaError, failure};
use helenus_storage::model::TableId;
use helenus_telemetry::{Counter, Registry};
use parking_lot::Mutex;

use crate::error::{CdcError, Result};
use crate::message::{Drain, Drained, Published, Recovery};
use crate::published::PublishedIds;
use crate::stalls::Stalls;
use crate::{provisional, publisher};

pub(crate) const BACKOFF: Backoff = Backoff::up_to(Duration::from_millis(500));
/// The reason for a stall names at most this many nodes.
const NAMED_NODES_MAX: usize = 8;

/// Publishes this node's captured changes.
pub struct CdcService {
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) local: LocalServices,
    pub(crate) metadata: Arc<Metadata>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) published: Mutex<PublishedIds>,
    pub(crate) events_published: Arc<Counter>,
    failures: Arc<Counter>,
    /// The capture time of the oldest change that each table's publisher is working on.
    backlogs: Arc<Mutex<BTreeMap<TableId, i64>>>,
    pub(crate) stalls: Stalls,
    /// The outcome of this node's last shutdown.
    recovery: Recovery,
    started_at: Duration,
}

impl CdcService {
    /// Creates the service and registers its metrics. It publishes while [`CdcService::run`] runs.
    pub fn new(
        coordinator: Arc<Coordinator>,
        local: &LocalServices,
        outbox: Arc<Outbox>,
        recovery: Recovery,
        registry: &Registry,
    ) -> Arc<CdcService> {
        let backlogs = Arc::<Mutex<BTreeMap<TableId, i64>>>::default();
        let clock = local.clock.clone();
        let oldest = backlogs.clone();
        registry.callback(
            "helenus_cdc_publish_lag_seconds",
            "Age of the oldest captured change that this node is writing to a change log.",
            move || {
                let lag = oldest.lock().values().min().map_or(0, |at| clock.wall_micros() - at);
                vec![(Vec::new(), lag.max(0) as f64 / 1e6)]
            },
        );
        let counter = |name, help| registry.counter(name, help, Vec::new());
        Arc::new(CdcService {
            recovery,
            started_at: local.clock.monotonic(),
            coordinator,
            local: local.clone(),
            metadata: local.replica.metadata().clone(),
            outbox,
            published: Mutex::default(),
            events_published: counter(
                "helenus_cdc_events_published_total",
                "Rows that this node has written to change logs.",
            ),
            failures: counter(
                "helenus_cdc_publish_failures_total",
                "Failed attempts to publish captured changes. They are retried.",
            ),
            backlogs,
            stalls: Stalls::default(),
        })
    }

    /// Registers the handlers of [`Published`] and [`Drain`].
    pub fn register_verbs(self: &Arc<Self>, verbs: &VerbRegistry) {
        let service = Arc::downgrade(self);
        verbs.serve(move |report: Published, _, responder| {
            let service = service.upgrade().ok_or(ReplicaError::Leaving)?;
            let mut published = service.published.lock();
            published.extend(&report.ids);
            if report.is_backlogged {
                published.peer_backlogged_at = Some(service.local.clock.monotonic());
            }
            responder.no_response()
        });
        let service = Arc::downgrade(self);
        verbs.serve(move |Drain { table }, caller, responder| {
            let service = service.upgrade().ok_or(ReplicaError::Leaving)?;
            // Without a log on this node, nothing was captured, and an unknown id must not add a
            // queue.
            let queue = service.table_name(table).map(|_| QueueId::changes(table));
            let timeout = caller.deadline.saturating_sub(service.local.clock.monotonic());
            responder.defer(async move {
                match service.local.runtime.timeout(timeout, service.drain(queue)).await {
                    Some(Ok(drained)) => Ok(drained),
                    Some(Err(error)) => Err(Failure::new(failure::ENGINE, error.to_string())),
                    None => Err(ReplicaError::DeadlineExceeded.into()),
                }
            })
        });
    }

    /// Processes the outbox. Never completes; drop the future to stop. Entries that remain are
    /// published after the next start.
    pub fn run(self: Arc<Self>, task_registry: Arc<TaskRegistry>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let report = self.stalls.report(&task_registry, &*self.local.runtime);
            join(self.process_queues(), report).await;
        })
    }

    async fn process_queues(self: &Arc<Self>) {
        let metadata = &self.metadata;
        let outbox = &self.outbox;
        for table in metadata.schema().tables().values() {
            if table.options.cdc && !table.has_change_log() {
                tracing::warn!(
                    table = table.qualified_name(),
                    "cdc was set by a version that ignored it; once all nodes are upgraded, \
                     repeat ALTER TABLE ... WITH cdc = true to start capturing"
                );
            }
        }
        let mut running = BTreeSet::new();
        let mut tasks = FuturesUnordered::new();
        let mut schema_epoch = None;
        let must_record = self.recovery > Recovery::Clean && metadata.schema().has_change_logs();
        let mut is_recovered = outbox.is_recovered() && !must_record;
        let mut backoff = BACKOFF;
        loop {
            let changed = any_notified([outbox.signal(), metadata.signal()]);
            is_recovered = is_recovered || self.recover().await;
            let mut queues = outbox.queues();
            queues.retain(|queue| !running.contains(queue) && !outbox.pending(*queue).is_empty());
            let schema = metadata.schema();
            if schema_epoch.replace(schema.epoch) != Some(schema.epoch) {
                // A publisher also runs without changes, to publish truncations.
                let tables = schema.captured_tables();
                queues.extend(tables.map(|table| QueueId::changes(table.id)));
            }
            for queue in queues.into_iter().filter(|queue| running.insert(*queue)) {
                tasks.push(self.process(queue));
            }
            let changed = if is_recovered {
                Either::Left(changed)
            } else {
                Either::Right(self.local.runtime.sleep(backoff.next_delay()))
            };
            if tasks.is_empty() {
                changed.await;
            } else if let Either::Right((Some(queue), _)) =
                select(pin!(changed), tasks.next()).await
            {
                running.remove(&queue);
                // The table may have a new log by now.
                schema_epoch = None;
            }
        }
    }

    async fn recover(self: &Arc<Self>) -> bool {
        let recover = |service: &CdcService| {
            if service.recovery > Recovery::Clean {
                service.outbox.raise(Watermark::Recovery, service.recovery as u64)?;
            }
            Ok(service.outbox.recover()?)
        };
        let result = self.on_worker(recover).await;
        let queue = QueueId::changes(helenus_replica::outbox::TABLE);
        match &result {
            Ok(()) => self.stalls.clear(queue),
            Err(error) => self.report_failure(queue, error),
        }
        result.is_ok()
    }

    async fn process(self: &Arc<Self>, queue: QueueId) -> QueueId {
        let mut backoff = BACKOFF;
        let mut origin_max = i64::MIN;
        loop {
            let result = match queue.source {
                None => publisher::run(self, queue.table).await,
                Some(source) => provisional::run(self, queue, source, &mut origin_max).await,
            };
            match result {
                Ok(()) => break,
                // The table was dropped during a batch.
                Err(CdcError::Log(_)) if self.table_name(queue.table).is_none() => {}
                Err(error) => self.report_failure(queue, &error),
            }
            self.local.runtime.sleep(backoff.next_delay()).await;
        }
        self.stalls.clear(queue);
        if queue.source.is_none() {
            self.set_backlog(queue.table, None);
        }
        queue
    }

    async fn drain(self: &Arc<Self>, queue: Option<QueueId>) -> Result<Drained> {
        let mut recovery = self.recovery;
        if let Some(queue) = queue {
            self.outbox.drain(queue).await;
            let stored = self.on_worker(|s| Ok(s.outbox.watermark(Watermark::Recovery)?)).await?;
            recovery = recovery.max(Recovery::from_code(stored));
        }
        let uptime = self.local.clock.monotonic().saturating_sub(self.started_at);
        Ok(Drained { recovery, uptime_micros: uptime.as_micros() as u64 })
    }

    /// Runs `job` on a thread that may block on disk I/O.
    pub(crate) async fn on_worker<T: Send + 'static>(
        self: &Arc<Self>,
        job: impl FnOnce(&CdcService) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let service = self.clone();
        let job = self.local.workers.disk().run(move || job(&service));
        job.await.map_err(ReplicaError::Pool)?
    }

    pub(crate) fn set_backlog(&self, table: TableId, oldest_captured_micros: Option<i64>) {
        match oldest_captured_micros {
            Some(micros) => self.backlogs.lock().insert(table, micros),
            None => self.backlogs.lock().remove(&table),
        };
    }

    pub(crate) fn report_failure(&self, queue: QueueId, error: &CdcError) {
        self.failures.increment();
        let mut reason = error.to_string();
        if matches!(error, CdcError::Log(_))
            && let Some(down) = self.down_nodes()
        {
            reason = format!("{reason}; start, replace or remove the nodes that are down: {down}");
        }
        tracing::debug!(table = self.table_name(queue.table), reason, "cannot publish changes");
        self.report_stall(queue, reason);
    }

    pub(crate) fn report_stall(&self, queue: QueueId, reason: String) {
        match self.table_name(queue.table) {
            Some(table) => self.stalls.set(queue, format!("{table}: {reason}")),
            None => self.stalls.set(queue, reason),
        }
    }

    fn down_nodes(&self) -> Option<String> {
        let state = self.metadata.state();
        let locator = &self.local.locator;
        let down = state.members.active().filter(|member| !locator.is_member_up(&member.host_id));
        let down = down.take(NAMED_NODES_MAX).map(|member| member.internode_address.to_string());
        let down: Vec<String> = down.collect();
        (!down.is_empty()).then(|| down.join(", "))
    }

    /// Returns the name of a table that has a change log.
    fn table_name(&self, table: TableId) -> Option<String> {
        let schema = self.metadata.schema();
        let table = schema.table_by_id(table).filter(|table| table.has_change_log())?;
        Some(table.qualified_name())
    }
}
