//! The global allocator, and its tuning for small machines.

use std::os::unix::process::CommandExt;
use std::process::Command;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The milliseconds after which mimalloc returns freed memory to the system.
const PURGE_DELAY_VARIABLE: &str = "MIMALLOC_PURGE_DELAY";
const SHORT_PURGE_DELAY: &str = "10";
/// With large values, the default delay of a second retains several hundred MiB. Below this much
/// memory, that can exceed the limit.
const SMALL_MEMORY_BYTES: u64 = 4 << 30;

/// Shortens the purge delay if `memory_bytes` is small and the operator has not set it.
///
/// mimalloc reads its environment before `main`, and has no safe interface for its options. The
/// process therefore executes itself again. Call this before starting threads or reading input.
///
/// # Errors
///
/// Fails if the program cannot be executed. The process then continues with the default.
pub(super) fn tune_for(memory_bytes: u64) -> std::io::Result<()> {
    if memory_bytes >= SMALL_MEMORY_BYTES || std::env::var_os(PURGE_DELAY_VARIABLE).is_some() {
        return Ok(());
    }
    let mut arguments = std::env::args_os();
    let mut command = Command::new(std::env::current_exe()?);
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    command.args(arguments);
    command.env(PURGE_DELAY_VARIABLE, SHORT_PURGE_DELAY);
    Err(command.exec())
}
