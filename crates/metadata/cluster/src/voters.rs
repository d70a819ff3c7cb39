//! Places the voters of the metadata log, so that losing a data center or a rack leaves a majority.
//!
//! Voters are spread evenly over the data centers, and then over the racks. There are up to
//! [`VOTERS_MAX`], but as few as three if only that keeps a site from being indispensable.
//! A vote moves in two steps, of which the promotion comes first.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use helenus_gossip::HostId;

use crate::members::{Member, MemberState, Members, VOTERS_MAX};

/// With fewer voters, the loss of any one of them would cost the majority.
const SPREAD_VOTERS_MIN: usize = 3;

/// A data center, or a rack of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Site<'a> {
    data_center: &'a str,
    rack: Option<&'a str>,
}

impl std::fmt::Display for Site<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.rack {
            Some(rack) => write!(formatter, "rack {rack} of {}", self.data_center),
            None => write!(formatter, "data center {}", self.data_center),
        }
    }
}

/// Returns the number of `voters` in each data center, and in each rack.
fn counts<'a>(voters: &[&'a Member]) -> [BTreeMap<Site<'a>, usize>; 2] {
    let mut data_centers = BTreeMap::new();
    let mut racks = BTreeMap::new();
    for Member { data_center, rack, .. } in voters {
        *data_centers.entry(Site { data_center, rack: None }).or_default() += 1;
        *racks.entry(Site { data_center, rack: Some(rack) }).or_default() += 1;
    }
    [data_centers, racks]
}

/// Returns the data center and the rack without which `voters` have no majority, with their counts.
fn indispensable_sites<'a>(voters: &[&'a Member]) -> [Option<(Site<'a>, usize)>; 2] {
    counts(voters).map(|sites| sites.into_iter().find(|(_, count)| 2 * count >= voters.len()))
}

/// Orders sets of the same size: an even spread is lowest, and data centers count before racks.
fn imbalance(voters: &[&Member]) -> [usize; 2] {
    counts(voters).map(|sites| sites.values().map(|count| count * count).sum())
}

fn with<'a>(voters: &[&'a Member], added: &'a Member) -> Vec<&'a Member> {
    [voters, &[added]].concat()
}

fn without<'a>(voters: &[&'a Member], removed: &Member) -> Vec<&'a Member> {
    voters.iter().copied().filter(|voter| voter.host_id != removed.host_id).collect()
}

/// Returns a best set of voters among `eligible`.
fn best_voters<'a>(eligible: &[&'a Member]) -> Vec<&'a Member> {
    let mut remaining = eligible.to_vec();
    let mut chosen = Vec::new();
    while chosen.len() < VOTERS_MAX
        && let Some(next) = remaining.iter().min_by_key(|next| imbalance(&with(&chosen, next)))
    {
        chosen.push(*next);
        remaining = without(&remaining, next);
    }
    let risk = |count: &usize| {
        (indispensable_sites(&chosen[..*count]).map(|site| site.is_some()), Reverse(*count))
    };
    let count = (SPREAD_VOTERS_MIN..=chosen.len()).min_by_key(risk);
    chosen.truncate(count.unwrap_or(chosen.len()));
    chosen
}

/// The voters, and the learners that could become one.
pub struct VoterPlacement<'a> {
    voters: Vec<&'a Member>,
    learners: Vec<&'a Member>,
}

/// The next step toward a better placement.
#[derive(Debug, PartialEq, Eq)]
pub enum VoterChange<'a> {
    /// Promote the first of these learners that has caught up.
    Promote(Vec<&'a Member>),
    /// Demote this voter.
    Demote(&'a Member),
}

impl<'a> VoterPlacement<'a> {
    /// Considers the normal learners for which `is_available` holds.
    pub fn new(members: &'a Members, is_available: impl Fn(&HostId) -> bool) -> Self {
        let (voters, mut learners): (Vec<&Member>, Vec<&Member>) =
            members.active().map(|member| &**member).partition(|member| member.voter);
        learners.retain(|m| m.state == MemberState::Normal && is_available(&m.host_id));
        VoterPlacement { voters, learners }
    }

    /// Returns the current number of voters.
    pub fn voter_count(&self) -> usize {
        self.voters.len()
    }

    fn best(&self) -> Vec<&'a Member> {
        best_voters(&[&self.voters[..], &self.learners].concat())
    }

    /// Returns the learners in their order of preference as successors of `dead`.
    pub fn successors(&self, dead: &Member) -> Vec<&'a Member> {
        self.rank_learners(&without(&self.voters, dead))
    }

    fn rank_learners(&self, voters: &[&'a Member]) -> Vec<&'a Member> {
        let rank = |learner: &&'a Member| (imbalance(&with(voters, learner)), *learner);
        let mut ranked: Vec<_> = self.learners.iter().map(rank).collect();
        ranked.sort_by_key(|(imbalance, _)| *imbalance);
        ranked.into_iter().map(|(_, learner)| learner).collect()
    }

    /// Returns the next change, if the placement can be improved. `leader` keeps its vote if another
    /// demotion is as good.
    ///
    /// Votes move only while `is_up` holds for every voter, since a demotion could cost the majority.
    pub fn next_change(
        &self,
        leader: HostId,
        is_up: impl Fn(&HostId) -> bool,
    ) -> Option<VoterChange<'a>> {
        let voters = &self.voters;
        let count = self.best().len();
        if voters.len() < count {
            return Some(VoterChange::Promote(self.rank_learners(voters)));
        }
        if !voters.iter().all(|voter| is_up(&voter.host_id)) {
            return None;
        }
        if voters.len() > count {
            let rank = |voter: &&&Member| {
                let is_staying = voter.state == MemberState::Normal;
                (imbalance(&without(voters, voter)), is_staying, voter.host_id == leader)
            };
            return voters.iter().min_by_key(rank).copied().map(VoterChange::Demote);
        }
        let current = imbalance(voters);
        let mut learners = self.rank_learners(voters);
        learners.retain(|learner| {
            voters.iter().any(|voter| imbalance(&with(&without(voters, voter), learner)) < current)
        });
        (!learners.is_empty()).then_some(VoterChange::Promote(learners))
    }

    /// Returns a site whose loss would leave no majority although another placement has no such site,
    /// and its number of voters.
    pub fn avoidable_majority(&self) -> Option<(Site<'a>, usize)> {
        let sites = indispensable_sites(&self.voters).into_iter();
        sites.zip(indispensable_sites(&self.best())).find_map(|pair| match pair {
            (current, None) => current,
            (_, Some(_)) => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::random::{Random, SeededRandom};

    use super::*;
    use crate::fixtures::member;

    fn placement(members: &[Member]) -> VoterPlacement<'_> {
        let (voters, learners) = members.iter().partition(|member| member.voter);
        VoterPlacement { voters, learners }
    }

    /// Compares the outcome with every subset of the members.
    #[test]
    fn any_voters_settle_on_a_safest_placement() {
        for seed in 0..500 {
            let random = SeededRandom::new(seed);
            let data_centers = 1 + random.below(4);
            let mut members = Vec::new();
            for id in 0..=random.below(8) as u8 {
                let name = random.below(data_centers).to_string();
                let rack = random.below(3).to_string();
                let voter = id == 0 || id < 6 && random.next_bool(0.7);
                members.push(Member { rack, voter, ..member(id + 1, &name, MemberState::Normal) });
            }
            for step in 0.. {
                assert!(step < 20, "seed {seed} does not settle");
                let host = match placement(&members).next_change(HostId::NIL, |_| true) {
                    Some(VoterChange::Promote(learners)) => learners[0].host_id,
                    Some(VoterChange::Demote(voter)) => voter.host_id,
                    None => break,
                };
                members.iter_mut().find(|member| member.host_id == host).unwrap().voter ^= true;
                assert!(placement(&members).voter_count() <= VOTERS_MAX + 1);
            }
            let settled = placement(&members);
            let is_exposed = |voters: &[&Member]| indispensable_sites(voters)[0].is_some();
            let mut subsets = (1..1_u32 << members.len()).map(|mask| {
                let indexes = (0..members.len()).filter(|index| mask >> index & 1 == 1);
                Vec::from_iter(indexes.map(|index| &members[index]))
            });
            let can_be_safe = subsets.any(|subset| !is_exposed(&subset));
            assert_eq!(is_exposed(&settled.voters), !can_be_safe, "seed {seed}");
            assert_eq!(settled.avoidable_majority(), None, "seed {seed}");
            assert!(settled.voter_count() >= SPREAD_VOTERS_MIN.min(members.len()));
        }
    }
}
