//! What a consistency level asks for: how many replicas must answer, and which of them count.
//! Numbers and cases are those of Cassandra's `ConsistencyLevel` and `ReplicaPlans`.

use std::collections::BTreeMap;

use cql_lite::wire::{Consistency, ErrorKind};

use super::placement::{Factors, NodeNumber, Placement, Replicas};
use helenus_common::error::{Error, Result};

/// How many answers are needed, and of whom.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Needs {
    /// So many of any.
    Any(usize),
    /// So many of those in this node's data centre.
    Near(usize),
    /// So many in each of these data centres.
    Each(BTreeMap<String, usize>),
}

impl Needs {
    /// All together.
    pub fn total(&self) -> usize {
        match self {
            Needs::Any(count) | Needs::Near(count) => *count,
            Needs::Each(counts) => counts.values().sum(),
        }
    }
}

pub(super) fn quorum(factor: usize) -> usize {
    factor / 2 + 1
}

impl Placement {
    /// Replicas of each partition, as the keyspace asks for them.
    pub fn factor(&self) -> usize {
        self.factors.total()
    }

    /// What a read at this level needs. `Any` is for writes and answers as `One` here.
    pub fn needs(&self, level: Consistency) -> Needs {
        self.needs_by(&self.factors, level)
    }

    fn needs_by(&self, factors: &Factors, level: Consistency) -> Needs {
        let factor = factors.total();
        match level {
            Consistency::Any | Consistency::One | Consistency::NodeLocal => Needs::Any(1),
            Consistency::Two => Needs::Any(2),
            Consistency::Three => Needs::Any(3),
            Consistency::Quorum | Consistency::Serial => Needs::Any(quorum(factor)),
            Consistency::All => Needs::Any(factor),
            Consistency::LocalOne => Needs::Near(1),
            Consistency::LocalQuorum | Consistency::LocalSerial => {
                match factors {
                    Factors::ByDataCenter(factors) => {
                        let near = factors.get(&self.local_data_center).copied();
                        Needs::Near(quorum(near.unwrap_or(0)))
                    }
                    // Such a strategy knows no data centres.
                    Factors::Anywhere(_) => Needs::Any(quorum(factor)),
                }
            }
            Consistency::EachQuorum => match factors {
                Factors::Anywhere(factor) => Needs::Any(quorum(*factor)),
                Factors::ByDataCenter(factors) => {
                    let each = factors.iter().filter(|(_, factor)| **factor > 0);
                    Needs::Each(each.map(|(name, f)| (name.clone(), quorum(*f))).collect())
                }
            },
        }
    }

    /// What a write at this level needs: one more for each pending replica that counts for it. While
    /// a changed replication is handed over, it is also to be read by the one before; and until one
    /// that is to change has changed, a quorum of it is to be one of the next, too. `asked` are the
    /// replicas that the write is sent to.
    ///
    /// At ANY it waits for pending replicas, too, where Cassandra waits for none of them: a hint will
    /// do there, and otherwise nobody might have the write in the end.
    pub fn needs_of_write(
        &self,
        level: Consistency,
        replicas: &Replicas,
        asked: &[NodeNumber],
    ) -> Needs {
        let mut needs = self.with_one_more(self.needs(level), &replicas.pending);
        let is_read = |factors: &&Factors| self.has_any_near(factors, level);
        if let Some(before) = self.factors_before.as_ref().filter(is_read) {
            let before = self.with_one_more(self.needs_by(before, level), &replicas.added);
            needs = self.both(needs, before, replicas);
        }
        let is_quorum = matches!(
            level,
            Consistency::Quorum | Consistency::LocalQuorum | Consistency::EachQuorum
        );
        let next = self.factors_next.as_ref().unwrap_or(&self.factors);
        let is_other = self.factors_next.is_some() || !replicas.going.is_empty();
        if is_quorum && is_other && is_read(&next) {
            // Of those that go only who is asked can answer in the place of one that stays.
            let going = replicas.going.iter().copied().filter(|number| asked.contains(number));
            let going: Vec<NodeNumber> = going.collect();
            let next = self.with_one_more(self.needs_by(next, level), &going);
            // What the next ones cannot fulfil is refused once they are there, and not before.
            let next = self.at_most_all(next, replicas);
            needs = self.both(needs, next, replicas);
        }
        needs
    }

    /// The same, but no more than all that are written to.
    fn at_most_all(&self, needs: Needs, replicas: &Replicas) -> Needs {
        let written = || {
            let all = replicas.natural.iter().chain(&replicas.pending);
            all.filter_map(|number| self.node(*number))
        };
        match needs {
            Needs::Any(count) => Needs::Any(count.min(written().count())),
            Needs::Near(count) => {
                Needs::Near(count.min(written().filter(|node| node.is_near).count()))
            }
            Needs::Each(mut counts) => {
                for (name, count) in &mut counts {
                    let there = written().filter(|node| node.data_center == *name).count();
                    *count = there.min(*count);
                }
                Needs::Each(counts)
            }
        }
    }

    /// Whether anything can be read at this level here by such a replication.
    fn has_any_near(&self, factors: &Factors, level: Consistency) -> bool {
        match (factors, level) {
            (Factors::ByDataCenter(factors), Consistency::LocalQuorum | Consistency::LocalOne) => {
                factors.get(&self.local_data_center).is_some_and(|factor| *factor > 0)
            }
            _ => true,
        }
    }

    /// What fulfils both.
    fn both(&self, one: Needs, other: Needs, replicas: &Replicas) -> Needs {
        let written = || replicas.natural.iter().chain(&replicas.pending);
        let is_near = |number: &&NodeNumber| self.node(**number).is_some_and(|node| node.is_near);
        let (near, all) = (written().filter(is_near).count(), written().count());
        match (one, other) {
            (Needs::Any(one), Needs::Any(other)) => Needs::Any(one.max(other)),
            (Needs::Near(one), Needs::Near(other)) => Needs::Near(one.max(other)),
            (Needs::Each(mut one), Needs::Each(other)) => {
                for (name, count) in other {
                    let most = one.entry(name).or_default();
                    *most = count.max(*most);
                }
                Needs::Each(one)
            }
            // So many of those near are so many of any; and of enough of any, enough are near. What may
            // do without more of them is taken.
            (Needs::Near(one), Needs::Any(other)) | (Needs::Any(other), Needs::Near(one)) => {
                let (of_near, of_any) = (one.max(other), other.max(all - near + one));
                match of_near <= near && near - of_near >= all.saturating_sub(of_any) {
                    true => Needs::Near(of_near),
                    false => Needs::Any(of_any),
                }
            }
            (Needs::Each(each), Needs::Any(any)) | (Needs::Any(any), Needs::Each(each)) => {
                if any <= each.values().sum() {
                    return Needs::Each(each);
                }
                let there = |name: &str| {
                    let nodes = written().filter_map(|number| self.node(*number));
                    nodes.filter(|node| node.data_center == name).count()
                };
                let enough = each.iter().map(|(name, count)| all - there(name) + count);
                Needs::Any(enough.fold(any, usize::max))
            }
            // What counts differently is had by both if everybody has it.
            (Needs::Near(_), Needs::Each(_)) | (Needs::Each(_), Needs::Near(_)) => Needs::Any(all),
        }
    }

    fn with_one_more(&self, needs: Needs, others: &[NodeNumber]) -> Needs {
        let pending = others.iter().filter_map(|number| self.node(*number));
        match needs {
            Needs::Any(count) => Needs::Any(count + others.len()),
            Needs::Near(count) => Needs::Near(count + pending.filter(|node| node.is_near).count()),
            Needs::Each(mut counts) => {
                for node in pending {
                    if let Some(count) = counts.get_mut(&node.data_center) {
                        *count += 1;
                    }
                }
                Needs::Each(counts)
            }
        }
    }

    /// Whether these are enough.
    pub fn are_enough(&self, needs: &Needs, nodes: &[NodeNumber]) -> bool {
        self.shortfall(needs, nodes).is_none()
    }

    /// How many of these count for what is needed.
    pub fn counted(&self, needs: &Needs, nodes: &[NodeNumber]) -> usize {
        let nodes = || nodes.iter().filter_map(|number| self.node(*number));
        match needs {
            Needs::Any(_) => nodes().count(),
            Needs::Near(_) => nodes().filter(|node| node.is_near).count(),
            Needs::Each(counts) => {
                let there = |name: &String| nodes().filter(|n| n.data_center == *name).count();
                counts.iter().map(|(name, count)| there(name).min(*count)).sum()
            }
        }
    }

    /// What is needed and what there is, if these are not enough, and in which data centre: as UNAVAILABLE
    /// tells it.
    fn shortfall<'n>(
        &self,
        needs: &'n Needs,
        nodes: &[NodeNumber],
    ) -> Option<(usize, usize, Option<&'n str>)> {
        let nodes = || nodes.iter().filter_map(|number| self.node(*number));
        match needs {
            Needs::Any(count) => {
                let there = nodes().count();
                (there < *count).then_some((*count, there, None))
            }
            Needs::Near(count) => {
                let there = nodes().filter(|node| node.is_near).count();
                (there < *count).then_some((*count, there, None))
            }
            Needs::Each(counts) => counts.iter().find_map(|(name, count)| {
                let there = nodes().filter(|node| node.data_center == *name).count();
                (there < *count).then_some((*count, there, Some(name.as_str())))
            }),
        }
    }

    /// Refuses a request for which too few replicas are up.
    ///
    /// # Errors
    /// Unavailable, with the level, what it needs and who is up.
    pub fn check_alive(
        &self,
        level: Consistency,
        needs: &Needs,
        alive: &[NodeNumber],
    ) -> Result<()> {
        let Some((required, alive, center)) = self.shortfall(needs, alive) else { return Ok(()) };
        let number = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
        let (required, alive) = (number(required), number(alive));
        let kind = ErrorKind::Unavailable { consistency: level, required, alive };
        let name = level.name();
        let place = center.map_or_else(String::new, |center| format!(" in DC {center}"));
        Err(Error::new(kind, format!("Cannot achieve consistency level {name}{place}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::tests::{placement, simple, topology};

    fn total(options: &BTreeMap<String, String>, level: Consistency) -> usize {
        placement(options, &["a", "a", "a", "b", "b", "b"]).needs(level).total()
    }

    #[test]
    fn levels_need_what_they_need_in_cassandra() {
        use Consistency as C;
        let simple = simple(3);
        let spread = topology(&[("a", 3), ("b", 2)]);
        for (level, of_simple, of_spread) in [
            (C::Any, 1, 1),
            (C::One, 1, 1),
            (C::Two, 2, 2),
            (C::Three, 3, 3),
            (C::Quorum, 2, 3),
            (C::All, 3, 5),
            (C::LocalQuorum, 2, 2),
            (C::EachQuorum, 2, 4),
            (C::LocalOne, 1, 1),
        ] {
            assert_eq!(total(&simple, level), of_simple, "{level:?}");
            assert_eq!(total(&spread, level), of_spread, "{level:?}");
        }
    }

    #[test]
    fn only_replicas_that_count_make_a_level() {
        let placement =
            placement(&topology(&[("a", 3), ("b", 3)]), &["a", "a", "a", "b", "b", "b"]);
        let number = |data_center: &str| -> Vec<NodeNumber> {
            (0..6).filter(|n| placement.node(*n).unwrap().data_center == data_center).collect()
        };
        let (near, far) = (number("a"), number("b"));
        let level = Consistency::LocalQuorum;
        let needs = placement.needs(level);
        let refused = placement.check_alive(level, &needs, &far).unwrap_err();
        let unavailable = ErrorKind::Unavailable { consistency: level, required: 2, alive: 0 };
        assert_eq!(
            (*refused.kind, refused.message.as_str()),
            (unavailable, "Cannot achieve consistency level LOCAL_QUORUM")
        );
        assert!(placement.are_enough(&needs, &near[..2]));
        // Clients are told of no more than count.
        assert_eq!(placement.counted(&needs, &[&near[..1], &far].concat()), 1);
        let each = placement.needs(Consistency::EachQuorum);
        assert!(!placement.are_enough(&each, &[near.as_slice(), &far[..1]].concat()));
        assert_eq!(placement.counted(&each, &[near.as_slice(), &far[..1]].concat()), 3);
        assert!(placement.are_enough(&each, &[&near[..2], &far[..2]].concat()));
        assert!(
            placement.are_enough(
                &placement.needs(Consistency::Quorum),
                &[&near[..2], &far[..2]].concat()
            )
        );
    }

    #[test]
    fn a_write_needs_one_more_for_each_pending_replica() {
        let placement = placement(&simple(3), &["a", "a", "a", "a"]);
        let replicas = Replicas { natural: vec![0, 1, 2], pending: vec![3], ..Replicas::default() };
        assert_eq!(placement.needs_of_write(Consistency::Quorum, &replicas, &[]).total(), 3);
        assert_eq!(placement.needs_of_write(Consistency::One, &replicas, &[]).total(), 2);
    }
}
