//! Answers that are longer than a message: they travel as several, and are one again before anybody sees
//! them. A page ends between two rows, so it is as long as its longest row at least.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use super::error::Failure;
use super::message::{self, ANSWER_HEAD_BYTES};

/// Bytes of an answer in each message.
const PART_BYTES: usize = 1 << 20;

/// Takes the answer that begins at `start` off the buffer, and gives the messages that it travels as.
pub(super) fn cut(
    out: &mut BytesMut,
    start: usize,
    id: u64,
) -> impl Iterator<Item = BytesMut> + use<> {
    let mut whole = out.split_off(start.min(out.len()));
    let _head = whole.split_to(ANSWER_HEAD_BYTES.min(whole.len()));
    std::iter::from_fn(move || {
        let part = whole.split_to(PART_BYTES.min(whole.len()));
        let mut message = BytesMut::with_capacity(part.len() + ANSWER_HEAD_BYTES);
        (!part.is_empty()).then(|| {
            message::put_answer_part(&mut message, id, &part, whole.is_empty());
            message
        })
    })
}

/// Answers of one connection of which some parts have come.
#[derive(Debug, Default)]
pub(super) struct Parts {
    begun: BTreeMap<u64, BytesMut>,
    bytes: usize,
}

impl Parts {
    /// Takes a part after which there are more. All that are begun may have `max` bytes together: an
    /// answer beyond that has failed, and what comes of it later finds nobody.
    pub(super) fn add(&mut self, id: u64, part: &[u8], max: usize) -> Option<Failure> {
        if self.bytes.saturating_add(part.len()) > max {
            self.forget(id);
            let text = format!("an answer is longer than the {max} bytes that there is memory for");
            return Some(Failure::new(Failure::ANSWER_TOO_LARGE, text));
        }
        self.bytes += part.len();
        self.begun.entry(id).or_default().extend_from_slice(part);
        None
    }

    /// The whole answer, of which this is the last part, or all.
    pub(super) fn end(&mut self, id: u64, last: Result<Bytes, Failure>) -> Result<Bytes, Failure> {
        match self.forget(id) {
            Some(mut begun) => last.map(|last| {
                begun.extend_from_slice(&last);
                begun.freeze()
            }),
            None => last,
        }
    }

    fn forget(&mut self, id: u64) -> Option<BytesMut> {
        if self.begun.is_empty() {
            return None;
        }
        let begun = self.begun.remove(&id)?;
        self.bytes -= begun.len();
        Some(begun)
    }
}

#[cfg(test)]
mod tests {
    use super::super::message::{Message, Messages};
    use super::*;

    /// What a connection makes of these messages, in their order.
    fn taken(messages: impl Iterator<Item = BytesMut>, max: usize) -> Vec<Result<Bytes, Failure>> {
        let mut parts = Parts::default();
        let take = |message: BytesMut| match Messages::new(message.freeze()).next() {
            Ok(Some(Message::Part(id, part))) => parts.add(id, &part, max).map(Err),
            Ok(Some(Message::Answer(id, last))) => Some(parts.end(id, last)),
            other => panic!("{other:?}"),
        };
        messages.filter_map(take).collect()
    }

    #[test]
    fn a_long_answer_is_one_again() {
        for length in [1, PART_BYTES - 1, PART_BYTES, 3 * PART_BYTES + 7] {
            let payload: Vec<u8> = (0..length).map(|at| (at / 1000) as u8).collect();
            let mut out = BytesMut::from(&b"before"[..]);
            let start = message::begin_answer(&mut out, 9);
            out.extend_from_slice(&payload);
            let messages: Vec<BytesMut> = cut(&mut out, start, 9).collect();
            assert_eq!((&out[..], messages.len()), (&b"before"[..], length.div_ceil(PART_BYTES)));
            assert_eq!(taken(messages.into_iter(), length), [Ok(Bytes::from(payload))]);
        }
    }

    #[test]
    fn nobody_can_send_more_than_there_is_memory_for() {
        let part = |id| {
            let mut message = BytesMut::new();
            message::put_answer_part(&mut message, id, &[7; 400], false);
            message
        };
        let answers = taken([1, 2, 1, 2, 2].into_iter().map(part), 1000);
        assert_eq!(answers.len(), 2, "{answers:?}");
        assert!(answers.iter().all(Result::is_err));
    }
}
