//! A compact set of table ids.

use std::collections::BTreeMap;
use std::fmt;

use helenus_storage::model::TableId;
use minicbor::{Decode, Decoder, Encode, decode};

/// A sparse bitmap of table ids. Ids are assigned consecutively, so a table takes about one bit.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Encode)]
#[cbor(transparent)]
pub struct TableSet {
    /// Bit `b` of word `w` stands for the id `64 * w + b`. No word is zero.
    #[n(0)]
    words: BTreeMap<u32, u64>,
}

impl TableSet {
    /// Adds a table.
    pub fn insert(&mut self, table: TableId) {
        *self.words.entry(table.0 / u64::BITS).or_default() |= 1 << (table.0 % u64::BITS);
    }

    /// Adds all tables of `other`.
    pub fn insert_all(&mut self, other: &TableSet) {
        for (index, word) in &other.words {
            *self.words.entry(*index).or_default() |= word;
        }
    }

    /// Returns whether the set contains the table.
    pub fn contains(&self, table: TableId) -> bool {
        self.word(table.0 / u64::BITS) & (1 << (table.0 % u64::BITS)) != 0
    }

    /// Returns the number of tables.
    pub fn len(&self) -> usize {
        self.words.values().map(|word| word.count_ones() as usize).sum()
    }

    /// Returns whether there are no tables.
    pub fn is_empty(&self) -> bool {
        self.words.is_empty()
    }

    /// Returns the lowest id, which is that of the oldest table.
    pub fn first(&self) -> Option<TableId> {
        self.iter().next()
    }

    /// Iterates over the ids in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = TableId> + '_ {
        self.words.iter().flat_map(|(&index, &word)| {
            let bits = (0..u64::BITS).filter(move |bit| word & (1 << bit) != 0);
            bits.map(move |bit| TableId(index * u64::BITS + bit))
        })
    }

    /// Returns the tables that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &TableSet) -> TableSet {
        self.masked(|index| other.word(index))
    }

    /// Returns the tables that are not in `other`.
    #[must_use]
    pub fn difference(&self, other: &TableSet) -> TableSet {
        self.masked(|index| !other.word(index))
    }

    fn masked(&self, mask: impl Fn(u32) -> u64) -> TableSet {
        let words = self.words.iter().map(|(&index, &word)| (index, word & mask(index)));
        TableSet { words: words.filter(|(_, word)| *word != 0).collect() }
    }

    fn word(&self, index: u32) -> u64 {
        self.words.get(&index).copied().unwrap_or(0)
    }
}

impl FromIterator<TableId> for TableSet {
    fn from_iter<I: IntoIterator<Item = TableId>>(tables: I) -> TableSet {
        let mut set = TableSet::default();
        for table in tables {
            set.insert(table);
        }
        set
    }
}

impl<'b, C> Decode<'b, C> for TableSet {
    fn decode(decoder: &mut Decoder<'b>, _: &mut C) -> Result<TableSet, decode::Error> {
        let words: BTreeMap<u32, u64> = decoder.decode()?;
        if words.iter().any(|(index, word)| *index > u32::MAX / u64::BITS || *word == 0) {
            return Err(decode::Error::message("invalid word in a table set"));
        }
        Ok(TableSet { words })
    }
}

impl fmt::Debug for TableSet {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_set().entries(self.iter().map(|table| table.0)).finish()
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::encoding::{decode, encode};

    use super::*;

    #[test]
    fn encoding_round_trips_and_rejects_invalid_words() {
        let ids = [0, 63, 64, u32::MAX].map(TableId);
        let set: TableSet = decode(&encode(&TableSet::from_iter(ids))).unwrap();
        assert!(set.iter().eq(ids));
        for word in [(1_u32 << 26, 1_u64), (0, 0)] {
            assert!(decode::<TableSet>(&encode(&BTreeMap::from([word]))).is_err());
        }
    }
}
