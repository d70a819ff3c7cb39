//! `INSERT`, `UPDATE`, `DELETE` and `BATCH`: compiles statements to plans, and plans to mutations.
//!
//! `insert`, `update` and `delete` validate and plan their statements. `operation` describes the
//! change to one column. `write` encodes a plan and its bound values as mutations, `read` performs
//! any read-before-write, and `run` drives the execution in steps.

mod batch;
mod cells;
mod condition;
mod counters;
mod delete;
mod insert;
mod limits;
mod list_paths;
mod operation;
mod plan;
mod read;
mod routing;
mod run;
mod simple;
mod stored_row;
mod update;
mod write;

pub(crate) use batch::check as check_batch;
pub(crate) use delete::prepare as prepare_delete;
pub(crate) use insert::prepare as prepare_insert;
pub(crate) use plan::{ModifyPlan, attributes};
pub(crate) use run::{ModifyExecution, WriteParams, WriteProgress, WriteStatement, begin};
pub(crate) use update::prepare as prepare_update;
pub(crate) use write::timestamp_value;
