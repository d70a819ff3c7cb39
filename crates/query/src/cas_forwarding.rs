//! Describes a CAS request so that the coordinator can forward it to the partition's replica.
//!
//! The request is re-encoded so that it does not depend on this node's prepared statements.

use std::sync::Arc;

use cql_lite::wire::{
    self, Batch, BatchBuilder, BatchKind, BatchStatement, Consistency, Opcode, ProtocolVersion,
    Query, QueryOptions, StatementSource, Values,
};
use helenus_common::error::{Error, Result};
use helenus_coordinator::ForwardableCas;
use helenus_storage::model::PartitionKey;

use crate::prepared::Prepared;

/// A statement or batch as the client sent it.
#[derive(Clone, Copy)]
pub(crate) enum ClientStatement<'a> {
    /// A single statement, which may be a textual `BATCH`.
    Single(&'a Prepared),
    /// The statements of a protocol-level batch, with their bound values.
    Batch(BatchKind, &'a [(Arc<Prepared>, Values<'a>)]),
}

/// A client's conditional statement or batch.
pub(crate) struct CasRequest<'a> {
    pub(crate) statement: ClientStatement<'a>,
    pub(crate) options: &'a QueryOptions<'a>,
    pub(crate) version: ProtocolVersion,
    /// Evaluates the statements' partition keys again and compares them with the given one.
    pub(crate) matches_key: &'a dyn Fn(&PartitionKey) -> Result<bool>,
}

impl ForwardableCas for CasRequest<'_> {
    fn is_key_deterministic(&self, key: &PartitionKey) -> Result<bool> {
        (self.matches_key)(key)
    }

    fn serial_consistency(&self) -> Consistency {
        self.options.serial_consistency.unwrap_or(Consistency::Serial)
    }

    fn text_bytes(&self) -> usize {
        match self.statement {
            ClientStatement::Single(prepared) => prepared.text.len(),
            ClientStatement::Batch(_, entries) => {
                entries.iter().map(|(prepared, _)| prepared.text.len()).sum()
            }
        }
    }

    fn encode(&self) -> Result<(ProtocolVersion, Opcode, Vec<u8>)> {
        let options = QueryOptions { keyspace: None, ..*self.options };
        let mut body = Vec::new();
        let mut statements = BatchBuilder::new();
        let request = match self.statement {
            ClientStatement::Single(prepared) => {
                wire::Request::Query(Query { text: &prepared.text, options })
            }
            ClientStatement::Batch(kind, entries) => {
                for (prepared, values) in entries {
                    let source = StatementSource::Text(&prepared.text);
                    let statement = BatchStatement { source, values: *values };
                    statements.push(&statement).map_err(|e| Error::invalid(e.to_string()))?;
                }
                let statements = statements.statements(self.version);
                wire::Request::Batch(Batch { kind, statements, options })
            }
        };
        request.encode_body(self.version, &mut body);
        Ok((self.version, request.opcode(), body))
    }
}
