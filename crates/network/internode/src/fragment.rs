//! Fragmentation and reassembly of responses that exceed the maximum message size.
//!
//! Pages end on row boundaries, so a page is at least as large as its largest row.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use super::error::Failure;
use super::message::{self, RESPONSE_HEADER_BYTES};

/// Payload bytes per fragment.
const FRAGMENT_BYTES: usize = 1 << 20;

/// Removes the response at offset `start` from `out` and returns it as fragment messages.
pub(super) fn split(
    out: &mut BytesMut,
    start: usize,
    id: u64,
) -> impl Iterator<Item = BytesMut> + use<> {
    let mut remaining = out.split_off(start.min(out.len()));
    let _header = remaining.split_to(RESPONSE_HEADER_BYTES.min(remaining.len()));
    std::iter::from_fn(move || {
        let fragment = remaining.split_to(FRAGMENT_BYTES.min(remaining.len()));
        let mut message = BytesMut::with_capacity(fragment.len() + RESPONSE_HEADER_BYTES);
        if fragment.is_empty() {
            return None;
        }
        message::put_response_fragment(&mut message, id, &fragment, remaining.is_empty());
        Some(message)
    })
}

/// Partially received responses of one connection.
#[derive(Debug, Default)]
pub(super) struct Reassembler {
    partial: BTreeMap<u64, BytesMut>,
    bytes: usize,
}

impl Reassembler {
    /// Adds a non-final fragment. Fails the response if all partial responses together would exceed
    /// `max` bytes; its later fragments then match no request.
    pub(super) fn add(&mut self, id: u64, fragment: &[u8], max: usize) -> Option<Failure> {
        if self.bytes.saturating_add(fragment.len()) > max {
            self.remove(id);
            let text = format!("response exceeds the reassembly limit of {max} bytes");
            return Some(Failure::new(Failure::RESPONSE_TOO_LARGE, text));
        }
        self.bytes += fragment.len();
        self.partial.entry(id).or_default().extend_from_slice(fragment);
        None
    }

    /// Returns the complete response, given its final or only fragment.
    pub(super) fn finish(
        &mut self,
        id: u64,
        last: Result<Bytes, Failure>,
    ) -> Result<Bytes, Failure> {
        match self.remove(id) {
            Some(mut partial) => last.map(|last| {
                partial.extend_from_slice(&last);
                partial.freeze()
            }),
            None => last,
        }
    }

    fn remove(&mut self, id: u64) -> Option<BytesMut> {
        if self.partial.is_empty() {
            return None;
        }
        let partial = self.partial.remove(&id)?;
        self.bytes -= partial.len();
        Some(partial)
    }
}

#[cfg(test)]
mod tests {
    use super::super::message::{Message, next_message};
    use super::*;

    /// Reassembles `messages` in order, as a connection would.
    fn reassemble(
        messages: impl Iterator<Item = BytesMut>,
        max: usize,
    ) -> Vec<Result<Bytes, Failure>> {
        let mut reassembler = Reassembler::default();
        let feed = |message: BytesMut| match next_message(&mut message.freeze()) {
            Ok(Some(Message::Fragment(id, fragment))) => {
                reassembler.add(id, &fragment, max).map(Err)
            }
            Ok(Some(Message::Response(id, last))) => Some(reassembler.finish(id, last)),
            other => panic!("{other:?}"),
        };
        messages.filter_map(feed).collect()
    }

    #[test]
    fn large_response_is_reassembled() {
        for length in [1, FRAGMENT_BYTES - 1, FRAGMENT_BYTES, 3 * FRAGMENT_BYTES + 7] {
            let payload: Vec<u8> = (0..length).map(|offset| (offset / 1000) as u8).collect();
            let mut out = BytesMut::from(&b"before"[..]);
            let start = message::begin_response(&mut out, 9);
            out.extend_from_slice(&payload);
            let messages: Vec<BytesMut> = split(&mut out, start, 9).collect();
            assert_eq!(
                (&out[..], messages.len()),
                (&b"before"[..], length.div_ceil(FRAGMENT_BYTES))
            );
            assert_eq!(reassemble(messages.into_iter(), length), [Ok(Bytes::from(payload))]);
        }
    }

    #[test]
    fn reassembly_memory_is_bounded() {
        let fragment = |id| {
            let mut message = BytesMut::new();
            message::put_response_fragment(&mut message, id, &[7; 400], false);
            message
        };
        let responses = reassemble([1, 2, 1, 2, 2].into_iter().map(fragment), 1000);
        assert_eq!(responses.len(), 2, "{responses:?}");
        assert!(responses.iter().all(Result::is_err));
    }
}
