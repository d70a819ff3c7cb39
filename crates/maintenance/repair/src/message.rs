//! Repair requests and responses. The layout is specified in `docs/format/repair.md`.
#![cfg_attr(not(test), deny(clippy::indexing_slicing))]

use std::collections::BTreeMap;

use helenus_cluster::table_set::TableSet;
use helenus_internode::{BASE_LEVEL, Encoded, Rpc, Verb};
use helenus_platform::encoding::{self as encoding, EncodeResult};
use helenus_storage::model::TableId;
use helenus_storage::{Digest, ScanOptions, SpanBound, TableSpan, UnrepairedData};
use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode, Encoder, decode};

use super::job::Tokens;

/// The maximum length of a list.
pub(super) const ITEMS_MAX: usize = 1 << 14;
/// Decoding caps sizes in bytes, which keeps their sums from overflowing.
const SIZE_MAX: u64 = u32::MAX as u64;

/// Exchanges headers only.
#[derive(Encode, Decode)]
pub(crate) struct ExchangeSequences {
    #[n(0)]
    pub(super) header: Header,
}

impl Rpc for ExchangeSequences {
    const VERB: Verb = Verb::RepairSequence;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Encoded<Header>;
}

/// A request from the replica that coordinates a repair.
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub struct RepairRequest {
    #[n(0)]
    pub(super) header: Header,
    #[n(1)]
    pub(super) body: Request,
}

impl Rpc for RepairRequest {
    const VERB: Verb = Verb::Repair;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Encoded<RepairResponse>;
}

/// The response to a [`RepairRequest`].
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub struct RepairResponse {
    #[n(0)]
    pub(super) header: Header,
    #[n(1)]
    pub(super) body: Response,
}

/// The fields that precede every request and response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Header {
    /// The sender's [`required_epoch`](helenus_cluster::state::ClusterState::required_epoch),
    /// or its current epoch in a `Prepare`.
    #[n(0)]
    pub(super) epoch: u64,
    /// The *receiver's* repair sequence number according to the sender's metadata.
    #[n(1)]
    pub(super) recorded_sequence: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub(super) enum Request {
    #[n(0)]
    Prepare(#[n(0)] Prepare),
    /// Returns the digests of a prefix of the spans.
    #[n(1)]
    Digest {
        #[n(0)]
        table: TableId,
        #[n(1)]
        options: ScanOptions,
        #[cbor(n(2), encode_with = "encode_spans", decode_with = "decode_spans")]
        spans: Vec<TableSpan>,
    },
    /// Makes the receiver fetch the spans from the sender.
    #[n(2)]
    Fetch {
        #[n(0)]
        table: TableId,
        #[n(1)]
        will_record: bool,
        #[cbor(n(2), encode_with = "encode_spans", decode_with = "decode_spans")]
        spans: Vec<TableSpan>,
    },
    /// Makes everything that the receiver has scanned durable.
    #[n(3)]
    Finish,
    /// Returns token ranges that include all partitions with data in the spans.
    #[n(4)]
    Locate {
        #[n(0)]
        table: TableId,
        #[n(1)]
        options: ScanOptions,
        #[cbor(n(2), encode_with = "encode_spans", decode_with = "decode_spans")]
        spans: Vec<TableSpan>,
    },
}

/// Asks what must be compared and, if `will_record`, marks the repair's start.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct Prepare {
    #[n(0)]
    pub(super) tables: TableSet,
    /// Those of `tables` that are repaired in full.
    #[n(1)]
    pub(super) full_tables: TableSet,
    #[cbor(n(2), decode_with = "encoding::bounded::<ITEMS_MAX, _>")]
    pub(super) tokens: Vec<Tokens>,
    #[n(3)]
    pub(super) will_record: bool,
}

/// A replica's state at the start of a repair.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct Prepared {
    /// Changes when the replica restarts, which may lose writes that its digests covered.
    #[n(0)]
    pub(super) generation: u64,
    /// Seconds since the Unix epoch.
    #[n(1)]
    pub(super) started_at: i64,
    /// Omits the tables that are in the default state: complete, and empty or unchanged.
    #[cbor(n(2), decode_with = "encoding::bounded::<ITEMS_MAX, _>")]
    pub(super) tables: BTreeMap<TableId, PreparedTable>,
}

/// A replica's state of one table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct PreparedTable {
    #[n(0)]
    pub(super) unrepaired: UnrepairedData,
    #[n(1)]
    pub(super) has_pending_cleanup: bool,
    #[cbor(n(2), decode_with = "encoding::bounded::<ITEMS_MAX, _>")]
    pub(super) incomplete_ranges: Vec<Tokens>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub(super) enum Response {
    #[n(0)]
    Prepared(#[n(0)] Prepared),
    /// With `partial_end`, the last digest covers its span only up to that bound.
    #[n(1)]
    Digests {
        #[cbor(n(0), decode_with = "decode_digests")]
        digests: Vec<Digest>,
        #[cbor(n(1), decode_with = "encoding::strict")]
        partial_end: Option<SpanBound>,
    },
    #[n(2)]
    Fetched {
        #[cbor(n(0), decode_with = "decode_size")]
        bytes: u64,
    },
    #[n(3)]
    Finished {
        #[n(0)]
        generation: u64,
        #[n(1)]
        sequence: u64,
    },
    #[n(4)]
    Located {
        #[cbor(n(0), decode_with = "encoding::bounded::<ITEMS_MAX, _>")]
        tokens: Vec<Tokens>,
        #[cbor(n(1), decode_with = "decode_size")]
        bytes_read: u64,
    },
}

fn decode_size(decoder: &mut Decoder<'_>, _: &mut impl Sized) -> Result<u64, decode::Error> {
    Ok(decoder.u64()?.min(SIZE_MAX))
}

fn decode_digests(
    decoder: &mut Decoder<'_>,
    context: &mut impl Sized,
) -> Result<Vec<Digest>, decode::Error> {
    let mut digests: Vec<Digest> = encoding::bounded::<ITEMS_MAX, _>(decoder, context)?;
    for digest in &mut digests {
        digest.bytes = digest.bytes.min(SIZE_MAX);
    }
    Ok(digests)
}

/// Omits each start that equals the previous end, which halves the size of a tree level.
fn encode_spans<W: Write>(
    spans: &[TableSpan],
    encoder: &mut Encoder<W>,
    _: &mut impl Sized,
) -> EncodeResult<W> {
    encoder.array(spans.len() as u64)?;
    let mut previous_end = None;
    for span in spans {
        let start = if previous_end == Some(&span.start) { None } else { Some(&span.start) };
        encoder.encode((start, &span.end))?;
        previous_end = Some(&span.end);
    }
    Ok(())
}

fn decode_spans(
    decoder: &mut Decoder<'_>,
    _: &mut impl Sized,
) -> Result<Vec<TableSpan>, decode::Error> {
    encoding::check_length(decoder, ITEMS_MAX)?;
    let mut spans: Vec<TableSpan> = Vec::new();
    for bounds in decoder.array_iter::<(Option<SpanBound>, SpanBound)>()? {
        let (start, end) = bounds?;
        let start = start.or_else(|| spans.last().map(|previous| previous.end.clone()));
        let start = start.ok_or_else(|| decode::Error::message("the first span has no start"))?;
        spans.push(TableSpan { start, end });
    }
    Ok(spans)
}

#[cfg(test)]
mod tests {
    use helenus_storage::model::Token;

    use super::*;

    const HEADER: Header = Header { epoch: 300, recorded_sequence: 7 };

    #[test]
    fn sizes_and_lists_are_bounded() {
        let decode =
            |response: Response| encoding::decode::<Response>(&encoding::encode(&response));
        let digests = |bytes, count| Response::Digests {
            digests: vec![Digest { hash: 1, bytes }; count],
            partial_end: None,
        };
        assert_eq!(decode(digests(u64::MAX, 1)), Ok(digests(SIZE_MAX, 1)));
        assert!(decode(digests(1, ITEMS_MAX + 1)).is_err());
        let fetched = |bytes| Response::Fetched { bytes };
        assert_eq!(decode(fetched(u64::MAX)), Ok(fetched(SIZE_MAX)));
    }

    #[test]
    fn requests_round_trip_and_reject_truncation() {
        let table = TableId(5);
        let first = TableSpan::tokens(Token(1), Token(2));
        let adjacent =
            TableSpan { start: first.end.clone(), ..TableSpan::tokens(Token(0), Token(4)) };
        let spans = vec![first, adjacent, TableSpan::tokens(Token(8), Token(9))];
        let options = ScanOptions { now: 10, gc_before: i64::MIN, since: 5 };
        for request in [
            Request::Prepare(Prepare {
                tables: TableSet::from_iter([table]),
                full_tables: TableSet::default(),
                tokens: vec![(Token(1), Token(2))],
                will_record: true,
            }),
            Request::Locate { table, options, spans: spans.clone() },
            Request::Digest { table, options, spans: spans.clone() },
            Request::Fetch { table, will_record: false, spans },
            Request::Finish,
        ] {
            let request = RepairRequest { header: HEADER, body: request };
            let bytes = encoding::encode(&request);
            assert_eq!(encoding::decode::<RepairRequest>(&bytes), Ok(request));
            assert!(
                (0..bytes.len())
                    .all(|length| encoding::decode::<RepairRequest>(&bytes[..length]).is_err())
            );
        }
    }

    #[test]
    fn responses_round_trip_and_reject_truncation() {
        let incomplete_ranges = vec![(Token(-1), Token(1))];
        let unrepaired = UnrepairedData { since: Some(9), late: vec![(Token(2), Token(2), 1)] };
        let table = PreparedTable { unrepaired, has_pending_cleanup: true, incomplete_ranges };
        let digests = vec![Digest { hash: u64::MAX, bytes: 900 }, Digest::default()];
        for response in [
            Response::Prepared(Prepared {
                generation: 3,
                started_at: 4,
                tables: [(TableId(5), table)].into(),
            }),
            Response::Located { tokens: vec![(Token(3), Token(3))], bytes_read: 70 },
            Response::Digests { digests, partial_end: Some(TableSpan::ALL.end) },
            Response::Fetched { bytes: 1 << 20 },
            Response::Finished { generation: 3, sequence: 8 },
        ] {
            let response = RepairResponse { header: HEADER, body: response };
            let bytes = encoding::encode(&response);
            assert_eq!(encoding::decode::<RepairResponse>(&bytes), Ok(response));
            assert!(
                (0..bytes.len())
                    .all(|length| encoding::decode::<RepairResponse>(&bytes[..length]).is_err())
            );
        }
    }
}
