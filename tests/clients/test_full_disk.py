"""The disk of one node of three gets full, and has room again: clients notice nothing, the node says so,
and has everything soon afterwards.

The node's directory is on a small tmpfs. If mounting fails, the test is skipped, or fails when CI is set.
FULL_SECONDS (5 unless told) is how long clients go on while the disk is full.
"""

import hashlib
import os
import subprocess
import threading
import time

import pytest
from cassandra import ConsistencyLevel
from cassandra.query import SimpleStatement
from cluster import BINARY, Nodes

RF3 = "{'class': 'NetworkTopologyStrategy', 'datacenter1': 3}"
# A node of a few megabytes: what it has made room for beforehand is soon used up.
SMALL = [
    argument
    for setting in ("commit_log.segment_bytes=128KiB", "commit_log.total_bytes=4MiB", "memtable.flush_bytes=512KiB")
    for argument in ("--set", setting)
]


class SmallDisk:
    """A tmpfs that can be filled to its last block."""

    def __init__(self, path, mebibytes):
        path.mkdir()
        done = subprocess.run(
            ["mount", "-t", "tmpfs", "-o", f"size={mebibytes}m", "tmpfs", path], capture_output=True, text=True,
        )
        if done.returncode != 0:
            abort = pytest.fail if os.environ.get("CI") else pytest.skip
            abort(f"cannot mount a tmpfs: {done.stderr.strip()}")
        self.path, self.ballast = path, path / "ballast"

    def fill(self):
        """Takes all that is left, also what the node has given back since the last time."""
        with open(self.ballast, "ab", buffering=0) as file:
            for size in (1 << 20, 4096):
                try:
                    while True:
                        file.write(bytes(size))
                except OSError:
                    pass

    def make_room(self):
        self.ballast.unlink()

    def close(self):
        subprocess.run(["umount", "-l", self.path], check=False)


@pytest.fixture
def nodes(tmp_path):
    nodes = Nodes(tmp_path, arguments=SMALL)
    disk = SmallDisk(nodes.members[2].directory / "data", 64)
    nodes.members[2].disk, nodes.stop = disk, threading.Event()
    yield nodes
    # Whatever has failed, clients end.
    nodes.stop.set()
    nodes.close()
    disk.close()


def value(key):
    """One that no compression makes shorter."""
    return hashlib.shake_128(str(key).encode()).digest(1000)


class Client(threading.Thread):
    """Writes new rows at QUORUM through one node alone, and reads each, about 100 a second. An error is
    an error: no other node is asked, and nothing is tried again."""

    def __init__(self, nodes, number):
        super().__init__(daemon=True)
        self.session = nodes.session(nodes.members[number], timeout=10, retries=False)
        self.insert = self.session.prepare("INSERT INTO k.t (p, v) VALUES (?, ?)")
        self.select = self.session.prepare("SELECT v FROM k.t WHERE p = ?")
        self.insert.consistency_level = self.select.consistency_level = ConsistencyLevel.QUORUM
        self.number, self.stop = number, nodes.stop
        # What was acknowledged, and when each error was seen.
        self.promised, self.errors, self.longest = [], [], 0.0

    def run(self):
        key = self.number
        while not self.stop.is_set():
            begun = time.monotonic()
            try:
                self.session.execute(self.insert, (key, value(key)))
                self.promised.append(key)
                found = self.session.execute(self.select, (key,)).one()
                assert found is not None and found.v == value(key), f"{key} was acknowledged, and is not there"
            except Exception as error:
                self.errors.append((begun, f"through node {self.number + 1}: {error!r}"))
            self.longest = max(self.longest, time.monotonic() - begun)
            key += 3
            time.sleep(0.01)


def ready(member):
    """What `helenus ready` says of a node, and whether it is."""
    done = subprocess.run(
        [BINARY, "ready", "--data-dir", str(member.directory / "data")], capture_output=True, text=True, timeout=60,
    )
    return done.returncode == 0, done.stdout + done.stderr


def wait_until(what, holds, seconds=60, meanwhile=lambda: None):
    begun = time.monotonic()
    while not holds():
        assert time.monotonic() - begun < seconds, f"{what}: not within {seconds} s"
        meanwhile()
        time.sleep(0.1)
    return time.monotonic() - begun


def test_clients_notice_nothing_of_a_full_disk(nodes):
    nodes.start()
    full = nodes.members[2]
    session = nodes.session(nodes.members[0])
    session.execute(f"CREATE KEYSPACE k WITH replication = {RF3}")
    session.execute("CREATE TABLE k.t (p int PRIMARY KEY, v blob)")
    clients = [Client(nodes, number) for number in range(3)]
    for client in clients:
        client.start()
    wait_until("clients are served", lambda: all(len(client.promised) > 50 for client in clients))
    early = [error for client in clients for error in client.errors]
    assert not early, early[0]

    filled = time.monotonic()
    wait_until("the node says that its disk is full", lambda: not ready(full)[0], meanwhile=full.disk.fill)
    noticed = time.monotonic()
    before = [len(client.promised) for client in clients]
    while time.monotonic() - noticed < float(os.environ.get("FULL_SECONDS", 5)):
        full.disk.fill()
        time.sleep(0.1)
    assert "the disk is full" in ready(full)[1]
    assert "disk is full" in full.command("status")
    local = nodes.session(full)
    rows = SimpleStatement("SELECT count(*) FROM k.t", consistency_level=ConsistencyLevel.ONE)
    has, promised = local.execute(rows).one().count, sum(len(client.promised) for client in clients)
    assert has < promised - 100, f"the node has {has} of {promised} rows, so its disk was not full"
    served = [len(client.promised) - count for client, count in zip(clients, before)]
    assert min(served) > 50, f"rows written through each node while the disk was full: {served}"

    full.disk.make_room()
    took = wait_until("the node takes writes again", lambda: ready(full)[0])
    nodes.stop.set()
    for client in clients:
        client.join()
    errors = sorted(error for client in clients for error in client.errors)
    late = [error for at, error in errors if at > filled + 2]
    assert not late, f"{len(late)} errors, the first: {late[0]}"
    assert all(member.process.poll() is None for member in nodes.members)
    assert full.log().count("the disk is full") == 1, full.log()

    promised = {key for client in clients for key in client.promised}
    back = wait_until("hints are there", lambda: local.execute(rows).one().count >= len(promised))
    everything = SimpleStatement("SELECT p, v FROM k.t", consistency_level=ConsistencyLevel.ONE)
    found = {row.p: row.v for row in local.execute(everything)}
    missing = [key for key in promised if found.get(key) != value(key)]
    assert not missing, f"{len(missing)} acknowledged rows are not on the node that was full"
    longest = max(client.longest for client in clients)
    print(
        f"{len(promised)} rows, {len(promised) - has} of them missed; {len(errors)} errors, the longest request "
        f"{longest:.2f} s; writes again after {took:.1f} s, everything there after another {back:.1f} s"
    )
    for one in [session, local, *(client.session for client in clients)]:
        one.cluster.shutdown()
    assert full.stop() == 0
