//! Moves events from a change stream to a sink, and commits what the sink has acknowledged.

use std::io::{self, Write};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, select, select_all};
use helenus_driver::cdc::{ChangeLog, ChangeStream, Checkpoint, Event};
use helenus_platform::runtime::{Runtime, shutdown_signal};
use parking_lot::Mutex;

use super::envelope::{Envelope, Message};
use super::kafka::Producer;
use super::source::Nodes;
use super::{Result, TableName, snapshot};

const BATCH_BYTES_MAX: usize = 4 << 20;
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// The time allowed at shutdown for the batch in flight, and again for the last commit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Not a failure: the reader of standard output has exited.
const OUTPUT_CLOSED: &str = "standard output is closed";

/// The position after the events that the sink has acknowledged. `None` during the first snapshot.
pub(super) type Acknowledged = Arc<Mutex<Option<Checkpoint>>>;

pub(super) enum Sink {
    Stdout,
    Kafka(Box<Producer>),
}

impl Sink {
    /// Returns once all of `messages` are acknowledged.
    pub(super) async fn send(&mut self, messages: Vec<Message>) -> Result<()> {
        let Sink::Kafka(producer) = self else {
            let lines: String =
                messages.iter().flat_map(|message| [&message.value, "\n"]).collect();
            return io::stdout().write_all(lines.as_bytes()).map_err(|error| match error.kind() {
                io::ErrorKind::BrokenPipe => OUTPUT_CLOSED.to_owned(),
                _ => format!("failed to write output: {error}"),
            });
        };
        producer.send(messages).await
    }
}

pub(super) struct Pipeline<'a> {
    pub(super) name: &'a TableName,
    pub(super) nodes: &'a Nodes,
    pub(super) log: &'a ChangeLog,
    pub(super) stream: ChangeStream,
    pub(super) envelope: Envelope,
    pub(super) sink: Sink,
    pub(super) takes_snapshots: bool,
    pub(super) acknowledged: Acknowledged,
}

impl Pipeline<'_> {
    /// Runs until SIGTERM, Ctrl-C or an error that a retry cannot fix.
    pub(super) async fn run(mut self, runtime: &(dyn Runtime + 'static)) -> Result<()> {
        let listen =
            || shutdown_signal().map_err(|error| format!("cannot handle signals: {error}"));
        let (stop, start_deadline) = (listen()?, listen()?);
        let acknowledged = self.acknowledged.clone();
        let deadline = async {
            start_deadline.await;
            runtime.sleep(SHUTDOWN_TIMEOUT).await;
            tracing::warn!(
                "stopping without an acknowledgement; the next start repeats those events"
            );
            Ok(())
        };
        let tasks = [
            self.forward(stop, runtime).boxed_local(),
            commit_periodically(&acknowledged, runtime).boxed_local(),
            deadline.boxed_local(),
        ];
        let result = select_all(tasks).await.0;
        let result =
            result.or_else(|error| if error == OUTPUT_CLOSED { Ok(()) } else { Err(error) });
        let last = acknowledged.lock().clone();
        let commit = runtime.timeout(SHUTDOWN_TIMEOUT, commit(last.as_ref())).await;
        let timeout = "the last commit timed out; the next start repeats some events";
        result.and(commit.unwrap_or_else(|| Err(timeout.to_owned())))
    }

    async fn forward(
        &mut self,
        stop: impl Future<Output = ()>,
        runtime: &(dyn Runtime + 'static),
    ) -> Result<()> {
        let mut stop = pin!(stop);
        let mut needs_snapshot = self.takes_snapshots && !self.stream.is_resumed();
        *self.acknowledged.lock() = (!needs_snapshot).then(|| self.stream.checkpoint());
        // Report an unusable sink at once, instead of with the first change.
        self.sink.send(Vec::new()).await?;
        loop {
            // Nothing is acknowledged until the snapshot is complete, so a restart repeats it.
            if needs_snapshot {
                match select(stop.as_mut(), pin!(snapshot::publish(self))).await {
                    Either::Left(_) => return Ok(()),
                    Either::Right((result, _)) => result?,
                }
                needs_snapshot = false;
            }
            *self.acknowledged.lock() = Some(self.stream.checkpoint());
            // Duplicates advance the checkpoint without an event, so wake up even when idle.
            let next = runtime.timeout(COMMIT_INTERVAL, self.stream.next());
            let mut next = match select(stop.as_mut(), pin!(next)).await {
                Either::Left(_) => return Ok(()),
                Either::Right((next, _)) => next.flatten(),
            };
            let (mut messages, mut bytes) = (Vec::new(), 0);
            while let Some(event) = next {
                let event = event.map_err(|error| error.to_string())?;
                let message = self.envelope.event(&event)?;
                bytes += message.value.len();
                messages.push(message);
                needs_snapshot =
                    self.takes_snapshots && matches!(event, Event::Resync | Event::Dropped);
                if needs_snapshot || bytes >= BATCH_BYTES_MAX {
                    break;
                }
                next = self.stream.next().now_or_never().flatten();
            }
            self.sink.send(messages).await?;
        }
    }
}

async fn commit(checkpoint: Option<&Checkpoint>) -> Result<()> {
    let Some(checkpoint) = checkpoint.filter(|c| c.consumer().is_some()) else { return Ok(()) };
    checkpoint.commit().await.map_err(|error| format!("cannot commit the offsets: {error}"))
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
