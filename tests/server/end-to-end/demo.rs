//! `helenus demo`: its sample data, load and suggestions, and that it leaves nothing behind.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use helenus_launcher::TempDir;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process};

struct Demo {
    child: Child,
    output: BufReader<ChildStdout>,
    /// Each node's HTTP address and process id.
    nodes: Vec<(String, Pid)>,
    introduction: String,
    temp: TempDir,
}

impl Demo {
    /// Starts a demo and reads its introduction.
    fn start(arguments: &[&str]) -> Demo {
        let temp = TempDir::new();
        let mut child = Command::new(env!("CARGO_BIN_EXE_helenus"))
            .arg("demo")
            .args(arguments)
            .env("TMPDIR", temp.path())
            // Settings that are meant for another node must not apply.
            .env("HELENUS_AUTH_AUTHENTICATOR", "password")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let mut demo = Demo { child, output, nodes: Vec::new(), introduction: String::new(), temp };
        let introduction = demo.read_until("to stop the cluster");
        for line in introduction.lines() {
            if let [_, "internode", _, "CQL", _, "HTTP", http, "pid", pid] =
                line.split_whitespace().collect::<Vec<_>>()[..]
            {
                demo.nodes.push((http.to_owned(), Pid::from_raw(pid.parse().unwrap()).unwrap()));
            }
        }
        assert_eq!(demo.nodes.len(), 3, "{introduction}");
        assert!(introduction.contains(&format!("Console: http://{}/\n", demo.nodes[0].0)));
        assert!(!demo.is_clean());
        demo.introduction = introduction;
        demo
    }

    /// Returns the indented lines that follow `heading` in the introduction.
    fn suggestions(&self, heading: &str) -> Vec<String> {
        let lines = self.introduction.lines().skip_while(|line| !line.contains(heading)).skip(1);
        let lines = lines.take_while(|line| line.is_empty() || line.starts_with(' '));
        let lines: Vec<_> = lines.map(str::to_owned).collect();
        assert!(!lines.is_empty(), "no `{heading}` in:\n{}", self.introduction);
        lines
    }

    fn read_until(&mut self, end: &str) -> String {
        let mut text = String::new();
        while !text.contains(end) {
            assert_ne!(self.output.read_line(&mut text).unwrap(), 0, "no `{end}` in:\n{text}");
        }
        text
    }

    /// Returns the value of a series on the first node.
    fn metric(&self, series: &str) -> f64 {
        let address = &self.nodes[0].0;
        let mut stream = TcpStream::connect(address).unwrap();
        write!(stream, "GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n").unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("no {series} in:\n{text}")).parse().unwrap()
    }

    /// Returns a command that runs `line` as if it were pasted into a terminal in another directory.
    fn pasted(&self, line: &str) -> Command {
        let mut command = Command::new("sh");
        command.arg("-c").arg(format!("exec {line}")).current_dir("/").stdin(Stdio::null());
        command.env("TMPDIR", self.temp.path());
        command
    }

    fn is_clean(&self) -> bool {
        self.nodes.iter().all(|(_, pid)| test_kill_process(*pid).is_err())
            && std::fs::read_dir(self.temp.path()).unwrap().next().is_none()
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        drop(self.child.kill().and_then(|()| self.child.wait()));
    }
}

pub(crate) fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn check_suggested_statements(demo: &mut Demo, input: &mut impl Write) {
    writeln!(input, "{}", demo.suggestions("Statements to try").join("\n")).unwrap();
    // This ends the output even if a suggestion fails.
    writeln!(input, "SELECT key AS last_statement FROM system.local;").unwrap();
    let output = demo.read_until("last_statement");
    demo.read_until("rows)");
    let results: Vec<_> = output.split("rows)").collect();
    let [orders, nearest, relevant, totals, view, transfer, cards, _] = results[..] else {
        panic!("{output}")
    };
    assert!(orders.contains("CREATE TABLE shop.products"), "{output}");
    assert!(orders.contains(" 242 |"), "{output}");
    assert_eq!(nearest.matches("Copper ").count(), 5, "{output}");
    assert!(relevant.replace(' ', "").contains("-\nBrasslamp\n"), "{output}");
    assert!(totals.replace(' ', "").contains("\nkitchen|24|"), "{output}");
    assert!(view.contains("Dara Adams"), "{output}");
    assert!(transfer.contains("True"), "{output}");
    assert!(cards.replace(' ', "").contains("\n1|20\n2|80\n"), "{output}");
}

fn check_suggested_commands(demo: &Demo) {
    let command = &demo.suggestions("change stream")[0];
    let mut tail = demo.pasted(command).stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(tail.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    tail.kill().unwrap();
    tail.wait().unwrap();
    let event: serde_json::Value = serde_json::from_str(&line).unwrap();
    assert_eq!(event["source"]["table"], "orders", "{line}");
    assert!(event["after"]["quantity"]["value"].is_number(), "{line}");

    let commands = [demo.suggestions("admin commands"), demo.suggestions("Stop node3")].concat();
    for command in commands.iter().filter(|command| !command.is_empty()) {
        let output = demo.pasted(command).output().unwrap();
        assert!(output.status.success(), "{command}: {output:?}");
    }

    // This would otherwise write to whichever node has the default port.
    let bench = concat!(env!("CARGO_BIN_EXE_helenus"), " demo on node1 bench write");
    let output = demo.pasted(bench).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("runs only `shell`"), "{output:?}");
}

#[test]
fn suggestions_work_and_load_survives_a_node_failure() {
    let mut demo = Demo::start(&[]);
    let mut input = demo.child.stdin.take().unwrap();
    check_suggested_statements(&mut demo, &mut input);
    check_suggested_commands(&demo);
    writeln!(input, "CONSISTENCY ALL; SELECT name FROM customers WHERE id = 42;").unwrap();
    assert!(demo.read_until("rows)").contains("Chen Ito"));

    kill_process(demo.nodes[1].1, Signal::KILL).unwrap();
    // The queue's reader is the last statement of the load.
    let tombstones = || demo.metric("helenus_engine_read_tombstones_total");
    let before = tombstones();
    wait_until("tombstone reads", || tombstones() > before + 5_000.0);

    drop(input);
    assert!(demo.child.wait().unwrap().success());
    assert!(demo.is_clean());
    // The suggested commands gave node3 another process id.
    assert!(TcpStream::connect(&demo.nodes[2].0).is_err());
}

#[test]
fn signals_leave_no_process_or_file_behind() {
    let mut demo = Demo::start(&["--no-shell"]);
    kill_process_group(Pid::from_child(&demo.child), Signal::INT).unwrap();
    assert!(demo.child.wait().unwrap().success());
    assert!(demo.is_clean());

    let demo = Demo::start(&["--no-shell"]);
    kill_process_group(Pid::from_child(&demo.child), Signal::KILL).unwrap();
    wait_until("cleanup", || demo.is_clean());
}
