//! Forwards a CAS request to the replica that owns its partition.
//!
//! The request is re-encoded so that it does not depend on this node's prepared statements.

use std::sync::Arc;

use cql_lite::wire::{
    Batch, BatchBuilder, BatchKind, BatchStatement, Consistency, Opcode, ProtocolVersion, Query,
    QueryOptions, Request, StatementSource, Values,
};
use helenus_platform::runtime::BoxFuture;
use helenus_storage::model::{KeyspaceId, Token};

use super::execution::WaitOutcome;
use super::prepared::Prepared;
use super::services::Services;
use helenus_common::error::{Error, Result};
use helenus_coordinator::ConditionalRequest;

/// The client's conditional statement or batch.
pub(super) enum CasRequest<'a> {
    /// A single statement, which may be a textual `BATCH`.
    Statement(&'a Prepared),
    /// The statements of a protocol-level batch, with their bound values.
    Batch(BatchKind, &'a [(Arc<Prepared>, Values<'a>)]),
}

impl CasRequest<'_> {
    /// Forwards the request to the owner of its single partition and returns the pending response.
    pub(super) fn forward(
        &self,
        services: &Services,
        (keyspace, token): (KeyspaceId, Token),
        options: &QueryOptions<'_>,
        version: ProtocolVersion,
    ) -> Result<BoxFuture<'static, WaitOutcome>> {
        let options = QueryOptions { keyspace: None, ..*options };
        self.check_text_size(services.coordinator.conditional_bytes_max())?;
        let (opcode, body) = self.encode(options, version)?;
        // Every statement resolved its table in this keyspace, whichever one was current when it
        // was prepared.
        let state = services.metadata.state();
        let keyspaces = state.schema.keyspaces();
        let target = keyspaces.values().find(|candidate| candidate.id == keyspace);
        let missing_keyspace = || Error::invalid("the keyspace does not exist");
        let keyspace_in_use = target.ok_or_else(missing_keyspace)?.name.clone();
        let body = body.into();
        let request = ConditionalRequest {
            keyspace,
            token,
            protocol: version,
            opcode,
            session_keyspace: keyspace_in_use,
            body,
        };
        let serial_consistency = options.serial_consistency.unwrap_or(Consistency::Serial);
        let response =
            services.coordinator.forward_cas(request, serial_consistency, options.consistency);
        Ok(Box::pin(async move { WaitOutcome::Forwarded(response.await.map(Box::new)) }))
    }

    /// Bounds the total statement text, since a batch can repeat one long prepared statement.
    fn check_text_size(&self, max: usize) -> Result<()> {
        let bytes = match self {
            CasRequest::Statement(prepared) => prepared.text.len(),
            CasRequest::Batch(_, entries) => {
                entries.iter().map(|(prepared, _)| prepared.text.len()).sum()
            }
        };
        match bytes > max {
            false => Ok(()),
            true => Err(Error::invalid(format!(
                "Cannot forward conditional updates of {bytes} bytes to the partition's \
                 replica: the limit is {max} bytes"
            ))),
        }
    }

    /// Encodes the request, replacing prepared statement ids with their text.
    fn encode(
        &self,
        options: QueryOptions<'_>,
        version: ProtocolVersion,
    ) -> Result<(Opcode, Vec<u8>)> {
        let mut body = Vec::new();
        let mut statements = BatchBuilder::new();
        let request = match self {
            CasRequest::Statement(prepared) => {
                Request::Query(Query { text: &prepared.text, options })
            }
            CasRequest::Batch(kind, entries) => {
                for (prepared, values) in *entries {
                    let source = StatementSource::Text(&prepared.text);
                    let statement = BatchStatement { source, values: *values };
                    statements.push(&statement).map_err(|e| Error::invalid(e.to_string()))?;
                }
                let statements = statements.statements(version);
                Request::Batch(Batch { kind: *kind, statements, options })
            }
        };
        request.encode_body(version, &mut body);
        Ok((request.opcode(), body))
    }
}
