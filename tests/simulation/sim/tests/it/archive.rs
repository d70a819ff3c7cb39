//! Restoring to a moment with the commit log archive.

mod cost;
mod random;
mod scripted;
mod tables;
mod transactions;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::{Backup, BackupAction, RestoreOptions};
use helenus_node::config::Config;
use helenus_platform::clock::Clock;
use helenus_platform::disk::{Disk, FaultyDisk};
use helenus_sim::SimCluster;
use serde_json::Value;

const URL: &str = "/shared/backups";
const ARCHIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Starts a cluster that mounts `repository`.
fn start(
    seed: u64,
    nodes: usize,
    repository: &FaultyDisk,
    configure: impl Fn(&mut Config),
) -> SimCluster {
    let mut cluster = SimCluster::new(seed, nodes).configure(|_, config| configure(config));
    for machine in &mut cluster.machines {
        machine.shared_disk = Some(Arc::new(repository.clone()));
    }
    cluster.start_all()
}

fn enable_archive(config: &mut Config) {
    config.backup.url = URL.into();
    config.backup.archive_interval = ARCHIVE_INTERVAL;
}

fn now(cluster: &SimCluster) -> i64 {
    cluster.clock.wall_micros()
}

fn list(cluster: &SimCluster, node: usize) -> Vec<Value> {
    let backups = cluster.admin(node, Backup { url: URL.into(), action: BackupAction::List });
    serde_json::from_value(backups.unwrap()).unwrap()
}

/// Parses a time of the simulation's first day, such as `2026-01-01T00:01:02.345Z`.
fn parse_time(time: &Value) -> Option<i64> {
    let time = time.as_str()?.strip_prefix("2026-01-01T").unwrap().strip_suffix('Z').unwrap();
    let mut millis = 0;
    for (field, scale) in time.split([':', '.']).zip([3_600_000, 60_000, 1_000, 1]) {
        millis += field.parse::<i64>().unwrap() * scale;
    }
    Some((1_767_225_600_000 + millis) * 1_000)
}

/// Returns the first and last moment of each unbroken window, as `node` lists them.
fn windows(cluster: &SimCluster, node: usize) -> Vec<(i64, i64)> {
    let mut windows: Vec<(i64, i64)> = Vec::new();
    for backup in list(cluster, node) {
        assert!(backup["error"].is_null(), "{backup}");
        let Some(first) = parse_time(&backup["restorable_from"]) else { continue };
        let last = parse_time(&backup["restorable_until"]).unwrap();
        match windows.last_mut() {
            Some((_, end)) if first <= *end => *end = last.max(*end),
            _ => windows.push((first, last)),
        }
    }
    windows
}

/// Returns the last moment to which some backup can restore `table`.
fn last_moment_of(cluster: &SimCluster, node: usize, table: &str) -> i64 {
    let mut ends = Vec::new();
    for backup in list(cluster, node) {
        ends.extend(parse_time(&backup["restorable_until"]));
        for window in backup["table_windows"].as_array().unwrap() {
            if window["tables"].as_array().unwrap().contains(&table.into()) {
                ends.extend(parse_time(&window["until"]));
            }
        }
    }
    ends.into_iter().max().unwrap()
}

/// Runs the cluster until the present moment is restorable.
#[track_caller]
fn await_window(cluster: &SimCluster, node: usize) {
    let start = now(cluster);
    cluster.run_until("the window reaches the present", || {
        cluster.run_for(ARCHIVE_INTERVAL);
        windows(cluster, node).last().is_some_and(|(_, last)| *last >= start)
    });
}

fn at(micros: i64) -> RestoreOptions {
    RestoreOptions { urls: vec![URL.into()], at_micros: Some(micros), ..RestoreOptions::default() }
}

/// Restores keyspace `k` as of `micros` under the name `copy`.
fn restore_copy(cluster: &SimCluster, micros: i64, copy: &str) -> Result<Value, String> {
    let options =
        RestoreOptions { only: Some("k".into()), rename: Some(copy.into()), ..at(micros) };
    cluster.admin(0, options)
}

/// Returns the sorted rows of a query of `int` or `bigint` columns. Nulls become -1.
#[track_caller]
pub(crate) fn select(cluster: &SimCluster, cql: &str) -> Vec<Vec<i64>> {
    let rows = cluster.execute(0, cql, Consistency::Quorum).unwrap();
    let mut rows: Vec<Vec<i64>> =
        rows.iter().map(|row| row.into_iter().map(integer).collect()).collect();
    rows.sort();
    rows
}

fn integer(value: Option<&[u8]>) -> i64 {
    value.map_or(-1, |bytes| bytes.iter().fold(0, |sum, byte| sum << 8 | i64::from(*byte)))
}

/// Returns the paths of the archive's chunks that hold mutations.
fn chunks(repository: &FaultyDisk) -> Vec<PathBuf> {
    let children = |dir: &Path| {
        let entries = repository.list(dir).unwrap();
        entries.into_iter().map(|entry| dir.join(entry.name)).collect::<Vec<_>>()
    };
    let mut paths = Vec::new();
    for cluster in children(&Path::new(URL).join("archive")) {
        for host in children(&cluster) {
            paths.extend(children(&host));
        }
    }
    paths.retain(|path| {
        let name = path.file_name().unwrap().to_str().unwrap();
        name.ends_with(".log") && !name.contains("none")
    });
    paths
}
