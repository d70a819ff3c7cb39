//! Execution options: per-statement overrides and session defaults.

use std::time::Duration;

/// The replicas that must respond to a request. The values are the native protocol's codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Consistency {
    /// A write reaches one replica, or is stored as a hint.
    Any = 0,
    /// One replica.
    One = 1,
    /// Two replicas.
    Two = 2,
    /// Three replicas.
    Three = 3,
    /// A majority of all replicas.
    Quorum = 4,
    /// All replicas.
    All = 5,
    /// A majority of the replicas in the local data center.
    LocalQuorum = 6,
    /// A majority of the replicas in each data center.
    EachQuorum = 7,
    /// A read that also settles unfinished conditional statements and transactions.
    Serial = 8,
    /// Like `Serial`, within the local data center.
    LocalSerial = 9,
    /// One replica in the local data center.
    LocalOne = 10,
}

/// The replicas that agree on the outcome of a conditional statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SerialConsistency {
    /// A majority of all replicas.
    Serial,
    /// A majority of the replicas in the local data center. Conditional statements in different
    /// data centers can then both apply.
    LocalSerial,
}

/// The default page size in rows, as in Cassandra's drivers.
pub(crate) const DEFAULT_PAGE_SIZE: u32 = 5_000;
/// The default request timeout.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The options set on a statement or session. An unset option falls back to the session's value,
/// then to the built-in default.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Options {
    pub(crate) consistency: Option<Consistency>,
    pub(crate) serial_consistency: Option<SerialConsistency>,
    pub(crate) timeout: Option<Option<Duration>>,
    pub(crate) page_size: Option<u32>,
    pub(crate) timestamp: Option<i64>,
    pub(crate) idempotent: bool,
}

/// The effective options of a request, with all defaults applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResolvedOptions {
    pub(crate) consistency: Consistency,
    pub(crate) serial_consistency: SerialConsistency,
    pub(crate) timeout: Option<Duration>,
    /// Rows per page; always positive.
    pub(crate) page_size: i32,
    pub(crate) timestamp: Option<i64>,
    #[cfg_attr(
        not(feature = "cluster"),
        expect(dead_code, reason = "only the cluster backend retries")
    )]
    pub(crate) idempotent: bool,
}

impl Options {
    /// Fills unset options from `session`, then from the built-in defaults.
    pub(crate) fn resolve(&self, session: &Options) -> ResolvedOptions {
        let timeout = self.timeout.or(session.timeout).unwrap_or(Some(DEFAULT_TIMEOUT));
        let page_size = self.page_size.or(session.page_size).unwrap_or(DEFAULT_PAGE_SIZE);
        let consistency = self.consistency.or(session.consistency);
        let serial_consistency = self.serial_consistency.or(session.serial_consistency);
        ResolvedOptions {
            consistency: consistency.unwrap_or(Consistency::LocalQuorum),
            serial_consistency: serial_consistency.unwrap_or(SerialConsistency::Serial),
            timeout,
            page_size: i32::try_from(page_size).unwrap_or(i32::MAX).max(1),
            timestamp: self.timestamp.or(session.timestamp),
            idempotent: self.idempotent || session.idempotent,
        }
    }
}

/// Defines the option setters shared by statements, batches and the session builder. Each has its
/// [`Options`] in the field `options`.
macro_rules! option_methods {
    () => {
        /// Sets the consistency level. The default is
        /// [`LocalQuorum`](crate::Consistency::LocalQuorum).
        #[must_use]
        pub fn consistency(mut self, level: $crate::Consistency) -> Self {
            self.options.consistency = Some(level);
            self
        }

        /// Sets the serial consistency level for conditional statements. The default is
        /// [`SerialConsistency::Serial`](crate::SerialConsistency::Serial).
        #[must_use]
        pub fn serial_consistency(mut self, level: $crate::SerialConsistency) -> Self {
            self.options.serial_consistency = Some(level);
            self
        }

        /// Sets the timeout for each page. The default is 30 seconds, and `None` disables it. After
        /// [`ErrorKind::Timeout`](crate::ErrorKind::Timeout), a write may still have been applied.
        #[must_use]
        pub fn timeout(mut self, timeout: impl Into<Option<std::time::Duration>>) -> Self {
            self.options.timeout = Some(timeout.into());
            self
        }

        /// Sets the maximum number of rows per page (at least 1). The default is 5000.
        #[must_use]
        pub fn page_size(mut self, rows: u32) -> Self {
            self.options.page_size = Some(rows.max(1));
            self
        }

        /// Sets the timestamp of writes without `USING TIMESTAMP`, in microseconds since the epoch.
        /// By default, and always for conditional statements and transactional tables, the node's
        /// clock is used.
        #[must_use]
        pub fn timestamp(mut self, micros: i64) -> Self {
            self.options.timestamp = Some(micros);
            self
        }

        /// Marks the statement as idempotent, so that it may be retried on another node after a
        /// failure with an unknown outcome. Conditional statements are not idempotent: a retry of one
        /// that succeeded reports that it was not applied. `BEGIN TRANSACTION` ignores this option,
        /// and is never retried after an unknown outcome.
        #[must_use]
        pub fn idempotent(mut self, idempotent: bool) -> Self {
            self.options.idempotent = idempotent;
            self
        }
    };
}
pub(crate) use option_methods;
