"""The clients of txn_history.py: `txn_workers.py ROLE NAME ADDRESSES [ARGUMENT]...`.

Each prints its events as JSON arrays, one on a line, and ends in good order at SIGTERM. A record of
the input is a number. Its copy also has the name of the transaction that wrote it.
"""

import itertools
import json
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable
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
from history import GROUP, PARTITIONS, TIMEOUT, TOPIC

INPUT = "numbers"
FEED_INTERVAL = 0.3
NUMBERS_AT_ONCE = 4
BATCH_MAX = 100
ABORTED_SHARE = 0.15
SESSION_SECONDS = 4
# Longer than a session, so that a successor finds the transaction of an expelled member open.
TRANSACTION_SECONDS = 8
# Only the new group protocol has it.
SERVER_ASSIGNOR = "uniform"
stopping = threading.Event()

Settings = dict[str, Any]


def report(*event: object) -> None:
    os.write(sys.stdout.fileno(), json.dumps(event).encode() + b"\n")


def settings_of(name: str, addresses: str) -> Settings:
    """With the defaults, clients would sit out most faults."""
    return {
        "bootstrap.servers": addresses,
        "client.id": name,
        "socket.timeout.ms": 4000,
        "socket.connection.setup.timeout.ms": 4000,
        "reconnect.backoff.ms": 20,
        "reconnect.backoff.max.ms": 500,
        "topic.metadata.refresh.interval.ms": 3000,
    }


def fields_of(record: Message) -> tuple[int, int, str]:
    partition, offset, value = record.partition(), record.offset(), record.value()
    assert not record.error(), record.error()
    assert partition is not None and offset is not None and value is not None
    return partition, offset, value.decode()


def feed(settings: Settings) -> None:
    def note(error: KafkaError | None, record: Message) -> None:
        assert not error, error
        report("fed", int(fields_of(record)[2]))

    producer = Producer({**settings, "enable.idempotence": True})
    numbers, partitions = itertools.count(), itertools.cycle(range(PARTITIONS))
    while not stopping.is_set():
        partition = next(partitions)
        for number in itertools.islice(numbers, NUMBERS_AT_ONCE):
            producer.produce(INPUT, str(number), partition=partition, on_delivery=note)
        time.sleep(FEED_INTERVAL)
        producer.poll(0)
    assert producer.flush(TIMEOUT) == 0


def reader_of_copies(settings: Settings) -> Consumer:
    fixed = {"group.id": "readers", "enable.auto.commit": False, "auto.offset.reset": "error"}
    consumer = Consumer({"isolation.level": "read_committed", **fixed, **settings})
    consumer.assign([TopicPartition(TOPIC, index, 0) for index in range(PARTITIONS)])
    return consumer


def observe(settings: Settings, zone: str) -> None:
    at_follower: dict[int, bool] = {}

    def note(statistics: str) -> None:
        for one in json.loads(statistics)["topics"].get(TOPIC, {}).get("partitions", {}).values():
            at_follower[one["partition"]] = one["broker"] not in (-1, one["leader"])

    statistics = {"statistics.interval.ms": 1000, "stats_cb": note}
    consumer = reader_of_copies({**settings, **statistics, "client.rack": zone})
    while not stopping.is_set():
        for partition, offset, value in map(fields_of, consumer.consume(1000, 0.2)):
            report("observed", partition, offset, value, at_follower.get(partition, False))


def retrying(call: Callable[[float], None]) -> None:
    while True:
        try:
            return call(TIMEOUT)
        except KafkaException as failure:
            if not failure.args[0].retriable():
                raise


def assignment_settings(assignor: str) -> Settings:
    if assignor == SERVER_ASSIGNOR:
        return {"group.protocol": "consumer", "group.remote.assignor": assignor}
    return {
        "partition.assignment.strategy": assignor,
        "session.timeout.ms": 1000 * SESSION_SECONDS,
        "heartbeat.interval.ms": 500,
    }


class Copier:
    """A member of the group, and one instance of a transactional id."""

    def __init__(self, settings: Settings, transactional_id: str, assignor: str) -> None:
        # The partition, offset and number of each record that is received and not yet copied.
        self.batch: list[tuple[int, int, str]] = []
        self.producer = Producer(
            {
                **settings,
                "transactional.id": transactional_id,
                "transaction.timeout.ms": 1000 * TRANSACTION_SECONDS,
            }
        )
        self.consumer = Consumer(
            {
                **settings,
                "group.id": GROUP,
                **assignment_settings(assignor),
                "isolation.level": "read_committed",
                "enable.auto.commit": False,
                "auto.offset.reset": "earliest",
                "max.poll.interval.ms": 20_000,
            }
        )

    def run(self, next_name: Callable[[], str]) -> None:
        retrying(self.producer.init_transactions)
        self.consumer.subscribe([INPUT], on_revoke=self.forget, on_lost=self.forget)
        while not stopping.is_set():
            self.receive()
            if self.batch:
                self.transact(next_name())

    def forget(self, _: Consumer, partitions: list[TopicPartition]) -> None:
        revoked = {one.partition for one in partitions}
        self.batch = [record for record in self.batch if record[0] not in revoked]
        report("revoked", sorted(revoked))

    def receive(self) -> None:
        # `consume` can return records of a partition that was revoked during the call.
        for _ in range(BATCH_MAX):
            record = self.consumer.poll(0 if self.batch else 0.2)
            if record is None:
                return
            if error := record.error():
                raise KafkaException(error)
            self.batch.append(fields_of(record))

    def transact(self, name: str) -> None:
        """After an abort the batch stays, so a wrongly reported abort causes duplicates."""
        self.dawdle()
        numbers = [int(number) for _, _, number in self.batch]
        report("begun", name, numbers, time.strftime("%H:%M:%S"))
        self.producer.begin_transaction()
        # An EndTxn between the halves would tear the transaction.
        self.write(name, numbers[::2])
        self.write(name, numbers[1::2])
        try:
            if self.send_offsets() and random.random() >= ABORTED_SHARE:
                report("committing", name)
                retrying(self.producer.commit_transaction)
                report("committed", name)
                self.batch = []
                return
        except KafkaException as failure:
            if not failure.args[0].txn_requires_abort():
                raise
            report("error", failure.args[0].name(), str(failure))
        retrying(self.producer.abort_transaction)
        report("aborted", name)

    def write(self, name: str, numbers: list[int]) -> None:
        """A failure ends this instance, since the record could join its next transaction."""
        results: list[KafkaError | None] = []
        for number in numbers:
            self.producer.produce(
                TOPIC,
                f"{name} {number}",
                partition=number % PARTITIONS,
                on_delivery=lambda error, _: results.append(error),
            )
        while len(results) < len(numbers):
            self.producer.flush(1)
        if error := next(filter(None, results), None):
            raise KafkaException(error)

    def send_offsets(self) -> bool:
        member = self.consumer.consumer_group_metadata()
        # librdkafka clears the member id when its session ends. No broker checks such a commit.
        if f"{GROUP}\0\0".encode() in member:
            return False
        self.dawdle()
        ends = {partition: offset + 1 for partition, offset, _ in self.batch}
        offsets = [TopicPartition(INPUT, *end) for end in ends.items()]
        retrying(partial(self.producer.send_offsets_to_transaction, offsets, member))
        self.dawdle()
        return True

    def dawdle(self) -> None:
        """Limits the rate, and lets faults arrive between the steps of a transaction."""
        time.sleep(random.uniform(0, 0.25))


def copy(settings: Settings, transactional_id: str, assignor: str, seed: str) -> None:
    random.seed(seed)
    serials = itertools.count()
    while not stopping.is_set():
        copier = Copier(settings, transactional_id, assignor)
        try:
            copier.run(lambda: f"{settings['client.id']}/{next(serials)}")
        except (KafkaException, SystemError) as failure:
            # A fatal error during a callback arrives as the cause of a SystemError.
            error = (failure.__cause__ or failure).args[0]
            report("error", error.name(), str(error))
        # The outcome may be unknown. The next instance starts at the offsets of the group.
        copier.consumer.close()


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    role, name, addresses, *arguments = sys.argv[1:]
    roles: dict[str, Callable[..., None]] = {"feed": feed, "observe": observe, "copy": copy}
    roles[role](settings_of(name, addresses), *arguments)


if __name__ == "__main__":
    main()
