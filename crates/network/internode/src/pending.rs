//! In-flight requests, indexed by id and by deadline.
//!
//! An id combines a slot index with the slot's generation, so lookups need no hashing and late
//! responses match nothing. Deadlines are bucketed into ticks. Entries of completed requests are
//! removed lazily: when their tick expires, or when they outnumber the live ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::request::ResponseCallback;

/// A request awaiting its response.
pub(super) struct PendingRequest {
    /// `None` for liveness probes.
    pub(super) callback: Option<Arc<dyn ResponseCallback>>,
    pub(super) tag: u32,
    /// Whether the request has left the queue.
    pub(super) sent: bool,
    deadline: Duration,
}

#[derive(Default)]
struct Slot {
    generation: u32,
    request: Option<PendingRequest>,
}

/// Granularity of the deadline index.
const TICK: Duration = Duration::from_millis(16);
/// Stale deadline entries tolerated regardless of the number of in-flight requests.
const STALE_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct PendingRequests {
    slots: Vec<Slot>,
    free_slots: Vec<u32>,
    count: usize,
    deadlines: BTreeMap<u64, Vec<u64>>,
    /// Number of ids in `deadlines`.
    deadline_entries: usize,
}

fn to_tick(deadline: Duration) -> u64 {
    u64::try_from(deadline.as_nanos() / TICK.as_nanos()).unwrap_or(u64::MAX)
}

impl PendingRequests {
    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Adds a request and returns its id.
    pub(super) fn add(
        &mut self,
        callback: Option<Arc<dyn ResponseCallback>>,
        tag: u32,
        deadline: Duration,
    ) -> u64 {
        let index = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            u32::try_from(self.slots.len() - 1).unwrap_or(u32::MAX)
        });
        let mut id = u64::from(index);
        if let Some(slot) = self.slots.get_mut(index as usize) {
            id |= u64::from(slot.generation) << 32;
            slot.request = Some(PendingRequest { callback, tag, sent: false, deadline });
        }
        self.count += 1;
        if self.deadline_entries > STALE_MAX + 2 * self.count {
            self.prune_completed();
        }
        self.deadlines.entry(to_tick(deadline)).or_default().push(id);
        self.deadline_entries += 1;
        id
    }

    fn get(&mut self, id: u64) -> Option<&mut PendingRequest> {
        let slot = self.slots.get_mut(id as u32 as usize)?;
        if slot.generation == (id >> 32) as u32 { slot.request.as_mut() } else { None }
    }

    pub(super) fn mark_sent(&mut self, id: u64) {
        if let Some(request) = self.get(id) {
            request.sent = true;
        }
    }

    /// Removes and returns the request with this id, if it is still in flight.
    pub(super) fn take(&mut self, id: u64) -> Option<PendingRequest> {
        self.get(id)?;
        let index = id as u32;
        let slot = self.slots.get_mut(index as usize)?;
        // The generation wraps after 2^32 uses of a slot; a response that late could be mismatched.
        slot.generation = slot.generation.wrapping_add(1);
        self.count -= 1;
        self.free_slots.push(index);
        slot.request.take()
    }

    /// Moves requests that have expired by `now` into `out`, in tick order.
    pub(super) fn take_expired(&mut self, now: Duration, out: &mut Vec<PendingRequest>) {
        while let Some(entry) = self.deadlines.first_entry() {
            if *entry.key() > to_tick(now) {
                return;
            }
            let is_current_tick = *entry.key() == to_tick(now);
            let ids = entry.remove();
            self.deadline_entries -= ids.len();
            let mut unexpired = Vec::new();
            for id in ids {
                match self.get(id).map(|request| request.deadline) {
                    Some(deadline) if deadline <= now => out.extend(self.take(id)),
                    Some(_) => unexpired.push(id),
                    None => {}
                }
            }
            self.deadline_entries += unexpired.len();
            if !unexpired.is_empty() {
                self.deadlines.insert(to_tick(now), unexpired);
            }
            if is_current_tick {
                return;
            }
        }
    }

    pub(super) fn take_all(&mut self) -> Vec<PendingRequest> {
        let requests = std::mem::take(self);
        requests.slots.into_iter().filter_map(|slot| slot.request).collect()
    }

    fn prune_completed(&mut self) {
        let mut deadlines = std::mem::take(&mut self.deadlines);
        for ids in deadlines.values_mut() {
            ids.retain(|id| self.get(*id).is_some());
        }
        deadlines.retain(|_, ids| !ids.is_empty());
        self.deadline_entries = deadlines.values().map(Vec::len).sum();
        self.deadlines = deadlines;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn response_matches_its_request_once() {
        let mut pending = PendingRequests::default();
        let first = pending.add(None, 1, millis(100));
        let second = pending.add(None, 2, millis(100));
        assert_eq!(pending.take(first).map(|w| w.tag), Some(1));
        assert!(pending.take(first).is_none());
        let third = pending.add(None, 3, millis(100));
        assert_ne!(first, third);
        assert!(pending.take(first).is_none(), "the slot was reused");
        assert_eq!(pending.take(third).map(|w| w.tag), Some(3));
        pending.mark_sent(second);
        assert!(pending.take(second).unwrap().sent);
        assert!(pending.take(u64::MAX).is_none());
        assert_eq!(pending.len(), 0);
    }

    #[test]
    fn requests_expire_exactly_at_deadline() {
        let mut pending = PendingRequests::default();
        for (tag, deadline) in [(1, 50), (2, 10), (3, 60), (4, 51), (5, 1000)] {
            pending.add(None, tag, millis(deadline));
        }
        let mut expire_at = |now| {
            let mut out = Vec::new();
            pending.take_expired(millis(now), &mut out);
            out.iter().map(|request| request.tag).collect::<Vec<u32>>()
        };
        assert!(expire_at(9).is_empty());
        assert_eq!(expire_at(50), [2, 1]);
        assert!(expire_at(50).is_empty());
        assert_eq!(expire_at(59), [4]);
        assert_eq!(expire_at(500), [3]);
        assert!(expire_at(999).is_empty());
        assert_eq!(expire_at(5000), [5]);
        assert_eq!(pending.deadline_entries, 0);
    }

    #[test]
    fn completed_requests_are_pruned() {
        let mut pending = PendingRequests::default();
        for n in 0..1_000_000_u64 {
            let id = pending.add(None, 0, millis(10_000 + n / 100));
            if n % 100_000 != 0 {
                pending.take(id);
            }
            assert!(pending.deadline_entries <= STALE_MAX + 2 * (pending.count + 1) + 1);
        }
        assert_eq!(pending.len(), 10);
        assert!(pending.slots.len() < 20);
        let mut out = Vec::new();
        pending.take_expired(millis(100_000), &mut out);
        assert_eq!(out.len(), 10);
    }
}
