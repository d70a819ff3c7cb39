//! Composites and the other types that only a class name declares.
#![expect(clippy::panic, reason = "a test fails by panicking")]

use cql_lite::types::key::{KeyReader, decode_component, encode_component, needs_original_key};
use cql_lite::types::text::{hex, parse, parse_hex};
use cql_lite::types::{CqlType, compare, validate};
use cql_lite::wire::class_name;
use proptest::prelude::*;

const COMPOSITE: &str = "CompositeType(Int32Type, ReversedType(UTF8Type))";
const DYNAMIC: &str = "DynamicCompositeType(s => UTF8Type, i => Int32Type, \
                       S => UTF8Type(reversed=true), x => LexicalUUIDType, d => DateType)";
/// The bytes of lengths, aliases and terminators, from which valid composites arise often.
const COMPOSITE_BYTES: &[u8] = &[0, 0, 0, 1, 0x80, b's', 0xff];

fn legacy(class: &str) -> CqlType {
    class_name::parse(class).unwrap()
}

/// Checks the order of the keys of `texts` in both directions, and that keys and texts round-trip.
fn assert_ascending(class: &str, texts: &[&str]) {
    let ty = legacy(class);
    let CqlType::Legacy(definition) = &ty else { panic!("{class} is not a legacy type") };
    for descending in [false, true] {
        let mut keys = Vec::new();
        for text in texts {
            let value = parse(&ty, text).unwrap();
            assert_eq!(parse(&ty, &definition.to_text(&value).unwrap()).unwrap(), value, "{text}");
            let mut key = Vec::new();
            encode_component(&ty, Some(&value), descending, &mut key).unwrap();
            let mut decoded = Vec::new();
            decode_component(&ty, &mut KeyReader::new(&key, descending), &mut decoded).unwrap();
            assert_eq!(decoded, value, "{text}");
            keys.push(key);
        }
        assert!(keys.is_sorted_by(|a, b| a != b && (a > b) == descending), "{class}");
    }
}

#[test]
fn composites_sort_by_component_and_then_by_end_byte() {
    assert_ascending(
        COMPOSITE,
        &["", ":a", "-1", "1:_", "1", "1:b", r"1:a\:!!", "1:a", "1:", "1:!"],
    );
}

#[test]
fn dynamic_components_of_different_types_sort_by_class_name() {
    let texts = [
        "d@1",
        "d@-1",
        "i@2",
        "i@2:s@a",
        "x@80000000-0000-0000-0000-000000000000",
        "x@00000000-0000-0000-8000-000000000000",
        "x@00000000-0000-0000-0000-000000000000",
        "LongType@1",
        "S@b",
        "S@a",
        "s@a",
    ];
    assert_ascending(DYNAMIC, &texts);
}

#[test]
fn an_alias_equals_its_class_name() {
    let ty = legacy(DYNAMIC);
    let named = parse(&ty, "UTF8Type@foo:i@3:!").unwrap();
    assert_eq!(hex(&named), "000855544638547970650003666f6f00806900040000000301");
    assert!(compare(&ty, &named, &parse(&ty, "s@foo:i@3:!").unwrap()).is_eq());
    assert!(needs_original_key(&ty, &named));
}

#[test]
fn class_names_are_printed_as_in_cassandra() {
    let printed = class_name::print(&legacy(DYNAMIC));
    assert_eq!(
        printed.replace("org.apache.cassandra.db.marshal.", "~"),
        "~DynamicCompositeType(s=>~UTF8Type,S=>~ReversedType(~UTF8Type),d=>~DateType,\
         x=>~LexicalUUIDType,i=>~Int32Type)"
    );
    assert_eq!(legacy(&printed), legacy(DYNAMIC));
    assert_eq!(legacy("DateType"), CqlType::Timestamp);
    let too_long = format!("CompositeType({})", "Int32Type,".repeat(2_000));
    for class in ["CompositeType(Int32Type", "DynamicCompositeType(ab=>Int32Type)", &too_long] {
        assert_eq!(class_name::parse(class), None);
    }
}

#[test]
fn malformed_composites_are_rejected() {
    for text in ["!", "x", "1:a:b"] {
        assert!(parse(&legacy(COMPOSITE), text).is_err(), "{text}");
    }
    for text in ["a", "q@a", "DynamicCompositeType@"] {
        assert!(parse(&legacy(DYNAMIC), text).is_err(), "{text}");
    }
    for digits in ["00", "000400000003", "00010100", "0004000000030100016100"] {
        assert!(validate(&legacy(COMPOSITE), &parse_hex(digits).unwrap()).is_err(), "{digits}");
    }
}

proptest! {
    #[test]
    fn only_valid_composites_have_a_key(
        bytes in prop::collection::vec(prop::sample::select(COMPOSITE_BYTES), 0..12)
    ) {
        for ty in [legacy(COMPOSITE), legacy(DYNAMIC)] {
            let encoded = encode_component(&ty, Some(&bytes), false, &mut Vec::new());
            prop_assert_eq!(encoded.is_ok(), validate(&ty, &bytes).is_ok());
        }
    }
}
