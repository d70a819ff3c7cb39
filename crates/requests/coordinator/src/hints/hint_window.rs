//! Tracks how long peers have been down, to enforce the hint window.
//!
//! Downtime persists across restarts, but counts only time during which this node was running and
//! could store hints. Each peer that has been down for a minute has an empty marker file in the
//! hints directory, named `<host id, 32 hex digits>-<seconds down, 8 hex digits>.away`. The file is
//! renamed every minute and removed when the peer returns.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use helenus_gossip::HostId;
use helenus_platform::disk::Disk;
use parking_lot::Mutex;

const PERSIST_INTERVAL: Duration = Duration::from_secs(60);

/// Downtime of each peer, as observed by this node.
pub struct DowntimeTracker {
    // Immutable.
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    // Never held during disk I/O.
    peers: Mutex<BTreeMap<HostId, Downtime>>,
}

#[derive(Clone)]
struct Downtime {
    /// Monotonic time at which this process first saw the peer down.
    first_seen: Duration,
    /// Downtime accumulated by earlier runs.
    carried_over: Duration,
    /// Monotonic time of the last marker file update.
    persisted_at: Duration,
    file: Option<PathBuf>,
}

impl Downtime {
    fn down_for(&self, now: Duration) -> Duration {
        now.saturating_sub(self.first_seen) + self.carried_over
    }
}

fn file_name(target: HostId, seconds: u32) -> String {
    format!("{:032x}-{seconds:08x}.away", target.as_u128())
}

/// Parses a marker file name into the host id and the downtime in seconds.
fn parse_name(name: &str) -> Option<(HostId, u32)> {
    let (target, seconds) = name.strip_suffix(".away")?.split_once('-')?;
    let target = HostId::from_u128(u128::from_str_radix(target, 16).ok()?);
    let seconds = u32::from_str_radix(seconds, 16).ok()?;
    (file_name(target, seconds) == name).then_some((target, seconds))
}

/// Describes a downtime marker file, or returns `None` if `name` is not one.
pub fn describe_downtime_marker(name: &str) -> Option<String> {
    let (target, seconds) = parse_name(name)?;
    Some(format!("host {target} has been down for {seconds} s while this node was running"))
}

impl DowntimeTracker {
    /// Loads the markers in the hints directory `dir`, which must exist.
    ///
    /// Each downtime continues until its peer is seen up. `now` is monotonic time.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be listed.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, now: Duration) -> io::Result<DowntimeTracker> {
        let mut peers = BTreeMap::new();
        for entry in disk.list(dir)? {
            let Some((target, seconds)) = parse_name(&entry.name) else { continue };
            let carried_over = Duration::from_secs(seconds.into());
            let file = Some(dir.join(&entry.name));
            peers.insert(
                target,
                Downtime { first_seen: now, carried_over, persisted_at: now, file },
            );
        }
        Ok(DowntimeTracker { disk, dir: dir.to_owned(), peers: Mutex::new(peers) })
    }

    /// Records that `target` is down. Called periodically from a single thread; may block on disk
    /// I/O.
    pub(super) fn record_down(&self, target: HostId, now: Duration) {
        let new_entry = || Downtime {
            first_seen: now,
            carried_over: Duration::ZERO,
            persisted_at: now,
            file: None,
        };
        let downtime = self.peers.lock().entry(target).or_insert_with(new_entry).clone();
        if now.saturating_sub(downtime.persisted_at) < PERSIST_INTERVAL {
            return;
        }
        let seconds = u32::try_from(downtime.down_for(now).as_secs()).unwrap_or(u32::MAX);
        let path = self.dir.join(file_name(target, seconds));
        let persist_result = match &downtime.file {
            Some(old_path) => self.disk.rename(old_path, &path),
            None => self.disk.create(&path).map(drop),
        };
        // On failure (a full disk, for example), retry at the next interval.
        let file = if persist_result.is_ok() { Some(path) } else { downtime.file };
        let sync_result = self.disk.sync_dir(&self.dir);
        if let Err(error) = persist_result.and(sync_result) {
            tracing::debug!(%error, "failed to persist peer downtime");
        }
        if let Some(downtime) = self.peers.lock().get_mut(&target) {
            (downtime.persisted_at, downtime.file) = (now, file);
        }
    }

    /// Clears the downtime of a peer that is up or has left the cluster. May block on disk I/O.
    pub(super) fn clear(&self, target: &HostId) {
        let Some(path) = self.peers.lock().remove(target).and_then(|downtime| downtime.file) else {
            return;
        };
        let result = self.disk.remove(&path).and_then(|()| self.disk.sync_dir(&self.dir));
        if let Err(error) = result {
            let path = path.display();
            tracing::warn!(%error, %path, "failed to remove downtime marker");
        }
    }

    /// Returns how long `target` has been down, or zero if it is up.
    pub(super) fn down_for(&self, target: &HostId, now: Duration) -> Duration {
        self.peers.lock().get(target).map_or(Duration::ZERO, |downtime| downtime.down_for(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_platform::disk::MemoryDisk;

    #[test]
    fn downtime_persists_across_restart_until_peer_returns() {
        let seconds = Duration::from_secs;
        let down_peer = HostId([1; 16]);
        let recovered_peer = HostId([0xf2; 16]);
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
        let dir = Path::new("/hints");
        disk.create_dir_all(dir).unwrap();
        let open = |now| DowntimeTracker::open(disk.clone(), dir, seconds(now)).unwrap();
        let names = || -> Vec<String> {
            disk.list(dir).unwrap().into_iter().map(|entry| entry.name).collect()
        };
        let tracker = open(5);
        tracker.record_down(down_peer, seconds(6));
        tracker.record_down(recovered_peer, seconds(6));
        tracker.record_down(down_peer, seconds(65));
        assert!(names().is_empty(), "short outages write no marker");
        for now in [66, 100, 130] {
            tracker.record_down(down_peer, seconds(now));
        }
        tracker.record_down(recovered_peer, seconds(130));
        tracker.clear(&recovered_peer);
        assert_eq!(tracker.down_for(&down_peer, seconds(131)), seconds(125));
        assert_eq!(names(), [format!("{}-0000007c.away", "01".repeat(16))]);
        let description = describe_downtime_marker(&names()[0]).unwrap();
        assert!(
            description.starts_with("host 01010101-") && description.contains(" 124 s"),
            "{description}"
        );
        assert_eq!(describe_downtime_marker(&names()[0].replace("-0", "-")), None);

        let tracker = open(1000);
        assert_eq!(tracker.down_for(&down_peer, seconds(1002)), seconds(126));
        assert_eq!(tracker.down_for(&recovered_peer, seconds(1002)), seconds(0));
        tracker.record_down(down_peer, seconds(1060));
        assert_eq!(names(), [format!("{}-000000b8.away", "01".repeat(16))]);
        tracker.clear(&down_peer);
        assert!(names().is_empty());
    }
}
