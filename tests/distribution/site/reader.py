"""Follows the examples of a page as a reader would, on one or more pretended machines.

Suites run concurrently, so reserved loopback addresses take the place of 127.0.0.1 and 10.0.0.N.
"""

import contextlib
import os
import re
import select
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile

from examples import ROOT
from launcher import DEADLINE_SECONDS, Subnet, wait_for

LOCALHOST = "127.0.0.1"
NETWORK = "10.0.0."
DATA_DIRECTORY = "/var/lib/helenus"
SHARED_DIRECTORIES = ("/mnt", "/backups", "/etc/helenus")
# The start of an absolute path, on its own or in a `file://` URL.
PATH_START = r"(?:(?<![\w./~})-])|(?<=file://))"
# A command may download and compile a driver.
COMMAND_SECONDS = 900


class Machine:
    """An address, a working directory with `helenus` on the PATH, and the node started in it."""

    def __init__(self, directory, address):
        directory.mkdir()
        self.directory = directory
        self.data_directory = directory / "helenus-data"
        self.log_path = directory.with_suffix(".log")
        self.address = address
        self.node = None
        self.demo = None
        self.process_groups = []
        self.environment = {
            **os.environ,
            "PATH": f"{ROOT}/tests/distribution/site/bin:{sys.prefix}/bin:{os.environ['PATH']}",
            "MACHINE_ADDRESS": address,
            "REPOSITORY": str(ROOT),
        }

    def spawn(self, commands, **options):
        return subprocess.Popen(
            ["bash", "-ec", commands], cwd=self.directory, env=self.environment, text=True,
            **options,
        )

    def run(self, commands, stdin=""):
        """Returns the exit code, stdout and stderr. Background jobs live until `close`."""
        with tempfile.TemporaryFile("a+") as stdout, tempfile.TemporaryFile("a+") as stderr:
            process = self.spawn(
                commands, stdin=subprocess.PIPE, stdout=stdout, stderr=stderr,
                start_new_session=True,
            )
            try:
                process.communicate(stdin, timeout=COMMAND_SECONDS)
            finally:
                # The id of a group without processes may be reused.
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, 0)
                    self.process_groups.append(process.pid)
            stdout.seek(0)
            stderr.seek(0)
            return process.returncode, stdout.read(), stderr.read()

    def start(self, command):
        self.stop(signal.SIGTERM)
        with self.log_path.open("w") as log:
            self.node = self.spawn(
                f"exec env {command}", stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log,
            )

    def wait(self):
        """Returns the line with which the node announces that it is ready."""
        is_readable, _, _ = select.select([self.node.stdout], [], [], DEADLINE_SECONDS)
        announcement = self.node.stdout.readline() if is_readable else ""
        assert announcement, f"the node did not start:\n{self.log_path.read_text()}"
        return announcement

    def start_demo(self, command):
        """Runs `helenus demo` as in a terminal of its own, where only this machine finds it."""
        self.environment["TMPDIR"] = str(self.directory)
        self.demo = self.spawn(f"exec {command}", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert any("to stop the cluster" in line for line in self.demo.stdout), "no demo started"

    def sees(self, state, other):
        """Whether `helenus status` shows the other machine's node in `state`, a pattern."""
        _, status, _ = self.run("helenus status --data-dir helenus-data")
        return re.search(rf"^{state} +{re.escape(other.address)}\b", status, re.MULTILINE)

    def stop(self, signal_number):
        if self.node is not None:
            self.node.send_signal(signal_number)
            self.node.communicate(timeout=DEADLINE_SECONDS)
            self.node = None

    def close(self):
        self.stop(signal.SIGKILL)
        if self.demo is not None:
            # This ends its shell's input.
            self.demo.communicate(timeout=DEADLINE_SECONDS)
            self.demo = None
        while self.process_groups:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process_groups.pop(), signal.SIGKILL)


class Reader:
    def __init__(self, directory, installs_packages):
        self.directory = directory
        self.installs_packages = installs_packages
        self.subnet = Subnet()
        self.machines = {}
        self.current = self.machine(1)
        self.cluster_arguments = ""
        self.replacements = {}
        # Each block gets a new shell, so these carry the login and `USE` to the next one.
        self.login = ""
        self.keyspace = ""
        for shared in SHARED_DIRECTORIES:
            os.makedirs(f"{directory}{shared}")

    def machine(self, number):
        if number not in self.machines:
            address = self.subnet.address(number)
            self.machines[number] = Machine(self.directory / str(number), address)
        return self.machines[number]

    def localize(self, text):
        """Replaces the page's addresses, paths and ids with those of this run."""
        for shown, actual in self.replacements.items():
            text = text.replace(shown, actual)
        text = text.replace(LOCALHOST, self.current.address).replace(NETWORK, self.subnet.prefix)
        for shared in SHARED_DIRECTORIES:
            text = re.sub(rf"{PATH_START}{shared}\b", f"{self.directory}{shared}", text)
        return re.sub(PATH_START + DATA_DIRECTORY, str(self.current.data_directory), text)

    def as_shown(self, text):
        """The reverse of `localize`."""
        for shown, actual in self.replacements.items():
            text = text.replace(actual, shown)
        if len(self.machines) == 1:
            text = text.replace(self.current.address, LOCALHOST)
        text = text.replace(str(self.current.data_directory), DATA_DIRECTORY)
        return text.replace(self.subnet.prefix, NETWORK).replace(str(self.directory), "")

    def follow(self, example):
        """Carries out an example and returns what a reader would see."""
        if example.is_directive:
            self.follow_directive(example)
            return ""
        code = self.localize(example.code)
        if example.must_fail:
            status, output, _ = self.current.run(f"exec 2>&1\n{code}")
            assert status != 0, f"the commands should have failed:\n{output}"
            return output
        if example.kind == "cql":
            return self.run_cql(code, must_succeed=False)
        if example.kind == "sh":
            return self.run_commands(code)
        path = self.current.directory / self.localize(example.file_name)
        assert path.is_relative_to(self.directory), f"{path} is outside the test's directory"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(code)
        return ""

    def follow_directive(self, directive):
        argument = self.localize(directive.code)
        match directive.kind:
            case "cql":
                self.run_cql(argument.removesuffix(";") + ";", must_succeed=True)
            case "sh":
                self.run_commands(argument)
            case "node":
                self.start_node(argument.replace("\n", " "))
            case "cluster":
                self.start_cluster(argument.replace("\n", " "))
            case "on":
                self.current = self.machine(int(directive.code))
            case "kill":
                self.kill(self.machine(int(directive.code)))
            case "replace":
                shown, command = re.split(r"\s+with\s+", directive.code, maxsplit=1)
                actual = self.run_commands(self.localize(command)).strip()
                assert actual, "the command printed nothing"
                self.replacements[shown] = actual

    def run_cql(self, statements, must_succeed):
        if self.current.node is None:
            self.start_node("")
        command = f"helenus shell --continue-on-error {self.login} {self.keyspace} 2>&1"
        status, output, _ = self.current.run(command, stdin=statements)
        assert status == 0 or not must_succeed, output
        for keyspace in re.findall(r"(?:^|;) *USE (\w+)(?=;)", statements, re.MULTILINE):
            self.keyspace = f"--keyspace {keyspace}"
        # The interactive shell does not print the position in a script.
        return re.sub(r"^<stdin>:\d+:", "", output, flags=re.MULTILINE)

    def run_commands(self, commands):
        lines = commands.replace("\\\n", "").strip().splitlines()
        if re.fullmatch(r"(\w+=\S+ +)*helenus serve\b[^&|]*", lines[-1]):
            output = self.run_commands("\n".join(lines[:-1])) if len(lines) > 1 else ""
            return output + self.serve(lines[-1])
        if re.fullmatch(r"helenus demo( --no-repair)?\n", commands):
            self.current.start_demo(commands)
            return ""
        if commands.startswith("python3.14 -m venv") and not self.installs_packages:
            (self.current.directory / ".venv").symlink_to(sys.prefix)
            return ""
        is_shell = len(lines) == 1 and commands.startswith("helenus shell")
        if is_shell and not re.search(r" (-e|-f|--execute|--file|--embedded)\b|[<>|]", commands):
            self.login = shlex.join(shlex.split(lines[0], comments=True)[2:])
        status, stdout, stderr = self.current.run(commands)
        assert status == 0, stdout + stderr
        return stdout

    def start_node(self, arguments):
        self.serve(f"helenus serve {self.cluster_arguments} {arguments}")

    def serve(self, command):
        """Starts or restarts the current node, and returns the line that announces it."""
        self.current.start(command)
        announcement = self.current.wait()
        for peer in self.peers(self.current):
            wait_for(lambda: not peer.sees("(D.|UJ)", self.current), "the node to be seen as up")
            wait_for(lambda: not self.current.sees("D.", peer), "the node to see its peers")
        return announcement

    def start_cluster(self, arguments):
        self.close()
        for machine in self.machines.values():
            shutil.rmtree(machine.data_directory, ignore_errors=True)
        members = [self.machine(number) for number in (1, 2, 3)]
        seeds = ",".join(member.address for member in members)
        self.cluster_arguments = f"--set cluster.seeds={seeds} {arguments}"
        self.current = members[0]
        self.login = ""
        self.keyspace = ""
        for member in members:
            member.start(f"helenus serve {self.cluster_arguments}")
        for member in members:
            member.wait()
        for member in members:
            wait_for(lambda: all(member.sees("UN", other) for other in members), "the cluster")

    def kill(self, machine):
        machine.stop(signal.SIGKILL)
        for peer in self.peers(machine):
            wait_for(lambda: not peer.sees("U.", machine), "the node to be seen as down")

    def peers(self, machine):
        """The other machines whose nodes are running."""
        others = [other for other in self.machines.values() if other is not machine]
        return [other for other in others if other.node and other.node.poll() is None]

    def close(self):
        for machine in self.machines.values():
            machine.close()
