//! What all parts of one read share: sending requests, the time, what was sent to replicas that
//! lacked it, and how far this node's own log must have come.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use helenus_storage::model::{KeyspaceId, LogPosition, MutationRef};
use helenus_storage::{Begun, Error, ErrorKind, Write};

use super::arrivals::{Arrival, Arrivals};
use super::{Contact, Planner, ReadOptions, ReadWorld, Speculation};
use crate::failure;
use crate::mutation_message::{self, MutationMessage};
use helenus_internode::{Request, RequestError, Verb};

/// Bytes of repairs that may be on their way before the read waits for them.
const REPAIRS_BYTES_MAX: usize = 4 << 20;

/// What a replica lacks of what is told.
struct Repair {
    payload: Bytes,
    /// Who lacked it.
    replica: [u8; 16],
    /// To whom it was sent last.
    to: [u8; 16],
    /// Who may have it instead, the preferred first. What is told must be on as many replicas as the
    /// level needs, whoever they are: so who stands in for one stands in for no other.
    spares: Vec<Contact>,
}

/// One read's view of the world.
pub(super) struct Caller {
    pub(super) world: Arc<ReadWorld>,
    pub(super) arrivals: Arc<Arrivals>,
    /// Requests that could not be sent, as if they had been answered.
    unsent: Vec<(u32, Arrival)>,
    last_tag: u32,
    pub(super) keyspace: KeyspaceId,
    pub(super) rows_hint: u64,
    pub(super) metadata_version: u64,
    pub(super) deadline: Duration,
    /// All the time that there was.
    timeout: Duration,
    speculation: Speculation,
    /// Knows who receives data.
    planner: Option<Arc<dyn Planner>>,
    /// Whoever steps looks after every page.
    pub(super) by_page: bool,
    /// How the read has been counted here, until it goes on here.
    pub(super) begun: Begun,
    /// What is sent will be announced by whoever steps.
    pub(super) deferred: bool,
    /// The answer is to be held until the own log has come here.
    pub(super) newest: LogPosition,
    /// Tombstones that this node stepped over.
    pub(super) tombstones: u64,
    /// Repairs that were sent and not acknowledged, by their tags.
    repairs: BTreeMap<u32, Repair>,
    repairs_bytes: usize,
    /// Which replica has what another one lacked and did not take.
    stand_ins: BTreeMap<[u8; 16], [u8; 16]>,
    /// A repair will not be acknowledged.
    pub(super) is_repair_lost: bool,
}

impl Caller {
    pub(super) fn new(world: Arc<ReadWorld>, options: &ReadOptions) -> Caller {
        let timeout = options.deadline.saturating_sub(world.clock.monotonic());
        Caller {
            world,
            arrivals: Arc::new(Arrivals::default()),
            unsent: Vec::new(),
            last_tag: 0,
            keyspace: options.keyspace,
            rows_hint: options.rows_hint.max(1),
            metadata_version: options.metadata_version,
            deadline: options.deadline,
            timeout,
            speculation: options.speculation,
            planner: options.planner.as_ref().map(|(planner, _)| planner.clone()),
            by_page: options.by_page,
            begun: options.begun,
            deferred: options.deferred,
            newest: LogPosition::START,
            tombstones: 0,
            repairs: BTreeMap::new(),
            repairs_bytes: 0,
            stand_ins: BTreeMap::new(),
            is_repair_lost: false,
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.world.clock.monotonic()
    }

    /// A new page begins, for which there is as much time as for the first.
    pub(super) fn begin_page(&mut self) {
        self.tombstones = 0;
        self.deadline = self.now() + self.timeout;
    }

    /// A tag that no other request of this read has.
    pub(super) fn tag(&mut self) -> u32 {
        self.last_tag = self.last_tag.wrapping_add(1);
        self.last_tag
    }

    /// Whether others are asked for being faster.
    pub(super) fn is_hasty(&self) -> bool {
        self.speculation != Speculation::Never
    }

    /// When a request that is sent now is late; none if it never is.
    pub(super) fn late_at(&self, contact: &Contact, now: Duration) -> Option<Duration> {
        let latencies = &self.world.latencies;
        let delay = latencies.delay(&contact.host_id, self.speculation, self.timeout)?;
        Some(now + delay)
    }

    /// Sends a request, of which the answer comes with `tag`.
    pub(super) fn send(&mut self, contact: &Contact, verb: Verb, payload: Bytes, tag: u32) {
        let request = Request { verb, payload, deadline: self.deadline, trace: None };
        let to = self.arrivals.clone();
        let internode = &self.world.internode;
        let sent = match self.deferred {
            true => internode.request_deferred(&contact.target, request, to, tag),
            false => internode.request_with(&contact.target, request, to, tag),
        };
        if let Err(error) = sent {
            self.unsent.push((tag, Arrival::Answer(Err(error))));
        }
    }

    /// What has come since the last call, without acknowledgements of repairs.
    pub(super) fn take_arrived(&mut self) -> Vec<(u32, Arrival)> {
        let mut arrived = std::mem::take(&mut self.unsent);
        arrived.extend(self.arrivals.take());
        if self.repairs.is_empty() {
            return arrived;
        }
        let mut refused = Vec::new();
        arrived.retain(|(tag, arrival)| {
            let Arrival::Answer(response) = arrival else { return true };
            let Some(repair) = self.repairs.remove(tag) else { return true };
            self.repairs_bytes -= repair.payload.len();
            refused.extend(response.as_ref().err().map(|why| (repair, is_old_ring(why))));
            false
        });
        let now = self.now();
        for (repair, is_outdated) in refused {
            self.world.latencies.note_behind(&repair.to, now);
            if is_outdated || !self.repair_spare(repair) {
                self.is_repair_lost = true;
                self.world.metrics.repairs_lost.increment();
            }
        }
        if self.has_unsent() {
            arrived.extend(self.take_arrived());
        }
        arrived
    }

    /// Whether something has come that `take_arrived` has not given.
    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Sends a replica what it lacks; to this node's own engine, writes it. If the replica refuses, one
    /// of the spares gets it.
    pub(super) fn repair(
        &mut self,
        contact: &Contact,
        mutation: &[u8],
        spares: Vec<Contact>,
    ) -> Result<(), Error> {
        self.world.metrics.repairs.increment();
        // What was read may be from before a truncation that the replica knows of already.
        let version = self.metadata_version;
        let payload = || {
            let (placed_at, decided_at) = (version, version);
            mutation_message::encode(&MutationMessage { placed_at, decided_at, mutation })
        };
        self.tell_receivers(mutation, &payload);
        let to = contact.host_id;
        if !contact.is_self {
            let repair = Repair { payload: payload(), replica: to, to, spares };
            self.send_repair(contact, repair);
            return Ok(());
        }
        match self.world.engine.write_as_of(&[mutation], self.metadata_version, false) {
            Ok(Write::Done { position, .. }) => {
                self.newest = self.newest.max(position);
                Ok(())
            }
            Ok(Write::Full) => {
                let what = "memory for writes is exhausted until a flush has ended";
                Err(Error::new(ErrorKind::Full, what))
            }
            Err(error) if error.kind() == ErrorKind::DiskFull => {
                let repair = Repair { payload: payload(), replica: to, to, spares };
                if self.repair_spare(repair) { Ok(()) } else { Err(error) }
            }
            Err(error) => Err(error),
        }
    }

    /// Those who are about to have the partition, this node perhaps among them, may have copied it before this was
    /// written. That they take it is not waited for.
    fn tell_receivers(&mut self, mutation: &[u8], payload: &dyn Fn() -> Bytes) {
        let (Some(planner), Ok(parsed)) = (self.planner.clone(), MutationRef::parse(mutation))
        else {
            return;
        };
        for receiver in planner.receivers(self.keyspace, parsed.key().token) {
            if !receiver.is_self {
                drop(self.world.internode.send(&receiver.target, Verb::Mutation, payload()));
                continue;
            }
            let engine = &self.world.engine;
            let written = engine.write_as_of(&[mutation], self.metadata_version, false);
            if let Ok(Write::Done { position }) = written {
                self.newest = self.newest.max(position);
            }
        }
    }

    /// Whether there is another replica to send it to.
    fn repair_spare(&mut self, mut repair: Repair) -> bool {
        let stand_ins = &self.stand_ins;
        let is_free = |spare: &Contact| {
            stand_ins.get(&spare.host_id).is_none_or(|replica| *replica == repair.replica)
        };
        let Some(at) = repair.spares.iter().position(is_free) else { return false };
        let next = repair.spares.remove(at);
        self.stand_ins.insert(next.host_id, repair.replica);
        repair.to = next.host_id;
        self.send_repair(&next, repair);
        true
    }

    fn send_repair(&mut self, contact: &Contact, repair: Repair) {
        let (tag, payload) = (self.tag(), repair.payload.clone());
        self.repairs_bytes += payload.len();
        self.repairs.insert(tag, repair);
        self.send(contact, Verb::Mutation, payload, tag);
    }

    /// Whether repairs are not acknowledged.
    pub(super) fn has_repairs(&self) -> bool {
        !self.repairs.is_empty()
    }

    /// Whether so many are not that they are to be waited for before there are more.
    pub(super) fn has_many_repairs(&self) -> bool {
        self.repairs_bytes > REPAIRS_BYTES_MAX
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.arrivals.close();
    }
}

/// Others own the data now, or it is gone: no replica of before is to get it.
fn is_old_ring(error: &RequestError) -> bool {
    matches!(error, RequestError::Failed(why) if failure::is_outdated(why))
}
