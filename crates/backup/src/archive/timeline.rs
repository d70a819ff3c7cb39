//! One cluster's part of a repository's archive: the rounds of each node, and the metadata history.

use std::collections::{BTreeMap, BTreeSet};

use cql_lite::types::text::print_timestamp_iso;
use helenus_cluster::history::HistoryEvent;
use helenus_cluster::state::ClusterState;
use helenus_encoding as encoding;

use super::chunk::{ARCHIVE, ChunkKind, ChunkName, HISTORY, HistoryName};
use super::object;
use super::scope::Scope;
use crate::error::{BackupError, Result};
use crate::manifest::{ArchiveBase, Manifest};
use crate::store::Store;

const UNARCHIVED_LOOKBACK_MICROS: i64 = 3_600_000_000;

/// Formats a time in microseconds since the Unix epoch, rounded down to a millisecond.
pub(crate) fn format_time(micros: i64) -> String {
    print_timestamp_iso(micros.div_euclid(1000))
}

/// One object with mutations or proposals.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub(crate) key: String,
    pub(crate) bytes: u64,
    pub(crate) kind: ChunkKind,
    pub(crate) oldest: Option<i64>,
    /// Contains every partition that it writes.
    pub(crate) scope: Scope,
}

/// A round of which the repository has every chunk.
pub(crate) struct Round {
    from: i64,
    pub(crate) until: i64,
    epoch: u64,
    previous: i64,
    pub(crate) chunks: Vec<Chunk>,
}

/// The archive of one cluster.
#[derive(Default)]
pub(crate) struct Timeline {
    /// By host id, oldest first.
    pub(crate) rounds: BTreeMap<String, Vec<Round>>,
    /// The disjoint, ascending, half-open intervals that each host has archived.
    pub(super) intervals: BTreeMap<String, Vec<(i64, i64)>>,
    /// The ends of all those intervals. Only there can a moment stop being covered.
    pub(super) interval_ends: BTreeSet<i64>,
    /// By epoch and time.
    events: BTreeMap<(u64, i64), HistoryEvent>,
    /// Whether a window may include moments at which the archive may lack a batchlog entry.
    pub(crate) accepts_partial_batches: bool,
}

/// Splits a key into its directory below the cluster's, and its name.
fn split_key(key: &str) -> Option<(&str, &str)> {
    let mut components = key.rsplit('/');
    let name = components.next()?;
    Some((components.next()?, name))
}

impl Timeline {
    /// Reads the archive of the cluster with this tag, as if the `excluded` chunks did not exist.
    pub(crate) async fn load(
        store: &dyn Store,
        cluster: &str,
        excluded: &[String],
    ) -> Result<Timeline> {
        let mut parts = BTreeMap::<(String, i64), Vec<(ChunkName, Chunk)>>::new();
        for (key, bytes) in store.list(&format!("{ARCHIVE}/{cluster}")).await? {
            let Some((host, name)) = split_key(&key) else { continue };
            let Some(name) = ChunkName::parse(name) else { continue };
            if !excluded.contains(&key) {
                let round = parts.entry((host.to_owned(), name.until)).or_default();
                let ChunkName { kind, oldest, scope, .. } = name;
                let scope = scope.unwrap_or(Scope::ALL);
                round.push((name, Chunk { key, bytes, kind, oldest, scope }));
            }
        }
        let mut timeline = Timeline::default();
        for ((host, _), parts) in parts {
            let Some(mut round) = complete_round(parts) else { continue };
            let rounds = timeline.rounds.entry(host).or_default();
            // The rounds before and after a rollback describe different data, so a gap must
            // separate them.
            if rounds.last().is_some_and(|last| last.until > round.previous) {
                round.from = round.until;
                round.chunks.clear();
            }
            rounds.push(round);
        }
        timeline.compute_intervals();
        // A node uploads its events before the round that refers to them, so they are listed last.
        timeline.load_events(store, cluster).await?;
        Ok(timeline)
    }

    fn compute_intervals(&mut self) {
        self.interval_ends.clear();
        for (host, rounds) in &self.rounds {
            let intervals = merge_intervals(rounds);
            self.interval_ends.extend(intervals.iter().map(|(_, end)| *end));
            self.intervals.insert(host.clone(), intervals);
        }
    }

    /// Ignores the rounds that began after `micros`.
    pub(crate) fn discard_rounds_after(&mut self, micros: i64) {
        for rounds in self.rounds.values_mut() {
            rounds.retain(|round| round.until <= micros);
        }
        self.compute_intervals();
    }

    async fn load_events(&mut self, store: &dyn Store, cluster: &str) -> Result<()> {
        let mut objects = Vec::new();
        for key in store.list(&format!("{ARCHIVE}/{cluster}/{HISTORY}")).await?.into_keys() {
            if let Some(name) = split_key(&key).and_then(|(_, name)| HistoryName::parse(name)) {
                objects.push((name, key));
            }
        }
        // Every node uploads the same events, so most objects add nothing.
        objects.sort_by_key(|(name, _)| (name.previous_epoch, std::cmp::Reverse(name.last_epoch)));
        for (name, key) in objects {
            if self.events.contains_key(&(name.last_epoch, name.last_micros)) {
                continue;
            }
            let events = object::load(store, &key).await.and_then(|body| {
                let events = encoding::decode::<Vec<HistoryEvent>>(&body);
                events.map_err(|error| BackupError::corrupt(store.location(&key), error))
            });
            match events {
                Ok(events) => {
                    for event in events {
                        self.events.insert((event.epoch, event.wall_micros), event);
                    }
                }
                Err(error) if error.is_lost() => {
                    tracing::warn!(%error, "skipping an object of the archive");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Iterates over the events above `epoch`, except those that a rollback undid before `base`.
    fn events_above(&self, base: &ArchiveBase, epoch: u64) -> impl Iterator<Item = &HistoryEvent> {
        let first_micros = base.replay_from_micros();
        let events = self.events.range((epoch.saturating_add(1), i64::MIN)..);
        events.map(|(_, event)| event).filter(move |event| event.wall_micros >= first_micros)
    }

    /// Returns the events that follow `base` without a break.
    pub(crate) fn events_after(&self, base: &ArchiveBase) -> Vec<&HistoryEvent> {
        let mut successors = BTreeMap::<u64, &HistoryEvent>::new();
        for event in self.events_above(base, base.epoch) {
            let successor = successors.entry(event.previous_epoch.max(base.epoch)).or_insert(event);
            // After a rollback, an event has a second successor.
            if event.wall_micros < successor.wall_micros {
                *successor = event;
            }
        }
        let mut events = Vec::new();
        let mut epoch = base.epoch;
        while let Some(event) = successors.remove(&epoch) {
            epoch = event.epoch;
            events.push(event);
        }
        events
    }

    /// If an event after `epoch` is missing, returns a time at which it had not happened yet.
    pub(super) fn history_break(&self, base: &ArchiveBase, epoch: u64) -> Option<i64> {
        let mut is_broken = self.events_above(base, epoch).next().is_some();
        let is_ahead =
            |round: &Round| round.epoch > epoch && round.until >= base.replay_from_micros();
        let mut times = Vec::new();
        for rounds in self.rounds.values() {
            let Some(index) = rounds.iter().position(is_ahead) else { continue };
            is_broken = true;
            if let Some(previous) = index.checked_sub(1) {
                times.push(rounds[previous].until);
            }
        }
        is_broken.then(|| times.into_iter().min().unwrap_or(i64::MIN))
    }
}

pub(crate) fn apply_event(state: &ClusterState, event: &HistoryEvent) -> Result<ClusterState> {
    state.apply_event(event).map_err(|error| {
        BackupError::corrupt(format!("the archived metadata of epoch {}", event.epoch), error)
    })
}

/// Returns the round that consists of `parts`, unless one is missing.
fn complete_round(mut parts: Vec<(ChunkName, Chunk)>) -> Option<Round> {
    parts.sort_by_key(|(name, _)| name.part);
    let last = parts.last()?.0;
    let end = last.end?;
    let is_complete = parts.iter().zip(0..).all(|((name, _), index)| name.part == index);
    let chunks = parts.into_iter().map(|(_, chunk)| chunk).collect();
    is_complete.then_some(Round {
        from: end.from,
        until: last.until,
        epoch: end.epoch,
        previous: end.previous,
        chunks,
    })
}

fn merge_intervals(rounds: &[Round]) -> Vec<(i64, i64)> {
    let mut sorted: Vec<_> = rounds.iter().map(|round| (round.from, round.until)).collect();
    sorted.retain(|(from, until)| from < until);
    sorted.sort_unstable();
    let mut merged: Vec<(i64, i64)> = Vec::new();
    for (from, until) in sorted {
        match merged.last_mut() {
            Some((_, end)) if from <= *end => *end = until.max(*end),
            _ => merged.push((from, until)),
        }
    }
    merged
}

/// Returns the keys and sizes of the cluster's archive objects that precede `oldest`, its oldest
/// backup.
pub(crate) async fn expired_objects(
    store: &dyn Store,
    cluster: &str,
    oldest: &Manifest,
) -> Result<BTreeMap<String, u64>> {
    let first_micros = match &oldest.archive {
        Some(base) => base.replay_from_micros(),
        // Later backups need nothing from long before this one.
        None => oldest.created_at_micros.saturating_sub(UNARCHIVED_LOOKBACK_MICROS),
    };
    let mut objects = store.list(&format!("{ARCHIVE}/{cluster}")).await?;
    objects.retain(|key, _| {
        let Some((_, name)) = split_key(key) else { return false };
        // A crash leaves a temporary file, whose name extends that of its object.
        let name = name.split_inclusive(".log").next().unwrap_or(name);
        ChunkName::parse(name).is_some_and(|chunk| chunk.until < first_micros)
            || HistoryName::parse(name).is_some_and(|events| events.last_micros < first_micros)
    });
    Ok(objects)
}
