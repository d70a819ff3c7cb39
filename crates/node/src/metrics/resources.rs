//! Metrics of the process, its settings and its disk. `process_*` names are Prometheus conventions.

use std::sync::Arc;

use helenus_platform::disk::allow_inline_io;
use helenus_platform::memory_limit::memory_limit;
use helenus_telemetry::{MetricKind, Registry};

use super::unlabeled;
use crate::managed::ManagedServices;

/// The unit of CPU times in `/proc`, which is part of the Linux ABI.
const USER_HZ: f64 = 100.0;

/// A metric's name, help text and accessor. It has no sample if the accessor returns `None`.
type Definition = (&'static str, &'static str, fn(&ManagedServices) -> Option<f64>);

const DEFINITIONS: [Definition; 11] = [
    ("process_cpu_seconds_total", "User and system CPU time. Linux only.", |_| {
        cpu_seconds(&read_proc("stat")?)
    }),
    ("process_resident_memory_bytes", "Resident memory. Linux only.", |_| {
        Some(number_after(&read_proc("status")?, "VmRSS:")? * 1024.0)
    }),
    ("process_open_fds", "Open files and sockets. Linux only.", |_| open_files()),
    ("process_max_fds", "The limit on open files and sockets. Linux only.", |_| {
        number_after(&read_proc("limits")?, "Max open files")
    }),
    (
        "helenus_memory_limit_bytes",
        "The machine's memory, or the cgroup limit if it is lower. Linux only.",
        |_| memory_limit().map(|bytes| bytes as f64),
    ),
    (
        "helenus_disk_free_bytes",
        "Free space on the file system of the data directory.",
        |managed| {
            let disk = &managed.store.snapshots.disk;
            let free_bytes = || disk.free_bytes(&managed.config.data_dir);
            allow_inline_io("free space gauge", free_bytes).ok().map(|bytes| bytes as f64)
        },
    ),
    ("helenus_disk_full", "1 while the node rejects writes because its disk is full.", |managed| {
        Some(f64::from(managed.store.engine.disk_full().is_some()))
    }),
    (
        "helenus_storage_failed",
        "1 if a disk error has stopped the storage engine or its commit log.",
        |managed| Some(f64::from(managed.store.engine.failure().is_some())),
    ),
    ("helenus_repair_interval_seconds", "`repair.interval`, if repair is enabled.", |managed| {
        managed.config.repair.enabled.then_some(managed.config.repair.interval.as_secs_f64())
    }),
    ("helenus_backup_interval_seconds", "`backup.interval`, if `backup.url` is set.", |managed| {
        let config = &managed.config;
        (!config.backup.url.is_empty()).then_some(config.backup.interval.as_secs_f64())
    }),
    (
        "helenus_backup_archive_interval_seconds",
        "`backup.archive_interval`, if the commit log is archived.",
        |managed| {
            let config = &managed.config.backup;
            config.is_archiving().then_some(config.archive_interval.as_secs_f64())
        },
    ),
];

pub(super) fn register(registry: &Registry, managed: &Arc<ManagedServices>) {
    for (name, help, read) in DEFINITIONS {
        let kind = if name.ends_with("_total") { MetricKind::Counter } else { MetricKind::Gauge };
        let managed = managed.clone();
        registry
            .callback(name, help, kind, move || read(&managed).map_or_else(Vec::new, unlabeled));
    }
    let config = &managed.config;
    let store = &managed.store;
    let uptime = store.clock.monotonic().saturating_sub(store.opened_at);
    registry
        .gauge("process_start_time_seconds", "Unix time at which the node started.", Vec::new())
        .set((store.clock.wall_micros() - uptime.as_micros() as i64) / 1_000_000);
    let version = vec![("version", env!("CARGO_PKG_VERSION").to_owned())];
    registry.gauge("helenus_build_info", "Always 1; the label is the version.", version).set(1);
    let identity = vec![
        ("cluster_name", config.cluster_name.clone()),
        ("data_center", config.data_center.clone()),
        ("rack", config.rack.clone()),
        ("host_id", store.metadata.host_id().to_string()),
    ];
    registry.gauge("helenus_node_info", "Always 1; the labels identify the node.", identity).set(1);
}

#[expect(clippy::disallowed_methods, reason = "reads kernel interfaces, not the database's files")]
fn read_proc(name: &str) -> Option<String> {
    std::fs::read_to_string(format!("/proc/self/{name}")).ok()
}

#[expect(clippy::disallowed_methods, reason = "reads kernel interfaces, not the database's files")]
fn open_files() -> Option<f64> {
    Some(std::fs::read_dir("/proc/self/fd").ok()?.count() as f64)
}

/// Sums `utime` and `stime`, fields 14 and 15 in proc_pid_stat(5). Field 2 may contain anything.
fn cpu_seconds(stat: &str) -> Option<f64> {
    let fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    Some(fields.map(|ticks| ticks.parse::<f64>().ok()).sum::<Option<f64>>()? / USER_HZ)
}

fn number_after(text: &str, line_prefix: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(line_prefix))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_files() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 900 0 3 0 250 75 11 13 20 0 9 0";
        assert_eq!(cpu_seconds(stat), Some(3.25));
        let limits = "Max processes  unlimited  unlimited\nMax open files  1024  4096  files\n";
        assert_eq!(number_after(limits, "Max open files"), Some(1024.0));
        assert_eq!(number_after(limits, "Max processes"), None);
    }
}
