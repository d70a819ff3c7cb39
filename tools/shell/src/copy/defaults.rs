//! The options that a file in the format of cqlshrc gives to every COPY.

use crate::ini::IniFile;

/// Options by section.
#[derive(Debug, Clone, Default)]
pub(crate) struct CopyDefaults {
    /// The name of the file, for messages.
    pub(super) file: String,
    /// The section in lower case, the name in upper case, and the value.
    entries: Vec<(String, String, String)>,
}

impl CopyDefaults {
    /// Returns whether `section` has options of COPY.
    pub(crate) fn is_section(section: &str) -> bool {
        let kind = section.split_once(':').map_or(section, |(kind, _)| kind);
        matches!(kind, "copy" | "copy-from" | "copy-to")
    }

    /// Adds an option for every COPY, which later ones override.
    pub(crate) fn add(&mut self, name: &str, value: &str) {
        self.entries.push(("copy".to_owned(), name.to_owned(), value.to_owned()));
    }

    /// Adds the options of `file`.
    pub(crate) fn add_file(&mut self, file: &IniFile) {
        self.file = file.path.display().to_string();
        for (section, name, value) in file.entries() {
            if CopyDefaults::is_section(section) {
                // The sample of cqlshrc has had this name.
                let name = if name == "nullval" { "null" } else { name };
                self.entries.push((section.to_owned(), name.to_uppercase(), value.to_owned()));
            }
        }
    }

    /// Returns the options for a `keyspace.table`, from the most general section to the most specific.
    pub(super) fn of(&self, is_export: bool, table: Option<&str>) -> Vec<(&str, &str)> {
        let directed = if is_export { "copy-to" } else { "copy-from" };
        let mut sections = vec!["copy".to_owned(), directed.to_owned()];
        if let Some(table) = table.map(str::to_lowercase) {
            sections.extend([format!("copy:{table}"), format!("{directed}:{table}")]);
        }
        let mut options = Vec::new();
        for wanted in &sections {
            let entries = self.entries.iter().filter(|(section, ..)| section == wanted);
            options.extend(entries.map(|(_, name, value)| (name.as_str(), value.as_str())));
        }
        options
    }
}
