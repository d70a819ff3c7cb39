//! A consumer's position in a log, and its lag.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::clock::{Clock, RealClock};

use super::event::Location;
use super::log::ChangeLog;
use crate::Uuid;
use crate::error::{Error, ErrorKind, Result};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Position {
    /// `None` after a drop, until there is a new log.
    pub(super) log_id: Option<Uuid>,
    /// `None` until the first row is read.
    pub(super) generation: Option<i64>,
    /// The next offset of each stream. An absent stream starts at 0.
    pub(super) offsets: BTreeMap<Uuid, i64>,
}

impl Position {
    pub(super) fn beginning(log_id: Option<Uuid>) -> Self {
        Self { log_id, generation: Some(0), offsets: BTreeMap::new() }
    }

    pub(super) fn offset(&self, stream: Uuid) -> i64 {
        self.offsets.get(&stream).copied().unwrap_or(0)
    }
}

/// The position after the events that a stream has returned.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    pub(super) log: ChangeLog,
    pub(super) consumer: Option<Arc<str>>,
    pub(super) position: Position,
}

/// How far a [`Checkpoint`] is behind the published changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lag {
    /// The number of unread log rows, including duplicates. A range deletion has two.
    pub rows: u64,
    /// The age of the oldest unread change that is still retained at a stream's offset, by this
    /// machine's clock. Zero if there is none.
    pub time: Duration,
    /// Whether unread changes have expired.
    pub is_expired: bool,
    /// Whether the checkpoint's log was dropped. The other fields then refer to its successor.
    pub is_dropped: bool,
}

/// Checkpoints are equal if they have the same position.
impl PartialEq for Checkpoint {
    fn eq(&self, other: &Self) -> bool {
        self.position == other.position
    }
}

impl Checkpoint {
    /// Returns the consumer's name, or `None` for a stream from [`ChangeLog::read`].
    #[must_use]
    pub fn consumer(&self) -> Option<&str> {
        self.consumer.as_deref()
    }

    /// Returns the next offset of each stream, by stream id. Other streams start at 0.
    #[must_use]
    pub fn offsets(&self) -> &BTreeMap<Uuid, i64> {
        &self.position.offsets
    }

    /// Moves the checkpoint back, so that a consumer that resumes from it reads the change at
    /// `location` again. The stream must have returned no signal since that change.
    pub fn move_before(&mut self, location: Location) {
        if let Some(offset) = self.position.offsets.get_mut(&location.stream) {
            *offset = location.offset.min(*offset);
        }
    }

    /// Stores the checkpoint in the database, where [`ChangeLog::subscribe`] resumes from it.
    /// Nothing is stored once the keyspace, and with it every checkpoint, has been dropped.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the consumer has no name, or [`ErrorKind::Unauthorized`] without
    /// `MODIFY` on the keyspace's `cdc_consumers` table.
    pub async fn commit(&self) -> Result<()> {
        let Some(consumer) = &self.consumer else {
            let message = "only a named consumer can commit; open the stream with `subscribe`";
            return Err(Error::new(ErrorKind::Invalid, message));
        };
        let Position { log_id, generation, offsets } = &self.position;
        let offsets: Vec<_> =
            offsets.iter().map(|(id, offset)| format!("{id}: {offset}")).collect();
        let update = format!(
            "UPDATE {} SET log_id = {}, generation = {}, offsets = {{{}}} WHERE {}",
            self.log.consumers_table(),
            log_id.map_or("null".to_owned(), |id| id.to_string()),
            generation.map_or("null".to_owned(), |generation| generation.to_string()),
            offsets.join(", "),
            self.log.consumer_key(consumer)
        );
        let attempt = || async {
            let Err(error) = self.log.query(&update).await else { return Ok(()) };
            if self.log.has_consumers_table().await? { Err(error) } else { Ok(()) }
        };
        self.log.retry(attempt).await
    }

    /// Compares the checkpoint with the current end of the log. Does not retry.
    ///
    /// # Errors
    ///
    /// See [`ErrorKind`].
    pub async fn lag(&self) -> Result<Lag> {
        let log_id = self.log.id().await?;
        let is_dropped = self.position.log_id.is_some() && self.position.log_id != log_id;
        let mut lag = Lag { is_dropped, ..Lag::default() };
        if log_id.is_none() {
            return Ok(lag);
        }
        for (stream, end) in self.log.stream_ends().await? {
            let offset = if is_dropped { 0 } else { self.position.offset(stream) };
            if offset >= end.offset {
                continue;
            }
            lag.rows += end.offset.abs_diff(offset);
            match self.log.probe(stream, offset).await? {
                Some(row) => {
                    let age = RealClock::new().wall_micros().saturating_sub(row.captured_at);
                    lag.time = lag.time.max(Duration::from_micros(age.try_into().unwrap_or(0)));
                }
                None => lag.is_expired = true,
            }
        }
        Ok(lag)
    }
}
