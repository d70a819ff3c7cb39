//! The classes that Java writes as `\p{name}`.
//!
//! Java's names are translated to the syntax of `regex-syntax`, which has the Unicode tables.

use std::collections::BTreeMap;
use std::sync::Arc;

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, HirKind};
use unicode_normalization::char::is_combining_mark;

use super::class::{CharClass, is_ascii_space};

/// Maximum number of different tables in a pattern. Bounds the work and memory of parsing it.
pub(super) const TABLES_MAX: usize = 64;

const CASED: &str = r"[\p{Lowercase}\p{Uppercase}\p{Lt}]";

/// What a property name stands for.
pub(super) enum Property {
    Predicate(fn(char) -> bool),
    /// A class in the syntax of `regex-syntax`.
    Table(String),
}

impl Property {
    /// Resolves `name` in the order in which Java does. `is_unicode` is the flag `U`.
    pub(super) fn named(name: &str, ignores_case: bool, is_unicode: bool) -> Option<Property> {
        if let Some((key, value)) = name.split_once('=') {
            return match key.to_ascii_lowercase().as_str() {
                "sc" | "script" => script(value),
                "gc" | "general_category" => category(value, ignores_case),
                _ => None,
            };
        }
        if let Some(name) = name.strip_prefix("Is") {
            return binary_property(name, ignores_case)
                .or_else(|| unicode_posix_class(name, ignores_case))
                .or_else(|| category(name, ignores_case))
                .or_else(|| script(name));
        }
        if is_unicode && let Some(property) = unicode_posix_class(name, ignores_case) {
            return Some(property);
        }
        category(name, ignores_case)
    }
}

/// The tables that a pattern uses, each of which is built once.
#[derive(Default)]
pub(super) struct Tables(BTreeMap<String, Arc<ClassUnicode>>);

impl Tables {
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the class of `property`, or `None` if it names a script that does not exist.
    pub(super) fn class(&mut self, property: Property) -> Option<CharClass> {
        let expression = match property {
            Property::Predicate(predicate) => return Some(CharClass::Predicate(predicate)),
            Property::Table(expression) => expression,
        };
        if let Some(table) = self.0.get(&expression) {
            return Some(CharClass::Table(table.clone()));
        }
        let table = Arc::new(match regex_syntax::parse(&expression).ok()?.into_kind() {
            HirKind::Class(Class::Unicode(table)) => table,
            // A class with one member, such as `Zl`.
            HirKind::Literal(literal) => {
                let members = str::from_utf8(&literal.0).ok()?.chars();
                ClassUnicode::new(members.map(|c| ClassUnicodeRange::new(c, c)))
            }
            _ => return None,
        });
        self.0.insert(expression, table.clone());
        Some(CharClass::Table(table))
    }
}

/// Returns whether Java would look `name` up as a Unicode block. No dependency has their table.
pub(super) fn names_block(name: &str) -> bool {
    match name.split_once('=') {
        Some((key, _)) => key.eq_ignore_ascii_case("blk") || key.eq_ignore_ascii_case("block"),
        None => name.starts_with("In"),
    }
}

fn table(expression: &str) -> Option<Property> {
    Some(Property::Table(expression.to_owned()))
}

fn script(name: &str) -> Option<Property> {
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_');
    is_name.then(|| Property::Table(format!(r"\p{{sc={name}}}")))
}

/// Resolves a general category, an ASCII class of POSIX, or a method of `java.lang.Character`.
fn category(name: &str, ignores_case: bool) -> Option<Property> {
    Some(Property::Predicate(match name {
        "Lower" | "Upper" if ignores_case => |c| c.is_ascii_alphabetic(),
        "Lower" => |c| c.is_ascii_lowercase(),
        "Upper" => |c| c.is_ascii_uppercase(),
        "ASCII" => |c| c.is_ascii(),
        "Alpha" => |c| c.is_ascii_alphabetic(),
        "Digit" => |c| c.is_ascii_digit(),
        "Alnum" => |c| c.is_ascii_alphanumeric(),
        "Punct" => |c| c.is_ascii_punctuation(),
        "Graph" => |c| c.is_ascii_graphic(),
        "Print" => |c| c.is_ascii_graphic() || c == ' ',
        "Blank" => |c| c == ' ' || c == '\t',
        "Cntrl" => |c| c.is_ascii_control(),
        "XDigit" => |c| c.is_ascii_hexdigit(),
        "Space" => is_ascii_space,
        "L1" => |c| c <= '\u{ff}',
        "all" => |_| true,
        "Lu" | "Ll" | "Lt" if ignores_case => return table(r"\p{gc=LC}"),
        // The most common categories need no table, which makes them cheaper to compile.
        "L" | "javaLetter" => is_letter,
        "Lu" => is_uppercase_letter,
        "Ll" => is_lowercase_letter,
        "M" => is_combining_mark,
        "N" => char::is_numeric,
        "Cc" | "javaISOControl" => char::is_control,
        // Valid text has no surrogates.
        "Cs" => |_| false,
        "LC" | "Lt" | "Lm" | "Lo" | "Mn" | "Mc" | "Me" | "Nd" | "Nl" | "No" | "P" | "Pc" | "Pd"
        | "Ps" | "Pe" | "Pi" | "Pf" | "Po" | "S" | "Sm" | "Sc" | "Sk" | "So" | "Z" | "Zs"
        | "Zl" | "Zp" | "C" | "Cf" | "Co" | "Cn" => return table(&format!(r"\p{{gc={name}}}")),
        "LD" | "javaLetterOrDigit" => return table(r"[\p{L}\p{Nd}]"),
        "javaDigit" => return table(r"\p{Nd}"),
        "javaSpaceChar" => return table(r"\p{Z}"),
        "javaWhitespace" => return table(r"[\p{Z}\t-\r\x1c-\x1f--\xa0\u2007\u202f]"),
        "javaAlphabetic" | "javaIdeographic" | "javaLowerCase" | "javaUpperCase"
        | "javaTitleCase" => return binary_property(name.strip_prefix("java")?, ignores_case),
        _ => return None,
    }))
}

fn binary_property(name: &str, ignores_case: bool) -> Option<Property> {
    match name.to_ascii_lowercase().as_str() {
        "alphabetic" => Some(Property::Predicate(char::is_alphabetic)),
        "control" => Some(Property::Predicate(char::is_control)),
        "letter" => Some(Property::Predicate(is_letter)),
        "whitespace" | "white_space" => Some(Property::Predicate(char::is_whitespace)),
        "lowercase" | "uppercase" | "titlecase" if ignores_case => table(CASED),
        "lowercase" => Some(Property::Predicate(char::is_lowercase)),
        "uppercase" => Some(Property::Predicate(char::is_uppercase)),
        "titlecase" => table(r"\p{Lt}"),
        "assigned" => table(r"\P{Cn}"),
        "hexdigit" | "hex_digit" => table(r"[\p{Nd}\p{Hex_Digit}]"),
        "ideographic" => table(r"\p{Ideographic}"),
        "joincontrol" | "join_control" => table(r"\p{Join_Control}"),
        "noncharactercodepoint" | "noncharacter_code_point" => table(r"\p{NChar}"),
        "punctuation" => table(r"\p{P}"),
        "word" => table(r"[\p{Alphabetic}\p{M}\p{Nd}\p{Pc}\p{Join_Control}]"),
        _ => None,
    }
}

/// Resolves a class of POSIX as annex C of Unicode Technical Standard #18 defines it.
fn unicode_posix_class(name: &str, ignores_case: bool) -> Option<Property> {
    match name.to_ascii_lowercase().as_str() {
        "alpha" => binary_property("alphabetic", ignores_case),
        "cntrl" => binary_property("control", ignores_case),
        "lower" => binary_property("lowercase", ignores_case),
        "punct" => binary_property("punctuation", ignores_case),
        "space" => binary_property("whitespace", ignores_case),
        "upper" => binary_property("uppercase", ignores_case),
        "xdigit" => binary_property("hexdigit", ignores_case),
        "alnum" => table(r"[\p{Alphabetic}\p{Nd}]"),
        "blank" => table(r"[\p{Zs}\t]"),
        "digit" => table(r"\p{Nd}"),
        "graph" => table(r"[^\p{Z}\p{Cc}\p{Cn}]"),
        "print" => table(r"[^\p{Zl}\p{Zp}\p{Cc}\p{Cn}]"),
        _ => None,
    }
}

/// Unicode's Alphabetic property also covers some marks, numerals and enclosed letters.
fn is_letter(c: char) -> bool {
    let is_enclosed = matches!(c, '\u{24b6}'..='\u{24e9}' | '\u{1f130}'..='\u{1f189}');
    c.is_alphabetic() && !is_combining_mark(c) && !c.is_numeric() && !is_enclosed
}

fn is_uppercase_letter(c: char) -> bool {
    c.is_uppercase() && is_letter(c)
}

/// Unicode's Lowercase property also covers superscript and subscript letters.
fn is_lowercase_letter(c: char) -> bool {
    let is_raised_or_lowered = matches!(
        c,
        '\u{aa}'
            | '\u{ba}'
            | '\u{2b0}'..='\u{2e4}'
            | '\u{37a}'
            | '\u{1d2c}'..='\u{1d6a}'
            | '\u{1d78}'
            | '\u{1d9b}'..='\u{1dbf}'
            | '\u{2071}'..='\u{209c}'
    );
    c.is_lowercase() && is_letter(c) && !is_raised_or_lowered
}
