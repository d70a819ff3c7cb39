//! Byte-comparable bodies of [legacy types](crate::types::legacy).
//!
//! ```text
//! LexicalUUIDType        16 bytes, with the sign bit of each half flipped
//! DateType               the wire encoding
//! CompositeType          00 if static, otherwise 01; entries; then 00
//! DynamicCompositeType   01; each entry after its type's short class name and 00; then 00
//! entry                  the key component, inverted if its type is reversed; then the
//!                        end-of-component byte with its sign bit flipped
//! ```
//!
//! A canonical dynamic component uses the first alias of its type, or else its short class name.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::borrow::Cow;

use helenus_platform::codec::Put;

use super::{END, KeyReader, decode_component, encode_component};
use crate::types::error::{Result, ValueError};
use crate::types::legacy::{
    ComponentReader, ComponentType, LegacyKind, LegacyType, STATIC_MARKER, declared_component_type,
    named_component_type, put_alias, put_class,
};

const SIGN_BIT: u8 = 0x80;

#[cold]
pub(super) fn encode(ty: &LegacyType, bytes: &[u8], out: &mut Vec<u8>) -> Result<()> {
    // Hexadecimal constants of these types reach this point without validation.
    ty.validate(bytes)?;
    match ty.kind {
        LegacyKind::LexicalUuid => put_with_flipped_halves(bytes, out),
        LegacyKind::Date => out.put_bytes(bytes),
        LegacyKind::Composite(_) | LegacyKind::DynamicComposite(_) => {
            let mut components = ComponentReader::new(&ty.kind, bytes);
            out.put_u8(u8::from(!components.is_static));
            while let Some(component) = components.read()? {
                if matches!(ty.kind, LegacyKind::DynamicComposite(_)) {
                    out.put_bytes(component.ty.short_class.as_bytes());
                    out.put_u8(0);
                }
                let value = Some(component.value);
                encode_component(&component.ty.ty, value, component.ty.reversed, out)?;
                out.put_u8(component.end as u8 ^ SIGN_BIT);
            }
            out.put_u8(END);
        }
    }
    Ok(())
}

#[cold]
pub(super) fn decode(ty: &LegacyType, source: &mut KeyReader<'_>, out: &mut Vec<u8>) -> Result<()> {
    match ty.kind {
        LegacyKind::LexicalUuid => put_with_flipped_halves(&source.array::<16>()?, out),
        LegacyKind::Date => source.copy(8, out)?,
        LegacyKind::Composite(_) | LegacyKind::DynamicComposite(_) => {
            if source.byte()? == 0 {
                out.put_bytes(&STATIC_MARKER);
            }
            let mut index = 0;
            while source.peek()? != END {
                let component_type = match &ty.kind {
                    LegacyKind::DynamicComposite(aliases) => decode_type(aliases, source, out)?,
                    kind => Cow::Borrowed(declared_component_type(kind, index)?),
                };
                decode_entry(&component_type, source, out)?;
                index += 1;
            }
            source.byte()?;
        }
    }
    Ok(())
}

fn put_with_flipped_halves(uuid: &[u8], out: &mut Vec<u8>) {
    for (index, byte) in uuid.iter().enumerate() {
        out.put_u8(if index % 8 == 0 { byte ^ SIGN_BIT } else { *byte });
    }
}

/// Reads the class name of a dynamic component, and appends the component's header.
fn decode_type<'a>(
    aliases: &'a [(u8, ComponentType)],
    source: &mut KeyReader<'_>,
    out: &mut Vec<u8>,
) -> Result<Cow<'a, ComponentType>> {
    let mut class = Vec::new();
    source.copy_until_zero(&mut class)?;
    if let Some((alias, ty)) = aliases.iter().find(|(_, ty)| ty.short_class.as_bytes() == class) {
        put_alias(*alias, out);
        return Ok(Cow::Borrowed(ty));
    }
    let ty = named_component_type(&class)?;
    put_class(&ty.short_class, out);
    Ok(Cow::Owned(ty))
}

fn decode_entry(ty: &ComponentType, source: &mut KeyReader<'_>, out: &mut Vec<u8>) -> Result<()> {
    let mut value = Vec::new();
    source.invert_if(ty.reversed);
    let is_present = decode_component(&ty.ty, source, &mut value)?;
    source.invert_if(ty.reversed);
    if !is_present {
        return Err(ValueError::corrupt("null component of a composite in key"));
    }
    // Only a canonical form that differs from the original can be too long, and then the original
    // key replaces it.
    out.put_u16_be(u16::try_from(value.len()).unwrap_or(u16::MAX));
    out.put_bytes(&value);
    out.put_u8(source.byte()? ^ SIGN_BIT);
    Ok(())
}
