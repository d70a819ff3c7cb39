//! The primitives of the lock-free modules. `tests/loom` compiles those modules with its own
//! version of this one.

pub(crate) use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

pub(crate) use parking_lot::Mutex;
