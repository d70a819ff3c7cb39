//! Conversions of lists, sets, maps and vectors.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, Hash};

use super::wire::{checked_length, put_element, put_vint, take, take_cell, take_i32, take_vint};
use super::{
    ColumnType, ConversionError, DeserializeValue, Result, SerializeValue, Serialized, non_null,
    require_type,
};

fn element_type(ty: &ColumnType) -> Result<&ColumnType> {
    match ty {
        ColumnType::List(element) | ColumnType::Set(element) | ColumnType::Vector(element, _) => {
            Ok(element)
        }
        _ => Err(ConversionError::wrong_type()),
    }
}

fn entry_types(ty: &ColumnType) -> Result<(&ColumnType, &ColumnType)> {
    match ty {
        ColumnType::Map(key, value) => Ok((key, value)),
        _ => Err(ConversionError::wrong_type()),
    }
}

pub(super) fn require_length(expected: usize, found: usize) -> Result<()> {
    if expected != found {
        return Err(ConversionError::new(format!("expected {expected} elements, found {found}")));
    }
    Ok(())
}

fn put_elements(
    values: impl ExactSizeIterator<Item = impl SerializeValue>,
    ty: &ColumnType,
    out: &mut Vec<u8>,
) -> Result<Serialized> {
    let (ColumnType::List(element) | ColumnType::Set(element)) = ty else {
        return Err(ConversionError::wrong_type());
    };
    out.extend(checked_length(values.len())?.to_be_bytes());
    for value in values {
        put_element(&value, element, out)?;
    }
    Ok(Serialized::Value)
}

pub(super) fn put_entries(
    entries: impl ExactSizeIterator<Item = (impl SerializeValue, impl SerializeValue)>,
    ty: &ColumnType,
    out: &mut Vec<u8>,
) -> Result<Serialized> {
    let (key_type, value_type) = entry_types(ty)?;
    out.extend(checked_length(entries.len())?.to_be_bytes());
    for (key, value) in entries {
        put_element(&key, key_type, out)?;
        put_element(&value, value_type, out)?;
    }
    Ok(Serialized::Value)
}

/// Splits off the number of elements. The database stores an empty collection as null.
fn split_count(bytes: Option<&[u8]>) -> Result<(usize, &[u8])> {
    let Some(mut bytes) = bytes else { return Ok((0, &[])) };
    let count = take_i32(&mut bytes)?.try_into().map_err(|_| ConversionError::malformed())?;
    Ok((count, bytes))
}

fn read_elements<'a, T: DeserializeValue<'a>, C: FromIterator<T>>(
    ty: &'a ColumnType,
    bytes: Option<&'a [u8]>,
) -> Result<C> {
    let element = element_type(ty)?;
    let (count, mut bytes) = split_count(bytes)?;
    (0..count).map(|_| T::deserialize_value(element, take_cell(&mut bytes)?)).collect()
}

pub(super) fn read_entries<'a, K, V, C>(ty: &'a ColumnType, bytes: Option<&'a [u8]>) -> Result<C>
where
    K: DeserializeValue<'a>,
    V: DeserializeValue<'a>,
    C: FromIterator<(K, V)>,
{
    let (key_type, value_type) = entry_types(ty)?;
    let (count, mut bytes) = split_count(bytes)?;
    let read_entry = |_| {
        let key = K::deserialize_value(key_type, take_cell(&mut bytes)?)?;
        let value = V::deserialize_value(value_type, take_cell(&mut bytes)?)?;
        Ok((key, value))
    };
    (0..count).map(read_entry).collect()
}

impl<T: SerializeValue> SerializeValue for [T] {
    fn serialize_value(&self, ty: &ColumnType, out: &mut Vec<u8>) -> Result<Serialized> {
        let ColumnType::Vector(element, dimensions) = ty else {
            return put_elements(self.iter(), ty, out);
        };
        require_length(*dimensions, self.len())?;
        let has_prefixes = element.fixed_length().is_none();
        for value in self {
            let start = out.len();
            if value.serialize_value(element, out)? != Serialized::Value {
                return Err(ConversionError::new("a vector cannot have null or unset elements"));
            }
            if has_prefixes {
                let length = out.len() - start;
                put_vint(length as u64, out);
                out[start..].rotate_left(length);
            }
        }
        Ok(Serialized::Value)
    }
}

impl<T: SerializeValue, const N: usize> SerializeValue for [T; N] {
    fn serialize_value(&self, ty: &ColumnType, out: &mut Vec<u8>) -> Result<Serialized> {
        self.as_slice().serialize_value(ty, out)
    }
}

impl<T: SerializeValue> SerializeValue for Vec<T> {
    fn serialize_value(&self, ty: &ColumnType, out: &mut Vec<u8>) -> Result<Serialized> {
        self.as_slice().serialize_value(ty, out)
    }
}

impl<'a, T: DeserializeValue<'a>> DeserializeValue<'a> for Vec<T> {
    fn check_type(ty: &ColumnType) -> Result<()> {
        T::check_type(element_type(ty)?)
    }

    fn deserialize_value(ty: &'a ColumnType, bytes: Option<&'a [u8]>) -> Result<Self> {
        let ColumnType::Vector(element, dimensions) = ty else { return read_elements(ty, bytes) };
        let mut bytes = non_null(bytes)?;
        let fixed_length = element.fixed_length();
        let mut values = Vec::with_capacity(bytes.len().min(*dimensions));
        for _ in 0..*dimensions {
            let length = match fixed_length {
                Some(length) => length,
                None => usize::try_from(take_vint(&mut bytes)?).map_err(ConversionError::new)?,
            };
            values.push(T::deserialize_value(element, Some(take(&mut bytes, length)?))?);
        }
        Ok(values)
    }
}

macro_rules! set_and_map {
    ($set:ident, $map:ident, [$($key_bound:tt)*] $(, $hasher:ident)?) => {
        impl<T: SerializeValue, $($hasher)?> SerializeValue for $set<T, $($hasher)?> {
            fn serialize_value(&self, ty: &ColumnType, out: &mut Vec<u8>) -> Result<Serialized> {
                put_elements(self.iter(), ty, out)
            }
        }

        impl<'a, T, $($hasher)?> DeserializeValue<'a> for $set<T, $($hasher)?>
        where
            T: DeserializeValue<'a> + $($key_bound)*,
            $($hasher: BuildHasher + Default)?
        {
            fn check_type(ty: &ColumnType) -> Result<()> {
                // A list would lose its order and its duplicates.
                require_type(matches!(ty, ColumnType::Set(_)))?;
                T::check_type(element_type(ty)?)
            }

            fn deserialize_value(ty: &'a ColumnType, bytes: Option<&'a [u8]>) -> Result<Self> {
                read_elements(ty, bytes)
            }
        }

        impl<K, V, $($hasher)?> SerializeValue for $map<K, V, $($hasher)?>
        where
            K: SerializeValue,
            V: SerializeValue,
        {
            fn serialize_value(&self, ty: &ColumnType, out: &mut Vec<u8>) -> Result<Serialized> {
                put_entries(self.iter(), ty, out)
            }
        }

        impl<'a, K, V, $($hasher)?> DeserializeValue<'a> for $map<K, V, $($hasher)?>
        where
            K: DeserializeValue<'a> + $($key_bound)*,
            V: DeserializeValue<'a>,
            $($hasher: BuildHasher + Default)?
        {
            fn check_type(ty: &ColumnType) -> Result<()> {
                let (key, value) = entry_types(ty)?;
                K::check_type(key)?;
                V::check_type(value)
            }

            fn deserialize_value(ty: &'a ColumnType, bytes: Option<&'a [u8]>) -> Result<Self> {
                read_entries(ty, bytes)
            }
        }
    };
}
set_and_map!(BTreeSet, BTreeMap, [Ord]);
set_and_map!(HashSet, HashMap, [Eq + Hash], S);
