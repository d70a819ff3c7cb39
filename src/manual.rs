//! Generates the top-level help, manual pages and shell completions from the clap definitions.

use std::io::Write;

use clap::Command;
use clap_complete::Shell;

/// The headings of `helenus --help` and the commands under each.
const COMMAND_GROUPS: &[(&str, &[&str])] = &[
    ("Server", &["serve", "demo", "config", "ready", "tasks", "drain", "version"]),
    ("Client tools", &["shell", "bench", "migrate", "cdc", "completions", "man", "help"]),
    (
        "Cluster",
        &[
            "status",
            "ring",
            "describecluster",
            "getendpoints",
            "gossipinfo",
            "repair",
            "decommission",
            "removenode",
            "rebuild",
            "cleanup",
            "operations",
            "getstreamthroughput",
            "setstreamthroughput",
            "recovermetadata",
        ],
    ),
    (
        "Storage and compaction",
        &[
            "flush",
            "compact",
            "compactionstats",
            "stop",
            "setcompactionthroughput",
            "verify",
            "scrub",
            "quarantine",
            "rebuild_index",
        ],
    ),
    ("Security", &["cert", "reloadssl", "resetpassword"]),
    ("Backups", &["backup", "restore"]),
    ("Snapshots", &["snapshot", "listsnapshots", "clearsnapshot"]),
    (
        "Hints",
        &[
            "statushandoff",
            "enablehandoff",
            "disablehandoff",
            "getmaxhintwindow",
            "setmaxhintwindow",
            "listpendinghints",
            "truncatehints",
        ],
    ),
    (
        "Diagnostics",
        &[
            "info",
            "statusbinary",
            "statusgossip",
            "tablestats",
            "tablehistograms",
            "proxyhistograms",
            "statementstats",
            "toppartitions",
            "trace",
            "gettraceprobability",
            "settraceprobability",
            "tpstats",
            "netstats",
            "inspect",
        ],
    ),
];

/// Groups the subcommands of `program` under help headings. clap supports headings only for flags.
pub(super) fn group_commands(program: Command) -> Command {
    let header = *program.get_styles().get_header();
    let literal = *program.get_styles().get_literal();
    let width =
        program.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in COMMAND_GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in *names {
            // clap adds the `help` command later.
            let about = program.find_subcommand(name).and_then(Command::get_about);
            let about = about.map_or("Print help for a command".to_owned(), ToString::to_string);
            template += &format!("  {literal}{name:<width$}{literal:#}  {about}\n");
        }
    }
    program.help_template(template + &format!("\n{header}Options:{header:#}\n{{options}}"))
}

fn print(bytes: &[u8]) -> Result<(), String> {
    let result = std::io::stdout().write_all(bytes);
    result.map_err(|error| format!("failed to write output: {error}"))
}

/// Prints the manual page of the program or of one command.
///
/// # Errors
///
/// Fails if `command` is unknown; the message lists the valid commands.
pub(super) fn page(mut program: Command, command: Option<&str>) -> Result<(), String> {
    program.build();
    let page = match command {
        None => program,
        Some(name) => {
            let names: Vec<String> = program
                .get_subcommands()
                .map(|candidate| candidate.get_name().to_string())
                .collect();
            let subcommand = program.find_subcommand(name).cloned();
            subcommand.ok_or_else(|| {
                format!("unknown command '{name}'; expected one of: {}", names.join(", "))
            })?
        }
    };
    let mut bytes = Vec::new();
    clap_mangen::Man::new(page)
        .render(&mut bytes)
        .map_err(|error| format!("failed to render the manual page: {error}"))?;
    print(&bytes)
}

/// Prints completions for `shell`.
///
/// # Errors
///
/// Fails if standard output cannot be written.
pub(super) fn completions(mut program: Command, shell: Shell) -> Result<(), String> {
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
        let mut grouped: Vec<_> =
            COMMAND_GROUPS.iter().flat_map(|group| group.1).copied().collect();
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
