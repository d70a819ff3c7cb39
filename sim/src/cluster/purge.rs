//! What was deleted stays deleted when its tombstones are gone.

use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_node::Node;
use helenus_storage::model::TableId;

use super::workload::Inspector;
use super::{Cluster, STEP};

/// The tables whose tombstones are to go.
const TABLES: [&str; 2] = ["rows", "quiet"];
/// What their `gc_grace_seconds` becomes.
const GRACE_SECONDS: u64 = 2;
/// How long tombstones may stay after that: some were made by clocks that were ahead.
const PURGED_MAX: Duration = Duration::from_secs(90);
/// How often nodes are asked to compact.
const PAUSE: Duration = Duration::from_secs(5);

impl Cluster {
    /// Has every node forget what was deleted, once all replicas are alike.
    pub(super) fn purge(&self) -> Result<(), String> {
        let node = self.any_member();
        self.insist("having deletions forgotten", || {
            let shared = self.shared();
            async move {
                let mut inspector = Inspector::connect(shared, node).await?;
                for table in TABLES {
                    let with = format!("gc_grace_seconds = {GRACE_SECONDS}");
                    let text = format!("ALTER TABLE sim.{table} WITH {with}");
                    inspector.ask(&text, Consistency::Quorum).await?;
                }
                Ok(())
            }
        })?;
        self.agree_on_metadata()?;
        let end = self.now() + PURGED_MAX;
        loop {
            self.run_for(PAUSE)?;
            let mut left = 0;
            for number in self.members() {
                let node = self.machines.get(number).and_then(|machine| machine.node());
                left += self.compact(&node.ok_or("a node has gone")?, end)?;
            }
            if left == 0 {
                self.log.say("--- no node has a tombstone any more");
                return Ok(());
            }
            if self.now() > end {
                return Err(format!("after {PURGED_MAX:?} nodes still have {left} tombstones"));
            }
        }
    }

    /// Compacts the tables of a node until `end` at the latest; how many tombstones are left.
    fn compact(&self, node: &Node, end: Duration) -> Result<u64, String> {
        let (engine, schema) = (node.engine(), node.metadata().schema());
        let tables = TABLES.iter().filter_map(|name| schema.table("sim", name));
        let mut left = 0;
        for table in tables.map(|table| table.id).collect::<Vec<TableId>>() {
            let flushed = engine.flush(Some(table)).map_err(|error| error.to_string())?;
            self.wait_until(end, "flushed", || engine.is_flushed(Some(table), flushed))?;
            engine.compact(table).map_err(|error| error.to_string())?;
            self.wait_until(end, "compacted", || !engine.is_compacting(table))?;
            left += engine.table_stats(table).map_or(0, |stats| stats.tombstones);
        }
        Ok(left)
    }

    fn wait_until(
        &self,
        end: Duration,
        what: &str,
        is_done: impl Fn() -> bool,
    ) -> Result<(), String> {
        while !is_done() {
            if self.now() > end {
                return Err(format!("after {PURGED_MAX:?} a table is not {what}"));
            }
            self.run_for(STEP)?;
        }
        Ok(())
    }
}
