//! Assembles the rows of one Parquet file from its leaf columns.

use std::collections::VecDeque;
use std::sync::Arc;

use cql_lite::types::CqlType;
use cql_lite::types::duration::Duration;
use cql_lite::types::serialization::{CollectionBuilder, put_length_prefixed, put_vector_element};
use cql_lite::wire::ColumnSpec;
use helenus_platform::codec::Reader;
use parquet::column::reader::{ColumnReader, ColumnReaderImpl, get_column_reader};
use parquet::data_type::DataType;
use parquet::file::metadata::ParquetMetaData;

use super::pages::{CheckedPages, HeldBytes, PageFile};
use super::scalar::Scalar;
use super::schema::{self, Node, Shape};
use super::{FileError, Result, footer};
use crate::copy::record::{self, RECORD_BYTES_MAX};

const INCONSISTENT: FileError = FileError::Corrupt("the columns do not have the same rows");

/// A top-level column that is imported.
struct Column {
    name: String,
    node: Node,
    /// The index of its first leaf among those of the file.
    first_leaf: usize,
    /// Its leaves in the current row group.
    leaves: Vec<Leaf>,
}

/// Reads some columns of a file, row by row.
pub(super) struct FileReader {
    file: Arc<PageFile>,
    metadata: ParquetMetaData,
    columns: Vec<Column>,
    next_group: usize,
    /// The unread rows of the current row group.
    group_rows: usize,
}

impl FileReader {
    /// Matches `columns` with those of the file by name, and checks their types.
    pub(super) fn open(file: Arc<PageFile>, columns: &[ColumnSpec]) -> Result<Self> {
        let metadata = footer::read(&file.0)?;
        let descriptor = metadata.file_metadata().schema_descr();
        let fields = descriptor.root_schema().get_fields();
        let mut bound = Vec::new();
        for ColumnSpec { name, ty, .. } in columns {
            let index = fields.iter().position(|field| field.name() == name);
            let index = index.ok_or_else(|| FileError::MissingColumn(name.clone()))?;
            let node = schema::bind(&fields[index], ty).map_err(|error| error.in_column(name))?;
            let leaves = 0..descriptor.num_columns();
            let first_leaf =
                leaves.take_while(|leaf| descriptor.get_column_root_idx(*leaf) < index).count();
            bound.push(Column { name: name.clone(), node, first_leaf, leaves: Vec::new() });
        }
        Ok(FileReader { file, metadata, columns: bound, next_group: 0, group_rows: 0 })
    }

    /// Appends the next row to `out` as a binary record. Returns `false` at the end of the file.
    pub(super) fn read_row(&mut self, out: &mut Vec<u8>) -> Result<bool> {
        while self.group_rows == 0 {
            if !self.start_group()? {
                return Ok(false);
            }
        }
        self.group_rows -= 1;
        let mut bytes_left = RECORD_BYTES_MAX;
        let mut values = Vec::with_capacity(self.columns.len());
        for column in &mut self.columns {
            let value = column.read(&mut bytes_left);
            values.push(value.map_err(|error| error.in_column(&column.name))?);
        }
        record::write(out, values.iter().map(Option::as_deref));
        Ok(true)
    }

    /// Ends the current row group and opens the next. Returns `false` if there is none.
    fn start_group(&mut self) -> Result<bool> {
        for column in &mut self.columns {
            for mut leaf in column.leaves.drain(..) {
                if leaf.load_row()? {
                    return Err(INCONSISTENT);
                }
            }
        }
        let Some(group) = self.metadata.row_groups().get(self.next_group) else { return Ok(false) };
        self.next_group += 1;
        self.group_rows = usize::try_from(group.num_rows()).map_err(|_| INCONSISTENT)?;
        // The columns of an empty row group need not have valid offsets.
        if self.group_rows == 0 && group.columns().iter().all(|chunk| chunk.num_values() == 0) {
            return Ok(true);
        }
        let held = HeldBytes::default();
        for column in &mut self.columns {
            for leaf in column.node.leaves.clone() {
                let chunk = group.columns().get(column.first_leaf + leaf).ok_or(INCONSISTENT)?;
                let pages =
                    CheckedPages::new(self.file.clone(), chunk, self.group_rows, held.clone())?;
                let reader = get_column_reader(chunk.column_descr_ptr(), Box::new(pages));
                column.leaves.push(Leaf { reader, row: LeafRow::default() });
            }
        }
        Ok(true)
    }
}

impl Column {
    fn read(&mut self, bytes_left: &mut usize) -> Result<Option<Vec<u8>>> {
        for leaf in &mut self.leaves {
            if !leaf.load_row()? {
                return Err(INCONSISTENT);
            }
        }
        let value = Assembler { leaves: &mut self.leaves, bytes_left }.value(&self.node)?;
        if !self.leaves.iter().all(|leaf| leaf.row.is_consumed()) {
            return Err(INCONSISTENT);
        }
        Ok(value)
    }
}

struct Leaf {
    reader: ColumnReader,
    row: LeafRow,
}

/// The levels and values that one row has in one leaf column.
#[derive(Default)]
struct LeafRow {
    definitions: Vec<i16>,
    repetitions: Vec<i16>,
    /// The index of the next level.
    position: usize,
    /// The remaining values. A null or an empty collection has levels, but no value.
    values: VecDeque<Scalar>,
}

impl Leaf {
    /// Reads the next row. Returns `false` at the end of the row group.
    fn load_row(&mut self) -> Result<bool> {
        let row = &mut self.row;
        match &mut self.reader {
            ColumnReader::BoolColumnReader(reader) => row.load(reader, Scalar::Boolean),
            ColumnReader::Int32ColumnReader(reader) => {
                row.load(reader, |value| Scalar::Integer(i64::from(value)))
            }
            ColumnReader::Int64ColumnReader(reader) => row.load(reader, Scalar::Integer),
            ColumnReader::Int96ColumnReader(reader) => {
                row.load(reader, |value| Scalar::Integer(value.to_millis()))
            }
            ColumnReader::FloatColumnReader(reader) => row.load(reader, Scalar::Float),
            ColumnReader::DoubleColumnReader(reader) => row.load(reader, Scalar::Double),
            ColumnReader::ByteArrayColumnReader(reader) => row.load(reader, Scalar::Bytes),
            ColumnReader::FixedLenByteArrayColumnReader(reader) => {
                row.load(reader, |value| Scalar::Bytes(value.into()))
            }
        }
    }
}

impl LeafRow {
    fn load<T: DataType>(
        &mut self,
        reader: &mut ColumnReaderImpl<T>,
        to_scalar: fn(T::T) -> Scalar,
    ) -> Result<bool> {
        self.definitions.clear();
        self.repetitions.clear();
        self.position = 0;
        let mut values = Vec::new();
        let definitions = Some(&mut self.definitions);
        let repetitions = Some(&mut self.repetitions);
        let (_, _, levels) = reader.read_records(1, definitions, repetitions, &mut values)?;
        // Levels that can only be zero are not stored.
        self.definitions.resize(levels, 0);
        self.values.extend(values.into_iter().map(to_scalar));
        Ok(levels > 0)
    }

    fn is_consumed(&self) -> bool {
        self.position == self.definitions.len() && self.values.is_empty()
    }
}

/// Builds the value of one column in one row.
struct Assembler<'a> {
    leaves: &'a mut [Leaf],
    /// The size by which the row may still grow. Dictionaries let a small file have huge rows.
    bytes_left: &'a mut usize,
}

impl Assembler<'_> {
    fn value(&mut self, node: &Node) -> Result<Option<Vec<u8>>> {
        self.charge(size_of::<i32>())?;
        let first = &mut self.leaves[node.leaves.start].row;
        let definition = *first.definitions.get(first.position).ok_or(INCONSISTENT)?;
        if definition < node.definition {
            self.skip(node);
            return Ok(None);
        }
        let bytes = match &node.shape {
            Shape::Leaf(kind) => {
                first.position += 1;
                let bytes =
                    kind.convert(&first.values.pop_front().ok_or(INCONSISTENT)?, &node.ty)?;
                self.charge(bytes.len())?;
                bytes
            }
            Shape::Repeated { repetition, children } => {
                let is_empty = definition == node.definition;
                self.collection(node, children, *repetition, is_empty)?
            }
            Shape::Struct(fields) => self.structure(&node.ty, fields)?,
        };
        Ok(Some(bytes))
    }

    fn charge(&mut self, bytes: usize) -> Result<()> {
        let left = self.bytes_left.checked_sub(bytes);
        *self.bytes_left = left.ok_or(FileError::TooLarge("the row exceeds 256 MiB"))?;
        Ok(())
    }

    /// Passes the one level that a null or an empty collection has in each of its leaves.
    fn skip(&mut self, node: &Node) {
        for leaf in &mut self.leaves[node.leaves.clone()] {
            leaf.row.position += 1;
        }
    }

    fn collection(
        &mut self,
        node: &Node,
        children: &[Node],
        repetition: i16,
        is_empty: bool,
    ) -> Result<Vec<u8>> {
        let mut elements = Vec::new();
        if is_empty {
            self.skip(node);
        }
        let mut has_entry = !is_empty;
        while has_entry {
            for child in children {
                elements.push(self.value(child)?.ok_or(FileError::NullElement)?);
            }
            let first = &self.leaves[node.leaves.start].row;
            has_entry = first.repetitions.get(first.position) == Some(&repetition);
        }
        if let CqlType::Vector(element_type, dimension) = &node.ty {
            if elements.len() != *dimension {
                let value = format!("a list of length {}", elements.len());
                return Err(FileError::OutOfRange { value, ty: node.ty.clone() });
            }
            let mut vector = Vec::new();
            for element in &elements {
                put_vector_element(&mut vector, element_type, element);
            }
            return Ok(vector);
        }
        let mut builder = CollectionBuilder::new();
        for entry in elements.chunks_exact(children.len()) {
            match entry {
                [key, value] => builder.entry(key, value),
                _ => builder.element(&entry[0]),
            }
        }
        Ok(builder.finish())
    }

    fn structure(&mut self, ty: &CqlType, fields: &[Option<Node>]) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for field in fields {
            let value = match field {
                Some(node) => self.value(node)?,
                None => None,
            };
            if *ty == CqlType::Duration {
                bytes.extend(value.ok_or(FileError::NullElement)?);
            } else {
                put_length_prefixed(&mut bytes, value.as_deref());
            }
        }
        if *ty == CqlType::Duration {
            let mut reader = Reader::new(&bytes);
            let duration = Duration::new(reader.i32_be()?, reader.i32_be()?, reader.i64_be()?);
            return Ok(duration?.to_bytes());
        }
        Ok(bytes)
    }
}
