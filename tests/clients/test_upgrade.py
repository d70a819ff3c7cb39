"""A rolling upgrade from feature level 1 to 2, with a rollback on the way.

Extended: set PREVIOUS_BINARY to a build whose feature level is 1.
"""

import itertools
import os
import threading
import time

import pytest
from cassandra import ConsistencyLevel, InvalidRequest
from cassandra.query import SimpleStatement
from cluster import BINARY, Nodes
from launcher import wait_for

WRITERS = 4


def quorum(cql):
    return SimpleStatement(cql, consistency_level=ConsistencyLevel.QUORUM)


class Load:
    """Writes unique keys at QUORUM and reads each back."""

    def __init__(self, session):
        self.session, self.keys, self.stop = session, itertools.count(), threading.Event()
        self.acknowledged, self.stale_reads, self.errors = [], [], 0
        self.threads = [threading.Thread(target=self.run, daemon=True) for _ in range(WRITERS)]
        for thread in self.threads:
            thread.start()

    def run(self):
        while not self.stop.is_set():
            key = next(self.keys)
            try:
                self.session.execute(quorum(f"INSERT INTO k.t (a, b) VALUES ({key}, {key % 3})"))
                self.acknowledged.append(key)
                if not self.session.execute(quorum(f"SELECT a FROM k.t WHERE a = {key}")).one():
                    self.stale_reads.append(key)
            except Exception:
                self.errors += 1
                time.sleep(0.05)

    def await_progress(self):
        count = len(self.acknowledged)
        wait_for(lambda: len(self.acknowledged) > count + 500)

    def finish(self):
        self.stop.set()
        for thread in self.threads:
            thread.join()


@pytest.mark.skipif("PREVIOUS_BINARY" not in os.environ, reason="needs PREVIOUS_BINARY")
def test_rolling_upgrade(tmp_path):
    previous, nodes = os.environ["PREVIOUS_BINARY"], Nodes(tmp_path)
    first, second, third = nodes.members

    def restart(member, binary):
        assert member.stop() == 0
        load.await_progress()
        member.binary = binary
        member.start()
        member.wait()
        nodes.wait_until_all_up()
        load.await_progress()

    def feature_level():
        return int(first.command("describecluster").split("Feature level: ")[1].split()[0])

    def check_counts():
        """Every coordinator, old or new, counts between the acknowledged and the attempted keys."""
        for member in nodes.members:
            direct, low = nodes.session(member), len(load.acknowledged)
            count = direct.execute(quorum("SELECT count(*) FROM k.t")).one()[0]
            assert low <= count <= next(load.keys)
            direct.cluster.shutdown()

    try:
        for member in nodes.members:
            member.binary = previous
        nodes.start()
        nodes.wait_until_all_up()
        session = nodes.session()
        session.execute("CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 3}")
        # The previous version stores the option and ignores it.
        session.execute("CREATE TABLE k.t (a int PRIMARY KEY, b int) WITH cdc = true")
        load = Load(session)
        load.await_progress()

        for member in (first, second):
            restart(member, BINARY)
            check_counts()
        upgraded = nodes.session(first)
        for cql in ("CREATE TABLE k.u (a int PRIMARY KEY) WITH cdc = true", "ALTER TABLE k.t WITH cdc = true"):
            with pytest.raises(InvalidRequest, match="until every node is upgraded"):
                upgraded.execute(cql)
        # The previous version must be able to read what the new one writes.
        upgraded.execute("ALTER TABLE k.t ADD c int")
        upgraded.cluster.shutdown()
        first.command("flush")
        for member in (second, first):
            restart(member, previous)
        check_counts()

        for member in nodes.members:
            assert feature_level() == 1
            restart(member, BINARY)
        wait_for(lambda: feature_level() == 2)
        check_counts()
        session.execute("ALTER TABLE k.t WITH cdc = true")
        first_captured = next(load.keys)
        load.await_progress()
        load.finish()

        stored = {row.a for row in session.execute(quorum("SELECT a FROM k.t"))}
        assert set(load.acknowledged) <= stored and not load.stale_reads
        groups = session.execute(quorum("SELECT b, count(*) FROM k.t GROUP BY b ALLOW FILTERING"))
        assert dict(map(tuple, groups)) == {b: sum(a % 3 == b for a in stored) for b in range(3)}
        captured = {key for key in load.acknowledged if key > first_captured}
        wait_for(lambda: captured <= {row.a for row in session.execute(quorum("SELECT a FROM k.t_cdc_log"))})
        print(f"{len(load.acknowledged)} acknowledged writes, {load.errors} failed requests")
        session.cluster.shutdown()
    finally:
        nodes.close()
