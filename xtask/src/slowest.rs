//! Lists the crates and tests that took the longest.

const ROWS_MAX: usize = 15;
/// Holds the report of `cargo build --timings` for each step that compiles, as `STEP.html`.
pub(crate) const BUILD_REPORTS: &str = "target/xtask/timings";

/// The seconds that something took, and its name.
pub(crate) type Timing = (f64, String);

/// Returns the compilation units in an HTML report of Cargo, which embeds them as indented JSON.
pub(crate) fn units(report: &str) -> Vec<Timing> {
    let mut units = Vec::new();
    let mut name = String::new();
    for line in report.lines() {
        let Some((key, value)) = line.trim().split_once(": ") else { continue };
        let value = value.trim_end_matches(',');
        match key {
            "\"name\"" => name = value.replace('"', ""),
            "\"target\"" => name += &value.replace(['"', '\\'], ""),
            "\"duration\"" => units.extend(value.parse().map(|seconds| (seconds, name.clone()))),
            _ => {}
        }
    }
    units
}

/// Returns the tests in the output of `xtask/timed-test`, or of pytest with `--durations`.
pub(crate) fn tests(log: &str) -> Vec<Timing> {
    log.lines().filter_map(|line| rust_test(line).or_else(|| python_test(line))).collect()
}

fn rust_test(line: &str) -> Option<Timing> {
    let (name, result) = line.strip_prefix("test ")?.split_once(" ... ")?;
    let seconds = result.split_once('<')?.1.strip_suffix("s>")?;
    Some((seconds.parse().ok()?, name.to_owned()))
}

fn python_test(line: &str) -> Option<Timing> {
    let (seconds, rest) = line.split_once("s ")?;
    let (phase, name) = rest.split_once(' ')?;
    Some((seconds.parse().ok()?, format!("{} ({phase})", name.trim())))
}

/// Returns the CPU seconds at the end of a step's log, where Bash's `times` has printed the user and
/// system time of itself and of its children.
pub(crate) fn cpu_seconds(log: &str) -> Option<f64> {
    let mut total = 0.0;
    for time in log.lines().rev().take(2).flat_map(|line| line.split(' ')) {
        let (minutes, seconds) = time.strip_suffix('s')?.split_once('m')?;
        total += 60.0 * minutes.parse::<f64>().ok()? + seconds.parse::<f64>().ok()?;
    }
    Some(total)
}

pub(crate) fn print(title: &str, mut timings: Vec<Timing>) {
    timings.retain(|(seconds, _)| *seconds > 0.0);
    if timings.is_empty() {
        return;
    }
    timings.sort_by(|left, right| right.0.total_cmp(&left.0));
    println!("\nSeconds  {title}");
    for (seconds, name) in timings.iter().take(ROWS_MAX) {
        println!("{seconds:>7.1}  {name}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_from_each_tool() {
        let report = r#"
            "name": "cql-lite",
            "version": "0.10.0",
            "target": " it \"test\" (test)",
            "duration": 15.5,"#;
        assert_eq!(units(report), [(15.5, "cql-lite it test (test)".to_owned())]);

        let log = "test a::b ... ok <1.500s>\ntest a::c ... ignored\n12 tests passed\n\
                   7.25s setup    test_x.py::test_y\n+ times\n0m0.250s 0m0.250s\n1m2.000s 0m0.500s\n";
        let python_name = "test_x.py::test_y (setup)".to_owned();
        assert_eq!(tests(log), [(1.5, "a::b".to_owned()), (7.25, python_name)]);
        assert_eq!(cpu_seconds(log), Some(63.0));
        assert_eq!(cpu_seconds("killed\n"), None);
    }
}
