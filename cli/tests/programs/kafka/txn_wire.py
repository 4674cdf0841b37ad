"""A transactional producer that writes Kafka's protocol itself, to behave like kafkajs.

It aborts without getting a new epoch, and gives the sequence number of a failed send to its next
record. So only the nodes can keep a late record out of its next transaction. librdkafka and Java
would fence that record themselves.
"""

import contextlib
import socket
import struct
import time

import history

PRODUCE, INIT_PRODUCER_ID, ADD_PARTITIONS_TO_TXN, END_TXN = 0, 22, 24, 26
# The codes that say to ask again: a timeout, another or no leader or coordinator, too few replicas,
# a transaction that is still ending, and an error of the storage.
RETRIABLE = {5, 6, 7, 14, 15, 16, 19, 20, 51, 56}
# Longer than any history.
TRANSACTION_TIMEOUT_MS = 3_600_000
REQUEST_SECONDS = 10
IS_TRANSACTIONAL = 0x10
CASTAGNOLI = 0x82F63B78


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ CASTAGNOLI * (crc & 1)
    return crc ^ 0xFFFFFFFF


def string(text: str) -> bytes:
    return struct.pack(">h", len(text)) + text.encode()


def with_length(data: bytes) -> bytes:
    return struct.pack(">i", len(data)) + data


def with_varint_length(data: bytes) -> bytes:
    rest, length = 2 * len(data), bytearray()
    while rest > 0x7F:
        length.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes([*length, rest]) + data


def first_partition_of(topic: str) -> bytes:
    """The start of a list of topics, in requests and in responses."""
    return struct.pack(">i", 1) + string(topic) + struct.pack(">ii", 1, 0)


def receive(connection: socket.socket) -> bytes:
    """The next response, without its correlation id."""
    with connection.makefile("rb") as stream:
        length = int.from_bytes(stream.read(4), "big")
        frame = stream.read(length)
    if not frame or len(frame) < length:
        raise ConnectionResetError
    return frame[4:]


class WireProducer:
    """Writes to partition 0 of a topic, which is also its transactional id."""

    def __init__(self, topic: str) -> None:
        self.topic = topic
        self.sequence = 0
        self.connect()
        timeout = struct.pack(">i", TRANSACTION_TIMEOUT_MS)
        # The id and the epoch, which never change.
        self.identity = self.ask(INIT_PRODUCER_ID, timeout, code_at=4)[6:16]

    def connect(self) -> None:
        self.node = history.leader(1)
        address = history.host(self.node), history.KAFKA_PORT
        self.connection = socket.create_connection(address, REQUEST_SECONDS)

    def write(self, key: int, body: bytes) -> None:
        header = struct.pack(">hhi", key, 3 if key == PRODUCE else 0, 0) + string(self.topic)
        self.connection.sendall(with_length(header + string(self.topic) + body))

    def ask(self, key: int, body: bytes, code_at: int) -> bytes:
        """Repeats a request until it succeeds. `code_at` is the place of the response's code."""

        def attempt() -> bytes | None:
            with contextlib.suppress(OSError):
                self.write(key, body)
                response = receive(self.connection)
                (code,) = struct.unpack_from(">h", response, code_at)
                if code == 0:
                    return response
                assert code in RETRIABLE, f"request {key} of {self.topic} has the error {code}"
            self.connection.close()
            with contextlib.suppress(OSError):
                self.connect()
            return None

        response: bytes = history.eventually(f"a response to request {key}", attempt)
        return response

    def begin(self) -> None:
        partition = first_partition_of(self.topic)
        self.ask(ADD_PARTITIONS_TO_TXN, self.identity + partition, code_at=4 + len(partition))

    def end(self, *, commits: bool) -> None:
        self.ask(END_TXN, self.identity + bytes([commits]), code_at=4)

    def produce_request(self, value: str) -> bytes:
        # No attributes, no distance in time and offset, no key, and no headers.
        record = with_varint_length(b"\0\0\0\1" + with_varint_length(value.encode()) + b"\0")
        now_ms = time.time_ns() // 1_000_000
        checked = struct.pack(">hiqq", IS_TRANSACTIONAL, 0, now_ms, now_ms) + self.identity
        checked += struct.pack(">ii", self.sequence, 1) + record
        batch = bytes(8) + with_length(struct.pack(">ibI", -1, 2, crc32c(checked)) + checked)
        all_replicas = struct.pack(">hi", -1, 1000 * REQUEST_SECONDS)
        return all_replicas + first_partition_of(self.topic) + with_length(batch)

    def send(self, value: str) -> int:
        """Returns the offset of the record."""
        code_at = len(first_partition_of(self.topic))
        response = self.ask(PRODUCE, self.produce_request(value), code_at)
        self.sequence += 1
        return int.from_bytes(response[code_at + 2 : code_at + 10], "big", signed=True)

    def send_and_give_up(self, value: str) -> socket.socket:
        """Returns the connection that has the request. The next request opens another one."""
        self.write(PRODUCE, self.produce_request(value))
        abandoned = self.connection.dup()
        self.connection.close()
        return abandoned
