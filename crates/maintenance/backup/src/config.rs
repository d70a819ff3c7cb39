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
        /// same value on every node. A directory must be shared by all nodes. The credentials and
        /// endpoint of a bucket come from the AWS_*, GOOGLE_* or AZURE_* environment variables.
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
    valid_values: "an absolute path, s3://, gs:// or az://BUCKET/PREFIX, or empty",
    parse: |text| (text.is_empty() || BackupUrl::parse(text).is_ok()).then(|| text.to_owned()),
    show: String::clone,
};

/// The interface of an object store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provider {
    /// Amazon S3, or a compatible server.
    S3,
    /// Google Cloud Storage.
    Google,
    /// Azure Blob Storage.
    Azure,
}

impl Provider {
    /// Returns the provider whose scheme starts `url`.
    pub fn of(url: &str) -> Option<Provider> {
        let providers = [Provider::S3, Provider::Google, Provider::Azure];
        providers.into_iter().find(|provider| url.starts_with(provider.scheme()))
    }

    /// Returns the start of its URLs, such as `s3://`.
    pub fn scheme(self) -> &'static str {
        match self {
            Provider::S3 => "s3://",
            Provider::Google => "gs://",
            Provider::Azure => "az://",
        }
    }

    /// Returns the start of the names of its environment variables, such as `AWS_`.
    pub fn variable_prefix(self) -> &'static str {
        match self {
            Provider::S3 => "AWS_",
            Provider::Google => "GOOGLE_",
            Provider::Azure => "AZURE_",
        }
    }
}

/// A parsed backup URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupUrl<'a> {
    /// An absolute path, optionally written as `file:///path`.
    Directory(&'a str),
    /// `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`.
    Bucket {
        /// The provider that the scheme names.
        provider: Provider,
        /// The name of the bucket or container.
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
        let Some(provider) = Provider::of(url) else {
            let path = url.strip_prefix("file://").unwrap_or(url);
            return if std::path::Path::new(path).has_root() {
                let trimmed = path.trim_end_matches('/');
                Ok(BackupUrl::Directory(if trimmed.is_empty() { "/" } else { trimmed }))
            } else {
                Err("expected an absolute path, or s3://, gs:// or az://BUCKET/PREFIX")
            };
        };
        let rest = &url[provider.scheme().len()..];
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
        if bucket.is_empty() || !bucket.chars().all(is_allowed) || prefix.contains(['@', '?']) {
            return Err(
                "expected BUCKET/PREFIX after the scheme; set credentials and the endpoint \
                        in the AWS_*, GOOGLE_* or AZURE_* environment variables of each node",
            );
        }
        Ok(BackupUrl::Bucket { provider, bucket, prefix: prefix.trim_matches('/') })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_paths_and_plain_bucket_urls_are_accepted() {
        assert_eq!(BackupUrl::parse("file:///a/b"), Ok(BackupUrl::Directory("/a/b")));
        assert_eq!(BackupUrl::parse("/a/b/"), Ok(BackupUrl::Directory("/a/b")));
        for (scheme, provider) in
            [("s3", Provider::S3), ("gs", Provider::Google), ("az", Provider::Azure)]
        {
            let expected = BackupUrl::Bucket { provider, bucket: "b", prefix: "x/y" };
            assert_eq!(BackupUrl::parse(&format!("{scheme}://b/x/y/")), Ok(expected));
            for rest in ["", "key:secret@b/x", "key:se/cret@b", "b/x?sig=1"] {
                assert!(BackupUrl::parse(&format!("{scheme}://{rest}")).is_err(), "{rest}");
            }
        }
        for url in ["", "a/b", "ftp://b"] {
            assert!(BackupUrl::parse(url).is_err(), "{url}");
        }
    }
}
