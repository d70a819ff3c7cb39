"""Helpers that drive the Docker engine."""

import os
import pathlib
import shutil
import subprocess
import time

import pytest

from launcher import DEADLINE_SECONDS

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[2]
IMAGE = "helenus:test"
COMPOSE = ["docker-compose"] if shutil.which("docker-compose") else ["docker", "compose"]
BUILDS = os.environ.get("TESTCONTAINERS_BUILDS")

extended = pytest.mark.skipif(not BUILDS, reason="needs tests/run containers BINARY --extended")


def run(*command, **options):
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=180, **options)
    assert result.returncode == 0, f"exit code {result.returncode}: {result.stdout}{result.stderr}"
    return result.stdout


def output(*command):
    """Returns the standard output of a command that may fail."""
    return subprocess.run(command, capture_output=True, text=True, timeout=180).stdout


def logs(container):
    return run("docker", "logs", container)


def wait_until(condition, *containers):
    """Polls `condition`, and fails with the logs of `containers` if it never holds."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        assert time.monotonic() < deadline, "\n".join(logs(name)[-3000:] for name in containers)
        time.sleep(0.1)


def wait_ready(*containers):
    for name in containers:
        wait_until(lambda: output("docker", "exec", name, "helenus", "ready").startswith("ready"), *containers)


def live_addresses(container):
    status = output("docker", "exec", container, "nodetool", "status")
    return {line.split()[1] for line in status.splitlines() if line.startswith("UN ")}


def select(container, query, *options):
    """Returns the rows of `query` as lines of CSV."""
    return run("docker", "exec", container, "cqlsh", *options, "--output", "csv", "-e", query).split()[1:]
