//! COPY TO: reads token ranges in parallel and writes pages as they arrive.

use std::io::IsTerminal;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use cql_lite::types::text::json::to_json_with_nan;
use cql_lite::wire::{ColumnSpec, QueryOptions, Rows};
use helenus_client::terminal::Progress;
use helenus_client::{Pool, PoolError, RangeScanner, TokenRange};
use helenus_platform::backoff::Backoff;
use helenus_platform::channel::{Receiver, Sender, bounded};
use helenus_platform::runtime::Runtime;

use super::error::CopyError;
use super::format::Format;
use super::options::{CopyCommand, CopyOptions};
use super::output::{Output, TextOutput};
use super::{CopyTable, quoted_list, record};
use crate::batch::expand_home;
use crate::consistency;
use crate::error::{ShellError, is_client_error};
use crate::execute::json_line;
use crate::session::Session;
use crate::wait::interruptible;

/// Token ranges per connection. Several small ranges let the workers finish at about the same time.
const RANGES_PER_CONNECTION: usize = 8;
/// Capacity of the queue of formatted pages.
const PAGE_QUEUE_CAPACITY: usize = 16;

/// A message to the writer.
pub(super) enum ExportEvent {
    /// A row count and the formatted rows.
    Rows(u64, Vec<u8>),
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
    page_options: QueryOptions<'static>,
    pool: Pool,
}

/// Exports the rows of `table` to the command's destination.
pub(super) fn run(
    session: &mut Session,
    command: &CopyCommand,
    mut table: CopyTable,
) -> Result<(), ShellError> {
    table.selected.retain(|name| !command.options.skip_columns.contains(name));
    let columns = super::prepare(session, &select_all(&table))?.columns.unwrap_or_default();
    let session_options = consistency::copy_options(session)?;
    let (mut events, ranges) = spawn_workers(session, &table, &command.options, session_options);
    let mut next = |session: &mut Session| next_event(session, &mut events);
    write(session, command, &columns, Some(ranges as u64), &mut next)
}

/// Writes the rows that `next_event` returns to the command's destination.
pub(super) fn write(
    session: &mut Session,
    command: &CopyCommand,
    columns: &[ColumnSpec],
    total_ranges: Option<u64>,
    next_event: &mut dyn FnMut(&mut Session) -> Result<Option<ExportEvent>, ShellError>,
) -> Result<(), ShellError> {
    let options = &command.options;
    let path = command.file.as_deref().map(expand_home);
    // An export that cannot read the table must not replace an earlier file.
    let mut event = next_event(session)?;
    if let Some(ExportEvent::Failed(failure)) = event {
        return Err(failure);
    }
    let mut out = open_output(columns, options, path.as_deref())?;
    let show_progress = path.is_some() && std::io::stderr().is_terminal();
    let mut progress =
        Progress::new(show_progress, total_ranges, session.now(), options.report_interval);
    let mut rows = 0;
    let mut ranges_done = 0;
    while let Some(current) = event.take() {
        match current {
            ExportEvent::Rows(count, mut records) => {
                let remaining = options.rows_max - rows;
                if count > remaining {
                    records.truncate(records_length(&records, remaining, columns.len(), options));
                }
                out.write(&records, count.min(remaining))?;
                rows += count.min(remaining);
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
    let summary = progress.finish(session.now(), rows, "exported");
    if path.is_some() {
        crate::sink::Sink::print(&summary)?;
    }
    Ok(())
}

/// Opens the destination, and writes the header if there is one.
fn open_output(
    columns: &[ColumnSpec],
    options: &CopyOptions,
    path: Option<&Path>,
) -> Result<Box<dyn Output>, ShellError> {
    #[cfg(feature = "parquet")]
    if let (Format::Parquet, Some(path)) = (options.format, path) {
        let file = super::output::create_file(path)?;
        let name = path.display().to_string();
        return Ok(Box::new(super::parquet::ParquetWriter::new(&name, file, columns)?));
    }
    let mut out = TextOutput::open(path)?;
    if options.header && options.is_csv() {
        let mut line = String::new();
        options.dialect.write_record(&mut line, columns.iter().map(|column| column.name.as_str()));
        out.write(line.as_bytes(), 1)?;
    }
    Ok(Box::new(out))
}

fn select_all(table: &CopyTable) -> String {
    format!("SELECT {} FROM {}", quoted_list(&table.selected), table.qualified_name())
}

/// Waits for the next worker event. Ctrl-C aborts the export.
fn next_event(
    session: &mut Session,
    events: &mut Receiver<ExportEvent>,
) -> Result<Option<ExportEvent>, ShellError> {
    if let Poll::Ready(event) = events.try_recv() {
        return Ok(event);
    }
    let stall_timeout = Duration::from_secs(86_400);
    let event =
        interruptible(&session.runtime, &mut session.interrupts, stall_timeout, events.recv())?;
    event.ok_or(CopyError::Stalled.into())
}

/// Returns the length of the first `count` records, which have `columns` values each.
fn records_length(records: &[u8], count: u64, columns: usize, options: &CopyOptions) -> usize {
    let mut offset = 0;
    let mut fields = Vec::new();
    for _ in 0..count {
        let rest = records.get(offset..).unwrap_or_default();
        offset += match options.format {
            Format::Csv | Format::Rfc4180 => options.dialect.read(rest, &mut fields).0,
            Format::Json => {
                rest.iter().position(|byte| *byte == b'\n').map_or(rest.len(), |end| end + 1)
            }
            Format::Parquet => record::read(rest, columns).0,
        };
    }
    offset
}

/// Spawns the workers. Returns their event channel and the number of token ranges.
fn spawn_workers(
    session: &Session,
    table: &CopyTable,
    options: &CopyOptions,
    session_options: QueryOptions<'static>,
) -> (Receiver<ExportEvent>, usize) {
    let base_query = select_all(table);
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
        page_options: QueryOptions { page_size: Some(options.page_size), ..session_options },
        pool: session.pool(options.page_timeout),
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
    (events, plan.ranges.len())
}

async fn run_worker(plan: &ExportPlan, out: &Sender<ExportEvent>) -> Result<(), ShellError> {
    while let Some(range) = plan.ranges.get(plan.next_range.fetch_add(1, Ordering::Relaxed)) {
        let mut scanner = RangeScanner::new(&plan.select, *range);
        while let Some(rows) = next_page(plan, &mut scanner).await? {
            let records = format_rows(&plan.options, &rows)?;
            if out.send(ExportEvent::Rows(rows.len() as u64, records)).await.is_err() {
                return Ok(());
            }
        }
        if out.send(ExportEvent::RangeDone).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}

pub(super) fn format_rows(options: &CopyOptions, rows: &Rows) -> Result<Vec<u8>, ShellError> {
    if options.format == Format::Parquet {
        let mut records = Vec::new();
        for row in rows.iter() {
            record::write(&mut records, row.into_iter());
        }
        return Ok(records);
    }
    let columns = rows.metadata.columns.as_deref().unwrap_or_default();
    let mut text = String::new();
    for row in rows.iter() {
        if options.is_json() {
            json_line(&mut text, columns, &row, to_json_with_nan)?;
        } else {
            let cells = columns.iter().map(|column| &column.ty).zip(row);
            options.dialect.write_row(&mut text, cells, &options.style);
        }
    }
    Ok(text.into_bytes())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_length_ends_at_record_boundaries() {
        let options = CopyOptions::default();
        assert_eq!(records_length(b"a\n\"b\nc\"\nd\n", 2, 1, &options), 8);
    }
}
