"""A table with every kind of column, random writes to it, and its reconstruction from events."""

import collections
import json
import random
import threading
import time
import uuid

from cassandra import ConsistencyLevel, InvalidRequest
from cassandra.protocol import SyntaxException
from cassandra.query import SimpleStatement

SCHEMA = """
    CREATE TYPE point (x int, y text);
    CREATE TABLE t (
        k int, c int, d int, s int STATIC, ss set<int> STATIC, v text, f frozen<list<int>>,
        tags set<text>, m map<text, int>, l list<int>, p point, PRIMARY KEY (k, c, d)
    ) WITH CLUSTERING ORDER BY (c ASC, d DESC)
"""
STATICS, REGULARS, FIELDS = ["s", "ss"], ["v", "f", "tags", "m", "l", "p"], ["x", "y"]
SHORT_TTL = 1
NEVER = float("inf")
OLDEST = -NEVER


class Writer(threading.Thread):
    """Writes at random, and repeats each statement until it is acknowledged."""

    def __init__(self, session, lists=True):
        super().__init__(daemon=True)
        seed = random.getrandbits(32)
        print("seed", seed)
        self.session, self.random, self.lists = session, random.Random(seed), lists
        self.is_stopped, self.error = False, None
        # The timestamps of the acknowledged writes, divided by 10.
        self.acknowledged = set()
        # Those of the writes that a truncation may have discarded, which have no event.
        self.overtaken = range(0)
        self.count = self.timestamp = 0

    def modification(self, k):
        """Returns a statement with a placeholder for `USING TIMESTAMP`."""
        pick, number = self.random.choice, self.random.randrange
        c, d, n, tag = number(4), number(4), number(10**6), pick("abcd")
        row = f"k = {k} AND c = {c} AND d = {d}"
        ttl = f"AND TTL {pick([0, 0, 0, SHORT_TTL, 10_000 + n])}"
        lists = [f"l = l + [{n}, 1]", f"l = [{n}, 2] + l", f"l = [{n}, 3]"] if self.lists else []
        assignment = pick([
            f"v = 'é\"{n}'", "v = null", f"f = [{n}, 1]", f"tags = tags + {{'{tag}', 'e'}}",
            f"tags = tags - {{'{tag}'}}", f"tags = {{'{tag}'}}", f"m['{tag}'] = {n}",
            f"m = m - {{'{tag}'}}", f"m = {{'{tag}': {n}}}", f"p.x = {n}", "p.x = null",
            f"p.y = '{tag}'", f"p = {{y: '{n}'}}", *lists,
        ])
        static = pick([f"s = {n}", "s = null", f"ss = ss + {{{c}}}", f"ss = ss - {{{c}}}"])
        low, high = pick([">", ">="]), pick(["<", "<="])
        rows = pick([
            f"c = {c}", f"c {low} {c}", f"c {high} {c}", f"c = {c} AND d {low} {d}",
            f"c = {c} AND d {high} {d}", f"c = {c} AND d {low} 0 AND d {high} 3",
        ])
        return self.random.choices(*zip(
            (f"INSERT INTO t (k, c, d, v, m) VALUES ({k}, {c}, {d}, '{n}', {{'z': 1}}) @ {ttl}", 15),
            (f"INSERT INTO t (k, c, d) VALUES ({k}, {c}, {d}) @ {ttl}", 5),
            (f"UPDATE t @ {ttl} SET {assignment} WHERE {row}", 60),
            (f"UPDATE t @ {ttl} SET {static} WHERE k = {k}", 8),
            (f"DELETE {pick(REGULARS)} FROM t @ WHERE {row}", 6),
            (f"DELETE FROM t @ WHERE {row}", 3),
            (f"DELETE FROM t @ WHERE k = {k} AND {rows}", 2.5),
            (f"DELETE FROM t @ WHERE k = {k}", 0.5),
        ))[0]

    def write(self):
        # The hot partitions move, so that later writes do not conceal a lost event.
        k = self.count // 100 + self.random.randrange(3)
        self.timestamp = max(self.timestamp + 10, int(time.time() * 1e5) * 10)
        using, kind = f"USING TIMESTAMP {self.timestamp}", self.random.random()
        row = f"k = {k} AND c = {self.random.randrange(4)} AND d = 0"
        is_logged = kind >= 0.1
        if kind < 0.07:
            statement = f"UPDATE t SET v = 'lwt{self.count}' WHERE {row} IF f = null"
        elif kind < 0.1:
            by_value = f"UPDATE t {using} SET l = l - [1, 2] WHERE {row}"
            statement = self.random.choice([by_value, f"DELETE FROM t WHERE {row} IF EXISTS"])
        elif kind < 0.2:
            statements = [self.modification(k + offset).replace("@", using) for offset in (0, 1)]
            statements.append(f"INSERT INTO t (k, c, d, v) VALUES ({k}, 9, 0, 'batch') {using}")
            statement = f"BEGIN BATCH {'; '.join(statements)}; APPLY BATCH"
        else:
            statement = self.modification(k).replace("@", using)
        while True:
            try:
                self.session.execute(statement, timeout=10)
                break
            except (InvalidRequest, SyntaxException):
                raise
            except Exception as error:
                print("retrying a write:", error)
                time.sleep(0.2)
        self.acknowledged.update([self.timestamp // 10] * is_logged)
        self.count += 1

    def run(self):
        try:
            while not self.is_stopped:
                self.write()
                time.sleep(0.002)
        except Exception as error:
            self.error = error

    def truncate(self):
        first = self.timestamp // 10
        self.session.execute("TRUNCATE t")
        self.overtaken = range(first, self.timestamp // 10 + 1)

    def wait_for_writes(self, count):
        target = self.count + count
        while self.count < target:
            assert not self.error
            time.sleep(0.02)

    def finish(self):
        self.is_stopped = True
        if self.is_alive():
            self.join()
        assert not self.error
        time.sleep(SHORT_TTL + 1)


def position(clustering):
    """Maps a clustering prefix to a tuple that sorts in clustering order."""
    return tuple(sign * clustering[name] for name, sign in (("c", 1), ("d", -1)) if name in clustering)


def covers(deletion, row):
    """Returns whether a deletion covers the row at a position. The static row's is `()`."""
    if deletion["scope"] != "range":
        keys = {name: cell["value"] for name, cell in deletion["after"].items()}
        return deletion["scope"] == "partition" or position(keys) == row

    def admits(bound, sign):
        if not bound:
            return True
        prefix = position(bound["clustering"])
        head = row[: len(prefix)]
        return bound["inclusive"] if head == prefix else (head > prefix) == (sign > 0)

    return row != () and admits(deletion["range"]["start"], 1) and admits(deletion["range"]["end"], -1)


def elements(column, value):
    """Returns the written cells of a column by their path."""
    if value is None:
        return {}
    if column in ("tags", "ss"):
        return {element: element for element in value}
    if column in ("m", "l", "p"):
        return {path: element for path, element in value.items() if element is not None}
    return {None: value}


def assemble(column, cells):
    """Returns the value of a column as SELECT JSON formats it."""
    if not cells:
        return None
    if column in ("tags", "ss"):
        return sorted(cells)
    if column == "l":
        return [cells[id] for id in sorted(cells, key=lambda id: (uuid.UUID(id).time, uuid.UUID(id).bytes))]
    if column == "p":
        return {field: cells.get(field) for field in FIELDS}
    return cells if column == "m" else cells[None]


def rebuild_topic(partitions):
    """Returns the rows that the events in each partition of a topic describe."""
    rows = {}
    for events in partitions:
        resets = [index for index, event in enumerate(events) if event.get("signal") in ("drop", "snapshot")]
        rows.update(rebuild(events[max([0, *resets]) :]))
    return rows


def rebuild(events):
    """Returns the rows that the events since a drop or snapshot describe, whatever their order."""
    generation = max([0] + [e["source"]["generation"] for e in events if e.get("signal") in ("truncate", "snapshot")])
    deletions = collections.defaultdict(list)
    column_deletions = collections.defaultdict(lambda: OLDEST)
    # For each row, the newest (timestamp, is a tombstone, expiration, value) of each cell.
    rows = collections.defaultdict(dict)
    for event in events:
        source = event["source"]
        if "signal" in event or source["generation"] < generation:
            continue
        cells = dict(event["after"])
        key = {name: cells.pop(name)["value"] for name in "kcd" if name in cells}
        if event["op"] == "d":
            deletions[key["k"]].append(event)
            continue
        row_key, timestamp = (key["k"], position(key)), source["ts_us"] or 0

        def put(path, value):
            version = (timestamp, value is None, source["expiration"] or NEVER, value)
            if version[:3] > rows[row_key].get(path, (OLDEST,))[:3]:
                rows[row_key][path] = version

        if event["op"] == "i" or (event["op"] == "r" and not cells):
            put(("marker", None), True)
        for column, cell in cells.items():
            if cell["deletion_ts"] is not None:
                previous = column_deletions[row_key, column]
                column_deletions[row_key, column] = max(previous, cell["deletion_ts"])
            for path in cell.get("deleted_elements", []):
                put((column, FIELDS[path] if column == "p" else path), None)
            for path, value in elements(column, cell["value"]).items():
                put((column, path), value)

    live, now = collections.defaultdict(lambda: collections.defaultdict(dict)), time.time()
    times = {}
    for (k, row), cells in rows.items():
        deleted = max([OLDEST] + [d["source"]["ts_us"] for d in deletions[k] if covers(d, row)])
        for (column, path), (timestamp, is_tombstone, expiration, value) in cells.items():
            if timestamp > max(deleted, column_deletions[(k, row), column]):
                if not is_tombstone and expiration > now:
                    live[k, row][column][path] = value
                    times[k, row, column] = (timestamp, expiration)

    result = {}
    partitions_with_rows = {k for k, row in live if row}
    for (k, row), cells in list(live.items()):
        if row or k not in partitions_with_rows:
            statics = live.get((k, ()), {})
            values = {name: assemble(name, statics.get(name)) for name in STATICS}
            values |= {name: assemble(name, cells.get(name)) for name in REGULARS}
            timestamp, expiration = times.get((k, row, "v"), (None, NEVER))
            result[k, row] = values | {"written": timestamp, "expires": expiration != NEVER}
    return result


def read_table(session):
    """Returns the rows of the source table in the form of `rebuild`."""
    columns = ", ".join(STATICS + REGULARS)
    select = f"SELECT JSON k, c, d, {columns}, WRITETIME(v) AS written, TTL(v) AS expires FROM t"
    result = {}
    for (text,) in session.execute(SimpleStatement(select, consistency_level=ConsistencyLevel.ALL)):
        row = json.loads(text)
        key = {name: value for name in "kcd" if (value := row.pop(name)) is not None}
        result[key["k"], position(key)] = row | {"expires": row["expires"] is not None}
    return result
