//! Row layouts that fit a terminal. Long values wrap, and nothing is truncated.

use unicode_segmentation::UnicodeSegmentation;
use unicode_width::UnicodeWidthStr;

use super::color::{self, RESET};
use super::table::{Page, pad, push_line, push_separator};

/// The widest column that a table never wraps: that of a UUID.
const SHORT_COLUMN_WIDTH: usize = 36;
/// The narrowest that a longer column is wrapped to.
const WRAPPED_WIDTH_MIN: usize = 24;
/// The indentation that distinguishes the continuation of a cell from the next row.
const HANGING_INDENT: usize = 2;
/// The width of the delimiter between two columns.
const DELIMITER_WIDTH: usize = 3;

/// Splits `text` into color escapes and the text between them.
fn segments(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let end = if text.starts_with('\x1b') {
            text.find('m').map(|index| index + 1)
        } else {
            text.find('\x1b')
        };
        let (segment, rest) = text.split_at(end.unwrap_or(text.len()));
        text = rest;
        (!segment.is_empty()).then_some(segment)
    })
}

/// Returns the terminal columns that a grapheme cluster takes at most.
///
/// Some terminals draw an emoji sequence as one glyph, and others draw each of its characters.
fn grapheme_width(grapheme: &str) -> usize {
    grapheme.width().max(color::width(grapheme))
}

/// Returns the terminal columns that `text` takes at most, ignoring color escapes.
fn width(text: &str) -> usize {
    let visible = segments(text).filter(|segment| !segment.starts_with('\x1b'));
    let segment_width = |segment: &str| {
        if segment.is_ascii() {
            segment.len()
        } else {
            segment.graphemes(true).map(grapheme_width).sum()
        }
    };
    visible.map(segment_width).sum()
}

/// Returns the offsets at which the lines of `text` end: after a space if the next word fits a
/// line, and otherwise between grapheme clusters.
fn line_ends(text: &str, limit: usize, indent: usize) -> Vec<usize> {
    let mut ends = Vec::new();
    let mut line_width = 0;
    let mut offset = 0;
    for word in text.split_inclusive(' ') {
        let word_width = width(word);
        if line_width + word_width > limit && indent + word_width <= limit {
            ends.push(offset);
            line_width = indent;
        }
        for segment in segments(word) {
            if segment.starts_with('\x1b') {
                offset += segment.len();
                continue;
            }
            for grapheme in segment.graphemes(true) {
                if line_width + grapheme_width(grapheme) > limit && line_width > indent {
                    ends.push(offset);
                    line_width = indent;
                }
                line_width += grapheme_width(grapheme);
                offset += grapheme.len();
            }
        }
    }
    ends.push(offset);
    ends
}

/// Wraps `text` to `limit` columns, and indents all lines but the first. Each has its own colors.
fn wrap(text: &str, limit: usize, indent: usize) -> Vec<String> {
    if width(text) <= limit {
        return vec![text.to_owned()];
    }
    let mut lines = Vec::new();
    let mut start = 0;
    let mut color = RESET;
    for end in line_ends(text, limit, indent) {
        let mut line = String::new();
        if start > 0 {
            pad(&mut line, indent);
        }
        if color != RESET {
            line.push_str(color);
        }
        for segment in segments(&text[start..end]) {
            line.push_str(segment);
            if segment.starts_with('\x1b') {
                color = segment;
            }
        }
        if color != RESET {
            line.push_str(RESET);
        }
        lines.push(line);
        start = end;
    }
    lines
}

/// Narrows the long columns until all fit into `available`. Returns `None` if they cannot.
fn narrow(natural: &[usize], available: usize) -> Option<Vec<usize>> {
    let limited = |limit: usize| {
        let limited =
            move |&width: &usize| if width > SHORT_COLUMN_WIDTH { width.min(limit) } else { width };
        natural.iter().map(limited)
    };
    let mut limits = (WRAPPED_WIDTH_MIN..=available.max(WRAPPED_WIDTH_MIN)).rev();
    let limit = limits.find(|limit| limited(*limit).sum::<usize>() <= available)?;
    Some(limited(limit).collect())
}

/// Appends a row. `is_left_aligned` tells the alignment of the column with an index.
fn push_row(
    out: &mut String,
    cells: &[String],
    widths: &[usize],
    is_left_aligned: impl Fn(usize) -> bool,
    indent: usize,
) {
    let wrapped: Vec<_> =
        cells.iter().zip(widths).map(|(cell, width)| wrap(cell, *width, indent)).collect();
    for line in 0..wrapped.iter().map(Vec::len).max().unwrap_or(0) {
        let texts: Vec<_> =
            wrapped.iter().map(|lines| lines.get(line).map_or("", String::as_str)).collect();
        push_line(out, &texts, widths, width, &is_left_aligned);
    }
}

impl Page {
    /// Renders the page as a table within `line_width` columns, or returns `None` if its rows need
    /// the expanded layout. Long columns are aligned left, and wrap if necessary.
    pub(crate) fn fitted_table(&self, line_width: usize) -> Option<String> {
        let natural = self.column_widths(width);
        let available = (line_width + 1).saturating_sub(natural.len() * DELIMITER_WIDTH);
        let mut out = String::new();
        let Some(widths) = narrow(&natural, available) else {
            if !self.rows.is_empty() {
                return None;
            }
            let widths = [line_width.saturating_sub(2)];
            push_row(&mut out, &[self.names.join(" | ")], &widths, |_| true, 0);
            push_separator(&mut out, &widths);
            return Some(out);
        };
        push_row(&mut out, &self.names, &widths, |_| true, HANGING_INDENT);
        push_separator(&mut out, &widths);
        let is_long = |index: usize| natural[index] > SHORT_COLUMN_WIDTH;
        for row in &self.rows {
            push_row(&mut out, row, &widths, is_long, HANGING_INDENT);
        }
        Some(out)
    }

    /// Renders the page like [`Page::expanded`], within `line_width` columns.
    pub(crate) fn fitted_expanded(&self, row_offset: usize, line_width: usize) -> String {
        let available = line_width.saturating_sub(DELIMITER_WIDTH + 2);
        let longest_name = self.names.iter().map(|name| width(name)).max().unwrap_or(0);
        let longest_value = self.rows.iter().flatten().map(|cell| width(cell)).max().unwrap_or(0);
        let name_width = longest_name.min(available - longest_value.min(available / 2));
        let widths = [name_width, longest_value.min(available - name_width)];
        let mut out = String::new();
        for (index, row) in self.rows.iter().enumerate() {
            out.push_str(&format!("@ Row {}\n", row_offset + index + 1));
            push_separator(&mut out, &widths);
            for (name, cell) in self.names.iter().zip(row) {
                push_row(&mut out, &[name.clone(), cell.clone()], &widths, |_| true, 0);
            }
            out.push('\n');
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::print::color::{Highlight, colored};

    const FAMILY: &str = "👨\u{200d}👩\u{200d}👧";

    fn page(names: &[&str], rows: &[&[&str]]) -> Page {
        let owned = |cells: &[&str]| cells.iter().map(|cell| (*cell).to_owned()).collect();
        Page { names: owned(names), rows: rows.iter().map(|row| owned(row)).collect() }
    }

    #[test]
    fn width_is_the_most_that_a_terminal_uses() {
        for (text, expected) in [("日本", 4), ("e\u{301}", 1), (FAMILY, 6), ("❤\u{fe0f}", 2)] {
            assert_eq!(width(&colored(true, Highlight::Text, text)), expected, "{text}");
        }
    }

    #[test]
    fn rows_that_fit_have_the_layout_of_cqlsh() {
        let page = page(&["id", "name"], &[&["1", "日本語"], &["100", "b"]]);
        assert_eq!(page.fitted_table(14), Some(page.table(true)));
        assert_eq!(page.fitted_table(13), None);
        assert_eq!(page.fitted_expanded(3, 20), page.expanded(3));
    }

    #[test]
    fn long_text_wraps_between_words() {
        let advice = "The statement reads every partition of the table";
        let page = page(&["step", "detail"], &[&["advice", advice], &["rows", "all"]]);
        let expected = [
            " step   | detail",
            "--------+-------------------------------",
            " advice | The statement reads every ",
            "        |   partition of the table",
            "   rows | all",
        ];
        assert_eq!(page.fitted_table(40).unwrap().lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn wrapping_keeps_all_text_and_whole_graphemes() {
        let text = format!("a 日本語のテキスト e\u{301}e\u{301}e\u{301}  {}", FAMILY.repeat(5));
        for limit in 2..40 {
            let lines = wrap(&text, limit, 0);
            assert_eq!(lines.concat(), text);
            let graphemes = lines.iter().flat_map(|line| line.graphemes(true));
            assert!(graphemes.eq(text.graphemes(true)), "{lines:?}");
        }
        let lines = wrap(&colored(true, Highlight::Blob, "0xabcd"), 3, 0);
        assert_eq!(lines, ["0xa", "bcd"].map(|part| colored(true, Highlight::Blob, part)));
    }

    #[test]
    fn no_line_exceeds_the_width() {
        let name = "n".repeat(70);
        let names = ["id", &name, "note"];
        let wide = colored(true, Highlight::Text, &"日本 語".repeat(30));
        let full = page(&names, &[&["1", &wide, &FAMILY.repeat(50)]]);
        let empty = page(&names, &[]);
        for line_width in 20..220 {
            let mut text = full.fitted_expanded(0, line_width);
            text.extend(full.fitted_table(line_width));
            text.push_str(&empty.fitted_table(line_width).unwrap());
            assert!(text.lines().all(|line| width(line) <= line_width), "{line_width}:\n{text}");
        }
    }
}
