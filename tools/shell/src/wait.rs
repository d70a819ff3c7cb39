//! Timeouts and Ctrl-C handling for futures. A completed future takes precedence over both.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use helenus_platform::runtime::{Interrupts, Runtime, TokioRuntime};

use super::error::ShellError;

/// Blocks on `future`. Returns `None` if `timeout` elapses first, and fails with
/// [`ShellError::Interrupted`] if the user presses Ctrl-C.
pub(super) fn interruptible<F: Future>(
    runtime: &TokioRuntime,
    interrupts: &mut Interrupts,
    timeout: Duration,
    future: F,
) -> Result<Option<F::Output>, ShellError> {
    let interrupt = poll_fn(|context| interrupts.poll_next(context));
    let timed = pin!(<dyn Runtime>::timeout(runtime, timeout, future));
    match runtime.block_on(select(timed, interrupt)) {
        Either::Left((output, _)) => Ok(output),
        Either::Right(_) => Err(ShellError::Interrupted),
    }
}
