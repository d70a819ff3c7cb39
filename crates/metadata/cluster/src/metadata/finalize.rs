//! Finalization of an upgrade: the only way in which the cluster's feature level rises.
//!
//! A member's record is not enough to prove its level, since it may have been rolled back while it
//! was down or cut off. Every member must therefore also report the level of its running binary. One
//! that is rolled back between that report and the commit stops when it learns of the new level.

use std::collections::BTreeMap;
use std::time::Duration;

use helenus_gossip::HostId;
use helenus_storage::model::TableId;

use super::Metadata;
use super::propose::{Agreement, COMMIT_TIMEOUT, Proposer};
use super::shared::Result;
use super::survey::Survey;
use crate::change::Change;
use crate::error::MembershipError;
use crate::feature_level::RequiredLevel;
use crate::future_timestamps;
use crate::members::Member;
use crate::state::ClusterState;

/// Time for a member that has just started to update its record.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// The feature levels before and after a finalization. They are equal if no upgrade was pending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Finalization {
    /// The cluster's level before.
    pub previous_level: u32,
    /// The cluster's level now.
    pub level: u32,
}

impl Metadata {
    /// Raises the cluster's feature level to that of its members' binaries, and waits until the
    /// live members have applied it. From then on, no binary of a lower level starts.
    ///
    /// `future_tables` has the result of [`future_timestamps::find`] on each member that has reported it.
    ///
    /// # Errors
    ///
    /// Fails, without any change, while a member does not respond or is at a lower level than
    /// another. Otherwise as [`Metadata::change`].
    pub async fn finalize_upgrade(
        &self,
        future_tables: &BTreeMap<HostId, Vec<TableId>>,
    ) -> Result<Finalization> {
        let inner = &*self.inner;
        let proposer = Proposer::new(inner)?;
        let survey = Survey::run(&proposer, &[]).await;
        let state = inner.state.load_full();
        let previous_level = state.feature_level;
        let reported = |member: &Member| survey.feature_level(&member.host_id);
        let mut level = previous_level;
        for member in members_that_may_return(&state) {
            level = level.max(reported(member).unwrap_or(member.feature_level));
        }
        if level == previous_level {
            return Ok(Finalization { previous_level, level });
        }
        check_members(&state, level, reported)?;
        let mut allowed_tables = Vec::new();
        if (previous_level + 1..=level).contains(&future_timestamps::LEVEL) {
            let has_searched = |member: &Member| future_tables.get(&member.host_id).map(|_| level);
            check_members(&state, level, has_searched)?;
            allowed_tables.extend(future_tables.values().flatten());
        }

        let confirmed = |member: &Member| Some(reported(member)?.min(member.feature_level));
        let is_recorded = || check_members(&inner.state.load(), level, confirmed).is_ok();
        let recorded = inner.changed.wait_until(is_recorded);
        proposer.context.runtime.timeout(RECORD_TIMEOUT, recorded).await;
        // This also catches a member that has joined or recorded a rollback since the survey.
        let plan = |state: &ClusterState| -> Result<Vec<Change>> {
            if state.feature_level >= level {
                return Ok(Vec::new());
            }
            check_members(state, level, confirmed)?;
            let mut changes = vec![RequiredLevel::new(level).into()];
            changes.extend(future_timestamps::allow(state, &allowed_tables));
            Ok(changes)
        };
        proposer.change(plan, COMMIT_TIMEOUT, Agreement::Responsive).await?;
        tracing::info!(previous_level, level, "finalized the upgrade");
        Ok(Finalization { previous_level, level })
    }
}

/// Iterates over the members, except those that are being replaced or removed, or were lost.
fn members_that_may_return(state: &ClusterState) -> impl Iterator<Item = &Member> {
    let fenced = state.fenced_members();
    let members = state.members.active().map(|member| &**member);
    members.filter(move |member| !fenced.contains_key(&member.host_id))
}

/// Fails, naming the members, if the level of any is unknown or below `level`.
fn check_members(
    state: &ClusterState,
    level: u32,
    level_of: impl Fn(&Member) -> Option<u32>,
) -> Result<()> {
    let mut problems = Vec::new();
    for member in members_that_may_return(state) {
        let address = member.internode_address;
        match level_of(member) {
            None => problems.push(format!("{address} does not respond")),
            Some(supported) if supported < level => {
                problems.push(format!("{address} supports only level {supported}"));
            }
            Some(_) => {}
        }
    }
    if problems.is_empty() {
        return Ok(());
    }
    problems.sort();
    Err(MembershipError::UpgradeIncomplete { level, members: problems.join(", ") }.into())
}
