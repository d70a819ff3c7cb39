//! Parquet files for COPY, on the column readers and writers of the `parquet` crate.
//!
//! Rows are exchanged with the rest of COPY as [binary records](super::record). A
//! [`Node`](schema::Node) tree pairs a CQL type with a Parquet field. The writer follows it to
//! split values into columns with definition and repetition levels, and the reader to reassemble
//! them (Melnik et al., "Dremel", VLDB 2010).
//!
//! The `parquet` crate allocates what a file's headers ask for, so [`footer`] and [`pages`] check
//! them first.

mod footer;
mod pages;
mod reader;
mod scalar;
mod schema;
mod source;
mod writer;

use std::io;

use cql_lite::types::{CqlType, ValueError};
use helenus_platform::codec::CodecError;
use parquet::errors::ParquetError;

use super::error::CopyError;
use crate::error::ShellError;
pub(super) use source::ParquetSource;
pub(super) use writer::ParquetWriter;

type Result<T, E = FileError> = std::result::Result<T, E>;

/// The reason why a Parquet file cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Parquet(#[from] ParquetError),
    #[error("this is not a Parquet file, or it is truncated or encrypted")]
    NotParquet,
    #[error("the file is corrupt: {0}")]
    Corrupt(&'static str),
    #[error("the file is corrupt: {0}")]
    Codec(#[from] CodecError),
    #[error("{0}; if the file is intact, write it again with smaller pages, rows or row groups")]
    TooLarge(&'static str),
    #[error("{0} compression is not supported; write the file with Snappy, Zstandard or gzip")]
    Compression(String),
    #[error("the file has no column {0}")]
    MissingColumn(String),
    #[error("the file has column {0} twice; name one in SKIPCOLS")]
    RepeatedColumn(String),
    #[error("the Parquet type {found} cannot be imported as {expected}")]
    Mismatch { found: String, expected: CqlType },
    #[error("{ty} has no field {field}")]
    UnknownField { ty: CqlType, field: String },
    #[error("{value} is not a valid {ty}")]
    OutOfRange { value: String, ty: CqlType },
    #[error("null is not allowed inside a collection or duration")]
    NullElement,
    #[error("Parquet cannot represent a zero-length {0}; use JSON Lines, or omit the column")]
    EmptyValue(CqlType),
    #[error(transparent)]
    Value(#[from] ValueError),
    #[error("column {0}: {1}")]
    Column(String, Box<FileError>),
    #[error("row {0}: {1}")]
    Row(u64, Box<FileError>),
}

impl FileError {
    fn in_column(self, name: &str) -> Self {
        FileError::Column(name.to_owned(), Box::new(self))
    }

    fn in_file(self, name: &str) -> ShellError {
        CopyError::Parquet { name: name.to_owned(), cause: Box::new(self) }.into()
    }
}
