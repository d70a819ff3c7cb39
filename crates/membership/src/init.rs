//! Initialization of a single-node cluster.

use helenus_cluster::change::Change;
use helenus_cluster::identity::Identity;
use helenus_cluster::members::{Member, MemberState, SINGLE_COPY_LEVEL};
use helenus_cluster::metadata::Metadata;
use helenus_data_dir::open::{
    DirectoryState, INIT_PROGRESS_FILE, LockedDirectory, OpenError, check_engine_formats,
    check_space_to_initialize, commit_identity, io_error, lock_directory, prepare_empty_directory,
    read_metadata,
};
use helenus_gossip::HostId;
use helenus_node_config::Config;
use helenus_platform::Platform;

use crate::Addresses;

/// Locks and reads the directory of a standalone node, initializing it if it is empty.
pub fn open_standalone(
    platform: &Platform,
    config: &Config,
    addresses: &Addresses,
) -> Result<(LockedDirectory, DirectoryState), OpenError> {
    check_space_to_initialize(platform.disk.as_ref(), &config.data_dir)?;
    let (lock, identity) = lock_directory(platform, config)?;
    let directory = match identity {
        Some(identity) => {
            check_engine_formats(platform, config)?;
            read_metadata(platform, config, identity)?
        }
        None => {
            prepare_empty_directory(platform, config)?;
            init_cluster(platform, config, addresses, None)?
        }
    };
    Ok((lock, directory))
}

/// Initializes a single-node cluster in a directory prepared by `prepare_empty_directory`.
pub(crate) fn init_cluster(
    platform: &Platform,
    config: &Config,
    addresses: &Addresses,
    host_id: Option<HostId>,
) -> Result<DirectoryState, OpenError> {
    if config.init_dir.is_some() {
        let path = config.data_dir.join(INIT_PROGRESS_FILE);
        let created = platform.disk.create(&path).and_then(|file| file.sync_data());
        created.map_err(io_error("cannot create", &path))?;
    }
    let generated = Identity::generate(platform.random.as_ref(), config.cluster.tokens.num_tokens);
    let identity = Identity { host_id: host_id.unwrap_or(generated.host_id), ..generated };
    let mut changes = Vec::new();
    if config.create_single_copy && config.supported_level >= SINGLE_COPY_LEVEL {
        changes.push(Change::SingleCopy);
    }
    let metadata = Metadata::create(
        platform.disk.clone(),
        platform.clock.clone(),
        &config.data_dir.join("metadata"),
        identity.cluster_id,
        local_member(config, &identity, addresses),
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
        rack: config.rack.clone(),
        tokens: identity.tokens.clone(),
        state: MemberState::Normal,
        feature_level: config.supported_level,
        voter: true,
        replaces: None,
        token_steps: Vec::new(),
    }
}
