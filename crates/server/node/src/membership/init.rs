//! Initialization of a single-node cluster.

use helenus_cluster::authentication;
use helenus_cluster::change::Change;
use helenus_cluster::cluster_init::WaitReason;
use helenus_cluster::identity::Identity;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::metadata::Metadata;
use helenus_gossip::HostId;
use helenus_platform::Platform;

use crate::config::Config;
use crate::data_dir::open::{
    DirectoryState, INIT_PROGRESS_FILE, LockedDirectory, OpenError, check_engine_formats,
    check_space_to_initialize, commit_identity, io_error, lock_directory, prepare_empty_directory,
    read_metadata,
};
use crate::membership::Addresses;
use crate::membership::location::{check_location, inherit_location};

/// Locks and reads the directory of a standalone node, initializing it if it is empty.
///
/// If `config` has the default data center or rack, it receives that of the directory.
///
/// # Errors
///
/// Fails if the directory cannot be used, or its node needs other nodes to serve requests.
pub fn open_standalone(
    platform: &Platform,
    config: &mut Config,
    addresses: &Addresses,
) -> Result<(LockedDirectory, DirectoryState), OpenError> {
    check_space_to_initialize(platform.disk.as_ref(), &config.data_dir)?;
    let (lock, identity) = lock_directory(platform, config)?;
    let directory = match identity {
        Some(identity) => {
            check_engine_formats(platform, config)?;
            let directory = read_metadata(platform, config, identity)?;
            check_no_peer_is_needed(config, &directory.metadata)?;
            inherit_location(config, &directory.metadata);
            check_location(config, &directory.metadata)?;
            directory
        }
        None => {
            prepare_empty_directory(platform, config)?;
            init_cluster(platform, config, addresses, None)?
        }
    };
    Ok((lock, directory))
}

/// Fails if requests need another node. Without a network, this one could not reach that peer, stop
/// waiting for it, or learn that the cluster has since removed it.
fn check_no_peer_is_needed(config: &Config, metadata: &Metadata) -> Result<(), OpenError> {
    let state = metadata.state();
    let dir = config.data_dir.display();
    let previous_ring = state.transition.as_ref().map_or(&state.ring, |change| &change.ring);
    for owner in state.ring.members().iter().chain(previous_ring.members()) {
        if owner.host_id != metadata.host_id() {
            return Err(OpenError::Cluster(format!(
                "the data directory {dir} belongs to a cluster with the node at {}, which an \
                 embedded database cannot reach: start it with `helenus serve`, and connect to \
                 that node",
                state.label_of(&owner.host_id),
            )));
        }
    }
    for member in state.pending_ring.members() {
        if member.host_id != metadata.host_id() && !state.suspended.contains(&member.host_id) {
            return Err(OpenError::Cluster(format!(
                "the node at {} is joining the database in {dir}, so writes need a network: run \
                 `helenus serve --data-dir {dir}`, and let the join finish or end it with `helenus \
                 operations abort`",
                state.label_of(&member.host_id),
            )));
        }
    }
    Ok(())
}

/// Initializes a single-node cluster in a directory prepared by `prepare_empty_directory`.
pub(crate) fn init_cluster(
    platform: &Platform,
    config: &Config,
    addresses: &Addresses,
    host_id: Option<HostId>,
) -> Result<DirectoryState, OpenError> {
    if !config.cluster.allow_initialization {
        return Err(OpenError::Cluster(WaitReason::Forbidden.to_string()));
    }
    if config.init_dir.is_some() {
        let path = config.data_dir.join(INIT_PROGRESS_FILE);
        let created = platform.disk.create(&path).and_then(|file| file.sync_data());
        created.map_err(io_error("cannot create", &path))?;
    }
    let generated = Identity::generate(platform.random.as_ref(), config.cluster.tokens.num_tokens);
    let identity = Identity { host_id: host_id.unwrap_or(generated.host_id), ..generated };
    let mut changes = Vec::new();
    if config.create_single_copy {
        changes.push(Change::SingleCopy);
    }
    changes.extend(authentication::initial_changes(identity.host_id, config.auth.authenticator));
    let member = local_member(config, &identity, addresses);
    let metadata = Metadata::create(
        platform.disk.clone(),
        platform.clock.clone(),
        &config.data_dir.join("metadata"),
        identity.cluster_id,
        member,
        &changes,
    );
    commit_identity(platform, config, identity, metadata.map_err(OpenError::Metadata)?)
}

/// Returns the member record that this node proposes to the cluster.
pub fn local_member(config: &Config, identity: &Identity, addresses: &Addresses) -> Member {
    Member {
        host_id: identity.host_id,
        internode_address: addresses.internode,
        cql_address: addresses.clients,
        data_center: config.data_center.clone(),
        rack: config.preferred_rack().to_owned(),
        tokens: identity.tokens.clone(),
        state: MemberState::Normal,
        feature_level: config.supported_level,
        voter: true,
        replaces: None,
        token_steps: Vec::new(),
        name: config.node_name.clone(),
    }
}
