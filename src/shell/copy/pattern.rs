//! Files named by a pattern: `'orders/*.csv'`.
#![expect(clippy::disallowed_methods, reason = "files that the user names, not the database's")]

use std::path::{Path, PathBuf};

use crate::shell::error::ShellError;

/// The files that `path` means, in the order of their names: itself, unless its last part has a `*` or `?`
/// and there is no file of that name.
pub(super) fn files_like(path: &Path) -> Result<Vec<PathBuf>, ShellError> {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    if !name.contains(['*', '?']) || path.exists() {
        return Ok(vec![path.to_owned()]);
    }
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(|error| ShellError::file(dir, &error))? {
        let entry = entry.map_err(|error| ShellError::file(dir, &error))?;
        let is_like = entry.file_name().to_str().is_some_and(|other| is_like(other, name));
        if is_like && entry.path().is_file() {
            found.push(entry.path());
        }
    }
    found.sort_unstable();
    if found.is_empty() {
        let why = std::io::Error::new(std::io::ErrorKind::NotFound, "no file has such a name");
        return Err(ShellError::file(path, &why));
    }
    Ok(found)
}

/// Whether a name fits a pattern, in which `*` is any text and `?` any character. As in a shell, neither is
/// the dot that hides a file.
fn is_like(name: &str, pattern: &str) -> bool {
    if name.starts_with('.') && !pattern.starts_with('.') {
        return false;
    }
    let (name, pattern): (Vec<char>, Vec<char>) =
        (name.chars().collect(), pattern.chars().collect());
    let (mut at, mut in_pattern) = (0, 0);
    // Where the last star stands, and up to where it reaches.
    let mut star: Option<(usize, usize)> = None;
    while at < name.len() {
        match pattern.get(in_pattern) {
            Some('*') => {
                star = Some((in_pattern, at));
                in_pattern += 1;
            }
            Some(wanted) if *wanted == '?' || Some(wanted) == name.get(at) => {
                (at, in_pattern) = (at + 1, in_pattern + 1);
            }
            _ => match &mut star {
                Some((stood, reaches)) => {
                    *reaches += 1;
                    (at, in_pattern) = (*reaches, *stood + 1);
                }
                None => return false,
            },
        }
    }
    pattern.iter().skip(in_pattern).all(|rest| *rest == '*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_those_of_a_shell() {
        for (name, pattern, fits) in [
            ("orders-1.csv", "*.csv", true),
            ("orders-1.csv", "orders-?.csv", true),
            ("orders-12.csv", "orders-?.csv", false),
            ("a.csv.csv", "*.csv", true),
            ("a.csv.old", "*.csv", false),
            ("abcbd", "a*b?", true),
            ("", "*", true),
            (".hidden.csv", "*.csv", false),
        ] {
            assert_eq!(is_like(name, pattern), fits, "{name} {pattern}");
        }
    }
}
