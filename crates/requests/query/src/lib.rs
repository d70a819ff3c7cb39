//! [`prepare`] parses, validates and plans a statement. [`execute`] starts a plan without blocking:
//! it either writes the whole response or returns a [`Deferred`] statement to await. All data is
//! read and written through the coordinator.

mod audit;
mod authorize;
mod bindings;
mod collection;
mod constraint;
pub mod ddl;
mod deferred;
mod describe;
mod dialect;
mod execution;
mod explain;
mod expression;
mod extension;
mod function;
mod guardrails;
mod masks;
mod modify;
mod names;
mod number;
mod output;
mod partition_rates;
mod prepared;
mod rate_limit;
mod regexp;
mod request;
mod restriction;
mod roles;
mod row;
mod schema_change;
mod select;
mod services;
mod source;
mod term;
#[cfg(test)]
mod tests;
mod transaction;
mod type_name;
pub mod virtual_table;

pub use authorize::{Authorizer, owns_trace, trace_owner_tag};
pub use deferred::{Deferred, Execution};
pub use execution::{execute, execute_batch};
pub use expression::Expression;
pub use output::DeferredOutput;
pub use partition_rates::PartitionRates;
pub use prepared::{Prepared, STATEMENT_BYTES_MAX, prepare, statement_id};
pub use request::Request;
pub use restriction::decorate_key;
pub use roles::system_auth;
pub use select::{
    AggregateMetrics, AggregateRequest, AggregateResponse, TextStatisticsRequest, register_verbs,
    validate_partial_aggregate,
};
pub use services::Services;
