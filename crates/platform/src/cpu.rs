//! Sharing a core with threads that need it for a moment only. By itself, Linux may let them wait for
//! its next tick, which comes every 1 to 10 ms, even while another core is idle.
//!
//! Who gives way loses the rest of its slice, and would get little of a core that is always wanted. So
//! a thread keeps its core for a time in proportion to what it has given.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// How much of its time a thread lets others have.
struct Terms {
    /// Time that it keeps, in hundredths of the time that it has given.
    kept_percent: u32,
    /// So much of that may be owed to it before it stops giving way.
    credit: Duration,
}

const OF_WORKERS: Terms = Terms { kept_percent: 25, credit: Duration::ZERO };
const OF_TASKS: Terms = Terms { kept_percent: 1_000, credit: Duration::from_millis(20) };
/// A longer wait counts as this: the whole process may have stood still.
const GIVEN_MAX: Duration = Duration::from_millis(16);

thread_local! {
    /// When the thread has had all the time that it is owed.
    static EVEN_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Lets threads run that wait for this one's core, for up to four fifths of its time. A worker calls
/// it about every tenth of a millisecond of long work.
pub fn give_way() {
    give_way_on(&OF_WORKERS);
}

/// The same for a thread that runs tasks, all of which wait meanwhile: for up to a tenth of its time.
pub(crate) fn give_way_sparingly() {
    give_way_on(&OF_TASKS);
}

#[expect(clippy::disallowed_methods, reason = "a core's time is real, and no result depends on it")]
fn give_way_on(terms: &Terms) {
    let before = Instant::now();
    let even_at = EVEN_AT.get().unwrap_or(before);
    if even_at > before + terms.credit {
        return;
    }
    std::thread::yield_now();
    let after = Instant::now();
    let kept = (after - before).min(GIVEN_MAX) * terms.kept_percent / 100;
    EVEN_AT.set(Some(even_at.max(after) + kept));
}
