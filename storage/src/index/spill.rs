//! Pages that an index build reads several times, and that need not fit in memory.

use std::borrow::Cow;
use std::path::PathBuf;
use std::sync::Arc;

use helenus_platform::disk::Disk;

use super::builder::{create_directory, write_page};
use super::file::{DIRECTORY_NAME, PagesId};
use crate::Compression;
use crate::error::{Error, Result};
use crate::sstable::{
    BlockCache, BlockingAccess, SsTable, SsTableWriter, WriterOptions, file_name,
};

/// Ends the name of a directory that holds a temporary file.
pub(crate) const SPILL_SUFFIX: &str = ".spill";
const PAGES: PagesId = PagesId(0);

/// The first pages stay in memory. The others go to a temporary SSTable, which gives them checksums
/// and encryption. Dropping the spill deletes it.
pub(crate) struct Spill {
    disk: Arc<dyn Disk>,
    base: Arc<SsTable>,
    dir: PathBuf,
    held: Vec<Box<[u8]>>,
    held_bytes: usize,
    held_bytes_max: usize,
    writer: Option<SsTableWriter>,
    file: Option<Arc<SsTable>>,
    locations: Vec<(u64, u32)>,
    has_directory: bool,
}

impl Spill {
    /// Creates the spill for the index with `ordinal` of `base`.
    pub(super) fn new(
        disk: &Arc<dyn Disk>,
        base: &Arc<SsTable>,
        ordinal: usize,
        held_bytes_max: usize,
    ) -> Spill {
        let name = format!("{}-{ordinal}{SPILL_SUFFIX}", file_name(base.id()));
        Spill {
            disk: disk.clone(),
            base: base.clone(),
            dir: base.path().with_file_name(DIRECTORY_NAME).join(name),
            held: Vec::new(),
            held_bytes: 0,
            held_bytes_max,
            writer: None,
            file: None,
            locations: Vec::new(),
            has_directory: false,
        }
    }

    /// Returns the number of pages.
    pub(super) fn len(&self) -> usize {
        self.held.len() + self.locations.len()
    }

    pub(super) fn push(&mut self, page: &[u8]) -> Result<()> {
        if self.held_bytes < self.held_bytes_max {
            self.held_bytes += page.len();
            self.held.push(page.into());
            return Ok(());
        }
        let writer = match &mut self.writer {
            Some(writer) => writer,
            slot => {
                self.has_directory = true;
                create_directory(self.disk.as_ref(), &self.dir)?;
                let options = WriterOptions {
                    compression: Compression::None,
                    bloom_fp_chance: 1.0,
                    is_data_file: false,
                    ..WriterOptions::new(self.base.header().table)
                };
                slot.insert(SsTableWriter::create(&self.disk, &self.dir, self.base.id(), options)?)
            }
        };
        self.locations.push(write_page(writer, PAGES, self.locations.len() as u32, page)?);
        Ok(())
    }

    /// Ends the writing, after which pages can be read.
    pub(super) fn finish(&mut self, cache: &BlockCache) -> Result<()> {
        if let Some(writer) = self.writer.take() {
            self.file = Some(writer.finish(cache)?);
        }
        Ok(())
    }

    /// Returns a page. Blocks on disk I/O.
    pub(super) fn page(&self, number: usize) -> Result<Cow<'_, [u8]>> {
        let Some(spilled) = number.checked_sub(self.held.len()) else {
            return Ok(Cow::Borrowed(&self.held[number]));
        };
        let file = self.file.as_ref().ok_or_else(|| Error::invalid("the spill is unfinished"))?;
        let key = PAGES.page_key(spilled as u32);
        let value = file.read_isolated(&BlockingAccess::new(None), self.locations[spilled], &key);
        Ok(Cow::Owned(value.map_err(|stop| stop.into_error(file))?.bytes().to_vec()))
    }
}

impl Drop for Spill {
    fn drop(&mut self) {
        // Leftovers are removed when the engine is next opened.
        if let Some(writer) = self.writer.take() {
            let _ = writer.abandon();
        }
        if let Some(file) = self.file.take() {
            let _ = file.file().remove();
        }
        if self.has_directory {
            let _ = self.disk.remove_dir_all(&self.dir);
        }
    }
}
