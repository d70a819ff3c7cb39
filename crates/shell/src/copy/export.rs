//! COPY TO: reads token ranges in parallel and writes pages as they arrive.
#![expect(clippy::disallowed_methods, reason = "accesses user-specified files, not database files")]

use std::fs::File;
use std::io::{BufWriter, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use cql_lite::types::text::json::to_json_with_nan;
use cql_lite::wire::{QueryOptions, Rows};
use helenus_cli::Progress;
use helenus_client::{Pool, PoolError, RangeScanner, TokenRange};
use helenus_platform::backoff::Backoff;
use helenus_platform::channel::{Receiver, Sender, bounded};
use helenus_platform::runtime::Runtime;

use super::error::CopyError;
use super::options::{CopyCommand, CopyOptions};
use super::{CopyTable, quoted_list};
use crate::batch::expand_home;
use crate::error::{ShellError, is_client_error};
use crate::execute::json_line;
use crate::session::Session;
use crate::wait::interruptible;

/// Token ranges per connection. Several small ranges let the workers finish at about the same time.
const RANGES_PER_CONNECTION: usize = 8;
/// Capacity of the queue of formatted pages.
const PAGE_QUEUE_CAPACITY: usize = 16;

/// A message from a worker to the writer.
enum WorkerEvent {
    /// A row count and the formatted rows.
    Rows(u64, String),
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
    table: &CopyTable,
) -> Result<(), ShellError> {
    let mut table = table.clone();
    table.selected.retain(|name| !command.options.skip_columns.contains(name));
    let options = &command.options;
    let path = command.file.as_deref().map(expand_home);
    let mut out: Box<dyn Write> = match &path {
        Some(path) => Box::new(BufWriter::with_capacity(
            1 << 20,
            File::create(path).map_err(|error| ShellError::file(path, error))?,
        )),
        None => Box::new(std::io::stdout()),
    };
    let check_write = |write_result: std::io::Result<()>| {
        write_result.map_err(|error| match (&path, error.kind()) {
            (None, std::io::ErrorKind::BrokenPipe) => ShellError::OutputClosed,
            (path, _) => ShellError::file(path.as_deref().unwrap_or("STDOUT".as_ref()), error),
        })
    };
    if options.header && !options.is_json() {
        let mut line = String::new();
        options.dialect.write_record(&mut line, table.selected.iter().map(String::as_str));
        check_write(out.write_all(line.as_bytes()))?;
    }
    let (mut events, ranges) = spawn_workers(session, &table, options);
    let show_progress = path.is_some() && std::io::stderr().is_terminal();
    let total_ranges = Some(ranges as u64);
    let mut progress =
        Progress::new(show_progress, total_ranges, session.now(), options.report_interval);
    let mut rows = 0;
    let mut ranges_done = 0;
    while rows < options.rows_max {
        let Some(event) = next_event(session, &mut events)? else { break };
        match event {
            WorkerEvent::Rows(count, text) => {
                let remaining = options.rows_max - rows;
                let text = if count > remaining {
                    first_records(&text, remaining, options)
                } else {
                    &text
                };
                check_write(out.write_all(text.as_bytes()))?;
                rows += count.min(remaining);
            }
            WorkerEvent::RangeDone => ranges_done += 1,
            WorkerEvent::Failed(failure) => return Err(failure),
        }
        progress.update(session.now(), rows, ranges_done);
    }
    check_write(out.flush())?;
    let summary = progress.finish(session.now(), rows, "exported");
    if path.is_some() {
        crate::sink::Sink::print(&summary)?;
    }
    Ok(())
}

/// Waits for the next worker event. Ctrl-C aborts the export.
fn next_event(
    session: &mut Session,
    events: &mut Receiver<WorkerEvent>,
) -> Result<Option<WorkerEvent>, ShellError> {
    if let Poll::Ready(event) = events.try_recv() {
        return Ok(event);
    }
    let runtime = session.runtime.clone();
    let stall_timeout = std::time::Duration::from_secs(86_400);
    let receive =
        interruptible(runtime.as_ref(), &mut session.interrupts, stall_timeout, events.recv());
    runtime.block_on(receive)?.ok_or(CopyError::Stalled.into())
}

/// Returns the first `count` records of `text`.
fn first_records<'a>(text: &'a str, count: u64, options: &CopyOptions) -> &'a str {
    let mut offset = 0;
    let mut fields = Vec::new();
    for _ in 0..count {
        let rest = text.as_bytes().get(offset..).unwrap_or_default();
        offset += if options.is_json() {
            rest.iter().position(|byte| *byte == b'\n').map_or(rest.len(), |end| end + 1)
        } else {
            options.dialect.read(rest, &mut fields).0
        };
    }
    text.get(..offset).unwrap_or(text)
}

/// Spawns the workers. Returns their event channel and the number of token ranges.
fn spawn_workers(
    session: &Session,
    table: &CopyTable,
    options: &CopyOptions,
) -> (Receiver<WorkerEvent>, usize) {
    let columns = quoted_list(&table.selected);
    let base_query = format!("SELECT {columns} FROM {}", table.qualified_name());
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
        page_options: QueryOptions { page_size: Some(options.page_size), ..session.options(None) },
        pool: session.pool(options.page_timeout),
    });
    let (sender, events) = bounded(PAGE_QUEUE_CAPACITY);
    for _ in 0..options.connections.min(plan.ranges.len()) {
        let plan = plan.clone();
        let sender = sender.clone();
        let work = async move {
            if let Err(failure) = run_worker(&plan, &sender).await {
                // The receiver is gone if the export has already ended.
                drop(sender.send(WorkerEvent::Failed(failure)).await);
            }
        };
        session.runtime.spawn_worker("copy", Box::pin(work));
    }
    (events, plan.ranges.len())
}

async fn run_worker(plan: &ExportPlan, out: &Sender<WorkerEvent>) -> Result<(), ShellError> {
    while let Some(range) = plan.ranges.get(plan.next_range.fetch_add(1, Ordering::Relaxed)) {
        let mut scanner = RangeScanner::new(&plan.select, *range);
        while let Some(rows) = next_page(plan, &mut scanner).await? {
            let text = format_rows(plan, &rows)?;
            if out.send(WorkerEvent::Rows(rows.len() as u64, text)).await.is_err() {
                return Ok(());
            }
        }
        if out.send(WorkerEvent::RangeDone).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}

fn format_rows(plan: &ExportPlan, rows: &Rows) -> Result<String, ShellError> {
    let columns = rows.metadata.columns.as_deref().unwrap_or_default();
    let mut text = String::new();
    for row in rows.iter() {
        if plan.options.is_json() {
            json_line(&mut text, columns, &row, to_json_with_nan)?;
        } else {
            let cells = columns.iter().map(|column| &column.ty).zip(row);
            plan.options.dialect.write_row(&mut text, cells, &plan.options.style);
        }
    }
    Ok(text)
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
        let is_permanent = matches!(&failure, ShellError::Server(error) if is_client_error(error));
        let delay = backoff.next_delay();
        if is_permanent || backoff.failures() >= plan.options.attempts_max {
            return Err(failure);
        }
        plan.pool.runtime().sleep(delay).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_records_splits_at_record_boundaries() {
        let options = CopyOptions::default();
        assert_eq!(first_records("a\n\"b\nc\"\nd\n", 2, &options), "a\n\"b\nc\"\n");
    }
}
