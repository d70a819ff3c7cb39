//! COPY FROM: fills one window with rows while the previous one is being sent.

mod checkpoint;
mod clock;
mod definition;
mod encoder;
mod mapping;
mod plan;
mod rejects;
mod ring;
mod sender;
mod window;
mod writes;

use std::io::{IsTerminal, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use helenus_client::terminal::{Progress, counted, errln};
use helenus_platform::channel::{self, Receiver, bounded};
use helenus_platform::clock::Clock;
use helenus_platform::random::RealRandom;
use helenus_platform::runtime::Runtime;

use super::command::CopyCommand;
use super::error::{CopyError, CopyUsageError};
use super::format::Format;
use super::options::CopyOptions;
use super::row_error::RowError;
use super::source::files::{self, InputFile};
use super::source::{self, Origin, Row, Source};
use super::{CopyTable, prepare};
use crate::consistency;
use crate::error::ShellError;
use crate::session::Session;
use crate::sink::Sink;
use crate::user_file::expand_home;
use crate::wait::interruptible;
use checkpoint::{Checkpoint, Position};
use clock::ClockOffset;
use encoder::Encoder;
use mapping::Mapping;
use plan::Plan;
use rejects::ErrorFile;
use ring::Ring;
use sender::{SendState, Sender};
use window::Window;

/// The records between two looks at the clock and at Ctrl-C.
const POLL_RECORDS: u64 = 1_024;
/// Rows from a slow input wait this long for their window to fill.
const WINDOW_AGE_MAX: Duration = Duration::from_secs(2);
/// A crash leaves the outcome of a whole window of increments unknown.
const INCREMENT_WINDOW_ROWS: usize = 5_000;
/// Fewer rows do not repay connecting to their replicas.
const ROUTED_ROWS_MIN: usize = 1_000;

/// Imports the command's files, or else `stdin`, into `table`.
pub(super) fn run(
    session: &mut Session,
    command: &CopyCommand,
    table: &CopyTable,
    mut options: CopyOptions,
    stdin: &mut dyn Read,
) -> Result<(), ShellError> {
    let started_at = session.now();
    let name = format!("{}_{}", table.keyspace, table.name);
    let error_path =
        expand_home(&options.error_file.clone().unwrap_or(format!("import_{name}.err")));
    let names = command.file.as_deref().unwrap_or_default();
    let files = if command.file.is_some() { files::find(names, &error_path)? } else { Vec::new() };
    settle_format(&mut options, &files)?;
    let mapping = Mapping::new(session, command, table, &options)?;
    for file in &files {
        file.verify(session)?;
        if options.format == Format::Parquet {
            source::open(Some(file), stdin, &options, &mapping.fields)?;
        }
    }
    let mut checkpoint =
        Checkpoint::new(names, &files, [&name, &table_id(session, table)?], &error_path);
    let resumed = checkpoint.load(options.resumes, table.is_counter())?;
    let total_bytes = files.iter().map(|file| file.metadata.len()).sum();
    let is_visible = std::io::stderr().is_terminal() && !files.is_empty();
    let random = RealRandom::new().map_err(ShellError::Random)?;
    let mut import = Import {
        clock_offset: ClockOffset::measure(session)?,
        session,
        table,
        options: &options,
        mapping: &mapping,
        plan: None,
        encoder: Encoder::new(&mapping, options.deletes_nulls, random),
        row: Row::default(),
        window: Window::new(table.is_counter()),
        window_started_at: started_at,
        pipeline: None,
        state: Arc::default(),
        errors: ErrorFile::new(error_path, options.encoding.is_some()),
        checkpoint,
        resumed,
        completed: resumed,
        progress: Progress::new(is_visible, Some(total_bytes), started_at, options.report_interval),
        started_at,
        counts: Counts::default(),
    };
    let result = import.read_all(&files, stdin);
    import.finish(result)
}

/// Takes the format from the names of the files, which a directory or a pattern may not show.
fn settle_format(options: &mut CopyOptions, files: &[InputFile]) -> Result<(), CopyUsageError> {
    let Some(first) = files.first().filter(|_| options.is_format_implied) else { return Ok(()) };
    let format = Format::from_path(&first.path, false)?;
    for InputFile { path, .. } in files {
        if Format::from_path(path, false)? != format {
            return Err(CopyUsageError::MixedFormats {
                path: path.clone(),
                first: first.path.clone(),
            });
        }
    }
    if format == Format::Parquet && !cfg!(feature = "parquet") {
        return Err(CopyUsageError::ParquetDisabled);
    }
    options.format = format;
    options.settle_format();
    Ok(())
}

fn table_id(session: &mut Session, table: &CopyTable) -> Result<String, ShellError> {
    let CopyTable { keyspace, name, .. } = table;
    let select = format!(
        "SELECT id FROM system_schema.tables WHERE keyspace_name = '{keyspace}' AND table_name = '{name}'"
    );
    Ok(format!("{:?}", session.query_all(&select)?))
}

/// The channels of the task that sends windows.
struct Pipeline {
    windows: channel::Sender<Window>,
    sent: Receiver<(Window, Result<(), ShellError>)>,
    /// Whether the task has a window.
    is_busy: bool,
}

#[derive(Default)]
struct Counts {
    records: u64,
    submitted: u64,
    parse_errors: u64,
    expired: u64,
    bytes_read: u64,
}

/// Why no more records are read.
enum Abort {
    /// The rows before the error are still imported.
    Input(ShellError),
    /// The rows that have not been sent are dropped.
    Now(ShellError),
}

struct Import<'a> {
    session: &'a mut Session,
    table: &'a CopyTable,
    options: &'a CopyOptions,
    mapping: &'a Mapping,
    plan: Option<Plan>,
    encoder: Encoder<'a>,
    clock_offset: ClockOffset,
    row: Row,
    window: Window,
    window_started_at: Duration,
    pipeline: Option<Pipeline>,
    state: Arc<SendState>,
    errors: ErrorFile,
    checkpoint: Checkpoint,
    /// Where an earlier run has ended.
    resumed: Position,
    /// The end of the last window that is complete.
    completed: Position,
    progress: Progress,
    started_at: Duration,
    counts: Counts,
}

impl Import<'_> {
    fn read_all(&mut self, files: &[InputFile], stdin: &mut dyn Read) -> Result<(), Abort> {
        let inputs = files.iter().map(Some).chain(files.is_empty().then_some(None));
        let mut bytes_before = 0;
        for file in inputs {
            if self.is_at_limit() {
                break;
            }
            let mut source = source::open(file, stdin, self.options, &self.mapping.fields)
                .map_err(Abort::Input)?;
            self.read(source.as_mut(), bytes_before)?;
            bytes_before += file.map_or(0, |file| file.metadata.len());
        }
        Ok(())
    }

    fn is_at_limit(&self) -> bool {
        self.counts.records >= self.options.skip_rows.saturating_add(self.options.rows_max)
    }

    fn read(&mut self, source: &mut dyn Source, bytes_before: u64) -> Result<(), Abort> {
        self.use_plan(source.fields())?;
        let origin = Arc::new(source.origin());
        let first = self.options.skip_rows.max(self.resumed.done);
        let rows_max = self.window_rows_max();
        self.poll().map_err(Abort::Now)?;
        while !self.is_at_limit() && source.advance().map_err(Abort::Input)? {
            self.counts.records += 1;
            if self.counts.records > first {
                self.add(source, &origin)?;
            }
            let mut is_due = self.window.is_full() || self.window.len() >= rows_max;
            if self.counts.records.is_multiple_of(POLL_RECORDS) {
                self.counts.bytes_read = bytes_before + source.bytes_read();
                self.poll().map_err(Abort::Now)?;
                is_due |= self.session.now() >= self.window_started_at + WINDOW_AGE_MAX;
            }
            if is_due {
                self.submit(false).map_err(Abort::Now)?;
            }
        }
        Ok(())
    }

    fn window_rows_max(&self) -> usize {
        let tenth_of_a_second =
            self.options.rows_per_second.map_or(usize::MAX, |rate| rate.div_ceil(10) as usize);
        let increments = if self.table.is_counter() { INCREMENT_WINDOW_ROWS } else { usize::MAX };
        self.options.window_rows_max.min(tenth_of_a_second).min(increments)
    }

    /// Plans for a file with these fields, unless the previous file had the same.
    fn use_plan(&mut self, mut fields: Vec<usize>) -> Result<(), Abort> {
        fields.sort_unstable();
        if self.plan.as_ref().is_some_and(|plan| plan.fields == fields) {
            return Ok(());
        }
        self.submit(false).map_err(Abort::Now)?;
        let plan = Plan::new(self.mapping, fields, self.table, self.options);
        let plan = plan.map_err(|error| Abort::Input(error.into()))?;
        prepare(self.session, &plan.statements[0]).map_err(Abort::Input)?;
        self.plan = Some(plan);
        Ok(())
    }

    /// Adds the current record of `source` to the window.
    fn add(&mut self, source: &mut dyn Source, origin: &Arc<Origin>) -> Result<(), Abort> {
        let Import { plan: Some(plan), encoder, row, window, counts, .. } = self else {
            unreachable!("a file is planned before it is read");
        };
        row.clear(self.mapping.slot_count());
        let start = window.bytes.len();
        let encoded = match source.convert(row) {
            Ok(false) => return Ok(()),
            Ok(true) => encoder.encode(plan, row, &mut window.bytes),
            Err(error) => Err(error),
        };
        let error = match encoded {
            Ok(Some(_)) if window.has_increments && counts.records <= self.resumed.sent => {
                RowError::UnknownOutcome("the import was interrupted".to_owned())
            }
            Ok(Some(key)) => {
                window.add_row(origin, source.record(), start, key);
                return Ok(());
            }
            Ok(None) => {
                counts.expired += 1;
                return Ok(());
            }
            Err(error) => error,
        };
        window.bytes.truncate(start);
        window.add_failure(origin, source.record(), error);
        counts.parse_errors += 1;
        if counts.parse_errors > self.options.parse_errors_max {
            return Err(Abort::Input(
                CopyError::TooManyParseErrors(self.options.parse_errors_max).into(),
            ));
        }
        Ok(())
    }

    /// Updates the progress and the time, and fails after Ctrl-C.
    fn poll(&mut self) -> Result<(), ShellError> {
        self.encoder.now_micros = self.session.clock.wall_micros() + self.clock_offset.min;
        let inserted = self.state.inserted.load(Ordering::Relaxed);
        self.progress.update(self.session.now(), inserted, self.counts.bytes_read);
        self.session.check_interrupt()
    }

    /// Hands the window to the sender, once that has completed the previous one.
    fn submit(&mut self, is_last: bool) -> Result<(), ShellError> {
        let Some(plan) = self.plan.as_ref().filter(|_| self.window.len() > 0) else {
            self.window_started_at = self.session.now();
            return Ok(());
        };
        self.window.statements = plan.statements.clone();
        self.window.order = plan.order;
        self.window.end = self.counts.records;
        let spare =
            self.await_window(true)?.unwrap_or_else(|| Window::new(self.table.is_counter()));
        self.await_rate()?;
        if self.pipeline.is_none() {
            let is_small = is_last && self.window.len() < ROUTED_ROWS_MIN;
            self.pipeline = Some(self.start_sender(is_small)?);
        }
        if self.window.has_increments {
            // If this process dies, the next run must not send these again.
            let sent = self.window.end.max(self.resumed.sent);
            self.checkpoint.save(Position { sent, ..self.completed });
        }
        let window = std::mem::replace(&mut self.window, spare);
        self.counts.submitted += window.len() as u64;
        if let Some(pipeline) = &mut self.pipeline {
            pipeline.is_busy = true;
            let is_accepted = pipeline.windows.try_send(window).is_ok();
            assert!(is_accepted, "the sender is idle");
        }
        self.window_started_at = self.session.now();
        self.poll()
    }

    fn await_rate(&mut self) -> Result<(), ShellError> {
        let Some(rate) = self.options.rows_per_second else { return Ok(()) };
        let due =
            self.started_at + Duration::from_secs_f64(self.counts.submitted as f64 / rate as f64);
        self.session.pause(due.saturating_sub(self.session.now()))
    }

    fn start_sender(&mut self, is_small: bool) -> Result<Pipeline, ShellError> {
        let ring =
            if is_small { Ring::of_contact(self.session) } else { Ring::discover(self.session)? };
        let query_options = consistency::copy_options(self.session)?;
        let mut sender = Sender::new(
            self.session,
            ring,
            self.options.clone(),
            query_options,
            self.state.clone(),
            self.clock_offset,
        );
        let (windows, mut queued) = bounded::<Window>(1);
        let (results, sent) = bounded(1);
        let task = async move {
            while let Some(mut window) = queued.recv().await {
                let result = sender.send(&mut window).await;
                // The receiver is gone if the import has ended.
                drop(results.send((window, result)).await);
            }
        };
        self.session.runtime.spawn_worker("copy", Box::pin(task));
        Ok(Pipeline { windows, sent, is_busy: false })
    }

    /// Waits for the window that is being sent, if there is one, and returns it empty. Records its
    /// failures and, if it `may_continue`, a checkpoint.
    fn await_window(&mut self, may_continue: bool) -> Result<Option<Window>, ShellError> {
        let (mut window, result) = loop {
            let Some(pipeline) = self.pipeline.as_mut().filter(|pipeline| pipeline.is_busy) else {
                return Ok(None);
            };
            let Session { runtime, interrupts, .. } = &mut *self.session;
            let interval = self.options.report_interval;
            if let Some(sent) = interruptible(runtime, interrupts, interval, pipeline.sent.recv())?
            {
                pipeline.is_busy = false;
                break sent.ok_or(ShellError::Interrupted)?;
            }
            self.poll()?;
        };
        self.errors.append(&mut window)?;
        if result.is_ok() || window.has_increments {
            let failed = self.resumed.failed + self.errors.rows;
            self.completed =
                Position { done: window.end, sent: window.end.max(self.resumed.sent), failed };
            if may_continue || result.is_err() {
                self.errors.sync();
                self.checkpoint.save(self.completed);
            }
        }
        window.clear();
        result.map(|()| Some(window))
    }

    /// Completes or stops the windows, and reports the outcome.
    fn finish(mut self, read: Result<(), Abort>) -> Result<(), ShellError> {
        let mut result = match read {
            Ok(()) => self.submit(true).and_then(|()| self.await_window(false)).map(drop),
            Err(Abort::Input(error)) => {
                self.submit(true).and_then(|()| self.await_window(true)).and(Err(error))
            }
            Err(Abort::Now(error)) => Err(error),
        };
        if result.is_err() {
            self.state.stop.store(true, Ordering::Relaxed);
            // The first error is the cause. Another Ctrl-C ends the wait.
            drop(self.await_window(true));
        } else {
            self.checkpoint.remove();
        }
        if result.is_err() && self.pipeline.is_none() {
            return result;
        }
        let inserted = self.state.inserted.load(Ordering::Relaxed);
        let mut summary = self.progress.finish(self.session.now(), inserted, "imported");
        if self.counts.expired > 0 {
            summary += &format!(
                "{} expired.\n",
                counted(self.counts.expired, "row had already", "rows had already")
            );
        }
        Sink::print(&(summary + &self.errors.summary()))?;
        let failed = self.resumed.failed + self.errors.rows;
        if self.checkpoint.is_saved() {
            let records = counted(self.completed.done, "record", "records");
            errln!("To continue after the first {records}, repeat the command with RESUME = true.");
        } else if result.is_ok() && failed > 0 {
            result = Err(CopyError::NotImported(failed).into());
        } else if result.is_ok() && self.counts.records == 0 && self.options.rows_max > 0 {
            errln!("Warning: the input has no rows");
        }
        result
    }
}
