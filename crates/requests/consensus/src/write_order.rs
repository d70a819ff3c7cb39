//! Orders conditional writes with plain ones, whose timestamps usually come from a driver's clock.
//!
//! A write supersedes those that were acknowledged before it if every timestamp lies between the
//! start of its request and its response. A conditional write therefore waits for the clock instead
//! of running ahead of it: before it overwrites data from the future, and before it responds.
//! docs/decisions/0011-paxos.md gives the argument.

use std::sync::Arc;
use std::time::Duration;

use helenus_coordinator::WriteStart;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::model::TableId;

use crate::Paxos;

/// Some drivers read their clock in milliseconds, and count their requests in the lower digits.
const DRIVER_TICK_MICROS: i64 = 1_000;
/// Maximum age of a client's timestamp that a conditional write adopts.
const CLIENT_TIMESTAMP_AGE_MAX_MICROS: i64 = 2 * DRIVER_TICK_MICROS;
/// Maximum delay of a response. On correct clocks, no ballot is further ahead.
const RESPONSE_DELAY_MAX: Duration = Duration::from_millis(25);

impl Paxos {
    /// Returns the lowest timestamp for a conditional write that skips Paxos.
    ///
    /// With the client's timestamp, the response needs no delay. Only a single node can adopt it,
    /// because its generator then orders all conditional writes and list elements.
    pub(crate) fn earliest_timestamp(&self, client_timestamp: Option<i64>) -> i64 {
        let now = self.clock.wall_micros();
        let recent = now.saturating_sub(CLIENT_TIMESTAMP_AGE_MAX_MICROS)..now;
        let is_single_node = || self.metadata.borrow_state().members.active().count() == 1;
        match client_timestamp {
            Some(timestamp) if recent.contains(&timestamp) && is_single_node() => timestamp,
            _ => now,
        }
    }

    /// Returns how long a conditional write must wait before it can overwrite data of `table` with
    /// the timestamp `conflict`.
    ///
    /// # Errors
    ///
    /// InvalidRequest if that and the time already `waited` exceed half the write timeout.
    pub(crate) fn conflict_delay(
        &self,
        context: &RequestContext,
        table: TableId,
        conflict: i64,
        waited: Duration,
    ) -> Result<Duration> {
        let delay = self.time_until(conflict.saturating_add(1));
        if waited.saturating_add(delay) <= context.timeout_or(self.coordinator.timeouts().write) / 2
        {
            return Ok(delay);
        }
        let schema = self.metadata.schema();
        let table = schema.table_by_id(table);
        let table = table.ok_or_else(|| Error::invalid("the table does not exist"))?;
        if table.is_transactional() {
            return Err(Error::invalid(format!(
                "The write to {}.{} was not applied: it would be shadowed by a value or tombstone \
                 with timestamp {conflict}, which is {:.3} s ahead of the coordinator's clock. \
                 Check the clocks of the nodes, and retry after that time. If it is far ahead, see \
                 \"Recover from timestamps in the future\" in docs/operate/maintenance.md",
                table.keyspace,
                table.name,
                delay.as_secs_f64()
            )));
        }
        Err(Error::invalid(format!(
            "Conditional update of {}.{} was not applied: it would be shadowed by a value or \
             tombstone with timestamp {conflict}, which is {:.3} s ahead of the coordinator's \
             clock. Check the clocks of the clients and nodes, and retry after that time. If it is \
             far ahead, see \"Recover from timestamps in the future\" in docs/operate/maintenance.md",
            table.keyspace,
            table.name,
            delay.as_secs_f64()
        )))
    }

    /// Returns the wall-clock time from which later writes get a timestamp above `timestamp`, or
    /// `None` if they already do.
    fn response_time(&self, timestamp: i64, client_timestamp: Option<i64>) -> Option<i64> {
        let time = if client_timestamp.is_some_and(|client| client < timestamp) {
            let tick = timestamp - timestamp.rem_euclid(DRIVER_TICK_MICROS);
            tick.saturating_add(DRIVER_TICK_MICROS)
        } else if timestamp > self.timestamps.last() {
            timestamp.saturating_add(1)
        } else {
            return None;
        };
        let delay = self.time_until(time);
        (!delay.is_zero() && delay <= RESPONSE_DELAY_MAX).then_some(time)
    }

    /// Waits until a conditional write with `timestamp` may be acknowledged.
    pub(crate) async fn wait_for_response_time(
        &self,
        timestamp: i64,
        client_timestamp: Option<i64>,
    ) {
        // Timers follow the monotonic clock, which may run faster than the wall clock.
        let mut waited = Duration::ZERO;
        while waited < 2 * RESPONSE_DELAY_MAX
            && let Some(time) = self.response_time(timestamp, client_timestamp)
        {
            let delay = self.time_until(time);
            self.runtime.sleep(delay).await;
            waited += delay;
        }
    }

    /// Extends a conditional write that skipped Paxos by [`Self::wait_for_response_time`].
    pub(crate) fn delay_response(
        self: &Arc<Self>,
        write: WriteStart,
        timestamp: i64,
        client_timestamp: Option<i64>,
    ) -> WriteStart {
        if self.response_time(timestamp, client_timestamp).is_none() {
            return write;
        }
        let paxos = self.clone();
        WriteStart::from_future(async move {
            let position = write.outcome().await?;
            // The sync often takes long enough, and then no timer is needed. If it fails, so does
            // the caller's wait for the same position.
            if let Some(position) = position
                && paxos.replica.wait_until_logged(position).await.is_err()
            {
                return Ok(Some(position));
            }
            paxos.wait_for_response_time(timestamp, client_timestamp).await;
            Ok(position)
        })
    }

    fn time_until(&self, wall_micros: i64) -> Duration {
        let micros = wall_micros.saturating_sub(self.clock.wall_micros());
        Duration::from_micros(u64::try_from(micros).unwrap_or(0))
    }
}
