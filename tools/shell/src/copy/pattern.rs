//! Expands file name patterns such as `'orders/*.csv'`.

use std::io;
use std::path::{Path, PathBuf};

use super::error::CopyUsageError;
use crate::error::ShellError;

/// Returns the files that match `pattern`, sorted by name. An existing path matches only itself.
pub(super) fn matching_files(pattern: &Path) -> Result<Vec<PathBuf>, ShellError> {
    let text = pattern.to_string_lossy();
    if !text.contains(['*', '?', '[']) || pattern.exists() {
        return Ok(vec![pattern.to_owned()]);
    }
    // Filter hidden files here: glob's `require_literal_leading_dot` panics on names that are not
    // UTF-8.
    let is_hidden = |path: &Path| {
        path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
    };
    let mut files = Vec::new();
    let paths =
        glob::glob(&text).map_err(|error| CopyUsageError::Pattern(pattern.to_owned(), error))?;
    for path in paths {
        let path = path.map_err(|error| ShellError::File(error.path().to_owned(), error.into()))?;
        if path.is_file() && (!is_hidden(&path) || is_hidden(pattern)) {
            files.push(path);
        }
    }
    if files.is_empty() {
        return Err(ShellError::file(pattern, io::Error::other("no file matches the pattern")));
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "patterns apply to the real file system")]
    fn patterns_match_as_in_a_shell() {
        let dir = std::env::temp_dir().join(format!("helenus-pattern-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("dir.csv")).unwrap();
        for name in ["t-12.csv", "t-1.csv", "a.csv.csv", "a.csv.old", ".hidden.csv"] {
            std::fs::write(dir.join(name), "").unwrap();
        }
        for (pattern, expected) in [
            ("*.csv", &["a.csv.csv", "t-1.csv", "t-12.csv"][..]),
            ("t-?.csv", &["t-1.csv"]),
            (".*.csv", &[".hidden.csv"]),
        ] {
            let expected: Vec<_> = expected.iter().map(|name| dir.join(name)).collect();
            assert_eq!(matching_files(&dir.join(pattern)).unwrap(), expected);
        }
        assert!(matching_files(&dir.join("*.json")).is_err());
        std::fs::remove_dir_all(dir).unwrap();
    }
}
