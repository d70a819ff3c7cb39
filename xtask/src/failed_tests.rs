//! Extracts the failed tests from the output of `cargo test`. With `--no-fail-fast`, they can be
//! thousands of lines before the end of a log.

const LINES_PER_TEST: usize = 25;
const LINE_CHARS_MAX: usize = 400;

/// Returns the heading of each failed test, and its output from the panic onwards.
pub(crate) fn excerpts(log: &str) -> Vec<String> {
    let mut excerpts = Vec::new();
    let mut lines = log.lines().peekable();
    while let Some(heading) = lines.next() {
        if !is_heading(heading) {
            continue;
        }
        let mut output = Vec::new();
        while let Some(line) = lines.next_if(|line| !is_heading(line) && *line != "failures:") {
            output.push(line);
        }
        // Nodes print their logs while the test unwinds, so the panic may be far from the end.
        let panic = output.iter().position(|line| line.contains("panicked at"));
        let start = panic.unwrap_or(output.len().saturating_sub(LINES_PER_TEST));
        excerpts.push(heading.to_owned());
        for line in output.iter().skip(start).take(LINES_PER_TEST) {
            excerpts.push(line.chars().take(LINE_CHARS_MAX).collect());
        }
    }
    excerpts
}

fn is_heading(line: &str) -> bool {
    line.starts_with("---- ") && line.ends_with(" stdout ----")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failure_is_shown_from_its_panic() {
        let log = "test a ... FAILED\nfailures:\n---- a stdout ----\nnoise\n\
                   thread 'a' panicked at a.rs:1\nwhy\n---- b stdout ----\nError: b\n\
                   failures:\n    a\n    b\ntest c ... ok\n";
        let expected = [
            "---- a stdout ----",
            "thread 'a' panicked at a.rs:1",
            "why",
            "---- b stdout ----",
            "Error: b",
        ];
        assert_eq!(excerpts(log), expected);
    }
}
