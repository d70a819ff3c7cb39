//! Measures everything that the nodes and the repository store, and finds what keeps growing.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::Path;

use helenus_platform::disk::Disk;
use helenus_replica::local_tables;

use super::REPOSITORY;
use super::allowance::{self, Faults};
use crate::SimCluster;

/// Growth by this fraction is tolerated, because numbers get longer: 1/20.
const TOLERANCE_DIVISOR: u64 = 20;
const MANIFEST: &str = "the storage manifest";
/// Files that grow up to a limit which no run reaches. Only their bytes above it count. The manifest
/// is rewritten after a mebibyte of edits, and `RUNS` records up to 256 starts.
const FIXED_LIMITS: [(&str, u64); 2] = [(MANIFEST, 2 << 20), ("RUNS", 8 << 10)];
/// A node's pool of spare commit log segments fills after a burst, which may come late in a run.
const SPARES_MAX: usize = 2;

/// The value of each quantity, summed over the nodes. An absent one is zero.
pub(super) type Sample = BTreeMap<String, u64>;

/// The samples of a run, with their rounds.
#[derive(Default)]
pub(super) struct History(Vec<(u32, Sample)>);

impl History {
    pub(super) fn add(&mut self, round: u32, sample: Sample) {
        self.0.push((round, sample));
    }

    pub(super) fn quantities(&self) -> usize {
        self.names().len()
    }

    /// Describes each quantity that stays, throughout the last quarter of the run, above its peak in
    /// the first half. One that has levelled off returns below that peak, however it oscillates.
    pub(super) fn growing(&self) -> Vec<String> {
        let rounds = self.0.last().map_or(0, |(round, _)| round + 1);
        // The first rounds still hold the archive of the setup.
        let first_half = rounds / 6..rounds / 2;
        let mut growing = Vec::new();
        for name in self.names() {
            let early_peak = self.values(name, first_half.clone()).max().unwrap_or(0);
            let late_floor = self.values(name, rounds * 3 / 4..rounds).min().unwrap_or(u64::MAX);
            if late_floor > early_peak + early_peak.div_ceil(TOLERANCE_DIVISOR) {
                let values: Vec<u64> = self.values(name, 0..rounds).step_by(4).collect();
                growing.push(format!("{name}: {values:?}"));
            }
        }
        growing
    }

    fn names(&self) -> BTreeSet<&String> {
        self.0.iter().flat_map(|(_, sample)| sample.keys()).collect()
    }

    fn values(&self, name: &str, rounds: Range<u32>) -> impl Iterator<Item = u64> {
        let samples = self.0.iter().filter(move |(round, _)| rounds.contains(round));
        samples.map(move |(_, sample)| sample.get(name).copied().unwrap_or(0))
    }
}

/// Measures a cluster whose nodes all serve. Files of every kind count, including unknown ones.
pub(super) fn measure(
    cluster: &SimCluster,
    repository: &dyn Disk,
    faults: Faults,
) -> io::Result<Sample> {
    let mut sample = Sample::new();
    for number in cluster.nodes() {
        let node = cluster.node(number);
        let schema = node.metadata().schema();
        let local = local_tables::ALL.iter().map(|table| (table.id, table.name.to_owned()));
        let shared = schema.tables().values();
        let shared = shared.map(|table| (table.id, format!("{}.{}", table.keyspace, table.name)));
        let mut tables = BTreeMap::new();
        for (id, name) in local.chain(shared) {
            let Some(stats) = node.engine().statistics().table_stats(id) else { continue };
            *sample.entry(format!("rows of {name}")).or_default() += stats.rows;
            tables.insert(format!("{:08x}", id.0), name);
        }
        let mut spares = 0;
        for (path, bytes) in list_files(cluster.disk(number), &node.config().data_dir)? {
            let path: Vec<&str> = path.iter().map(String::as_str).collect();
            let kind = match path[..] {
                ["engine", "tables", id, ..] => tables.get(id).map_or(id, String::as_str),
                ["engine", "log", name] if name.starts_with("spare-") && spares < SPARES_MAX => {
                    spares += 1;
                    continue;
                }
                ["engine", "log", ..] => "the commit log",
                ["engine", name] if name.starts_with("manifest-") => MANIFEST,
                ["metadata", name] if name.starts_with("snapshot-") => "the metadata snapshot",
                ["metadata", ..] => "the metadata log",
                _ => path[0],
            };
            add_file(&mut sample, kind, bytes);
        }
        let deducted = allowance::deduct(&mut sample, &node, faults);
        deducted.map_err(|error| io::Error::other(error.to_string()))?;
    }
    for (path, bytes) in list_files(repository, Path::new(REPOSITORY))? {
        add_file(&mut sample, &format!("the repository's {}", path[0]), bytes);
    }
    Ok(sample)
}

fn add_file(sample: &mut Sample, kind: &str, bytes: u64) {
    *sample.entry(format!("files of {kind}")).or_default() += 1;
    let allowance = FIXED_LIMITS.iter().find(|(name, _)| *name == kind).map_or(0, |(_, max)| *max);
    *sample.entry(format!("bytes of {kind}")).or_default() += bytes.saturating_sub(allowance);
}

/// Returns the components of each file's path below `dir`, and its size.
fn list_files(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<(Vec<String>, u64)>> {
    let mut files = Vec::new();
    for entry in disk.list(dir)? {
        if !entry.is_dir {
            files.push((vec![entry.name], entry.len));
            continue;
        }
        for (mut path, bytes) in list_files(disk, &dir.join(&entry.name))? {
            path.insert(0, entry.name.clone());
            files.push((path, bytes));
        }
    }
    Ok(files)
}
