//! The syntax of cqlsh's configuration files.

use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;

use configparser::ini::{Ini, IniDefault};
use helenus_client::terminal::read_text;

/// A file that cannot be read, or has an invalid setting.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {reason}")]
pub struct IniError {
    path: PathBuf,
    reason: String,
}

/// A file in the syntax of Python's `configparser`.
#[derive(Debug, Clone)]
pub(crate) struct IniFile {
    pub(crate) path: PathBuf,
    ini: Ini,
}

impl IniFile {
    pub(crate) fn read(path: PathBuf) -> Result<IniFile, IniError> {
        let mut file = IniFile::empty(path);
        let text = read_text(&file.path).map_err(|error| file.error(error))?;
        file.ini.read(text).map_err(|error| file.error(error))?;
        Ok(file)
    }

    /// Like [`IniFile::read`], but a file that does not exist has no settings.
    pub(crate) fn read_if_present(path: PathBuf) -> Result<IniFile, IniError> {
        if path.exists() { IniFile::read(path) } else { Ok(IniFile::empty(path)) }
    }

    fn empty(path: PathBuf) -> IniFile {
        let mut syntax = IniDefault::default();
        // A password may contain `#` and `;`.
        syntax.enable_inline_comments = false;
        syntax.cascade_defaults = true;
        IniFile { path, ini: Ini::new_from_defaults(syntax) }
    }

    pub(crate) fn get(&self, section: &str, key: &str) -> Option<String> {
        self.ini.get(section, key).filter(|value| !value.is_empty())
    }

    /// Parses a setting, of which `expected` describes the valid values.
    pub(crate) fn parse<T: FromStr>(
        &self,
        section: &str,
        key: &str,
        expected: &str,
    ) -> Result<Option<T>, IniError> {
        let value = self.get(section, key).map(|value| value.parse());
        value.transpose().map_err(|_| self.error(format!("{key}: expected {expected}")))
    }

    pub(crate) fn flag(&self, section: &str, key: &str) -> Result<Option<bool>, IniError> {
        let value = self.ini.getboolcoerce(section, key);
        value.map_err(|_| self.error(format!("{key}: expected true or false")))
    }

    /// Returns every section, key and value, sorted. The first two are in lower case.
    pub(crate) fn entries(&self) -> Vec<(&str, &str, &str)> {
        let mut entries = Vec::new();
        for (section, settings) in self.ini.get_map_ref() {
            for (key, value) in settings {
                entries.push((
                    section.as_str(),
                    key.as_str(),
                    value.as_deref().unwrap_or_default(),
                ));
            }
        }
        entries.sort_unstable();
        entries
    }

    pub(crate) fn error(&self, reason: impl Display) -> IniError {
        IniError { path: self.path.clone(), reason: reason.to_string() }
    }
}
