//! Seed discovery for a node with an empty data directory: decides whether to initialize a cluster
//! or join one, and waits until a dead member may be replaced.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use helenus_cluster::cluster_init::{
    CLOSURE_NODES_MAX, InitDecision, SeedLists, UNKNOWN_SEED, WaitReason, decide_init, decide_join,
};
use helenus_cluster::error::MetadataError;
use helenus_cluster::identity::Identity;
use helenus_cluster::legacy::is_legacy_level;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::metadata::{JoinRequest, JoinResponse, Metadata, join};
use helenus_cluster::pending_join;
use helenus_gossip::{ClusterId, HostId, SEEDS_MAX, ShadowReport};
use helenus_internode::Target;
use helenus_platform::Platform;
use helenus_platform::backoff::Backoff;

use crate::config::Config;
use crate::data_dir::open::{
    DirectoryState, OpenError, commit_identity, io_error, prepare_empty_directory,
};
use crate::membership::addresses::Seeds;
use crate::membership::authentication::is_isolated;
use crate::membership::init::init_cluster;
use crate::membership::messaging::Answer;
use crate::membership::{Addresses, Messaging};

const SHADOW_ROUND_TIMEOUT: Duration = Duration::from_secs(1);
const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// Applies after every seed has rejected the join request.
const JOIN_BACKOFF: Backoff = Backoff::up_to(Duration::from_secs(2));
const SUSPECT_POLL_INTERVAL: Duration = Duration::from_millis(500);
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the host id to join with. It is persisted so that it survives an interrupted join.
pub(crate) fn load_or_create_host_id(
    platform: &Platform,
    config: &Config,
) -> Result<HostId, OpenError> {
    prepare_empty_directory(platform, config)?;
    let disk = platform.disk.as_ref();
    let dir = &config.data_dir;
    let path = dir.join(pending_join::FILE_NAME);
    if let Some(host_id) = pending_join::load(disk, dir).map_err(io_error("cannot read", &path))? {
        return Ok(host_id);
    }
    let host_id = HostId(platform.random.uuid_v4());
    pending_join::store(disk, dir, host_id).map_err(io_error("cannot write", &path))?;
    Ok(host_id)
}

/// Returns the time for which an empty node listens for former peers before it initializes a cluster.
/// A node that no other machine can join starts at once.
pub(crate) fn initialization_delay(config: &Config, addresses: &Addresses) -> Duration {
    let is_local = addresses.internode.ip().is_loopback() || config.listen.storage_port == 0;
    if is_local || is_isolated(config) {
        return Duration::ZERO;
    }
    config.cluster.initialization_delay
}

/// Logs the reason for waiting whenever it changes, and periodically otherwise.
pub(crate) struct WaitLogger<'a> {
    last_reason: String,
    logged_at: Duration,
    on_change: &'a mut (dyn FnMut(&str) + Send),
}

impl<'a> WaitLogger<'a> {
    pub(crate) fn new(on_change: &'a mut (dyn FnMut(&str) + Send)) -> WaitLogger<'a> {
        WaitLogger { last_reason: String::new(), logged_at: Duration::ZERO, on_change }
    }

    pub(crate) fn log(&mut self, platform: &Platform, reason: String) {
        let now = platform.clock.monotonic();
        let has_changed = self.last_reason != reason;
        if has_changed {
            (self.on_change)(&reason);
        }
        if has_changed || now >= self.logged_at + WAIT_LOG_INTERVAL {
            tracing::info!("waiting: {reason}");
            (self.last_reason, self.logged_at) = (reason, now);
        }
    }
}

/// The search of an empty node for its cluster.
pub(crate) struct Discovery<'a> {
    pub(crate) platform: &'a Platform,
    pub(crate) config: &'a Config,
    pub(crate) messaging: &'a Messaging,
    pub(crate) host_id: HostId,
    /// A member of the cluster that this node belonged to before it lost its data.
    pub(crate) former_peer: Option<SocketAddr>,
}

impl Discovery<'_> {
    /// Initializes or joins a cluster, waiting indefinitely for the seeds.
    pub(crate) async fn run(
        &mut self,
        on_wait: &mut (dyn FnMut(&str) + Send),
    ) -> Result<DirectoryState, OpenError> {
        let Discovery { platform, config, messaging, host_id, .. } = *self;
        let mut wait_logger = WaitLogger::new(on_wait);
        // The member that this node would succeed, and since when it has been unreachable.
        let mut suspect: Option<(HostId, Duration)> = None;
        let mut timer = SeedTimer { timeout: config.cluster.seed_timeout, candidate_since: None };
        let mut join_backoff = JOIN_BACKOFF;
        let listen_until =
            platform.clock.monotonic() + initialization_delay(config, &messaging.addresses);
        loop {
            let seeds = self.resolve_seeds().await;
            let action = self.next_action(&seeds, &mut timer).await?;
            let (reason, delay) = match action {
                InitDecision::Initialize if self.is_replacement() => {
                    let reason = "this node is to replace a member, but no seed belongs to a \
                        cluster: list a live member in cluster.seeds";
                    (reason.to_owned(), ROUND_INTERVAL)
                }
                InitDecision::Initialize => {
                    if !self.has_no_former_peer(&seeds, listen_until, &mut wait_logger).await {
                        continue;
                    }
                    prepare_empty_directory(platform, config)?;
                    let directory =
                        init_cluster(platform, config, &messaging.addresses, Some(host_id))?;
                    let cluster_id = directory.identity.cluster_id;
                    tracing::info!(%cluster_id, "initialized a new cluster");
                    return Ok(directory);
                }
                InitDecision::Abort(reason) => return Err(OpenError::Cluster(reason)),
                InitDecision::Join { seeds, .. } => {
                    let now = platform.clock.monotonic();
                    let dead =
                        suspect.filter(|(_, since)| now >= *since + config.cluster.replace_delay);
                    match self.join_via_seeds(&seeds, dead.map(|(host, _)| host)).await {
                        Ok(response) => {
                            return init_joined_directory(platform, config, host_id, response);
                        }
                        Err(MetadataError::InvalidReplacement(reason)) => {
                            return Err(OpenError::Cluster(reason));
                        }
                        Err(
                            error @ (MetadataError::UnsupportedLevel(_)
                            | MetadataError::LegacyCluster(_)),
                        ) => {
                            return Err(OpenError::Metadata(error));
                        }
                        Err(MetadataError::PredecessorSuspected(host)) => {
                            suspect.take_if(|(previous, _)| *previous != host);
                            suspect.get_or_insert((host, now));
                            let reason = format!(
                                "member {host} is unreachable; this node takes its place unless \
                                 it returns within {:?} (cluster.replace_delay)",
                                config.cluster.replace_delay
                            );
                            (reason, SUSPECT_POLL_INTERVAL)
                        }
                        Err(error) => {
                            // The member may have been reached, so the delay starts over.
                            suspect.take_if(|_| matches!(error, MetadataError::Rejected(_)));
                            (error.to_string(), join_backoff.next_delay())
                        }
                    }
                }
                InitDecision::Wait(reason) => {
                    let unresolved = match seeds.unresolved.as_slice() {
                        [] => String::new(),
                        unresolved => format!(" (unresolved seeds: {})", unresolved.join("; ")),
                    };
                    (format!("{reason}{unresolved}"), ROUND_INTERVAL)
                }
            };
            wait_logger.log(platform, reason);
            platform.runtime.sleep(delay).await;
        }
    }

    /// Returns whether this node has listened until `listen_until`, and no cluster has tried to reach
    /// a member at its address. Otherwise it waits for either, and the caller must decide anew.
    async fn has_no_former_peer(
        &mut self,
        seeds: &Seeds,
        listen_until: Duration,
        wait_logger: &mut WaitLogger<'_>,
    ) -> bool {
        let Discovery { platform, messaging, .. } = *self;
        let admission = messaging.internode.admission();
        if let Some(claim) = admission.address_claim() {
            tracing::warn!(peer = %claim.peer, "a running cluster has a member at this address");
            self.former_peer = Some(claim.peer);
            return false;
        }
        let remaining = listen_until.saturating_sub(platform.clock.monotonic());
        if remaining.is_zero() {
            return true;
        }
        messaging.gossip.set_reported_seeds(Some(reported_seeds(seeds)));
        let reason = "listening for a cluster that had a member at this address";
        wait_logger.log(platform, reason.to_owned());
        let claimed = admission.changed().wait_until(|| admission.address_claim().is_some());
        platform.runtime.timeout(remaining, claimed).await;
        false
    }

    fn is_replacement(&self) -> bool {
        self.former_peer.is_some() || self.config.cluster.replace_address.is_some()
    }

    /// Queries the seeds, and decides what to do.
    async fn next_action(
        &self,
        seeds: &Seeds,
        timer: &mut SeedTimer,
    ) -> Result<InitDecision, OpenError> {
        let gossip = &self.messaging.gossip;
        let local = self.messaging.addresses.internode;
        if self.config.cluster.seeds.is_empty() && self.former_peer.is_none() {
            gossip.set_reported_seeds(None);
            return Ok(InitDecision::Initialize);
        }
        if !self.config.cluster.allow_initialization {
            // This node knows that a cluster has existed, so it is no evidence to the contrary.
            gossip.set_reported_seeds(None);
            let (report, _) = self.query_own_seeds(seeds).await?;
            return Ok(decide_join(&report).unwrap_or(InitDecision::Wait(WaitReason::Forbidden)));
        }
        gossip.set_reported_seeds(Some(reported_seeds(seeds)));
        if !timer.timeout.is_zero() {
            let (report, _) = self.query_own_seeds(seeds).await?;
            let now = self.platform.clock.monotonic();
            let is_seed_of = |peer: &SocketAddr| gossip.is_seed_of(peer);
            let action = decide_join(&report);
            return Ok(
                action.unwrap_or_else(|| timer.decide(local, seeds, &report, is_seed_of, now))
            );
        }
        let mut action = self.query_closure(seeds).await?;
        if let InitDecision::Wait(WaitReason::SilentSeeds(silent)) = &action
            && let Some(seed) = silent.iter().find(|seed| self.messaging.has_reached_itself(**seed))
        {
            return Ok(InitDecision::Wait(WaitReason::LeadsToThisNode { seed: *seed, local }));
        }
        let is_candidate = action == InitDecision::Initialize && !self.is_replacement();
        if is_candidate && !self.owns_advertised_address().await {
            return Ok(InitDecision::Wait(WaitReason::ForeignAddress(local)));
        }
        if is_candidate || matches!(action, InitDecision::Join { .. }) {
            // From here on, a response that this node is empty might be untrue when it arrives.
            gossip.set_reported_seeds(None);
        }
        if is_candidate && seeds.addresses != [local] {
            // Two nodes may each take itself for the lowest seed, if an address has changed. Each
            // stops responding before it asks again, so at most one of them gets all responses.
            action = self.query_closure(seeds).await?;
        }
        Ok(action)
    }

    /// Returns whether the advertised address is known to be this node's. If it is not, another
    /// node may take itself for the same seed.
    async fn owns_advertised_address(&self) -> bool {
        let local = self.messaging.addresses.internode;
        self.messaging.network.has_address(local.ip())
            || self.messaging.identify(local).await == Answer::ThisNode
    }

    /// Queries the seeds, their seeds and so on, until one of them names a cluster.
    ///
    /// Nothing is kept between calls, so an outdated address is forgotten once no node lists it.
    async fn query_closure(&self, seeds: &Seeds) -> Result<InitDecision, OpenError> {
        let local = self.messaging.addresses.internode;
        let (mut report, mut reported) = self.query_own_seeds(seeds).await?;
        if let Some(action) = decide_join(&report) {
            return Ok(action);
        }
        let mut lists = SeedLists::from([(local, reported_seeds(seeds))]);
        let mut queried: BTreeSet<SocketAddr> = seeds.addresses.iter().copied().collect();
        queried.insert(local);
        loop {
            for response in &report.responses {
                let peer = response.address;
                if response.cluster_id.is_some() {
                    return Ok(InitDecision::Wait(WaitReason::IndirectMember(peer)));
                }
                let list = reported.remove(&peer).unwrap_or_else(|| vec![UNKNOWN_SEED]);
                lists.insert(peer, list);
            }
            let mut targets = Vec::new();
            for seed in lists.values().flatten() {
                if targets.len() < SEEDS_MAX && *seed != UNKNOWN_SEED && queried.insert(*seed) {
                    targets.push(*seed);
                }
            }
            if targets.is_empty() {
                return Ok(apply_init_rule(local, seeds, &lists));
            }
            if queried.len() > CLOSURE_NODES_MAX {
                return Ok(InitDecision::Wait(WaitReason::TooManySeeds));
            }
            (report, reported) = self.query(targets).await?;
        }
    }

    async fn query_own_seeds(&self, seeds: &Seeds) -> Result<(ShadowReport, SeedLists), OpenError> {
        let (report, lists) = self.query(seeds.addresses.clone()).await?;
        // Seeds that reject this node look as if they were down. One misconfigured seed among
        // others must not stop it, even if those withhold their responses.
        let is_seed_of = |peer: &SocketAddr| self.messaging.gossip.is_seed_of(peer);
        if report.responses.is_empty() && !seeds.addresses.iter().any(is_seed_of) {
            self.messaging.check_authenticated(1)?;
        }
        Ok((report, lists))
    }

    async fn query(
        &self,
        targets: Vec<SocketAddr>,
    ) -> Result<(ShadowReport, SeedLists), OpenError> {
        let seconds = self.platform.clock.wall_micros() / 1_000_000;
        let generation = u64::try_from(seconds).unwrap_or(0).max(1);
        let round = self.messaging.gossip.shadow_round(targets, generation, SHADOW_ROUND_TIMEOUT);
        let Some(outcome) = round.await else {
            return Err(OpenError::Cluster("the node is stopping".to_owned()));
        };
        self.check_registration_not_aborted()?;
        Ok(outcome)
    }

    /// Resolves the configured seeds and adds the former peer.
    pub(crate) async fn resolve_seeds(&self) -> Seeds {
        let mut seeds = self.messaging.resolve_distinct_seeds(self.config).await;
        if let Some(peer) = self.former_peer.filter(|peer| !seeds.addresses.contains(peer)) {
            seeds.addresses.truncate(SEEDS_MAX - 1);
            seeds.addresses.push(peer);
        }
        seeds
    }

    /// Fails, and discards the host id, if an earlier run registered it and that join was aborted.
    fn check_registration_not_aborted(&self) -> Result<(), OpenError> {
        let Some(fence) = self.messaging.internode.admission().local_fence() else { return Ok(()) };
        let dir = &self.config.data_dir;
        pending_join::remove(self.platform.disk.as_ref(), dir)
            .map_err(io_error("cannot clean up", dir))?;
        Err(OpenError::Cluster(format!("{}: restart it to join with a new host id", fence.text)))
    }

    /// Sends a join request to each seed until one succeeds or reports on the predecessor. Returns
    /// the most informative error otherwise.
    async fn join_via_seeds(
        &self,
        seeds: &[SocketAddr],
        confirmed_dead: Option<HostId>,
    ) -> Result<JoinResponse, MetadataError> {
        let Discovery { platform, config, messaging, host_id, .. } = *self;
        let member = Member {
            host_id,
            internode_address: messaging.addresses.internode,
            cql_address: messaging.addresses.clients,
            data_center: config.data_center.clone(),
            rack: config.rack.clone(),
            tokens: Vec::new(),
            state: MemberState::Registered,
            feature_level: config.supported_level,
            voter: false,
            replaces: None,
            token_steps: Vec::new(),
            name: config.node_name.clone(),
        };
        let request = JoinRequest {
            member,
            tokens: (&config.cluster.tokens).into(),
            replace_address: config.cluster.replace_address.clone(),
            confirmed_dead,
            zone: config.zone.clone(),
        };
        let transport = messaging.transport();
        let mut rejection = None;
        let mut failure = None;
        for seed in seeds {
            // Such a seed would register this node, which could then only stop.
            if let Some(peer) = messaging.internode.peer(&Target { address: *seed, host_id: None })
                && is_legacy_level(peer.feature_level)
            {
                return Err(MetadataError::LegacyCluster(peer.feature_level));
            }
            match join(&platform.runtime, transport.as_ref(), *seed, &request).await {
                Err(error @ MetadataError::Rejected(_)) => rejection = Some(error),
                Err(error @ MetadataError::Join { .. }) => failure = Some(error),
                result => return result,
            }
        }
        let no_seeds = || MetadataError::Rejected("no seed belongs to the cluster".to_owned());
        Err(rejection.or(failure).unwrap_or_else(no_seeds))
    }
}

/// Returns the seed list that this node reports to its peers.
fn reported_seeds(seeds: &Seeds) -> Vec<SocketAddr> {
    let mut list = seeds.addresses.clone();
    if !seeds.unresolved.is_empty() || seeds.shared_address.is_some() {
        list.push(UNKNOWN_SEED);
    }
    list
}

/// Applies the cluster initialization rule, and names the cause if the local list is incomplete.
fn apply_init_rule(local: SocketAddr, seeds: &Seeds, lists: &SeedLists) -> InitDecision {
    let decision = decide_init(local, lists);
    if !matches!(decision, InitDecision::Wait(WaitReason::IncompleteList(_))) {
        return decision;
    }
    if !seeds.unresolved.is_empty() {
        return InitDecision::Wait(WaitReason::UnresolvedSeeds);
    }
    match seeds.shared_address {
        Some(address) => InitDecision::Wait(WaitReason::SharedAddress(address)),
        None => decision,
    }
}

/// The initialization rule of `cluster.seed_timeout`, for seeds that know of no cluster.
struct SeedTimer {
    timeout: Duration,
    /// Since when this node has been the one to initialize, without interruption.
    candidate_since: Option<Duration>,
}

impl SeedTimer {
    fn decide(
        &mut self,
        local: SocketAddr,
        seeds: &Seeds,
        report: &ShadowReport,
        is_seed_of: impl Fn(&SocketAddr) -> bool,
        now: Duration,
    ) -> InitDecision {
        let Seeds { addresses, unresolved, .. } = seeds;
        let mut peers = report.responses.iter().map(|response| &response.address).peekable();
        let is_eligible = addresses.contains(&local) || peers.peek().is_some();
        // A seed that does not list this node cannot defer to it. Others go by their addresses.
        if !is_eligible || peers.any(|peer| !is_seed_of(peer) || *peer < local) {
            self.candidate_since = None;
            return InitDecision::Wait(WaitReason::NoCluster);
        }
        let is_only_seed = *addresses == [local] && unresolved.is_empty();
        let timeout = if is_only_seed { Duration::ZERO } else { self.timeout };
        if now >= *self.candidate_since.get_or_insert(now) + timeout {
            InitDecision::Initialize
        } else {
            InitDecision::Wait(WaitReason::SeedTimeout(timeout))
        }
    }
}

/// Initializes the data directory of a node whose join request was accepted.
fn init_joined_directory(
    platform: &Platform,
    config: &Config,
    host_id: HostId,
    response: JoinResponse,
) -> Result<DirectoryState, OpenError> {
    let JoinResponse { cluster_id, epoch, member } = response;
    if cluster_id == ClusterId::NIL || member.host_id != host_id || member.tokens.is_empty() {
        let message = "malformed response to join request";
        return Err(OpenError::Cluster(message.to_owned()));
    }
    prepare_empty_directory(platform, config)?;
    let metadata = Metadata::create_joining(
        platform.disk.clone(),
        platform.clock.clone(),
        &config.data_dir.join("metadata"),
        cluster_id,
        member.host_id,
    );
    if let Some(replaced) = member.replaces {
        tracing::warn!(%replaced, "replacing a dead member");
    }
    let identity = Identity {
        cluster_id,
        host_id: member.host_id,
        tokens: member.tokens,
        ..Identity::generate(platform.random.as_ref(), config.cluster.tokens.num_tokens)
    };
    tracing::info!(%cluster_id, epoch, "registered with the cluster");
    commit_identity(platform, config, identity, metadata.map_err(OpenError::Metadata)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_gossip::SeedResponse;

    /// Returns after how many seconds `node` initializes a cluster, if it does. `lists` holds the
    /// seeds of each running node.
    fn initializes_after(node: u16, lists: &[&[u16]]) -> Option<u64> {
        let address = |node: u16| SocketAddr::from(([10, 0, 0, 1], node));
        let list = |node: u16| lists.get(usize::from(node)).copied();
        let own_seeds = list(node).unwrap().iter().copied();
        let seeds =
            Seeds { addresses: own_seeds.clone().map(address).collect(), ..Seeds::default() };
        let response = |seed| SeedResponse {
            address: address(seed),
            host: HostId::from_u128(1),
            cluster_id: None,
            in_shadow: true,
        };
        let running = own_seeds.filter(|seed| *seed != node && list(*seed).is_some());
        let report = ShadowReport {
            responses: running.map(response).collect(),
            seeds: seeds.addresses.len(),
            cluster_id: None,
            complete: false,
            known_generation: None,
            conflicts: Vec::new(),
        };
        let is_seed_of = |peer: &SocketAddr| list(peer.port()).is_some_and(|l| l.contains(&node));
        let mut timer = SeedTimer { timeout: Duration::from_secs(5), candidate_since: None };
        (0..60).find(|seconds| {
            let now = Duration::from_secs(*seconds);
            timer.decide(address(node), &seeds, &report, is_seed_of, now)
                == InitDecision::Initialize
        })
    }

    #[test]
    fn seed_timeout_selects_one_initializer() {
        let outcome = |lists: &[&[u16]]| -> Vec<_> {
            (0..).zip(lists).map(|(node, _)| initializes_after(node, lists)).collect()
        };
        assert_eq!(outcome(&[&[0, 1, 2]]), [Some(5)]);
        assert_eq!(outcome(&[&[1, 0], &[1, 0], &[1, 0]]), [Some(5), None, None]);
        assert_eq!(outcome(&[&[0], &[0, 1], &[0, 1, 2]]), [Some(0), None, None]);
        assert_eq!(outcome(&[&[1, 2], &[0, 2], &[0, 1]]), [Some(5), None, None]);
        assert_eq!(outcome(&[&[1], &[2], &[1]]), [None, Some(5), None]);
        assert_eq!(outcome(&[&[0, 1, 2], &[1, 2], &[1, 2]]), [None, Some(5), None]);
        assert_eq!(outcome(&[&[1, 0], &[0]]), [Some(5), None]);
        assert_eq!(outcome(&[&[1], &[0, 1]]), [Some(5), None]);
        assert_eq!(outcome(&[&[1]]), [None]);
    }

    #[test]
    fn unresolved_seed_blocks_initialization() {
        let address = |port| SocketAddr::from(([10, 0, 0, 1], port));
        let mut seeds = Seeds { addresses: vec![address(1), address(2)], ..Seeds::default() };
        let action = |seeds: &Seeds| {
            let lists = [(address(1), reported_seeds(seeds)), (address(2), vec![address(1)])];
            apply_init_rule(address(1), seeds, &SeedLists::from(lists))
        };
        assert_eq!(action(&seeds), InitDecision::Initialize);
        seeds.shared_address = Some(address(2));
        assert_eq!(action(&seeds), InitDecision::Wait(WaitReason::SharedAddress(address(2))));
        seeds.unresolved.push("node3: no addresses found".to_owned());
        assert_eq!(action(&seeds), InitDecision::Wait(WaitReason::UnresolvedSeeds));
    }
}
