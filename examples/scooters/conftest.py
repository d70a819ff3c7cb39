"""Fixtures that run the service, on a node of its own or on the cluster given by --database."""

import contextlib
import json
import threading
from http.client import HTTPConnection

import pytest
from service import Service
from store import Store, create_schema, open_cluster


def pytest_addoption(parser):
    parser.addoption("--database", metavar="HOST:PORT", help="use a cluster that is running")


@pytest.fixture
def session(request):
    address = request.config.getoption("--database")
    if address is None:
        # This fixture comes with the Helenus wheel. It starts an empty node for each test.
        node = request.getfixturevalue("helenus_server")
        address = f"{node.host}:{node.port}"
    with open_cluster(address) as cluster:
        session = cluster.connect(wait_for_all_pools=True)
        create_schema(session)
        yield session


@pytest.fixture
def call(session):
    """A function that sends a request to the service, and returns the status and the body."""

    def call(method, path, **body):
        with contextlib.closing(HTTPConnection(*service.server_address)) as connection:
            connection.request(method, path, json.dumps(body))
            response = connection.getresponse()
            return response.status, json.loads(response.read() or "null")

    with Service(Store(session), port=0) as service:
        threading.Thread(target=service.serve_forever, kwargs={"poll_interval": 0.01}).start()
        yield call
        service.shutdown()
