//! Scans a table and formats its rows as changes, with their write times and TTLs.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};

use cql_lite::types::names::maybe_quote;
use cql_lite::types::serialization::{
    CollectionBuilder, list_elements, map_entries, nullable_list_elements, put_length_prefixed,
    udt_fields,
};
use cql_lite::types::{CqlType, ValueError, to_integer};
use cql_lite::wire::{ColumnSpec, Rows};
use helenus_client::RangeScanner;
use helenus_driver::schema::{Column, ColumnKind};
use helenus_driver::{Error, ErrorKind};

use super::envelope::{Field, Message, format_object, to_json};
use super::error::EventError;
use super::pipeline::Pipeline;
use super::skip::Undeliverable;
use super::{BridgeError, Client, Result};

/// The write timestamp and remaining TTL of a cell.
type Times = (Option<i64>, Option<i64>);

const READ_FAILURES_MAX: u32 = 10;

/// Publishes the `snapshot` signal, every row, and the `snapshot_end` signal.
pub(super) async fn publish(pipeline: &mut Pipeline<'_>) -> Result<()> {
    let Client { log, name, .. } = pipeline.client;
    let generation = pipeline.stream.rewind().await?;
    let columns = log.retry(|| log.declared_columns()).await?;
    if columns.iter().any(|column| column.cql_type == "counter") {
        return Err(BridgeError::SnapshotOfCounters { table: log.to_string() });
    }
    for Column { name, .. } in columns.iter().filter(|column| column.cql_type.starts_with("list<"))
    {
        tracing::warn!(column = name, "a snapshot lacks the element ids of a non-frozen list");
    }
    tracing::info!(table = %log, "snapshot started");
    pipeline.send(vec![pipeline.envelope.signal("snapshot", Some(generation))?]).await?;
    let of_kind = |kind| columns.iter().filter(move |c| c.kind == kind).map(|c| &*c.name);
    let mut records = 0;
    for kind in [ColumnKind::Static, ColumnKind::Regular] {
        let scan = Scan {
            partition_key: of_kind(ColumnKind::PartitionKey).collect(),
            clustering: of_kind(ColumnKind::Clustering)
                .filter(|_| kind == ColumnKind::Regular)
                .collect(),
            columns: of_kind(kind).collect(),
            is_static: kind == ColumnKind::Static,
            generation,
        };
        if scan.is_static && scan.columns.is_empty() {
            continue;
        }
        let select =
            scan.select(&format!("{}.{}", maybe_quote(&name.keyspace), maybe_quote(&name.table)));
        let mut scanner = RangeScanner::new(&select, None);
        while let Some(page) = read_page(pipeline.client, &mut scanner).await? {
            let messages = scan.format(pipeline, &page)?;
            records += messages.len();
            pipeline.send(messages).await?;
        }
    }
    pipeline.send(vec![pipeline.envelope.signal("snapshot_end", Some(generation))?]).await?;
    tracing::info!(table = %log, records, "snapshot completed");
    Ok(())
}

/// Retries until the cluster is available. A replica failure that persists, such as too many
/// tombstones, is an error.
async fn read_page(client: &Client<'_>, scanner: &mut RangeScanner<'_>) -> Result<Option<Rows>> {
    let failures = &AtomicU32::new(0);
    let position = &*scanner;
    let attempt = || async move {
        let mut advanced = position.clone();
        let error = match client.nodes.next_page(&mut advanced).await {
            Ok(page) => return Ok((page, advanced)),
            Err(error) => error,
        };
        if error.kind() == ErrorKind::Failed
            && failures.fetch_add(1, Ordering::Relaxed) >= READ_FAILURES_MAX
        {
            return Err(Error::new(ErrorKind::Invalid, error.to_string()));
        }
        Err(error)
    };
    match client.log.retry(attempt).await {
        Ok((page, advanced)) => {
            *scanner = advanced;
            Ok(page)
        }
        Err(cause) => Err(BridgeError::Snapshot { table: client.log.to_string(), cause }),
    }
}

/// A scan of either the static or the regular columns.
struct Scan<'a> {
    partition_key: Vec<&'a str>,
    clustering: Vec<&'a str>,
    columns: Vec<&'a str>,
    is_static: bool,
    generation: i64,
}

impl Scan<'_> {
    fn select(&self, table: &str) -> String {
        let key = self.partition_key.iter().chain(&self.clustering).map(|name| maybe_quote(name));
        let cells = self
            .columns
            .iter()
            .map(|name| format!("{0}, WRITETIME({0}), TTL({0})", maybe_quote(name)));
        let selectors = key.chain(cells).collect::<Vec<_>>().join(", ");
        format!("SELECT {}{selectors} FROM {table}", if self.is_static { "DISTINCT " } else { "" })
    }

    /// Returns one message for each row and distinct [`Times`].
    fn format(&self, pipeline: &Pipeline<'_>, page: &Rows) -> Result<Vec<Message>> {
        let key_length = self.partition_key.len() + self.clustering.len();
        let specs = page.metadata.columns.as_deref().unwrap_or_default();
        if specs.len() != key_length + 3 * self.columns.len() {
            return Err(BridgeError::SnapshotColumnCount);
        }
        let mut messages = Vec::with_capacity(page.len());
        for row in page.iter() {
            // A partition that has only static cells appears as a row with a null clustering.
            if !self.clustering.is_empty()
                && row[self.partition_key.len()..key_length].iter().all(Option::is_none)
            {
                continue;
            }
            match self.format_row(pipeline, specs, &row) {
                Ok(row_messages) => messages.extend(row_messages),
                Err(reason) => {
                    let key = key_fields(specs, &row, self.partition_key.len());
                    let key = key.ok().and_then(|key| format_object(&key).ok());
                    let row = Undeliverable { location: None, key, reason };
                    pipeline.skips.skip_or_fail(row)?;
                }
            }
        }
        Ok(messages)
    }

    fn format_row(
        &self,
        pipeline: &Pipeline<'_>,
        specs: &[ColumnSpec],
        row: &[Option<&[u8]>],
    ) -> Result<Vec<Message>, EventError> {
        let key_length = self.partition_key.len() + self.clustering.len();
        // As in a change, the null clustering values of a compact table's row are left out.
        let value_count = row[..key_length].iter().take_while(|value| value.is_some()).count();
        let key = key_fields(specs, row, value_count)?;
        let mut groups: BTreeMap<Times, Vec<Field<'_>>> = BTreeMap::new();
        for (specs, values) in specs[key_length..].chunks(3).zip(row[key_length..].chunks(3)) {
            let ColumnSpec { name, ty, .. } = &specs[0];
            let Some(value) = values[0] else { continue };
            let parts = match specs[1].ty.unfrozen() {
                CqlType::List(_) => split(ty, value, values[1], values[2]),
                _ => Ok(vec![(times_of(values[1], values[2]), value.to_vec())]),
            };
            let parts = parts.map_err(|cause| EventError::Split { column: name.clone(), cause })?;
            for (times, part) in parts {
                groups.entry(times).or_default().push((name, to_json(name, ty, Some(&part))?));
            }
        }
        if groups.is_empty() && !self.is_static {
            groups.insert((None, None), Vec::new());
        }
        let (partition_key, clustering) = key.split_at(self.partition_key.len());
        let messages = groups.iter().map(|(&(timestamp, ttl), cells)| {
            let fields = [partition_key, clustering, cells];
            pipeline.envelope.snapshot_row(fields, self.generation, timestamp, ttl)
        });
        messages.collect()
    }
}

/// Formats the first `count` columns of `row`.
fn key_fields<'a>(
    specs: &'a [ColumnSpec],
    row: &[Option<&[u8]>],
    count: usize,
) -> Result<Vec<Field<'a>>, EventError> {
    let mut key = Vec::new();
    for (spec, value) in specs.iter().zip(row).take(count) {
        key.push((&*spec.name, to_json(&spec.name, &spec.ty, *value)?));
    }
    Ok(key)
}

fn times_of(timestamp: Option<&[u8]>, ttl: Option<&[u8]>) -> Times {
    (timestamp.and_then(to_integer), ttl.and_then(to_integer))
}

/// Splits a non-frozen collection or UDT into values whose elements have the same [`Times`].
fn split(
    ty: &CqlType,
    value: &[u8],
    timestamps: Option<&[u8]>,
    ttls: Option<&[u8]>,
) -> std::result::Result<Vec<(Times, Vec<u8>)>, ValueError> {
    let timestamps = timestamps.map_or(Ok(Vec::new()), nullable_list_elements)?;
    let ttls = ttls.map_or(Ok(Vec::new()), nullable_list_elements)?;
    let times = |index: usize| {
        times_of(timestamps.get(index).copied().flatten(), ttls.get(index).copied().flatten())
    };
    let mut parts: BTreeMap<Times, CollectionBuilder> = BTreeMap::new();
    match ty.unfrozen() {
        CqlType::Udt(udt) => {
            let fields = udt_fields(value, udt)?;
            let part = |wanted: Times| {
                let mut part = Vec::new();
                for (index, field) in fields.iter().enumerate() {
                    put_length_prefixed(&mut part, field.filter(|_| times(index) == wanted));
                }
                (wanted, part)
            };
            let written = (0..fields.len()).filter(|&index| fields[index].is_some());
            let parts: BTreeMap<_, _> = written.map(times).map(part).collect();
            return Ok(parts.into_iter().collect());
        }
        CqlType::Map(..) => {
            for (index, (key, value)) in map_entries(value)?.into_iter().enumerate() {
                parts.entry(times(index)).or_default().entry(key, value);
            }
        }
        CqlType::Set(_) => {
            for (index, element) in list_elements(value)?.enumerate() {
                parts.entry(times(index)).or_default().element(element?);
            }
        }
        // Without element ids, only the whole list preserves the order.
        _ => {
            let latest = (0..timestamps.len()).map(times).max().unwrap_or_default();
            return Ok(vec![(latest, value.to_vec())]);
        }
    }
    Ok(parts.into_iter().map(|(times, part)| (times, part.finish())).collect())
}
