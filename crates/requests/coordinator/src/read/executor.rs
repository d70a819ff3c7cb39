//! The state of one subread: its rounds of requests, its spare replicas and the pages that it has
//! received. Nothing here waits; `replicated.rs` has the order of the steps.

use std::sync::Arc;
use std::time::Duration;

use helenus_internode::RequestError;
use helenus_replica::ReplicaError;
use helenus_replica::failure::{
    ENGINE, INCOMPLETE, OVERLOADED, ReplicaFailure, STALE_RING, reason, requires_replan,
};
use helenus_replica::read_message::{PAGE_BYTES_MAX, ReadKind, ReadRequest};
use helenus_schema::ReadRepair;
use helenus_storage::model::{ColumnSet, PartitionBound, PartitionKey, RowRef, Slice, Token};
use helenus_storage::replica::{
    FilteringProtection, PageRequest, PagingPosition, PartitionProgress, ReconcileStatus,
    Reconciliation, ReplicaCommand, ReplicaRead, ScanCounts,
};
use helenus_storage::{Flow, Partitions, ReadCommand, ReadStatus};

use super::context::{REPLAN_POLL_INTERVAL, ReadContext, page_work_max};
use super::local::LocalRead;
use super::point::LocalStats;
use super::read_repair::{ReadRepairs, RepairBatch};
use super::response_queue::RemoteResult;
use super::round::{Indexes, ReplicaPageRequest, RequestState, Round, RoundStatus};
use super::score_bound::ScoreBound;
use super::{ReadError, ReadReplica, ReplicaCandidates, Subread};

/// Approximate maximum size of a read repair mutation.
const READ_REPAIR_MUTATION_BYTES_MAX: usize = 1 << 20;

/// Reads one subread from its replicas and reconciles the results.
pub(super) struct ReadExecutor {
    contacts: ReplicaCandidates,
    /// Template for replica requests, without the paging position.
    base_command: ReplicaCommand,
    pub(super) reconciliation: Reconciliation,
    /// Contact index of each merge input.
    inputs: Indexes,
    /// Contacts that were inputs of any round. A read repair can span rounds.
    sources: Indexes,
    /// Contacts that are not inputs and have not failed.
    spares: Indexes,
    /// The input and contact of each page that the reconciliation may still hold, once replicas
    /// have diverged. Such a contact must not serve another input, or it would count twice.
    held_pages: Vec<(usize, usize)>,
    /// When the latest full pages were requested, on the monotonic clock.
    pages_requested_at: Duration,
    /// Set once replicas diverge. Digests are no longer requested.
    has_diverged: bool,
    /// Present if replicas filter rows and their responses are reconciled.
    protection: Option<FilteringProtection>,
    /// Present if those replicas also rank the rows.
    score_bound: Option<Box<ScoreBound>>,
    round: Option<Round>,
    /// The local read, unless it is on a worker pool.
    local_read: Option<LocalRead>,
    failures: Vec<ReplicaFailure>,
    /// The number of `failures` that were caused by overload.
    overloads: usize,
    local_error: Option<ReplicaError>,
    /// Whether replicas have confirmed ownership by responding. Later pages skip the check.
    pub(super) is_ownership_confirmed: bool,
    /// Whether a replica rejected the plan as stale.
    pub(super) is_plan_stale: bool,
    /// The error of a replica whose data is corrupt or incomplete.
    storage_failure: Option<String>,
    /// Tombstones scanned locally for the pages consumed so far. For listed partitions, which are
    /// counted separately, it is the highest count of any page.
    pub(super) tombstones: u64,
    /// Whether the sink has consumed a whole page.
    has_continued: bool,
    /// Tombstones scanned locally in this round.
    round_tombstones: u64,
    /// The most work that any replica has reported for the current round.
    round_scanned: ScanCounts,
    /// The client's column selection, saved when the read widens to all columns.
    client_columns: Option<ColumnSet>,
    /// Work units needed to merge the pages received.
    pub(super) merge_cost: u64,
    /// Outcome reached during prefetch, returned once this subread is active.
    pub(super) deferred_status: Option<ReadStatus>,
}

impl ReadExecutor {
    /// Creates an executor whose first pages are limited to `bytes_max` bytes.
    pub(super) fn new(
        subread: Subread,
        from: Option<PagingPosition>,
        bytes_max: usize,
        context: &ReadContext,
    ) -> ReadExecutor {
        let Subread { mut command, contacts } = subread;
        let block_for = contacts.block_for.max(1);
        let mutation_bytes_max = READ_REPAIR_MUTATION_BYTES_MAX
            .min(context.services.replica.engine().write_bytes_max() / 2);
        let mut merge = Reconciliation::new(
            command.clone(),
            from,
            context.keyspace,
            block_for,
            mutation_bytes_max,
        );
        if context.read_repair == ReadRepair::None {
            merge.disable_read_repair();
        }
        let protection = FilteringProtection::new(&command, block_for);
        if protection.as_ref().is_some_and(FilteringProtection::is_relaxed) {
            // The replicas scan rows and partitions that the query does not concern.
            command.tombstones_max = u64::MAX;
        }
        let score_bound = protection.as_ref().and_then(|_| ScoreBound::new(&command, context));
        let base = ReplicaCommand {
            work_max: page_work_max(context.timeout),
            rows_max: context.rows_hint,
            bytes_max,
            ..ReplicaCommand::new(command)
        };
        ReadExecutor {
            inputs: (0..block_for).collect(),
            sources: Indexes::new(),
            spares: (block_for..contacts.replicas.len()).collect(),
            contacts: ReplicaCandidates { block_for, ..contacts },
            base_command: base,
            reconciliation: merge,
            held_pages: Vec::new(),
            pages_requested_at: Duration::ZERO,
            has_diverged: false,
            protection,
            score_bound,
            round: None,
            local_read: None,
            failures: Vec::new(),
            overloads: 0,
            local_error: None,
            is_ownership_confirmed: false,
            is_plan_stale: false,
            storage_failure: None,
            tombstones: 0,
            has_continued: false,
            round_tombstones: 0,
            round_scanned: ScanCounts::default(),
            client_columns: None,
            merge_cost: 0,
            deferred_status: None,
        }
    }

    /// Supplies the first page of each input. Pages that differ must contain all columns.
    pub(super) fn add_first_pages(
        &mut self,
        pages: Vec<Slice>,
        context: &ReadContext,
    ) -> Result<(), ReadError> {
        self.sources.clone_from(&self.inputs);
        self.is_ownership_confirmed = true;
        if let [first, others @ ..] = pages.as_slice()
            && others.iter().all(|page| page == first)
        {
            self.charge_merge_cost(first, 1);
            return Ok(self.reconciliation.add_page_for_all(first)?);
        }
        let age = context.services.clock.wall_micros() - context.request.timestamp_micros;
        let age = Duration::from_micros(age.max(0).unsigned_abs());
        self.pages_requested_at = context.now().saturating_sub(age);
        self.has_diverged = true;
        self.request_all_columns();
        self.reconciliation.set_purge_horizon(purge_horizon(&self.base_command.read, context));
        for (input, page) in pages.into_iter().enumerate() {
            self.charge_merge_cost(&page, 1);
            self.held_pages.push((input, input));
            self.reconciliation.add_page(input, page)?;
        }
        Ok(())
    }

    /// Continues a first round that was sent to the leading contacts at `sent_at`. `states` has
    /// the state of each request, by tag.
    pub(super) fn adopt(
        &mut self,
        states: Vec<RequestState>,
        mut suspended_read: Option<Box<ReplicaRead>>,
        stats: LocalStats,
        sent_at: Duration,
        context: &mut ReadContext,
    ) {
        context.last_tag = states.len() as u32;
        context.caller.progress.observe(stats.newest_position);
        context.add_scanned(&mut self.round_scanned, stats.scanned);
        self.round_tombstones = stats.tombstones;
        let mut round = Round::new(Vec::new(), true, false);
        for (input, state) in states.into_iter().enumerate() {
            let tag = input as u32;
            let replica = &self.contacts.replicas[input];
            let mut speculate_at = None;
            if !replica.is_self {
                let partitions = &self.base_command.read.partitions;
                speculate_at = context.speculation_deadline(replica, partitions, sent_at);
            } else if let Some(read) = suspended_read.take() {
                let host_id = replica.host_id;
                self.local_read =
                    Some(LocalRead { tag, read, pool_result: None, host_id, sent_at, span: None });
            }
            let page = PageRequest { replica: input, from: None, only_partition: None };
            round.needed_pages.push(page);
            let request =
                ReplicaPageRequest { tag, contact: input, input, sent_at, speculate_at, state };
            round.requests.push(request);
        }
        self.round = Some(round);
    }

    fn request_all_columns(&mut self) {
        let client_columns = std::mem::replace(&mut self.base_command.read.columns, ColumnSet::All);
        self.client_columns.get_or_insert(client_columns);
        self.reconciliation.request_all_columns();
    }

    /// Requests the first pages before this subread becomes active.
    pub(super) fn start_prefetch(&mut self, context: &mut ReadContext) -> Result<(), ReadError> {
        // Too few replicas is an error only if the read reaches this subread.
        if !self.has_enough_replicas() {
            return Ok(());
        }
        // No rows can be emitted before any page arrives.
        let mut empty_sink = |_: &[u8], _: RowRef<'_>| Flow::Stop;
        match self.reconciliation.run(&mut empty_sink)? {
            ReconcileStatus::NeedsPages(needed_pages) => self.begin_round(needed_pages, context),
            ReconcileStatus::Done | ReconcileStatus::Stopped => {
                self.deferred_status = Some(ReadStatus::Done);
                Ok(())
            }
        }
    }

    /// Advances a prefetching subread. Returns `false` if the budget is exhausted.
    pub(super) fn advance_prefetch(&mut self, context: &mut ReadContext) -> bool {
        if self.round.is_none() {
            return true;
        }
        self.speculate_on_slow_replicas(context);
        if self.deferred_status.is_some() {
            return true;
        }
        match self.advance_local_read(context) {
            Some(ReadStatus::Yield) => return false,
            status => self.deferred_status = status,
        }
        true
    }

    fn has_listed_partitions(&self) -> bool {
        matches!(self.base_command.read.partitions, Partitions::Many(_))
    }

    /// Returns the position after the whole subread, from which the next one can resume.
    pub(super) fn end_position(&self) -> Option<PagingPosition> {
        let key = match &self.base_command.read.partitions {
            // No partition has an empty key, so this precedes all that have the next token.
            Partitions::Range { end: PartitionBound::After(token), .. } => {
                PartitionKey { token: Token(token.0.checked_add(1)?), key: Slice::default() }
            }
            partitions => partitions.keys().last()?.clone(),
        };
        Some(PagingPosition { key, progress: PartitionProgress::Complete, partition_rows: 0 })
    }

    /// Returns whether `tag` belongs to a request of the current round.
    pub(super) fn owns_request(&self, tag: u32) -> bool {
        self.round
            .as_ref()
            .is_some_and(|round| round.requests.iter().any(|request| request.tag == tag))
    }

    fn has_enough_replicas(&self) -> bool {
        self.contacts.replicas.len() >= self.contacts.block_for
    }

    /// Returns whether a round has begun and not ended.
    pub(super) fn is_in_round(&self) -> bool {
        self.round.is_some()
    }

    /// Reads the local page as far as the budget allows, and replaces slow replicas. Returns the
    /// status of a local read that must yield or has failed the read.
    pub(super) fn advance_requests(&mut self, context: &mut ReadContext) -> Option<ReadStatus> {
        loop {
            if let Some(status) = self.advance_local_read(context) {
                return Some(status);
            }
            self.speculate_on_slow_replicas(context);
            self.reassign_redundant_replicas(context);
            // This node may have become a substitute.
            self.local_read.as_ref()?;
        }
    }

    /// Accounts for the pages that have been reconciled with `status`. Returns the position at
    /// which the subread has ended instead of requesting more, if the caller wants a pause.
    pub(super) fn on_reconciled(
        &mut self,
        status: &ReconcileStatus,
        context: &mut ReadContext,
    ) -> Option<PagingPosition> {
        self.count_round_tombstones(status, context);
        if let (Some(bound), ReconcileStatus::Done) = (&self.score_bound, status) {
            context.caller.progress.raise_score_bound(bound.finish(self.contacts.block_for));
        }
        let ReconcileStatus::NeedsPages(needed_pages) = status else { return None };
        if !self.is_ownership_confirmed {
            return None;
        }
        self.has_continued = true;
        context.on_page_consumed();
        let from = needed_pages.first()?.from.as_ref()?;
        if !context.caller.progress.should_pause || from.progress == PartitionProgress::BeforeRows {
            return None;
        }
        self.reconciliation.stop_at(from);
        Some(from.clone())
    }

    /// Counts the tombstones of the page that has just been reconciled, unless the sink stopped in
    /// a page that may extend far beyond the rows that it needed.
    fn count_round_tombstones(&mut self, status: &ReconcileStatus, context: &mut ReadContext) {
        let tombstones = std::mem::take(&mut self.round_tombstones);
        if *status == ReconcileStatus::Stopped && (self.has_continued || context.yield_per_page) {
            return;
        }
        if self.has_listed_partitions() {
            self.tombstones = self.tombstones.max(tombstones);
        } else {
            self.tombstones += tombstones;
        }
        if !self.protection.as_ref().is_some_and(FilteringProtection::is_relaxed) {
            let progress = &mut context.caller.progress;
            progress.tombstones = progress.tombstones.max(self.tombstones);
            // A replica reports only the total of listed partitions.
            if !self.has_listed_partitions() {
                let most = &mut progress.replica_page_tombstones;
                *most = self.round_scanned.tombstones.max(*most);
            }
        }
    }

    /// Returns when to wake if no response arrives: at the next speculative retry if a spare
    /// exists. Otherwise, at the deadline if a local read is pending, since local reads have no
    /// timeout of their own.
    pub(super) fn next_wakeup(&self, context: &ReadContext) -> Option<Duration> {
        let round = self.round.as_ref()?;
        if self.is_plan_stale {
            return Some(context.now() + REPLAN_POLL_INTERVAL);
        }
        let deadline = context.request.deadline;
        let has_spare = self.contacts.replicas.len() > self.contacts.block_for;
        let speculate_at = round.next_speculation().filter(|_| has_spare);
        let is_pending_local = |request: &ReplicaPageRequest| {
            let contact = self.contacts.replicas.get(request.contact);
            request.is_pending() && contact.is_some_and(|contact| contact.is_self)
        };
        speculate_at.or_else(|| round.requests.iter().any(is_pending_local).then_some(deadline))
    }

    /// Returns whether this is a range read that failed on a replica's storage. If it spans several
    /// token ranges, each of them may have replicas that were not candidates.
    pub(super) fn may_succeed_if_split(&self) -> bool {
        #[cfg(feature = "fault-injection")]
        if helenus_platform::fault_injection::InjectedFault::IgnoreSickReplicas.is_active() {
            return false;
        }
        self.storage_failure.is_some()
            && matches!(self.base_command.read.partitions, Partitions::Range { .. })
    }

    /// Ends the subread before its current round, and sends the read repairs up to there. Returns
    /// the command and position to replan, or `None` outside a round.
    pub(super) fn abandon(
        &mut self,
        context: &mut ReadContext,
        read_repairs: &mut ReadRepairs,
    ) -> Result<Option<(ReadCommand, Option<PagingPosition>)>, ReadError> {
        let Some(page) = self.round.as_ref().and_then(|round| round.needed_pages.first()) else {
            return Ok(None);
        };
        let from = page.from.clone();
        if let Some(from) = &from {
            if self.score_bound.is_some() {
                // The rows up to here come from a part of the proposals.
                context.caller.progress.raise_score_bound(f32::INFINITY);
            }
            self.reconciliation.stop_at(from);
            self.send_read_repairs(context, read_repairs)?;
        }
        Ok(Some((self.command(), from)))
    }

    /// Returns the command with the client's column selection.
    pub(super) fn command(&self) -> ReadCommand {
        let mut command = self.base_command.read.clone();
        if let Some(client_columns) = &self.client_columns {
            command.columns = client_columns.clone();
        }
        command
    }

    pub(super) fn timeout_error(&self) -> ReadError {
        let block_for = self.contacts.block_for;
        let received = self.round.as_ref().map_or(0, |round| round.received(block_for));
        ReadError::Timeout { received, block_for, data_present: self.is_data_present() }
    }

    fn is_data_present(&self) -> bool {
        self.has_diverged || self.round.as_ref().is_some_and(Round::has_page)
    }

    pub(super) fn begin_round(
        &mut self,
        mut needed_pages: Vec<PageRequest>,
        context: &mut ReadContext,
    ) -> Result<(), ReadError> {
        let block_for = self.contacts.block_for;
        if !self.has_enough_replicas() {
            return Err(ReadError::Timeout { received: 0, block_for, data_present: false });
        }
        let is_same_page = |pair: &[PageRequest]| match pair {
            [a, b] => a.from == b.from && a.only_partition == b.only_partition,
            _ => true,
        };
        let uses_digests = !self.has_diverged
            && block_for > 1
            && needed_pages.len() == block_for
            && needed_pages.windows(2).all(is_same_page);
        if !uses_digests && block_for > 1 {
            self.has_diverged = true;
            self.reconciliation.set_purge_horizon(purge_horizon(&self.base_command.read, context));
        }
        for page in needed_pages.iter().filter(|page| page.only_partition.is_none()) {
            self.held_pages.retain(|(input, _)| *input != page.replica);
        }
        if let Some(protection) = self.protection.as_mut().filter(|_| !uses_digests) {
            needed_pages = protection.plan_round(needed_pages, block_for);
        }
        let inputs: Indexes =
            needed_pages.iter().map(|page_request| page_request.replica).collect();
        let has_groups = self.contacts.replicas.iter().any(|replica| replica.group > 0);
        self.round = Some(Round::new(needed_pages, uses_digests, has_groups));
        (self.round_tombstones, self.round_scanned) = Default::default();
        let is_self = |input: &&usize| self.input_contact(**input).is_some_and(|c| c.is_self);
        let data_input = inputs.iter().find(is_self).or(inputs.first()).copied();
        let mut local_request = None;
        for input in inputs {
            let is_digest = uses_digests && Some(input) != data_input;
            let kind = if is_digest { ReadKind::Digest } else { ReadKind::Page };
            let Some(contact) = self.inputs.get(input).copied() else {
                debug_assert!(false, "every merge input has a contact");
                continue;
            };
            if self.input_contact(input).is_some_and(|contact| contact.is_self) {
                // Issue the local read last, so that remote replicas work concurrently.
                local_request = Some((contact, input));
            } else {
                self.send_request(contact, input, kind, context)
            }
        }
        if let Some((contact, input)) = local_request {
            self.send_request(contact, input, ReadKind::Page, context);
        }
        Ok(())
    }

    fn input_contact(&self, input: usize) -> Option<&ReadReplica> {
        self.contacts.replicas.get(*self.inputs.get(input)?)
    }

    /// Requests the page needed by `input` from `contact`.
    fn send_request(
        &mut self,
        contact: usize,
        input: usize,
        kind: ReadKind,
        context: &mut ReadContext,
    ) {
        let earlier_tombstones = if self.has_listed_partitions() { 0 } else { self.tombstones };
        let (Some(round), Some(replica)) = (&mut self.round, self.contacts.replicas.get(contact))
        else {
            debug_assert!(false, "a request belongs to a round and a contact");
            return;
        };
        let Some(page_request) =
            round.needed_pages.iter().find(|page_request| page_request.replica == input)
        else {
            debug_assert!(false, "the round needs the requested page");
            return;
        };
        let mut command = page_request.borrow_command(&self.base_command);
        if let Some(protection) = &self.protection {
            command.to_mut().read.selection = protection.selection(page_request);
        }
        let tag = context.next_tag();
        let sent_at = context.now();
        // A local read triggers speculation only once it needs disk I/O.
        let speculate_at = if replica.is_self {
            None
        } else {
            context.speculation_deadline(replica, &self.base_command.read.partitions, sent_at)
        };
        round.requests.push(ReplicaPageRequest {
            tag,
            contact,
            input,
            sent_at,
            speculate_at,
            state: RequestState::Pending,
        });
        if replica.is_self {
            let span = context.services.replica.trace_read(&context.request, &command.read);
            let mut command = command.into_owned();
            let limit = &mut command.read.tombstones_max;
            *limit = limit.saturating_sub(earlier_tombstones);
            let read = ReplicaRead::new(command).with_tracker(std::mem::take(&mut context.tracker));
            let read = Box::new(read);
            let host_id = replica.host_id;
            self.local_read =
                Some(LocalRead { tag, read, pool_result: None, host_id, sent_at, span });
            return;
        }
        let epoch = context.placement_epoch;
        let is_initial = !self.is_ownership_confirmed;
        let payload =
            ReadRequest::encode(epoch, is_initial, kind, context.request.client, &command);
        context.request.trace_event(|| {
            let suffix = if matches!(kind, ReadKind::Digest) { " (digest)" } else { "" };
            format!("Sending READ message to {}{suffix}", replica.target.address.ip())
        });
        context.send(replica, payload, tag);
    }

    /// Requests the page for `input` from the next spare. Returns `false` if there is none.
    fn speculative_retry(&mut self, input: usize, context: &mut ReadContext) -> bool {
        let Some(index) = self.spares.iter().position(|spare| self.can_serve(*spare, input)) else {
            if let Some(round) = &mut self.round
                && !round.inputs_without_spare.contains(&input)
            {
                round.inputs_without_spare.push(input);
            }
            return false;
        };
        let spare = self.spares.remove(index);
        context.request.trace_event(|| "Retrying the read on another replica".to_owned());
        self.send_request(spare, input, ReadKind::Page, context);
        true
    }

    fn can_serve(&self, contact: usize, input: usize) -> bool {
        let group = |replica: &ReadReplica| replica.group;
        self.contacts.replicas.get(contact).map(group) == self.input_contact(input).map(group)
            && !self.held_pages.iter().any(|(other, source)| *source == contact && *other != input)
    }

    /// Passes the replicas that lost a speculative retry to the inputs that found no spare. A
    /// healthy replica that is briefly slow would otherwise use up the spare for a sick one.
    fn reassign_redundant_replicas(&mut self, context: &mut ReadContext) {
        while let Some((index, input)) = self.find_reassignment()
            && let Some(round) = &mut self.round
        {
            let contact = round.requests.remove(index).contact;
            round.inputs_without_spare.retain(|other| *other != input);
            context.services.metrics.retries.increment();
            self.send_request(contact, input, ReadKind::Page, context);
        }
    }

    /// Returns the index of a redundant request, and an input that needs its replica.
    fn find_reassignment(&self) -> Option<(usize, usize)> {
        let round = self.round.as_ref()?;
        let inputs = round.inputs_without_spare.iter().copied();
        inputs.filter(|input| round.response(*input).is_none()).find_map(|input| {
            let index = round.requests.iter().position(|request| {
                round.is_redundant(request) && self.can_serve(request.contact, input)
            })?;
            Some((index, input))
        })
    }

    fn speculate_on_slow_replicas(&mut self, context: &mut ReadContext) {
        if self.round.as_ref().and_then(Round::next_speculation).is_none() {
            return;
        }
        let now = context.now();
        loop {
            let Some(round) = &mut self.round else { return };
            let is_overdue = |request: &&mut ReplicaPageRequest| {
                request.is_pending() && request.speculate_at.is_some_and(|deadline| deadline <= now)
            };
            let Some(overdue) = round.requests.iter_mut().find(is_overdue) else { return };
            overdue.speculate_at = None;
            let input = overdue.input;
            let contact = overdue.contact;
            let elapsed = now.saturating_sub(overdue.sent_at);
            // A local read always completes and records its actual latency then.
            let is_failure = |contact: &&ReadReplica| !elapsed.is_zero() && !contact.is_self;
            if let Some(contact) = self.contacts.replicas.get(contact).filter(is_failure) {
                context.services.latencies.record_failure(&contact.host_id, elapsed, now);
            }
            if self.speculative_retry(input, context) {
                context.services.metrics.speculative_retries.increment();
            }
        }
    }

    /// Handles a remote replica's response.
    pub(super) fn on_response(
        &mut self,
        tag: u32,
        response: RemoteResult,
        context: &mut ReadContext,
    ) {
        let Some(round) = &mut self.round else { return };
        let Some(request) = round.request_mut(tag) else { return };
        let Some(contact) = self.contacts.replicas.get(request.contact) else {
            debug_assert!(false, "a request was sent to a contact");
            return;
        };
        let now = context.now();
        let latency = now.saturating_sub(request.sent_at);
        let latencies = &context.services.latencies;
        context.request.trace_event(|| match (&response, contact.target.address.ip()) {
            (Ok(_), address) => format!("READ response received from {address}"),
            (Err(error), address) => format!("READ request to {address} failed: {error}"),
        });
        match response.and_then(|bytes| RequestState::from_response(&bytes)) {
            Ok((state, scanned)) => {
                latencies.record(&contact.host_id, latency, now);
                context.add_scanned(&mut self.round_scanned, scanned);
                request.state = state;
            }
            Err(error) => {
                // A short `USING TIMEOUT` says nothing about a replica that other requests need too.
                if !(context.request.timeout.is_some() && matches!(error, RequestError::Timeout)) {
                    latencies.record_failure(&contact.host_id, latency, now);
                }
                request.state = RequestState::Failed;
                let input = request.input;
                let is_timeout = error == RequestError::Timeout;
                if let RequestError::Failed(failure) = error {
                    self.is_plan_stale |= requires_replan(&failure);
                    self.failures.push((contact.target.address, reason(failure.code)));
                    self.overloads += usize::from(failure.code == OVERLOADED);
                    if matches!(failure.code, ENGINE | INCOMPLETE) {
                        self.storage_failure = Some(failure.text.to_string());
                    }
                }
                // The request may have timed out on an earlier page's deadline.
                let has_time = !is_timeout || now < context.request.deadline;
                if has_time && self.speculative_retry(input, context) {
                    context.services.metrics.retries.increment();
                }
            }
        }
    }

    /// Handles a local read returning from a worker pool.
    pub(super) fn on_local_result(
        &mut self,
        tag: u32,
        result: Result<LocalRead, ReplicaError>,
        context: &mut ReadContext,
    ) {
        match result {
            Ok(local) => self.local_read = Some(local),
            Err(error) => self.on_local_failure(tag, error, context),
        }
    }

    /// Advances the local read, if there is one and it is not on a worker pool.
    fn advance_local_read(&mut self, context: &mut ReadContext) -> Option<ReadStatus> {
        let mut local = self.local_read.take()?;
        let is_from_pool = local.pool_result.is_some();
        let outcome = match local.pool_result.take() {
            Some(result) => Ok(result),
            None => {
                let replica = &context.services.replica;
                let is_intact = replica.check_cleanup(context.placement_epoch);
                is_intact
                    .and_then(|()| replica.read_page(&mut local.read, &mut context.caller.budget))
            }
        };
        self.round_tombstones = local.read.tombstones();
        context.add_scanned(&mut self.round_scanned, local.read.scanned());
        context.caller.progress.observe(local.read.newest_log_position());
        if let (Some(span), Some(_)) = (&local.span, local.read.page()) {
            helenus_replica::trace_blocks(span, local.read.block_counts());
        }
        let request = self.round.as_mut()?.request_mut(local.tag)?;
        let tag = local.tag;
        match outcome {
            Ok(ReadStatus::Yield) if !is_from_pool && !local.read.is_restarted() => {
                self.local_read = Some(local);
                return Some(ReadStatus::Yield);
            }
            Ok(status @ (ReadStatus::Yield | ReadStatus::NeedsBlocks(_))) => {
                if !is_from_pool && let Some(contact) = self.contacts.replicas.get(request.contact)
                {
                    let partitions = &self.base_command.read.partitions;
                    request.speculate_at =
                        context.speculation_deadline(contact, partitions, request.sent_at);
                }
                let can_shed = !self.spares.is_empty() && context.speculation_enabled();
                let ReadContext { services, responses, request, .. } = &*context;
                let result = local.submit(status, services, responses, request, can_shed);
                if let Err(error) = result {
                    self.on_local_failure(tag, error, context);
                }
            }
            Ok(ReadStatus::TombstoneLimit) => return Some(ReadStatus::TombstoneLimit),
            Ok(ReadStatus::Done | ReadStatus::Stopped) => {
                if is_from_pool {
                    let now = context.now();
                    let latency = now.saturating_sub(local.sent_at);
                    context.services.latencies.record(&local.host_id, latency, now);
                }
                request.state =
                    RequestState::Page(Slice::from(local.read.into_page().unwrap_or_default()));
            }
            Err(error) => self.on_local_failure(tag, error, context),
        }
        None
    }

    fn on_local_failure(&mut self, tag: u32, error: ReplicaError, context: &mut ReadContext) {
        let Some(round) = &mut self.round else { return };
        let Some(request) = round.request_mut(tag) else { return };
        request.state = RequestState::Failed;
        let input = request.input;
        let contact = request.contact;
        if let Some(contact) = self.contacts.replicas.get(contact) {
            self.failures.push((contact.target.address, reason(error.code())));
        }
        if matches!(error.code(), ENGINE | INCOMPLETE) {
            self.storage_failure = Some(error.to_string());
        }
        self.is_plan_stale |= error.code() == STALE_RING;
        let is_overloaded = error.code() == OVERLOADED;
        self.local_error = Some(error);
        if self.speculative_retry(input, context) {
            context.services.metrics.retries.increment();
            // Keep this node as a spare in case the others fail.
            self.spares.extend(is_overloaded.then_some(contact));
        }
    }

    /// Evaluates the current round. Returns `true` if it finished or was restarted.
    pub(super) fn try_finish_round(
        &mut self,
        context: &mut ReadContext,
    ) -> Result<bool, ReadError> {
        let Some(round) = &self.round else { return Ok(true) };
        let block_for = self.contacts.block_for;
        match round.status(block_for) {
            // The remaining replicas may never respond, and a new plan does not depend on them.
            RoundStatus::Waiting
                if self.is_plan_stale && context.has_epoch_after(context.placement_epoch) =>
            {
                return Err(self.timeout_error());
            }
            RoundStatus::Waiting => return Ok(false),
            RoundStatus::Failed(received) => return Err(self.failure_error(received)),
            RoundStatus::Matched(contacts, page) => {
                self.assign_inputs(&contacts);
                self.is_ownership_confirmed = true;
                self.charge_merge_cost(&page, block_for);
                let requested_pages = self.end_round(context);
                self.score_proposals(&contacts, &requested_pages, &page)?;
                self.reconciliation.add_page_for_all(&page)?;
            }
            RoundStatus::Pages(pages) => {
                let sent_at = round.requests.iter().map(|request| request.sent_at).min();
                self.pages_requested_at = sent_at.unwrap_or_default();
                self.is_ownership_confirmed = true;
                for (page_request, (contact, _)) in round.needed_pages.iter().zip(&pages) {
                    if let Some(input) = self.inputs.get_mut(page_request.replica) {
                        *input = *contact;
                    }
                }
                let requested_pages = self.end_round(context);
                let responses = pages.iter().map(|(_, page)| page.clone());
                if let Some(protection) = &mut self.protection
                    && let Some(needed_pages) = protection.finish_round(
                        &self.base_command.read,
                        &requested_pages,
                        responses,
                    )?
                {
                    for (contact, page) in &pages {
                        self.score_proposals(&[*contact], &requested_pages, page)?;
                    }
                    context.request.trace_event(|| {
                        "Requesting the rows that match on any replica from all of them".to_owned()
                    });
                    self.begin_round(needed_pages, context)?;
                    return Ok(true);
                }
                for (page_request, (contact, page)) in requested_pages.iter().zip(pages) {
                    let held_page = (page_request.replica, contact);
                    if self.has_diverged && !self.held_pages.contains(&held_page) {
                        self.held_pages.push(held_page);
                    }
                    self.charge_merge_cost(&page, 1);
                    self.reconciliation.add_page(page_request.replica, page)?;
                }
            }
            RoundStatus::Mismatch(contacts) => {
                context.services.metrics.digest_mismatches.increment();
                context.request.trace_event(|| "Digest mismatch: requesting full data".to_owned());
                self.assign_inputs(&contacts);
                self.has_diverged = true;
                self.request_all_columns();
                let needed_pages = self.end_round(context);
                self.begin_round(needed_pages, context)?;
            }
        }
        Ok(true)
    }

    /// Adds a filtered page of `contacts` to the bound of a ranked search. All `requests` of its round
    /// start at the same position.
    fn score_proposals(
        &mut self,
        contacts: &[usize],
        requests: &[PageRequest],
        page: &Slice,
    ) -> Result<(), ReadError> {
        let Some(bound) = &mut self.score_bound else { return Ok(()) };
        let from = requests.first().and_then(|request| request.from.as_ref());
        Ok(bound.add_page(contacts, &self.base_command.read, from, page.clone())?)
    }

    fn failure_error(&mut self, received: usize) -> ReadError {
        let block_for = self.contacts.block_for;
        let data_present = self.is_data_present();
        match self.local_error.take() {
            // Report the local error if it is the only failure, or if it is overload, which the
            // client can retry on another node.
            Some(error)
                if error.code() == OVERLOADED || block_for == 1 && self.failures.len() == 1 =>
            {
                error.into()
            }
            _ if self.failures.is_empty() => {
                ReadError::Timeout { received, block_for, data_present }
            }
            _ if self.failures.len() == self.overloads => ReadError::Overloaded,
            _ => {
                let failures = std::mem::take(&mut self.failures);
                let cause = self.storage_failure.clone();
                ReadError::Failure { received, block_for, data_present, failures, cause }
            }
        }
    }

    /// Makes `contacts` the merge inputs. Existing inputs keep their slots, so each receives its
    /// own read repairs.
    fn assign_inputs(&mut self, contacts: &[usize]) {
        let substitutes: Indexes =
            contacts.iter().copied().filter(|contact| !self.inputs.contains(contact)).collect();
        let replaced = self.inputs.iter_mut().filter(|input| !contacts.contains(input));
        for (input, substitute) in replaced.zip(substitutes) {
            *input = substitute;
        }
    }

    /// Ends the round, ignoring any later responses. Replicas that were replaced by a faster one
    /// become spares.
    fn end_round(&mut self, context: &ReadContext) -> Vec<PageRequest> {
        (self.local_read, self.local_error) = (None, None);
        // Page limits may change only between rounds, since all replicas must use the same ones.
        // Raise them now: a filter may be discarding most rows.
        self.base_command.bytes_max = PAGE_BYTES_MAX;
        if !context.yield_per_page {
            self.base_command.rows_max = self.base_command.rows_max.saturating_mul(2);
        }
        for input in &self.inputs {
            if !self.sources.contains(input) {
                self.sources.push(*input);
            }
        }
        let Some(round) = self.round.take() else { return Vec::new() };
        for request in &round.requests {
            if !request.has_failed() && !self.inputs.contains(&request.contact) {
                self.spares.push(request.contact);
            }
        }
        round.needed_pages
    }

    fn charge_merge_cost(&mut self, page: &[u8], copies: usize) {
        self.merge_cost += (page.len() * copies) as u64 / 64;
    }

    /// Sends stale replicas the emitted data that they lack.
    pub(super) fn send_read_repairs(
        &mut self,
        context: &mut ReadContext,
        read_repairs: &mut ReadRepairs,
    ) -> Result<(), ReadError> {
        if !self.has_diverged {
            return Ok(());
        }
        let sources = self.sources.iter().filter_map(|input| self.contacts.replicas.get(*input));
        let batch = RepairBatch {
            table: self.base_command.read.table,
            candidates: Arc::new(self.contacts.clone()),
            inputs: &self.inputs,
            have_inputs_changed: self.sources.len() > self.inputs.len(),
            sources: sources.map(|replica| replica.host_id.0).collect(),
            requested_at: self.pages_requested_at,
        };
        read_repairs.send(context, &batch, self.reconciliation.take_read_repairs()?)?;
        if self.reconciliation.is_read_repair_incomplete() {
            return Err(ReadError::read_repair_timeout(self.contacts.block_for));
        }
        Ok(())
    }
}

/// Returns the deletion time below which the read's tombstones are repaired and past their grace
/// period, unless they arrived late.
fn purge_horizon(command: &ReadCommand, context: &ReadContext) -> i64 {
    let state = context.services.replica.metadata().state();
    let (first, last) = command.partitions.token_bounds();
    let table = state.schema.table_by_id(command.table);
    let horizon = table.zip(state.repairs.repaired_at(command.table, first, last));
    horizon.map_or(i64::MIN, |(table, repaired_at)| {
        repaired_at.min(command.now.saturating_sub(i64::from(table.options.grace_seconds())))
    })
}
