"""The training workload of the profile-guided build: an online shop.

It shares no schema or statement with the latte workloads. It must stay broad, because the compiler
optimizes code that it does not reach for size.
"""

import contextlib
import itertools
import random
import re
import struct
import subprocess
import tempfile
import time
from pathlib import Path

import launcher
from harness.common import BenchmarkError, progress, wait_until
from harness.pipeline import (
    CONSISTENCY_CODES, EXECUTE, INT, PREPARE, SERIAL_CONSISTENCY, SKIP_METADATA, VALUES, Session,
    query, succeeds, value,
)

CLUSTER_SIZES = [1, 3]
# Each workload has a weight, and runs for that many time slices.
SLICE_SECONDS = 0.05
USERS = 12_000
SHOPS = 120
ORDERS_PER_SHOP = 150
SETTINGS = ["memtable.flush_size=6MiB", "compaction.throughput=0", "repair.enabled=false"]

QUERY = 0x07
BATCH = 0x0D
PAGE_SIZE = 0x04
PAGING_STATE = 0x08
TIMESTAMP = 0x20
ROWS_RESULT = b"\0\0\0\x02"
HAS_MORE_PAGES = 0x02

SCHEMA = [
    "TABLE shop.users (id uuid PRIMARY KEY, name text, age int, score double, photo blob)",
    "TABLE shop.sessions (id text PRIMARY KEY, owner uuid, seen timestamp, state blob)",
    "TABLE shop.orders (shop int, number bigint, note text, total double, "
    "PRIMARY KEY (shop, number))",
    "TABLE shop.visits (shop int, region text, at timestamp, page text, bytes int, "
    "banner text STATIC, PRIMARY KEY ((shop, region), at, page)) "
    "WITH CLUSTERING ORDER BY (at DESC, page ASC)",
    "TABLE shop.carts (id uuid PRIMARY KEY, tags set<text>, items map<text, int>, log list<text>)",
    "TABLE shop.stock (id int PRIMARY KEY, units int)",
    "TABLE shop.hits (shop int PRIMARY KEY, hits counter)",
    "TABLE shop.payments (id text PRIMARY KEY, amount double, memo text) WITH cdc = true",
    "TABLE shop.products (id uuid PRIMARY KEY, kind text, price double, shape vector<float, 48>)",
    "INDEX ON shop.products (kind) USING 'sai'",
    "INDEX ON shop.products (price) USING 'sai'",
    "INDEX ON shop.products (shape) USING 'sai'",
]
WORDS = [f"{stem}-{number}".encode() for stem in ("red", "wooden", "box") for number in range(20)]


def user_id(number):
    return struct.pack(">QQ", number * 2_654_435_761, number)


# A marker `$name` binds the result of the function with that name.
GENERATORS = {
    "user": lambda: user_id(random.randrange(USERS)),
    "token": lambda: random.randbytes(random.randrange(4, 14)).hex().encode(),
    "shop": lambda: INT.pack(random.randrange(SHOPS)),
    "order": lambda: struct.pack(">q", random.randrange(ORDERS_PER_SHOP)),
    "time": lambda: struct.pack(">q", time.time_ns() // 1_000_000),
    "int": lambda: INT.pack(random.randrange(4)),
    "double": lambda: struct.pack(">d", random.random()),
    "word": lambda: random.choice(WORDS),
    "words": lambda: INT.pack(1) + value(random.choice(WORDS)),
    "text": lambda: b" ".join(random.choices(WORDS, k=random.randrange(1, 9))),
    "blob": lambda: random.randbytes(random.choice([12, 50, 90, 300, 700])),
    "vector": lambda: struct.pack(">48f", *(random.random() for _ in range(48))),
}
INSERT_USER = (
    "INSERT INTO shop.users (id, name, age, score, photo) "
    "VALUES ($user, $text, $int, $double, $blob)"
)
INSERT_SESSION = (
    "INSERT INTO shop.sessions (id, owner, seen, state) VALUES ($token, $user, $time, $blob)"
)
INSERT_ORDER = (
    "INSERT INTO shop.orders (shop, number, note, total) VALUES ($shop, $order, $text, $double)"
)
VISITS = "shop = $shop AND region = 'north'"
SELECT_USER = "SELECT name, age, score, photo FROM shop.users WHERE id = $user"
WRITES = [
    (16, INSERT_SESSION),
    (4, INSERT_USER),
    (4, INSERT_ORDER),
    (1, f"{INSERT_SESSION} USING TTL 3"),
    (4, "INSERT INTO shop.visits (shop, region, at, page, bytes) "
        "VALUES ($shop, 'north', $time, $word, $int) USING TTL 86400"),
    (1, f"UPDATE shop.visits SET banner = $text WHERE {VISITS}"),
    (1, "UPDATE shop.users SET score = $double WHERE id = $user"),
    (2, "UPDATE shop.carts SET tags = tags + $words, items[$word] = $int, log = log + $words "
        "WHERE id = $user"),
    (1, "DELETE items[$word] FROM shop.carts WHERE id = $user"),
    (1, "DELETE FROM shop.sessions WHERE id = $token"),
    (1, "DELETE FROM shop.orders WHERE shop = $shop AND number = 7"),
    (1, "DELETE FROM shop.orders WHERE shop = $int AND number > $order"),
    (1, f"BEGIN BATCH {INSERT_ORDER}; {INSERT_SESSION}; APPLY BATCH"),
    (1, f"BEGIN UNLOGGED BATCH {'; '.join([INSERT_ORDER] * 6)}; APPLY BATCH"),
    (2, "UPDATE shop.hits SET hits = hits + 1 WHERE shop = $shop"),
    (5, "INSERT INTO shop.payments (id, amount, memo) VALUES ($token, $double, $text)"),
    (2, "INSERT INTO shop.products (id, kind, price, shape) "
        "VALUES ($user, $word, $double, $vector)"),
    (10, "UPDATE shop.users SET name = $text WHERE id = $user IF age < 9"),
    (2, f"{INSERT_SESSION} IF NOT EXISTS"),
    (1, "INSERT INTO shop.stock (id, units) VALUES ($int, 0) IF NOT EXISTS"),
    (3, "UPDATE shop.stock SET units = $int WHERE id = $int IF units = $int"),
    (2, "UPDATE shop.stock SET units = units + 1 WHERE id = 0 IF EXISTS"),
]
READS = [
    (14, SELECT_USER),
    (1, "SELECT * FROM shop.sessions WHERE id = $token"),
    (1, "SELECT name, writetime(name) FROM shop.users WHERE id IN ($user, $user, $user)"),
    (1, "SELECT JSON * FROM shop.users WHERE id = $user"),
    (3, "SELECT note FROM shop.orders WHERE shop = $shop AND number = $order"),
    (4, "SELECT number, note, total FROM shop.orders WHERE shop = $shop LIMIT 12"),
    (2, "SELECT * FROM shop.orders WHERE shop = $shop AND number >= $order LIMIT 40"),
    (2, "SELECT * FROM shop.orders WHERE shop = $shop ORDER BY number DESC LIMIT 15"),
    (2, f"SELECT at, page, bytes FROM shop.visits WHERE {VISITS} LIMIT 30"),
    (1, f"SELECT * FROM shop.visits WHERE {VISITS} AND at < $time ORDER BY at ASC"),
    (1, "SELECT note FROM shop.orders WHERE shop = $shop AND total > 0.9 ALLOW FILTERING"),
    (1, "SELECT count(*), min(number), avg(total) FROM shop.orders WHERE shop = $shop"),
    (1, "SELECT * FROM shop.carts WHERE id = $user"),
    (1, "SELECT hits FROM shop.hits WHERE shop = $shop"),
]
SCANS = [
    (2, "SELECT count(*) FROM shop.users"),
    (2, "SELECT count(*) FROM shop.orders"),
    (1, "SELECT sum(total), max(number) FROM shop.orders WHERE total < $double ALLOW FILTERING"),
    (1, "SELECT shop, sum(total) FROM shop.orders GROUP BY shop"),
    (1, "SELECT * FROM shop.orders"),
    (1, "SELECT id, name FROM shop.users WHERE token(id) > token($user) LIMIT 900"),
    (1, "SELECT * FROM shop.payments_cdc_log LIMIT 500"),
    (1, "SELECT id, price FROM shop.products WHERE kind = $word"),
    (1, "SELECT id FROM shop.products WHERE price > $double LIMIT 25"),
]
VIEW_READS = [
    "SELECT name FROM shop.users_by_age WHERE age = $int LIMIT 25",
    "SELECT age, avg(score) FROM shop.users_by_age GROUP BY age",
    "SELECT id FROM shop.users_by_age WHERE age > $int ALLOW FILTERING",
]
VECTOR_SEARCHES = [
    "SELECT id FROM shop.products ORDER BY shape ANN OF $vector LIMIT 6",
    "SELECT id FROM shop.products WHERE price > $double ORDER BY shape ANN OF $vector LIMIT 6",
]


def encode_parameters(consistency, values, paging_state=b""):
    """Encodes query parameters, with a random choice of the options in which drivers differ."""
    flags = VALUES | PAGE_SIZE | SERIAL_CONSISTENCY
    flags |= random.getrandbits(8) & (SKIP_METADATA | TIMESTAMP)
    if paging_state:
        flags |= PAGING_STATE
    encoded = struct.pack(">HB", CONSISTENCY_CODES[consistency], flags) + values
    encoded += INT.pack(2000) + paging_state + struct.pack(">H", CONSISTENCY_CODES["SERIAL"])
    if flags & TIMESTAMP:
        encoded += struct.pack(">q", time.time_ns() // 1000)
    return encoded


def next_paging_state(result):
    if result and result.startswith(ROWS_RESULT) and result[7] & HAS_MORE_PAGES:
        return result[12:16 + INT.unpack_from(result, 12)[0]]
    return b""


class Statement:
    def __init__(self, session, template):
        self.session = session
        self.template = template
        self.generators = [GENERATORS[name] for name in re.findall(r"\$(\w+)", template)]
        self.text = value(re.sub(r"\$\w+", "?", template).encode())
        result = session.broadcast(PREPARE, self.text)
        self.id = result[4:6 + int.from_bytes(result[4:6], "big")]

    def bind(self, key=()):
        """Encodes `key`, followed by random values for the remaining markers."""
        values = [*key, *(generate() for generate in self.generators[len(key):])]
        return struct.pack(">H", len(values)) + b"".join(map(value, values))

    def requests(self, keys, consistency, opcode):
        for key in keys:
            if opcode == BATCH:
                entries = b"".join(b"\x01" + self.id + self.bind() for _ in range(4))
                options = struct.pack(">HB", CONSISTENCY_CODES[consistency], 0)
                is_unlogged = random.getrandbits(1)
                yield struct.pack(">BH", is_unlogged, 4) + entries + options
                continue
            prefix = self.id if opcode == EXECUTE else self.text
            values = self.bind(key)
            result = yield prefix + encode_parameters(consistency, values)
            while state := next_paging_state(result):
                result = yield prefix + encode_parameters(consistency, values, state)

    def run(self, keys, consistency, in_flight=96, opcode=EXECUTE):
        clients = [self.requests(keys, consistency, opcode) for _ in range(in_flight)]
        stats = self.session.run(clients, opcode)
        if stats.errors:
            # Contention or a busy machine can cause a few timeouts.
            message = f"`{self.template}` had errors: {dict(stats.errors)}"
            if sum(stats.errors.values()) > len(stats.latencies) / 2:
                raise BenchmarkError(message)
            progress(message)


def time_slices(count):
    """Yields empty keys for `count` time slices."""
    deadline = time.monotonic() + count * SLICE_SECONDS
    while time.monotonic() < deadline:
        yield ()


def load(session):
    users = ((user_id(number),) for number in range(USERS))
    Statement(session, INSERT_USER).run(users, "ALL")
    shops = [INT.pack(shop) for shop in range(SHOPS)]
    orders = [struct.pack(">q", order) for order in range(ORDERS_PER_SHOP)]
    Statement(session, INSERT_ORDER).run(itertools.product(shops, orders), "ALL")


def write(session, consistency):
    for weight, template in WRITES:
        Statement(session, template).run(time_slices(weight), consistency)
    insert = Statement(session, INSERT_ORDER)
    insert.run(time_slices(1), consistency, opcode=BATCH)
    insert.run(time_slices(1), consistency, opcode=QUERY)
    insert.run(time_slices(2), consistency, in_flight=2)


def read(session, consistency):
    for weight, template in READS:
        Statement(session, template).run(time_slices(weight), consistency)
    for weight, template in SCANS:
        Statement(session, template).run(time_slices(weight), consistency, in_flight=1)
    for template in VECTOR_SEARCHES:
        Statement(session, template).run(time_slices(1), "ONE", in_flight=4)
    select = Statement(session, SELECT_USER)
    select.run(time_slices(1), "SERIAL")
    select.run(time_slices(1), consistency, opcode=QUERY)
    select.run(time_slices(2), consistency, in_flight=2)


def saturate(binary, address, consistency):
    """Adds protocol v5, compression, and deeper pipelines than a Python client sustains."""
    for workload, option in [
        ("write", "--connections=1"), ("read", "--protocol=4"), ("mixed", "--protocol=5"),
        ("mixed", "--lz4"),
    ]:
        command = [binary, "bench", workload, address, option, "--keyspace=shop", "--rows=4000"]
        command += ["--columns=3", "--column-bytes=75", "--duration=1s", "--in-flight=96"]
        command.append(f"--consistency={consistency}")
        result = subprocess.run(command, capture_output=True, text=True)
        if result.returncode:
            raise BenchmarkError(f"`helenus bench {workload}` failed: {result.stderr}")


def read_view(address, consistency):
    """Runs last, because any view changes the path of all writes."""
    definition = "SELECT * FROM shop.users WHERE age IS NOT NULL AND id IS NOT NULL PRIMARY KEY (age, id)"
    query(address, f"CREATE MATERIALIZED VIEW shop.users_by_age AS {definition}", "ONE")
    wait_until(lambda: succeeds(address, "SELECT id FROM shop.users_by_age LIMIT 1", "ONE"), "the view")
    with Session([address], allow_warnings=True) as session:
        Statement(session, INSERT_USER).run(time_slices(1), consistency)
        for template in VIEW_READS:
            Statement(session, template).run(time_slices(2), consistency, in_flight=1)


def train(binary, cluster):
    size = len(cluster.members)
    address = cluster.addresses[0]
    usual, occasional = ("ONE", "QUORUM") if size == 1 else ("QUORUM", "ONE")
    replication = {"class": "NetworkTopologyStrategy", "replication_factor": size}
    query(address, f"CREATE KEYSPACE shop WITH replication = {replication}", "ONE")
    for definition in SCHEMA:
        query(address, f"CREATE {definition}", "ONE")

    def run_on_all(*command):
        for member in cluster.members:
            member.command(*command)

    with Session(cluster.addresses, allow_warnings=True) as session:
        load(session)
        write(session, usual)
        read(session, usual)  # Mostly from memtables.
        run_on_all("flush")
        write(session, occasional)
        read(session, occasional)  # Merges memtables and SSTables.
        run_on_all("flush")
        read(session, usual)  # From several SSTables.
        run_on_all("compact", "shop")
        read(session, usual)  # From one SSTable.
    if size > 1:
        cluster.members[0].command("repair", "shop")
    saturate(binary, address, usual)
    read_view(address, usual)


def run(binary, wrapper):
    """Runs the workload on nodes that are started with the command prefix `wrapper`."""
    random.seed(1)
    for size in CLUSTER_SIZES:
        progress(f"training on a cluster of {size}")
        with contextlib.ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            cluster = launcher.Cluster(binary, directory, size, SETTINGS)
            stack.callback(cluster.close)
            if size == 1:
                cluster.members[0].settings = SETTINGS  # Without seeds, as a single node is run.
            cluster.start(wrapper=wrapper)
            cluster.wait_until_all_up()
            train(binary, cluster)
            # A node writes its profile when it exits.
            for member in cluster.members:
                if member.stop():
                    raise BenchmarkError(f"a node did not stop cleanly:\n{member.log()}")
    progress("training is complete")
