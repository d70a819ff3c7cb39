//! `INSERT`, `UPDATE`, `DELETE` and `BATCH`: compiles statements to plans, and plans to mutations.
//!
//! `insert`, `update` and `delete` validate and plan their statements. `operation` describes the
//! change to one column. `write` encodes a plan and its bound values as mutations, and `execute`
//! submits them to the coordinator. `update_function` builds the mutations that depend on stored
//! rows. `transactional` routes the writes of transactional tables through Paxos. `sequence` builds
//! the mutations of a `BEGIN TRANSACTION`, with an `overlay` for each partition that several of
//! its statements write.

mod batch;
mod cells;
mod compact;
mod condition;
mod constraints;
mod counters;
mod delete;
mod execute;
mod explain;
mod insert;
mod limits;
mod list_paths;
mod operation;
mod overlay;
mod plan;
mod previous_rows;
mod read;
mod sequence;
mod simple;
mod stored_row;
mod transactional;
mod update;
mod update_function;
mod write;

pub(crate) use batch::check as check_batch;
pub(crate) use condition::{check_durations, evaluate_comparison, is_empty_collection};
pub(crate) use delete::prepare as prepare_delete;
pub(crate) use execute::{WriteRequest, WriteStatement};
pub(crate) use explain::push_statement;
pub(crate) use insert::prepare as prepare_insert;
pub(crate) use plan::{ModifyKind, ModifyPlan, compile_attributes};
pub(crate) use previous_rows::previous_row_specs;
pub(crate) use sequence::{WriteSequence, WriteTime};
pub(crate) use transactional::{TransactionalBatch, check_batch_timestamp};
pub(crate) use update::prepare as prepare_update;
pub(crate) use update_function::Modification;
pub(crate) use write::timestamp_value;
