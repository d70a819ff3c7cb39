//! Reads the values of a column from stored rows and converts them to index terms.
//!
//! Terms are byte-comparable in the ascending order of the value's type:
//!
//! ```text
//! ascii, text, blob   the bytes, after analysis
//! map entry           the cell path, then the key component of the value
//! vector in SAI       the wire encoding
//! other               the key component (`cql_lite::types::key`)
//! ```

use std::cell::Cell;
use std::sync::Arc;
use std::thread::LocalKey;

use cql_lite::types::codec::{put_type, read_count, read_type};
use cql_lite::types::key::clustering::{ClusteringReader, KeyColumn};
use cql_lite::types::key::{encode_component, path};
use cql_lite::types::{CqlType, cost, partition_key, serialization};
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::meter::Meter;
use helenus_storage::index::{
    IndexId, IndexKind, IndexOptions, IndexedRow, Similarity, TermExtractor,
};
use helenus_storage::model::{CellKind, ColumnId, Entry, counter};
use helenus_storage::{Error, Result};
use md5::{Digest, Md5};

use crate::analyzer::Analyzer;
use crate::metering::limit_error;
use crate::words::WordAnalyzer;

/// Part of every [`IndexId`]. Increment it when a value's terms change, which includes a new
/// version of `deunicode`, so that existing index files are rebuilt.
const TERM_FORMAT: u8 = 1;
/// Larger scratch buffers are not reused.
const POOLED_BYTES_MAX: usize = 16 << 10;
/// The cost of analyzing one byte of text, of doing so for a text index, and of adding a term to an
/// index, in nanoseconds.
const ANALYSIS_COST: usize = 5;
const WORD_ANALYSIS_COST: usize = 40;
const TERM_COST: usize = 200;
/// What a term counts toward the size of its write, apart from its row's key.
const TERM_BYTES: usize = 32;

thread_local! {
    static VALUE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    static TERM_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

fn with_buffer<T>(
    pool: &'static LocalKey<Cell<Vec<u8>>>,
    run: impl FnOnce(&mut Vec<u8>) -> T,
) -> T {
    let mut buffer = pool.take();
    buffer.clear();
    let result = run(&mut buffer);
    if buffer.capacity() <= POOLED_BYTES_MAX {
        pool.set(buffer);
    }
    result
}

pub(crate) fn malformed(error: impl std::fmt::Display) -> Error {
    Error::invalid(format!("malformed value in an indexed or filtered column: {error}"))
}

/// Where a column's value is stored.
#[derive(Debug, Clone, PartialEq)]
pub enum ColumnLocation {
    /// In the partition key.
    PartitionKey {
        /// The position of the column's component.
        index: usize,
        /// The number of components.
        count: usize,
    },
    /// The types and descending flags of the clustering columns up to and including this one.
    Clustering(Vec<(CqlType, bool)>),
    /// In the static row.
    Static(ColumnId),
    /// In each row.
    Regular(ColumnId),
}

/// The values of a column that are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ColumnPart {
    /// Its one value.
    Whole,
    /// The elements of a list or set, or the values of a map.
    Values,
    /// The keys of a map.
    Keys,
    /// The entries of a map.
    Entries,
}

/// Reads one part of a column from stored rows, without access to the schema.
#[derive(Debug, Clone, PartialEq)]
pub struct ColumnReader {
    pub(crate) location: ColumnLocation,
    pub(crate) ty: CqlType,
    pub(crate) part: ColumnPart,
    pub(crate) analyzer: Analyzer,
}

/// The parts of a column. Each one's index is its encoded tag.
const PARTS: [ColumnPart; 4] =
    [ColumnPart::Whole, ColumnPart::Values, ColumnPart::Keys, ColumnPart::Entries];

impl ColumnReader {
    /// Creates a reader for a `part` of a column of type `ty`, without text analysis.
    pub fn new(location: ColumnLocation, ty: CqlType, part: ColumnPart) -> ColumnReader {
        ColumnReader { location, ty, part, analyzer: Analyzer::default() }
    }

    /// Applies `analyzer` to the values, if they are text.
    pub fn with_analyzer(mut self, analyzer: Analyzer) -> ColumnReader {
        if self.has_raw_terms() && *self.value_type() != CqlType::Blob {
            self.analyzer = analyzer;
        }
        self
    }

    /// Returns the type of the values that are read. For map entries, that of the map's values.
    pub fn value_type(&self) -> &CqlType {
        match (self.part, self.ty.unfrozen()) {
            (ColumnPart::Whole, ty) => ty,
            (ColumnPart::Keys, CqlType::Map(ty, _))
            | (_, CqlType::Map(_, ty) | CqlType::List(ty) | CqlType::Set(ty)) => ty.unfrozen(),
            (_, ty) => ty,
        }
    }

    /// Returns whether the values come from the partition key or the static row.
    pub fn is_partition_level(&self) -> bool {
        matches!(self.location, ColumnLocation::PartitionKey { .. } | ColumnLocation::Static(_))
    }

    /// Returns the cost of finding the column in `row`, in nanoseconds.
    #[inline]
    pub(crate) fn search_cost(&self, row: IndexedRow<'_>) -> usize {
        match &self.location {
            ColumnLocation::PartitionKey { count, .. } => 20 * count,
            ColumnLocation::Clustering(columns) => {
                let bytes = row.position.len();
                let decoding = columns.iter().map(|(ty, _)| cost::key(ty, bytes)).max();
                20 * columns.len() + bytes + decoding.unwrap_or(0)
            }
            // Small cells take longer, and a large one is skipped at once.
            _ => row.row.map_or(0, |row| row.bytes().len() / 8),
        }
    }

    /// Returns the cost of decoding and analyzing one value, in nanoseconds.
    #[inline]
    pub(crate) fn value_cost(&self, cell_path: &[u8], value: &[u8]) -> usize {
        let analysis = match self.analyzer.words {
            _ if self.analyzer.is_identity() => 0,
            None => ANALYSIS_COST * value.len(),
            Some(_) => WORD_ANALYSIS_COST * value.len(),
        };
        match self.ty.unfrozen() {
            CqlType::Set(key) | CqlType::Map(key, _) if !cell_path.is_empty() => {
                analysis + cell_path.len() + cost::key(key, cell_path.len())
            }
            _ => analysis,
        }
    }

    /// Returns the bytes that an index needs for `row` beyond the row's own: each term has a copy of
    /// the row's key, except in a text index. Charges `meter` for the work that indexing the row takes.
    ///
    /// # Errors
    ///
    /// Fails if a key or value is malformed, or if `meter` has exceeded a limit.
    pub fn repeated_bytes(&self, row: IndexedRow<'_>, meter: &Meter) -> Result<usize> {
        meter.charge(TERM_COST + self.search_cost(row)).map_err(limit_error)?;
        let key_bytes = row.key.len() + row.position.len();
        let entry_bytes = TERM_BYTES + if self.analyzer.words.is_some() { 0 } else { key_bytes };
        let mut bytes = 0_usize;
        self.any_value(row, |cell_path, value| {
            let cost =
                self.value_cost(cell_path, value) + cost::key(self.value_type(), value.len());
            if meter.charge(cost).is_err() {
                return true;
            }
            self.analyzer.any_term(value, |_| {
                bytes = bytes.saturating_add(entry_bytes);
                meter.charge(TERM_COST).is_err()
            })
        })?;
        meter.check().map_err(limit_error)?;
        Ok(bytes)
    }

    /// Returns whether `visit` accepts a value of `row`, stopping at the first that it does.
    ///
    /// `visit` receives the cell path, which is empty unless the column has several cells or map
    /// entries are read, and the wire-encoded value. Tombstones are skipped; expired cells are not.
    ///
    /// # Errors
    ///
    /// Fails if a key or value is malformed.
    pub fn any_value(
        &self,
        row: IndexedRow<'_>,
        mut visit: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<bool> {
        let id = match &self.location {
            ColumnLocation::PartitionKey { index, count } => {
                let components = partition_key::split(row.key, *count).map_err(malformed)?;
                let Some(value) = components.get(*index) else { return Ok(false) };
                return self.any_part(value, &mut visit);
            }
            ColumnLocation::Clustering(columns) => {
                return with_buffer(&VALUE_BUFFER, |value| {
                    let mut key = ClusteringReader::new(row.position, None).map_err(malformed)?;
                    let mut is_present = false;
                    for (ty, descending) in columns {
                        value.clear();
                        let column = KeyColumn { ty, descending: *descending };
                        is_present = key.next(column, value).map_err(malformed)?;
                    }
                    Ok(is_present && self.any_part(value, &mut visit)?)
                });
            }
            ColumnLocation::Static(id) | ColumnLocation::Regular(id) => *id,
        };
        let Some(row) = row.row else { return Ok(false) };
        for entry in row.entries() {
            let cell = match entry? {
                entry if entry.column() > id => break,
                Entry::Cell(cell) if cell.column == id && !cell.is_tombstone() => cell,
                _ => continue,
            };
            let Some(cell_path) = cell.path else {
                if cell.kind == CellKind::Counter {
                    return Ok(visit(&[], &counter::total(cell.value)?.to_be_bytes()));
                }
                return self.any_part(cell.value, &mut visit);
            };
            let is_accepted = match (self.part, &self.ty) {
                (ColumnPart::Keys, _) | (_, CqlType::Set(_)) => {
                    with_buffer(&VALUE_BUFFER, |element| {
                        path::decode_element(self.value_type(), cell_path, None, element)
                            .map(|()| visit(cell_path, element))
                            .map_err(malformed)
                    })?
                }
                _ => visit(cell_path, cell.value),
            };
            if is_accepted {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the column has no value in `row`. An empty frozen collection is a value.
    pub(crate) fn is_null(&self, row: IndexedRow<'_>) -> Result<bool> {
        let (ColumnLocation::Static(id) | ColumnLocation::Regular(id)) = self.location else {
            // A row of a compact table can lack its last clustering columns.
            return Ok(self.part == ColumnPart::Whole && !self.any_value(row, |_, _| true)?);
        };
        let Some(row) = row.row else { return Ok(true) };
        for entry in row.entries() {
            if matches!(entry?, Entry::Cell(cell) if cell.column == id && !cell.is_tombstone()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Visits a single-cell value, or the targeted elements of a frozen collection.
    fn any_part(&self, value: &[u8], visit: &mut impl FnMut(&[u8], &[u8]) -> bool) -> Result<bool> {
        let (elements, first, step) = match (self.part, self.ty.unfrozen()) {
            (ColumnPart::Whole, _) => return Ok(visit(&[], value)),
            (ColumnPart::Entries, CqlType::Map(key_type, _)) => {
                for (key, value) in serialization::map_entries(value).map_err(malformed)? {
                    if visit(&path::element(key_type, key).map_err(malformed)?, value) {
                        return Ok(true);
                    }
                }
                return Ok(false);
            }
            (ColumnPart::Keys, _) => (serialization::map_elements(value), 0, 2),
            (_, CqlType::Map(..)) => (serialization::map_elements(value), 1, 2),
            _ => (serialization::list_elements(value), 0, 1),
        };
        for element in elements.map_err(malformed)?.skip(first).step_by(step) {
            if visit(&[], element.map_err(malformed)?) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether analyzed values are used as terms without further encoding.
    pub(crate) fn has_raw_terms(&self) -> bool {
        self.part != ColumnPart::Entries
            && matches!(self.value_type(), CqlType::Ascii | CqlType::Text | CqlType::Blob)
    }

    /// Appends the term of an analyzed value.
    pub(crate) fn put_term(&self, cell_path: &[u8], value: &[u8], out: &mut Vec<u8>) -> Result<()> {
        if self.has_raw_terms() {
            out.put_bytes(value);
            return Ok(());
        }
        if self.part == ColumnPart::Entries {
            out.put_bytes(cell_path);
        }
        encode_component(self.value_type(), Some(value), false, out).map_err(malformed)
    }

    /// Appends the location (a tag and its fields), type, part and analyzer.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match &self.location {
            ColumnLocation::PartitionKey { index, count } => {
                out.put_u8(0);
                out.put_varint(*index as u64);
                out.put_varint(*count as u64);
            }
            ColumnLocation::Clustering(columns) => {
                out.put_u8(1);
                out.put_varint(columns.len() as u64);
                for (ty, descending) in columns {
                    put_type(out, ty);
                    out.put_u8(u8::from(*descending));
                }
            }
            ColumnLocation::Static(id) => {
                out.put_u8(2);
                out.put_varint(u64::from(id.0));
            }
            ColumnLocation::Regular(id) => {
                out.put_u8(3);
                out.put_varint(u64::from(id.0));
            }
        }
        put_type(out, &self.ty);
        out.put_u8(PARTS.iter().position(|part| *part == self.part).unwrap_or(0) as u8);
        self.analyzer.encode(out);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<ColumnReader, CodecError> {
        let number = |reader: &mut Reader<'_>| {
            u32::try_from(reader.varint()?).map_err(|_| reader.error("a column number"))
        };
        let location = match reader.u8()? {
            0 => ColumnLocation::PartitionKey {
                index: number(reader)? as usize,
                count: number(reader)? as usize,
            },
            1 => {
                let columns =
                    (0..read_count(reader)?).map(|_| Ok((read_type(reader)?, reader.u8()? != 0)));
                ColumnLocation::Clustering(columns.collect::<Result<_, CodecError>>()?)
            }
            2 => ColumnLocation::Static(ColumnId(number(reader)?)),
            3 => ColumnLocation::Regular(ColumnId(number(reader)?)),
            _ => return Err(reader.error("a column kind")),
        };
        let ty = read_type(reader)?;
        let part =
            *PARTS.get(usize::from(reader.u8()?)).ok_or(reader.error("a part of a column"))?;
        Ok(ColumnReader { location, ty, part, analyzer: Analyzer::decode(reader)? })
    }
}

impl TermExtractor for ColumnReader {
    fn terms(&self, row: IndexedRow<'_>, emit: &mut dyn FnMut(&[u8])) -> Result<()> {
        if self.has_raw_terms() {
            let mut emit = |term: &[u8]| {
                emit(term);
                false
            };
            return self
                .any_value(row, |_, value| self.analyzer.any_term(value, &mut emit))
                .map(drop);
        }
        with_buffer(&TERM_BUFFER, |term| {
            let mut result = Ok(());
            self.any_value(row, |cell_path, value| {
                term.clear();
                result = self.put_term(cell_path, value, term).map(|()| emit(term));
                result.is_err()
            })?;
            result
        })
    }

    fn column(&self) -> Option<ColumnId> {
        match self.location {
            ColumnLocation::Static(id) | ColumnLocation::Regular(id) => Some(id),
            ColumnLocation::PartitionKey { .. } | ColumnLocation::Clustering(_) => None,
        }
    }
}

/// Extracts the float vectors of a column.
#[derive(Debug)]
struct VectorExtractor {
    reader: ColumnReader,
    dimension: usize,
}

impl TermExtractor for VectorExtractor {
    fn terms(&self, row: IndexedRow<'_>, emit: &mut dyn FnMut(&[u8])) -> Result<()> {
        let visit = |_: &[u8], vector: &[u8]| {
            if vector.len() == self.dimension * size_of::<f32>() {
                emit(vector);
            }
            true
        };
        self.reader.any_value(row, visit).map(drop)
    }

    fn column(&self) -> Option<ColumnId> {
        self.reader.column()
    }
}

impl ColumnReader {
    /// Returns the storage engine's definition of an index of these values, which is a vector index if
    /// it has a `similarity`.
    ///
    /// Returns `None` for a vector index on a static or key column, whose queries scan the table.
    pub fn into_index(self, similarity: Option<Similarity>) -> Option<IndexOptions> {
        let mut identity = vec![TERM_FORMAT];
        self.encode(&mut identity);
        let is_text = self.analyzer.words.is_some();
        if is_text {
            identity.extend(WordAnalyzer::version());
        }
        if is_text || !self.analyzer.is_identity() && !self.analyzer.is_tokenizing() {
            for (major, minor, _) in [char::UNICODE_VERSION, unicode_normalization::UNICODE_VERSION]
            {
                identity.extend([major, minor]);
            }
        }
        let (kind, extractor): (_, Arc<dyn TermExtractor>) =
            match (similarity, &self.location, self.ty.unfrozen()) {
                (Some(similarity), ColumnLocation::Regular(_), &CqlType::Vector(_, dimension)) => {
                    identity.push(match similarity {
                        Similarity::Cosine => 0,
                        Similarity::DotProduct => 1,
                        Similarity::Euclidean => 2,
                    });
                    let extractor = VectorExtractor { reader: self, dimension };
                    (IndexKind::Vectors { dimension, similarity }, Arc::new(extractor))
                }
                (Some(_), ..) => return None,
                _ if is_text => (IndexKind::Text, Arc::new(self)),
                _ if self.is_partition_level() => (IndexKind::Partitions, Arc::new(self)),
                _ => (IndexKind::Rows, Arc::new(self)),
            };
        let id = IndexId(u64::from_be_bytes(*Md5::digest(identity).first_chunk()?));
        Some(IndexOptions { id, kind, extractor })
    }
}
