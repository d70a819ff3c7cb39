//! Keeps a data directory out of service once its node must no longer serve. No data is deleted.
//!
//! Two text files, each created by rename after sync, make the decision survive a restart:
//!
//! ```text
//! FENCED  a line with `permanent` or `provisional`, then the reason that peers gave when they
//!         fenced the node. Releases before 0.11 wrote only the reason
//! REJOIN  what the next start abandons, a space, and the address of a node through which it joins.
//!         That is either the id of a cluster that this node initialized by mistake, or the host
//!         id of a named node that has left its cluster while it owned no ranges
//! ```

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::Path;

use helenus_backup::manifest::Manifest;
use helenus_backup::second_cluster::{describe_saved_rows, snapshot_path};
use helenus_cluster::fence::Fence;
use helenus_cluster::identity::Identity;
use helenus_cluster::members::MemberState;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_gossip::{ClusterId, GossipView};
use helenus_internode::{Internode, RejectReason, Rejection};
use helenus_platform::Platform;
use helenus_platform::disk::{Disk, LOST_AND_FOUND};

use crate::config::Config;
use crate::data_dir::commit_log_dir;
use crate::data_dir::open::{
    ABANDONED_DIR, AUDIT_DIR, OpenError, REJOIN_FILE, io_error, read_file, read_metadata,
};
use crate::membership::Addresses;
use crate::membership::addresses::Seeds;
use crate::membership::service::peer_addresses;

const FENCED_FILE: &str = "FENCED";
const MARKER_BYTES_MAX: u64 = 4096;

/// The content of [`FENCED_FILE`].
#[derive(Debug, PartialEq, Eq)]
struct RecordedFence {
    /// Whether aborting an operation lifts the fence.
    is_provisional: bool,
    reason: String,
}

impl RecordedFence {
    fn encode(&self) -> String {
        let kind = if self.is_provisional { "provisional" } else { "permanent" };
        format!("{kind}\n{}", self.reason)
    }

    fn decode(marker: &str) -> RecordedFence {
        let (is_provisional, reason) = match marker.split_once('\n') {
            Some(("provisional", reason)) => (true, reason),
            Some(("permanent", reason)) => (false, reason),
            _ => return legacy::decode(marker),
        };
        RecordedFence { is_provisional, reason: reason.to_owned() }
    }

    /// Returns the message for the operator of the data directory `dir`.
    fn describe(&self, dir: &Path) -> String {
        let condition = if self.is_provisional {
            ", and cannot start unless that operation is aborted"
        } else {
            ""
        };
        format!(
            "{}{condition}. Its files in {} are kept, but are out of date and are not served: to \
             rejoin, move that directory aside. Keep it, since it may hold writes that no other \
             node has",
            self.reason,
            dir.display()
        )
    }
}

/// [`FENCED_FILE`] as releases 0.9 and 0.10 wrote it.
mod legacy {
    use super::RecordedFence;

    /// Marks a provisional fence. These bytes are a frozen format, and not a message.
    const PROVISIONAL_SUFFIX: &str = ", and cannot start unless that operation is aborted";

    pub(super) fn decode(marker: &str) -> RecordedFence {
        let reason = marker.strip_suffix(PROVISIONAL_SUFFIX);
        RecordedFence {
            is_provisional: reason.is_some(),
            reason: reason.unwrap_or(marker).to_owned(),
        }
    }
}

/// Makes `internode` reject the members that `state` fences.
pub(crate) fn fence_peers(internode: &Internode, state: &ClusterState, view: &GossipView) {
    let rejections = state.fenced_members().into_iter().filter_map(|(host, fence)| {
        // A member that is ahead has been readmitted. It may be the leader, in which case only it
        // can replicate the abort to this node.
        let peer_epoch = view.get(host).and_then(|node| node.metadata_epoch);
        let (reason, epoch) = match fence {
            Fence::Left => (RejectReason::Left, 0),
            _ if fence.is_permanent() => (RejectReason::Fenced, u64::MAX),
            _ if peer_epoch > Some(state.epoch) => return None,
            _ => (RejectReason::Fenced, state.epoch),
        };
        Some((host, Rejection { reason: Some(reason), text: fence.describe(host), epoch }))
    });
    let lost = state.lost_members.iter().filter_map(|host| state.members.get(host));
    let mut lost: BTreeSet<SocketAddr> = lost.map(|member| member.internode_address).collect();
    lost.retain(|address| {
        let mut users =
            state.members.active().filter(|member| member.internode_address == *address);
        users.all(|member| state.lost_members.contains(&member.host_id))
    });
    internode.admission().set_lost_addresses(lost);
    internode.set_fenced(state.epoch, rejections.collect());
}

/// Records that the node is fenced, and returns the message for the operator.
pub fn record_fence(
    disk: &dyn Disk,
    config: &Config,
    metadata: &Metadata,
    internode: Option<&Internode>,
    reason: &str,
) -> String {
    let dir = &config.data_dir;
    let rejection = internode.and_then(|internode| internode.admission().local_fence());
    let has_left = rejection.as_ref().is_none_or(|fence| fence.reason == Some(RejectReason::Left));
    let will_rejoin = || {
        let result = record_departure(disk, config, metadata);
        result
            .inspect_err(|error| tracing::warn!(%error, "cannot write {REJOIN_FILE}"))
            .unwrap_or(false)
    };
    if has_left && will_rejoin() {
        return format!("{reason}. {REJOIN_NOTICE}");
    }
    let is_provisional = rejection.is_some_and(|rejection| {
        rejection.reason == Some(RejectReason::Fenced) && rejection.epoch != u64::MAX
    });
    let fence = RecordedFence { is_provisional, reason: reason.to_owned() };
    let marker = fence.encode();
    if let Err(error) = write_marker(disk, dir, FENCED_FILE, &marker) {
        tracing::warn!(%error, "cannot write {FENCED_FILE}; the next start relies on the peers");
    }
    fence.describe(dir)
}

/// Tells the operator what follows from [`record_departure`].
pub const REJOIN_NOTICE: &str = "If it is started again, it moves its files to `abandoned` in its \
    data directory, and joins as a new member";

/// Makes a named node join as a new member at its next start, if it was decommissioned or its join
/// was aborted. Returns whether it will. A node that was removed as dead stays fenced instead.
///
/// # Errors
///
/// Fails if the marker cannot be written.
pub fn record_departure(disk: &dyn Disk, config: &Config, metadata: &Metadata) -> io::Result<bool> {
    let host_id = metadata.host_id();
    let state = metadata.state().members.get(&host_id).map(|member| member.state);
    // A decommission passes through `LeftRing`, so a node that was still leaving has been removed.
    let was_owner =
        matches!(state, Some(MemberState::Normal | MemberState::Leaving | MemberState::Removing));
    if config.node_name.is_none() || was_owner {
        return Ok(false);
    }
    // A node that never received the metadata knows only its seeds.
    let own_address = Addresses::from_config(config, None).internode;
    let peer = peer_addresses(metadata).pop().unwrap_or(own_address);
    write_marker(disk, &config.data_dir, REJOIN_FILE, &format!("{host_id} {peer}"))?;
    Ok(true)
}

/// Checks whether the node was fenced in an earlier run. If that fence may have been lifted since,
/// returns the error to fail with unless a member accepts the node.
///
/// # Errors
///
/// Fails if the fence is permanent.
pub(crate) fn check_recorded_fence(
    disk: &dyn Disk,
    dir: &Path,
) -> Result<Option<OpenError>, OpenError> {
    let Some(marker) = read_marker(disk, dir, FENCED_FILE)? else { return Ok(None) };
    let fence = RecordedFence::decode(&marker);
    let error = OpenError::Cluster(fence.describe(dir));
    if fence.is_provisional { Ok(Some(error)) } else { Err(error) }
}

/// Forgets a fence that has been lifted.
pub(crate) fn clear_fence(disk: &dyn Disk, dir: &Path) -> Result<(), OpenError> {
    tracing::info!("the node is no longer fenced");
    let path = dir.join(FENCED_FILE);
    disk.remove(&path).map_err(io_error("cannot remove", &path))
}

/// Records that the local cluster must be abandoned for that of `peer` at the next start.
pub fn request_rejoin(
    disk: &dyn Disk,
    dir: &Path,
    local_cluster: ClusterId,
    peer: SocketAddr,
) -> io::Result<()> {
    write_marker(disk, dir, REJOIN_FILE, &format!("{local_cluster} {peer}"))
}

/// Carries out a [`request_rejoin`] or a [`record_departure`]: moves the files to [`ABANDONED_DIR`],
/// and returns the peer through which to rejoin. Resumes after an interruption.
///
/// # Errors
///
/// Fails, and changes nothing, if the local cluster has been used, unless its rows are in a snapshot
/// and the peer is one of the `seeds`. Without that, the clusters may be unrelated.
pub(crate) async fn prepare_rejoin(
    platform: &Platform,
    config: &Config,
    identity: Option<&Identity>,
    seeds: impl Future<Output = Seeds>,
) -> Result<Option<SocketAddr>, OpenError> {
    let disk = platform.disk.as_ref();
    let dir = config.data_dir.as_path();
    let Some(marker) = read_marker(disk, dir, REJOIN_FILE)? else { return Ok(None) };
    let path = dir.join(REJOIN_FILE);
    let is_id = |id: &str| id.chars().all(|c| c.is_ascii_hexdigit() || c == '-');
    let fields = marker.split_once(' ').filter(|(id, _)| is_id(id));
    let Some((id, peer)) = fields.and_then(|(id, peer)| Some((id, peer.parse().ok()?))) else {
        return Err(OpenError::Cluster(format!("{} is corrupt: delete it", path.display())));
    };
    let target = dir.join(ABANDONED_DIR).join(id);
    match identity {
        Some(identity) if identity.host_id.to_string() == id => {
            tracing::warn!(
                "this node has left its cluster, and joins as a new member; its old files take up \
                 space in {} until you delete them",
                target.display()
            );
        }
        Some(identity) if identity.cluster_id.to_string() != id => {
            finish_rejoin(disk, dir)?;
            return Ok(None);
        }
        Some(identity) => {
            let state = read_metadata(platform, config, identity.clone())?.metadata.state();
            let is_used = state.user_keyspaces().next().is_some();
            let has_had_peers = state.members.all().count() > 1;
            let is_saved = Manifest::load_snapshot(disk, &dir.join(snapshot_path(id))).is_ok();
            if has_had_peers || is_used && !is_saved {
                let steps = format!("move {} away, and add {peer} to cluster.seeds", dir.display());
                return Err(refuse_rejoin(id, peer, &steps));
            }
            if is_used && !seeds.await.addresses.contains(&peer) {
                let mut steps = format!("add {peer} to cluster.seeds, and start it again");
                for description in describe_saved_rows(disk, dir) {
                    steps += &format!(". {description}");
                }
                return Err(refuse_rejoin(id, peer, &steps));
            }
            tracing::warn!(%peer, moved_to = %target.display(), "abandoning the second cluster");
        }
        None => {}
    }
    if let Some(identity) = identity {
        // The node gets a new host id, which must find the log's directory empty.
        commit_log_dir::move_into_data_dir(platform, config, identity.host_id)?;
    }
    abandon(disk, dir, &target).map_err(io_error("cannot move files to", &target))?;
    Ok(Some(peer))
}

fn refuse_rejoin(cluster_id: &str, peer: SocketAddr, steps: &str) -> OpenError {
    OpenError::Cluster(format!(
        "this node initialized cluster {cluster_id}, but the cluster of {peer} has the same name \
         and a member at this address: the node probably lost its data while its peers were down. \
         It has been used since, so it keeps its files and does not serve. To rejoin, {steps}. If \
         the clusters are unrelated, change cluster_name and delete the file {REJOIN_FILE}"
    ))
}

/// Ends a rejoin, once the directory has its new identity. Takes back the snapshot of the abandoned
/// cluster, if there is one.
pub(crate) fn finish_rejoin(disk: &dyn Disk, dir: &Path) -> Result<(), OpenError> {
    let Some(marker) = read_marker(disk, dir, REJOIN_FILE)? else { return Ok(()) };
    let id = marker.split(' ').next().unwrap_or_default();
    let source = dir.join(ABANDONED_DIR).join(id).join(snapshot_path(id));
    let target = dir.join(snapshot_path(id));
    let take_back = || {
        if disk.exists(&source)? {
            disk.create_dir_all(&target)?;
            for parent in target.ancestors().skip(1).take(2) {
                disk.sync_dir(parent)?;
            }
            move_entries(disk, &source, &target, &|_| true)?;
        }
        Ok(())
    };
    take_back().map_err(io_error("cannot move files to", &target))?;
    for description in describe_saved_rows(disk, dir) {
        tracing::warn!("this node has served clients in a second cluster. {description}");
    }
    let path = dir.join(REJOIN_FILE);
    disk.remove(&path).map_err(io_error("cannot remove", &path))
}

fn abandon(disk: &dyn Disk, dir: &Path, target: &Path) -> io::Result<()> {
    const RETAINED: [&str; 6] = [
        "LOCK",
        LOST_AND_FOUND,
        crate::data_dir::reserve::FILE_NAME,
        REJOIN_FILE,
        ABANDONED_DIR,
        AUDIT_DIR,
    ];
    // The file exists only after the move, and what lies beside it belongs to the join.
    if disk.exists(&dir.join(helenus_cluster::pending_join::FILE_NAME))?
        && !disk.exists(&dir.join("IDENTITY"))?
    {
        return Ok(());
    }
    disk.create_dir_all(target)?;
    disk.sync_dir(&dir.join(ABANDONED_DIR))?;
    disk.sync_dir(dir)?;
    // Move the identity first: without it, the next start does not open the other files.
    move_entries(disk, dir, target, &|name| name == "IDENTITY")?;
    move_entries(disk, dir, target, &|name| !RETAINED.contains(&name))
}

/// Moves the selected entries of `from` into the directory `to`, file by file.
fn move_entries(
    disk: &dyn Disk,
    from: &Path,
    to: &Path,
    select: &dyn Fn(&str) -> bool,
) -> io::Result<()> {
    for entry in disk.list(from)?.into_iter().filter(|entry| select(&entry.name)) {
        let source = from.join(&entry.name);
        let target = to.join(&entry.name);
        if entry.is_dir {
            disk.create_dir_all(&target)?;
            disk.sync_dir(to)?;
            move_entries(disk, &source, &target, &|_| true)?;
            disk.remove_dir_all(&source)?;
        } else {
            disk.rename(&source, &target)?;
        }
    }
    disk.sync_dir(to)?;
    disk.sync_dir(from)
}

fn write_marker(disk: &dyn Disk, dir: &Path, name: &str, text: &str) -> io::Result<()> {
    disk.replace_file(&dir.join(name), format!("{text}\n").as_bytes())
}

fn read_marker(disk: &dyn Disk, dir: &Path, name: &str) -> Result<Option<String>, OpenError> {
    let path = dir.join(name);
    let bytes = read_file(disk, &path, MARKER_BYTES_MAX).map_err(io_error("cannot read", &path))?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).trim_end().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fence_files_are_pinned_at_each_level() {
        let old_suffix = "it left, and cannot start unless that operation is aborted";
        for (is_current, marker, is_provisional, reason) in [
            (false, "it left", false, "it left"),
            (false, old_suffix, true, "it left"),
            (true, "provisional\nit left", true, "it left"),
            (true, "permanent\nit left", false, "it left"),
            // The words of the reason decide nothing.
            (true, &format!("permanent\n{old_suffix}"), false, old_suffix),
        ] {
            let fence = RecordedFence { is_provisional, reason: reason.to_owned() };
            assert_eq!(fence.encode() == marker, is_current);
            assert_eq!(RecordedFence::decode(marker), fence);
        }
    }
}
