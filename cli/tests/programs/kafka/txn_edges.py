"""Two more producers of txn_history.py, with their own topics. A commit has exactly its records."""

import contextlib
import os
import signal
from collections.abc import Iterator

import history
import txn_workers
from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition
from txn_wire import WireProducer, receive


@contextlib.contextmanager
def reader_of(topic: str, offset: int) -> Iterator[Consumer]:
    settings = txn_workers.settings_of("checker", history.addresses())
    settings |= {"group.id": "readers", "enable.auto.commit": False, "auto.offset.reset": "error"}
    settings |= {"isolation.level": "read_committed", "enable.partition.eof": True}
    with contextlib.closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition(topic, 0, offset)])
        yield consumer


def read_to_end(consumer: Consumer) -> list[str]:
    values: list[str] = []
    while True:
        record = consumer.poll(history.TIMEOUT)
        assert record is not None, f"no end after {values}"
        if (error := record.error()) and error.code() == KafkaError._PARTITION_EOF:
            return values
        values.append(txn_workers.fields_of(record)[2])


class LateRecords:
    """A leader hangs with a Produce in its socket, and wakes during the next transaction."""

    TOPIC = "late"

    def __init__(self, cluster: history.Cluster) -> None:
        cluster.command("topic", "create", self.TOPIC)
        self.cluster = cluster
        self.producer = WireProducer(self.TOPIC)
        self.committed: list[str] = []

    def pause_leader(self, seconds: float) -> None:
        producer, number = self.producer, len(self.committed)
        producer.begin()
        producer.send(f"aborted {number}")
        node = producer.node
        process = self.cluster.nodes[node]
        process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED)
        with producer.send_and_give_up(f"late {number}") as abandoned:
            self.cluster.outlast(node, seconds)
            producer.end(commits=False)
            producer.begin()
            process.send_signal(signal.SIGCONT)
            # Whatever the node does with the request, it does before the next one is sent.
            with contextlib.suppress(OSError):
                receive(abandoned)
        producer.send(f"wanted {number}")
        producer.end(commits=True)
        self.committed.append(f"wanted {number}")

    def check(self) -> None:
        assert self.committed, "no leader was paused"
        with reader_of(self.TOPIC, 0) as consumer:
            stored = read_to_end(consumer)
        assert stored == self.committed, f"{self.committed} were committed, but {stored} are stored"


class OutgrownLimit:
    """A transaction stays open during all faults, and exceeds a limit of its topic."""

    RECORDS = 16
    RECORD_BYTES = 4096

    def __init__(self, cluster: history.Cluster, topic: str, limit: str) -> None:
        cluster.command("topic", "create", topic, limit)
        self.topic = topic
        self.producer = WireProducer(topic)
        self.values = [str(number).ljust(self.RECORD_BYTES) for number in range(self.RECORDS)]
        # Retention must remove this first transaction, which shows that it is at work.
        self.write()
        self.producer.end(commits=True)
        self.open_offset = self.write()

    def write(self) -> int:
        """Begins a transaction, and returns its first offset."""
        self.producer.begin()
        offsets = [self.producer.send(value) for value in self.values]
        return offsets[0]

    def commit_and_check(self) -> None:
        def first_offset() -> int:
            with contextlib.suppress(KafkaException):
                return consumer.get_watermark_offsets(TopicPartition(self.topic, 0), 10)[0]
            return 0

        with reader_of(self.topic, self.open_offset) as consumer:
            first = history.eventually(f"the retention of {self.topic}", first_offset)
            assert first <= self.open_offset, f"retention has torn the transaction in {self.topic}"
            assert not read_to_end(consumer), f"the open transaction in {self.topic} is visible"
            self.producer.end(commits=True)
            got = read_to_end(consumer)
        assert got == self.values, f"{len(got)} of {self.RECORDS} records in {self.topic} arrive"
