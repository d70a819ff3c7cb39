//! Java class names of Cassandra types, such as `org.apache.cassandra.db.marshal.ListType(…)`.
//!
//! They appear in custom \[option\] values and in tables intended for Java tools.

use std::sync::Arc;

use crate::types::legacy::{ComponentType, LegacyKind, LegacyType};
use crate::types::text::{hex, parse_hex};
use crate::types::{CqlType, NESTING_DEPTH_MAX, UdtType};

const PACKAGE: &str = "org.apache.cassandra.db.marshal.";

/// Maximum length of the parameters of a composite type, with packages, in bytes. The protocol
/// limits a whole class name to 65,535 bytes.
const COMPOSITE_PARAMETERS_BYTES_MAX: usize = 60_000;

/// Class names of native types, without the package.
const NATIVE_CLASSES: &[(&str, CqlType)] = &[
    ("AsciiType", CqlType::Ascii),
    ("LongType", CqlType::Bigint),
    ("BytesType", CqlType::Blob),
    ("BooleanType", CqlType::Boolean),
    ("CounterColumnType", CqlType::Counter),
    ("SimpleDateType", CqlType::Date),
    ("DecimalType", CqlType::Decimal),
    ("DoubleType", CqlType::Double),
    ("DurationType", CqlType::Duration),
    ("FloatType", CqlType::Float),
    ("InetAddressType", CqlType::Inet),
    ("Int32Type", CqlType::Int),
    ("ShortType", CqlType::Smallint),
    ("UTF8Type", CqlType::Text),
    ("TimeType", CqlType::Time),
    ("TimestampType", CqlType::Timestamp),
    ("TimeUUIDType", CqlType::Timeuuid),
    ("ByteType", CqlType::Tinyint),
    ("UUIDType", CqlType::Uuid),
    ("IntegerType", CqlType::Varint),
    ("EmptyType", CqlType::Empty),
];

/// Returns the class name of a type.
pub fn print(ty: &CqlType) -> String {
    let parameterized = |class: &str| {
        let parameters: Vec<String> = ty.children().into_iter().map(print).collect();
        format!("{PACKAGE}{class}({})", parameters.join(","))
    };
    match ty {
        CqlType::Custom(name) => name.clone(),
        CqlType::Legacy(legacy) => legacy.class.clone(),
        CqlType::List(_) => parameterized("ListType"),
        CqlType::Set(_) => parameterized("SetType"),
        CqlType::Map(..) => parameterized("MapType"),
        CqlType::Frozen(_) => parameterized("FrozenType"),
        CqlType::Tuple(_) => parameterized("TupleType"),
        // The spaces match Cassandra's output.
        CqlType::Vector(element, dimension) => {
            format!("{PACKAGE}VectorType({} , {dimension})", print(element))
        }
        CqlType::Udt(udt) => {
            let mut parameters = vec![udt.keyspace.clone(), hex(udt.name.as_bytes())];
            for (name, field) in &udt.fields {
                parameters.push(format!("{}:{}", hex(name.as_bytes()), print(field)));
            }
            format!("{PACKAGE}UserType({})", parameters.join(","))
        }
        native => {
            let class = NATIVE_CLASSES.iter().find(|(_, ty)| ty == native);
            format!("{PACKAGE}{}", class.map_or("BytesType", |(class, _)| class))
        }
    }
}

/// Parses a class name. Returns `None` if it is not a built-in Cassandra type. `ReversedType`
/// parses as the type that it wraps.
pub fn parse(name: &str) -> Option<CqlType> {
    parse_with_order(name).map(|(ty, _)| ty)
}

/// Parses a class name like [`parse`], and also returns whether the outermost type is reversed.
pub fn parse_with_order(name: &str) -> Option<(CqlType, bool)> {
    let mut parser = Parser { rest: name };
    let (ty, reversed) = parser.ordered_type(NESTING_DEPTH_MAX)?;
    parser.rest.trim().is_empty().then_some((outside_composite(ty), reversed))
}

/// Parses the class name of a component of a composite.
pub(crate) fn parse_component(name: &str) -> Option<ComponentType> {
    let mut parser = Parser { rest: name };
    let (component, _) = parser.component(NESTING_DEPTH_MAX)?;
    parser.rest.trim().is_empty().then_some(component)
}

/// Cassandra's schema stores `DateType` as `timestamp`, so it survives only within a composite.
fn outside_composite(ty: CqlType) -> CqlType {
    match &ty {
        CqlType::Legacy(legacy) if legacy.kind == LegacyKind::Date => CqlType::Timestamp,
        _ => ty,
    }
}

fn legacy_type(class: &str, kind: LegacyKind) -> CqlType {
    CqlType::Legacy(Arc::new(LegacyType { class: format!("{PACKAGE}{class}"), kind }))
}

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn parse_type(&mut self, depth: usize) -> Option<CqlType> {
        self.ordered_type(depth).map(|(ty, _)| outside_composite(ty))
    }

    /// Parses a type, and returns whether it is reversed.
    fn ordered_type(&mut self, depth: usize) -> Option<(CqlType, bool)> {
        let depth = depth.checked_sub(1)?;
        let name = self.word();
        let scalar = match name.strip_prefix(PACKAGE).unwrap_or(name) {
            "ReversedType" => {
                self.expect_char('(')?;
                let (ty, reversed) = self.ordered_type(depth)?;
                self.expect_char(')')?;
                return Some((ty, !reversed));
            }
            "CompositeType" => return Some((self.composite(depth)?, false)),
            "DynamicCompositeType" => return Some((self.dynamic_composite(depth)?, false)),
            "LexicalUUIDType" => legacy_type("LexicalUUIDType", LegacyKind::LexicalUuid),
            "DateType" => legacy_type("DateType", LegacyKind::Date),
            class => match NATIVE_CLASSES.iter().find(|(known, _)| *known == class) {
                Some((_, ty)) => ty.clone(),
                None => return Some((self.parameterized(class, depth)?, false)),
            },
        };
        Some((scalar, self.reversed_option()?))
    }

    /// Parses the `(reversed=true)` that may follow a scalar type, and returns its value.
    fn reversed_option(&mut self) -> Option<bool> {
        if self.expect_char('(').is_none() || self.expect_char(')').is_some() {
            return Some(false);
        }
        if self.word() != "reversed" {
            return None;
        }
        let reversed = self.expect_char('=').is_none() || self.word() == "true";
        self.expect_char(')')?;
        Some(reversed)
    }

    /// Parses the type of a component, and also returns its full class name.
    fn component(&mut self, depth: usize) -> Option<(ComponentType, String)> {
        let (ty, reversed) = self.ordered_type(depth)?;
        let mut class = print(&ty);
        if reversed {
            class = format!("{PACKAGE}ReversedType({class})");
        }
        let short_class = class.replace(PACKAGE, "");
        Some((ComponentType { ty, reversed, short_class }, class))
    }

    /// Parses an optional list in parentheses, whose commas are optional too. `item` parses one
    /// item, and returns the length of its class name.
    fn parameters(&mut self, mut item: impl FnMut(&mut Self) -> Option<usize>) -> Option<()> {
        if self.expect_char('(').is_none() {
            return Some(());
        }
        let mut remaining = COMPOSITE_PARAMETERS_BYTES_MAX;
        while self.expect_char(')').is_none() {
            remaining = remaining.checked_sub(item(self)? + ",a=>".len())?;
            self.expect_char(',');
        }
        Some(())
    }

    fn composite(&mut self, depth: usize) -> Option<CqlType> {
        let mut components = Vec::new();
        let mut classes = Vec::new();
        self.parameters(|parser| {
            let (component, class) = parser.component(depth)?;
            let length = class.len();
            components.push(component);
            classes.push(class);
            Some(length)
        })?;
        let class = format!("CompositeType({})", classes.join(","));
        Some(legacy_type(&class, LegacyKind::Composite(components)))
    }

    fn dynamic_composite(&mut self, depth: usize) -> Option<CqlType> {
        let mut entries: Vec<(u8, ComponentType, String)> = Vec::new();
        self.parameters(|parser| {
            let &[alias] = parser.word().as_bytes() else { return None };
            if !alias.is_ascii_alphanumeric() && !b"-+._&".contains(&alias) {
                return None;
            }
            parser.expect_char('=')?;
            parser.expect_char('>')?;
            let (component, class) = parser.component(depth)?;
            let length = class.len();
            match entries.iter_mut().find(|(declared, ..)| *declared == alias) {
                Some(entry) => *entry = (alias, component, class),
                None => entries.push((alias, component, class)),
            }
            Some(length)
        })?;
        // Cassandra prints the aliases in the order of a Java `HashMap`.
        let buckets = (entries.len() * 4).div_ceil(3).next_power_of_two().max(16);
        entries.sort_by_key(|(alias, ..)| usize::from(*alias) % buckets);
        let mut aliases = Vec::new();
        let mut declarations = Vec::new();
        for (alias, component, class) in entries {
            declarations.push(format!("{}=>{class}", char::from(alias)));
            aliases.push((alias, component));
        }
        let class = format!("DynamicCompositeType({})", declarations.join(","));
        Some(legacy_type(&class, LegacyKind::DynamicComposite(aliases)))
    }

    fn parameterized(&mut self, class: &str, depth: usize) -> Option<CqlType> {
        self.expect_char('(')?;
        let ty = match class {
            "ListType" => CqlType::List(Box::new(self.parse_type(depth)?)),
            "SetType" => CqlType::Set(Box::new(self.parse_type(depth)?)),
            "FrozenType" => CqlType::Frozen(Box::new(self.parse_type(depth)?)),
            "MapType" => {
                let key = self.parse_type(depth)?;
                self.expect_char(',')?;
                CqlType::Map(Box::new(key), Box::new(self.parse_type(depth)?))
            }
            "VectorType" => {
                let element = self.parse_type(depth)?;
                self.expect_char(',')?;
                CqlType::Vector(Box::new(element), self.word().parse().ok()?)
            }
            "TupleType" => {
                let mut components = vec![self.parse_type(depth)?];
                while self.expect_char(',').is_some() {
                    components.push(self.parse_type(depth)?);
                }
                CqlType::Tuple(components)
            }
            "UserType" => self.udt(depth)?,
            _ => return None,
        };
        self.expect_char(')')?;
        Some(ty)
    }

    fn udt(&mut self, depth: usize) -> Option<CqlType> {
        let keyspace = self.word().to_owned();
        self.expect_char(',')?;
        let name = from_hex(self.word())?;
        let mut fields = Vec::new();
        while self.expect_char(',').is_some() {
            let field = from_hex(self.word())?;
            self.expect_char(':')?;
            fields.push((field, self.parse_type(depth)?));
        }
        Some(CqlType::Udt(Arc::new(UdtType { keyspace, name, fields })))
    }

    fn word(&mut self) -> &'a str {
        let text = self.rest.trim_start();
        let end =
            text.find(|c: char| "(),:=".contains(c) || c.is_whitespace()).unwrap_or(text.len());
        let (word, rest) = text.split_at_checked(end).unwrap_or((text, ""));
        self.rest = rest;
        word
    }

    fn expect_char(&mut self, expected: char) -> Option<()> {
        self.rest = self.rest.trim_start().strip_prefix(expected)?;
        Some(())
    }
}

fn from_hex(word: &str) -> Option<String> {
    String::from_utf8(parse_hex(word)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_names_round_trip() {
        let udt = UdtType {
            keyspace: "ks".to_owned(),
            name: "adresse".to_owned(),
            fields: vec![("straße".to_owned(), CqlType::Text), ("nr".to_owned(), CqlType::Int)],
        };
        let ty = CqlType::Map(
            Box::new(CqlType::Udt(Arc::new(udt))),
            Box::new(CqlType::Tuple(vec![
                CqlType::Vector(Box::new(CqlType::Float), 3),
                CqlType::Frozen(Box::new(CqlType::Set(Box::new(CqlType::Uuid)))),
            ])),
        );
        assert_eq!(parse(&print(&ty)), Some(ty));
    }

    #[test]
    fn format_matches_cassandra() {
        let vector = CqlType::Vector(Box::new(CqlType::Float), 3);
        assert_eq!(
            print(&vector),
            "org.apache.cassandra.db.marshal.VectorType(\
             org.apache.cassandra.db.marshal.FloatType , 3)"
        );
        assert_eq!(parse("com.example.Mine"), None);
        assert_eq!(parse("ListType(Int32Type))"), None);
        assert_eq!(parse("ReversedType(Int32Type)"), Some(CqlType::Int));
        assert_eq!(parse(&"ListType(".repeat(10_000)), None);
    }
}
