//! Decides whether an event that cannot be delivered stops the command or is skipped.

use std::fmt;

use clap::Args;
use helenus_driver::cdc::{ChangeStream, Location};

use super::BridgeError;
use super::error::EventError;

/// Keys can have 64 KiB. Messages show this many characters.
const KEY_CHARS_MAX: usize = 200;

/// The events that may be skipped if they cannot be decoded or formatted, or Kafka rejects them.
#[derive(Clone, Debug, Args)]
pub(super) struct SkipArgs {
    /// Skip the event at this offset if it cannot be delivered; may be repeated
    #[arg(long, value_name = "STREAM:OFFSET")]
    skip: Vec<Location>,
    /// Skip every event and row that cannot be delivered, and log its key
    #[arg(long)]
    skip_undeliverable: bool,
}

/// A change or a row that cannot be delivered.
#[derive(Debug, thiserror::Error)]
pub(crate) struct Undeliverable {
    /// `None` for a row that was read from the table.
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
            None => formatter.write_str("the row")?,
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
    pub(super) fn skips_all(&self) -> bool {
        self.skip_undeliverable
    }

    /// Fails with the stream's `error`, unless its cause is an event that may be skipped.
    pub(super) fn skip_undecodable(
        &self,
        stream: &mut ChangeStream,
        error: helenus_driver::Error,
    ) -> Result<(), BridgeError> {
        let Some(location) = stream.undecodable() else { return Err(error.into()) };
        let reason = EventError::Decode(error);
        self.skip_or_fail(Undeliverable { location: Some(location), key: None, reason })?;
        stream.skip_undecodable();
        Ok(())
    }

    /// Logs that `event` is skipped, or fails with it if the options do not allow that.
    pub(super) fn skip_or_fail(&self, event: Undeliverable) -> Result<(), Box<Undeliverable>> {
        if self.skip_undeliverable || event.location.is_some_and(|at| self.skip.contains(&at)) {
            tracing::warn!("skipped {event}");
            return Ok(());
        }
        Err(Box::new(event))
    }
}
