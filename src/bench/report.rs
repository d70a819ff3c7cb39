//! Benchmark measurements: per-second progress lines and the final summary.

use std::io::Write;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{Either, select};
use hdrhistogram::Histogram;
use serde::Serialize;

use super::driver::{Client, LoadDriver};
use super::{BenchError, BenchOptions, Phase, TICK_INTERVAL};

const SIGNIFICANT_DIGITS: u8 = 3;
/// Latencies are clamped to one hour.
const LATENCY_NANOS_MAX: u64 = 3_600_000_000_000;

/// Latencies in nanoseconds.
struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        let histogram = Histogram::new(SIGNIFICANT_DIGITS);
        Latencies(histogram.unwrap_or_else(|_| unreachable!("the precision is valid")))
    }
}

impl Latencies {
    fn record(&mut self, nanos: u64) {
        // The histogram resizes automatically.
        let _ = self.0.record(nanos.min(LATENCY_NANOS_MAX));
    }

    fn add(&mut self, other: &Latencies) {
        // Cannot fail: both histograms resize automatically.
        let _ = self.0.add(&other.0);
    }
}

/// Latencies and errors recorded by one connection.
#[derive(Default)]
pub(super) struct Recorder {
    reads: Latencies,
    writes: Latencies,
    /// Latencies since the last progress line.
    current_second: Latencies,
    errors: u64,
    first_error: Option<String>,
    /// Reads that returned no rows.
    misses: u64,
}

impl Recorder {
    pub(super) fn record_success(&mut self, is_read: bool, latency: Duration, is_miss: bool) {
        let nanos = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        let total = if is_read { &mut self.reads } else { &mut self.writes };
        total.record(nanos);
        self.current_second.record(nanos);
        self.misses += u64::from(is_read && is_miss);
    }

    pub(super) fn record_failure(&mut self, message: &str) {
        self.errors += 1;
        self.first_error.get_or_insert_with(|| message.to_string());
    }
}

/// Throughput and latency of one request type. Latencies are in microseconds.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct LatencyStats {
    pub(super) requests: u64,
    pub(super) per_second: f64,
    pub(super) mean_us: f64,
    pub(super) p50_us: f64,
    pub(super) p90_us: f64,
    pub(super) p99_us: f64,
    pub(super) p99_9_us: f64,
    pub(super) p99_99_us: f64,
    pub(super) max_us: f64,
}

/// The results of a benchmark run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Summary {
    pub(super) workload: String,
    pub(super) connections: u16,
    pub(super) in_flight: i16,
    /// The target rate. If set, latency is measured from each request's scheduled time.
    pub(super) rate: Option<u32>,
    pub(super) seconds: f64,
    pub(super) requests: u64,
    pub(super) per_second: f64,
    pub(super) errors: u64,
    pub(super) first_error: Option<String>,
    /// Reads that returned no rows.
    pub(super) misses: u64,
    pub(super) reads: Option<LatencyStats>,
    pub(super) writes: Option<LatencyStats>,
}

fn micros(nanos: u64) -> f64 {
    nanos as f64 / 1000.0
}

fn latency_stats(Latencies(histogram): &Latencies, seconds: f64) -> Option<LatencyStats> {
    let quantile_us = |quantile| micros(histogram.value_at_quantile(quantile));
    (!histogram.is_empty()).then(|| LatencyStats {
        requests: histogram.len(),
        per_second: histogram.len() as f64 / seconds,
        mean_us: histogram.mean() / 1000.0,
        p50_us: quantile_us(0.5),
        p90_us: quantile_us(0.9),
        p99_us: quantile_us(0.99),
        p99_9_us: quantile_us(0.999),
        p99_99_us: quantile_us(0.9999),
        max_us: micros(histogram.max()),
    })
}

impl Phase {
    /// Runs the phase on all connections and returns them for reuse. Calls `report_progress` once
    /// per second.
    pub(super) async fn run(
        self: &Arc<Self>,
        connections: Vec<Client>,
        report_progress: impl Fn(String),
    ) -> Result<Vec<Client>, BenchError> {
        let count = connections.len();
        let (sender, mut receiver) = helenus_platform::channel::bounded(count.max(1));
        for (index, connection) in (0..).zip(connections) {
            let phase = self.clone();
            let sender = sender.clone();
            let task = async move {
                let result = LoadDriver::new(phase, index, connection).run().await;
                drop(sender.send(result).await);
            };
            self.runtime.spawn("bench", Box::pin(task));
        }
        drop(sender);
        let mut finished = Vec::with_capacity(count);
        let mut tick = self.runtime.sleep(TICK_INTERVAL);
        while finished.len() < count {
            match select(pin!(receiver.recv()), &mut tick).await {
                Either::Left((Some(connection), _)) => finished.push(connection?),
                Either::Left((None, _)) => return Err(BenchError::TaskExited),
                Either::Right(_) => {
                    report_progress(self.progress_line());
                    tick = self.runtime.sleep(TICK_INTERVAL);
                }
            }
        }
        Ok(finished)
    }

    /// Formats the stats for the last second and resets them.
    fn progress_line(&self) -> String {
        let mut merged = Latencies::default();
        let mut errors = 0;
        for recorder in &self.recorders {
            let mut recorder = recorder.lock();
            errors += recorder.errors;
            merged.add(&std::mem::take(&mut recorder.current_second));
        }
        let seconds = self.clock.monotonic().saturating_sub(self.start).as_secs();
        let Latencies(merged) = merged;
        let millis = |nanos| micros(nanos) / 1000.0;
        format!(
            "{seconds:>5} s {:>9} requests/s   p50 {:>8.3} ms   p99 {:>8.3} ms   max {:>8.3} ms   \
             errors {errors}",
            merged.len(),
            millis(merged.value_at_quantile(0.5)),
            millis(merged.value_at_quantile(0.99)),
            millis(merged.max())
        )
    }

    /// Merges the recorders into the final summary.
    pub(super) fn summary(&self, options: &BenchOptions) -> Summary {
        let elapsed = self.clock.monotonic().saturating_sub(self.start);
        let seconds = elapsed.as_secs_f64().max(1e-9);
        let mut reads = Latencies::default();
        let mut writes = Latencies::default();
        let mut errors = 0;
        let mut misses = 0;
        let mut first_error = None;
        for recorder in &self.recorders {
            let recorder = recorder.lock();
            reads.add(&recorder.reads);
            writes.add(&recorder.writes);
            errors += recorder.errors;
            misses += recorder.misses;
            first_error = first_error.or_else(|| recorder.first_error.clone());
        }
        let reads = latency_stats(&reads, seconds);
        let writes = latency_stats(&writes, seconds);
        let request_count = |stats: &Option<LatencyStats>| stats.as_ref().map_or(0, |f| f.requests);
        let requests = request_count(&reads) + request_count(&writes);
        debug_assert!(requests <= self.issued.load(Ordering::Relaxed));
        Summary {
            workload: format!("{:?}", options.kind).to_lowercase(),
            connections: options.connections,
            in_flight: options.in_flight,
            rate: options.rate,
            seconds,
            requests,
            per_second: requests as f64 / seconds,
            errors,
            first_error,
            misses,
            reads,
            writes,
        }
    }
}

/// Prints the summary.
///
/// # Errors
///
/// Fails if standard output cannot be written.
pub(super) fn print(summary: &Summary, json: bool) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    if json {
        serde_json::to_writer_pretty(&mut out, summary)?;
        writeln!(out)
    } else {
        write_text(&mut out, summary)
    }
}

fn write_text(out: &mut dyn Write, summary: &Summary) -> std::io::Result<()> {
    writeln!(
        out,
        "{}: {} requests in {:.2} s, {:.0} requests/s, {} connections with {} in flight each",
        summary.workload,
        summary.requests,
        summary.seconds,
        summary.per_second,
        summary.connections,
        summary.in_flight
    )?;
    if let Some(rate) = summary.rate {
        writeln!(
            out,
            "target rate {rate} requests/s; latency is measured from the scheduled start time"
        )?;
    }
    writeln!(out, "errors {}, read misses {}", summary.errors, summary.misses)?;
    for (name, stats) in [("reads", &summary.reads), ("writes", &summary.writes)] {
        let Some(stats) = stats else { continue };
        writeln!(
            out,
            "{name:<7} {:>9.0}/s  mean {:.0} µs  p50 {:.0}  p90 {:.0}  p99 {:.0}  p99.9 {:.0}  \
             p99.99 {:.0}  max {:.0}",
            stats.per_second,
            stats.mean_us,
            stats.p50_us,
            stats.p90_us,
            stats.p99_us,
            stats.p99_9_us,
            stats.p99_99_us,
            stats.max_us
        )?;
    }
    Ok(())
}
