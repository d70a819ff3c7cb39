//! Checks that the backups which were taken during the faults hold whole transactions.

use std::collections::BTreeMap;

use cql_lite::wire::Consistency;
use helenus_admin::{Backup, BackupAction, RestoreOptions};
use helenus_backup::ListedBackup;

use super::request::{Key, Row, TABLES};
use crate::cluster::Simulation;
use crate::cluster::serializability::TransactionId;
use crate::cluster::workload::records::BACKUP_URL;
use crate::cluster::workload::{Inspector, bigint};
use crate::workload::locked;

type Lists = BTreeMap<Key, Vec<TransactionId>>;

impl Simulation {
    /// Restores each complete backup. It must have every write of a transaction or none, and each of
    /// its lists must be a prefix of the final one.
    pub(super) fn check_backups(&self) -> Result<(), String> {
        let shared = self.cluster.machines[0].shared_disk.as_ref();
        let exists = shared.is_some_and(|disk| disk.exists(BACKUP_URL.as_ref()).unwrap_or(false));
        if !self.options.rare_faults().backups || !exists {
            return Ok(());
        }
        let listed = self.retry_until_ok("listing the backups", || {
            let command = Backup { url: BACKUP_URL.into(), action: BackupAction::List };
            self.cluster.admin_request(self.any_member(), command.into())
        })?;
        let backups: Vec<ListedBackup> =
            serde_json::from_value(listed).map_err(|error| error.to_string())?;
        let mut last_lists = Lists::new();
        for (table, (name, _)) in TABLES.iter().enumerate() {
            last_lists.extend(self.read_lists(table, name)?);
        }
        for (number, backup) in backups.iter().enumerate() {
            if !backup.shortfalls.is_empty() {
                self.count("incomplete backups", 1);
                continue;
            }
            let mut lists = Lists::new();
            for table in 0..TABLES.len() {
                let copy = self.restore_copy(&backup.name, number, table)?;
                lists.extend(self.read_lists(table, &copy)?);
            }
            let torn = self.find_tear(&lists, &last_lists);
            torn.map_or(Ok(()), |tear| Err(format!("backup {} is torn: {tear}", backup.name)))?;
            self.count("backups restored", 1);
        }
        Ok(())
    }

    /// Restores a table under a new name, and returns that.
    fn restore_copy(&self, backup: &str, number: usize, table: usize) -> Result<String, String> {
        let (name, _) = TABLES[table];
        let copy = format!("{name}_of_backup_{number}");
        self.retry_until_ok("restoring a backup", || {
            let options = RestoreOptions {
                urls: vec![BACKUP_URL.into()],
                backup: Some(backup.to_owned()),
                only: Some(name.to_owned()),
                rename: Some(copy.clone()),
                // An earlier attempt may have created the copy, with a short grace period.
                allow_resurrection: true,
                ..RestoreOptions::default()
            };
            self.cluster.admin_request(self.any_member(), options.into())
        })?;
        Ok(copy)
    }

    fn read_lists(&self, table: usize, name: &str) -> Result<Lists, String> {
        self.retry_until_ok("reading the lists", || {
            let context = self.workload_context();
            let node = self.any_member();
            let cql = format!("SELECT p, c, l FROM {name}");
            async move {
                let mut inspector = Inspector::connect(context, node).await?;
                let mut lists = Lists::new();
                for values in inspector.execute(&cql, Consistency::All).await?.iter() {
                    let key = bigint(values[0]).zip(bigint(values[1]));
                    let decoded = key.zip(Row::decode(values[2], None));
                    let ((partition, row), Row { list, .. }) = decoded.ok_or("a malformed row")?;
                    lists.insert(Key { table, partition, row }, list);
                }
                Ok(lists)
            }
        })
    }

    fn find_tear(&self, lists: &Lists, last_lists: &Lists) -> Option<String> {
        let oracle = locked(&self.oracle);
        for (key, list) in lists {
            if !last_lists.get(key).is_some_and(|last| last.starts_with(list)) {
                return Some(format!("{key} is {list:?}, but became {:?}", last_lists.get(key)));
            }
            for id in list {
                let mut others = oracle.multi_partition.writes.get(id).into_iter().flatten();
                let lacks_it = |other: &&Key| !lists.get(*other).is_some_and(|l| l.contains(id));
                if let Some(other) = others.find(lacks_it) {
                    return Some(format!("T{id} has written {key}, but not {other}"));
                }
            }
        }
        None
    }
}
