//! A timeout for each Rust test. The test harness has none, but it reports a test that has run for a
//! minute, if it uses more than one thread.

use std::collections::BTreeMap;
use std::time::Duration;

const REPORTED_AFTER: Duration = Duration::from_secs(60);
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Follows the output of `cargo test`.
#[derive(Default)]
pub(crate) struct SlowTests {
    deadlines: BTreeMap<String, Duration>,
}

impl SlowTests {
    /// Reads a line that was printed at `now`.
    pub(crate) fn observe(&mut self, line: &str, now: Duration) {
        let Some(line) = line.trim_end().strip_prefix("test ") else { return };
        if let Some(name) = line.strip_suffix(" has been running for over 60 seconds") {
            self.deadlines.insert(name.to_owned(), now + TEST_TIMEOUT - REPORTED_AFTER);
        } else if line.starts_with("result: ") {
            self.deadlines.clear();
        } else if let Some((name, _)) = line.split_once(" ... ") {
            self.deadlines.remove(name.trim_end_matches(" - should panic"));
        }
    }

    pub(crate) fn timed_out(&self, now: Duration) -> Option<&str> {
        let (name, _) = self.deadlines.iter().find(|(_, deadline)| **deadline <= now)?;
        Some(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unfinished_test_times_out() {
        let mut tests = SlowTests::default();
        tests.observe("test a::slow has been running for over 60 seconds\n", REPORTED_AFTER);
        tests.observe("test b::hung has been running for over 60 seconds\n", REPORTED_AFTER);
        tests.observe("test a::slow ... ok\n", TEST_TIMEOUT / 2);
        assert_eq!(tests.timed_out(TEST_TIMEOUT / 2), None);
        assert_eq!(tests.timed_out(TEST_TIMEOUT), Some("b::hung"));
    }
}
