//! A single in-memory node for statement tests.

use std::path::Path;
use std::sync::Arc;

use cql_lite::types::CqlType;
use cql_lite::types::serialization::nullable_list_elements;
use cql_lite::types::text::to_literal;
use cql_lite::wire::frame::HEADER_BYTES;
use cql_lite::wire::{
    DetachedResponse, ProtocolVersion, QueryOptions, Response, ResultBody, Rows, decode_response,
};
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::members::{FEATURE_LEVEL, Member, MemberState};
use helenus_cluster::metadata::{Applier, Metadata, MetadataContext};
use helenus_cluster::state::ClusterState;
use helenus_cluster::transport::{AlwaysUp, NoTransport};
use helenus_consensus::Paxos;
use helenus_coordinator::config::Timeouts;
use helenus_coordinator::read::RequestMonitor;
use helenus_coordinator::views::ViewMetrics;
use helenus_coordinator::{Coordinator, LocalCounterId, LocalServices, TimestampGenerator};
use helenus_gossip::{ClusterId, HostId};
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::SimRuntime;
use helenus_replica::{Workers, WriteWaitQueue, storage_error};
use helenus_request::context::RequestContext;
use helenus_request::dialect::Dialect;
use helenus_request::error::{Error, Result};
use helenus_request::guardrails::{GuardrailConfig, Guardrails, Threshold};
use helenus_schema::{Change, Schema, Table};
use helenus_storage::model::PartitionKey;
use helenus_storage::model::counter::CounterId;
use helenus_storage::{Budget, Engine, Options};
use parking_lot::Mutex;

use crate::virtual_table::{VirtualRow, VirtualTableProvider};
use crate::{DeferredOutput, Execution, Prepared, Request, Services, execute, prepare};

/// 2024-01-01 00:00:00 UTC, in microseconds.
pub(super) const START_MICROS: i64 = 1_704_067_200_000_000;

struct EngineApplier(Engine);

impl Applier for EngineApplier {
    fn apply(&self, before: &ClusterState, after: &ClusterState, changes: &[Change]) -> Result<()> {
        let truncated_at = |table| after.truncated_at(table);
        let (before, after) = (&before.schema, &after.schema);
        for change in changes {
            match change {
                Change::PutTable(table) if before.table_by_id(table.id).is_none() => {
                    let keyspace = after.keyspace(&table.keyspace).unwrap().id;
                    self.0
                        .create_table(table.id, keyspace, table.engine_options())
                        .map_err(storage_error)?;
                }
                Change::PutTable(table) => {
                    self.0.alter_table(table.id, table.engine_options()).map_err(storage_error)?
                }
                Change::DropTable { id, .. } => self.0.drop_table(*id).map_err(storage_error)?,
                Change::Truncate { table } => {
                    self.0.truncate(*table, truncated_at(*table)).map_err(storage_error)?
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn initial_member() -> Member {
    Member {
        host_id: HostId([9; 16]),
        internode_address: ([127, 0, 0, 1], 7000).into(),
        cql_address: ([127, 0, 0, 1], 9042).into(),
        data_center: "datacenter1".to_owned(),
        rack: "rack1".to_owned(),
        tokens: vec![0],
        state: MemberState::Normal,
        feature_level: FEATURE_LEVEL,
        voter: true,
        replaces: None,
        token_steps: Vec::new(),
        name: None,
    }
}

struct NoLiveState;

impl VirtualTableProvider for NoLiveState {
    fn rows(&self, _: &Schema, _: &Table, _: Option<&[PartitionKey]>) -> Result<Vec<VirtualRow>> {
        Ok(Vec::new())
    }
}

/// The decoded result of a statement.
#[derive(Debug)]
pub(super) struct QueryResult {
    pub(super) body: ResultBody,
    pub(super) warnings: Vec<String>,
}

impl QueryResult {
    pub(super) fn rows(&self) -> Option<&Rows> {
        match &self.body {
            ResultBody::Rows(rows) => Some(rows),
            _ => None,
        }
    }

    /// Formats the rows as CQL literals.
    pub(super) fn literals(&self) -> Vec<Vec<String>> {
        let Some(rows) = self.rows() else { return Vec::new() };
        let columns = rows.metadata.columns.as_deref().unwrap_or_default();
        let row = |cells: Vec<Option<&[u8]>>| {
            columns.iter().zip(cells).map(|(column, cell)| literal(&column.ty, cell)).collect()
        };
        rows.iter().map(row).collect()
    }
}

/// Formats a cell as a literal. Unlike in CQL, lists may contain nulls, as `WRITETIME` lists do.
fn literal(ty: &CqlType, cell: Option<&[u8]>) -> String {
    let (CqlType::List(element), Some(bytes)) = (ty, cell) else {
        return to_literal(ty, cell).unwrap();
    };
    let elements = nullable_list_elements(bytes).unwrap().into_iter();
    let elements: Vec<String> = elements.map(|cell| literal(element, cell)).collect();
    format!("[{}]", elements.join(", "))
}

pub(super) struct TestNode {
    pub(super) services: Arc<Services>,
    runtime: SimRuntime,
    keyspace: Mutex<Option<String>>,
}

impl TestNode {
    pub(super) fn new() -> TestNode {
        TestNode::with_engine(Options::new("/engine"))
    }

    pub(super) fn with_engine(options: Options) -> TestNode {
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
        let clock = Arc::new(ManualClock::new(START_MICROS));
        let runtime = SimRuntime::new(7, clock.clone());
        let shared_clock: Arc<dyn Clock> = clock;
        let random: Arc<dyn Random> = Arc::new(SeededRandom::new(7));
        let dir = Path::new("/metadata");
        disk.create_dir_all(dir).unwrap();
        let member = initial_member();
        let metadata = Metadata::create(
            disk.clone(),
            shared_clock.clone(),
            dir,
            ClusterId([1; 16]),
            member.clone(),
            &[],
        )
        .unwrap();
        let engine = Engine::open(
            options,
            disk,
            shared_clock.clone(),
            random.clone(),
            &[helenus_replica::local_tables::PAXOS.engine_table()],
        )
        .unwrap();
        let coordinator_read_size = Threshold::new(u64::MAX, 4 << 20);
        let limits = GuardrailConfig { coordinator_read_size, ..GuardrailConfig::default() };
        metadata.start(MetadataContext {
            runtime: Arc::new(runtime.clone()),
            random: random.clone(),
            applier: Arc::new(EngineApplier(engine.clone())),
            transport: Arc::new(NoTransport),
            liveness: Arc::new(AlwaysUp),
            audit: Arc::default(),
            local_member: member,
            auth: Default::default(),
            raft_timeouts: Default::default(),
            config: Default::default(),
        });
        let metadata = Arc::new(metadata);
        let timestamps = Arc::new(TimestampGenerator::new(shared_clock.clone(), 0));
        let counter_id = CounterId { host: [9; 16], generation: 1 };
        let replica = helenus_replica::LocalReplica::new(engine, metadata.clone());
        let local = LocalServices {
            write_queue: WriteWaitQueue::for_clients(
                replica.clone(),
                shared_clock.clone(),
                Arc::new(runtime.clone()),
            ),
            replica: replica.clone(),
            locator: ReplicaLocator::new(metadata.host_id(), None),
            clock: shared_clock.clone(),
            random: random.clone(),
            runtime: Arc::new(runtime.clone()),
            workers: Arc::new(Workers::new(Arc::new(runtime.clone()), shared_clock.clone(), 1, 16)),
            timestamps,
            counter_id: Arc::new(LocalCounterId::new(counter_id)),
            address: ([127, 0, 0, 1], 7000).into(),
            view_metrics: ViewMetrics::new(&Default::default()),
        };
        let coordinator = Arc::new(Coordinator::new(local.clone(), Timeouts::default(), None));
        let hash_pool = helenus_auth::HashPool::new(
            Arc::new(runtime.clone()),
            shared_clock.clone(),
            random.clone(),
            helenus_auth::password::COST_MIN,
        );
        let services = Services {
            hash_pool,
            audit: Arc::default(),
            partitions: Arc::new(helenus_request::workload::PartitionSampler::new(
                shared_clock.clone(),
            )),
            paxos: Arc::new(Paxos::open(coordinator.clone(), &local, &Default::default())),
            coordinator,
            replica: local.replica.clone(),
            metadata: local.replica.metadata().clone(),
            locator: local.locator.clone(),
            clock: local.clock.clone(),
            random: local.random.clone(),
            runtime: local.runtime.clone(),
            workers: local.workers.clone(),
            timestamps: local.timestamps.clone(),
            virtual_tables: Arc::new(NoLiveState),
            internal_clients: Default::default(),
            auth: Default::default(),
            data_center: "datacenter1".to_owned(),
            memory: helenus_platform::memory::MemoryPool::new(256 << 20),
            page_bytes_max: 1 << 20,
            guardrails: helenus_config::Live::new(Guardrails::new(limits)),
            aggregate_metrics: crate::AggregateMetrics::new(&Default::default()),
            partition_rates: crate::PartitionRates::new(&Default::default()),
        };
        TestNode { services: Arc::new(services), runtime, keyspace: Mutex::new(None) }
    }

    /// Returns a node whose current keyspace is a new keyspace `ks`.
    pub(super) fn with_keyspace() -> TestNode {
        let node = TestNode::new();
        node.create_keyspace();
        node
    }

    pub(super) fn create_keyspace(&self) {
        let statement = "CREATE KEYSPACE ks WITH replication = \
            {'class': 'SimpleStrategy', 'replication_factor': 1}";
        self.run(statement).unwrap();
        self.use_keyspace("ks");
    }

    pub(super) fn use_keyspace(&self, name: &str) {
        *self.keyspace.lock() = Some(name.to_owned());
    }

    pub(super) fn prepare(&self, cql: &str) -> Result<Arc<Prepared>> {
        let keyspace = self.keyspace.lock().clone();
        let schema = self.services.metadata.schema();
        prepare(&schema, keyspace.as_deref(), cql, Dialect::Helenus, None, &Default::default())
            .map(Arc::new)
    }

    pub(super) fn run(&self, cql: &str) -> Result<QueryResult> {
        let prepared = self.prepare(cql)?;
        self.execute(&prepared, &QueryOptions::default())
    }

    pub(super) fn execute(
        &self,
        prepared: &Arc<Prepared>,
        options: &QueryOptions<'_>,
    ) -> Result<QueryResult> {
        self.finish(self.start(prepared, options)?)
    }

    /// Runs a started statement to completion.
    pub(super) fn finish(&self, started: StartedStatement) -> Result<QueryResult> {
        let StartedStatement { execution, context, mut output } = started;
        if let Execution::Deferred(deferred) = execution {
            let services = self.services.clone();
            let complete = async move {
                deferred.complete(&services.into(), &context, &mut output).await.map(|_| output)
            };
            output = self.runtime.block_on(1_000_000, complete).unwrap()?;
        }
        let (version, (out, _)) = (ProtocolVersion::V5, output.0.finish());
        let header = cql_lite::wire::FrameHeader::parse(&out).unwrap();
        let opcode = cql_lite::wire::frame::Opcode::from_code(header.opcode).unwrap();
        let body = decode_response(version, header.flags, opcode, &out[HEADER_BYTES..]).unwrap();
        match body.response {
            Response::Result(result) => Ok(QueryResult { body: result, warnings: body.warnings }),
            other => Err(Error::server(format!("{other:?}"))),
        }
    }

    /// Starts a statement. The small work budget defers all but the shortest reads.
    pub(super) fn start(
        &self,
        prepared: &Arc<Prepared>,
        options: &QueryOptions<'_>,
    ) -> Result<StartedStatement> {
        let context = RequestContext::new(self.services.clock.wall_micros());
        self.start_with_context(prepared, options, context)
    }

    pub(super) fn start_with_context(
        &self,
        prepared: &Arc<Prepared>,
        options: &QueryOptions<'_>,
        context: RequestContext,
    ) -> Result<StartedStatement> {
        let services = &self.services;
        let (schema, keyspace) = (services.metadata.schema(), self.keyspace.lock().clone());
        let request = Request {
            services,
            schema: &schema,
            context: &context,
            meter: &context.meter(),
            identity: &helenus_request::identity::Identity::Anonymous,
            options,
            keyspace: keyspace.as_deref(),
            metadata_id: None,
        };
        let mut response = DetachedResponse::new(ProtocolVersion::V5, 1);
        let execution =
            response.with_writer(|out| execute(&request, prepared, &mut Budget::new(50), out))?;
        Ok(StartedStatement { execution, context, output: TestOutput(response) })
    }
}

/// A statement that has run as far as it can on the fast path.
pub(super) struct StartedStatement {
    pub(super) execution: Execution,
    context: RequestContext,
    output: TestOutput,
}

/// A response without memory accounting.
struct TestOutput(DetachedResponse);

impl RequestMonitor for TestOutput {
    fn take(&mut self) -> TestOutput {
        TestOutput(std::mem::replace(&mut self.0, DetachedResponse::new(ProtocolVersion::V5, 1)))
    }
}

impl DeferredOutput for TestOutput {
    fn response(&mut self) -> &mut DetachedResponse {
        &mut self.0
    }

    fn reserve(&mut self, _: usize) -> Result<()> {
        Ok(())
    }
}
