//! Payloads of `Verb::Paxos`, and the encoding of a proposal. docs/format/paxos.md specifies them.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::time::Duration;

use bytes::Bytes;
use helenus_coordinator::Partition;
use helenus_internode::{BASE_LEVEL, Encoded, Rpc, Verb};
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_replica::WriteSpace;
use helenus_replica::paxos_table::Ballot;
use helenus_replica::read_message::PAGE_BYTES_MAX;
use helenus_storage::model::{
    KeyspaceId, MAX_KEY_BYTES, MutationRef, PartitionKey, Slice, TableId, Token,
};
use helenus_storage::replica::ReplicaCommand;
use helenus_storage::{Error, Partitions, Result};

const VERSION: u8 = 1;
/// Like [`VERSION`], for a vote that may use the disk reserve.
const VERSION_FOR_RESERVE: u8 = 2;

const PROBE: u8 = 1;
const PREPARE: u8 = 2;
const PROPOSE: u8 = 3;

const STATE: u8 = 1;
const ACCEPTED: u8 = 2;
const REJECTED: u8 = 3;

/// Maximum number of values in a [`History`].
pub(super) const HISTORY_LEN_MAX: usize = 64;

/// A proposal's [`Role`] is encoded in the bits above the length of its history.
const ROLE_SHIFT: u32 = 7;
const SINGLE: u64 = 0;
const LOCK: u64 = 1;
const DECISION: u64 = 2;

/// Maximum number of partitions that one transaction reads or writes.
pub const TRANSACTION_PARTITIONS_MAX: usize = 1024;

fn encode_partition(partition: &Partition, out: &mut impl Put) {
    out.put_u32_le(partition.keyspace.0);
    out.put_u32_le(partition.table.0);
    out.put_i64_le(partition.key.token.0);
    out.put_bytes_varint(&partition.key.key);
}

fn decode_partition(reader: &mut Reader<'_>) -> Result<Partition, CodecError> {
    let keyspace = KeyspaceId(reader.u32_le()?);
    let table = TableId(reader.u32_le()?);
    let token = Token(reader.i64_le()?);
    let key = PartitionKey { token, key: Slice::copy(reader.bytes_varint(MAX_KEY_BYTES)?) };
    Ok(Partition { keyspace, table, key })
}

/// The most recent values that were chosen for a partition, identified by their
/// [origin](Proposal::origin). A preempted proposer learns its outcome from it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// Every chosen value with a higher origin is listed.
    start: Ballot,
    /// Ascending.
    origins: Vec<Ballot>,
}

impl History {
    /// Returns a history that knows nothing about the values up to `start`.
    pub(super) fn starting_after(start: Ballot) -> History {
        History { start, origins: Vec::new() }
    }

    pub(super) fn push(&mut self, origin: Ballot) {
        if self.origins.len() == HISTORY_LEN_MAX {
            self.start = self.origins.remove(0);
        }
        self.origins.push(origin);
    }

    /// Returns whether the value with this origin was chosen, or `None` if it is too old to tell.
    pub(super) fn contains(&self, origin: Ballot) -> Option<bool> {
        (origin > self.start).then(|| self.origins.contains(&origin))
    }
}

/// The part that a value plays in a transaction that writes several partitions. All parts have the
/// same [origin](Proposal::origin). docs/decisions/0019-transactions.md gives the protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The value takes effect by itself, once it is chosen.
    #[default]
    Single,
    /// The value takes effect only if the transaction's decision is chosen.
    Lock {
        /// The partition on which the decision is proposed.
        primary: Partition,
    },
    /// Once the value is chosen, the whole transaction takes effect.
    Decision {
        /// The mutations of the locked partitions, fewer than [`TRANSACTION_PARTITIONS_MAX`].
        secondaries: Vec<Bytes>,
    },
}

impl Role {
    fn tag(&self) -> u64 {
        match self {
            Role::Single => SINGLE,
            Role::Lock { .. } => LOCK,
            Role::Decision { .. } => DECISION,
        }
    }

    fn encode(&self, out: &mut impl Put) {
        match self {
            Role::Single => {}
            Role::Lock { primary } => encode_partition(primary, out),
            Role::Decision { secondaries } => {
                out.put_varint(secondaries.len() as u64);
                for mutation in secondaries {
                    out.put_bytes_varint(mutation);
                }
            }
        }
    }

    fn decode(tag: u64, reader: &mut Reader<'_>) -> Result<Role, CodecError> {
        match tag {
            SINGLE => Ok(Role::Single),
            LOCK => Ok(Role::Lock { primary: decode_partition(reader)? }),
            DECISION => {
                let count = reader.varint()?;
                if count >= TRANSACTION_PARTITIONS_MAX as u64 {
                    return Err(reader.error("number of a transaction's partitions"));
                }
                let mut secondaries = Vec::new();
                for _ in 0..count {
                    secondaries.push(Bytes::copy_from_slice(reader.bytes_varint(usize::MAX)?));
                }
                Ok(Role::Decision { secondaries })
            }
            _ => Err(reader.error("role of a Paxos proposal")),
        }
    }
}

/// A value for a partition's Paxos instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The ballot with which the value was first proposed, and its highest timestamp.
    pub origin: Ballot,
    /// The metadata epoch before the condition was evaluated. A later truncation discards the value.
    pub write_epoch: u64,
    /// The values that precede it.
    pub history: History,
    /// The encoded mutation. An empty proposal changes nothing, but supersedes lower ballots.
    pub mutation: Bytes,
    /// Its part in a transaction.
    pub role: Role,
}

impl Proposal {
    /// Returns the size of its mutation, and of those of a decision's secondaries.
    pub(super) fn mutation_bytes(&self) -> usize {
        let mut bytes = self.mutation.len();
        if let Role::Decision { secondaries } = &self.role {
            bytes += secondaries.iter().map(Bytes::len).sum::<usize>();
        }
        bytes
    }

    pub(super) fn encode(&self, out: &mut impl Put) {
        debug_assert!(
            self.history.origins.len() <= HISTORY_LEN_MAX,
            "every acceptor can decode the history"
        );
        out.put_i64_le(self.origin.0);
        out.put_varint(self.write_epoch);
        out.put_i64_le(self.history.start.0);
        out.put_varint(self.role.tag() << ROLE_SHIFT | self.history.origins.len() as u64);
        let mut previous = self.history.start;
        for origin in &self.history.origins {
            out.put_zigzag(origin.0.wrapping_sub(previous.0));
            previous = *origin;
        }
        out.put_bytes_varint(&self.mutation);
        self.role.encode(out);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Proposal, CodecError> {
        let origin = read_ballot(reader)?;
        let write_epoch = reader.varint()?;
        let mut history = History::starting_after(read_ballot(reader)?);
        let role_and_count = reader.varint()?;
        let count = role_and_count % (1 << ROLE_SHIFT);
        let mut previous = history.start;
        if count > HISTORY_LEN_MAX as u64 {
            return Err(reader.error("length of a Paxos history"));
        }
        for _ in 0..count {
            previous = Ballot(previous.0.wrapping_add(reader.zigzag()?));
            history.origins.push(previous);
        }
        let mutation = Bytes::copy_from_slice(reader.bytes_varint(usize::MAX)?);
        let role = Role::decode(role_and_count >> ROLE_SHIFT, reader)?;
        Ok(Proposal { origin, write_epoch, history, mutation, role })
    }

    /// An accepted value that cannot be committed would block its partition forever.
    fn check(&self, partition: &Partition) -> Result<()> {
        check_mutation(&self.mutation, partition)?;
        if self.role != Role::Single && self.mutation.is_empty() {
            return Err(Error::invalid("a lock or decision has no mutation"));
        }
        if let Role::Decision { secondaries } = &self.role {
            for mutation in secondaries {
                check_mutation(mutation, &Partition::written_by(mutation)?)?;
            }
        }
        Ok(())
    }
}

/// An acceptor's state for one partition. Missing ballots are [`Ballot::NONE`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AcceptorState {
    /// The highest ballot promised.
    pub promised: Ballot,
    /// The latest proposal accepted, and the ballot with which it was accepted.
    pub accepted: Option<(Ballot, Proposal)>,
    /// The highest ballot whose proposal has been applied.
    pub committed: Ballot,
}

impl AcceptorState {
    /// Returns the highest ballot of any kind.
    pub(super) fn highest(&self) -> Ballot {
        self.promised.max(self.accepted_ballot()).max(self.committed)
    }

    pub(super) fn accepted_ballot(&self) -> Ballot {
        self.accepted.as_ref().map_or(Ballot::NONE, |(ballot, _)| *ballot)
    }
}

/// The step of the protocol that a [`Request`] performs.
#[derive(Clone, Debug)]
pub enum Phase {
    /// Returns the acceptor's state, and optionally data, without changing anything.
    Probe(Option<ReplicaCommand>),
    /// Like `Probe`, but also promises to reject lower ballots.
    Prepare(Ballot, Option<ReplicaCommand>),
    /// Requests acceptance of a value.
    Propose(Ballot, Proposal),
}

/// A preempted transaction's claim to the next round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Priority {
    /// The time since the transaction started. The oldest one wins.
    pub age: Duration,
    /// How long the acceptor should reject other proposers.
    pub duration: Duration,
}

/// A request to an acceptor.
#[derive(Clone, Debug)]
pub struct Request {
    /// The metadata epoch whose ring selected the acceptors.
    pub placement_epoch: u64,
    /// Whether the quorum is drawn from the proposer's data center.
    pub is_local: bool,
    /// Set for a prepare that follows a preemption.
    pub priority: Option<Priority>,
    /// The space that the vote may use.
    pub space: WriteSpace,
    /// The Paxos instance.
    pub partition: Partition,
    /// The step to perform.
    pub phase: Phase,
}

impl Rpc for Request {
    const VERB: Verb = Verb::Paxos;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Encoded<Response>;
}

impl Request {
    /// Encodes the request.
    pub fn encode(&self) -> Encoded<Request> {
        let mutation_bytes = match &self.phase {
            Phase::Propose(_, proposal) => proposal.mutation_bytes(),
            Phase::Probe(_) | Phase::Prepare(..) => 0,
        };
        let mut out = Vec::with_capacity(256 + mutation_bytes);
        out.put_u8(if self.space == WriteSpace::Free { VERSION } else { VERSION_FOR_RESERVE });
        out.put_u64_le(self.placement_epoch);
        out.put_u8(u8::from(self.is_local));
        out.put_u8(u8::from(self.priority.is_some()));
        for duration in self.priority.iter().flat_map(|priority| [priority.age, priority.duration])
        {
            out.put_varint(duration.as_micros() as u64);
        }
        encode_partition(&self.partition, &mut out);
        match &self.phase {
            Phase::Probe(command) => {
                out.put_u8(PROBE);
                for command in command.iter() {
                    command.encode(&mut out);
                }
            }
            Phase::Prepare(ballot, command) => {
                out.put_u8(PREPARE);
                out.put_i64_le(ballot.0);
                for command in command.iter() {
                    command.encode(&mut out);
                }
            }
            Phase::Propose(ballot, proposal) => {
                out.put_u8(PROPOSE);
                out.put_i64_le(ballot.0);
                proposal.encode(&mut out);
            }
        }
        Encoded::from_bytes(out).with_token(self.partition.key.token.0)
    }

    /// Decodes a request.
    ///
    /// # Errors
    ///
    /// Fails if the payload is malformed, or its read or mutation is for another partition.
    pub fn decode(payload: &[u8]) -> Result<Request> {
        let mut reader = Reader::new(payload);
        let space = match reader.u8()? {
            VERSION => WriteSpace::Free,
            VERSION_FOR_RESERVE => WriteSpace::Reserve,
            _ => return Err(reader.error("Paxos request version 1 or 2").into()),
        };
        let placement_epoch = reader.u64_le()?;
        let is_local = reader.u8()? != 0;
        let mut priority = None;
        if reader.u8()? != 0 {
            let [age, duration] = [reader.varint()?, reader.varint()?].map(Duration::from_micros);
            priority = Some(Priority { age, duration });
        }
        let partition = decode_partition(&mut reader)?;
        let phase = match reader.u8()? {
            PROBE => Phase::Probe(read_command(reader.rest(), &partition)?),
            PREPARE => {
                Phase::Prepare(read_ballot(&mut reader)?, read_command(reader.rest(), &partition)?)
            }
            PROPOSE => {
                let ballot = read_ballot(&mut reader)?;
                let proposal = Proposal::decode(&mut reader)?;
                proposal.check(&partition)?;
                Phase::Propose(ballot, proposal)
            }
            _ => return Err(reader.error("Paxos phase").into()),
        };
        Ok(Request { placement_epoch, is_local, priority, space, partition, phase })
    }
}

fn read_ballot(reader: &mut Reader<'_>) -> Result<Ballot, CodecError> {
    reader.i64_le().map(Ballot)
}

fn read_command(bytes: &[u8], partition: &Partition) -> Result<Option<ReplicaCommand>> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let mut command = ReplicaCommand::decode(bytes, helenus_filter::decode_filter)?;
    command.bytes_max = command.bytes_max.min(PAGE_BYTES_MAX);
    let has_key =
        matches!(&command.read.partitions, Partitions::Single(key) if *key == partition.key);
    if has_key && command.read.table == partition.table {
        Ok(Some(command))
    } else {
        Err(Error::invalid("the read is for another partition"))
    }
}

/// Checks that `bytes` is empty, or a valid mutation of `partition` alone.
pub(super) fn check_mutation(bytes: &[u8], partition: &Partition) -> Result<()> {
    if bytes.is_empty() {
        return Ok(());
    }
    let mutation = MutationRef::parse(bytes)?;
    mutation.validate()?;
    let mut tables = mutation.tables().flatten().map(|update| update.table());
    let is_valid = tables.next() == Some(partition.table)
        && tables.all(|table| table == partition.table)
        && mutation.keyspace() == partition.keyspace
        && mutation.key() == partition.key.as_ref();
    if is_valid { Ok(()) } else { Err(Error::invalid("the mutation is for another partition")) }
}

/// An acceptor's response to a probe or a successful prepare.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Its state before the request.
    pub state: AcceptorState,
    /// The bound of the last Paxos repair that it knows. It may have purged state up to it.
    pub repaired: Ballot,
    /// The result of the read, which started after `state` was loaded. Empty without a read.
    pub page: Slice,
}

/// An acceptor's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// Whether the acceptor may have lost earlier votes to corruption.
    pub is_incomplete: bool,
    /// Its vote.
    pub vote: Vote,
}

/// An acceptor's decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Vote {
    /// The response to a probe, or a promise.
    Report(Report),
    /// The proposal was accepted.
    Accepted,
    /// The request needs a ballot above this one. [`Ballot::NONE`] means that the partition is
    /// reserved for an older transaction.
    Rejected(Ballot),
}

impl Response {
    /// Appends the encoded response.
    pub fn encode(&self, out: &mut impl Put) {
        out.put_u8(u8::from(self.is_incomplete));
        match &self.vote {
            Vote::Report(Report { state, repaired, page }) => {
                out.put_u8(STATE);
                for ballot in [*repaired, state.promised, state.committed, state.accepted_ballot()]
                {
                    out.put_i64_le(ballot.0);
                }
                for (_, proposal) in state.accepted.iter() {
                    proposal.encode(out);
                }
                out.put_bytes(page);
            }
            Vote::Accepted => out.put_u8(ACCEPTED),
            Vote::Rejected(ballot) => {
                out.put_u8(REJECTED);
                out.put_i64_le(ballot.0);
            }
        }
    }

    /// Decodes a response.
    ///
    /// # Errors
    ///
    /// Fails if the payload is malformed.
    pub fn decode(payload: &[u8]) -> Result<Response, CodecError> {
        let reader = &mut Reader::new(payload);
        let is_incomplete = reader.u8()? != 0;
        let vote = match reader.u8()? {
            STATE => {
                let repaired = read_ballot(reader)?;
                let promised = read_ballot(reader)?;
                let committed = read_ballot(reader)?;
                let accepted = match read_ballot(reader)? {
                    Ballot::NONE => None,
                    ballot => Some((ballot, Proposal::decode(reader)?)),
                };
                let state = AcceptorState { promised, accepted, committed };
                Ok(Vote::Report(Report { state, repaired, page: Slice::copy(reader.rest()) }))
            }
            ACCEPTED => Ok(Vote::Accepted),
            REJECTED => Ok(Vote::Rejected(read_ballot(reader)?)),
            _ => Err(reader.error("Paxos response kind")),
        };
        Ok(Response { is_incomplete, vote: vote? })
    }
}

#[cfg(test)]
mod tests {
    use helenus_replica::{local_tables, paxos_table};

    use super::*;

    fn partition() -> Partition {
        let key = PartitionKey { token: Token(-5), key: Slice::copy(b"key") };
        Partition { keyspace: local_tables::KEYSPACE, table: paxos_table::TABLE, key }
    }

    fn proposal() -> Proposal {
        let column = paxos_table::Column::Promised.id(KeyspaceId(1));
        let key = partition().key;
        let mutation = paxos_table::mutation(key.as_ref(), TableId(1), column, Ballot(9), b"v");
        let history = History { start: Ballot(3), origins: vec![Ballot(4), Ballot(8)] };
        let mutation = mutation.unwrap().into();
        Proposal { origin: Ballot(9), write_epoch: 2, history, mutation, role: Role::Single }
    }

    fn propose(partition: Partition, proposal: Proposal) -> Request {
        Request {
            placement_epoch: 7,
            is_local: false,
            priority: None,
            space: WriteSpace::Free,
            partition,
            phase: Phase::Propose(Ballot(11), proposal),
        }
    }

    #[test]
    fn history_reports_only_outcomes_that_it_covers() {
        let mut history = History::starting_after(Ballot(1));
        for index in 1..=HISTORY_LEN_MAX as i64 + 1 {
            history.push(Ballot(index * 10));
        }
        assert_eq!(history.contains(Ballot(10)), None);
        assert_eq!(history.contains(Ballot(11)), Some(false));
        assert_eq!(history.contains(Ballot(20)), Some(true));
    }

    #[test]
    fn messages_round_trip_and_reject_truncation() {
        let phase = Phase::Propose(Ballot(11), proposal());
        let request = Request {
            placement_epoch: 7,
            is_local: true,
            space: WriteSpace::Reserve,
            priority: Some(Priority {
                age: Duration::from_millis(3),
                duration: Duration::from_millis(9),
            }),
            partition: partition(),
            phase,
        };
        let payload = request.encode();
        assert_eq!(*Request::decode(&payload).unwrap().encode(), *payload);
        assert!((0..payload.len()).all(|end| Request::decode(&payload[..end]).is_err()));

        let accepted = Some((Ballot(11), proposal()));
        let state = AcceptorState { promised: Ballot(12), accepted, committed: Ballot(8) };
        let report = Report { state, repaired: Ballot(3), page: Slice::copy(b"page") };
        for vote in [Vote::Report(report), Vote::Accepted, Vote::Rejected(Ballot(5))] {
            let response = Response { is_incomplete: true, vote };
            let mut payload = Vec::new();
            response.encode(&mut payload);
            assert_eq!(Response::decode(&payload), Ok(response));
        }
    }

    #[test]
    fn locks_and_decisions_round_trip_and_are_validated() {
        let request = |role| propose(partition(), Proposal { role, ..proposal() });
        let lock = Role::Lock { primary: partition() };
        let decision = Role::Decision { secondaries: vec![proposal().mutation; 2] };
        for role in [lock, decision] {
            let payload = request(role.clone()).encode();
            let decoded = Request::decode(&payload).unwrap().phase;
            assert!(matches!(decoded, Phase::Propose(_, proposal) if proposal.role == role));
            assert!((0..payload.len()).all(|end| Request::decode(&payload[..end]).is_err()));
        }
        let malformed = Role::Decision { secondaries: vec![Bytes::new()] };
        assert!(Request::decode(&request(malformed).encode()).is_err());
    }

    #[test]
    fn documented_example_decodes() {
        let document = include_str!("../../../../docs/format/paxos.md");
        let dump = document.split("```").find_map(|part| part.strip_prefix("hex\n")).unwrap();
        let hex = dump.lines().flat_map(|line| line.split('|').next().unwrap().split_whitespace());
        let payload: Vec<u8> = hex.map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect();
        let request = Request::decode(&payload).unwrap();
        assert!(matches!(request.phase, Phase::Prepare(Ballot(256), None)), "{request:?}");
        assert_eq!((request.placement_epoch, request.partition.table), (7, TableId(3)));
        assert_eq!(*request.encode(), payload);
    }

    #[test]
    fn proposal_for_another_partition_is_rejected() {
        let partition = Partition { table: TableId(4), ..partition() };
        let request = propose(partition, proposal());
        let error = Request::decode(&request.encode()).unwrap_err();
        assert!(error.to_string().contains("another partition"), "{error}");
    }
}
