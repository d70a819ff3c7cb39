//! Checks that transactions which read and append to lists are strictly serializable.
//!
//! The method is that of Elle (Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from
//! Experimental Observations", 2020). A transaction appends its own id, so the longest read of a
//! list gives the order of its writers, and every read names the version that it saw. The history
//! is strictly serializable if these dependencies and the real-time order have no cycle.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::{self, Write as _};

/// Identifies a transaction by its position in the [`History`]. It is also the appended element.
pub(crate) type TransactionId = usize;

/// Number of violations that are reported besides cycles.
const REPORTED_MAX: usize = 5;

/// What the client knows about the appends of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The transaction succeeded, with all its appends.
    Committed,
    /// The transaction read its keys and appended nothing.
    ConditionNotMet,
    /// The transaction failed with a definite error.
    Rejected,
    /// The transaction may take effect at any later time, or never.
    Unknown,
}

#[derive(Debug)]
struct Transaction<K> {
    appends: Vec<K>,
    /// The lists before the appends.
    reads: Vec<(K, Vec<TransactionId>)>,
    outcome: Outcome,
    invoked: u64,
    /// `u64::MAX` if the outcome is unknown.
    completed: u64,
}

/// The reason that one transaction precedes another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dependency<K> {
    /// The second appended to the version that the first wrote.
    WriteWrite(K),
    /// The second read the version that the first wrote.
    WriteRead(K),
    /// The second appended to the version that the first read.
    ReadWrite(K),
    /// The second started after the first had completed.
    RealTime,
}

impl<K: fmt::Display> fmt::Display for Dependency<K> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Dependency::WriteWrite(key) => write!(formatter, "ww {key}"),
            Dependency::WriteRead(key) => write!(formatter, "wr {key}"),
            Dependency::ReadWrite(key) => write!(formatter, "rw {key}"),
            Dependency::RealTime => write!(formatter, "real time"),
        }
    }
}

/// Transactions, each with its dependency to the next. The last leads to the first.
type Cycle<K> = Vec<(TransactionId, Dependency<K>)>;

/// The successors of each transaction.
struct Graph<K>(Vec<Vec<(TransactionId, Dependency<K>)>>);

impl<K: Copy> Graph<K> {
    fn add(&mut self, from: TransactionId, to: TransactionId, dependency: Dependency<K>) {
        if from != to {
            self.0[from].push((to, dependency));
        }
    }

    fn filter(&self, is_included: impl Fn(&Dependency<K>) -> bool) -> Graph<K> {
        let mut edges = self.0.clone();
        for successors in &mut edges {
            successors.retain(|(_, dependency)| is_included(dependency));
        }
        Graph(edges)
    }

    fn shortest_cycle(&self) -> Option<Cycle<K>> {
        // A topological sort leaves only the transactions that are in a cycle or follow one.
        let mut predecessors = vec![0; self.0.len()];
        for (successor, _) in self.0.iter().flatten() {
            predecessors[*successor] += 1;
        }
        let mut ready: Vec<_> = (0..self.0.len()).filter(|id| predecessors[*id] == 0).collect();
        while let Some(id) = ready.pop() {
            for (successor, _) in &self.0[id] {
                predecessors[*successor] -= 1;
                if predecessors[*successor] == 0 {
                    ready.push(*successor);
                }
            }
        }
        let unsorted = (0..self.0.len()).filter(|id| predecessors[*id] > 0);
        unsorted.filter_map(|id| self.shortest_cycle_through(id)).min_by_key(Vec::len)
    }

    fn shortest_cycle_through(&self, start: TransactionId) -> Option<Cycle<K>> {
        let mut parents = vec![None; self.0.len()];
        let mut queue = VecDeque::from([start]);
        while parents[start].is_none() {
            let id = queue.pop_front()?;
            for (successor, dependency) in &self.0[id] {
                if parents[*successor].is_none() {
                    parents[*successor] = Some((id, *dependency));
                    queue.push_back(*successor);
                }
            }
        }
        let mut cycle = vec![parents[start]?];
        while cycle[0].0 != start {
            cycle.insert(0, parents[cycle[0].0]?);
        }
        Some(cycle)
    }
}

/// The transactions that clients have invoked on lists with keys of type `K`.
#[derive(Debug)]
pub(crate) struct History<K> {
    transactions: Vec<Transaction<K>>,
    /// Orders invocations and completions. Simulated time may not advance between them.
    logical_time: u64,
}

impl<K> Default for History<K> {
    fn default() -> Self {
        History { transactions: Vec::new(), logical_time: 0 }
    }
}

impl<K: Copy + Ord + fmt::Display> History<K> {
    /// Records the start of a transaction that appends its id once to each of `appends`.
    pub(crate) fn invoke(&mut self, appends: Vec<K>) -> TransactionId {
        self.logical_time += 1;
        self.transactions.push(Transaction {
            appends,
            reads: Vec::new(),
            outcome: Outcome::Unknown,
            invoked: self.logical_time,
            completed: u64::MAX,
        });
        self.transactions.len() - 1
    }

    /// Records the response to a transaction, with the lists that it read before its appends.
    pub(crate) fn complete(
        &mut self,
        id: TransactionId,
        outcome: Outcome,
        reads: Vec<(K, Vec<TransactionId>)>,
    ) {
        self.logical_time += 1;
        let transaction = &mut self.transactions[id];
        transaction.outcome = outcome;
        transaction.reads = reads;
        if outcome != Outcome::Unknown {
            transaction.completed = self.logical_time;
        }
    }

    /// Describes the anomalies. Lost and partial writes show only in keys that were read later.
    pub(crate) fn violations(&self) -> Vec<String> {
        let mut orders: BTreeMap<K, (TransactionId, &[TransactionId])> = BTreeMap::new();
        for (id, key, list) in self.reads() {
            let longest = orders.entry(key).or_insert((id, list));
            if list.len() > longest.1.len() {
                *longest = (id, list);
            }
        }
        let mut violations = Vec::new();
        let mut reported_keys = BTreeSet::new();
        for (id, key, list) in self.reads() {
            if let Err(violation) = self.check_read(id, key, list, orders[&key])
                && reported_keys.insert(key)
            {
                violations.push(violation);
            }
        }
        if !violations.is_empty() {
            // Dependencies are undefined without one order of valid elements for each key.
            violations.truncate(REPORTED_MAX);
            return violations;
        }
        let orders: BTreeMap<_, _> =
            orders.into_iter().map(|(key, (_, list))| (key, list)).collect();
        let commit_times = self.commit_times();
        violations.extend(self.missing_appends(&commit_times).into_iter().take(REPORTED_MAX));

        let mut graph = self.dependencies(&orders, &commit_times);
        let skew = graph.filter(|dependency| matches!(dependency, Dependency::ReadWrite(_)));
        if let Some(cycle) = skew.shortest_cycle() {
            violations.push(self.describe_cycle("write skew", &cycle));
        } else if let Some(cycle) = graph.shortest_cycle() {
            violations.push(self.describe_cycle("dependency cycle", &cycle));
        } else {
            self.add_real_time_order(&mut graph);
            if let Some(cycle) = graph.shortest_cycle() {
                violations.push(self.describe_cycle("real-time cycle", &cycle));
            }
        }
        violations
    }

    /// Returns the number of transactions with an unknown outcome whose appends were read.
    pub(crate) fn observed_unknown_count(&self) -> usize {
        let is_unknown = |id: &&TransactionId| self.transactions[**id].outcome == Outcome::Unknown;
        self.commit_times().keys().filter(is_unknown).count()
    }

    fn reads(&self) -> impl Iterator<Item = (TransactionId, K, &[TransactionId])> {
        self.transactions.iter().enumerate().flat_map(|(id, transaction)| {
            transaction.reads.iter().map(move |(key, list)| (id, *key, list.as_slice()))
        })
    }

    fn check_read(
        &self,
        id: TransactionId,
        key: K,
        list: &[TransactionId],
        (longest_reader, longest): (TransactionId, &[TransactionId]),
    ) -> Result<(), String> {
        let read = || format!("T{id} read {key} = {list:?}");
        for (index, element) in list.iter().enumerate() {
            let writer = self.transactions.get(*element);
            let Some(writer) = writer.filter(|writer| writer.appends.contains(&key)) else {
                return Err(format!("garbage read: {}, but T{element} did not append", read()));
            };
            if matches!(writer.outcome, Outcome::Rejected | Outcome::ConditionNotMet) {
                return Err(format!("aborted read: {}, but {}", read(), self.describe(*element)));
            }
            if *element == id || list[..index].contains(element) {
                return Err(format!("duplicated append of T{element}: {}", read()));
            }
        }
        if !longest.starts_with(list) {
            let other = format!("T{longest_reader} read {longest:?}");
            return Err(format!("incompatible orders: {}, but {other}", read()));
        }
        Ok(())
    }

    /// Returns the transactions whose appends took effect, each with the time at which a client
    /// first knew that.
    fn commit_times(&self) -> BTreeMap<TransactionId, u64> {
        let mut times = BTreeMap::new();
        for (id, transaction) in self.transactions.iter().enumerate() {
            if transaction.outcome == Outcome::Committed {
                times.insert(id, transaction.completed);
            }
        }
        for (reader, _, list) in self.reads() {
            let completed = self.transactions[reader].completed;
            for writer in list.iter().filter(|writer| **writer < self.transactions.len()) {
                let time = times.entry(*writer).or_insert(completed);
                *time = completed.min(*time);
            }
        }
        times
    }

    /// Describes the appends that are absent from the last read of their key, although it started
    /// after their transaction was known to have committed.
    fn missing_appends(&self, commit_times: &BTreeMap<TransactionId, u64>) -> Vec<String> {
        let last_reads: BTreeMap<_, _> =
            self.reads().map(|(id, key, list)| (key, (id, list))).collect();
        let mut violations = Vec::new();
        for (id, commit_time) in commit_times {
            let writer = &self.transactions[*id];
            for key in &writer.appends {
                let Some((reader, list)) = last_reads.get(key) else { continue };
                if self.transactions[*reader].invoked < *commit_time || list.contains(id) {
                    continue;
                }
                let is_unknown = writer.outcome == Outcome::Unknown;
                let anomaly = if is_unknown { "partial transaction" } else { "lost append" };
                let writer = self.describe(*id);
                let read = format!("T{reader} read {key} = {list:?}");
                violations.push(format!("{anomaly}: {read} after {writer}"));
            }
        }
        violations
    }

    fn dependencies(
        &self,
        orders: &BTreeMap<K, &[TransactionId]>,
        commit_times: &BTreeMap<TransactionId, u64>,
    ) -> Graph<K> {
        let mut graph = Graph(vec![Vec::new(); self.transactions.len()]);
        for (key, order) in orders {
            for pair in order.windows(2) {
                graph.add(pair[0], pair[1], Dependency::WriteWrite(*key));
            }
        }
        // An append that no read returned follows the longest read, in an unknown position.
        let mut unread_appends: BTreeMap<K, Vec<TransactionId>> = BTreeMap::new();
        for id in commit_times.keys() {
            for key in &self.transactions[*id].appends {
                let Some(order) = orders.get(key).filter(|order| !order.contains(id)) else {
                    continue;
                };
                unread_appends.entry(*key).or_default().push(*id);
                if let Some(last) = order.last() {
                    graph.add(*last, *id, Dependency::WriteWrite(*key));
                }
            }
        }
        for (reader, key, list) in self.reads() {
            if let Some(writer) = list.last() {
                graph.add(*writer, reader, Dependency::WriteRead(key));
            }
            if let Some(next) = orders[&key].get(list.len()) {
                graph.add(reader, *next, Dependency::ReadWrite(key));
                continue;
            }
            for writer in unread_appends.get(&key).into_iter().flatten() {
                graph.add(reader, *writer, Dependency::ReadWrite(key));
            }
        }
        graph
    }

    /// Adds the transitive reduction of the real-time order.
    fn add_real_time_order(&self, graph: &mut Graph<K>) {
        let mut events = BTreeMap::new();
        for (id, transaction) in self.transactions.iter().enumerate() {
            events.insert(transaction.invoked, id);
            if matches!(transaction.outcome, Outcome::Committed | Outcome::ConditionNotMet) {
                events.insert(transaction.completed, id);
            }
        }
        // The completed transactions that no other completed transaction follows.
        let mut frontier: Vec<TransactionId> = Vec::new();
        for (time, id) in events {
            let invoked = self.transactions[id].invoked;
            if time == invoked {
                for predecessor in &frontier {
                    graph.add(*predecessor, id, Dependency::RealTime);
                }
            } else {
                frontier.retain(|other| self.transactions[*other].completed > invoked);
                frontier.push(id);
            }
        }
    }

    fn describe(&self, id: TransactionId) -> String {
        let transaction = &self.transactions[id];
        let reads = transaction.reads.iter().map(|(key, list)| format!("read {key} = {list:?}"));
        let appends = transaction.appends.iter().map(|key| format!("append to {key}"));
        let steps: Vec<String> = reads.chain(appends).collect();
        format!("T{id} ({}): {:?}", steps.join(", "), transaction.outcome)
    }

    fn describe_cycle(&self, anomaly: &str, cycle: &Cycle<K>) -> String {
        let mut text = format!("{anomaly}: ");
        let mut transactions = String::new();
        for (id, dependency) in cycle {
            // Writing to a string cannot fail.
            let _ = write!(text, "T{id} -[{dependency}]-> ");
            let _ = write!(transactions, "\n  {}", self.describe(*id));
        }
        format!("{text}T{}{transactions}", cycle[0].0)
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Committed, ConditionNotMet, Rejected, Unknown};
    use super::*;

    /// The keys that a transaction appends to, its reads and its outcome.
    type Step<'a> = (&'a str, &'a [(char, &'a [TransactionId])], Outcome);

    /// Checks phases that follow each other. The transactions of one phase are concurrent.
    fn violations(phases: &[&[Step<'_>]]) -> Vec<String> {
        let mut history = History::<char>::default();
        for phase in phases {
            let invoke = |(appends, ..): &Step<'_>| history.invoke(appends.chars().collect());
            let ids: Vec<TransactionId> = phase.iter().map(invoke).collect();
            for (id, (_, reads, outcome)) in ids.into_iter().zip(*phase) {
                let reads = reads.iter().map(|(key, list)| (*key, list.to_vec()));
                history.complete(id, *outcome, reads.collect());
            }
        }
        history.violations()
    }

    #[track_caller]
    fn assert_valid(phases: &[&[Step<'_>]]) {
        assert_eq!(violations(phases), Vec::<String>::new());
    }

    #[track_caller]
    fn assert_reports(expected: &str, phases: &[&[Step<'_>]]) {
        let violations = violations(phases);
        assert!(violations.iter().any(|text| text.starts_with(expected)), "{violations:#?}");
    }

    #[test]
    fn write_skew_is_a_cycle_of_anti_dependencies() {
        let first: Step<'_> = ("x", &[('y', &[])], Committed);
        let last: Step<'_> = ("", &[('x', &[0]), ('y', &[1])], Committed);
        assert_valid(&[&[first, ("y", &[('x', &[0])], Committed)], &[last]]);
        let skewed: [Step<'_>; 2] = [first, ("y", &[('x', &[])], Committed)];
        let cycle = "write skew: T0 -[rw y]-> T1 -[rw x]-> T0\n  T0 (read y = [], append to x)";
        assert_reports(cycle, &[&skewed, &[last]]);
        assert_reports(cycle, &[&skewed]);
    }

    #[test]
    fn writes_must_have_one_order_on_all_keys() {
        let writes: [Step<'_>; 2] = [("xy", &[], Committed); 2];
        assert_valid(&[&writes, &[("", &[('x', &[1, 0]), ('y', &[1, 0])], Committed)]]);
        assert_reports(
            "dependency cycle: T0 -[ww x]-> T1 -[ww y]-> T0",
            &[&writes, &[("", &[('x', &[0, 1]), ('y', &[1, 0])], Committed)]],
        );
    }

    #[test]
    fn transactions_cannot_read_each_other() {
        assert_reports(
            "dependency cycle: T0 -[wr x]-> T1 -[wr y]-> T0",
            &[&[("x", &[('y', &[1])], Committed), ("y", &[('x', &[0])], Committed)]],
        );
    }

    #[test]
    fn lost_update_is_a_cycle() {
        let updates: [Step<'_>; 2] = [("x", &[('x', &[])], Committed); 2];
        assert_reports(
            "dependency cycle: T0 -[ww x]-> T1 -[rw x]-> T0",
            &[&updates, &[("", &[('x', &[0, 1])], Committed)]],
        );
    }

    #[test]
    fn failed_condition_must_read_a_snapshot() {
        let write: Step<'_> = ("xy", &[], Committed);
        assert_valid(&[&[write, ("z", &[('x', &[0]), ('y', &[0])], ConditionNotMet)]]);
        assert_reports(
            "dependency cycle: T0 -[wr x]-> T1 -[rw y]-> T0",
            &[&[write, ("z", &[('x', &[0]), ('y', &[])], ConditionNotMet)]],
        );
    }

    #[test]
    fn readers_must_agree_on_the_order_of_independent_writes() {
        assert_reports(
            "dependency cycle: T0 -[wr x]-> T2 -[rw y]-> T1 -[wr y]-> T3 -[rw x]-> T0",
            &[&[
                ("x", &[], Committed),
                ("y", &[], Committed),
                ("", &[('x', &[0]), ('y', &[])], Committed),
                ("", &[('x', &[]), ('y', &[1])], Committed),
            ]],
        );
    }

    #[test]
    fn stale_read_violates_only_the_real_time_order() {
        let write: Step<'_> = ("x", &[], Committed);
        let unrelated: Step<'_> = ("y", &[], Committed);
        let stale: Step<'_> = ("", &[('x', &[])], Committed);
        let last: Step<'_> = ("", &[('x', &[0])], Committed);
        assert_valid(&[&[write, unrelated, stale], &[last]]);
        assert_reports(
            "real-time cycle: T0 -[real time]-> T1 -[real time]-> T2 -[rw x]-> T0",
            &[&[write], &[unrelated], &[stale], &[last]],
        );
    }

    #[test]
    fn unknown_outcome_takes_effect_wholly_at_any_later_time_or_never() {
        let unknown: &[Step<'_>] = &[("xy", &[], Unknown)];
        let nothing: &[Step<'_>] = &[("", &[('x', &[]), ('y', &[])], Committed)];
        let all: &[Step<'_>] = &[("", &[('x', &[0]), ('y', &[0])], Committed)];
        assert_valid(&[unknown, nothing]);
        assert_valid(&[unknown, nothing, all]);
        assert_reports("real-time cycle", &[unknown, all, nothing, all]);
        assert_reports("real-time cycle", &[&[("", &[('x', &[1])], Committed)], unknown]);
        assert_reports(
            "partial transaction: T2 read y = [] after T0",
            &[unknown, &[("", &[('x', &[0])], Committed)], &[("", &[('y', &[])], Committed)]],
        );
    }

    #[test]
    fn lists_must_hold_exactly_the_committed_appends() {
        let write: &[Step<'_>] = &[("x", &[], Committed)];
        let read: &[Step<'_>] = &[("", &[('x', &[0])], Committed)];
        assert_valid(&[write, read]);
        assert_reports("aborted read", &[&[("x", &[], Rejected)], read]);
        assert_reports("aborted read", &[&[("x", &[], ConditionNotMet)], read]);
        assert_reports("garbage read", &[&[("y", &[], Committed)], read]);
        assert_reports("lost append", &[write, &[("", &[('x', &[])], Committed)]]);
        assert_reports("duplicated append", &[write, &[("", &[('x', &[0, 0])], Committed)]]);
        assert_reports("duplicated append", &[&[("x", &[('x', &[0])], Committed)]]);
        assert_reports(
            "incompatible orders",
            &[write, read, write, &[("", &[('x', &[2])], Committed)]],
        );
    }
}
