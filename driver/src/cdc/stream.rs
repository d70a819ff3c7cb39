//! The change stream: turns log entries into events and tracks the consumer's position.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use helenus_platform::runtime::BoxFuture;

use super::checkpoint::{Checkpoint, Position};
use super::decode::{Content, Entry, Layout};
use super::event::{Event, Location};
use super::log::{ChangeLog, Start, literal};
use super::reader::{Batch, POLL_INTERVAL, Reader};
use super::unread::UnreadStreams;
use crate::Uuid;
use crate::error::{Error, ErrorKind, Result};

/// A duplicate is dropped if it is among at least this many recent changes.
const DEDUPLICATION_WINDOW: usize = 100_000;

/// The ids of recent changes: the current window and the one before it.
#[derive(Default)]
struct RecentIds([HashSet<(Uuid, i64)>; 2]);

impl RecentIds {
    /// Returns whether the change is new.
    fn insert(&mut self, id: Uuid, generation: i64) -> bool {
        let [current, previous] = &mut self.0;
        if current.len() == DEDUPLICATION_WINDOW {
            std::mem::swap(current, previous);
            current.clear();
        }
        !previous.contains(&(id, generation)) && current.insert((id, generation))
    }
}

/// An endless [`Stream`] of a table's events, also usable through [`ChangeStream::next`].
///
/// It buffers one page of each of the log's streams, and drops duplicates among the last 100,000
/// changes. An error skips nothing: the next call tries the same position again.
/// [`ErrorKind::Expired`] means that unread changes have passed the table's retention.
/// [`ErrorKind::Mismatch`] names an event that cannot be decoded, after the events before it have
/// been returned. [`ChangeStream::skip_undecodable`] continues without it.
pub struct ChangeStream {
    /// Covers exactly the events returned so far. A read starts only when `buffer` is empty.
    checkpoint: Checkpoint,
    is_resumed: bool,
    buffer: VecDeque<Entry>,
    read: Option<BoxFuture<'static, Result<Batch>>>,
    is_caught_up: bool,
    layout: Option<Arc<Layout>>,
    unread: Option<UnreadStreams>,
    recent_ids: RecentIds,
    /// The ends of the streams at the last rewind, whose snapshot may outlast the oldest rows. A
    /// stream is removed once it delivers a row, because from then on an expired row is a gap.
    skippable: BTreeMap<Uuid, i64>,
    /// The ends of the streams at the last rewind. The snapshot covers the resyncs below them.
    rewound_from: BTreeMap<Uuid, i64>,
}

impl fmt::Debug for ChangeStream {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("ChangeStream").field(&self.checkpoint).finish()
    }
}

/// A starting position, and the ends of the streams when it was determined.
struct Origin {
    position: Position,
    ends: BTreeMap<Uuid, i64>,
}

/// Finds `start` in the current log, with the latest generation. Returns `None` if there is no log.
async fn locate(log: &ChangeLog, start: Start) -> Result<Option<Origin>> {
    let Some(log_id) = log.id().await? else { return Ok(None) };
    let mut position = Position::beginning(Some(log_id));
    let mut ends = BTreeMap::new();
    for (stream, end) in log.stream_ends().await? {
        let offset = match start {
            Start::Earliest => log.earliest_offset(stream, end.offset).await?,
            Start::Latest => end.offset,
        };
        position.offsets.insert(stream, offset);
        position.generation = position.generation.max(Some(end.generation));
        ends.insert(stream, end.offset);
    }
    Ok(Some(Origin { position, ends }))
}

impl ChangeStream {
    fn new(checkpoint: Checkpoint, is_resumed: bool) -> Self {
        Self {
            checkpoint,
            is_resumed,
            buffer: VecDeque::new(),
            read: None,
            is_caught_up: false,
            layout: None,
            unread: None,
            recent_ids: RecentIds::default(),
            skippable: BTreeMap::new(),
            rewound_from: BTreeMap::new(),
        }
    }

    pub(super) async fn open(
        log: ChangeLog,
        consumer: Option<Arc<str>>,
        start: Start,
    ) -> Result<Self> {
        if let Some(consumer) = &consumer
            && log.retry(|| log.has_consumers_table()).await?
        {
            let restriction = format!("AND consumer = {}", literal(consumer));
            if let Some(checkpoint) = log.retry(|| log.checkpoints(&restriction)).await?.pop() {
                return Ok(Self::new(checkpoint, true));
            }
        }
        let Some(Origin { mut position, .. }) = log.retry(|| locate(&log, start)).await? else {
            let message = format!(
                "{log} does not exist or has no change log; \
                 enable it with ALTER TABLE {log} WITH cdc = true"
            );
            return Err(Error::new(ErrorKind::Invalid, message));
        };
        if start == Start::Earliest {
            position.generation = None;
        }
        Ok(Self::new(Checkpoint { log, consumer, position }, false))
    }

    /// Waits for the next event. Never returns `None`. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Event>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Returns the position after the events returned so far. Commit it once they are processed.
    ///
    /// The position also advances past duplicates. Commit periodically even without new events,
    /// or the stored position can fall behind retention on an idle table.
    #[must_use]
    pub fn checkpoint(&self) -> Checkpoint {
        self.checkpoint.clone()
    }

    pub(super) fn log(&self) -> &ChangeLog {
        &self.checkpoint.log
    }

    /// Returns whether the stream was opened at a committed checkpoint.
    #[must_use]
    pub fn is_resumed(&self) -> bool {
        self.is_resumed
    }

    /// Prepares for a snapshot, and returns the generation of its rows.
    ///
    /// Call this, then scan the table at `QUORUM`, then continue with the stream. It repeats all
    /// retained changes, since the scan can miss a write that had reached only one replica. After
    /// [`Event::Dropped`], this waits for the new log.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unauthorized`] without `SELECT` on the table.
    pub async fn rewind(&mut self) -> Result<i64> {
        let Checkpoint { log, consumer, .. } = self.checkpoint.clone();
        loop {
            if let Some(Origin { position, ends }) =
                log.retry(|| locate(&log, Start::Earliest)).await?
            {
                let generation = position.generation.unwrap_or_default();
                let stream = Self::new(Checkpoint { log, consumer, position }, self.is_resumed);
                *self = Self { skippable: ends.clone(), rewound_from: ends, ..stream };
                return Ok(generation);
            }
            log.source.sleep(POLL_INTERVAL).await?;
        }
    }

    /// Returns the location of the next event if it cannot be decoded, which makes
    /// [`Self::next`] fail.
    #[must_use]
    pub fn undecodable(&self) -> Option<Location> {
        match self.buffer.front()? {
            Entry { stream, content: Content::Undecodable { offset, .. }, .. } => {
                Some(Location { stream: *stream, offset: *offset })
            }
            _ => None,
        }
    }

    /// Advances the position past the [undecodable](Self::undecodable) event, if there is one.
    pub fn skip_undecodable(&mut self) {
        if self.undecodable().is_some()
            && let Some(entry) = self.buffer.pop_front()
        {
            self.checkpoint.position.offsets.insert(entry.stream, entry.next_offset);
        }
    }

    /// Returns the next buffered event, and advances the position past it.
    fn pop_event(&mut self) -> Option<Result<Event>> {
        let position = &mut self.checkpoint.position;
        while let Some(entry) = self.buffer.pop_front() {
            if let Content::Undecodable { offset, reason } = &entry.content {
                let message = format!("offset {offset} of stream {}: {reason}", entry.stream);
                self.buffer.push_front(entry);
                return Some(Err(Error::new(ErrorKind::Mismatch, message)));
            }
            if let Content::Event(event) = &entry.content {
                self.skippable.remove(&entry.stream);
                // Every node logs a truncation, and a later change may be read before any of them.
                let is_truncation = match position.generation {
                    Some(generation) => entry.generation > generation,
                    None => matches!(event, Event::Truncate { .. }),
                };
                position.generation = position.generation.max(Some(entry.generation));
                if is_truncation {
                    let generation = entry.generation;
                    self.buffer.push_front(entry);
                    return Some(Ok(Event::Truncate { generation }));
                }
            }
            position.offsets.insert(entry.stream, entry.next_offset);
            match entry.content {
                Content::Event(Event::Change(mut change))
                    if self.recent_ids.insert(change.id, change.generation) =>
                {
                    change.is_truncated = Some(change.generation) < position.generation;
                    return Some(Ok(Event::Change(change)));
                }
                Content::Event(Event::Resync)
                    if self.rewound_from.get(&entry.stream) < Some(&entry.next_offset) =>
                {
                    return Some(Ok(Event::Resync));
                }
                _ => {}
            }
        }
        None
    }
}

impl Stream for ChangeStream {
    type Item = Result<Event>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Some(event) = this.pop_event() {
                return Poll::Ready(Some(event));
            }
            let read = this.read.get_or_insert_with(|| {
                let reader = Reader {
                    checkpoint: this.checkpoint.clone(),
                    skippable: this.skippable.clone(),
                    cached_layout: this.layout.clone(),
                    is_caught_up: this.is_caught_up,
                    unread: this.unread.clone(),
                };
                Box::pin(reader.read())
            });
            let batch = ready!(read.as_mut().poll(context));
            this.read = None;
            match batch? {
                Batch::Entries { log_id, entries, layout, is_caught_up, unread } => {
                    this.checkpoint.position.log_id = Some(log_id);
                    this.buffer = entries;
                    this.layout = layout;
                    this.is_caught_up = is_caught_up;
                    this.unread = Some(unread);
                }
                Batch::Dropped => {
                    let position = Position::beginning(None);
                    *this =
                        Self::new(Checkpoint { position, ..this.checkpoint() }, this.is_resumed);
                    return Poll::Ready(Some(Ok(Event::Dropped)));
                }
            }
        }
    }
}
