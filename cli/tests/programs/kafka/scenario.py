"""What an application does with a topic, from its creation to its deletion.

Each library has a program beside this file, which passes its calls to `run`. KAFKA_ADDRESS and
SERVER_URL name the server.
"""

import json
import os
import time
import urllib.parse
import urllib.request
from typing import NamedTuple

ADDRESS = os.environ["KAFKA_ADDRESS"]
CODECS = [None, "gzip", "snappy", "lz4", "zstd"]
PARTITIONS = 3
RECORDS_PER_CODEC = 30
TIMEOUT = 60
HOUR_AGO = int(time.time() - 3600) * 1000


class Record(NamedTuple):
    partition: int
    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: list


def record(number):
    """The record with this number. Its value is repetitive, or libraries would not compress it.

    The ten records that a partition gets at once are long enough to become a bundle.
    """
    value = {4: None, 5: b""}.get(number % 11, f"{number} {'a plum ' * 180}".encode())
    # Two of the libraries refuse a record that has neither key nor value.
    key = None if number % 7 == 3 and value is not None else f"key {number}".encode()
    headers = [("trace", str(number).encode()), ("trace", b"again")] if number % 2 else []
    offset, partition = divmod(number, PARTITIONS)
    return Record(partition, offset, HOUR_AGO + 10 * number, key, value, headers)


def same(got, expected):
    assert got == expected, f"got {got!r}, expected {expected!r}"


def take(poll, count):
    """Calls `poll` until it has returned this many records."""
    records = []
    deadline = time.monotonic() + TIMEOUT
    while len(records) < count:
        assert time.monotonic() < deadline, f"only {len(records)} of {count} records arrived"
        records += poll()
    return records


def produce(library, topic, codec, first):
    records = [record(number) for number in range(first, first + RECORDS_PER_CODEC)]
    same(library.produce(topic, codec, records), [each.offset for each in records])
    return records


def consume(library, topic, group, records):
    """A new member gets exactly these records, commits and leaves."""
    with library.member(topic, group) as (poll, commit):
        got = take(poll, len(records))
        # The sort is stable, so the order within a partition is checked.
        same(*(sorted(each, key=lambda one: one.partition) for each in (got, records)))
        commit()
        same(library.describe_group(group), ("stable", 1))
    same(library.committed(topic, group), [records[-1].offset + 1] * PARTITIONS)


def read_over_http(topic, records):
    for partition in range(PARTITIONS):
        stream = topic.replace(".", "/") + (f"~{partition}" if partition else "")
        path = f"/v1/streams/{urllib.parse.quote(stream, safe='')}/records?seq_num=0"
        with urllib.request.urlopen(os.environ["SERVER_URL"] + path, timeout=TIMEOUT) as answer:
            stored = json.load(answer)["records"]
        for got, sent in zip(stored, records[partition::PARTITIONS], strict=True):
            headers = [("cairnlog-key", sent.key)] * (sent.key is not None) + sent.headers
            same(got.get("headers", []), [[name, value.decode()] for name, value in headers])
            same((got["seq_num"], got["timestamp"]), (sent.offset, sent.timestamp))
            same(got.get("body", ""), (sent.value or b"").decode())
            same(got.get("tombstone", False), sent.value is None)


def transact(library, topic, group):
    """Only the committed transactions leave their records and offsets."""
    library.create_topic(topic, PARTITIONS, {})
    with library.transactions(topic, group) as transaction:
        for offset, commits in enumerate([False, True, False, True, False]):
            transaction(str(offset).encode(), offset, commits)
    same(library.committed(topic, group), [3] * PARTITIONS)
    # Each transaction has a record and a marker in partition 0.
    records = library.read_committed(topic, 2)
    same([(one.offset, one.value) for one in records], [(2, b"1"), (6, b"3")])


def run(library, name):
    topic, group = f"{name}.orders", f"{name}-billing"
    library.create_topic(topic, PARTITIONS, {"retention.ms": "86400000"})
    same(library.topics().get(topic), PARTITIONS)

    records = []
    for codec in CODECS:
        records += produce(library, topic, codec, len(records))
    consume(library, topic, group, records)
    later = produce(library, topic, None, len(records))
    consume(library, topic, group, later)
    records += later
    read_over_http(topic, records)

    # It lies within a batch.
    wanted = records[23 * PARTITIONS + 1]
    same(library.first_since(topic, 1, wanted.timestamp), wanted)
    same(library.first_since(topic, 1, wanted.timestamp - 1), wanted)
    same(library.first_since(topic, 1, records[-1].timestamp + 1), None)

    same(library.configs(topic)["retention.ms"], "86400000")
    for codec in CODECS[1:]:
        library.alter_configs(topic, {"compression.type": codec})
        same(library.first_since(topic, 1, wanted.timestamp), wanted)
    changed = {"retention.ms": "172800000", "segment.ms": "3600000"}
    library.alter_configs(topic, changed)
    same({key: library.configs(topic).get(key) for key in changed}, changed)
    library.add_partitions(topic, PARTITIONS + 2)
    same(library.topics()[topic], PARTITIONS + 2)
    added = records[0]._replace(partition=PARTITIONS + 1)
    same(library.produce(topic, None, [added]), [0])

    assert group in library.groups()
    same(library.describe_group(group), ("empty", 0))
    if library.delete_group:
        library.delete_group(group)
        assert group not in library.groups()
        same(library.committed(topic, group), [None] * PARTITIONS)
    library.delete_topic(topic)
    assert topic not in library.topics()

    transact(library, f"{name}.transfers", f"{name}-audit")
    print("passed")
