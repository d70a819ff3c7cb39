"""One node for all tests, and a shell with a keyspace and a directory for each."""

import itertools
import json
import os
import subprocess

import launcher
import pytest

BINARY = os.environ["BINARY_UNDER_TEST"]
KEYSPACE_NUMBERS = itertools.count()


class Shell:
    def __init__(self, address):
        self.command = [BINARY, "shell", address, "--output", "json"]
        keyspace = f"k{next(KEYSPACE_NUMBERS)}"
        replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}"
        self.run(f"CREATE KEYSPACE {keyspace} WITH replication = {replication}")
        self.command += ["-k", keyspace]

    def attempt(self, script, *options):
        return subprocess.run(
            [*self.command, *options], input=f"{script};", capture_output=True, text=True,
            errors="replace", timeout=launcher.DEADLINE_SECONDS,
        )

    def run(self, script):
        """Runs statements that must succeed without a warning, and returns their output."""
        result = self.attempt(script)
        assert result.returncode == 0 and not result.stderr, result.stderr
        return result.stdout

    def fail(self, script):
        """Runs statements that must fail without a panic, and returns their errors."""
        result = self.attempt(script)
        assert result.returncode in (1, 2) and "panicked" not in result.stderr, result.stderr
        return result.stderr

    def rows(self, table="t", columns="*"):
        lines = self.run(f"SELECT {columns} FROM {table}").splitlines()
        return sorted(map(json.loads, lines), key=lambda row: row["k"])


@pytest.fixture(scope="session")
def address(tmp_path_factory):
    subnet = launcher.Subnet()
    with launcher.Node(BINARY, tmp_path_factory.mktemp("node") / "data", subnet.address(1)):
        yield subnet.address(1)


@pytest.fixture
def shell(address, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Shell(address)
