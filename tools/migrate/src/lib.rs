//! `helenus migrate`: copies schema and data over CQL, from Cassandra or ScyllaDB to Helenus, or
//! from Helenus back to Cassandra.
//!
//! The command is a client of both clusters. Every cell keeps its write time and expiry, and the
//! copy writes no tombstone that could shadow another write, so it commutes with the application's
//! dual writes. Counters and non-frozen lists are the exceptions; see `copy.rs`.
//! docs/migrate/move-in.md has the procedure.

mod access;
mod authentication;
mod catalog;
mod checkpoint;
mod completion;
mod copy;
mod error;
mod layout;
mod limits;
mod rehearsal;
mod scan;
mod schema;
mod session;
mod verify;

use std::convert::Infallible;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

use clap::Args;
use cql_lite::wire::Consistency;
use helenus_client::terminal::{ConnectionArgs, Host, Progress, errln, outln, parse_consistency};
use helenus_config::Secret;
use helenus_platform::clock::{Clock, RealClock};
use helenus_platform::rate_limiter::RateLimiter;
use helenus_platform::runtime::{Runtime, TokioRuntime};
use parking_lot::Mutex;

use checkpoint::{Checkpoint, Position};
pub use error::MigrateError;
use layout::Layout;
use scan::RANGES;
use schema::SchemaPlan;
use session::{Session, Side};

/// The text that follows the options in `--help`.
pub const HELP: &str = "Without a step option, creates the missing schema, copies the \
    data and builds the views. An interrupted copy resumes when the command is run again without \
    --restart. The connection options apply to the target. See docs/migrate/move-in.md \
    for the cutover \
    procedure.\n\nExamples:\n  \
    helenus migrate --from cassandra1 --check\n  \
    helenus migrate --from cassandra1 --to helenus1 --schema\n  \
    helenus migrate --from cassandra1 --to helenus1 --rate 20000 shop\n  \
    helenus migrate --from cassandra1 --to helenus1 --verify\n  \
    helenus migrate --from cassandra1 --to helenus1 --finish\n  \
    helenus migrate --from helenus1 --to cassandra1 --check";

const STEPS: &str = "Steps";
const SOURCE: &str = "Source connection options";
const PROGRESS_BAR_INTERVAL: Duration = Duration::from_millis(200);
/// The interval of progress lines if standard error is not a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(10);

type Result<T, E = MigrateError> = std::result::Result<T, E>;

/// Options for `helenus migrate`.
#[derive(Debug, Args)]
pub struct MigrateOptions {
    /// Keyspaces or tables to migrate, case-sensitive [default: all but the system keyspaces]
    #[arg(value_name = "KEYSPACE[.TABLE]")]
    names: Vec<String>,
    /// A node of the source cluster (Helenus, or Cassandra 4.0, ScyllaDB 5.2 or later)
    #[arg(long, value_name = "HOST[:PORT]")]
    from: Host,
    /// A node of the target cluster (Helenus, or Cassandra 5.0 if the source is Helenus)
    #[arg(long, value_name = "HOST[:PORT]", default_value = "127.0.0.1:9042")]
    to: Host,
    /// Number of token ranges to process in parallel
    #[arg(short, long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
    /// Maximum rows per second to scan in the source [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Consistency level of reads from the source
    #[arg(long, value_name = "LEVEL", default_value = "LOCAL_QUORUM")]
    #[arg(value_parser = parse_consistency)]
    from_consistency: Consistency,
    /// Consistency level in the target; counters and non-frozen lists are copied at ALL
    #[arg(long, value_name = "LEVEL", default_value = "LOCAL_QUORUM")]
    #[arg(value_parser = parse_consistency)]
    consistency: Consistency,
    /// File that records the progress of the copy
    #[arg(long, value_name = "FILE", default_value = "helenus-migrate.json")]
    checkpoint: PathBuf,
    /// Copy the selected tables again from the beginning
    #[arg(long, conflicts_with = "step")]
    restart: bool,
    /// Leave out the objects and options that --check reports as unsupported, instead of failing
    #[arg(long)]
    skip_unsupported: bool,
    /// Use write time 0 and the table's default TTL where the source does not expose the real ones
    #[arg(long)]
    approximate_times: bool,
    /// Confirm that both roles have the UNMASK permission on tables with masked columns
    #[arg(long)]
    unmasked: bool,
    /// Accept a target that serves anonymous clients although the source requires a login
    #[arg(long)]
    allow_weaker_authentication: bool,
    /// Report what cannot be migrated; in a Cassandra target, this uses a temporary keyspace
    #[arg(long, group = "step", help_heading = STEPS)]
    check: bool,
    /// Create the schema without views and suspend tombstone purging; run this before dual writes begin
    #[arg(long, group = "step", help_heading = STEPS)]
    schema: bool,
    /// Compare the values, write times and expiry times of both clusters
    #[arg(long, group = "step", help_heading = STEPS)]
    verify: bool,
    /// Resume tombstone purging with the source's gc_grace_seconds, and attach service levels
    #[arg(long, group = "step", help_heading = STEPS)]
    finish: bool,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    target: ConnectionArgs,
}

/// [`ConnectionArgs`] with the prefix `--from-`.
#[derive(Debug, Args)]
struct SourceArgs {
    /// Role to log in as
    #[arg(long, value_name = "ROLE", help_heading = SOURCE)]
    from_username: Option<String>,
    /// Password, which other users can see in the process list [default: prompt for it]
    #[arg(long, value_name = "PASSWORD", requires = "from_username", help_heading = SOURCE)]
    #[arg(allow_hyphen_values = true)]
    #[arg(value_parser = |text: &str| Ok::<_, Infallible>(Secret::new(text)))]
    from_password: Option<Secret>,
    /// Read the password from a file
    #[arg(long, value_name = "FILE", requires = "from_username", help_heading = SOURCE)]
    #[arg(conflicts_with = "from_password")]
    from_password_file: Option<PathBuf>,
    /// Connect with TLS, trusting the system's certificate authorities by default
    #[arg(long, help_heading = SOURCE)]
    from_tls: bool,
    /// PEM file of the certificate authorities to trust; implies --from-tls
    #[arg(long, value_name = "FILE", help_heading = SOURCE)]
    from_ca_file: Option<PathBuf>,
    /// PEM file of a client certificate; implies --from-tls
    #[arg(long, value_name = "FILE", requires = "from_key_file", help_heading = SOURCE)]
    from_cert_file: Option<PathBuf>,
    /// PEM file of the client certificate's private key
    #[arg(long, value_name = "FILE", requires = "from_cert_file", help_heading = SOURCE)]
    from_key_file: Option<PathBuf>,
}

impl SourceArgs {
    fn to_connection_args(&self) -> ConnectionArgs {
        ConnectionArgs {
            username: self.from_username.clone(),
            password: self.from_password.clone(),
            password_file: self.from_password_file.clone(),
            tls: self.from_tls,
            ca_file: self.from_ca_file.clone(),
            cert_file: self.from_cert_file.clone(),
            key_file: self.from_key_file.clone(),
        }
    }
}

/// The sessions of both clusters.
struct Sessions {
    source: Session,
    target: Session,
}

/// State shared by the workers that process one [`Layout`].
struct Job<'a> {
    layout: &'a Layout,
    migration: &'a Migration<'a>,
    rows: AtomicU64,
    /// The copied rows that consist of a row marker whose expiry is hidden.
    unknown_markers: AtomicU64,
    completed_ranges: AtomicU64,
    has_failed: AtomicBool,
    /// The progress bar, and the time of the last progress line.
    progress: Mutex<(Progress, Duration)>,
}

impl Job<'_> {
    /// Counts scanned source rows and waits for the rate limit. Returns `false` if another worker
    /// has failed.
    async fn advance(&self, rows: usize) -> bool {
        let Migration { clock, limiter, runtime, .. } = self.migration;
        let now = clock.monotonic();
        let total = self.rows.fetch_add(rows as u64, Ordering::Relaxed) + rows as u64;
        let ranges = self.completed_ranges.load(Ordering::Relaxed);
        {
            let (bar, last_line) = &mut *self.progress.lock();
            bar.update(now, total, ranges);
            if now >= *last_line + PROGRESS_LINE_INTERVAL && !io::stderr().is_terminal() {
                *last_line = now;
                errln!("{}: {total} rows, {ranges} of {RANGES} ranges", self.layout.label);
            }
        }
        limiter.consume(rows as u64, now);
        if let Some(until) = limiter.wait_until(now) {
            runtime.sleep(until.saturating_sub(now)).await;
        }
        !self.has_failed.load(Ordering::Relaxed)
    }
}

/// One run of the command.
struct Migration<'a> {
    options: &'a MigrateOptions,
    sessions: &'a Sessions,
    runtime: &'a TokioRuntime,
    clock: RealClock,
    /// The source's wall clock minus the local one.
    clock_offset_micros: i64,
    /// Counts rows instead of bytes.
    limiter: RateLimiter,
}

impl Migration<'_> {
    /// Returns the source's time in seconds since the Unix epoch.
    fn now(&self) -> i32 {
        let micros = self.clock.wall_micros().saturating_add(self.clock_offset_micros);
        i32::try_from(micros / 1_000_000).unwrap_or(i32::MAX)
    }

    /// Calls `process` for every token range, on one thread per worker, and prints a summary.
    fn for_each_range(
        &self,
        layout: &Layout,
        verb: &str,
        process: impl AsyncFn(&Job<'_>, u16) -> Result<()> + Sync,
    ) -> Result<()> {
        let start = self.clock.monotonic();
        let is_visible = io::stderr().is_terminal();
        let bar = Progress::new(is_visible, Some(RANGES.into()), start, PROGRESS_BAR_INTERVAL);
        let job = Job {
            layout,
            migration: self,
            rows: AtomicU64::new(0),
            unknown_markers: AtomicU64::new(0),
            completed_ranges: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
            progress: Mutex::new((bar, start)),
        };
        let next_range = AtomicU16::new(0);
        let first_error = Mutex::new(None);
        let work = || {
            while !job.has_failed.load(Ordering::Relaxed) {
                let range = next_range.fetch_add(1, Ordering::Relaxed);
                if range >= RANGES {
                    break;
                }
                if let Err(error) = self.runtime.block_on(process(&job, range)) {
                    first_error.lock().get_or_insert(error);
                    job.has_failed.store(true, Ordering::Relaxed);
                }
                job.completed_ranges.fetch_add(1, Ordering::Relaxed);
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..self.options.jobs {
                scope.spawn(work);
            }
        });
        let (bar, _) = job.progress.into_inner();
        let summary = bar.finish(self.clock.monotonic(), job.rows.into_inner(), verb);
        if let Some(error) = first_error.into_inner() {
            let table = layout.label.clone();
            return Err(MigrateError::Table { table, cause: Box::new(error) });
        }
        outln!("{}: {}", layout.label, summary.trim_end());
        let unknown = job.unknown_markers.into_inner();
        if unknown > 0 {
            outln!("{}: rows without values, given the default TTL: {unknown}", layout.label);
        }
        Ok(())
    }

    fn copy(&self, plan: &SchemaPlan) -> Result<()> {
        let checkpoint = Checkpoint::open(&self.options.checkpoint, plan, self.options.restart)?;
        let is_copied = |layout: &&Layout| {
            (0..RANGES).all(|range| matches!(checkpoint.position(layout, range), Position::End))
        };
        let (copied, remaining): (Vec<_>, Vec<_>) = plan.layouts().partition(is_copied);
        let file = self.options.checkpoint.display();
        if remaining.is_empty() && !copied.is_empty() {
            // An earlier run may have ended after its last row.
            if self.runtime.block_on(self.complete_schema(plan))? {
                return Ok(());
            }
            return Err(MigrateError::AlreadyCopied(self.options.checkpoint.clone()));
        }
        for layout in copied {
            outln!("{}: already copied, according to {file}", layout.label);
        }
        if remaining.iter().any(|layout| layout.needs_reconciliation()) && checkpoint.is_resumed() {
            // Writes of an interrupted run may still be queued in the target.
            self.runtime.block_on(async { self.runtime.sleep(copy::SETTLE_TIME).await });
        }
        let mut tables: Vec<_> = plan.tables.iter().collect();
        tables.retain(|table| !table.layouts.iter().all(|layout| is_copied(&layout)));
        if plan.is_to_cassandra {
            self.check_rows(&tables)?;
        }
        for table in tables {
            let target = &self.sessions.target;
            self.runtime.block_on(completion::suspend_constraints(target, &table.source))?;
        }
        for layout in remaining {
            let result = self.for_each_range(layout, "copied", async |job, range| {
                copy::copy_range(job, range, &checkpoint).await
            });
            let saved = checkpoint.save();
            result.map_err(|error| MigrateError::Resumable(Box::new(error)))?;
            saved?;
        }
        let completed = self.runtime.block_on(self.complete_schema(plan));
        completed.map_err(|error| MigrateError::Resumable(Box::new(error)))?;
        Ok(())
    }

    fn verify(&self, plan: &SchemaPlan) -> Result<()> {
        let mut total = 0;
        for layout in plan.layouts() {
            let differences = AtomicU64::new(0);
            self.for_each_range(layout, "compared", async |job, range| {
                verify::verify_range(job, range, &differences).await
            })?;
            let differences = differences.into_inner();
            if differences > 0 {
                outln!("{}: differing rows: {differences}", layout.label);
            }
            total += differences;
        }
        if total > 0 {
            return Err(MigrateError::Differences(total));
        }
        self.verify_derived(plan)?;
        outln!("No differences.");
        Ok(())
    }
}

/// Runs the step that `options` select.
///
/// # Errors
///
/// Fails if a cluster is unreachable, the target has weaker authentication, an object is
/// unsupported, or `--verify` finds a difference.
pub fn run(options: &MigrateOptions) -> Result<()> {
    let runtime = Arc::new(TokioRuntime::new(1).map_err(MigrateError::Threads)?);
    let connect = |side, host, args, consistency| {
        runtime.block_on(Session::connect(side, host, args, consistency, runtime.clone()))
    };
    let source_args = options.source.to_connection_args();
    let sessions = &Sessions {
        source: connect(Side::Source, &options.from, &source_args, options.from_consistency)?,
        target: connect(Side::Target, &options.to, &options.target, options.consistency)?,
    };
    // Loading the plan already creates a keyspace in a Cassandra target.
    let is_refused = runtime.block_on(authentication::check(options, runtime.clone()))?;
    let mut plan = runtime.block_on(SchemaPlan::load(sessions, options))?;
    let is_copy = !(options.check || options.schema || options.verify || options.finish);

    for problem in &plan.unsupported {
        outln!("unsupported: {problem}");
    }
    if options.check || options.schema || is_copy {
        for note in plan.notes.iter() {
            outln!("note: {note}");
        }
    }
    let clock = RealClock::new();
    let clock_offset_micros =
        runtime.block_on(sessions.source.wall_micros())? - clock.wall_micros();
    let limiter = RateLimiter::default();
    limiter.set_rate(options.rate.map_or(0, u64::from));
    let migration =
        Migration { options, sessions, runtime: &runtime, clock, clock_offset_micros, limiter };
    // One check names both the objects and the rows.
    let mut checked_rows = Ok(());
    if options.check && plan.is_to_cassandra {
        checked_rows = migration.check_rows(&plan.tables.iter().collect::<Vec<_>>());
    }
    if options.check || options.schema || is_copy {
        runtime.block_on(plan.require_new_tables(&sessions.target, !options.schema))?;
    }
    checked_rows?;
    if !plan.unsupported.is_empty() && !options.skip_unsupported {
        return Err(MigrateError::UnsupportedObjects(plan.unsupported.len()));
    }
    if is_refused {
        return Err(MigrateError::WeakerAuthentication);
    }
    if options.check {
        outln!("Tables that can be migrated: {}", plan.tables.len());
        return Ok(());
    }
    if options.schema || is_copy {
        plan.require_plain_targets()?;
    }
    if options.schema {
        runtime.block_on(plan.create(&sessions.target))?;
        return runtime.block_on(plan.suspend_purging(&sessions.target));
    }

    if options.verify {
        plan.require_tables()?;
        return migration.verify(&plan);
    }
    if options.finish {
        plan.require_tables()?;
        runtime.block_on(plan.load_identities(sessions))?;
        checkpoint::require_complete_copy(&options.checkpoint, &plan)?;
        runtime.block_on(plan.require_copied_rows(sessions))?;
        runtime.block_on(migration.complete_schema(&plan))?;
        runtime.block_on(plan.enable_transactions(&sessions.target))?;
        runtime.block_on(plan.resume_purging(&sessions.target))?;
        runtime.block_on(plan.create_service_levels(&sessions.target))?;
        return runtime.block_on(plan.attach_service_levels(&sessions.target));
    }
    plan.require_suspended_purging()?;
    runtime.block_on(plan.create(&sessions.target))?;
    runtime.block_on(plan.load_identities(sessions))?;
    migration.copy(&plan)?;
    outln!("The copy is complete. Tombstone purging is suspended until you run --finish.");
    if plan.is_to_cassandra {
        outln!(
            "Before that, run `nodetool repair`: Cassandra purges tombstones that a replica lacks."
        );
    }
    Ok(())
}
