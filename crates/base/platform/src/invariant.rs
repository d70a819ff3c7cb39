//! Assertions that also run in a release build, where a broken one ends the process.
//!
//! A panic would not do. A node survives the panic of a request, and would then go on to persist the
//! broken state. After an abort, it recovers from what it had persisted before.

use std::io::Write;
use std::panic::Location;

/// Ends the process unless a condition holds. A build with debug assertions panics instead, so that
/// the simulator can report its seed.
///
/// Use it before state is persisted or acknowledged, for a cheap condition that only a bug can break.
/// Input from a client, a peer or a disk must have been rejected with an error before.
#[macro_export]
macro_rules! invariant {
    ($condition:expr, $statement:literal $(,)?) => {
        if $condition {
        } else {
            $crate::invariant::broken($statement);
        }
    };
}

/// Reports that `statement` does not hold. Call it through [`invariant!`](crate::invariant!).
#[cold]
#[track_caller]
pub fn broken(statement: &str) -> ! {
    debug_assert!(false, "{statement}");
    abort(statement, Location::caller())
}

fn abort(statement: &str, location: &Location<'_>) -> ! {
    // The logger may queue its lines, and an embedding program may have none.
    let _ = writeln!(
        std::io::stderr(),
        "helenus: stopping, because an invariant is broken at {location}: {statement}. Please report \
         this bug. The next start recovers as after a crash"
    );
    std::process::abort()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const CHILD_VARIABLE: &str = "TEST_HELENUS_BREAKS_INVARIANT";

    #[test]
    fn process_ends_with_the_statement_although_panics_are_caught() {
        if std::env::var_os(CHILD_VARIABLE).is_some() {
            let caught =
                std::panic::catch_unwind(|| abort("a term has one leader", Location::caller()));
            assert!(caught.is_err());
            return;
        }
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.arg("process_ends_with_the_statement").env(CHILD_VARIABLE, "1");
        let output = child.current_dir(std::env::temp_dir()).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && errors.contains("a term has one leader"), "{errors}");
    }
}
