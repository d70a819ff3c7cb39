"""An application that keeps writing during a migration, and checks its reads against a model."""

import concurrent.futures
import contextlib
import random
import threading
import time

from launcher import wait_for

# Cassandra flushes and compacts `events` all the time. With so short a grace period, a compaction
# purges tombstones unless the migration prevents it.
SCHEMA = """
    CREATE TABLE live.events (k int, c int, inserted int, v int, s set<int>, m map<int, int>,
        PRIMARY KEY (k, c)) WITH gc_grace_seconds = 1 AND memtable_flush_period_in_ms = 1000
        AND compaction = {'class': 'SizeTieredCompactionStrategy', 'min_threshold': 2};
    CREATE TABLE live.counts (k int PRIMARY KEY, n counter);
    CREATE TABLE live.lists (k int PRIMARY KEY, l list<int>, version int)"""
PAUSED_TABLES = ["live.counts", "live.lists"]
WRITERS = 2
PARTITIONS = 200
PAUSED_PARTITIONS = 10
LONG_TTL = 50_000
SHORT_TTL = 2


def empty_row():
    """`v` is a value, its write time and whether it expires."""
    return {"inserted": None, "v": None, "s": set(), "m": {}}


def without_empty_rows(partition):
    return {c: row for c, row in partition.items() if row != empty_row()}


def read_events(session, where=""):
    """Returns the partitions in the form of the model, in which a short TTL is a deletion."""
    partitions = {}
    query = f"SELECT k, c, inserted, v, WRITETIME(v), TTL(v), s, m FROM live.events {where}"
    for k, c, inserted, v, written, ttl, s, m in session.execute(query):
        if v == -1:
            assert ttl is not None and ttl <= SHORT_TTL
        elif ttl is not None:
            assert abs(time.time() + ttl - (written / 1e6 + LONG_TTL)) < 60
        cell = None if v in (None, -1) else (v, written, ttl is not None)
        row = {"inserted": inserted, "v": cell, "s": set(s or ()), "m": dict(m or {})}
        partitions.setdefault(k, {})[c] = row
    return {k: without_empty_rows(partition) for k, partition in partitions.items()}


class Writer:
    """Owns some partitions, and the model of their acknowledged writes."""

    def __init__(self, number):
        self.random = random.Random(number)
        self.lock = threading.Lock()
        self.events = {k: {} for k in range(number, PARTITIONS, WRITERS)}
        self.paused_keys = range(number, PAUSED_PARTITIONS, WRITERS)
        self.counts = {}
        self.lists = {}
        self.timestamp = 0
        self.steps = 0

    def change_event(self, k):
        """Applies a random write to the model, and returns its statement."""
        self.timestamp = max(self.timestamp + 1, time.time_ns() // 1000)
        partition = self.events[k]
        c, n, element = (self.random.randrange(limit) for limit in (4, 10**6, 4))
        row = partition.setdefault(c, empty_row())
        using = f"USING TIMESTAMP {self.timestamp}"
        key = f"WHERE k = {k} AND c = {c}"
        kind = self.random.randrange(14)
        if kind == 0:
            partition.clear()
            return f"DELETE FROM live.events {using} WHERE k = {k}"
        if kind == 1:
            for deleted in (c, c + 1):
                partition.pop(deleted, None)
            return f"DELETE FROM live.events {using} WHERE k = {k} AND c >= {c} AND c < {c + 2}"
        if kind == 2:
            del partition[c]
            return f"DELETE FROM live.events {using} {key}"
        if kind == 3:
            row["v"] = None
            row["m"].pop(element, None)
            return f"DELETE v, m[{element}] FROM live.events {using} {key}"
        if kind == 4:
            row["v"] = None
            return f"UPDATE live.events {using} AND TTL {SHORT_TTL} SET v = -1 {key}"
        if kind == 5:
            row["v"] = (n, self.timestamp, True)
            return f"UPDATE live.events {using} AND TTL {LONG_TTL} SET v = {n} {key}"
        if kind == 6:
            row["s"].discard(element)
            return f"UPDATE live.events {using} SET s = s - {{{element}}} {key}"
        if kind <= 8:
            row["s"].add(element)
            row["m"][element] = n
            return f"UPDATE live.events {using} SET s = s + {{{element}}}, m[{element}] = {n} {key}"
        # Nothing deletes `inserted` alone, because the copy omits the marker of such a row.
        row.update(inserted=n, v=(n, self.timestamp, False), s={element}, m={element: n})
        values = f"{k}, {c}, {n}, {n}, {{{element}}}, {{{element}: {n}}}"
        return f"INSERT INTO live.events (k, c, inserted, v, s, m) VALUES ({values}) {using}"

    def write_what_needs_a_pause(self, session):
        k = self.random.choice(self.paused_keys)
        session.execute(f"UPDATE live.counts SET n = n + 1 WHERE k = {k}")
        self.counts[k] = self.counts.get(k, 0) + 1
        items, version = self.lists.get(k, ([], "null"))
        if items and self.random.randrange(4) == 0:
            statement = f"DELETE FROM live.lists WHERE k = {k}"
            del self.lists[k]
        else:
            change = f"l = l + [{self.steps}], version = {self.steps}"
            statement = f"UPDATE live.lists SET {change} WHERE k = {k}"
            self.lists[k] = ([*items, self.steps], self.steps)
        assert session.execute(f"{statement} IF version = {version}").was_applied

    def step(self, reads, writes, paused_writes):
        k = self.random.choice(list(self.events))
        statement = self.change_event(k)
        for session in writes:
            session.execute(statement)
        assert read_events(reads, f"WHERE k = {k}").get(k, {}) == without_empty_rows(self.events[k])
        if paused_writes and self.steps % 10 == 0:
            self.write_what_needs_a_pause(paused_writes)
        self.steps += 1


class Application:
    """A context manager that runs the writers, at first with one cluster."""

    def __init__(self, session):
        self.routes = {"reads": session, "writes": [session], "paused_writes": session}
        self.writers = [Writer(number) for number in range(WRITERS)]
        self.is_stopped = False
        self.executor = concurrent.futures.ThreadPoolExecutor(WRITERS)

    def __enter__(self):
        self.futures = [self.executor.submit(self.run, writer) for writer in self.writers]
        return self

    def __exit__(self, *_):
        self.is_stopped = True
        self.executor.shutdown()
        for future in self.futures:
            future.result()

    def run(self, writer):
        while not self.is_stopped:
            with writer.lock:
                writer.step(**self.routes)
            time.sleep(0.01)

    @contextlib.contextmanager
    def between_requests(self):
        with contextlib.ExitStack() as stack:
            for writer in self.writers:
                stack.enter_context(writer.lock)
            yield

    def route(self, steps=20, **routes):
        """Changes where requests go, and waits until each writer has made `steps` more."""
        with self.between_requests():
            self.routes |= routes
        for writer, future in zip(self.writers, self.futures):
            goal = writer.steps + steps
            wait_for(lambda: writer.steps >= goal or future.done(), "the application")
            if future.done():
                future.result()

    def assert_matches(self, session, with_paused_tables=True):
        """Compares all rows with the model."""
        with self.between_requests():
            events = read_events(session)
            counts, lists = {}, {}
            for writer in self.writers:
                for k, partition in writer.events.items():
                    assert events.pop(k, {}) == without_empty_rows(partition), k
                counts |= writer.counts
                lists |= writer.lists
            assert not events
            if with_paused_tables:
                assert dict(session.execute("SELECT k, n FROM live.counts")) == counts
                stored = session.execute("SELECT k, l, version FROM live.lists")
                assert {k: (items, version) for k, items, version in stored} == lists
