//! Decides from the configuration how peers prove that they belong to the cluster.

use std::path::PathBuf;

use helenus_auth::config::Authenticator;
use helenus_config::format::show_secret_path;
use helenus_config::{InternodeTlsMode, Secret};
use helenus_internode::PeerAuthentication;
use helenus_platform::disk::Disk;

use crate::config::Config;
use crate::data_dir::open::{OpenError, read_password};

/// A shorter secret can be guessed from one observed handshake.
const SECRET_BYTES_RECOMMENDED: usize = 16;

/// Reads the cluster secrets. Blocks on disk I/O.
pub(crate) fn load(config: &Config, disk: &dyn Disk) -> Result<PeerAuthentication, OpenError> {
    let settings = &config.cluster.secret;
    let read_secret = |value: &Option<Secret>, file: &Option<PathBuf>, name: &str| {
        let Some(file) = file else {
            return Ok(value.as_ref().map(|secret| secret.expose().to_owned()));
        };
        read_password(disk, file).map(Some).map_err(|error| {
            let file = show_secret_path(file);
            OpenError::Cluster(format!("cannot read cluster.{name}_file {file}: {error}"))
        })
    };
    let secret = read_secret(&settings.secret, &settings.secret_file, "secret")?;
    let previous_secret =
        read_secret(&settings.previous_secret, &settings.previous_secret_file, "previous_secret")?;
    if secret.as_ref().is_some_and(|secret| secret.len() < SECRET_BYTES_RECOMMENDED) {
        tracing::warn!(
            "the cluster secret is short enough to be guessed; create one with `openssl rand -hex 32`"
        );
    }
    if !settings.is_required {
        tracing::warn!(
            "cluster.require_secret is false, so a node without the secret can join and read all \
             data; remove the setting once every node has the secret"
        );
    }
    let is_secured = secret.is_some() || config.auth.authenticator != Authenticator::None;
    let secrets: Vec<String> = secret.into_iter().chain(previous_secret).collect();
    Ok(PeerAuthentication::new(&secrets, is_secured && settings.is_required))
}

/// Returns whether the node demands a proof from its peers that it cannot give itself.
pub(crate) fn is_isolated(config: &Config) -> bool {
    let connects_with_tls =
        matches!(config.tls.internode, InternodeTlsMode::Preferred | InternodeTlsMode::Required);
    config.auth.authenticator != Authenticator::None
        && !config.cluster.secret.is_set()
        && !connects_with_tls
}

/// Fails if the node [is isolated](is_isolated) but `has_peers`, and warns if it has none.
pub(crate) fn check_isolation(config: &Config, has_peers: bool) -> Result<(), OpenError> {
    if !is_isolated(config) {
        return Ok(());
    }
    let remedy = "create a secret with `openssl rand -hex 32 > cluster.secret` and set \
        cluster.secret_file to a copy of that file on every node, or set tls.internode = required";
    if has_peers {
        return Err(OpenError::Cluster(format!(
            "authentication is enabled and this node has peers or seeds, so the nodes must prove \
             to each other that they belong to the cluster: {remedy}. In a running cluster, also \
             set cluster.require_secret = false until every node has the secret"
        )));
    }
    if config.listen.storage_port != 0 {
        tracing::warn!(
            "authentication is enabled without cluster.secret or internode TLS, so this node \
             accepts no peers; to add nodes, {remedy}"
        );
    }
    Ok(())
}
