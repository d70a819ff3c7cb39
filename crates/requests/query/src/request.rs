//! The inputs of one statement execution.

use std::sync::Arc;

use cql_lite::wire::{Consistency, QueryOptions};
use helenus_platform::meter::Meter;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_request::identity::Identity;
use helenus_schema::{Schema, Table};
use helenus_storage::model::KeyspaceId;

use crate::bindings::Bindings;
use crate::services::Services;
use crate::term::Environment;

/// A client request to execute a statement or batch.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// The node's services.
    pub services: &'a Arc<Services>,
    /// The schema snapshot to execute against.
    pub schema: &'a Schema,
    /// The request's time, origin and trace.
    pub context: &'a RequestContext,
    /// Bounds the work that is done before the statement completes or is deferred.
    pub meter: &'a Meter,
    /// The client on whose behalf the statement runs.
    pub identity: &'a Identity,
    /// Bound values, consistency level and paging options.
    pub options: &'a QueryOptions<'a>,
    /// The connection's current keyspace.
    pub keyspace: Option<&'a str>,
    /// The client's cached result metadata id (v5 `EXECUTE` only).
    pub metadata_id: Option<&'a [u8]>,
}

impl<'a> Request<'a> {
    /// Returns the time used for expiry, in seconds. The client may override it.
    pub(crate) fn now_seconds(&self) -> i64 {
        let request_time = self.context.timestamp_micros.div_euclid(1_000_000);
        self.options.now_in_seconds.map_or(request_time, i64::from)
    }

    /// Returns the environment in which a statement's terms are evaluated.
    pub(crate) fn environment(&self, bindings: &'a Bindings<'a>) -> Environment<'a> {
        let now = self.context.timestamp_micros;
        Environment::new(bindings, now, &*self.services.random, self.meter)
    }

    pub(crate) fn keyspace_id(&self, table: &Table) -> Result<KeyspaceId> {
        match self.schema.keyspace(&table.keyspace) {
            Some(keyspace) => Ok(keyspace.id),
            None => Err(Error::invalid(format!("keyspace {} does not exist", table.keyspace))),
        }
    }
}

pub(crate) fn check_read_consistency(consistency: Consistency) -> Result<()> {
    if consistency == Consistency::Any {
        return Err(Error::invalid("ANY ConsistencyLevel is only supported for writes"));
    }
    Ok(())
}
