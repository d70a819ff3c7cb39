//! Which seeds a test runs. `docs/testing.md` explains how to select and replay them.

use std::io::Write;
use std::ops::Range;

pub(crate) fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect(name))
}

/// Returns `SIM_SEEDS` (1) seeds starting at `SIM_FIRST` (0), or only `SIM_SEED`.
pub(crate) fn selected_seeds() -> Range<u64> {
    selected_seeds_or(0)
}

/// Like [`selected_seeds`], with another default for `SIM_FIRST`.
pub(crate) fn selected_seeds_or(first: u64) -> Range<u64> {
    if let Some(seed) = env_number("SIM_SEED") {
        return seed..seed + 1;
    }
    let first = env_number("SIM_FIRST").unwrap_or(first);
    first..first + env_number("SIM_SEEDS").unwrap_or(1)
}

/// Declares two tests of a function that takes its seeds: one with the [`selected_seeds`], and one
/// with `$more_seeds` for CI. Those include the first seed if an assertion needs the sum of all.
macro_rules! seeded_tests {
    ($scenario:ident, first = $first:expr, $more_seeds:expr) => {
        mod $scenario {
            use super::*;

            #[test]
            fn selected_seeds() {
                $scenario(crate::seeds::selected_seeds_or($first));
            }

            #[test]
            #[ignore = "run `cargo xtask ci seeds`"]
            fn more_seeds() {
                $scenario($more_seeds);
            }
        }
    };
    ($scenario:ident, $more_seeds:expr) => {
        crate::seeds::seeded_tests!($scenario, first = 0, $more_seeds);
    };
}
pub(crate) use seeded_tests;

/// Returns the first result of `attempt`, which gets the `recorded` seed and then the `others`.
///
/// Any change of the code can move a bug to other seeds. That only makes the test slower, so it
/// passes, and says which seed to record.
pub(crate) fn search_seeds<T>(
    recorded: u64,
    others: impl IntoIterator<Item = u64>,
    mut attempt: impl FnMut(u64) -> Option<T>,
) -> Option<T> {
    if let Some(found) = attempt(recorded) {
        return Some(found);
    }
    for seed in others.into_iter().filter(|seed| *seed != recorded) {
        let Some(found) = attempt(seed) else { continue };
        let test = std::thread::current();
        let test = test.name().unwrap_or("a test");
        // Unlike `eprintln!`, this is shown for a test that passes.
        let note = format!("note: record seed {seed} instead of {recorded} in {test}\n");
        std::io::stderr().write_all(note.as_bytes()).unwrap();
        return Some(found);
    }
    None
}
