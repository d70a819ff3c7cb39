//! Requests of clients: the fast path on the connection's own task, and what becomes of a request
//! that has to wait.

use std::sync::Arc;
use std::time::Duration;

use cql_lite::types::text::hex;
use cql_lite::wire::{
    Batch, DetachedResponse, ErrorBody, ErrorKind, Execute, Prepare, Query, ResponseWriter,
    StatementSource, Values,
};
use helenus_platform::cpu::give_way;
use helenus_platform::pool::PoolError;
use helenus_platform::signal::Signal;
use helenus_storage::Budget;
use helenus_storage::model::LogPosition;

use super::Node;
use super::running::Ticket;
use super::slow::Watched;
use super::statements::{CachedStatement, StatementCache};
use helenus_cluster::gossiping::GossipService;
use helenus_common::error::{Error, Result};
use helenus_coordinator::Workers;
use helenus_query::{Ask, Execution, Prepared, Step, prepare as prepare_statement};
use helenus_telemetry::{Tables, Trace, Work};
use helenus_transport::{
    Answer, Client, Handled, Handler, Position, RequestContext, Reserved, overloaded,
};

/// Work of a small request, some ten microseconds: enough for any answer that is given although
/// there is no memory for large ones.
const SMALL_UNITS: u64 = 256;
/// Pieces of work that wait for a worker, from which on connections take less: more only make the
/// later ones wait longer, and what each of them has read so far takes memory.
const BACKLOG: usize = 256;
/// Rows of a page that is more than the work of a turn, unless they are tiny.
const LONG_PAGE_ROWS: i32 = 1_000;

impl Handler for Node {
    fn query(
        &self,
        context: &mut RequestContext<'_>,
        query: &Query<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> Handled {
        let trace = context.tracing.then(|| self.trace_query(context, out, query));
        let keyspace = query.options.keyspace.or(context.client.keyspace.as_deref());
        let schema = self.metadata().schema();
        let handled = match prepare_statement(&schema, keyspace, query.text, trace.as_deref()) {
            Ok(prepared) => {
                let trace = trace.as_ref();
                let ask = Ask { options: &query.options, keyspace, metadata_id: None, trace };
                self.start_statement(context, &Arc::new(prepared), ask, out)
            }
            Err(error) => self.refuse(out, error),
        };
        match trace {
            None => handled,
            Some(trace) => self.finish_trace(trace, handled, out),
        }
    }

    fn prepare(
        &self,
        context: &mut RequestContext<'_>,
        prepare: &Prepare<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> Handled {
        let trace = context.tracing.then(|| self.trace_prepare(context, out, prepare));
        let keyspace = prepare.keyspace.or(context.client.keyspace.as_deref());
        let handled = match self.prepared(keyspace, prepare.text, trace.as_deref()) {
            Ok(cached) => {
                out.prepared(&cached.prepare_response(context.client));
                Handled::NOW
            }
            Err(error) => self.refuse(out, error),
        };
        match trace {
            None => handled,
            Some(trace) => self.finish_trace(trace, handled, out),
        }
    }

    fn execute(
        &self,
        context: &mut RequestContext<'_>,
        execute: &Execute<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> Handled {
        let mut options = execute.options;
        let prepared = match self.known_statement(context.client, execute.id, options.skip_metadata)
        {
            Ok(prepared) => prepared,
            Err(error) => {
                out.error(&error);
                return Handled::NOW;
            }
        };
        let trace = context.tracing.then(|| self.trace_execute(context, out, execute, &prepared));
        let keyspace = prepared.keyspace.clone();
        if prepared.has_changeable_columns && execute.result_metadata_id.is_none() {
            // Before v5, the request does not identify the result metadata that the client cached.
            options.skip_metadata = false;
        }
        let ask = Ask {
            options: &options,
            keyspace: keyspace.as_deref(),
            metadata_id: execute.result_metadata_id,
            trace: trace.as_ref(),
        };
        let handled = self.start_statement(context, &prepared, ask, out);
        match trace {
            None => handled,
            Some(trace) => self.finish_trace(trace, handled, out),
        }
    }

    fn batch(
        &self,
        context: &mut RequestContext<'_>,
        batch: &Batch<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> Handled {
        let keyspace = batch.options.keyspace.or(context.client.keyspace.as_deref());
        let schema = self.metadata().schema();
        let mut statements = Vec::with_capacity(batch.statements.len());
        for statement in batch.statements.iter() {
            let prepared = match statement.source {
                StatementSource::Prepared(id) => self.known_statement(context.client, id, false),
                StatementSource::Text(text) => prepare_statement(&schema, keyspace, text, None)
                    .map(Arc::new)
                    .map_err(ErrorBody::from),
            };
            match prepared {
                Ok(prepared) => statements.push((prepared, statement.values)),
                Err(error) => {
                    out.error(&error);
                    return Handled::NOW;
                }
            }
        }
        if !self.serves() {
            return self.refuse(out, self.serves_nobody());
        }
        context.work = Work::Write;
        context.tables = Tables::of(statements.iter().filter_map(|(one, _)| one.table()));
        let trace = context.tracing.then(|| self.trace_batch(context, out, batch, &statements));
        let services = self.services();
        let ask =
            Ask { options: &batch.options, keyspace, metadata_id: None, trace: trace.as_ref() };
        let begun = Execution::begin_batch(services, &schema, batch.kind, &statements, ask, out);
        let handled = match begun {
            Ok(execution) => {
                let asked = statements.first().map(|(prepared, values)| Asked {
                    prepared,
                    others: statements.len() - 1,
                    values,
                    is_long: false,
                });
                self.run(context, execution, out, asked)
            }
            Err(error) => self.refuse(out, error),
        };
        match trace {
            None => handled,
            Some(trace) => self.finish_trace(trace, handled, out),
        }
    }

    fn watermark(&self) -> Position {
        self.engine().answer_position().0
    }

    fn write_out(&self, position: Position) {
        self.engine().write_out(LogPosition(position));
    }

    fn end_turn(&self) {
        self.services().coordinator.end_turn();
    }

    fn watermark_signal(&self) -> &Signal {
        self.engine().watermark_signal()
    }

    fn is_backlogged(&self) -> bool {
        self.workers().are_backlogged(BACKLOG) || self.services().coordinator.is_short_of_memory()
    }

    fn failure(&self) -> Option<ErrorBody> {
        let error = self.engine().failure()?;
        Some(ErrorBody::server(format!("the node refuses writes until it is restarted: {error}")))
    }
}

impl Node {
    /// Begins a statement.
    fn start_statement(
        &self,
        context: &mut RequestContext<'_>,
        prepared: &Arc<Prepared>,
        ask: Ask<'_>,
        out: &mut ResponseWriter<'_>,
    ) -> Handled {
        if !self.serves() {
            return self.refuse(out, self.serves_nobody());
        }
        context.work = prepared.work();
        context.tables = prepared.tables();
        let services = self.services();
        let schema = self.metadata().schema();
        match Execution::begin(services, &schema, prepared, ask, out) {
            Ok(execution) => {
                let options = ask.options;
                let is_long =
                    options.paging_state.is_some() && options.page_size >= Some(LONG_PAGE_ROWS);
                let asked = Asked { prepared, others: 0, values: &options.values, is_long };
                self.run(context, execution, out, Some(asked))
            }
            Err(error) => {
                if let Some(trace) = ask.trace {
                    trace.event(format!("Refused: {error}"));
                }
                self.refuse(out, error)
            }
        }
    }

    /// Runs what has begun as far as it goes without waiting; `asked` is what to name should it have
    /// to wait.
    fn run(
        &self,
        context: &mut RequestContext<'_>,
        mut execution: Execution,
        out: &mut ResponseWriter<'_>,
        asked: Option<Asked<'_>>,
    ) -> Handled {
        let services = self.services();
        // A request that goes beyond a small answer's work would be refused for want of memory, as
        // the one before it was: better now than when much of it is done.
        let is_starved = context.memory.is_some_and(|memory| memory.is_starved());
        // While requests wait for a worker, another scan waits its turn there, and does not take the
        // time of those on this thread that need little. Nor does what would end up there anyway.
        let only_small = is_starved
            || asked.is_some_and(|asked| asked.is_long)
            || self.workers().compute().waiting() > 0;
        let units = context.budget.units.min(if only_small { SMALL_UNITS } else { u64::MAX });
        let mut budget = Budget::new(units.max(1));
        let step = execution.step(services, out, &mut budget);
        context.budget.spend(1 + units.saturating_sub(budget.units));
        match step {
            Ok(Step::Yield) if is_starved => {
                context.memory.inspect(|memory| memory.refuse());
                out.error(&overloaded());
                Handled::NOW
            }
            Ok(Step::Done { hold }) => {
                Handled::Answered { hold_until: hold.map(|position| position.0) }
            }
            Ok(step) => {
                let mut reserved = context.memory.map(|memory| memory.reserve());
                let (written, held) = (out.body_bytes(), execution.held_bytes());
                let has_room = |reserved: &mut Reserved| {
                    reserved.cover(written) && reserved.cover_beside(held)
                };
                if reserved.as_mut().is_some_and(|reserved| !has_room(reserved)) {
                    // Only rows can be too many, so nothing has been written to the database.
                    out.error(&overloaded());
                    return Handled::NOW;
                }
                let response = out.detach();
                let now = self.world().clock.monotonic();
                let watched = asked.and_then(|asked| self.watch_slow(context, &asked, now));
                let ticket = asked.map(|Asked { prepared, others, .. }| {
                    let from = (context.client.address, context.stream);
                    self.shared.running.enter(from, prepared.clone(), others, now)
                });
                let node = self.clone();
                let waiting = Waiting { node, execution, response, reserved, ticket };
                Handled::Pending(Box::pin(waiting.watched(step, watched)))
            }
            Err(error) => {
                execution.note(|| format!("Refused: {error}"));
                self.refuse(out, error)
            }
        }
    }

    /// Runs what no client's connection waits for.
    pub(super) async fn run_to_its_end(
        &self,
        execution: Execution,
        response: DetachedResponse,
    ) -> Answer {
        let node = self.clone();
        let mut waiting = Waiting { node, execution, response, reserved: None, ticket: None };
        match waiting.step(SMALL_UNITS) {
            Ok(step) => waiting.go_on(step).await,
            Err(error) => waiting.refuse(error),
        }
    }

    /// Returns the statement with this id, replanned if the schema has changed.
    ///
    /// Fails with UNPREPARED if it is not cached or the client must refresh its metadata.
    fn known_statement(
        &self,
        client: &Client,
        id: &[u8],
        skip_metadata: bool,
    ) -> std::result::Result<Arc<Prepared>, ErrorBody> {
        let (key, digest) = id.split_first_chunk().ok_or_else(|| unprepared(id))?;
        let mut cached = self.statements().get(key).ok_or_else(|| unprepared(id))?;
        let prepared = &cached.prepared;
        if !prepared.is_current(&self.metadata().schema()) {
            cached = self.prepared(prepared.keyspace.as_deref(), &prepared.text, None)?;
        }
        if cached.is_stale_for(client, digest, skip_metadata) {
            return Err(unprepared(id));
        }
        Ok(cached.prepared)
    }

    fn prepared(
        &self,
        keyspace: Option<&str>,
        text: &str,
        trace: Option<&Trace>,
    ) -> Result<CachedStatement> {
        let schema = self.metadata().schema();
        let prepared = prepare_statement(&schema, keyspace, text, trace)?;
        Ok(self.statements().put(prepared, schema.version))
    }

    fn refuse(&self, out: &mut ResponseWriter<'_>, error: Error) -> Handled {
        self.shared.refusals.count(&error);
        out.error(&ErrorBody::from(error));
        Handled::NOW
    }

    fn statements(&self) -> &StatementCache {
        &self.shared.statements
    }

    /// Whether clients' statements are taken.
    pub(super) fn serves(&self) -> bool {
        !self.engine().is_drained() && !self.is_left_behind()
    }

    /// Whether others have changed the schema, and this node cannot follow, because its disk is full.
    /// What it wrote to a table that they have truncated would be acknowledged, and nowhere.
    fn is_left_behind(&self) -> bool {
        if !self.metadata().awaits_room() {
            return false;
        }
        let own = self.metadata().state().needed_version();
        let view = self.gossip().map(GossipService::view).unwrap_or_default();
        view.nodes().any(|node| node.needed_version > Some(own))
    }

    /// Of a kind that makes drivers try another node.
    pub(super) fn serves_nobody(&self) -> Error {
        let what = match (self.engine().is_drained(), self.shared.faults.stopped()) {
            (false, _) => {
                "The disk of the node is full, and it cannot follow what others decide on the schema: \
                 it serves no requests until there is room"
            }
            (true, Some(_)) => {
                "The disk of the node has failed: it serves no requests until it is restarted"
            }
            (true, None) => "The node is drained: it serves no requests until it is restarted",
        };
        Error::new(ErrorKind::Bootstrapping, what)
    }
}

/// What a request asks for, to name it by.
#[derive(Clone, Copy)]
pub(super) struct Asked<'a> {
    pub(super) prepared: &'a Arc<Prepared>,
    /// Further statements of the same batch.
    pub(super) others: usize,
    pub(super) values: &'a Values<'a>,
    /// It asks for a page of many rows, after one that was full.
    is_long: bool,
}

/// A request that could not be answered on its connection's task.
struct Waiting {
    node: Node,
    execution: Execution,
    response: DetachedResponse,
    /// The memory of the response.
    reserved: Option<Reserved>,
    /// Its place among the requests that are being executed.
    ticket: Option<Ticket>,
}

impl Waiting {
    async fn watched(self, first: Step, watched: Option<Watched>) -> Answer {
        let Some(watched) = watched else { return self.go_on(first).await };
        let node = self.node.clone();
        let answer = self.go_on(first).await;
        node.note_slow(&watched);
        answer
    }

    async fn go_on(mut self, first: Step) -> Answer {
        let mut step = first;
        loop {
            step = match step {
                Step::Done { hold } => {
                    let answer = Answer::new(self.response, hold.map(|position| position.0));
                    return Answer { reserved: self.reserved, ..answer };
                }
                Step::Wait(waits) => {
                    let waited = waits.await;
                    self.execution.waited(waited);
                    // Mostly little is left: not worth a thread.
                    match self.step(SMALL_UNITS) {
                        Err(error) => return self.refuse(error),
                        Ok(_) if !self.has_memory() => {
                            return refused(self.response, &overloaded());
                        }
                        Ok(step) => step,
                    }
                }
                waits => {
                    if self.reserved.as_ref().is_some_and(Reserved::is_hopeless) {
                        return refused(self.response, &overloaded());
                    }
                    let stream = self.response.stream();
                    let version = self.response.with(|out| out.version());
                    self.tell(Ticket::waits);
                    let node = self.node.clone();
                    let pool = match waits {
                        Step::NeedsBlocks(_) => node.workers().disk(),
                        _ => node.workers().compute(),
                    };
                    let done = pool.run(move || self.work(waits)).await;
                    match done {
                        Ok((waiting, Ok(step))) => {
                            self = waiting;
                            if !self.has_memory() {
                                let response = DetachedResponse::new(version, stream);
                                return refused(response, &overloaded());
                            }
                            step
                        }
                        Ok((waiting, Err(error))) => {
                            self = waiting;
                            return self.refuse(error);
                        }
                        Err(error) => {
                            let response = DetachedResponse::new(version, stream);
                            return refused(response, &pool_error(error));
                        }
                    }
                }
            };
        }
    }

    /// One round on a thread that may wait for the disk.
    fn work(mut self, step: Step) -> (Self, Result<Step>) {
        self.tell(Ticket::works);
        let done = self.try_work(step);
        if let Ok(Step::Done { .. }) = done {
            // Here rather than on the connection's thread, where others wait meanwhile.
            self.response.shrink();
        }
        (self, done)
    }

    /// Keeps the list of running requests up to date.
    fn tell(&self, what: impl FnOnce(&Ticket, Duration)) {
        if let Some(ticket) = &self.ticket {
            what(ticket, self.node.world().clock.monotonic());
        }
    }

    fn try_work(&mut self, step: Step) -> Result<Step> {
        let node = self.node.clone();
        let services = node.services();
        match step {
            Step::NeedsBlocks(blocks) => {
                self.execution.note(|| format!("Reading {} blocks from disk", blocks.len()));
                self.execution.fetch(services, blocks)?;
            }
            Step::Yield => {
                self.execution
                    .note(|| "Going on on a worker: the turn's budget is spent".to_owned());
                // A worker that is woken often gets the core of the thread that has woken it, which
                // has other connections to serve.
                give_way();
            }
            Step::Wait(_) | Step::Done { .. } => {}
        }
        Workers::in_pieces(|units| self.step(units), |step| matches!(step, Ok(Step::Yield)))
    }

    fn step(&mut self, units: u64) -> Result<Step> {
        let node = self.node.clone();
        let services = node.services();
        let mut budget = Budget::new(units);
        let execution = &mut self.execution;
        let step = self.response.with(|out| execution.step(services, out, &mut budget))?;
        Ok(step)
    }

    /// Whether the node has memory for the answer as far as it is written. Only rows can be too
    /// many, never the answer of a write.
    fn has_memory(&mut self) -> bool {
        let Some(reserved) = &mut self.reserved else { return true };
        // What was sorted is in the answer now: its memory comes back first.
        reserved.cover_beside(self.execution.held_bytes())
            && reserved.cover(self.response.buffer_bytes())
    }

    fn refuse(self, error: Error) -> Answer {
        self.node.log_failure(&error);
        self.node.shared.refusals.count(&error);
        refused(self.response, &ErrorBody::from(error))
    }
}

fn refused(mut response: DetachedResponse, error: &ErrorBody) -> Answer {
    response.with(|out| out.error(error));
    Answer::new(response, None)
}

fn unprepared(id: &[u8]) -> ErrorBody {
    let message = format!(
        "Prepared query with ID {} not found (it was not prepared on this host, was evicted from \
         the cache, or must be prepared again to refresh its metadata)",
        hex(id)
    );
    ErrorBody::new(ErrorKind::Unprepared { id: id.to_vec() }, message)
}

fn pool_error(error: PoolError) -> ErrorBody {
    match error {
        PoolError::Full => ErrorBody::new(ErrorKind::Overloaded, error.to_string()),
        PoolError::Closed => ErrorBody::new(ErrorKind::Bootstrapping, error.to_string()),
        PoolError::Panicked => ErrorBody::server("an internal error; the log has its cause"),
    }
}
