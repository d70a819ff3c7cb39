//! Responses held until the commit log reaches their position.
//!
//! They are released in FIFO order, which delays a response by at most one extra sync.

use std::collections::VecDeque;

use bytes::{Buf, BytesMut};

use super::error::Failure;
use super::frame::FrameWriter;
use super::handler::Position;
use super::message;

/// A buffer that grew beyond this size is freed once it is empty.
const RETAINED_BUFFER_BYTES: usize = 128 << 10;

#[derive(Debug, Default)]
pub(super) struct HeldResponses {
    messages: BytesMut,
    entries: VecDeque<Entry>,
    max_position: Position,
    peak: usize,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    until: Position,
    id: u64,
    bytes: usize,
}

impl HeldResponses {
    /// Holds `message`, the response to request `id`, until the log reaches `until`.
    pub(super) fn push(&mut self, message: &[u8], id: u64, until: Position) {
        self.messages.extend_from_slice(message);
        self.entries.push_back(Entry { until, id, bytes: message.len() });
        self.max_position = self.max_position.max(until);
        self.peak = self.peak.max(self.messages.len());
    }

    /// Releases responses held for positions up to `watermark` and returns their number.
    pub(super) fn release(&mut self, watermark: Position, out: &mut FrameWriter) -> usize {
        let before = self.entries.len();
        while let Some(entry) = self.entries.front().filter(|entry| entry.until <= watermark) {
            let message = self.messages.get(..entry.bytes).unwrap_or_default();
            out.begin().extend_from_slice(message);
            out.end();
            self.messages.advance(entry.bytes.min(self.messages.len()));
            self.entries.pop_front();
        }
        if self.entries.is_empty() && self.peak > RETAINED_BUFFER_BYTES {
            *self = HeldResponses { max_position: self.max_position, ..HeldResponses::default() };
        }
        before - self.entries.len()
    }

    /// Replaces every held response with `failure`.
    pub(super) fn fail(&mut self, failure: &Failure, out: &mut FrameWriter) {
        for entry in std::mem::take(self).entries {
            message::put_failure(out.begin(), entry.id, failure);
            out.end();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the highest position that a response was held for.
    pub(super) fn max_position(&self) -> Position {
        self.max_position
    }

    pub(super) fn bytes(&self) -> usize {
        // Include the per-entry overhead, which dominates for small responses.
        self.messages.len() + self.entries.len() * size_of::<Entry>()
    }
}
