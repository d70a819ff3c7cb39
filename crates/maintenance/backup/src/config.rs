//! The `[backup]` configuration section, and the location of a repository.

use std::time::Duration;

use helenus_config::config_section;
use helenus_config::format::{Custom, Number, Rate, Size, Switch, Time};
use helenus_config::key;
use helenus_config::units::{DAY, GIB, MIB, SECOND, TIB};

/// The file in a data directory that records how far the commit log is archived.
pub const ARCHIVE_FILE: &str = "ARCHIVE";

/// The directory in a data directory that holds what an unfinished restore has done so far.
pub const RESTORE_DIR: &str = "restore";

config_section! {
    /// Backup settings.
    pub struct BackupConfig {
        /// Repository for scheduled backups and the commit log archive; empty disables both. Use the
        /// same value on every node. A directory must be shared by all nodes. S3 credentials, region
        /// and endpoint come from the AWS_* environment variables.
        url: String = String::new() => key("backup.url", URL),
        /// Time between the starts of scheduled backups.
        interval: Duration = DAY => key("backup.interval", Time(SECOND, 365 * DAY)),
        /// Number of this cluster's backups, manual ones included, that remain at backup.url after
        /// a scheduled backup. Also the default for `helenus backup prune`.
        keep: usize = 7 => key("backup.keep", Number(1, 100_000)),
        /// Time between uploads of the commit log to backup.url, which `helenus restore --at` replays.
        /// Losing the whole cluster loses about this much of the latest writes. 0 disables the archive.
        archive_interval: Duration = 60 * SECOND
            => key("backup.archive_interval", Time(Duration::ZERO, DAY)),
        /// Flushed commit log that a node keeps while it cannot upload it, within half of the free disk
        /// space. Beyond that, the node discards it and its archive has a gap.
        archive_backlog: u64 = 4 * GIB => key("backup.archive_backlog", Size(MIB, TIB)),
        /// Cap on the rate at which this node uploads backups; 0 means none.
        throughput: u64 = 0 => key("backup.throughput", Rate(0, TIB)),
        /// Verifies a share of the files that a backup reuses, so that all are checked in 30 days,
        /// and replaces a corrupt one.
        verify_reused: bool = true => key("backup.verify_reused", Switch),
    }
}

impl BackupConfig {
    /// Returns whether the node archives its commit log.
    pub fn is_archiving(&self) -> bool {
        !self.url.is_empty() && !self.archive_interval.is_zero()
    }
}

const URL: Custom<String> = Custom {
    valid_values: "an absolute path, s3://BUCKET/PREFIX without credentials, or empty",
    parse: |text| (text.is_empty() || BackupUrl::parse(text).is_ok()).then(|| text.to_owned()),
    show: String::clone,
};

/// A parsed backup URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupUrl<'a> {
    /// An absolute path, optionally written as `file:///path`.
    Directory(&'a str),
    /// `s3://bucket/prefix`.
    S3 {
        /// The bucket name.
        bucket: &'a str,
        /// The key prefix, without leading or trailing slashes. May be empty.
        prefix: &'a str,
    },
}

impl BackupUrl<'_> {
    /// Parses `url`.
    ///
    /// # Errors
    ///
    /// Returns what was expected. It never quotes the URL, which might contain credentials.
    pub fn parse(url: &str) -> Result<BackupUrl<'_>, &'static str> {
        let Some(rest) = url.strip_prefix("s3://") else {
            let path = url.strip_prefix("file://").unwrap_or(url);
            return if std::path::Path::new(path).has_root() {
                let trimmed = path.trim_end_matches('/');
                Ok(BackupUrl::Directory(if trimmed.is_empty() { "/" } else { trimmed }))
            } else {
                Err("expected an absolute path or s3://BUCKET/PREFIX")
            };
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
        if bucket.is_empty() || !bucket.chars().all(is_allowed) || prefix.contains(['@', '?']) {
            return Err("expected s3://BUCKET/PREFIX; set credentials and the endpoint in the \
                        AWS_* environment variables of each node");
        }
        Ok(BackupUrl::S3 { bucket, prefix: prefix.trim_matches('/') })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_paths_and_plain_s3_urls_are_accepted() {
        assert_eq!(BackupUrl::parse("file:///a/b"), Ok(BackupUrl::Directory("/a/b")));
        assert_eq!(BackupUrl::parse("/a/b/"), Ok(BackupUrl::Directory("/a/b")));
        assert_eq!(
            BackupUrl::parse("s3://b/x/y/"),
            Ok(BackupUrl::S3 { bucket: "b", prefix: "x/y" })
        );
        for url in ["", "a/b", "gs://b", "s3://", "s3://key:secret@b/x", "s3://b/x?token=1"] {
            assert!(BackupUrl::parse(url).is_err(), "{url}");
        }
    }
}
