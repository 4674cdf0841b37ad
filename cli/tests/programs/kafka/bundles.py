"""The five libraries of table.py read and write batches that are large enough to become bundles.

In each case, librdkafka commits and aborts transactions of such batches. A consumer of each library
begins within the first one, and goes on after the leader is killed. It must receive exactly the
committed records from there on. Then each library copies such a topic in transactions with lz4.
"""

import contextlib
import itertools
import json
import subprocess
import time
from typing import Any, Literal, NamedTuple

import history
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic
from history import TIMEOUT, say
from table import LIBRARIES
from txn_workers import fields_of

BATCH_RECORDS = 50
# The offset at which the groups begin.
START = 17
# Without plugins, kafkajs decodes no other codec.
KAFKAJS_CODECS = ["none", "gzip"]
# librdkafka would log each connection that a fault ends.
SERVER: dict[str, Any] = {"bootstrap.servers": history.addresses(), "log_level": 0}


class Case(NamedTuple):
    # The `compression.type` of the topic.
    topic: str
    producer: str
    # The codec that consumers need.
    fetched: str


CASES = [
    Case(topic="producer", producer="none", fetched="none"),
    Case(topic="producer", producer="lz4", fetched="none"),
    Case(topic="lz4", producer="lz4", fetched="lz4"),
    Case(topic="gzip", producer="zstd", fetched="gzip"),
    Case(topic="snappy", producer="gzip", fetched="snappy"),
    Case(topic="lz4", producer="snappy", fetched="lz4"),
    Case(topic="zstd", producer="zstd", fetched="zstd"),
]


def create_topic(name: str, codec: str) -> None:
    admin = AdminClient(SERVER)
    topic = NewTopic(name, 1, config={"compression.type": codec})
    admin.create_topics([topic])[name].result(TIMEOUT)


def batches_with_bundles(cluster: history.Cluster) -> int:
    folder = cluster.folder / f"log-{cluster.leader()}"
    command = [cluster.program, "inspect", f"--dir={folder}", "--format=json"]
    items = map(json.loads, subprocess.check_output(command).splitlines())
    return sum(item.get("has_bundles", False) for item in items)


class Topic:
    """A topic with one partition, and the committed values that the groups must receive."""

    def __init__(self, name: str, case: Case) -> None:
        self.name, self.codec = name, case.producer
        self.expected: dict[int, str] = {}
        self.numbers = itertools.count()
        create_topic(name, case.topic)

    def write(self, *endings: Literal["commit", "abort"]) -> None:
        """Runs a transaction of one batch for each ending."""
        settings = {"transactional.id": self.name, "compression.type": self.codec, "linger.ms": 200}
        producer = Producer(SERVER | settings)
        producer.init_transactions(TIMEOUT)
        for ending in endings:
            producer.begin_transaction()
            values = self.send_batch(producer)
            if ending == "commit":
                producer.commit_transaction(TIMEOUT)
                self.expected |= {offset: one for offset, one in values.items() if offset >= START}
            else:
                producer.abort_transaction(TIMEOUT)

    def send_batch(self, producer: Producer) -> dict[int, str]:
        """Returns the values by their offsets. Some timestamps precede that of the first record."""
        stored: list[tuple[int, int, str]] = []
        hour_ago_ms = int(time.time() - 3600) * 1000
        for number in itertools.islice(self.numbers, BATCH_RECORDS):
            producer.produce(
                self.name,
                f"{number} {'a plum ' * 60}",
                partition=0,
                timestamp=hour_ago_ms + (number + 2) * 37 % 101,
                on_delivery=lambda _, record: stored.append(fields_of(record)),
            )
        assert producer.flush(TIMEOUT) == 0
        return {offset: value for _, offset, value in stored}

    def begin_within_a_batch(self, group: str) -> None:
        with contextlib.closing(Consumer(SERVER | {"group.id": group})) as consumer:
            consumer.commit(offsets=[TopicPartition(self.name, 0, START)], asynchronous=False)

    def assert_received(self, clients: history.Clients) -> None:
        expected = {(value, (0, offset)) for offset, value in self.expected.items()}
        clients.wait_for(f"the records of {clients.group}", lambda: expected <= clients.received)
        others = sorted(offset for _, (_, offset) in clients.received - expected)
        assert not others, f"{clients.group} has also received the offsets {others}"


def read_across_a_failover(
    cluster: history.Cluster, jars: str, libraries: list[str], case: Case
) -> None:
    say(f"{case}: {', '.join(libraries)}")
    topic = Topic(f"read.{case.topic}.{case.producer}", case)
    bundles_before = batches_with_bundles(cluster)
    topic.write("commit", "abort", "commit")
    assert batches_with_bundles(cluster) >= bundles_before + 3, "the batches are no bundles"
    with contextlib.ExitStack() as stack:
        groups = []
        for library in libraries:
            clients = history.Clients(cluster.folder, jars, topic.name, f"{topic.name}.{library}")
            stack.callback(clients.kill_all)
            topic.begin_within_a_batch(clients.group)
            clients.start("consume", library)
            groups.append(clients)
        for clients in groups:
            topic.assert_received(clients)
        cluster.kill(cluster.leader(), 0)
        cluster.wait_until_ready()
        # Some libraries read uncommitted records by default, so they would see an open transaction.
        topic.write("commit", "commit")
        for clients in groups:
            topic.assert_received(clients)


def committed_values(topic: str, count: int) -> list[str]:
    values = []
    with contextlib.closing(Consumer(SERVER | {"group.id": "checker"})) as consumer:
        consumer.assign([TopicPartition(topic, 0, 0)])
        for _ in range(count):
            record = consumer.poll(TIMEOUT)
            assert record is not None, f"{topic} has too few records"
            values.append(fields_of(record)[2])
    return values


def copy(cluster: history.Cluster, jars: str, library: str) -> None:
    say(f"{library} copies a topic")
    topic = Topic(f"copy.{library}", CASES[0])
    # The checker then gets the lz4 frames of the library.
    create_topic(f"{topic.name}.copies", "lz4")
    topic.write("commit", "abort", "commit")
    values = list(topic.expected.values())
    bundles_before = batches_with_bundles(cluster)
    clients = history.Clients(cluster.folder, jars, topic.name, topic.name)
    topic.begin_within_a_batch(f"{clients.group}-copier")
    try:
        clients.start("copy", library, ["compression.type=lz4"])
        clients.wait_for("the copies", lambda: values[-1] in clients.times["copied"])
    finally:
        clients.kill_all()
    assert committed_values(f"{topic.name}.copies", len(values)) == values
    assert batches_with_bundles(cluster) > bundles_before, f"{library} has written no bundle"


def main() -> None:
    parser = history.common_parser(__doc__)
    parser.add_argument("--libraries", nargs="+", choices=LIBRARIES, default=list(LIBRARIES))
    options = parser.parse_args()
    # `batches_with_bundles` looks at log 1.
    options.logs = 1
    # A compiler would slow the nodes.
    for library in options.libraries:
        history.worker_command(library, options.folder, options.jars)
    with history.running(options) as (cluster, _):
        history.eventually("level 10", lambda: history.status(cluster.leader())["format_level"] == 10)
        for case in CASES:
            able = [one for one in options.libraries if one != "kafkajs" or case.fetched in KAFKAJS_CODECS]
            read_across_a_failover(cluster, options.jars, able, case)
        for library in options.libraries:
            copy(cluster, options.jars, library)
    print("passed")


if __name__ == "__main__":
    main()
