//! When partitions may be elsewhere: whether those who are to have them have what was promised, and
//! whether anybody still asks those who had them.

use std::collections::BTreeSet;
use std::sync::Arc;

use cql_lite::wire::{Consistency, ErrorKind};
use helenus_storage::model::{KeyspaceId, Token};

use super::level::quorum;
use super::placement::{Factors, NodeNumber, Placement, ReplicaNode, Replicas};
use helenus_cluster::state::ClusterState;
use helenus_common::error::{Error, Result};
use helenus_schema::{Keyspace, KeyspaceKind};

/// Some replicas, and how many of them make a quorum.
type Quorum<'a> = (usize, Vec<&'a ReplicaNode>);

/// A quorum of all replicas, and one of those in a data centre.
fn quorums<'a>(
    (factors, replicas): (&Factors, &[&'a ReplicaNode]),
    center: &str,
) -> (Quorum<'a>, Option<Quorum<'a>>) {
    let all = (quorum(factors.total()), replicas.to_vec());
    let near = match factors {
        Factors::Anywhere(_) => Some(all.clone()),
        Factors::ByDataCenter(factors) => {
            let factor = factors.get(center).copied().filter(|factor| *factor > 0);
            let near = replicas.iter().copied().filter(|node| node.data_center == center);
            factor.map(|factor| (quorum(factor), near.collect()))
        }
    };
    (all, near)
}

/// The replicas that a change of replicas or replication keeps, and that must first copy what others have:
/// afterwards every write that a quorum has acknowledged is to be on a quorum again, of all replicas as
/// well as of those in each data centre. Who was none before has everything when it becomes one.
pub(super) fn lacking<'a>(
    before: (&Factors, &[&ReplicaNode]),
    after: (&Factors, &[&'a ReplicaNode]),
) -> Vec<&'a ReplicaNode> {
    let is_in = |nodes: &[&ReplicaNode], node: &ReplicaNode| {
        nodes.iter().any(|one| one.host_id == node.host_id)
    };
    // Of the replicas that have a write, at most those that go are not among the next ones.
    let is_enough = |(written, to): &Quorum<'_>, (read, of): &Quorum<'_>| {
        let new = of.iter().filter(|node| !is_in(before.1, node)).count();
        let gone = to.iter().filter(|node| !is_in(of, node)).count();
        written + new >= read + gone
    };
    let all = before.1.iter().chain(after.1);
    let centers: BTreeSet<&str> = all.map(|node| node.data_center.as_str()).collect();
    let lacks = |center: &&str| {
        let ((all, near), (all_after, near_after)) =
            (quorums(before, center), quorums(after, center));
        let is_near_enough = match (&near, &near_after) {
            (Some(near), Some(near_after)) => is_enough(near, near_after),
            // Nobody could write, or will read, at such a level.
            _ => true,
        };
        !is_enough(&all, &all_after) || !is_near_enough
    };
    let centers: BTreeSet<&str> = centers.into_iter().filter(lacks).collect();
    let is_lacking = |node: &&&ReplicaNode| {
        let is_concerned = match after.0 {
            // Any of them may be asked in any data centre.
            Factors::Anywhere(_) => !centers.is_empty(),
            Factors::ByDataCenter(_) => centers.contains(node.data_center.as_str()),
        };
        is_concerned && is_in(before.1, node)
    };
    after.1.iter().filter(is_lacking).copied().collect()
}

/// Whose owners of a range are looked at.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Among {
    /// Those of all data centres.
    All,
    /// Those of one of several, once those of all are enough.
    Center,
}

/// Whether so many owners are enough to stand for all of them: a majority is. If all others `are_gone` for
/// good, so are those that meet every quorum (half of an even number), and in a data centre any: what only
/// the others had is gone with them.
fn are_enough(some: usize, all: usize, among: Among, are_gone: impl FnOnce() -> bool) -> bool {
    some > all / 2 || (among == Among::Center || some + quorum(all) > all) && are_gone()
}

/// Whether a member that is down is taken for gone for good: another one, which is up, has its address. So
/// it is where a node has lost its directory and has joined again.
fn is_gone(placement: &Placement, node: &ReplicaNode, is_up: &impl Fn(&[u8; 16]) -> bool) -> bool {
    let is_heir = |other: &ReplicaNode| {
        other.host_id != node.host_id
            && other.target.address == node.target.address
            && is_up(&other.host_id)
    };
    !is_up(&node.host_id) && placement.nodes.iter().any(is_heir)
}

/// Refuses to copy a range from those of its owners that are up if others may have writes that were
/// acknowledged: they must stand for all owners, and where the replication is by data centre, also for
/// those in the data centre of this node, and for those where owners are none any more.
///
/// # Errors
/// Too few are up.
pub(super) fn check_sources(
    placement: &Placement,
    replicas: &Replicas,
    is_up: impl Fn(&[u8; 16]) -> bool,
) -> Result<()> {
    let check = |owners: &[&ReplicaNode], among, place: &str| {
        let (up, all) = (owners.iter().filter(|node| is_up(&node.host_id)).count(), owners.len());
        let are_gone =
            || owners.iter().all(|node| is_up(&node.host_id) || is_gone(placement, node, &is_up));
        if all == 0 || are_enough(up, all, among, are_gone) {
            return Ok(());
        }
        Err(Error::server(format!(
            "{up} of the {all} nodes that have a range{place} are up, and a majority is needed to copy it"
        )))
    };
    let owners = placement.nodes_of(&replicas.natural);
    check(&owners, Among::All, "")?;
    if let Factors::Anywhere(_) = placement.factors {
        return Ok(());
    }
    let mut centers = BTreeSet::from([placement.local_data_center.as_str()]);
    centers
        .extend(placement.nodes_of(&replicas.going).iter().map(|node| node.data_center.as_str()));
    centers.into_iter().try_for_each(|center| {
        let near = owners.iter().copied().filter(|node| node.data_center == center);
        check(&near.collect::<Vec<_>>(), Among::Center, &format!(" in data centre {center}"))
    })
}

/// Refuses to go on unless of the replicas of each range, and of those in each data centre if the
/// replication is by data centre, a majority does what it is asked about.
///
/// # Errors
/// Unavailable, of the first range where that is not so.
pub(super) fn check_majorities(
    placement: &Placement,
    does: impl Fn(&[u8; 16]) -> bool,
) -> Result<()> {
    let check = |owners: &[&ReplicaNode], consistency| {
        let (alive, required) =
            (owners.iter().filter(|node| does(&node.host_id)).count(), owners.len() / 2 + 1);
        if owners.is_empty() || alive >= required {
            return Ok(());
        }
        let number = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
        let (required, alive) = (number(required), number(alive));
        let kind = ErrorKind::Unavailable { consistency, required, alive };
        Err(Error::new(kind, format!("Cannot achieve consistency level {}", consistency.name())))
    };
    placement.ranges().iter().try_for_each(|range| {
        let owners = placement.nodes_of(&range.replicas.natural);
        check(&owners, Consistency::Quorum)?;
        if let Factors::Anywhere(_) = placement.factors {
            return Ok(());
        }
        let centers: BTreeSet<&str> = owners.iter().map(|node| node.data_center.as_str()).collect();
        centers.into_iter().try_for_each(|center| {
            let near = owners.iter().copied().filter(|node| node.data_center == center);
            check(&near.collect::<Vec<_>>(), Consistency::EachQuorum)
        })
    })
}

/// Whether everybody who has something after a change of the cluster has it before, or is pending
/// then and has received it.
pub(super) fn is_covered(
    before: &ClusterState,
    after: &ClusterState,
    has_received: impl Fn(&[u8; 16]) -> bool,
) -> bool {
    let own = [0; 16];
    after.schema.keyspaces().values().filter(|k| k.kind == KeyspaceKind::User).all(|keyspace| {
        let Some(known) = before.schema.keyspace(&keyspace.name) else { return true };
        let (was, is) =
            (Placement::new(before, known, &own), Placement::new(after, keyspace, &own));
        was.ends().chain(is.ends()).all(|token| {
            let now = was.replicas(token);
            let (owners, later) =
                (was.nodes_of(&now.natural), is.nodes_of(&is.replicas(token).natural));
            let lacking = lacking((&was.factors, &owners), (&is.factors, &later));
            let receiving: Vec<NodeNumber> = now.receiving().collect();
            let receiving = was.nodes_of(&receiving);
            later.iter().all(|wanted| {
                let is_it = |node: &&ReplicaNode| node.host_id == wanted.host_id;
                owners.iter().any(is_it) && !lacking.iter().any(is_it)
                    || receiving.iter().any(is_it) && has_received(&wanted.host_id)
            })
        })
    })
}

/// The tokens, from the first to the second, that a node is to have after a change of the cluster and
/// was not sent any writes of before, by keyspace. What it still has of them is from a time when it had
/// them, and may have been deleted and forgotten by others since.
///
/// Without the state before, or when versions between were missed, that is all that the node is to have: it
/// may have lost it in one of them.
pub fn regained(
    before: Option<&ClusterState>,
    after: &ClusterState,
    own: &[u8; 16],
) -> Vec<(KeyspaceId, Vec<(Token, Token)>)> {
    if before.is_some_and(|before| before.ring_version == after.ring_version) {
        // What it has received so far is to stay: it does not begin again.
        return Vec::new();
    }
    let before = before.filter(|before| after.version <= before.version + 1);
    let keyspaces = after.schema.keyspaces().values().filter(|k| k.kind == KeyspaceKind::User);
    let regained = keyspaces.filter_map(|keyspace| {
        let known =
            before.and_then(|before| Some((before, before.schema.keyspace(&keyspace.name)?)));
        let was = known.map(|(before, known)| Placement::new(before, known, own));
        let is = Placement::new(after, keyspace, own);
        let (had, has) = (was.as_ref().and_then(Placement::own_number), is.own_number()?);
        let is_new = |token: i64| {
            let (was, is) = (was.as_ref().map(|was| was.replicas(token)), is.replicas(token));
            let mut written =
                was.into_iter().flat_map(|was| was.natural.iter().chain(&was.pending));
            is.pending.contains(&has)
                && !is.former.contains(&has)
                && !written.any(|number| Some(*number) == had)
        };
        let before = was.iter().flat_map(Placement::ends);
        let ends: BTreeSet<i64> = before.chain(is.ends()).chain([i64::MAX]).collect();
        let mut tokens: Vec<(Token, Token)> = Vec::new();
        let mut first = i64::MIN;
        for end in ends {
            if is_new(end) {
                tokens.push((Token(first), Token(end)));
            }
            first = end.saturating_add(1);
        }
        (!tokens.is_empty()).then_some((keyspace.id, tokens))
    });
    regained.collect()
}

/// Whether so many of those who had ranges before the handover know of their new owners that no read
/// by the ring before can be fulfilled: of the replicas of each range enough (also of those in each
/// data centre where they have changed, if the replication is by data centre), and all who are
/// replicas no more and are up.
/// Who is none any more and cannot be reached goes on answering reads at ONE by itself, until it
/// hears of anybody.
pub(super) fn is_handed_over(
    state: &ClusterState,
    knows: impl Fn(&[u8; 16]) -> bool,
    is_up: impl Fn(&[u8; 16]) -> bool,
) -> bool {
    let Some(before) = state.before_handover() else { return true };
    if before.ring.members().iter().all(|member| knows(&member.host_id)) {
        return true;
    }
    let own = [0; 16];
    // Nobody reads a keyspace without tables.
    let is_read = |k: &&Arc<Keyspace>| k.kind == KeyspaceKind::User && !k.tables.is_empty();
    state.schema.keyspaces().values().filter(is_read).all(|keyspace| {
        let was = Placement::new(&before, keyspace, &own);
        let is = Placement::new(state, keyspace, &own);
        let nodes = |numbers: &[NodeNumber]| was.nodes_of(numbers);
        let know = |nodes: &[&ReplicaNode], among| {
            let unaware = || nodes.iter().filter(|node| !knows(&node.host_id));
            let are_gone = || unaware().all(|node| is_gone(&is, node, &is_up));
            are_enough(nodes.len() - unaware().count(), nodes.len(), among, are_gone)
        };
        was.ends().chain(is.ends()).all(|token| {
            let (had, has) = (was.replicas(token), is.replicas(token));
            let sorted = |replicas: &Replicas| replicas.natural.iter().copied().collect();
            let (one, other): (BTreeSet<NodeNumber>, BTreeSet<NodeNumber>) =
                (sorted(had), sorted(has));
            if one == other {
                return true;
            }
            let owners = nodes(&had.natural);
            let changed: Vec<NodeNumber> = one.symmetric_difference(&other).copied().collect();
            let changed = nodes(&changed);
            let has_changed = |center: &&str| changed.iter().any(|n| n.data_center == *center);
            let centers: BTreeSet<&str> = match &was.factors {
                Factors::Anywhere(_) => BTreeSet::new(),
                Factors::ByDataCenter(_) => {
                    let all = owners.iter().map(|node| node.data_center.as_str());
                    all.filter(has_changed).collect()
                }
            };
            let in_center = |center: &str| -> Vec<&ReplicaNode> {
                owners.iter().copied().filter(|node| node.data_center == center).collect()
            };
            know(&owners, Among::All)
                && centers.into_iter().all(|center| know(&in_center(center), Among::Center))
                && nodes(&has.former)
                    .iter()
                    .all(|node| knows(&node.host_id) || !is_up(&node.host_id))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::tests::{member, simple, state, topology};
    use helenus_cluster::change::Change;
    use helenus_cluster::members::MemberState;
    use helenus_schema::{KeyspaceDefinition, KeyspaceOptions};

    type Replication = std::collections::BTreeMap<String, String>;

    /// A cluster of nodes in these data centres whose keyspace changes its replication, as the first
    /// node sees it.
    fn moving(centers: &[&str], before: &Replication, after: &Replication) -> Placement {
        let members = (1..).zip(centers).map(|(at, name)| member(at, name, MemberState::Normal));
        let state = state(before, members.collect());
        let keyspace = state.schema.keyspace("ks").unwrap();
        let definition = KeyspaceDefinition {
            id: keyspace.id,
            name: keyspace.name.clone(),
            kind: keyspace.kind,
            options: KeyspaceOptions { replication: after.clone(), durable_writes: true },
        };
        let change = Change::Schema(helenus_schema::Change::PutKeyspace(definition));
        let state = state.with(state.version + 1, [2; 16], &[change]).unwrap();
        Placement::new(&state, state.schema.keyspace("ks").unwrap(), &[1; 16])
    }

    /// Whether some owners that stay have to copy first.
    fn copies(centers: &[&str], before: &Replication, after: &Replication) -> bool {
        let placement = moving(centers, before, after);
        placement.ranges().iter().any(|range| !range.replicas.behind.is_empty())
    }

    #[test]
    fn who_stays_copies_where_quorums_need_not_meet() {
        let near = ["a"; 5];
        for (before, after, wanted) in
            [(3, 2, true), (3, 1, true), (2, 1, false), (5, 4, true), (4, 3, false), (1, 3, false)]
        {
            let found = copies(&near, &simple(before), &simple(after));
            assert_eq!(found, wanted, "{before} to {after}");
        }
        let both = topology(&[("a", 3), ("b", 3)]);
        let centers = ["a", "a", "a", "b", "b", "b"];
        assert!(copies(&centers, &both, &topology(&[("a", 3)])));
        assert!(copies(&centers, &both, &topology(&[("a", 1), ("b", 3)])));
        // Those in the other one have what they had.
        let fewer = moving(&centers, &both, &topology(&[("a", 3), ("b", 2)]));
        let behind = fewer.ranges().into_iter().flat_map(|range| range.replicas.behind.clone());
        assert_eq!(behind.collect::<BTreeSet<_>>(), BTreeSet::from([3, 4, 5]));
        assert!(!copies(&centers, &topology(&[("a", 3)]), &both));
        assert!(!copies(&near, &simple(3), &topology(&[("a", 3)])));
    }

    #[test]
    fn who_gets_a_range_again_is_told_of_it_once() {
        let member = |number, state| Change::PutMember(member(number, "a", state));
        let with = |state: &ClusterState, change| state.with(state.version + 1, [2; 16], &[change]);
        let all = (1..=3)
            .map(|number| super::super::placement::tests::member(number, "a", MemberState::Normal));
        let before = state(&simple(1), all.collect());
        let after = with(&before, member(2, MemberState::Leaving)).unwrap();
        let all: usize =
            [1, 2, 3].map(|own| regained(Some(&before), &after, &[own; 16]).len()).iter().sum();
        assert!(all > 0 && regained(Some(&before), &after, &[2; 16]).is_empty());
        let again = with(&after, Change::FeatureLevel(7)).unwrap();
        assert!((1..=3).all(|own| regained(Some(&after), &again, &[own; 16]).is_empty()));
        // It has been told of all in between by a snapshot, and goes on with what it has received.
        let later = after.with(after.version + 9, [2; 16], &[Change::FeatureLevel(7)]).unwrap();
        assert!((1..=3).all(|own| regained(Some(&after), &later, &[own; 16]).is_empty()));
        // It has had all the time what it is to have.
        let tokens = |own: u8| {
            let found = regained(Some(&before), &after, &[own; 16]);
            found.into_iter().flat_map(|(_, tokens)| tokens).collect::<Vec<_>>()
        };
        let was = Placement::new(&before, before.schema.keyspace("ks").unwrap(), &[1; 16]);
        for own in [1, 3] {
            for (first, last) in tokens(own) {
                for token in [first.0, last.0] {
                    assert_eq!(was.replicas(token).natural, [1], "node {own}, token {token}");
                }
            }
        }
    }

    #[test]
    fn writes_reach_a_quorum_of_the_next_replication_before_it_is_in_force() {
        let needs = |before, after, level| {
            let placement = moving(&["a"; 5], &simple(before), &simple(after));
            let replicas = placement.replicas(7);
            placement.needs_of_write(level, replicas, &replicas.natural).total()
        };
        assert_eq!(needs(3, 1, Consistency::Quorum), 3);
        assert_eq!(needs(5, 3, Consistency::Quorum), 4);
        assert_eq!(needs(3, 3, Consistency::Quorum), 2);
        assert_eq!(needs(3, 1, Consistency::One), 1);
        // As many as there are, where the next ones cannot make a quorum.
        let placement = moving(&["a"; 2], &simple(2), &simple(5));
        let replicas = placement.replicas(7);
        let needs = placement.needs_of_write(Consistency::Quorum, replicas, &replicas.natural);
        assert_eq!(needs.total(), 2);
        // The same nodes, of which one is the only one of its data centre.
        let after = topology(&[("a", 2), ("b", 1)]);
        let placement = moving(&["b", "a", "a"], &simple(3), &after);
        let replicas = placement.replicas(7);
        let needs = placement.needs_of_write(Consistency::LocalQuorum, replicas, &replicas.natural);
        assert!(!placement.are_enough(&needs, &[1, 2]) && placement.are_enough(&needs, &[0, 1, 2]));
        // Who goes and is down is not asked, so that all who answer are of the next ones.
        let placement = moving(&["a"; 5], &simple(3), &simple(1));
        let replicas = placement.replicas(7);
        let up = [&replicas.behind[..], &replicas.going[..1]].concat();
        assert_eq!(placement.needs_of_write(Consistency::Quorum, replicas, &up).total(), 2);
    }

    #[test]
    fn a_range_is_copied_from_a_majority_also_of_the_data_centre() {
        let centers = ["a", "a", "a", "b", "b", "b"];
        let both = topology(&[("a", 3), ("b", 3)]);
        let placement = moving(&centers, &both, &both);
        let replicas = placement.replicas(7);
        let host = |number: &NodeNumber| placement.node(*number).unwrap().host_id;
        let check = |up: &[NodeNumber]| {
            let up: Vec<[u8; 16]> = up.iter().map(host).collect();
            check_sources(&placement, replicas, |host| up.contains(host)).is_ok()
        };
        assert!(check(&[0, 1, 2, 3, 4, 5]) && check(&[0, 1, 3, 4]) && check(&[0, 1, 2, 3]));
        // A local quorum of its own data centre may be on those that are down.
        assert!(!check(&[0, 3, 4, 5]));
        assert!(!check(&[0, 1, 2]));
    }

    #[test]
    fn who_has_lost_its_directory_is_not_waited_for() {
        // The last one has the address of the second.
        let copies = |before: &Replication, centers: &[&str], up: &[u8]| {
            let mut members: Vec<_> = (1..)
                .zip(centers)
                .map(|(at, center)| member(at, center, MemberState::Normal))
                .collect();
            let address = members[1].internode_address;
            members.last_mut().unwrap().internode_address = address;
            members.last_mut().unwrap().state = MemberState::Joining;
            let state = state(before, members);
            let placement = Placement::new(&state, state.schema.keyspace("ks").unwrap(), &[3; 16]);
            let is_up = |host: &[u8; 16]| up.contains(&host[0]);
            let mut ranges = placement.ranges().into_iter();
            ranges.all(|range| check_sources(&placement, &range.replicas, is_up).is_ok())
        };
        let one_center = ["a", "a", "a"];
        assert!(copies(&simple(2), &one_center, &[1, 3]));
        assert!(!copies(&simple(1), &one_center, &[1, 3]), "nobody has what only it had");
        assert!(!copies(&simple(2), &one_center, &[1]), "it may be the one that is away");
        let each = topology(&[("a", 1), ("b", 1)]);
        assert!(copies(&each, &["a", "b", "b"], &[1, 3]));
        assert!(!copies(&each, &["a", "b", "b"], &[3]));
    }
}
