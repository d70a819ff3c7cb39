//! A column block: the rows of a row block, split into one sequence per field.
//!
//! A row's *shape* is its flags, with the id and the flags of each cell. It says which columns are
//! missing, so there are no bitmaps of nulls. The prototype splits only rows whose cells are live
//! and have the row's timestamp.
//!
//! ```text
//! block   := varint rows, varint partitions, varint shapes, shape*, section*
//! section := varint length, sequence
//! ```
//!
//! The sections are each row's shape number, the keys, the rows per partition, the positions, the
//! write timestamps, and then the values of each column id.

use crate::bytes::{Reader, put_section, put_string, put_varint};
use crate::rows::{Row, RowBlockBuilder};
use crate::strings::{self, Strings};
use crate::text::Codec;
use crate::{Candidate, integers};

const LIVENESS: u8 = 0x01;
const SAME_TIMESTAMP: u8 = 0x01;
const FIRST_VALUE_SECTION: usize = 5;

/// Passes the column id and value of each cell to `visit`, and returns the row's timestamp.
#[inline]
pub fn split_row<'a>(row: &'a [u8], mut visit: impl FnMut(usize, &'a [u8])) -> i64 {
    let mut reader = Reader(row);
    assert_eq!(reader.u8(), LIVENESS);
    let timestamp = i64::from_le_bytes(reader.array());
    assert_eq!(reader.signed(), 0);
    let mut column = 0;
    while !reader.0.is_empty() {
        column += reader.length();
        assert_eq!(reader.u8(), SAME_TIMESTAMP);
        visit(column, reader.string());
    }
    timestamp
}

pub fn encode(candidate: &Candidate, codec: &Codec, rows: &[Row]) -> Vec<u8> {
    // Here, a shape is just a set of column ids.
    let mut shapes: Vec<u64> = Vec::new();
    let mut shape_numbers = Vec::with_capacity(rows.len());
    let mut timestamps = Vec::with_capacity(rows.len());
    let mut columns: Vec<Vec<&[u8]>> = Vec::new();
    for row in rows {
        let mut shape = 0;
        timestamps.push(split_row(&row.bytes, |column, value| {
            shape |= 1 << column;
            columns.resize_with(columns.len().max(column + 1), || Vec::with_capacity(rows.len()));
            columns[column].push(value);
        }));
        let number = shapes.iter().position(|other| *other == shape).unwrap_or(shapes.len());
        if number == shapes.len() {
            shapes.push(shape);
        }
        shape_numbers.push(number as i64);
    }
    let partitions = rows.chunk_by(|a, b| a.key == b.key);
    let (keys, row_counts): (Vec<&[u8]>, Vec<i64>) =
        partitions.map(|rows| (&rows[0].key[..], rows.len() as i64)).unzip();
    let positions: Vec<&[u8]> = rows.iter().map(|row| &row.position[..]).collect();

    let mut out = Vec::with_capacity(8 << 10);
    for count in [rows.len(), keys.len(), shapes.len()] {
        put_varint(&mut out, count as u64);
    }
    for shape in shapes {
        put_varint(&mut out, shape);
    }
    let without_dictionary = &Candidate { dictionary: false, ..*candidate };
    put_section(&mut out, |out| integers::encode(candidate, &shape_numbers, out));
    put_section(&mut out, |out| strings::encode(without_dictionary, codec, &keys, out));
    put_section(&mut out, |out| integers::encode(candidate, &row_counts, out));
    put_section(&mut out, |out| strings::encode(candidate, codec, &positions, out));
    put_section(&mut out, |out| integers::encode(candidate, &timestamps, out));
    for values in &columns {
        if values.is_empty() {
            out.push(0);
        } else {
            put_section(&mut out, |out| strings::encode(candidate, codec, values, out));
        }
    }
    out
}

/// A block of which only the shapes have been decoded.
pub struct ColumnBlock<'a> {
    candidate: &'a Candidate,
    codec: &'a Codec,
    partition_count: usize,
    /// The shape of each row.
    pub shapes: Vec<u64>,
    sections: Vec<&'a [u8]>,
}

/// All sequences of a block.
struct Columns {
    keys: Strings,
    row_counts: Vec<i64>,
    positions: Strings,
    timestamps: Vec<i64>,
    values: Vec<Option<Strings>>,
}

fn count_values(shapes: &[u64], column: usize) -> usize {
    shapes.iter().map(|shape| (shape >> column & 1) as usize).sum()
}

impl<'a> ColumnBlock<'a> {
    pub fn parse(candidate: &'a Candidate, codec: &'a Codec, bytes: &'a [u8]) -> ColumnBlock<'a> {
        let mut reader = Reader(bytes);
        let [row_count, partition_count, shape_count] = [(); 3].map(|()| reader.length());
        let distinct: Vec<u64> = (0..shape_count).map(|_| reader.varint()).collect();
        let mut sections = Vec::with_capacity(32);
        while !reader.0.is_empty() {
            sections.push(reader.string());
        }
        let numbers = integers::decode(candidate, &mut Reader(sections[0]), row_count);
        let shapes = numbers.into_iter().map(|number| distinct[number as usize]).collect();
        ColumnBlock { candidate, codec, partition_count, shapes, sections }
    }

    fn strings(&self, section: usize, count: usize) -> Strings {
        strings::decode(self.candidate, self.codec, &mut Reader(self.sections[section]), count)
    }

    /// Returns the values of a column in the rows that have one.
    pub fn values(&self, column: usize) -> Option<Strings> {
        let count = count_values(&self.shapes, column);
        (count > 0).then(|| self.strings(FIRST_VALUE_SECTION + column, count))
    }

    /// Returns the value of an integer column in every row, or `missing`.
    pub fn numbers(&self, column: usize, missing: i64) -> Vec<i64> {
        let count = count_values(&self.shapes, column);
        if count == 0 {
            return vec![missing; self.shapes.len()];
        }
        let reader = &mut Reader(self.sections[FIRST_VALUE_SECTION + column]);
        let numbers = strings::decode_numbers(self.candidate, reader, count);
        if count == self.shapes.len() {
            return numbers;
        }
        let mut present = numbers.into_iter();
        let next = |shape: &u64| match shape >> column & 1 {
            1 => present.next().unwrap(),
            _ => missing,
        };
        self.shapes.iter().map(next).collect()
    }

    /// Returns the key, position, timestamp and values of one row. It does not search for it.
    pub fn row(&self, index: usize) -> (Vec<u8>, Vec<u8>, i64, Vec<Vec<u8>>) {
        let section = |number: usize| Reader(self.sections[number]);
        let string = |number, count, index| {
            strings::decode_one(self.candidate, self.codec, &mut section(number), count, index)
        };
        let mut rows = 0;
        let row_counts = integers::decode(self.candidate, &mut section(2), self.partition_count);
        let partition = row_counts.into_iter().position(|count| {
            rows += count as usize;
            rows > index
        });
        let key = string(1, self.partition_count, partition.unwrap());
        let position = string(3, self.shapes.len(), index);
        let timestamp =
            integers::decode_one(self.candidate, &mut section(4), self.shapes.len(), index);
        let mut values = Vec::new();
        for column in (0..64).filter(|column| self.shapes[index] >> column & 1 == 1) {
            let rank = count_values(&self.shapes[..index], column);
            let count = rank + count_values(&self.shapes[index..], column);
            values.push(string(FIRST_VALUE_SECTION + column, count, rank));
        }
        (key, position, timestamp, values)
    }

    fn decode_all(&self) -> Columns {
        let integers = |section: usize, count| {
            integers::decode(self.candidate, &mut Reader(self.sections[section]), count)
        };
        let column_count = self.sections.len() - FIRST_VALUE_SECTION;
        Columns {
            keys: self.strings(1, self.partition_count),
            row_counts: integers(2, self.partition_count),
            positions: self.strings(3, self.shapes.len()),
            timestamps: integers(4, self.shapes.len()),
            values: (0..column_count).map(|column| self.values(column)).collect(),
        }
    }

    /// Returns the row block that has the same rows.
    pub fn to_row_block(&self, bytes: usize) -> Vec<u8> {
        let columns = self.decode_all();
        let mut builder = RowBlockBuilder::default();
        builder.bytes.reserve(2 * bytes);
        let mut next_values = vec![0; columns.values.len()];
        let mut rows = self.shapes.iter().zip(&columns.timestamps).enumerate();
        let mut row = Vec::new();
        for (partition, count) in columns.row_counts.iter().enumerate() {
            builder.start_partition(columns.keys.get(partition));
            for (index, (shape, timestamp)) in rows.by_ref().take(*count as usize) {
                row.clear();
                row.push(LIVENESS);
                row.extend(timestamp.to_le_bytes());
                row.push(0);
                let mut remaining = *shape;
                let mut previous = 0;
                while remaining != 0 {
                    let column = remaining.trailing_zeros() as usize;
                    remaining &= remaining - 1;
                    row.extend([(column - previous) as u8, SAME_TIMESTAMP]);
                    previous = column;
                    let values = columns.values[column].as_ref().unwrap();
                    put_string(&mut row, values.get(next_values[column]));
                    next_values[column] += 1;
                }
                builder.start_row(columns.positions.get(index));
                put_string(&mut builder.bytes, &row);
            }
        }
        builder.finish()
    }
}
