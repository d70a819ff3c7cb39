//! The lines of an error file that are not records: the reason of each, and the layout of all.

pub(super) const PREFIX: &str = "#helenus: ";
pub(super) const JSON: &str = "the rows below are JSON";
pub(super) const HEADER: &str = "the header of the rows below";
pub(super) const TRAILING_DELIMITER: &str = "the rows below end with their delimiter";

pub(super) fn delimiter(delimiter: u8) -> String {
    format!("the rows below have the delimiter '{}'", delimiter.escape_ascii())
}

/// Returns the line of a note.
pub(super) fn line(text: &str) -> Vec<u8> {
    format!("{PREFIX}{text}\n").into_bytes()
}
