//! Ends the process when its parent exits.
//!
//! The parent's process id is polled, because the alternatives fail with common test runners.
//! `PR_SET_PDEATHSIG` fires when the *thread* that started this process exits, which happens at any
//! time in a JVM or a Go program. Standard input is often `/dev/null`, so its end means nothing.
#![expect(clippy::disallowed_methods, reason = "must work even if the node's runtime is stuck")]

use std::os::unix::process::parent_id;
use std::time::Duration;
use std::{process, thread};

use helenus_platform::process::is_adopted_by;

use super::EphemeralError;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Starts a thread that exits the process once it has been adopted by another parent.
pub(super) fn exit_with_parent() -> Result<(), EphemeralError> {
    let parent = parent_id();
    if is_adopted_by(parent) {
        return Err(EphemeralError::Orphaned);
    }
    let watch = move || {
        while parent_id() == parent {
            thread::sleep(POLL_INTERVAL);
        }
        // There is nothing to save, and a log message could block on a pipe that nobody reads.
        process::exit(0);
    };
    let builder = thread::Builder::new().name("helenus-parent".to_owned());
    builder.spawn(watch).map_err(EphemeralError::Thread)?;
    Ok(())
}
