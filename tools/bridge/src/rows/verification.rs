//! Verification: a recurring background comparison of the table with the published keys.
//!
//! It finds the differences that have no event. A pass scans the table, which stores every row's
//! key again, and then reads the published keys that were not stored since the pass began.

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use helenus_platform::clock::{Clock, RealClock};
use helenus_telemetry::{Counter, Gauge, Labels, Registry};

use super::RowBridge;
use super::reader::Purpose;
use super::state::{Cursor, VerificationPass, VerificationPhase};
use crate::{BridgeError, Result};

/// Limits the pause after a step that was slow because it waited for Kafka or for a replica.
const PAUSE_MAX: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// How often and how fast `--mode rows` verifies the topic.
#[derive(Debug, Args)]
pub(crate) struct VerificationArgs {
    /// Pause between two background comparisons of the table with the rows in the topic
    #[arg(long, value_name = "DURATION", default_value = "1m", requires = "state_dir")]
    #[arg(value_parser = parse_interval)]
    verify_interval: Duration,
    /// Share of the bridge's time that such a comparison may take; 0 turns it off
    #[arg(long, value_name = "PERCENT", default_value = "5", requires = "state_dir")]
    #[arg(value_parser = clap::value_parser!(u32).range(..=50))]
    verify_percent: u32,
}

fn parse_interval(text: &str) -> Result<Duration, &'static str> {
    let interval = helenus_config::parse_duration(text).filter(|interval| interval.as_secs() > 0);
    interval.ok_or("expected a duration of at least 1s, such as 10m or 6h")
}

/// The pacing and the metrics of verification. Its position is in the state directory.
pub(crate) struct Verifier<'a> {
    args: &'a VerificationArgs,
    clock: RealClock,
    next_step_at: Duration,
    scanned_rows: Arc<Gauge>,
    verified_at: Arc<Gauge>,
    pub(super) records: Arc<Counter>,
}

impl<'a> Verifier<'a> {
    pub(crate) fn new(args: &'a VerificationArgs, registry: &Registry, labels: &Labels) -> Self {
        Self {
            args,
            clock: RealClock::new(),
            next_step_at: Duration::ZERO,
            scanned_rows: registry.gauge(
                "helenus_cdc_rows_verification_scanned",
                "Rows that the current verification has scanned",
                labels.clone(),
            ),
            verified_at: registry.gauge(
                "helenus_cdc_rows_verified_timestamp_seconds",
                "Unix time at which the last verification or resync ended",
                labels.clone(),
            ),
            records: registry.counter(
                "helenus_cdc_rows_verification_records_total",
                "Records that verification has published",
                labels.clone(),
            ),
        }
    }

    fn remaining_pause(&self) -> Duration {
        self.next_step_at.saturating_sub(self.clock.monotonic())
    }
}

impl RowBridge<'_> {
    /// Takes a step of verification if one is due. Returns the longest time to wait for events.
    pub(super) async fn verify(&mut self) -> Result<Duration> {
        let progress = &self.state.progress;
        self.verifier.verified_at.set(progress.verified_at);
        self.verifier.scanned_rows.set(progress.verification.as_ref().map_or(0, |pass| pass.rows));
        let Some(pass) = self.due_pass() else { return Ok(Duration::MAX) };
        if self.verifier.remaining_pause().is_zero() {
            let started_at = self.verifier.clock.monotonic();
            let pause_min = match Box::pin(self.verify_page(pass)).await {
                Ok(()) => Duration::ZERO,
                // A part of the table that cannot be read must not hold up changes to the rest.
                Err(BridgeError::ReadRows(error)) => {
                    tracing::warn!(%error, "verification cannot read the table, retrying");
                    RETRY_DELAY
                }
                Err(error) => return Err(error),
            };
            let now = self.verifier.clock.monotonic();
            let percent = self.verifier.args.verify_percent;
            let pause = (now - started_at) * (100 - percent) / percent;
            self.verifier.next_step_at = now + pause.clamp(pause_min, PAUSE_MAX);
        }
        Ok(self.verifier.remaining_pause())
    }

    /// Returns the unfinished pass, or a new one once the interval has passed.
    fn due_pass(&self) -> Option<VerificationPass> {
        let args = self.verifier.args;
        let progress = &self.state.progress;
        let has_log = self.layout.as_ref().is_some_and(|layout| layout.has_log);
        if args.verify_percent == 0 || !has_log || progress.scan.is_some() {
            return None;
        }
        if progress.verification.is_some() {
            return progress.verification.clone();
        }
        // The stored time is in the future if the clock has been set back.
        let idle_seconds = self.reader.cluster_time().abs_diff(progress.verified_at);
        (idle_seconds >= args.verify_interval.as_secs()).then(|| VerificationPass {
            start_timestamp: self.state.timestamp(),
            phase: VerificationPhase::Scan(Cursor::new()),
            rows: 0,
        })
    }

    async fn verify_page(&mut self, mut pass: VerificationPass) -> Result<()> {
        let next_phase = match &pass.phase {
            VerificationPhase::Scan(cursor) => {
                let page = self.scan(cursor, Purpose::Verification).await?;
                pass.rows += page.rows as i64;
                match page.next {
                    Some(cursor) => Some(VerificationPhase::Scan(cursor)),
                    None => Some(VerificationPhase::Sweep(Cursor::new())),
                }
            }
            VerificationPhase::Sweep(cursor) => {
                let page = self.state.keys_not_stored_since(pass.start_timestamp, cursor).await?;
                self.refresh(&page.keys, Purpose::Verification).await?;
                page.next.map(VerificationPhase::Sweep)
            }
        };
        let progress = &mut self.state.progress;
        // If the step found that Kafka has lost records, a resync has replaced the pass.
        if progress.scan.is_some() {
            return Ok(());
        }
        if next_phase.is_none() {
            progress.verified_at = self.reader.cluster_time();
            tracing::info!(table = %self.client.log, rows = pass.rows, "verification completed");
        }
        progress.verification = next_phase.map(|phase| VerificationPass { phase, ..pass });
        self.state.save_progress().await
    }
}
