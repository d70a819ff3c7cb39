//! The snapshot that holds the converted SSTables until the cluster has loaded them.
//!
//! ```text
//! snapshots/cassandra-import/manifest.json
//! snapshots/cassandra-import/converted-sstables/<fingerprint>/*.sst        from one input
//! snapshots/cassandra-import/converted-sstables/<fingerprint>/files.json   written last
//! ```
//!
//! The manifest exists from the start, so that a restart keeps the directory and
//! `helenus clearsnapshot` removes it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use helenus_backup::manifest::{FileEntry, Manifest, NodeEntry, SNAPSHOT_FILE_NAME};
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_platform::disk::Disk;
use helenus_platform::random::Random;
use helenus_schema::Table;
use twox_hash::XxHash3_128;

use crate::error::{ImportError, Result, SsTableError};
use crate::files;
use crate::output::Destination;
use crate::plan::ImportPlan;
use crate::sstable::{self, Descriptor};

pub(crate) const SNAPSHOT_TAG: &str = "cassandra-import";
/// No keyspace has this name, so it tells the directory from an operator's snapshot.
const CONVERTED_DIR_NAME: &str = "converted-sstables";
const FILE_LIST_NAME: &str = "files.json";
/// The size at which a converted SSTable ends. A node fetches only those that overlap its ranges.
const FILE_BYTES: u64 = 128 << 20;

pub(crate) struct Staging {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) random: Arc<dyn Random>,
    /// The snapshot's directory.
    pub(crate) dir: PathBuf,
    pub(crate) host: HostId,
    /// The manifest, without its node.
    pub(crate) manifest: Manifest,
}

/// The conversion of one Cassandra SSTable.
struct Conversion<'a> {
    /// The index of the table in the plan.
    table_index: usize,
    table: &'a Table,
    input: &'a Descriptor,
    /// The name of its directory.
    fingerprint: String,
    /// The result, once it is complete. Paths are relative to its directory.
    files: Option<Vec<FileEntry>>,
}

impl Staging {
    /// Converts the SSTables of `plan` and writes the manifest. Returns the number of SSTables that
    /// an earlier call had converted.
    pub(crate) fn convert(
        &self,
        plan: &ImportPlan,
        available_bytes: u64,
        task: &Task,
    ) -> Result<usize> {
        self.create()?;
        let mut conversions = Vec::new();
        for (table_index, table_plan) in plan.tables.iter().enumerate() {
            for input in &table_plan.sstables {
                let table = &*table_plan.table;
                let fingerprint = self.fingerprint(table, input);
                let files = self.converted_files(&fingerprint)?;
                conversions.push(Conversion { table_index, table, input, fingerprint, files });
            }
        }
        let resumed = conversions.iter().filter(|conversion| conversion.files.is_some()).count();
        self.write_manifest(plan, &conversions)?;
        let freed_bytes = self.remove_unused(&conversions)?;
        let available_bytes = available_bytes.saturating_add(freed_bytes);
        let result = self.convert_remaining(&mut conversions, available_bytes, task);
        // Also after a failure, so that `helenus listsnapshots` shows the space in use.
        let written = self.write_manifest(plan, &conversions);
        result.and(written).map(|()| resumed)
    }

    fn converted_dir(&self) -> PathBuf {
        self.dir.join(CONVERTED_DIR_NAME)
    }

    fn create(&self) -> Result<()> {
        let failed = ImportError::io("create", &self.dir);
        let converted_dir = self.converted_dir();
        let has_manifest = self.disk.exists(&self.dir.join(SNAPSHOT_FILE_NAME)).map_err(&failed)?;
        if has_manifest && !self.disk.exists(&converted_dir).map_err(&failed)? {
            return Err(ImportError::Rejected(format!(
                "an import needs the snapshot tag {SNAPSHOT_TAG}, which is taken: move {} away",
                self.dir.display()
            )));
        }
        self.disk.create_dir_all(&converted_dir).map_err(&failed)?;
        for dir in self.dir.ancestors().take(3) {
            self.disk.sync_dir(dir).map_err(&failed)?;
        }
        Ok(())
    }

    /// Returns a name that changes with the input, the table's columns or the program.
    fn fingerprint(&self, table: &Table, input: &Descriptor) -> String {
        let columns: Vec<_> = table.columns().collect();
        let checksums = input.checksums(&*self.disk);
        let inputs = (env!("CARGO_PKG_VERSION"), input, checksums, columns, &table.dropped);
        format!("{:032x}", XxHash3_128::oneshot(format!("{inputs:?}").as_bytes()))
    }

    /// Returns the result of an earlier conversion, or `None` if it must be repeated.
    fn converted_files(&self, fingerprint: &str) -> Result<Option<Vec<FileEntry>>> {
        let path = self.converted_dir().join(fingerprint).join(FILE_LIST_NAME);
        let list =
            files::read_optional(&*self.disk, &path).map_err(ImportError::io("read", &path))?;
        Ok(list.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
    }

    /// Removes unfinished conversions and those of other inputs. Returns the bytes freed.
    fn remove_unused(&self, conversions: &[Conversion<'_>]) -> Result<u64> {
        let complete = conversions.iter().filter(|conversion| conversion.files.is_some());
        let used: BTreeSet<&String> = complete.map(|conversion| &conversion.fingerprint).collect();
        let root = self.converted_dir();
        let mut freed_bytes = 0;
        for entry in self.disk.list(&root).map_err(ImportError::io("list", &root))? {
            if used.contains(&entry.name) {
                continue;
            }
            let dir = root.join(&entry.name);
            let failed = ImportError::io("remove", &dir);
            let entries = self.disk.list(&dir).map_err(&failed)?;
            freed_bytes += entries.iter().map(|entry| entry.len).sum::<u64>();
            // Without its list, a partly removed conversion does not count as complete.
            if entries.iter().any(|entry| entry.name == FILE_LIST_NAME) {
                self.disk.remove(&dir.join(FILE_LIST_NAME)).map_err(&failed)?;
                self.disk.sync_dir(&dir).map_err(&failed)?;
            }
            self.disk.remove_dir_all(&dir).map_err(&failed)?;
        }
        Ok(freed_bytes)
    }

    /// Continues after an unreadable SSTable, so that one attempt names all of them.
    fn convert_remaining(
        &self,
        conversions: &mut [Conversion<'_>],
        available_bytes: u64,
        task: &Task,
    ) -> Result<()> {
        let total_bytes: u64 = conversions.iter().map(|c| c.input.data_bytes).sum();
        let remaining: Vec<_> = conversions.iter_mut().filter(|c| c.files.is_none()).collect();
        let remaining_bytes: u64 = remaining.iter().map(|c| c.input.data_bytes).sum();
        if remaining_bytes > available_bytes {
            return Err(ImportError::Rejected(format!(
                "the converted SSTables need about {remaining_bytes} bytes in {}, but only \
                 {available_bytes} are available: free some space, or import fewer tables at once",
                self.dir.display()
            )));
        }
        task.set_total(total_bytes, "bytes");
        task.set_completed(total_bytes - remaining_bytes);
        let mut unreadable = Vec::new();
        for conversion in remaining {
            let Conversion { table, input, .. } = *conversion;
            task.set_activity(format!("converting {}.{}", table.keyspace, table.name));
            let dir = self.converted_dir().join(&conversion.fingerprint);
            let failed = ImportError::io("write", &dir);
            self.disk.create_dir_all(&dir).map_err(&failed)?;
            let destination = Destination {
                disk: &self.disk,
                random: &*self.random,
                dir: &dir,
                file_bytes: FILE_BYTES,
            };
            match sstable::convert(input, table, &destination, task) {
                Ok(converted) => {
                    let list = serde_json::to_vec(&converted).map_err(|e| failed(e.into()))?;
                    self.disk.replace_file(&dir.join(FILE_LIST_NAME), &list).map_err(&failed)?;
                    self.disk.sync_dir(&self.converted_dir()).map_err(&failed)?;
                    conversion.files = Some(converted);
                }
                Err(error) => {
                    self.disk.remove_dir_all(&dir).map_err(&failed)?;
                    match error {
                        SsTableError::Cancelled => return Err(ImportError::Cancelled),
                        SsTableError::Output(error) => return Err(ImportError::Output(error)),
                        _ => unreadable.push(format!("{} {error}", input.data_path().display())),
                    }
                }
            }
        }
        if !unreadable.is_empty() {
            return Err(ImportError::Unreadable(unreadable));
        }
        Ok(())
    }

    fn write_manifest(&self, plan: &ImportPlan, conversions: &[Conversion<'_>]) -> Result<()> {
        let mut node = NodeEntry::for_whole_ring(self.host, &plan.definitions());
        for Conversion { table_index, fingerprint, files, .. } in conversions {
            let entries = files.iter().flatten().map(|file| FileEntry {
                path: format!("{CONVERTED_DIR_NAME}/{fingerprint}/{}", file.path),
                ..file.clone()
            });
            if let Some(table) = node.tables.get_mut(*table_index) {
                table.files.extend(entries);
            }
        }
        let mut manifest = self.manifest.clone();
        manifest.nodes.push(node);
        let result =
            self.disk.replace_file(&self.dir.join(SNAPSHOT_FILE_NAME), &manifest.encode()?);
        result.map_err(ImportError::io("write the manifest in", &self.dir))
    }

    /// Deletes the snapshot. Without its manifest, a restart deletes what remains.
    pub(crate) fn remove(&self) -> Result<()> {
        let failed = ImportError::io("remove the loaded snapshot", &self.dir);
        self.disk.remove(&self.dir.join(SNAPSHOT_FILE_NAME)).map_err(&failed)?;
        self.disk.sync_dir(&self.dir).map_err(&failed)?;
        self.disk.remove_dir_all(&self.dir).map_err(&failed)
    }
}
