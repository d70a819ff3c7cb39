"""The HTTP interface of a scooter rental."""

import argparse
import contextlib
import json
import logging
from datetime import date, datetime
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit
from uuid import UUID

from store import NotFound, OutcomeUnknown, Refused, Store, create_schema, open_cluster

MAX_BODY_BYTES = 4096


def route(store, method, path, body):
    """Performs a request, and returns the body of its response, if it has one."""
    match method, path:
        case "PUT", ["riders", name]:
            return store.add_rider(name)
        case "GET", ["riders", name]:
            return store.rider(name)
        case "PUT", ["scooters", scooter]:
            return store.add_scooter(scooter, text(body, "station"))
        case "GET", ["stations", station]:
            return store.scooters_at(station)
        case "POST", ["scooters", scooter, "readings"]:
            return store.add_reading(scooter, instant(body, "at"), percentage(body, "battery"))
        case "GET", ["scooters", scooter, "readings", day]:
            return store.latest_readings(scooter, date.fromisoformat(day))
        case "PUT", ["rides", ride]:
            return store.start_ride(UUID(ride), text(body, "rider"), text(body, "scooter"))
        case "PUT", ["rides", ride, "end"]:
            return store.end_ride(UUID(ride), text(body, "station"))
    raise NotFound("there is no such resource")


def text(body, field):
    value = body.get(field)
    if not isinstance(value, str) or not value:
        raise ValueError(f"{field} must be a string that is not empty")
    return value


def instant(body, field):
    value = datetime.fromisoformat(text(body, field))
    if value.tzinfo is None:
        raise ValueError(f"{field} must have a time zone")
    return value


def percentage(body, field):
    value = body.get(field)
    if type(value) is not int or not 0 <= value <= 100:
        raise ValueError(f"{field} must be an integer from 0 to 100")
    return value


class Handler(BaseHTTPRequestHandler):
    def respond(self):
        try:
            path = [unquote(part) for part in urlsplit(self.path).path.split("/") if part]
            result = route(self.server.store, self.command, path, self.read_body())
        except ValueError as error:
            self.send(HTTPStatus.BAD_REQUEST, {"error": str(error)})
        except NotFound as error:
            self.send(HTTPStatus.NOT_FOUND, {"error": str(error)})
        except Refused as error:
            self.send(HTTPStatus.CONFLICT, {"error": str(error)})
        except OutcomeUnknown as error:
            self.send(HTTPStatus.SERVICE_UNAVAILABLE, {"error": str(error)})
        except Exception:
            logging.exception("%s %s failed", self.command, self.path)
            self.send(HTTPStatus.INTERNAL_SERVER_ERROR, {"error": "internal error"})
        else:
            self.send(HTTPStatus.NO_CONTENT if result is None else HTTPStatus.OK, result)

    do_GET = do_POST = do_PUT = respond

    def read_body(self):
        length = int(self.headers.get("Content-Length", 0))
        if not 0 <= length <= MAX_BODY_BYTES:
            raise ValueError(f"the body must have at most {MAX_BODY_BYTES} bytes")
        body = json.loads(self.rfile.read(length) or "{}")
        if not isinstance(body, dict):
            raise ValueError("the body must be a JSON object")
        return body

    def send(self, status, body):
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        if body is not None:
            self.wfile.write(json.dumps(body, default=datetime.isoformat).encode() + b"\n")


class Service(ThreadingHTTPServer):
    def __init__(self, store, port):
        super().__init__(("127.0.0.1", port), Handler)
        self.store = store


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--database", default="127.0.0.1:9042", help="HOST:PORT of any node")
    parser.add_argument("--port", type=int, default=8000, help="the HTTP port")
    arguments = parser.parse_args()
    with open_cluster(arguments.database) as cluster:
        session = cluster.connect(wait_for_all_pools=True)
        create_schema(session)
        with Service(Store(session), arguments.port) as service:
            print(f"Serving on http://127.0.0.1:{service.server_port}", flush=True)
            service.serve_forever()


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        main()
