"""Times a backup and a restore through a proxy that adds 30 ms to each request to an S3 server.

rclone copies the same objects to and from a directory. Further runs inject faults, restore into six
nodes, and kill a restore halfway. Needs Go, rclone, and 15 times --gigabytes of disk space.
"""

import argparse
import collections
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import launcher
from harness.common import (
    ROOT,
    ROUNDS,
    BenchmarkError,
    add_binary_option,
    alternate,
    build_helenus,
    existing_path,
    memory_mib,
    progress,
    wait_until,
)
from harness.pipeline import query
from harness.report import format_number, format_rounds, markdown_table

DELAY = "30ms"
OUTAGE = "60s"
CUT_EVERY = 20
COLUMN_BYTES = 200
ROW_BYTES = 5 * COLUMN_BYTES
COMMAND_SECONDS = 1800
SETTINGS = ["repair.enabled=false", "timeouts.range_request_timeout=120s"]


class Proxy:
    """The fault proxy, which is the endpoint of every process that starts later."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path) -> None:
        binary = directory / "fault-proxy"
        source = ROOT / "tests/harness/fault-proxy"
        subprocess.check_call(["go", "build", "-buildvcs=false", "-o", binary], cwd=source)
        command = [str(binary), "-upstream", os.environ["AWS_ENDPOINT_URL"]]
        process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(process.kill)
        assert process.stdout
        self.url = process.stdout.readline().strip()
        os.environ.update(AWS_ENDPOINT_URL=self.url, no_proxy="*", NO_PROXY="*")
        self.set(f"delay={DELAY}")

    def set(self, faults: str = "") -> dict[str, int]:
        """Changes the faults, and returns the counters."""
        with urllib.request.urlopen(f"{self.url}/_proxy?{faults}") as response:
            counters: dict[str, int] = json.load(response)
        return counters

    def await_bytes(self, counter: str, count: float) -> None:
        wait_until(lambda: self.set()[counter] >= count, f"{count:.0f} {counter}")

    @contextlib.contextmanager
    def faults(self, counter: str, after_bytes: float) -> Iterator[None]:
        """Cuts connections, and begins an outage once `counter` has reached `after_bytes`."""

        def begin_outage() -> None:
            self.await_bytes(counter, after_bytes)
            self.set(f"unavailable={OUTAGE}")

        self.set(f"reset=1&cut={CUT_EVERY}")
        thread = threading.Thread(target=begin_outage, daemon=True)
        thread.start()
        yield
        thread.join()
        progress(f"{self.set('cut=0')['faults']} requests met a fault")


def rclone(*arguments: str | Path) -> None:
    remote = {"TYPE": "s3", "PROVIDER": "SeaweedFS", "ENV_AUTH": "true"}
    remote["ENDPOINT"] = os.environ["AWS_ENDPOINT_URL"]
    environment = os.environ | {f"RCLONE_CONFIG_S3_{key}": value for key, value in remote.items()}
    # rclone rejects this variable for an endpoint without TLS.
    environment.pop("AWS_CA_BUNDLE", None)
    subprocess.check_call(["rclone", "--config", os.devnull, *arguments], env=environment)


@contextlib.contextmanager
def bucket() -> Iterator[str]:
    name = f"bench-{time.time_ns()}"
    rclone("mkdir", f"s3:{name}")
    yield name
    rclone("purge", f"s3:{name}")


def timed(action: Callable[[], object]) -> float:
    # Earlier writes must not reach the disk during the measurement.
    os.sync()
    started = time.monotonic()
    action()
    return time.monotonic() - started


@contextlib.contextmanager
def cluster(binary: Path, size: int = 1) -> Iterator[list[launcher.Node]]:
    with tempfile.TemporaryDirectory() as directory:
        nodes = launcher.Cluster(binary, Path(directory), size, SETTINGS)
        with contextlib.closing(nodes):
            nodes.start()
            nodes.wait_until_all_up()
            yield nodes.members


class Database:
    """One node with random rows."""

    def __init__(self, stack: contextlib.ExitStack, binary: Path, rows: int) -> None:
        self.binary = binary
        self.rows = rows
        [self.node] = stack.enter_context(cluster(binary))
        progress(f"writing {rows:,} rows")
        options = ["--requests", str(rows), "--duration", "1h", "--column-bytes", str(COLUMN_BYTES)]
        command = [str(binary), "bench", "write", self.node.address, *options]
        subprocess.run(command, check=True, capture_output=True)
        self.node.command("flush", timeout=COMMAND_SECONDS)
        self.node.command("disableautocompaction")
        self.node.command("stop", "COMPACTION")

    def back_up(self, url: str) -> int:
        """Returns the size of the backup."""
        summary = self.node.command("backup", url, "--json", timeout=COMMAND_SECONDS)
        return int(json.loads(summary)["bytes"])

    def check(self, node: launcher.Node) -> None:
        result = query(node.address, "SELECT count(*) FROM helenus_bench.rows_5", "ALL")
        count = int.from_bytes(result[-8:])
        if count != self.rows:
            raise BenchmarkError(f"restored {count} of {self.rows} rows")


def restore(node: launcher.Node, name: str, *options: str) -> None:
    node.command("restore", f"s3://{name}", *options, timeout=COMMAND_SECONDS)


def time_helenus(database: Database, proxy: Proxy) -> dict[str, float]:
    with bucket() as name, cluster(database.binary) as [node]:
        proxy.set("reset=1")
        backup_seconds = timed(lambda: database.back_up(f"s3://{name}"))
        size = proxy.set("reset=1")["uploaded_bytes"]
        restore_seconds = timed(lambda: restore(node, name))
        results = {
            "Backup, s": backup_seconds,
            "Restore, s": restore_seconds,
            "Downloads of one node, in repositories": proxy.set()["downloaded_bytes"] / size,
            "Peak RSS of the restoring node, MiB": memory_mib(node.pid, "VmHWM"),
        }
        database.check(node)
    return results


def time_rclone(repository: Path) -> dict[str, float]:
    with bucket() as name, tempfile.TemporaryDirectory() as copy:
        return {
            "Backup, s": timed(lambda: rclone("copy", repository, f"s3:{name}")),
            "Restore, s": timed(lambda: rclone("copy", f"s3:{name}", copy)),
        }


def run_hard_cases(database: Database, proxy: Proxy, size: int) -> Iterator[tuple[str, float]]:
    with bucket() as name:
        with proxy.faults("uploaded_bytes", size / 3):
            yield "Backup with faults, s", timed(lambda: database.back_up(f"s3://{name}"))
        with cluster(database.binary) as [node], proxy.faults("downloaded_bytes", size / 3):
            yield "Restore with faults, s", timed(lambda: restore(node, name))
            database.check(node)

        with cluster(database.binary) as [node]:
            proxy.set("reset=1")
            restore(node, name, "--detach")
            proxy.await_bytes("downloaded_bytes", size / 2)
            node.kill()
            proxy.set("reset=1")
            node.start()
            node.wait()
            restore(node, name)
            repeated = proxy.set()["downloaded_bytes"] / size
            yield "Downloads after a kill halfway, in repositories", repeated
            database.check(node)

        with cluster(database.binary, 6) as nodes:
            proxy.set("reset=1")
            seconds = timed(lambda: restore(nodes[0], name, "--replication-factor", "3"))
            yield "Restore into six nodes with three replicas, s", seconds
            yield "Their downloads, in repositories", proxy.set()["downloaded_bytes"] / size
            database.check(nodes[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_binary_option(parser)
    parser.add_argument("--baseline", type=existing_path, metavar="PATH", help="another binary")
    parser.add_argument("--gigabytes", type=float, default=2, help="default: %(default)s")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="default: %(default)s")
    parser.add_argument("--only-timings", action="store_true", help="skip the further runs")
    options = parser.parse_args()
    if not shutil.which("rclone"):
        raise BenchmarkError("install rclone")
    if "TEST_S3_BUCKET" not in os.environ:
        with_s3 = str(ROOT / "tests/harness/with-s3")
        os.execv(with_s3, [with_s3, str(ROOT / "benches/run"), "backups", *sys.argv[1:]])
    binaries = {"Helenus": options.binary or build_helenus(), "Baseline": options.baseline}
    rows = int(options.gigabytes * 1e9 / ROW_BYTES)

    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        proxy = Proxy(stack, directory)
        databases = {name: Database(stack, path, rows) for name, path in binaries.items() if path}
        repository = directory / "repository"
        size = databases["Helenus"].back_up(str(repository))
        files = len(list(repository.rglob("*.sst")))
        systems = [*databases, "rclone"]
        results: dict[str, dict[str, list[float]]] = collections.defaultdict(dict)
        for _, system in alternate(systems, options.rounds):
            database = databases.get(system)
            measured = time_helenus(database, proxy) if database else time_rclone(repository)
            progress(str(measured))
            for label, value in measured.items():
                results[label].setdefault(system, []).append(value)

        table = [["Measurement", *systems]]
        for label, values in results.items():
            cells = (format_rounds(values.get(system, []), options.rounds) for system in systems)
            table.append([label, *cells])
        print(f"{size / 1e9:.2f} GB in {files} SSTables:\n\n{markdown_table(table)}", flush=True)
        if not options.only_timings:
            for label, value in run_hard_cases(databases["Helenus"], proxy, size):
                print(f"{label}: {format_number(value)}", flush=True)
