//! Timeouts and Ctrl-C handling for futures. A completed future takes precedence over both.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use helenus_platform::runtime::{Interrupts, Runtime};

use super::error::ShellError;

/// Awaits `future`. Returns `None` if `timeout` elapses first, and fails with
/// [`ShellError::Interrupted`] if the user presses Ctrl-C.
pub(super) async fn interruptible<F: Future>(
    runtime: &(dyn Runtime + 'static),
    interrupts: &mut Interrupts,
    timeout: Duration,
    future: F,
) -> Result<Option<F::Output>, ShellError> {
    let interrupt = poll_fn(|context| interrupts.poll_next(context));
    match select(pin!(runtime.timeout(timeout, future)), interrupt).await {
        Either::Left((output, _)) => Ok(output),
        Either::Right(_) => Err(ShellError::Interrupted),
    }
}
