//! The time of the last repair of every token of one table.

use super::Token;

/// Maps each token to the time of its last repair, in seconds since the Unix epoch. Adjacent ranges
/// with equal times are coalesced. The default has no repairs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairTimes {
    /// The first token and the time of each range, ascending. Starts at the lowest token.
    ranges: Vec<(Token, i64)>,
}

impl Default for RepairTimes {
    fn default() -> RepairTimes {
        RepairTimes::uniform(RepairTimes::NEVER)
    }
}

impl RepairTimes {
    /// The time of a range that was never repaired.
    pub const NEVER: i64 = i64::MIN;
    /// The time of a range that needs no repair, because there is no other replica.
    pub const NOT_REQUIRED: i64 = i64::MAX;

    /// Returns a map with the same time for all tokens.
    pub fn uniform(time: i64) -> RepairTimes {
        RepairTimes { ranges: vec![(Token(i64::MIN), time)] }
    }

    /// Raises the time of the inclusive range to at least `time`.
    pub fn raise(&mut self, first: Token, last: Token, time: i64) {
        if first > last {
            return;
        }
        let start = self.split_at(first);
        let end = match last.0.checked_add(1) {
            Some(next) => self.split_at(Token(next)),
            None => self.ranges.len(),
        };
        for (_, current) in &mut self.ranges[start..end] {
            *current = time.max(*current);
        }
        self.ranges.dedup_by_key(|(_, time)| *time);
    }

    /// Returns the oldest time in the inclusive range.
    pub fn oldest(&self, first: Token, last: Token) -> i64 {
        self.times(first, last).min().unwrap_or(RepairTimes::NEVER)
    }

    /// Returns the newest time in the inclusive range.
    pub fn newest(&self, first: Token, last: Token) -> i64 {
        self.times(first, last).max().unwrap_or(RepairTimes::NEVER)
    }

    /// Iterates over the first token, last token and time of all ranges, in token order.
    pub fn iter(&self) -> impl Iterator<Item = (Token, Token, i64)> + '_ {
        let ends = self.ranges.iter().skip(1).map(|(next, _)| Token(next.0 - 1));
        let ends = ends.chain([Token(i64::MAX)]);
        self.ranges.iter().zip(ends).map(|(&(first, time), last)| (first, last, time))
    }

    fn times(&self, first: Token, last: Token) -> impl Iterator<Item = i64> + '_ {
        let ranges = self.ranges[self.index_of(first)..].iter();
        ranges.take_while(move |(start, _)| *start <= last).map(|(_, time)| *time)
    }

    fn index_of(&self, token: Token) -> usize {
        self.ranges.partition_point(|(first, _)| *first <= token) - 1
    }

    /// Ensures that a range starts at `token`, and returns its index.
    fn split_at(&mut self, token: Token) -> usize {
        let index = self.index_of(token);
        let (first, time) = self.ranges[index];
        if first == token {
            return index;
        }
        self.ranges.insert(index + 1, (token, time));
        index + 1
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::random::{Random, SeededRandom};

    use super::*;

    #[test]
    fn matches_model_and_stays_coalesced() {
        let tokens = [i64::MIN, i64::MIN + 1, -1, 0, 1, 2, 3, i64::MAX - 1, i64::MAX].map(Token);
        let random = SeededRandom::new(1);
        let range = || {
            let [a, b] = [(); 2].map(|()| random.next_u64() as usize % tokens.len());
            (a.min(b), a.max(b))
        };
        let mut times = RepairTimes::default();
        let mut model = [RepairTimes::NEVER; 9];
        for round in 0..500 {
            let (first, last) = range();
            let time = round / 10 + (random.next_u64() % 3) as i64;
            times.raise(tokens[first], tokens[last], time);
            for old in model[first..=last].iter_mut() {
                *old = time.max(*old);
            }
            for (token, expected) in tokens.iter().zip(model) {
                assert_eq!(times.oldest(*token, *token), expected);
            }
            let (first, last) = range();
            let newest = times.newest(tokens[first], tokens[last]);
            assert_eq!(Some(&newest), model[first..=last].iter().max());
            assert!(times.ranges.windows(2).all(|pair| pair[0].1 != pair[1].1));
        }
        times.raise(Token(i64::MIN), Token(i64::MAX), 1000);
        assert_eq!(times, RepairTimes::uniform(1000));
    }
}
