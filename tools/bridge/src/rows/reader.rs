//! Reads rows, and decides whether a read is *confirmed*: certain to have seen the writes of all
//! the events that were received before it.

use std::cell::Cell;
use std::time::Duration;

use cql_lite::wire::{Consistency, Rows};
use helenus_client::Pool;
use helenus_driver::cdc::{ChangeLog, Source};
use helenus_driver::{Error, ErrorKind, Result};
use helenus_platform::clock::{Clock, RealClock};

use crate::source::{Nodes, PageRequest};

/// The time from an unconfirmed read to the next attempt at `ALL`.
const CONFIRM_DELAY_MIN: Duration = Duration::from_secs(1);
/// The same as a multiple of the attempt's duration, so that a hanging replica costs little.
const CONFIRM_DELAY_FACTOR: u32 = 4;
/// The protocol's error code for an overloaded node, and for a partition's rate limit.
const OVERLOADED: i32 = 0x1001;
/// More rejections in a row suggest an overloaded replica, which `QUORUM` can do without.
const REJECTIONS_AT_ALL_MAX: u32 = 10;
/// Leaves room for [`STATUS`].
const WINDOW_MAX: usize = Pool::IN_FLIGHT_MAX - 1;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const STATUS: PageRequest<'static> =
    PageRequest { text: "SELECT * FROM system_views.helenus", values: &[], cursor: &[] };

/// Why rows are read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The rows are known or likely to have changed, so the read waits for a quorum without limit.
    Change,
    /// The rows are probably unchanged, so the read fails instead of holding up other work.
    Verification,
}

pub(super) struct Pages {
    /// In the order of the requests. `None` stands for a request that was rejected as overload.
    pub(super) pages: Vec<Option<Rows>>,
    pub(super) is_confirmed: bool,
}

impl Pages {
    /// Converts a result of [`RowReader::send`].
    fn new(pages: Option<Vec<Rows>>, is_confirmed: bool) -> Pages {
        match pages {
            Some(pages) => Pages { pages: pages.into_iter().map(Some).collect(), is_confirmed },
            None => Pages { pages: vec![None], is_confirmed },
        }
    }
}

pub(super) struct RowReader<'a> {
    nodes: &'a Nodes,
    log: &'a ChangeLog,
    clock: RealClock,
    confirm_at: Duration,
    warn_at: Cell<Duration>,
    /// The requests at `ALL` that were rejected since the last one that succeeded.
    rejections: u32,
    /// A node's Unix time minus the monotonic clock, in milliseconds.
    clock_offset: i64,
    /// The requests that are sent at once. One failure fails them all, so each halves the window.
    window: Cell<usize>,
}

impl<'a> RowReader<'a> {
    pub(super) fn new(nodes: &'a Nodes, log: &'a ChangeLog) -> Self {
        Self {
            nodes,
            log,
            clock: RealClock::new(),
            confirm_at: Duration::ZERO,
            warn_at: Cell::new(Duration::ZERO),
            rejections: 0,
            clock_offset: 0,
            window: Cell::new(WINDOW_MAX),
        }
    }

    /// Returns the Unix time in seconds by the cluster's clock, which expires cells.
    pub(super) fn cluster_time(&self) -> i64 {
        self.clock_offset.saturating_add(self.clock.monotonic().as_millis() as i64) / 1000
    }

    pub(super) async fn read_clock(&mut self) -> Result<()> {
        let select = "SELECT toUnixTimestamp(currentTimestamp()) FROM system.local";
        let millis: i64 = self.log.retry(|| self.nodes.query_page(select, None)).await?.scalar()?;
        self.clock_offset = millis.saturating_sub(self.clock.monotonic().as_millis() as i64);
        Ok(())
    }

    /// Returns whether the next read will try `ALL`.
    pub(super) fn may_confirm(&self) -> bool {
        self.clock.monotonic() >= self.confirm_at
    }

    /// Returns `true` at most once in [`WARNING_INTERVAL`].
    fn may_warn(&self) -> bool {
        let now = self.clock.monotonic();
        if now < self.warn_at.get() {
            return false;
        }
        self.warn_at.set(now + WARNING_INTERVAL);
        true
    }

    /// Reads at `ALL`, or else at `QUORUM`. `generation` is that of the last truncation.
    pub(super) async fn read(
        &mut self,
        requests: &[PageRequest<'_>],
        generation: i64,
        purpose: Purpose,
    ) -> Result<Pages> {
        let mut result = Pages { pages: Vec::new(), is_confirmed: true };
        while result.pages.len() < requests.len() {
            let remaining = &requests[result.pages.len()..];
            let next = self.read_window(remaining, generation, purpose).await?;
            result.pages.extend(next.pages);
            result.is_confirmed &= next.is_confirmed;
        }
        Ok(result)
    }

    /// Sends `prefix` and as many of `requests` as fit the window. Returns `None` if the first
    /// request is rejected as overload even when it is sent alone.
    async fn send(
        &self,
        prefix: &[PageRequest<'_>],
        requests: &[PageRequest<'_>],
        consistency: Consistency,
    ) -> Result<Option<Vec<Rows>>> {
        loop {
            let window = self.window.get();
            let count = window.min(requests.len());
            let sent = [prefix, &requests[..count]].concat();
            let error = match self.nodes.read_pages(&sent, consistency).await {
                Ok(pages) => {
                    self.window.set(WINDOW_MAX.min(2 * window));
                    return Ok(Some(pages));
                }
                Err(error) => error,
            };
            self.window.set(count.div_ceil(2));
            if error.code() != Some(OVERLOADED) {
                return Err(error);
            }
            if count == 1 {
                if self.may_warn() {
                    tracing::warn!(%error, "a read was rejected; its rows are published later");
                }
                return Ok(None);
            }
        }
    }

    async fn read_window(
        &mut self,
        requests: &[PageRequest<'_>],
        generation: i64,
        purpose: Purpose,
    ) -> Result<Pages> {
        if self.may_confirm() {
            let started_at = self.clock.monotonic();
            let reason = match self.send(&[STATUS], requests, Consistency::All).await {
                Ok(Some(mut pages)) => {
                    self.rejections = 0;
                    match obstacle(&pages.remove(0), generation)? {
                        Some(reason) => reason.to_owned(),
                        None => return Ok(Pages::new(Some(pages), true)),
                    }
                }
                Ok(None) if self.rejections < REJECTIONS_AT_ALL_MAX => {
                    self.rejections += 1;
                    return Ok(Pages::new(None, true));
                }
                Ok(None) => {
                    self.rejections = 0;
                    "the replicas keep rejecting reads at ALL".to_owned()
                }
                Err(error) => match error.kind() {
                    ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Failed => {
                        error.to_string()
                    }
                    _ => return Err(error),
                },
            };
            let now = self.clock.monotonic();
            self.confirm_at =
                now + CONFIRM_DELAY_MIN.max((now - started_at) * CONFIRM_DELAY_FACTOR);
            if self.may_warn() {
                tracing::warn!(reason, "reading at QUORUM; the keys stay pending");
            }
        }
        let send = || self.send(&[], requests, Consistency::Quorum);
        let pages = match purpose {
            Purpose::Change => self.log.retry(send).await?,
            Purpose::Verification => send().await?,
        };
        Ok(Pages::new(pages, false))
    }
}

/// Returns why a read at `ALL` through the node with this status may still have missed an event.
fn obstacle(status: &Rows, generation: i64) -> Result<Option<&'static str>> {
    // A pending replica publishes changes, but serves no reads.
    if status_value::<bool>(status, "ranges_moving")? {
        return Ok(Some("token ranges are moving"));
    }
    let is_behind = status_value::<i64>(status, "metadata_epoch")? < generation;
    Ok(is_behind.then_some("the node has not applied a truncation yet"))
}

fn status_value<T: std::str::FromStr>(status: &Rows, name: &str) -> Result<T> {
    let value = status.iter().find_map(|row| match row[..] {
        [Some(key), Some(value)] if key == name.as_bytes() => {
            std::str::from_utf8(value).ok()?.parse().ok()
        }
        _ => None,
    });
    value.ok_or_else(|| {
        let message = format!("the node does not report {name}; upgrade it to use --mode rows");
        Error::new(ErrorKind::Invalid, message)
    })
}
