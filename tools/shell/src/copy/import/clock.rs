//! The cluster's time, as this machine can tell it.

use cql_lite::types::Value;
use helenus_platform::clock::Clock;

use crate::error::ShellError;
use crate::session::Session;

/// The bounds of how many microseconds a node's clock is ahead of this machine's.
#[derive(Clone, Copy)]
pub(super) struct ClockOffset {
    pub(super) min: i64,
    pub(super) max: i64,
}

impl ClockOffset {
    pub(super) fn measure(session: &mut Session) -> Result<ClockOffset, ShellError> {
        let before = session.clock.wall_micros();
        let rows = session.query_all("SELECT toUnixTimestamp(now()) FROM system.local")?;
        let after = session.clock.wall_micros();
        let micros = match rows.first().map(Vec::as_slice) {
            Some([Some(Value::Bigint(millis))]) => millis * 1_000,
            _ => after,
        };
        Ok(ClockOffset { min: micros - after, max: micros + 1_000 - before })
    }
}
