"""A three-node cluster under load, scraped by Prometheus, in which one node has been killed."""

import json
import os
import pathlib
import re
import socket
import subprocess
import threading
import time
import urllib.error
import urllib.parse
import urllib.request

import pytest

BINARY = os.environ["BINARY_UNDER_TEST"]
CONFIG = pathlib.Path(__file__).resolve().parents[2] / "config" / "prometheus"
ADDRESSES = [f"127.73.{os.getpid() % 250 + 1}.{number}" for number in (1, 2, 3)]

SCHEMA = """
CREATE KEYSPACE shop WITH replication = {'class': 'NetworkTopologyStrategy', 'replication_factor': 3};
CREATE TABLE shop.orders (customer int, id int, total int, PRIMARY KEY (customer, id));
"""
LOAD = """
CONSISTENCY QUORUM;
INSERT INTO shop.orders (customer, id, total) VALUES (1, 1, 10);
DELETE FROM shop.orders WHERE customer = 1 AND id = 2;
INSERT INTO shop.orders (customer, id, total) VALUES (2, 1, 10) IF NOT EXISTS;
SELECT * FROM shop.orders WHERE customer = 1;
SELECT * FROM shop.orders;
CONSISTENCY ALL;
SELECT * FROM shop.orders WHERE customer = 1;
"""


def free_port():
    with socket.socket() as s:
        s.bind(("", 0))
        return s.getsockname()[1]


def wait_for(what, condition, seconds=60):
    """Polls `condition` and returns its first true result."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.2)
    return result


def get(url):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(url, timeout=30) as response:
        return response.read().decode()


def responds(url):
    try:
        get(url)
        return True
    except OSError:
        return False


class Stack:
    """The nodes, their load and Prometheus. Logs are in `directory`."""

    wait_for = staticmethod(wait_for)

    def __init__(self, directory):
        self.directory = directory
        self.cql_port, self.storage_port, self.http_port = free_port(), free_port(), free_port()
        self.instances = [f"{address}:{self.http_port}" for address in ADDRESSES]
        self.prometheus = f"127.0.0.1:{free_port()}"
        self.processes = {}
        self.stopping = threading.Event()
        self.started_at = time.time()

    def spawn(self, name, *command):
        with open(self.directory / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)

    def helenus(self, *arguments, check=True):
        result = subprocess.run(
            [BINARY, *arguments], cwd=self.directory, capture_output=True, text=True, timeout=120
        )
        assert result.returncode == 0 or not check, result.stdout + result.stderr

    def cql(self, text, check=True):
        login = ["-u", "cassandra", "-p", "monitoring"]
        self.helenus("shell", f"{ADDRESSES[0]}:{self.cql_port}", *login, "-e", text, check=check)

    def start_node(self, index):
        """Enables every feature that has metrics of its own."""
        settings = {
            "listen.storage_port": self.storage_port,
            "cluster.seeds": ADDRESSES[0],
            "http.address": ADDRESSES[index],
            "http.port": self.http_port,
            "auth.authenticator": "password",
            "auth.superuser_password": "monitoring",
            "auth.bcrypt_cost": 4,
            "audit.enabled": "true",
            "backup.url": self.directory / "backups",
            "tls.internode": "required",
            "tls.certificate_file": "tls/node.pem",
            "tls.key_file": "tls/node.key",
            "tls.ca_file": "tls/ca.pem",
        }
        self.spawn(
            f"node{index}", BINARY, "serve", "--data-dir", f"node{index}", "--listen", ADDRESSES[index],
            "--cql-port", str(self.cql_port), *(f"--set={key}={value}" for key, value in settings.items()),
        )

    def start_prometheus(self):
        """Uses the example configuration, with short intervals and `for` durations."""
        config = (CONFIG / "prometheus.yml").read_text().replace("15s", "1s")
        config = re.sub(r"targets: .*", f"targets: {json.dumps(self.instances)}", config)
        (self.directory / "prometheus.yml").write_text(config)
        rules = re.sub(r"for: \w+\n", "for: 2s\n", (CONFIG / "alerts.yml").read_text())
        (self.directory / "alerts.yml").write_text(rules)
        self.spawn("prometheus", "prometheus", "--config.file=prometheus.yml",
                   "--storage.tsdb.path=prometheus", f"--web.listen-address={self.prometheus}")
        wait_for("Prometheus", lambda: responds(f"http://{self.prometheus}/-/ready"))

    def run_load(self):
        # The read at ALL fails while a node is down.
        while not self.stopping.wait(0.3):
            self.cql(LOAD, check=False)

    def scrape(self):
        return get(f"http://{self.instances[0]}/metrics")

    def api(self, path, **parameters):
        url = f"http://{self.prometheus}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            return json.loads(get(url))["data"]
        except urllib.error.HTTPError as error:
            pytest.fail(f"{parameters}: {error.read().decode()}")

    def query(self, expression):
        return self.api("query", query=expression)["result"]

    def history(self, expression):
        """Returns the values of `expression` since the start, in all series."""
        data = self.api("query_range", query=expression, start=self.started_at, end=time.time(), step=1)
        return [float(value) for series in data["result"] for _, value in series["values"]]

    def series(self, selector):
        """Returns the label sets that `selector` has ever matched."""
        return self.api("series", **{"match[]": selector})

    def rules(self):
        return [rule for group in self.api("rules")["groups"] for rule in group["rules"]]

    def firing(self, name):
        alerts = self.api("alerts")["alerts"]
        return [a for a in alerts if a["labels"]["alertname"] == name and a["state"] == "firing"]


@pytest.fixture(scope="session")
def stack(tmp_path_factory):
    stack = Stack(tmp_path_factory.mktemp("monitoring"))
    load = threading.Thread(target=stack.run_load)
    try:
        stack.helenus("cert", "ca", "--dir", "ca")
        stack.helenus("cert", "node", "node", "--dir", "ca", "--out", "tls", "--host", ADDRESSES[0])
        for index in range(3):
            stack.start_node(index)
        for instance in stack.instances:
            wait_for(instance, lambda: responds(f"http://{instance}/ready"))
        stack.start_prometheus()
        stack.cql(SCHEMA)
        stack.cql(LOAD)
        stack.helenus("flush", "--data-dir", "node0")
        stack.helenus("compact", "--data-dir", "node0")
        load.start()
        wait_for("all nodes to be scraped", lambda: stack.query("count(helenus_ready == 1) == 3"))
        wait_for("no alert", lambda: not stack.firing("HelenusNodeDown"))
        stack.healthy_metrics = stack.scrape()
        stack.processes["node2"].kill()
        wait_for("failed requests", lambda: stack.query('helenus_request_failures_total{error="unavailable"} > 0'))
        yield stack
    finally:
        stack.stopping.set()
        for process in stack.processes.values():
            process.kill()
            process.wait()
        if load.is_alive():
            load.join()
