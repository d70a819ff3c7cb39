//! COPY TO: reads token ranges in parallel and writes pages as they arrive.
#![expect(clippy::disallowed_methods, reason = "accesses user-specified files, not database files")]

use std::fs::File;
use std::io::{BufWriter, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use cql_lite::types::text::json::to_json_with_nan;
use cql_lite::wire::{
    BoundValue, ColumnSpec, Prepared, QueryOptions, Response, ResultBody, Rows, ValuesBuilder,
};
use helenus_cli::Progress;
use helenus_client::{Connection, execute_request};
use helenus_platform::channel::{Receiver, Sender, bounded};
use helenus_platform::runtime::Runtime;

use super::options::{CopyCommand, CopyOptions};
use super::{Connector, CopyTable, quoted_list};
use crate::batch::expand_home;
use crate::error::{ShellError, is_client_error};
use crate::execute::json_line;
use crate::session::Session;
use crate::wait::{interruptible, with_timeout};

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
    /// Token ranges with an exclusive start, or a single `None` for a virtual table.
    ranges: Vec<Option<(i64, i64)>>,
    next_range: AtomicUsize,
    options: CopyOptions,
    session_options: QueryOptions<'static>,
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
            File::create(path).map_err(|error| ShellError::file(path, &error))?,
        )),
        None => Box::new(std::io::stdout()),
    };
    let check_write = |write_result: std::io::Result<()>| {
        write_result.map_err(|error| match (&path, error.kind()) {
            (None, std::io::ErrorKind::BrokenPipe) => ShellError::OutputClosed,
            (path, _) => ShellError::file(path.as_deref().unwrap_or("STDOUT".as_ref()), &error),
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
    let stalled = || ShellError::Other("export made no progress for 24 hours".to_owned());
    runtime.block_on(receive)?.ok_or_else(stalled)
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
        (select, split_token_range(options).into_iter().map(Some).collect())
    };
    let plan = Arc::new(ExportPlan {
        select,
        ranges,
        next_range: AtomicUsize::new(0),
        options: options.clone(),
        session_options: session.options(None),
    });
    let (sender, events) = bounded(PAGE_QUEUE_CAPACITY);
    for _ in 0..options.connections.min(plan.ranges.len()) {
        let plan = plan.clone();
        let sender = sender.clone();
        let connector = session.connector();
        let work = async move {
            if let Err(failure) = run_worker(&plan, &connector, &sender).await {
                // The receiver is gone if the export has already ended.
                drop(sender.send(WorkerEvent::Failed(failure)).await);
            }
        };
        session.runtime.spawn_worker("copy", Box::pin(work));
    }
    (events, plan.ranges.len())
}

/// Splits the requested token range into equal subranges.
fn split_token_range(options: &CopyOptions) -> Vec<(i64, i64)> {
    let begin = i128::from(options.begin_token);
    let end = i128::from(options.end_token);
    let range_count = (options.connections * RANGES_PER_CONNECTION) as i128;
    let bound = |index: i128| {
        let token = begin + (end - begin).max(0) * index / range_count;
        i64::try_from(token).unwrap_or(i64::MAX)
    };
    (0..range_count)
        .map(|index| (bound(index), bound(index + 1)))
        .filter(|(low, high)| low < high)
        .collect()
}

async fn run_worker(
    plan: &ExportPlan,
    connector: &Connector,
    out: &Sender<WorkerEvent>,
) -> Result<(), ShellError> {
    let mut reader = None;
    while let Some(range) = plan.ranges.get(plan.next_range.fetch_add(1, Ordering::Relaxed)) {
        let mut paging_state: Option<Vec<u8>> = None;
        loop {
            let rows = fetch_page_with_retry(
                plan,
                connector,
                &mut reader,
                *range,
                paging_state.as_deref(),
            )
            .await?;
            let Some((_, prepared)) = &reader else { return Ok(()) };
            let columns = prepared.columns.as_deref().unwrap_or_default();
            let text = format_rows(plan, columns, &rows)?;
            if out.send(WorkerEvent::Rows(rows.len() as u64, text)).await.is_err() {
                return Ok(());
            }
            paging_state = rows.metadata.paging_state;
            if paging_state.is_none() {
                break;
            }
        }
        if out.send(WorkerEvent::RangeDone).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}

fn format_rows(
    plan: &ExportPlan,
    columns: &[ColumnSpec],
    rows: &Rows,
) -> Result<String, ShellError> {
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
async fn fetch_page_with_retry(
    plan: &ExportPlan,
    connector: &Connector,
    reader: &mut Option<(Connection, Prepared)>,
    range: Option<(i64, i64)>,
    paging_state: Option<&[u8]>,
) -> Result<Rows, ShellError> {
    let mut attempt = 1;
    loop {
        let request = fetch_page(plan, connector, reader, range, paging_state);
        let timeout = plan.options.page_timeout;
        let result = with_timeout(connector.runtime.as_ref(), timeout, request).await;
        let failure = match result {
            Some(Ok(rows)) => return Ok(rows),
            Some(Err(failure)) => failure,
            None => ShellError::connection(format!(
                "page request timed out after {} s; use PAGETIMEOUT to increase the limit",
                timeout.as_secs()
            )),
        };
        *reader = None;
        let is_permanent = matches!(&failure, ShellError::Server(error) if is_client_error(error));
        if is_permanent || attempt >= plan.options.attempts_max {
            return Err(failure);
        }
        attempt += 1;
    }
}

async fn fetch_page(
    plan: &ExportPlan,
    connector: &Connector,
    reader: &mut Option<(Connection, Prepared)>,
    range: Option<(i64, i64)>,
    paging_state: Option<&[u8]>,
) -> Result<Rows, ShellError> {
    let (connection, prepared) = match reader {
        Some(reader) => reader,
        None => {
            let mut connection = connector.connect().await?;
            let prepared = connection.prepare(&plan.select).await?;
            reader.insert((connection, prepared))
        }
    };
    let mut values = ValuesBuilder::positional();
    if let Some((low, high)) = range {
        for token in [low, high] {
            let push_result = values.push(BoundValue::Bytes(&token.to_be_bytes()));
            push_result.map_err(|error| ShellError::Other(error.to_string()))?;
        }
    }
    let options = QueryOptions {
        values: values.values(),
        skip_metadata: true,
        page_size: Some(plan.options.page_size),
        paging_state,
        ..plan.session_options
    };
    let body = connection.call(&execute_request(prepared, options), false).await?;
    match body.response {
        Response::Result(ResultBody::Rows(rows)) => Ok(rows),
        other => Err(ShellError::unexpected(&other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cover_the_ring_without_overlap() {
        let full_ring = split_token_range(&CopyOptions::default());
        assert_eq!((full_ring[0].0, full_ring[full_ring.len() - 1].1), (i64::MIN, i64::MAX));
        assert!(full_ring.windows(2).all(|pair| pair[0].1 == pair[1].0));
        let narrow_range = CopyOptions { begin_token: 5, end_token: 7, ..CopyOptions::default() };
        assert_eq!(split_token_range(&narrow_range), [(5, 6), (6, 7)]);
        let inverted_range = CopyOptions { begin_token: 7, end_token: 5, ..CopyOptions::default() };
        assert!(split_token_range(&inverted_range).is_empty());
    }

    #[test]
    fn first_records_splits_at_record_boundaries() {
        let options = CopyOptions::default();
        assert_eq!(first_records("a\n\"b\nc\"\nd\n", 2, &options), "a\n\"b\nc\"\n");
    }
}
