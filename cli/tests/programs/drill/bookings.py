"""Kafka transactions. Each disaster strikes while one is open, with an aborted and a committed one behind it."""

import contextlib
import json

from cluster import PATIENCE_SECONDS, Cluster, change, run, wait_while
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

TOPIC = "bookings"
PARTITIONS = (TOPIC, f"{TOPIC}~1")
# Longer than any scenario.
TIMEOUT_MS = 3_600_000
# librdkafka's default follows TIMEOUT_MS, and overflows above 35 minutes. Requests then time out before they are sent.
SOCKET_TIMEOUT_MS = 60_000


class Bookings:
    """Each transaction writes its number to each partition, and has it as the offset of a group."""

    def __init__(self, cluster: Cluster) -> None:
        change("topic", "create", TOPIC, "--partitions", len(PARTITIONS))
        self.cluster = cluster
        self.group = Consumer(cluster.kafka_settings() | {"group.id": TOPIC, "enable.auto.commit": False})
        self.last_number = 0
        # In the order of their commits.
        self.committed: list[int] = []

    def new_producer(self, name: str) -> Producer:
        settings = {"transactional.id": name, "transaction.timeout.ms": TIMEOUT_MS, "socket.timeout.ms": SOCKET_TIMEOUT_MS}
        producer = Producer(self.cluster.kafka_settings() | settings)
        producer.init_transactions(PATIENCE_SECONDS)
        return producer

    def begin(self, producer: Producer) -> int:
        self.last_number += 1
        producer.begin_transaction()
        for partition in range(len(PARTITIONS)):
            producer.produce(TOPIC, str(self.last_number), partition=partition)
        assert producer.flush(PATIENCE_SECONDS) == 0, "the records of a transaction are not acknowledged"
        offsets = [TopicPartition(TOPIC, 0, self.last_number)]
        producer.send_offsets_to_transaction(offsets, self.group.consumer_group_metadata(), PATIENCE_SECONDS)
        return self.last_number

    def commit(self, producer: Producer, number: int) -> None:
        producer.commit_transaction(PATIENCE_SECONDS)
        self.committed.append(number)

    def prepare(self) -> None:
        self.slow = self.new_producer("slow")
        self.open_number = self.begin(self.slow)
        quick = self.new_producer("quick")
        self.begin(quick)
        quick.abort_transaction(PATIENCE_SECONDS)
        self.commit(quick, self.begin(quick))
        wait_while(lambda: self.lacking_records(self.committed[:-1]))
        # So no disaster explains a loss.
        self.cluster.wait_for_followers()
        self.cluster.wait_for_backup()

    def finish(self, *, has_new_history: bool) -> None:
        """The open transaction can still commit. In a new history it must not, and the server aborts it."""
        try:
            self.commit(self.slow, self.open_number)
        except KafkaException as error:
            assert has_new_history and error.args[0].fatal(), f"the open transaction cannot commit: {error}"
        else:
            assert not has_new_history, "a producer of the old history has committed"
        wait_while(lambda: self.lacking_records(self.committed))
        wait_while(self.lacking_offset)

    def lacking_records(self, expected: list[int]) -> str:
        for stream in PARTITIONS:
            lines = run("cairnlog", "read", "--stream", stream, "--stable", "--format", "json").splitlines()
            found = [int(record["data"]) for record in map(json.loads, lines) if "command" not in record]
            assert found == sorted(expected)[: len(found)], f"{stream} has the transactions {found}, and not {expected}"
            if len(found) < len(expected):
                return f"{stream} has only {found} of the transactions {expected}"
        return ""

    def lacking_offset(self) -> str:
        with contextlib.suppress(KafkaException):
            (found,) = self.group.committed([TopicPartition(TOPIC, 0)], 10)
            if not found.error:
                # The offset that was sent last wins, whatever the order of the commits.
                assert found.offset == max(self.committed), f"the offset is {found.offset} after the commits {self.committed}"
                return ""
        return "the offset of the transactions cannot be fetched"
