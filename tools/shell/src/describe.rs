//! Formats the results of DESCRIBE statements as cqlsh does.

use std::collections::BTreeMap;

use cql_lite::ast::Statement;
use cql_lite::types::serialization::{list_elements, map_entries};
use cql_lite::types::text::cast_text;
use cql_lite::wire::Rows;

use super::default_options::omit_default_options;
use super::error::ShellError;
use super::print::table::{Page, columnize};
use super::session::Session;

/// Executes a DESCRIBE statement and prints the result.
pub(super) fn describe(session: &mut Session, text: &str) -> Result<(), ShellError> {
    let mut rows = Page::default();
    for page in session.query_pages(text, session.options(None))? {
        rows.add(&page);
    }
    let terminal_width = session.sink.terminal_width();
    let text = if rows.has_column("create_statement") {
        let shows_defaults = shows_defaults(session, text, &rows);
        let shorten =
            |script: String| if shows_defaults { script } else { omit_default_options(&script) };
        let statements = rows.column_values("create_statement").map(shorten);
        statements.map(|statement| format!("\n{statement}\n")).collect()
    } else if rows.has_column("cluster") {
        rows.format_cluster()
    } else if rows.column_values("type").all(|kind| kind == "keyspace") {
        let names: Vec<_> = rows.column_values("name").collect();
        format!("\n{}\n", columnize(&names, terminal_width))
    } else {
        rows.format_by_keyspace(session.keyspace.as_deref(), terminal_width)
    };
    session.sink.write_result(&text)
}

fn shows_defaults(session: &Session, text: &str, rows: &Page) -> bool {
    // A saved keyspace or schema must not depend on the defaults of the server that loads it.
    let is_dump =
        !session.sink.is_terminal() && rows.column_values("type").any(|kind| kind == "keyspace");
    let has_internals = match cql_lite::parse(text) {
        Ok(Statement::Describe(describe)) => describe.with_internals,
        _ => false,
    };
    session.settings.is_cqlsh || is_dump || has_internals
}

/// Formats one line per range in ring order: its end token and its replicas. Returns `None` if
/// `map` is not a serialized map of lists.
fn range_lines(map: &[u8]) -> Option<String> {
    let mut ranges = map_entries(map).ok()?;
    ranges.sort_by_cached_key(|(token, _)| String::from_utf8_lossy(token).parse::<i128>().ok());
    let line = |(token, replicas)| {
        let replicas =
            list_elements(replicas).ok()?.map(|replica| replica.map(String::from_utf8_lossy));
        let replicas = replicas.collect::<Result<Vec<_>, _>>().ok()?.join(", ");
        Some(format!(" {:>39}  [{replicas}]\n", String::from_utf8_lossy(token)))
    };
    ranges.into_iter().map(line).collect()
}

/// The rows of all result pages are collected as text in one `Page`.
impl Page {
    fn add(&mut self, page: &Rows) {
        let columns = page.metadata.columns.as_deref().unwrap_or_default();
        self.names = columns.iter().map(|column| column.name.clone()).collect();
        for row in page.iter() {
            let column_values = columns.iter().zip(row).map(|(column, bytes)| {
                let text = || cast_text(&column.ty, bytes?).ok();
                let ranges = bytes.filter(|_| column.name == "range_ownership");
                ranges.and_then(range_lines).or_else(text).unwrap_or_default()
            });
            self.rows.push(column_values.collect());
        }
    }

    fn has_column(&self, column: &str) -> bool {
        self.names.iter().any(|name| name == column)
    }

    fn column_values(&self, column: &str) -> impl Iterator<Item = String> {
        let index = self.names.iter().position(|name| name == column).unwrap_or(usize::MAX);
        self.rows.iter().map(move |row| row.get(index).cloned().unwrap_or_default())
    }

    fn format_cluster(&self) -> String {
        let first_value = |column| self.column_values(column).next().unwrap_or_default();
        let [cluster, partitioner, snitch] = ["cluster", "partitioner", "snitch"].map(first_value);
        let mut out =
            format!("\nCluster: {cluster}\nPartitioner: {partitioner}\nSnitch: {snitch}\n");
        if self.has_column("range_ownership") {
            out.push_str("\nRange ownership:\n");
            out.push_str(&first_value("range_ownership"));
        }
        out.push('\n');
        out
    }

    /// Lists object names grouped by keyspace.
    fn format_by_keyspace(&self, keyspace: Option<&str>, terminal_width: usize) -> String {
        let mut lists: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (keyspace_name, name) in
            self.column_values("keyspace_name").zip(self.column_values("name"))
        {
            lists.entry(keyspace_name).or_default().push(name);
        }
        let mut out = String::new();
        for (keyspace_name, names) in lists {
            out.push('\n');
            if keyspace.is_none() {
                let underline = "-".repeat(keyspace_name.len());
                out.push_str(&format!("Keyspace {keyspace_name}\n---------{underline}\n"));
            }
            out.push_str(&columnize(&names, terminal_width));
        }
        if out.is_empty() { "\n<empty>\n\n".to_owned() } else { out + "\n" }
    }
}
