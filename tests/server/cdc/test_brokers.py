"""The bridge under a broker's quota, and while brokers fail and leaders move."""

import contextlib
import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import threading
import time

import pytest
from conftest import BROKER, KAFKA, METRICS, PARTITIONS, SUBNET, Topic, extended, metric
from kafka import KafkaAdminClient, TopicPartition
from kafka.protocol.admin import AlterClientQuotasRequest
from launcher import wait_for

SIMPLE = "CREATE TABLE t (k int PRIMARY KEY, v text) WITH cdc = true"
THROTTLED = "helenus_cdc_kafka_throttled_responses_total"


def insert(session, keys, value=""):
    for key in keys:
        session.execute("INSERT INTO t (k, v) VALUES (%s, %s)", [key, value])


def mode_options(cdc, mode):
    return ["--mode", "rows", "--state-dir", cdc.directory / "state"] if mode == "rows" else []


class Keys:
    """The keys of a topic's records, including the repeated ones."""

    def __init__(self, cdc, topic, broker=BROKER):
        self.consumer, self.keys = Topic(topic, broker).consumer, []
        cdc.stack.callback(self.consumer.close)

    def read(self):
        batches = self.consumer.poll(timeout_ms=100, max_records=10_000)
        self.keys += [json.loads(record.key)["k"] for record in itertools.chain(*batches.values())]
        return batches

    def poll(self):
        while self.read():
            pass
        return sorted(self.keys)

    def wait_for_more(self, bridge, count):
        target = len(self.keys) + count
        bridge.wait_for(lambda: self.read() and len(self.keys) >= target)

    def assert_each_once(self, bridge, count):
        bridge.wait_for(lambda: len(self.poll()) >= count)
        assert self.poll() == list(range(count))


def set_quota(cdc, admin, name, bytes_per_second):
    """Limits the bridge until the test ends."""

    def alter(remove):
        entry = AlterClientQuotasRequest.EntryData
        entity = entry.EntityData(entity_type="client-id", entity_name="helenus-cdc")
        change = entry.OpData(key=name, value=float(bytes_per_second), remove=remove)
        request = AlterClientQuotasRequest(
            entries=[entry(entity=[entity], ops=[change])], validate_only=False
        )
        # kafka-python has no method for this request.
        response = admin._manager.run(admin._send_request_to_controller, request)
        assert response.entries[0].error_code == 0

    alter(remove=False)
    cdc.stack.callback(alter, remove=True)


@pytest.mark.parametrize("mode", ["changes", pytest.param("rows", marks=extended)])
def test_throttled_batch_is_not_sent_again(admin, cdc, node, mode):
    node.execute(SIMPLE)
    set_quota(cdc, admin, "producer_byte_rate", 10_000)
    bridge = cdc.bridge(*mode_options(cdc, mode), "--metrics", METRICS)
    topic = Keys(cdc, cdc.table)
    count = 0
    # Kafka averages over ten seconds, so it throttles after about a dozen rows.
    while not metric(THROTTLED):
        assert count < 100
        insert(node, range(count, count + 4), "x" * 9_000)
        count += 4
        topic.assert_each_once(bridge, count)
    insert(node, range(count, count + 10))
    topic.assert_each_once(bridge, count + 10)


@extended
def test_lost_state_is_rebuilt_from_throttled_fetches(admin, cdc, node):
    node.execute(SIMPLE)
    insert(node, range(30), "x" * 4_000)
    bridge = cdc.bridge(*mode_options(cdc, "rows"), "--metrics", METRICS)
    topic = Keys(cdc, cdc.table)
    topic.assert_each_once(bridge, 30)
    bridge.stop()
    shutil.rmtree(cdc.directory / "state")
    set_quota(cdc, admin, "consumer_byte_rate", 8_000)
    insert(node, [30])
    bridge.start()
    topic.assert_each_once(bridge, 31)
    assert metric(THROTTLED) and not metric("helenus_cdc_kafka_failures_total")


def test_silent_bootstrap_brokers_do_not_fail_an_attempt(cdc, node, broker):
    node.execute(SIMPLE)
    insert(node, [0])
    # The kernel completes these connections, but nothing reads from them.
    silent = [cdc.stack.enter_context(socket.create_server((BROKER, 0))) for _ in range(4)]
    brokers = ",".join(f"{BROKER}:{listener.getsockname()[1]}" for listener in silent)
    bridge = cdc.start("kafka", "--brokers", f"{brokers},{BROKER}:9092")
    bridge.wait_for_log("connected to Kafka")
    assert "no response" not in bridge.err.read_text()
    Keys(cdc, cdc.table).assert_each_once(bridge, 1)


class ThreeBrokers:
    """Brokers 1 to 3. The first is also the only controller, so only the others may fail."""

    def __init__(self, cdc):
        self.directory = cdc.directory
        self.addresses = {broker: SUBNET.address(20 + broker) for broker in (1, 2, 3)}
        for broker in self.addresses:
            cdc.stack.callback(self.kill, broker)
            self.start(broker)
        self.admin = KafkaAdminClient(bootstrap_servers=f"{self.addresses[1]}:9092")
        cdc.stack.callback(self.admin.close)
        wait_for(lambda: len(self.admin.describe_cluster()["brokers"]) == 3)

    def path(self, broker):
        return self.directory / f"broker{broker}"

    def start(self, broker):
        address = self.addresses[broker]
        properties = [f"node.id={broker}", f"controller.quorum.voters=1@{self.addresses[1]}:9093"]
        if broker != 1:
            properties += ["process.roles=broker", f"listeners=PLAINTEXT://{address}:9092"]
        subprocess.run([KAFKA, "start", self.path(broker), address, *properties], check=True)

    def kill(self, broker):
        if (self.path(broker) / "pid").exists():
            subprocess.run([KAFKA, "kill", self.path(broker)], check=True)

    def freeze(self, broker):
        os.kill(int((self.path(broker) / "pid").read_text()), signal.SIGSTOP)

    def partitions(self, topic):
        return self.admin.describe_topics([topic])[0]["partitions"]

    def move_leaders(self, topics, replicas):
        """Makes the first of `replicas` the leader of every partition."""

        def holds(condition):
            partitions = [partition for topic in topics for partition in self.partitions(topic)]
            return all(map(condition, partitions))

        partitions = itertools.product(topics, range(PARTITIONS))
        self.admin.alter_partition_reassignments({TopicPartition(*p): replicas for p in partitions})
        wait_for(lambda: holds(lambda p: p["replica_nodes"] == replicas and len(p["isr_nodes"]) == 3))
        self.admin.elect_leaders(0, {topic: list(range(PARTITIONS)) for topic in topics})
        wait_for(lambda: holds(lambda p: p["leader_id"] == replicas[0]))

    def has_stored(self, broker, topic, text):
        segments = self.path(broker).glob(f"data/{topic}-*/*.log")
        return any(text.encode() in segment.read_bytes() for segment in segments)


def count_connections(bridge):
    return bridge.err.read_text().count("connected to Kafka")


@contextlib.contextmanager
def inserting(session, keys):
    """Inserts rows from `keys` in the background."""
    stopped = threading.Event()

    def run():
        while not stopped.is_set():
            insert(session, [next(keys)])
            time.sleep(0.005)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


@extended
def test_nothing_is_lost_or_repeated_while_leaders_move(cdc, node):
    node.execute(SIMPLE)
    kafka, keys = ThreeBrokers(cdc), itertools.count()
    # The bridge for rows knows only the broker that will be killed.
    bootstrap = {"changes": [1, 2, 3], "rows": [2]}
    bridges, topics = {}, {}
    for mode, brokers in bootstrap.items():
        addresses = ",".join(f"{kafka.addresses[broker]}:9092" for broker in brokers)
        options = ["--brokers", addresses, "--topic", mode, "--partitions", str(PARTITIONS)]
        bridges[mode] = cdc.start("kafka", *options, *mode_options(cdc, mode))
        bridges[mode].wait_for_log("connected to Kafka")
        wait_for(lambda mode=mode: kafka.partitions(mode))
        assert [len(p["replica_nodes"]) for p in kafka.partitions(mode)] == [3] * PARTITIONS
        topics[mode] = Keys(cdc, mode, kafka.addresses[1])

    def check():
        last = next(keys)
        insert(node, [last])
        for mode, topic in topics.items():
            topic.assert_each_once(bridges[mode], last + 1)

    with inserting(node, keys):
        for replicas in ([3, 1, 2], [1, 2, 3], [2, 1, 3]):
            kafka.move_leaders(topics, replicas)
            for mode, topic in topics.items():
                topic.wait_for_more(bridges[mode], 50)
    check()

    # The frozen follower delays the acknowledgement of a batch that the next leader already has.
    kafka.freeze(3)
    insert(node, [next(keys)], "in doubt")
    wait_for(lambda: all(kafka.has_stored(1, topic, "in doubt") for topic in topics))
    connections = {bridge: count_connections(bridge) for bridge in bridges.values()}
    kafka.kill(2)
    insert(node, [next(keys)])
    for bridge, count in connections.items():
        bridge.wait_for(lambda bridge=bridge, count=count: count_connections(bridge) > count)
    # kafka-python would wait for the frozen broker.
    kafka.kill(3)
    check()
    assert "Kafka has lost records" not in bridges["rows"].err.read_text()
