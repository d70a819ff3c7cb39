//! `helenus cdc`: prints a table's changes, publishes them to Kafka, and manages its consumers.
//!
//! The commands are clients of the cluster, built on the driver's change stream. docs/build/cdc.md is the
//! guide.
// Computing the size of the nested futures, down to those of the Kafka client, exceeds the default.
#![recursion_limit = "256"]

mod envelope;
mod error;
mod kafka;
mod pipeline;
mod rows;
mod skip;
mod snapshot;
mod source;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use helenus_client::terminal::{ConnectionArgs, Host, outln};
use helenus_driver::cdc::{ChangeLog, Lag, Start};
use helenus_platform::net::{Listener, Network, TokioNetwork};
use helenus_platform::runtime::{Runtime, TokioRuntime};
use helenus_telemetry::{Labels, Registry};
use parking_lot::Mutex;

use envelope::Envelope;
use error::BridgeError;
use kafka::{KafkaArgs, Producer};
use pipeline::{Acknowledged, Pipeline, Sink};
use rows::{RowOptions, VerificationArgs, Verifier};
use skip::SkipArgs;
use source::Nodes;

/// The text that follows the options in `--help`.
pub const HELP: &str = "The table needs WITH cdc = true. Delivery is at least once; see \
    docs/build/cdc.md for the guarantees and the JSON format.\n\nExamples:\n  \
    helenus cdc tail shop.orders\n  \
    helenus cdc kafka shop.orders --host db1,db2,db3 --brokers kafka1:9092 --snapshot\n  \
    helenus cdc kafka shop.orders --brokers kafka1:9092 --mode rows --state-dir orders-state\n  \
    helenus cdc consumers shop.orders\n  \
    helenus cdc reset shop.orders --consumer kafka";

/// The default log filter. The producer reports the errors that rskafka would log.
pub const LOG_FILTER: &str = "info,rskafka=off";

const LAG_INTERVAL: Duration = Duration::from_secs(1);

type Result<T, E = BridgeError> = std::result::Result<T, E>;

/// The subcommands of `helenus cdc`.
#[derive(Debug, Subcommand)]
pub enum CdcCommand {
    /// Print a table's changes as JSON lines, until interrupted
    Tail(TailArgs),
    /// Publish a table's changes to a Kafka topic, until interrupted
    Kafka(Box<BridgeArgs>),
    /// Show the offsets and the lag of a table's named consumers
    Consumers(ConsumersArgs),
    /// Delete a stopped consumer's offsets, so that it starts over
    Reset(ResetArgs),
}

/// Options for `helenus cdc tail`.
#[derive(Debug, Args)]
pub struct TailArgs {
    /// Store offsets under this name, and resume from them
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
    /// Where to start without stored offsets
    #[arg(long, default_value = "latest")]
    from: Origin,
    /// Print all rows first unless offsets are stored, and again after a restore or a drop
    #[arg(long, conflicts_with = "from")]
    snapshot: bool,
    #[command(flatten)]
    skips: SkipArgs,
    #[command(flatten)]
    table: TableArgs,
}

/// Options for `helenus cdc kafka`.
#[derive(Debug, Args)]
pub struct BridgeArgs {
    /// What a record holds
    #[arg(long, default_value = "changes")]
    mode: Mode,
    /// Directory in which --mode rows keeps its keys; rebuilt from the topic if it is lost
    #[arg(long, value_name = "DIR", required_if_eq("mode", "rows"))]
    #[arg(conflicts_with_all = ["from", "snapshot"])]
    state_dir: Option<PathBuf>,
    /// Name under which the offsets are stored [default: kafka, or kafka-rows for --mode rows]
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
    /// Where to start without stored offsets
    #[arg(long, default_value = "earliest")]
    from: Origin,
    /// Publish all rows first unless offsets are stored, and again after a restore or a drop
    #[arg(long, conflicts_with = "from")]
    snapshot: bool,
    /// Serve Prometheus metrics, including the lag, at this address
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    #[command(flatten)]
    verification: VerificationArgs,
    #[command(flatten)]
    skips: SkipArgs,
    #[command(flatten)]
    table: TableArgs,
    #[command(flatten)]
    kafka: KafkaArgs,
}

/// Options for `helenus cdc consumers`.
#[derive(Debug, Args)]
pub struct ConsumersArgs {
    /// Print one JSON object per consumer, with its offset in every stream
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    table: TableArgs,
}

/// Options for `helenus cdc reset`.
#[derive(Debug, Args)]
pub struct ResetArgs {
    /// Name of the consumer
    #[arg(long, value_name = "NAME")]
    consumer: String,
    #[command(flatten)]
    table: TableArgs,
}

#[derive(Debug, Args)]
struct TableArgs {
    /// The table, case-sensitive
    #[arg(value_name = "KEYSPACE.TABLE")]
    name: TableName,
    /// Nodes to connect to, separated by commas; the next one is used when one fails
    #[arg(
        long,
        value_name = "HOST[:PORT]",
        value_delimiter = ',',
        default_value = "127.0.0.1:9042"
    )]
    host: Vec<Host>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Mode {
    /// The cells that one write changed, in no particular order
    Changes,
    /// The current row under its primary key, or a tombstone, starting with the existing rows
    Rows,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Origin {
    /// The oldest retained changes
    Earliest,
    /// Changes from now on
    Latest,
}

#[derive(Clone, Debug)]
struct TableName {
    keyspace: String,
    table: String,
}

impl std::str::FromStr for TableName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (keyspace, table) = text.split_once('.').ok_or("expected KEYSPACE.TABLE")?;
        Ok(Self { keyspace: keyspace.to_owned(), table: table.to_owned() })
    }
}

/// Starts an HTTP server for `/metrics`. The binary has one for the console already.
pub type MetricsServer = fn(Box<dyn Listener>, Arc<Registry>, &Arc<dyn Runtime>);

/// Runs a `helenus cdc` command.
///
/// # Errors
///
/// Fails if no node is reachable at the start, or on an error that a retry cannot fix.
pub fn run(
    command: &CdcCommand,
    serve_metrics: MetricsServer,
) -> Result<(), impl std::error::Error + use<>> {
    let runtime = TokioRuntime::new(1).map_err(BridgeError::Threads)?;
    let runtime = Arc::new(runtime);
    let table = match command {
        CdcCommand::Tail(args) => &args.table,
        CdcCommand::Kafka(args) => &args.table,
        CdcCommand::Consumers(args) => &args.table,
        CdcCommand::Reset(args) => &args.table,
    };
    runtime.block_on(async {
        let nodes =
            Arc::new(Nodes::connect(&table.host, &table.connection, runtime.clone()).await?);
        let log = ChangeLog::new(nodes.clone(), &table.name.keyspace, &table.name.table);
        let client = Client { name: &table.name, nodes, log, runtime: runtime.clone() };
        match command {
            CdcCommand::Tail(TailArgs { consumer, from, snapshot, skips, .. }) => {
                let sink = Sink::stdout(runtime.clone());
                let pipeline = client.pipeline(consumer.as_deref(), *from, *snapshot, skips, sink);
                pipeline.await?.run().await
            }
            CdcCommand::Kafka(args) => client.bridge(args, serve_metrics).await,
            CdcCommand::Consumers(args) => client.print_consumers(args.json).await,
            CdcCommand::Reset(args) => client.reset(&args.consumer).await,
        }
    })
}

struct Client<'a> {
    name: &'a TableName,
    nodes: Arc<Nodes>,
    log: ChangeLog,
    runtime: Arc<dyn Runtime>,
}

impl Client<'_> {
    async fn pipeline<'a>(
        &'a self,
        consumer: Option<&str>,
        from: Origin,
        takes_snapshots: bool,
        skips: &'a SkipArgs,
        sink: Sink,
    ) -> Result<Pipeline<'a>> {
        let start = match from {
            Origin::Earliest => Start::Earliest,
            Origin::Latest => Start::Latest,
        };
        let stream = match consumer {
            Some(consumer) => self.log.subscribe(consumer, start).await?,
            None => self.log.read(start).await?,
        };
        tracing::info!(table = %self.log, consumer, resumed = stream.is_resumed(), "reading changes");
        if takes_snapshots && stream.is_resumed() {
            tracing::warn!(
                "resuming from stored offsets, without a snapshot; to take one, choose another \
                 --consumer or run `helenus cdc reset` first"
            );
        }
        Ok(Pipeline {
            client: self,
            stream,
            envelope: Envelope::new(self.name),
            sink,
            takes_snapshots,
            skips,
            acknowledged: Acknowledged::default(),
        })
    }

    async fn bridge(&self, args: &BridgeArgs, serve_metrics: MetricsServer) -> Result<()> {
        let default_consumer = match args.mode {
            Mode::Changes if args.state_dir.is_some() => return Err(BridgeError::StateWithoutRows),
            Mode::Changes => "kafka",
            Mode::Rows => "kafka-rows",
        };
        let consumer = args.consumer.as_deref().unwrap_or(default_consumer);
        let registry = Arc::new(Registry::new());
        let runtime = &self.runtime;
        let labels = vec![
            ("keyspace", self.name.keyspace.clone()),
            ("table", self.name.table.clone()),
            ("consumer", consumer.to_owned()),
        ];
        let producer = Producer::new(self, args, &registry, &labels)?;
        let acknowledged = Acknowledged::default();
        if let Some(address) = args.metrics {
            let listener = TokioNetwork.bind(address).await;
            let listener = listener.map_err(|error| BridgeError::Listen(address, error))?;
            export_lag(&registry, &labels, acknowledged.clone(), runtime);
            serve_metrics(listener, registry.clone(), runtime);
        }
        let skips = &args.skips;
        if let Some(state_dir) = &args.state_dir {
            let verifier = Verifier::new(&args.verification, &registry, &labels);
            let help = "1 during a resync, and while keys wait for a read from all replicas";
            let pending = registry.gauge("helenus_cdc_rows_pending", help, labels);
            let options = RowOptions { consumer, state_dir, skips, acknowledged, pending };
            return Box::pin(rows::run(self, producer, verifier, options)).await;
        }
        let sink = Sink::Kafka(Box::new(producer));
        let pipeline = self.pipeline(Some(consumer), args.from, args.snapshot, skips, sink).await?;
        Pipeline { acknowledged, ..pipeline }.run().await
    }

    async fn print_consumers(&self, json: bool) -> Result<()> {
        let checkpoints = self.log.consumers().await?;
        let names = checkpoints.iter().filter_map(|checkpoint| checkpoint.consumer());
        let width = names.chain(["Consumer"]).map(|name| name.chars().count()).max().unwrap_or(0);
        if !json {
            outln!(
                "{:width$}  {:7}  {:>12}  {:>10}  {:>9}",
                "Consumer",
                "State",
                "Offset sum",
                "Lag (rows)",
                "Lag (s)"
            );
        }
        for checkpoint in checkpoints {
            let name = checkpoint.consumer().unwrap_or_default();
            let lag = checkpoint.lag().await?;
            let state = match lag {
                Lag { is_dropped: true, .. } => "dropped",
                Lag { is_expired: true, .. } => "expired",
                _ => "ok",
            };
            let offsets = checkpoint.offsets();
            let seconds = lag.time.as_secs_f64();
            if json {
                let offsets = offsets.iter().map(|(id, &offset)| (id.to_string(), offset.into()));
                let object = serde_json::json!({
                    "consumer": name,
                    "state": state,
                    "lag_rows": lag.rows,
                    "lag_seconds": seconds,
                    "offsets": offsets.collect::<serde_json::Map<_, _>>(),
                });
                outln!("{object}");
            } else {
                let sum: i64 = offsets.values().sum();
                let seconds = if state == "ok" { format!("{seconds:.1}") } else { "-".to_owned() };
                outln!("{name:width$}  {state:7}  {sum:>12}  {:>10}  {seconds:>9}", lag.rows);
            }
        }
        Ok(())
    }

    async fn reset(&self, consumer: &str) -> Result<()> {
        let log = &self.log;
        let checkpoints = log.consumers().await?;
        if !checkpoints.iter().any(|checkpoint| checkpoint.consumer() == Some(consumer)) {
            let consumer = consumer.to_owned();
            return Err(BridgeError::UnknownConsumer { table: log.to_string(), consumer });
        }
        log.reset(consumer).await?;
        outln!("Deleted the offsets of {consumer}. If it is running, it will store them again.");
        Ok(())
    }
}

/// Measures the lag of `acknowledged` in a task of its own, so that it grows while Kafka is down.
/// The gauges are absent while it is unknown.
fn export_lag(
    registry: &Registry,
    labels: &Labels,
    acknowledged: Acknowledged,
    runtime: &Arc<dyn Runtime>,
) {
    let lag = Arc::new(Mutex::new(None));
    let gauge = |name, help, value: fn(&Lag) -> f64| {
        let lag = lag.clone();
        let labels = labels.clone();
        let collect = move || lag.lock().iter().map(|lag| (labels.clone(), value(lag))).collect();
        registry.callback(name, help, collect);
    };
    gauge("helenus_cdc_consumer_lag_rows", "Log rows that Kafka has not acknowledged", |lag| {
        lag.rows as f64
    });
    gauge(
        "helenus_cdc_consumer_lag_seconds",
        "Age of the oldest change that Kafka has not acknowledged",
        |lag| {
            if lag.is_expired { f64::INFINITY } else { lag.time.as_secs_f64() }
        },
    );
    let timer = runtime.clone();
    let measure = async move {
        loop {
            let checkpoint = acknowledged.lock().clone();
            if let Some(checkpoint) = checkpoint {
                let result = checkpoint.lag().await;
                *lag.lock() = result
                    .inspect_err(|error| tracing::warn!(%error, "cannot measure the lag"))
                    .ok();
            }
            timer.sleep(LAG_INTERVAL).await;
        }
    };
    runtime.spawn("cdc-lag", Box::pin(measure));
}
