"""Measures how two saturating roles with 1,000 and 100 shares divide the CPU, in about a minute.

The second role has ten times the connections. The run fails unless the first gets five times its
CPU. Where both send the same statement, the ratio of their requests checks the node's accounting.
"""

import argparse
import collections
import contextlib
import itertools
import os
import resource
import select
import tempfile
import time
from pathlib import Path

import launcher
from harness.common import BenchmarkError, add_binary_option, build_helenus, process_cpu_seconds
from harness.pipeline import ERROR, HEADER, STARTUP, Connection, value
from harness.systems import METRICS_PORT, read_metrics

QUERY, AUTH_RESPONSE = 0x07, 0x0F
PASSWORD = "benchmark"
ROWS = 20_000
RATIO_MIN = 5
RAMP_SECONDS = 1
SHARES = {"gold": 1000, "bronze": 100}
# Each connection keeps `depth` requests in flight, each with a key of its own. The first role has
# `connections` to each node for each core.
Load = collections.namedtuple("Load", "name cql depth connections", defaults=[1])
SCANS = Load("scans", "SELECT k FROM k.t WHERE v = -1 ALLOW FILTERING", 2)
READS = Load("point reads", "SELECT v FROM k.t WHERE k = 7", 128)
SINGLE_READS = Load("unpipelined reads", READS.cql, 1, connections=8)
WRITES = Load("writes", "UPDATE k.t SET v = 1 WHERE k = {key}", 128)
# These mostly wait for the commit log, so it takes more of them to saturate a node.
SINGLE_WRITES = Load("unpipelined writes", WRITES.cql, 1, connections=12)
CONDITIONAL = Load("conditional updates", f"{WRITES.cql} IF EXISTS", 32)
# One of these is sent per interval.
LIGHT = Load("100 reads/s", READS.cql, 0)
LIGHT_INTERVAL_SECONDS = 0.01


def query_body(cql):
    consistency_all_without_metadata = b"\0\x05\x02"
    return value(cql.encode()) + consistency_all_without_metadata


def frame(stream, opcode, body):
    return HEADER.pack(4, 0, stream, opcode, len(body)) + body


class Client(Connection):
    def __init__(self, address, role):
        super().__init__(address, allow_warnings=True)
        self.role = role
        self.call(STARTUP, b"\0\x01\0\x0bCQL_VERSION\0\x053.0.0")
        self.call(AUTH_RESPONSE, value(f"\0{role}\0{PASSWORD}".encode()))

    def call(self, opcode, body):
        self.socket.sendall(frame(0, opcode, body))
        while not (responses := list(self.receive())):
            pass
        if responses[0][1] == ERROR:
            raise BenchmarkError(f"{body[:80]!r} failed: {responses[0][2]!r}")

    def execute(self, cql):
        self.call(QUERY, query_body(cql))

    def start(self, load, keys):
        self.frames = []
        for stream in range(load.depth or 256):
            cql = load.cql.format(key=next(keys))
            self.frames.append(frame(stream, QUERY, query_body(cql)))
        self.socket.sendall(b"".join(self.frames[:load.depth]))
        self.repeats = load.depth > 0

    def repeat(self):
        """Replaces the requests that have completed, and returns their number.

        The responses have one length, so a slice finds a field of all of them. Parsing each would
        take as much CPU as the node needs to answer it.
        """
        received = self.socket.recv(1 << 16)
        if not received:
            raise BenchmarkError(f"{self.address} closed the connection")
        self.input += received
        if len(self.input) < HEADER.size:
            return 0
        size = HEADER.size + HEADER.unpack_from(self.input)[-1]
        end = len(self.input) // size * size
        if ERROR in self.input[4:end:size]:
            raise BenchmarkError(f"a request of {self.role} failed: {self.input[-300:]!r}")
        streams, self.input = self.input[3:end:size], self.input[end:]
        if self.repeats:
            self.socket.sendall(b"".join(map(self.frames.__getitem__, streams)))
        return len(streams)


def cpu_seconds(cluster):
    """Returns the CPU time of each level and of the whole processes, summed over the nodes."""
    seconds = collections.Counter()
    for member in cluster.members:
        metrics = read_metrics(member.address)
        for role in SHARES:
            name = f'helenus_service_level_cpu_seconds_total{{service_level="{role}"}}'
            seconds[role] += metrics.get(name, 0)
        seconds["all"] += process_cpu_seconds(member.process.pid)
    return seconds


def measure(cluster, options, gold, bronze, has_levels=True):
    """Prints a row of the table, and returns the ratio of the CPU times."""
    clients = {}
    for role, load, factor in (("gold", gold, 1), ("bronze", bronze, 10)):
        if load:
            for address in cluster.addresses * load.connections * options.cores * factor:
                clients[Client(address, role)] = load
    keys = itertools.cycle(range(ROWS))
    by_descriptor = {client.socket.fileno(): client for client in clients}
    poll = select.poll()
    for client, load in clients.items():
        poll.register(client.socket, select.POLLIN)
        client.start(load, keys)
    first = next(iter(clients))
    light_requests = 0
    for duration in (RAMP_SECONDS, options.seconds):
        requests = collections.Counter()
        before = cpu_seconds(cluster)
        start = light_at = time.monotonic()
        while (now := time.monotonic()) < start + duration:
            if gold == LIGHT and now >= light_at:
                first.socket.sendall(first.frames[light_requests % len(first.frames)])
                light_requests += 1
                light_at += LIGHT_INTERVAL_SECONDS
            for descriptor, _ in poll.poll(5):
                client = by_descriptor[descriptor]
                requests[client.role] += client.repeat()
    cpu = cpu_seconds(cluster) - before
    for client in clients:
        client.socket.close()
    ratio = cpu["gold"] / cpu["bronze"] if cpu["bronze"] else 0
    print(
        f"| {'yes' if has_levels else 'no'} | {gold.name if gold else 'idle'} | {bronze.name} | "
        f"{requests['gold'] / duration:,.0f} | {requests['bronze'] / duration:,.0f} | "
        f"{f'{ratio:.1f}' if has_levels else ''} | {cpu['all'] / duration:.2f} |", flush=True,
    )
    return ratio


def populate(admin, nodes):
    replication = {"class": "SimpleStrategy", "replication_factor": nodes}
    admin.execute(f"CREATE KEYSPACE k WITH replication = {replication}")
    admin.execute("CREATE TABLE k.t (k int PRIMARY KEY, v int)")
    for first in range(0, ROWS, 200):
        inserts = (f"INSERT INTO k.t (k, v) VALUES ({k}, {k});" for k in range(first, first + 200))
        admin.execute(f"BEGIN UNLOGGED BATCH {''.join(inserts)} APPLY BATCH")
    for role in SHARES:
        admin.execute(f"CREATE USER {role} WITH PASSWORD '{PASSWORD}'")
        admin.execute(f"GRANT SELECT ON k.t TO {role}")
        admin.execute(f"GRANT MODIFY ON k.t TO {role}")


def run(cluster, options):
    admin = Client(cluster.addresses[0], "cassandra")
    populate(admin, options.nodes)
    print("| Levels | Gold | Bronze | Gold requests/s | Bronze requests/s | CPU ratio | Cores |")
    print("| --- " * 7 + "|")
    for load in (READS, SCANS):
        measure(cluster, options, load, load, has_levels=False)
    for role, shares in SHARES.items():
        admin.execute(f"CREATE SERVICE LEVEL {role} WITH shares = {shares}")
        admin.execute(f"ATTACH SERVICE LEVEL {role} TO {role}")
    ratios = []
    for bronze in (READS, SCANS):
        for gold in (READS, SCANS):
            ratios.append(measure(cluster, options, gold, bronze))
        for gold in (None, LIGHT):
            measure(cluster, options, gold, bronze)
    for load in (SINGLE_READS, CONDITIONAL, SINGLE_WRITES, WRITES):
        ratios.append(measure(cluster, options, load, load))
    if min(ratios) < RATIO_MIN:
        raise BenchmarkError(f"gold got only {min(ratios):.1f} times the CPU of bronze")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add_binary_option(parser)
    add = parser.add_argument
    add("--nodes", type=int, default=1, help="each coordinates, and is a replica of every row")
    add("--cores", type=int, default=len(os.sched_getaffinity(0)), help="that the load is sized for")
    add("--seconds", type=float, default=3, help="of each measurement")
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    binary = options.binary or build_helenus()
    settings = [
        "auth.authenticator=password", f"auth.superuser_password={PASSWORD}",
        "cluster.secret=a secret of the benchmark cluster", "repair.enabled=false",
        "timeouts.read_request_timeout=60s", "timeouts.range_request_timeout=60s",
        "timeouts.write_request_timeout=60s",
    ]
    with tempfile.TemporaryDirectory() as directory:
        cluster = launcher.Cluster(binary, Path(directory), options.nodes, settings)
        with contextlib.closing(cluster):
            for member in cluster.members:
                member.settings += [f"http.address={member.address}", f"http.port={METRICS_PORT}"]
            cluster.start()
            run(cluster, options)
