//! Payloads of the stream verb; see `docs/format/stream.md`. Decoders treat input as untrusted.

use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_storage::model::{SsTableId, TableId};
use helenus_storage::{SpanBound, TableSpan};

const VERSION: u8 = 1;

const OPEN: u8 = 1;
const NEXT: u8 = 2;
const CLOSE: u8 = 3;

const MORE: u8 = 0;
const COMPLETE: u8 = 1;
const SPLIT: u8 = 2;

/// Maximum file bytes in one response.
pub(super) const CHUNK_BYTES_MAX: usize = 256 << 10;
/// Maximum number of outstanding requests per session.
pub(super) const WINDOW: usize = 8;
/// Encoded size after which a request includes no further span.
pub(super) const SPANS_BYTES_TARGET: usize = 64 << 10;
/// A span takes at least two bytes.
const SPANS_MAX: u64 = SPANS_BYTES_TARGET as u64 / 2;

/// Determines which replicas may serve a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The receiver relies on getting all of the spans' data.
    RangeMovement = 0,
    Repair = 1,
    /// A repair among all replicas, which does not postpone purging on the receiver.
    RecordedRepair = 2,
}

/// A request of the session that transfers the SSTable `file`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StreamRequest {
    pub(super) file: SsTableId,
    pub(super) kind: RequestKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// Starts the session and requests chunk 0.
    Open(SessionOptions),
    /// Requests the chunk with this sequence number.
    Next(u64),
    /// Abandons the session. Has no response.
    Close,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SessionOptions {
    /// The metadata epoch that the sender must reach first.
    pub(super) epoch: u64,
    pub(super) table: TableId,
    pub(super) purpose: Purpose,
    pub(super) chunk_bytes: usize,
    pub(super) file_bytes: u64,
    pub(super) spans: Vec<TableSpan>,
}

/// The next bytes of a session's file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Chunk<'a> {
    pub(super) data: &'a [u8],
    pub(super) status: FileStatus,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FileStatus {
    More,
    /// The file is finished and covers all spans.
    Complete,
    /// The file is finished and covers the spans up to this bound.
    Split(SpanBound),
}

impl StreamRequest {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.put_bytes(&self.file.0);
        match &self.kind {
            RequestKind::Open(options) => {
                out.put_u8(OPEN);
                out.put_varint(options.epoch);
                out.put_varint(options.table.0.into());
                out.put_u8(options.purpose as u8);
                out.put_varint(options.chunk_bytes as u64);
                out.put_varint(options.file_bytes);
                out.put_varint(options.spans.len() as u64);
                for span in options.spans.iter() {
                    span.encode(&mut out);
                }
            }
            RequestKind::Next(sequence) => {
                out.put_u8(NEXT);
                out.put_varint(*sequence);
            }
            RequestKind::Close => out.put_u8(CLOSE),
        }
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<StreamRequest, CodecError> {
        let reader = &mut versioned(bytes)?;
        let file = SsTableId(reader.array()?);
        let kind = match reader.u8()? {
            OPEN => RequestKind::Open(SessionOptions::decode(reader)?),
            NEXT => RequestKind::Next(reader.varint()?),
            CLOSE => RequestKind::Close,
            _ => return Err(reader.error("unknown stream request kind")),
        };
        finish(reader, StreamRequest { file, kind })
    }
}

impl SessionOptions {
    fn decode(reader: &mut Reader<'_>) -> Result<SessionOptions, CodecError> {
        let epoch = reader.varint()?;
        let table =
            u32::try_from(reader.varint()?).map_err(|_| reader.error("invalid table id"))?;
        let purpose = match reader.u8()? {
            0 => Purpose::RangeMovement,
            1 => Purpose::Repair,
            2 => Purpose::RecordedRepair,
            _ => return Err(reader.error("unknown stream purpose")),
        };
        let chunk_bytes = reader.varint()?.clamp(1, CHUNK_BYTES_MAX as u64) as usize;
        let file_bytes = reader.varint()?;
        let count = reader.varint()?;
        if count > SPANS_MAX {
            return Err(reader.error("too many spans"));
        }
        let spans = (0..count).map(|_| TableSpan::decode(reader)).collect::<Result<_, _>>()?;
        Ok(SessionOptions { epoch, table: TableId(table), purpose, chunk_bytes, file_bytes, spans })
    }
}

impl<'a> Chunk<'a> {
    /// Starts a response. [`FileStatus::encode`] completes it.
    pub(super) fn encode_data(data: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(data.len() + 64);
        out.put_u8(VERSION);
        out.put_bytes_varint(data);
        out
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Result<Chunk<'a>, CodecError> {
        let reader = &mut versioned(bytes)?;
        let data = reader.bytes_varint(CHUNK_BYTES_MAX)?;
        let status = match reader.u8()? {
            MORE => FileStatus::More,
            COMPLETE => FileStatus::Complete,
            SPLIT => FileStatus::Split(SpanBound::decode(reader)?),
            _ => return Err(reader.error("unknown stream status")),
        };
        finish(reader, Chunk { data, status })
    }
}

impl FileStatus {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            FileStatus::More => out.put_u8(MORE),
            FileStatus::Complete => out.put_u8(COMPLETE),
            FileStatus::Split(bound) => {
                out.put_u8(SPLIT);
                bound.encode(out);
            }
        }
    }
}

fn versioned(bytes: &[u8]) -> Result<Reader<'_>, CodecError> {
    let mut reader = Reader::new(bytes);
    match reader.u8()? {
        VERSION => Ok(reader),
        _ => Err(reader.error("unsupported stream message version")),
    }
}

fn finish<T>(reader: &Reader<'_>, message: T) -> Result<T, CodecError> {
    if reader.is_empty() {
        Ok(message)
    } else {
        Err(reader.error("trailing bytes in stream message"))
    }
}

#[cfg(test)]
mod tests {
    use helenus_storage::model::Token;

    use super::*;

    #[test]
    fn messages_round_trip_and_reject_other_lengths() {
        let spans = vec![TableSpan::tokens(Token(-1), Token(9))];
        let table = TableId(7);
        let purpose = Purpose::Repair;
        let options =
            SessionOptions { epoch: 5, table, purpose, chunk_bytes: 100, file_bytes: 900, spans };
        for kind in [RequestKind::Open(options), RequestKind::Next(300), RequestKind::Close] {
            let request = StreamRequest { file: SsTableId([3; 16]), kind };
            let bytes = request.encode();
            assert_eq!(StreamRequest::decode(&bytes), Ok(request));
            assert!((0..bytes.len()).all(|end| StreamRequest::decode(&bytes[..end]).is_err()));
            assert!(StreamRequest::decode(&[&bytes[..], &[0]].concat()).is_err());
        }
        for status in
            [FileStatus::More, FileStatus::Complete, FileStatus::Split(TableSpan::ALL.end)]
        {
            let mut bytes = Chunk::encode_data(b"data");
            status.encode(&mut bytes);
            assert_eq!(Chunk::decode(&bytes), Ok(Chunk { data: b"data", status }));
            assert!((0..bytes.len()).all(|end| Chunk::decode(&bytes[..end]).is_err()));
        }
    }
}
