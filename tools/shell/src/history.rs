//! Persistent command history. Statements that contain passwords are not saved.
#![expect(
    clippy::disallowed_methods,
    reason = "accesses the user's history file, not database files"
)]

use std::path::PathBuf;

use reedline::{
    FileBackedHistory, History, HistoryItem, HistoryItemId, HistorySessionId, Result,
    SearchDirection, SearchQuery,
};

use super::script::split;

/// Maximum number of history entries.
pub(super) const STATEMENTS_MAX: usize = 10_000;

/// Returns the history file's path: `helenus/history` in the XDG state directory.
pub(super) fn path() -> Option<PathBuf> {
    let env_path =
        |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let state = env_path("XDG_STATE_HOME").filter(|path| path.is_absolute());
    let state = state.or_else(|| env_path("HOME").map(|home| home.join(".local").join("state")))?;
    Some(state.join("helenus").join("history"))
}

/// Opens the history file. Returns `None` if it cannot be created.
pub(super) fn open() -> Option<FilteredHistory> {
    let path = path()?;
    std::fs::create_dir_all(path.parent()?).ok()?;
    let file = FileBackedHistory::with_file(STATEMENTS_MAX, path.clone()).ok()?;
    restrict_permissions(&path);
    Some(FilteredHistory(file))
}

/// Makes the file readable only by its owner, because statements may contain sensitive data.
fn restrict_permissions(path: &std::path::Path) {
    use std::os::unix::fs::PermissionsExt;
    // Best effort: the file system may not support permissions.
    drop(std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)));
}

/// Returns the last `count` statements, numbered.
pub(super) fn format_recent(count: usize) -> String {
    let Some(history) = open() else { return "No history is available.\n".to_owned() };
    let query = SearchQuery::everything(SearchDirection::Backward, None);
    let mut items = history.0.search(query).unwrap_or_default();
    let total = items.len();
    items.truncate(count);
    items.reverse();
    let first_number = total - items.len() + 1;
    let line = |(index, item): (usize, &HistoryItem)| {
        format!("{:5}  {}\n", first_number + index, item.command_line)
    };
    items.iter().enumerate().map(line).collect()
}

/// Returns whether `input` may contain a password.
///
/// This is deliberately broader than the grammar, to cover mistyped and commented-out statements.
fn contains_secret(input: &str) -> bool {
    let upper = input.to_ascii_uppercase();
    let statements = split(&upper);
    let mut statements = statements.complete.into_iter().chain(statements.rest);
    upper.contains("PASSWORD")
        || statements.any(|statement| statement.text.starts_with("LOGIN"))
        || cql_lite::redact_passwords(input) != input
}

/// A history that does not save statements containing secrets.
#[derive(Debug)]
pub(super) struct FilteredHistory(FileBackedHistory);

impl History for FilteredHistory {
    fn save(&mut self, item: HistoryItem) -> Result<HistoryItem> {
        if contains_secret(&item.command_line) { Ok(item) } else { self.0.save(item) }
    }

    fn load(&self, id: HistoryItemId) -> Result<HistoryItem> {
        self.0.load(id)
    }

    fn count(&self, query: SearchQuery) -> Result<i64> {
        self.0.count(query)
    }

    fn search(&self, query: SearchQuery) -> Result<Vec<HistoryItem>> {
        self.0.search(query)
    }

    fn update(
        &mut self,
        id: HistoryItemId,
        updater: &dyn Fn(HistoryItem) -> HistoryItem,
    ) -> Result<()> {
        self.0.update(id, updater)
    }

    fn clear(&mut self) -> Result<()> {
        self.0.clear()
    }

    fn delete(&mut self, id: HistoryItemId) -> Result<()> {
        self.0.delete(id)
    }

    fn sync(&mut self) -> std::io::Result<()> {
        self.0.sync()
    }

    fn session(&self) -> Option<HistorySessionId> {
        self.0.session()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_statements_with_secrets() {
        assert!(contains_secret("CREATE ROLE a WITH password = 'x'"));
        assert!(contains_secret(" login bob secret"));
        assert!(contains_secret("USE app; /* next */ LOGIN bob secret"));
        assert!(!contains_secret("SELECT * FROM logins"));
    }
}
