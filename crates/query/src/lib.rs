//! CQL statement planning and execution.
//!
//! [`prepare`] parses, validates and plans a statement. [`Execution`] runs a plan in non-blocking
//! steps.

mod bindings;
mod cas_forwarding;
pub mod ddl;
mod describe;
mod execution;
mod function;
mod guardrails;
mod modify;
mod number;
mod prepared;
mod restriction;
mod row;
mod run;
mod select;
mod services;
pub mod source;
mod term;
#[cfg(test)]
mod tests;
mod type_name;

pub use describe::schema_script;
pub use execution::{Step, WaitOutcome};
pub use guardrails::Guardrails;
pub use prepared::{Prepared, STATEMENT_BYTES_MAX, prepare, statement_id};
pub use restriction::decorate_key;
pub use run::{Execution, ExecutionParams};
pub use services::Services;
