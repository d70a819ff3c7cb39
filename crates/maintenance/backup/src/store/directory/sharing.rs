//! Lets nodes that run under different user ids share a repository through a group.
//!
//! Objects hold rows and password hashes, so a disk creates them for their owner alone. In a
//! directory that is open to its group and closed to everyone else, as with mode 770, they get that
//! group instead. A directory that others may enter is no sign of such a choice.
//!
//! Owners exist only in the operating system's file system, so this module asks that directly. It
//! finds nothing to change at the paths of a simulated disk.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::process::{getegid, geteuid, getgroups};

const GROUP_AND_OTHER_BITS: u32 = 0o077;
const GROUP_BITS: u32 = 0o070;
/// Without the set-group-id bit, which the systemd unit forbids setting.
const DIRECTORY_MODE: u32 = 0o770;
const FILE_MODE: u32 = 0o640;

fn shared_group(dir: &Path) -> Option<u32> {
    let metadata = fs::metadata(dir).ok()?;
    (metadata.mode() & GROUP_AND_OTHER_BITS == GROUP_BITS).then(|| metadata.gid())
}

pub(super) fn is_shared(dir: &Path) -> bool {
    shared_group(dir).is_some()
}

/// Opens a new file or directory to the group of its parent, if that is shared.
///
/// It stays private if this node is not in the group, or if the file system has fixed owners. That
/// is harmless unless another node is denied access, whose error then [explains](explain) it.
pub(super) fn inherit(path: &Path) {
    if let Some(group) = path.parent().and_then(shared_group)
        && let Err(error) = share(path, group)
    {
        tracing::debug!(path = %path.display(), group, %error, "cannot share an object");
    }
}

fn share(path: &Path, group: u32) -> io::Result<()> {
    // A member of the group could have replaced the entry with a link to one of the node's files.
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let file = fs::File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let metadata = file.metadata()?;
    if metadata.gid() != group {
        fchown(&file, None, Some(group))?;
    }
    let mode = if metadata.is_dir() { DIRECTORY_MODE } else { FILE_MODE };
    file.set_permissions(Permissions::from_mode(mode))
}

/// Describes an error in accessing `path`. If permission was denied, adds the ids and the remedy.
pub(super) fn explain(error: &io::Error, path: &Path) -> String {
    let is_denied =
        error.kind() == io::ErrorKind::PermissionDenied && error.raw_os_error().is_some();
    if !is_denied {
        return error.to_string();
    }
    // What lies below the obstacle cannot be examined.
    let obstacle = path.ancestors().find_map(|path| Some((path, fs::metadata(path).ok()?)));
    let Some((path, metadata)) = obstacle else { return error.to_string() };
    let mut groups = getgroups().unwrap_or_default();
    groups.retain(|group| *group != getegid());
    groups.insert(0, getegid());
    let groups: Vec<String> = groups.iter().map(|group| group.as_raw().to_string()).collect();
    format!(
        "{error}. The node has user id {} and group ids {}, but {} has owner {}, group {} and mode \
         {:o}. Give every node the same user id, and make it the owner of the repository. Or put \
         the nodes in a group that has the same id everywhere, as the Debian package does with \
         helenus-backup, and run `chgrp -R GROUP DIR && chmod -R g+rwX,o= DIR` on the repository",
        geteuid().as_raw(),
        groups.join(", "),
        path.display(),
        metadata.uid(),
        metadata.gid(),
        metadata.mode() & 0o777
    )
}
