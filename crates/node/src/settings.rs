//! Connects the mutable configuration keys to the services that use them.

use std::sync::Arc;

use helenus_common::config::Settings;
use helenus_storage::Engine;
use helenus_telemetry::Tracer;

use crate::config::Config;
use crate::replication::Replication;

/// Applies the mutable keys of `config`, and returns the settings through which they change.
pub(crate) fn connect(
    config: &Config,
    engine: &Engine,
    tracer: &Arc<Tracer>,
    replication: Option<&Replication>,
) -> Arc<Settings> {
    let engine = engine.clone();
    let tracer = tracer.clone();
    let streams = replication.map(|replication| replication.streams.clone());
    let hints = replication.map(|replication| replication.hints.clone());
    let apply = move |config: &Config| {
        engine.set_compaction_rate(config.compaction.throughput);
        tracer.set_probability(config.tracing.probability);
        if let Some(streams) = &streams {
            streams.set_throughput(config.cluster.stream.throughput);
        }
        if let Some(hints) = &hints {
            hints.set_window(config.cluster.hints.window);
        }
    };
    Arc::new(Settings::new(config.clone(), apply))
}
