//! Oracle for the single-node simulation.
//!
//! Each key has one writer, so its history is linear. Its valid values are the last acknowledged or
//! observed one, plus those of writes with unknown outcomes. A write that failed or was interrupted
//! is indeterminate, never assumed absent.

use std::collections::{BTreeMap, BTreeSet};

/// A row's value, or `None` if it is absent.
pub type Value = Option<String>;

/// An invariant violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Description, including the key and values.
    pub message: String,
}

#[derive(Debug, Default)]
struct KeyState {
    /// Values that a read may return. Never empty once the key has been touched.
    allowed_values: BTreeSet<Value>,
    /// The write in flight.
    pending: Option<Value>,
}

impl KeyState {
    fn allows(&self, value: &Value) -> bool {
        (self.allowed_values.is_empty() && value.is_none())
            || self.allowed_values.contains(value)
            || self.pending.as_ref() == Some(value)
    }
}

/// The oracle of one simulation.
#[derive(Debug, Default)]
pub struct Oracle {
    keys: BTreeMap<u64, KeyState>,
    /// Acknowledged and indeterminate increments per counter.
    counters: BTreeMap<u64, (i64, i64)>,
    violations: Vec<Violation>,
    checks: u64,
}

impl Oracle {
    /// Records the start of an atomic write.
    pub fn begin(&mut self, writes: &[(u64, Value)]) {
        for (key, value) in writes {
            let key = self.keys.entry(*key).or_default();
            if key.allowed_values.is_empty() {
                key.allowed_values.insert(None);
            }
            key.pending = Some(value.clone());
        }
    }

    /// Records that the write was acknowledged.
    pub fn acknowledge(&mut self, writes: &[(u64, Value)]) {
        self.checks += 1;
        for (key, value) in writes {
            let key = self.keys.entry(*key).or_default();
            key.pending = None;
            key.allowed_values = BTreeSet::from([value.clone()]);
        }
    }

    /// Records that the write definitely had no effect.
    pub fn reject(&mut self, writes: &[(u64, Value)]) {
        for (key, _) in writes {
            self.keys.entry(*key).or_default().pending = None;
        }
    }

    /// Checks a value returned to the key's writer.
    pub fn observe(&mut self, key_id: u64, value: &Value) {
        self.checks += 1;
        let key = self.keys.entry(key_id).or_default();
        if !key.allows(value) {
            let (possible, pending) = (&key.allowed_values, &key.pending);
            let message =
                format!("key {key_id} is {value:?}; expected one of {possible:?} or {pending:?}");
            self.violations.push(Violation { message });
            return;
        }
        // An observed value may be replaced by the write in flight, but never by an older one.
        key.allowed_values = BTreeSet::from([value.clone()]);
    }

    /// Records a value returned to a client other than the key's writer.
    ///
    /// The read is not ordered with the writer's operations, so it is not checked, but an observed
    /// in-flight write can no longer be lost. Absence is ignored, because it does not identify a
    /// particular delete.
    pub fn observe_from_other_client(&mut self, key_id: u64, value: &Value) {
        let key = self.keys.entry(key_id).or_default();
        if value.is_some() && key.pending.as_ref() == Some(value) {
            self.checks += 1;
            key.allowed_values = BTreeSet::from([value.clone()]);
        }
    }

    /// Records the start of an increment.
    pub fn begin_increment(&mut self, counter: u64) {
        self.counters.entry(counter).or_default().1 += 1;
    }

    /// Records that an increment was acknowledged.
    pub fn acknowledge_increment(&mut self, counter: u64) {
        self.checks += 1;
        let (acknowledged, unknown) = self.counters.entry(counter).or_default();
        *acknowledged += 1;
        *unknown -= 1;
    }

    /// Records that an increment definitely had no effect.
    pub fn reject_increment(&mut self, counter: u64) {
        self.counters.entry(counter).or_default().1 -= 1;
    }

    /// Checks a counter value returned to a client.
    pub fn observe_counter(&mut self, counter: u64, count: i64) {
        let (acknowledged, unknown) = self.counters.get(&counter).copied().unwrap_or_default();
        if count < acknowledged || count > acknowledged + unknown {
            let message = format!(
                "counter {counter} is {count}; {acknowledged} increments were acknowledged and {unknown} \
                 are unknown"
            );
            self.violations.push(Violation { message });
        }
    }

    /// Records a crash, which makes all in-flight writes indeterminate.
    pub fn crash(&mut self) {
        for key in self.keys.values_mut() {
            key.allowed_values.extend(key.pending.take());
        }
    }

    /// Checks that a batch with an unknown outcome was applied fully or not at all.
    pub fn observe_batch(&mut self, written: &[(u64, Value)], rows: &BTreeMap<u64, Value>) {
        let applied = written
            .iter()
            .filter(|(key, value)| rows.get(key).cloned().flatten() == *value)
            .count();
        if applied != 0 && applied != written.len() {
            let message = format!("partial batch: wrote {written:?}, read {rows:?}");
            self.violations.push(Violation { message });
        }
    }

    /// Returns all keys touched so far.
    #[must_use]
    pub fn keys(&self) -> Vec<u64> {
        self.keys.keys().copied().collect()
    }

    /// Returns all counters touched so far.
    #[must_use]
    pub fn counters(&self) -> Vec<u64> {
        self.counters.keys().copied().collect()
    }

    /// Records a violation.
    pub fn record_violation(&mut self, message: String) {
        self.violations.push(Violation { message });
    }

    /// Returns the violations so far.
    #[must_use]
    pub fn violations(&self) -> &[Violation] {
        &self.violations
    }

    /// Returns the number of acknowledgements and reads checked so far.
    #[must_use]
    pub fn checks(&self) -> u64 {
        self.checks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Value {
        Some(text.to_string())
    }

    #[test]
    fn acknowledged_and_observed_values_must_persist() {
        let mut oracle = Oracle::default();
        oracle.begin(&[(1, value("a"))]);
        oracle.acknowledge(&[(1, value("a"))]);
        oracle.begin(&[(1, value("b"))]);
        oracle.crash();
        oracle.observe(1, &value("b"));
        assert_eq!(oracle.violations(), []);
        oracle.observe(1, &value("a"));
        assert_eq!(oracle.violations().len(), 1);
    }

    #[test]
    fn indeterminate_write_allows_only_old_or_new_value() {
        let mut oracle = Oracle::default();
        oracle.begin(&[(1, value("a"))]);
        oracle.crash();
        oracle.observe(1, &None);
        assert_eq!(oracle.violations(), []);
        oracle.observe(2, &value("x"));
        assert_eq!(oracle.violations().len(), 1);
    }

    #[test]
    fn partial_batch_is_detected() {
        let mut oracle = Oracle::default();
        let batch = [(1, value("a")), (2, value("b"))];
        oracle.observe_batch(&batch, &BTreeMap::from([(1, value("a")), (2, value("b"))]));
        oracle.observe_batch(&batch, &BTreeMap::from([(1, None), (2, value("old"))]));
        assert_eq!(oracle.violations(), []);
        oracle.observe_batch(&batch, &BTreeMap::from([(1, value("a")), (2, None)]));
        assert_eq!(oracle.violations().len(), 1);
    }
}
