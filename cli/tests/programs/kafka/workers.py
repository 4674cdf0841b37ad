"""The producers and consumers of history.py: `workers.py ROLE LIBRARY ADDRESSES TOPIC GROUP`.

A worker prints each event as a JSON array on a line, and ends in good order at SIGTERM. The value
of a record is its producer's library and a number. A consumer commits only what it has printed.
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

ROLE, LIBRARY, ADDRESSES, TOPIC, GROUP = sys.argv[1:]
SEND_INTERVAL = 0.01
COMMIT_INTERVAL = 0.5
FLUSH_TIMEOUT = 60
# With the default of 45 s, each killed consumer would stop the group for that long.
MEMBER = {
    "group_id": GROUP,
    "auto_offset_reset": "earliest",
    "enable_auto_commit": False,
    "session_timeout_ms": 6000,
    "heartbeat_interval_ms": 1000,
}
stopping = threading.Event()


def report(*event):
    os.write(sys.stdout.fileno(), json.dumps(event).encode() + b"\n")


def values():
    for number in itertools.takewhile(lambda _: not stopping.is_set(), itertools.count()):
        value = f"{LIBRARY} {number}"
        report("sent", value)
        yield value


def commits_due():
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
    from confluent_kafka import Producer

    def note(error, sent):
        if error:
            report("failed", sent.value().decode(), str(error))
        else:
            report("acknowledged", sent.value().decode(), sent.partition(), sent.offset())

    producer = Producer({"bootstrap.servers": ADDRESSES, "enable.idempotence": True})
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


def consume_with_confluent():
    from confluent_kafka import Consumer, KafkaException

    settings = {name.replace("_", "."): value for name, value in MEMBER.items()}
    consumer = Consumer({"bootstrap.servers": ADDRESSES} | settings)
    consumer.subscribe(
        [TOPIC],
        on_assign=lambda _, partitions: report("owns", len(partitions)),
        on_revoke=lambda *_: report("owns", 0),
    )
    for is_due in commits_due():
        for got in consumer.consume(500, 0.2):
            if got.error():
                logging.getLogger().warning("poll: %s", got.error())
            else:
                report("received", got.value().decode(), got.partition(), got.offset())
        if is_due:
            try:
                consumer.commit(asynchronous=False)
            except KafkaException as error:
                report("uncommitted", str(error))
    consumer.close()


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
