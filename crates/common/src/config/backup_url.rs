//! The location of a backup repository.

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
            return if path.starts_with('/') {
                Ok(BackupUrl::Directory(path))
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
        assert_eq!(
            BackupUrl::parse("s3://b/x/y/"),
            Ok(BackupUrl::S3 { bucket: "b", prefix: "x/y" })
        );
        for url in ["", "a/b", "gs://b", "s3://", "s3://key:secret@b/x", "s3://b/x?token=1"] {
            assert!(BackupUrl::parse(url).is_err(), "{url}");
        }
    }
}
