//! Large compactions, requested by an operator or planned to reclaim space, executed one token
//! range at a time.
//!
//! Inputs remain on disk until their outputs are durable, so merging a whole table at once would
//! double its disk usage. Instead, each group of transitively overlapping SSTables is merged and
//! deleted separately. Flushed SSTables span the whole ring and would join all groups into one; if
//! they are a small fraction of the data, they are first split at shard boundaries.

use std::collections::BTreeSet;

use super::overlaps::overlapping_groups;
use super::shards::shard_for_token;
use super::strategy::{Candidate, Plan, Reason, Strategy};
use crate::model::{SsTableId, Token};

/// Maximum fraction of bytes in SSTables that span shards for splitting to pay off. Those bytes are
/// written twice.
const SPLIT_FRACTION_MAX: f64 = 0.34;

/// Selects the SSTables of a table to compact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CompactionScope {
    All,
    /// SSTables that intersect the token range `(start, end]`, which wraps around the ring if `end
    /// <= start`. A range that starts at the minimum token includes it.
    Tokens(Token, Token),
    Files(BTreeSet<SsTableId>),
}

impl CompactionScope {
    fn includes(&self, file: &Candidate) -> bool {
        match self {
            CompactionScope::All => true,
            CompactionScope::Tokens(start, end) => intersects(file.tokens(), *start, *end),
            CompactionScope::Files(files) => files.contains(&file.id),
        }
    }
}

/// Returns whether a file with these first and last tokens is in [`CompactionScope::Tokens`].
pub(crate) fn intersects((first, last): (Token, Token), start: Token, end: Token) -> bool {
    if start < end {
        (last > start || start.0 == i64::MIN) && first <= end
    } else {
        last > start || first <= end
    }
}

/// State of an unfinished compaction request.
#[derive(Debug)]
pub(crate) struct CompactionRequest {
    pub(crate) scope: CompactionScope,
    /// Reason assigned to the request's plans.
    reason: Reason,
    /// SSTables still to be merged; `None` until the first `refresh`.
    remaining: Option<BTreeSet<SsTableId>>,
    /// Subset of `remaining` produced by splitting.
    split_outputs: BTreeSet<SsTableId>,
}

impl CompactionRequest {
    pub(crate) fn new(scope: CompactionScope) -> CompactionRequest {
        CompactionRequest {
            scope,
            reason: Reason::Manual,
            remaining: None,
            split_outputs: BTreeSet::new(),
        }
    }

    /// Creates a request that executes a strategy's plan one group at a time.
    pub(crate) fn from_plan(plan: &Plan) -> CompactionRequest {
        debug_assert_ne!(
            plan.reason,
            Reason::Manual,
            "an operator's request is never completed in part"
        );
        let files: BTreeSet<SsTableId> = plan.inputs.iter().copied().collect();
        let request = CompactionRequest::new(CompactionScope::Files(files.clone()));
        CompactionRequest { reason: plan.reason, remaining: Some(files), ..request }
    }

    /// Returns whether the set of inputs has been resolved.
    pub(crate) fn has_started(&self) -> bool {
        self.remaining.is_some()
    }

    /// Returns whether a strategy created the request, in which case partial completion is
    /// acceptable.
    pub(crate) fn is_automatic(&self) -> bool {
        self.reason != Reason::Manual
    }

    /// Removes the matching SSTables from the request.
    pub(crate) fn exclude(&mut self, is_excluded: impl Fn(SsTableId) -> bool) {
        if let Some(remaining) = &mut self.remaining {
            remaining.retain(|id| !is_excluded(*id));
        }
    }

    /// Returns whether the SSTable is still to be merged.
    pub(crate) fn includes_input(&self, id: SsTableId) -> bool {
        self.remaining.as_ref().is_some_and(|remaining| remaining.contains(&id))
    }

    /// Resolves the inputs on the first call, and forgets inputs that no longer exist.
    pub(crate) fn refresh(&mut self, available: &[Candidate], busy: &BTreeSet<SsTableId>) {
        let scope = &self.scope;
        let remaining = self.remaining.get_or_insert_with(|| {
            available.iter().filter(|file| scope.includes(file)).map(|file| file.id).collect()
        });
        let available: BTreeSet<SsTableId> = available.iter().map(|file| file.id).collect();
        remaining.retain(|id| busy.contains(id) || available.contains(id));
    }

    /// Returns the next plan. Must not be called while one of the request's splits is running.
    pub(crate) fn plan(
        &mut self,
        available: &[Candidate],
        strategy: &dyn Strategy,
    ) -> Option<Plan> {
        debug_assert!(self.has_started(), "a request is planned after its inputs are resolved");
        loop {
            let files = self.next_group(available);
            match (files.as_slice(), &mut self.remaining) {
                ([], _) => return None,
                // Skip a lone SSTable if splitting already rewrote it, or if the goal is to remove
                // duplicates across files.
                ([file], Some(remaining))
                    if self.split_outputs.contains(&file.id) || self.reason != Reason::Manual =>
                {
                    remaining.remove(&file.id)
                }
                _ => return Some(self.plan_group(&files, strategy)),
            };
        }
    }

    /// Returns the group of transitively overlapping SSTables with the lowest tokens.
    fn next_group<'a>(&self, available: &'a [Candidate]) -> Vec<&'a Candidate> {
        let files = available.iter().filter(|file| self.includes_input(file.id));
        overlapping_groups(files.collect()).into_iter().next().unwrap_or_default()
    }

    fn plan_group(&self, files: &[&Candidate], strategy: &dyn Strategy) -> Plan {
        let shard_count = strategy.shard_count(files);
        let spans_shards = |file: &&Candidate| {
            shard_for_token(file.token_min, shard_count)
                != shard_for_token(file.token_max, shard_count)
        };
        let (spanning, single_shard): (Vec<&Candidate>, Vec<&Candidate>) =
            files.iter().copied().partition(spans_shards);
        let bytes = |files: &[&Candidate]| files.iter().map(|file| file.file_bytes).sum::<u64>();
        let should_split = !spanning.is_empty()
            && !single_shard.is_empty()
            && bytes(&spanning) as f64 <= SPLIT_FRACTION_MAX * bytes(files) as f64
            && !spanning.iter().any(|file| self.split_outputs.contains(&file.id));
        if should_split {
            Plan::new(&spanning, shard_count, Reason::Split)
        } else {
            Plan::new(files, shard_count, self.reason)
        }
    }

    /// Returns whether all inputs have been merged.
    pub(crate) fn is_done(&self) -> bool {
        self.remaining.as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// Records the completion and outputs of one of the request's plans.
    pub(crate) fn record_completed(&mut self, plan: &Plan, outputs: &[SsTableId]) {
        let Some(remaining) = &mut self.remaining else { return };
        debug_assert!(
            plan.inputs.iter().all(|id| remaining.contains(id)),
            "a request merges each input once"
        );
        for input in &plan.inputs {
            remaining.remove(input);
            self.split_outputs.remove(input);
        }
        if plan.reason == Reason::Split {
            remaining.extend(outputs);
            self.split_outputs.extend(outputs);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{file, full_ring};
    use super::super::unified::UnifiedStrategy;
    use super::*;
    use crate::options::{Options, UnifiedOptions};

    /// Returns a strategy with four shards.
    fn strategy() -> UnifiedStrategy {
        let table = UnifiedOptions {
            target_bytes: Some(16 << 20),
            min_bytes: Some(0),
            base_shards: 4,
            sstable_growth: 0.0,
            ..UnifiedOptions::default()
        };
        UnifiedStrategy::new(&table, &Options::new(""))
    }

    fn quarters(first: u8, mib: u64) -> Vec<Candidate> {
        let shard_start = |n: i64| (n - 2) << 62;
        (0..4)
            .map(|n| file(first + n as u8, mib, shard_start(n), shard_start(n) + ((1 << 62) - 1)))
            .collect()
    }

    /// Runs a request to completion. Returns each plan's input count and reason, and the largest
    /// input size in MiB.
    fn run_request(
        mut files: Vec<Candidate>,
        scope: CompactionScope,
    ) -> (Vec<(usize, Reason)>, u64) {
        let mut request = CompactionRequest::new(scope);
        let busy = BTreeSet::new();
        let mut plans = Vec::new();
        let mut peak_bytes = 0;
        let mut next_id = 100;
        request.refresh(&files, &busy);
        while let Some(plan) = request.plan(&files, &strategy()) {
            let (inputs, others): (Vec<_>, Vec<_>) =
                files.into_iter().partition(|file| plan.inputs.contains(&file.id));
            files = others;
            let bytes: u64 = inputs.iter().map(|file| file.file_bytes).sum();
            let spans_shards = inputs.iter().any(|file| {
                shard_for_token(file.token_min, 4) != shard_for_token(file.token_max, 4)
            });
            let mut outputs = if spans_shards {
                quarters(next_id, (bytes >> 20) / 4)
            } else {
                vec![Candidate { file_bytes: bytes, ..inputs[0].clone() }]
            };
            for output in &mut outputs {
                output.id = SsTableId([next_id; 16]);
                next_id += 1;
            }
            let ids: Vec<SsTableId> = outputs.iter().map(|file| file.id).collect();
            request.record_completed(&plan, &ids);
            files.extend(outputs);
            plans.push((plan.inputs.len(), plan.reason));
            peak_bytes = peak_bytes.max(bytes);
        }
        assert!(request.is_done());
        (plans, peak_bytes >> 20)
    }

    #[test]
    fn spanning_sstables_are_split_then_shards_merged_separately() {
        let files =
            [quarters(0, 8), quarters(10, 8), vec![full_ring(20, 4), full_ring(21, 4)]].concat();
        let expected = [(2, Reason::Split), (3, Reason::Manual), (3, Reason::Manual)];
        let (plans, peak_bytes) = run_request(files, CompactionScope::All);
        assert_eq!((&plans[..3], plans.len(), peak_bytes), (&expected[..], 5, 18));
    }

    #[test]
    fn split_is_skipped_when_spanning_sstables_dominate() {
        let files = [quarters(0, 1), vec![full_ring(20, 16), full_ring(21, 16)]].concat();
        assert_eq!(run_request(files, CompactionScope::All), (vec![(6, Reason::Manual)], 36));
        assert_eq!(
            run_request(vec![full_ring(1, 1)], CompactionScope::All),
            (vec![(1, Reason::Manual)], 1)
        );
        assert_eq!(run_request(Vec::new(), CompactionScope::All), (Vec::new(), 0));
    }

    #[test]
    fn only_sstables_in_scope_are_merged() {
        let files = [quarters(0, 8), quarters(10, 8)].concat();
        let in_range = |start_token, end_token| {
            run_request(
                files.clone(),
                CompactionScope::Tokens(Token(start_token), Token(end_token)),
            )
            .0
            .len()
        };
        assert_eq!((in_range(0, 5), in_range(-5, 5), in_range(-1, i64::MIN)), (1, 2, 3));
        assert_eq!((in_range(i64::MIN, i64::MAX), in_range(7, 7)), (4, 4));
        let only_empty_key = file(0, 8, i64::MIN, i64::MIN);
        assert!(CompactionScope::Tokens(Token(i64::MIN), Token(0)).includes(&only_empty_key));
        let by_id = CompactionScope::Files([SsTableId([0; 16]), SsTableId([10; 16])].into());
        assert_eq!(run_request(files.clone(), by_id).0, [(2, Reason::Manual)]);
    }

    #[test]
    fn removed_inputs_are_forgotten() {
        let mut files = [quarters(0, 8), quarters(10, 8)].concat();
        let mut request = CompactionRequest::new(CompactionScope::All);
        assert!(!request.has_started());
        request.refresh(&files, &BTreeSet::new());
        files.clear();
        request.refresh(&files, &[SsTableId([3; 16])].into());
        assert!(request.has_started() && !request.is_done());
        request.refresh(&files, &BTreeSet::new());
        assert!(request.is_done());
    }
}
