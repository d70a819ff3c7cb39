//! `helenus bench --sweep`, which starts nodes of its own.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use helenus_launcher::TempDir;
use rustix::process::{Pid, Signal, kill_process};

#[test]
fn sweep_reports_each_thread_count_and_leaves_nothing_behind() {
    let temp = TempDir::new();
    let output = Command::new(env!("CARGO_BIN_EXE_helenus"))
        .args(["bench", "read", "--sweep=1,3", "--rows=100", "--requests=500", "--connections=2"])
        .env("TMPDIR", temp.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report = String::from_utf8(output.stdout).unwrap();
    assert!(report.contains(" cores, "), "{report}");
    let rows = report.lines().filter(|line| line.starts_with('|')).skip(2);
    let rows = Vec::from_iter(rows.map(|row| Vec::from_iter(row.split('|').map(str::trim))));
    let threads_and_connections = Vec::from_iter(rows.iter().map(|row| (row[1], row[2])));
    assert_eq!(threads_and_connections, [("1", "2"), ("3", "6")], "{report}");
    assert_eq!(rows[0][4], "100%");
    assert_eq!(std::fs::read_dir(temp.path()).unwrap().count(), 0);
}

#[test]
fn signal_ends_the_sweep_and_deletes_its_node() {
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let temp = TempDir::new();
        let mut sweep = Command::new(env!("CARGO_BIN_EXE_helenus"))
            .args(["bench", "read", "--sweep", "1", "--rows=100", "--duration=10m"])
            .env("TMPDIR", temp.path())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(sweep.stderr.take().unwrap()).lines().map(Result::unwrap);
        assert!(lines.any(|line| line.starts_with("populating")));
        kill_process(Pid::from_child(&sweep), signal).unwrap();
        assert_eq!(sweep.wait().unwrap().code(), Some(1), "{signal:?}");
        assert_eq!(std::fs::read_dir(temp.path()).unwrap().count(), 0, "{signal:?}");
    }
}

#[test]
fn sweep_rejects_credentials_which_its_report_would_repeat() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_helenus"));
    let output = command.args(["bench", "read", "--sweep", "-u", "a", "-p", "b"]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot be used with"), "{output:?}");
}
