//! Runs the node as a child process and samples its resource usage.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use cql_lite::wire::ProtocolVersion::V4;
use helenus_client::raw::RawClient;
use helenus_launcher::{free_address, with_serve_arguments};

use crate::cpu::process_cpu_time;

/// A running node. Dropping it kills the process and removes its directory.
pub(crate) struct Node {
    child: Child,
    port: u16,
    pub(crate) dir: PathBuf,
    mode: &'static str,
    binary: PathBuf,
}

impl Node {
    /// Starts a node in an empty directory. Also returns the time from exec to the first response.
    pub(crate) fn start(binary: &Path, mode: &'static str) -> (Self, Duration) {
        let dir = std::env::temp_dir().join(format!("helenus-bench-{}", std::process::id()));
        let (child, port, startup_time) = spawn(binary, &dir, mode);
        (Self { child, port, dir, mode, binary: binary.to_path_buf() }, startup_time)
    }

    /// Kills the node and restarts it on the same directory. Returns the startup time.
    pub(crate) fn kill_and_restart(&mut self) -> Duration {
        self.kill();
        let startup_time;
        (self.child, self.port, startup_time) = spawn(&self.binary, &self.dir, self.mode);
        startup_time
    }

    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    pub(crate) fn cpu_time(&self) -> Duration {
        process_cpu_time(self.child.id())
    }

    /// Waits until the node is idle, so that flushes and compactions are charged to the measurement
    /// that caused them.
    pub(crate) fn wait_until_idle(&self) {
        let (mut previous_cpu, mut idle_polls) = (self.cpu_time(), 0);
        while idle_polls < 4 {
            std::thread::sleep(Duration::from_millis(100));
            let current_cpu = self.cpu_time();
            idle_polls = if current_cpu - previous_cpu <= Duration::from_millis(10) {
                idle_polls + 1
            } else {
                0
            };
            previous_cpu = current_cpu;
        }
    }

    pub(crate) fn client(&self) -> RawClient {
        RawClient::open(([127, 0, 0, 1], self.port).into(), V4, false)
    }

    pub(crate) fn resident_mib(&self) -> f64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
        line.split_whitespace().nth(1).unwrap().parse::<f64>().unwrap() / 1024.0
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        std::fs::remove_dir_all(&self.dir).unwrap();
    }
}

fn spawn(binary: &Path, dir: &Path, mode: &str) -> (Child, u16, Duration) {
    let port = free_address().port();
    let start_time = Instant::now();
    (launch(binary, dir, mode, port), port, wait_until_serving(port, start_time))
}

fn launch(binary: &Path, dir: &Path, mode: &str, port: u16) -> Child {
    let address = ([127, 0, 0, 1], port).into();
    let sync = format!("commit_log.sync={mode}");
    let mut command = with_serve_arguments(Command::new(binary), dir, address, &[&sync]);
    command.stdout(Stdio::null()).stderr(Stdio::inherit()).spawn().unwrap()
}

/// Waits for the first response and returns the time since `start_time`.
fn wait_until_serving(port: u16, start_time: Instant) -> Duration {
    loop {
        if RawClient::try_open(("127.0.0.1", port), V4, false).is_ok() {
            return start_time.elapsed();
        }
        assert!(
            start_time.elapsed() < Duration::from_secs(60),
            "the node did not start within 60 s"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Returns the sorted latencies of writing 512 bytes to a preallocated file and calling
/// `fdatasync`.
pub(crate) fn measure_fdatasync_latencies(count: usize) -> Vec<Duration> {
    use std::os::unix::fs::FileExt;
    let path = std::env::temp_dir().join(format!("helenus-bench-sync-{}", std::process::id()));
    let file = std::fs::File::create(&path).unwrap();
    file.write_all_at(&vec![1; 512 * count], 0).unwrap();
    file.sync_all().unwrap();
    let mut latencies: Vec<Duration> = (0..count)
        .map(|round| {
            let start_time = Instant::now();
            file.write_all_at(&[2; 512], 512 * round as u64).unwrap();
            file.sync_data().unwrap();
            start_time.elapsed()
        })
        .collect();
    std::fs::remove_file(&path).unwrap();
    latencies.sort_unstable();
    latencies
}
