//! One version of the table's schema: how its rows are selected, ordered and formatted.

use std::collections::{BTreeMap, BTreeSet};

use cql_lite::types::key::clustering::{self, KeyColumn};
use cql_lite::types::names::maybe_quote;
use cql_lite::types::serialization::{
    CollectionBuilder, nullable_list_elements, put_length_prefixed,
};
use cql_lite::types::{CqlType, to_integer, validate};
use cql_lite::wire::{ColumnSpec, Rows};
use helenus_driver::cdc::{Change, Operation, Source, Value};
use helenus_driver::schema::{Column, ColumnKind};
use helenus_driver::{Error, ErrorKind, Uuid};

use super::key::{RowKey, hash};
use crate::Client;
use crate::envelope::{format_object, to_json};
use crate::error::EventError;
use crate::skip::Undeliverable;

type Result<T, E = Error> = std::result::Result<T, E>;

/// Longer positions are cut. That keeps their order, and only adds rows to a [`Slice`].
const POSITION_BYTES_MAX: usize = 512;
/// The rows of one partition that a query selects with `IN`. It is small, because the guardrail
/// `in_select_cartesian_product_fail_threshold` applies.
const LOOKUP_ROWS_MAX: usize = 25;

/// The rows of one partition between two byte-comparable positions, both inclusive.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slice {
    /// The hash of the partition key.
    pub(super) partition: Vec<u8>,
    pub(super) start: Vec<u8>,
    pub(super) end: Vec<u8>,
}

/// A row that a read has returned.
pub(super) struct Row {
    pub(super) key: RowKey,
    pub(super) json: String,
    /// The seconds until its next cell expires.
    pub(super) ttl: Option<i64>,
}

/// A query for the rows of some keys, and its bound values.
pub(super) struct Lookup<'a> {
    pub(super) text: &'a str,
    pub(super) values: Vec<Vec<u8>>,
    /// The keys that the query reads.
    pub(super) keys: Vec<&'a RowKey>,
}

pub(super) struct Layout {
    /// Changes whenever the table or its log is replaced, or a schema change may alter rows.
    pub(super) fingerprint: Vec<u8>,
    pub(super) has_log: bool,
    /// Selects every column, and then their TTLs.
    pub(super) scan: String,
    /// For each number of key columns from 1, selects the first row that starts with them.
    prefix_lookups: Vec<String>,
    /// Selects the rows of one partition whose clustering values are in a list of tuples.
    list_lookup: String,
    columns: Vec<Column>,
    specs: Vec<ColumnSpec>,
    partition_key_length: usize,
    key_length: usize,
}

fn schema_changed() -> Error {
    Error::new(ErrorKind::Mismatch, "the table's schema changed during the read")
}

impl Layout {
    /// Returns `None` if the table does not exist.
    pub(super) async fn read(Client { nodes, log, name, .. }: &Client<'_>) -> Result<Option<Self>> {
        let describe = async |selectors: &str, source: &str, suffix: &str| {
            let select = format!(
                "SELECT {selectors} FROM system_schema.{source} \
                 WHERE keyspace_name = '{}' AND table_name = '{}{suffix}'",
                name.keyspace.replace('\'', "''"),
                name.table.replace('\'', "''"),
            );
            nodes.query_page(&select, None).await
        };
        let Some(id) = describe("id", "tables", "").await?.first::<(Uuid,)>()? else {
            return Ok(None);
        };
        let log_id = describe("id", "tables", "_cdc_log").await?.first::<(Uuid,)>()?;
        // A column that is dropped and added again loses its values.
        let dropped = describe("JSON *", "dropped_columns", "").await?.to_vec::<(String,)>()?;
        let masks = describe("JSON *", "column_masks", "").await?.to_vec::<(String,)>()?;

        let columns = log.declared_columns().await?;
        let count_up_to = |kind| columns.iter().filter(|column| column.kind <= kind).count();
        let partition_key_length = count_up_to(ColumnKind::PartitionKey);
        let key_length = count_up_to(ColumnKind::Clustering);
        let mut selectors: Vec<_> =
            columns.iter().map(|column| maybe_quote(&column.name)).collect();
        for column in columns[key_length..].iter().filter(|column| column.cql_type != "counter") {
            selectors.push(format!("TTL({})", maybe_quote(&column.name)));
        }
        let table = format!("{}.{}", maybe_quote(&name.keyspace), maybe_quote(&name.table));
        let scan = format!("SELECT {} FROM {table}", selectors.join(", "));
        let lookup = |length: usize| {
            format!("{scan} WHERE {} = ? LIMIT 1", selectors[..length].join(" = ? AND "))
        };
        let prefix_lookups = (1..=key_length).map(lookup).collect();
        let list_lookup = format!(
            "{scan} WHERE {} = ? AND ({}) IN ?",
            selectors[..partition_key_length].join(" = ? AND "),
            selectors[partition_key_length..key_length].join(", "),
        );
        let specs = nodes.result_columns(&scan).await?;
        if specs.len() != selectors.len() || partition_key_length == 0 {
            return Err(schema_changed());
        }
        Ok(Some(Self {
            fingerprint: hash(&[format!("{:?}", (id, log_id, dropped, masks, &specs))]),
            has_log: log_id.is_some(),
            scan,
            prefix_lookups,
            list_lookup,
            columns,
            specs,
            partition_key_length,
            key_length,
        }))
    }

    /// Returns whether the table can have this key, which may be that of a dropped predecessor.
    fn accepts(&self, values: &[Vec<u8>]) -> bool {
        (self.partition_key_length..=self.key_length).contains(&values.len())
            && (self.partition_key_length > 1 || !values[0].is_empty())
            && values.iter().zip(&self.specs).all(|(value, spec)| validate(&spec.ty, value).is_ok())
    }

    pub(super) fn matches(&self, change: &Change) -> bool {
        self.accepts(&key_values(change, &change.clustering))
    }

    /// Returns queries for the first row that starts with each key that the table can have.
    ///
    /// The rows of a partition share queries. Otherwise a burst of changes would exhaust the
    /// partition's `per_partition_rate_limit`.
    pub(super) fn lookups<'a>(&'a self, keys: &'a BTreeSet<RowKey>) -> Vec<Lookup<'a>> {
        let mut prefix_lookups = Vec::new();
        let mut partitions: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for key in keys.iter().filter(|key| self.accepts(&key.values)) {
            let values = &key.values;
            if self.has_clustering() && values.len() == self.key_length {
                partitions.entry(&values[..self.partition_key_length]).or_default().push(key);
            } else {
                let text = &self.prefix_lookups[values.len() - 1];
                prefix_lookups.push(Lookup { text, values: values.clone(), keys: vec![key] });
            }
        }
        let mut lookups = Vec::new();
        for (partition, keys) in partitions {
            for chunk in keys.chunks(LOOKUP_ROWS_MAX) {
                let clusterings: Vec<_> =
                    chunk.iter().map(|key| &key.values[partition.len()..]).collect();
                let mut values = partition.to_vec();
                values.push(encode_tuples(&clusterings));
                lookups.push(Lookup { text: &self.list_lookup, values, keys: chunk.to_vec() });
            }
        }
        // A static row is read along with every other row, also a deferred one. If it came first, it
        // could take the only read that the rate limit allows, every time.
        lookups.extend(prefix_lookups);
        lookups
    }

    /// Returns whether this schema would publish the key's row under the same Kafka key.
    pub(super) fn is_current(&self, key: &RowKey) -> bool {
        self.accepts(&key.values) && self.key(key.values.clone()).is_ok_and(|own| own == *key)
    }

    fn key(&self, values: Vec<Vec<u8>>) -> Result<RowKey, EventError> {
        let mut cells: Vec<_> = values.iter().map(|value| Some(value.as_slice())).collect();
        cells.resize(self.key_length, None);
        Ok(RowKey { json: self.format(&cells)?, values })
    }

    fn format(&self, cells: &[Option<&[u8]>]) -> Result<String, EventError> {
        let mut fields = Vec::with_capacity(cells.len());
        for ((column, spec), cell) in self.columns.iter().zip(&self.specs).zip(cells) {
            fields.push((column.name.as_str(), to_json(&column.name, &spec.ty, *cell)?));
        }
        Ok(format_object(&fields)?)
    }

    fn has_statics(&self) -> bool {
        self.columns.iter().any(|column| column.kind == ColumnKind::Static)
    }

    fn has_clustering(&self) -> bool {
        self.key_length > self.partition_key_length
    }

    /// Returns the key of the row that `key`'s partition shows while it has only static cells.
    pub(super) fn static_key(&self, key: &RowKey) -> Option<RowKey> {
        if !self.has_statics() || !self.accepts(&key.values) {
            return None;
        }
        self.key(key.values[..self.partition_key_length].to_vec()).ok()
    }

    /// Returns the key of the row that `change` may have created.
    pub(super) fn changed_key(&self, change: &Change) -> Result<Option<RowKey>, EventError> {
        let values = key_values(change, &change.clustering);
        let is_partial = self.has_clustering() && change.clustering.is_empty();
        if !self.accepts(&values) || (is_partial && !self.has_statics()) {
            return Ok(None);
        }
        self.key(values).map(Some)
    }

    /// Returns the existing rows that `change` may have altered.
    ///
    /// Even one row is a slice, because equal values such as 1.0 and 1.00 are distinct in Kafka.
    pub(super) fn changed_slice(&self, change: &Change) -> Option<Slice> {
        let [(first, includes_first), (last, includes_last)] = match &change.operation {
            Operation::DeleteRange { start, end } => [start, end]
                .map(|bound| (&bound.prefix, bound.is_inclusive || bound.prefix.is_empty())),
            _ => [(&change.clustering, true); 2],
        };
        let side = |is_before| if is_before { clustering::BEFORE } else { clustering::AFTER };
        let (partition, start) = self.locate(&key_values(change, first), side(includes_first))?;
        let (_, end) = self.locate(&key_values(change, last), side(!includes_last))?;
        Some(Slice { partition, start, end })
    }

    /// Returns a row's partition and position as in a [`Slice`], if the table is clustered.
    pub(super) fn position(&self, key: &RowKey) -> Option<(Vec<u8>, Vec<u8>)> {
        self.locate(&key.values, clustering::ROW)
    }

    fn locate(&self, values: &[Vec<u8>], terminator: u8) -> Option<(Vec<u8>, Vec<u8>)> {
        if !self.has_clustering() || !self.accepts(values) {
            return None;
        }
        let mut columns = Vec::new();
        let mut prefix = Vec::new();
        for (index, value) in values.iter().enumerate().skip(self.partition_key_length) {
            let descending = self.columns[index].descending;
            columns.push(KeyColumn { ty: &self.specs[index].ty, descending });
            prefix.push(Some(value.as_slice()));
        }
        let mut position = clustering::prefix(&columns, &prefix).ok()?;
        position.push(terminator);
        position.truncate(POSITION_BYTES_MAX);
        Some((hash(&values[..self.partition_key_length]), position))
    }

    /// Formats the result of the scan or of a lookup. Fails if it has another schema.
    pub(super) fn rows(&self, page: &Rows) -> Result<Vec<Result<Row, Box<Undeliverable>>>> {
        if page.metadata.columns.as_ref() != Some(&self.specs) {
            return Err(schema_changed());
        }
        Ok(page.iter().map(|cells| self.row(&cells)).collect())
    }

    fn row(&self, cells: &[Option<&[u8]>]) -> Result<Row, Box<Undeliverable>> {
        let undeliverable = |key, reason| Box::new(Undeliverable { location: None, key, reason });
        let values = cells[..self.key_length].iter().map_while(|cell| cell.map(<[u8]>::to_vec));
        let key = self.key(values.collect()).map_err(|reason| undeliverable(None, reason))?;
        let json =
            self.format(cells).map_err(|reason| undeliverable(Some(key.json.clone()), reason))?;
        let mut ttls = Vec::new();
        for (spec, cell) in self.specs.iter().zip(cells).skip(self.columns.len()) {
            match (spec.ty.unfrozen(), cell) {
                (CqlType::List(_), Some(list)) => {
                    let elements = nullable_list_elements(list).map_err(|cause| {
                        let reason = EventError::Split { column: spec.name.clone(), cause };
                        undeliverable(Some(key.json.clone()), reason)
                    })?;
                    ttls.extend(elements);
                }
                _ => ttls.push(*cell),
            }
        }
        let ttl = ttls.into_iter().flatten().filter_map(to_integer).min();
        Ok(Row { key, json, ttl })
    }
}

/// Serializes a CQL list of tuples.
fn encode_tuples(tuples: &[&[Vec<u8>]]) -> Vec<u8> {
    let mut list = CollectionBuilder::new();
    for components in tuples {
        let mut tuple = Vec::new();
        for component in *components {
            put_length_prefixed(&mut tuple, Some(component));
        }
        list.element(&tuple);
    }
    list.finish()
}

fn key_values(change: &Change, clustering: &[Value]) -> Vec<Vec<u8>> {
    let values = change.partition_key.iter().chain(clustering);
    values.map_while(|value| value.as_bytes().map(<[u8]>::to_vec)).collect()
}
