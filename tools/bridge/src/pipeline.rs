//! Moves events from a change stream to a sink, and commits what the sink has acknowledged.

use std::io::{self, Write};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, select, select_all};
use helenus_driver::cdc::{ChangeStream, Checkpoint, Event, Location};
use helenus_platform::clock::RealClock;
use helenus_platform::pool::BlockingPool;
use helenus_platform::runtime::{BoxFuture, Runtime, shutdown_signal};
use parking_lot::Mutex;

use super::envelope::{Envelope, Message, partition_key};
use super::kafka::Producer;
use super::skip::{SkipArgs, Undeliverable};
use super::{BridgeError, Client, Result, snapshot};

const BATCH_BYTES_MAX: usize = 4 << 20;
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// The time allowed at shutdown for the batch in flight, and again for the last commit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which the process exits even if it is blocked, as by a full standard error.
const EXIT_TIMEOUT: Duration = Duration::from_secs(12);
/// POSIX's `PIPE_BUF` on Linux: a write of up to this size to a pipe is all or nothing.
const ATOMIC_WRITE_BYTES: usize = 4096;

/// The position after the events that the sink has acknowledged. `None` during the first snapshot.
pub(super) type Acknowledged = Arc<Mutex<Option<Checkpoint>>>;

pub(super) enum Sink {
    /// A thread does the writing, because it blocks while a pipe is full.
    Stdout(BlockingPool),
    Kafka(Box<Producer>),
}

impl Sink {
    pub(super) fn stdout(runtime: Arc<dyn Runtime>) -> Sink {
        Sink::Stdout(BlockingPool::new(runtime, Arc::new(RealClock::new()), "stdout", 1, 1))
    }
}

/// Writes whole lines at a time, so that an exit leaves no partial line unless it is a long one.
fn print_lines(messages: &[Message]) -> io::Result<()> {
    let mut stdout = helenus_client::terminal::stdout();
    let mut lines = String::new();
    for message in messages {
        if lines.len() + message.value.len() >= ATOMIC_WRITE_BYTES {
            stdout.write_all(lines.as_bytes())?;
            lines.clear();
        }
        lines.push_str(&message.value);
        lines.push('\n');
    }
    stdout.write_all(lines.as_bytes())
}

/// Events that are sent together.
#[derive(Default)]
struct Batch {
    messages: Vec<Message>,
    needs_snapshot: bool,
    /// Why the event after `messages` cannot be delivered.
    failure: Option<BridgeError>,
    /// The location of that event, if the stream has already passed it.
    failed_at: Option<Location>,
}

pub(super) struct Pipeline<'a> {
    pub(super) client: &'a Client<'a>,
    pub(super) stream: ChangeStream,
    pub(super) envelope: Envelope,
    pub(super) sink: Sink,
    pub(super) takes_snapshots: bool,
    pub(super) skips: &'a SkipArgs,
    pub(super) acknowledged: Acknowledged,
}

impl Pipeline<'_> {
    /// Runs until SIGTERM, Ctrl-C or an error that a retry cannot fix.
    pub(super) async fn run(mut self) -> Result<()> {
        let acknowledged = self.acknowledged.clone();
        supervise(&acknowledged, &self.client.runtime, async |stop| self.forward(stop).await).await
    }

    async fn forward(&mut self, mut stop: BoxFuture<'static, ()>) -> Result<()> {
        let mut needs_snapshot = self.takes_snapshots && !self.stream.is_resumed();
        *self.acknowledged.lock() = (!needs_snapshot).then(|| self.stream.checkpoint());
        // Report an unusable sink at once, instead of with the first change.
        self.send(Vec::new()).await?;
        loop {
            // Nothing is acknowledged until the snapshot is complete, so a restart repeats it.
            if needs_snapshot {
                match select(&mut stop, pin!(snapshot::publish(self))).await {
                    Either::Left(_) => return Ok(()),
                    Either::Right((result, _)) => result?,
                }
            }
            *self.acknowledged.lock() = Some(self.stream.checkpoint());
            // Duplicates advance the checkpoint without an event, so wake up even when idle.
            let next = self.client.runtime.timeout(COMMIT_INTERVAL, self.stream.next());
            let next = match select(&mut stop, pin!(next)).await {
                Either::Left(_) => return Ok(()),
                Either::Right((next, _)) => next.flatten(),
            };
            let batch = self.format_batch(next)?;
            needs_snapshot = batch.needs_snapshot;
            self.deliver(batch).await?;
        }
    }

    /// Formats `next` and the buffered events after it, up to a signal or a failure.
    fn format_batch(&mut self, mut next: Option<helenus_driver::Result<Event>>) -> Result<Batch> {
        let mut batch = Batch::default();
        let mut bytes = 0;
        while let Some(event) = next {
            match event {
                Ok(Event::Change(change)) => match self.envelope.change(&change) {
                    Ok(message) => {
                        bytes += message.value.len();
                        batch.messages.push(message);
                    }
                    Err(reason) => {
                        let key = partition_key(&change);
                        let location = Some(change.location);
                        let event = Undeliverable { location, key, reason };
                        if let Err(failure) = self.skips.skip_or_fail(event) {
                            batch.failure = Some(failure.into());
                            batch.failed_at = location;
                        }
                    }
                },
                Ok(Event::Truncate { generation }) => {
                    batch.messages.push(self.envelope.signal("truncate", Some(generation))?);
                    break;
                }
                Ok(signal @ (Event::Dropped | Event::Resync)) => {
                    let name = if matches!(signal, Event::Dropped) { "drop" } else { "resync" };
                    batch.messages.push(self.envelope.signal(name, None)?);
                    batch.needs_snapshot = self.takes_snapshots;
                    break;
                }
                Err(error) => {
                    batch.failure = self.skips.skip_undecodable(&mut self.stream, error).err()
                }
            }
            if batch.failure.is_some() || bytes >= BATCH_BYTES_MAX {
                break;
            }
            next = self.stream.next().now_or_never().flatten();
        }
        Ok(batch)
    }

    /// Sends a batch. After a failure, acknowledges the events before the undelivered ones.
    async fn deliver(&mut self, batch: Batch) -> Result<()> {
        let has_signal = batch.messages.last().is_some_and(|message| message.key.is_none());
        let (failure, undelivered) = match self.send(batch.messages).await {
            Ok(()) => match batch.failure {
                Some(failure) => (failure, Some(Vec::new())),
                None => return Ok(()),
            },
            Err(failure) => match &self.sink {
                // A checkpoint cannot be moved back across a signal.
                Sink::Kafka(producer) if !has_signal => (failure, producer.unacknowledged()),
                _ => (failure, None),
            },
        };
        if let Some(undelivered) = undelivered {
            let mut checkpoint = self.stream.checkpoint();
            for location in undelivered.into_iter().chain(batch.failed_at) {
                checkpoint.move_before(location);
            }
            *self.acknowledged.lock() = Some(checkpoint);
        }
        Err(failure)
    }

    /// Returns once each of `messages` is acknowledged or skipped.
    pub(super) async fn send(&mut self, messages: Vec<Message>) -> Result<()> {
        let writer = match &mut self.sink {
            Sink::Kafka(producer) => return producer.send(messages).await,
            Sink::Stdout(writer) => writer,
        };
        let result = writer.run(move || print_lines(&messages)).await;
        match result.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                Err(BridgeError::OutputClosed)
            }
            result => result.map_err(BridgeError::Output),
        }
    }
}

/// Runs `forward` and commits what it acknowledges. Its argument completes on SIGTERM or Ctrl-C.
pub(super) async fn supervise(
    acknowledged: &Acknowledged,
    runtime: &Arc<dyn Runtime>,
    forward: impl AsyncFnOnce(BoxFuture<'static, ()>) -> Result<()>,
) -> Result<()> {
    let listen = || shutdown_signal().map_err(BridgeError::Signals);
    let stop = listen()?;
    let start_deadline = listen()?;
    exit_eventually(listen()?, runtime);
    let runtime = &**runtime;
    let deadline = async {
        start_deadline.await;
        runtime.sleep(SHUTDOWN_TIMEOUT).await;
        tracing::warn!("stopping without an acknowledgement; the next start repeats those events");
        Ok(())
    };
    let tasks = [
        forward(Box::pin(stop)).boxed_local(),
        commit_periodically(acknowledged, runtime).boxed_local(),
        deadline.boxed_local(),
    ];
    let result = match select_all(tasks).await.0 {
        Err(BridgeError::OutputClosed) => Ok(()),
        result => result,
    };
    let last = acknowledged.lock().clone();
    let commit = runtime.timeout(SHUTDOWN_TIMEOUT, commit(last.as_ref())).await;
    result.and(commit.unwrap_or(Err(BridgeError::CommitTimeout)))
}

/// Ends the process [`EXIT_TIMEOUT`] after `signal`.
fn exit_eventually(signal: impl Future<Output = ()> + Send + 'static, runtime: &Arc<dyn Runtime>) {
    let timer = runtime.clone();
    let exit = async move {
        signal.await;
        timer.sleep(EXIT_TIMEOUT).await;
        std::process::exit(1);
    };
    runtime.spawn_worker("exit", Box::pin(exit));
}

async fn commit(checkpoint: Option<&Checkpoint>) -> Result<()> {
    let Some(checkpoint) = checkpoint.filter(|c| c.consumer().is_some()) else { return Ok(()) };
    checkpoint.commit().await.map_err(BridgeError::Commit)
}

/// Returns only with an error.
async fn commit_periodically(acknowledged: &Acknowledged, runtime: &dyn Runtime) -> Result<()> {
    let mut committed = None;
    loop {
        let current = acknowledged.lock().clone();
        if current != committed {
            commit(current.as_ref()).await?;
            committed = current;
        }
        runtime.sleep(COMMIT_INTERVAL).await;
    }
}
