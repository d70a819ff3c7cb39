//! Adapts nodetool's command-line syntax to clap.

use std::ffi::OsString;

/// The commands shared with nodetool, each with the flags that Helenus cannot honor.
const COMMANDS: &[(&str, &[&str])] = &[
    ("cleanup", &[]),
    ("clearsnapshot", &["--older-than", "--older-than-timestamp"]),
    ("compact", &["-s", "--split-output", "--partition"]),
    ("compactionstats", &["-V", "--vtable"]),
    ("decommission", &[]),
    ("describecluster", &[]),
    ("disablehandoff", &[]),
    ("drain", &[]),
    ("enablehandoff", &[]),
    ("flush", &[]),
    ("getendpoints", &[]),
    ("getmaxhintwindow", &[]),
    ("getstreamthroughput", &["-d", "--precise-mbit"]),
    ("gossipinfo", &["-r", "--resolve-ip"]),
    ("info", &["-O", "--out-of-range-ops"]),
    ("listpendinghints", &[]),
    ("listsnapshots", &[]),
    ("netstats", &[]),
    ("proxyhistograms", &[]),
    ("rebuild", &["-ts", "--tokens", "-s", "--sources", "--exclude-local-dc"]),
    ("rebuild_index", &[]),
    ("removenode", &[]),
    ("repair", &["-pl", "--pull", "-tr", "--trace", "-vd", "--validate", "--paxos-only"]),
    ("ring", &["-r", "--resolve-ip"]),
    ("scrub", &["-n", "--no-validate", "-ns", "--no-snapshot", "-r", "--reinsert-overflowed-ttl"]),
    ("setcompactionthroughput", &[]),
    ("setmaxhintwindow", &[]),
    ("setstreamthroughput", &[]),
    ("snapshot", &["-sf", "--skip-flush", "--ttl"]),
    ("status", &["-r", "--resolve-ip"]),
    ("statushandoff", &[]),
    ("stop", &["-id", "--compaction-id"]),
    ("tablehistograms", &[]),
    ("tablestats", &["-l", "--sstable-location-check"]),
    ("tpstats", &[]),
    ("truncatehints", &[]),
    (
        "verify",
        &[
            "-c",
            "--check-version",
            "-d",
            "--dfp",
            "-q",
            "--quick",
            "-r",
            "--rsc",
            "-t",
            "--check-tokens",
        ],
    ),
    ("version", &[]),
];

/// nodetool's JMX connection flags, which precede or follow the command and take a value.
const JMX_FLAGS: &[&str] = &[
    "-h",
    "--host",
    "-p",
    "--port",
    "-u",
    "--username",
    "-pw",
    "--password",
    "-pwf",
    "--password-file",
];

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
    ("-seq", "--sequential"),
    ("-st", "--start-token"),
];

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
    let reject_jmx_flag = |flag: &str, next: &str| {
        // `-h` without a host means `--help`.
        let is_help = flag == "-h" && (next.is_empty() || next.starts_with('-'));
        if is_help || !JMX_FLAGS.contains(&flag) {
            return Ok(());
        }
        Err(format!("{}; select the local node with --data-dir", unsupported(flag)))
    };
    if arguments.len() > 2 && matches!(argument_at(&arguments, 1).as_str(), "-pp" | "--print-port")
    {
        arguments.swap(1, 2);
    }
    let command = argument_at(&arguments, 1);
    reject_jmx_flag(&command, &argument_at(&arguments, 2))?;
    let Some((_, unsupported_flags)) = COMMANDS.iter().find(|(name, _)| *name == command) else {
        return Ok(arguments);
    };
    for index in 2..arguments.len() {
        let argument = argument_at(&arguments, index);
        let (flag, value) = argument.split_at(argument.find('=').unwrap_or(argument.len()));
        if flag == "--" {
            break;
        }
        reject_jmx_flag(flag, &argument_at(&arguments, index + 1))?;
        if unsupported_flags.contains(&flag) {
            return Err(unsupported(&format!("{command} {flag}")));
        }
        if let Some((_, long)) = LONG_FORMS.iter().find(|(short, _)| *short == flag) {
            arguments[index] = format!("{long}{value}").into();
        }
    }
    Ok(arguments)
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
            ("shell -u alice", "alice"),
        ] {
            let parsed = parse(line).unwrap();
            assert!(parsed.contains(expected), "{line}: {parsed}");
        }
        assert!(parse("status -h").unwrap_err().contains("Usage:"));
    }

    #[test]
    fn unsupported_arguments_are_rejected() {
        for line in [
            "-h 10.0.0.1 status",
            "status -p 7199",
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
        let cli = Cli::command();
        assert!(COMMANDS.iter().all(|(name, _)| cli.find_subcommand(name).is_some()));
    }
}
