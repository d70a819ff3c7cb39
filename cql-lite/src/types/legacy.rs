//! Types from before CQL, which have no CQL name and are declared by their Java class name.
//!
//! A composite value is a sequence of components, which may be fewer than the type declares:
//!
//! ```text
//! CompositeType          [FF FF] | per component: u16 length | value | end-of-component byte
//! DynamicCompositeType   per component: type | u16 length | value | end-of-component byte
//! type                   80 | alias, or u16 length | class name
//! ```
//!
//! The end-of-component byte is 0, except in the last component of a slice bound: -1 sorts before
//! and 1 after every value with the same components. `FF FF` marked static cells in Cassandra 2.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::borrow::Cow;

use helenus_platform::codec::{CodecError, Put, Reader};

use super::error::{Result, ValueError};
use super::text::{self, cast_text, hex, print_uuid};
use super::{CqlType, validate};
use crate::wire::class_name;

/// The prefix of a static `CompositeType` value.
pub(super) const STATIC_MARKER: [u8; 2] = [0xff, 0xff];
/// Set in the header of a dynamic component if its low byte is an alias.
const ALIAS_FLAG: u16 = 0x8000;
/// Maximum length of a class name in a dynamic component, in bytes.
const COMPONENT_CLASS_BYTES_MAX: usize = 256;

/// A type that only a class name can declare.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LegacyType {
    /// The class name as Cassandra prints it, with packages and parameters.
    pub class: String,
    /// How values are laid out and ordered.
    pub kind: LegacyKind,
}

/// The layout and order of a [`LegacyType`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum LegacyKind {
    /// `CompositeType`, with the type of each component.
    Composite(Vec<ComponentType>),
    /// `DynamicCompositeType`, with its aliases. Each component of a value names its own type.
    DynamicComposite(Vec<(u8, ComponentType)>),
    /// `LexicalUUIDType`: a UUID that sorts as two signed 64-bit integers.
    LexicalUuid,
    /// `DateType` within a composite: a timestamp that sorts as an unsigned integer.
    Date,
}

/// The type of one component of a composite.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ComponentType {
    /// The type of the values.
    pub ty: CqlType,
    /// Whether it is wrapped in `ReversedType`.
    pub reversed: bool,
    /// The class name without packages, including `ReversedType`. Dynamic components of different
    /// types sort by this name.
    pub short_class: String,
}

/// One component of a composite value.
pub(super) struct Component<'a> {
    pub(super) ty: Cow<'a, ComponentType>,
    /// The alias or class name that a dynamic component starts with.
    label: Option<&'a [u8]>,
    pub(super) value: &'a [u8],
    pub(super) end: i8,
}

/// Reads the components of a composite value in order.
pub(super) struct ComponentReader<'a> {
    kind: &'a LegacyKind,
    reader: Reader<'a>,
    index: usize,
    pub(super) is_static: bool,
}

impl<'a> ComponentReader<'a> {
    pub(super) fn new(kind: &'a LegacyKind, bytes: &'a [u8]) -> ComponentReader<'a> {
        let after_marker = match kind {
            LegacyKind::Composite(_) => bytes.strip_prefix(&STATIC_MARKER),
            _ => None,
        };
        let reader = Reader::new(after_marker.unwrap_or(bytes));
        ComponentReader { kind, reader, index: 0, is_static: after_marker.is_some() }
    }

    /// Returns the next component, whose value is not validated, or `None` after the last.
    pub(super) fn read(&mut self) -> Result<Option<Component<'a>>> {
        if self.reader.is_empty() {
            return Ok(None);
        }
        let index = self.index;
        self.index += 1;
        let truncated = |_: CodecError| {
            ValueError::invalid(format!("Not enough bytes to read component {index}"))
        };
        let mut label = None;
        let ty = match self.kind {
            LegacyKind::DynamicComposite(aliases) => {
                let header_bytes = self.reader.rest();
                let header = self.reader.u16_be().map_err(truncated)?;
                if header & ALIAS_FLAG == 0 {
                    let class = self.reader.bytes(usize::from(header)).map_err(truncated)?;
                    label = Some(class);
                    Cow::Owned(named_component_type(class)?)
                } else {
                    label = header_bytes.get(1..2);
                    let ty = find_alias(aliases, header as u8).ok_or_else(|| {
                        ValueError::invalid(format!("Cannot find comparator for component {index}"))
                    })?;
                    Cow::Borrowed(ty)
                }
            }
            kind => Cow::Borrowed(declared_component_type(kind, index)?),
        };
        let length = self.reader.u16_be().map_err(truncated)?;
        let value = self.reader.bytes(usize::from(length)).map_err(truncated)?;
        let end = self.reader.u8().map_err(truncated)? as i8;
        Ok(Some(Component { ty, label, value, end }))
    }
}

fn find_alias(aliases: &[(u8, ComponentType)], alias: u8) -> Option<&ComponentType> {
    aliases.iter().find(|(declared, _)| *declared == alias).map(|(_, ty)| ty)
}

/// Returns the type of the component at `index` of a `CompositeType`.
pub(super) fn declared_component_type(kind: &LegacyKind, index: usize) -> Result<&ComponentType> {
    let types: &[ComponentType] = match kind {
        LegacyKind::Composite(types) => types,
        _ => &[],
    };
    types.get(index).ok_or_else(|| {
        let count = types.len();
        ValueError::invalid(format!("The composite value has more than {count} components"))
    })
}

/// Resolves the class name in a dynamic component. Only scalar types can be named, because values
/// could otherwise nest without bound.
pub(super) fn named_component_type(class: &[u8]) -> Result<ComponentType> {
    let is_scalar = |component: &ComponentType| match &component.ty {
        CqlType::Legacy(legacy) => {
            matches!(legacy.kind, LegacyKind::LexicalUuid | LegacyKind::Date)
        }
        CqlType::Udt(_) => false,
        ty => ty.children().is_empty(),
    };
    let prefix = class.get(..COMPONENT_CLASS_BYTES_MAX).unwrap_or(class);
    let name = String::from_utf8_lossy(prefix);
    let parsed = class_name::parse_component(&name);
    parsed.filter(|ty| prefix.len() == class.len() && is_scalar(ty)).ok_or_else(|| {
        ValueError::invalid(format!(
            "Cannot find comparator '{name}': use an alias of the column's type, or the class name \
             of a scalar type"
        ))
    })
}

/// Appends the header of a dynamic component that has an alias.
pub(super) fn put_alias(alias: u8, out: &mut Vec<u8>) {
    out.put_u16_be(ALIAS_FLAG | u16::from(alias));
}

/// Appends the header of a dynamic component whose type [`named_component_type`] accepts.
pub(super) fn put_class(class: &str, out: &mut Vec<u8>) {
    out.put_u16_be(class.len() as u16);
    out.put_bytes(class.as_bytes());
}

impl LegacyType {
    /// Returns the CQL type that has the same values, or `None` for a composite.
    pub fn scalar_type(&self) -> Option<CqlType> {
        match self.kind {
            LegacyKind::LexicalUuid => Some(CqlType::Uuid),
            LegacyKind::Date => Some(CqlType::Timestamp),
            LegacyKind::Composite(_) | LegacyKind::DynamicComposite(_) => None,
        }
    }

    pub(super) fn validate(&self, bytes: &[u8]) -> Result<()> {
        if let Some(ty) = self.scalar_type() {
            return validate(&ty, bytes);
        }
        let mut components = ComponentReader::new(&self.kind, bytes);
        while let Some(component) = components.read()? {
            validate(&component.ty.ty, component.value)?;
            if component.end != 0 && !components.reader.is_empty() {
                return Err(ValueError::invalid(format!(
                    "Invalid bytes remaining after an end-of-component at component {}",
                    components.index - 1
                )));
            }
        }
        Ok(())
    }

    /// Parses the text of a constant.
    ///
    /// Components are separated by `:`, and dynamic ones start with `alias@` or `class@`. `\:` is a
    /// literal colon, and one trailing `!` of a component is dropped. A final `!` or `_` in place of
    /// a component sets the end-of-component byte to 1 or -1.
    pub(super) fn parse(&self, source: &str) -> Result<Vec<u8>> {
        if let Some(ty) = self.scalar_type() {
            return text::parse(&ty, source);
        }
        let mut out = Vec::new();
        let mut rest = Some(source).filter(|source| !source.is_empty());
        let mut index = 0;
        while let Some(remaining) = rest {
            let (part, next) = split_component(remaining);
            if matches!(part, "!" | "_") {
                let Some(end) = out.last_mut() else {
                    return Err(ValueError::invalid(format!("'{part}' must follow a component")));
                };
                *end = if part == "!" { 0x01 } else { 0xff };
                break;
            }
            self.parse_component(index, part, &mut out)?;
            rest = next;
            index += 1;
        }
        Ok(out)
    }

    fn parse_component(&self, index: usize, part: &str, out: &mut Vec<u8>) -> Result<()> {
        let mut escaped = part;
        let ty = match &self.kind {
            LegacyKind::DynamicComposite(aliases) => {
                let (label, value) = part.split_once('@').ok_or_else(|| {
                    ValueError::invalid(format!(
                        "Invalid component '{part}': expected an alias or class name, '@' and a value"
                    ))
                })?;
                escaped = value;
                if let [alias] = label.as_bytes()
                    && let Some(ty) = find_alias(aliases, *alias)
                {
                    put_alias(*alias, out);
                    Cow::Borrowed(ty)
                } else {
                    let ty = named_component_type(label.as_bytes())?;
                    put_class(label, out);
                    Cow::Owned(ty)
                }
            }
            kind => Cow::Borrowed(declared_component_type(kind, index)?),
        };
        let unescaped = escaped.strip_suffix('!').unwrap_or(escaped).replace("\\:", ":");
        let value = text::parse(&ty.ty, &unescaped)?;
        validate(&ty.ty, &value)?;
        let length = u16::try_from(value.len()).map_err(|_| {
            ValueError::invalid(format!("Component {index} is longer than {} bytes", u16::MAX))
        })?;
        out.put_u16_be(length);
        out.put_bytes(&value);
        out.put_u8(0);
        Ok(())
    }

    /// Formats a value for people, in the syntax of its constants: `1:a`, or `i@1:s@a`.
    ///
    /// # Errors
    ///
    /// Fails if `bytes` is not a value of this type. A hexadecimal constant can store such bytes.
    pub fn to_text(&self, bytes: &[u8]) -> Result<String> {
        if bytes.is_empty() {
            return Ok(String::new());
        }
        if let (LegacyKind::LexicalUuid, Some(uuid)) = (&self.kind, bytes.as_array()) {
            return Ok(print_uuid(uuid));
        }
        if let Some(ty) = self.scalar_type() {
            return cast_text(&ty, bytes);
        }
        let mut parts = Vec::new();
        let mut components = ComponentReader::new(&self.kind, bytes);
        while let Some(component) = components.read()? {
            let mut part = String::new();
            if let Some(label) = component.label {
                part.push_str(&String::from_utf8_lossy(label));
                part.push('@');
            }
            part.push_str(&component_text(&component)?.replace(':', "\\:"));
            if part.ends_with(['\\', '!']) || part == "_" {
                part.push('!');
            }
            parts.push(part);
            if component.end != 0 {
                parts.push(if component.end < 0 { "_" } else { "!" }.to_owned());
            }
        }
        Ok(parts.join(":"))
    }
}

fn component_text(component: &Component<'_>) -> Result<String> {
    match &component.ty.ty {
        CqlType::Legacy(legacy) => legacy.to_text(component.value),
        ty if component.value.is_empty() || *ty == CqlType::Blob || !ty.children().is_empty() => {
            Ok(hex(component.value))
        }
        ty => cast_text(ty, component.value),
    }
}

/// Splits `text` at the first colon that does not follow a backslash.
fn split_component(text: &str) -> (&str, Option<&str>) {
    for (offset, _) in text.match_indices(':') {
        let (part, rest) = text.split_at(offset);
        if !part.ends_with('\\') {
            return (part, rest.get(1..));
        }
    }
    (text, None)
}
