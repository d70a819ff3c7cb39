//! One cluster's part of a repository's archive: the rounds of each node, and the metadata history.

use std::collections::{BTreeMap, BTreeSet};

use cql_lite::types::text::print_timestamp_iso;
use helenus_cluster::history::HistoryEvent;
use helenus_cluster::state::ClusterState;
use helenus_platform::encoding;

use super::chunk::{ARCHIVE, ChunkKind, ChunkName, HISTORY, HistoryName, RoundEnd, TimeoutName};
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

/// Like [`format_time`], but keeps any microseconds, so that `--at` selects the same moment.
pub(crate) fn format_exact_time(micros: i64) -> String {
    match micros.rem_euclid(1000) {
        0 => format_time(micros),
        rest => format_time(micros).replace('Z', &format!("{rest:03}Z")),
    }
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
    timeouts: Vec<TimeoutName>,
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
        detail: Detail,
    ) -> Result<Timeline> {
        let mut listed = BTreeMap::<(String, i64), ListedRound>::new();
        let mut visit = |key: String, bytes: u64| {
            let Some((host, name)) = split_key(&key) else { return };
            let Some(name) = ChunkName::parse(name) else { return };
            if excluded.contains(&key) {
                return;
            }
            let round = listed.entry((host.to_owned(), name.until)).or_default();
            round.add(&name);
            if detail == Detail::Chunks {
                let ChunkName { part, kind, oldest, scope, .. } = name;
                let scope = scope.unwrap_or(Scope::ALL);
                round.chunks.push((part, Chunk { key, bytes, kind, oldest, scope }));
            }
        };
        store.scan(&format!("{ARCHIVE}/{cluster}"), &mut visit).await?;
        let mut timeline = Timeline::default();
        for ((host, until), listed) in listed {
            let Some(mut round) = listed.complete(until) else { continue };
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
            let Some((_, name)) = split_key(&key) else { continue };
            self.timeouts.extend(TimeoutName::parse(name));
            if let Some(name) = HistoryName::parse(name) {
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

    /// Returns the longest time that a write may have taken since `base`, in microseconds.
    pub(crate) fn write_timeout_micros(&self, base: &ArchiveBase) -> i64 {
        let later =
            self.timeouts.iter().filter(|name| name.since_micros >= base.replay_from_micros());
        later.map(|name| name.timeout_micros).fold(base.write_timeout_micros, i64::max)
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

    /// Names an object after `base` that was uploaded, and is not in the repository.
    pub(crate) fn describe_loss(&self, base: &ArchiveBase) -> Option<String> {
        for (host, rounds) in &self.rounds {
            let mut last_until = None;
            for round in rounds {
                // Only a complete round is continued without a gap.
                let is_continued = round.from == round.previous;
                let is_needed = round.previous >= base.replay_from_micros();
                if is_continued && is_needed && last_until < Some(round.previous) {
                    let time = format_time(round.previous);
                    return Some(format!("it lacks a chunk that node {host} uploaded at {time}"));
                }
                last_until = Some(round.until);
            }
        }
        let epoch = self.events_after(base).last().map_or(base.epoch, |event| event.epoch);
        self.history_break(base, epoch)?;
        Some(format!("its directory {HISTORY} lacks the metadata change after epoch {epoch}"))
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

/// What a [`Timeline`] keeps.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detail {
    /// The rounds have no chunks, so that the memory does not grow with the rate of writes. That
    /// suffices to compute windows.
    Rounds,
    Chunks,
}

/// The parts of a round that have been listed, in any order.
#[derive(Default)]
struct ListedRound {
    count: u64,
    /// Keeps a part that exists under two names from standing in for a missing one.
    part_sum: u128,
    /// The highest part, and its end.
    last: (u64, Option<RoundEnd>),
    /// Each after its part.
    chunks: Vec<(u64, Chunk)>,
}

impl ListedRound {
    fn add(&mut self, name: &ChunkName) {
        self.count += 1;
        self.part_sum += u128::from(name.part);
        if name.part >= self.last.0 {
            self.last = (name.part, name.end);
        }
    }

    /// Returns the round, unless a part is missing.
    fn complete(mut self, until: i64) -> Option<Round> {
        let (last_part, end) = self.last;
        let RoundEnd { from, epoch, previous } = end?;
        let expected_sum = u128::from(self.count) * u128::from(last_part) / 2;
        if last_part != self.count - 1 || self.part_sum != expected_sum {
            return None;
        }
        self.chunks.sort_by_key(|(part, _)| *part);
        let chunks = self.chunks.into_iter().map(|(_, chunk)| chunk).collect();
        Some(Round { from, until, epoch, previous, chunks })
    }
}

fn merge_intervals(rounds: &[Round]) -> Vec<(i64, i64)> {
    let mut sorted: Vec<_> = rounds.iter().map(|round| (round.from, round.until)).collect();
    sorted.retain(|(from, until)| from < until);
    sorted.sort();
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
    let mut objects = BTreeMap::new();
    let mut visit = |key: String, bytes: u64| {
        let Some((_, name)) = split_key(&key) else { return };
        // A crash leaves a temporary file, whose name extends that of its object.
        let name = name.split_inclusive(".log").next().unwrap_or(name);
        if ChunkName::parse(name).is_some_and(|chunk| chunk.until < first_micros)
            || HistoryName::parse(name).is_some_and(|events| events.last_micros < first_micros)
            || TimeoutName::parse(name).is_some_and(|timeout| timeout.since_micros < first_micros)
        {
            objects.insert(key, bytes);
        }
    };
    store.scan(&format!("{ARCHIVE}/{cluster}"), &mut visit).await?;
    Ok(objects)
}
