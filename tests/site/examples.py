"""Extracts the examples of a page, and follows them as a reader would.

The language of a fenced block determines what happens to it:

| Block | Action |
| --- | --- |
| `cql` | Runs in `helenus shell`. Without an `output` block, it must print nothing |
| `sh` | Runs in Bash and must succeed. `helenus serve` keeps running until the next one |
| `output` | What the preceding block prints, apart from white space. `…` matches any text |
| `syntax`, `text` | None |
| Any other | Saved under the name that ends the preceding paragraph, as in "Save `app.py`:" |

Suites run concurrently, so a reserved loopback address takes the place of 127.0.0.1.
"""

import dataclasses
import os
import pathlib
import re
import subprocess
import sys
import textwrap

from launcher import CQL_PORT, DEADLINE_SECONDS, Subnet, is_listening, wait_for

ROOT = pathlib.Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
LOCALHOST = "127.0.0.1"
# A command may download and compile a driver.
COMMAND_SECONDS = 900
LINE_WIDTH = 88

BLOCK = re.compile(
    r"^```(?P<language>\w*)\n(?P<code>.*?)^```\n(?:\n```output\n(?P<output>.*?)^```\n)?",
    re.MULTILINE | re.DOTALL,
)

WRAPPER = """#!/bin/sh
case $1 in
  serve) exec '{binary}' "$@" --listen {address} ;;
  shell) exec '{binary}' "$@" {address} ;;
  *) exec '{binary}' "$@" ;;
esac
"""


@dataclasses.dataclass
class Example:
    language: str
    code: str
    output: str | None
    file_name: str | None
    # The nearest second-level heading, or None before the first.
    section: str | None
    line: int
    # The offsets of the `output` block, or of the place where it belongs.
    output_span: tuple[int, int]


def extract(text):
    examples = []
    for block in BLOCK.finditer(text):
        if block["language"] in ("syntax", "text"):
            continue
        before = text[: block.start()]
        headings = re.findall(r"^## (.*)", before, re.MULTILINE)
        file_name = re.search(r"`([\w./]+)`:\n\n\Z", before)
        example = Example(
            language=block["language"],
            code=block["code"],
            output=block["output"],
            file_name=file_name[1] if file_name else None,
            section=headings[-1] if headings else None,
            line=before.count("\n") + 1,
            output_span=(block.end("code") + len("```\n"), block.end()),
        )
        examples.append(example)
    return examples


def matches(shown, actual):
    parts = " ".join(shown.split()).split("…")
    pattern = ".*".join(re.escape(part) for part in parts)
    return re.fullmatch(pattern, " ".join(actual.split())) is not None


def output_block(output):
    """Formats `output` for a page. Long messages are wrapped, but tables are not."""
    if not output.strip():
        return ""
    lines = []
    for line in output.strip("\n").splitlines():
        if len(line) > LINE_WIDTH and line[0].isalpha():
            lines += textwrap.wrap(line, LINE_WIDTH, break_long_words=False, break_on_hyphens=False)
        else:
            lines.append(line.rstrip())
    body = re.sub(r"\n{3,}", "\n\n", "\n".join(lines))
    return f"\n```output\n{body}\n```\n"


class Reader:
    """An empty working directory with `helenus` on the PATH, and the node started in it."""

    def __init__(self, directory, installs_packages):
        self.installs_packages = installs_packages
        self.subnet = Subnet()
        self.address = self.subnet.address(1)
        self.directory = directory / "work"
        self.directory.mkdir()
        self.log_path = directory / "node.log"
        self.node = None
        # Each block gets a new shell, so these carry the login and `USE` to the next one.
        self.login = []
        self.keyspace = []

        wrapper = directory / "bin/helenus"
        wrapper.parent.mkdir()
        binary = os.environ["BINARY_UNDER_TEST"]
        wrapper.write_text(WRAPPER.format(binary=binary, address=self.address))
        wrapper.chmod(0o755)
        self.environment = {**os.environ, "PATH": f"{wrapper.parent}:{os.environ['PATH']}"}

    def follow(self, example):
        """Carries out an example and returns what it printed."""
        code = example.code.replace(LOCALHOST, self.address)
        if example.language == "cql":
            output = self.run_cql(code)
        elif example.language == "sh":
            output = self.run_commands(code)
        else:
            assert example.file_name, f"line {example.line}: the block has no file name"
            path = self.directory / example.file_name
            path.parent.mkdir(exist_ok=True)
            path.write_text(code)
            output = ""
        return output.replace(self.address, LOCALHOST)

    def run_cql(self, statements):
        if self.node is None:
            self.serve("helenus serve")
        command = ["helenus", "shell", "--continue-on-error", *self.login, *self.keyspace]
        result = self.run(command, input=statements, stderr=subprocess.STDOUT)
        for keyspace in re.findall(r"^USE (\w+);", statements, re.MULTILINE):
            self.keyspace = ["--keyspace", keyspace]
        # The interactive shell does not print the position in a script.
        return re.sub(r"^<stdin>:\d+:", "", result.stdout, flags=re.MULTILINE)

    def run_commands(self, commands):
        if commands.startswith("helenus serve"):
            return self.serve(commands)
        if commands.startswith("python3 -m venv") and not self.installs_packages:
            (self.directory / ".venv").symlink_to(sys.prefix)
            return ""
        if commands.startswith("helenus shell"):
            self.login = commands.split()[2:]
        result = self.run(["bash", "-ec", commands], input="", stderr=subprocess.PIPE)
        assert result.returncode == 0, commands + result.stdout + result.stderr
        return result.stdout

    def run(self, command, **options):
        return subprocess.run(
            command, cwd=self.directory, env=self.environment, stdout=subprocess.PIPE, text=True,
            timeout=COMMAND_SECONDS, **options,
        )

    def serve(self, command):
        """Starts or restarts the node, and returns the line that announces it."""
        self.stop()
        with self.log_path.open("w") as log:
            self.node = subprocess.Popen(
                ["bash", "-c", f"exec {command}"], cwd=self.directory, env=self.environment,
                stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log, text=True,
            )
        announcement = self.node.stdout.readline()
        assert announcement, f"the node stopped:\n{self.log_path.read_text()}"
        wait_for(lambda: is_listening(self.address, CQL_PORT), "the node")
        return announcement

    def stop(self):
        if self.node is not None:
            self.node.terminate()
            self.node.communicate(timeout=DEADLINE_SECONDS)
            self.node = None
