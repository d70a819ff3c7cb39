"""Loads a CSV file of events in time order, and unloads the table again.

Compares COPY with DSBulk on Cassandra, and with DuckDB, which has no server, as the limit. Each
round has a new table. Needs Maven, and 1 GB of disk space per million rows.
"""

import argparse
import collections
import contextlib
import dataclasses
import datetime
import os
import random
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import launcher
from harness.common import (
    CACHE,
    ROOT,
    ROUNDS,
    BenchmarkError,
    add_binary_option,
    alternate,
    build_helenus,
    existing_path,
    extended_environment,
    process_cpu_seconds,
    temporary_node,
)
from harness.report import format_rounds, markdown_table

DSBULK_VERSION = "1.11.0"
DEVICES = 10_000
COLUMNS = "device text, at timestamp, kind text, level int, reading double, note text"
KINDS = ["temp", "power", "door", "alarm"]
WORDS = ["pump", "valve", "normal", "high", "low", "pressure", "checked", "night", "sensor", "drift"]
MEASURES = ["seconds", "CPU of the client", "CPU of the server", "MiB of the client"]

type Command = Sequence[str | Path]


@dataclasses.dataclass
class System:
    name: str
    # Returns the commands that load and unload the table with that name, once it has created it.
    prepare: Callable[[str], tuple[Command, Command]]
    server_pid: int | None = None

    def __str__(self) -> str:
        return self.name

    def server_seconds(self) -> float:
        return float(process_cpu_seconds(self.server_pid)) if self.server_pid else 0.0

    def measure(self, command: Command) -> list[float]:
        """Runs `command`, and returns its `MEASURES`."""
        os.sync()
        started, server_before = time.monotonic(), self.server_seconds()
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            raise BenchmarkError(f"{command} exited with {process.returncode}")
        seconds = time.monotonic() - started
        server = self.server_seconds() - server_before
        return [seconds, usage.ru_utime + usage.ru_stime, server, usage.ru_maxrss / 1024]


def write_events(path: Path, count: int) -> None:
    source = random.Random(1)
    at = datetime.datetime(2026, 3, 1, tzinfo=datetime.UTC)
    with path.open("w") as file:
        file.write("device,at,kind,level,reading,note\n")
        for _ in range(count):
            at += datetime.timedelta(milliseconds=source.randint(1, 2000))
            note = " ".join(source.choices(WORDS, k=source.randint(2, 8)))
            file.write(
                f"device-{source.randrange(DEVICES):05},{at.isoformat(timespec='milliseconds')},"
                f"{source.choice(KINDS)},{source.randrange(10)},{source.random() * 100:.3f},{note}\n"
            )


def create_table(binary: Path, address: str, table: str) -> None:
    replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}"
    schema = (
        f"CREATE KEYSPACE IF NOT EXISTS bench WITH replication = {replication}; "
        f"CREATE TABLE bench.{table} ({COLUMNS}, PRIMARY KEY (device, at))"
    )
    subprocess.check_call([binary, "shell", address, "-e", schema])


def helenus(stack: contextlib.ExitStack, name: str, binary: Path) -> System:
    node = stack.enter_context(temporary_node(binary))

    def prepare(table: str) -> tuple[Command, Command]:
        create_table(binary, node.address, table)
        shell: Command = [binary, "shell", node.address, "-e"]
        return (
            [*shell, f"COPY bench.{table} FROM 'events.csv' WITH HEADER = true"],
            [*shell, f"COPY bench.{table} TO 'out.csv' WITH HEADER = true"],
        )

    return System(name, prepare, node.pid)


def dsbulk(stack: contextlib.ExitStack, binary: Path) -> System:
    artifact = f"com.datastax.oss:dsbulk-distribution:{DSBULK_VERSION}"
    jar = CACHE / f"dsbulk-distribution-{DSBULK_VERSION}.jar"
    if not jar.exists():
        copy = ["dependency:copy", f"-Dartifact={artifact}", f"-DoutputDirectory={CACHE}"]
        subprocess.check_call(["mvn", "-q", "-B", *copy])
    java_home = subprocess.check_output([ROOT / "tests/harness/java-17"], text=True).strip()
    subnet = launcher.Subnet()
    address = subnet.address(1)
    node = launcher.CassandraNode(Path("cassandra").resolve(), address, address, (), {"HEAP": "4G"})
    stack.callback(subnet.reservation.close)
    stack.callback(node.kill)
    node.start()

    def prepare(table: str) -> tuple[Command, Command]:
        create_table(binary, address, table)
        java: Command = [f"{java_home}/bin/java", "-jar", jar]
        target = ["-h", address, "-k", "bench", "-t", table, "--log.verbosity", "quiet"]
        return (
            [*java, "load", "-url", "events.csv", *target],
            [*java, "unload", "-url", f"out-{table}", *target],
        )

    return System("DSBulk on Cassandra", prepare, node.pid)


def duckdb() -> System:
    python = extended_environment() / "bin/python"
    script = "import duckdb, sys; duckdb.connect(sys.argv[1]).execute(sys.argv[2])"

    def prepare(table: str) -> tuple[Command, Command]:
        run: Command = [python, "-c", script, f"{table}.duckdb"]
        return [*run, "CREATE TABLE t AS FROM 'events.csv'"], [*run, "COPY t TO 'out.csv'"]

    return System("DuckDB", prepare)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_binary_option(parser)
    parser.add_argument("--baseline", type=existing_path, help="also measure this Helenus binary")
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--no-peers", action="store_true", help="measure only Helenus")
    options = parser.parse_args()
    binary = options.binary or build_helenus()
    results: dict[tuple[str, str], list[list[float]]] = collections.defaultdict(list)
    with contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.chdir(stack.enter_context(tempfile.TemporaryDirectory())))
        write_events(Path("events.csv"), options.rows)
        systems = [helenus(stack, "Helenus", binary)]
        if options.baseline:
            systems.append(helenus(stack, "Baseline", options.baseline))
        if not options.no_peers:
            systems += [dsbulk(stack, binary), duckdb()]
        for index, system in alternate(systems, options.rounds):
            for job, command in zip(["Load", "Unload"], system.prepare(f"t{index}"), strict=True):
                results[job, system.name].append(system.measure(command))
    rows = [["Job", "System", *MEASURES]]
    for key, rounds in sorted(results.items()):
        figures = (format_rounds(values, options.rounds) for values in zip(*rounds, strict=True))
        rows.append([*key, *figures])
    print(markdown_table(rows))
