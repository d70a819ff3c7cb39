//! Repair requests and responses. The layout is specified in `docs/format/repair.md`.
#![cfg_attr(not(test), deny(clippy::indexing_slicing))]

use bytes::Bytes;
use helenus_internode::Verb;
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_storage::model::{TableId, Token};
use helenus_storage::{Digest, ScanOptions, SpanBound, TableSpan};

use super::job::Tokens;

const VERSION: u8 = 1;
/// Sanity limit for decoding lists, far above what a coordinator sends.
const ITEMS_MAX: u64 = 1 << 14;

const SEQUENCE: u8 = 0;
const PREPARE: u8 = 1;
const DIGEST: u8 = 2;
const FETCH: u8 = 3;
const FINISH: u8 = 4;

/// The fields that precede every request and response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    /// The sender's [`required_epoch`](helenus_cluster::state::ClusterState::required_epoch).
    pub(super) epoch: u64,
    /// The *receiver's* repair sequence number according to the sender's metadata.
    pub(super) recorded_sequence: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// Exchanges headers only.
    Sequence,
    /// Returns the ranges that cannot be repaired and, if `will_record`, marks the repair's start.
    Prepare { table: TableId, will_record: bool },
    /// Returns the digests of a prefix of the spans.
    Digest { table: TableId, options: ScanOptions, spans: Vec<TableSpan> },
    /// Makes the receiver fetch the spans from the sender.
    Fetch { table: TableId, will_record: bool, spans: Vec<TableSpan> },
    /// Makes everything that the receiver has scanned durable.
    Finish,
}

/// A replica's state at the start of a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Prepared {
    /// Changes when the replica restarts, which may lose writes that its digests covered.
    pub(super) generation: u64,
    /// Seconds since the Unix epoch.
    pub(super) started_at: i64,
    pub(super) has_pending_cleanup: bool,
    pub(super) incomplete_ranges: Vec<Tokens>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Response {
    Sequence,
    Prepared(Prepared),
    /// With `partial_end`, the last digest covers its span only up to that bound.
    Digests {
        digests: Vec<Digest>,
        partial_end: Option<SpanBound>,
    },
    Fetched {
        bytes: u64,
    },
    Finished {
        generation: u64,
        sequence: u64,
    },
}

impl Request {
    pub(super) fn verb(&self) -> Verb {
        if *self == Request::Sequence { Verb::RepairSequence } else { Verb::Repair }
    }

    pub(super) fn encode(&self, header: Header) -> Bytes {
        let mut out = put_header(header);
        match self {
            Request::Sequence => out.put_u8(SEQUENCE),
            Request::Prepare { table, will_record } => {
                out.put_u8(PREPARE);
                out.put_u32_le(table.0);
                out.put_u8(u8::from(*will_record));
            }
            Request::Digest { table, options, spans } => {
                out.put_u8(DIGEST);
                out.put_u32_le(table.0);
                out.put_i64_le(options.now);
                out.put_i64_le(options.gc_before);
                put_spans(spans, &mut out);
            }
            Request::Fetch { table, will_record, spans } => {
                out.put_u8(FETCH);
                out.put_u32_le(table.0);
                out.put_u8(u8::from(*will_record));
                put_spans(spans, &mut out);
            }
            Request::Finish => out.put_u8(FINISH),
        }
        out.into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<(Header, Request), CodecError> {
        decode(bytes, |reader| {
            Ok(match reader.u8()? {
                SEQUENCE => Request::Sequence,
                PREPARE => Request::Prepare {
                    table: TableId(reader.u32_le()?),
                    will_record: reader.u8()? != 0,
                },
                DIGEST => Request::Digest {
                    table: TableId(reader.u32_le()?),
                    options: ScanOptions { now: reader.i64_le()?, gc_before: reader.i64_le()? },
                    spans: read_spans(reader)?,
                },
                FETCH => Request::Fetch {
                    table: TableId(reader.u32_le()?),
                    will_record: reader.u8()? != 0,
                    spans: read_spans(reader)?,
                },
                FINISH => Request::Finish,
                _ => return Err(reader.error("repair request kind")),
            })
        })
    }
}

impl Response {
    pub(super) fn encode(&self, header: Header) -> Bytes {
        let mut out = put_header(header);
        match self {
            Response::Sequence => out.put_u8(SEQUENCE),
            Response::Prepared(prepared) => {
                out.put_u8(PREPARE);
                out.put_varint(prepared.generation);
                out.put_i64_le(prepared.started_at);
                out.put_u8(u8::from(prepared.has_pending_cleanup));
                out.put_varint(prepared.incomplete_ranges.len() as u64);
                for (first, last) in &prepared.incomplete_ranges {
                    out.put_i64_le(first.0);
                    out.put_i64_le(last.0);
                }
            }
            Response::Digests { digests, partial_end } => {
                out.put_u8(DIGEST);
                out.put_varint(digests.len() as u64);
                for digest in digests {
                    out.put_u64_le(digest.hash);
                    out.put_varint(digest.bytes);
                }
                out.put_u8(u8::from(partial_end.is_some()));
                for bound in partial_end.iter() {
                    bound.encode(&mut out);
                }
            }
            Response::Fetched { bytes } => {
                out.put_u8(FETCH);
                out.put_varint(*bytes);
            }
            Response::Finished { generation, sequence } => {
                out.put_u8(FINISH);
                out.put_varint(*generation);
                out.put_varint(*sequence);
            }
        }
        out.into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<(Header, Response), CodecError> {
        decode(bytes, |reader| {
            Ok(match reader.u8()? {
                SEQUENCE => Response::Sequence,
                PREPARE => Response::Prepared(Prepared {
                    generation: reader.varint()?,
                    started_at: reader.i64_le()?,
                    has_pending_cleanup: reader.u8()? != 0,
                    incomplete_ranges: read_list(reader, |reader| {
                        Ok((Token(reader.i64_le()?), Token(reader.i64_le()?)))
                    })?,
                }),
                DIGEST => Response::Digests {
                    digests: read_list(reader, |reader| {
                        Ok(Digest { hash: reader.u64_le()?, bytes: read_size(reader)? })
                    })?,
                    partial_end: match reader.u8()? {
                        0 => None,
                        _ => Some(SpanBound::decode(reader)?),
                    },
                },
                FETCH => Response::Fetched { bytes: read_size(reader)? },
                FINISH => {
                    Response::Finished { generation: reader.varint()?, sequence: reader.varint()? }
                }
                _ => return Err(reader.error("repair response kind")),
            })
        })
    }
}

fn put_header(header: Header) -> Vec<u8> {
    let mut out = vec![VERSION];
    out.put_varint(header.epoch);
    out.put_varint(header.recorded_sequence);
    out
}

fn decode<T>(
    bytes: &[u8],
    read_body: impl FnOnce(&mut Reader<'_>) -> Result<T, CodecError>,
) -> Result<(Header, T), CodecError> {
    let mut reader = Reader::new(bytes);
    if reader.u8()? != VERSION {
        return Err(reader.error("repair message version"));
    }
    let header = Header { epoch: reader.varint()?, recorded_sequence: reader.varint()? };
    let body = read_body(&mut reader)?;
    if reader.is_empty() { Ok((header, body)) } else { Err(reader.error("end of message")) }
}

/// Reads a size in bytes. The limit keeps sums of sizes from overflowing.
fn read_size(reader: &mut Reader<'_>) -> Result<u64, CodecError> {
    Ok(reader.varint()?.min(u64::from(u32::MAX)))
}

fn read_list<T>(
    reader: &mut Reader<'_>,
    mut read_item: impl FnMut(&mut Reader<'_>) -> Result<T, CodecError>,
) -> Result<Vec<T>, CodecError> {
    let count = reader.varint()?;
    if count > ITEMS_MAX {
        return Err(reader.error("list length"));
    }
    (0..count).map(|_| read_item(reader)).collect()
}

/// Omits each start that equals the previous end, which halves the size of a tree level.
fn put_spans(spans: &[TableSpan], out: &mut Vec<u8>) {
    out.put_varint(spans.len() as u64);
    let mut previous_end = None;
    for span in spans {
        let has_start = previous_end != Some(&span.start);
        out.put_u8(u8::from(has_start));
        if has_start {
            span.start.encode(out);
        }
        span.end.encode(out);
        previous_end = Some(&span.end);
    }
}

fn read_spans(reader: &mut Reader<'_>) -> Result<Vec<TableSpan>, CodecError> {
    let mut previous_end = None;
    read_list(reader, |reader| {
        let start = match reader.u8()? {
            0 => previous_end.take().ok_or(reader.error("start of the first span"))?,
            _ => SpanBound::decode(reader)?,
        };
        let end = SpanBound::decode(reader)?;
        previous_end = Some(end.clone());
        Ok(TableSpan { start, end })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: Header = Header { epoch: 300, recorded_sequence: 7 };

    #[test]
    fn requests_round_trip_and_reject_truncation() {
        let table = TableId(5);
        let first = TableSpan::tokens(Token(1), Token(2));
        let adjacent =
            TableSpan { start: first.end.clone(), ..TableSpan::tokens(Token(0), Token(4)) };
        let spans = vec![first, adjacent, TableSpan::tokens(Token(8), Token(9))];
        let options = ScanOptions { now: 10, gc_before: i64::MIN };
        for request in [
            Request::Sequence,
            Request::Prepare { table, will_record: true },
            Request::Digest { table, options, spans: spans.clone() },
            Request::Fetch { table, will_record: false, spans },
            Request::Finish,
        ] {
            let bytes = request.encode(HEADER);
            assert_eq!(Request::decode(&bytes), Ok((HEADER, request)));
            assert!((0..bytes.len()).all(|length| Request::decode(&bytes[..length]).is_err()));
        }
    }

    #[test]
    fn responses_round_trip_and_reject_truncation() {
        let incomplete_ranges = vec![(Token(-1), Token(1))];
        let digests = vec![Digest { hash: u64::MAX, bytes: 900 }, Digest::default()];
        for response in [
            Response::Sequence,
            Response::Prepared(Prepared {
                generation: 3,
                started_at: 4,
                has_pending_cleanup: true,
                incomplete_ranges,
            }),
            Response::Digests { digests, partial_end: Some(TableSpan::ALL.end) },
            Response::Fetched { bytes: 1 << 20 },
            Response::Finished { generation: 3, sequence: 8 },
        ] {
            let bytes = response.encode(HEADER);
            assert_eq!(Response::decode(&bytes), Ok((HEADER, response)));
            assert!((0..bytes.len()).all(|length| Response::decode(&bytes[..length]).is_err()));
        }
    }
}
