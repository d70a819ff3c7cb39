//! Rejoining the Raft group after this node's disk was rolled back.
//!
//! The node may have forgotten votes and acknowledged entries, and so could help to elect a leader
//! that lacks a committed entry. It abstains until it knows an upper bound for what it forgot.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::select;

use super::Metadata;
use super::propose::{COMMIT_TIMEOUT, Proposer};
use super::shared::Result;
use super::survey::Survey;
use crate::change::Change;
use crate::raft::VoteFloor;
use crate::state::ClusterState;

const SURVEY_INTERVAL: Duration = Duration::from_millis(500);

impl Metadata {
    /// Stops voting in elections until [`Metadata::catch_up_after_rollback`] allows it again.
    pub fn suspend_voting(&self) {
        *self.inner.vote_floor.lock() = VoteFloor::ABSTAIN;
    }

    /// Commits a request to repair all members. This node has then applied every entry that it
    /// lost, and votes again. A peer has seen it reach `seen_epoch`.
    ///
    /// # Errors
    ///
    /// See [`Metadata::change`].
    pub async fn catch_up_after_rollback(&self, seen_epoch: u64) -> Result<()> {
        let inner = &*self.inner;
        let proposer = Proposer::new(inner)?;
        let resume_voting = async {
            while *inner.vote_floor.lock() == VoteFloor::ABSTAIN {
                // Members that are behind `seen_epoch` may have been rolled back too.
                if let Some(floor) = Survey::run(&proposer, &[]).await.vote_floor()
                    && floor.last_entry.1 >= seen_epoch
                {
                    *inner.vote_floor.lock() = floor;
                }
                proposer.context.runtime.sleep(SURVEY_INTERVAL).await;
            }
            std::future::pending().await
        };
        let at = inner.clock.wall_micros() / 1_000_000;
        // The node may have lost hints for any member.
        let plan = |state: &ClusterState| -> Result<Vec<Change>> {
            let repairs = state.members.hosts().map(|host| Change::RepairNeeded { host, at });
            Ok(repairs.chain(state.refill_views()).collect())
        };
        let commit = pin!(proposer.commit(COMMIT_TIMEOUT, plan));
        let (result, _) = select(commit, pin!(resume_voting)).await.factor_first();
        result?;
        *inner.vote_floor.lock() = VoteFloor::default();
        Ok(())
    }
}
