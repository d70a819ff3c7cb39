//! One part of a read: rounds of pages into a merge, until the part is done or the sink has
//! enough.

use std::collections::VecDeque;
use std::time::Duration;

use helenus_storage::model::{ColumnSet, RowRef, Slice};
use helenus_storage::replica::{
    Place, Reconciled, Reconciliation, ReplicaCommand, ReplicaRead, Wanted,
};
use helenus_storage::{Budget, ErrorKind, Flow, Read, ReadCommand, Sink};

use super::arrivals::Response;
use super::caller::Caller;
use super::own::OwnRead;
use super::round::{Ask, Got, Round, Standing};
use super::{Asked, Contact, Contacts, PAGE_BYTES_MAX, Part, ReadError, ReadRequest};
use crate::failure::{Failed, is_outdated, reason};
use crate::replica_read::failed;
use helenus_internode::{RequestError, Verb};

/// Repairs are mutations of about so many bytes at most.
const REPAIR_BYTES_MAX: usize = 1 << 20;

/// How a step of a part ended.
pub(super) enum PartStep {
    Done,
    Stopped,
    /// For answers of other nodes.
    Waits,
    /// The budget is too small for what comes next.
    Yield,
    TombstoneLimit,
}

/// See the file's head.
pub(super) struct PartRead {
    contacts: Contacts,
    /// What replicas are asked, but for where.
    base: ReplicaCommand,
    merge: Reconciliation,
    /// Which contact each input of the merge is from.
    inputs: Vec<usize>,
    /// Contacts that are not inputs and have not failed.
    spares: VecDeque<usize>,
    /// The replicas differ: digests are not asked for any more.
    is_split: bool,
    /// Pages that are to be asked for.
    wanted: Option<Vec<Wanted>>,
    round: Option<Round>,
    /// This node's own answer, unless it waits for the disk.
    own: Option<OwnRead>,
    failures: Vec<Failed>,
    /// Why the own read failed.
    own_error: Option<helenus_storage::Error>,
    /// Owners of the data have answered: the read goes on with what they have.
    is_confirmed: bool,
    /// A replica says that others own the data now.
    is_outdated: bool,
    /// Tombstones that this node has stepped over for this round.
    in_round: u64,
    /// The columns that are told, once all are asked for.
    told: Option<ColumnSet>,
    /// Units that the merge of the pages in hand costs.
    owed: u64,
    has_yielded: bool,
    /// How the own read has ended while it was not this part's turn.
    put_off: Option<PartStep>,
    /// Tombstones that this node stepped over meanwhile.
    tombstones: u64,
}

impl PartRead {
    /// A part of which the first pages are to have `bytes_max` bytes at most.
    pub(super) fn new(
        part: Part,
        from: Option<Place>,
        bytes_max: usize,
        caller: &Caller,
    ) -> PartRead {
        let Part { command, contacts } = part;
        let block_for = contacts.block_for.max(1);
        let mutation_bytes_max = REPAIR_BYTES_MAX.min(caller.world.engine.write_bytes_max() / 2);
        let merge = Reconciliation::new(
            command.clone(),
            from,
            caller.keyspace,
            block_for,
            mutation_bytes_max,
        );
        let base = ReplicaCommand {
            rows_max: caller.rows_hint,
            bytes_max,
            ..ReplicaCommand::new(command)
        };
        PartRead {
            inputs: (0..block_for).collect(),
            spares: (block_for..contacts.replicas.len()).collect(),
            contacts: Contacts { block_for, ..contacts },
            base,
            merge,
            is_split: false,
            wanted: None,
            round: None,
            own: None,
            failures: Vec::new(),
            own_error: None,
            is_confirmed: false,
            is_outdated: false,
            in_round: 0,
            told: None,
            owed: 0,
            has_yielded: false,
            put_off: None,
            tombstones: 0,
        }
    }

    /// Asks for the first pages before it is this part's turn.
    pub(super) fn begin(&mut self, caller: &mut Caller) -> Result<(), ReadError> {
        // Without pages there is nothing to tell.
        let mut nobody = |_: &[u8], _: RowRef<'_>| Flow::Stop;
        match self.merge.run(&mut nobody)? {
            Reconciled::NeedsPages(wanted) if self.has_enough() => self.begin_round(wanted, caller),
            // That is an error only if the read comes here.
            Reconciled::NeedsPages(wanted) => {
                self.wanted = Some(wanted);
                Ok(())
            }
            Reconciled::Done | Reconciled::Stopped => {
                self.put_off = Some(PartStep::Done);
                Ok(())
            }
        }
    }

    /// Goes on with the first pages while it is not this part's turn; says whether the budget allows
    /// for more.
    pub(super) fn go_ahead(&mut self, caller: &mut Caller, budget: &mut Budget) -> bool {
        if self.round.is_none() {
            return true;
        }
        self.ask_spares_of_late(caller);
        if self.put_off.is_some() {
            return true;
        }
        // What is told is counted when it is told.
        let before = caller.tombstones;
        let step = self.read_own(caller, budget);
        self.tombstones += std::mem::replace(&mut caller.tombstones, before) - before;
        match step {
            Some(PartStep::Yield) => return false,
            step => self.put_off = step,
        }
        true
    }

    /// It is this part's turn.
    pub(super) fn come_up(&mut self, caller: &mut Caller) {
        caller.tombstones += std::mem::take(&mut self.tombstones);
        if caller.tombstones > self.base.read.tombstones_max {
            self.put_off = Some(PartStep::TombstoneLimit);
        }
    }

    /// Whether this is the answer to a question of this part.
    pub(super) fn has_asked(&self, tag: u32) -> bool {
        self.round.as_ref().is_some_and(|round| round.asks.iter().any(|ask| ask.tag == tag))
    }

    fn has_enough(&self) -> bool {
        self.contacts.replicas.len() >= self.contacts.block_for
    }

    /// Goes on as far as it goes without waiting.
    pub(super) fn step(
        &mut self,
        caller: &mut Caller,
        sink: &mut dyn Sink,
        budget: &mut Budget,
    ) -> Result<PartStep, ReadError> {
        if let Some(step) = self.put_off.take() {
            return Ok(step);
        }
        loop {
            if self.round.is_some() {
                if let Some(step) = self.read_own(caller, budget) {
                    return Ok(step);
                }
                self.ask_spares_of_late(caller);
                if self.own.is_some() {
                    continue;
                }
                if !self.settle(caller)? {
                    return Ok(PartStep::Waits);
                }
                continue;
            }
            if let Some(wanted) = self.wanted.take() {
                if caller.has_many_repairs() {
                    self.wanted = Some(wanted);
                    return Ok(PartStep::Waits);
                }
                self.begin_round(wanted, caller)?;
                continue;
            }
            if self.owed > budget.units && !std::mem::replace(&mut self.has_yielded, true) {
                return Ok(PartStep::Yield);
            }
            self.has_yielded = false;
            budget.units = budget.units.saturating_sub(std::mem::take(&mut self.owed));
            let merged = self.merge.run(sink)?;
            self.repair(caller)?;
            match merged {
                Reconciled::Done => return Ok(PartStep::Done),
                Reconciled::Stopped => return Ok(PartStep::Stopped),
                Reconciled::NeedsPages(wanted) => {
                    self.wanted = Some(wanted);
                    if caller.by_page && self.is_confirmed {
                        return Ok(PartStep::Yield);
                    }
                }
            }
        }
    }

    /// When to look again although nothing has come: when a replica is late, and there is a spare; or
    /// at the deadline, if only this node's disk is waited for, of which nobody tells that it is late.
    pub(super) fn look_again_at(&self, deadline: Duration) -> Option<Duration> {
        let round = self.round.as_ref()?;
        let late_at = round.late_at().filter(|_| !self.spares.is_empty());
        let is_own = |ask: &Ask| {
            let contact = self.contacts.replicas.get(ask.contact);
            matches!(ask.got, Got::Nothing) && contact.is_some_and(|contact| contact.is_self)
        };
        late_at.or_else(|| round.asks.iter().any(is_own).then_some(deadline))
    }

    /// What is to be asked of others, if this part has failed because they own the data now:
    /// nothing of it has been told.
    pub(super) fn to_plan_anew(&self) -> Option<(ReadCommand, Option<Place>)> {
        let wanted = self.round.as_ref().filter(|_| self.is_outdated && !self.is_confirmed)?;
        Some((self.command(), wanted.wants.first()?.from.clone()))
    }

    /// What this part tells.
    pub(super) fn command(&self) -> ReadCommand {
        let mut command = self.base.read.clone();
        if let Some(told) = &self.told {
            command.columns = told.clone();
        }
        command
    }

    /// Too few have answered by now.
    pub(super) fn timed_out(&self) -> ReadError {
        let block_for = self.contacts.block_for;
        let received = self.round.as_ref().map_or(0, |round| round.received(block_for));
        ReadError::Timeout { received, block_for, data_present: self.is_data_present() }
    }

    /// A replica does not acknowledge what it lacked.
    pub(super) fn repair_lost(&self) -> ReadError {
        let block_for = self.contacts.block_for;
        ReadError::Timeout { received: block_for - 1, block_for, data_present: true }
    }

    fn is_data_present(&self) -> bool {
        self.is_split || self.round.as_ref().is_some_and(Round::has_page)
    }

    fn begin_round(&mut self, wanted: Vec<Wanted>, caller: &mut Caller) -> Result<(), ReadError> {
        let block_for = self.contacts.block_for;
        if !self.has_enough() {
            return Err(ReadError::Timeout { received: 0, block_for, data_present: false });
        }
        let is_same = |pair: &[Wanted]| match pair {
            [a, b] => a.from == b.from && a.only == b.only,
            _ => true,
        };
        let is_shared = !self.is_split
            && block_for > 1
            && wanted.len() == block_for
            && wanted.windows(2).all(is_same);
        if !is_shared && block_for > 1 {
            self.is_split = true;
        }
        let inputs: Vec<usize> = wanted.iter().map(|want| want.replica).collect();
        self.round = Some(Round::new(wanted, is_shared));
        self.in_round = 0;
        let is_self = |input: &&usize| self.contact_of(**input).is_some_and(|c| c.is_self);
        let data = inputs.iter().find(is_self).or(inputs.first()).copied();
        let mut own = None;
        for input in inputs {
            let asked = match is_shared && Some(input) != data {
                true => Asked::Digest,
                false => Asked::Page,
            };
            let Some(contact) = self.inputs.get(input).copied() else { continue };
            match self.contact_of(input).is_some_and(|contact| contact.is_self) {
                // Last, so that the others work meanwhile.
                true => own = Some((contact, input)),
                false => self.ask(contact, input, asked, caller),
            }
        }
        if let Some((contact, input)) = own {
            self.ask(contact, input, Asked::Page, caller);
        }
        Ok(())
    }

    fn contact_of(&self, input: usize) -> Option<&Contact> {
        self.contacts.replicas.get(*self.inputs.get(input)?)
    }

    /// Asks a contact for what an input wants.
    fn ask(&mut self, contact: usize, input: usize, asked: Asked, caller: &mut Caller) {
        let (Some(round), Some(to)) = (&mut self.round, self.contacts.replicas.get(contact)) else {
            return;
        };
        let Some(want) = round.wants.iter().find(|want| want.replica == input) else { return };
        let mut command = want.command(&self.base);
        let (tag, sent_at) = (caller.tag(), caller.now());
        // What is in memory here is never late.
        let late_at = if to.is_self { None } else { caller.late_at(to, sent_at) };
        round.asks.push(Ask { tag, contact, input, sent_at, late_at, got: Got::Nothing });
        if to.is_self {
            let limit = &mut command.read.tombstones_max;
            *limit = limit.saturating_sub(caller.tombstones);
            let read = ReplicaRead::new(command).counted_as(std::mem::take(&mut caller.begun));
            let (read, host_id) = (Box::new(read), to.host_id);
            self.own = Some(OwnRead { tag, read, stepped: None, counted: 0, host_id, sent_at });
            return;
        }
        let (version, is_new) = (caller.metadata_version, !self.is_confirmed);
        let payload = ReadRequest::encode(version, is_new, asked, &command);
        caller.send(to, Verb::Read, payload, tag);
    }

    /// Asks the next spare for the page of an input, if there is one.
    fn ask_spare(&mut self, input: usize, caller: &mut Caller) -> bool {
        let Some(spare) = self.spares.pop_front() else { return false };
        self.ask(spare, input, Asked::Page, caller);
        true
    }

    fn ask_spares_of_late(&mut self, caller: &mut Caller) {
        let now = caller.now();
        loop {
            let Some(round) = &mut self.round else { return };
            let is_late = |ask: &&mut Ask| {
                matches!(ask.got, Got::Nothing) && ask.late_at.is_some_and(|at| at <= now)
            };
            let Some(late) = round.asks.iter_mut().find(is_late) else { return };
            late.late_at = None;
            let (input, contact) = (late.input, late.contact);
            let after = now.saturating_sub(late.sent_at);
            // This node's own page comes in the end, and then it is known how long it took.
            let is_failure = |contact: &&Contact| !after.is_zero() && !contact.is_self;
            if let Some(contact) = self.contacts.replicas.get(contact).filter(is_failure) {
                caller.world.latencies.record_failure(&contact.host_id, after, now);
            }
            if self.ask_spare(input, caller) {
                caller.world.metrics.speculations.increment();
            }
        }
    }

    /// Takes what a replica has answered.
    pub(super) fn arrived(&mut self, tag: u32, response: Response, caller: &mut Caller) {
        let Some(round) = &mut self.round else { return };
        let Some(ask) = round.asks.iter_mut().find(|ask| ask.tag == tag) else { return };
        let Some(contact) = self.contacts.replicas.get(ask.contact) else { return };
        let now = caller.now();
        let took = now.saturating_sub(ask.sent_at);
        let latencies = &caller.world.latencies;
        match response.and_then(|bytes| Got::read(&bytes)) {
            Ok(got) => {
                latencies.record(&contact.host_id, took, now);
                ask.got = got;
            }
            Err(error) => {
                latencies.record_failure(&contact.host_id, took, now);
                ask.got = Got::Failure;
                let (input, is_timeout) = (ask.input, error == RequestError::Timeout);
                if let RequestError::Failed(failure) = error {
                    self.is_outdated |= is_outdated(&failure);
                    self.failures.push((contact.target.address, reason(&failure)));
                }
                // A request may be older than the page that it is for.
                let has_time = !is_timeout || now < caller.deadline;
                if has_time && self.ask_spare(input, caller) {
                    caller.world.metrics.retries.increment();
                }
            }
        }
    }

    /// This node's own answer has been where waiting for the disk is allowed.
    pub(super) fn own_back(
        &mut self,
        tag: u32,
        back: Result<OwnRead, helenus_storage::Error>,
        caller: &mut Caller,
    ) {
        match back {
            Ok(own) => self.own = Some(own),
            Err(error) => self.own_failed(tag, error, caller),
        }
    }

    /// Goes on with this node's own answer, if it has been asked and does not wait for the disk.
    fn read_own(&mut self, caller: &mut Caller, budget: &mut Budget) -> Option<PartStep> {
        let mut own = self.own.take()?;
        let is_back = own.stepped.is_some();
        let outcome = match own.stepped.take() {
            Some(stepped) => Ok(stepped),
            None => caller.world.engine.read_replica(&mut own.read, budget),
        };
        let tombstones = own.read.tombstones() - own.counted;
        own.counted += tombstones;
        self.in_round += tombstones;
        caller.tombstones += tombstones;
        caller.newest = caller.newest.max(own.read.newest());
        let ask = self.round.as_mut()?.asks.iter_mut().find(|ask| ask.tag == own.tag)?;
        let tag = own.tag;
        match outcome {
            Ok(Read::Yield) if !is_back => {
                self.own = Some(own);
                return Some(PartStep::Yield);
            }
            Ok(next @ (Read::Yield | Read::NeedsBlocks(_))) => {
                if !is_back && let Some(contact) = self.contacts.replicas.get(ask.contact) {
                    ask.late_at = caller.late_at(contact, ask.sent_at);
                }
                let may_refuse = !self.spares.is_empty() && caller.is_hasty();
                let gone = own.go_on(next, &caller.world, &caller.arrivals, may_refuse);
                if let Err(error) = gone {
                    self.own_failed(tag, error, caller);
                }
            }
            Ok(Read::TombstoneLimit) => return Some(PartStep::TombstoneLimit),
            Ok(Read::Done | Read::Stopped) => {
                if is_back {
                    let now = caller.now();
                    let took = now.saturating_sub(own.sent_at);
                    caller.world.latencies.record(&own.host_id, took, now);
                }
                ask.got = Got::Page(Slice::from(own.read.into_page().unwrap_or_default()));
            }
            Err(error) => self.own_failed(tag, error, caller),
        }
        None
    }

    fn own_failed(&mut self, tag: u32, error: helenus_storage::Error, caller: &mut Caller) {
        let Some(round) = &mut self.round else { return };
        let Some(ask) = round.asks.iter_mut().find(|ask| ask.tag == tag) else { return };
        ask.got = Got::Failure;
        let (input, contact) = (ask.input, ask.contact);
        if let Some(contact) = self.contacts.replicas.get(contact) {
            self.failures.push((contact.target.address, reason(&failed(&error))));
        }
        let has_much_to_do = error.kind() == ErrorKind::Overloaded;
        self.own_error = Some(error);
        if self.ask_spare(input, caller) {
            caller.world.metrics.retries.increment();
            // This node can still be asked, should the others fail.
            self.spares.extend(has_much_to_do.then_some(contact));
        }
    }

    /// Ends the round if it can be: true if it has ended, or another one has begun.
    fn settle(&mut self, caller: &mut Caller) -> Result<bool, ReadError> {
        let Some(round) = &self.round else { return Ok(true) };
        let block_for = self.contacts.block_for;
        match round.standing(block_for) {
            Standing::Open => return Ok(false),
            Standing::Hopeless(received) => return Err(self.hopeless(received)),
            Standing::Agreed(contacts, page) => {
                self.take_part(contacts);
                self.is_confirmed = true;
                self.owe(&page, block_for);
                self.end_round(caller);
                self.merge.add_same(&page)?;
            }
            Standing::Pages(pages) => {
                self.is_confirmed = true;
                for (want, (contact, _)) in round.wants.iter().zip(&pages) {
                    if let Some(input) = self.inputs.get_mut(want.replica) {
                        *input = *contact;
                    }
                }
                for (want, (_, page)) in self.end_round(caller).iter().zip(pages) {
                    self.owe(&page, 1);
                    self.merge.add(want.replica, page)?;
                }
            }
            Standing::Differ(contacts) => {
                caller.world.metrics.mismatches.increment();
                self.take_part(contacts);
                self.is_split = true;
                // This node reads its page once more.
                caller.tombstones = caller.tombstones.saturating_sub(self.in_round);
                let told = std::mem::replace(&mut self.base.read.columns, ColumnSet::All);
                self.told.get_or_insert(told);
                self.merge.want_all_columns();
                let wants = self.end_round(caller);
                self.begin_round(wants, caller)?;
            }
        }
        Ok(true)
    }

    fn hopeless(&mut self, received: usize) -> ReadError {
        let block_for = self.contacts.block_for;
        let data_present = self.is_data_present();
        match self.own_error.take() {
            // There is nobody else: the client is told what happened here. Another node may have less to
            // do.
            Some(error)
                if error.kind() == ErrorKind::Overloaded
                    || block_for == 1 && self.failures.len() == 1 =>
            {
                ReadError::Engine(error)
            }
            _ if self.failures.is_empty() => {
                ReadError::Timeout { received, block_for, data_present }
            }
            _ => {
                let failures = std::mem::take(&mut self.failures);
                ReadError::Failure { received, block_for, data_present, failures }
            }
        }
    }

    /// From here on, the inputs are these contacts. Those that were inputs stay the same ones, so
    /// that they are sent what they themselves lack.
    fn take_part(&mut self, mut contacts: Vec<usize>) {
        let is_gone = |contact: &usize, contacts: &[usize]| !contacts.contains(contact);
        let gone: Vec<usize> = (0..self.inputs.len())
            .filter(|at| self.inputs.get(*at).is_some_and(|c| is_gone(c, &contacts)))
            .collect();
        contacts.retain(|contact| !self.inputs.contains(contact));
        for (at, contact) in gone.into_iter().zip(contacts) {
            if let Some(input) = self.inputs.get_mut(at) {
                *input = contact;
            }
        }
    }

    /// Forgets the round; what still comes of it is late. Whom it asked in vain, because another
    /// one was faster, is a spare from here on.
    fn end_round(&mut self, caller: &Caller) -> Vec<Wanted> {
        (self.own, self.own_error) = (None, None);
        // All who are asked in one round must end their pages alike. Where one was not enough, a filter
        // may leave little of each.
        self.base.bytes_max = PAGE_BYTES_MAX;
        if !caller.by_page {
            self.base.rows_max = self.base.rows_max.saturating_mul(2);
        }
        let Some(round) = self.round.take() else { return Vec::new() };
        for ask in round.asks {
            let has_failed = matches!(ask.got, Got::Failure);
            if !has_failed && !self.inputs.contains(&ask.contact) {
                self.spares.push_back(ask.contact);
            }
        }
        round.wants
    }

    fn owe(&mut self, page: &[u8], times: usize) {
        self.owed += (page.len() * times) as u64 / 64;
    }

    /// Sends the replicas what they lack of what was told.
    fn repair(&mut self, caller: &mut Caller) -> Result<(), ReadError> {
        if !self.is_split {
            return Ok(());
        }
        for repair in self.merge.take_repairs()? {
            if let Some(contact) = self.contact_of(repair.replica) {
                let spares = self.spares.iter().filter_map(|at| self.contacts.replicas.get(*at));
                let spares = spares.filter(|spare| !spare.is_self).cloned().collect();
                caller.repair(contact, &repair.mutation, spares)?;
            }
        }
        if self.merge.is_repair_short() {
            return Err(self.repair_lost());
        }
        Ok(())
    }
}
