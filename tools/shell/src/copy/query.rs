//! `COPY (SELECT …) TO`: reads the pages of one query in order.
//!
//! The session's own connection runs the query, so it has the keyspace of the last `USE`.

use std::path::Path;

use cql_lite::ast::Statement;
use cql_lite::wire::{
    ColumnSpec, Query, QueryOptions, Request, Response, ResponseBody, ResultBody, Rows,
};
use helenus_client::terminal::{errln, printable};
use helenus_platform::backoff::Backoff;
use helenus_platform::runtime::Runtime;

use super::error::{CopyError, CopyUsageError};
use super::export::{self, ExportEvent};
use super::format::Format;
use super::format_rows::{Records, RowFormatter};
use super::options::CopyOptions;
use crate::consistency;
use crate::error::ShellError;
use crate::session::Session;

struct Pages<'a> {
    select: &'a str,
    columns: &'a [ColumnSpec],
    options: &'a CopyOptions,
    formatter: RowFormatter,
    session_options: QueryOptions<'static>,
    /// Whether the node has already encoded each row in the file's format.
    is_encoded: bool,
    paging_state: Option<Vec<u8>>,
    is_exhausted: bool,
    /// The warnings that were printed. Every page may repeat them.
    warnings: Vec<String>,
}

/// Exports the result of `select` to `path`, or else to standard output.
pub(super) fn run(
    session: &mut Session,
    select: &str,
    path: Option<&Path>,
    options: &CopyOptions,
) -> Result<(), ShellError> {
    let columns = export::describe(session, select, options)?;
    for (index, column) in columns.iter().enumerate() {
        // Readers of the other formats would keep only one of the values.
        if !options.format.is_delimited()
            && columns[..index].iter().any(|other| other.name == column.name)
        {
            return Err(CopyUsageError::DuplicateColumn(column.name.clone()).into());
        }
    }
    let is_select_json =
        matches!(cql_lite::parse(select), Ok(Statement::Select(query)) if query.json);
    let mut pages = Pages {
        select,
        columns: &columns,
        options,
        formatter: RowFormatter::new(options, path, columns.len()),
        session_options: consistency::copy_options(session)?,
        is_encoded: is_select_json && options.format == Format::Json,
        paging_state: None,
        is_exhausted: false,
        warnings: Vec::new(),
    };
    export::write(session, path, options, &columns, None, &mut |session| pages.next(session))
}

/// Returns the first `count` objects of a `SELECT JSON`, one per line.
fn json_lines(rows: &Rows, count: u64) -> Records {
    let mut bytes = Vec::new();
    for object in rows.iter().take(count as usize).flatten().flatten() {
        bytes.extend_from_slice(object);
        bytes.push(b'\n');
    }
    Records { count, bytes }
}

impl Pages<'_> {
    fn next(&mut self, session: &mut Session) -> Result<Option<ExportEvent>, ShellError> {
        if self.is_exhausted {
            return Ok(None);
        }
        let body = self.fetch(session)?;
        for warning in body.warnings {
            if !self.warnings.contains(&warning) {
                errln!("Warning: {}", printable(&warning));
                self.warnings.push(warning);
            }
        }
        let mut rows = match body.response {
            Response::Result(ResultBody::Rows(rows)) => rows,
            other => return Err(ShellError::unexpected(&other)),
        };
        if rows.metadata.columns.as_deref() != Some(self.columns) {
            return Err(CopyError::ColumnsChanged.into());
        }
        self.paging_state = rows.metadata.paging_state.take();
        self.is_exhausted = self.paging_state.is_none();
        let records = if self.is_encoded {
            json_lines(&rows, self.formatter.admit(&rows))
        } else {
            self.formatter.format(&rows)?
        };
        Ok(Some(ExportEvent::Rows(records)))
    }

    fn fetch(&self, session: &mut Session) -> Result<ResponseBody, ShellError> {
        let page_size = Some(self.options.page_size);
        let paging_state = self.paging_state.as_deref();
        let options = QueryOptions { page_size, paging_state, ..self.session_options };
        let request = Request::Query(Query { text: self.select, options });
        let mut backoff = Backoff::default();
        loop {
            let failure = match session.call_within(&request, false, self.options.page_timeout) {
                Ok(body) => return Ok(body),
                Err(ShellError::RequestTimeout(limit)) => CopyError::PageTimeout(limit).into(),
                Err(error) => error,
            };
            let delay = export::retry_delay(failure, &mut backoff, self.options)?;
            session.runtime.block_on(async { session.runtime.sleep(delay).await });
        }
    }
}
