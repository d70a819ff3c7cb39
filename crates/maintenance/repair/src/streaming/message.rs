//! Payloads of the stream verbs; see `docs/format/stream.md`. Decoders treat input as untrusted.

use helenus_internode::{BASE_LEVEL, Encoded, Rpc, Verb};
use helenus_platform::encoding;
use helenus_storage::model::{KeyspaceId, SsTableId, TableId, Token};
use helenus_storage::{ExportedFile, SpanBound, TableSpan};
use minicbor::bytes::ByteSlice;
use minicbor::{Decode, Decoder, Encode, decode};

/// Maximum file bytes in one response.
pub(super) const CHUNK_BYTES_MAX: usize = 256 << 10;
/// Maximum number of outstanding requests per session.
pub(super) const WINDOW: usize = 8;
/// Encoded size after which a request includes no further span.
pub(super) const SPANS_BYTES_TARGET: usize = 64 << 10;
/// A span takes at least two bytes.
const SPANS_MAX: usize = SPANS_BYTES_TARGET / 2;
/// Sanity limit for decoding.
const TABLES_MAX: usize = 1 << 20;

/// Determines which replicas may serve a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Purpose {
    /// The receiver relies on getting all of the spans' data.
    #[n(0)]
    RangeMovement,
    /// Accepts a source that may lack data: a pending or former replica, or one whose ranges are
    /// incomplete after corruption.
    #[n(1)]
    Repair,
    /// A repair among all replicas, which does not postpone purging on the receiver; see
    /// [`helenus_storage::Ingest::mark_as_repair`].
    #[n(2)]
    RecordedRepair,
}

/// A request of the session whose first SSTable is `file`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StreamRequest {
    #[n(0)]
    pub(super) file: SsTableId,
    #[n(1)]
    pub(super) kind: RequestKind,
}

impl Rpc for StreamRequest {
    const VERB: Verb = Verb::StreamRange;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Encoded<StreamChunk<'static>>;
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub(super) enum RequestKind {
    /// Starts the session and requests chunk 0.
    #[n(0)]
    Open(#[n(0)] SessionOptions),
    /// Requests the chunk with this sequence number.
    #[n(1)]
    Next(#[n(0)] u64),
    /// Abandons the session. Has no response.
    #[n(2)]
    Close,
    /// Reports that a stored file of the table arrived corrupt. Has no response.
    #[n(3)]
    Corrupt(#[n(0)] TableId),
}

/// Asks which tables of a keyspace have data in token ranges.
#[derive(Encode, Decode)]
pub(crate) struct EstimateRequest {
    /// The metadata epoch that the sender must reach first.
    #[n(0)]
    pub(super) epoch: u64,
    #[n(1)]
    pub(super) keyspace: KeyspaceId,
    /// Inclusive, ascending and disjoint.
    #[cbor(n(2), decode_with = "encoding::bounded::<SPANS_MAX, _>")]
    pub(super) tokens: Vec<(Token, Token)>,
}

impl Rpc for EstimateRequest {
    const VERB: Verb = Verb::StreamEstimate;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Estimates;
}

#[derive(Default, Encode, Decode)]
pub(crate) struct Estimates {
    /// The tables that may have data, with their estimated bytes.
    #[cbor(n(0), decode_with = "encoding::bounded::<TABLES_MAX, _>")]
    pub(super) tables: Vec<(TableId, u64)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct SessionOptions {
    /// The metadata epoch that the sender must reach first.
    #[n(0)]
    pub(super) epoch: u64,
    #[n(1)]
    pub(super) table: TableId,
    #[n(2)]
    pub(super) purpose: Purpose,
    #[cbor(n(3), decode_with = "decode_chunk_bytes")]
    pub(super) chunk_bytes: usize,
    #[n(4)]
    pub(super) file_bytes: u64,
    #[cbor(n(5), decode_with = "encoding::bounded::<SPANS_MAX, _>")]
    pub(super) spans: Vec<TableSpan>,
    /// The operator has chosen the receiver's rate, so the sender does not adapt it.
    #[cbor(n(6), default)]
    pub(super) has_fixed_rate: bool,
}

/// The next bytes of a session's current file.
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub struct StreamChunk<'a> {
    #[cbor(n(0), decode_with = "encoding::bounded::<CHUNK_BYTES_MAX, _>")]
    pub(super) data: &'a ByteSlice,
    /// Set if the file ends with this chunk.
    #[cbor(n(1), decode_with = "encoding::strict")]
    pub(super) file_end: Option<ExportedFile>,
    #[n(2)]
    pub(super) status: SessionStatus,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub(super) enum SessionStatus {
    #[n(0)]
    More,
    /// The session is finished and covers all spans.
    #[n(1)]
    Complete,
    /// The session is finished and covers the spans up to this bound.
    #[n(2)]
    Split(#[n(0)] SpanBound),
}

fn decode_chunk_bytes(
    decoder: &mut Decoder<'_>,
    _: &mut impl Sized,
) -> Result<usize, decode::Error> {
    Ok(decoder.u64()?.clamp(1, CHUNK_BYTES_MAX as u64) as usize)
}

/// Encodes a [`StreamChunk`] in two steps, so that its data is copied once, before its status is
/// known.
pub(super) struct ChunkBuilder(Vec<u8>);

impl ChunkBuilder {
    pub(super) fn new(data: &[u8], file_end: Option<ExportedFile>) -> ChunkBuilder {
        let chunk = StreamChunk { data: data.into(), file_end, status: SessionStatus::More };
        let mut out = Vec::with_capacity(data.len() + 64);
        encoding::encode_into(&chunk, &mut out);
        // The status is the last field.
        out.truncate(out.len() - encoding::encode(&chunk.status).len());
        ChunkBuilder(out)
    }

    pub(super) fn finish(mut self, status: &SessionStatus) -> Encoded<StreamChunk<'static>> {
        encoding::encode_into(status, &mut self.0);
        Encoded::from_bytes(self.0)
    }
}

#[cfg(test)]
mod tests {
    use helenus_storage::model::Token;

    use super::*;

    #[test]
    fn sizes_are_bounded() {
        let decode = |chunk_bytes, span_count| {
            let options = SessionOptions {
                epoch: 5,
                table: TableId(7),
                purpose: Purpose::Repair,
                chunk_bytes,
                file_bytes: 900,
                spans: vec![TableSpan::ALL; span_count],
                has_fixed_rate: false,
            };
            encoding::decode::<SessionOptions>(&encoding::encode(&options))
        };
        assert_eq!(decode(0, 1).unwrap().chunk_bytes, 1);
        assert_eq!(decode(usize::MAX, 1).unwrap().chunk_bytes, CHUNK_BYTES_MAX);
        assert!(decode(1, SPANS_MAX + 1).is_err());
        let oversized =
            ChunkBuilder::new(&vec![0; CHUNK_BYTES_MAX + 1], None).finish(&SessionStatus::More);
        assert!(encoding::decode::<StreamChunk<'_>>(&oversized).is_err());
    }

    #[test]
    fn messages_round_trip_and_reject_other_lengths() {
        let spans = vec![TableSpan::tokens(Token(-1), Token(9))];
        let table = TableId(7);
        let purpose = Purpose::Repair;
        let options = SessionOptions {
            epoch: 5,
            table,
            purpose,
            chunk_bytes: 100,
            file_bytes: 900,
            spans,
            has_fixed_rate: true,
        };
        for kind in [RequestKind::Open(options), RequestKind::Next(300), RequestKind::Close] {
            let request = StreamRequest { file: SsTableId([3; 16]), kind };
            let bytes = encoding::encode(&request);
            assert_eq!(encoding::decode::<StreamRequest>(&bytes), Ok(request));
            assert!(
                (0..bytes.len())
                    .all(|end| encoding::decode::<StreamRequest>(&bytes[..end]).is_err())
            );
            assert!(encoding::decode::<StreamRequest>(&[&bytes[..], &[0]].concat()).is_err());
        }
        for status in
            [SessionStatus::More, SessionStatus::Complete, SessionStatus::Split(TableSpan::ALL.end)]
        {
            let file_end = Some(ExportedFile::Whole);
            let bytes = ChunkBuilder::new(b"data", file_end).finish(&status);
            assert_eq!(
                encoding::decode::<StreamChunk<'_>>(&bytes),
                Ok(StreamChunk { data: b"data".as_slice().into(), file_end, status })
            );
            assert!(
                (0..bytes.len())
                    .all(|end| encoding::decode::<StreamChunk<'_>>(&bytes[..end]).is_err())
            );
        }
    }
}
