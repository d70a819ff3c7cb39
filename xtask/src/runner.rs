//! Runs steps concurrently in the order of their dependencies, and reports their times.

use std::cmp::Reverse;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::steps::Step;
use crate::test_timeout::{SlowTests, TEST_TIMEOUT};
use crate::{failed_tests, slowest};

const LOG_DIR: &str = "target/xtask";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const STEP_TIMEOUT: Duration = Duration::from_secs(75 * 60);
const FAILURE_LINES: usize = 200;

struct RunningStep<'a> {
    step: &'a Step,
    child: Child,
    started_at: Instant,
    log: BufReader<File>,
    /// A line of the log that has no end yet.
    partial_line: Vec<u8>,
    slow_tests: SlowTests,
}

struct FinishedStep<'a> {
    step: &'a Step,
    duration: Duration,
    failure: Option<String>,
}

/// Runs at most `jobs` steps at once, earliest first, and returns whether all passed. A step is
/// skipped if one that it needs has failed. Each step gets the environment `variables`.
pub(crate) fn run(steps: &[&Step], jobs: usize, variables: &[(&str, &OsStr)]) -> io::Result<bool> {
    if std::fs::exists(slowest::BUILD_REPORTS)? {
        std::fs::remove_dir_all(slowest::BUILD_REPORTS)?;
    }
    std::fs::create_dir_all(slowest::BUILD_REPORTS)?;
    let started_at = Instant::now();
    let mut waiting = steps.to_vec();
    let mut running: Vec<RunningStep<'_>> = Vec::new();
    let mut finished: Vec<FinishedStep<'_>> = Vec::new();
    loop {
        while running.len() < jobs {
            let next = waiting.iter().position(|step| is_ready(step, steps, &finished));
            let Some(index) = next else { break };
            let step = waiting.remove(index);
            println!("[{:>4} s] {} started", started_at.elapsed().as_secs(), step.name);
            running.push(RunningStep::start(step, variables)?);
        }
        if running.is_empty() {
            break;
        }
        std::thread::sleep(POLL_INTERVAL);
        for mut step in std::mem::take(&mut running) {
            let Some(result) = step.poll()? else {
                running.push(step);
                continue;
            };
            let seconds = started_at.elapsed().as_secs();
            println!("[{seconds:>4} s] {} {}", result.step.name, result.verdict());
            if result.failure.is_some() {
                print_log_end(result.step)?;
            }
            finished.push(result);
        }
    }
    for result in finished.iter().filter(|result| result.failure.is_some()) {
        print_failed_tests(result.step)?;
    }
    print_slowest(&finished)?;
    print_summary(&finished, &waiting, started_at.elapsed())?;
    Ok(waiting.is_empty() && finished.iter().all(|step| step.failure.is_none()))
}

fn is_ready(step: &Step, selected: &[&Step], finished: &[FinishedStep<'_>]) -> bool {
    for name in step.needs.iter().chain(step.after) {
        let is_selected = selected.iter().any(|other| other.name == *name);
        let result = finished.iter().find(|result| result.step.name == *name);
        if is_selected && result.is_none_or(|result| result.failure.is_some()) {
            return false;
        }
    }
    true
}

/// Returns a command without the variables that `cargo run` set for this package. Build scripts watch
/// them, so a nested Cargo would rebuild what a direct one has built.
pub(crate) fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

impl<'a> RunningStep<'a> {
    fn start(step: &'a Step, variables: &[(&str, &OsStr)]) -> io::Result<RunningStep<'a>> {
        let output = File::create(log_path(step))?;
        let mut shell = command("bash");
        // The log ends with the CPU time, which concurrent steps distort less than the duration.
        let script = format!("trap times EXIT\n{}", step.commands.join("\n"));
        shell.args(["-euxo", "pipefail", "-c", &script]);
        shell.envs(variables.iter().copied());
        shell.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        Ok(RunningStep {
            step,
            child: shell.spawn()?,
            started_at: Instant::now(),
            log: BufReader::new(File::open(log_path(step))?),
            partial_line: Vec::new(),
            slow_tests: SlowTests::default(),
        })
    }

    fn poll(&mut self) -> io::Result<Option<FinishedStep<'a>>> {
        let duration = self.started_at.elapsed();
        let failure = match self.child.try_wait()? {
            Some(status) if status.success() => None,
            Some(status) => Some(status.to_string()),
            None => {
                let Some(reason) = self.check_timeouts(duration)? else { return Ok(None) };
                kill_process_tree(&self.child.id().to_string())?;
                self.child.wait()?;
                Some(reason)
            }
        };
        Ok(Some(FinishedStep { step: self.step, duration, failure }))
    }

    fn check_timeouts(&mut self, now: Duration) -> io::Result<Option<String>> {
        while self.log.read_until(b'\n', &mut self.partial_line)? > 0 {
            if self.partial_line.ends_with(b"\n") {
                self.slow_tests.observe(&String::from_utf8_lossy(&self.partial_line), now);
                self.partial_line.clear();
            }
        }
        if let Some(test) = self.slow_tests.timed_out(now) {
            return Ok(Some(format!("test {test} took over {} s", TEST_TIMEOUT.as_secs())));
        }
        if now > STEP_TIMEOUT {
            return Ok(Some(format!("took over {} s", STEP_TIMEOUT.as_secs())));
        }
        Ok(None)
    }
}

impl FinishedStep<'_> {
    fn verdict(&self) -> String {
        match &self.failure {
            None => "passed".to_owned(),
            Some(reason) => format!("FAILED ({reason}), see {}", log_path(self.step)),
        }
    }
}

/// Steps have no process groups of their own, because Ctrl-C would not reach those.
fn kill_process_tree(id: &str) -> io::Result<()> {
    let children = Command::new("pgrep").args(["-P", id]).output()?;
    Command::new("kill").args(["-KILL", id]).output()?;
    for child in String::from_utf8_lossy(&children.stdout).lines() {
        kill_process_tree(child)?;
    }
    Ok(())
}

fn log_path(step: &Step) -> String {
    format!("{LOG_DIR}/{}.log", step.name)
}

fn read_log(step: &Step) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(log_path(step))?).into_owned())
}

fn print_log_end(step: &Step) -> io::Result<()> {
    let log = read_log(step)?;
    let skipped_lines = log.lines().count().saturating_sub(FAILURE_LINES);
    for line in log.lines().skip(skipped_lines) {
        println!("    {line}");
    }
    Ok(())
}

fn print_failed_tests(step: &Step) -> io::Result<()> {
    for line in failed_tests::excerpts(&read_log(step)?) {
        println!("    {line}");
    }
    Ok(())
}

fn print_slowest(finished: &[FinishedStep<'_>]) -> io::Result<()> {
    for FinishedStep { step, .. } in finished {
        let report = format!("{}/{}.html", slowest::BUILD_REPORTS, step.name);
        if std::fs::exists(&report)? {
            let title = format!("Slowest crates of `{}`, including waits for a CPU", step.name);
            slowest::print(&title, slowest::units(&std::fs::read_to_string(report)?));
        }
    }
    let mut tests = Vec::new();
    for FinishedStep { step, .. } in finished {
        for (seconds, name) in slowest::tests(&read_log(step)?) {
            tests.push((seconds, format!("{}: {name}", step.name)));
        }
    }
    slowest::print("Slowest tests", tests);
    Ok(())
}

fn print_summary(
    finished: &[FinishedStep<'_>],
    skipped: &[&Step],
    total: Duration,
) -> io::Result<()> {
    let mut finished: Vec<_> = finished.iter().collect();
    finished.sort_by_key(|result| Reverse(result.duration));
    println!("\n{:<18}{:>7}{:>7}  Result", "Step", "Seconds", "CPU");
    for result in finished {
        let log = read_log(result.step)?;
        let cpu = slowest::cpu_seconds(&log).map_or(String::new(), |cpu| format!("{cpu:.0}"));
        let seconds = result.duration.as_secs();
        // A step that this machine cannot run says why, and succeeds.
        let verdict = match log.lines().find(|line| line.starts_with("skipped: ")) {
            Some(reason) if result.failure.is_none() => reason.to_owned(),
            _ => result.verdict(),
        };
        println!("{:<18}{seconds:>7}{cpu:>7}  {verdict}", result.step.name);
    }
    for step in skipped {
        println!("{:<32}  skipped", step.name);
    }
    println!("{:<18}{:>7}", "elapsed", total.as_secs());
    Ok(())
}
