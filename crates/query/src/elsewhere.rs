//! Conditional writes that another node decides: the client's request in a form that needs nothing
//! which only this node has.

use std::sync::Arc;

use cql_lite::wire::{
    Batch, BatchBuilder, BatchKind, BatchStatement, Consistency, Opcode, ProtocolVersion, Query,
    QueryOptions, Request, StatementSource, Values,
};
use helenus_platform::runtime::BoxFuture;
use helenus_storage::model::{KeyspaceId, Token};

use super::execution::Waited;
use super::prepared::Prepared;
use super::services::Services;
use helenus_common::error::{Error, Result};
use helenus_coordinator::ConditionalRequest;

/// What a client has asked for.
pub(super) enum Asked<'a> {
    /// One statement, which may be the text of a batch.
    Statement(&'a Prepared),
    /// Statements of any batch, with their values.
    Batch(BatchKind, &'a [(Arc<Prepared>, Values<'a>)]),
}

impl Asked<'_> {
    /// Has the node decide that has the one partition which the request is about.
    pub(super) fn decide_elsewhere(
        &self,
        services: &Services,
        (keyspace, token): (KeyspaceId, Token),
        options: &QueryOptions<'_>,
        version: ProtocolVersion,
    ) -> Result<BoxFuture<'static, Waited>> {
        let options = QueryOptions { keyspace: None, ..*options };
        self.check_texts(services.coordinator.conditional_bytes_max())?;
        let (opcode, body) = self.encode(options, version)?;
        // Whatever was in use for whichever statement: all of them have found their table there.
        let state = services.metadata.state();
        let keyspaces = state.schema.keyspaces();
        let found = keyspaces.values().find(|one| one.id == keyspace);
        let gone = || Error::invalid("the keyspace does not exist any more");
        let keyspace_in_use = found.ok_or_else(gone)?.name.clone();
        let body = body.into();
        let request = ConditionalRequest {
            keyspace,
            token,
            protocol: version,
            opcode,
            keyspace_in_use,
            body,
        };
        let level = options.serial_consistency.unwrap_or(Consistency::Serial);
        let answer = services.coordinator.decide_elsewhere(request, level, options.consistency);
        Ok(Box::pin(async move { Waited::Decided(answer.await.map(Box::new)) }))
    }

    /// A batch can name the same long statement many times.
    fn check_texts(&self, max: usize) -> Result<()> {
        let bytes = match self {
            Asked::Statement(prepared) => prepared.text.len(),
            Asked::Batch(_, all) => all.iter().map(|(prepared, _)| prepared.text.len()).sum(),
        };
        match bytes > max {
            false => Ok(()),
            true => Err(Error::invalid(format!(
                "Conditional updates of {bytes} bytes cannot be passed on to the node that has the \
                 partition, which takes {max}"
            ))),
        }
    }

    /// With texts in the place of what was prepared here.
    fn encode(
        &self,
        options: QueryOptions<'_>,
        version: ProtocolVersion,
    ) -> Result<(Opcode, Vec<u8>)> {
        let mut body = Vec::new();
        let mut statements = BatchBuilder::new();
        let request = match self {
            Asked::Statement(prepared) => Request::Query(Query { text: &prepared.text, options }),
            Asked::Batch(kind, all) => {
                for (prepared, values) in *all {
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
