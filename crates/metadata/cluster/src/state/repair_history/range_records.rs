//! A map from tokens and tables to values, in which tables with equal values share a record.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Weak};

use helenus_storage::model::{TableId, Token};

use crate::table_set::TableSet;

/// The tables that have each value in one range. The sets are disjoint and not empty.
type Records<V> = BTreeMap<V, Arc<TableSet>>;

/// Maps tokens and tables to values. Token ranges are inclusive.
#[derive(Clone, Debug)]
pub(super) struct RangeRecords<V> {
    /// By first token. The first range starts at the lowest token, and adjacent ranges differ.
    ranges: BTreeMap<Token, Arc<Records<V>>>,
    /// Lets all ranges share one copy of each set.
    sets: Vec<Weak<TableSet>>,
}

impl<V> Default for RangeRecords<V> {
    fn default() -> RangeRecords<V> {
        RangeRecords { ranges: [(Token(i64::MIN), Arc::default())].into(), sets: Vec::new() }
    }
}

impl<V: Copy + Ord> RangeRecords<V> {
    /// Iterates over the parts of a range, with the table's value in each.
    pub(super) fn values(
        &self,
        table: TableId,
        tokens: (Token, Token),
    ) -> impl Iterator<Item = (Token, Token, Option<V>)> {
        self.parts(tokens).map(move |(first, last, records)| {
            let record = records.iter().find(|(_, tables)| tables.contains(table));
            (first, last, record.map(|(value, _)| *value))
        })
    }

    /// Returns whether both maps have the same values in a range.
    pub(super) fn agrees_with(&self, other: &RangeRecords<V>, tokens: (Token, Token)) -> bool {
        self.parts(tokens).eq(other.parts(tokens))
    }

    /// Divides `tables` into groups whose members have the same values throughout `tokens`.
    pub(super) fn group(&self, tables: &TableSet, tokens: &[(Token, Token)]) -> Vec<TableSet> {
        if tables.is_empty() {
            return Vec::new();
        }
        let mut groups = vec![tables.clone()];
        let mut visited = BTreeSet::new();
        let parts = tokens.iter().flat_map(|range| self.parts(*range));
        for set in parts.flat_map(|(.., records)| records.values()) {
            if visited.insert(Arc::as_ptr(set)) {
                let split = |group: &TableSet| [group.intersection(set), group.difference(set)];
                groups = groups.iter().flat_map(split).filter(|part| !part.is_empty()).collect();
            }
        }
        groups
    }

    /// Gives `tables` the value in a range, except where `is_kept` accepts their current one.
    pub(super) fn set(
        &mut self,
        tables: &TableSet,
        (first, last, value): (Token, Token, V),
        is_kept: impl Fn(V) -> bool,
    ) {
        self.update((first, last), |records| {
            let mut updated = tables.clone();
            for (current, set) in records.iter_mut() {
                if is_kept(*current) {
                    updated = updated.difference(set);
                } else {
                    *set = Arc::new(set.difference(tables));
                }
            }
            Arc::make_mut(records.entry(value).or_default()).insert_all(&updated);
        });
    }

    pub(super) fn remove(&mut self, tables: &TableSet) {
        self.update((Token(i64::MIN), Token(i64::MAX)), |records| {
            for set in records.values_mut() {
                *set = Arc::new(set.difference(tables));
            }
        });
    }

    /// Returns each distinct set of tables with its ranges and values.
    pub(super) fn by_tables(&self) -> BTreeMap<&TableSet, Vec<(Token, Token, V)>> {
        let mut ranges: BTreeMap<&TableSet, Vec<_>> = BTreeMap::new();
        for (first, last, records) in self.parts((Token(i64::MIN), Token(i64::MAX))) {
            for (value, tables) in records.iter() {
                ranges.entry(tables).or_default().push((first, last, *value));
            }
        }
        ranges
    }

    fn parts(
        &self,
        (first, last): (Token, Token),
    ) -> impl Iterator<Item = (Token, Token, &Arc<Records<V>>)> {
        let later = self.ranges.range((Bound::Excluded(first), Bound::Unbounded));
        let later = later.take_while(move |(start, _)| **start <= last);
        let ends = later.clone().map(|(start, _)| Token(start.0 - 1)).chain([last]);
        let ranges = self.ranges.range(..=first).next_back().into_iter().chain(later);
        ranges.zip(ends).map(move |((start, records), end)| (first.max(*start), end, records))
    }

    fn update(&mut self, (first, last): (Token, Token), change: impl Fn(&mut Records<V>)) {
        if first > last {
            return;
        }
        let next = Token(last.0.saturating_add(1));
        for bound in [first, next] {
            if let Some((_, records)) = self.ranges.range(..=bound).next_back() {
                self.ranges.insert(bound, records.clone());
            }
        }
        for (_, records) in self.ranges.range_mut(first..=last) {
            let records = Arc::make_mut(records);
            change(records);
            records.retain(|_, set| !set.is_empty());
            for set in records.values_mut() {
                intern(&mut self.sets, set);
            }
        }
        let starts: Vec<Token> = self.ranges.range(first..=next).map(|(start, _)| *start).collect();
        for start in starts {
            let previous = self.ranges.range(..start).next_back().map(|(_, records)| records);
            if previous == self.ranges.get(&start) {
                self.ranges.remove(&start);
            }
        }
    }
}

/// Replaces `set` with an equal one from `sets`, or adds it to them.
fn intern(sets: &mut Vec<Weak<TableSet>>, set: &mut Arc<TableSet>) {
    if let Some(shared) = sets.iter().rev().filter_map(Weak::upgrade).find(|other| other == set) {
        *set = shared;
        return;
    }
    sets.retain(|other| other.strong_count() > 0);
    sets.push(Arc::downgrade(set));
}

#[cfg(test)]
mod tests {
    use helenus_platform::encoding;
    use helenus_platform::random::{Random, SeededRandom};

    use super::*;

    #[test]
    fn matches_model_and_rebuilds_from_its_records() {
        let tokens = [i64::MIN, i64::MIN + 1, 0, 1, i64::MAX - 1, i64::MAX].map(Token);
        let ids = [1, 2, 64, 700].map(TableId);
        let random = SeededRandom::new(1);
        let mut map = RangeRecords::default();
        let mut model: BTreeMap<(TableId, Token), u64> = BTreeMap::new();
        for round in 0..400 {
            let tables: TableSet = ids.into_iter().filter(|_| random.next_bool(0.6)).collect();
            let [first, last] = [(); 2].map(|()| tokens[random.below(6) as usize]);
            let time = round / 10 + random.below(3);
            map.set(&tables, (first, last, time), |current| current > time);
            for table in tables.iter() {
                for token in tokens.into_iter().filter(|token| (first..=last).contains(token)) {
                    let current = model.entry((table, token)).or_default();
                    *current = time.max(*current);
                }
            }
            if round % 20 == 0 {
                map.remove(&tables);
                model.retain(|(table, _), _| !tables.contains(*table));
            }
            for group in map.group(&TableSet::from_iter(ids), &[(tokens[0], tokens[5])]) {
                for token in tokens {
                    let (.., value) =
                        map.values(group.first().unwrap(), (token, token)).next().unwrap();
                    assert!(group.iter().all(|table| model.get(&(table, token)) == value.as_ref()));
                }
            }
            let mut rebuilt = RangeRecords::default();
            for (tables, ranges) in map.by_tables() {
                for range in ranges {
                    rebuilt.set(tables, range, |_| false);
                }
            }
            assert_eq!(rebuilt.ranges, map.ranges);
        }
    }

    #[test]
    fn size_follows_ranges_plus_tables() {
        let mut map = RangeRecords::default();
        // Two keyspaces with alternating table ids, and a different time for every repair.
        for keyspace in 0..2 {
            let tables: TableSet = (0..1000).map(|index| TableId(2 * index + keyspace)).collect();
            for range in 0..3200 {
                let time = 1_800_000_000 + 2 * range + i64::from(keyspace);
                let last = Token(((range + 1) << 50) - 1);
                map.set(&tables, (Token(range << 50), last, time), |_| false);
            }
        }
        let sets = map.ranges.values().flat_map(|records| records.values()).map(Arc::as_ptr);
        assert_eq!(sets.collect::<BTreeSet<_>>().len(), 2);
        assert!(encoding::encode(&map.by_tables()).len() < 160_000);
    }
}
