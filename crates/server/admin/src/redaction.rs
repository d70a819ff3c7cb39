//! Removes from the texts of a backup or restore what a monitoring role may not see.
//!
//! | Part | Why |
//! | --- | --- |
//! | The user and the query of a URL | A proxy's password, or a signature that grants access |
//! | An object store's error document, except its code | S3 quotes the key id and the session token |
//! | The names of roles | Listing roles and their permissions takes a permission of its own |
//!
//! Paths, buckets and table names remain. They say what has failed, and give access to nothing.

const HIDDEN: &str = "[hidden]";
/// The rest of a message after one of these names roles.
const BEFORE_ROLES: [&str; 2] = ["these roles may read them: ", "cannot restore the roles: "];

/// Returns `text` with a placeholder for each secret.
pub(crate) fn without_secrets(text: &str) -> String {
    let mut text = without_documents(text);
    for marker in BEFORE_ROLES {
        if let Some((before, _)) = text.split_once(marker) {
            text = format!("{before}{marker}{HIDDEN}");
        }
    }
    text.split_inclusive(char::is_whitespace).map(without_credentials).collect()
}

/// Replaces each XML error document with its code. One that is cut off extends to the end.
fn without_documents(mut text: &str) -> String {
    let mut result = String::new();
    while let Some(start) = ["<?xml", "<Error"].iter().filter_map(|tag| text.find(tag)).min() {
        let (before, rest) = text.split_at(start);
        let (document, after) = rest.split_once("</Error>").unwrap_or((rest, ""));
        let code = document.split_once("<Code>").and_then(|(_, code)| code.split_once("</Code>"));
        result += before;
        result += code.map_or(HIDDEN, |(code, _)| code);
        text = after;
    }
    result + text
}

/// Hides the user and the query if `word` contains a URL.
fn without_credentials(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    let (rest, space) = rest.split_at(rest.trim_end().len());
    let (location, query) = match rest.split_once('?') {
        Some((location, _)) => (location, format!("?{HIDDEN}")),
        None => (rest, String::new()),
    };
    match location.rsplit_once('@') {
        Some((_, host)) => format!("{scheme}://{HIDDEN}@{host}{query}{space}"),
        None => format!("{scheme}://{location}{query}{space}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secrets_are_hidden() {
        for (text, expected) in [
            ("cannot write /mnt/a@b: why?", "cannot write /mnt/a@b: why?"),
            ("to s3://bucket/prefix\nnext", "to s3://bucket/prefix\nnext"),
            ("PUT https://h/c/o?sv=1&sig=x in 2s", "PUT https://h/c/o?[hidden] in 2s"),
            ("via http://me:p/w@proxy:80/", "via http://[hidden]@proxy:80/"),
            (
                "a: <?xml?>\n<Error><Code>A</Code>token</Error>; b: <Error>token</Error>.",
                "a: A; b: [hidden].",
            ),
            ("403: <Error><Code>A</Code><CanonicalRequest>token", "403: A"),
            ("cannot restore the roles: granting a to b", "cannot restore the roles: [hidden]"),
        ] {
            assert_eq!(without_secrets(text), expected);
        }
    }
}
