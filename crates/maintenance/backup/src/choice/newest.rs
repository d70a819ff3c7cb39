//! Finds the newest moment to which a repository can restore a cluster.

use super::{
    Backups, Choice, check_not_absent, check_selection, find_complete, no_rows, note_empty_backups,
};
use crate::archive::chunk::ChunkKind;
use crate::archive::timeline::{Round, Timeline, apply_event, format_exact_time, format_time};
use crate::archive::window::{TableWindow, Window};
use crate::error::{BackupError, Result};
use crate::manifest::absent::is_selected;
use crate::manifest::{Manifest, user_tables};
use crate::restore_plan::RestoreOptions;

/// The nodes of a cluster that fails stop archiving within this time of each other.
const FAILURE_SPREAD_MICROS: i64 = 120_000_000;

/// Chooses the newest moment of another cluster, whose `latest` backup has rows.
///
/// # Errors
///
/// Fails with the choices if the archive has a gap, or drops or truncates a selected table.
pub(super) async fn choose(
    url: &str,
    backups: &Backups<'_>,
    timeline: &Timeline,
    latest: Option<Manifest>,
    options: &RestoreOptions,
) -> Result<Choice> {
    let only = options.only.as_deref();
    let base = match latest {
        Some(latest) => complete_base(backups, timeline, latest, options).await?,
        // The first backup follows the first table at once, so the archive may have every row.
        None if has_writes_after(timeline, i64::MIN) => {
            let base = backups.find_last(|manifest| manifest.archive.is_some()).await;
            base.ok_or_else(|| no_rows(url, ""))?
        }
        None => return Err(no_rows(url, "")),
    };
    let base = open_base(backups, timeline, base, only).await?;
    let mut notes = Vec::new();
    let mut at_micros = None;
    if let Some(reach) = Reach::of(timeline, &base, only)? {
        let Window { first, last, .. } = reach.window;
        if let Some(removal) = first_removal(timeline, &base, only)?
            && removal.micros <= last
        {
            return Err(refuse_removal(&base, &removal, &reach.window));
        }
        if let Some(cause) = reach.gap(timeline) {
            let loss = base.archive.as_ref().and_then(|base| timeline.describe_loss(base));
            return Err(refuse_gap(&base, loss.as_deref().unwrap_or(cause), &reach.window));
        }
        if first <= last {
            at_micros = Some(last);
            if has_writes_from(timeline, last) {
                notes.push(format!(
                    "the archive has later writes than {}, but from too few nodes to restore them",
                    format_time(last)
                ));
            }
        } else if has_writes_after(timeline, base.created_at_micros) {
            let cause = "too few nodes have archived enough of the later time";
            return Err(refuse_gap(&base, cause, &reach.window));
        } else {
            notes.push("the archive does not reach beyond the backup".to_owned());
        }
    }
    if at_micros.is_none() {
        if !base.has_rows(None) {
            return Err(no_rows(url, "The archive has too little to restore its writes. "));
        }
        notes.extend(note_empty_backups(backups, &base));
    }
    if !base.has_rows(only) && !at_micros.is_some_and(|_| is_written_later(timeline, &base, only)) {
        check_selection(backups, &base, only).await?;
    }
    Ok(Choice { backup: base.name, at_micros, notes })
}

/// Returns `latest`, or an older backup that has the tables which it lacks and reaches past it.
async fn complete_base(
    backups: &Backups<'_>,
    timeline: &Timeline,
    latest: Manifest,
    options: &RestoreOptions,
) -> Result<Manifest> {
    let only = options.only.as_deref();
    if !latest.absent_names(only).is_empty()
        && let Some(older) = find_complete(backups, &latest, only).await
        && let Some(reach) = Reach::of(timeline, &older, only)?
        && reach.window.last >= latest.created_at_micros
    {
        return Ok(older);
    }
    check_not_absent(backups, &latest, options).await?;
    Ok(latest)
}

/// Returns `base` or, if its window has not opened, an older backup that reaches past it.
async fn open_base(
    backups: &Backups<'_>,
    timeline: &Timeline,
    base: Manifest,
    only: Option<&str>,
) -> Result<Manifest> {
    let Some(Reach { window, .. }) = Reach::of(timeline, &base, only)? else { return Ok(base) };
    if window.first <= window.last {
        return Ok(base);
    }
    let reaches_past = |older: &Manifest| {
        let Ok(Some(Reach { window, .. })) = Reach::of(timeline, older, only) else { return false };
        older.name < base.name
            && older.absent_names(only).is_empty()
            && window.last >= window.first.max(base.created_at_micros)
    };
    let older = backups.find_last(reaches_past).await;
    Ok(older.unwrap_or(base))
}

/// Fails if the window of `manifest` ends at an object that the repository has lost.
pub(crate) fn check_no_loss(timeline: &Timeline, manifest: &Manifest) -> Result<()> {
    let loss = manifest.archive.as_ref().and_then(|base| timeline.describe_loss(base));
    let Some(loss) = loss else { return Ok(()) };
    if Reach::of(timeline, manifest, None)?.and_then(|reach| reach.gap(timeline)).is_none() {
        return Ok(());
    }
    Err(BackupError::Rejected(format!(
        "backup {} is intact, but its archive has a gap: {loss}. Put that object back, or take \
         another backup",
        manifest.name
    )))
}

/// Returns whether a selected table was created after `base`, so that only the archive has its rows.
fn is_written_later(timeline: &Timeline, base: &Manifest, only: Option<&str>) -> bool {
    let windows = timeline.windows(base).ok().flatten();
    windows.iter().flat_map(|windows| windows.tables.values()).any(
        |TableWindow { table, lifetime, .. }| {
            lifetime.start > i64::MIN && is_selected(only, &table.keyspace, &table.name)
        },
    )
}

/// The moments to which a backup can restore the selected tables.
struct Reach {
    window: Window,
    /// The first moment that the archive does not cover.
    uncovered_micros: i64,
    /// Why the window cannot grow, if it is closed.
    cause: &'static str,
}

impl Reach {
    /// Returns `None` if the backup was taken without an archive.
    fn of(timeline: &Timeline, base: &Manifest, only: Option<&str>) -> Result<Option<Reach>> {
        let Some(windows) = timeline.windows(base)? else { return Ok(None) };
        let absent = base.absent_ids();
        let is_wanted = |TableWindow { table, .. }: &TableWindow| {
            is_selected(only, &table.keyspace, &table.name) && !absent.contains(table.id)
        };
        let window = windows.intersection(is_wanted);
        let closed = windows.tables.values().find(|t| is_wanted(t) && t.window.is_closed);
        Ok(Some(Reach {
            window,
            uncovered_micros: window.last.saturating_add(1).saturating_add(windows.delay_micros),
            cause: closed.map_or("a part of it is missing", |table| table.cause),
        }))
    }

    /// Returns the cause if the archive goes on after a gap, rather than ending with its cluster.
    fn gap(&self, timeline: &Timeline) -> Option<&'static str> {
        if self.window.is_closed {
            return Some(self.cause);
        }
        let end = self.uncovered_micros.max(self.window.first);
        for (host, rounds) in &timeline.rounds {
            let resumes = rounds.last().is_some_and(|round| round.until > end);
            if resumes && !timeline.has_host_archived(host, self.uncovered_micros) {
                return Some("a part of it is missing");
            }
        }
        has_writes_from(timeline, end.saturating_add(FAILURE_SPREAD_MICROS))
            .then_some("too few nodes have archived the later writes")
    }
}

/// Iterates over the earliest request times of the chunks of a round that have mutations.
fn write_times(round: &Round) -> impl Iterator<Item = i64> {
    let chunks = round.chunks.iter().filter(|chunk| chunk.kind == ChunkKind::Mutations);
    chunks.filter_map(|chunk| chunk.oldest)
}

/// Returns whether a round that ended after `micros` has a write, which may be that late.
pub(super) fn has_writes_after(timeline: &Timeline, micros: i64) -> bool {
    let mut rounds = timeline.rounds.values().flatten();
    rounds.any(|round| round.until > micros && write_times(round).next().is_some())
}

/// Returns whether the archive certainly has a write that is later than `micros`.
fn has_writes_from(timeline: &Timeline, micros: i64) -> bool {
    timeline.rounds.values().flatten().flat_map(write_times).any(|time| time > micros)
}

/// Says how far the archive can advance `base`, if it has any writes for that.
pub(super) fn describe_archive(
    timeline: &Timeline,
    base: &Manifest,
    only: Option<&str>,
) -> Result<Option<String>> {
    if !has_writes_after(timeline, base.created_at_micros) {
        return Ok(None);
    }
    let window = Reach::of(timeline, base, only)?.and_then(|reach| reach.window.format());
    let Some((_, last)) = window else { return Ok(None) };
    Ok(Some(format!(
        "the archive holds more than the backup: to include its writes, pass --at with a time up to \
         {last}"
    )))
}

/// An archived `DROP` or `TRUNCATE`.
struct Removal {
    micros: i64,
    table: String,
    verb: &'static str,
}

/// Returns the first statement after `manifest` that drops or truncates a selected table.
fn first_removal(
    timeline: &Timeline,
    manifest: &Manifest,
    only: Option<&str>,
) -> Result<Option<Removal>> {
    let Some(base) = &manifest.archive else { return Ok(None) };
    let mut state = base.state(&manifest.name)?;
    for event in timeline.events_after(base) {
        // The window ends before an event that does not apply.
        let Ok(next) = apply_event(&state, event) else { break };
        for table in user_tables(&state) {
            let verb = if next.schema.table_by_id(table.id).is_none() {
                "drops"
            } else if next.truncated_at(table.id) != state.truncated_at(table.id) {
                "truncates"
            } else {
                continue;
            };
            if is_selected(only, &table.keyspace, &table.name) {
                let table = table.qualified_name();
                return Ok(Some(Removal { micros: event.wall_micros, table, verb }));
            }
        }
        state = next;
    }
    Ok(None)
}

fn refuse_removal(base: &Manifest, removal: &Removal, window: &Window) -> BackupError {
    let Removal { micros, table, verb } = removal;
    let name = &base.name;
    let mut choices = String::new();
    let before = micros.saturating_sub(1);
    if window.contains(before) {
        let time = format_exact_time(before);
        choices += &format!("\n  --backup {name} --at {time} (just before that)");
    }
    if window.first <= window.last {
        let time = format_exact_time(window.last);
        choices += &format!("\n  --backup {name} --at {time} (the newest moment, after that)");
    }
    BackupError::Rejected(format!(
        "the archive {verb} {table} at {}. Nothing was changed. Select other tables with --only, or \
         pass one of:{choices}\n  --backup {name} (without the archive)",
        format_time(*micros)
    ))
}

fn refuse_gap(base: &Manifest, cause: &str, window: &Window) -> BackupError {
    let name = &base.name;
    let mut start = format!("backup {name}");
    let mut choices = String::new();
    if window.first <= window.last {
        start = format_time(window.last);
        let time = format_exact_time(window.last);
        choices = format!("\n  --backup {name} --at {time} (up to the gap)");
    }
    BackupError::Rejected(format!(
        "the archive has a gap after {start} ({cause}), so the later writes cannot be restored. \
         Nothing was changed. Pass one of:{choices}\n  --backup {name} (without the archive)"
    ))
}
