//! Checks that the transactions on each partition are linearizable.
//!
//! The check is Wing and Gong's search for a sequential order, with Lowe's memoization ("Testing
//! for linearizability", 2017). It uses only what clients observe. Its cost is exponential in the
//! number of writes with an unknown outcome on one partition.

use std::collections::{BTreeMap, HashSet};

use cql_lite::wire::{Consistency, ErrorBody, Rows};

use super::transaction::{Outcome, Partition, Transaction};
use crate::SimCluster;
use crate::harness::client::{QueryError, classify_error};

/// The completion time of an operation that may still take effect.
const NEVER: u64 = u64::MAX;
/// Number of completed operations that a violation lists.
const REPORTED_OPERATIONS: usize = 12;

#[derive(Debug)]
struct Operation {
    transaction: Transaction,
    outcome: Outcome,
    invoked: u64,
    completed: u64,
}

impl Operation {
    /// Returns the partition after this operation, if its outcome is possible on `before`.
    fn step(&self, before: &Partition) -> Option<Partition> {
        let after = self.transaction.apply(before);
        let Outcome::Observed(cells) = &self.outcome else { return after };
        let matches = cells.iter().all(|(cell, value)| before.get(*cell) == *value);
        (matches && after.is_none()).then_some(*before)
    }
}

/// The transactions that clients have invoked, by partition key.
#[derive(Debug, Default)]
pub struct History {
    partitions: BTreeMap<u64, Vec<Operation>>,
    /// Orders invocations and completions. Simulated time may not advance between them.
    logical_time: u64,
}

impl History {
    /// Executes a transaction on a node and records it.
    ///
    /// # Errors
    ///
    /// Returns the node's error response.
    #[track_caller]
    pub fn execute(
        &mut self,
        cluster: &SimCluster,
        node: usize,
        key: u64,
        transaction: &Transaction,
        consistency: Consistency,
    ) -> Result<Outcome, ErrorBody> {
        let index = self.invoke(key, transaction);
        let response = cluster.execute(node, &transaction.cql(key), consistency);
        let outcome = self.respond(key, index, &response.clone().map_err(classify_error));
        response.map(|_| outcome)
    }

    /// Records an invocation, whose outcome is unknown until its response. Returns its index.
    pub fn invoke(&mut self, key: u64, transaction: &Transaction) -> usize {
        self.logical_time += 1;
        let operations = self.partitions.entry(key).or_default();
        operations.push(Operation {
            transaction: transaction.clone(),
            outcome: Outcome::Unknown,
            invoked: self.logical_time,
            completed: NEVER,
        });
        operations.len() - 1
    }

    /// Records the response to an invocation.
    pub(super) fn respond(
        &mut self,
        key: u64,
        index: usize,
        response: &Result<Rows, QueryError>,
    ) -> Outcome {
        let outcome = match response {
            Ok(rows) => self.partitions[&key][index].transaction.outcome(rows),
            Err(QueryError::Unknown(_)) => return Outcome::Unknown,
            Err(QueryError::Rejected(_) | QueryError::Invalid(_)) => Outcome::Rejected,
        };
        self.complete(key, index, outcome.clone());
        outcome
    }

    fn complete(&mut self, key: u64, index: usize, outcome: Outcome) {
        self.logical_time += 1;
        let operation = &mut self.partitions.entry(key).or_default()[index];
        (operation.outcome, operation.completed) = (outcome, self.logical_time);
    }

    /// Describes each partition whose history is not linearizable.
    #[must_use]
    pub fn violations(&self) -> Vec<String> {
        let describe = |(key, operations): (&u64, &Vec<Operation>)| {
            let is_relevant = |operation: &&Operation| match operation.outcome {
                Outcome::Rejected => false,
                Outcome::Unknown => operation.transaction.is_write(),
                Outcome::Applied | Outcome::Observed(_) => true,
            };
            let operations: Vec<&Operation> = operations.iter().filter(is_relevant).collect();
            let time = first_unexplained_completion(&operations)?;
            let mut text = format!("partition {key} is not linearizable at event {time}:");
            let invoked = operations.partition_point(|operation| operation.invoked < time);
            for (index, operation) in operations[..invoked].iter().enumerate() {
                if index + REPORTED_OPERATIONS >= invoked || operation.completed >= time {
                    text += &format!("\n  {operation:?}");
                }
            }
            Some(text)
        };
        self.partitions.iter().filter_map(describe).collect()
    }
}

/// Returns the time of the first completion that no sequential order explains, if there is one.
fn first_unexplained_completion(operations: &[&Operation]) -> Option<u64> {
    let mut stack = vec![(Partition::default(), vec![false; operations.len()])];
    let (mut visited, mut furthest) = (HashSet::new(), 0);
    while let Some((partition, is_ordered)) = stack.pop() {
        let remaining = || operations.iter().enumerate().filter(|(index, _)| !is_ordered[*index]);
        // The next operation in the order was invoked before any remaining one completed.
        let completions = remaining().map(|(_, operation)| operation.completed);
        let horizon = completions.min().filter(|time| *time != NEVER)?;
        furthest = furthest.max(horizon);
        let mut steps: Vec<(usize, Partition)> = remaining()
            .take_while(|(_, operation)| operation.invoked < horizon)
            .filter_map(|(index, operation)| Some((index, operation.step(&partition)?)))
            .collect();
        // An observation changes nothing, so ordering it at once excludes no solution.
        let is_observation =
            |index: usize| matches!(operations[index].outcome, Outcome::Observed(_));
        if let Some(step) = steps.iter().find(|(index, _)| is_observation(*index)) {
            steps = vec![*step];
        }
        // Try the earliest completion first, and unknown outcomes last.
        steps.sort_by_key(|(index, _)| std::cmp::Reverse(operations[*index].completed));
        for (index, after) in steps {
            let mut next = (after, is_ordered.clone());
            next.1[index] = true;
            if visited.insert(next.clone()) {
                stack.push(next);
            }
        }
    }
    Some(furthest)
}

#[cfg(test)]
mod tests {
    use super::super::transaction::{Cell, CellValue, Change, Condition};
    use super::Outcome::{Applied, Observed, Rejected, Unknown};
    use super::*;

    fn swap(from: CellValue, to: u64) -> Transaction {
        let cell = Cell::A(0);
        Transaction::Write(vec![(Change::Set(cell, Some(to)), Condition::Equals(cell, from))])
    }

    fn saw(value: CellValue) -> Outcome {
        Observed(vec![(Cell::A(0), value)])
    }

    fn read(value: CellValue) -> (Transaction, Outcome) {
        (Transaction::Read, saw(value))
    }

    /// Checks a history in which the operations of each group are concurrent.
    fn is_linearizable(groups: &[&[(Transaction, Outcome)]]) -> bool {
        let mut history = History::default();
        for group in groups {
            let indexes: Vec<usize> = group.iter().map(|(t, _)| history.invoke(0, t)).collect();
            for (index, (_, outcome)) in indexes.into_iter().zip(*group) {
                if *outcome != Unknown {
                    history.complete(0, index, outcome.clone());
                }
            }
        }
        history.violations().is_empty()
    }

    #[test]
    fn only_concurrent_operations_may_be_reordered() {
        let (first, second) = ((swap(None, 1), Applied), (swap(Some(1), 2), Applied));
        assert!(is_linearizable(&[&[second.clone(), read(None), first.clone()], &[read(Some(2))]]));
        assert!(!is_linearizable(&[&[second], std::slice::from_ref(&first)]));
        assert!(!is_linearizable(&[std::slice::from_ref(&first), &[read(None)]]));
        assert!(!is_linearizable(&[&[first, (swap(None, 2), Applied)]]));
    }

    #[test]
    fn unknown_write_takes_effect_at_most_once() {
        let write = [(swap(None, 1), Unknown)];
        assert!(is_linearizable(&[&write, &[read(None)]]));
        assert!(is_linearizable(&[&write, &[read(None)], &[read(Some(1))]]));
        assert!(!is_linearizable(&[&write, &[read(Some(1))], &[read(None)]]));
        assert!(!is_linearizable(&[&[read(Some(1))], &write]));
        let delete = Transaction::Write(vec![(Change::DeleteRow(0), Condition::Exists(0))]);
        assert!(!is_linearizable(&[&write, &[(delete, Applied)], &[read(Some(1))]]));
    }

    #[test]
    fn definite_failures_have_no_effect_and_report_current_values() {
        assert!(!is_linearizable(&[&[(swap(None, 1), Rejected)], &[read(Some(1))]]));
        assert!(!is_linearizable(&[&[(swap(None, 1), saw(None))]]));
        let write = [(swap(None, 1), Applied)];
        assert!(is_linearizable(&[&write, &[(swap(Some(7), 2), saw(Some(1)))]]));
        assert!(!is_linearizable(&[&write, &[(swap(Some(7), 2), saw(None))]]));
    }

    #[test]
    fn torn_batch_is_not_linearizable() {
        let insert = |row| (Change::Insert(row, 1), Condition::NotExists(row));
        let batch = (Transaction::Write(vec![insert(0), insert(1)]), Unknown);
        for (second, expected) in [(Some(1), true), (None, false)] {
            let cells = Observed(vec![(Cell::A(0), Some(1)), (Cell::A(1), second)]);
            assert_eq!(is_linearizable(&[&[batch.clone(), (Transaction::Read, cells)]]), expected);
        }
    }
}
