//! Sharing a core with threads that need it for a moment only.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// A thread that has let others run goes on for a quarter of that time before it does so again.
/// Linux takes the rest of its slice from who gives way: without this, doing so often would leave it
/// little of a core that is always wanted.
const GIVEN_PER_KEPT: u32 = 4;
/// But no longer than this: it may have waited because the whole process stood still.
const KEPT_MAX: Duration = Duration::from_millis(4);

thread_local! {
    static KEPT_UNTIL: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Lets threads run that wait for this one's core. Who works for longer than a tenth of a millisecond
/// calls this in between: by itself, Linux may let them wait for its next tick, which comes every 1 to
/// 10 ms, even while another core is idle.
#[expect(clippy::disallowed_methods, reason = "a core's time is real, and no result depends on it")]
pub fn give_way() {
    let before = Instant::now();
    if KEPT_UNTIL.get().is_some_and(|until| before < until) {
        return;
    }
    std::thread::yield_now();
    let after = Instant::now();
    KEPT_UNTIL.set(Some(after + ((after - before) / GIVEN_PER_KEPT).min(KEPT_MAX)));
}
