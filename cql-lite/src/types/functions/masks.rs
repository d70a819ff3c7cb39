//! Data masking functions: `mask_null`, `mask_default`, `mask_replace`, `mask_inner`, `mask_outer`
//! and `mask_hash`. All except `mask_hash` return the type of their argument.

use md5::Md5;
use sha1::Sha1;
use sha2::{Digest, Sha224, Sha256, Sha384, Sha512, Sha512_224, Sha512_256};

use super::ScalarFunction;
use super::resolve::{Argument, require_type};
use super::time::min_timeuuid;
use crate::types::error::{Result, ValueError};
use crate::types::serialization::{CollectionBuilder, put_length_prefixed, put_vector_element};
use crate::types::{CqlType, fixed};

/// The default mask for text values.
const TEXT_MASK: &[u8] = b"****";
/// The default replacement for a masked character.
const PADDING: char = '*';
/// The default hash algorithm.
const DEFAULT_HASH: &str = "SHA-256";

/// Resolves a masking function. Returns `None` if `name` is not one.
pub(super) fn resolve(
    name: &str,
    arguments: &[Argument],
    receiver: Option<&CqlType>,
) -> Result<Option<ScalarFunction>> {
    let function = match (name, arguments) {
        ("mask_null", [value]) => {
            let ty = require_type(name, value)?;
            ScalarFunction::new(name, vec![ty.clone()], ty, |_| Ok(None))
        }
        ("mask_default", [value]) => {
            let ty = require_type(name, value)?;
            let mask = default_mask(&ty)?;
            ScalarFunction::new(name, vec![ty.clone()], ty, move |_| Ok(Some(mask.clone())))
        }
        ("mask_replace", [value, replacement]) => {
            let ty = require_type(name, value).or_else(|error| receiver.cloned().ok_or(error))?;
            check_argument_type(name, replacement, &ty)?;
            ScalarFunction::new(name, vec![ty.clone(), ty.clone()], ty, |values| {
                Ok(values.get(1).copied().flatten().map(<[u8]>::to_vec))
            })
        }
        ("mask_inner", [value, rest @ ..]) if matches!(rest.len(), 2 | 3) => {
            partial_mask(name, value, rest, |index, begin, end| index >= begin && index <= end)?
        }
        ("mask_outer", [value, rest @ ..]) if matches!(rest.len(), 2 | 3) => {
            partial_mask(name, value, rest, |index, begin, end| index < begin || index > end)?
        }
        ("mask_hash", [value, rest @ ..]) if rest.len() < 2 => {
            let mut types = vec![require_type(name, value)?];
            for algorithm in rest {
                check_argument_type(name, algorithm, &CqlType::Text)?;
                types.push(CqlType::Text);
            }
            ScalarFunction::new(name, types, CqlType::Blob, |values| {
                let algorithm = values.get(1).copied().flatten();
                let algorithm = algorithm.map(String::from_utf8_lossy);
                let algorithm = algorithm.as_deref().unwrap_or(DEFAULT_HASH);
                compute_hash(algorithm, values.first().copied().flatten())
            })
        }
        _ => {
            return parameters(name).map_or(Ok(None), |parameters| {
                Err(ValueError::invalid(format!(
                    "Invalid number of arguments for function system.{name}({parameters})"
                )))
            });
        }
    };
    Ok(Some(function))
}

/// Returns a masking function's parameter list for error messages, or `None` if `name` is not one.
fn parameters(name: &str) -> Option<&'static str> {
    Some(match name {
        "mask_null" | "mask_default" => "any",
        "mask_replace" => "any, same",
        "mask_inner" | "mask_outer" => "[text|varchar|ascii], int, int, [text]",
        "mask_hash" => "any, [text]",
        _ => return None,
    })
}

fn wrong_type(name: &str, expected: &str, argument: &Argument) -> ValueError {
    let text = &argument.text;
    let actual = argument.inferred_type().map_or_else(|| "unknown".to_owned(), |ty| ty.to_string());
    ValueError::invalid(format!(
        "Function system.{name} requires an argument of type {expected}, but found argument {text} \
         of type {actual}"
    ))
}

fn check_argument_type(name: &str, argument: &Argument, ty: &CqlType) -> Result<()> {
    if argument.is_assignable_to(ty) {
        Ok(())
    } else {
        Err(wrong_type(name, &ty.to_string(), argument))
    }
}

/// Builds `mask_inner` or `mask_outer`. `is_masked` receives a character's index and the first and
/// last indexes of the inner range.
fn partial_mask(
    name: &str,
    value: &Argument,
    rest: &[Argument],
    is_masked: fn(i64, i64, i64) -> bool,
) -> Result<ScalarFunction> {
    let ty = value.inferred_type().unwrap_or(CqlType::Text);
    if !matches!(ty, CqlType::Text | CqlType::Ascii) {
        return Err(wrong_type(name, "[text|varchar|ascii]", value));
    }
    let mut types = vec![ty.clone()];
    for (argument, expected) in rest.iter().zip([CqlType::Int, CqlType::Int, CqlType::Text]) {
        check_argument_type(name, argument, &expected)?;
        types.push(expected);
    }
    let function_name = name.to_owned();
    let is_ascii = ty == CqlType::Ascii;
    Ok(ScalarFunction::new(name, types, ty, move |values| {
        let value = |index: usize| values.get(index).copied().flatten();
        let padding =
            value(3).map_or(Ok(PADDING), |padding| padding_char(&function_name, padding))?;
        let Some(text) = value(0) else { return Ok(None) };
        let text = std::str::from_utf8(text)
            .map_err(|_| ValueError::invalid("String didn't validate."))?;
        let number = |index| value(index).filter(|bytes| !bytes.is_empty()).and_then(fixed::to_i32);
        let begin = i64::from(number(1).unwrap_or(0));
        let end = i64::from(number(2).unwrap_or(0));
        let padding = if is_ascii && !padding.is_ascii() { '?' } else { padding };
        let last = text.chars().count() as i64 - 1 - end;
        let masked = (0_i64..).zip(text.chars());
        let masked =
            masked.map(|(index, char)| if is_masked(index, begin, last) { padding } else { char });
        Ok(Some(masked.collect::<String>().into_bytes()))
    }))
}

/// Parses a padding argument, which must be a single character.
fn padding_char(name: &str, padding: &[u8]) -> Result<char> {
    let text = String::from_utf8_lossy(padding);
    let mut chars = text.chars();
    match (chars.next(), chars.next()) {
        (Some(padding), None) => Ok(padding),
        _ => Err(ValueError::invalid(format!(
            "The padding argument for function system.{name} should be single-character, but \
             '{text}' has {} characters.",
            text.chars().count()
        ))),
    }
}

fn compute_hash(algorithm: &str, value: Option<&[u8]>) -> Result<Option<Vec<u8>>> {
    let hash: fn(&[u8]) -> Vec<u8> = match algorithm.to_ascii_uppercase().as_str() {
        "MD5" => |bytes| Md5::digest(bytes).to_vec(),
        "SHA" | "SHA1" | "SHA-1" => |bytes| Sha1::digest(bytes).to_vec(),
        "SHA-224" => |bytes| Sha224::digest(bytes).to_vec(),
        "SHA-256" => |bytes| Sha256::digest(bytes).to_vec(),
        "SHA-384" => |bytes| Sha384::digest(bytes).to_vec(),
        "SHA-512" => |bytes| Sha512::digest(bytes).to_vec(),
        "SHA-512/224" => |bytes| Sha512_224::digest(bytes).to_vec(),
        "SHA-512/256" => |bytes| Sha512_256::digest(bytes).to_vec(),
        _ => return Err(ValueError::invalid(format!("Hash algorithm not found: {algorithm}"))),
    };
    Ok(value.map(hash))
}

/// Maximum size of a default mask. A vector type can have two billion elements.
const MASK_BYTES_MAX: usize = 1 << 20;

fn check_length(mask: &[u8]) -> Result<()> {
    if mask.len() <= MASK_BYTES_MAX {
        return Ok(());
    }
    Err(ValueError::invalid(format!(
        "Function system.mask_default cannot return a value larger than {MASK_BYTES_MAX} \
         bytes"
    )))
}

/// Returns the fixed value that `mask_default` yields for a type.
fn default_mask(ty: &CqlType) -> Result<Vec<u8>> {
    Ok(match ty {
        CqlType::Ascii | CqlType::Text => TEXT_MASK.to_vec(),
        CqlType::Bigint | CqlType::Counter | CqlType::Double => vec![0; 8],
        CqlType::Time | CqlType::Timestamp => vec![0; 8],
        CqlType::Int | CqlType::Float | CqlType::Inet => vec![0; 4],
        CqlType::Smallint => vec![0; 2],
        CqlType::Boolean | CqlType::Tinyint | CqlType::Varint => vec![0],
        // A scale of 0 and an unscaled value of 0.
        CqlType::Decimal => vec![0; 5],
        // Zero months, days and nanoseconds, one byte each.
        CqlType::Duration => vec![0; 3],
        // 1970-01-01, which is the midpoint of the date range.
        CqlType::Date => vec![0x80, 0, 0, 0],
        CqlType::Uuid => vec![0; 16],
        CqlType::Timeuuid => min_timeuuid(0).to_vec(),
        CqlType::List(_) | CqlType::Set(_) | CqlType::Map(..) => CollectionBuilder::new().finish(),
        CqlType::Tuple(_) | CqlType::Udt(_) => {
            let mut out = Vec::new();
            for component in ty.component_types() {
                put_length_prefixed(&mut out, Some(&default_mask(component)?));
                check_length(&out)?;
            }
            out
        }
        CqlType::Vector(element, dimensions) => {
            let mut out = Vec::new();
            let component = default_mask(element)?;
            for _ in 0..*dimensions {
                put_vector_element(&mut out, element, &component);
                check_length(&out)?;
            }
            out
        }
        CqlType::Frozen(inner) => default_mask(inner)?,
        CqlType::Blob | CqlType::Empty | CqlType::Custom(_) | CqlType::Legacy(_) => Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::validate::validate;

    #[test]
    fn default_mask_is_valid_for_every_type() {
        use CqlType::*;
        let boxed = |ty: CqlType| Box::new(ty);
        let native_types = [
            Ascii, Bigint, Blob, Boolean, Date, Decimal, Double, Duration, Float, Inet, Int,
            Smallint, Text, Time, Timestamp, Timeuuid, Tinyint, Uuid, Varint,
        ];
        for ty in &native_types {
            validate(ty, &default_mask(ty).unwrap()).unwrap();
        }
        let tuple = Tuple(native_types.to_vec());
        validate(&tuple, &default_mask(&tuple).unwrap()).unwrap();
        let vector = |dimensions| Vector(boxed(Text), dimensions);
        validate(&vector(3), &default_mask(&vector(3)).unwrap()).unwrap();
        assert!(default_mask(&vector(2_000_000_000)).is_err());
        assert!(default_mask(&Vector(boxed(vector(1000)), 1000)).is_err());
        let list = List(boxed(tuple.clone()));
        assert_eq!(default_mask(&Frozen(boxed(list))).unwrap(), [0; 4]);
    }

    #[test]
    fn hashes_match_test_vectors() {
        let hex = |algorithm| {
            let hash = compute_hash(algorithm, Some(b"abc")).unwrap().unwrap();
            hash.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
        };
        assert_eq!(hex("MD5"), "900150983cd24fb0d6963f7d28e17f72");
        assert_eq!(hex("sha-1"), "a9993e364706816aba3e25717850c26c9cd0d89d");
        assert_eq!(
            hex("SHA-256"),
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
        assert_eq!(hex("SHA-512").len(), 128);
        assert_eq!(hex("SHA-224"), "23097d223405d8228642a477bda255b32aadbce4bda0b3f7e36c9da7");
        let unknown = compute_hash("CRC-7", None).unwrap_err();
        assert_eq!(unknown.message, "Hash algorithm not found: CRC-7");
    }
}
