//! Adds the registered subcommands to the command line of `helenus`, and runs them.

use clap::error::ErrorKind;
use clap::{ArgMatches, FromArgMatches};

use crate::cli::args::NodeArgs;
use crate::registration::Invocation;
use crate::registry::{TOPICS, all_subcommands, find_subcommand};

/// A parsed subcommand that operates on a running node.
#[derive(Debug)]
pub struct AdminCommand {
    node: NodeArgs,
    invocation: Box<dyn Invocation>,
}

impl AdminCommand {
    /// Sends the command to the node and prints the result.
    ///
    /// # Errors
    ///
    /// Fails if the node is unreachable or returns an error.
    pub fn run(self) -> Result<(), String> {
        self.invocation.run(&self.node)
    }
}

/// Returns the admin subcommands that `helenus --help` lists under `heading`, in order.
pub fn subcommand_names(heading: &str) -> impl Iterator<Item = &'static str> {
    let topic = TOPICS.iter().filter(move |topic| topic.0 == heading);
    topic.flat_map(|topic| topic.1).filter_map(|entry| Some(entry.subcommand?.name))
}

impl clap::Subcommand for AdminCommand {
    fn augment_subcommands(program: clap::Command) -> clap::Command {
        let commands =
            all_subcommands().map(|entry| (entry.define)(clap::Command::new(entry.name)));
        program.subcommands(commands)
    }

    fn augment_subcommands_for_update(program: clap::Command) -> clap::Command {
        Self::augment_subcommands(program)
    }

    fn has_subcommand(name: &str) -> bool {
        find_subcommand(name).is_some()
    }
}

impl FromArgMatches for AdminCommand {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let unknown = || clap::Error::new(ErrorKind::InvalidSubcommand);
        let (name, matches) = matches.subcommand().ok_or_else(unknown)?;
        let entry = find_subcommand(name).ok_or_else(unknown)?;
        // An action such as `backup list` is followed by the options that select the node.
        let innermost = matches.subcommand().map_or(matches, |(_, action)| action);
        let node = NodeArgs::from_arg_matches(innermost)?;
        Ok(AdminCommand { node, invocation: (entry.parse)(matches)? })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
