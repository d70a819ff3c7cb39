//! COPY TO: reads token ranges in parallel and writes pages as they arrive.

use std::io::IsTerminal;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cql_lite::types::names::maybe_quote;
use cql_lite::wire::{ColumnSpec, QueryOptions, Rows};
use encoding_rs::{UTF_16BE, UTF_16LE};
use helenus_client::terminal::Progress;
use helenus_client::{Pool, PoolError, RangeScanner, TokenRange};
use helenus_config::text::BYTE_ORDER_MARK;
use helenus_platform::backoff::Backoff;
use helenus_platform::channel::{Receiver, Sender, bounded};
use helenus_platform::runtime::Runtime;

use super::error::{CopyError, CopyUsageError};
use super::format::Format;
use super::format_rows::{Records, RowFormatter};
use super::masks::refuse_substitutes;
use super::options::CopyOptions;
use super::output::{Output, PendingFile, TextOutput};
use super::{CopyTable, times};
use crate::consistency;
use crate::error::{ShellError, is_client_error};
use crate::session::Session;
use crate::wait::interruptible;

/// Token ranges per connection. Several small ranges let the workers finish at about the same time.
const RANGES_PER_CONNECTION: usize = 8;
/// Capacity of the queue of formatted pages.
const PAGE_QUEUE_CAPACITY: usize = 16;

/// A message to the writer.
pub(super) enum ExportEvent {
    Rows(Records),
    /// A token range has been exported.
    RangeDone,
    Failed(ShellError),
}

struct ExportPlan {
    select: String,
    /// Token ranges, or a single `None` for a virtual table.
    ranges: Vec<Option<TokenRange>>,
    next_range: AtomicUsize,
    options: CopyOptions,
    formatter: RowFormatter,
    page_options: QueryOptions<'static>,
    pool: Pool,
}

/// Exports the columns `names` of `table` to `path`, or else to standard output.
pub(super) fn run(
    session: &mut Session,
    table: &CopyTable,
    mut names: Vec<&str>,
    path: Option<&Path>,
    options: &CopyOptions,
) -> Result<(), ShellError> {
    names.retain(|name| !options.skip_columns.iter().any(|skipped| skipped == name));
    let select =
        format!("SELECT {} FROM {}", selectors(table, &names, options)?, table.qualified_name());
    let columns = describe(session, &select, options)?;
    let formatter = RowFormatter::new(options, path, names.len());
    let (mut events, ranges) = spawn_workers(session, table, select, options, formatter)?;
    let mut next = |session: &mut Session| next_event(session, &mut events);
    write(session, path, options, &columns, Some(ranges as u64), &mut next)
}

fn selectors(
    table: &CopyTable,
    names: &[&str],
    options: &CopyOptions,
) -> Result<String, CopyUsageError> {
    if options.preserves_times() && table.is_counter() {
        return Err(CopyUsageError::CounterTimes);
    }
    let mut selectors: Vec<String> = names.iter().map(|name| maybe_quote(name)).collect();
    let mut add = |selector: String, name: &str| {
        selectors.push(format!("{selector} AS {}", maybe_quote(name)))
    };
    for name in names.iter().filter(|name| table.column(name).is_some_and(|c| !c.kind.is_key())) {
        if options.preserved.write_time {
            add(format!("writetime({})", maybe_quote(name)), &times::write_time_name(name));
        }
        if options.preserved.ttl {
            add(format!("ttl({})", maybe_quote(name)), &times::ttl_name(name));
        }
    }
    if options.preserved.ttl {
        add("toUnixTimestamp(now())".to_owned(), times::EXPORT_TIME);
    }
    Ok(selectors.join(", "))
}

/// Returns the columns of `select`, and checks that it returns their real values.
pub(super) fn describe(
    session: &mut Session,
    select: &str,
    options: &CopyOptions,
) -> Result<Vec<ColumnSpec>, ShellError> {
    let columns = super::prepare(session, select)?.columns.unwrap_or_default();
    if let Some(first) = columns.first().filter(|_| !options.allows_masked) {
        let selected = columns.iter().map(|column| (column.table.as_str(), column.name.as_str()));
        refuse_substitutes(session, &first.keyspace, select, &Vec::from_iter(selected))?;
    }
    Ok(columns)
}

/// Writes the rows that `next_event` returns to `path`, or else to standard output.
pub(super) fn write(
    session: &mut Session,
    path: Option<&Path>,
    options: &CopyOptions,
    columns: &[ColumnSpec],
    total_ranges: Option<u64>,
    next_event: &mut dyn FnMut(&mut Session) -> Result<Option<ExportEvent>, ShellError>,
) -> Result<(), ShellError> {
    let show_progress = path.is_some() && std::io::stderr().is_terminal();
    let mut progress =
        Progress::new(show_progress, total_ranges, session.now(), options.report_interval);
    let failure = |error| ShellError::file(path.unwrap_or(Path::new("")), error);
    let pending = path.map(PendingFile::create).transpose().map_err(failure)?;
    let file =
        pending.as_ref().map(|pending| pending.file.try_clone()).transpose().map_err(failure)?;
    // An export that cannot read the table must not even print a header.
    let mut event = next_event(session)?;
    if let Some(ExportEvent::Failed(failure)) = event {
        return Err(failure);
    }
    let mut out = open_output(columns, options, path.zip(file))?;
    let mut rows = 0;
    let mut ranges_done = 0;
    while let Some(current) = event.take() {
        match current {
            ExportEvent::Rows(Records { count, bytes }) => {
                out.write(&bytes, count)?;
                rows += count;
            }
            ExportEvent::RangeDone => ranges_done += 1,
            ExportEvent::Failed(failure) => return Err(failure),
        }
        progress.update(session.now(), rows, ranges_done);
        if rows < options.rows_max {
            event = next_event(session)?;
        }
    }
    out.finish()?;
    pending.map(PendingFile::commit).transpose().map_err(failure)?;
    let summary = progress.finish(session.now(), rows, "exported");
    if path.is_some() {
        crate::sink::Sink::print(&summary)?;
    }
    Ok(())
}

/// Starts the file, or else standard output, and writes the header if there is one.
fn open_output(
    columns: &[ColumnSpec],
    options: &CopyOptions,
    file: Option<(&Path, std::fs::File)>,
) -> Result<Box<dyn Output>, ShellError> {
    #[cfg(feature = "parquet")]
    let file = match file {
        Some((path, file)) if options.format == Format::Parquet => {
            let name = path.display().to_string();
            return Ok(Box::new(super::parquet::ParquetWriter::new(&name, file, columns)?));
        }
        file => file,
    };
    let dialect = options.dialect(file.as_ref().map(|(path, _)| *path));
    let mut start = String::new();
    let needs_mark = match options.encoding {
        Some(encoding) => encoding == UTF_16LE || encoding == UTF_16BE,
        // Otherwise Excel assumes a legacy encoding.
        None => options.format == Format::Spreadsheet,
    };
    if needs_mark {
        start.push_str(BYTE_ORDER_MARK);
    }
    if options.writes_header() {
        dialect.write_header(&mut start, columns.iter().map(|column| column.name.as_str()));
    }
    let mut out = TextOutput::new(file, options.encoding);
    out.write(start.as_bytes(), 0)?;
    Ok(Box::new(out))
}

/// Waits for the next worker event. Ctrl-C aborts the export.
fn next_event(
    session: &mut Session,
    events: &mut Receiver<ExportEvent>,
) -> Result<Option<ExportEvent>, ShellError> {
    // A page that is ready would take precedence.
    session.check_interrupt()?;
    let stall_timeout = Duration::from_secs(86_400);
    let event =
        interruptible(&session.runtime, &mut session.interrupts, stall_timeout, events.recv())?;
    event.ok_or(CopyError::Stalled.into())
}

/// Spawns the workers. Returns their event channel and the number of token ranges.
fn spawn_workers(
    session: &mut Session,
    table: &CopyTable,
    base_query: String,
    options: &CopyOptions,
    formatter: RowFormatter,
) -> Result<(Receiver<ExportEvent>, usize), ShellError> {
    let session_options = consistency::copy_options(session)?;
    let key = table.partition_key();
    // Virtual tables have no token ranges.
    let is_virtual = ["system_views", "system_virtual_schema"].contains(&table.keyspace.as_str());
    let (select, ranges) = if is_virtual {
        (base_query, vec![None])
    } else {
        let select = format!("{base_query} WHERE token({key}) > ? AND token({key}) <= ?");
        let range = TokenRange { start: options.begin_token, end: options.end_token };
        let parts = range.split(options.connections * RANGES_PER_CONNECTION);
        (select, parts.into_iter().map(Some).collect())
    };
    let plan = Arc::new(ExportPlan {
        select,
        ranges,
        next_range: AtomicUsize::new(0),
        options: options.clone(),
        formatter,
        page_options: QueryOptions { page_size: Some(options.page_size), ..session_options },
        pool: session.bulk_pool(&session.endpoint, options.page_timeout),
    });
    let (sender, events) = bounded(PAGE_QUEUE_CAPACITY);
    for _ in 0..options.connections.min(plan.ranges.len()) {
        let plan = plan.clone();
        let sender = sender.clone();
        let work = async move {
            if let Err(failure) = run_worker(&plan, &sender).await {
                // The receiver is gone if the export has already ended.
                drop(sender.send(ExportEvent::Failed(failure)).await);
            }
        };
        session.runtime.spawn_worker("copy", Box::pin(work));
    }
    Ok((events, plan.ranges.len()))
}

async fn run_worker(plan: &ExportPlan, out: &Sender<ExportEvent>) -> Result<(), ShellError> {
    while let Some(range) = plan.ranges.get(plan.next_range.fetch_add(1, Ordering::Relaxed)) {
        let mut scanner = RangeScanner::new(&plan.select, *range);
        while let Some(rows) = next_page(plan, &mut scanner).await? {
            let records = plan.formatter.format(&rows)?;
            if out.send(ExportEvent::Rows(records)).await.is_err() {
                return Ok(());
            }
        }
        if out.send(ExportEvent::RangeDone).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}

/// Fetches a page, retrying on a new connection after a failure or timeout.
async fn next_page(
    plan: &ExportPlan,
    scanner: &mut RangeScanner<'_>,
) -> Result<Option<Rows>, ShellError> {
    let mut backoff = Backoff::default();
    loop {
        let failure: ShellError = match scanner.next_page(&plan.pool, plan.page_options).await {
            Ok(page) => return Ok(page),
            Err(PoolError::RequestTimeout(_, limit)) => CopyError::PageTimeout(limit).into(),
            Err(error) => error.into(),
        };
        let delay = retry_delay(failure, &mut backoff, &plan.options)?;
        plan.pool.runtime().sleep(delay).await;
    }
}

/// Returns the time until a page is requested again, or `failure` if it ends the export.
pub(super) fn retry_delay(
    failure: ShellError,
    backoff: &mut Backoff,
    options: &CopyOptions,
) -> Result<Duration, ShellError> {
    let is_permanent = match &failure {
        ShellError::Server(error) => is_client_error(error),
        other => matches!(other, ShellError::Interrupted),
    };
    let delay = backoff.next_delay();
    if is_permanent || backoff.failures() >= options.attempts_max {
        return Err(failure);
    }
    Ok(delay)
}
