//! Finds the files of an import: a list of names, directories and patterns such as `'orders/*.csv'`.
#![expect(clippy::disallowed_methods, reason = "accesses user-specified files, not database files")]

use std::fs::{File, Metadata};
use std::io::{self, Seek};
use std::path::{Path, PathBuf};

use crate::copy::error::CopyUsageError;
use crate::copy::format::is_gzip;
use crate::error::ShellError;
use crate::session::Session;
use crate::user_file::expand_home;

/// An input file. It is opened when its turn comes, because a directory may have thousands.
pub(in crate::copy) struct InputFile {
    pub(in crate::copy) path: PathBuf,
    pub(in crate::copy) metadata: Metadata,
    /// Set for an earlier error file, which the import renames at its first failure.
    opened: Option<File>,
}

impl InputFile {
    /// Opens the file at its start.
    pub(in crate::copy) fn open(&self) -> Result<File, ShellError> {
        let file = match &self.opened {
            Some(file) => file.try_clone().and_then(|mut file| file.rewind().map(|()| file)),
            None => File::open(&self.path),
        };
        file.map_err(|error| ShellError::file(&self.path, error))
    }

    /// Returns whether the file can be opened again while it is being read.
    pub(super) fn can_reopen(&self) -> bool {
        self.metadata.is_file() && self.opened.is_none()
    }

    /// Checks a compressed file as a whole. A named pipe can be read only once, so damage ends its
    /// import midway.
    pub(in crate::copy) fn verify(&self, session: &mut Session) -> Result<(), ShellError> {
        if is_gzip(&self.path) && self.metadata.is_file() {
            super::gzip::verify(session, &self.path, self.open()?)?;
        }
        Ok(())
    }
}

/// Returns the files that `names` stands for, in order.
pub(in crate::copy) fn find(names: &str, error_file: &Path) -> Result<Vec<InputFile>, ShellError> {
    let mut paths = vec![expand_home(names)];
    if !paths[0].exists() {
        paths.clear();
        for name in names.split(',') {
            paths.extend(matching_files(&expand_home(name.trim()))?);
        }
    }
    let mut files = Vec::new();
    for path in paths {
        let count = files.len();
        add(path.clone(), &mut files)?;
        if files.len() == count {
            return Err(ShellError::file(&path, io::Error::other("the directory has no files")));
        }
    }
    let error_file = error_file.canonicalize().ok();
    for file in files.iter_mut().filter(|file| error_file.is_some() && file.metadata.is_file()) {
        if file.path.canonicalize().ok() == error_file {
            file.opened = Some(file.open()?);
        }
    }
    Ok(files)
}

/// Adds the file at `path`, or the data files below that directory, sorted by name.
fn add(path: PathBuf, files: &mut Vec<InputFile>) -> Result<(), ShellError> {
    let failure = |error| ShellError::file(&path, error);
    let metadata = path.metadata().map_err(failure)?;
    if !metadata.is_dir() {
        files.push(InputFile { path, metadata, opened: None });
        return Ok(());
    }
    let mut children = Vec::new();
    for entry in path.read_dir().map_err(failure)? {
        let entry = entry.map_err(failure)?;
        if is_data(&entry.file_name().to_string_lossy()) {
            children.push(entry.path());
        }
    }
    children.sort();
    children.into_iter().try_for_each(|child| add(child, files))
}

/// Excludes hidden files, markers such as Spark's `_SUCCESS`, and what an import leaves behind.
fn is_data(name: &str) -> bool {
    let is_own = name.split('.').skip(1).any(|extension| matches!(extension, "err" | "resume"));
    !name.starts_with(['.', '_']) && !is_own
}

/// Returns the files that match `pattern`, sorted by name. An existing path matches only itself.
fn matching_files(pattern: &Path) -> Result<Vec<PathBuf>, ShellError> {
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
