"""The installed wheel: its contents, `helenus.start()`, the fixtures and the documented examples."""

import importlib.metadata
import os
import pathlib
import shutil
import socket
import subprocess
import sys
import time

import helenus
import pytest
from cassandra import ConsistencyLevel
from cassandra.auth import PlainTextAuthProvider
from cassandra.cluster import NoHostAvailable
from snippets import ROOT, snippets


def output_of(*command):
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def is_listening(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def test_the_command_is_installed_with_the_version_of_the_package():
    assert pathlib.Path(shutil.which("helenus")).resolve() == helenus.find_binary()
    assert helenus.find_binary().is_relative_to(pathlib.Path(sys.prefix).resolve())
    # Between releases, Cargo's 1.2.3-dev is Python's 1.2.3.dev0.
    version = f"helenus {importlib.metadata.version('helenus').replace('.dev0', '-dev')}\n"
    assert output_of("helenus", "--version") == version
    assert output_of(os.environ["BINARY_UNDER_TEST"], "--version") == version


def test_the_wheel_has_the_licence_and_type_hints():
    files = {file.name: file for file in importlib.metadata.files("helenus")}
    assert files["LICENSE"].read_text() == (ROOT / "LICENSE").read_text()
    assert "py.typed" in files


def test_only_a_static_binary_is_tagged_as_portable():
    is_static = "INTERP" not in output_of("readelf", "--program-headers", helenus.find_binary())
    name = pathlib.Path(os.environ["WHEEL_UNDER_TEST"]).name
    assert ("manylinux" in name) == is_static
    assert ("musllinux" in name) == is_static
    assert name.endswith(f"_{os.uname().machine}.whl")


@pytest.mark.parametrize("attempt", range(3))
def test_tests_are_isolated(helenus_session, attempt):
    # With three attempts, one of the two workers runs this twice.
    helenus_session.execute("CREATE TABLE users (id int PRIMARY KEY)")
    helenus_session.execute("CREATE KEYSPACE shop WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}")
    assert "users" in helenus_session.cluster.metadata.keyspaces["test"].tables


def test_a_production_schema_runs_unchanged(helenus_session):
    helenus_session.execute("CREATE KEYSPACE shop WITH replication = {'class': 'NetworkTopologyStrategy', 'east': 3}")
    helenus_session.execute("CREATE TABLE shop.users (id int PRIMARY KEY)")
    insert = helenus_session.prepare("INSERT INTO shop.users (id) VALUES (?)").bind([1])
    insert.consistency_level = ConsistencyLevel.LOCAL_QUORUM
    helenus_session.execute(insert)
    assert helenus_session.execute("SELECT id FROM shop.users").one().id == 1
    assert len(helenus_session.cluster.metadata.get_replicas("shop", insert.routing_key)) == 1


def test_stop_closes_the_sessions_and_the_ports():
    with helenus.start({"http.console": False, "data_center": "east"}) as server:
        session = server.connect()
        (host,) = session.cluster.metadata.all_hosts()
        assert (host.endpoint.port, host.datacenter) == (server.port, "east")
        assert server.data_center == "east"
        assert is_listening(server.http_port)
    assert session.is_shutdown
    assert not is_listening(server.port)
    assert not is_listening(server.http_port)
    server.stop()
    assert server.log == ""


def test_init_scripts_and_a_password_file(tmp_path):
    (tmp_path / "init").mkdir()
    (tmp_path / "init/1.cql").write_text("CREATE ROLE app WITH LOGIN = true AND PASSWORD = 'app-secret';")
    (tmp_path / "password").write_text("secret\n")
    settings = {
        "init_dir": tmp_path / "init",
        "auth.authenticator": "password",
        "auth.superuser_password_file": tmp_path / "password",
    }
    with helenus.start(settings) as server:
        assert {row.role for row in server.connect().execute("LIST ROLES")} == {"app", "cassandra"}
        with pytest.raises(NoHostAvailable, match="Bad credentials"):
            server.connect(auth_provider=PlainTextAuthProvider("app", "wrong"))


def test_a_failed_start_reports_the_log(tmp_path):
    with pytest.raises(helenus.StartError, match="(?s)code 2.*closest match is 'cluster_name'"):
        helenus.start({"cluster_nam": "shop"})
    (tmp_path / "1.cql").write_text("\nSELECT * FROM missing.users;")
    with pytest.raises(helenus.StartError, match=r"(?s)code 1.*1\.cql:2"):
        helenus.start({"init_dir": tmp_path})


def test_a_slow_start_times_out(tmp_path):
    # Opening a pipe without a writer blocks.
    os.mkfifo(tmp_path / "1.cql")
    with pytest.raises(helenus.StartError, match="not ready within 0.2 seconds"):
        helenus.start({"init_dir": tmp_path}, timeout=0.2)


def test_a_killed_interpreter_leaves_nothing(tmp_path):
    program = "import helenus, os; server = helenus.start(); print(server.port, flush=True); os.kill(os.getpid(), 9)"
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    result = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=environment, stdout=subprocess.PIPE)
    assert result.returncode == -9
    deadline = time.monotonic() + 30
    while is_listening(int(result.stdout)):
        assert time.monotonic() < deadline, "the node is still running"
        time.sleep(0.02)
    assert list(tmp_path.iterdir()) == []


def test_the_documented_examples(tmp_path):
    examples = snippets("docs/start/tests.md", "python") + snippets("python/README.md", "python")
    for number, example in enumerate(examples):
        # An example without a test runs when pytest imports it.
        (tmp_path / f"test_{number}.py").write_text(example)
    result = subprocess.run(["pytest", "-q"], cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert f"{''.join(examples).count('def test_')} passed" in result.stdout


@pytest.mark.parametrize("ini, flags", [("helenus_dialect = cassandra-5", []), ("", ["--helenus-dialect", "cassandra-5"])])
def test_the_dialect_is_one_option(tmp_path, ini, flags):
    (tmp_path / "pytest.ini").write_text(f"[pytest]\n{ini}\n")
    (tmp_path / "test_it.py").write_text("def test_it(helenus_session): helenus_session.execute('SELECT now()')")
    result = subprocess.run(["pytest", "-q", *flags], cwd=tmp_path, capture_output=True, text=True)
    assert "1 failed" in result.stdout and "cql.dialect" in result.stdout, result.stdout + result.stderr
