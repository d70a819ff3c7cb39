//! Decides whether an event that cannot be delivered stops the command or is skipped.

use std::fmt;

use clap::Args;
use helenus_driver::cdc::Location;

use super::error::EventError;

/// Keys can have 64 KiB. Messages show this many characters.
const KEY_CHARS_MAX: usize = 200;

/// The events that may be skipped if they cannot be decoded or formatted, or Kafka rejects them.
#[derive(Debug, Args)]
pub(super) struct SkipArgs {
    /// Skip the event at this offset if it cannot be delivered; may be repeated
    #[arg(long, value_name = "STREAM:OFFSET")]
    skip: Vec<Location>,
    /// Skip every event and snapshot row that cannot be delivered, and log its key
    #[arg(long)]
    skip_undeliverable: bool,
}

/// A change or a snapshot row that cannot be delivered.
#[derive(Debug, thiserror::Error)]
pub struct Undeliverable {
    /// `None` for a snapshot row.
    pub(super) location: Option<Location>,
    /// The partition key as JSON, if it is known.
    pub(super) key: Option<String>,
    pub(super) reason: EventError,
}

impl Undeliverable {
    /// Returns the options that would skip the event.
    pub(super) fn remedy(&self) -> String {
        match self.location {
            Some(location) => format!("--skip {location}, or --skip-undeliverable"),
            None => "--skip-undeliverable".to_owned(),
        }
    }
}

impl fmt::Display for Undeliverable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.location {
            Some(location) => write!(formatter, "the event at {location}")?,
            None => formatter.write_str("the snapshot row")?,
        }
        if let Some(key) = &self.key {
            let shown: String = key.chars().take(KEY_CHARS_MAX).collect();
            let ellipsis = if shown.len() < key.len() { "..." } else { "" };
            write!(formatter, " with the key {shown}{ellipsis}")?;
        }
        write!(formatter, ": {}", self.reason)
    }
}

impl SkipArgs {
    /// Logs that `event` is skipped, or fails with it if the options do not allow that.
    pub(super) fn skip_or_fail(&self, event: Undeliverable) -> Result<(), Box<Undeliverable>> {
        if self.skip_undeliverable || event.location.is_some_and(|at| self.skip.contains(&at)) {
            tracing::warn!("skipped {event}");
            return Ok(());
        }
        Err(Box::new(event))
    }
}
