"""A row of table.py: the clients of one library, and what a fault does to them."""

import contextlib
import time
from dataclasses import dataclass

import history
from confluent_kafka import Consumer, KafkaError, TopicPartition
from production import ProductionCluster
from txn_workers import fields_of

PARTITIONS = 3
CONSUMERS = 2
SEND_INTERVAL_MS = 50
# Twice the longest default timeout of a request, which is that of librdkafka.
STALL_SECONDS = 120
SLOW_COMMIT_SECONDS = 20
# What a record goes through, and who reports it.
STAGES = {"acknowledged": "producer", "received": "group", "copied": "transaction"}


@dataclass
class Cell:
    # For each stage that has gone on: the longest time from the send of a record until then.
    seconds: dict[str, float]
    # The errors that the programs have handled.
    remarks: list[str]
    # Fatal errors and stalls.
    stops: list[str]
    wrong_records: str | None = None

    def has_passed(self) -> bool:
        return not self.stops and not self.wrong_records


class Row:
    """It has its own topics and groups, so that a failed row leaves nothing to its successor."""

    def __init__(self, cluster: ProductionCluster, jars: str, library: str, serial: int) -> None:
        self.cluster, name = cluster, f"{library}-{serial}"
        self.clients = history.Clients(cluster.folder, jars, f"shop.{name}", name)
        self.copies_topic = f"{self.clients.topic}.copies"
        cluster.create_topics([self.clients.topic, self.copies_topic], PARTITIONS)
        login = cluster.worker_settings()
        self.clients.start("produce", library, [*login, f"send.interval.ms={SEND_INTERVAL_MS}"])
        for _ in range(CONSUMERS):
            self.clients.start("consume", library, login)
        self.copier = self.clients.start("copy", library, login)
        self.begin_cell()

    def wait_until_steady(self) -> None:
        self.clients.wait_for_equal_shares(PARTITIONS)
        # The first round only works off the backlog.
        for _ in range(2):
            stops = self.wait_for_stages(time.time())
            assert not stops, f"{self.clients.group} fails without a fault: {stops}"

    def begin_cell(self) -> None:
        self.clients.read_events()
        self.began, self.counts_before = time.time(), self.counts()

    def counts(self) -> dict[str, int]:
        clients = self.clients
        return {
            "failed sends": len(clients.failed),
            "aborts": len(clients.aborts),
            "records received again": clients.deliveries - len(clients.received),
        }

    def has_gone_on(self, stage: str, moment: float) -> bool:
        """Whether a record from after the moment has passed, and all older ones that can."""
        sent, passed = self.clients.times["sent"], self.clients.times[stage]
        older = {value for value, sent_at in sent.items() if sent_at <= moment}
        has_newer = bool(passed.keys() - older)
        return has_newer and older <= passed.keys() | self.clients.failed.keys()

    def fatal_errors(self, stage: str) -> list[str]:
        """Those of the workers that the stage depends on."""
        others = {"acknowledged": [], "received": self.clients.consumers, "copied": [self.copier]}
        workers = self.clients.producers + others[stage]
        return [last_words(worker) for worker in workers if worker.process.poll() is not None]

    def wait_for_stages(self, moment: float) -> list[str]:
        """Waits until each stage has gone on since the moment. Returns why some have not."""
        stops, waiting = [], list(STAGES)
        while waiting and time.time() < moment + STALL_SECONDS:
            time.sleep(0.2)
            self.clients.read_events()
            for stage in list(waiting):
                errors = self.fatal_errors(stage)
                stops += [f"the {STAGES[stage]} has failed: {error}" for error in errors]
                if errors or self.has_gone_on(stage, moment):
                    waiting.remove(stage)
        return stops + [f"the {STAGES[stage]} has stalled" for stage in waiting]

    def end_cell(self) -> Cell:
        """Call it when the fault is over, or has lasted long enough."""
        moment, remarks = time.time(), []
        stops = self.wait_for_stages(moment)
        if self.has_gone_on("received", moment) and not self.wait_for_commits():
            stops.append("the group commits no offsets")
        if not stops:
            if time.time() - moment > SLOW_COMMIT_SECONDS:
                remarks.append(f"the group has committed after {time.time() - moment:.0f} s")
            # A client can go on for a while, before it misses its coordinator.
            moment = time.time()
            stops = self.wait_for_stages(moment)
        gone_on = [stage for stage in STAGES if self.has_gone_on(stage, moment)]
        seconds = {stage: self.longest_delay(stage) for stage in gone_on}
        counts = {name: now - self.counts_before[name] for name, now in self.counts().items()}
        remarks += [f"{name}: {count}" for name, count in counts.items() if count]
        return Cell(seconds, remarks, stops)

    def longest_delay(self, stage: str) -> float:
        """A failed send delays the stage until the next record that passes."""
        passed, longest = self.clients.times[stage], 0.0
        waiting_since = None
        for value, sent_at in self.clients.times["sent"].items():
            waiting_since = waiting_since or max(sent_at, self.began)
            if value in passed:
                longest, waiting_since = max(longest, passed[value] - waiting_since), None
        return longest

    def wait_for_commits(self) -> bool:
        ends = {partition: offset + 1 for partition, offset in sorted_places(self.clients)}
        partitions = [TopicPartition(self.clients.topic, partition) for partition in ends]
        settings = self.cluster.client_settings() | {"group.id": self.clients.group}
        deadline = time.monotonic() + STALL_SECONDS
        with contextlib.closing(Consumer(settings)) as consumer:
            while time.monotonic() < deadline:
                committed = consumer.committed(partitions, history.TIMEOUT)
                if all(one.offset >= ends[one.partition] for one in committed):
                    return True
                time.sleep(0.5)
        return False

    def check_records(self) -> None:
        """The clients go on meanwhile, so it reads effects before their causes."""
        clients = self.clients
        clients.read_events()
        # In Kafka, a commit becomes visible a little later.
        time.sleep(1)
        copies, originals = self.read(self.copies_topic), self.read(clients.topic)
        for partition, (copied, values) in enumerate(zip(copies, originals, strict=True)):
            for index, copy in enumerate(copied):
                wanted = values[index] if index < len(values) else None
                assert copy == wanted, f"partition {partition} has the copy {copy} for {wanted}"
        lost = clients.times["copied"].keys() - {value for copied in copies for value in copied}
        assert not lost, f"committed copies are lost: {sorted(lost)}"
        acknowledged, received = dict(clients.acknowledged), set(clients.received)
        clients.read_events()
        history.check_values(originals, clients.sent, [*acknowledged.items(), *received])

    def read(self, topic: str) -> list[list[str]]:
        """The committed values of each partition."""
        settings = self.cluster.client_settings() | {"group.id": "checker"}
        settings |= {"enable.auto.commit": False, "enable.partition.eof": True}
        values: list[list[str]] = [[] for _ in range(PARTITIONS)]
        ended: set[int | None] = set()
        with contextlib.closing(Consumer(settings)) as consumer:
            consumer.assign([TopicPartition(topic, index, 0) for index in range(PARTITIONS)])
            while len(ended) < PARTITIONS:
                record = consumer.poll(history.TIMEOUT)
                assert record is not None, f"only the partitions {ended} of {topic} have ended"
                if (error := record.error()) and error.code() == KafkaError._PARTITION_EOF:
                    ended.add(record.partition())
                else:
                    partition, _, value = fields_of(record)
                    values[partition].append(value)
        return values


def sorted_places(clients: history.Clients) -> list[tuple[int, int]]:
    """The partitions and offsets that the group has received."""
    return sorted(place for _, place in clients.received)


def last_words(worker: history.Worker) -> str:
    """The last message that is not part of a stack trace."""
    with open(f"{worker.path}.err") as errors:
        lines = [line.strip() for line in errors if not line[0].isspace()]
    return lines[-1] if lines else f"exit code {worker.process.returncode}"
