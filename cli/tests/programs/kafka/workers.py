"""The clients of history.py: `workers.py LIBRARY ROLE ADDRESSES TOPIC GROUP [NAME=VALUE]...`.

Worker.java, kafkajs-worker.mjs and go_worker/ have the same roles, settings and events:

- `produce` is idempotent. The value of a record is the library and a number.
- `consume` is a member of the group. It commits only what it has printed.
- `copy` writes each record to the same partition of TOPIC.copies, in a transaction that has the
  offsets of the group. GROUP is also its transactional id.

The settings `ca` and `token` turn on TLS and SASL, `send.interval.ms` slows the producer, and
`compression.type=lz4` compresses the copies, except with kafkajs. The others are for the consumer.
A worker prints each event as a JSON array on a line, which begins with the time. It ends in good
order at SIGTERM, and with a failure at an error that its library calls fatal.
"""

import asyncio
import contextlib
import itertools
import json
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

from confluent_kafka import (
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)
from history import login_settings
from txn_workers import fields_of, retrying

LIBRARY, ROLE, ADDRESSES, TOPIC, GROUP = sys.argv[1:6]
SETTINGS = dict(setting.split("=", 1) for setting in sys.argv[6:])
SEND_INTERVAL = int(SETTINGS.pop("send.interval.ms", 10)) / 1000
COMPRESSION = SETTINGS.pop("compression.type", "none")
SERVER: dict[str, Any] = {"bootstrap.servers": ADDRESSES}
if "token" in SETTINGS:
    SERVER |= login_settings(SETTINGS.pop("ca"), SETTINGS.pop("token"))
# Lets faults arrive between the steps of a transaction.
STEP_INTERVAL = 0.05
COMMIT_INTERVAL = 0.5
FLUSH_TIMEOUT = 60
# For kafka-python and aiokafka. With the default session, each killed one would stop the group.
MEMBER = {
    "group_id": GROUP,
    "auto_offset_reset": "earliest",
    "enable_auto_commit": False,
    "session_timeout_ms": 6000,
    "heartbeat_interval_ms": 1000,
}
stopping = threading.Event()


def report(*event: object) -> None:
    os.write(sys.stdout.fileno(), json.dumps([time.time(), *event]).encode() + b"\n")


def values():
    for number in itertools.takewhile(lambda _: not stopping.is_set(), itertools.count()):
        value = f"{LIBRARY} {number}"
        report("sent", value)
        yield value


def commits_due() -> Iterator[bool]:
    """Says in each round of a consumer whether to commit, until the worker is stopped."""
    last = time.monotonic()
    while not stopping.is_set():
        is_due = time.monotonic() - last > COMMIT_INTERVAL
        yield is_due
        if is_due:
            last = time.monotonic()


def report_received(batches):
    for got in itertools.chain.from_iterable(batches.values()):
        report("received", got.value.decode(), got.partition, got.offset)


def produce_with_confluent():
    def note(error, sent):
        if error:
            report("failed", sent.value().decode(), str(error))
        else:
            report("acknowledged", sent.value().decode(), sent.partition(), sent.offset())

    producer = Producer(SERVER | {"enable.idempotence": True})
    for value in values():
        producer.produce(TOPIC, value, value, on_delivery=note)
        producer.poll(0)
        time.sleep(SEND_INTERVAL)
    producer.flush(FLUSH_TIMEOUT)


def produce_with_kafka_python():
    from kafka import KafkaProducer

    def note(value, sent):
        report("acknowledged", value, sent.partition, sent.offset)

    producer = KafkaProducer(bootstrap_servers=ADDRESSES)
    assert producer.config["enable_idempotence"]
    for value in values():
        send = producer.send(TOPIC, value.encode(), value.encode())
        send.add_callback(note, value)
        send.add_errback(lambda error, value=value: report("failed", value, repr(error)))
        time.sleep(SEND_INTERVAL)
    producer.flush(FLUSH_TIMEOUT)
    producer.close()


async def produce_with_aiokafka():
    from aiokafka import AIOKafkaProducer

    def note(value, send):
        if send.exception():
            report("failed", value, repr(send.exception()))
        else:
            report("acknowledged", value, send.result().partition, send.result().offset)

    async with AIOKafkaProducer(bootstrap_servers=ADDRESSES, enable_idempotence=True) as producer:
        for value in values():
            send = await producer.send(TOPIC, value.encode(), value.encode())
            send.add_done_callback(lambda send, value=value: note(value, send))
            await asyncio.sleep(SEND_INTERVAL)


def join_with_confluent() -> Consumer:
    def note(change: str, _: Consumer, partitions: list[TopicPartition]) -> None:
        report(change, *(one.partition for one in partitions))

    member = {"group.id": GROUP, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    consumer = Consumer(SERVER | member | SETTINGS)
    consumer.subscribe(
        [TOPIC],
        on_assign=partial(note, "assigned"),
        on_revoke=partial(note, "revoked"),
        on_lost=partial(note, "lost"),
    )
    return consumer


def poll_with_confluent(consumer: Consumer) -> list[Message]:
    records = []
    for got in consumer.consume(500, 0.2):
        error = got.error()
        if error is None:
            records.append(got)
        elif error.code() == KafkaError._FATAL:
            raise KafkaException(error)
        else:
            logging.getLogger().warning("poll: %s", error)
    return records


def consume_with_confluent() -> None:
    consumer = join_with_confluent()
    for is_due in commits_due():
        for partition, offset, value in map(fields_of, poll_with_confluent(consumer)):
            report("received", value, partition, offset)
        if is_due:
            try:
                consumer.commit(asynchronous=False)
            except KafkaException as error:
                report("uncommitted", str(error))
    consumer.close()


def copy_with_confluent() -> None:
    producer = Producer(SERVER | {"transactional.id": GROUP, "compression.type": COMPRESSION})
    retrying(producer.init_transactions)
    consumer = join_with_confluent()
    while not stopping.is_set():
        batch = [fields_of(got) for got in poll_with_confluent(consumer)]
        # The group has no other member, so the batch stays valid after an abort.
        while batch and not transact_with_confluent(producer, consumer, batch):
            retrying(producer.abort_transaction)
        for _, _, value in batch:
            report("copied", value)
    consumer.close()


def transact_with_confluent(
    producer: Producer, consumer: Consumer, batch: list[tuple[int, int, str]]
) -> bool:
    """Returns whether it has committed. If not, the transaction needs an abort."""
    ends = {partition: offset + 1 for partition, offset, _ in batch}
    offsets = [TopicPartition(TOPIC, *end) for end in ends.items()]
    producer.begin_transaction()
    try:
        for partition, _, value in batch:
            producer.produce(f"{TOPIC}.copies", value, partition=partition)
        time.sleep(STEP_INTERVAL)
        member = consumer.consumer_group_metadata()
        retrying(partial(producer.send_offsets_to_transaction, offsets, member))
        time.sleep(STEP_INTERVAL)
        retrying(producer.commit_transaction)
    except KafkaException as failure:
        error = failure.args[0]
        # In a transaction that has failed, `produce` reports only the wrong state.
        if not error.txn_requires_abort() and error.name() != "_STATE":
            raise
        report("aborted", str(error))
        return False
    return True


def consume_with_kafka_python():
    from kafka import KafkaConsumer
    from kafka.errors import KafkaConnectionError, KafkaError

    consumer = KafkaConsumer(TOPIC, bootstrap_servers=ADDRESSES, **MEMBER)
    for is_due in commits_due():
        # The library passes it on if it has asked a dead node twice in a row.
        with contextlib.suppress(KafkaConnectionError):
            report_received(consumer.poll(200))
        if is_due:
            try:
                consumer.commit()
            except KafkaError as error:
                report("uncommitted", repr(error))
    consumer.close()


async def consume_with_aiokafka():
    from aiokafka import AIOKafkaConsumer
    from aiokafka.errors import KafkaError

    async with AIOKafkaConsumer(TOPIC, bootstrap_servers=ADDRESSES, **MEMBER) as consumer:
        for is_due in commits_due():
            report_received(await consumer.getmany(timeout_ms=200))
            if is_due:
                try:
                    await consumer.commit()
                except KafkaError as error:
                    report("uncommitted", repr(error))


logging.basicConfig(format="%(asctime)s %(name)s: %(message)s")
signal.signal(signal.SIGTERM, lambda *_: stopping.set())
work = globals()[f"{ROLE}_with_{LIBRARY}"]()
if work:
    asyncio.run(work)
