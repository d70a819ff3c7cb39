//! Streams a table's token range from its current replicas using paged reads.
//!
//! An acknowledged write is on as many replicas as its consistency level required. A range is
//! therefore streamed from all live replicas, and from at least a quorum unless the others were
//! permanently replaced ([`check_sources`]). Together they hold every quorum write made before they
//! learned of the pending replica, and later writes reach it directly.
//!
//! An existing replica also streams when the replica set shrinks, since it may have missed writes.

use std::time::Duration;

use helenus_storage::model::LogPosition;
use helenus_storage::model::{KeyspaceId, TableId};
use helenus_storage::replica::{PagingPosition, ReplicaCommand, page_mutations};
use helenus_storage::{Partitions, ReadCommand, WriteOutcome};

use super::RangeMovementDriver;
use crate::coverage::check_sources;
use helenus_common::error::{Error, Result};
use helenus_coordinator::{PlacedRange, Placement, ReplicaNode};
use helenus_internode::{Request, Verb};
use helenus_replica::read_message::{PAGE_BYTES_MAX, ReadKind, ReadRequest, ReadResponse};

const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Attempts per page before the source is considered failed.
const PAGE_ATTEMPTS_MAX: u32 = 3;
/// Approximate size of each mutation built from a streamed page.
const MUTATION_BYTES: usize = 256 << 10;
const MEMTABLE_FULL_BACKOFF: Duration = Duration::from_millis(50);
const DURABILITY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Streams token ranges from their current replicas.
pub(super) struct RangeStreamer<'a> {
    driver: &'a RangeMovementDriver,
    last_position: LogPosition,
    /// Earliest monotonic time for the next page request.
    next_page_at: Duration,
    pub(super) bytes_received: u64,
}

impl<'a> RangeStreamer<'a> {
    pub(super) fn new(driver: &'a RangeMovementDriver) -> Self {
        RangeStreamer {
            driver,
            last_position: LogPosition::START,
            next_page_at: Duration::ZERO,
            bytes_received: 0,
        }
    }

    /// Streams one range of a table from all its live replicas.
    pub(super) async fn stream_table(
        &mut self,
        keyspace: KeyspaceId,
        placement: &Placement,
        range: &PlacedRange,
        table: TableId,
    ) -> Result<()> {
        let coordinator = &self.driver.coordinator;
        let up = coordinator.alive(placement, &range.replicas.natural);
        check_sources(placement, &range.replicas, |host| coordinator.is_member_up(host))?;
        for source in placement.resolve_nodes(&up).into_iter().filter(|node| !node.is_self) {
            self.stream_from(source, keyspace, range, table).await?;
        }
        Ok(())
    }

    async fn stream_from(
        &mut self,
        source: &ReplicaNode,
        keyspace: KeyspaceId,
        range: &PlacedRange,
        table: TableId,
    ) -> Result<()> {
        let (start, end) = range.bounds();
        let now = self.driver.coordinator.clock.wall_micros().div_euclid(1_000_000);
        let read = ReadCommand::new(table, Partitions::Range { start, end }, now);
        let mut command = ReplicaCommand::new(read);
        (command.keeps_purgeable, command.bytes_max) = (true, PAGE_BYTES_MAX);
        loop {
            let now = self.driver.coordinator.clock.monotonic();
            if self.next_page_at > now {
                self.driver.runtime.sleep(self.next_page_at - now).await;
            }
            // The source applies every truncation up to this epoch before it responds.
            let request_epoch = self.driver.coordinator.metadata.epoch();
            let page = self.fetch_page(source, &command, request_epoch).await?;
            if self.driver.coordinator.metadata.state().truncated_at(table) > request_epoch {
                // Discard the page: it may predate the truncation. Later writes reach this node as
                // a pending replica.
                continue;
            }
            self.bytes_received += page.len() as u64;
            self.next_page_at = self.next_page_at.max(now) + self.throttle_delay(page.len());
            let from = command.from.as_ref();
            let parsed = page_mutations(page, &command.read, from, keyspace, MUTATION_BYTES);
            let (mutations, next) = parsed?;
            for mutation in &mutations {
                self.write(mutation, request_epoch).await?;
            }
            let Some(next) = next else { return Ok(()) };
            check_progress(command.from.as_ref(), &next)?;
            command.from = Some(next);
        }
    }

    /// Returns the time needed to stream `bytes` at the throughput limit.
    fn throttle_delay(&self, bytes: usize) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.driver.bytes_per_second.max(1) as f64)
    }

    async fn fetch_page(
        &self,
        source: &ReplicaNode,
        command: &ReplicaCommand,
        request_epoch: u64,
    ) -> Result<Vec<u8>> {
        let Some(peers) = self.driver.coordinator.peers() else {
            return Err(Error::server("internode messaging is not available"));
        };
        let payload = ReadRequest::encode(request_epoch, false, ReadKind::Page, command);
        let mut attempts_left = PAGE_ATTEMPTS_MAX;
        loop {
            if self.driver.is_stopping() {
                return Err(Error::server("this node is stopping"));
            }
            let deadline = peers.internode.deadline(PAGE_TIMEOUT);
            let payload = payload.clone();
            let request = Request { verb: Verb::StreamRange, payload, deadline, trace: None };
            let reason = match peers.internode.request(&source.target, request).await {
                Ok(response) => match ReadResponse::decode(&response) {
                    Ok(ReadResponse::Page(page)) => return Ok(page.to_vec()),
                    Ok(ReadResponse::Digest(_)) => {
                        "expected a page but received a digest".to_owned()
                    }
                    Err(error) => error.to_string(),
                },
                Err(error) => error.to_string(),
            };
            attempts_left -= 1;
            if attempts_left == 0 {
                let host = source.host_id;
                return Err(Error::server(format!(
                    "failed to stream range from host {host}: {reason}"
                )));
            }
            self.driver.runtime.sleep(super::RETRY_INTERVAL).await;
        }
    }

    /// Applies a streamed mutation, waiting while the memtables are full.
    async fn write(&mut self, mutation: &[u8], as_of: u64) -> Result<()> {
        loop {
            match self.driver.coordinator.engine.write_as_of(&[mutation], as_of, false)? {
                WriteOutcome::Done { position, .. } => {
                    self.last_position = self.last_position.max(position);
                    return Ok(());
                }
                WriteOutcome::Full if self.driver.is_stopping() => {
                    return Err(Error::server("this node is stopping"));
                }
                WriteOutcome::Full => self.driver.runtime.sleep(MEMTABLE_FULL_BACKOFF).await,
            }
        }
    }

    /// Waits until streamed data is durable in any commit log mode, because the previous replicas
    /// will clean it up.
    pub(super) async fn wait_until_durable(&self) -> Result<()> {
        let engine = &self.driver.coordinator.engine;
        while engine.durable_position() < self.last_position {
            if let Some(error) = engine.failure() {
                return Err(Error::server(format!("the commit log has failed: {error}")));
            }
            if self.driver.is_stopping() {
                return Err(Error::server("this node is stopping"));
            }
            self.driver.runtime.sleep(DURABILITY_POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Rejects a page that makes no progress, which would otherwise loop forever.
fn check_progress(before: Option<&PagingPosition>, after: &PagingPosition) -> Result<()> {
    match before {
        Some(before) if before == after => {
            Err(Error::server("failed to stream range: page made no progress"))
        }
        _ => Ok(()),
    }
}
