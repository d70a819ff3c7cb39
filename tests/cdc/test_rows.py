"""`helenus cdc kafka --mode rows`: the last record of every key must equal the table."""

import contextlib
import itertools
import json
import os
import random
import shutil
import time

import pytest
from cassandra import ConsistencyLevel
from cassandra.query import SimpleStatement
from conftest import (
    BROKER, METRICS, PARTITIONS, SUBNET, Topic, connect, create_keyspace, execute, extended,
    helenus, metric,
)
from kafka import KafkaAdminClient, KafkaProducer
from kafka.partitioner.default import murmur2
from launcher import retry, wait_for
from model import SCHEMA, Writer

SIMPLE = "CREATE TABLE t (k int PRIMARY KEY, v text) WITH cdc = true"
WIDE = "CREATE TABLE t (k int, c int, s int STATIC, v int, PRIMARY KEY (k, c)) WITH cdc = true"


def ordered(rows):
    return sorted(rows, key=lambda row: json.dumps(row, sort_keys=True))


def table_rows(session, level=ConsistencyLevel.QUORUM):
    select = SimpleStatement("SELECT JSON * FROM t", consistency_level=level)
    return ordered(json.loads(text) for (text,) in session.execute(select))


class Copy:
    """A bridge, and what an upsert consumer makes of its topic."""

    def __init__(self, cdc, *options):
        self.cdc, self.state = cdc, cdc.directory / "state"
        self.bridge = cdc.bridge(
            "--mode", "rows", "--state-dir", self.state, "--metrics", METRICS, *options
        )
        self.subscribe()

    def subscribe(self):
        self.consumer, self.records = Topic(self.cdc.table).consumer, []
        self.cdc.stack.callback(self.consumer.close)

    def rows(self):
        while batches := self.consumer.poll(timeout_ms=50, max_records=10_000):
            for record in itertools.chain(*batches.values()):
                assert record.partition == (murmur2(record.key) & 0x7FFFFFFF) % PARTITIONS
                if record.value is not None:
                    assert json.loads(record.key).items() <= json.loads(record.value).items()
                self.records.append(record)
        last = {record.key: record.value for record in self.records}
        return ordered(json.loads(value) for value in last.values() if value is not None)

    def converge(self, expected):
        # After a timeout, the assertion shows the difference.
        with contextlib.suppress(TimeoutError):
            self.bridge.wait_for(lambda: self.rows() == expected())
            return
        assert self.rows() == expected()

    def follow(self, session, *scripts):
        for script in scripts:
            print(script)
            execute(session, script)
            self.converge(lambda: table_rows(session))

    def is_pending(self):
        return retry(lambda: metric("helenus_cdc_rows_pending"), OSError) != 0

    def settle(self):
        """Waits for the end of any resync, which would conceal a change that was missed."""
        self.bridge.wait_for(lambda: not self.is_pending())

    def wait_for_commit(self):
        """Waits until the bridge has no lag, for as long as it makes progress."""

        def lag():
            return retry(self.cdc.consumers)["kafka-rows"]["lag_rows"]

        while previous := lag():
            self.bridge.wait_for(lambda: lag() != previous)


def start_cluster(cdc, *settings):
    addresses = [SUBNET.address(index) for index in range(11, 14)]
    cdc.hosts = ",".join(addresses)
    settings = [f"cluster.seeds={cdc.hosts}", *settings]
    nodes = [cdc.start_node(address, *settings) for address in addresses]
    for member in nodes:
        member.wait()
    session = cdc.stack.enter_context(connect(*addresses))
    create_keyspace(session, cdc.keyspace, factor=3)
    return nodes, session


def test_rows_converge_although_the_bridge_is_killed(cdc, node, broker):
    execute(node, SCHEMA)
    writer = Writer(node)
    for _ in range(200):
        writer.write()
    writer.finish()
    node.execute("ALTER TABLE t WITH cdc = true")
    copy, writers = Copy(cdc), [Writer(node) for _ in range(2)]
    copy.settle()
    copy.follow(node, "")
    for writer in writers:
        writer.start()
    for _ in range(3):
        writer.wait_for_writes(random.randrange(50, 200))
        copy.bridge.kill()
        copy.bridge.start()
    for writer in writers:
        writer.finish()
    copy.follow(node, "")
    assert len(copy.rows()) > 10


@extended
def test_rows_converge_although_nodes_and_the_bridge_are_killed(cdc, broker):
    nodes, session = start_cluster(cdc)
    execute(session, f"{SCHEMA} AND cdc = true")
    weak = cdc.stack.enter_context(connect(*cdc.hosts.split(","), level=ConsistencyLevel.ONE))
    weak.set_keyspace(cdc.keyspace)
    copy, writers = Copy(cdc), [Writer(session), Writer(session), Writer(weak)]
    for writer in writers:
        writer.start()

    def pause():
        writers[0].wait_for_writes(random.randrange(10, 100))

    def restart_bridge(loses_state=False):
        assert copy.bridge.process.poll() is None
        copy.bridge.kill()
        if loses_state:
            shutil.rmtree(copy.state)
        copy.bridge.start()
        pause()

    # These two cause a resync, so they come first.
    pause()
    session.execute("TRUNCATE t")
    pause()
    restart_bridge(loses_state=True)
    copy.settle()
    rounds = int(os.environ.get("CDC_KILL_ROUNDS", 12))
    for index in range(rounds):
        victim = random.choice(nodes)
        victim.kill()
        pause()
        if random.random() < 0.5:
            restart_bridge()
        victim.start()
        victim.wait()
        pause()
        restart_bridge()
        if index == rounds // 3:
            broker.kill()
            broker.start()
        if index == rounds // 2:
            nodes.append(cdc.start_node(SUBNET.address(14), f"cluster.seeds={cdc.hosts}"))
            nodes[-1].wait()
    for writer in writers:
        writer.finish()
    copy.wait_for_commit()
    copy.settle()
    copy.converge(lambda: retry(lambda: table_rows(session, ConsistencyLevel.ALL), Exception))
    tombstones = sum(record.value is None for record in copy.records)
    assert len(copy.rows()) > 100 and tombstones > 10
    writes = sum(writer.count for writer in writers)
    print(f"{writes=} records={len(copy.records)} {tombstones=} rows={len(copy.rows())}")


def test_write_below_quorum_stays_pending_across_a_restart(cdc, broker):
    nodes, session = start_cluster(cdc, "cluster.max_hint_window=0s", "repair.enabled=false")
    execute(session, WIDE)
    copy = Copy(cdc)
    copy.follow(session, ";".join(f"INSERT INTO t (k, c, v) VALUES ({k}, 0, 0)" for k in range(6)))
    copy.settle()
    before = copy.rows()
    copy.bridge.stop()

    for member in nodes[1:]:
        member.kill()
    with connect(nodes[0].address, level=ConsistencyLevel.ONE) as alone:
        execute(alone, f"""
            USE {cdc.keyspace};
            UPDATE t SET v = 1 WHERE k = 0 AND c = 0;
            UPDATE t SET s = 1 WHERE k = 1;
            DELETE v FROM t WHERE k = 2 AND c = 0;
            DELETE FROM t WHERE k = 3 AND c = 0;
            DELETE FROM t WHERE k = 4 AND c < 5;
            DELETE FROM t WHERE k = 5;
            INSERT INTO t (k, c) VALUES (6, 0)
        """)
        after = table_rows(alone, ConsistencyLevel.ONE)
    for member in nodes[1:]:
        member.start()
    for member in nodes[1:]:
        member.wait()
    tail = cdc.start("tail", "--from", "earliest")
    tail.events(6 + 7)
    tail.kill()

    # A quorum has the events, but not their writes.
    nodes[0].kill()
    copy.bridge.start()
    copy.bridge.wait_for_log("the keys stay pending")
    copy.wait_for_commit()
    assert copy.is_pending() and copy.rows() == before != after
    copy.bridge.kill()
    nodes[0].start()
    copy.bridge.start()
    copy.converge(lambda: after)
    copy.settle()
    assert copy.bridge.err.read_text().count("resync completed") == 1


@extended
def test_rows_follow_statics_ranges_truncation_and_expiry(cdc, node, broker):
    execute(node, f"{WIDE} AND CLUSTERING ORDER BY (c DESC)")
    copy = Copy(cdc)
    copy.settle()
    copy.follow(node, "UPDATE t SET s = 1 WHERE k = 1")
    assert copy.records[0].key == b'{"k":1,"c":null}'
    copy.follow(
        node,
        ";".join(f"INSERT INTO t (k, c) VALUES (1, {c})" for c in range(300)),
        "UPDATE t SET s = 2 WHERE k = 1",
        "DELETE FROM t WHERE k = 1 AND c > 3 AND c <= 150",
        "DELETE FROM t USING TIMESTAMP 1 WHERE k = 1; DELETE FROM t WHERE k = 1 AND c < 2",
        "TRUNCATE t; INSERT INTO t (k, c, s) VALUES (1, 1, 3)",
        "DELETE FROM t WHERE k = 1 AND c = 1",
    )
    copy.settle()
    lasting = copy.rows()
    copy.follow(node, """
        INSERT INTO t (k, c) VALUES (1, 5) USING TTL 2;
        UPDATE t USING TTL 2 SET v = 1 WHERE k = 2 AND c = 0;
        UPDATE t USING TTL 2 SET s = 1 WHERE k = 3
    """)
    copy.bridge.stop()
    copy.bridge.start()
    copy.converge(lambda: lasting)


def test_delayed_records_and_a_lost_state_are_corrected(cdc, node, broker):
    execute(node, SIMPLE)
    copy = Copy(cdc)
    copy.follow(node, ";".join(f"INSERT INTO t (k, v) VALUES ({k}, 'a')" for k in range(5)))
    copy.settle()
    delayed = list(copy.records)
    copy.follow(node, "DELETE FROM t WHERE k = 0; UPDATE t SET v = 'b' WHERE k = 1")
    producer = KafkaProducer(bootstrap_servers=f"{BROKER}:9092", enable_idempotence=False)
    cdc.stack.callback(producer.close)
    for record in delayed:
        producer.send(cdc.table, record.value, record.key, record.headers).get()
    copy.bridge.wait_for(lambda: copy.rows() == table_rows(node) and len(copy.records) == 14)
    assert "state directory" in helenus(*copy.bridge.arguments[:-2], code=1)

    # Only the topic knows of this key, since its deletion has no event.
    copy.bridge.kill()
    shutil.rmtree(copy.state)
    execute(node, "ALTER TABLE t WITH cdc = false; DELETE FROM t WHERE k = 2")
    execute(node, "ALTER TABLE t WITH cdc = true")
    copy.bridge.start()
    copy.follow(node, "")
    copy.settle()
    copy.bridge.stop()
    assert len(copy.rows()) == 3 and len(copy.records) == 15

    assert "holds the state of" in helenus(*copy.bridge.arguments, "--topic", "other", code=1)
    producer.send(cdc.table, b"{}", b"{}").get()
    assert "not written by --mode rows" in helenus(*copy.bridge.arguments, code=1)


@extended
def test_rows_follow_schema_changes_drops_and_restores(cdc, node, data_dir, broker):
    execute(node, f"{SIMPLE}; INSERT INTO t (k, v) VALUES (1, 'a'); INSERT INTO t (k) VALUES (2)")
    repository = cdc.directory / "backups"
    helenus("backup", repository, "--data-dir", data_dir)
    copy = Copy(cdc)
    copy.follow(
        node,
        "",
        "ALTER TABLE t DROP v; ALTER TABLE t ADD v text",
        "CREATE TYPE u (a int); ALTER TABLE t ADD u u; UPDATE t SET u.a = 1 WHERE k = 1",
        "ALTER TYPE u ADD b int",
        "ALTER TABLE t WITH cdc = false; ALTER TABLE t RENAME k TO j;"
        "ALTER TABLE t WITH cdc = true",
        f"DROP TABLE t; {SIMPLE}; INSERT INTO t (k, v) VALUES (1, 'int')",
        f"DROP TABLE t; {SIMPLE.replace('int', 'bigint')}; INSERT INTO t (k) VALUES (1)",
        f"DROP TABLE t; {SIMPLE}",
    )
    time.sleep(2)
    copy.settle()
    helenus("restore", repository, "--only", cdc.table, "--data-dir", data_dir)
    copy.converge(lambda: [{"k": 1, "v": "a"}, {"k": 2, "v": None}])
    node.execute(f"DROP KEYSPACE {cdc.keyspace}")
    copy.converge(list)
    copy.bridge.stop()


@extended
def test_rows_recover_from_expired_changes_and_a_lost_topic(cdc, node, broker):
    execute(node, SIMPLE.replace("true", "{'enabled': true, 'ttl': 2}"))
    copy = Copy(cdc)
    copy.follow(node, "INSERT INTO t (k) VALUES (1)")
    copy.settle()
    copy.bridge.stop()
    execute(node, "DELETE FROM t WHERE k = 1; INSERT INTO t (k) VALUES (2)")
    wait_for(lambda: cdc.consumers()["kafka-rows"]["state"] == "expired")
    copy.bridge.start()
    copy.follow(node, "")
    copy.settle()
    copy.bridge.stop()
    with contextlib.closing(KafkaAdminClient(bootstrap_servers=f"{BROKER}:9092")) as admin:
        admin.delete_topics([cdc.table])
    copy.bridge.start()
    copy.bridge.wait_for_log("Kafka has lost records")
    copy.subscribe()
    copy.follow(node, "")


LONG = "x" * 20_000
TABLES = {
    "counter": [
        "(k int PRIMARY KEY, n counter) WITH",
        "UPDATE t SET n = n + 5 WHERE k = 1",
        "UPDATE t SET n = n - 2 WHERE k = 1",
        "DELETE FROM t WHERE k = 1",
    ],
    "equal keys": [
        "(k text, j blob, c decimal, v int, PRIMARY KEY ((k, j), c)) WITH",
        "INSERT INTO t (k, j, c, v) VALUES ('', 0x, 1.0, 1)",
        "INSERT INTO t (k, j, c, v) VALUES ('', 0x, 1.00, 2)",
        "DELETE FROM t WHERE k = '' AND j = 0x AND c = 1.000",
    ],
    "long keys": [
        "(k int, c text, PRIMARY KEY (k, c)) WITH",
        ";".join(f"INSERT INTO t (k, c) VALUES (1, '{LONG}{c}')" for c in "abc"),
        f"DELETE FROM t WHERE k = 1 AND c > '{LONG}a' AND c < '{LONG}c'",
    ],
    "compact": [
        "(k int PRIMARY KEY, v int) WITH COMPACT STORAGE AND",
        "INSERT INTO t (k, v) VALUES (1, 1)",
        "DELETE v FROM t WHERE k = 1",
    ],
    "dense": [
        "(k int, c int, d int, v int, PRIMARY KEY (k, c, d)) WITH COMPACT STORAGE "
        "AND CLUSTERING ORDER BY (c ASC, d DESC) AND",
        "INSERT INTO t (k, c, d, v) VALUES (1, 1, 1, 1)",
        "INSERT INTO t (k, c, v) VALUES (1, 1, 2)",
        "DELETE FROM t WHERE k = 1",
    ],
    "transactional": [
        "(k int PRIMARY KEY, v vector<float, 2>) WITH transactional_mode = 'full' AND",
        "BEGIN TRANSACTION INSERT INTO t (k, v) VALUES (1, [1, 2]) COMMIT TRANSACTION",
        "DELETE FROM t WHERE k = 1 IF EXISTS",
    ],
    "rate limit": [
        "(k int, c int, PRIMARY KEY (k, c)) "
        "WITH per_partition_rate_limit = {'max_reads_per_second': 20} AND",
        ";".join(f"INSERT INTO t (k, c) VALUES (1, {c})" for c in range(100)),
        "DELETE FROM t WHERE k = 1",
    ],
}


@extended
@pytest.mark.parametrize("kind", TABLES)
def test_rows_of_unusual_tables(cdc, node, broker, kind):
    definition, *scripts = TABLES[kind]
    node.execute(f"CREATE TABLE t {definition} cdc = true")
    copy = Copy(cdc)
    copy.settle()
    copy.follow(node, *scripts)
    copy.settle()
