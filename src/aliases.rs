//! The program's behavior under the names `cqlsh` and `nodetool`.

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::Path;

/// Rewrites the arguments of `cqlsh` or `nodetool` into those of `helenus`. `variable` looks up an
/// environment variable.
pub(super) fn translate(
    mut arguments: Vec<OsString>,
    variable: impl Fn(&str) -> Option<String>,
) -> Vec<OsString> {
    let name = arguments.first().and_then(|program| Path::new(program).file_name());
    match name.and_then(|name| name.to_str()) {
        Some("cqlsh") => arguments = cqlsh(arguments, variable),
        Some("nodetool") => arguments = nodetool(arguments),
        _ => return arguments,
    }
    arguments[0] = "helenus".into();
    arguments
}

fn cqlsh(mut arguments: Vec<OsString>, variable: impl Fn(&str) -> Option<String>) -> Vec<OsString> {
    if arguments.get(1).is_some_and(|argument| argument == "--version") {
        return arguments;
    }
    arguments.retain(|argument| argument != "--debug");
    remove_option(&mut arguments, &["--encoding"], |encoding| {
        encoding.replace('-', "").eq_ignore_ascii_case("utf8")
    });
    for (name, flag) in [("CQLSH_HOST", "--default-host"), ("CQLSH_PORT", "--default-port")] {
        if let Some(value) = variable(name).filter(|value| !value.is_empty()) {
            arguments.insert(1, format!("{flag}={value}").into());
        }
    }
    arguments.insert(1, "--as-cqlsh".into());
    arguments.insert(1, "shell".into());
    arguments
}

/// Removes the options that select the local JMX server. The admin socket takes its place, and
/// needs no credentials.
fn nodetool(mut arguments: Vec<OsString>) -> Vec<OsString> {
    arguments.retain(|argument| !argument.as_encoded_bytes().starts_with(b"-Dcom.sun."));
    remove_option(&mut arguments, &["-p", "--port"], |port| port == "7199");
    remove_option(&mut arguments, &["-h", "--host"], |host| {
        host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
    });
    let mut texts = arguments.iter().filter_map(|argument| argument.to_str());
    if !texts.any(|text| text == "-h" || text.starts_with("--host")) {
        remove_option(&mut arguments, &["-u", "--username"], |_| true);
        remove_option(&mut arguments, &["-pw", "--password"], |_| true);
    }
    // Without a command, `helenus` would start a node.
    if arguments.len() == 1 {
        arguments.push("help".into());
    }
    arguments
}

/// Removes the first `FLAG VALUE` or `FLAG=VALUE` whose value satisfies `matches`.
fn remove_option(arguments: &mut Vec<OsString>, flags: &[&str], matches: impl Fn(&str) -> bool) {
    let text = |index: usize| arguments.get(index)?.to_str();
    let range = (1..arguments.len()).find_map(|index| {
        let (flag, value, len) = match text(index)?.split_once('=') {
            Some((flag, value)) => (flag, value, 1),
            None => (text(index)?, text(index + 1)?, 2),
        };
        (flags.contains(&flag) && matches(value)).then_some(index..index + len)
    });
    if let Some(range) = range {
        arguments.drain(range);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_become_helenus_commands() {
        for (line, expected) in [
            ("/bin/helenus -p 7199", "/bin/helenus -p 7199"),
            (
                "/bin/cqlsh --debug --encoding=utf-8 -e x",
                "helenus shell --as-cqlsh --default-host=db -e x",
            ),
            ("cqlsh --version", "helenus --version"),
            ("nodetool", "helenus help"),
            ("nodetool -u a -pw b -h ::FFFF:127.0.0.1 -p 7199 status", "helenus status"),
            ("nodetool -h db2 -u a -pw b --port=7199 info", "helenus -h db2 -u a -pw b info"),
            ("nodetool -p 7200 status", "helenus -p 7200 status"),
        ] {
            let arguments = line.split(' ').map(OsString::from).collect();
            let translated =
                translate(arguments, |name| (name == "CQLSH_HOST").then(|| "db".into()));
            assert_eq!(translated.join(" ".as_ref()), expected);
        }
    }
}
