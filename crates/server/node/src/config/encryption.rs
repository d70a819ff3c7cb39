//! The `[encryption]` section.

use std::path::PathBuf;

use helenus_config::config_section;
use helenus_config::format::{OPTIONAL_PATH, SecretFormat};
use helenus_config::{Secret, key};

config_section! {
    /// The master keys of encryption at rest.
    pub struct EncryptionConfig {
        /// File that contains the master key as 64 hexadecimal digits. Once every node has the same
        /// key, SSTables, indexes, commit logs, hints, snapshots and backups are encrypted. They
        /// cannot be read without it, so keep a copy elsewhere.
        key_file: Option<PathBuf> = None => key("encryption.key_file", OPTIONAL_PATH),
        /// Shell command that prints the master key, for example by asking a key service. It runs
        /// once at each start, and is killed after 30 seconds. An alternative to
        /// encryption.key_file.
        key_command: Option<Secret> = None => key("encryption.key_command", COMMAND),
        /// File that contains a second master key, which only decrypts: the old one during a
        /// rotation, or that of another cluster's backup.
        previous_key_file: Option<PathBuf> = None
            => key("encryption.previous_key_file", OPTIONAL_PATH),
        /// Shell command that prints the previous master key.
        previous_key_command: Option<Secret> = None
            => key("encryption.previous_key_command", COMMAND),
    }
}

impl EncryptionConfig {
    /// Rejects ambiguous and incomplete settings.
    ///
    /// # Errors
    ///
    /// Returns a message that names the conflicting keys.
    pub fn validate(&self) -> Result<(), &'static str> {
        if self.key_file.is_some() && self.key_command.is_some() {
            return Err("set only one of encryption.key_file and encryption.key_command");
        }
        if self.previous_key_file.is_some() && self.previous_key_command.is_some() {
            return Err(
                "set only one of encryption.previous_key_file and encryption.previous_key_command",
            );
        }
        let has_key = self.key_file.is_some() || self.key_command.is_some();
        let has_previous = self.previous_key_file.is_some() || self.previous_key_command.is_some();
        if has_previous && !has_key {
            return Err(
                "encryption.previous_key_file and encryption.previous_key_command require \
                 encryption.key_file or encryption.key_command",
            );
        }
        Ok(())
    }
}

/// A shell command, or empty. It may contain a key, so it is hidden like a password.
const COMMAND: SecretFormat = SecretFormat("a shell command, or empty");
