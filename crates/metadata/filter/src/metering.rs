//! Charges the work of a filter to its request, across the storage engine.

use helenus_platform::meter::{LimitExceeded, Meter};
use helenus_storage::{Error, ErrorKind};

/// Carries a limit through storage. The owner of the meter reports the limit itself.
#[cold]
pub(crate) fn limit_error(_: LimitExceeded) -> Error {
    Error::new(ErrorKind::Overloaded, "the filter has exceeded the limits of its request")
}

/// Runs a test that storage has asked for, with the meter of its read.
#[inline]
pub(crate) fn with_meter<T>(test: impl FnOnce(&Meter) -> T) -> T {
    Meter::with_entered(Meter::unlimited, test)
}
