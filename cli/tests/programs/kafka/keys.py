"""Kafka's clients and frameworks use compacted topics on three nodes.

libraries  Each library reads across holes, to the end. The folder must contain node-keys.mjs and its `node_modules`.
quix       A program of Quix Streams loses its local state after a pass and a failover, and rebuilds it.
connect    A worker of Kafka Connect restarts with its offsets. --jars must have Connect and its file connectors.
"""

import argparse
import asyncio
import functools
import json
import random
import shutil
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import aiokafka  # type: ignore[import-untyped]
import confluent_kafka
import history
import kafka  # type: ignore[import-untyped]

# A stream is due for a pass when it has more than 1,000 new records.
UPDATES = 1500
PRICES = "prices"
CONNECT_PORT = 7304


def produce(topic: str, records: Iterable[tuple[str | None, str | None]]) -> None:
    producer = confluent_kafka.Producer({"bootstrap.servers": history.addresses(), "enable.idempotence": True})
    for key, value in records:
        producer.produce(topic, key=key, value=value)
    assert producer.flush(history.TIMEOUT) == 0


def describe(cluster: history.Cluster, topic: str) -> Any:
    return json.loads(cluster.command("topic", "describe", topic))


def clean(cluster: history.Cluster, topic: str, kept: int) -> None:
    """Lowers the lag of a topic with one partition, and waits until it has this many records."""
    info = json.loads(cluster.command("stream", "info", topic))
    assert info["options"]["keys"]["lag_seconds"] == 3600, info
    cluster.command("stream", "set", topic, "--keep-last-per-key", "--key-lag", "0")
    history.eventually(f"a pass over {topic}", lambda: describe(cluster, topic)["records"] == kept)


def fail_over(cluster: history.Cluster) -> None:
    cluster.kill(history.leader(1), 0)
    cluster.wait_until_ready()


def read_all(topic: str, start: int = 0) -> list[Any]:
    settings = {"group.id": "reader", "enable.auto.commit": False, "enable.partition.eof": True, "auto.offset.reset": "error"}
    consumer = confluent_kafka.Consumer({"bootstrap.servers": history.addresses(), **settings})
    consumer.assign([confluent_kafka.TopicPartition(topic, 0, start)])
    records: list[Any] = []
    while True:
        record = consumer.poll(history.TIMEOUT)
        assert record is not None, f"{topic} has not ended"
        if error := record.error():
            assert error.name() == "_PARTITION_EOF", error
            consumer.close()
            return records
        records.append(record)


def with_confluent(start: int) -> list[Any]:
    return [[record.offset(), record.value().decode()] for record in read_all(PRICES, start)]


def with_kafka_python(start: int) -> list[Any]:
    consumer = kafka.KafkaConsumer(bootstrap_servers=history.addresses().split(","), consumer_timeout_ms=1000 * history.TIMEOUT)
    partition = kafka.TopicPartition(PRICES, 0)
    consumer.assign([partition])
    consumer.seek(partition, start)
    records = []
    while consumer.position(partition) < UPDATES:
        record = next(consumer)
        records.append([record.offset, record.value.decode()])
    consumer.close()
    return records


async def with_aiokafka(start: int) -> list[Any]:
    async with aiokafka.AIOKafkaConsumer(bootstrap_servers=history.addresses()) as consumer:
        partition = aiokafka.TopicPartition(PRICES, 0)
        consumer.assign([partition])
        consumer.seek(partition, start)
        records = []
        while await consumer.position(partition) < UPDATES:
            record = await asyncio.wait_for(consumer.getone(), history.TIMEOUT)
            records.append([record.offset, record.value.decode()])
        return records


def lines_of(*command: object) -> list[Any]:
    """Runs a program that prints lines of JSON."""
    done = subprocess.run([str(part) for part in command], check=True, stdout=subprocess.PIPE, timeout=history.TIMEOUT)
    return [json.loads(line) for line in done.stdout.splitlines()]


def with_node(folder: Path, library: str, start: int) -> list[Any]:
    group = confluent_kafka.Consumer({"bootstrap.servers": history.addresses(), "group.id": library})
    group.commit(offsets=[confluent_kafka.TopicPartition(PRICES, 0, start)], asynchronous=False)
    group.close()
    return lines_of("node", folder / "node-keys.mjs", history.addresses(), PRICES, UPDATES, library)


def libraries(cluster: history.Cluster, options: argparse.Namespace) -> None:
    cluster.command("topic", "create", PRICES, "--set", "cleanup.policy=compact")
    chance = random.Random(1)
    keys = [None if offset % 400 == 7 else str(chance.randrange(50)) for offset in range(UPDATES)]
    produce(PRICES, [(key, f"price {offset}") for offset, key in enumerate(keys)])
    kept = [offset for offset, key in enumerate(keys) if key is None or key not in keys[offset + 1 :]]
    clean(cluster, PRICES, len(kept))

    kcat = ["kcat", "-b", history.addresses(), "-C", "-t", PRICES, "-q", "-e", "-f", '[%o, "%s"]\n', "-o"]
    readers: dict[str, Callable[[int], list[Any]]] = {
        "confluent": with_confluent,
        "kafka_python": with_kafka_python,
        "aiokafka": lambda start: asyncio.run(with_aiokafka(start)),
        "kafkajs": functools.partial(with_node, options.folder, "kafkajs"),
        "platformatic": functools.partial(with_node, options.folder, "platformatic"),
        "kcat": functools.partial(lines_of, *kcat),
    }
    # This offset is in a hole, and a kept record precedes it.
    start = 100
    expected = [[offset, f"price {offset}"] for offset in kept if offset >= start]
    for name, read in readers.items():
        got = read(start)
        assert got == expected, f"{name} got {got}, expected {expected}"
        history.say(f"{name} has read to the end")


def quix(cluster: history.Cluster, options: argparse.Namespace) -> None:
    # Quix Streams needs an older confluent-kafka, so it has an environment beside this one.
    python = Path(sys.prefix).with_name("quix") / "bin/python"
    state = options.folder / "state"
    totals: dict[str, int] = {}

    def process(events: list[tuple[str, int | None]]) -> None:
        expected = []
        for key, amount in events:
            totals[key] = 0 if amount is None else totals.get(key, 0) + amount
            expected.append([key, totals[key]])
        produce("amounts", [(key, json.dumps({"amount": amount})) for key, amount in events])
        got = lines_of(python, "-B", Path(__file__).with_name("quix_totals.py"), history.addresses(), state, len(events))
        assert got == expected, f"got {got}, expected {expected}"

    cluster.command("topic", "create", "amounts")
    keys = [f"account {number}" for number in range(300)]
    updates = [(keys[number % len(keys)], number + 1) for number in range(UPDATES)]
    process([("dormant", 7), *updates, *((key, None) for key in keys[::3])])
    changelog = "changelog__totals--amounts--default"
    assert describe(cluster, changelog)["records"] >= UPDATES
    clean(cluster, changelog, len(totals))
    fail_over(cluster)
    shutil.rmtree(state)
    process([(key, 0) for key in totals])


def start_connect(options: argparse.Namespace) -> Any:
    settings = {
        "bootstrap.servers": history.addresses(),
        "group.id": "connect",
        "listeners": f"http://{history.host(1)}:{CONNECT_PORT}",
        "key.converter": "org.apache.kafka.connect.storage.StringConverter",
        "value.converter": "org.apache.kafka.connect.storage.StringConverter",
        "config.storage.topic": "connect-configs",
        "status.storage.topic": "connect-status",
        "offset.storage.topic": "connect-offsets",
        "offset.storage.partitions": 1,
        "offset.flush.interval.ms": 100,
        "plugin.discovery": "service_load",
    }
    path = options.folder / "connect.properties"
    path.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    java = ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{options.jars}/*"]
    with open(options.folder / "connect.err", "ab") as log:
        return history.spawn([*java, "org.apache.kafka.connect.cli.ConnectDistributed", path], stdout=log, stderr=log)


def add_connector(source: Path) -> bool:
    config = {"connector.class": "FileStreamSource", "file": str(source), "topic": "lines"}
    url = f"http://{history.host(1)}:{CONNECT_PORT}/connectors/lines/config"
    request = urllib.request.Request(url, json.dumps(config).encode(), {"Content-Type": "application/json"}, method="PUT")
    try:
        urllib.request.urlopen(request, timeout=history.TIMEOUT).close()
    except OSError:
        return False
    return True


def connect(cluster: history.Cluster, options: argparse.Namespace) -> None:
    source = options.folder / "source.txt"
    source.touch()

    def copy(line: str) -> None:
        with source.open("a") as file:
            print(line, file=file)
        end = {"position": source.stat().st_size}
        history.eventually("the offset", lambda: any(json.loads(one.value()) == end for one in read_all("connect-offsets")))

    cluster.command("topic", "create", "lines")
    worker = start_connect(options)
    history.eventually("a connector", lambda: add_connector(source))
    for line in ["one", "two", "three"]:
        copy(line)
    worker.terminate()
    worker.wait(history.TIMEOUT)

    # The offsets of another connector make the topic due, and leave a hole after the one that matters.
    other = json.dumps(["other", {"filename": "other"}])
    produce("connect-offsets", [(other, json.dumps({"position": 1000 + number})) for number in range(UPDATES)])
    clean(cluster, "connect-offsets", 2)
    fail_over(cluster)

    worker = start_connect(options)
    copy("four")
    worker.terminate()
    worker.wait(history.TIMEOUT)
    lines = [record.value() for record in read_all("lines")]
    assert lines == [b"one", b"two", b"three", b"four"], lines


def main() -> None:
    parts = {"libraries": libraries, "quix": quix, "connect": connect}
    parser = history.common_parser(__doc__)
    parser.add_argument("parts", nargs="+", choices=parts)
    options = parser.parse_args()
    with history.running(options) as (cluster, _):
        for part in options.parts:
            parts[part](cluster, options)
            history.say(f"{part}: done")
    print("passed")


main()
