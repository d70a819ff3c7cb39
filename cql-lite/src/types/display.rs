//! Formats types as Cassandra does in `system_schema` and error messages.

use super::CqlType;
use super::names::maybe_quote_type;
use crate::ast::NativeType;
use std::fmt;

impl fmt::Display for CqlType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_frozen() { write_frozen(self, f) } else { write_unfrozen(self, f) }
    }
}

/// Formats a type in a position where it is implicitly frozen.
fn write_frozen(ty: &CqlType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let ty = ty.unfrozen();
    if !ty.is_multi_cell() && !ty.is_tuple() {
        return write_unfrozen(ty, f);
    }
    f.write_str("frozen<")?;
    write_unfrozen(ty, f)?;
    f.write_str(">")
}

fn write_unfrozen(ty: &CqlType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match ty {
        CqlType::List(_) => write_parameterized("list", ty, f),
        CqlType::Set(_) => write_parameterized("set", ty, f),
        CqlType::Map(..) => write_parameterized("map", ty, f),
        CqlType::Tuple(_) => write_parameterized("tuple", ty, f),
        CqlType::Vector(element, dimension) => {
            f.write_str("vector<")?;
            write_frozen(element, f)?;
            write!(f, ", {dimension}>")
        }
        CqlType::Udt(udt) => f.write_str(&maybe_quote_type(&udt.name)),
        CqlType::Frozen(inner) => write_frozen(inner, f),
        CqlType::Custom(class) => write_class(class, f),
        CqlType::Legacy(legacy) => write_class(&legacy.class, f),
        native => f.write_str(native_name(native)),
    }
}

/// Writes a class name as a string literal. The keyspace of a `UserType` in it may contain quotes.
fn write_class(class: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    write!(f, "'{}'", class.replace('\'', "''"))
}

fn write_parameterized(name: &str, ty: &CqlType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    write!(f, "{name}<")?;
    for (index, ty) in ty.children().into_iter().enumerate() {
        if index > 0 {
            f.write_str(", ")?;
        }
        write_frozen(ty, f)?;
    }
    f.write_str(">")
}

fn native_name(ty: &CqlType) -> &'static str {
    // `text` precedes its alias `varchar`.
    let native = NativeType::ALL.iter().find(|native| native.cql_type() == *ty);
    native.map_or("empty", |native| native.name())
}

#[cfg(test)]
mod tests {
    use super::super::UdtType;
    use super::*;
    use std::sync::Arc;

    fn list(ty: CqlType) -> CqlType {
        CqlType::List(Box::new(ty))
    }

    fn map(key: CqlType, value: CqlType) -> CqlType {
        CqlType::Map(Box::new(key), Box::new(value))
    }

    #[test]
    fn nested_collections_print_as_frozen() {
        let ty = list(map(CqlType::Text, CqlType::Int));
        assert_eq!(ty.to_string(), "list<frozen<map<text, int>>>");
        assert_eq!(ty.frozen().to_string(), "frozen<list<frozen<map<text, int>>>>");
        let tuple = CqlType::Tuple(vec![CqlType::Int, list(CqlType::Text)]);
        assert_eq!(tuple.to_string(), "frozen<tuple<int, frozen<list<text>>>>");
        let vector = CqlType::Vector(Box::new(CqlType::Float), 3);
        assert_eq!(vector.to_string(), "vector<float, 3>");
        assert_eq!(list(vector).to_string(), "list<vector<float, 3>>");
    }

    #[test]
    fn udt_names_are_quoted_when_necessary() {
        let udt = |name: &str| {
            let fields = vec![("a".to_owned(), CqlType::Int)];
            let keyspace = "ks".to_owned();
            let name = name.to_owned();
            CqlType::Udt(Arc::new(UdtType { keyspace, name, fields }))
        };
        assert_eq!(udt("address").to_string(), "address");
        assert_eq!(udt("Address").frozen().to_string(), "frozen<\"Address\">");
        assert_eq!(list(udt("select")).to_string(), "list<frozen<\"select\">>");
    }

    #[test]
    fn canonical_removes_implied_frozen_wrappers() {
        let explicit = list(CqlType::Frozen(Box::new(list(CqlType::Int))));
        assert_eq!(explicit.canonical(), list(list(CqlType::Int)));
        let frozen_int = CqlType::Frozen(Box::new(CqlType::Int));
        assert_eq!(frozen_int.canonical(), CqlType::Int);
        let doubly_frozen = CqlType::Frozen(Box::new(list(CqlType::Int).frozen()));
        assert_eq!(doubly_frozen.canonical(), list(CqlType::Int).frozen());
    }
}
