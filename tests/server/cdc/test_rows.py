"""`helenus cdc kafka --mode rows`: the last record of every key must equal the table."""

import contextlib
import itertools
import json
import os
import random
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from cassandra import ConsistencyLevel
from cassandra.cluster import NoHostAvailable
from cassandra.query import SimpleStatement
from conftest import (
    BROKER, METRICS, PARTITIONS, PASSWORD, SUBNET, Topic, connect, create_keyspace, execute,
    extended, helenus, metric,
)
from kafka import KafkaProducer, TopicPartition
from kafka.admin import (
    ACL, ACLOperation, ACLPermissionType, ConfigResource, ResourcePattern, ResourceType,
)
from kafka.partitioner.default import murmur2
from launcher import retry, wait_for
from model import SCHEMA, Writer

SIMPLE = "CREATE TABLE t (k int PRIMARY KEY, v text) WITH cdc = true"
WIDE = "CREATE TABLE t (k int, c int, s int STATIC, v int, PRIMARY KEY (k, c)) WITH cdc = true"
# Verification would conceal a change that was missed, so most tests turn it off.
NEVER = ["--verify-percent=0"]
OFTEN = ["--verify-interval=1s", "--verify-percent=50"]
THIRTY_DAYS = str(30 * 24 * 60 * 60 * 1000)
CREATED_SETTINGS = {
    "cleanup.policy": "compact", "compression.type": "producer", "delete.retention.ms": THIRTY_DAYS,
}


def configure(admin, topic, settings):
    admin.alter_configs([ConfigResource("TOPIC", topic, settings)])
    wait_for(lambda: settings.items() <= topic_settings(admin, topic).items())


def topic_settings(admin, topic):
    (topics,) = admin.describe_configs([ConfigResource("TOPIC", topic)]).values()
    return {name: setting["value"] for name, setting in topics[topic].items()}


def insert_rows(session, keys, value):
    inserts = (f"INSERT INTO t (k, v) VALUES ({key}, '{value}')" for key in keys)
    while batch := list(itertools.islice(inserts, 100)):
        session.execute(f"BEGIN UNLOGGED BATCH {';'.join(batch)} APPLY BATCH")


def ordered(rows):
    return sorted(rows, key=lambda row: json.dumps(row, sort_keys=True))


def table_rows(session, level=ConsistencyLevel.QUORUM):
    select = SimpleStatement("SELECT JSON * FROM t", consistency_level=level)
    return ordered(json.loads(text) for (text,) in session.execute(select))


class Copy:
    """A bridge, and what an upsert consumer makes of its topic."""

    def __init__(self, cdc, *options, verify=NEVER, port=9092):
        self.cdc, self.state = cdc, cdc.directory / "state"
        self.bridge = cdc.bridge(
            "--mode", "rows", "--state-dir", self.state, *verify, *options, "--metrics", METRICS,
            port=port,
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

        self.bridge.wait_for(lambda: "kafka-rows" in retry(self.cdc.consumers))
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
@pytest.mark.parametrize("verify", [NEVER, OFTEN], ids=["events", "verified"])
def test_rows_converge_although_nodes_and_the_bridge_are_killed(cdc, broker, verify):
    nodes, session = start_cluster(cdc)
    execute(session, f"{SCHEMA} AND cdc = true")
    weak = cdc.stack.enter_context(connect(*cdc.hosts.split(","), level=ConsistencyLevel.ONE))
    weak.set_keyspace(cdc.keyspace)
    copy, writers = Copy(cdc, verify=verify), [Writer(session), Writer(session), Writer(weak)]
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
def test_rows_recover_from_expired_changes_and_a_lost_topic(cdc, node, admin):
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
    admin.delete_topics([cdc.table])
    copy.bridge.start()
    copy.bridge.wait_for_log("Kafka has lost records")
    copy.subscribe()
    copy.follow(node, "")


def test_verification_finds_a_row_that_expires_without_an_event(cdc, node, broker):
    execute(node, SIMPLE.replace("true", "false"))
    insert_rows(node, range(1, 4), "a")
    execute(node, "INSERT INTO t (k) VALUES (0) USING TTL 6; ALTER TABLE t WITH cdc = true")
    copy = Copy(cdc, verify=OFTEN)
    copy.settle()
    copy.converge(lambda: [{"k": k, "v": "a"} for k in range(1, 4)])
    assert sum(record.key != b'{"k":0}' for record in copy.records) == 3


@extended
def test_verification_undoes_writes_that_were_lost_with_their_replica(cdc, broker):
    nodes, session = start_cluster(cdc, "cluster.max_hint_window=0s", "repair.enabled=false")
    execute(session, f"{SIMPLE} AND read_repair = 'NONE'")
    insert_rows(session, range(5), "a")
    before = table_rows(session)
    with connect(nodes[0].address, level=ConsistencyLevel.ONE) as alone:
        alone.set_keyspace(cdc.keyspace)
        for member in nodes[1:]:
            member.kill()
        execute(alone, """
            DELETE FROM t WHERE k = 0;
            UPDATE t SET v = 'b' WHERE k = 1;
            INSERT INTO t (k) VALUES (9)
        """)
        after = table_rows(alone, ConsistencyLevel.ONE)
    for member in nodes[1:]:
        member.start()
    for member in nodes[1:]:
        member.wait()
    tail = cdc.start("tail", "--from", "earliest")
    tail.events(5 + 3)
    tail.kill()
    copy = Copy(cdc, verify=OFTEN)
    copy.converge(lambda: after)
    copy.settle()
    copy.wait_for_commit()

    nodes[0].kill()
    copy.converge(lambda: before)
    copy.bridge.wait_for(lambda: metric("helenus_cdc_rows_verification_records_total") == 3)
    # The writes return without an event, as they do with a late hint.
    nodes[0].start()
    copy.converge(lambda: after)
    copy.settle()


@extended
def test_verification_yields_to_changes_and_resumes_after_a_restart(cdc, node, broker):
    def scanned():
        return retry(lambda: metric("helenus_cdc_rows_verification_scanned"), OSError) or 0

    execute(node, SIMPLE.replace("true", "false"))
    insert_rows(node, range(5000), "a")
    execute(node, "ALTER TABLE t WITH cdc = true")
    copy = Copy(cdc, verify=["--verify-interval=1s", "--verify-percent=2"])
    copy.bridge.wait_for(scanned)
    copy.follow(node, "UPDATE t SET v = 'b' WHERE k = 1")
    copy.bridge.kill()
    assert "verification completed" not in copy.bridge.err.read_text()

    # With this interval, only a pass that is resumed can complete.
    copy = Copy(cdc, verify=["--verify-interval=1h", "--verify-percent=50"])
    copy.bridge.wait_for_log("verification completed")
    assert '"rows":5000' in copy.bridge.err.read_text()
    assert len(copy.rows()) == 5000 and len(copy.records) == 5001
    assert abs(metric("helenus_cdc_rows_verified_timestamp_seconds") - time.time()) < 600


def test_burst_in_one_partition_stays_within_its_rate_limit(cdc, broker):
    cdc.hosts = SUBNET.address(7)
    cdc.start_node(cdc.hosts, f"http.address={cdc.hosts}", "http.port=9180").wait()
    node = cdc.stack.enter_context(connect(cdc.hosts))
    create_keyspace(node, cdc.keyspace)
    limit = "per_partition_rate_limit = {'max_reads_per_second': 60}"
    node.execute(f"CREATE TABLE t (k int, c int, PRIMARY KEY (k, c)) WITH cdc = true AND {limit}")
    copy = Copy(cdc)
    copy.settle()
    copy.bridge.stop()
    for first in range(0, 500, 100):
        inserts = ";".join(f"INSERT INTO t (k, c) VALUES (1, {first + c})" for c in range(100))
        node.execute(f"BEGIN UNLOGGED BATCH {inserts} APPLY BATCH")
    copy.bridge.start()
    copy.follow(node, "")
    # A resync can publish the rows before the bridge has looked up their changes.
    copy.wait_for_commit()
    assert metric("helenus_partition_rate_limited_total", f"{cdc.hosts}:9180") == 0


def test_partition_over_its_rate_limit_does_not_hold_up_the_others(cdc, node, broker):
    limit = "per_partition_rate_limit = {'max_reads_per_second': 1}"
    node.execute(f"CREATE TABLE t (k int, c int, PRIMARY KEY (k, c)) WITH cdc = true AND {limit}")
    copy = Copy(cdc)
    copy.settle()
    copy.follow(node, "INSERT INTO t (k, c) VALUES (1, -1)")
    reader = cdc.stack.enter_context(connect(*cdc.hosts.split(",")))
    is_done = threading.Event()

    def exceed_the_limit():
        while not is_done.is_set():
            with contextlib.suppress(NoHostAvailable):
                reader.execute(f"SELECT * FROM {cdc.keyspace}.t WHERE k = 1")

    with ThreadPoolExecutor() as pool:
        reading = pool.submit(exceed_the_limit)
        try:
            # The bridge needs twenty reads for these rows, and nearly all its reads are rejected.
            for first in range(0, 500, 100):
                inserts = ";".join(f"INSERT INTO t (k, c) VALUES (1, {first + c})" for c in range(100))
                node.execute(f"BEGIN UNLOGGED BATCH {inserts} APPLY BATCH")
            node.execute("DELETE FROM t WHERE k = 1 AND c = -1")
            copy.bridge.wait_for_log("rejected")
            node.execute("INSERT INTO t (k, c) VALUES (2, 0)")
            copy.bridge.wait_for(lambda: {"k": 2, "c": 0} in copy.rows())
            assert copy.is_pending()
        finally:
            is_done.set()
        reading.result()
    # The rejected rows follow, also after a crash. Only a change of columns would start a resync.
    copy.bridge.kill()
    node.execute("ALTER TABLE t WITH per_partition_rate_limit = {}")
    copy.bridge.start()
    copy.follow(node, "")


def test_static_row_does_not_use_up_the_rate_limit(cdc, node, broker):
    node.execute(f"{WIDE} AND per_partition_rate_limit = {{'max_reads_per_second': 1}}")
    copy = Copy(cdc)
    copy.settle()
    copy.follow(
        node,
        ";".join(f"INSERT INTO t (k, c, v) VALUES (1, {c}, 0)" for c in range(3)),
        "DELETE FROM t WHERE k = 1 AND c = 1; UPDATE t SET v = 9 WHERE k = 1 AND c = 2",
    )
    copy.settle()


def test_topic_that_deletes_rows_is_refused(cdc, node, admin):
    execute(node, SIMPLE)
    copy = Copy(cdc)
    assert topic_settings(admin, cdc.table) == CREATED_SETTINGS
    copy.follow(node, "INSERT INTO t (k) VALUES (1)")
    copy.settle()
    copy.bridge.stop()
    (record,) = copy.records
    for policy in ["compact,delete", "delete"]:
        configure(admin, cdc.table, {"cleanup.policy": policy})
        assert "--add-config cleanup.policy=compact" in helenus(*copy.bridge.arguments, code=1)

    # The rows that Kafka has deleted return once the topic is fixed.
    admin.delete_records({TopicPartition(cdc.table, record.partition): record.offset + 1})
    configure(admin, cdc.table, {"retention.ms": "-1"})
    copy = Copy(cdc)
    copy.follow(node, "")
    copy.bridge.stop()
    configure(admin, cdc.table, {"retention.ms": "3600000"})
    Copy(cdc, "--allow-retention").follow(node, "INSERT INTO t (k) VALUES (2)")


def create_compacted_topic(admin, name):
    admin.create_topics({name: {"configs": {"cleanup.policy": "compact"}}}, wait_for_metadata=True)


def test_existing_topic_keeps_tombstones_longer_unless_it_has_its_own_setting(cdc, node, admin):
    execute(node, f"{SIMPLE}; INSERT INTO t (k) VALUES (1)")
    create_compacted_topic(admin, cdc.table)
    copy = Copy(cdc)
    copy.follow(node, "")
    raised = {"cleanup.policy": "compact", "delete.retention.ms": THIRTY_DAYS}
    assert "raised delete.retention.ms" in copy.bridge.err.read_text()
    wait_for(lambda: topic_settings(admin, cdc.table) == raised)
    copy.bridge.stop()

    configure(admin, cdc.table, {"delete.retention.ms": "1000"})
    copy.bridge.start()
    copy.bridge.wait_for_log("the topic sets delete.retention.ms=1000")
    copy.follow(node, "INSERT INTO t (k) VALUES (2)")
    assert topic_settings(admin, cdc.table)["delete.retention.ms"] == "1000"


def test_changes_are_not_sent_to_a_compacted_topic(cdc, node, admin):
    execute(node, SIMPLE)
    create_compacted_topic(admin, cdc.table)
    command = cdc.command("kafka", "--brokers", f"{BROKER}:9092")
    assert "--add-config cleanup.policy=delete" in helenus(*command, code=1)


def test_topic_of_another_application_is_not_altered(cdc, node, admin):
    execute(node, SIMPLE)
    create_compacted_topic(admin, cdc.table)
    with contextlib.closing(KafkaProducer(bootstrap_servers=f"{BROKER}:9092")) as producer:
        producer.send(cdc.table, b"{}", b"{}").get()
    rows = ["--mode", "rows", "--state-dir", cdc.directory / "state"]
    command = cdc.command("kafka", "--brokers", f"{BROKER}:9092", *rows)
    assert "not written by --mode rows" in helenus(*command, code=1)
    assert topic_settings(admin, cdc.table) == {"cleanup.policy": "compact"}


def test_topic_that_compresses_is_refused_until_it_is_deleted(cdc, node, admin):
    execute(node, SIMPLE)
    copy = Copy(cdc)
    copy.settle()
    configure(admin, cdc.table, {"cleanup.policy": "compact", "compression.type": "gzip"})
    node.execute("INSERT INTO t (k) VALUES (1)")
    copy.converge(lambda: table_rows(node))
    copy.bridge.stop()
    assert "Kafka compresses" in helenus(*copy.bridge.arguments, code=1)

    # The stored record stays compressed, and a bridge without state must read it.
    configure(admin, cdc.table, {"cleanup.policy": "compact", "compression.type": "producer"})
    shutil.rmtree(copy.state)
    assert "Kafka compresses" in helenus(*copy.bridge.arguments, code=1)
    admin.delete_topics([cdc.table])
    Copy(cdc).follow(node, "")


def test_topic_that_is_deleted_under_the_bridge_is_published_again(cdc, node, admin):
    execute(node, SIMPLE)
    copy = Copy(cdc)
    insert_rows(node, range(20), "old")
    copy.follow(node, "")
    copy.settle()
    admin.delete_topics([cdc.table])
    node.execute("INSERT INTO t (k) VALUES (20)")
    copy.bridge.wait_for_log("Kafka has lost records")
    copy.subscribe()
    copy.follow(node, "")


@extended
def test_lost_state_is_rebuilt_from_a_topic_that_kafka_has_compacted(cdc, node, admin):
    execute(node, SIMPLE)
    copy = Copy(cdc)
    eager = {"segment.ms": "100", "min.cleanable.dirty.ratio": "0.0", "delete.retention.ms": "0"}
    configure(admin, cdc.table, eager)
    for keys, value in [(range(60), "old"), (range(0, 60, 2), "new")]:
        insert_rows(node, keys, value)
        copy.follow(node, "")
    copy.follow(node, f"DELETE FROM t WHERE k IN {tuple(range(40, 60))}")

    def is_compacted():
        # Kafka only compacts a segment once a later record has closed it.
        insert_rows(node, range(100, 120), time.time())
        copy.subscribe()
        copy.follow(node, "")
        return sum(json.loads(record.key)["k"] < 100 for record in copy.records) == 40

    wait_for(is_compacted, interval=1)
    copy.bridge.kill()
    shutil.rmtree(copy.state)
    count = len(copy.records)
    execute(node, """
        ALTER TABLE t WITH cdc = false;
        DELETE FROM t WHERE k IN (0, 1);
        UPDATE t SET v = 'last' WHERE k IN (2, 50);
        ALTER TABLE t WITH cdc = true
    """)
    copy.bridge.start()
    copy.follow(node, "")
    copy.settle()
    assert len(copy.rows()) == 59 and len(copy.records) == count + 4


@extended
def test_rows_need_only_the_documented_permissions(cdc, broker, admin):
    def allow(*operations):
        topic = ResourcePattern(ResourceType.TOPIC, cdc.table)
        for operation in operations:
            admin.create_acls([ACL("User:bridge", "*", operation, ACLPermissionType.ALLOW, topic)])

    allow(ACLOperation.CREATE, ACLOperation.READ, ACLOperation.WRITE)
    cdc.hosts = SUBNET.address(6)
    settings = ["auth.authenticator=password", f"auth.superuser_password={PASSWORD}"]
    cdc.start_node(cdc.hosts, *settings).wait()
    session = cdc.stack.enter_context(connect(cdc.hosts, password=PASSWORD))
    create_keyspace(session, cdc.keyspace)
    execute(session, f"""
        {SIMPLE};
        INSERT INTO t (k, v) VALUES (1, 'a');
        CREATE ROLE bridge WITH LOGIN = true AND PASSWORD = '{PASSWORD}';
        GRANT SELECT ON t TO bridge;
        GRANT SELECT ON cdc_consumers TO bridge;
        GRANT MODIFY ON cdc_consumers TO bridge
    """)
    password = cdc.directory / "password"
    password.write_text(PASSWORD)
    login = [
        "-u", "bridge", "-p", PASSWORD, "--kafka-ca-file", broker.ca_file,
        "--sasl-mechanism", "scram-sha-512", "--sasl-username", "bridge",
        "--sasl-password-file", password,
    ]
    rows = ["--mode", "rows", "--state-dir", cdc.directory / "state"]
    command = cdc.command("kafka", "--brokers", f"{BROKER}:9094", *rows, *login)
    assert "grant DescribeConfigs" in helenus(*command, code=1)
    allow(ACLOperation.DESCRIBE_CONFIGS)
    assert "system_views.helenus" in helenus(*command, code=1)
    session.execute("GRANT SELECT ON system_views.helenus TO bridge")
    copy = Copy(cdc, *login, verify=OFTEN, port=9094)
    copy.follow(session, "", "DELETE FROM t WHERE k = 1; INSERT INTO t (k) VALUES (2)")
    copy.bridge.wait_for_log("verification completed")
    assert topic_settings(admin, cdc.table) == CREATED_SETTINGS
    assert "cannot get a producer id" not in copy.bridge.err.read_text()

    # Only a topic that has the broker's default needs a further permission.
    copy.bridge.stop()
    admin.reset_configs([ConfigResource("TOPIC", cdc.table, ["delete.retention.ms"])])
    wait_for(lambda: "delete.retention.ms" not in topic_settings(admin, cdc.table))
    assert f"--add-config delete.retention.ms={THIRTY_DAYS}" in helenus(*command, code=1)
    allow(ACLOperation.ALTER_CONFIGS)
    copy.bridge.start()
    copy.bridge.wait_for(lambda: topic_settings(admin, cdc.table) == CREATED_SETTINGS)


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
    "transactional with large rows": [
        "(k int, c int, v text, PRIMARY KEY (k, c)) WITH transactional_mode = 'full' AND",
        ";".join(f"INSERT INTO t (k, c, v) VALUES (1, {c}, '{'v' * 90_000}')" for c in range(60)),
        "DELETE FROM t WHERE k = 1 AND c < 30",
    ],
    "nested keys": [
        "(k int, c frozen<tuple<int, text>>, d frozen<set<int>>, e text, s int STATIC, "
        "PRIMARY KEY (k, c, d, e)) WITH CLUSTERING ORDER BY (c DESC, d ASC, e DESC) AND",
        "INSERT INTO t (k, c, d, e) VALUES (1, (1, null), {}, '');"
        "INSERT INTO t (k, c, d, e) VALUES (1, (1, 'a'), {2, 1}, 'e')",
        "UPDATE t SET s = 1 WHERE k = 1",
        "DELETE FROM t WHERE k = 1 AND c >= (0, '')",
    ],
    "rate limit": [
        "(k int, c int, PRIMARY KEY (k, c)) "
        "WITH per_partition_rate_limit = {'max_reads_per_second': 2} AND",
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
