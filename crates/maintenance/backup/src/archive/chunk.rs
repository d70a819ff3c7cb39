//! The keys of archive objects. They hold everything that is needed to compute the restorable
//! windows, so that listing a repository downloads no chunk.

use helenus_platform::codec::Reader;
use helenus_storage::model::RequestStamp;
use helenus_storage::{Error, Result};

use super::scope::Scope;

/// The parent of each cluster's archive.
pub(super) const ARCHIVE: &str = "archive";
/// Beside the hosts' directories.
pub(super) const HISTORY: &str = "history";

/// The kind of the records in a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChunkKind {
    /// Stamped mutations.
    Mutations,
    /// The locks and decisions of transactions. Release 0.9 does not recognize the name.
    Proposals,
}

impl ChunkKind {
    fn suffix(self) -> &'static str {
        match self {
            ChunkKind::Mutations => ".log",
            ChunkKind::Proposals => ".proposals.log",
        }
    }
}

/// Passes each record of a chunk's body to `visit`, with its index.
pub(crate) fn for_each_record(
    body: &[u8],
    mut visit: impl FnMut(usize, &[u8]) -> Result<()>,
) -> Result<()> {
    let mut reader = Reader::new(body);
    let mut index = 0;
    while !reader.is_empty() {
        visit(index, reader.bytes_varint(body.len())?)?;
        index += 1;
    }
    Ok(())
}

/// Splits a record of [`ChunkKind::Mutations`] into its stamp and its mutation.
pub(crate) fn split_stamp(record: &[u8]) -> Result<(RequestStamp, &[u8])> {
    match RequestStamp::split(record) {
        (Some(stamp), mutation) => Ok((stamp, mutation)),
        (None, _) => Err(Error::invalid("a mutation has no request stamp")),
    }
}

/// The name of a part of one node's log. All times are in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChunkName {
    /// The time at which its round began, which identifies the round.
    pub(crate) until: i64,
    /// The index in its round.
    pub(crate) part: u64,
    pub(crate) kind: ChunkKind,
    /// The earliest request stamp in it, unless it is empty.
    pub(crate) oldest: Option<i64>,
    /// Set in the last chunk of a round.
    pub(crate) end: Option<RoundEnd>,
    /// Set in a compressed chunk of mutations. Release 0.9 does not recognize such a name.
    pub(crate) scope: Option<Scope>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RoundEnd {
    /// The round holds every mutation that the node logged from this time to just before `until`.
    pub(crate) from: i64,
    /// The epoch of the last history event that the node had applied.
    pub(crate) epoch: u64,
    /// The last earlier round that the node's data directory knew of. If the repository has a later
    /// one, the directory has been rolled back or copied.
    pub(crate) previous: i64,
}

impl ChunkName {
    pub(crate) fn key(&self, cluster: &str, host: &str) -> String {
        let ChunkName { until, part, .. } = self;
        let oldest = self.oldest.map_or_else(|| "none".to_owned(), |time| time.max(0).to_string());
        let mut key = format!("{ARCHIVE}/{cluster}/{host}/{until}-{part}-{oldest}");
        if let Some(RoundEnd { from, epoch, previous }) = self.end {
            key += &format!("-{from}-{epoch}-{previous}");
        }
        if let Some(scope) = self.scope {
            key += &format!(".{scope}");
        }
        key + self.kind.suffix()
    }

    pub(crate) fn parse(name: &str) -> Option<ChunkName> {
        let has_proposals = name.ends_with(ChunkKind::Proposals.suffix());
        let kind = if has_proposals { ChunkKind::Proposals } else { ChunkKind::Mutations };
        let stem = name.strip_suffix(kind.suffix())?;
        let (stem, scope) = match stem.split_once('.') {
            Some((stem, scope)) => (stem, Some(Scope::parse(scope)?)),
            None => (stem, None),
        };
        let fields: Vec<&str> = stem.split('-').collect();
        let [until, part, oldest, rest @ ..] = fields.as_slice() else { return None };
        let end = match rest {
            [] => None,
            [from, epoch, previous] => Some(RoundEnd {
                from: from.parse().ok()?,
                epoch: epoch.parse().ok()?,
                previous: previous.parse().ok()?,
            }),
            _ => return None,
        };
        let oldest = if *oldest == "none" { None } else { Some(oldest.parse().ok()?) };
        Some(ChunkName {
            until: until.parse().ok()?,
            part: part.parse().ok()?,
            kind,
            oldest,
            end,
            scope,
        })
    }
}

/// The name of an unbroken sequence of history events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HistoryName {
    /// The epoch of the event before the first.
    pub(super) previous_epoch: u64,
    pub(super) last_epoch: u64,
    /// The time of the last event. A cluster that has been rolled back reuses epochs.
    pub(super) last_micros: i64,
}

impl HistoryName {
    pub(crate) fn key(&self, cluster: &str) -> String {
        let HistoryName { previous_epoch, last_epoch, last_micros } = self;
        format!("{ARCHIVE}/{cluster}/{HISTORY}/{previous_epoch}-{last_epoch}-{last_micros}.events")
    }

    pub(crate) fn parse(name: &str) -> Option<HistoryName> {
        let mut fields = name.strip_suffix(".events")?.splitn(3, '-');
        Some(HistoryName {
            previous_epoch: fields.next()?.parse().ok()?,
            last_epoch: fields.next()?.parse().ok()?,
            last_micros: fields.next()?.parse().ok()?,
        })
    }
}

/// The name of an empty object, which says that a node's writes may take longer from now on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TimeoutName {
    pub(super) since_micros: i64,
    pub(super) timeout_micros: i64,
}

impl TimeoutName {
    pub(super) fn key(&self, cluster: &str) -> String {
        let TimeoutName { since_micros, timeout_micros } = self;
        format!("{ARCHIVE}/{cluster}/{HISTORY}/{since_micros}-{timeout_micros}.timeout")
    }

    pub(super) fn parse(name: &str) -> Option<TimeoutName> {
        let (since, timeout) = name.strip_suffix(".timeout")?.split_once('-')?;
        Some(TimeoutName {
            since_micros: since.parse().ok()?,
            timeout_micros: timeout.parse().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_temporary_files_are_ignored() {
        let kind = ChunkKind::Mutations;
        let first =
            ChunkName { until: 90, part: 0, kind, oldest: Some(70), end: None, scope: None };
        let end = Some(RoundEnd { from: 80, epoch: 5, previous: 85 });
        let last = ChunkName { until: 90, part: 1, kind, oldest: None, end, scope: None };
        assert_eq!(first.key("c", "h"), "archive/c/h/90-0-70.log");
        assert_eq!(last.key("c", "h"), "archive/c/h/90-1-none-80-5-85.log");
        let history = HistoryName { previous_epoch: 3, last_epoch: 5, last_micros: 80 };
        assert_eq!(history.key("c"), "archive/c/history/3-5-80.events");
        assert_eq!(ChunkName::parse("90-0-70.log"), Some(first));
        assert_eq!(ChunkName::parse("90-1-none-80-5-85.log"), Some(last));
        let proposals = ChunkName { kind: ChunkKind::Proposals, ..first };
        assert_eq!(proposals.key("c", "h"), "archive/c/h/90-0-70.proposals.log");
        assert_eq!(ChunkName::parse("90-0-70.proposals.log"), Some(proposals));
        let scoped = ChunkName { scope: Some(Scope::ALL), ..first };
        let name = format!("90-0-70.{}.log", "f".repeat(80));
        assert_eq!(scoped.key("c", "h"), format!("archive/c/h/{name}"));
        assert_eq!(ChunkName::parse(&name), Some(scoped));
        assert_eq!(ChunkName::parse("90-0-70.log.00000000000000ab.tmp"), None);
    }
}
