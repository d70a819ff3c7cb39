//! A single in-memory node for statement tests.

use std::path::Path;
use std::sync::{Arc, Mutex};

use bytes::BytesMut;
use cql_lite::types::CqlType;
use cql_lite::types::frames::nullable_list_elements;
use cql_lite::types::text::to_literal;
use cql_lite::wire::frame::HEADER_BYTES;
use cql_lite::wire::{
    ProtocolVersion, QueryOptions, Response, ResponseWriter, ResultBody, Rows, decode_response,
};
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::SimRuntime;
use helenus_storage::model::PartitionKey;
use helenus_storage::model::counter::CounterId;
use helenus_storage::{Budget, Engine, Options};

use crate::source::{ViewRow, Views};
use crate::{Ask, Execution, Guardrails, Prepared, Services, Step, prepare};
use helenus_cluster::members::{FEATURE_LEVEL, Member, MemberState};
use helenus_cluster::metadata::{Applier, Metadata, Running, VOTER_PATIENCE};
use helenus_cluster::state::ClusterState;
use helenus_cluster::transport::{AllUp, NoTransport};
use helenus_common::config::Timeouts;
use helenus_common::config::{Guardrails as Limits, Threshold};
use helenus_common::error::{Error, Result};
use helenus_coordinator::{Coordinator, OwnCounterId, PartitionLocks, Timestamps};
use helenus_schema::system::rows as schema_rows;
use helenus_schema::{Change, Schema, Table};

/// 2024-01-01 00:00:00 UTC, in microseconds.
pub(super) const START_MICROS: i64 = 1_704_067_200_000_000;

struct EngineTables(Engine);

impl Applier for EngineTables {
    fn apply(&self, before: &ClusterState, after: &ClusterState, changes: &[Change]) -> Result<()> {
        let truncated_at = |table| after.truncated_at(table);
        let (before, after) = (&before.schema, &after.schema);
        for change in changes {
            match change {
                Change::PutTable(table) if before.table_by_id(table.id).is_none() => {
                    let keyspace = after.keyspace(&table.keyspace).unwrap().id;
                    self.0.create_table(table.id, keyspace, table.engine_options())?;
                }
                Change::PutTable(table) => self.0.alter_table(table.id, table.engine_options())?,
                Change::DropTable { id, .. } => self.0.drop_table(*id)?,
                Change::Truncate { table } => self.0.truncate(*table, truncated_at(*table))?,
                _ => {}
            }
        }
        Ok(())
    }
}

fn founder() -> Member {
    Member {
        host_id: [9; 16],
        internode_address: ([127, 0, 0, 1], 7000).into(),
        cql_address: ([127, 0, 0, 1], 9042).into(),
        data_center: "datacenter1".to_owned(),
        rack: "rack1".to_owned(),
        tokens: vec![0],
        state: MemberState::Normal,
        feature_level: FEATURE_LEVEL,
        voter: true,
    }
}

struct SchemaViews;

impl Views for SchemaViews {
    fn rows(
        &self,
        schema: &Schema,
        table: &Table,
        _: Option<&[PartitionKey]>,
    ) -> Result<Vec<ViewRow>> {
        Ok(schema_rows::rows(schema, &table.keyspace, &table.name, None).unwrap_or_default())
    }
}

/// What a statement answered.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) body: ResultBody,
    pub(super) warnings: Vec<String>,
}

impl Answer {
    pub(super) fn rows(&self) -> Option<&Rows> {
        match &self.body {
            ResultBody::Rows(rows) => Some(rows),
            _ => None,
        }
    }

    /// Rows as literals.
    pub(super) fn literals(&self) -> Vec<Vec<String>> {
        let Some(rows) = self.rows() else { return Vec::new() };
        let columns = rows.metadata.columns.as_deref().unwrap_or_default();
        let row = |cells: Vec<Option<&[u8]>>| {
            columns.iter().zip(cells).map(|(column, cell)| literal(&column.ty, cell)).collect()
        };
        rows.iter().map(row).collect()
    }
}

/// A cell as a literal; unlike one of CQL, a list may have nulls, as those of timestamps do.
fn literal(ty: &CqlType, cell: Option<&[u8]>) -> String {
    let (CqlType::List(element), Some(bytes)) = (ty, cell) else {
        return to_literal(ty, cell).unwrap();
    };
    let elements = nullable_list_elements(bytes).unwrap().into_iter();
    let elements: Vec<String> = elements.map(|cell| literal(element, cell)).collect();
    format!("[{}]", elements.join(", "))
}

pub(super) struct Node {
    pub(super) services: Services,
    runtime: SimRuntime,
    keyspace: Mutex<Option<String>>,
}

impl Node {
    pub(super) fn new() -> Node {
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
        let clock = Arc::new(ManualClock::new(START_MICROS));
        let runtime = SimRuntime::new(7, clock.clone());
        let shared: Arc<dyn Clock> = clock;
        let random: Arc<dyn Random> = Arc::new(SeededRandom::new(7));
        let dir = Path::new("/metadata");
        disk.create_dir_all(dir).unwrap();
        let own = founder();
        let metadata =
            Metadata::create(disk.clone(), shared.clone(), dir, [1; 16], own.clone()).unwrap();
        let options = Options::new("/engine");
        let engine = Engine::open(options, disk, shared.clone(), random.clone(), &[]).unwrap();
        let coordinator_read_size = Threshold::new(u64::MAX, 4 << 20);
        let limits = Limits { coordinator_read_size, ..Limits::default() };
        metadata.start(Running {
            runtime: Arc::new(runtime.clone()),
            random: random.clone(),
            applier: Arc::new(EngineTables(engine.clone())),
            transport: Arc::new(NoTransport),
            liveness: Arc::new(AllUp),
            own,
            timing: Default::default(),
            voter_patience: VOTER_PATIENCE,
        });
        let metadata = Arc::new(metadata);
        let timeouts = Timeouts::default();
        let coordinator = Coordinator::new(
            engine.clone(),
            metadata.clone(),
            shared.clone(),
            random.clone(),
            Arc::new(runtime.clone()),
            timeouts,
        );
        let services = Services {
            engine,
            metadata,
            coordinator: Arc::new(coordinator),
            views: Arc::new(SchemaViews),
            clock: shared.clone(),
            random,
            timestamps: Arc::new(Timestamps::new(shared, 0)),
            locks: Arc::new(PartitionLocks::new()),
            counter_id: Arc::new(OwnCounterId::new(CounterId { host: [9; 16], generation: 1 })),
            page_bytes_max: 1 << 20,
            guardrails: Guardrails::new(limits),
            address: ([127, 0, 0, 1], 7000).into(),
        };
        Node { services, runtime, keyspace: Mutex::new(None) }
    }

    /// A node with a keyspace `ks`, in use.
    pub(super) fn with_keyspace() -> Node {
        let node = Node::new();
        let statement = "CREATE KEYSPACE ks WITH replication = \
            {'class': 'SimpleStrategy', 'replication_factor': 1}";
        node.run(statement).unwrap();
        node.use_keyspace("ks");
        node
    }

    pub(super) fn use_keyspace(&self, name: &str) {
        *self.keyspace.lock().unwrap() = Some(name.to_owned());
    }

    pub(super) fn prepare(&self, cql: &str) -> Result<Arc<Prepared>> {
        let keyspace = self.keyspace.lock().unwrap().clone();
        let schema = self.services.metadata.schema();
        prepare(&schema, keyspace.as_deref(), cql, None).map(Arc::new)
    }

    pub(super) fn run(&self, cql: &str) -> Result<Answer> {
        let prepared = self.prepare(cql)?;
        self.execute(&prepared, &QueryOptions::default())
    }

    pub(super) fn execute(
        &self,
        prepared: &Arc<Prepared>,
        options: &QueryOptions<'_>,
    ) -> Result<Answer> {
        let version = ProtocolVersion::V5;
        let mut out = BytesMut::new();
        let mut writer = ResponseWriter::new(&mut out, version, 1);
        let keyspace = self.keyspace.lock().unwrap().clone();
        let ask = Ask { options, keyspace: keyspace.as_deref(), metadata_id: None, trace: None };
        self.drive(prepared, ask, &mut writer)?;
        writer.finish();
        let header = cql_lite::wire::FrameHeader::parse(&out).unwrap();
        let opcode = cql_lite::wire::frame::Opcode::from_byte(header.opcode).unwrap();
        let body = decode_response(version, header.flags, opcode, &out[HEADER_BYTES..]).unwrap();
        match body.response {
            Response::Result(result) => Ok(Answer { body: result, warnings: body.warnings }),
            other => Err(Error::server(format!("{other:?}"))),
        }
    }

    /// Runs to the end, in small steps, on one thread.
    fn drive(
        &self,
        prepared: &Arc<Prepared>,
        ask: Ask<'_>,
        writer: &mut ResponseWriter<'_>,
    ) -> Result<()> {
        let services = &self.services;
        let schema = services.metadata.schema();
        let mut execution = Execution::begin(services, &schema, prepared, ask, writer)?;
        loop {
            match execution.step(services, writer, &mut Budget::new(50))? {
                Step::Done { .. } => return Ok(()),
                Step::Yield => {}
                Step::NeedsBlocks(blocks) => execution.fetch(services, blocks)?,
                Step::Wait(waits) => {
                    execution.waited(self.runtime.block_on(1_000_000, waits).unwrap());
                }
            }
        }
    }
}
