//! The socket of an established connection, which inbound and outbound tasks use alike.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use helenus_gossip::HostId;
use helenus_platform::net::Stream;

use super::compression::{Compression, Decompressor};
use super::frame::{Decoded, FrameError, FrameWriter, body_bytes_max, next_frame};
use super::handler::Peer;
use super::message::{self, DurableProgress};
use super::progress::PeerRun;
use super::shared::Shared;
use super::status::ConnectionCounters;
use super::traffic::{Location, PerKind, WireBytes};

/// Reads and writes the frames of one connection, counts them, and exchanges progress.
pub(super) struct Link {
    pub(super) stream: Box<dyn Stream>,
    pub(super) out: FrameWriter,
    input: BytesMut,
    decompressor: Decompressor,
    is_compressed: bool,
    shared: Arc<Shared>,
    peer: HostId,
    /// The index of the channel in the node's metrics.
    channel: usize,
    counters: Arc<ConnectionCounters>,
    /// The traffic to the peer's rack. Set once the peer is a member.
    rack_totals: Option<Arc<PerKind<WireBytes>>>,
    peer_run: Option<Arc<PeerRun>>,
    sent_progress: DurableProgress,
}

impl Link {
    /// `input` holds the bytes that have followed the handshake.
    pub(super) fn new(
        shared: Arc<Shared>,
        peer: &Peer,
        counters: Arc<ConnectionCounters>,
        stream: Box<dyn Stream>,
        input: BytesMut,
        compression: Compression,
    ) -> Link {
        Link {
            stream,
            out: FrameWriter::new(compression.codecs),
            input,
            is_compressed: compression.is_enabled(),
            decompressor: Decompressor::new(compression),
            shared,
            peer: peer.host_id,
            channel: peer.channel.index(),
            counters,
            rack_totals: None,
            peer_run: None,
            sent_progress: DurableProgress::default(),
        }
    }

    /// Reads at most `max` bytes from the socket, and returns their number.
    pub(super) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        max: usize,
    ) -> Poll<io::Result<usize>> {
        let bytes = ready!(self.stream.poll_read(context, &mut self.input, max))?;
        self.counters.received_bytes.fetch_add(bytes as u64, Relaxed);
        self.shared.metrics.received_bytes[self.channel].add(bytes as u64, self.is_compressed);
        Poll::Ready(Ok(bytes))
    }

    /// Consumes the next frame of the input; see [`next_frame`].
    pub(super) fn next_frame(&mut self, available_bytes: usize) -> Result<Decoded, FrameError> {
        let max = body_bytes_max(self.shared.limits.message_bytes_max);
        next_frame(&mut self.input, max, available_bytes, &mut self.decompressor)
    }

    /// Closes the open frame, and attributes the frames since the last call to the peer's rack.
    #[inline]
    pub(super) fn finish_frames(&mut self) {
        self.append_progress();
        self.out.finish();
        let Some(sent) = self.out.take_sent_bytes() else { return };
        let traffic = &self.shared.metrics.traffic;
        let unknown;
        let totals = match &self.rack_totals {
            Some(totals) => totals,
            None => match self.shared.locate(&self.peer) {
                Some(location) => self.rack_totals.insert(traffic.rack(location)),
                None => {
                    unknown = traffic.rack(Location::default());
                    &unknown
                }
            },
        };
        for (total, bytes) in totals.iter().zip(sent) {
            total.add(bytes as u64, self.is_compressed);
        }
    }

    /// Writes as much as possible and returns whether the output is empty.
    pub(super) fn write(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        while self.out.len() > 0 {
            let bytes = match self.stream.poll_write(context, self.out.bytes())? {
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(bytes) => bytes,
                Poll::Pending => return Ok(false),
            };
            self.out.advance(bytes);
            self.counters.sent_bytes.fetch_add(bytes as u64, Relaxed);
            self.shared.metrics.sent_bytes[self.channel].add(bytes as u64, self.is_compressed);
        }
        Ok(true)
    }

    pub(super) fn count_sent(&self, messages: usize) {
        self.counters.sent.fetch_add(messages as u64, Relaxed);
        self.shared.metrics.sent[self.channel].add(messages as u64);
    }

    pub(super) fn count_received(&self, messages: usize) {
        self.counters.received.fetch_add(messages as u64, Relaxed);
        self.shared.metrics.received[self.channel].add(messages as u64);
    }

    /// Appends this node's progress to the open frame. It never causes a write of its own.
    fn append_progress(&mut self) {
        if self.out.open_body_len() > 0
            && let Some(progress) = self.shared.progress.local(self.shared.admission.epoch())
            && progress != self.sent_progress
        {
            message::put_progress(self.out.begin(), progress);
            self.out.end();
            self.sent_progress = progress;
        }
    }

    /// Records the peer's progress. Takes a lock only for the first report.
    pub(super) fn receive_progress(&mut self, progress: DurableProgress) {
        // A connection ends with the peer's process, so its generation is constant.
        let find_run = || self.shared.progress.run(self.peer, progress.generation);
        self.peer_run.get_or_insert_with(find_run).advance(progress);
    }
}
