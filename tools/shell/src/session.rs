//! Shell session state and request execution.

use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use cql_lite::types::Value;
use cql_lite::types::names::maybe_quote;
use cql_lite::wire::{
    Consistency, ErrorKind, ProtocolVersion, Query, QueryOptions, Request, Response, ResponseBody,
    ResultBody, Rows,
};
use helenus_client::terminal::ConnectionArgs;
use helenus_client::{ClientError, ConnectOptions, Connection, Endpoint, Pool, PoolOptions};
use helenus_platform::clock::{Clock, RealClock};
use helenus_platform::runtime::{Interrupts, TokioRuntime};

use super::command::Expand;
use super::copy::defaults::CopyDefaults;
use super::error::{ShellError, UsageError};
use super::ini::IniFile;
use super::print::value::ValueStyle;
use super::schema::{self, Schema};
use super::sink::Sink;
use super::wait::interruptible;

/// Default page sizes for a terminal and for piped output.
pub(super) const PAGE_SIZE_TERMINAL: i32 = 100;
pub(super) const PAGE_SIZE_PIPE: i32 = 1000;

/// The output format for result rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum OutputFormat {
    /// Aligned columns, as in cqlsh
    Table,
    /// One JSON object per row
    Json,
    /// Comma-separated values with a header
    Csv,
}

/// User-adjustable settings.
#[derive(Debug)]
pub(super) struct Settings {
    /// The consistency level that the user has chosen for statements and COPY.
    pub(super) consistency: Option<Consistency>,
    /// The consistency level for statements if the user has chosen none.
    pub(super) default_consistency: Consistency,
    /// The serial consistency level for conditional statements.
    pub(super) serial_consistency: Consistency,
    /// Whether every request is traced.
    pub(super) tracing: bool,
    /// Rows per page.
    pub(super) page_size: i32,
    /// Whether paging is enabled.
    pub(super) paging: bool,
    /// When rows are printed vertically.
    pub(super) expand: Expand,
    /// Whether each statement's elapsed time is printed.
    pub(super) timing: bool,
    /// The output format.
    pub(super) format: OutputFormat,
    /// Whether to use colors.
    pub(super) colors: bool,
    /// Whether to use colors even if the output is not a terminal.
    pub(super) force_colors: bool,
    /// The timeout for connecting and the handshake.
    pub(super) connect_timeout: Duration,
    /// The timeout for each request.
    pub(super) request_timeout: Duration,
    /// Whether the shell is reading from an interactive prompt.
    pub(super) interactive: bool,
    /// Whether a script ends at its first failed statement.
    pub(super) stop_on_error: bool,
    /// Whether the shell runs under the name `cqlsh`.
    pub(super) is_cqlsh: bool,
    /// How values are printed in a table.
    pub(super) table_style: ValueStyle,
    /// The options of COPY that apply unless `cqlshrc` or the command has others.
    pub(super) copy_defaults: CopyDefaults,
    pub(super) cqlshrc: Option<IniFile>,
}

impl Settings {
    /// Returns the consistency level for statements.
    pub(super) fn statement_consistency(&self) -> Consistency {
        self.consistency.unwrap_or(self.default_consistency)
    }
}

/// The state of a shell session.
pub(super) struct Session {
    pub(super) runtime: Arc<TokioRuntime>,
    pub(super) endpoint: Endpoint,
    pub(super) connect_options: ConnectOptions,
    /// The TLS options for reaching other nodes, or `None` if that is impossible.
    pub(super) connection_args: Option<ConnectionArgs>,
    pub(super) settings: Settings,
    pub(super) sink: Sink,
    pub(super) clock: RealClock,
    /// The current keyspace, set by USE.
    pub(super) keyspace: Option<String>,
    /// The cached schema; loaded lazily and invalidated on change.
    schema: Option<Arc<Schema>>,
    /// `None` after a connection failure or an abandoned request.
    connection: Option<Connection>,
    pub(super) interrupts: Interrupts,
    /// The number of nested files being executed by SOURCE.
    pub(super) source_depth: usize,
}

impl Session {
    /// Creates a session for `endpoint` without connecting.
    pub(super) fn new(
        runtime: Arc<TokioRuntime>,
        endpoint: Endpoint,
        connect_options: ConnectOptions,
        settings: Settings,
    ) -> Result<Self, ShellError> {
        let interrupts = runtime.block_on(async { Interrupts::new() });
        let interrupts = interrupts.map_err(ShellError::Signals)?;
        Ok(Session {
            runtime,
            endpoint,
            connect_options,
            connection_args: None,
            settings,
            sink: Sink::new(),
            clock: RealClock::new(),
            keyspace: None,
            schema: None,
            connection: None,
            interrupts,
            source_depth: 0,
        })
    }

    fn pool(
        &self,
        endpoint: &Endpoint,
        handshake: ConnectOptions,
        request_timeout: Duration,
    ) -> Pool {
        let connect_timeout = self.settings.connect_timeout;
        let options =
            PoolOptions { handshake, version_min: None, connect_timeout, request_timeout };
        Pool::new(self.runtime.clone(), vec![endpoint.clone().into_contact_point()], options)
    }

    /// Returns a new pool for the rows of a COPY, with the session's current credentials.
    pub(super) fn bulk_pool(&self, endpoint: &Endpoint, request_timeout: Duration) -> Pool {
        let mut handshake = self.connect_options.clone();
        // Version 3 cannot leave a column unchanged.
        handshake.version.take_if(|version| *version < ProtocolVersion::V4);
        handshake.compression &= !endpoint.address.ip().is_loopback();
        self.pool(endpoint, handshake, request_timeout)
    }

    /// Returns the connection, reconnecting and restoring the current keyspace if necessary.
    pub(super) fn connect(&mut self) -> Result<&mut Connection, ShellError> {
        if self.connection.as_mut().is_none_or(Connection::is_closed) {
            self.connection = None;
            let pool = self.pool(
                &self.endpoint,
                self.connect_options.clone(),
                self.settings.request_timeout,
            );
            let connect = async {
                let mut connection = pool.connect().await?;
                if let Some(keyspace) = &self.keyspace {
                    let text = format!("USE {}", maybe_quote(keyspace));
                    connection.query(&text, QueryOptions::default()).await?;
                }
                Ok::<_, ShellError>(connection)
            };
            let timeout = self.settings.connect_timeout * 2;
            let outcome = interruptible(&self.runtime, &mut self.interrupts, timeout, connect)?;
            self.connection = Some(outcome.ok_or(ShellError::ReconnectTimeout)??);
        }
        self.connection.as_mut().ok_or(ShellError::Interrupted)
    }

    /// Replaces the connection with one that is logged in as `role`. A failure changes nothing.
    pub(super) fn login(&mut self, role: String, password: String) -> Result<(), ShellError> {
        let probe = format!("LIST ROLES OF '{}' NORECURSIVE", role.replace('\'', "''"));
        let previous = (self.connect_options.clone(), self.connection.take());
        self.connect_options.username = Some(role);
        self.connect_options.password = Some(password);
        let result = self.verify_login(&probe);
        match result {
            Ok(()) => self.invalidate_schema(),
            Err(_) => (self.connect_options, self.connection) = previous,
        }
        result
    }

    /// Connects and checks the login with `probe`, a statement that anonymous clients may not run.
    /// A node in transitional mode admits a wrong password as anonymous.
    fn verify_login(&mut self, probe: &str) -> Result<(), ShellError> {
        if !self.connect()?.has_logged_in() {
            return Err(UsageError::LoginIgnored.into());
        }
        match self.query_all(probe) {
            Err(ShellError::Server(error)) if error.kind == ErrorKind::Unauthorized => {
                Err(UsageError::LoginRejected.into())
            }
            result => result.map(drop),
        }
    }

    /// Drops the connection. The next request reconnects.
    pub(super) fn disconnect(&mut self) {
        self.connection = None;
    }

    /// Sends a request and waits for the response. A timeout or Ctrl-C drops the connection, which
    /// also cancels the request on the node.
    pub(super) fn call(
        &mut self,
        request: &Request<'_>,
        tracing: bool,
    ) -> Result<ResponseBody, ShellError> {
        self.call_within(request, tracing, self.settings.request_timeout)
    }

    /// Like [`Session::call`], with another timeout than the session's.
    pub(super) fn call_within(
        &mut self,
        request: &Request<'_>,
        tracing: bool,
        timeout: Duration,
    ) -> Result<ResponseBody, ShellError> {
        self.connect()?;
        let Some(connection) = self.connection.as_mut() else {
            debug_assert!(false, "`connect` has succeeded");
            return Err(ShellError::Interrupted);
        };
        let response = connection.call(request, tracing);
        let failure = match interruptible(&self.runtime, &mut self.interrupts, timeout, response) {
            Ok(Some(Ok(body))) => return Ok(body),
            Ok(Some(Err(ClientError::Server(error)))) => return Err(ShellError::Server(error)),
            Ok(Some(Err(error))) => error.into(),
            Ok(None) => ShellError::RequestTimeout(timeout),
            Err(interrupted) => interrupted,
        };
        self.connection = None;
        Err(failure)
    }

    /// Returns the width that rows must fit, unless they go to a pipe or file or EXPAND is OFF.
    pub(super) fn row_width(&self) -> Option<usize> {
        let is_fitted = self.sink.is_terminal() && self.settings.expand != Expand::Off;
        is_fitted.then(|| self.sink.terminal_width())
    }

    /// Returns the query options for the current settings.
    pub(super) fn options<'a>(&self, paging_state: Option<&'a [u8]>) -> QueryOptions<'a> {
        QueryOptions {
            consistency: self.settings.statement_consistency(),
            serial_consistency: Some(self.settings.serial_consistency),
            page_size: self.settings.paging.then_some(self.settings.page_size),
            paging_state,
            ..QueryOptions::default()
        }
    }

    /// Runs an internal query and returns the rows of all pages.
    pub(super) fn query_all(&mut self, text: &str) -> Result<Vec<Vec<Option<Value>>>, ShellError> {
        let options = QueryOptions { page_size: Some(PAGE_SIZE_PIPE), ..QueryOptions::default() };
        Ok(self.query_pages(text, options)?.iter().flat_map(schema::decode_rows).collect())
    }

    /// Returns whether the cluster has no other member, whether up or down.
    pub(super) fn is_only_node(&mut self) -> Result<bool, ShellError> {
        Ok(self.query_all("SELECT peer FROM system.peers LIMIT 1")?.is_empty())
    }

    /// Runs a query and returns all of its pages.
    pub(super) fn query_pages(
        &mut self,
        text: &str,
        options: QueryOptions<'_>,
    ) -> Result<Vec<Rows>, ShellError> {
        let mut pages: Vec<Rows> = Vec::new();
        loop {
            let paging_state = pages.last().and_then(|page| page.metadata.paging_state.as_deref());
            let options = QueryOptions { paging_state, ..options };
            let body = self.call(&Request::Query(Query { text, options }), false)?;
            let Response::Result(ResultBody::Rows(page)) = body.response else {
                return Err(ShellError::unexpected(&body.response));
            };
            let is_last = page.metadata.paging_state.is_none();
            pages.push(page);
            if is_last {
                return Ok(pages);
            }
        }
    }

    /// Returns the cached schema, which reflects at least this session's own changes.
    pub(super) fn schema(&mut self) -> Result<Arc<Schema>, ShellError> {
        if let Some(schema) = &self.schema {
            return Ok(schema.clone());
        }
        let schema = Arc::new(Schema::load(self)?);
        self.schema = Some(schema.clone());
        Ok(schema)
    }

    /// Discards the cached schema.
    pub(super) fn invalidate_schema(&mut self) {
        self.schema = None;
    }

    /// Sleeps for `duration`, unless the user presses Ctrl-C.
    pub(super) fn pause(&mut self, duration: Duration) -> Result<(), ShellError> {
        let never = std::future::pending::<()>();
        interruptible(&self.runtime, &mut self.interrupts, duration, never).map(drop)
    }

    /// Fails if the user has pressed Ctrl-C.
    pub(super) fn check_interrupt(&mut self) -> Result<(), ShellError> {
        let is_pressed =
            self.interrupts.poll_next(&mut Context::from_waker(Waker::noop())).is_ready();
        if is_pressed { Err(ShellError::Interrupted) } else { Ok(()) }
    }

    /// Returns the monotonic time.
    pub(super) fn now(&self) -> Duration {
        self.clock.monotonic()
    }
}
