//! The [`Command`] trait, and the helpers that its implementations share.

use std::any::Any;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use helenus_auth::audit::Category;
use helenus_jobs::task::TaskId;
use helenus_node::data_dir::store::LocalStore;
use helenus_node::managed::ManagedServices;
use helenus_platform::runtime::BoxFuture;
use helenus_request::error::Error;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::access::{Access, RemoteClient};
use crate::cli::args::NodeArgs;
use crate::cli::error::CliResult;
use crate::cli::layout::Out;
use crate::error::{AdminError, Result};
use crate::protocol::{Request, StartedTask};

/// An admin command. Its fields are its arguments.
///
/// A node accepts the commands that are listed in `registry.rs`. One that derives [`clap::Args`] is
/// also a subcommand of `helenus`, and its doc comments are the help.
pub trait Command: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The name in requests and audit records.
    const NAME: &str;
    /// The access that a remote client needs.
    const ACCESS: Access;
    /// Removes from the output what a remote client other than a superuser may not see. A command
    /// that reveals keys or statements needs one, and must not run as a task.
    const FILTER: Option<Filter<Self>> = None;
    /// How the command runs on other members. One that is not read-only does so only with
    /// [`Scope::Setting`].
    const SCOPE: Scope<Self> = Scope::Node;
    /// Whether the command may run while the node joins its cluster, which lasts as long as the
    /// node's own topology operation.
    const IS_ALLOWED_WHILE_STARTING: bool = matches!(Self::ACCESS, Access::Read);
    /// Whether clients repeat the command indefinitely, so that only denials are audited.
    const IS_POLLED: bool = false;

    /// The result of the command, or of the task that it starts.
    type Output: Serialize + DeserializeOwned;

    /// Runs the command, which has been authorized. Must not block.
    fn run(
        &self,
        node: &Arc<ManagedServices>,
    ) -> impl Future<Output = Result<Reply<Self::Output>>> + Send;

    /// Returns the access that these arguments need, which tells the audit log whether the command
    /// changes anything.
    fn access(&self) -> Access {
        Self::ACCESS
    }

    /// Checks that a remote client may run the command with these arguments.
    ///
    /// # Errors
    ///
    /// Returns the error that the client receives.
    fn authorize(&self, _node: &ManagedServices, client: &RemoteClient<'_>) -> Result<(), Error> {
        client.require(self.access())
    }

    /// Returns the category of the command's audit record.
    fn audit_category(&self) -> Category {
        Category::Admin
    }

    /// Writes the output as the command line shows it without `--json`.
    ///
    /// # Errors
    ///
    /// Fails if `out` does.
    fn print(&self, _out: Out<'_>, _output: Self::Output) -> io::Result<()> {
        Ok(())
    }

    /// Runs the subcommand in the client's process. By default, it sends itself to `node` and prints
    /// the output.
    ///
    /// # Errors
    ///
    /// Fails if the arguments are invalid, or the node is unreachable or returns an error.
    fn invoke(self, node: &NodeArgs) -> CliResult {
        node.execute(self)
    }
}

impl<C: Command> From<C> for Request {
    fn from(command: C) -> Request {
        command.to_request()
    }
}

/// A subcommand of `helenus` whose arguments differ from those of the commands that it sends.
pub(crate) trait Invoke: Args {
    /// Adds the options that select the node, and then the subcommand's own.
    fn define(command: clap::Command) -> clap::Command {
        Self::augment_args(NodeArgs::augment_args(command))
    }

    /// Like [`Command::invoke`].
    fn invoke(self, node: &NodeArgs) -> CliResult;
}

impl NodeArgs {
    /// Runs a command to completion and returns its output.
    pub(crate) fn request<C: Command>(&self, command: C) -> CliResult<C::Output> {
        Ok(serde_json::from_value(self.complete(command.into())?)?)
    }

    /// Runs a command and prints its output, or with `--detach` the task that it started.
    pub(crate) fn execute<C: Command>(&self, command: C) -> CliResult {
        if const { matches!(C::SCOPE, Scope::Setting) } && self.all_nodes {
            return self.execute_on_all_nodes(command.to_request(), &|out, output| {
                command.print(out, serde_json::from_value(output)?)
            });
        }
        let Some(output) = self.complete_or_detach(command.to_request())? else { return Ok(()) };
        self.print(serde_json::from_value(output)?, |out, output| command.print(out, output))
    }
}

/// See [`Command::FILTER`]. An error withholds the whole output.
pub type Filter<C> = fn(&C, &RemoteClient<'_>, &mut <C as Command>::Output) -> Result<()>;

/// The immediate result of a command.
#[derive(Debug)]
pub enum Reply<T> {
    /// The command has completed with this output.
    Done(T),
    /// The command continues as a task, whose result is the output.
    Started(TaskId),
}

/// A future of an output in its wire format.
pub(crate) type EncodedOutput<'a> = BoxFuture<'a, Result<Value>>;

/// How a command runs on other members.
pub enum Scope<C> {
    /// It reports on one node, and [`crate::AllNodes`] can run it on each.
    Node,
    /// It merges a part from every member, which this function computes.
    Cluster(for<'a> fn(&'a C, &'a ManagedServices) -> EncodedOutput<'a>),
    /// It changes a setting of one node, and `--all-nodes` runs it on each. It must be idempotent,
    /// and must not run as a task.
    Setting,
    /// It runs only on the node that the client is connected to.
    Direct,
}

/// A command whose output is merged from a part of every member. Its scope is [`Scope::cluster`].
pub(crate) trait Gather: Command {
    type Part: Serialize + DeserializeOwned + Send;

    /// Returns this node's part.
    fn part(&self, node: &ManagedServices) -> impl Future<Output = Result<Self::Part>> + Send;

    /// Returns the time for which [`Gather::part`] collects samples.
    fn sampling_period(&self) -> Duration {
        Duration::ZERO
    }
}

impl<C> Scope<C> {
    pub(crate) const fn cluster() -> Self
    where
        C: Gather,
    {
        Scope::Cluster(|command, node| {
            Box::pin(async move { Ok(serde_json::to_value(command.part(node).await?)?) })
        })
    }
}

/// The constants of a [`Command`].
#[expect(missing_docs, reason = "public only for the tests")]
pub struct Properties {
    pub access: Access,
    pub(crate) category: Category,
    pub(crate) changes_setting: bool,
    pub(crate) is_filtered: bool,
    pub(crate) is_polled: bool,
    pub is_allowed_from_peer: bool,
    pub reports_on_one_node: bool,
    is_allowed_while_starting: bool,
}

/// A [`Command`] of any type, with its output in the wire format.
#[expect(missing_docs, reason = "public only for the tests")]
pub trait AnyCommand: Any + Send + Sync {
    fn properties(&self) -> Properties;
    fn to_request(&self) -> Request;
    fn check_access(&self, node: &ManagedServices, client: &RemoteClient<'_>) -> Result<(), Error>;
    fn start<'a>(&'a self, node: &'a Arc<ManagedServices>) -> EncodedOutput<'a>;
    /// Returns this node's part of the output, unfiltered.
    fn start_part<'a>(&'a self, node: &'a Arc<ManagedServices>) -> EncodedOutput<'a>;
    fn filter(&self, client: &RemoteClient<'_>, output: Value) -> Result<Value>;
}

impl<C: Command> AnyCommand for C {
    fn properties(&self) -> Properties {
        let is_read_only = C::ACCESS == Access::Read;
        let changes_setting = matches!(C::SCOPE, Scope::Setting);
        Properties {
            access: self.access(),
            category: self.audit_category(),
            changes_setting,
            is_filtered: C::FILTER.is_some(),
            is_polled: C::IS_POLLED,
            is_allowed_from_peer: changes_setting
                || (is_read_only && !matches!(C::SCOPE, Scope::Direct)),
            reports_on_one_node: is_read_only && matches!(C::SCOPE, Scope::Node),
            is_allowed_while_starting: C::IS_ALLOWED_WHILE_STARTING,
        }
    }

    fn to_request(&self) -> Request {
        Request::new(C::NAME, serde_json::to_value(self))
    }

    fn check_access(&self, node: &ManagedServices, client: &RemoteClient<'_>) -> Result<(), Error> {
        self.authorize(node, client)
    }

    fn start<'a>(&'a self, node: &'a Arc<ManagedServices>) -> EncodedOutput<'a> {
        Box::pin(async move { encode_reply(self.run(node).await) })
    }

    fn start_part<'a>(&'a self, node: &'a Arc<ManagedServices>) -> EncodedOutput<'a> {
        match C::SCOPE {
            Scope::Cluster(part) => part(self, node),
            Scope::Node | Scope::Setting | Scope::Direct => self.start(node),
        }
    }

    fn filter(&self, client: &RemoteClient<'_>, output: Value) -> Result<Value> {
        // The constant condition avoids compiling a decoder for the outputs that have no filter.
        if const { C::FILTER.is_some() }
            && let Some(filter) = C::FILTER
        {
            let mut output = serde_json::from_value(output)?;
            filter(self, client, &mut output)?;
            return Ok(serde_json::to_value(output)?);
        }
        Ok(output)
    }
}

fn encode_reply<T: Serialize>(reply: Result<Reply<T>>) -> Result<Value> {
    match reply? {
        Reply::Done(output) => Ok(serde_json::to_value(output)?),
        Reply::Started(task) => Ok(serde_json::to_value(StartedTask { task })?),
    }
}

/// Runs an authorized command, unless the node is not ready for it.
pub(crate) async fn run_command(
    node: &Arc<ManagedServices>,
    command: &dyn AnyCommand,
) -> Result<Value> {
    if node.readiness.is_starting() && !command.properties().is_allowed_while_starting {
        return Err(AdminError::Starting);
    }
    command.start(node).await
}

/// Runs blocking work on the disk pool.
pub(crate) async fn run_blocking<T: Send + 'static>(
    node: &ManagedServices,
    work: impl FnOnce(&LocalStore) -> Result<T> + Send + 'static,
) -> Result<T> {
    let store = node.store.clone();
    node.store.workers.disk().run(move || work(&store)).await?
}

/// Changes a mutable configuration key until the next reload or restart. `value` has the syntax of
/// `--set`.
pub(crate) async fn change_setting(node: &ManagedServices, key: &str, value: &str) -> Result<()> {
    node.change_setting(key, value).await.map_err(AdminError::Invalid)
}
