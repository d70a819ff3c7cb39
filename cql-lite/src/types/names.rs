//! CQL identifiers: quoting rules and the names of native types.

use super::CqlType;
use crate::ast::NativeType;
use crate::lexer::is_plain_identifier;

/// Keywords that are printed in quotes although the parser does not reserve them. Sorted.
const RESERVED_WORDS: &[&str] = &["default", "mbean", "mbeans", "replace", "unset"];

/// Returns whether `name` must be quoted to parse back as itself.
fn needs_quotes(name: &str) -> bool {
    !is_plain_identifier(name) || RESERVED_WORDS.binary_search(&name).is_ok()
}

/// Formats `name` as a CQL identifier, quoting it only if necessary.
pub fn maybe_quote(name: &str) -> String {
    if needs_quotes(name) { format!("\"{}\"", name.replace('"', "\"\"")) } else { name.to_owned() }
}

/// Names that Cassandra reserves for future types. A UDT can use one in lower case only if it is
/// quoted.
pub const RESERVED_TYPE_NAMES: &[&str] =
    &["byte", "complex", "enum", "date", "interval", "macaddr", "bitstring"];

/// Formats a UDT name, also quoting it if it would parse as another type.
pub fn maybe_quote_type(name: &str) -> String {
    let is_reserved =
        RESERVED_TYPE_NAMES.contains(&name) || CqlType::from_native_name(name).is_some();
    if is_reserved { format!("\"{name}\"") } else { maybe_quote(name) }
}

impl CqlType {
    /// Looks up a native type by case-insensitive name. `varchar` is an alias of `text`.
    /// Collections, tuples and UDTs cannot be looked up by name alone.
    pub fn from_native_name(name: &str) -> Option<CqlType> {
        let native = NativeType::ALL.iter().find(|ty| ty.name().eq_ignore_ascii_case(name));
        match native {
            Some(native) => Some(native.cql_type()),
            None => name.eq_ignore_ascii_case("empty").then_some(CqlType::Empty),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn udt_names_that_shadow_types_are_quoted() {
        let quoted = ["address", "enum", "int", "Enum", "to"].map(maybe_quote_type);
        assert_eq!(quoted, ["address", "\"enum\"", "\"int\"", "\"Enum\"", "\"to\""]);
        for name in ["eNum", "\"enum\"", "\"int\""] {
            let printed = crate::parse(&format!("DESC TYPE {name}")).unwrap().to_string();
            assert_eq!(crate::parse(&printed).unwrap().to_string(), printed);
        }
    }

    #[test]
    fn reserved_words_are_sorted() {
        assert!(RESERVED_WORDS.is_sorted());
    }

    #[test]
    fn only_lowercase_identifiers_are_unquoted() {
        assert_eq!(maybe_quote("users"), "users");
        assert_eq!(maybe_quote("Users"), "\"Users\"");
        assert_eq!(maybe_quote("a\"b"), "\"a\"\"b\"");
        assert_eq!(maybe_quote("1a"), "\"1a\"");
        assert_eq!(maybe_quote(""), "\"\"");
        assert_eq!(maybe_quote("true"), "\"true\"");
        assert_eq!(maybe_quote("table"), "\"table\"");
    }
}
