"""Fixtures: Helenus nodes, a Kafka broker, and the `helenus cdc` processes between them."""

import contextlib
import itertools
import json
import os
import pathlib
import re
import subprocess
import urllib.request

import pytest
from cassandra import ConsistencyLevel
from cassandra.auth import PlainTextAuthProvider
from cassandra.cluster import EXEC_PROFILE_DEFAULT, Cluster, ExecutionProfile
from cassandra.policies import RoundRobinPolicy
from kafka import KafkaAdminClient, KafkaConsumer, TopicPartition
from kafka.partitioner.default import murmur2
from launcher import DEADLINE_SECONDS, Node, Subnet, wait_for
from model import rebuild_topic

BINARY = os.environ["BINARY_UNDER_TEST"]
KAFKA = pathlib.Path(__file__).parents[2] / "harness/kafka"
SUBNET = Subnet()
NODE = SUBNET.address(1)
BROKER = SUBNET.address(9)
METRICS = f"{SUBNET.address(8)}:9180"
PASSWORD = "kafka-secret"
PARTITIONS = 3

extended = pytest.mark.skipif(not os.environ["EXTENDED"], reason="needs --extended")


def helenus(*arguments, code=0):
    """Asserts the exit code and returns the output, or the error output of a failure."""
    result = subprocess.run([BINARY, *arguments], capture_output=True, text=True, timeout=120)
    assert result.returncode == code, result.stdout + result.stderr
    return result.stderr if code else result.stdout


def metric(name, address=METRICS):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    text = opener.open(f"http://{address}/metrics").read().decode()
    match = re.search(rf"^{name}(?:{{.*}})? (.*)$", text, re.MULTILINE)
    return match and float(match[1])


class Process:
    """A restartable `helenus` process whose output goes to files."""

    names = itertools.count()

    def __init__(self, directory, *arguments):
        name = directory / f"{arguments[0]}{next(self.names)}"
        self.arguments, self.out, self.err = arguments, name.with_suffix(".out"), name.with_suffix(".log")
        self.start()

    def start(self):
        with self.out.open("w") as out, self.err.open("a") as err:
            self.process = subprocess.Popen([BINARY, *self.arguments], stdout=out, stderr=err)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def stop(self):
        self.process.terminate()
        assert self.process.wait(DEADLINE_SECONDS) == 0, self.err.read_text()

    def wait_for(self, condition):
        def check():
            assert self.process.poll() is None, self.err.read_text()
            return condition()

        return wait_for(check)

    def wait_for_log(self, text):
        self.wait_for(lambda: text in self.err.read_text())

    def lines(self, count):
        """Waits for at least `count` lines of output."""
        self.wait_for(lambda: self.out.read_text().count("\n") >= count)
        return self.out.read_text().split("\n")[:-1]

    def events(self, count):
        return [json.loads(line) for line in self.lines(count)]


@contextlib.contextmanager
def connect(*addresses, password=None, level=ConsistencyLevel.QUORUM):
    profile = ExecutionProfile(RoundRobinPolicy(), consistency_level=level, request_timeout=60)
    with Cluster(
        addresses,
        protocol_version=5,
        connect_timeout=30,
        control_connection_timeout=30,
        execution_profiles={EXEC_PROFILE_DEFAULT: profile},
        auth_provider=password and PlainTextAuthProvider("cassandra", password),
        schema_metadata_enabled=False,
        token_metadata_enabled=False,
    ) as cluster:
        yield cluster.connect()


def execute(session, script):
    for statement in filter(str.strip, script.split(";")):
        session.execute(statement)


def create_keyspace(session, name, factor=1):
    replication = {"class": "SimpleStrategy", "replication_factor": factor}
    execute(session, f"CREATE KEYSPACE {name} WITH replication = {replication}; USE {name}")


class Broker:
    """Listens without security on port 9092, and with TLS and SASL on port 9094."""

    def __init__(self, directory):
        self.directory, self.ca_file = directory, directory / "ca.pem"
        helenus("cert", "ca", "--dir", directory)
        helenus("cert", "node", "broker", "--host", BROKER, "--dir", directory)
        pem = [(directory / f"broker.{suffix}").read_text() for suffix in ("key", "pem")]
        (directory / "keystore.pem").write_text("".join(pem))

    def start(self):
        module = "org.apache.kafka.common.security"
        scram = [f"SCRAM-SHA-{bits}" for bits in (256, 512)]
        jaas = "listener.name.sasl_ssl.{}.sasl.jaas.config={} required {};"
        properties = [
            f"listeners=PLAINTEXT://{BROKER}:9092,CONTROLLER://{BROKER}:9093,SASL_SSL://{BROKER}:9094",
            "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_SSL:SASL_SSL",
            "ssl.keystore.type=PEM",
            f"ssl.keystore.location={self.directory}/keystore.pem",
            f"sasl.enabled.mechanisms=PLAIN,{','.join(scram)}",
            jaas.format("plain", f"{module}.plain.PlainLoginModule", f'user_bridge="{PASSWORD}"'),
            *(jaas.format(name.lower(), f"{module}.scram.ScramLoginModule", "") for name in scram),
            f"num.partitions={PARTITIONS}",
            "auto.create.topics.enable=false",
            "message.max.bytes=100000",
            "log.cleaner.enable=true",
            "log.cleaner.backoff.ms=500",
            "log.cleaner.dedupe.buffer.size=4000000",
            "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "allow.everyone.if.no.acl.found=true",
            "super.users=User:ANONYMOUS",
        ]
        users = " ".join(f"--add-scram {name}=[name=bridge,password={PASSWORD}]" for name in scram)
        command = [KAFKA, "start", self.directory, BROKER, *properties]
        subprocess.run(command, env=os.environ | {"FORMAT_OPTIONS": users}, check=True)

    def kill(self):
        subprocess.run([KAFKA, "kill", self.directory], check=True)


class Topic:
    """Accumulates the events of each partition, and checks their partitioning."""

    def __init__(self, name, broker=BROKER):
        self.consumer = KafkaConsumer(bootstrap_servers=f"{broker}:9092", auto_offset_reset="earliest")
        self.consumer.assign([TopicPartition(name, index) for index in range(PARTITIONS)])
        self.partitions = [[] for _ in range(PARTITIONS)]

    def poll(self):
        """Returns all events so far."""
        while batches := self.consumer.poll(timeout_ms=100, max_records=10_000):
            for record in itertools.chain(*batches.values()):
                event = json.loads(record.value)
                if "after" in event:
                    assert record.partition == (murmur2(record.key) & 0x7FFFFFFF) % PARTITIONS
                    assert json.loads(record.key) == {"k": event["after"]["k"]["value"]}
                self.partitions[record.partition].append(event)
        return list(itertools.chain(*self.partitions))

    def rows(self):
        self.poll()
        return rebuild_topic(self.partitions)

    def signals(self):
        self.poll()
        return [[event["signal"] for event in events if "signal" in event] for events in self.partitions]


@pytest.fixture(scope="session")
def broker(tmp_path_factory):
    broker = Broker(tmp_path_factory.mktemp("kafka"))
    try:
        broker.start()
        yield broker
    finally:
        if (broker.directory / "pid").exists():
            broker.kill()


@pytest.fixture
def admin(broker):
    with contextlib.closing(KafkaAdminClient(bootstrap_servers=f"{BROKER}:9092")) as client:
        yield client


@pytest.fixture(scope="session")
def data_dir(tmp_path_factory):
    return tmp_path_factory.mktemp("helenus") / NODE


@pytest.fixture(scope="session")
def node(data_dir):
    with Node(BINARY, data_dir, NODE), connect(NODE) as session:
        yield session


class Context:
    """The keyspace of one test, and the processes and consumers that end with the test."""

    def __init__(self, directory, keyspace, stack):
        self.directory, self.keyspace, self.stack = directory, keyspace, stack
        self.table, self.hosts = f"{keyspace}.t", NODE

    def own(self, process):
        self.stack.callback(process.kill)
        self.stack.callback(lambda: print(process.arguments, process.err.read_text()[-3000:]))
        return process

    def start_node(self, address, *settings):
        node = Node(BINARY, self.directory / address, address, settings)
        node.start()
        self.stack.callback(node.kill)
        self.stack.callback(lambda: print(address, node.log()[-3000:]))
        return node

    def command(self, name, *arguments):
        return ["cdc", name, self.table, "--host", self.hosts, *arguments]

    def start(self, name, *arguments):
        return self.own(Process(self.directory, *self.command(name, *arguments)))

    def bridge(self, *arguments, port=9092):
        bridge = self.start("kafka", "--brokers", f"{BROKER}:{port}", *arguments)
        bridge.wait_for_log("connected to Kafka")
        return bridge

    def topic(self):
        topic = Topic(self.table)
        self.stack.callback(topic.consumer.close)
        return topic

    def consumers(self):
        lines = helenus(*self.command("consumers", "--json")).splitlines()
        return {consumer["consumer"]: consumer for consumer in map(json.loads, lines)}


@pytest.fixture
def cdc(tmp_path, node, keyspaces=(f"ks{index}" for index in itertools.count())):
    with contextlib.ExitStack() as stack:
        context = Context(tmp_path, next(keyspaces), stack)
        create_keyspace(node, context.keyspace)
        yield context
