//! Compares the collections and the sort with those of the standard library.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;

use super::{IndirectSort, SortedMap, SortedSet};
use crate::random::{Random, SeededRandom};

fn draw_bounds(random: &SeededRandom, keys: u64) -> (Bound<u64>, Bound<u64>) {
    let start = random.below(keys);
    let end = start + 1 + random.below(keys - start);
    let bound = |key| match random.below(5) {
        0 => Bound::Unbounded,
        1 | 2 => Bound::Included(key),
        _ => Bound::Excluded(key),
    };
    (bound(start), bound(end))
}

/// Consumes both iterators from random ends.
fn assert_same<T: PartialEq + std::fmt::Debug>(
    random: &SeededRandom,
    mut actual: impl DoubleEndedIterator<Item = T>,
    mut expected: impl DoubleEndedIterator<Item = T>,
) {
    loop {
        let (item, expected_item) = match random.below(2) {
            0 => (actual.next(), expected.next()),
            _ => (actual.next_back(), expected.next_back()),
        };
        assert_eq!(item, expected_item);
        if item.is_none() {
            return;
        }
    }
}

fn change(
    random: &SeededRandom,
    keys: u64,
    map: &mut SortedMap<u64, u64>,
    model: &mut BTreeMap<u64, u64>,
) {
    let key = random.below(keys);
    let value = random.below(1000);
    match random.below(1000) {
        0 => {
            let upper = map.split_off(&key);
            let upper_model = model.split_off(&key);
            assert!(map.iter().eq(&*model) && upper.iter().eq(&upper_model));
            assert_eq!((map.len(), upper.len()), (model.len(), upper_model.len()));
            map.append(&mut upper.clone());
            model.append(&mut upper_model.clone());
        }
        1 => {
            let taken = map.take_where(|other, _| *other > key && !other.is_multiple_of(64));
            let is_selected = |other: &u64, _: &mut u64| *other > key && !other.is_multiple_of(64);
            assert!(taken.into_iter().eq(model.extract_if(.., is_selected)));
        }
        2 => {
            map.retain(|other, _| other.abs_diff(key) > value / 4);
            model.retain(|other, _| other.abs_diff(key) > value / 4);
        }
        3..10 => {
            let bounds = draw_bounds(random, keys);
            assert_same(random, map.range(bounds), model.range(bounds));
            assert_same(random, map.range_mut(bounds), model.range_mut(bounds));
        }
        10..30 => assert_eq!(map.pop_first(), model.pop_first()),
        30..50 => assert_eq!(map.pop_last(), model.pop_last()),
        50..250 => assert_eq!(map.remove(&key), model.remove(&key)),
        250..500 => {
            let actual = map.entry(key).and_modify(|old| *old += 1).or_insert(value);
            assert_eq!(actual, model.entry(key).and_modify(|old| *old += 1).or_insert(value));
        }
        _ => assert_eq!(map.insert(key, value), model.insert(key, value)),
    }
    let key = random.below(keys);
    assert_eq!(map.get(&key), model.get(&key));
    assert_eq!(map.len(), model.len());
    assert_eq!(map.first_key_value(), model.first_key_value());
    assert_eq!(map.last_key_value(), model.last_key_value());
}

#[test]
fn map_matches_the_standard_one() {
    let hasher = RandomState::new();
    for (seed, keys) in [1, 3, 64, 65, 130, 1000, 5000].into_iter().enumerate() {
        let random = SeededRandom::new(seed as u64);
        let mut map = SortedMap::new();
        let mut model = BTreeMap::new();
        for _ in 0..40 {
            let old_map = map.clone();
            let old_model = model.clone();
            for _ in 0..1000 {
                change(&random, keys, &mut map, &mut model);
            }
            assert_same(&random, map.iter(), model.iter());
            assert_same(&random, map.values_mut(), model.values_mut());
            assert_same(&random, map.clone().into_iter(), model.clone().into_iter());
            assert_eq!(map.keys().skip(3).len(), model.keys().skip(3).len());
            assert_eq!(map.cmp(&old_map), model.cmp(&old_model));
            assert_eq!(map == old_map, model == old_model);
            // It has the same entries in other leaves.
            let copy: SortedMap<u64, u64> = model.clone().into_iter().rev().collect();
            assert!(map == copy && hasher.hash_one(&map) == hasher.hash_one(&copy));
        }
    }
}

#[test]
fn split_at_every_key_keeps_both_parts() {
    let whole: SortedMap<u64, ()> = (0..200).map(|key| (2 * key + 1, ())).collect();
    for key in 0..=400 {
        let mut lower = whole.clone();
        let mut upper = lower.split_off(&key);
        assert!(lower.iter().eq(whole.range(..key)) && upper.iter().eq(whole.range(key..)));
        assert_eq!(lower.pop_last().is_some(), key > 1);
        assert_eq!(upper.pop_first().is_some(), key < 400);
        assert_eq!(whole.range(key + 2..key).next(), None);
    }
}

#[test]
fn set_operations_match_the_standard_ones() {
    let random = SeededRandom::new(1);
    for _ in 0..300 {
        let draw = || {
            let count = random.below(200) >> random.below(8);
            (0..count).map(|_| random.below(100)).collect::<BTreeSet<u64>>()
        };
        let (left_model, right_model) = (draw(), draw());
        let left = SortedSet::from_iter(left_model.clone());
        let right = SortedSet::from_iter(right_model.clone());
        assert!(left.difference(&right).eq(left_model.difference(&right_model)));
        assert!(left.intersection(&right).eq(left_model.intersection(&right_model)));
        let differences = left_model.symmetric_difference(&right_model);
        assert!(left.symmetric_difference(&right).eq(differences));
        assert!((&left | &right).into_iter().eq(&left_model | &right_model));
        assert!((&left - &right).into_iter().eq(&left_model - &right_model));
        assert_eq!(left.is_subset(&right), left_model.is_subset(&right_model));
        assert_eq!(left.cmp(&right), left_model.cmp(&right_model));
    }
}

#[test]
fn encodings_are_those_of_the_standard_collections() {
    type Map = SortedMap<String, SortedSet<u64>>;
    let entries = || (0..100).map(|count| (format!("k{count}"), 0..count));
    let map: Map = entries().map(|(key, range)| (key, range.collect())).collect();
    let model: BTreeMap<String, BTreeSet<u64>> =
        entries().map(|(key, range)| (key, range.collect())).collect();

    let cbor = minicbor::to_vec(&model).unwrap();
    assert_eq!(minicbor::to_vec(&map).unwrap(), cbor);
    assert_eq!(minicbor::decode::<Map>(&cbor).unwrap(), map);
    let json = serde_json::to_string(&model).unwrap();
    assert_eq!(serde_json::to_string(&map).unwrap(), json);
    assert_eq!(serde_json::from_str::<Map>(&json).unwrap(), map);
    assert_eq!(format!("{map:?}"), format!("{model:?}"));
}

#[test]
fn indirect_sort_matches_the_stable_sort() {
    let random = SeededRandom::new(1);
    for len in (0..70).chain([1000]) {
        for keys in [1, 5, 10_000] {
            let mut actual: Vec<_> = (0..len).map(|index| (random.below(keys), index)).collect();
            let mut expected = actual.clone();
            actual.sort_indirect_by_key(|(key, _)| *key);
            expected.sort_by_key(|(key, _)| *key);
            assert_eq!(actual, expected);
        }
    }
}
