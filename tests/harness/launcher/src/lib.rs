//! Runs a node as a child process of a test or benchmark. Every failure is a panic.
#![expect(clippy::disallowed_methods, reason = "black-box tests bypass the platform traits")]

use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Resource, WaitId, WaitIdOptions, getrlimit, setrlimit, waitid};

/// A temporary directory, removed on drop.
pub struct TempDir(PathBuf);

impl TempDir {
    /// Creates an empty directory.
    #[expect(clippy::new_without_default, reason = "a default value should have no side effects")]
    pub fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("helenus-test-{}-{number}", std::process::id());
        let path = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    /// Returns the absolute path.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        drop(std::fs::remove_dir_all(&self.0));
    }
}

/// A running node; killed when dropped.
pub struct Node {
    child: Child,
    /// The address for CQL clients.
    pub address: SocketAddr,
    /// Whether the node has logged a panic.
    panicked: Arc<AtomicBool>,
    log_output: Arc<Mutex<String>>,
}

/// Returns the `helenus` binary that Cargo built for the running test.
pub fn binary() -> PathBuf {
    std::env::var_os("CARGO_BIN_EXE_helenus").expect("Cargo runs this test").into()
}

/// Returns the command that runs a node without HTTP and internode ports, unless `settings` has them.
pub fn command(dir: &Path, address: SocketAddr, settings: &[&str]) -> Command {
    with_serve_arguments(Command::new(binary()), dir, address, settings)
}

/// Like [`command`], for a node that also listens on its [`internode_address`].
pub fn member_command(dir: &Path, address: SocketAddr, settings: &[&str]) -> Command {
    let port = format!("listen.storage_port={}", internode_address(address).port());
    command(dir, address, &[&[port.as_str()], settings].concat())
}

/// Like [`command`], for another binary or a wrapper of it.
pub fn with_serve_arguments(
    mut command: Command,
    dir: &Path,
    address: SocketAddr,
    settings: &[&str],
) -> Command {
    command.args(["serve", "--data-dir"]).arg(dir.join("data"));
    command.args(["--cql-port", &address.port().to_string(), "--set", "http.port=0"]);
    command.args(["--listen", &address.ip().to_string(), "--set", "listen.storage_port=0"]);
    for setting in settings {
        command.args(["--set", setting]);
    }
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Ports below the range from which the kernel serves outgoing connections and binds to port 0.
/// Any process could be given a port of that range before a node listens on it.
const TEST_PORTS: Range<u16> = 10_000..16_000;
const PORTS_PER_BLOCK: u16 = 200;
const INTERNODE_PORT_OFFSET: u16 = 12_000;

/// Returns the internode address that belongs to a client address from [`free_address`].
///
/// The nodes of a cluster differ only in their ports, because macOS has one loopback address.
pub fn internode_address(client: SocketAddr) -> SocketAddr {
    SocketAddr::new(client.ip(), client.port() + INTERNODE_PORT_OFFSET)
}

/// Returns the setting that makes seeds of the nodes with these client addresses.
pub fn seeds_setting(clients: &[SocketAddr]) -> String {
    let seeds = clients.iter().map(|client| internode_address(*client).to_string());
    format!("cluster.seeds={}", seeds.collect::<Vec<_>>().join(","))
}

/// Returns a loopback address whose port is unused, and that no other test receives.
pub fn free_address() -> SocketAddr {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock();
    loop {
        let Some(port) = unused.next() else {
            *unused = reserve_ports();
            continue;
        };
        // A probe that listened could outlive this call in a child that another thread is spawning.
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        if TcpStream::connect([address, internode_address(address)].as_slice()).is_err() {
            return address;
        }
    }
}

/// Reserves a block of ports until this process exits, by holding the UDP port at its start.
fn reserve_ports() -> Range<u16> {
    for first in TEST_PORTS.step_by(usize::from(PORTS_PER_BLOCK)) {
        if let Ok(reservation) = UdpSocket::bind((Ipv4Addr::LOCALHOST, first)) {
            Box::leak(Box::new(reservation));
            return first..first + PORTS_PER_BLOCK;
        }
    }
    panic!("other test processes have reserved all of the ports {TEST_PORTS:?}")
}

/// Tests open hundreds of connections, and a shell on macOS allows only 256 descriptors.
fn raise_open_file_limit() {
    const NEEDED: u64 = 4096;
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < NEEDED) {
        limit.current = Some(limit.maximum.unwrap_or(NEEDED).min(NEEDED));
        setrlimit(Resource::Nofile, limit).unwrap();
    }
}

impl Node {
    /// Starts a node in `dir` and waits until it is ready.
    pub fn start(dir: &Path, settings: &[&str]) -> Self {
        let mut node = Self::spawn(dir, free_address(), settings);
        node.wait_until_ready();
        node
    }

    /// Starts a node with client address `address`, without waiting.
    pub fn spawn(dir: &Path, address: SocketAddr, settings: &[&str]) -> Self {
        Self::spawn_command(command(dir, address, settings), address)
    }

    /// Like [`Node::spawn`], for a node that also listens on its [`internode_address`].
    pub fn spawn_member(dir: &Path, address: SocketAddr, settings: &[&str]) -> Self {
        Self::spawn_command(member_command(dir, address, settings), address)
    }

    /// Like [`Node::spawn`], with a modified [`command`]. Its log is collected if it is piped.
    pub fn spawn_command(mut command: Command, address: SocketAddr) -> Self {
        raise_open_file_limit();
        let child = command.spawn().unwrap();
        let panicked = Arc::new(AtomicBool::new(false));
        let log_output: Arc<Mutex<String>> = Arc::default();
        let mut node =
            Self { child, address, panicked: panicked.clone(), log_output: log_output.clone() };
        // Drain stderr so that the node never blocks on a full pipe.
        let Some(stderr) = node.child.stderr.take() else { return node };
        std::thread::spawn(move || {
            let log_prefix = address.to_string();
            for line in BufReader::new(stderr).lines() {
                let line = line.unwrap();
                if line.contains("panicked") {
                    panicked.store(true, Ordering::SeqCst);
                }
                eprintln!("{log_prefix} {line}");
                log_output.lock().push_str(&line);
            }
        });
        node
    }

    /// Returns the log output so far.
    pub fn log(&self) -> String {
        self.log_output.lock().clone()
    }

    /// Waits until the log contains `text`.
    pub fn wait_for_log(&self, text: &str) {
        let deadline = Instant::now() + Duration::from_secs(30);
        while !self.log_output.lock().contains(text) {
            assert!(Instant::now() < deadline, "timed out waiting for log message '{text}'");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Waits until the node serves clients.
    pub fn wait_until_ready(&mut self) {
        let mut line = String::new();
        BufReader::new(self.child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        if !line.contains(&self.address.to_string()) {
            // Without a line, the node is already exiting.
            if !line.is_empty() {
                self.child.kill().unwrap();
            }
            self.child.wait().unwrap();
            // Let the reader thread collect the remaining output.
            std::thread::sleep(Duration::from_millis(100));
            panic!("the node failed to start: {line}{}", self.log_output.lock());
        }
    }

    /// Starts a node that is expected to fail, and returns its exit code and stderr.
    pub fn start_failing(dir: &Path, settings: &[&str]) -> (i32, String) {
        let output = command(dir, free_address(), settings).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    }

    /// Like [`Node::start_failing`], but runs as `uid`. Requires root.
    pub fn start_failing_as(dir: &Path, uid: u32) -> (i32, String) {
        // The build directory may be inaccessible to other users.
        let program = dir.join("helenus");
        let original = &binary();
        if std::fs::hard_link(original, &program).is_err() {
            std::fs::copy(original, &program).unwrap();
        }
        let mut command = with_serve_arguments(Command::new(program), dir, free_address(), &[]);
        command.uid(uid).gid(uid);
        let output = command.current_dir("/").output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the peak resident memory in bytes (Linux only).
    pub fn peak_memory(&self) -> Option<u64> {
        self.status_bytes("VmHWM:")
    }

    /// Returns the resident memory in bytes (Linux only).
    pub fn resident_memory(&self) -> Option<u64> {
        self.status_bytes("VmRSS:")
    }

    fn status_bytes(&self, field: &str) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix(field))?;
        let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
        Some(kibibytes << 10)
    }

    /// Kills the node with SIGKILL.
    pub fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Sends a signal, such as `-INT`.
    pub fn signal(&self, signal: &str) {
        let id = self.child.id().to_string();
        assert!(Command::new("kill").args([signal, &id]).status().unwrap().success());
    }

    /// Suspends the node with SIGSTOP, and waits until it has stopped. Its connections stay open.
    pub fn pause(&self) {
        self.signal("-STOP");
        // Until one thread has been scheduled to take the signal, the others keep serving.
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&self.child)), options).unwrap();
    }

    /// Resumes the node with SIGCONT.
    pub fn resume(&self) {
        self.signal("-CONT");
    }

    /// Asserts that the node has not panicked, then stops it with SIGTERM.
    pub fn stop(mut self) -> ExitStatus {
        assert!(!self.panicked.load(Ordering::SeqCst), "the node has panicked");
        self.signal("-TERM");
        self.wait_for_exit()
    }

    /// Waits until the process has exited.
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status;
            }
            assert!(Instant::now() < deadline, "the node did not stop");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
