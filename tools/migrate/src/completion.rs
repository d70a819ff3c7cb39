//! The parts of a schema that follow the copy: constraints and materialized views.
//!
//! A source can hold rows that predate a constraint and violate it, so constraints are suspended
//! during the copy. The rows of a view are never copied: the target builds it from its base table.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cql_lite::types::names::maybe_quote;
use helenus_client::terminal::{errln, outln};
use helenus_platform::clock::Clock;
use helenus_platform::runtime::Runtime;
use helenus_schema::{Column, Table};

use super::layout::{HiddenTimes, Layout, qualified_name};
use super::scan::RecordScanner;
use super::schema::{SchemaPlan, alter_table, create_object};
use super::session::Session;
use super::{MigrateError, Migration, PROGRESS_LINE_INTERVAL, Result};

const BUILD_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The page size of a scan of a view's keys.
const KEY_PAGE_ROWS: u32 = 1000;

/// A materialized view that can be migrated.
pub(super) struct ViewPlan {
    pub(super) source: Arc<Table>,
    /// The statement that creates it, if the target lacks it.
    pub(super) missing: Option<String>,
}

/// Returns the columns of `table` that have constraints, with their `CHECK` clauses.
pub(super) fn check_clauses(table: &Table) -> impl Iterator<Item = (&Column, String)> {
    table.columns().filter_map(|column| Some((column, table.check_clause(column)?)))
}

async fn alter_column(
    target: &Session,
    table: &Table,
    column: &Column,
    clause: &str,
) -> Result<()> {
    let change = format!("ALTER {} {clause}", maybe_quote(&column.name));
    alter_table(target, &qualified_name(table), &change).await
}

/// Removes the constraints of `table` from the target, until [`Migration::complete_schema`].
pub(super) async fn suspend_constraints(target: &Session, table: &Table) -> Result<()> {
    if table.constraints.is_none() {
        return Ok(());
    }
    for (column, _) in check_clauses(table) {
        alter_column(target, table, column, "DROP CHECK").await?;
    }
    outln!("Suspended the constraints of {} for the copy.", qualified_name(table));
    Ok(())
}

impl Migration<'_> {
    /// Gives the target's tables the source's constraints, creates the missing views, and waits
    /// until all views are built. Returns whether any of that was still to be done when `plan` was
    /// loaded.
    pub(super) async fn complete_schema(&self, plan: &SchemaPlan) -> Result<bool> {
        let target = &self.sessions.target;
        let mut had_work = false;
        for table in plan.tables.iter().filter(|table| table.source.constraints.is_some()) {
            for (column, clause) in check_clauses(&table.source) {
                alter_column(target, &table.source, column, &clause).await?;
            }
            outln!("The constraints of {} are in effect.", qualified_name(&table.source));
            had_work |= table.lacks_constraints;
        }
        for view in &plan.views {
            if let Some(statement) = &view.missing {
                let label = format!("materialized view {}", qualified_name(&view.source));
                create_object(target, &label, statement).await?;
                had_work = true;
            }
        }
        for view in &plan.views {
            had_work |= self.await_build(plan, &view.source).await?;
        }
        Ok(had_work)
    }

    /// Waits until the target has built `view`. Returns whether it had to wait.
    async fn await_build(&self, plan: &SchemaPlan, view: &Table) -> Result<bool> {
        let name = qualified_name(view);
        let mut last_line = None;
        loop {
            let progress = if plan.is_to_cassandra {
                self.cassandra_build_progress(view).await?
            } else {
                self.build_progress(view).await?
            };
            let Some(progress) = progress else { break };
            let now = self.clock.monotonic();
            if last_line.is_none_or(|last| now >= last + PROGRESS_LINE_INTERVAL) {
                last_line = Some(now);
                errln!("{name}: {progress}");
            }
            self.runtime.sleep(BUILD_POLL_INTERVAL).await;
        }
        outln!("{name}: built");
        Ok(last_line.is_some())
    }

    /// Describes the build of `view` in Helenus, or returns `None` if it is complete.
    async fn build_progress(&self, view: &Table) -> Result<Option<String>> {
        let query = "SELECT keyspace_name, view_name, CAST(keys_built AS text) \
                     FROM system.view_builds_in_progress";
        let builds = self.sessions.target.query_text::<3>(query).await?;
        let build = builds.iter().find(|row| row[0] == view.keyspace && row[1] == view.name);
        if let Some([.., rows]) = build {
            return Ok(Some(format!(
                "building, {rows} rows so far; see `helenus viewbuildstatus`"
            )));
        }
        let query = "SELECT keyspace_name, view_name FROM system.built_views";
        let built = self.sessions.target.query_text(query).await?;
        if !built.contains(&[view.keyspace.clone(), view.name.clone()]) {
            return Err(MigrateError::Dropped { table: qualified_name(view) });
        }
        Ok(None)
    }

    /// Each node of Cassandra builds its own part, and starts some time after `CREATE` returns.
    async fn cassandra_build_progress(&self, view: &Table) -> Result<Option<String>> {
        let target = &self.sessions.target;
        // These names have only letters, digits and underscores.
        let key = format!("keyspace_name = '{}' AND view_name = '{}'", view.keyspace, view.name);
        let definition = format!("SELECT view_name FROM system_schema.views WHERE {key}");
        let builds =
            format!("SELECT host_id, status FROM system_distributed.view_build_status WHERE {key}");
        if target.query_text::<1>(&definition).await?.is_empty() {
            return Err(MigrateError::Dropped { table: qualified_name(view) });
        }
        let mut hosts = target.query_text("SELECT host_id FROM system.peers").await?;
        hosts.extend(target.query_text("SELECT host_id FROM system.local").await?);
        let statuses = target.query_text(&builds).await?;
        hosts.retain(|[host]| !statuses.contains(&[host.clone(), "SUCCESS".to_owned()]));
        Ok((!hosts.is_empty()).then(|| "building; see `nodetool viewbuildstatus`".to_owned()))
    }

    /// Fails if the target lacks a constraint or a view, and compares the views' numbers of rows.
    ///
    /// A difference in those is not an error: a view of Helenus follows from its base table, which
    /// has been compared, whereas Cassandra's views drift from theirs.
    pub(super) fn verify_derived(&self, plan: &SchemaPlan) -> Result<()> {
        if let Some(table) = plan.tables.iter().find(|table| table.lacks_constraints) {
            return Err(MigrateError::LacksConstraints { table: qualified_name(&table.source) });
        }
        for view in &plan.views {
            let name = qualified_name(&view.source);
            if view.missing.is_some() {
                return Err(MigrateError::NotMigrated { table: name });
            }
            self.runtime.block_on(self.await_build(plan, &view.source))?;
            let (source_rows, target_rows) = self.count_rows(&view.source)?;
            if source_rows != target_rows {
                let side = if plan.is_to_cassandra { "target" } else { "source" };
                outln!(
                    "note: {name} has {target_rows} rows in the target and {source_rows} in the \
                     source. Unless its base table differs or is being written, the {side}'s view \
                     has drifted from it"
                );
            }
        }
        Ok(())
    }

    /// Returns the number of rows of `view` in the source and in the target.
    fn count_rows(&self, view: &Table) -> Result<(u64, u64)> {
        let keys = Table { regulars: Vec::new(), ..view.clone() };
        let source_rows = AtomicU64::new(0);
        let target_rows = AtomicU64::new(0);
        let page_rows = self.options.rate.map_or(KEY_PAGE_ROWS, |rate| rate.min(KEY_PAGE_ROWS));
        let page_size = i32::try_from(page_rows).ok();
        for layout in Layout::of(&keys, &HiddenTimes::default()) {
            self.for_each_range(&layout, "counted", async |job, range| {
                let sessions = self.sessions;
                let clock = || job.migration.now();
                let mut scan = RecordScanner::new(job.layout, range).rows;
                while let Some((page, _)) =
                    sessions.source.next_page(&mut scan, page_size, clock).await?
                {
                    source_rows.fetch_add(page.len() as u64, Ordering::Relaxed);
                    if !job.advance(page.len()).await {
                        return Ok(());
                    }
                }
                let mut scan = RecordScanner::new(job.layout, range).rows;
                while let Some((page, _)) =
                    sessions.target.next_page(&mut scan, page_size, clock).await?
                {
                    target_rows.fetch_add(page.len() as u64, Ordering::Relaxed);
                }
                Ok(())
            })?;
        }
        Ok((source_rows.into_inner(), target_rows.into_inner()))
    }
}
