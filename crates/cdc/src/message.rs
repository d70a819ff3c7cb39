//! Payloads of [`Verb::Cdc`](helenus_internode::Verb) (docs/format/cdc.md).

use bytes::Bytes;
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_storage::model::TableId;

use crate::encoder::ChangeId;

const VERSION: u8 = 1;
const PUBLISHED: u8 = 1;
const DRAIN: u8 = 2;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Message {
    /// One-way: the sender has published these changes, so the receiver need not.
    Published {
        /// Whether the sender has more changes waiting than fit in a batch.
        is_backlogged: bool,
        ids: Vec<ChangeId>,
    },
    /// Requests a [`Drained`] response.
    Drain(TableId),
}

/// The data loss that a shutdown may have caused, in order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Recovery {
    /// No writes were lost.
    Clean = 0,
    /// Unacknowledged writes may have been lost.
    Crashed = 1,
    /// Acknowledged writes may have been lost, as with a periodically synced or corrupt commit log.
    LostWrites = 2,
}

impl Recovery {
    pub(crate) fn from_code(code: u64) -> Recovery {
        match code {
            0 => Recovery::Clean,
            1 => Recovery::Crashed,
            _ => Recovery::LostWrites,
        }
    }
}

/// Confirms that all changes to the table that the node's outbox held when the request arrived are
/// in the log.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Drained {
    /// The most severe of all shutdowns, so that a clean restart does not hide an earlier crash.
    pub(crate) recovery: Recovery,
    pub(crate) uptime_micros: u64,
}

impl Drained {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = vec![self.recovery as u8];
        out.put_varint(self.uptime_micros);
        out.into()
    }

    pub(crate) fn decode(payload: &[u8]) -> Result<Drained, CodecError> {
        let mut reader = Reader::new(payload);
        let recovery = Recovery::from_code(reader.u8()?.into());
        Ok(Drained { recovery, uptime_micros: reader.varint()? })
    }
}

impl Message {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        match self {
            Message::Published { is_backlogged, ids } => {
                out.put_bytes(&[PUBLISHED, u8::from(*is_backlogged)]);
                for id in ids.iter() {
                    out.put_bytes(&id.to_be_bytes());
                }
            }
            Message::Drain(table) => {
                out.put_u8(DRAIN);
                out.put_u32_be(table.0);
            }
        }
        out.into()
    }

    pub(crate) fn decode(payload: &[u8]) -> Result<Message, CodecError> {
        let mut reader = Reader::new(payload);
        let unknown = reader.error("CDC message of a known version and kind");
        match (reader.u8()?, reader.u8()?) {
            (VERSION, PUBLISHED) => {
                let is_backlogged = reader.u8()? != 0;
                let (ids, []) = reader.rest().as_chunks() else { return Err(unknown) };
                let ids = ids.iter().copied().map(ChangeId::from_be_bytes).collect();
                Ok(Message::Published { is_backlogged, ids })
            }
            (VERSION, DRAIN) => Ok(Message::Drain(TableId(reader.u32_be()?))),
            _ => Err(unknown),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_and_truncated_ones_are_rejected() {
        let published = Message::Published { is_backlogged: true, ids: vec![1, u128::MAX] };
        for message in [published, Message::Drain(TableId(1024))] {
            let payload = message.encode();
            assert_eq!(Message::decode(&payload).unwrap(), message);
            assert!(Message::decode(&payload[..payload.len() - 1]).is_err());
        }
        assert!(Message::decode(&[2, DRAIN, 0, 0, 0, 0]).is_err());
    }
}
