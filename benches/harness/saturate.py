"""A load generator for protocol v4 that costs far less CPU per request than the server.

Every stream id has one request, encoded in advance, and responses are only checked by length.
"""

import array
import collections
import contextlib
import math
import random
import select
import time

from harness.common import BenchmarkError
from harness.pipeline import ERROR, EXECUTE, HEADER, INT, TRANSIENT_ERRORS

STREAMS = 1 << 15
# A Void result, without the version, flags and stream id that start its frame.
VOID_SUFFIX = b"\x08\0\0\0\x04\0\0\0\x01"
VOID_FRAME_BYTES = 4 + len(VOID_SUFFIX)
WRITE_TICK_SECONDS = 0.0005
Stats = collections.namedtuple("Stats", "counts latencies client_cores server_cores")


def encode_frames(bodies):
    """Returns a frame per stream id. The `bodies` must be of equal length."""
    return [
        HEADER.pack(4, 0, stream, EXECUTE, len(body)) + body
        for stream, body in zip(range(STREAMS), bodies)
    ]


def error_code(data, frame_start):
    return INT.unpack_from(data, frame_start + HEADER.size)[0]


class Channel:
    """A non-blocking connection. A request counts as sent once the socket accepts a byte of it."""

    def __init__(self, connection, frames, max_in_flight):
        self.socket, self.frames = connection.socket, frames
        self.socket.setblocking(False)
        self.free_streams = collections.deque(random.sample(range(STREAMS), STREAMS))
        self.reserved_streams = STREAMS - max_in_flight
        self.sent_at, self.input, self.partial_frame = [0.0] * STREAMS, b"", b""

    def write(self, data):
        try:
            return self.socket.send(data)
        except BlockingIOError:
            return 0

    def send(self, count):
        """Sends up to `count` requests and returns how many the connection accepted."""
        if self.partial_frame:
            self.partial_frame = self.partial_frame[self.write(self.partial_frame):]
        count = min(count, len(self.free_streams) - self.reserved_streams)
        if self.partial_frame or not count:
            return 0
        streams = [self.free_streams.popleft() for _ in range(count)]
        data, size = b"".join([self.frames[stream] for stream in streams]), len(self.frames[0])
        now, written = time.monotonic(), self.write(data)
        sent = math.ceil(written / size)
        self.partial_frame = data[written:sent * size]
        self.free_streams.extendleft(streams[sent:])
        for stream in streams[:sent]:
            self.sent_at[stream] = now
        return sent

    def receive(self, result_bytes, latencies, counts):
        """Reads once. Records the latency of each result, and counts errors by name."""
        received = self.socket.recv(1 << 18)
        if not received:
            raise BenchmarkError("the server closed the connection")
        data, start, now = self.input + received, 0, time.monotonic()
        size, unpack, sent_at = len(data), HEADER.unpack_from, self.sent_at
        while size - start >= 9:
            _, _, stream, opcode, length = unpack(data, start)
            end = start + 9 + length
            if end > size:
                break
            if opcode != ERROR and length == result_bytes:
                latencies.append(now - sent_at[stream])
            elif opcode == ERROR and (name := TRANSIENT_ERRORS.get(error_code(data, start))):
                counts[name] += 1
            else:
                raise BenchmarkError(f"unexpected response: {data[start:end]!r}")
            self.free_streams.append(stream)
            start = end
        self.input = data[start:]


def drive(cluster, session, workload, max_in_flight, ramp_seconds, seconds, tick=0, rate=None):
    """Measures for `seconds` after a ramp, then abandons the requests in flight.

    Without a `rate`, every connection keeps `max_in_flight` requests in flight, and any error
    fails the run. With one, a request that no connection accepts when it is due is "unsent".
    The client sleeps for `tick` seconds between batches, which makes it cheaper.
    """
    frames, result_bytes = workload
    channels = collections.deque(
        Channel(connection, frames, max_in_flight) for connection in session.connections
    )
    by_descriptor, poll = {each.socket.fileno(): each for each in channels}, select.poll()
    for descriptor in by_descriptor:
        poll.register(descriptor, select.POLLIN)
    for duration in (ramp_seconds, seconds):
        counts, latencies, offered = collections.Counter(), array.array("d"), 0
        client_start, server_start = time.thread_time(), cluster.cpu_seconds()
        start = time.monotonic()
        while (elapsed := time.monotonic() - start) < duration:
            if rate:
                due = int(elapsed * rate) - offered
                offered += due
                channels.rotate()
                for index, channel in enumerate(channels):
                    due -= channel.send(math.ceil(due / (len(channels) - index)))
                counts["unsent"] += due
            else:
                for channel in channels:
                    channel.send(max_in_flight)
            if tick:
                time.sleep(tick)
            for descriptor, _ in poll.poll(0 if tick else 1):
                by_descriptor[descriptor].receive(result_bytes, latencies, counts)
        if counts and not rate:
            raise BenchmarkError(f"requests to {cluster.title} failed: {dict(counts)}")
    counts["offered"] = offered
    client_seconds = time.thread_time() - client_start
    server_seconds = cluster.cpu_seconds() - server_start
    return Stats(counts, latencies, client_seconds / elapsed, server_seconds / elapsed)


class WriteChannel:
    """A connection that sends `frames` in a cycle, and does no work per request in Python."""

    def __init__(self, connection, frames, max_in_flight):
        self.socket = connection.socket
        self.socket.setblocking(False)
        first = random.randrange(STREAMS)
        self.output = memoryview(b"".join(frames[first:] + frames[:first]))
        self.frame_bytes = len(frames[0])
        self.window_bytes = max_in_flight * self.frame_bytes
        self.offset = 0
        self.input = b""

    def send(self):
        with contextlib.suppress(BlockingIOError):
            sent = self.socket.send(self.output[self.offset:self.offset + self.window_bytes])
            self.offset = (self.offset + sent) % len(self.output)
            self.window_bytes -= sent

    def receive(self):
        """Reads once and returns the number of results."""
        try:
            received = self.socket.recv(1 << 16)
        except BlockingIOError:
            return 0
        if not received:
            raise BenchmarkError("the server closed the connection")
        data = self.input + received
        count = len(data) // VOID_FRAME_BYTES
        if data.count(VOID_SUFFIX) != count:
            raise BenchmarkError(f"a write failed: {data.replace(VOID_SUFFIX, b'')!r}")
        self.input = data[count * VOID_FRAME_BYTES:]
        self.window_bytes += count * self.frame_bytes
        return count


def drive_writes(cluster, session, frames, max_in_flight, ramp_seconds, seconds):
    """Returns the rate of a closed loop of writes, and the cores of the server and the client.

    For single-row writes, `drive` would take a quarter of the machine from the server.
    """
    channels = [WriteChannel(each, frames, max_in_flight) for each in session.connections]
    for duration in (ramp_seconds, seconds):
        results = 0
        client_start = time.thread_time()
        server_start = cluster.cpu_seconds()
        start = time.monotonic()
        while (elapsed := time.monotonic() - start) < duration:
            for channel in channels:
                results += channel.receive()
                channel.send()
            time.sleep(WRITE_TICK_SECONDS)
    return {
        "requests/s": results / elapsed,
        "server cores": (cluster.cpu_seconds() - server_start) / elapsed,
        "client cores": (time.thread_time() - client_start) / elapsed,
    }
