"""Disks and network links that can be slowed, in private namespaces."""

import collections
import concurrent.futures
import contextlib
import os
import select
import socket
import statistics
import struct
import subprocess
import tempfile
import threading
import time
from pathlib import Path

from harness.common import CACHE, BenchmarkError, wait_until

# Inside the namespaces, this variable names a directory that is removed after them.
SANDBOX_VARIABLE = "BENCHMARK_SANDBOX"
SUBNET = "10.42.0"
ROUTER = f"{SUBNET}.254"
FSYNC_PROBE_SECONDS = 0.5
PINGS = 11
ICMP_ECHO_REQUEST = b"\x08\0\xf7\xff\0\0\0\0"
# From linux/netlink.h and linux/netfilter/nfnetlink_queue.h.
NETLINK_NETFILTER = 12
NLM_F_REQUEST = 1
NFQNL_MSG_PACKET, NFQNL_MSG_VERDICT, NFQNL_MSG_CONFIG = 0x300, 0x301, 0x302
NFQA_CFG_CMD, NFQA_CFG_PARAMS, NFQA_VERDICT_HDR = 1, 2, 2
NFQNL_CFG_CMD_BIND = NFQNL_COPY_META = NF_ACCEPT = 1
PACKET_ID_OFFSET = 24


def run(*command):
    subprocess.run(command, check=True)


def blkio_cgroup():
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controller, path = line.split(":", 2)
        if controller == "blkio":
            return Path(f"/sys/fs/cgroup/blkio{path}")
    raise BenchmarkError("the blkio controller of cgroup v1 is not mounted")


def run_in_sandbox(command):
    """Runs `command` in its own namespaces and blkio cgroup, and returns its exit status.

    The kernel removes the nodes, links, mounts and loop devices together with the namespaces.
    """
    unshare = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--fork", "--kill-child"]
    # The shell remains process 1, to reap the JVMs.
    init = ["bash", "-c", '"$@"; exit', "init"]
    cgroup = blkio_cgroup() / f"helenus-bench-{os.getpid()}"
    tasks = cgroup / "tasks"
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="running-", dir=CACHE) as directory:
        environment = {**os.environ, SANDBOX_VARIABLE: directory}
        environment["PATH"] += ":/usr/sbin:/sbin"
        cgroup.mkdir()
        try:
            return subprocess.call(
                [*unshare, *init, *command], env=environment,
                preexec_fn=lambda: tasks.write_text("0"),
            )
        finally:
            wait_until(lambda: not tasks.read_text(), "the nodes to exit")
            cgroup.rmdir()


class Disk:
    """A file system on its own loop device. Throttled I/O waits above the host's file system."""

    def __init__(self, mount_point):
        self.mount_point = mount_point
        mount_point.mkdir(parents=True)
        with tempfile.NamedTemporaryFile(dir=mount_point.parent) as image:
            image.truncate(16 << 30)
            # A journal's kernel thread would be outside the cgroup, and escape the throttle.
            run("mkfs.ext4", "-q", "-O", "^has_journal", image.name)
            run("mount", "-o", "loop,noinit_itable", image.name, mount_point)

    def fsync_ms(self):
        """Returns the time to write and sync a block: a mean, as the throttle admits bursts."""
        with tempfile.TemporaryFile(dir=self.mount_point) as file:

            def sync_for(seconds):
                count = 0
                start = time.monotonic()
                while (elapsed := time.monotonic() - start) < seconds:
                    os.pwrite(file.fileno(), bytes(4096), 0)
                    os.fdatasync(file.fileno())
                    count += 1
                return elapsed / count * 1000

            sync_for(0.05)  # Allocates the block and uses up the first burst.
            return sync_for(FSYNC_PROBE_SECONDS)

    def set_iops_limit(self, iops):
        device = self.mount_point.stat().st_dev
        for direction in ("read", "write"):
            limit = blkio_cgroup() / f"blkio.throttle.{direction}_iops_device"
            limit.write_text(f"{os.major(device)}:{os.minor(device)} {iops}")

    @contextlib.contextmanager
    def slowed(self, iops):
        self.set_iops_limit(iops)
        try:
            yield
        finally:
            self.set_iops_limit(0)


class PacketQueue(socket.socket):
    """Netfilter queue 0. Packets stay in the kernel, which only reports their ids."""

    def __init__(self):
        super().__init__(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
        self.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
        self.request(NFQNL_MSG_CONFIG, NFQA_CFG_CMD, struct.pack("B3x", NFQNL_CFG_CMD_BIND))
        self.request(NFQNL_MSG_CONFIG, NFQA_CFG_PARAMS, struct.pack("4xB3x", NFQNL_COPY_META))

    def request(self, message_type, attribute, payload):
        body = struct.pack("=4xHH", 4 + len(payload), attribute) + payload
        header = struct.pack("=IHH8x", 16 + len(body), message_type, NLM_F_REQUEST)
        self.send(header + body)

    def receive_id(self):
        message = self.recv(4096)
        if struct.unpack_from("=4xH", message)[0] != NFQNL_MSG_PACKET:
            raise BenchmarkError(f"netfilter rejected a request: {message!r}")
        return struct.unpack_from(">I", message, PACKET_ID_OFFSET)[0]

    def delay(self, seconds, stopped):
        """Holds each packet for `seconds`, until `stopped` is set and no packet is left."""
        held = collections.deque()
        while held or not stopped.is_set():
            timeout = held[0][0] - time.monotonic() if held else seconds
            if timeout <= 0:
                _, packet_id = held.popleft()
                verdict = struct.pack(">II", NF_ACCEPT, packet_id)
                self.request(NFQNL_MSG_VERDICT, NFQA_VERDICT_HDR, verdict)
            elif select.select([self], [], [], timeout)[0]:
                held.append((time.monotonic() + seconds, self.receive_id()))


class Link:
    """Routes `address` to a new network namespace. `enter` is the command prefix to run there."""

    def __init__(self, address, namespace):
        self.address = address
        self.enter = ["nsenter", f"--net={namespace}"]
        port = f"v{address}"
        namespace.touch()
        run("unshare", f"--net={namespace}", "ip", "link", "set", "lo", "up")
        run("ip", "link", "add", port, "type", "veth", "peer", "eth0", "netns", namespace)
        run("ip", "address", "add", ROUTER, "peer", address, "dev", port)
        run("ip", "link", "set", port, "up")
        run(*self.enter, "ip", "address", "add", address, "peer", ROUTER, "dev", "eth0")
        run(*self.enter, "ip", "link", "set", "eth0", "up")
        run(*self.enter, "ip", "route", "add", f"{SUBNET}.0/24", "via", ROUTER)
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")

    def round_trip_ms(self):
        samples = []
        with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as probe:
            probe.settimeout(5)
            probe.connect((self.address, 0))
            for _ in range(PINGS):
                start = time.monotonic()
                probe.send(ICMP_ECHO_REQUEST)
                probe.recv(4096)
                samples.append(time.monotonic() - start)
        return statistics.median(samples) * 1000

    def change_rules(self, action):
        for chain, match in (("PREROUTING", "--source"), ("POSTROUTING", "--destination")):
            rule = [chain, match, self.address]
            run("iptables", "--wait", "-t", "mangle", action, *rule, "-j", "NFQUEUE")

    @contextlib.contextmanager
    def slowed(self, round_trip_ms):
        stopped = threading.Event()
        with PacketQueue() as queue, concurrent.futures.ThreadPoolExecutor() as pool:
            future = pool.submit(queue.delay, round_trip_ms / 2 / 1000, stopped)
            with contextlib.ExitStack() as stack:
                stack.callback(stopped.set)
                self.change_rules("--append")
                stack.callback(self.change_rules, "--delete")
                yield
            future.result()
