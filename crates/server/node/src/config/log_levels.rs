//! The value of `log.level`.

use std::collections::BTreeMap;
use std::fmt;

use helenus_config::format::{Custom, list_items};

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
const MODULES_MAX: usize = 256;
const MODULE_BYTES_MAX: usize = 256;

pub(crate) const LOG_LEVELS: Custom<LogLevels> = Custom {
    valid_values: "a comma-separated list of LEVEL and MODULE=LEVEL, where LEVEL is off, error, \
                   warn, info, debug or trace",
    parse: LogLevels::parse,
    show: LogLevels::to_string,
};

/// The least severe level that is logged, by module. It is displayed in the syntax of `RUST_LOG`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLevels {
    /// The level of the modules that are not listed.
    pub root: String,
    /// Levels by prefix of the module path. The longest prefix applies.
    pub modules: BTreeMap<String, String>,
}

impl Default for LogLevels {
    fn default() -> Self {
        LogLevels { root: "info".to_owned(), modules: BTreeMap::new() }
    }
}

impl LogLevels {
    fn parse(text: &str) -> Option<LogLevels> {
        let mut levels = LogLevels::default();
        for item in list_items(text) {
            let Some((module, level)) = item.split_once('=') else {
                levels.root = LogLevels::parse_level(item)?;
                continue;
            };
            if !LogLevels::is_module(module) {
                return None;
            }
            levels.modules.insert(module.to_owned(), LogLevels::parse_level(level)?);
        }
        (levels.modules.len() <= MODULES_MAX).then_some(levels)
    }

    /// Returns the name of a level in lower case, or `None` if there is no such level.
    #[must_use]
    pub fn parse_level(text: &str) -> Option<String> {
        let level = text.to_ascii_lowercase();
        LEVELS.contains(&level.as_str()).then_some(level)
    }

    /// Returns whether `text` has the form of a module path, such as `helenus_storage::compaction`.
    #[must_use]
    pub fn is_module(text: &str) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b':');
        let starts_with_letter = text.starts_with(|first: char| first.is_ascii_alphabetic());
        starts_with_letter && text.len() <= MODULE_BYTES_MAX && text.bytes().all(is_allowed)
    }
}

impl fmt::Display for LogLevels {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.root)?;
        for (module, level) in &self.modules {
            write!(formatter, ",{module}={level}")?;
        }
        Ok(())
    }
}
