#!/usr/bin/env python3
"""Compares COPY FROM and COPY TO in `helenus shell` and cqlsh: rows per second and CPU per row.

    benches/copy.py HELENUS CQLSH [--rows N] [--rounds N]

HELENUS and CQLSH are the two executables. The benchmark starts a node in a temporary directory.
On a busy machine, compare CPU per row, which is independent of other load.
"""

import argparse
import os
import random
import resource
import socket
import subprocess
import tempfile
import time

TABLE = "copy_bench.rows"
COLUMNS = f"{TABLE} (id, name, score, at)"


def write_rows(path, rows):
    random.seed(7)
    with open(path, "w") as file:
        for n in range(rows):
            at = f"2024-{1 + n % 12:02}-{1 + n % 28:02} {n % 24:02}:{n % 60:02}:{n * 7 % 60:02}.000+0000"
            file.write(f"{n},name number {n},{random.random() * 1000:.3f},{at}\n")


def node_cpu(pid):
    """Returns the CPU seconds used by the process."""
    fields = open(f"/proc/{pid}/stat").read().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def client_cpu():
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("helenus")
    parser.add_argument("cqlsh")
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=2)
    options = parser.parse_args()
    port = free_port()

    def shell(statement):
        return [options.helenus, "shell", f"127.0.0.1:{port}", "-e", statement]

    def cqlsh(statement):
        # The Python driver occasionally loses framing with protocol v5; see docs/shell.md.
        return [options.cqlsh, "--protocol-version", "4", "127.0.0.1", str(port), "-e", statement]

    with tempfile.TemporaryDirectory() as directory:
        csv, out = f"{directory}/in.csv", f"{directory}/out.csv"
        write_rows(csv, options.rows)
        command = [options.helenus, "serve", "--data-dir", f"{directory}/data", "--cql-port", str(port)]
        command += ["--set", "http.port=0", "--set", "listen.storage_port=0"]
        node = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        try:
            node.stdout.readline()
            subprocess.run(shell(
                "CREATE KEYSPACE copy_bench WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1};"
                f"CREATE TABLE {TABLE} (id int PRIMARY KEY, name text, score double, at timestamp)"
            ), check=True)
            for _ in range(options.rounds):
                for name, program in [("shell", shell), ("cqlsh", cqlsh)]:
                    subprocess.run(shell(f"TRUNCATE {TABLE}"), check=True)
                    for direction, file in [("FROM", csv), ("TO", out)]:
                        started, node_before, client_before = time.monotonic(), node_cpu(node.pid), client_cpu()
                        result = subprocess.run(program(f"COPY {COLUMNS} {direction} '{file}'"), capture_output=True, text=True)
                        elapsed = time.monotonic() - started
                        client = (client_cpu() - client_before) / options.rows * 1e6
                        server = (node_cpu(node.pid) - node_before) / options.rows * 1e6
                        failed = "" if result.returncode == 0 else f"  failed: {result.stderr.strip()[-200:]}"
                        print(f"{name} {direction:4}  {options.rows / elapsed:9.0f} rows/s   CPU/row: {client:6.1f} µs client, "
                              f"{server:5.1f} µs node, {client + server:6.1f} µs total{failed}", flush=True)
                    if sum(1 for _ in open(out)) != options.rows:
                        raise SystemExit(f"{name} did not copy every row")
        finally:
            node.terminate()
            node.wait()


if __name__ == "__main__":
    main()
