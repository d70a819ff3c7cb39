//! The HELP command, backed by `help.txt`.

use helenus_config::suggest::closest_match;

/// Help topics, each introduced by a `== TOPIC` line.
const TEXT: &str = include_str!("help.txt");

/// Returns the topic names in file order.
pub(super) fn topics() -> impl Iterator<Item = &'static str> {
    TEXT.lines().filter_map(|line| line.strip_prefix("== "))
}

/// Returns the text of a topic.
fn topic(name: &str) -> Option<&'static str> {
    let heading = topics().find(|topic| topic.eq_ignore_ascii_case(name))?;
    let start = TEXT.find(&format!("== {heading}\n"))? + heading.len() + 4;
    let rest = TEXT.get(start..)?;
    Some(rest.get(..rest.find("\n== ").unwrap_or(rest.len()))?.trim_end())
}

/// Returns the help text for the requested topics, or the introduction if there are none.
pub(super) fn text(requested: &[String]) -> String {
    if requested.is_empty() {
        return format!("\n{}\n", topic("INTRODUCTION").unwrap_or_default());
    }
    // Multi-word topics may be written with spaces or underscores.
    let joined = requested.join("_");
    if joined.eq_ignore_ascii_case("begin") {
        return text(&["BATCH".to_owned(), "TRANSACTION".to_owned()]);
    }
    let joined = joined.to_ascii_uppercase();
    if let Some(text) = topic(joined.strip_prefix("BEGIN_").unwrap_or(&joined)) {
        return format!("\n{text}\n\n");
    }
    let mut out = String::new();
    for name in requested {
        match topic(name) {
            Some(text) => out.push_str(&format!("\n{text}\n\n")),
            None => {
                let suggestion = closest_match(name, topics());
                let hint = suggestion.map_or_default(|topic| format!(" Did you mean {topic}?"));
                out += &format!("No help on '{name}'.{hint} Use HELP to list the topics.\n");
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn introduction_lists_every_topic() {
        let introduction = topic("INTRODUCTION").unwrap();
        let listed: Vec<_> = introduction
            .split_whitespace()
            .filter(|word| {
                word.len() > 2 && word.bytes().all(|b| b.is_ascii_uppercase() || b == b'_')
            })
            .filter(|word| !["CQL"].contains(word))
            .collect();
        assert!(listed.len() > 40, "{listed:?}");
        for name in listed {
            assert!(topic(name).is_some_and(|text| text.len() > 10), "{name}");
        }
        for name in topics().filter(|name| *name != "INTRODUCTION") {
            assert!(introduction.contains(name), "{name} is not in the introduction");
        }
    }

    #[test]
    fn finds_topics_and_suggests_close_matches() {
        let help_for = |text: &str| super::text(&[text.to_owned()]);
        assert!(help_for("select").contains("SELECT"));
        assert!(text(&["create".to_owned(), "table".to_owned()]).contains("PRIMARY KEY"));
        assert_eq!(text(&["begin".to_owned(), "transaction".to_owned()]), help_for("transaction"));
        assert_eq!(help_for("begin"), help_for("batch") + &help_for("transaction"));
        assert!(help_for("selct").contains("Did you mean SELECT?"));
    }
}
