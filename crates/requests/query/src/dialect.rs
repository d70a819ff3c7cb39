//! What the dialects other than the default change (`docs/reference/cql/dialects.md`).
//!
//! A statement's dialect is fixed when it is planned, so replicas never consult the setting.

pub(crate) mod cassandra;
pub(crate) mod scylla;
