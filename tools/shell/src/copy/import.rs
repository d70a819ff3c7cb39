//! COPY FROM: splits the input into chunks of whole records and distributes them to workers.
#![expect(clippy::disallowed_methods, reason = "accesses user-specified files, not database files")]

use std::cell::Cell;
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use cql_lite::types::names::maybe_quote;
use flate2::read::MultiGzDecoder;
use helenus_client::terminal::{Progress, counted, errln};
use helenus_config::text::strip_byte_order_mark;
use helenus_platform::channel::{Receiver, Sender, TrySendError, bounded};
use helenus_platform::collections::IndirectSort;
use helenus_platform::runtime::Runtime;
use helenus_schema::ColumnKind;

use super::constraints::not_null_columns;
use super::csv::{Dialect, ScanState};
use super::error::{CopyError, CopyUsageError, InputError};
use super::format::{Format, check_content, is_gzip};
use super::gzip::{self, CountingReader};
use super::ingest::{
    Chunk, FailedRow, ImportPlan, ImportStats, PrefixStatement, count_lines, run_worker,
};
use super::options::{CopyCommand, CopyOptions};
use super::pattern::matching_files;
use super::record::RECORD_BYTES_MAX;
use super::{CopyTable, quoted_list};
use crate::batch::expand_home;
use crate::consistency;
use crate::error::ShellError;
use crate::schema::Column;
use crate::session::Session;
use crate::sink::Sink;

/// Size of one read from the input.
pub(super) const READ_BYTES: usize = 1 << 20;
/// Capacity of each worker's chunk queue.
const CHUNK_QUEUE_CAPACITY: usize = 2;
/// Interval for polling workers for queue capacity or completion.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Number of failed rows whose error is printed.
const PRINTED_ERRORS_MAX: u64 = 5;

/// The input of an import, as chunks of whole records.
pub(super) trait RecordSource {
    /// Prepares to supply records for `plan`, before any row is imported.
    fn start(&mut self, _session: &mut Session, _plan: &ImportPlan) -> Result<(), ShellError> {
        Ok(())
    }

    /// Returns up to `max_records` records and their count, or `None` at the end of the input.
    fn next(&mut self, max_records: usize) -> Result<Option<(Chunk, u64)>, ShellError>;

    /// Returns the amount of input that has been read, and the total if it is known.
    fn progress(&self) -> (u64, Option<u64>);

    /// Describes the place of a record, whose line is counted like [`Chunk::first_line`].
    fn locate(&self, line: u64) -> String;

    /// Returns a failed record as the error file stores it.
    fn failed_record(&self, record: Vec<u8>) -> Result<Vec<u8>, ShellError> {
        Ok(record)
    }
}

/// Opens the input. If it names its columns and the command does not, selects them in `table`.
fn open_source<'a>(
    session: &mut Session,
    command: &'a CopyCommand,
    table: &mut CopyTable,
) -> Result<Box<dyn RecordSource + 'a>, ShellError> {
    let options = &command.options;
    #[cfg(feature = "parquet")]
    if options.format == Format::Parquet {
        return Ok(Box::new(super::parquet::ParquetSource::open(command, table)?));
    }
    let files = InputFiles::open(session, command)?;
    let state = ScanState::default();
    let mut source =
        TextSource { files, options, buffer: Vec::new(), state, scan_offset: 0, line: 0 };
    if let Some(dialect) = source.files.header {
        let line = source.next(1)?.map_or_default(|(chunk, _)| chunk.bytes);
        let (_, names) = parse_header(dialect, &line);
        if command.columns.is_empty() {
            source.files.expected_header = Some(names.clone());
            table.selected = names;
            table.validate_columns()?;
        } else if names != table.selected && names.iter().all(|n| table.selected.contains(n)) {
            errln!(
                "Warning: fields are assigned in the order of the column list, which differs from \
                 the header ({}); omit the list to use the header",
                names.join(", ")
            );
        }
    }
    Ok(Box::new(source))
}

/// Opens the files that the command names.
pub(super) fn open_files(command: &CopyCommand) -> Result<Vec<(PathBuf, File)>, ShellError> {
    let Some(names) = &command.file else { return Ok(Vec::new()) };
    let literal_path = expand_home(names);
    let mut paths = vec![literal_path.clone()];
    if File::open(&literal_path).is_err() {
        paths.clear();
        for name in names.split(',') {
            paths.extend(matching_files(&expand_home(name.trim()))?);
        }
    }
    let mut files = Vec::new();
    for path in paths {
        let format = command.options.format;
        if !command.has_explicit_format && Format::from_path(&path, false)? != format {
            return Err(CopyUsageError::MixedFormats { path, names: names.clone() }.into());
        }
        let file = File::open(&path).map_err(|error| ShellError::file(&path, error))?;
        files.push((path, file));
    }
    Ok(files)
}

/// Imports the command's input files into `table`.
pub(super) fn run(
    session: &mut Session,
    command: &CopyCommand,
    mut table: CopyTable,
) -> Result<(), ShellError> {
    let options = &command.options;
    let mut source = open_source(session, command, &mut table)?;
    let plan = Arc::new(build_plan(session, &table, options)?);
    source.start(session, &plan)?;
    let stats = Arc::new(ImportStats::default());
    let (sender, mut workers_done) = bounded::<()>(1);
    let pool = Arc::new(session.pool(options.page_timeout));
    let mut workers = Vec::new();
    for _ in 0..options.connections {
        let (chunks, chunk_receiver) = bounded(CHUNK_QUEUE_CAPACITY);
        let plan = plan.clone();
        let stats = stats.clone();
        let pool = pool.clone();
        let completion_guard = sender.clone();
        let task = async move {
            run_worker(&plan, &pool, &stats, chunk_receiver).await;
            // The channel closes when the last worker drops its sender.
            drop(completion_guard);
        };
        session.runtime.spawn_worker("copy", Box::pin(task));
        workers.push(chunks);
    }
    drop(sender);
    let show_progress = std::io::stderr().is_terminal() && command.file.is_some();
    let (_, total) = source.progress();
    let progress = Progress::new(show_progress, total, session.now(), options.report_interval);
    let mut importer = Importer {
        session,
        options,
        stats: &stats,
        progress,
        errors: ErrorFile::new(&table, options),
    };
    let feed_result = importer.feed(source.as_mut(), &workers);
    if feed_result.is_err() {
        stats.stop.store(true, Ordering::SeqCst);
    }
    drop(workers);
    let finish_result = importer.finish(&mut workers_done, source.as_ref());
    let summary = importer.summary();
    Sink::print(&summary)?;
    print_warnings(&stats, options);
    feed_result.and(finish_result)?;
    let fatal = stats.fatal.lock().take();
    let failed =
        stats.parse_errors.load(Ordering::Relaxed) + stats.insert_errors.load(Ordering::Relaxed);
    match fatal {
        Some(failure) => Err(failure),
        None if failed > 0 => Err(CopyError::NotImported(failed).into()),
        None => Ok(()),
    }
}

/// Reports signs that the options do not match the input.
fn print_warnings(stats: &ImportStats, options: &CopyOptions) {
    let count = stats.irregular_records.load(Ordering::Relaxed);
    let rows_have = counted(count, "row has", "rows have");
    let their = if count == 1 { "its" } else { "their" };
    if count > 0 && options.dialect.escape == options.dialect.quote {
        errln!(
            "Warning: {rows_have} text after a closing quote, and {their} values may be wrong. \
             If the file escapes quotes with backslashes, import it again with FORMAT = 'CSV' and \
             the default ESCAPE"
        );
    } else if count > 0 {
        errln!(
            "Warning: {rows_have} doubled quotes or backslashes that cqlsh does not write, \
             and {their} values may be wrong. If the file is standard CSV, delete the imported \
             rows and import it again WITH FORMAT = 'RFC4180'"
        );
    }
    if stats.has_header_record.load(Ordering::Relaxed) {
        errln!(
            "Warning: a line with the column names was treated as data. Use HEADER = true to skip \
             the first line of each file"
        );
    }
}

fn build_plan(
    session: &mut Session,
    table: &CopyTable,
    options: &CopyOptions,
) -> Result<ImportPlan, ShellError> {
    let is_skipped = |name: &String| options.skip_columns.contains(name);
    let mut names: Vec<String> =
        table.selected.iter().filter(|name| !is_skipped(name)).cloned().collect();
    let is_key = |name: &String| {
        let kind = table.column(name).map(|column| column.kind);
        matches!(kind, Some(ColumnKind::PartitionKey | ColumnKind::Clustering))
    };
    for Column { name, .. } in &table.columns {
        if is_key(name) && !names.contains(name) {
            return Err(CopyUsageError::MissingKeyColumn(name.clone()).into());
        }
    }
    let is_counter_table = table.columns.iter().any(|column| column.ty == "counter");
    if is_counter_table && options.ttl.is_some() {
        return Err(CopyUsageError::CounterTtl.into());
    }
    if is_counter_table {
        // An UPDATE binds the non-key columns first, then the key columns.
        names.sort_indirect_by_key(is_key);
    }
    let ttl = options.ttl.map_or(String::new(), |ttl| format!(" USING TTL {ttl}"));
    let statement_for = |names: &[String]| {
        if is_counter_table {
            let (counters, key) = names.split_at(names.partition_point(|name| !is_key(name)));
            return counter_update(table, counters, key);
        }
        let markers = vec!["?"; names.len()].join(", ");
        let columns = quoted_list(names);
        format!("INSERT INTO {} ({columns}) VALUES ({markers}){ttl}", table.qualified_name())
    };
    let bind_index = |name: &String| names.iter().position(|candidate| candidate == name);
    let mut prefixes = Vec::new();
    if table.is_dense {
        let clustering = table.columns.iter().filter(|c| c.kind == ColumnKind::Clustering);
        let optional: Vec<&String> = clustering.skip(1).map(|column| &column.name).collect();
        for omitted in (0..optional.len()).map(|first| optional.split_at(first).1) {
            let mut written = names.clone();
            written.retain(|name| !omitted.contains(&name));
            prefixes.push(PrefixStatement {
                statement: statement_for(&written),
                omitted: omitted.iter().copied().filter_map(bind_index).collect(),
            });
        }
    }
    // In a multi-node cluster, rows have different replicas and a mixed batch would wait for all of
    // them.
    let single_node = !is_counter_table && session.is_only_node()?;
    let not_null = not_null_columns(session, table)?;
    Ok(ImportPlan {
        statement: statement_for(&names),
        prefixes,
        file_columns: table.selected.clone(),
        bind_indexes: table.selected.iter().map(bind_index).collect(),
        is_key: names.iter().map(is_key).collect(),
        is_not_null: names.iter().map(|name| not_null.contains(name)).collect(),
        names,
        is_counter_table,
        single_node,
        options: options.clone(),
        session_options: consistency::copy_options(session)?,
    })
}

/// Builds the UPDATE that increments a counter table's columns.
fn counter_update(table: &CopyTable, counters: &[String], key: &[String]) -> String {
    let assignments = counters.iter().map(|name| format!("{0} = {0} + ?", maybe_quote(name)));
    let assignments = assignments.collect::<Vec<_>>().join(", ");
    let predicates: Vec<_> = key.iter().map(|name| format!("{} = ?", maybe_quote(name))).collect();
    format!(
        "UPDATE {} SET {assignments} WHERE {}",
        table.qualified_name(),
        predicates.join(" AND ")
    )
}

struct Importer<'a> {
    session: &'a mut Session,
    options: &'a CopyOptions,
    stats: &'a ImportStats,
    progress: Progress,
    errors: ErrorFile,
}

impl Importer<'_> {
    /// Splits the input into chunks and distributes them round-robin.
    fn feed(
        &mut self,
        source: &mut dyn RecordSource,
        workers: &[Sender<Chunk>],
    ) -> Result<(), ShellError> {
        let mut skip = self.options.skip_rows;
        let mut remaining = self.options.rows_max;
        let start = self.session.now();
        let mut dispatched = 0_u64;
        let mut next_worker = 0_usize;
        while remaining > 0 && !self.stats.stop.load(Ordering::SeqCst) {
            let (max_records, skipping) = if skip > 0 { (skip, true) } else { (remaining, false) };
            let max_records =
                usize::try_from(max_records).unwrap_or(usize::MAX).min(self.options.chunk_rows);
            let Some((mut chunk, rows)) = source.next(max_records)? else { break };
            if skipping {
                skip -= rows;
                continue;
            }
            remaining -= rows;
            while let Some(worker) = workers.get(next_worker % workers.len().max(1)) {
                next_worker += 1;
                match worker.try_send(chunk) {
                    Ok(()) => break,
                    Err(TrySendError::Full(rejected)) => chunk = rejected,
                    // The worker has recorded its error in `stats`.
                    Err(TrySendError::Closed(_)) => return Ok(()),
                }
                if next_worker.is_multiple_of(workers.len()) {
                    self.report_and_sleep(source)?;
                }
            }
            dispatched += rows;
            while let Some(rate) = self.options.rows_per_second {
                let due = Duration::from_secs_f64(dispatched as f64 / rate as f64);
                if self.session.now().saturating_sub(start) >= due {
                    break;
                }
                self.report_and_sleep(source)?;
            }
        }
        Ok(())
    }

    /// Updates the progress line, writes failed rows and sleeps for one poll interval.
    fn report_and_sleep(&mut self, source: &dyn RecordSource) -> Result<(), ShellError> {
        self.progress.update(
            self.session.now(),
            self.stats.inserted.load(Ordering::Relaxed),
            source.progress().0,
        );
        self.errors.write_failed(self.stats, source)?;
        self.session.pause(POLL_INTERVAL)
    }

    /// Waits for the workers to finish.
    fn finish(
        &mut self,
        workers_done: &mut Receiver<()>,
        source: &dyn RecordSource,
    ) -> Result<(), ShellError> {
        let mut outcome = Ok(());
        while matches!(workers_done.try_recv(), Poll::Pending) {
            if let Err(failure) = self.report_and_sleep(source) {
                self.stats.stop.store(true, Ordering::SeqCst);
                outcome = Err(failure);
            }
        }
        self.errors.write_failed(self.stats, source)?;
        outcome
    }

    fn summary(self) -> String {
        let inserted = self.stats.inserted.load(Ordering::Relaxed);
        let mut summary = self.progress.finish(self.session.now(), inserted, "imported");
        if self.errors.file.is_some() {
            let rows_were = counted(self.errors.rows_written, "failed row was", "failed rows were");
            summary.push_str(&format!("{rows_were} written to {}\n", self.errors.path.display()));
        }
        summary
    }
}

/// Renames an existing error file, as cqlsh does. It may be the import's own input, in which case
/// appending failed rows to it would make the import run forever.
fn rotate_existing_file(path: &Path) -> Result<(), ShellError> {
    // Devices are written to directly.
    if !path.is_file() {
        return Ok(());
    }
    let mut number = 1;
    while path.with_added_extension(number.to_string()).symlink_metadata().is_ok() {
        number += 1;
    }
    let backup_path = path.with_added_extension(number.to_string());
    std::fs::rename(path, &backup_path).map_err(|error| ShellError::file(path, error))?;
    errln!("renamed existing file {} to {}", path.display(), backup_path.display());
    Ok(())
}

/// The file that receives failed rows. It is created on the first failure.
struct ErrorFile {
    path: PathBuf,
    file: Option<File>,
    rows_written: u64,
}

impl ErrorFile {
    fn new(table: &CopyTable, options: &CopyOptions) -> Self {
        let name = || format!("import_{}_{}.err", table.keyspace, table.name);
        let path = expand_home(&options.error_file.clone().unwrap_or_else(name));
        ErrorFile { path, file: None, rows_written: 0 }
    }

    fn write_failed(
        &mut self,
        stats: &ImportStats,
        source: &dyn RecordSource,
    ) -> Result<(), ShellError> {
        let failed = std::mem::take(&mut *stats.failed.lock());
        for FailedRow { record, line, error } in failed {
            let mut record = source.failed_record(record)?;
            let failure = |error| ShellError::file(&self.path, error);
            let file = match &mut self.file {
                Some(file) => file,
                None => {
                    rotate_existing_file(&self.path)?;
                    let file = OpenOptions::new().create(true).append(true).open(&self.path);
                    self.file.insert(file.map_err(failure)?)
                }
            };
            if self.rows_written < PRINTED_ERRORS_MAX {
                errln!("Failed to import a row: {}: {error}", source.locate(line));
            }
            self.rows_written += 1;
            if record.last() != Some(&b'\n') {
                record.push(b'\n');
            }
            file.write_all(&record).map_err(failure)?;
        }
        Ok(())
    }
}

/// A file or standard input.
struct Input {
    name: String,
    reader: Box<dyn Read>,
    is_started: bool,
}

/// The place of a file in the concatenated input.
struct InputStart {
    name: String,
    /// The zero-based line of the concatenated input on which the file starts.
    line: u64,
    /// The lines of the file's header, if it is left out of the concatenated input.
    omitted_lines: u64,
}

/// The concatenated input files, or standard input.
struct InputFiles {
    /// All files are opened up front, because a path may refer to a different file later.
    inputs: VecDeque<Input>,
    total_bytes: Option<u64>,
    /// Counted before decompression, like `total_bytes`.
    bytes_read: Rc<Cell<u64>>,
    /// The dialect of each file's header line, if the files have headers.
    header: Option<Dialect>,
    /// The first header, if it supplies the column names.
    expected_header: Option<Vec<String>>,
    has_content: bool,
    /// The files that have been started, in order.
    starts: Vec<InputStart>,
    /// The line breaks in the concatenated input so far.
    lines: u64,
}

impl InputFiles {
    fn open(session: &mut Session, command: &CopyCommand) -> Result<Self, ShellError> {
        let options = &command.options;
        let mut source = InputFiles {
            inputs: VecDeque::new(),
            total_bytes: None,
            bytes_read: Rc::default(),
            header: (options.header && !options.is_json()).then_some(options.dialect),
            expected_header: None,
            has_content: false,
            starts: Vec::new(),
            lines: 0,
        };
        if command.file.is_none() {
            source.push("STDIN".to_owned(), Box::new(std::io::stdin()));
            return Ok(source);
        }
        let mut total_bytes = 0;
        for (path, file) in open_files(command)? {
            let metadata = file.metadata().map_err(|error| ShellError::file(&path, error))?;
            total_bytes += metadata.len();
            // A named pipe can be read only once, so damage ends its import midway.
            if is_gzip(&path) && metadata.is_file() {
                gzip::verify(session, &path, &file)?;
            }
            let reader = CountingReader { inner: file, count: source.bytes_read.clone() };
            let name = path.display().to_string();
            if is_gzip(&path) {
                source.push(name, Box::new(MultiGzDecoder::new(reader)));
            } else {
                source.push(name, Box::new(reader));
            }
        }
        source.total_bytes = Some(total_bytes);
        Ok(source)
    }

    fn push(&mut self, name: String, reader: Box<dyn Read>) {
        self.inputs.push_back(Input { name, reader, is_started: false });
    }

    /// Appends more input to `buffer`. Returns `false` at the end of the last file.
    fn read(&mut self, buffer: &mut Vec<u8>) -> Result<bool, ShellError> {
        while let Some(mut input) = self.inputs.pop_front() {
            let start = buffer.len();
            let failure = |cause| CopyError::Input { name: input.name.clone(), cause };
            let length = input.reader.by_ref().take(READ_BYTES as u64).read_to_end(buffer);
            let length = length.map_err(|error| failure(InputError::Io(error)))?;
            if length > 0 {
                if !input.is_started {
                    let bytes = buffer.get(start..).unwrap_or_default();
                    let skipped = self.start_file(bytes).map_err(failure)?;
                    self.starts.push(InputStart {
                        name: input.name.clone(),
                        line: self.lines,
                        omitted_lines: count_lines(&bytes[..skipped]),
                    });
                    buffer.drain(start..start + skipped);
                    input.is_started = true;
                }
                self.lines += count_lines(&buffer[start..]);
                self.inputs.push_front(input);
                return Ok(true);
            }
            // A file may lack a trailing newline.
            if !buffer.is_empty() && buffer.last() != Some(&b'\n') {
                buffer.push(b'\n');
                self.lines += 1;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Checks the first bytes of a file, and returns how many of them to skip.
    fn start_file(&mut self, bytes: &[u8]) -> Result<usize, InputError> {
        check_content(bytes)?;
        if strip_byte_order_mark(bytes).is_empty() {
            return Ok(bytes.len());
        }
        // The header of the first non-empty file is read as a record.
        let is_first = !std::mem::replace(&mut self.has_content, true);
        let Some(dialect) = self.header else { return Ok(0) };
        if is_first {
            return Ok(0);
        }
        let (length, names) = parse_header(dialect, bytes);
        if length == READ_BYTES {
            return Err(InputError::HeaderTooLong);
        }
        if self.expected_header.as_ref().is_some_and(|expected| *expected != names) {
            return Err(InputError::OtherHeader(names));
        }
        Ok(length)
    }
}

/// Returns the length of the first record of `bytes`, and its fields as column names.
fn parse_header(dialect: Dialect, bytes: &[u8]) -> (usize, Vec<String>) {
    let mut fields = Vec::new();
    let (length, _) = dialect.read(bytes, &mut fields);
    let names = fields.iter().map(|field| String::from_utf8_lossy(&field.text).trim().to_owned());
    (length, names.collect())
}

/// Splits CSV or JSON Lines at record boundaries.
struct TextSource<'a> {
    files: InputFiles,
    options: &'a CopyOptions,
    buffer: Vec<u8>,
    state: ScanState,
    scan_offset: usize,
    /// The zero-based line of the concatenated input on which `buffer` starts.
    line: u64,
}

impl RecordSource for TextSource<'_> {
    fn next(&mut self, max_records: usize) -> Result<Option<(Chunk, u64)>, ShellError> {
        let mut end = 0;
        let mut rows = 0;
        loop {
            while rows < max_records {
                let Some(byte) = self.buffer.get(self.scan_offset) else { break };
                self.scan_offset += 1;
                let record_ended = if self.options.is_json() {
                    *byte == b'\n'
                } else {
                    self.options.dialect.ends_record(&mut self.state, *byte)
                };
                if record_ended {
                    (end, rows) = (self.scan_offset, rows + 1);
                }
            }
            if rows == max_records || (self.buffer.len() >= READ_BYTES && rows > 0) {
                break;
            }
            if self.buffer.len() > RECORD_BYTES_MAX {
                return Err(CopyError::RecordTooLong.into());
            }
            if !self.files.read(&mut self.buffer)? {
                // The remainder is an unterminated record.
                if end < self.buffer.len() {
                    (end, rows) = (self.buffer.len(), rows + 1);
                }
                break;
            }
        }
        if end == 0 {
            return Ok(None);
        }
        let rest = self.buffer.split_off(end);
        self.scan_offset = self.scan_offset.saturating_sub(end);
        let bytes = std::mem::replace(&mut self.buffer, rest);
        let chunk = Chunk { bytes, first_line: self.line };
        self.line += count_lines(&chunk.bytes);
        Ok(Some((chunk, rows as u64)))
    }

    fn progress(&self) -> (u64, Option<u64>) {
        (self.files.bytes_read.get(), self.files.total_bytes)
    }

    /// Formats a zero-based line of the concatenated input as `file:line`.
    fn locate(&self, line: u64) -> String {
        let Some(start) = self.files.starts.iter().rfind(|start| start.line <= line) else {
            debug_assert!(false, "the first file starts at line 0");
            return String::new();
        };
        format!("{}:{}", start.name, line - start.line + start.omitted_lines + 1)
    }
}
