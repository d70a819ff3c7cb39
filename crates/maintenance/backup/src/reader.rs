//! Reads objects of a restore's source one after another, with several requests in flight.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use helenus_config::units::MIB;
use helenus_jobs::task::Task;
use helenus_platform::io_budget::Work;

use crate::context::{BackupContext, check_cancelled};
use crate::downloads::HeldObjects;
use crate::error::{BackupError, Result};
use crate::source::RestoreSource;

/// The requests in flight to an object store. They share [`BackupContext::transfer_bytes`].
const REQUESTS: usize = 16;
/// The same to other nodes, which serve only a few at a time.
const PEER_REQUESTS: usize = 4;
/// The first piece of an SSTable must hold its header.
const PIECE_BYTES_MIN: u64 = MIB;
const PIECE_BYTES_MAX: u64 = 8 * MIB;

/// An object, and the number of its bytes that this node already holds.
struct Object<'a> {
    key: &'a str,
    bytes: u64,
    held_bytes: u64,
}

fn pieces(bytes: Range<u64>, piece_bytes: u64) -> impl Iterator<Item = Range<u64>> + Send {
    let end = bytes.end;
    bytes.step_by(piece_bytes as usize).map(move |start| start..end.min(start + piece_bytes))
}

/// Reads a list of objects in order. Blocks on disk I/O.
pub(crate) struct ObjectReader<'a> {
    context: &'a BackupContext,
    source: &'a RestoreSource,
    /// Where the objects are kept, if they are.
    held: Option<&'a HeldObjects<'a>>,
    work: Work,
    task: &'a Task,
    piece_bytes: u64,
    objects: VecDeque<Object<'a>>,
    responses: BoxStream<'a, Result<Bytes>>,
    /// The responses that remain of an object which has failed.
    unread_count: usize,
}

impl<'a> ObjectReader<'a> {
    /// Prepares to read `objects`, which are keys with their sizes. With `held`, it keeps them there,
    /// and downloads only what is missing.
    pub(crate) fn new(
        context: &'a BackupContext,
        source: &'a RestoreSource,
        objects: &[(&'a str, u64)],
        held: Option<&'a HeldObjects<'a>>,
        work: Work,
        task: &'a Task,
    ) -> ObjectReader<'a> {
        let piece_bytes =
            (context.transfer_bytes / REQUESTS as u64).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX);
        let mut queue = VecDeque::new();
        let mut wanted = Vec::new();
        for &(key, bytes) in objects {
            let held_bytes = held.map_or(0, |held| held.downloads.held_bytes(key));
            // A piece that was written in part is downloaded again.
            let held_bytes =
                if held_bytes >= bytes { bytes } else { held_bytes - held_bytes % piece_bytes };
            queue.push_back(Object { key, bytes, held_bytes });
            wanted.push((key, held_bytes..bytes));
        }
        let requests = wanted.into_iter().flat_map(move |(key, bytes)| {
            pieces(bytes, piece_bytes).map(move |piece| source.get(key, piece))
        });
        let in_flight = match objects.first() {
            // Reads of files block, so they could not overlap.
            Some((key, bytes)) if source.local_path(key, *bytes).is_some() => 1,
            _ if source.is_read_from_members() => PEER_REQUESTS,
            _ => REQUESTS,
        };
        let requests: Box<dyn Iterator<Item = _> + Send + 'a> = Box::new(requests);
        let responses = stream::iter(requests).buffered(in_flight).boxed();
        let objects = queue;
        ObjectReader {
            context,
            source,
            held,
            work,
            task,
            piece_bytes,
            objects,
            responses,
            unread_count: 0,
        }
    }

    /// Passes each piece of the next object to `consume`, after its offset. After an error, the next
    /// call goes on with the following object.
    pub(crate) async fn read_next(
        &mut self,
        mut consume: impl FnMut(u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        for _ in 0..std::mem::take(&mut self.unread_count) {
            self.responses.next().await;
        }
        let Some(Object { key, bytes, held_bytes }) = self.objects.pop_front() else {
            return Ok(());
        };
        self.unread_count = pieces(held_bytes..bytes, self.piece_bytes).count();
        let held = self.held;
        let local_error = |error| {
            let path = held.map(|held| held.downloads.path(key)).unwrap_or_default();
            BackupError::store("keep the download", path.display(), error)
        };
        let copy = held.map(|held| held.open(key, held_bytes)).transpose().map_err(local_error)?;
        if let Some(copy) = &copy {
            for piece in pieces(0..held_bytes, self.piece_bytes) {
                let started_at = self.context.clock.monotonic();
                let mut buffer = vec![0; (piece.end - piece.start) as usize];
                copy.read_exact_at(piece.start, &mut buffer).map_err(local_error)?;
                consume(piece.start, &buffer)?;
                self.task.advance(buffer.len() as u64);
                self.context.pace(self.work, started_at, 0, self.task).await?;
            }
        }
        for piece in pieces(held_bytes..bytes, self.piece_bytes) {
            check_cancelled(self.task)?;
            let response = self.responses.next().await.ok_or(BackupError::Cancelled)?;
            self.unread_count -= 1;
            let started_at = self.context.clock.monotonic();
            let length = piece.end - piece.start;
            let response = match response {
                Ok(response) if response.len() as u64 == length => response,
                Err(error) if error.is_lost() => return Err(error),
                other => {
                    self.source.check_size(key, bytes).await?;
                    let location = self.source.store.location(key);
                    return Err(other.err().unwrap_or(BackupError::corrupt(location, "truncated")));
                }
            };
            consume(piece.start, &response)?;
            if let Some(copy) = &copy {
                copy.write_all_at(piece.start, &response).map_err(local_error)?;
            }
            self.task.add_bytes(length);
            self.task.advance(length);
            self.context.pace(self.work, started_at, length, self.task).await?;
        }
        Ok(())
    }
}
