"""A rolling upgrade of three nodes under load, a rollback, a second upgrade and its finalization.

The older binary is this one at an earlier feature level, unless PREVIOUS_BINARY names a real one.

Also the all-at-once upgrade of three nodes of release 0.10.0, if LEGACY_BINARY names its binary.
"""

import contextlib
import itertools
import json
import os
import threading

import pytest
from cassandra import ConsistencyLevel, InvalidRequest
from cassandra.protocol import ConfigurationException, SyntaxException
from cassandra.query import SimpleStatement
from cluster import BINARY, Nodes
from launcher import DEADLINE_SECONDS, Node, retry, seeds, wait_for

PREVIOUS_BINARY = os.environ.get("PREVIOUS_BINARY")
LEGACY_BINARY = os.environ.get("LEGACY_BINARY")
# Acknowledged rounds through each running node, before the upgrade takes its next step.
ROUNDS_PER_STEP = 10
SERIES_ROWS = 1000
POINTS = 20
ENABLE_CDC = "ALTER TABLE k.t WITH cdc = true"
REPLICATION = "replication = {'class': 'SimpleStrategy', 'replication_factor': 3}"
# The statements that each feature level introduces. None depends on another.
NEW_STATEMENTS = {
    5: [
        "ALTER TABLE k.other WITH allow_future_timestamps = true",
        "CREATE CUSTOM INDEX ON k.other (note) USING 'fulltext_index' WITH OPTIONS = {'ascii': 'true'}",
    ],
}


def quorum(cql):
    return SimpleStatement(cql, consistency_level=ConsistencyLevel.QUORUM)


class Client:
    """Sends requests at QUORUM through one coordinator. Nothing is retried, so no failure is hidden."""

    def __init__(self, load, member):
        self.load = load
        self.session = load.nodes.session(member, retries=False)
        self.rounds = 0
        self.stop = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self):
        while not self.stop.wait(0.03):
            key = next(self.load.keys)
            try:
                self.send_round(key)
            except Exception as error:
                self.load.failures.append(f"key {key}: {error!r}")
            self.rounds += 1

    def send_round(self, key):
        insert = f"INSERT INTO k.t (a, b) VALUES ({key}, {key})"
        statements = [
            insert,
            f"BEGIN BATCH {insert}; INSERT INTO k.copy (a) VALUES ({-key}); APPLY BATCH",
            f"{insert} IF NOT EXISTS",
        ]
        self.session.execute(quorum(statements[key % len(statements)]))
        self.load.acknowledged.append(key)
        # The table, its index and its view.
        for source in ("t WHERE a", "t WHERE b", "by_b WHERE b"):
            assert self.session.execute(quorum(f"SELECT a, b FROM k.{source} = {key}")).all() == [(key, key)]
        if key % 10 == 0:
            at_least = len(self.load.acknowledged)
            assert self.session.execute(quorum("SELECT count(*) FROM k.t")).one()[0] >= at_least
            check_series(lambda cql: self.session.execute(quorum(cql)), "k.old_series")
            point = key // 10 % POINTS
            search = f"SELECT a FROM k.points ORDER BY e ANN OF [{point}, 1] LIMIT 1"
            assert self.session.execute(search).one() == (point,)

    def close(self):
        self.stop.set()
        self.thread.join()
        self.session.cluster.shutdown()


class Load:
    """A client for each running node. Like a load balancer, it leaves a node before that stops."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.keys = itertools.count(1)
        self.acknowledged = []
        self.failures = []
        self.clients = {member: Client(self, member) for member in nodes.members}

    def await_progress(self):
        targets = {client: client.rounds + ROUNDS_PER_STEP for client in self.clients.values()}
        wait_for(lambda: all(client.rounds >= target for client, target in targets.items()))
        assert not self.failures

    def close(self):
        while self.clients:
            self.clients.popitem()[1].close()


def describe(member):
    return json.loads(member.command("describecluster", "--json"))


def table_stats(member, table):
    return json.loads(member.command("tablestats", table, "--json"))[0]


def write_series(execute, table):
    """Writes rows that are much smaller in column blocks."""
    for first in range(0, SERIES_ROWS, 50):
        inserts = (f"INSERT INTO {table} (a, b, n) VALUES (0, {b}, {b})" for b in range(first, first + 50))
        execute(f"BEGIN UNLOGGED BATCH {'; '.join(inserts)} APPLY BATCH")


def check_series(execute, table="k.series"):
    total = execute(f"SELECT sum(n) FROM {table} WHERE n >= 10 ALLOW FILTERING").one()[0]
    assert total == sum(range(10, SERIES_ROWS))


def create_tables(session):
    """Creates the schema, and fills the tables that the load only reads."""

    def execute(cql):
        return session.execute(SimpleStatement(cql, consistency_level=ConsistencyLevel.ALL))

    for cql in (
        f"CREATE KEYSPACE k WITH {REPLICATION}",
        "CREATE TABLE k.t (a int PRIMARY KEY, b int)",
        "CREATE INDEX ON k.t (b) USING 'sai'",
        "CREATE MATERIALIZED VIEW k.by_b AS SELECT * FROM k.t WHERE b IS NOT NULL PRIMARY KEY (b, a)",
        "CREATE TABLE k.copy (a int PRIMARY KEY)",
        "CREATE TABLE k.series (a int, b int, n int, PRIMARY KEY (a, b))",
        "CREATE TABLE k.old_series (a int, b int, n int, PRIMARY KEY (a, b))",
        "CREATE TABLE k.other (a int, b int, n int, name text, note text, m map<int, int>, PRIMARY KEY (a, b))",
        "CREATE TABLE k.points (a int PRIMARY KEY, e vector<float, 2>)",
        "CREATE INDEX ON k.points (e) USING 'sai' WITH OPTIONS = {'similarity_function': 'euclidean'}",
    ):
        execute(cql)
    for point in range(POINTS):
        execute(f"INSERT INTO k.points (a, e) VALUES ({point}, [{point}, 1])")
    write_series(execute, "k.old_series")
    retry(lambda: execute("SELECT a FROM k.by_b"), Exception)


def current_level(directory, nodes):
    with Node(BINARY, directory / "probe", nodes.addresses[0], ["listen.storage_port=0"]) as probe:
        return describe(probe)["feature_level"]


@pytest.mark.parametrize("imitated_level", [None] if PREVIOUS_BINARY else [level - 1 for level in NEW_STATEMENTS])
def test_rolling_upgrade_and_rollback(tmp_path, imitated_level):
    # A busy machine must not fail requests. One that is never answered still fails.
    settings = [f"timeouts.{kind}_request_timeout=20s" for kind in ("read", "write")]
    nodes = Nodes(tmp_path, settings=settings)
    first, second, third = nodes.members
    new_level = current_level(tmp_path, nodes)

    def start(member, is_new):
        environment = dict(os.environ)
        member.binary = BINARY
        if not is_new and PREVIOUS_BINARY:
            member.binary = PREVIOUS_BINARY
        elif not is_new:
            environment["TEST_HELENUS_FEATURE_LEVEL"] = str(imitated_level)
        member.start(env=environment)

    def stop(member):
        load.clients.pop(member).close()
        assert member.stop() == 0
        load.await_progress()

    def resume(member, is_new):
        start(member, is_new)
        member.wait()
        nodes.wait_until_all_up()
        load.clients[member] = Client(load, member)
        load.await_progress()

    def install(members, is_new):
        for member in members:
            stop(member)
            resume(member, is_new)

    def execute(cql):
        return load.clients[first].session.execute(quorum(cql))

    with contextlib.ExitStack() as cleanup:
        cleanup.callback(nodes.close)
        for member in nodes.members:
            start(member, is_new=False)
        for member in nodes.members:
            member.wait()
        nodes.wait_until_all_up()
        old_level = describe(first)["feature_level"]
        # A release need not raise the level.
        assert old_level < new_level or PREVIOUS_BINARY
        with nodes.session(first).cluster as setup:
            session = setup.connect()
            create_tables(session)
        for member in nodes.members:
            member.command("flush")
            member.command("compact", "k", "old_series")
            # Only the real binary writes the column blocks of its level.
            assert table_stats(member, "k.old_series")["largest_columns"] or not PREVIOUS_BINARY
        load = Load(nodes)
        cleanup.callback(load.close)
        load.await_progress()

        new_statements = [cql for level in range(old_level + 1, new_level + 1) for cql in NEW_STATEMENTS[level]]
        # The upgrade may refuse only what the older binary refuses too.
        for cql in new_statements:
            with pytest.raises((InvalidRequest, SyntaxException, ConfigurationException)):
                execute(cql)

        install([first, second], is_new=True)
        if old_level < new_level:
            refusal = first.try_command("finalizeupgrade")
            assert refusal.returncode == 1
            assert f"{third.address}:{nodes.internode_port} supports only level {old_level}" in refusal.stderr
        install([third], is_new=True)
        assert describe(first)["feature_level"] == old_level
        assert ("not finalized" in first.command("describecluster")) == (old_level < new_level)
        for cql in new_statements:
            with pytest.raises(InvalidRequest, match="needs feature level.*helenus finalizeupgrade"):
                execute(cql)
        execute("ALTER TABLE k.other WITH comment = 'an option' AND read_repair_chance = 0")

        # The older binary must read the metadata and the SSTables that the new one writes.
        execute("ALTER TABLE k.copy ADD c int")
        write_series(execute, "k.series")
        for member in nodes.members:
            member.command("flush")
            member.command("compact", "k")
        install([third, second, first], is_new=False)
        check_series(execute)

        install(nodes.members, is_new=True)
        second.command("finalizeupgrade")
        wait_for(lambda: all(describe(member)["feature_level"] == new_level for member in nodes.members))
        for cql in new_statements:
            execute(cql)
        for member in nodes.members:
            member.command("upgradesstables")
            assert table_stats(member, "k.series")["largest_columns"]
            # Until the last one is converted, the replicas are in different formats.
            check_series(execute)
        execute(ENABLE_CDC)
        first_captured = next(load.keys)
        load.await_progress()

        if old_level < new_level:
            stop(third)
            start(third, is_new=False)
            assert third.process.wait(DEADLINE_SECONDS) == 1
            assert f"is at feature level {new_level}, but this binary supports only" in third.log()
            resume(third, is_new=True)

        acknowledged = set(load.acknowledged)
        assert acknowledged <= {row.a for row in execute("SELECT a FROM k.t")}
        captured = {key for key in acknowledged if key > first_captured}
        wait_for(lambda: captured <= {row.a for row in execute("SELECT a FROM k.t_cdc_log")})
        load.close()
        assert not load.failures
        print(f"{len(load.acknowledged)} acknowledged writes, no failed request")


needs_legacy = pytest.mark.skipif(not LEGACY_BINARY, reason="the upgrade suite builds release 0.10.0")


@needs_legacy
@pytest.mark.parametrize("is_unfinalized", [False, True])
def test_upgrade_all_at_once(tmp_path, is_unfinalized):
    """The old cluster runs release 0.10 or, if `is_unfinalized`, 0.11 at the level of 0.10."""
    old_binary = PREVIOUS_BINARY if is_unfinalized else LEGACY_BINARY
    settings = [f"timeouts.{kind}_request_timeout=20s" for kind in ("read", "write")]
    nodes = Nodes(tmp_path, count=4, settings=settings)
    first, second, third, newcomer = nodes.members
    members = [first, second, third]
    all_at_once = "cluster.upgrade_all_at_once=true"
    for member in nodes.members:
        member.settings.append(seeds(*members))

    def start(member, binary, *settings):
        member.binary = binary
        member.start(*settings)

    def await_cluster():
        for member in members:
            member.wait()
        wait_for(lambda: all(member.try_command("status").stdout.count("\nUN ") == 3 for member in members))

    def assert_refused(member, binary, reason):
        start(member, binary)
        assert member.process.wait(DEADLINE_SECONDS) == 1
        assert reason in member.log()

    def write(keys):
        session = nodes.session(first)
        for key in keys:
            session.execute(quorum(f"INSERT INTO k.t (a, b) VALUES ({key}, {key})"))
            session.execute(quorum(f"INSERT INTO k.t (a, b) VALUES ({-key}, {key}) IF NOT EXISTS"))
            session.execute(quorum(f"UPDATE k.counts SET n = n + 1 WHERE a = {key % 2}"))
        session.cluster.shutdown()

    with contextlib.closing(nodes):
        for member in members:
            start(member, LEGACY_BINARY)
        await_cluster()
        with nodes.session(first).cluster as setup:
            session = setup.connect()
            session.execute(f"CREATE KEYSPACE k WITH {REPLICATION}")
            session.execute("CREATE TABLE k.t (a int PRIMARY KEY, b int)")
            session.execute("CREATE TABLE k.counts (a int PRIMARY KEY, n counter)")
            session.execute("CREATE INDEX ON k.t (b) USING 'sai'")
            session.execute("CREATE TABLE k.points (a int PRIMARY KEY, e vector<float, 2>)")
            session.execute("CREATE INDEX ON k.points (e) USING 'sai'")
            for point in range(POINTS):
                session.execute(quorum(f"INSERT INTO k.points (a, e) VALUES ({point}, [{point}, 9])"))
        write(range(1, 21))
        for member in members:
            member.command("flush")
        assert_refused(newcomer, BINARY, "the cluster still runs at feature level 3")
        assert len(describe(first)["members"]) == 3
        if is_unfinalized:
            for member in members:
                assert member.stop() == 0
                start(member, old_binary)
                await_cluster()

        # The third node keeps running the old release, so the others wait and can return to it.
        for member in (first, second):
            assert member.stop() == 0
        assert_refused(first, BINARY, "cluster.upgrade_all_at_once")
        for member in (first, second):
            start(member, BINARY, all_at_once)
        for member in (first, second):
            wait_for(lambda: f"needs these members: {third.address}:{nodes.internode_port} (" in member.log())
        for member in (first, second):
            member.kill()
            start(member, old_binary)
        await_cluster()

        # These writes are left in commit logs, in Paxos state, and in hints for the third node.
        assert third.stop() == 0
        write(range(21, 41))
        assert first.stop() == 0
        second.kill()
        for member in members:
            start(member, BINARY, all_at_once)
        await_cluster()
        assert all(describe(member)["feature_level"] == 4 for member in members)

        session = nodes.session(third)
        local_keys = SimpleStatement("SELECT a FROM k.t", consistency_level=ConsistencyLevel.ONE)
        expected = {sign * key for key in range(1, 41) for sign in (1, -1)}
        wait_for(lambda: {row.a for row in session.execute(local_keys)} == expected)
        assert session.execute(quorum("SELECT sum(n) FROM k.counts")).one() == (40,)
        assert {row.a for row in session.execute(quorum("SELECT a FROM k.t WHERE b = 7"))} == {7, -7}
        assert not session.execute(quorum("INSERT INTO k.t (a, b) VALUES (-40, 0) IF NOT EXISTS")).was_applied
        for point in range(POINTS):
            search = f"SELECT a FROM k.points ORDER BY e ANN OF [{point}, 9] LIMIT 1"
            assert session.execute(quorum(search)).one() == (point,)
        session.execute("ALTER TABLE k.t WITH transactional_mode = 'full'")
        session.cluster.shutdown()

        assert third.stop() == 0
        assert_refused(third, LEGACY_BINARY, "is at feature level 4, but this binary supports only")
        start(third, BINARY)
        await_cluster()
        first.command("finalizeupgrade")
        start(newcomer, BINARY)
        newcomer.wait()


@needs_legacy
def test_upgrade_survives_the_return_of_a_member_that_was_left_out(tmp_path):
    nodes = Nodes(tmp_path, count=3)
    first, second, third = members = nodes.members
    all_at_once = "cluster.upgrade_all_at_once=true"

    def start(member, binary, *settings):
        member.binary = binary
        member.start(*settings)

    with contextlib.closing(nodes):
        for member in members:
            start(member, LEGACY_BINARY, seeds(*members))
        for member in members:
            member.wait()
        for member in members:
            wait_for(lambda: sum(other["role"] != "learner" for other in describe(member)["members"]) == 3)
        for member in members:
            member.kill()

        # Without a majority, the first node cannot record the new level.
        start(first, BINARY, seeds(*members), all_at_once, f"cluster.upgrade_without={second.address},{third.address}")
        wait_for(lambda: "cannot raise the feature level" in first.log())
        start(third, LEGACY_BINARY, seeds(*members))
        wait_for(lambda: first.process.poll() is not None or third.process.poll() is not None)
        assert first.process.poll() is None
        start(second, BINARY, seeds(*members), all_at_once)
        first.wait()
        second.wait()
