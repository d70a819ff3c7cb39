//! Finds the streams that have unread rows, without polling the finished ones.
//!
//! A node appends only to its newest stream, and stream ids increase with time. A poll therefore
//! starts at the oldest stream that is the newest of a node. A periodic listing of all streams finds
//! those that a wrong clock has placed before it, so clocks affect only the latency.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::clock::{Clock, RealClock};

use super::checkpoint::Position;
use super::log::{ChangeLog, StreamEnd};
use crate::Uuid;
use crate::error::Result;
use crate::value::CqlTimeuuid;

const LISTING_INTERVAL: Duration = Duration::from_secs(10);
/// A stream is retired no sooner than five seconds after its last row was published. After a
/// longer pause than this, a poll might miss one.
const POLL_GAP_MAX: Duration = Duration::from_secs(2);

/// The result of a poll, and the state for the next one.
#[derive(Clone)]
pub(super) struct UnreadStreams {
    log_id: Uuid,
    /// The end offset of each stream that has unread rows.
    pub(super) ends: BTreeMap<Uuid, i64>,
    /// The first stream that a poll reads, or `None` to read all that are not retired.
    first_polled: Option<CqlTimeuuid>,
    /// The oldest stream that has grown although it seemed finished.
    misplaced: Option<CqlTimeuuid>,
    /// The times are those of this clock.
    clock: Arc<RealClock>,
    listed_at: Duration,
    polled_at: Duration,
}

impl UnreadStreams {
    /// Returns the streams of the log `log_id` that extend beyond `position`.
    pub(super) async fn poll(
        previous: Option<&Self>,
        log: &ChangeLog,
        log_id: Uuid,
        position: &Position,
    ) -> Result<Self> {
        let previous = previous.filter(|previous| previous.log_id == log_id);
        let mut unread = previous.cloned().unwrap_or_else(|| Self::new(log_id));
        let now = unread.clock.monotonic();
        let needs_listing = previous.is_none()
            || now > unread.listed_at + LISTING_INTERVAL
            || now > unread.polled_at + POLL_GAP_MAX;
        unread.polled_at = now;
        if needs_listing {
            let streams = log.stream_ends().await?;
            unread.add(&streams, position);
            unread.first_polled =
                first_unfinished(&streams).into_iter().chain(unread.misplaced).min();
            unread.listed_at = now;
        } else {
            let streams = log.current_stream_ends(unread.first_polled).await?;
            unread.add(&streams, position);
        }
        unread.ends.retain(|stream, end| position.offset(*stream) < *end);
        Ok(unread)
    }

    fn new(log_id: Uuid) -> Self {
        Self {
            log_id,
            ends: BTreeMap::new(),
            first_polled: None,
            misplaced: None,
            clock: Arc::default(),
            listed_at: Duration::ZERO,
            polled_at: Duration::ZERO,
        }
    }

    fn add(&mut self, streams: &BTreeMap<Uuid, StreamEnd>, position: &Position) {
        for (&stream, end) in streams {
            let known_end = self.ends.get(&stream).copied().unwrap_or(0);
            if end.offset <= known_end.max(position.offset(stream)) {
                continue;
            }
            self.ends.insert(stream, end.offset);
            let id = CqlTimeuuid::from(stream);
            if self.first_polled.is_some_and(|first| id < first) {
                self.misplaced = Some(self.misplaced.map_or(id, |misplaced| misplaced.min(id)));
            }
        }
    }
}

/// Returns the oldest stream that is the newest of its node.
fn first_unfinished(streams: &BTreeMap<Uuid, StreamEnd>) -> Option<CqlTimeuuid> {
    let mut newest = BTreeMap::new();
    for (&stream, end) in streams {
        let id = CqlTimeuuid::from(stream);
        let newest_of_host = newest.entry(end.host_id).or_insert(id);
        *newest_of_host = id.max(*newest_of_host);
    }
    newest.into_values().min()
}
