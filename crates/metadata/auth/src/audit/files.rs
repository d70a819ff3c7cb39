//! The numbered files of one audit log series.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_platform::disk::{Disk, File};

use super::Series;
use crate::config::AuditConfig;

/// Appends lines to the newest file of a series, and rotates it at its size limit.
pub(super) struct RotatingFile {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    series: Series,
    file_bytes_max: u64,
    files_max: usize,
    file: Arc<dyn File>,
    number: u64,
    /// The end of the last complete write.
    len: u64,
    /// Whether the name of `file` is not durable yet.
    is_rotation_pending: bool,
}

fn file_path(directory: &Path, series: Series, number: u64) -> PathBuf {
    directory.join(format!("{}-{number:06}.jsonl", series.name()))
}

/// Returns the numbers of the series' files in ascending order.
fn file_numbers(disk: &dyn Disk, directory: &Path, series: Series) -> io::Result<Vec<u64>> {
    let number = |name: &str| {
        name.strip_prefix(series.name())?.strip_prefix('-')?.strip_suffix(".jsonl")?.parse().ok()
    };
    let entries = disk.list(directory)?;
    let mut numbers: Vec<u64> = entries.iter().filter_map(|entry| number(&entry.name)).collect();
    numbers.sort();
    Ok(numbers)
}

impl RotatingFile {
    /// Continues the newest file, so that restarts do not rotate records away.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        directory: &Path,
        series: Series,
        config: &AuditConfig,
    ) -> io::Result<RotatingFile> {
        let (number, file) = match file_numbers(&*disk, directory, series)?.pop() {
            Some(number) => (number, disk.open_write(&file_path(directory, series, number))?),
            None => (1, disk.create(&file_path(directory, series, 1))?),
        };
        disk.sync_dir(directory)?;
        let mut len = file.len()?;
        let mut last_byte = *b"\n";
        file.read_at(len.saturating_sub(1), &mut last_byte)?;
        // Keep a line that a crash has torn apart from the next one.
        if last_byte != *b"\n" {
            file.write_all_at(len, b"\n")?;
            len += 1;
        }
        Ok(RotatingFile {
            disk,
            directory: directory.to_owned(),
            series,
            file_bytes_max: config.max_file_size,
            files_max: config.max_files,
            file,
            number,
            len,
            is_rotation_pending: false,
        })
    }

    pub(super) fn path(&self) -> PathBuf {
        file_path(&self.directory, self.series, self.number)
    }

    /// Writes `lines`, leaving the unwritten ones in it on failure. Records of changes are always
    /// synced, and others if `sync` is set.
    pub(super) fn write(&mut self, lines: &mut &[u8], sync: bool) -> io::Result<()> {
        let sync = sync || (self.series.records_changes() && !lines.is_empty());
        while !lines.is_empty() {
            if self.len >= self.file_bytes_max {
                self.rotate()?;
            }
            if self.is_rotation_pending {
                self.finish_rotation()?;
            }
            // The line that reaches the limit is the file's last.
            let capacity = usize::try_from(self.file_bytes_max - self.len).unwrap_or(usize::MAX);
            let mut excess = lines.iter().enumerate().skip(capacity - 1);
            let end =
                excess.find(|(_, byte)| **byte == b'\n').map_or(lines.len(), |(at, _)| at + 1);
            let (chunk, rest) = lines.split_at(end);
            if let Err(error) = self.file.write_all_at(self.len, chunk) {
                // If this fails too, later writes overwrite the partial chunk.
                drop(self.file.set_len(self.len));
                return Err(error);
            }
            self.len += chunk.len() as u64;
            *lines = rest;
        }
        if sync { self.file.sync_data() } else { Ok(()) }
    }

    fn rotate(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        let number = self.number.saturating_add(1);
        self.file = self.disk.create(&file_path(&self.directory, self.series, number))?;
        (self.number, self.len) = (number, 0);
        self.is_rotation_pending = true;
        Ok(())
    }

    fn finish_rotation(&mut self) -> io::Result<()> {
        let numbers = file_numbers(&*self.disk, &self.directory, self.series)?;
        for number in numbers.into_iter().rev().skip(self.files_max) {
            self.disk.remove(&file_path(&self.directory, self.series, number))?;
        }
        self.disk.sync_dir(&self.directory)?;
        self.is_rotation_pending = false;
        Ok(())
    }
}
