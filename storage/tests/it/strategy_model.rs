//! Checks every compaction strategy against the model, with TTLs, deletions, overwrites,
//! out-of-order timestamps, clock jumps, crashes and strategy changes. All data is compared after
//! every compaction.
//!
//! `HELENUS_STRATEGY_RUNS` sets the number of runs; `HELENUS_STRATEGY_SEED` runs one seed.

use std::panic::{AssertUnwindSafe, catch_unwind};

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::CompactionOptions;
use helenus_storage::options::{
    InjectedFault, OverlapInclusion, StrategyOptions, TimeWindowOptions, UnifiedOptions,
};

use crate::model_test::{MetricTotals, ModelHarness, env_or, panic_message};
use crate::ops::{self, Op, Update, Value, WriteOp};

const OPS: u64 = 300;

/// An engine operation or a strategy change.
#[derive(Clone, Debug)]
enum ModelStep {
    Op(Op),
    Alter(CompactionOptions),
}

fn strategy(random: &SeededRandom) -> CompactionOptions {
    let pick = |n: u64| random.below(n) as usize;
    let strategy = match random.below(4) {
        0 => StrategyOptions::TimeWindow(TimeWindowOptions {
            window_seconds: [5, 60, 400][pick(3)],
            timestamps_per_second: 1_000_000,
            min_threshold: 2 + random.below(3) as u32,
            files_max: 2 + pick(6),
        }),
        _ => StrategyOptions::Unified(UnifiedOptions {
            scaling: (0..=random.below(3)).map(|_| random.below(11) as i32 - 5).collect(),
            target_bytes: [None, Some(1 << 10), Some(16 << 10)][pick(3)],
            min_bytes: [None, Some(0), Some(1 << 10)][pick(3)],
            flush_bytes: [None, Some(500), Some(4 << 10)][pick(3)],
            base_shards: 1 + random.below(6) as u32,
            sstable_growth: [0.0, 0.333, 1.0][pick(3)],
            overlap_max: 2 + pick(30),
            overlap_inclusion: [
                OverlapInclusion::None,
                OverlapInclusion::Single,
                OverlapInclusion::Transitive,
            ][pick(3)],
        }),
    };
    CompactionOptions {
        enabled: true,
        strategy,
        tombstone_ratio_max: [None, Some(0.0), Some(0.2)][pick(3)],
        tombstone_interval_seconds: [0, 50, 1000][pick(3)],
        unchecked_tombstone_compaction: random.next_bool(0.5),
        only_purge_repaired: random.next_bool(0.1),
        expired_check_seconds: [0, 30][pick(2)],
        unsafe_aggressive_expiration: false,
    }
}

/// Generates a write. If `all_expiring` is set, every live value gets a TTL.
fn write(random: &SeededRandom, keys: u64, all_expiring: bool) -> WriteOp {
    let mut write = ops::write(random, keys);
    let updates = write.updates.iter_mut().filter(|_| all_expiring);
    for update in updates {
        let (Update::Static(cells) | Update::Row(_, _, cells) | Update::Overwrite(_, cells)) =
            update
        else {
            continue;
        };
        for cell in cells {
            if let Value::Live(value) = &cell.value {
                cell.value = Value::Expiring(value.clone(), 1 + random.below(60) as u32);
            }
        }
        if let Update::Row(_, Some(ttl), _) = update {
            *ttl = 1 + random.below(60) as u32;
        }
    }
    write
}

fn step(random: &SeededRandom, keys: u64, all_expiring: bool) -> ModelStep {
    ModelStep::Op(match random.below(1000) {
        0..=499 => Op::Write(vec![write(random, keys, all_expiring)]),
        500..=529 => Op::Read(ops::read(random, keys)),
        530..=679 => Op::Flush,
        680..=729 => Op::FlushSteps(1 + random.below(6) as u32),
        730..=879 => Op::CompactionSteps(1 + random.below(200) as u32),
        880..=884 => Op::Compact,
        885..=892 => Op::Reopen,
        893..=899 => Op::Crash,
        900..=904 => Op::PowerLoss { torn: random.next_bool(0.5), reorder: random.next_bool(0.5) },
        905..=984 => {
            Op::AdvanceClock(random.below(if random.next_bool(0.3) { 400 } else { 20 }) as u32)
        }
        _ => {
            Op::ClockJump(random.below(if random.next_bool(0.3) { 500 } else { 100 }) as i32 - 100)
        }
    })
}

/// An injected fault.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    /// Tombstones are purged even if they shadow data.
    PrematurePurge,
    /// Expired SSTables are dropped even if they shadow data.
    PrematureDrop,
}

fn run(seed: u64, fault: Fault) -> Result<MetricTotals, String> {
    let random = SeededRandom::new(seed);
    let keys = 1 + random.below(12);
    // Use mostly expiring data, so that SSTables expire, and some permanent data for them to
    // shadow.
    let expiring_fraction = [0.0, 0.9, 1.0][random.below(3) as usize];
    let strategy = || CompactionOptions {
        unsafe_aggressive_expiration: fault == Fault::PrematureDrop,
        ..strategy(&random)
    };
    let initial_strategy = strategy();
    let step = |_| {
        let all_expiring = random.next_bool(expiring_fraction);
        if random.next_bool(0.015) {
            ModelStep::Alter(strategy())
        } else {
            step(&random, keys, all_expiring)
        }
    };
    let steps: Vec<ModelStep> = (0..OPS).map(step).collect();
    let fault = (fault == Fault::PrematurePurge).then_some(InjectedFault::PurgeTooEarly);
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut harness =
            ModelHarness::with_compaction(seed, fault, initial_strategy).with_compaction_checks();
        for step in &steps {
            match step {
                ModelStep::Op(op) => harness.run(op),
                ModelStep::Alter(compaction) => harness.alter(compaction),
            }
        }
        harness.finish()
    }));
    outcome.map_err(|panic| panic_message(&*panic))
}

#[test]
fn every_strategy_matches_model() {
    if std::env::var_os("HELENUS_STRATEGY_SEED").is_some() {
        run(env_or("HELENUS_STRATEGY_SEED", 0), Fault::None).unwrap();
        return;
    }
    let mut total = MetricTotals::new();
    for seed in 0..env_or("HELENUS_STRATEGY_RUNS", 100) {
        let totals = run(seed, Fault::None).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        for (name, value) in totals {
            *total.entry(name).or_default() += value;
        }
    }
    println!("{total:?}");
    for name in ["compactions", "sstables_expired", "rows_purged", "clock_jumps_now", "flushes"] {
        assert!(total[name] > 0, "{name} is zero after {total:?}");
    }
}

#[test]
fn premature_purge_or_drop_is_detected() {
    let is_detected = |fault| (0..100).any(|seed| run(seed, fault).is_err());
    assert!(is_detected(Fault::PrematurePurge), "a prematurely purged tombstone was not detected");
    assert!(is_detected(Fault::PrematureDrop), "a prematurely dropped SSTable was not detected");
}
