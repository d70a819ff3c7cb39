//! Direct probes of all members, for decisions that must not rely on the failure detector.
//!
//! The failure detector lags by seconds and reflects one node's connectivity. A survey instead has
//! every member ping the suspects, and report its position in the Raft log.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use helenus_gossip::HostId;

use super::propose::Proposer;
use super::shared::{Inner, Input};
use crate::error::MembershipError;
use crate::raft::VoteFloor;
use crate::transport::{MemberReport, RequestBody, Response};

const PING_TIMEOUT: Duration = Duration::from_millis(1500);
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The reports of the members that responded.
pub(super) struct Survey(BTreeMap<HostId, MemberReport>);

impl Survey {
    /// Requests a report from every member that is not fenced.
    pub(super) async fn run(proposer: &Proposer<'_>, suspects: &[HostId]) -> Survey {
        let inner = proposer.inner;
        let query = |host: HostId| async move {
            let response = if host == inner.host_id {
                let report = local_report(inner, suspects);
                proposer.context.runtime.timeout(REPORT_TIMEOUT, report).await?
            } else {
                let body = RequestBody::Survey { suspects: suspects.to_vec() };
                proposer.call(host, body, REPORT_TIMEOUT).await?
            };
            let Response::Report(report) = response else { return None };
            Some((host, report))
        };
        let state = inner.state.load_full();
        let fenced = state.fenced_members();
        let hosts = state.members.hosts().filter(|host| !fenced.contains_key(host));
        let queries: Vec<_> = hosts.map(query).collect();
        Survey(join_all(queries).await.into_iter().flatten().collect())
    }

    pub(super) fn responders(&self) -> BTreeSet<HostId> {
        self.0.keys().copied().collect()
    }

    /// Returns the highest feature level that `host` supports, if it responded.
    pub(super) fn feature_level(&self, host: &HostId) -> Option<u32> {
        self.0.get(host).map(|report| report.feature_level)
    }

    /// Returns whether `host` responded that it is drained.
    pub(super) fn is_drained(&self, host: &HostId) -> bool {
        self.0.get(host).is_some_and(|report| report.is_drained == Some(true))
    }

    /// Returns whether any member reached the suspect `host`.
    pub(super) fn has_reached(&self, host: &HostId) -> bool {
        self.0.values().any(|report| report.reached.contains(host))
    }

    /// Returns the member with the most up-to-date log. Ties resolve identically on all nodes.
    pub(super) fn most_up_to_date(&self) -> Option<(HostId, &MemberReport)> {
        let reports = self.0.iter().map(|(host, report)| (*host, report));
        reports.max_by_key(|(host, report)| (report.last_entry, Reverse(*host)))
    }

    pub(super) fn highest_term(&self) -> u64 {
        self.0.values().map(|report| report.term).max().unwrap_or(0)
    }

    /// Returns a bound for the Raft state that this member may have lost, if every majority that
    /// included it has another member that responded.
    pub(super) fn vote_floor(&self) -> Option<VoteFloor> {
        let (_, report) = self.most_up_to_date()?;
        let absent = report.config.voters.difference(&self.responders()).count();
        if absent > 0 && absent + 1 >= report.config.majority() {
            return None;
        }
        Some(VoteFloor { term: self.highest_term(), last_entry: report.last_entry })
    }

    /// Fails unless a majority of the latest known configuration responded.
    pub(super) fn check_majority(&self, inner: &Inner) -> Result<(), MembershipError> {
        let config = self.most_up_to_date().map(|(_, report)| report.config.clone());
        let config = config.unwrap_or_default();
        let responders = self.responders();
        if config.is_majority(&responders) {
            return Ok(());
        }
        let reachable = config.voters.intersection(&responders).count();
        let absent = config.voters.difference(&responders).map(|host| inner.describe_peer(host));
        let absent = Vec::from_iter(absent).join(", ");
        Err(MembershipError::NoMajority { reachable, voters: config.voters.len(), absent })
    }
}

/// Pings `suspects` and returns this member's report.
pub(super) async fn local_report(inner: &Inner, suspects: &[HostId]) -> Response {
    let ping = |host: HostId| async move {
        if host == inner.host_id {
            return Some(host);
        }
        let (context, _) = inner.context().ok()?;
        let ping = context.transport.ping(inner.address_of(&host)?);
        context.runtime.timeout(PING_TIMEOUT, ping).await?.then_some(host)
    };
    let pings: Vec<_> = suspects.iter().copied().map(ping).collect();
    let reached = join_all(pings).await.into_iter().flatten().collect();
    let response = inner.call_driver(|reply| Input::Report { reached, reply }).await;
    response.unwrap_or_else(|| Response::Rejected("the metadata service is not running".to_owned()))
}
