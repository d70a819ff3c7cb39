//! Assigns requests to their entries in the statement statistics.
//!
//! Only statements on stored tables have an entry, which excludes the polling of drivers and tools.

use cql_lite::wire::{BatchKind, Values};
use helenus_platform::murmur3;
use helenus_platform::stripe::{LocalArc, StripedArc};
use helenus_query::Prepared;
use helenus_request::workload::{RequestTables, StatementStats};
use helenus_schema::Schema;
use smallvec::SmallVec;

use super::RequestHandler;
use super::normalize::statement_text;

/// Length from which the text of a batch omits further statements.
const BATCH_TEXT_BYTES_MAX: usize = 1000;
/// Maximum number of tables that [`table_names`] lists.
const TABLE_NAMES_MAX: usize = 16;

impl RequestHandler {
    /// Returns the entry of a statement. A prepared statement looks it up only once.
    #[inline]
    pub(super) fn statement_stats<'a>(
        &self,
        prepared: &'a Prepared,
    ) -> Option<&'a StripedArc<StatementStats>> {
        prepared.stats_or_init(|tables| {
            let text = statement_text(&prepared.text);
            // The same text refers to different tables under different keyspaces.
            let table_ids = tables.as_slice().iter().flat_map(|table| table.0.to_be_bytes());
            let id = hash(&text.bytes().chain(table_ids).collect::<Vec<u8>>());
            self.shared.state.statement_stats.get_or_insert(id, || (text, tables))
        })
    }

    /// Returns the entry of a protocol-level batch. Neither the order nor the repetition of its
    /// statements matters.
    pub(super) fn batch_stats(
        &self,
        kind: BatchKind,
        statements: &[(LocalArc<Prepared>, Values<'_>)],
        tables: &RequestTables,
    ) -> Option<LocalArc<StatementStats>> {
        let mut members: SmallVec<&StripedArc<StatementStats>, 16> =
            statements.iter().filter_map(|(prepared, _)| self.statement_stats(prepared)).collect();
        members.sort_by_key(|member| member.id);
        members.dedup_by_key(|member| member.id);
        let begin = match kind {
            _ if members.is_empty() => return None,
            BatchKind::Logged => "BEGIN BATCH",
            BatchKind::Unlogged => "BEGIN UNLOGGED BATCH",
            BatchKind::Counter => "BEGIN COUNTER BATCH",
        };
        let member_ids = members.iter().flat_map(|member| member.id.to_be_bytes());
        let id = hash(&begin.bytes().chain(member_ids).collect::<SmallVec<u8, 64>>());
        let stats = self.shared.state.statement_stats.get_or_insert(id, || {
            let mut text = begin.to_owned();
            for member in &members {
                if text.len() >= BATCH_TEXT_BYTES_MAX {
                    text.push_str(" ...");
                    break;
                }
                text.extend([" ", member.text.trim_end_matches(';'), ";"]);
            }
            (text + " APPLY BATCH", tables.clone())
        });
        Some(stats.into())
    }
}

fn hash(bytes: &[u8]) -> u64 {
    murmur3::token(bytes).cast_unsigned()
}

/// Returns the keyspace and table of a request, or `None` if it has none or one has been dropped.
///
/// For several tables, these are the first keyspace and a comma-separated list. No permission applies
/// to such a name, so only a superuser sees the request's statistics.
pub fn table_names(schema: &Schema, tables: &RequestTables) -> Option<(String, String)> {
    let tables = tables.as_slice().iter().take(TABLE_NAMES_MAX);
    let tables = tables.map(|id| schema.table_by_id(*id)).collect::<Option<Vec<_>>>()?;
    let names: Vec<&str> = tables.iter().map(|table| table.name.as_str()).collect();
    Some((tables.first()?.keyspace.clone(), names.join(",")))
}
