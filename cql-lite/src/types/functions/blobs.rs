//! Blob conversions (`int_as_blob`, `blob_as_int`, …) for every native type, including the legacy
//! names without underscores. They change the type and preserve the bytes.

use super::ScalarFunction;
use crate::types::error::ValueError;
use crate::types::text::hex;
use crate::types::{CqlType, validate};

/// Returns the overloads of `name` if it is a blob conversion.
pub(super) fn overloads(name: &str) -> Vec<ScalarFunction> {
    let native_type =
        |name: &str| CqlType::from_native_name(name).filter(|ty| *ty != CqlType::Blob);
    let to_blob = name.strip_suffix("_as_blob").or_else(|| name.strip_suffix("asblob"));
    if let Some(ty) = to_blob.and_then(native_type) {
        let identity =
            |values: &[Option<&[u8]>]| Ok(values.first().copied().flatten().map(<[u8]>::to_vec));
        return vec![ScalarFunction::new(name, vec![ty], CqlType::Blob, identity)];
    }
    let from_blob = name.strip_prefix("blob_as_").or_else(|| name.strip_prefix("blobas"));
    let Some(ty) = from_blob.and_then(native_type) else { return Vec::new() };
    let target = ty.clone();
    let function_name = name.to_owned();
    vec![ScalarFunction::new(name, vec![CqlType::Blob], ty, move |values| {
        let Some(bytes) = values.first().copied().flatten() else { return Ok(None) };
        if validate(&target, bytes).is_err() {
            return Err(ValueError::invalid(format!(
                "In call to function system.{function_name}, value 0x{} is not a valid binary \
                 representation for type {target}",
                hex(bytes)
            )));
        }
        Ok(Some(bytes.to_vec()))
    })]
}
