//! ANSI colors that match cqlsh, and display width calculation.

use unicode_width::UnicodeWidthChar;

/// The escape that ends a color.
pub(super) const RESET: &str = "\x1b[0m";

/// The role of a piece of output, which determines its color.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Highlight {
    /// Text.
    Text,
    /// Numbers, times, UUIDs and the like.
    Constant,
    /// Blobs.
    Blob,
    /// Brackets and commas.
    Bracket,
    /// Errors and null values.
    Error,
    /// The name of a partition key column.
    PartitionKey,
    /// The name of a clustering column.
    Clustering,
    /// The name of a static column.
    Static,
    /// The name of any other column.
    Column,
}

impl Highlight {
    fn code(self) -> &'static str {
        match self {
            Highlight::Text => "\x1b[0;1;33m",
            Highlight::Constant => "\x1b[0;1;32m",
            Highlight::Blob => "\x1b[0;35m",
            Highlight::Bracket => "\x1b[0;1;34m",
            Highlight::Error | Highlight::PartitionKey => "\x1b[0;1;31m",
            Highlight::Clustering => "\x1b[0;1;36m",
            Highlight::Static => "\x1b[0;1;37m",
            Highlight::Column => "\x1b[0;1;35m",
        }
    }
}

/// Appends `text`, colored if `colors` is set.
pub(crate) fn push_colored(out: &mut String, colors: bool, highlight: Highlight, text: &str) {
    if colors {
        out.push_str(highlight.code());
        out.push_str(text);
        out.push_str(RESET);
    } else {
        out.push_str(text);
    }
}

/// Returns `text`, colored if `colors` is set.
pub(crate) fn colored(colors: bool, highlight: Highlight, text: &str) -> String {
    let mut out = String::new();
    push_colored(&mut out, colors, highlight, text);
    out
}

/// Returns the display width of `text` in terminal columns, ignoring color escapes.
pub(crate) fn width(text: &str) -> usize {
    let mut width = 0;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        if character == '\x1b' {
            characters.by_ref().find(|end| *end == 'm');
        } else {
            width += character.width().unwrap_or(0);
        }
    }
    width
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn width_handles_wide_characters_and_color_escapes() {
        assert_eq!(width("abc"), 3);
        assert_eq!(width("日本"), 4);
        assert_eq!(width(&colored(true, Highlight::Error, "null")), 4);
        assert_eq!(colored(false, Highlight::Error, "null"), "null");
    }
}
