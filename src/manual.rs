//! Generates manual pages and shell completions from the clap definitions.

use std::io::Write;

use clap::Command;
use clap_complete::Shell;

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
