//! Adapts nodetool's command-line syntax to clap.

use std::ffi::OsString;

use super::TOPICS;

/// nodetool's connection flags, which take a value and may precede the command.
const CONNECTION_FLAGS: &[&str] = &["-h", "--host", "-u", "--username", "-pw", "--password"];

/// nodetool's flags for the JMX port and password file, with their replacements.
const JMX_FLAGS: &[(&str, &str)] = &[("--port", "--host HOST:PORT"), ("-pwf", "--password-file")];

/// Multi-letter single-dash flags and their long forms. clap would otherwise parse them as combined
/// short flags.
const LONG_FORMS: &[(&str, &str)] = &[
    ("-cf", "--table"),
    ("-dc", "--in-dc"),
    ("-dcpar", "--dc-parallel"),
    ("-et", "--end-token"),
    ("-force", "--force"),
    ("-full", "--full"),
    ("-hosts", "--in-hosts"),
    ("-kc", "--kt-list"),
    ("-ks", "--keyspace"),
    ("-kt", "--kt-list"),
    ("-local", "--in-local-dc"),
    ("-nt", "--no-ttl"),
    ("-pp", "--print-port"),
    ("-pr", "--partitioner-range"),
    ("-prv", "--preview"),
    ("-pw", "--password"),
    ("-seq", "--sequential"),
    ("-st", "--start-token"),
];

/// The name of a command that nodetool also has, and the flags that Helenus cannot honor.
pub(super) type SharedCommand = (&'static str, &'static [&'static str]);

fn shared_commands() -> impl Iterator<Item = SharedCommand> {
    const VERSION: SharedCommand = ("version", &[]);
    TOPICS.iter().flat_map(|topic| topic.nodetool_commands).copied().chain([VERSION])
}

pub(super) fn unsupported(feature: &str) -> String {
    format!("{feature} is not supported by Helenus")
}

/// Rewrites the arguments of a nodetool command for clap. Other commands are left unchanged.
///
/// # Errors
///
/// Fails on a nodetool flag that Helenus cannot honor.
pub(crate) fn translate_arguments(mut arguments: Vec<OsString>) -> Result<Vec<OsString>, String> {
    let argument_at = |arguments: &[OsString], index: usize| {
        arguments.get(index).and_then(|argument| argument.to_str()).unwrap_or_default().to_owned()
    };
    let reject_jmx_flag = |flag: &str| match JMX_FLAGS.iter().find(|(name, _)| *name == flag) {
        Some((_, replacement)) => Err(format!("{}; use {replacement}", unsupported(flag))),
        None => Ok(()),
    };
    let mut command_index = 1;
    let command = loop {
        match argument_at(&arguments, command_index).as_str() {
            "-pp" | "--print-port" => command_index += 1,
            flag if CONNECTION_FLAGS.contains(&flag) => command_index += 2,
            // Before the command, `-p` can only be nodetool's port.
            "-p" => return Err(format!("{}; use --host HOST:PORT", unsupported("-p"))),
            command => break command.to_owned(),
        }
    };
    reject_jmx_flag(&command)?;
    let Some((_, unsupported_flags)) = shared_commands().find(|(name, _)| *name == command) else {
        return Ok(arguments);
    };
    arguments[1..=command_index].rotate_right(1);
    let mut is_password = false;
    for index in 2..arguments.len() {
        let argument = argument_at(&arguments, index);
        if std::mem::replace(&mut is_password, matches!(&*argument, "-p" | "-pw" | "--password")) {
            continue;
        }
        let (flag, value) = argument.split_at(argument.find('=').unwrap_or(argument.len()));
        if flag == "--" {
            break;
        }
        reject_jmx_flag(flag)?;
        // `-h` without a host means `--help`.
        let next = argument_at(&arguments, index + 1);
        if argument == "-h" && !next.is_empty() && !next.starts_with('-') {
            arguments[index] = "--host".into();
        }
        if unsupported_flags.contains(&flag) {
            return Err(unsupported(&format!("{command} {flag}")));
        }
        if let Some((_, long)) = LONG_FORMS.iter().find(|(short, _)| *short == flag) {
            arguments[index] = format!("{long}{value}").into();
        }
    }
    Ok(arguments)
}

/// Returns a value parser that accepts only `supported`, ignoring case.
pub(super) fn only_value(
    supported: &'static str,
) -> impl Fn(&str) -> Result<String, String> + Clone {
    move |value| {
        if value.eq_ignore_ascii_case(supported) {
            Ok(supported.to_owned())
        } else {
            Err(format!("{}; use {supported}", unsupported(value)))
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::Cli;

    fn parse(line: &str) -> Result<String, String> {
        let arguments = ["helenus"].into_iter().chain(line.split(' ')).map(OsString::from);
        let cli = Cli::try_parse_from(translate_arguments(arguments.collect())?);
        Ok(format!("{:?}", cli.map_err(|error| error.to_string())?))
    }

    #[test]
    fn nodetool_arguments_are_accepted() {
        for (line, expected) in [
            ("-pp status shop", "print_port: true"),
            ("compact -st -5 -et=7 shop", "start_token: Some(-5), end_token: Some(7)"),
            ("compactionstats -H", "human_readable: true"),
            ("rebuild -ks shop dc2", r#"Some("dc2"), keyspace: Some("shop")"#),
            ("rebuild_index shop orders a b", r#"indexes: ["a", "b"]"#),
            ("decommission -f", "force: true"),
            ("getendpoints shop orders -- -p", r#"key: "-p""#),
            ("listsnapshots -nt -e", "no_ttl: true"),
            ("repair -full -seq -j 2 -pr -prv shop", "partitioner_range: true, preview: true"),
            (
                "repair -st -5 -et 7 -dc a -dc b",
                r#"Some(-5), end_token: Some(7), in_dc: ["a", "b"]"#,
            ),
            ("repair -local -hosts a,b -force", r#"true, in_hosts: ["a", "b"], force: true"#),
            ("setcompactionthroughput 64", "mib_per_second: 64"),
            ("snapshot -cf orders shop", r#"table: Some("orders")"#),
            ("snapshot -t x -kt a.b,c.d", r#"kt_list: ["a.b", "c.d"]"#),
            ("tablestats -i system -H -F json -s reads -t 3", "top: Some(3)"),
            ("verify -f -e shop", "extended_verify: true"),
            ("-h db1 -u ann -pw -pr -pp repair", r#"Host { name: "db1", port: 9042 }"#),
            ("status -h db1:9043 -u ann -pw secret", r#"username: Some("ann")"#),
            ("tasks wait 3 --host db1 -u ann --ssl", "tls: true"),
            ("shell -u alice -p secret", "alice"),
        ] {
            let parsed = parse(line).unwrap();
            assert!(parsed.contains(expected) && !parsed.contains("secret"), "{line}: {parsed}");
        }
        assert!(parse("status -h").unwrap_err().contains("Usage:"));
    }

    #[test]
    fn unsupported_arguments_are_rejected() {
        for line in [
            "-h 10.0.0.1 -p 7199 status",
            "status --port 7199",
            "-pwf jmxremote.password status",
            "rebuild --sources 10.0.0.1",
            "snapshot --ttl=3h",
            "stop VALIDATION",
            "tablestats -s memtable_switch_count",
            "tpstats -F yaml",
            "verify -q",
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains("not supported by Helenus"), "{line}: {error}");
        }
    }

    #[test]
    fn listed_commands_exist() {
        Cli::command().debug_assert();
        let cli = Cli::command();
        assert!(shared_commands().all(|(name, _)| cli.find_subcommand(name).is_some()));
    }
}
