//! Splits rows into leaf columns, and writes them in row groups of bounded size.

use std::fs::File;
use std::sync::Arc;

use bytes::Bytes;
use cql_lite::types::calendar::DATE_EPOCH;
use cql_lite::types::duration::Duration;
use cql_lite::types::serialization::{
    list_elements, map_elements, tuple_components, vector_elements,
};
use cql_lite::types::{CqlType, Value, decode};
use cql_lite::wire::ColumnSpec;
use parquet::basic::{Compression, Repetition};
use parquet::column::writer::{ColumnWriter, ColumnWriterImpl};
use parquet::data_type::{ByteArray, DataType};
use parquet::file::properties::WriterProperties;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::Type;

use super::schema::{self, Node, Shape};
use super::{FileError, Result};
use crate::copy::output::Output;
use crate::copy::record;
use crate::error::ShellError;

/// The buffered bytes at which a row group is written.
const ROW_GROUP_BYTES: usize = 32 << 20;

struct Column {
    name: String,
    node: Node,
    leaves: Vec<LeafBuffer>,
}

/// The levels and values of a leaf column in the current row group.
#[derive(Default)]
struct LeafBuffer {
    definitions: Vec<i16>,
    repetitions: Vec<i16>,
    /// The concatenated values of the physical type. Numbers are big-endian.
    bytes: Vec<u8>,
    /// The size of each value.
    lengths: Vec<u32>,
}

/// Writes binary records to a Parquet file, which is unreadable until it is finished.
pub(in crate::copy) struct ParquetWriter {
    name: String,
    file: SerializedFileWriter<File>,
    columns: Vec<Column>,
}

impl ParquetWriter {
    pub(in crate::copy) fn new(
        name: &str,
        file: File,
        columns: &[ColumnSpec],
    ) -> Result<Self, ShellError> {
        Self::create(name, file, columns).map_err(|error| error.in_file(name))
    }

    fn create(name: &str, file: File, specs: &[ColumnSpec]) -> Result<Self> {
        let mut fields = Vec::new();
        let mut columns = Vec::new();
        for spec in specs {
            let field = schema::field(&spec.name, &spec.ty, Repetition::OPTIONAL)?;
            let node = schema::bind(&field, &spec.ty)?;
            let leaves = node.leaves.clone().map(|_| LeafBuffer::default()).collect();
            columns.push(Column { name: spec.name.clone(), node, leaves });
            fields.push(field);
        }
        let root = Type::group_type_builder("schema").with_fields(fields).build()?;
        let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
        let file = SerializedFileWriter::new(file, Arc::new(root), Arc::new(properties))?;
        Ok(ParquetWriter { name: name.to_owned(), file, columns })
    }

    fn write_records(&mut self, mut records: &[u8], count: u64) -> Result<()> {
        for _ in 0..count {
            let (length, values) = record::read(records, self.columns.len());
            records = &records[length..];
            for (column, value) in self.columns.iter_mut().zip(values) {
                let result = shred(&column.node, value, 0, &mut column.leaves);
                result.map_err(|error| error.in_column(&column.name))?;
            }
            if self.buffered_bytes() >= ROW_GROUP_BYTES {
                self.write_row_group()?;
            }
        }
        Ok(())
    }

    fn buffered_bytes(&self) -> usize {
        self.columns.iter().flat_map(|column| &column.leaves).map(LeafBuffer::size).sum()
    }

    fn write_row_group(&mut self) -> Result<()> {
        let mut group = self.file.next_row_group()?;
        for leaf in self.columns.iter_mut().flat_map(|column| &mut column.leaves) {
            let writer = group.next_column()?;
            let mut writer = writer.ok_or(FileError::Corrupt("the schema lacks a column"))?;
            std::mem::take(leaf).write(writer.untyped())?;
            writer.close()?;
        }
        group.close()?;
        Ok(())
    }

    fn write_footer(&mut self) -> Result<()> {
        if self.buffered_bytes() > 0 {
            self.write_row_group()?;
        }
        self.file.finish()?;
        Ok(())
    }
}

impl Output for ParquetWriter {
    fn write(&mut self, records: &[u8], count: u64) -> Result<(), ShellError> {
        self.write_records(records, count).map_err(|error| error.in_file(&self.name))
    }

    fn finish(&mut self) -> Result<(), ShellError> {
        self.write_footer().map_err(|error| error.in_file(&self.name))
    }
}

/// Appends a value to the leaves of `node`. `repetition` is the level of its first entry in each.
fn shred(
    node: &Node,
    value: Option<&[u8]>,
    repetition: i16,
    leaves: &mut [LeafBuffer],
) -> Result<()> {
    let Some(bytes) = value else {
        push_levels(node, node.definition - 1, repetition, leaves);
        return Ok(());
    };
    match &node.shape {
        Shape::Leaf(_) => {
            push_levels(node, node.definition, repetition, leaves);
            leaves[node.leaves.start].push_value(&node.ty, bytes)?;
        }
        Shape::Repeated { repetition: next_repetition, children } => {
            let elements = match &node.ty {
                CqlType::Vector(element, dimension) => vector_elements(bytes, element, *dimension)?,
                CqlType::Map(..) => map_elements(bytes)?.collect::<Result<_, _>>()?,
                _ => list_elements(bytes)?.collect::<Result<_, _>>()?,
            };
            if elements.is_empty() {
                push_levels(node, node.definition, repetition, leaves);
            }
            for (index, entry) in elements.chunks(children.len()).enumerate() {
                let repetition = if index == 0 { repetition } else { *next_repetition };
                for (child, element) in children.iter().zip(entry) {
                    shred(child, Some(*element), repetition, leaves)?;
                }
            }
        }
        Shape::Struct(fields) if node.ty == CqlType::Duration => {
            let Duration { months, days, nanoseconds } = Duration::from_bytes(bytes)?;
            let parts: [&[u8]; 3] =
                [&months.to_be_bytes(), &days.to_be_bytes(), &nanoseconds.to_be_bytes()];
            for (field, part) in fields.iter().flatten().zip(parts) {
                shred(field, Some(part), repetition, leaves)?;
            }
        }
        Shape::Struct(fields) => {
            let components = tuple_components(bytes, fields.len())?;
            for (field, component) in fields.iter().flatten().zip(components) {
                shred(field, component, repetition, leaves)?;
            }
        }
    }
    Ok(())
}

fn push_levels(node: &Node, definition: i16, repetition: i16, leaves: &mut [LeafBuffer]) {
    for leaf in &mut leaves[node.leaves.clone()] {
        leaf.definitions.push(definition);
        leaf.repetitions.push(repetition);
    }
}

impl LeafBuffer {
    fn size(&self) -> usize {
        let levels = self.definitions.len() + self.repetitions.len();
        self.bytes.len() + levels * size_of::<i16>() + self.lengths.len() * size_of::<u32>()
    }

    fn push_value(&mut self, ty: &CqlType, bytes: &[u8]) -> Result<()> {
        let start = self.bytes.len();
        let out = &mut self.bytes;
        if ty.is_empty_meaningful() {
            out.extend_from_slice(bytes);
        } else {
            match decode(ty, bytes)? {
                Value::Empty
                    if matches!(ty, CqlType::Varint | CqlType::Decimal | CqlType::Inet) => {}
                Value::Empty => return Err(FileError::EmptyValue(ty.clone())),
                Value::Tinyint(value) => out.extend(i32::from(value).to_be_bytes()),
                Value::Smallint(value) => out.extend(i32::from(value).to_be_bytes()),
                Value::Date(date) => out.extend(date.wrapping_sub(DATE_EPOCH).to_be_bytes()),
                Value::Varint(value) => out.extend(value.to_string().into_bytes()),
                Value::Decimal(value) => out.extend(value.to_string().into_bytes()),
                Value::Inet(address) => out.extend(address.to_string().into_bytes()),
                _ => out.extend_from_slice(bytes),
            }
        }
        self.lengths.push((self.bytes.len() - start) as u32);
        Ok(())
    }

    fn write(mut self, writer: &mut ColumnWriter<'_>) -> Result<()> {
        match writer {
            ColumnWriter::BoolColumnWriter(writer) => self.write_fixed(writer, |[byte]| byte != 0),
            ColumnWriter::Int32ColumnWriter(writer) => self.write_fixed(writer, i32::from_be_bytes),
            ColumnWriter::Int64ColumnWriter(writer) => self.write_fixed(writer, i64::from_be_bytes),
            ColumnWriter::FloatColumnWriter(writer) => self.write_fixed(writer, f32::from_be_bytes),
            ColumnWriter::DoubleColumnWriter(writer) => {
                self.write_fixed(writer, f64::from_be_bytes)
            }
            ColumnWriter::FixedLenByteArrayColumnWriter(writer) => {
                self.write_fixed(writer, |uuid: [u8; 16]| uuid.to_vec().into())
            }
            ColumnWriter::ByteArrayColumnWriter(writer) => {
                let mut bytes = Bytes::from(std::mem::take(&mut self.bytes));
                let mut values = Vec::with_capacity(self.lengths.len());
                for length in &self.lengths {
                    values.push(ByteArray::from(bytes.split_to(*length as usize)));
                }
                writer.write_batch(&values, Some(&self.definitions), Some(&self.repetitions))?;
                Ok(())
            }
            ColumnWriter::Int96ColumnWriter(_) => Err(FileError::Corrupt("no type maps to INT96")),
        }
    }

    fn write_fixed<T: DataType, const N: usize>(
        &self,
        writer: &mut ColumnWriterImpl<'_, T>,
        from_bytes: fn([u8; N]) -> T::T,
    ) -> Result<()> {
        let values: Vec<T::T> = self.bytes.as_chunks().0.iter().copied().map(from_bytes).collect();
        writer.write_batch(&values, Some(&self.definitions), Some(&self.repetitions))?;
        Ok(())
    }
}
