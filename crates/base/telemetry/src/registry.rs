//! The registry of a node's metrics.
//!
//! Names start with `helenus_`, end with their unit (`_seconds`, `_bytes`) and, for counters, with
//! `_total`, by which the exporter tells them from gauges. Registering a name again with different
//! labels adds a series to its family.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::metric::{Counter, Gauge, LatencyHistogram};

/// Label names and values, in output order.
pub type Labels = Vec<(&'static str, String)>;

pub(crate) enum MetricSource {
    Counter(Labels, Arc<Counter>),
    Gauge(Labels, Arc<Gauge>),
    Histogram(Labels, Arc<LatencyHistogram>),
    Callback(Box<dyn Fn() -> Vec<(Labels, f64)> + Send + Sync>),
}

impl MetricSource {
    pub(crate) fn is_histogram(&self) -> bool {
        matches!(self, MetricSource::Histogram(..))
    }
}

pub(crate) struct Family {
    pub(crate) help: &'static str,
    pub(crate) sources: Vec<MetricSource>,
}

/// The metric families of a node, by name.
#[derive(Default)]
pub struct Registry {
    pub(crate) families: Mutex<BTreeMap<&'static str, Family>>,
}

impl std::fmt::Debug for Registry {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_set().entries(self.families.lock().keys()).finish()
    }
}

impl Registry {
    /// Creates an empty registry.
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers and returns a counter.
    pub fn counter(&self, name: &'static str, help: &'static str, labels: Labels) -> Arc<Counter> {
        debug_assert!(is_counter(name), "{name} lacks `_total`");
        let counter = Arc::new(Counter::default());
        self.add(name, help, MetricSource::Counter(labels, counter.clone()));
        counter
    }

    /// Returns the sum of the counters with this name, if there are any, without rendering all metrics.
    pub fn counter_total(&self, name: &str) -> Option<u64> {
        let families = self.families.lock();
        let values = families.get(name)?.sources.iter().map(|source| match source {
            MetricSource::Counter(_, counter) => Some(counter.get()),
            _ => None,
        });
        values.sum()
    }

    /// Registers and returns a gauge.
    pub fn gauge(&self, name: &'static str, help: &'static str, labels: Labels) -> Arc<Gauge> {
        debug_assert!(!is_counter(name), "{name} is named like a counter");
        let gauge = Arc::new(Gauge::default());
        self.add(name, help, MetricSource::Gauge(labels, gauge.clone()));
        gauge
    }

    /// Registers and returns a histogram, which is exported in seconds.
    pub fn histogram(
        &self,
        name: &'static str,
        help: &'static str,
        labels: Labels,
    ) -> Arc<LatencyHistogram> {
        let histogram = Arc::new(LatencyHistogram::default());
        self.add(name, help, MetricSource::Histogram(labels, histogram.clone()));
        histogram
    }

    /// Registers counters or gauges whose labels and values `collect` computes on each scrape.
    pub fn callback(
        &self,
        name: &'static str,
        help: &'static str,
        collect: impl Fn() -> Vec<(Labels, f64)> + Send + Sync + 'static,
    ) {
        self.add(name, help, MetricSource::Callback(Box::new(collect)));
    }

    fn add(&self, name: &'static str, help: &'static str, source: MetricSource) {
        let mut families = self.families.lock();
        let family = families.entry(name).or_insert(Family { help, sources: Vec::new() });
        debug_assert!(
            family.sources.iter().all(|other| other.is_histogram() == source.is_histogram()),
            "{name} is registered with two types"
        );
        family.sources.push(source);
    }
}

pub(crate) fn is_counter(name: &str) -> bool {
    name.ends_with("_total")
}
