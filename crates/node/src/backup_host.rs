//! The node services that backup and restore use.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use helenus_backup::BackupHost;
use helenus_consensus::PaxosRepair;
use helenus_data_dir::run_history::RollbackPhase;
use helenus_data_dir::store::LocalStore;
use helenus_platform::runtime::BoxFuture;
use helenus_replica::outbox::QueueId;
use helenus_replica::{LocalReplica, ReplicaError};
use helenus_storage::model::TableId;

pub(crate) struct NodeBackupHost {
    pub(crate) store: Arc<LocalStore>,
    pub(crate) replica: LocalReplica,
    /// `None` on a standalone node, which runs no Paxos rounds.
    pub(crate) paxos_repair: Option<Arc<PaxosRepair>>,
}

impl BackupHost for NodeBackupHost {
    fn renew_counter_id(&self) -> Result<(), String> {
        self.store.renew_counter_id().map_err(|error| error.to_string())
    }

    fn may_have_lost_writes(&self) -> bool {
        self.store.may_have_lost_writes.load(Ordering::SeqCst)
            || self.store.runs.phase() != RollbackPhase::Current
    }

    fn signal_resync(&self, table: TableId) -> BoxFuture<'_, Result<(), String>> {
        let signal = async move {
            loop {
                let space_freed = self.replica.space_freed();
                match self.store.outbox.append_resync(QueueId::changes(table)) {
                    Err(ReplicaError::MemtablesFull) => space_freed.await,
                    Ok(Some(position)) => return self.replica.wait_until_durable(position).await,
                    result => return result.map(drop),
                }
            }
        };
        Box::pin(async { signal.await.map_err(|e| format!("signalling CDC consumers: {e}")) })
    }

    fn repair_paxos(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let Some(repair) = &self.paxos_repair else { return Ok(()) };
            match repair.repair_old_ballots().await {
                Ok(true) => Ok(()),
                Ok(false) => Err("the ownership of ranges is changing".to_owned()),
                Err(error) => Err(error.to_string()),
            }
        })
    }
}
