//! The global allocator, and its tuning for small machines.

use std::os::unix::process::CommandExt;
use std::process::Command;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Options that make mimalloc return freed memory to the system sooner.
const SMALL_MEMORY_OPTIONS: [(&str, &str); 2] = [
    // In milliseconds.
    ("MIMALLOC_PURGE_DELAY", "10"),
    // Larger buffers are unmapped when they are freed, without a delay.
    ("MIMALLOC_ARENA_MAX_OBJECT_SIZE", "8MiB"),
];
/// With large values, the default options retain several hundred MiB. Below this much memory, that
/// can exceed the limit.
const SMALL_MEMORY_BYTES: u64 = 4 << 30;

/// Sets the options that the operator has not set, if `memory_bytes` is small.
///
/// mimalloc reads its environment before `main`, and has no safe interface for its options. The
/// process therefore executes itself again. Call this before starting threads or reading input.
///
/// # Errors
///
/// Fails if the program cannot be executed. The process then continues with the default.
pub(super) fn tune_for(memory_bytes: u64) -> std::io::Result<()> {
    let mut unset_options = SMALL_MEMORY_OPTIONS.to_vec();
    unset_options.retain(|(name, _)| std::env::var_os(name).is_none());
    if memory_bytes >= SMALL_MEMORY_BYTES || unset_options.is_empty() {
        return Ok(());
    }
    let mut arguments = std::env::args_os();
    let mut command = Command::new(std::env::current_exe()?);
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    command.args(arguments);
    command.envs(unset_options);
    Err(command.exec())
}
