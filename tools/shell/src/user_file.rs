//! The files that users name.

use std::fs::OpenOptions;
use std::path::PathBuf;

/// Expands a leading `~/` to the home directory.
pub(crate) fn expand_home(name: &str) -> PathBuf {
    match (name.strip_prefix("~/"), std::env::var_os("HOME")) {
        (Some(rest), Some(home)) => PathBuf::from(home).join(rest),
        _ => PathBuf::from(name),
    }
}

/// Returns options that create a file which only its owner can read.
#[expect(clippy::disallowed_methods, reason = "for user-specified files, not database files")]
pub(crate) fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}
