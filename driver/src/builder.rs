//! Session configuration and construction.

use crate::error::Result;
use crate::options::{Options, option_methods};
use crate::session::Session;

/// Builds a [`Session`]. Its options are defaults that individual statements can override.
///
/// ```
/// # helenus_driver::wait(async {
/// use helenus_driver::{Consistency, Session};
/// use std::time::Duration;
///
/// let session = Session::builder()
///     .consistency(Consistency::One)
///     .timeout(Duration::from_secs(5))
///     .keyspace("system")
///     .memory()
///     .await?;
/// session.query("SELECT host_id FROM local", ()).await?;
/// # helenus_driver::Result::Ok(()) }).unwrap();
/// ```
#[derive(Clone, Debug, Default)]
pub struct SessionBuilder {
    pub(crate) options: Options,
    pub(crate) keyspace: Option<String>,
    #[cfg(feature = "embedded")]
    config: helenus_node::config::Config,
    #[cfg(feature = "embedded")]
    dialect: Option<crate::Dialect>,
    #[cfg(feature = "cluster")]
    user: Option<crate::cluster::Credentials>,
    #[cfg(feature = "tls")]
    tls: crate::cluster::tls::TlsFiles,
    #[cfg(feature = "cluster")]
    datacenter: Option<String>,
}

impl SessionBuilder {
    /// Sets the default keyspace, like `USE`. The keyspace must exist.
    #[must_use]
    pub fn keyspace(mut self, name: impl Into<String>) -> Self {
        self.keyspace = Some(name.into());
        self
    }

    option_methods!();

    async fn apply_keyspace(self, session: Session) -> Result<Session> {
        if let Some(keyspace) = &self.keyspace {
            session.use_keyspace(keyspace).await?;
        }
        Ok(session)
    }
}

#[cfg(feature = "embedded")]
impl SessionBuilder {
    /// Sets the embedded node's configuration, such as memory limits and durability. Network
    /// settings are ignored.
    ///
    /// An [in-memory](Self::memory) database also ignores the settings of its storage: the commit
    /// log, the disk, backups, encryption, automatic snapshots, and the sizes of memtables and the
    /// block cache. It cannot read the files that other settings name.
    #[must_use]
    pub fn config(mut self, config: helenus_node::config::Config) -> Self {
        self.config = config;
        self
    }

    /// Sets the embedded node's `cql.dialect`, whatever its [configuration](Self::config) says.
    ///
    /// ```
    /// # helenus_driver::wait(async {
    /// use helenus_driver::{Dialect, Session};
    ///
    /// let session = Session::builder().dialect(Dialect::Cassandra5).memory().await?;
    /// assert!(session.query("SELECT now()", ()).await.is_err());
    /// # helenus_driver::Result::Ok(()) }).unwrap();
    /// ```
    #[must_use]
    pub fn dialect(mut self, dialect: crate::Dialect) -> Self {
        self.dialect = Some(dialect);
        self
    }

    fn node_config(&self) -> helenus_node::config::Config {
        let mut config = self.config.clone();
        config.cql.dialect = self.dialect.unwrap_or(config.cql.dialect);
        config
    }

    /// Opens the data directory `dir`. See [`Session::open`].
    ///
    /// # Errors
    ///
    /// Fails like [`Session::open`], or if the default keyspace does not exist.
    pub async fn open(self, dir: impl AsRef<std::path::Path>) -> Result<Session> {
        let data_dir = dir.as_ref().to_path_buf();
        let config = helenus_node::config::Config { data_dir, ..self.node_config() };
        let embedded = crate::embedded::open(config).await?;
        let session = Session::embedded(embedded, self.options);
        self.apply_keyspace(session).await
    }

    /// Opens an in-memory database. See [`Session::memory`].
    ///
    /// # Errors
    ///
    /// Fails like [`Session::memory`], or if the default keyspace does not exist.
    pub async fn memory(self) -> Result<Session> {
        let embedded = crate::embedded::open_memory(self.node_config())?;
        let session = Session::embedded(embedded, self.options);
        self.apply_keyspace(session).await
    }
}

#[cfg(feature = "tls")]
impl SessionBuilder {
    /// Connects with TLS, trusting the certificate authorities in the PEM file `ca_file`.
    ///
    /// Each node's certificate must list its IP address, even if the contact points are host names.
    /// [`connect`](Self::connect) reads the file.
    ///
    /// ```no_run
    /// # helenus_driver::wait(async {
    /// let builder = helenus_driver::Session::builder().tls("ca.pem").user("app", "password");
    /// let session = builder.connect(["10.0.0.1"]).await?;
    /// # helenus_driver::Result::Ok(()) }).unwrap();
    /// ```
    #[must_use]
    pub fn tls(mut self, ca_file: impl Into<std::path::PathBuf>) -> Self {
        self.tls.ca = Some(ca_file.into());
        self
    }

    /// Presents the client certificate in these PEM files. Requires [`tls`](Self::tls).
    ///
    /// If the certificate's identity is mapped to a role, the session needs no password.
    #[must_use]
    pub fn client_certificate(
        mut self,
        certificate_file: impl Into<std::path::PathBuf>,
        key_file: impl Into<std::path::PathBuf>,
    ) -> Self {
        self.tls.client = Some((certificate_file.into(), key_file.into()));
        self
    }
}

#[cfg(feature = "cluster")]
impl SessionBuilder {
    /// Sets the role and password for a cluster. An embedded session needs no credentials.
    #[must_use]
    pub fn user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        self.user =
            Some(crate::cluster::Credentials { name: name.into(), password: password.into() });
        self
    }

    /// Sets the preferred data center. By default, nodes in all data centers are used.
    #[must_use]
    pub fn datacenter(mut self, name: impl Into<String>) -> Self {
        self.datacenter = Some(name.into());
        self
    }

    /// Connects to a cluster. See [`Session::connect`].
    ///
    /// # Errors
    ///
    /// Fails like [`Session::connect`], or if the default keyspace does not exist or a TLS file is
    /// unusable.
    pub async fn connect<A: AsRef<str>>(
        self,
        nodes: impl IntoIterator<Item = A>,
    ) -> Result<Session> {
        let nodes: Vec<String> = nodes.into_iter().map(|node| node.as_ref().to_owned()).collect();
        let cluster = crate::cluster::Cluster::connect(
            &nodes,
            self.user.as_ref(),
            self.datacenter.as_deref(),
            #[cfg(feature = "tls")]
            &self.tls,
        )
        .await?;
        let session = Session::cluster(cluster, self.options);
        self.apply_keyspace(session).await
    }
}
