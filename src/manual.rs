//! Generates the top-level help, manual pages and shell completions from the clap definitions.

use std::io::{self, Write};

use clap::Command;
use clap_complete::Shell;

/// The headings of `helenus --help` and the commands that each lists before and after the admin
/// commands that are registered under the same heading.
const COMMAND_GROUPS: &[(&str, &[&str], &[&str])] = &[
    ("Server", &["serve", "demo", "config"], &["version"]),
    ("Settings", &[], &[]),
    ("Client connections", &[], &[]),
    ("Client tools", &["shell", "bench", "migrate", "cdc", "completions", "man", "help"], &[]),
    ("Cluster", &[], &["scaledown"]),
    ("Storage and compaction", &[], &[]),
    ("Materialized views", &[], &[]),
    ("Security", &["cert"], &[]),
    ("Backups", &[], &[]),
    ("Snapshots", &[], &[]),
    ("Hints", &[], &[]),
    ("Diagnostics", &[], &["inspect"]),
];

fn command_names(
    heading: &str,
    before: &[&'static str],
    after: &[&'static str],
) -> Vec<&'static str> {
    [before, &Vec::from_iter(helenus_admin::subcommand_names(heading)), after].concat()
}

/// Groups the subcommands of `program` under help headings. clap supports headings only for flags.
pub(super) fn group_commands(program: Command) -> Command {
    let header = *program.get_styles().get_header();
    let literal = *program.get_styles().get_literal();
    let width =
        program.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, before, after) in COMMAND_GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in command_names(heading, before, after) {
            // clap adds the `help` command later.
            let about = program.find_subcommand(name).and_then(Command::get_about);
            let about = about.map_or("Print help for a command".to_owned(), ToString::to_string);
            template += &format!("  {literal}{name:<width$}{literal:#}  {about}\n");
        }
    }
    program.help_template(template + &format!("\n{header}Options:{header:#}\n{{options}}"))
}

/// A failure of `helenus man` or `helenus completions`.
#[derive(Debug, thiserror::Error)]
pub(super) enum ManualError {
    #[error("unknown command '{name}'; expected one of: {}", .names.join(", "))]
    UnknownCommand { name: String, names: Vec<String> },
    #[error("failed to render the manual page: {0}")]
    Render(io::Error),
    #[error("failed to write output: {0}")]
    Output(io::Error),
}

fn print(bytes: &[u8]) -> Result<(), ManualError> {
    io::stdout().write_all(bytes).map_err(ManualError::Output)
}

/// Prints the manual page of the program or of one command.
///
/// # Errors
///
/// Fails if `command` is unknown; the message lists the valid commands.
pub(super) fn page(mut program: Command, command: Option<&str>) -> Result<(), ManualError> {
    program.build();
    let page = match command {
        None => program,
        Some(name) => {
            let Some(subcommand) = program.find_subcommand(name) else {
                let names =
                    program.get_subcommands().map(|other| other.get_name().to_owned()).collect();
                return Err(ManualError::UnknownCommand { name: name.to_owned(), names });
            };
            subcommand.clone()
        }
    };
    let mut bytes = Vec::new();
    clap_mangen::Man::new(page).render(&mut bytes).map_err(ManualError::Render)?;
    print(&bytes)
}

/// Prints completions for `shell`.
///
/// # Errors
///
/// Fails if standard output cannot be written.
pub(super) fn completions(mut program: Command, shell: Shell) -> Result<(), ManualError> {
    let mut bytes = Vec::new();
    clap_complete::generate(shell, &mut program, "helenus", &mut bytes);
    print(&bytes)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let mut program = Cli::command();
        program.build();
        let mut commands: Vec<_> = program.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<_> = COMMAND_GROUPS
            .iter()
            .flat_map(|group| command_names(group.0, group.1, group.2))
            .collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }

    #[test]
    fn help_lists_commands_under_headings() {
        let help = group_commands(Cli::command()).render_help().to_string();
        assert!(
            help.contains("\nSnapshots:\n  snapshot  ") && !help.contains("Commands:"),
            "{help}"
        );
        assert!(help.contains("\nOptions:\n      --config <FILE>"), "{help}");
    }
}
