//! Applies remote endpoint states in (generation, version) order and updates liveness.

use crate::Gossiper;
use crate::delta::EndpointDelta;
use crate::detector::FailureDetector;
use crate::digest::GossipDigest;
use crate::event::Event;
use crate::gossip::micros;
use crate::id::{Generation, HostId};
use crate::state::{StateKey, Status, VersionedValue};
use crate::table::{EndpointHealth, EndpointState, HeartbeatState, Liveness};

/// Relayed heartbeats needed to mark a node up; one received directly from the node suffices. A
/// single relayed heartbeat could be left over from a node that has since died.
const HEARTBEATS_TO_MARK_UP: u8 = 3;

impl Gossiper {
    /// Applies a delta received from `sender`. `hint` is the node's likely table index; the return
    /// value is the hint for the next delta.
    pub(crate) fn apply_delta(
        &mut self,
        sender: HostId,
        delta: EndpointDelta,
        hint: usize,
    ) -> usize {
        let is_direct = sender == delta.host;
        let Some(index) = self.table.find_near(delta.host, hint) else {
            self.discover(is_direct, delta);
            return hint;
        };
        if delta.host == self.local_host {
            self.apply_local_delta(&delta);
            return index + 1;
        }
        match delta.generation.cmp(&self.table.heartbeat_states[index].generation) {
            std::cmp::Ordering::Less => {}
            std::cmp::Ordering::Equal => self.apply_same_generation(index, is_direct, delta),
            std::cmp::Ordering::Greater => self.apply_new_generation(index, is_direct, delta),
        }
        index + 1
    }

    /// Returns whether a generation is too far in the future for a roughly correct clock.
    pub(crate) fn is_too_far_ahead(&self, generation: Generation) -> bool {
        let limit = self.local_generation.0.saturating_add(self.config.generation_ahead_max);
        let limit = limit.saturating_add(self.now / 1_000_000);
        generation.0 > limit && generation != Generation::REMOVED
    }

    fn apply_same_generation(&mut self, index: usize, is_direct: bool, delta: EndpointDelta) {
        let state = &mut self.table.heartbeat_states[index];
        if delta.base_version > state.version {
            return;
        }
        // Versions are unique, so a heartbeat at or below the known version cannot be new.
        let has_new_heartbeat = delta.heartbeat > state.version;
        if !delta.entries.is_empty() {
            let host = delta.host;
            let old_status = self.table.endpoints[index].status;
            let mut max_version = delta.max_version();
            for entry in delta.entries {
                let VersionedValue { version, key, .. } = entry;
                if version <= self.table.heartbeat_states[index].version {
                    continue;
                }
                if self.table.set(index, entry).is_err() {
                    // Skip the remaining entries too, to avoid a version gap.
                    max_version = version - 1;
                    break;
                }
                self.emit(Event::Changed { host, key });
            }
            let state = &mut self.table.heartbeat_states[index];
            state.version = state.version.max(max_version);
            if has_new_heartbeat && delta.heartbeat <= state.version {
                state.heartbeat = delta.heartbeat;
            }
            if self.table.endpoints[index].status != old_status {
                self.on_status_change(index);
            }
            self.check_shutdown(index);
        } else if has_new_heartbeat {
            state.heartbeat = delta.heartbeat;
            state.version = state.version.max(delta.heartbeat);
        }
        if has_new_heartbeat {
            self.on_heartbeat(index, is_direct, true);
        }
    }

    /// Builds an endpoint state from a delta that starts at version 0. Returns `None` if it is
    /// rejected.
    fn build_initial_state(
        &mut self,
        delta: EndpointDelta,
    ) -> Option<(HeartbeatState, EndpointState)> {
        if delta.base_version > 0 {
            return None;
        }
        if self.is_too_far_ahead(delta.generation) {
            self.counters.rejected_generation += 1;
            return None;
        }
        let mut endpoint = EndpointState::default();
        let mut version = 0;
        let max_version = delta.max_version();
        for entry in delta.entries {
            version = entry.version;
            endpoint.set(entry).ok()?;
        }
        debug_assert!(version <= max_version);
        // The removal generation is valid only with the `Removed` status and no other state.
        let is_valid_removal =
            endpoint.status == Some(Status::Removed) && endpoint.entries.iter().count() == 1;
        if (delta.generation == Generation::REMOVED) != (endpoint.status == Some(Status::Removed))
            || (delta.generation == Generation::REMOVED && !is_valid_removal)
        {
            return None;
        }
        let EndpointDelta { generation, heartbeat, .. } = delta;
        let state = HeartbeatState {
            generation,
            version: max_version,
            heartbeat,
            app_state_version: version,
        };
        Some((state, endpoint))
    }

    /// Adds a previously unknown node.
    fn discover(&mut self, is_direct: bool, delta: EndpointDelta) {
        let host = delta.host;
        if self.table.len() >= self.config.nodes_max {
            self.counters.rejected_node_limit += 1;
            return;
        }
        if self.quarantine.contains(host, delta.generation) {
            return;
        }
        let Some((state, endpoint)) = self.build_initial_state(delta) else { return };
        let detector = FailureDetector::new(self.active_time.now(), &self.detector_config);
        let health = EndpointHealth::new(detector, Liveness::Unknown, self.now);
        let index = self.table.insert(host, state, health, endpoint);
        self.emit(Event::Discovered(host));
        self.on_status_change(index);
        if is_direct && state.heartbeat > 0 {
            self.on_heartbeat(index, true, false);
        }
    }

    /// Replaces a known node's state with that of a newer generation.
    fn apply_new_generation(&mut self, index: usize, is_direct: bool, delta: EndpointDelta) {
        let host = delta.host;
        let Some((state, endpoint)) = self.build_initial_state(delta) else { return };
        self.table.heartbeat_states[index] = state;
        self.table.endpoints[index] = endpoint;
        if state.generation != Generation::REMOVED {
            self.emit(Event::Restarted(host));
        }
        self.on_status_change(index);
        self.check_shutdown(index);
        if state.heartbeat > 0 {
            // The downtime is not a representative heartbeat interval.
            self.on_heartbeat(index, is_direct, false);
        }
    }

    /// Replaces a node's state with the canonical removed state.
    pub(crate) fn mark_removed(&mut self, index: usize) {
        let value = Status::Removed.to_value();
        let delta = EndpointDelta {
            host: self.table.hosts[index],
            generation: Generation::REMOVED,
            base_version: 0,
            heartbeat: 0,
            entries: vec![VersionedValue { version: 1, key: StateKey::STATUS, value }],
        };
        if self.table.heartbeat_states[index].generation < Generation::REMOVED {
            self.apply_new_generation(index, false, delta);
        }
    }

    /// Updates liveness after a status change.
    fn on_status_change(&mut self, index: usize) {
        let host = self.table.hosts[index];
        let departed_status =
            self.table.endpoints[index].status.filter(|status| status.is_departed());
        let health = &mut self.table.health[index];
        match departed_status {
            Some(status) => {
                let was_up = health.liveness == Liveness::Up;
                if health.liveness != Liveness::Departed {
                    health.liveness = Liveness::Departed;
                    health.liveness_changed_at = self.now;
                }
                if was_up {
                    self.emit(Event::Down(host));
                }
                let removed = status == Status::Removed;
                self.emit(if removed { Event::Removed(host) } else { Event::Left(host) });
            }
            None if health.liveness == Liveness::Departed => {
                *health = EndpointHealth::new(health.detector, Liveness::Unknown, self.now);
            }
            None => {}
        }
        self.table.endpoints[index].view = None;
    }

    /// Marks a node down immediately if it has announced shutdown.
    fn check_shutdown(&mut self, index: usize) {
        let health = &mut self.table.health[index];
        if self.table.endpoints[index].is_shut_down && health.liveness == Liveness::Up {
            *health = EndpointHealth::new(health.detector, Liveness::Down, self.now);
            self.table.endpoints[index].view = None;
            self.emit(Event::Down(self.table.hosts[index]));
        }
    }

    /// Records that a node's heartbeat has advanced.
    fn on_heartbeat(&mut self, index: usize, is_direct: bool, sample_interval: bool) {
        if self.table.endpoints[index].is_shut_down {
            return;
        }
        let health = &mut self.table.health[index];
        let now = self.active_time.now();
        let is_up = health.liveness == Liveness::Up;
        if is_up && sample_interval {
            let silence = health.detector.silence(now);
            self.counters.silence_micros_max = self.counters.silence_micros_max.max(silence);
        }
        health.detector.report(now, is_up && sample_interval, &self.detector_config);
        if matches!(health.liveness, Liveness::Unknown | Liveness::Down) {
            health.heartbeats_while_down += 1;
            if is_direct || health.heartbeats_while_down >= HEARTBEATS_TO_MARK_UP {
                health.liveness = Liveness::Up;
                health.heartbeats_while_down = 0;
                self.table.endpoints[index].view = None;
                let host = self.table.hosts[index];
                self.emit(Event::Up(host));
            }
        }
    }

    /// Marks the sender of a SYN up if its own version is at least the one we know; an older SYN
    /// may have been sent before the node crashed. This is needed because the exchange carries no
    /// new heartbeat if peers have already relayed it.
    pub(crate) fn on_syn_contact(
        &mut self,
        host: HostId,
        generation: Generation,
        digests: &[GossipDigest],
    ) {
        let Some(index) = self.table.find(host) else { return };
        let position = digests.binary_search_by_key(&host, |digest| digest.host);
        let reported_version =
            position.ok().and_then(|position| digests.get(position)).map(|digest| digest.version);
        if reported_version >= Some(self.table.heartbeat_states[index].version) {
            self.mark_alive(host, generation);
        }
    }

    /// Marks a node up on direct evidence that this generation is alive.
    pub(crate) fn mark_alive(&mut self, host: HostId, generation: Generation) {
        let Some(index) = self.table.find(host) else { return };
        let is_unreachable =
            matches!(self.table.health[index].liveness, Liveness::Unknown | Liveness::Down);
        if is_unreachable && self.table.heartbeat_states[index].generation == generation {
            self.on_heartbeat(index, true, false);
        }
    }

    /// Convicts nodes whose phi exceeds the threshold, and counts live and unreachable peers.
    pub(crate) fn check_failures(&mut self) {
        let local = self.local_index();
        let now = self.active_time.now();
        let mut convicted = Vec::new();
        (self.live_count, self.unreachable_count) = (0, 0);
        for (index, health) in self.table.health.iter_mut().enumerate() {
            match health.liveness {
                Liveness::Up if index == local => {}
                Liveness::Up if health.detector.should_convict(now) => {
                    *health = EndpointHealth::new(health.detector, Liveness::Down, self.now);
                    self.unreachable_count += 1;
                    convicted.push(index);
                }
                Liveness::Up => self.live_count += 1,
                Liveness::Down | Liveness::Unknown => self.unreachable_count += 1,
                Liveness::Departed => {}
            }
        }
        for index in convicted {
            self.counters.convictions += 1;
            self.table.endpoints[index].view = None;
            self.emit(Event::Down(self.table.hosts[index]));
        }
    }

    /// Evicts and quarantines departed nodes past their retention, and joining nodes that have been
    /// down too long.
    pub(crate) fn sweep(&mut self) {
        self.quarantine.sweep(self.now);
        let now = self.now;
        let has_elapsed = |since: u64, limit: u64| now.saturating_sub(since) >= limit;
        let retention = micros(self.config.tombstone_retention);
        let joining_timeout = micros(self.config.joining_timeout);
        let quarantine_expires_at = now.saturating_add(micros(self.config.quarantine));
        let mut index = 0;
        while index < self.table.len() {
            let EndpointHealth { liveness, liveness_changed_at: since, .. } =
                self.table.health[index];
            let is_joining = self.table.endpoints[index].status == Some(Status::Joining);
            let expired = match liveness {
                Liveness::Departed => has_elapsed(since, retention),
                Liveness::Down | Liveness::Unknown => {
                    is_joining && has_elapsed(since, joining_timeout)
                }
                Liveness::Up => false,
            };
            if expired {
                let generation = self.table.heartbeat_states[index].generation;
                self.quarantine.add(self.table.hosts[index], generation, quarantine_expires_at);
                self.evict(index);
            } else {
                index += 1;
            }
        }
    }

    pub(crate) fn evict(&mut self, index: usize) {
        let host = self.table.hosts[index];
        self.table.remove(index);
        self.emit(Event::Evicted(host));
    }

    /// Handles gossip about the local node that did not originate here.
    fn apply_local_delta(&mut self, delta: &EndpointDelta) {
        let value = |key| delta.entries.iter().find(|entry| entry.key == key);
        let status = value(StateKey::STATUS).and_then(|entry| Status::from_value(&entry.value));
        if delta.generation == Generation::REMOVED {
            if status == Some(Status::Removed) && !self.removed {
                self.removed = true;
                self.take_outputs();
                self.emit(Event::LocalNodeRemoved);
            }
        } else if delta.generation > self.local_generation {
            self.report_duplicate_host_id(delta.generation);
        }
    }

    /// Reports that another process claims a newer generation of our host id.
    pub(crate) fn report_duplicate_host_id(&mut self, generation: Generation) {
        let is_new = self
            .duplicate_generation
            .is_none_or(|reported_generation| reported_generation < generation);
        if generation > self.local_generation && is_new {
            self.duplicate_generation = Some(generation);
            self.emit(Event::DuplicateHostId { generation });
        }
    }
}
