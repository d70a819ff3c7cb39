//! Executes a statement and prints its result page by page.

use std::sync::Arc;

use cql_lite::types::text::json;
use cql_lite::wire::{ColumnSpec, Response, ResultBody, Rows};
use helenus_client::terminal::{errln, printable};
use helenus_schema::ColumnKind;

use super::command::Expand;
use super::consistency;
use super::copy::csv;
use super::error::ShellError;
use super::print::color::{Highlight, colored};
use super::print::table::Page;
use super::print::value::ValueStyle;
use super::schema::Schema;
use super::session::{OutputFormat, Session};
use super::sink;
use super::trace;

/// Executes a CQL statement and prints the result.
pub(super) fn execute(session: &mut Session, text: &str) -> Result<(), ShellError> {
    let start = session.now();
    let mut paging_state: Option<Vec<u8>> = None;
    let mut rows_printed = 0;
    let mut printer: Option<ResultPrinter> = None;
    let mut warnings: Vec<String> = Vec::new();
    let mut traces = Vec::new();
    loop {
        let options = session.options(paging_state.as_deref());
        let body = consistency::query(session, text, options)?;
        let mut is_empty_page = false;
        match body.response {
            // The server ran out of time before it found a row.
            Response::Result(ResultBody::Rows(rows))
                if rows.is_empty() && rows.metadata.paging_state.is_some() =>
            {
                is_empty_page = true;
                paging_state = rows.metadata.paging_state;
            }
            Response::Result(ResultBody::Rows(rows)) => {
                let is_first_page = printer.is_none();
                let printer = printer.get_or_insert_with(|| ResultPrinter::new(session, &rows));
                printer.print_page(session, &rows, is_first_page, rows_printed)?;
                rows_printed += rows.len();
                paging_state = rows.metadata.paging_state;
            }
            Response::Result(ResultBody::SetKeyspace(keyspace)) => {
                session.keyspace = Some(keyspace);
            }
            Response::Result(ResultBody::SchemaChange(_)) => session.invalidate_schema(),
            // Role statements are not reported as schema changes.
            Response::Result(ResultBody::Void) if is_create_or_drop(text) => {
                session.invalidate_schema();
            }
            Response::Result(ResultBody::Void) => {}
            other => return Err(ShellError::unexpected(&other)),
        }
        for warning in body.warnings {
            if !warnings.contains(&warning) {
                warnings.push(warning);
            }
        }
        traces.extend(body.tracing_id);
        if paging_state.is_none() {
            break;
        }
        let should_prompt = session.settings.interactive && session.sink.is_terminal();
        if should_prompt && !is_empty_page && !sink::prompt_more()? {
            break;
        }
    }
    if let Some(printer) = printer
        && session.settings.format == OutputFormat::Table
    {
        let gap = if printer.is_expanded && rows_printed > 0 { "" } else { "\n" };
        session.sink.write_result(&format!("{gap}({rows_printed} rows)\n"))?;
    }
    print_warnings(session, &warnings)?;
    for id in traces {
        trace::print_session(session, &id)?;
    }
    print_timing(session, start)
}

fn is_create_or_drop(text: &str) -> bool {
    let first = text.split_whitespace().next().unwrap_or_default();
    first.eq_ignore_ascii_case("CREATE") || first.eq_ignore_ascii_case("DROP")
}

/// Prints the elapsed time if TIMING is on.
pub(super) fn print_timing(
    session: &mut Session,
    start: std::time::Duration,
) -> Result<(), ShellError> {
    if session.settings.timing {
        let millis = (session.now() - start).as_secs_f64() * 1_000.0;
        session.sink.write_result(&format!("\nTime: {millis:.3} ms\n"))?;
    }
    Ok(())
}

fn print_warnings(session: &mut Session, warnings: &[String]) -> Result<(), ShellError> {
    if warnings.is_empty() {
        return Ok(());
    }
    let mut text = "\nWarnings :\n".to_owned();
    for warning in warnings {
        text.push_str(warning);
        text.push_str("\n\n");
    }
    if session.settings.format == OutputFormat::Table {
        session.sink.write_result(&text)
    } else {
        // Keep warnings out of machine-readable output.
        errln!("{}", text.strip_suffix('\n').unwrap_or(&text));
        Ok(())
    }
}

/// Prints the pages of one result.
struct ResultPrinter {
    columns: Vec<ColumnSpec>,
    names: Vec<String>,
    style: ValueStyle,
    /// Whether rows are printed vertically. After one such page, all later ones are.
    is_expanded: bool,
}

impl ResultPrinter {
    fn new(session: &mut Session, rows: &Rows) -> Self {
        let columns = rows.metadata.columns.clone().unwrap_or_default();
        let supports_colors = session.sink.is_terminal() || session.settings.force_colors;
        let colors = session.settings.colors && supports_colors;
        // The schema only selects header colors, so a failure to load it is ignored.
        let schema = if colors { session.schema().ok() } else { None };
        let names =
            columns.iter().map(|column| column_header(column, colors, schema.as_ref())).collect();
        let is_expanded = session.settings.expand == Expand::On;
        let style = ValueStyle { colors, ..session.settings.table_style.clone() };
        ResultPrinter { columns, names, style, is_expanded }
    }

    fn print_page(
        &mut self,
        session: &mut Session,
        rows: &Rows,
        is_first_page: bool,
        row_offset: usize,
    ) -> Result<(), ShellError> {
        match session.settings.format {
            OutputFormat::Table => self.print_table(session, rows, is_first_page, row_offset),
            OutputFormat::Json => {
                let mut text = String::new();
                for row in rows.iter() {
                    json_line(&mut text, &self.columns, &row)?;
                }
                session.sink.write_result(&text)
            }
            OutputFormat::Csv => {
                let mut text = String::new();
                if is_first_page {
                    let names = self.columns.iter().map(|column| column.name.as_str());
                    csv::Dialect::default().write_header(&mut text, names);
                }
                let style = ValueStyle::file();
                for row in rows.iter() {
                    let types = self.columns.iter().map(|column| &column.ty);
                    csv::Dialect::default().write_row(&mut text, types.zip(row), &style, None);
                }
                session.sink.write_result(&text)
            }
        }
    }

    fn print_table(
        &mut self,
        session: &mut Session,
        rows: &Rows,
        is_first_page: bool,
        row_offset: usize,
    ) -> Result<(), ShellError> {
        if rows.is_empty() && !is_first_page {
            return Ok(());
        }
        let print = |(column, bytes): (&ColumnSpec, Option<&[u8]>)| {
            let mut cell = String::new();
            self.style.print(&mut cell, &column.ty, bytes);
            cell
        };
        let cells = rows.iter().map(|row| self.columns.iter().zip(row).map(print).collect());
        let page = Page { names: self.names.clone(), rows: cells.collect() };
        let mut text = if is_first_page { "\n".to_owned() } else { String::new() };
        let wants_table = !self.is_expanded || rows.is_empty();
        match session.row_width() {
            Some(width) => {
                let table = if wants_table { page.fitted_table(width) } else { None };
                self.is_expanded |= table.is_none();
                text.push_str(&table.unwrap_or_else(|| page.fitted_expanded(row_offset, width)));
            }
            None if wants_table => {
                text.push_str(&page.table(is_first_page || session.sink.is_terminal()));
            }
            None => text.push_str(&page.expanded(row_offset)),
        }
        session.sink.write_colored(&text)
    }
}

fn column_header(column: &ColumnSpec, colors: bool, schema: Option<&Arc<Schema>>) -> String {
    let columns = schema.and_then(|schema| schema.columns(Some(&column.keyspace), &column.table));
    let schema_column =
        columns.unwrap_or_default().iter().find(|schema_column| schema_column.name == column.name);
    let color = match schema_column.map(|column| column.kind) {
        Some(ColumnKind::PartitionKey) => Highlight::PartitionKey,
        Some(ColumnKind::Clustering) => Highlight::Clustering,
        Some(ColumnKind::Static) => Highlight::Static,
        Some(ColumnKind::Regular) | None => Highlight::Column,
    };
    colored(colors, color, &printable(&column.name))
}

/// Appends a row as one line of JSON, in which NaN and infinity are strings.
pub(super) fn json_line(
    out: &mut String,
    columns: &[ColumnSpec],
    row: &[Option<&[u8]>],
) -> Result<(), ShellError> {
    out.push('{');
    for (index, (column, bytes)) in columns.iter().zip(row).enumerate() {
        if index > 0 {
            out.push_str(", ");
        }
        out.push_str(&json::quote(&column.name));
        out.push_str(": ");
        let encoded = json::to_json_with_nan(&column.ty, *bytes)
            .map_err(|error| ShellError::Json(column.ty.clone(), error))?;
        out.push_str(&encoded);
    }
    out.push_str("}\n");
    Ok(())
}
