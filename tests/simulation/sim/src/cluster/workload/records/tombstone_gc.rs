//! Tables of records whose `tombstone_gc` mode is not always `repair`.

use std::collections::BTreeSet;

use cql_lite::wire::Consistency;
use helenus_platform::random::Random;

use super::{KEYSPACES, Status, table_name, tables};
use crate::cluster::purge::StoredPartitions;
use crate::cluster::workload::{ClientTask, Inspector, bigint};
use crate::cluster::{Simulation, TombstoneMode};
use crate::harness::client::QueryParams;
use crate::workload::locked;

const REPAIR: &str = "tombstone_gc = {'mode': 'repair'}";
pub(super) const IMMEDIATE: &str = "tombstone_gc = {'mode': 'immediate'}";
pub(super) const DISABLED: &str = "tombstone_gc = {'mode': 'disabled'}";

impl ClientTask {
    /// Sometimes sets the mode of the tables with [`TombstoneMode::Alternating`].
    pub(super) async fn maybe_alternate_tombstone_mode(&mut self) {
        for table in 0..KEYSPACES.len() {
            let mode = tables(&self.context.options)[table].tombstone_mode;
            if mode != TombstoneMode::Alternating || !self.random.next_bool(0.05) {
                continue;
            }
            let option = [REPAIR, DISABLED][self.random_index(2)];
            let cql = format!("ALTER TABLE {} WITH {option}", table_name(table));
            let params = QueryParams::new(Consistency::Quorum);
            if self.execute_on_records(&cql, params, false).await.is_ok() {
                locked(&self.context.oracle).records.count("tombstone modes set");
            }
        }
    }
}

impl Simulation {
    /// Checks the effect of the table's mode, and then lets the table purge its tombstones.
    pub(super) fn check_tombstone_mode(&self, table: usize) -> Result<(), String> {
        match tables(&self.options)[table].tombstone_mode {
            TombstoneMode::Repair => return Ok(()),
            TombstoneMode::Immediate => return self.check_immediate_mode(table),
            TombstoneMode::Disabled => self.check_tombstones_are_kept(table)?,
            TombstoneMode::Alternating => {}
        }
        self.execute_until_ok(&format!("ALTER TABLE {} WITH {REPAIR}", table_name(table)))
    }

    /// Checks that tombstones are purged whatever the grace period, and that the short TTLs end.
    /// Expired rows stay on disk for an hour in every mode, which is longer than a run.
    fn check_immediate_mode(&self, table: usize) -> Result<(), String> {
        // After a jump of all clocks, the nodes purge nothing for a day.
        if self.have_clocks_jumped.get() {
            return Ok(());
        }
        let name = table_name(table);
        self.execute_until_ok(&format!("DELETE FROM {name} WHERE p = -2"))?;
        self.await_purge(&[(KEYSPACES[table], "records")])?;
        let expired = self.records_with_deletion(table, Status::Unknown);
        self.retry_until_ok("the expiry of records", || {
            let (context, node) = (self.workload_context(), self.any_member());
            let (cql, expired) = (format!("SELECT v FROM {name}"), expired.clone());
            async move {
                let mut inspector = Inspector::connect(context, node).await?;
                let rows = inspector.execute(&cql, Consistency::All).await?;
                for p in rows.iter().filter_map(|row| bigint(row[0])) {
                    if expired.contains(&(p as usize)) {
                        return Err(format!("row {p} has not expired"));
                    }
                }
                Ok(())
            }
        })?;
        self.count("records expired", expired.len() as u64);
        let rows = &mut locked(&self.oracle).records.rows;
        for p in expired {
            if rows[p].insert == Status::Acknowledged {
                rows[p].deletion = Status::Acknowledged;
            }
        }
        Ok(())
    }

    /// Checks that the tombstones outlast a newer one in a table that has the same grace period.
    fn check_tombstones_are_kept(&self, table: usize) -> Result<(), String> {
        let Some(grace) = tables(&self.options)[table].gc_grace else { return Ok(()) };
        let keyspace = KEYSPACES[table];
        self.execute_until_ok(&format!(
            "CREATE TABLE IF NOT EXISTS {keyspace}.control (p bigint PRIMARY KEY) \
             WITH gc_grace_seconds = {}",
            grace.as_secs()
        ))?;
        self.execute_until_ok(&format!("DELETE FROM {keyspace}.control WHERE p = 0"))?;
        self.await_purge(&[(keyspace, "control")])?;
        self.compact_all(&[(keyspace, "records")], self.now())?;
        let deleted = self.records_with_deletion(table, Status::Acknowledged);
        if let Some(p) = deleted.difference(&self.stored_records(table)?).next() {
            return Err(format!("the tombstone of row {p} was purged in the mode disabled"));
        }
        self.count("tombstones kept", deleted.len() as u64);
        Ok(())
    }

    fn records_with_deletion(&self, table: usize, status: Status) -> BTreeSet<usize> {
        let oracle = locked(&self.oracle);
        let rows = &oracle.records.rows;
        (0..rows.len()).filter(|p| rows[*p].table == table && rows[*p].deletion == status).collect()
    }

    /// Returns the records of which any node stores data or a tombstone.
    fn stored_records(&self, table: usize) -> Result<BTreeSet<usize>, String> {
        let mut records = BTreeSet::new();
        for (number, node) in self.serving_nodes() {
            let stored = StoredPartitions::scan(&node, KEYSPACES[table], "records");
            let stored = stored.ok_or_else(|| format!("node {number} cannot read the records"))?;
            let keys = stored.0.iter().filter_map(|key| bigint(Some(key.as_slice())));
            records.extend(keys.map(|p| p as usize));
        }
        Ok(records)
    }
}
