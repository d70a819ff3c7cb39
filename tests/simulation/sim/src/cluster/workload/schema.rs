//! Schema workload: clients create, alter, truncate and drop private tables and verify their rows.

use std::collections::BTreeMap;
use std::time::Duration;

use cql_lite::wire::{Consistency, Rows};
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;

use super::{ClientTask, PRIVATE_TABLE_PREFIX, bigint};
use crate::cluster::RECOVERY_TIMEOUT;
use crate::cluster::private_table::{Cells, PrivateTable};
use crate::harness::client::{QueryError, QueryParams};
use crate::workload::locked;

/// Maximum number of non-key columns per table.
const COLUMNS_MAX: usize = 6;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl ClientTask {
    /// Changes the schema or truncates the private table, then uses the table.
    pub(super) async fn change_schema(&mut self) {
        let columns = self.private_table.as_ref().map(|model| model.columns().len());
        match (columns, self.random.below(10)) {
            (None, 0..2) | (Some(_), 7) => self.drop_table().await,
            (Some(0..COLUMNS_MAX), 0..4) => self.add_column().await,
            (Some(_), 0..7) => self.truncate().await,
            _ => self.create_table().await,
        }
        // Reconnect, so that other nodes must reflect the change too.
        self.connection = None;
        self.use_private_table().await;
    }

    /// Writes a row to the private table and reads it back, possibly through another node.
    pub(super) async fn use_private_table(&mut self) {
        let value = self.new_value();
        let key = self.write_count;
        let Some(model) = &mut self.private_table else { return };
        let text = model.insert(key, &value);
        let result = self.execute_private(&text).await;
        if let Some(model) = &mut self.private_table {
            match result {
                Ok(_) => model.acknowledge(key),
                Err(QueryError::Rejected(_)) => model.reject(key),
                Err(_) => {}
            }
        }
        if self.random.next_bool(0.5) {
            self.connection = None;
        }
        let single_row = self.random.next_bool(0.3);
        self.read_private_table(single_row).await;
    }

    /// After recovery, verifies the private table through every member.
    pub(super) async fn verify_private_table(&mut self) {
        let deadline = self.context.clock.monotonic() + RECOVERY_TIMEOUT;
        for node in self.context.members() {
            while let Err(error) = self.read_private_table_via(node).await {
                if matches!(error, QueryError::Invalid(_)) {
                    // Already recorded as a violation.
                    break;
                }
                if self.context.clock.monotonic() > deadline {
                    let table = self.private_table.as_ref().map_or("", PrivateTable::name);
                    let message = format!(
                        "client {} can no longer read {table} via node {node}: {error}",
                        self.number
                    );
                    locked(&self.context.oracle).record_violation(message);
                    return;
                }
                self.context.runtime.sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn read_private_table_via(&mut self, node: usize) -> Result<(), QueryError> {
        let Some(model) = &self.private_table else { return Ok(()) };
        let text = model.select(None);
        self.connect_to(node).await?;
        let ownership_epoch = self.context.stable_ownership_epoch();
        let rows = self.execute_private_on(node, &text).await?;
        self.observe_private_table(None, &rows, ownership_epoch);
        Ok(())
    }

    async fn read_private_table(&mut self, single_row: bool) {
        let ownership_epoch = self.context.stable_ownership_epoch();
        let Some(model) = &self.private_table else { return };
        let selected_key = if single_row { model.random_key(&self.random) } else { None };
        let text = model.select(selected_key);
        if let Ok(rows) = self.execute_private(&text).await {
            self.observe_private_table(selected_key, &rows, ownership_epoch);
        }
    }

    /// Checks the result of a read against the model. `ownership_epoch` was taken when the read
    /// started.
    fn observe_private_table(
        &mut self,
        selected_key: Option<u64>,
        rows: &Rows,
        ownership_epoch: Option<u64>,
    ) {
        let value = |cell: &Option<&[u8]>| cell.map(|b| String::from_utf8_lossy(b).into_owned());
        let row = |row: Vec<Option<&[u8]>>| {
            let (key, cells) = row.split_first()?;
            Some((bigint(*key)?, cells.iter().map(value).collect::<Cells>()))
        };
        let values: BTreeMap<u64, Cells> = rows.iter().filter_map(row).collect();
        let Some(model) = &mut self.private_table else { return };
        let is_monotonic = self.context.is_monotonic(ownership_epoch);
        let violations = model.observe(selected_key, &values, is_monotonic);
        let node = self.connection.as_ref().map_or(0, |(node, _)| *node);
        let reader = format!("client {} via node {node} at QUORUM", self.number);
        locked(&self.context.oracle).observe_private_table(&reader, &violations);
    }

    /// Executes a statement on the private table.
    async fn execute_private(&mut self, text: &str) -> Result<Rows, QueryError> {
        let node = self.connect().await?;
        self.execute_private_on(node, text).await
    }

    /// Like `execute_private`, on the current connection. A node that missed the CREATE or ALTER
    /// may reject the statement.
    async fn execute_private_on(&mut self, node: usize, text: &str) -> Result<Rows, QueryError> {
        let schema_is_current = self
            .private_table
            .as_ref()
            .is_some_and(|model| self.context.node_has_table(node, model));
        self.execute_on_connection(text, QueryParams::new(Consistency::Quorum), schema_is_current)
            .await
    }

    async fn create_table(&mut self) {
        self.write_count += 1;
        let table = format!("{PRIVATE_TABLE_PREFIX}{}x{}", self.number, self.write_count);
        let text = format!("CREATE TABLE IF NOT EXISTS sim.{table} (k bigint PRIMARY KEY, v text)");
        if self.execute(&text, QueryParams::new(Consistency::Quorum)).await.is_ok() {
            locked(&self.context.oracle).record_create_table(&table);
            self.private_table = Some(PrivateTable::new(table));
        }
    }

    async fn add_column(&mut self) {
        self.write_count += 1;
        // A column whose creation has an unknown outcome is never used. The next one gets a new
        // name.
        let column = format!("a{}", self.write_count);
        let Some(model) = &self.private_table else { return };
        let text = format!("ALTER TABLE sim.{} ADD {column} text", model.name());
        let result = self.execute_private(&text).await;
        if result.is_ok()
            && let Some(model) = &mut self.private_table
        {
            locked(&self.context.oracle).record_add_column(model.name(), &column);
            model.add_column(column);
        }
    }

    async fn truncate(&mut self) {
        let Some(model) = &self.private_table else { return };
        let text = format!("TRUNCATE sim.{}", model.name());
        match self.execute_private(&text).await {
            Ok(_) => self.private_table.iter_mut().for_each(PrivateTable::truncate),
            Err(QueryError::Rejected(_)) => {}
            // The truncation may take effect at any later time, so abandon the table.
            Err(_) => self.private_table = None,
        }
    }

    async fn drop_table(&mut self) {
        let existing_table = {
            let prefix = format!("{PRIVATE_TABLE_PREFIX}{}x", self.number);
            let oracle = locked(&self.context.oracle);
            let existing_table = oracle.tables().find(|table| table.starts_with(&prefix));
            existing_table.map(str::to_owned)
        };
        let Some(table) = existing_table else { return };
        self.private_table.take_if(|model| model.name() == table);
        locked(&self.context.oracle).begin_drop_table(&table);
        let text = format!("DROP TABLE IF EXISTS sim.{table}");
        drop(self.execute(&text, QueryParams::new(Consistency::Quorum)).await);
    }
}
