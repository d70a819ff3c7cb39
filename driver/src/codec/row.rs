//! Conversions of rows, and of tuples and user-defined types, which have the same encoding.

use std::collections::{BTreeMap, HashMap};

use super::wire::{put_cell, put_element, take_cell, take_field};
use super::{
    ColumnSpec, ColumnType, ConversionError, DeserializeValue, Result, SerializeValue, Serialized,
    non_null,
};

/// The values of a statement's bind markers.
///
/// A tuple, array, slice or `Vec` binds by position. A map, or a struct that derives this trait,
/// binds by name. `()` has no values.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a list of values to bind",
    note = "write one value as `(value,)` and none as `()`; a struct can derive `SerializeRow`"
)]
pub trait SerializeRow {
    /// Writes one value for each marker.
    ///
    /// # Errors
    /// Fails if the values do not match the markers.
    fn serialize_row(&self, row: &mut RowWriter<'_>) -> Result<()>;

    /// Returns `true` if there are no values, so that the statement need not be prepared.
    fn has_no_values(&self) -> bool {
        false
    }
}

/// A row of a result, which may borrow from that result for `'a`.
///
/// A tuple reads by position, and a struct that derives this trait reads by name.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a row",
    note = "read one column as `({Self},)` or with `scalar`; a struct can derive `DeserializeRow`"
)]
pub trait DeserializeRow<'a>: Sized {
    /// Checks the type of every column that will be read, once for each page of a result.
    ///
    /// # Errors
    /// Fails if the columns do not match this type.
    fn check_columns(columns: &[ColumnSpec]) -> Result<()>;

    /// Reads a row whose columns have passed [`Self::check_columns`].
    ///
    /// # Errors
    /// Fails if this type cannot hold one of the values.
    fn deserialize_row(row: &mut RowReader<'a>) -> Result<Self>;
}

type NamedValue<'a> = (&'a str, &'a dyn SerializeValue);

/// Collects the values of a statement, in the order of its markers.
#[derive(Debug)]
pub struct RowWriter<'a> {
    markers: &'a [ColumnSpec],
    count: usize,
    out: &'a mut Vec<u8>,
}

impl<'a> RowWriter<'a> {
    pub(crate) fn write(
        values: &impl SerializeRow,
        markers: &'a [ColumnSpec],
        out: &'a mut Vec<u8>,
    ) -> Result<()> {
        let mut writer = Self { markers, count: 0, out };
        values.serialize_row(&mut writer)?;
        if writer.count != markers.len() {
            return Err(wrong_count("the statement's markers", markers, writer.count));
        }
        Ok(())
    }

    /// Binds the next marker.
    ///
    /// # Errors
    /// Fails if the marker's type cannot hold the value.
    pub fn push(&mut self, value: &(impl SerializeValue + ?Sized)) -> Result<()> {
        // `write` reports surplus values, once it knows their number.
        if let Some(marker) = self.markers.get(self.count) {
            put_cell(value, &marker.ty, self.out)
                .map_err(|error| error.binding(value.rust_type(), marker))?;
        }
        self.count += 1;
        Ok(())
    }

    /// Binds all markers by name. Markers of the same name get the same value.
    ///
    /// # Errors
    /// Fails like [`Self::push`], or if a marker has no value or a value has no marker.
    pub fn push_named(&mut self, values: &[NamedValue<'_>]) -> Result<()> {
        for (index, marker) in self.markers.iter().enumerate() {
            let Some((_, value)) = find(values, index, |(name, _)| *name == marker.name) else {
                return Err(ConversionError::new(format!("no value is named `{}`", marker.name)));
            };
            self.push(*value)?;
        }
        check_all_used(values, self.markers, "the statement has no marker")
    }
}

/// Tries `likely_index` first, because structs usually list their fields in the order of the CQL.
fn find<T>(items: &[T], likely_index: usize, is_match: impl Fn(&&T) -> bool) -> Option<&T> {
    items.get(likely_index).into_iter().chain(items).find(is_match)
}

fn check_all_used(values: &[NamedValue<'_>], columns: &[ColumnSpec], problem: &str) -> Result<()> {
    for (index, (name, _)) in values.iter().enumerate() {
        if find(columns, index, |column| column.name == *name).is_none() {
            return Err(ConversionError::new(format!("{problem} `{name}`")));
        }
    }
    Ok(())
}

fn wrong_count(subject: &str, columns: &[ColumnSpec], found: usize) -> ConversionError {
    let names: Vec<_> = columns.iter().map(ColumnSpec::name).collect();
    let count = names.len();
    let plural = if count == 1 { "" } else { "s" };
    let names = names.join(", ");
    ConversionError::new(format!("{subject} ({names}) need {count} value{plural}, not {found}"))
}

/// Returns the fields of a user-defined type.
///
/// # Errors
/// Fails if `ty` is another type.
pub fn udt_fields(ty: &ColumnType) -> Result<&[ColumnSpec]> {
    match ty {
        ColumnType::Udt(udt) => Ok(&udt.fields),
        _ => Err(ConversionError::wrong_type()),
    }
}

/// Appends a value of a user-defined type. Fields without a value are null.
///
/// # Errors
/// Fails if a value has no field, or does not match its type.
pub fn serialize_udt(
    values: &[NamedValue<'_>],
    ty: &ColumnType,
    out: &mut Vec<u8>,
) -> Result<Serialized> {
    let fields = udt_fields(ty)?;
    check_all_used(values, fields, "the type has no field")?;
    let mut end = out.len();
    for (index, field) in fields.iter().enumerate() {
        let Some((_, value)) = find(values, index, |(name, _)| *name == field.name) else {
            put_element(&None::<bool>, &field.ty, out)?;
            continue;
        };
        put_element(*value, &field.ty, out)
            .map_err(|error| error.binding(value.rust_type(), field))?;
        end = out.len();
    }
    // Without trailing nulls, a struct has the same bytes before and after `ALTER TYPE … ADD`.
    out.truncate(end);
    Ok(Serialized::Value)
}

fn check_column<'a, T: DeserializeValue<'a>>(column: &ColumnSpec) -> Result<()> {
    T::check_type(&column.ty).map_err(|error| error.reading::<T>(column))
}

/// Checks that the column `name` can be read as a `T`.
///
/// # Errors
/// Fails if the column is missing, ambiguous or of another type.
pub fn check_named<'a, T: DeserializeValue<'a>>(columns: &[ColumnSpec], name: &str) -> Result<()> {
    let mut matching = columns.iter().filter(|column| column.name == name);
    let column = matching.next().ok_or_else(|| ConversionError::missing(name))?;
    if matching.next().is_some() {
        return Err(ConversionError::new(format!("the result has several columns `{name}`")));
    }
    check_column::<T>(column)
}

/// Reads the columns of a row, or the fields of a user-defined type, in order.
#[derive(Clone, Debug)]
pub struct RowReader<'a> {
    columns: &'a [ColumnSpec],
    bytes: &'a [u8],
    is_udt: bool,
}

impl<'a> RowReader<'a> {
    #[inline]
    pub(crate) fn new(columns: &'a [ColumnSpec], bytes: &'a [u8]) -> Self {
        Self { columns, bytes, is_udt: false }
    }

    /// Starts to read a value of a user-defined type.
    ///
    /// # Errors
    /// Fails if the value is null or of another type.
    pub fn udt(ty: &'a ColumnType, bytes: Option<&'a [u8]>) -> Result<Self> {
        Ok(Self { columns: udt_fields(ty)?, bytes: non_null(bytes)?, is_udt: true })
    }

    /// Returns the column that is read next, if any.
    #[inline]
    #[must_use]
    pub fn peek(&self) -> Option<&'a ColumnSpec> {
        self.columns.first()
    }

    /// Reads the next column, whose type must have passed [`DeserializeValue::check_type`].
    ///
    /// # Errors
    /// Fails if no column is left, or if `T` cannot hold the value.
    pub fn read<T: DeserializeValue<'a>>(&mut self) -> Result<T> {
        let (column, bytes) = self.read_bytes()?;
        T::deserialize_value(&column.ty, bytes).map_err(|error| error.reading::<T>(column))
    }

    /// Reads the next column without decoding it. `None` is null.
    ///
    /// # Errors
    /// Fails if no column is left.
    #[inline]
    pub fn read_bytes(&mut self) -> Result<(&'a ColumnSpec, Option<&'a [u8]>)> {
        let Some(column) = self.columns.split_off_first() else {
            return Err(ConversionError::new("the row has no more columns"));
        };
        let bytes =
            if self.is_udt { take_field(&mut self.bytes)? } else { take_cell(&mut self.bytes)? };
        Ok((column, bytes))
    }

    /// Skips the unread columns, and returns the bytes after the row.
    #[inline]
    pub(crate) fn finish(mut self) -> Result<&'a [u8]> {
        while self.peek().is_some() {
            self.read_bytes()?;
        }
        Ok(self.bytes)
    }
}

/// Leaves the row undecoded.
impl<'a> DeserializeRow<'a> for RowReader<'a> {
    fn check_columns(_: &[ColumnSpec]) -> Result<()> {
        Ok(())
    }

    fn deserialize_row(row: &mut RowReader<'a>) -> Result<Self> {
        Ok(row.clone())
    }
}

impl SerializeRow for () {
    fn serialize_row(&self, _: &mut RowWriter<'_>) -> Result<()> {
        Ok(())
    }

    fn has_no_values(&self) -> bool {
        true
    }
}

impl<T: SerializeRow + ?Sized> SerializeRow for &T {
    fn serialize_row(&self, row: &mut RowWriter<'_>) -> Result<()> {
        T::serialize_row(self, row)
    }

    fn has_no_values(&self) -> bool {
        T::has_no_values(self)
    }
}

macro_rules! bind_by_position {
    ($sequence:ty $(, $length:ident)?) => {
        impl<T: SerializeValue, $(const $length: usize)?> SerializeRow for $sequence {
            fn serialize_row(&self, row: &mut RowWriter<'_>) -> Result<()> {
                for value in self {
                    row.push(value)?;
                }
                Ok(())
            }

            fn has_no_values(&self) -> bool {
                self.is_empty()
            }
        }
    };
}
bind_by_position!([T]);
bind_by_position!([T; N], N);
bind_by_position!(Vec<T>);

macro_rules! bind_by_name {
    ($map:ty $(, $hasher:ident)?) => {
        impl<K: AsRef<str>, T: SerializeValue, $($hasher)?> SerializeRow for $map {
            fn serialize_row(&self, row: &mut RowWriter<'_>) -> Result<()> {
                let values = self.iter().map(|(name, value)| (name.as_ref(), value as _));
                row.push_named(&values.collect::<Vec<NamedValue<'_>>>())
            }

            fn has_no_values(&self) -> bool {
                self.is_empty()
            }
        }
    };
}
bind_by_name!(BTreeMap<K, T>);
bind_by_name!(HashMap<K, T, S>, S);

fn tuple_types(ty: &ColumnType, length: usize) -> Result<&[ColumnType]> {
    match ty {
        ColumnType::Tuple(types) if types.len() == length => Ok(types),
        _ => Err(ConversionError::wrong_type()),
    }
}

/// Makes a Rust tuple both a row and a CQL tuple.
macro_rules! tuple {
    ($length:expr; $($element:ident $index:tt)+) => {
        impl<$($element: SerializeValue),+> SerializeRow for ($($element,)+) {
            fn serialize_row(&self, row: &mut RowWriter<'_>) -> Result<()> {
                $(row.push(&self.$index)?;)+
                Ok(())
            }
        }

        impl<'a, $($element: DeserializeValue<'a>),+> DeserializeRow<'a> for ($($element,)+) {
            fn check_columns(columns: &[ColumnSpec]) -> Result<()> {
                if columns.len() != $length {
                    return Err(wrong_count("the result's columns", columns, $length));
                }
                $(check_column::<$element>(&columns[$index])?;)+
                Ok(())
            }

            fn deserialize_row(row: &mut RowReader<'a>) -> Result<Self> {
                Ok(($(row.read::<$element>()?,)+))
            }
        }

        impl<$($element: SerializeValue),+> SerializeValue for ($($element,)+) {
            fn serialize_value(&self, ty: &ColumnType, out: &mut Vec<u8>) -> Result<Serialized> {
                let types = tuple_types(ty, $length)?;
                $(put_element(&self.$index, &types[$index], out)?;)+
                Ok(Serialized::Value)
            }
        }

        impl<'a, $($element: DeserializeValue<'a>),+> DeserializeValue<'a> for ($($element,)+) {
            fn check_type(ty: &ColumnType) -> Result<()> {
                let types = tuple_types(ty, $length)?;
                $($element::check_type(&types[$index])?;)+
                Ok(())
            }

            fn deserialize_value(ty: &'a ColumnType, bytes: Option<&'a [u8]>) -> Result<Self> {
                let types = tuple_types(ty, $length)?;
                let mut bytes = non_null(bytes)?;
                Ok(($($element::deserialize_value(&types[$index], take_field(&mut bytes)?)?,)+))
            }
        }
    };
}
tuple!(1; A 0);
tuple!(2; A 0 B 1);
tuple!(3; A 0 B 1 C 2);
tuple!(4; A 0 B 1 C 2 D 3);
tuple!(5; A 0 B 1 C 2 D 3 E 4);
tuple!(6; A 0 B 1 C 2 D 3 E 4 F 5);
tuple!(7; A 0 B 1 C 2 D 3 E 4 F 5 G 6);
tuple!(8; A 0 B 1 C 2 D 3 E 4 F 5 G 6 H 7);
tuple!(9; A 0 B 1 C 2 D 3 E 4 F 5 G 6 H 7 I 8);
tuple!(10; A 0 B 1 C 2 D 3 E 4 F 5 G 6 H 7 I 8 J 9);
tuple!(11; A 0 B 1 C 2 D 3 E 4 F 5 G 6 H 7 I 8 J 9 K 10);
tuple!(12; A 0 B 1 C 2 D 3 E 4 F 5 G 6 H 7 I 8 J 9 K 10 L 11);
tuple!(13; A 0 B 1 C 2 D 3 E 4 F 5 G 6 H 7 I 8 J 9 K 10 L 11 M 12);
tuple!(14; A 0 B 1 C 2 D 3 E 4 F 5 G 6 H 7 I 8 J 9 K 10 L 11 M 12 N 13);
tuple!(15; A 0 B 1 C 2 D 3 E 4 F 5 G 6 H 7 I 8 J 9 K 10 L 11 M 12 N 13 O 14);
tuple!(16; A 0 B 1 C 2 D 3 E 4 F 5 G 6 H 7 I 8 J 9 K 10 L 11 M 12 N 13 O 14 P 15);
