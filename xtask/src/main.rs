//! `cargo xtask`: lists and runs the CI steps, the extended suites, the benchmarks and the release.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line tool")]
#![expect(clippy::disallowed_methods, reason = "not part of the database")]

mod dist;
mod failed_tests;
mod runner;
mod slowest;
mod steps;
mod test_timeout;

use std::ffi::OsStr;
use std::io;
use std::process::{Command, ExitCode};

use steps::{CI, EXTENDED, Step};

const USAGE: &str = "\
cargo xtask                         list the steps and benchmarks
cargo xtask ci [STEP]...            run these CI steps, or all of them
cargo xtask extended [STEP]...      run these extended suites, or all of them
cargo xtask bench NAME [ARGUMENT]...
cargo xtask dist [--binary PATH] [STEP]...
                                    build and test the release in target/artifacts;
                                    --binary packages an existing static binary

A step first runs the steps that it needs. Its output goes to target/xtask/STEP.log.
JOBS=N sets the number of CI steps that run at once.";

/// Most suites wait more than they compute, and the steps that only compute have a low priority.
const CI_JOBS: usize = 6;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match run(&arguments) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("xtask: {error}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether everything passed.
fn run(arguments: &[&str]) -> io::Result<bool> {
    let caller_dir = std::env::current_dir()?;
    std::env::set_current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))?;
    match arguments {
        [] | ["list" | "help" | "--help" | "-h"] | ["dist", "--help" | "-h"] => {
            println!("{USAGE}");
            print_steps("CI steps", CI);
            print_steps("Extended suites", EXTENDED);
            print_steps("Release steps", dist::STEPS);
            print_benchmarks()
        }
        ["ci", names @ ..] => run_ci(names),
        // Several of these measure latency.
        ["extended", names @ ..] => runner::run(&steps::select(EXTENDED, names)?, 1, &[]),
        ["bench", rest @ ..] => Ok(runner::command("benches/run").args(rest).status()?.success()),
        ["dist", rest @ ..] => dist::run(rest, &caller_dir),
        [other, ..] => Err(io::Error::other(format!("unknown command '{other}'\n\n{USAGE}"))),
    }
}

fn run_ci(names: &[&str]) -> io::Result<bool> {
    // Cargo keeps the artifacts of each wrapper apart, so none of these has escaped the lints.
    // Every step needs the variable to find them.
    let wrapper = std::path::absolute("xtask/rustc-lint")?;
    let variables = [
        ("RUSTC_WORKSPACE_WRAPPER", wrapper.as_os_str()),
        ("PYTEST_ADDOPTS", OsStr::new("--durations=0")),
    ];
    runner::run(&steps::select(CI, names)?, ci_jobs()?, &variables)
}

fn ci_jobs() -> io::Result<usize> {
    let Ok(text) = std::env::var("JOBS") else { return Ok(CI_JOBS) };
    match text.parse() {
        Ok(jobs @ 1..) => Ok(jobs),
        _ => Err(io::Error::other(format!("JOBS must be a positive number, not '{text}'"))),
    }
}

fn print_steps(title: &str, steps: &[Step]) {
    println!("\n{title}");
    for step in steps {
        println!("  {:<18}{}", step.name, step.summary);
    }
}

fn print_benchmarks() -> io::Result<bool> {
    println!("\nBenchmarks");
    let output = Command::new("benches/run").arg("--list").output()?;
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let (name, summary) = line.split_once('\t').unwrap_or((line, ""));
        println!("  {name:<18}{summary}");
    }
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    Ok(output.status.success())
}
