//! How long members have been away, which decides whether hints are still kept for them.
//!
//! It goes on over a restart, but only time in which this node runs counts: what it would have hints of. For
//! each member that has been away for a minute there is an empty file beside the hints, named after its
//! host id, 32 hexadecimal digits, `-`, for how many seconds it has been away, 8 hexadecimal digits, and
//! `.away`. It is renamed every minute, and goes when the member is back.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use helenus_platform::disk::Disk;

use super::store::HostId;

/// How often the files are brought up to date.
const NOTE_EVERY: Duration = Duration::from_secs(60);

/// Members that are away, as far as this node has seen.
pub struct Absences {
    // Fixed.
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    // Never held while the disk is waited for.
    known: Mutex<BTreeMap<HostId, Absence>>,
}

#[derive(Clone)]
struct Absence {
    /// When this process found it away, on the monotonic clock.
    seen: Duration,
    /// How long it had been away before.
    before: Duration,
    /// When its file was last written.
    noted: Duration,
    file: Option<PathBuf>,
}

impl Absence {
    fn lasts(&self, now: Duration) -> Duration {
        now.saturating_sub(self.seen) + self.before
    }
}

impl std::fmt::Debug for Absences {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Absences").field("count", &self.lock().len()).finish()
    }
}

fn file_name(target: HostId, seconds: u32) -> String {
    format!("{:032x}-{seconds:08x}.away", u128::from_be_bytes(target.0))
}

/// Who has been away for how many seconds, by the name of a file.
fn parse_name(name: &str) -> Option<(HostId, u32)> {
    let (target, seconds) = name.strip_suffix(".away")?.split_once('-')?;
    let target = HostId(u128::from_str_radix(target, 16).ok()?.to_be_bytes());
    let seconds = u32::from_str_radix(seconds, 16).ok()?;
    (file_name(target, seconds) == name).then_some((target, seconds))
}

/// What a file of this name says, if it stands for an absence.
pub fn describe_absence(name: &str) -> Option<String> {
    let (target, seconds) = parse_name(name)?;
    let host = uuid::Uuid::from_bytes(target.0);
    Some(format!("host {host} has been away for {seconds} s, while this node was running"))
}

impl Absences {
    /// Those that the run before has left in `dir`, the directory of the hints, which must exist: each
    /// goes on until its member shows up. `now` is monotonic.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, now: Duration) -> io::Result<Absences> {
        let mut known = BTreeMap::new();
        for entry in disk.list(dir)? {
            let Some((target, seconds)) = parse_name(&entry.name) else { continue };
            let (before, file) = (Duration::from_secs(seconds.into()), Some(dir.join(&entry.name)));
            known.insert(target, Absence { seen: now, before, noted: now, file });
        }
        Ok(Absences { disk, dir: dir.to_owned(), known: Mutex::new(known) })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<HostId, Absence>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// It is away, or still is. Called by one thread, now and then; may wait for the disk.
    pub(super) fn goes_on(&self, target: HostId, now: Duration) {
        let begins = || Absence { seen: now, before: Duration::ZERO, noted: now, file: None };
        let absence = self.lock().entry(target).or_insert_with(begins).clone();
        if now.saturating_sub(absence.noted) < NOTE_EVERY {
            return;
        }
        let seconds = u32::try_from(absence.lasts(now).as_secs()).unwrap_or(u32::MAX);
        let path = self.dir.join(file_name(target, seconds));
        let noted = match &absence.file {
            Some(before) => self.disk.rename(before, &path),
            None => self.disk.create(&path).map(drop),
        };
        // A full disk may take it a minute later.
        let file = if noted.is_ok() { Some(path) } else { absence.file };
        let synced = self.disk.sync_dir(&self.dir);
        if let Err(error) = noted.and(synced) {
            tracing::debug!(%error, "cannot note how long a node has been away");
        }
        if let Some(absence) = self.lock().get_mut(&target) {
            (absence.noted, absence.file) = (now, file);
        }
    }

    /// It is there, or belongs to the cluster no more. May wait for the disk.
    pub(super) fn end(&self, target: &HostId) {
        let Some(path) = self.lock().remove(target).and_then(|absence| absence.file) else {
            return;
        };
        let removed = self.disk.remove(&path).and_then(|()| self.disk.sync_dir(&self.dir));
        if let Err(error) = removed {
            let path = path.display();
            tracing::warn!(%error, %path, "cannot remove what says that a node is away");
        }
    }

    /// How long it has been away; zero if it is there.
    pub(super) fn lasts(&self, target: &HostId, now: Duration) -> Duration {
        self.lock().get(target).map_or(Duration::ZERO, |absence| absence.lasts(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_platform::disk::MemoryDisk;

    #[test]
    fn an_absence_goes_on_over_a_restart_until_the_target_is_back() {
        let seconds = Duration::from_secs;
        let (away, other) = (HostId([1; 16]), HostId([0xf2; 16]));
        let (disk, dir): (Arc<dyn Disk>, _) = (Arc::new(MemoryDisk::new()), Path::new("/hints"));
        disk.create_dir_all(dir).unwrap();
        let open = |now| Absences::open(disk.clone(), dir, seconds(now)).unwrap();
        let names = || -> Vec<String> {
            disk.list(dir).unwrap().into_iter().map(|entry| entry.name).collect()
        };
        let absences = open(5);
        absences.goes_on(away, seconds(6));
        absences.goes_on(other, seconds(6));
        absences.goes_on(away, seconds(65));
        assert!(names().is_empty(), "most are back within a minute");
        for now in [66, 100, 130] {
            absences.goes_on(away, seconds(now));
        }
        absences.goes_on(other, seconds(130));
        absences.end(&other);
        assert_eq!(absences.lasts(&away, seconds(131)), seconds(125));
        assert_eq!(names(), [format!("{}-0000007c.away", "01".repeat(16))]);
        let said = describe_absence(&names()[0]).unwrap();
        assert!(said.starts_with("host 01010101-") && said.contains(" 124 s"), "{said}");
        assert_eq!(describe_absence(&names()[0].replace("-0", "-")), None);

        let absences = open(1000);
        assert_eq!(absences.lasts(&away, seconds(1002)), seconds(126));
        assert_eq!(absences.lasts(&other, seconds(1002)), seconds(0));
        absences.goes_on(away, seconds(1060));
        assert_eq!(names(), [format!("{}-000000b8.away", "01".repeat(16))]);
        absences.end(&away);
        assert!(names().is_empty());
    }
}
