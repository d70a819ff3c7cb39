//! Output buffering: ready frames, frames held for the commit log, and encoded network bytes.

use std::task::Waker;

use bytes::{Buf, BytesMut};
use cql_lite::wire::compression::compress_frame;
use cql_lite::wire::segment::{SegmentMode, split_envelope, wrap_envelopes};
use cql_lite::wire::{Compression, ErrorBody, ProtocolVersion, Response, ResponseWriter};
use helenus_platform::held_responses::HeldResponses;
use helenus_platform::signal::WaiterSlot;
use helenus_request::workload::TableRecorder;

use super::dispatch::WrittenResponse;
use super::{Connection, Services, handshake};
use crate::handler::error_code;
use crate::metrics::{RequestTiming, ServerMetrics};

/// A buffer that grew beyond this size is freed once it is empty.
const RETAINED_BUFFER_BYTES: usize = 128 << 10;
/// Frames up to this size are copied instead of replacing the buffer.
const COPY_THRESHOLD_BYTES: usize = 16 << 10;
/// The error code that starts an OVERLOADED body.
const OVERLOADED_CODE: [u8; 4] = [0, 0, 0x10, 0x01];
const WRITE_TIMEOUT_CODE: u32 = 0x1100;

pub(super) struct Output {
    /// Set if frames are wrapped in segments (v5, after STARTUP).
    segments: Option<SegmentMode>,
    /// Per-frame body compression (v3, v4).
    pub(super) compression: Option<Compression>,
    /// Frames that are ready to send.
    pub(super) ready: BytesMut,
    /// Responses waiting for the commit log watermark, tagged with their stream ids and timings.
    held: HeldResponses<(i16, RequestTiming)>,
    /// Encoded bytes for the network.
    pub(super) wire: BytesMut,
    /// The peak length of `wire` since its allocation.
    wire_peak: usize,
    watermark_slot: WaiterSlot,
    /// Records request latency per table.
    tables: TableRecorder,
}

impl Output {
    pub(super) fn new(tables: TableRecorder) -> Self {
        Output {
            segments: None,
            compression: None,
            ready: BytesMut::new(),
            held: HeldResponses::default(),
            wire: BytesMut::new(),
            wire_peak: 0,
            watermark_slot: WaiterSlot::default(),
            tables,
        }
    }

    /// Switches framing and compression. Frames that are already ready use the old framing.
    pub(super) fn set_framing(
        &mut self,
        segments: Option<SegmentMode>,
        compression: Option<Compression>,
    ) {
        self.flush();
        self.segments = segments;
        self.compression = compression;
    }

    /// Appends a frame to `ready`, moving a large one instead of copying it if possible.
    pub(super) fn put(&mut self, frame: BytesMut) {
        if self.ready.is_empty() && frame.len() > COPY_THRESHOLD_BYTES {
            self.ready = frame;
        } else {
            self.ready.extend_from_slice(&frame);
        }
    }

    /// Completes the frame at `start` of `ready`, compressing it if enabled.
    pub(super) fn finish_frame(&mut self, start: usize) {
        if let Some(compression) = self.compression {
            compress_frame(compression, &mut self.ready, start);
        }
    }

    /// Discards the frame at `start` of `ready` and frees its memory.
    pub(super) fn discard_frame(&mut self, start: usize) {
        self.ready = BytesMut::from(self.ready.get(..start).unwrap_or_default());
    }

    pub(super) fn has_held(&self) -> bool {
        !self.held.is_empty()
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held.bytes()
    }

    /// Returns the total capacity of the buffers.
    pub(super) fn buffer_bytes(&self) -> usize {
        // The bytes that were sent stay allocated, but no longer count as capacity.
        let wire_bytes = self.wire.capacity().max(self.wire_peak);
        self.ready.capacity() + wire_bytes + self.held.capacity()
    }

    /// Frees empty buffers.
    pub(super) fn release_buffers(&mut self) {
        if self.ready.is_empty() {
            self.ready = BytesMut::new();
        }
        if self.wire.is_empty() {
            self.wire = BytesMut::new();
            self.wire_peak = 0;
        }
        self.held.free_if_empty();
        self.tables.release_cache();
    }

    /// Returns the bytes that are ready but not yet sent.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.ready.len() + self.wire.len()
    }

    /// Encodes the ready frames for the network.
    pub(super) fn flush(&mut self) {
        if self.ready.is_empty() {
            return;
        }
        match self.segments {
            None if self.wire.is_empty() => {
                std::mem::swap(&mut self.ready, &mut self.wire);
            }
            None => self.wire.extend_from_slice(&self.ready),
            Some(mode) => wrap_envelopes(&self.ready, mode, &mut self.wire),
        }
        self.wire_peak = self.wire_peak.max(self.wire.len());
        self.ready.clear();
        if self.ready.capacity() > RETAINED_BUFFER_BYTES {
            self.ready = BytesMut::new();
        }
    }

    /// In protocol v5, encodes the ready frames, and splits the last one, at offset `start`, over
    /// segments of its own.
    #[cold]
    fn flush_split(&mut self, start: usize) {
        let Some(mode) = self.segments else { return };
        let frame = self.ready.get(start..).unwrap_or_default().to_vec();
        self.ready.truncate(start);
        self.flush();
        split_envelope(&frame, mode, &mut self.wire);
        self.wire_peak = self.wire_peak.max(self.wire.len());
    }

    /// Discards the first `bytes` after they have been sent.
    pub(super) fn record_sent(&mut self, bytes: usize) {
        self.wire.advance(bytes.min(self.wire.len()));
        if self.wire.is_empty() && self.wire_peak > RETAINED_BUFFER_BYTES {
            self.wire = BytesMut::new();
            self.wire_peak = 0;
        }
    }

    /// Counts the frame at offset `start` if it is an error, and returns its code.
    fn count_error(&self, start: usize, metrics: &ServerMetrics) -> Option<u32> {
        let code = error_code(self.ready.get(start..)?)?;
        metrics.errors.increment();
        if code.to_be_bytes() == OVERLOADED_CODE {
            metrics.overloaded.increment();
        }
        Some(code)
    }

    fn release_up_to_watermark(&mut self, services: &Services, version: ProtocolVersion) {
        // Read the failure first: positions reached before the log failed are still valid.
        let failure = services.handler.failure();
        let watermark = services.handler.watermark();
        let now = services.clock.monotonic();
        self.held.release(watermark, |frame, (_, timing)| {
            self.ready.extend_from_slice(frame);
            let latency = now.saturating_sub(timing.started_at);
            self.tables.record(&timing.tables, timing.operation_type, latency, now);
            services.metrics.record_response(timing, now);
        });
        if let Some(error) = failure {
            for (stream, timing) in self.held.discard_all() {
                timing.observation.record_error(error.kind.code());
                put_error(&mut self.ready, version, stream, &error);
                services.metrics.errors.increment();
            }
        }
    }

    /// Stops waiting for the watermark.
    pub(super) fn unregister(&mut self, services: &Services) {
        services.handler.watermark_signal().unregister(&mut self.watermark_slot);
    }
}

impl Connection {
    /// Completes the response at offset `start`, and holds it if the commit log has yet to reach
    /// `hold_until`. An error is counted, and adapted to the client's driver.
    #[inline]
    pub(super) fn send_or_hold(&mut self, start: usize, response: WrittenResponse) {
        let Connection { services, client, output, .. } = self;
        let now = self.now;
        let WrittenResponse { stream, hold_until, timing, .. } = response;
        if let Some(code) = output.count_error(start, &services.metrics) {
            timing.observation.record_error(code);
            // The Java driver 4 does not read the contention count that ends a `CAS` timeout. In a
            // self-contained segment, it takes those bytes for the next frame and closes the
            // connection. It ignores the rest of a frame that it has reassembled. Omitting the
            // count instead would break a corrected driver.
            if code == WRITE_TIMEOUT_CODE
                && hold_until.is_none()
                && handshake::is_java_driver(&client.options)
            {
                output.flush_split(start);
            }
        }
        output.finish_frame(start);
        if let Some(until) = hold_until.filter(|until| *until > services.handler.watermark()) {
            timing.observation.wait_for_commit_log(until);
            let frame = output.ready.get(start..).unwrap_or_default();
            output.held.push(frame, until, (stream, timing));
            output.ready.truncate(start);
        } else {
            let latency = now.saturating_sub(timing.started_at);
            output.tables.record(&timing.tables, timing.operation_type, latency, now);
            services.metrics.record_response(&timing, now);
        }
    }

    /// Sends a response that the connection itself produces.
    pub(super) fn respond(&mut self, stream: i16, response: &Response) {
        let mut out = ResponseWriter::new(&mut self.output.ready, self.client.version, stream);
        out.response(response);
        let start = out.finish().start;
        self.output.count_error(start, &self.services.metrics);
        self.output.finish_frame(start);
    }

    /// Starts the turn's commit log write and releases held responses up to the watermark. If any
    /// remain, `waker` is woken when the watermark advances.
    pub fn release_held_responses(&mut self, waker: &Waker) {
        let Connection { services, client, output, .. } = self;
        if !output.has_held() {
            return;
        }
        services.handler.write_out(output.held.max_position());
        output.release_up_to_watermark(services, client.version);
        if output.has_held() {
            services.handler.watermark_signal().register(&mut output.watermark_slot, waker);
            output.release_up_to_watermark(services, client.version);
        }
    }
}

/// Appends an error frame to `out`.
pub(super) fn put_error(
    out: &mut BytesMut,
    version: ProtocolVersion,
    stream: i16,
    error: &ErrorBody,
) {
    let mut writer = ResponseWriter::new(out, version, stream);
    writer.error(error);
    writer.finish();
}
