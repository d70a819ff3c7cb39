//! Tabular and expanded row layouts.

use super::color::width;

/// One page of formatted rows.
#[derive(Debug, Default)]
pub(crate) struct Page {
    /// Column names, possibly colored.
    pub(crate) names: Vec<String>,
    /// Formatted cells, possibly colored.
    pub(crate) rows: Vec<Vec<String>>,
}

pub(super) fn pad(out: &mut String, spaces: usize) {
    out.extend(std::iter::repeat_n(' ', spaces));
}

pub(super) fn push_separator(out: &mut String, widths: &[usize]) {
    out.push('-');
    for (index, width) in widths.iter().enumerate() {
        if index > 0 {
            out.push_str("-+-");
        }
        out.extend(std::iter::repeat_n('-', *width));
    }
    out.push_str("-\n");
}

/// Appends one line of cells. `is_left_aligned` tells the alignment of the column with an index.
pub(super) fn push_line(
    out: &mut String,
    cells: &[impl AsRef<str>],
    widths: &[usize],
    width: fn(&str) -> usize,
    is_left_aligned: &dyn Fn(usize) -> bool,
) {
    out.push(' ');
    for (index, (cell, column_width)) in cells.iter().zip(widths).enumerate() {
        if index > 0 {
            out.push_str(" | ");
        }
        let padding = column_width.saturating_sub(width(cell.as_ref()));
        if !is_left_aligned(index) {
            pad(out, padding);
        }
        out.push_str(cell.as_ref());
        if is_left_aligned(index) && index + 1 < widths.len() {
            pad(out, padding);
        }
    }
    out.push('\n');
}

impl Page {
    /// Returns the width of the widest name or cell of each column.
    pub(super) fn column_widths(&self, width: fn(&str) -> usize) -> Vec<usize> {
        let mut widths: Vec<_> = self.names.iter().map(|name| width(name)).collect();
        for row in &self.rows {
            for (max_width, cell) in widths.iter_mut().zip(row) {
                *max_width = (*max_width).max(width(cell));
            }
        }
        widths
    }

    /// Renders the page as a table, with a header row if `header` is set.
    pub(crate) fn table(&self, header: bool) -> String {
        let widths = self.column_widths(width);
        let mut out = String::new();
        if header {
            push_line(&mut out, &self.names, &widths, width, &|_| true);
            push_separator(&mut out, &widths);
        }
        for row in &self.rows {
            push_line(&mut out, row, &widths, width, &|_| false);
        }
        out
    }

    /// Renders each row as name and value lines. `row_offset` is the number of rows on earlier
    /// pages.
    pub(crate) fn expanded(&self, row_offset: usize) -> String {
        let name_width = self.names.iter().map(|name| width(name)).max().unwrap_or(0);
        let cells = self.rows.iter().flatten();
        let value_width = cells.map(|cell| width(cell)).max().unwrap_or(0);
        let mut out = String::new();
        for (index, row) in self.rows.iter().enumerate() {
            out.push_str(&format!("@ Row {}\n", row_offset + index + 1));
            push_separator(&mut out, &[name_width, value_width]);
            for (name, cell) in self.names.iter().zip(row) {
                push_line(&mut out, &[name, cell], &[name_width, value_width], width, &|_| true);
            }
            out.push('\n');
        }
        out
    }
}

/// Lays out `names` in column-major order within `line_width` characters.
pub(crate) fn columnize(names: &[String], line_width: usize) -> String {
    let column_width = names.iter().map(|name| width(name)).max().unwrap_or(0) + 2;
    let column_count = (line_width / column_width.max(1)).clamp(1, names.len().max(1));
    let row_count = names.len().div_ceil(column_count);
    let mut out = String::new();
    for line in 0..row_count {
        let mut text = String::new();
        for name in names.iter().skip(line).step_by(row_count.max(1)) {
            text.push_str(name);
            pad(&mut text, column_width.saturating_sub(width(name)));
        }
        out.push_str(text.trim_end());
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page() -> Page {
        let row = |cells: [&str; 3]| cells.map(str::to_owned).to_vec();
        Page {
            names: ["id", "name", "note"].map(str::to_owned).to_vec(),
            rows: vec![row(["1", "日本", "null"]), row(["100", "b", "a longer text"])],
        }
    }

    #[test]
    fn table_layout_matches_cqlsh() {
        let expected = " id  | name | note\n\
                        -----+------+---------------\n\
                        \x20  1 | 日本 |          null\n\
                        \x20100 |    b | a longer text\n";
        assert_eq!(page().table(true), expected);
    }

    #[test]
    fn expanded_rows_are_numbered_across_pages() {
        let text = page().expanded(10);
        assert!(
            text.starts_with("@ Row 11\n------+---------------\n id   | 1\n name | 日本\n"),
            "{text}"
        );
        assert!(text.contains("@ Row 12\n"));
    }

    #[test]
    fn columnize_fits_line_width() {
        let names = ["a", "bb", "ccc"].map(str::to_owned);
        assert_eq!(columnize(&names, 80), "a    bb   ccc\n");
        assert_eq!(columnize(&names, 10), "a    ccc\nbb\n");
    }
}
