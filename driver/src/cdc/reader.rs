//! Reads the rows that follow a checkpoint from all streams of a log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::try_join_all;

use super::checkpoint::Checkpoint;
use super::decode::{Content, Entry, Layout, LogRows};
use super::log::is_transient;
use super::unread::UnreadStreams;
use crate::Uuid;
use crate::error::{Error, ErrorKind, Result};
use crate::rows::Rows;

/// Expired rows are tombstones to a read, so a query must not span many offsets.
const OFFSETS_PER_QUERY: i64 = 1000;
const CONCURRENT_QUERIES_MAX: usize = 8;
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Nodes apply a schema change at slightly different times, so one that lacks the log may only be
/// behind. A drop is reported if it is still observed after this time.
const DROP_CONFIRMATION_DELAY: Duration = Duration::from_millis(500);

/// The result of [`Reader::read`].
pub(super) enum Batch {
    Entries {
        log_id: Uuid,
        entries: VecDeque<Entry>,
        layout: Option<Arc<Layout>>,
        /// Whether the entries reach the end of every stream.
        is_caught_up: bool,
        unread: UnreadStreams,
    },
    Dropped,
}

/// Reads one batch: at most one page of each stream.
pub(super) struct Reader {
    pub(super) checkpoint: Checkpoint,
    /// For each stream, the offset below which expired rows may be skipped.
    pub(super) skippable: BTreeMap<Uuid, i64>,
    /// The layout of the previous batch.
    pub(super) cached_layout: Option<Arc<Layout>>,
    pub(super) is_caught_up: bool,
    /// The result of the previous poll.
    pub(super) unread: Option<UnreadStreams>,
}

/// Returns an error that causes a retry.
fn schema_changed() -> Error {
    Error::new(ErrorKind::Unavailable, "the table's schema changed during the read")
}

impl Reader {
    /// Waits until there are entries or the log is dropped.
    pub(super) async fn read(mut self) -> Result<Batch> {
        let log = self.checkpoint.log.clone();
        loop {
            if self.is_caught_up {
                log.source.sleep(POLL_INTERVAL).await?;
            }
            // A read may fail because of its size or its tombstones, so retries are minimal.
            let limit = AtomicI64::new(OFFSETS_PER_QUERY);
            match log.retry(|| self.attempt(limit.swap(1, Ordering::Relaxed))).await? {
                Some(Batch::Entries { entries, unread, .. }) if entries.is_empty() => {
                    self.unread = Some(unread);
                }
                Some(batch) => return Ok(batch),
                None => {}
            }
            self.is_caught_up = true;
        }
    }

    async fn attempt(&self, limit: i64) -> Result<Option<Batch>> {
        let Checkpoint { log, position, .. } = &self.checkpoint;
        let log_id = if position.log_id.is_some() { position.log_id } else { log.id().await? };
        let Some(log_id) = log_id else { return Ok(None) };
        let result = match self.read_streams(log_id, limit).await {
            Err(error) if is_transient(&error) => return Err(error),
            result => result,
        };
        // If the log still has its id after the reads, they did not come from a successor.
        let is_current = log.id().await? == Some(log_id);
        if is_current && !result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Invalid) {
            return result;
        }
        log.source.sleep(DROP_CONFIRMATION_DELAY).await?;
        if log.id().await? != Some(log_id) {
            return Ok(position.log_id.map(|_| Batch::Dropped));
        }
        let result = self.read_streams(log_id, limit).await;
        if log.id().await? == Some(log_id) { result } else { Ok(None) }
    }

    async fn read_streams(&self, log_id: Uuid, limit: i64) -> Result<Option<Batch>> {
        let Checkpoint { log, position, .. } = &self.checkpoint;
        let unread = UnreadStreams::poll(self.unread.as_ref(), log, log_id, position).await?;
        let ends: Vec<(Uuid, i64)> = unread.ends.iter().map(|(&id, &end)| (id, end)).collect();
        let new_layout = OnceLock::new();
        let mut pages = Vec::new();
        for chunk in ends.chunks(CONCURRENT_QUERIES_MAX) {
            let mut reads = Vec::new();
            for &(stream, end) in chunk {
                reads.push(self.read_stream(stream, end, limit, &new_layout));
            }
            pages.extend(try_join_all(reads).await?);
        }
        let is_caught_up = pages
            .iter()
            .zip(&ends)
            .all(|(page, (_, end))| page.last().is_none_or(|entry| entry.next_offset >= *end));
        let entries = interleave(pages);
        let layout = new_layout.into_inner().or_else(|| self.cached_layout.clone());
        Ok(Some(Batch::Entries { log_id, entries, layout, is_caught_up, unread }))
    }

    async fn read_stream(
        &self,
        stream: Uuid,
        end: i64,
        limit: i64,
        new_layout: &OnceLock<Arc<Layout>>,
    ) -> Result<Vec<Entry>> {
        let Checkpoint { log, position, .. } = &self.checkpoint;
        let mut start = position.offset(stream);
        while start < end {
            // `SELECT *` cannot miss a column that was added a moment ago.
            let select = log.select("*", stream, start, end.min(start + limit));
            let page = log.source.query_page(&select, None).await?;
            let layout = self.layout(&page, new_layout).await?;
            let mut rows = LogRows { layout, first_offset: start, rows: Vec::new() };
            let next = start + rows.extend(&page, start)? as i64;
            if rows.lacks_range_end() {
                let page = log.query(&log.select("*", stream, next, next + 1)).await?;
                if !rows.layout.matches(page.columns()) {
                    return Err(schema_changed());
                }
                if rows.extend(&page, next)? == 0 {
                    return Err(self.expired(stream, next));
                }
            }
            if next > start {
                return Ok(rows.entries(stream));
            }
            if log.probe(stream, start).await?.is_some() {
                return Err(Error::new(ErrorKind::Timeout, "the node returned an empty page"));
            }
            start = match self.skippable.get(&stream) {
                Some(&limit) if start < limit => {
                    log.earliest_offset(stream, limit).await?.max(start + 1)
                }
                _ => return Err(self.expired(stream, start)),
            };
        }
        let content = Content::Expired;
        Ok(vec![Entry { stream, next_offset: start, generation: 0, timestamp: 0, content }])
    }

    async fn layout(&self, page: &Rows, new_layout: &OnceLock<Arc<Layout>>) -> Result<Arc<Layout>> {
        let mut known = self.cached_layout.iter().chain(new_layout.get());
        if let Some(layout) = known.find(|layout| layout.matches(page.columns())) {
            return Ok(layout.clone());
        }
        let columns = self.checkpoint.log.columns().await?;
        let layout = Arc::new(Layout::new(page.columns(), columns).ok_or_else(schema_changed)?);
        new_layout.get_or_init(|| layout.clone());
        Ok(layout)
    }

    fn expired(&self, stream: Uuid, offset: i64) -> Error {
        let Checkpoint { log, consumer, .. } = &self.checkpoint;
        let restart = match consumer {
            Some(name) => {
                format!("run `helenus cdc reset {log} --consumer {name}` and start again")
            }
            None => "start again".to_owned(),
        };
        let message = format!(
            "the consumer fell behind the CDC retention of {log}: offset {offset} of stream \
             {stream} has expired; {restart} with a snapshot, and consider raising the table's \
             cdc ttl"
        );
        Error::new(ErrorKind::Expired, message)
    }
}

/// Merges the streams by write timestamp, preserving the order of each.
fn interleave(pages: Vec<Vec<Entry>>) -> VecDeque<Entry> {
    let mut entries = VecDeque::with_capacity(pages.iter().map(Vec::len).sum());
    let mut pages: Vec<VecDeque<Entry>> = pages.into_iter().map(VecDeque::from).collect();
    loop {
        pages.retain(|page| !page.is_empty());
        let first = pages.iter_mut().min_by_key(|page| (page[0].generation, page[0].timestamp));
        let Some(page) = first else { return entries };
        entries.extend(page.pop_front());
    }
}
