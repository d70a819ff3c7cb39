//! The commit log archive, and restoring to a moment with it. docs/format/backup.md specifies the
//! objects, and docs/decisions/0017-point-in-time-restore.md gives the argument.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `archiver` | Uploads this node's mutations and the metadata history, in rounds |
//! | `chunk`, `object` | The names and the envelope of the objects |
//! | `proposal` | The archived locks and decisions of transactions |
//! | `timeline` | Reads what a repository holds, finds the restorable windows, and prunes |
//! | `restore_point` | Selects the backup, the schema and the chunks for a moment |
//! | `unfinished` | Finds the transactions that are archived only in part |
//! | `replay` | Stages the chunks' mutations as SSTables |

pub(crate) mod archiver;
mod chunk;
mod object;
mod proposal;
pub(crate) mod replay;
pub(crate) mod restore_point;
pub(crate) mod timeline;
mod unfinished;

pub(crate) use archiver::Archiver;

use std::time::Duration;

/// Converts a duration for arithmetic with times in microseconds.
pub(crate) fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}
