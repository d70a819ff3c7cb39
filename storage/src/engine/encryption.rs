//! Moving an open engine to the active data key of its disk's keyring.

use helenus_platform::encryption::{KeyId, active_key};

use super::Engine;
use crate::error::Result;
use crate::sstable::file_name;

impl Engine {
    /// Encrypts all later commit log records with the active data key. Call it after that key has
    /// changed; new SSTables follow it anyway. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// A shortage of space or descriptors if no segment can be created. The call may be repeated.
    pub fn switch_data_key(&self) -> Result<()> {
        let _close_guard = self.inner.lifecycle.keep_open()?;
        self.inner.log.switch_data_key()?;
        self.inner.recycle_log()
    }

    /// Returns the names of the live SSTables that are not encrypted with the active data key.
    pub fn sstables_to_encrypt(&self) -> Vec<String> {
        let Some(active) = active_key(self.inner.disk()) else { return Vec::new() };
        self.sstables_with_key(|key| key != Some(active))
    }

    /// Returns the number of live SSTables that are not encrypted at all.
    pub fn unencrypted_sstable_count(&self) -> usize {
        self.sstables_with_key(|key| key.is_none()).len()
    }

    fn sstables_with_key(&self, is_selected: impl Fn(Option<KeyId>) -> bool) -> Vec<String> {
        let mut names = Vec::new();
        for table in self.inner.tables.load().values() {
            for file in table.view.load().sstables() {
                if is_selected(file.data_key()) {
                    names.push(file_name(file.id()));
                }
            }
        }
        names
    }
}
