//! Checks the byte-comparable key encoding against CQL ordering and equality.

use std::cmp::Ordering;

use cql_lite::types::key::clustering::{self, AFTER, BEFORE, ClusteringReader, KeyColumn, ROW};
use cql_lite::types::key::{
    KeyReader, decode_component, encode_component, needs_original_key, path,
};
use cql_lite::types::order::compare_nullable;
use cql_lite::types::{CqlType, compare, validate};
use proptest::prelude::*;

use crate::types_gen::{alternate_encoding, key_type, value};

fn component(ty: &CqlType, value: Option<&[u8]>, descending: bool) -> Vec<u8> {
    let mut out = Vec::new();
    encode_component(ty, value, descending, &mut out).unwrap();
    out
}

fn decoded(ty: &CqlType, key: &[u8], descending: bool) -> (Option<Vec<u8>>, usize) {
    let mut out = Vec::new();
    let mut source = KeyReader::new(key, descending);
    let present = decode_component(ty, &mut source, &mut out).unwrap();
    (present.then_some(out), key.len() - source.rest().len())
}

/// Compares two values of a clustering column. Null sorts first in both directions.
fn compare_in_column(
    ty: &CqlType,
    a: Option<&[u8]>,
    b: Option<&[u8]>,
    descending: bool,
) -> Ordering {
    let order = compare_nullable(ty, a, b);
    if descending && a.is_some() && b.is_some() { order.reverse() } else { order }
}

/// Generates a type and two nullable values of it.
fn pair() -> impl Strategy<Value = (CqlType, Option<Vec<u8>>, Option<Vec<u8>>)> {
    key_type().prop_flat_map(|ty| {
        let first = prop::option::weighted(0.95, value(&ty));
        let second = prop::option::weighted(0.95, value(&ty));
        (Just(ty), first, second)
    })
}

type Key = Vec<Option<Vec<u8>>>;

/// Generates clustering columns with their sort order, two keys and a prefix length.
fn keys() -> impl Strategy<Value = (Vec<(CqlType, bool)>, Key, Key, usize)> {
    prop::collection::vec((key_type(), any::<bool>()), 1..4).prop_flat_map(|columns| {
        let key = || -> Vec<_> {
            columns.iter().map(|(ty, _)| prop::option::weighted(0.95, value(ty))).collect()
        };
        let count = columns.len();
        (Just(columns.clone()), key(), key(), 0..=count)
    })
}

fn slices(key: &[Option<Vec<u8>>]) -> Vec<Option<&[u8]>> {
    key.iter().map(Option::as_deref).collect()
}

fn key_columns(columns: &[(CqlType, bool)]) -> Vec<KeyColumn<'_>> {
    columns.iter().map(|(ty, descending)| KeyColumn { ty, descending: *descending }).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn varints_compare_by_value(a in value(&CqlType::Varint), b in value(&CqlType::Varint)) {
        let number = |bytes: &[u8]| {
            (!bytes.is_empty()).then(|| num_bigint::BigInt::from_signed_bytes_be(bytes))
        };
        let order = compare_nullable(&CqlType::Varint, Some(&a), Some(&b));
        prop_assert_eq!(order, number(&a).cmp(&number(&b)));
    }

    #[test]
    fn byte_order_is_cql_order((ty, a, b) in pair(), descending: bool) {
        let (a, b) = (a.as_deref(), b.as_deref());
        let expected = compare_in_column(&ty, a, b, descending);
        let (key_a, key_b) = (component(&ty, a, descending), component(&ty, b, descending));
        prop_assert_eq!(key_a.cmp(&key_b), expected, "{}: {:?} {:?}", ty, key_a, key_b);
        // Components are prefix-free, so later components cannot affect the order.
        prop_assert!(key_a == key_b || !key_a.starts_with(&key_b));
    }

    #[test]
    fn equal_values_are_equal_bytes((ty, a, _) in pair(), descending: bool) {
        if let Some(bytes) = a {
            let other = alternate_encoding(&ty, &bytes);
            prop_assert!(validate(&ty, &other).is_ok());
            prop_assert!(compare(&ty, &bytes, &other).is_eq(), "{}: {:?} {:?}", ty, bytes, other);
            let key = component(&ty, Some(&bytes), descending);
            prop_assert_eq!(key, component(&ty, Some(&other), descending));
        }
    }

    #[test]
    fn decoding_yields_canonical_form((ty, a, _) in pair(), descending: bool, tail: u8) {
        let key = component(&ty, a.as_deref(), descending);
        let mut with_tail = key.clone();
        with_tail.push(tail);
        let (canonical, consumed) = decoded(&ty, &with_tail, descending);
        prop_assert_eq!(consumed, key.len());
        prop_assert_eq!(canonical.is_some(), a.is_some());
        if let (Some(bytes), Some(canonical)) = (a, canonical) {
            prop_assert!(validate(&ty, &canonical).is_ok());
            prop_assert_eq!(component(&ty, Some(&canonical), descending), key);
            prop_assert_eq!(needs_original_key(&ty, &bytes), canonical != bytes);
        }
    }

    #[test]
    fn rows_and_prefixes_sort_in_cql_order((columns, a, b, prefix_len) in keys()) {
        let columns = key_columns(&columns);
        let (a, b) = (slices(&a), slices(&b));
        let compare_first = |count: usize| {
            let pairs = columns.iter().zip(a.iter().zip(&b)).take(count);
            pairs.fold(Ordering::Equal, |order, (c, (a, b))| {
                order.then_with(|| compare_in_column(c.ty, *a, *b, c.descending))
            })
        };
        let row = clustering::row(&columns, &a).unwrap();
        let other = clustering::row(&columns, &b).unwrap();
        prop_assert_eq!(row.cmp(&other), compare_first(columns.len()));
        let prefix = clustering::prefix(&columns, &b[..prefix_len]).unwrap();
        let before = clustering::before(prefix.clone());
        let after = clustering::after(prefix);
        let prefix_order = compare_first(prefix_len);
        prop_assert_eq!(row.cmp(&before), prefix_order.then(Ordering::Greater));
        prop_assert_eq!(row.cmp(&after), prefix_order.then(Ordering::Less));
    }

    #[test]
    fn rows_decode_to_original_key((columns, a, _, prefix_len) in keys()) {
        let columns = key_columns(&columns);
        let row = clustering::row(&columns, &slices(&a)).unwrap();
        let original_key = clustering::original_key(&columns, &slices(&a));
        let split = clustering::decode_row(&columns, &row, original_key.as_deref()).unwrap();
        prop_assert_eq!(&split, &a);
        let prefix = clustering::prefix(&columns, &slices(&a)[..prefix_len]).unwrap();
        let prefix = clustering::before(prefix);
        let mut reader = ClusteringReader::new(&prefix, None).unwrap();
        let mut columns_read = 0;
        while !reader.at_end() {
            reader.next(columns[columns_read], &mut Vec::new()).unwrap();
            columns_read += 1;
        }
        prop_assert_eq!(columns_read, prefix_len);
        prop_assert_eq!(reader.terminator().unwrap(), BEFORE);
    }

    #[test]
    fn element_paths_round_trip((ty, a, _) in pair()) {
        if let Some(bytes) = a {
            let key = path::element(&ty, &bytes).unwrap();
            let mut out = Vec::new();
            path::decode_element(&ty, &key, path::original_key(&ty, &bytes), &mut out).unwrap();
            prop_assert_eq!(out, bytes);
        }
    }

    #[test]
    fn corrupt_keys_do_not_panic(
        ty in key_type(),
        bytes in prop::collection::vec(any::<u8>(), 0..40),
        valid_marker: bool,
    ) {
        let mut key = bytes;
        if valid_marker && !key.is_empty() {
            key[0] = 0x30;
        }
        let mut out = Vec::new();
        let _ = decode_component(&ty, &mut KeyReader::new(&key, false), &mut out);
        let _ = validate(&ty, &key);
        let mut encoded = Vec::new();
        let _ = encode_component(&ty, Some(&key), false, &mut encoded);
    }
}

#[test]
fn documented_examples_match() {
    let descending = KeyColumn { ty: &CqlType::Text, descending: true };
    let columns = [KeyColumn { ty: &CqlType::Int, descending: false }, descending];
    let row = clustering::row(&columns, &[Some(&[0, 0, 0, 1]), Some(b"x")]).unwrap();
    assert_eq!(row, [0x30, 0x80, 0, 0, 1, 0xcf, 0x87, 0xff, 0xff, ROW]);
    let decimal = component(&CqlType::Decimal, Some(&[0, 0, 0, 1, 125]), false);
    assert_eq!(decimal, [0x30, 0x03, 0x80, 0, 0, 0, 0x02, 0x0d, 0x33, 0x00]);
    assert_eq!(clustering::row(&[], &[]).unwrap(), [ROW]);
    assert_eq!(clustering::after(Vec::new()), [AFTER]);
}

#[test]
fn unordered_types_are_rejected() {
    let mut out = vec![7];
    let list = CqlType::List(Box::new(CqlType::Duration));
    let bytes = [0, 0, 0, 1, 0, 0, 0, 3, 0, 0, 0];
    assert!(encode_component(&list, Some(&bytes), false, &mut out).is_err());
    assert!(encode_component(&CqlType::Counter, Some(&[0; 8]), false, &mut out).is_err());
    assert_eq!(out, [7], "a rejected component must not modify the output");
}

#[test]
fn adding_a_field_preserves_keys() {
    let old = CqlType::Tuple(vec![CqlType::Int]);
    let new = CqlType::Tuple(vec![CqlType::Int, CqlType::Text]);
    let bytes = [0, 0, 0, 4, 0, 0, 0, 5];
    let key = component(&old, Some(&bytes), false);
    assert_eq!(component(&new, Some(&bytes), false), key);
    assert_eq!(decoded(&new, &key, false).0.as_deref(), Some(&bytes[..]));
    let padded = [&bytes[..], &[0xff; 4]].concat();
    assert_eq!(component(&new, Some(&padded), false), key);
    assert!(needs_original_key(&new, &padded) && !needs_original_key(&new, &bytes));
}

#[test]
fn canonical_values_need_no_original_key() {
    let hundred = [0, 0, 0, 0, 100];
    assert!(!needs_original_key(&CqlType::Decimal, &hundred));
    assert!(needs_original_key(&CqlType::Decimal, &[0, 0, 0, 1, 100]));
    assert!(!needs_original_key(&CqlType::Text, b"x"));
    assert!(!needs_original_key(&CqlType::Boolean, &[1]));
    assert!(needs_original_key(&CqlType::Boolean, &[2]));
}

/// A maximum-length decimal would exceed the limit if its trailing zeros were expanded.
#[test]
fn decoded_decimals_can_be_reencoded() {
    for scale in [-5_i32, -1, 0, 1, i32::MIN] {
        let mut longest = scale.to_be_bytes().to_vec();
        longest.resize(8_192, 0x7f);
        let key = component(&CqlType::Decimal, Some(&longest), false);
        let mut round_tripped = Vec::new();
        decode_component(&CqlType::Decimal, &mut KeyReader::new(&key, false), &mut round_tripped)
            .unwrap();
        assert!(
            validate(&CqlType::Decimal, &round_tripped).is_ok(),
            "{} bytes, {scale}",
            round_tripped.len()
        );
        assert_eq!(component(&CqlType::Decimal, Some(&round_tripped), false), key);
    }
}
