//! Parser for the shell's built-in commands.

use cql_lite::wire::Consistency;

use super::error::{ShellError, UsageError};

/// A shell command or a CQL statement.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// A CQL statement, sent to the node unchanged.
    Cql,
    /// DESCRIBE, which the node executes but the shell formats specially.
    Describe,
    /// CONSISTENCY
    Consistency(Option<Consistency>),
    /// SERIAL CONSISTENCY
    SerialConsistency(Option<Consistency>),
    /// TRACING
    Tracing(Option<bool>),
    /// EXPAND
    Expand(Option<Expand>),
    /// TIMING
    Timing(Option<bool>),
    /// PAGING
    Paging(Option<Paging>),
    /// OUTPUT
    Output(Option<String>),
    /// SOURCE
    Source(String),
    /// CAPTURE: `None` shows the current state, and an empty path stops capturing.
    Capture(Option<String>),
    /// LOGIN
    Login(String, Option<String>),
    /// SHOW VERSION
    ShowVersion,
    /// SHOW HOST
    ShowHost,
    /// SHOW SESSION
    ShowSession(String),
    /// CLEAR
    Clear,
    /// HISTORY
    History(Option<usize>),
    /// HELP
    Help(Vec<String>),
    /// COPY
    Copy,
    /// EXIT
    Exit,
}

/// The argument of EXPAND.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expand {
    /// Prints rows vertically.
    On,
    /// Prints a table with one line per row, however wide it is.
    Off,
    /// Prints rows vertically if a table does not fit the terminal.
    Auto,
}

/// The argument of PAGING.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Paging {
    /// Enables paging with the previous page size.
    On,
    /// Disables paging.
    Off,
    /// Enables paging with this number of rows per page.
    Size(i32),
}

/// Splits `text` into words. Single or double quotes enclose a word that contains spaces.
pub(super) fn split_words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut characters = text.chars().peekable();
    while let Some(first) = characters.next() {
        if first.is_whitespace() {
            continue;
        }
        let mut word = String::new();
        if first == '\'' || first == '"' {
            while let Some(next) = characters.next() {
                if next != first {
                    word.push(next);
                } else if characters.next_if_eq(&first).is_some() {
                    word.push(first);
                } else {
                    break;
                }
            }
        } else {
            word.push(first);
            while let Some(next) = characters.next_if(|c| !c.is_whitespace()) {
                word.push(next);
            }
        }
        words.push(word);
    }
    words
}

/// Parses one statement of a script.
pub(super) fn parse(text: &str) -> Result<Command, ShellError> {
    if let Some(topic) = text.strip_prefix('?') {
        return Ok(Command::Help(split_words(topic)));
    }
    let words = split_words(text);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let Some((first, rest)) = words.split_first() else { return Ok(Command::Cql) };
    let usage = |syntax| Err(UsageError::Syntax { command: (*first).to_owned(), syntax }.into());
    Ok(match (first.to_ascii_uppercase().as_str(), rest) {
        ("DESCRIBE" | "DESC", _) => Command::Describe,
        ("CONSISTENCY", []) => Command::Consistency(None),
        ("CONSISTENCY", [level]) => Command::Consistency(Some(parse_consistency(level)?)),
        ("SERIAL", [word]) if is_keyword(word, "CONSISTENCY") => Command::SerialConsistency(None),
        ("SERIAL", [word, level]) if is_keyword(word, "CONSISTENCY") => {
            let level = parse_consistency(level)?;
            if !level.is_serial() {
                return usage("SERIAL CONSISTENCY must be SERIAL or LOCAL_SERIAL");
            }
            Command::SerialConsistency(Some(level))
        }
        ("TRACING", _) => Command::Tracing(parse_on_off(first, rest)?),
        ("EXPAND", []) => Command::Expand(None),
        ("EXPAND", [mode]) if is_keyword(mode, "ON") => Command::Expand(Some(Expand::On)),
        ("EXPAND", [mode]) if is_keyword(mode, "OFF") => Command::Expand(Some(Expand::Off)),
        ("EXPAND", [mode]) if is_keyword(mode, "AUTO") => Command::Expand(Some(Expand::Auto)),
        ("EXPAND", _) => return usage("EXPAND [ON | OFF | AUTO]"),
        ("TIMING" | "ELAPSED", _) => Command::Timing(parse_on_off(first, rest)?),
        ("PAGING", []) => Command::Paging(None),
        ("PAGING", [mode]) => Command::Paging(Some(match mode.parse() {
            Ok(size) if size > 0 => Paging::Size(size),
            _ if is_keyword(mode, "ON") => Paging::On,
            _ if is_keyword(mode, "OFF") => Paging::Off,
            _ => return usage("PAGING [ON | OFF | <rows>]"),
        })),
        ("OUTPUT", []) => Command::Output(None),
        ("OUTPUT", [format]) => Command::Output(Some(format.to_ascii_lowercase())),
        ("SOURCE", [file]) => Command::Source((*file).to_owned()),
        ("CAPTURE", []) => Command::Capture(None),
        ("CAPTURE", [word]) if is_keyword(word, "OFF") => Command::Capture(Some(String::new())),
        ("CAPTURE", [file]) => Command::Capture(Some((*file).to_owned())),
        ("LOGIN", [user]) => Command::Login((*user).to_owned(), None),
        ("LOGIN", [user, password]) => {
            Command::Login((*user).to_owned(), Some((*password).to_owned()))
        }
        ("SHOW", [subject]) if is_keyword(subject, "VERSION") => Command::ShowVersion,
        ("SHOW", [subject]) if is_keyword(subject, "HOST") => Command::ShowHost,
        ("SHOW", [subject, id]) if is_keyword(subject, "SESSION") => {
            Command::ShowSession((*id).to_owned())
        }
        ("CLEAR" | "CLS", []) => Command::Clear,
        ("HISTORY", []) => Command::History(None),
        ("HISTORY", [count]) => match count.parse() {
            Ok(count) => Command::History(Some(count)),
            Err(_) => return usage("HISTORY [<count>]"),
        },
        ("HELP", topics) => Command::Help(topics.iter().map(|topic| (*topic).to_owned()).collect()),
        ("COPY", _) => Command::Copy,
        ("EXIT" | "QUIT", []) => Command::Exit,
        ("SERIAL", _) => return usage("SERIAL CONSISTENCY [SERIAL | LOCAL_SERIAL]"),
        ("CONSISTENCY", _) => return usage("CONSISTENCY [<level>]"),
        ("PAGING", _) => return usage("PAGING [ON | OFF | <rows>]"),
        ("OUTPUT", _) => return usage("OUTPUT [TABLE | JSON | CSV]"),
        ("SOURCE", _) => return usage("SOURCE '<file>'"),
        ("CAPTURE", _) => return usage("CAPTURE ['<file>' | OFF]"),
        ("LOGIN", _) => return usage("LOGIN <user> [<password>]"),
        ("SHOW", _) => {
            return usage("SHOW VERSION | HOST | SESSION <id>; DESCRIBE TABLES lists the tables");
        }
        ("CLEAR" | "CLS" | "EXIT" | "QUIT" | "HISTORY", _) => return usage("too many arguments"),
        _ => Command::Cql,
    })
}

fn is_keyword(word: &str, expected: &str) -> bool {
    word.eq_ignore_ascii_case(expected)
}

fn parse_on_off(command: &str, rest: &[&str]) -> Result<Option<bool>, ShellError> {
    match rest {
        [] => Ok(None),
        [word] if is_keyword(word, "ON") => Ok(Some(true)),
        [word] if is_keyword(word, "OFF") => Ok(Some(false)),
        _ => Err(UsageError::NotOnOrOff { command: command.to_owned() }.into()),
    }
}

fn parse_consistency(name: &str) -> Result<Consistency, ShellError> {
    let level = Consistency::from_name(&name.to_ascii_uppercase());
    level
        .filter(|level| *level != Consistency::NodeLocal)
        .ok_or_else(|| UsageError::UnknownConsistency { name: name.to_owned() }.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_commands_and_statements() {
        let cases = [
            ("SELECT * FROM t", Command::Cql),
            ("desc tables", Command::Describe),
            ("consistency quorum", Command::Consistency(Some(Consistency::Quorum))),
            ("serial consistency", Command::SerialConsistency(None)),
            ("Paging 50", Command::Paging(Some(Paging::Size(50)))),
            ("PAGING off", Command::Paging(Some(Paging::Off))),
            ("EXPAND ON", Command::Expand(Some(Expand::On))),
            ("expand auto", Command::Expand(Some(Expand::Auto))),
            ("SOURCE '/a b/c.cql'", Command::Source("/a b/c.cql".to_owned())),
            ("CAPTURE OFF", Command::Capture(Some(String::new()))),
            ("login bob 'it''s'", Command::Login("bob".to_owned(), Some("it's".to_owned()))),
            ("? copy", Command::Help(vec!["copy".to_owned()])),
            ("COPY t FROM 'x'", Command::Copy),
            ("exit", Command::Exit),
        ];
        for (text, expected) in cases {
            assert_eq!(parse(text).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn invalid_commands_report_usage() {
        for (text, hint) in [
            ("CONSISTENCY most", "LOCAL_QUORUM"),
            ("SERIAL CONSISTENCY QUORUM", "LOCAL_SERIAL"),
            ("PAGING 0", "PAGING [ON"),
            ("TRACING maybe", "[ON | OFF]"),
            ("SHOW me", "SESSION"),
        ] {
            let Err(ShellError::Usage(error)) = parse(text) else { panic!("{text} was accepted") };
            assert!(error.to_string().contains(hint), "{error}");
        }
    }
}
