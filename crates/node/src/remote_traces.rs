//! Reads a query trace from the node that coordinated the traced request.
//!
//! A trace is stored only on its coordinator, and its session id ends with the last bytes of that
//! node's host id. docs/format/internode.md specifies the payloads of [`Verb::TraceRead`].
#![cfg_attr(not(test), deny(clippy::indexing_slicing))]

use std::sync::Arc;

use cql_lite::types::frames::put_framed;
use cql_lite::types::functions::time::timeuuid_at;
use cql_lite::types::text::print_uuid;
use cql_lite::wire::Consistency;
use helenus_common::HostId;
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_storage::model::PartitionKey;

use helenus_cluster::metadata::Metadata;
use helenus_common::error::{Error, ErrorKind, Result};
use helenus_coordinator::Coordinator;
use helenus_internode::{Failure, HandlerOutcome, Request, Target, Verb, VerbRegistry};
use helenus_query::decorate_key;
use helenus_query::source::{RemoteRows, VirtualRow, VirtualTableProvider};
use helenus_replica::failure;
use helenus_schema::{Schema, Table};

const VERSION: u8 = 1;
const KEYSPACE: &str = "system_traces";
/// Limit on the remote rows of one query. The events of one trace take under 150 KiB.
const FETCHED_BYTES_MAX: usize = 4 << 20;

/// Returns a version 1 UUID that identifies `host_id` as the trace's coordinator.
pub(super) fn session_id(ticks: i64, random: [u8; 16], host_id: HostId) -> [u8; 16] {
    let ([.., a, b, c, d], [.., e, f, g, h]) = (random, host_id.0);
    timeuuid_at(ticks, [a, b, c, d, e, f, g, h])
}

/// Fetches the rows of the sessions in `keys` from their coordinators.
///
/// Returns `None` if `table` holds no traces or no peer coordinated any of the sessions.
pub(super) fn fetch(
    metadata: &Metadata,
    coordinator: &Coordinator,
    table: &Arc<Table>,
    keys: &[PartitionKey],
) -> Option<RemoteRows> {
    let peers = coordinator.peers().filter(|_| table.keyspace == KEYSPACE)?.clone();
    let (state, local) = (metadata.state(), metadata.host_id());
    let mut sessions = Vec::new();
    for id in keys.iter().filter_map(|key| <[u8; 16]>::try_from(&*key.key).ok()) {
        // Several host ids may share a suffix, so query every match.
        let matches = state.members.active().filter(|member| {
            member.host_id != local && member.host_id.0.last_chunk::<4>() == id.last_chunk()
        });
        sessions.extend(matches.map(|member| (id, Arc::clone(member))));
    }
    if sessions.is_empty() {
        return None;
    }
    let deadline = peers.internode.deadline(coordinator.timeouts().read);
    let table = Arc::clone(table);
    Some(Box::pin(async move {
        let (mut rows, mut fetched_bytes) = (Vec::new(), 0);
        for (id, member) in sessions {
            let address = member.internode_address;
            let unavailable = |cause: &dyn std::fmt::Display| {
                let (id, consistency) = (print_uuid(&id), Consistency::One);
                Error::new(
                    ErrorKind::Unavailable { consistency, required: 1, alive: 0 },
                    format!("cannot read trace {id} from its coordinator {address}: {cause}"),
                )
            };
            if !peers.liveness.is_up(&member.host_id) {
                return Err(unavailable(&"the node is down"));
            }
            let payload = [[VERSION].as_slice(), &id, table.name.as_bytes()].concat().into();
            let request = Request { verb: Verb::TraceRead, payload, deadline, trace: None };
            let target = Target { address, host_id: Some(member.host_id) };
            let response = peers.internode.request(&target, request).await;
            let response = response.map_err(|error| unavailable(&error))?;
            fetched_bytes += response.len();
            if fetched_bytes > FETCHED_BYTES_MAX {
                return Err(Error::invalid(format!(
                    "the requested traces exceed {FETCHED_BYTES_MAX} bytes: select fewer sessions"
                )));
            }
            rows.extend(decode_rows(&response, table.columns().count()).map_err(|error| {
                Error::server(format!("malformed trace response from {address}: {error}"))
            })?);
        }
        Ok(rows)
    }))
}

/// Registers the handler for [`Verb::TraceRead`].
pub(super) fn register_verbs(
    verbs: &VerbRegistry,
    virtual_tables: Arc<dyn VirtualTableProvider>,
    metadata: Arc<Metadata>,
) {
    verbs.register(Verb::TraceRead, move |_, message, reply| {
        match local_rows(&*virtual_tables, &metadata.schema(), &message.payload) {
            Ok(rows) => reply.put_bytes(&encode_rows(&rows)),
            Err(error) => reply.fail(&Failure::new(failure::MALFORMED, error.message)),
        }
        HandlerOutcome::RESPONDED
    });
}

fn local_rows(
    virtual_tables: &dyn VirtualTableProvider,
    schema: &Schema,
    payload: &[u8],
) -> Result<Vec<VirtualRow>> {
    let malformed = || Error::server("malformed trace request");
    let Some(([VERSION, id @ ..], name)) = payload.split_first_chunk::<17>() else {
        return Err(malformed());
    };
    let table = std::str::from_utf8(name).ok().and_then(|name| schema.table(KEYSPACE, name));
    virtual_tables.rows(schema, table.ok_or_else(malformed)?, Some(&[decorate_key(id)]))
}

fn encode_rows(rows: &[VirtualRow]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for cell in rows.iter().flatten() {
        put_framed(&mut bytes, cell.as_deref());
    }
    bytes
}

fn decode_rows(bytes: &[u8], columns: usize) -> std::result::Result<Vec<VirtualRow>, CodecError> {
    let (mut reader, mut rows) = (Reader::new(bytes), Vec::new());
    while !reader.is_empty() {
        let mut row = Vec::with_capacity(columns);
        for _ in 0..columns {
            row.push(match usize::try_from(reader.i32_be()?) {
                Ok(length) => Some(reader.bytes(length)?.to_vec()),
                Err(_) => None,
            });
        }
        rows.push(row);
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_round_trip_and_truncated_rows_are_rejected() {
        let rows = vec![vec![Some(vec![7]), None, Some(Vec::new())]];
        let bytes = encode_rows(&rows);
        assert_eq!(bytes, [0, 0, 0, 1, 7, 0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0]);
        assert_eq!(decode_rows(&bytes, 3).unwrap(), rows);
        for end in 1..bytes.len() {
            assert!(decode_rows(&bytes[..end], 3).is_err(), "truncated at {end}");
        }
    }
}
