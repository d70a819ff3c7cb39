//! Index workload: each client writes its own table and checks filtered queries against a model.

use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;

use super::ClientTask;
use crate::cluster::indexed_table::{Query, Write, result_rows};
use crate::cluster::{RECOVERY_TIMEOUT, Simulation};
use crate::harness::client::{QueryError, QueryParams};
use crate::workload::locked;

const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The number of queries that each client checks on the recovered cluster.
const FINAL_QUERIES: usize = 20;

impl ClientTask {
    pub(super) async fn use_indexed_table(&mut self) {
        let (now, random) = (self.now_in_seconds(), &self.random);
        match random.below(100) {
            0..2 => {
                if let Some(cql) = self.indexed_table.change_index(random) {
                    drop(self.execute(&cql, QueryParams::new(Consistency::Quorum)).await);
                }
            }
            2..30 => {
                let query = self.indexed_table.query(random, now);
                drop(self.check_query(&query).await);
            }
            30..36 => {
                if let Some(query) = self.indexed_table.ranked_query(random, now) {
                    drop(self.check_query(&query).await);
                }
            }
            _ => {
                let write = self.indexed_table.write(random, now);
                self.write_until_acknowledged(write).await;
            }
        }
    }

    /// After recovery, queries must also succeed.
    pub(super) async fn verify_indexed_table(&mut self) {
        // Retries must end before the nodes' clocks reach the time at which a query is evaluated.
        let deadline = self.context.clock.monotonic() + RECOVERY_TIMEOUT / 2;
        for number in 0..FINAL_QUERIES {
            let now = self.now_in_seconds();
            let ranked = self.indexed_table.ranked_query(&self.random, now);
            let ranked = ranked.filter(|_| number % 2 == 1);
            let query = ranked.unwrap_or_else(|| self.indexed_table.query(&self.random, now));
            while let Err(error) = self.check_query(&query).await {
                if self.context.clock.monotonic() > deadline {
                    let message = format!("{} fails after recovery: {error}", query.cql);
                    return locked(&self.context.oracle).record_violation(message);
                }
                self.connection = None;
                self.context.runtime.sleep(RETRY_INTERVAL).await;
            }
        }
    }

    pub(super) fn now_in_seconds(&self) -> i32 {
        i32::try_from(self.context.clock.wall_micros() / 1_000_000).unwrap_or(i32::MAX)
    }

    /// No write has an unknown outcome afterwards, so a QUORUM read has exactly one valid result.
    async fn write_until_acknowledged(&mut self, write: Write) {
        let params = QueryParams {
            timestamp: Some(write.timestamp),
            now_in_seconds: Some(write.now_in_seconds),
            ..QueryParams::new(Consistency::Quorum)
        };
        while let Err(QueryError::Rejected(_) | QueryError::Unknown(_)) =
            self.execute(&write.cql, params).await
        {
            self.connection = None;
            self.context.runtime.sleep(RETRY_INTERVAL).await;
            self.pause_in_mixed_run().await;
        }
    }

    async fn check_query(&mut self, query: &Query) -> Result<(), QueryError> {
        let &Query { ref cql, page_size, now_in_seconds, ref expected } = query;
        let consistency =
            if self.random.next_bool(0.1) { Consistency::All } else { Consistency::Quorum };
        let (mut rows, mut state) = (Vec::new(), None::<Vec<u8>>);
        loop {
            let params = QueryParams {
                page: Some((page_size, state.as_deref())),
                now_in_seconds: Some(now_in_seconds),
                ..QueryParams::new(consistency)
            };
            let page = self.execute(cql, params).await?;
            rows.extend(result_rows(&page));
            state = page.metadata.paging_state;
            if state.is_none() || rows.len() > expected.len() {
                break;
            }
        }
        let violation = (rows != *expected).then(|| {
            format!("wrong result of {cql} in pages of {page_size}: {rows:?}, not {expected:?}")
        });
        let reader = format!("client {} at {}", self.number, consistency.name());
        locked(&self.context.oracle).observe_private_table(&reader, violation.as_slice());
        Ok(())
    }
}

impl Simulation {
    /// Checks that the nodes have searched indexes since they last started.
    pub(in crate::cluster) fn check_index_usage(&self) -> Result<(), String> {
        let mut searches = 0;
        for (_, node) in self.serving_nodes() {
            let metrics = node.engine().metrics();
            searches += metrics.index_searches.get();
            self.count("vector searches", metrics.vector_searches.get());
            self.count("text searches", metrics.text_searches.get());
            self.count("index files built", metrics.index_files_built.get());
        }
        self.count("index searches", searches);
        if searches == 0 { Err("no query searched an index".to_owned()) } else { Ok(()) }
    }
}
