"""Measures what a record costs one node, by the number of partitions in its request.

    python3 -B benches/partitions.py PROGRAM DIR

"Partitions in a request" in METHODS.md has the method.
"""

import argparse
import contextlib
import functools
import json
import random
import socket
import statistics
import struct
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

from nodes import cpu_seconds, node_is_ready, wait_until

WIDTHS = [1, 10, 100, 1000]
REQUEST_RECORDS = 1000
TURN_REQUESTS = 60
KINDS = {"produce": "Produce", "idempotent": "Produce, idempotent", "fetch": "Fetch"}
PRODUCE, FETCH, CREATE_TOPICS, INIT_PRODUCER_ID = 0, 1, 19, 22
NO_PRODUCER = -1


def crc32c_step(value: int) -> int:
    for _ in range(8):
        value = value >> 1 ^ (0x82F63B78 if value & 1 else 0)
    return value


CRC32C_TABLE = [crc32c_step(byte) for byte in range(256)]


def crc32c(data: bytes) -> int:
    value = 0xFFFFFFFF
    for byte in data:
        value = CRC32C_TABLE[(value ^ byte) & 255] ^ value >> 8
    return value ^ 0xFFFFFFFF


def text(value: str) -> bytes:
    return struct.pack(">h", len(value)) + value.encode()


def array(items: Iterable[bytes]) -> bytes:
    listed = list(items)
    return struct.pack(">i", len(listed)) + b"".join(listed)


def varint(value: int) -> bytes:
    value, encoded = value << 1, bytearray()
    while value > 127:
        encoded.append(value & 127 | 128)
        value >>= 7
    return bytes([*encoded, value])


def sized(field: bytes) -> bytes:
    return varint(len(field)) + field


def record(offset: int) -> bytes:
    """A key, and 200 B of JSON."""
    key = f"user-{random.randrange(100_000)}"
    order = {"order": random.getrandbits(40), "customer": key, "sku": random.randrange(5000), "state": "paid"}
    value = json.dumps(order | {"note": "Please leave the parcel with a neighbour. " * 3})[:200]
    return sized(b"\0\0" + varint(offset) + sized(key.encode()) + sized(value.encode()) + b"\0")


def batch(records: int, producer: int, sequence: int) -> bytes:
    now_ms = time.time_ns() // 1_000_000
    epoch, sequence = (-1, -1) if producer == NO_PRODUCER else (0, sequence)
    checked = struct.pack(">hiqqqhii", 0, records - 1, now_ms, now_ms, producer, epoch, sequence, records)
    checked += b"".join(map(record, range(records)))
    return struct.pack(">qiibI", 0, len(checked) + 9, -1, 2, crc32c(checked)) + checked


@functools.cache
def requests(width: int, producer: int) -> list[bytes]:
    """The partitions of each request of a turn. They fit any new topic, so they are made once."""
    records = REQUEST_RECORDS // width

    def partitions(number: int) -> bytes:
        batches = (batch(records, producer, number * records) for _ in range(width))
        return array(struct.pack(">ii", index, len(one)) + one for index, one in enumerate(batches))

    return [partitions(number) for number in range(TURN_REQUESTS + 1)]


class Connection:
    def __init__(self) -> None:
        self.socket = socket.create_connection(("127.0.0.1", 29091), timeout=60)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")

    def call(self, api: int, version: int, body: bytes) -> bytes:
        request = struct.pack(">hhi", api, version, 1) + text("partitions") + body
        self.socket.sendall(struct.pack(">i", len(request)) + request)
        (length,) = struct.unpack(">i", self.input.read(4))
        return self.input.read(length)[4:]

    def create(self, topic: str, width: int) -> None:
        new_topic = text(topic) + struct.pack(">ihii", width, 1, 0, 0)
        response = self.call(CREATE_TOPICS, 2, array([new_topic]) + struct.pack(">ib", 30_000, 0))
        if response[10 + len(topic) :][:2] != b"\0\0":
            raise RuntimeError(f"cannot create {topic}: {response!r}")

    def new_producer(self) -> int:
        response = self.call(INIT_PRODUCER_ID, 0, struct.pack(">hi", -1, 1000))
        producer: int = struct.unpack(">ihqh", response)[2]
        return producer

    def produce(self, topic: str, partitions: bytes) -> None:
        response = self.call(PRODUCE, 3, struct.pack(">hhi", -1, -1, 30_000) + array([text(topic) + partitions]))
        if codes := {code for _, code, _, _ in struct.iter_unpack(">ihqq", response[10 + len(topic) : -4]) if code}:
            raise RuntimeError(f"Produce has failed with {codes}")

    def fetch(self, topic: str, width: int, offset: int) -> None:
        partitions = array(struct.pack(">iqi", index, offset, 1 << 20) for index in range(width))
        head = struct.pack(">iiiib", -1, 0, 1, 50 << 20, 0)
        if len(self.call(FETCH, 4, head + array([text(topic) + partitions]))) < REQUEST_RECORDS * 200:
            raise RuntimeError("a Fetch lacks records")


@contextlib.contextmanager
def running_node(program: str, folder: Path) -> Iterator[int]:
    command = [program, "serve", "--dir", f"{folder}/log", "--scrub-bytes-per-second", "0"]
    command += ["--listen", "127.0.0.1:27401", "--http", "127.0.0.1:27481", "--kafka", "127.0.0.1:29091"]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until("the node is ready", lambda: node_is_ready(1))
            yield process.pid
        finally:
            process.kill()


def turn(process_id: int, topic: str, width: int, kind: str, producer: int) -> float:
    """The CPU time of a record, in µs. The first request of a topic is not measured."""
    connection = Connection()
    connection.create(topic, width)
    first, *others = requests(width, producer if kind == "idempotent" else NO_PRODUCER)
    connection.produce(topic, first)
    connection.fetch(topic, width, 0)
    start = cpu_seconds(process_id)
    fetch_seconds = 0.0
    for number, partitions in enumerate(others, start=1):
        connection.produce(topic, partitions)
        if kind == "fetch":
            before = cpu_seconds(process_id)
            connection.fetch(topic, width, number * REQUEST_RECORDS // width)
            fetch_seconds += cpu_seconds(process_id) - before
    seconds = fetch_seconds if kind == "fetch" else cpu_seconds(process_id) - start
    return seconds * 1e6 / (TURN_REQUESTS * REQUEST_RECORDS)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", help="the program cairnlog")
    parser.add_argument("folder", help="a folder on the disk to measure")
    parser.add_argument("--rounds", type=int, default=5, help="default: 5")
    parser.add_argument("--only", action="append", choices=KINDS, help="repeatable")
    parser.add_argument("--width", action="append", type=int, choices=WIDTHS, help="repeatable")
    options = parser.parse_args()
    kinds, widths = options.only or list(KINDS), options.width or WIDTHS
    turns: dict[tuple[str, int], list[float]] = defaultdict(list)
    with (
        tempfile.TemporaryDirectory(dir=options.folder) as folder,
        running_node(options.program, Path(folder)) as process_id,
    ):
        producer = Connection().new_producer()
        # Round 0 warms up.
        for number in range(options.rounds + 1):
            for kind in kinds:
                for width in widths:
                    turns[kind, width].append(turn(process_id, f"{kind}-{width}-{number}", width, kind, producer))

    print(f"| µs of CPU for a record, by the partitions in a request | {' | '.join(f'{width:,}' for width in widths)} |")
    print(f"| --- |{' ---: |' * len(widths)}")
    for kind in kinds:
        medians = [statistics.median(turns[kind, width][1:]) for width in widths]
        print(f"| {KINDS[kind]} | {' | '.join(f'{one:.2f} ({one / medians[0]:.1f})' for one in medians)} |")


if __name__ == "__main__":
    main()
