//! Decides whether an event that cannot be delivered stops the command or is skipped.

use clap::Args;
use helenus_driver::cdc::Location;

use super::Result;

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
pub(super) struct Undeliverable<'a> {
    /// `None` for a snapshot row.
    pub(super) location: Option<Location>,
    /// The partition key as JSON, if it is known.
    pub(super) key: Option<&'a str>,
    pub(super) reason: &'a str,
}

impl SkipArgs {
    /// Logs that `event` is skipped, or fails with the option that would skip it.
    pub(super) fn skip_or_fail(&self, event: &Undeliverable<'_>) -> Result<()> {
        let Undeliverable { location, key, reason } = *event;
        let mut subject = match location {
            Some(location) => format!("the event at {location}"),
            None => "the snapshot row".to_owned(),
        };
        if let Some(key) = key {
            let shown: String = key.chars().take(KEY_CHARS_MAX).collect();
            let ellipsis = if shown.len() < key.len() { "..." } else { "" };
            subject.push_str(&format!(" with the key {shown}{ellipsis}"));
        }
        if self.skip_undeliverable || location.is_some_and(|at| self.skip.contains(&at)) {
            tracing::warn!("skipped {subject}: {reason}");
            return Ok(());
        }
        let remedy = match location {
            Some(location) => format!("--skip {location}, or --skip-undeliverable"),
            None => "--skip-undeliverable".to_owned(),
        };
        Err(format!(
            "cannot deliver {subject}: {reason}. To continue without it, start again with {remedy}"
        ))
    }
}
