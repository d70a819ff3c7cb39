//! The services of a node that admin commands control and metrics observe.
//!
//! The commands are in `helenus-admin`, which depends on this crate, so that an embedded database
//! does not compile them.

use std::sync::{Arc, OnceLock, Weak};

use helenus_backup::BackupService;
use helenus_config::Settings;
use helenus_frontend::handler::RequestState;
use helenus_frontend::request_history::RequestSamples;
use helenus_frontend::serving::failure_state::FailureState;
use helenus_internode::VerbRegistry;
use helenus_platform::BoxError;
use helenus_platform::runtime::Supervisor;
use helenus_query::Services;
use helenus_storage::model::LogPosition;
use helenus_telemetry::Counter;
use helenus_transport::{Server, ServerMetrics};
use helenus_views::ViewService;

use crate::config::Config;
use crate::data_dir::encryption::EncryptionService;
use crate::data_dir::maintenance::{MaintenanceError, StorageMaintenance};
use crate::data_dir::store::LocalStore;
use crate::membership::{ClockSkews, Membership};
pub use crate::readiness::Readiness;
#[cfg(feature = "server")]
pub use crate::replication::Replication;
use crate::settings::ServerProcess;
use crate::tls::NodeTls;

/// Maximum number of concurrent timed partition samplings. Each occupies one of the slots that all
/// remote admin commands share.
pub const TIMED_SAMPLINGS_MAX: usize = 4;

/// The services of a node. A reference keeps its data directory locked until the node is closed.
#[expect(missing_docs, reason = "the undocumented fields are described by their types")]
pub struct ManagedServices {
    /// The configuration with which the node started.
    pub config: Arc<Config>,
    /// The current values of the configuration keys.
    pub settings: Arc<Settings<Config>>,
    pub maintenance: Arc<StorageMaintenance>,
    pub membership: Arc<Membership>,
    pub clock_skews: Arc<ClockSkews>,
    /// Also provides Paxos and the coordinator.
    pub query: Arc<Services>,
    /// `None` on a standalone node.
    #[cfg(feature = "server")]
    pub replication: Option<Arc<Replication>>,
    pub backups: Arc<BackupService>,
    pub views: Arc<ViewService>,
    pub encryption: Arc<EncryptionService>,
    pub readiness: Readiness,
    pub(crate) failure_state: Arc<FailureState>,
    pub server_metrics: Arc<ServerMetrics>,
    pub request_history: Arc<RequestSamples>,
    pub requests: RequestState,
    /// Has [`TIMED_SAMPLINGS_MAX`] permits.
    pub timed_samplings: async_lock::Semaphore,
    pub supervisor: Supervisor,
    /// The server of the native protocol port. Held while the port is closed or opened.
    pub(crate) client_server: async_lock::Mutex<Weak<Server>>,
    pub(crate) process: Arc<OnceLock<Arc<dyn ServerProcess>>>,
    pub(crate) reload_failures: Arc<Counter>,
    pub(crate) tls: Arc<NodeTls>,
    /// Declared last, because dropping it unlocks the data directory.
    pub store: Arc<LocalStore>,
}

impl ManagedServices {
    /// Rejects all further requests and flushes every memtable.
    ///
    /// # Errors
    ///
    /// Fails if a flush fails or the node is closed meanwhile.
    pub async fn drain(&self) -> Result<(), MaintenanceError> {
        let engine = &self.store.engine;
        engine.drain();
        self.membership.withdraw_client_address();
        // In-flight writes may still reach a memtable, so repeat until all are empty.
        while !engine.is_flushed(None, LogPosition(u64::MAX)) {
            self.maintenance.flush(None).await?;
        }
        tracing::info!("drained; all memtables flushed");
        Ok(())
    }

    /// Returns the tables that need `allow_future_timestamps` for their data on this node.
    pub fn tables_with_future_timestamps(&self) -> Vec<helenus_storage::model::TableId> {
        let LocalStore { metadata, engine, clock, .. } = &*self.store;
        helenus_cluster::future_timestamps::find(&metadata.state(), engine, clock.wall_micros())
    }

    /// Returns the handlers of internode requests, or `None` on a standalone node.
    pub fn verbs(&self) -> Option<&VerbRegistry> {
        Some(&self.membership.messaging.as_ref()?.verbs)
    }

    /// Reloads the TLS certificate, key and CA files. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails, and keeps the previous certificates, if a file is invalid.
    pub fn reload_tls(&self) -> Result<(), BoxError> {
        Ok(self.tls.reload()?)
    }
}
