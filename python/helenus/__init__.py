"""Temporary Helenus nodes for tests. `start` is the entry point."""

from __future__ import annotations

import importlib.metadata
import json
import os
import selectors
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

if TYPE_CHECKING:
    from cassandra.cluster import Cluster, Session

__all__ = ["Server", "Settings", "StartError", "find_binary", "start"]

Settings = Mapping[str, str | int | float | bool | os.PathLike[str]]
"""Values by configuration key. `helenus config` lists the keys."""

_STOP_TIMEOUT_SECONDS = 10


class StartError(RuntimeError):
    """The node did not start. The message includes its log."""


class Server:
    """A running node, which `start` returns. Leaving its `with` block stops it.

    Attributes:
        host: The IP address for clients.
        port: The native protocol port.
        http_port: The port of the console and the metrics.
        data_center: The name that drivers take as their local data center.
        pid: The process id.
    """

    def __init__(
        self,
        process: subprocess.Popen[bytes],
        log_file: IO[bytes],
        announcement: Mapping[str, Any],
        settings: Settings,
    ) -> None:
        self.host: str = announcement["host"]
        self.port: int = announcement["port"]
        self.http_port: int = announcement["http_port"]
        self.data_center: str = announcement["data_center"]
        self.pid: int = announcement["pid"]
        self._process = process
        self._log_file = log_file
        self._final_log = ""
        self._settings = dict(settings)
        self._clusters: list[Cluster] = []

    @property
    def log(self) -> str:
        """The node's warnings and errors so far. Also available after `stop`."""
        if self._log_file.closed:
            return self._final_log
        return _read_log(self._log_file)

    def connect(self, keyspace: str | None = None, **options: Any) -> Session:
        """Returns a new `cassandra-driver` session, which `stop` closes.

        `options` are passed to `cassandra.cluster.Cluster`. If the settings give the superuser a
        password, the session logs in as the superuser unless `auth_provider` is among them.
        """
        # Importing the driver is slow, and pytest imports this module in every run.
        from cassandra.auth import PlainTextAuthProvider
        from cassandra.cluster import EXEC_PROFILE_DEFAULT, Cluster, ExecutionProfile
        from cassandra.policies import RoundRobinPolicy

        # Without a version, the driver first tries two of DataStax Enterprise.
        options.setdefault("protocol_version", 5)
        # The driver rejects profiles beside these older options.
        if not options.keys() & {"load_balancing_policy", "default_retry_policy"}:
            profile = ExecutionProfile(load_balancing_policy=RoundRobinPolicy())
            options.setdefault("execution_profiles", {EXEC_PROFILE_DEFAULT: profile})
        password = self._superuser_password()
        if password:
            name = str(self._settings.get("auth.superuser_name", "cassandra"))
            options.setdefault("auth_provider", PlainTextAuthProvider(name, password))
        cluster = Cluster([self.host], port=self.port, **options)
        self._clusters.append(cluster)
        return cluster.connect(keyspace)

    def _superuser_password(self) -> str:
        file = self._settings.get("auth.superuser_password_file")
        if file:
            return Path(_format(file)).read_text(encoding="utf-8-sig").rstrip("\r\n")
        return _format(self._settings.get("auth.superuser_password", ""))

    def stop(self) -> None:
        """Closes the sessions, stops the node and discards its data. Further calls do nothing."""
        try:
            while self._clusters:
                self._clusters.pop().shutdown()
        finally:
            self._process.terminate()
            try:
                self._process.wait(_STOP_TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()
            self._final_log = self.log
            self._log_file.close()

    def __enter__(self) -> Server:
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()

    def __repr__(self) -> str:
        return f"<helenus.Server host={self.host} port={self.port} pid={self.pid}>"


def start(
    settings: Settings | None = None,
    *,
    timeout: float = 60,
    binary: str | os.PathLike[str] | None = None,
) -> Server:
    """Starts an empty in-memory node on free ports, and returns once it accepts clients.

    The node exits with this process at the latest.

    Args:
        settings: Changes to the configuration, such as `{"init_dir": "schema"}`.
        timeout: Seconds to wait for the node, including its init scripts.
        binary: The program to run instead of the one in this package.

    Raises:
        StartError: A setting is invalid, an init script failed, or the timeout expired.
        OSError: The program cannot be executed.
    """
    settings = settings or {}
    command = [os.fspath(binary or find_binary()), "serve", "--ephemeral"]
    for key, value in settings.items():
        command += ["--set", f"{key}={_format(value)}"]
    # The file has no name, so it cannot be left behind. Unlike a pipe, it never blocks the node.
    log_file = tempfile.TemporaryFile()
    process = None
    try:
        # In its own session, the node survives a Ctrl-C in a debugger or an interactive shell.
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log_file, start_new_session=True
        )
        return Server(process, log_file, _await_announcement(process, log_file, timeout), settings)
    except BaseException:
        if process is not None:
            process.kill()
            process.wait()
        log_file.close()
        raise


def find_binary() -> Path:
    """Returns the path of the `helenus` program in this package, even if it is not on `PATH`.

    Raises:
        FileNotFoundError: The installation is incomplete.
    """
    files = importlib.metadata.files("helenus") or []
    candidates = [Path(file.locate()) for file in files if file.name == "helenus"]
    # `pip install --target` moves the program after it has recorded the path.
    candidates.append(Path(__file__).parents[1] / "bin" / "helenus")
    for path in candidates:
        if path.is_file():
            return path.resolve()
    searched = " or ".join(map(str, candidates))
    raise FileNotFoundError(f"the helenus program is not at {searched}; install the wheel again")


def _await_announcement(process: subprocess.Popen[bytes], log_file: IO[bytes], timeout: float) -> Any:
    assert process.stdout is not None
    with process.stdout, selectors.DefaultSelector() as selector:
        selector.register(process.stdout, selectors.EVENT_READ)
        if not selector.select(timeout):
            problem = f"was not ready within {timeout} seconds"
        elif line := process.stdout.readline():
            return json.loads(line)
        else:
            problem = f"exited with code {process.wait()} during startup"
    raise StartError(f"Helenus {problem}. Its log:\n{_read_log(log_file)}")


def _read_log(file: IO[bytes]) -> str:
    # The node shares the file's position, so this must not move it.
    size = os.fstat(file.fileno()).st_size
    return os.pread(file.fileno(), size, 0).decode(errors="replace")


def _format(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    return str(value)
