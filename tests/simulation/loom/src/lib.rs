//! The lock-free modules of the workspace, compiled from their sources with loom's primitives.

// This crate stands in for those that the modules import.
extern crate self as arc_swap;
extern crate self as helenus_platform;
extern crate self as helenus_transport;
extern crate self as tracing;

#[path = "../../../../storage/src/log/append_window.rs"]
mod append_window;
#[path = "../../../../crates/base/platform/src/counter.rs"]
pub mod counter;
#[path = "../../../../crates/base/config/src/live.rs"]
pub mod live;
#[path = "../../../../crates/base/platform/src/memory.rs"]
pub mod memory;
#[expect(dead_code, reason = "the models use only the registration of writers")]
#[path = "../../../../storage/src/engine/memory.rs"]
mod memtable_handle;
#[path = "../../../../crates/requests/frontend/src/serving/pause.rs"]
mod pause;
#[path = "../../../../crates/base/platform/src/signal.rs"]
pub mod signal;
#[path = "../../../../crates/base/platform/src/stop.rs"]
pub mod stop;
#[path = "../../../../crates/base/platform/src/stripe.rs"]
pub mod stripe;
#[path = "../../../../crates/base/platform/src/runtime/wakers.rs"]
mod wakers;
#[path = "../../../../crates/metadata/cluster/src/write_barrier.rs"]
pub mod write_barrier;

pub mod scenarios;
mod stubs;
mod sync;

use stubs::{Clients, memtable, model, options, runtime, warning as warn};
use sync::ArcSwap;
