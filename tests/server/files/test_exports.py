"""Files that PostgreSQL, DuckDB and pandas have written give the rows of the CQL literals."""

import datetime
import decimal
import ipaddress
import os
import shutil
import subprocess
import tempfile
import uuid
from pathlib import Path

import duckdb
import numpy
import pandas
import pytest

TEXT = 'say "hi", it\'s C:\\new\n\tline; é'
TEXTS = [TEXT, "", "NULL", "a, b", " s", "10:15", "(x)", "[z]", "'q'", '"q"', "a=b"]
UUID = "5b6962dd-3f90-11e4-8c93-0800200c9a66"
MOMENT = "2025-11-23 18:05:09.123"
DIGITS = "170141183460469231731687303715884105727"


def quote(text):
    return "'" + text.replace("'", "''") + "'"


QUOTED_TEXTS = f"[{', '.join(map(quote, TEXTS))}]"
# The CQL type and literal of each column.
COLUMNS = {
    "yes": ("boolean", "true"),
    "tiny": ("tinyint", "-3"),
    "small": ("smallint", "-300"),
    "whole": ("int", "70000"),
    "big": ("bigint", "9007199254740993"),
    "huge": ("varint", DIGITS),
    "single": ("float", "1.5"),
    "large": ("double", "1e300"),
    "endless": ("double", "-Infinity"),
    "exact": ("decimal", "12.50"),
    "words": ("text", quote(TEXT)),
    "bytes": ("blob", "0x00ff61225c"),
    "day": ("date", "'2025-11-23'"),
    "clock": ("time", "'18:05:09.5'"),
    "naive": ("timestamp", f"'{MOMENT}Z'"),
    "zoned": ("timestamp", f"'{MOMENT}+0200'"),
    "span": ("duration", "14mo3d4h5m6s500ms"),
    "lapse": ("duration", "3d4h5m6s500ms"),
    "id": ("uuid", UUID),
    "host": ("inet", "'::1'"),
    "texts": ("list<text>", QUOTED_TEXTS),
    "numbers": ("set<int>", "{1, 2}"),
    "nested": ("list<frozen<list<int>>>", "[[1, 2], [3, 4]]"),
    "moments": ("list<timestamp>", f"['{MOMENT}Z']"),
    "pairs": ("map<text, int>", "{'a b': 1, 'c=d': 2}"),
    "place": ("frozen<spot>", f"{{x: 1, y: {quote(TEXT)}}}"),
    "couple": ("tuple<int, text>", "(1, 'a, b')"),
    "point": ("vector<float, 2>", "[1.5, 2]"),
}
# The SQL of both databases.
SQL = {
    "yes": "true",
    "small": "-300::smallint",
    "whole": "70000",
    "big": "9007199254740993",
    "single": "1.5::real",
    "large": "1e300::float8",
    "endless": "'-infinity'::float8",
    "exact": "12.50",
    "words": quote(TEXT),
    "day": "date '2025-11-23'",
    "clock": "time '18:05:09.5'",
    "naive": f"timestamp '{MOMENT}'",
    "zoned": f"timestamptz '{MOMENT}+02'",
    "span": "interval '1 year 2 months 3 days 04:05:06.5'",
    "id": f"uuid '{UUID}'",
    "texts": f"ARRAY{QUOTED_TEXTS}",
    "numbers": "ARRAY[2, 1]",
    "nested": "ARRAY[[1, 2], [3, 4]]",
    "moments": f"ARRAY[timestamp '{MOMENT}']",
    "point": "ARRAY[1.5, 2]::real[]",
}


def assert_loads(shell, names, file, option=""):
    """The file has a row with the key 1 and all the values, and one with only the key 2."""
    columns = ", ".join(f"{name} {COLUMNS[name][0]}" for name in names)
    literals = ", ".join(COLUMNS[name][1] for name in names)
    shell.run(
        f"""CREATE TYPE spot (x int, y text);
        CREATE TABLE t (k int PRIMARY KEY, {columns});
        CREATE TABLE expected (k int PRIMARY KEY, {columns});
        INSERT INTO expected (k, {", ".join(names)}) VALUES (1, {literals});
        INSERT INTO expected (k) VALUES (2)"""
    )
    listed = f"(k, {', '.join(names)})" if file.endswith(".txt") else ""
    shell.run(f"COPY t {listed} FROM '{file}' {'WITH' if option else ''} {option}")
    assert shell.rows() == shell.rows("expected")


def create_table(values):
    selection = ", ".join(f'{value} AS "{name}"' for name, value in values.items())
    return f"CREATE TABLE t AS SELECT 1 AS k, {selection}; INSERT INTO t (k) VALUES (2)"


@pytest.fixture(scope="module")
def psql():
    """Runs commands in a PostgreSQL server of its own, which listens only on a socket file."""
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
    # The server refuses to run as root.
    user = "postgres" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory() as directory:
        if user:
            shutil.chown(directory, user)

        def run(program, *arguments):
            command = [programs / program, *arguments]
            return subprocess.check_output(command, user=user, cwd=directory)

        run("initdb", "--no-sync", "--encoding=UTF8", "--locale=C", "data")
        options = f"-k {directory} -c listen_addresses= -c TimeZone=Asia/Kolkata"
        run("pg_ctl", "start", "-D", "data", "-l", "log", "-o", options)
        yield lambda text: run("psql", "-XqAt", "-h", directory, "-d", "postgres", "-c", text)
        run("pg_ctl", "stop", "-D", "data")


@pytest.mark.parametrize(
    ("file", "export", "option"),
    [
        ("t.csv", "COPY t TO STDOUT (FORMAT csv, HEADER)", "SOURCE = 'POSTGRESQL'"),
        ("t.csv", "COPY t TO STDOUT CSV HEADER DELIMITER ';' FORCE QUOTE *", "SOURCE = 'POSTGRESQL'"),
        ("t.txt", "COPY t TO STDOUT", "FORMAT = 'TEXT'"),
        ("t.jsonl", "SELECT row_to_json(t) FROM t", ""),
        ("t.json", "SELECT json_agg(t) FROM t", ""),
    ],
)
def test_postgresql(shell, psql, file, export, option):
    values = SQL | {
        "huge": DIGITS,
        "bytes": "'\\x00ff61225c'::bytea",
        "host": "inet '::1'",
        "pairs": """'{"a b": 1, "c=d": 2}'::jsonb""",
        "place": f"ROW(1, {quote(TEXT)})::spot",
    }
    psql(f"CREATE TYPE spot AS (x int, y text); {create_table(values)}")
    Path(file).write_bytes(psql(export))
    psql("DROP TABLE t; DROP TYPE spot")
    assert_loads(shell, values, file, option)


@pytest.mark.parametrize(
    ("file", "how"), [("t.csv", ""), ("t.csv.gz", "(DELIMITER '|')"), ("t.json", ""), ("t.json", "(ARRAY)")]
)
def test_duckdb(shell, file, how):
    values = SQL | {
        "tiny": "-3::tinyint",
        "huge": f"{DIGITS}::hugeint",
        "bytes": "'\\x00\\xFFa\"\\x5C'::blob",
        "pairs": "MAP {'a b': 1, 'c=d': 2}",
        "place": f"{{'x': 1, 'y': {quote(TEXT)}}}",
    }
    with duckdb.connect() as database:
        database.execute(f"{create_table(values)}; COPY t TO '{file}' {how}")
    assert_loads(shell, values, file, "SOURCE = 'DUCKDB'")


@pytest.mark.parametrize(
    ("file", "how"),
    [
        ("t.csv", {}),
        ("t.tsv", {"sep": "\t", "index": False, "encoding": "utf-16"}),
        ("t.jsonl", {"lines": True, "date_format": "iso"}),
        ("t.json", {"indent": 2, "date_format": "iso"}),
    ],
)
def test_pandas(shell, file, how):
    values = {
        "yes": True,
        "whole": 70000,
        "single": 1.5,
        "large": 1e300,
        "exact": decimal.Decimal("12.50"),
        "words": TEXT,
        "day": datetime.date(2025, 11, 23),
        "clock": datetime.time(18, 5, 9, 500000),
        "naive": pandas.Timestamp(MOMENT),
        "zoned": pandas.Timestamp(f"{MOMENT}+02:00"),
        "lapse": pandas.Timedelta("3 days 04:05:06.5"),
        "texts": TEXTS,
        "numbers": {1, 2},
        "nested": [[1, 2], [3, 4]],
        "moments": [pandas.Timestamp(MOMENT)],
        "pairs": {"a b": 1, "c=d": 2},
        "place": {"x": 1, "y": TEXT},
        "couple": (1, "a, b"),
        "point": numpy.array([1.5, 2]),
    }
    is_json = "date_format" in how
    if not is_json:
        # The JSON of pandas has none of these.
        values |= {
            "endless": -numpy.inf,
            "bytes": b'\x00\xffa"\\',
            "id": uuid.UUID(UUID),
            "host": ipaddress.ip_address("::1"),
        }
    frame = pandas.DataFrame([{"k": 1, **values}, {"k": 2}])
    frame["big"] = pandas.array([9007199254740993, None], dtype="Int64")
    if is_json:
        frame.to_json(file, orient="records", **how)
    else:
        frame.to_csv(file, **how)
    assert_loads(shell, [*values, "big"], file, "SOURCE = 'PANDAS'")
