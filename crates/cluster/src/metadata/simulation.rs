//! Deterministic simulation of a metadata group in one process. Disks lose unsynced writes, and the
//! network drops, delays and duplicates messages. Each state that a member reaches is compared with
//! the other members' states at the same epoch.

mod chaos;
mod network;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use helenus_common::{ClusterId, HostId};
use helenus_platform::clock::ManualClock;
use helenus_platform::disk::{FaultyDisk, PowerCutOptions};
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::SimRuntime;
use helenus_storage::model::TableId;

pub(crate) use self::chaos::{InjectedFault, injected_fault};
use self::network::{Network, SimTransport};
use super::*;
use crate::identity::{Identity, IdentityFile};
use helenus_schema::{KeyspaceDefinition, KeyspaceKind, KeyspaceOptions, Table, TableSource};

const DIR: &str = "/data";
const CLUSTER: ClusterId = ClusterId([7; 16]);
/// Far above what any test needs.
const POLLS_MAX: u64 = 20_000_000;

/// The state observed at each epoch, which must be identical on all members.
#[derive(Default)]
pub(super) struct History {
    states: BTreeMap<u64, Bytes>,
    pub(super) violations: Vec<String>,
}

impl History {
    /// Checks `state` against the state that other members had at the same epoch.
    pub(super) fn observe(&mut self, node: usize, state: &ClusterState) {
        let bytes = state.encode();
        let expected = self.states.entry(state.epoch).or_insert_with(|| bytes.clone());
        if *expected != bytes {
            let message = format!("member {node} diverges at epoch {}", state.epoch);
            self.violations.push(message);
        }
    }
}

/// Updates the identity file as the real applier does, and records the applied changes.
struct RecordingApplier {
    node: usize,
    identity: IdentityFile,
    history: Arc<Mutex<History>>,
    applied: Arc<Mutex<Vec<helenus_schema::Change>>>,
}

impl Applier for RecordingApplier {
    fn apply(
        &self,
        before: &ClusterState,
        after: &ClusterState,
        changes: &[helenus_schema::Change],
    ) -> Result<(), ClientError> {
        let result = self.identity.update(|identity| identity.metadata_epoch = after.epoch);
        result.map_err(|error| ClientError::server(error.to_string()))?;
        let mut history = self.history.lock();
        if after.epoch <= before.epoch {
            history.violations.push(format!("epoch {} applied twice", after.epoch));
        }
        history.observe(self.node, after);
        self.applied.lock().extend(changes.iter().cloned());
        Ok(())
    }
}

struct Machine {
    disk: FaultyDisk,
    member: Member,
    metadata: Option<Arc<Metadata>>,
    applied: Arc<Mutex<Vec<helenus_schema::Change>>>,
}

/// A simulated cluster.
pub(super) struct TestCluster {
    pub(super) random: Arc<SeededRandom>,
    clock: Arc<ManualClock>,
    pub(super) runtime: SimRuntime,
    pub(super) network: Arc<Network>,
    pub(super) history: Arc<Mutex<History>>,
    machines: Vec<Machine>,
}

pub(super) fn initial_member(number: usize) -> Member {
    Member {
        tokens: vec![0, 1 << 60, -(1 << 60)],
        state: MemberState::Normal,
        voter: true,
        ..joining_member(number)
    }
}

pub(super) fn joining_member(number: usize) -> Member {
    let byte = u8::try_from(number + 1).unwrap();
    Member {
        host_id: HostId([byte; 16]),
        internode_address: ([10, 0, 0, byte], 7000).into(),
        cql_address: ([10, 0, 0, byte], 9042).into(),
        data_center: "dc".to_owned(),
        rack: format!("r{}", number % 3),
        tokens: Vec::new(),
        state: MemberState::Registered,
        feature_level: FEATURE_LEVEL,
        voter: false,
    }
}

/// Returns a change that creates or replaces the keyspace `name`.
pub(super) fn keyspace(state: &ClusterState, name: &str) -> Change {
    Change::Schema(helenus_schema::Change::PutKeyspace(KeyspaceDefinition {
        id: state.schema.next_keyspace_id(),
        name: name.into(),
        kind: KeyspaceKind::User,
        options: KeyspaceOptions { replication: [].into(), durable_writes: true },
    }))
}

impl TestCluster {
    pub(super) fn new(seed: u64) -> TestCluster {
        let clock = Arc::new(ManualClock::new(1_700_000_000_000_000));
        let random = Arc::new(SeededRandom::new(seed));
        let runtime = SimRuntime::new(random.next_u64(), clock.clone());
        let network = Arc::new(Network::new(random.next_u64(), runtime.clone()));
        TestCluster {
            random,
            clock,
            runtime,
            network,
            history: Arc::default(),
            machines: Vec::new(),
        }
    }

    fn add_machine(&mut self, member: Member) -> usize {
        let disk = FaultyDisk::new(self.random.next_u64());
        disk.create_dir_all(&Path::new(DIR).join("metadata")).unwrap();
        disk.sync_dir(Path::new(DIR)).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        self.machines.push(Machine { disk, member, metadata: None, applied: Arc::default() });
        self.machines.len() - 1
    }

    fn identity(member: &Member, cluster_id: ClusterId) -> Identity {
        Identity {
            cluster_id,
            host_id: member.host_id,
            tokens: member.tokens.clone(),
            ..Identity::generate(&SeededRandom::new(1))
        }
    }

    /// Initializes a single-node cluster.
    pub(super) fn initialize(&mut self) -> usize {
        let node = self.add_machine(initial_member(self.machines.len()));
        let machine = &self.machines[node];
        let (disk, clock) = (Arc::new(machine.disk.clone()), self.clock.clone());
        let dir = Path::new(DIR).join("metadata");
        drop(Metadata::create(disk, clock, &dir, CLUSTER, machine.member.clone()).unwrap());
        let identity = Self::identity(&machine.member, CLUSTER);
        identity.store(&machine.disk, Path::new(DIR)).unwrap();
        self.start(node);
        node
    }

    /// Opens a machine's data directory and starts its metadata service.
    pub(super) fn start(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let disk: Arc<dyn Disk> = Arc::new(machine.disk.for_process());
        let identity = Identity::load(disk.as_ref(), Path::new(DIR)).unwrap().unwrap();
        let (cluster, host, committed) =
            (identity.cluster_id, identity.host_id, identity.metadata_epoch);
        let dir = Path::new(DIR).join("metadata");
        let opened =
            Metadata::open(disk.clone(), self.clock.clone(), &dir, cluster, host, committed);
        let metadata = match opened {
            Ok(metadata) => Arc::new(metadata),
            Err(error) => {
                let message = format!("member {node} failed to open: {error}");
                self.history.lock().violations.push(message);
                return;
            }
        };
        self.history.lock().observe(node, &metadata.state());
        let from = machine.member.internode_address;
        metadata.start(MetadataContext {
            runtime: Arc::new(self.runtime.clone()),
            random: Arc::new(SeededRandom::new(self.random.next_u64())),
            applier: Arc::new(RecordingApplier {
                node,
                identity: IdentityFile::new(disk, DIR.into(), identity),
                history: self.history.clone(),
                applied: machine.applied.clone(),
            }),
            transport: Arc::new(SimTransport { network: self.network.clone(), from }),
            liveness: self.network.clone(),
            local_member: machine.member.clone(),
            timing: RaftTimeouts::default(),
            // Short enough that voters change during faults.
            voter_demotion_timeout: Duration::from_secs(10),
        });
        self.network.connect(from, host, metadata.clone());
        machine.metadata = Some(metadata);
    }

    /// Crashes a machine by cutting its power.
    pub(super) fn crash(&mut self, node: usize) {
        self.crash_with(node, PowerCutOptions::default());
    }

    pub(super) fn crash_with(&mut self, node: usize, options: PowerCutOptions) {
        let machine = &mut self.machines[node];
        self.network.disconnect(machine.member.internode_address);
        machine.disk.power_cut(options);
        if let Some(metadata) = machine.metadata.take() {
            metadata.inner.stop();
        }
    }

    pub(super) fn restart(&mut self, node: usize) {
        self.crash(node);
        self.start(node);
    }

    pub(super) fn set_address(&mut self, node: usize, address: SocketAddr) {
        self.machines[node].member.internode_address = address;
    }

    /// Sends a join request to the member `via`.
    pub(super) fn join_as(&self, via: usize, joining_member: Member) -> Result<JoinResponse> {
        let request = self.join_request(via, joining_member);
        self.runtime.block_on(POLLS_MAX, request).unwrap()
    }

    fn join_request(
        &self,
        via: usize,
        joining_member: Member,
    ) -> impl Future<Output = Result<JoinResponse>> + Send + 'static {
        let runtime: Arc<dyn Runtime> = Arc::new(self.runtime.clone());
        let (network, from) = (self.network.clone(), joining_member.internode_address);
        let seed = self.machines[via].member.internode_address;
        async move {
            let transport = SimTransport { network, from };
            join::join(&runtime, &transport, seed, &joining_member).await
        }
    }

    /// Adds a machine and takes it through bootstrap to `Normal`.
    pub(super) fn join(&mut self, via: usize) -> Result<usize> {
        let node = self.add_machine(joining_member(self.machines.len()));
        let joined = self.join_as(via, self.machines[node].member.clone())?;
        self.finish_join(node, joined);
        let host = self.host(node);
        self.run_until(|cluster| cluster.state(node).members.get(&host).is_some());
        self.set_state(node, host, MemberState::Joining)?;
        self.set_state(node, host, MemberState::Normal)?;
        Ok(node)
    }

    /// Creates the data directory of a registered node and starts it.
    pub(super) fn finish_join(&mut self, node: usize, joined: JoinResponse) {
        let machine = &self.machines[node];
        let (disk, clock) = (Arc::new(machine.disk.clone()), self.clock.clone());
        let dir = Path::new(DIR).join("metadata");
        let host = joined.member.host_id;
        drop(Metadata::create_joining(disk, clock, &dir, joined.cluster_id, host).unwrap());
        let identity = Self::identity(&joined.member, joined.cluster_id);
        identity.store(&machine.disk, Path::new(DIR)).unwrap();
        self.start(node);
    }

    /// Joins one new machine through each member in `via`, concurrently.
    pub(super) fn join_concurrently(&mut self, via: &[usize]) -> Vec<Result<usize>> {
        let nodes: Vec<usize> =
            via.iter().map(|_| self.add_machine(joining_member(self.machines.len()))).collect();
        let request = nodes.iter().zip(via).map(|(node, via)| {
            let request = self.join_request(*via, self.machines[*node].member.clone());
            Box::pin(request) as BoxFuture<'static, Result<JoinResponse>>
        });
        let request = futures_util::future::join_all(request);
        let joined = self.runtime.block_on(POLLS_MAX, request).unwrap();
        let finish = |(node, joined): (usize, Result<JoinResponse>)| {
            joined.map(|joined| {
                self.finish_join(node, joined);
                node
            })
        };
        nodes.into_iter().zip(joined).map(finish).collect()
    }

    pub(super) fn metadata(&self, node: usize) -> Arc<Metadata> {
        self.machines[node].metadata.clone().expect("node is running")
    }

    pub(super) fn is_running(&self, node: usize) -> bool {
        self.machines[node].metadata.is_some()
    }

    pub(super) fn disk(&self, node: usize) -> &FaultyDisk {
        &self.machines[node].disk
    }

    pub(super) fn state(&self, node: usize) -> Arc<ClusterState> {
        self.metadata(node).state()
    }

    pub(super) fn change(
        &self,
        node: usize,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>, ClientError> + Send + 'static,
    ) -> Result<ChangeOutcome, ClientError> {
        let metadata = self.metadata(node);
        self.runtime.block_on(POLLS_MAX, async move { metadata.change(plan).await }).unwrap()
    }

    pub(super) fn set_state(
        &self,
        node: usize,
        host: HostId,
        state: MemberState,
    ) -> Result<ChangeOutcome> {
        let metadata = self.metadata(node);
        let transition = async move { metadata.set_member_state(host, state).await };
        self.runtime.block_on(POLLS_MAX, transition).unwrap()
    }

    /// Advances simulated time until `condition` holds.
    pub(super) fn run_until(&self, condition: impl Fn(&TestCluster) -> bool) {
        let deadline = self.clock.monotonic() + Duration::from_secs(120);
        while !condition(self) {
            assert!(
                self.clock.monotonic() < deadline,
                "timed out waiting for condition: {:?}",
                self.runtime
            );
            self.runtime.run_for(Duration::from_millis(20));
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    pub(super) fn host(&self, node: usize) -> HostId {
        self.machines[node].member.host_id
    }

    pub(super) fn address(&self, node: usize) -> SocketAddr {
        self.machines[node].member.internode_address
    }

    pub(super) fn voters(&self, node: usize) -> usize {
        self.state(node).members.raft_config().voters.len()
    }

    pub(super) fn is_voter(&self, node: usize) -> bool {
        let host = self.host(node);
        let running = self.machines.iter().filter_map(|machine| machine.metadata.as_ref());
        let newest = running.map(|metadata| metadata.state()).max_by_key(|state| state.epoch);
        newest.is_some_and(|state| state.members.raft_config().voters.contains(&host))
    }

    pub(super) fn files(&self, node: usize) -> Vec<String> {
        let entries = self.machines[node].disk.list(&Path::new(DIR).join("metadata")).unwrap();
        entries.into_iter().map(|entry| entry.name).collect()
    }

    pub(super) fn applied(&self, node: usize) -> Vec<helenus_schema::Change> {
        self.machines[node].applied.lock().clone()
    }

    pub(super) fn clear_applied(&self, node: usize) {
        self.machines[node].applied.lock().clear();
    }

    pub(super) fn create_table(&self, node: usize, keyspace: &str, name: &str) -> TableId {
        let (keyspace, name) = (keyspace.to_owned(), name.to_owned());
        let id = self.state(node).schema.next_table_id();
        let plan = move |state: &ClusterState| {
            let table = Table {
                id: state.schema.next_table_id(),
                uuid: [1; 16],
                keyspace: keyspace.clone(),
                name: name.clone(),
                partition_key: Vec::new(),
                clustering: Vec::new(),
                statics: Vec::new(),
                regulars: Vec::new(),
                options: helenus_schema::TableOptions::default(),
                dropped: BTreeMap::new(),
                next_column_id: 1,
                counter: false,
                source: TableSource::Stored,
            };
            Ok(vec![helenus_schema::Change::PutTable(Arc::new(table)).into()])
        };
        self.change(node, plan).unwrap();
        id
    }
}
