//! Scans over more partitions and sources than the model test uses. Most partitions are in one
//! source, some in several, and a memtable holds more than one scan batch.

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::CompactionOptions;

use crate::model_test::{MetricTotals, ModelHarness, env_or};
use crate::ops::{Keys, Op, ReadOp, read, write};

const KEYS: u64 = 240;

/// Generates a range read with random bounds and paging.
fn scan(random: &SeededRandom) -> ReadOp {
    let bound = || random.next_bool(0.3).then(|| (random.below(KEYS) as u8, random.next_bool(0.5)));
    ReadOp { keys: Keys::Range(bound(), bound()), ..read(random, KEYS) }
}

fn check(seed: u64) -> MetricTotals {
    let random = SeededRandom::new(seed);
    let mut harness = ModelHarness::with_compaction(seed, None, CompactionOptions::default());
    // Varies the overlap between SSTables from almost none to almost complete.
    let writes = [20, 80, 300][random.below(3) as usize];
    for _ in 0..1 + random.below(7) {
        (0..writes).for_each(|_| harness.run(&Op::Write(vec![write(&random, KEYS)])));
        harness.run(&Op::Read(scan(&random)));
        harness.run(&Op::Flush);
    }
    (0..writes).for_each(|_| harness.run(&Op::Write(vec![write(&random, KEYS)])));
    for _ in 0..40 {
        harness.run(&Op::Read(scan(&random)));
        // The memtable changes between scans.
        harness.run(&Op::Write(vec![write(&random, KEYS)]));
    }
    harness.finish()
}

#[test]
fn scans_over_many_sources_match_model() {
    let mut waits = 0;
    for seed in 0..env_or("HELENUS_SCAN_RUNS", 40) {
        waits += check(seed)["reads_waited"];
    }
    assert!(waits > 0, "no scan had to wait for a block");
}
