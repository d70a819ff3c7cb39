//! Copies a range of a table from the nodes that have it, by plain paged reads.
//!
//! Every acknowledged write is on a quorum of the owners, or on as many as its level asked for. So
//! a range is copied from all owners that are up, and at least from a quorum of them, unless the others
//! are gone for good ([`check_sources`]): together they have every write of a quorum that was made before they knew of
//! the new owner, and writes that were made after that reach the new owner themselves.
//!
//! An owner copies, too, where it is to be one of fewer, and may have missed what they have.

use std::time::Duration;

use helenus_storage::model::LogPosition;
use helenus_storage::model::{KeyspaceId, TableId};
use helenus_storage::replica::{Place, ReplicaCommand, page_mutations};
use helenus_storage::{Partitions, ReadCommand, Write};

use super::Mover;
use crate::coverage::check_sources;
use crate::placement::{PlacedRange, Placement, ReplicaNode};
use crate::read::{Asked, PAGE_BYTES_MAX, ReadAnswer, ReadRequest};
use helenus_common::error::{Error, Result};
use helenus_internode::{Request, Verb};

/// How long a page may take.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a page is asked for before the source is given up for now.
const TRIES: u32 = 3;
/// Mutations of what is copied have about so many bytes.
const MUTATION_BYTES: usize = 256 << 10;
/// Rest while this node's own memory is full.
const FULL_PAUSE: Duration = Duration::from_millis(50);
/// How often it is looked whether all is durable.
const DURABLE_PAUSE: Duration = Duration::from_millis(50);

/// A copying.
pub(super) struct Copy<'a> {
    mover: &'a Mover,
    newest: LogPosition,
    /// When the next page may be asked for; on the clock's monotonic time.
    next_at: Duration,
    /// Of pages received.
    pub(super) bytes: u64,
}

impl<'a> Copy<'a> {
    pub(super) fn new(mover: &'a Mover) -> Self {
        Copy { mover, newest: LogPosition::START, next_at: Duration::ZERO, bytes: 0 }
    }

    /// Copies a range of a table.
    pub(super) async fn table(
        &mut self,
        keyspace: KeyspaceId,
        placement: &Placement,
        range: &PlacedRange,
        table: TableId,
    ) -> Result<()> {
        let coordinator = &self.mover.coordinator;
        let up = coordinator.alive(placement, &range.replicas.natural);
        check_sources(placement, &range.replicas, |host| coordinator.is_member_up(host))?;
        for source in placement.nodes_of(&up).into_iter().filter(|node| !node.is_self) {
            self.from(source, keyspace, range, table).await?;
        }
        Ok(())
    }

    async fn from(
        &mut self,
        source: &ReplicaNode,
        keyspace: KeyspaceId,
        range: &PlacedRange,
        table: TableId,
    ) -> Result<()> {
        let (start, end) = range.bounds();
        let now = self.mover.coordinator.clock.wall_micros().div_euclid(1_000_000);
        let read = ReadCommand::new(table, Partitions::Range { start, end }, now);
        let mut command = ReplicaCommand::new(read);
        (command.keeps_purgeable, command.bytes_max) = (true, PAGE_BYTES_MAX);
        loop {
            let now = self.mover.coordinator.clock.monotonic();
            if self.next_at > now {
                self.mover.runtime.sleep(self.next_at - now).await;
            }
            // The source knows of every truncation up to here, and has none of what was before.
            let asked_at = self.mover.coordinator.metadata.version();
            let page = self.page(source, &command, asked_at).await?;
            if self.mover.coordinator.metadata.state().truncated_at(table) > asked_at {
                // What it had may be from before. What came later is also sent here.
                continue;
            }
            self.bytes += page.len() as u64;
            self.next_at = self.next_at.max(now) + self.duration_of(page.len());
            let from = command.from.as_ref();
            let taken = page_mutations(page, &command.read, from, keyspace, MUTATION_BYTES);
            let (mutations, next) = taken?;
            for mutation in &mutations {
                self.write(mutation, asked_at).await?;
            }
            let Some(next) = next else { return Ok(()) };
            check_progress(command.from.as_ref(), &next)?;
            command.from = Some(next);
        }
    }

    /// How long it takes to copy so many bytes at the rate that is allowed.
    fn duration_of(&self, bytes: usize) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.mover.bytes_per_second.max(1) as f64)
    }

    async fn page(
        &self,
        source: &ReplicaNode,
        command: &ReplicaCommand,
        asked_at: u64,
    ) -> Result<Vec<u8>> {
        let Some(peers) = self.mover.coordinator.peers() else {
            return Err(Error::server("this node has no network"));
        };
        let payload = ReadRequest::encode(asked_at, false, Asked::Page, command);
        let mut tries = TRIES;
        loop {
            if self.mover.is_stopping() {
                return Err(Error::server("this node is stopping"));
            }
            let deadline = peers.internode.deadline(PAGE_TIMEOUT);
            let payload = payload.clone();
            let request = Request { verb: Verb::Copy, payload, deadline, trace: None };
            let failed = match peers.internode.request(&source.target, request).await {
                Ok(answer) => match ReadAnswer::decode(&answer) {
                    Ok(ReadAnswer::Page(page)) => return Ok(page.to_vec()),
                    Ok(ReadAnswer::Digest(_)) => "a digest came instead of a page".to_owned(),
                    Err(error) => error.to_string(),
                },
                Err(error) => error.to_string(),
            };
            tries -= 1;
            if tries == 0 {
                let host = uuid::Uuid::from_bytes(source.host_id);
                return Err(Error::server(format!("copying a range from host {host}: {failed}")));
            }
            self.mover.runtime.sleep(super::RETRY).await;
        }
    }

    /// Waits as long as this node's memory is full.
    async fn write(&mut self, mutation: &[u8], as_of: u64) -> Result<()> {
        loop {
            match self.mover.coordinator.engine.write_as_of(&[mutation], as_of, false)? {
                Write::Done { position, .. } => {
                    self.newest = self.newest.max(position);
                    return Ok(());
                }
                Write::Full if self.mover.is_stopping() => {
                    return Err(Error::server("this node is stopping"));
                }
                Write::Full => self.mover.runtime.sleep(FULL_PAUSE).await,
            }
        }
    }

    /// Waits until no power cut can take what was copied, in any mode of the log: who had it before
    /// will forget it.
    pub(super) async fn durable(&self) -> Result<()> {
        let engine = &self.mover.coordinator.engine;
        while engine.durable_position() < self.newest {
            if let Some(error) = engine.failure() {
                return Err(Error::server(format!("the commit log has failed: {error}")));
            }
            if self.mover.is_stopping() {
                return Err(Error::server("this node is stopping"));
            }
            self.mover.runtime.sleep(DURABLE_PAUSE).await;
        }
        Ok(())
    }
}

/// A source that stays where it is would be asked for ever.
fn check_progress(before: Option<&Place>, after: &Place) -> Result<()> {
    match before {
        Some(before) if before == after => {
            Err(Error::server("copying a range: a page ends where it began"))
        }
        _ => Ok(()),
    }
}
