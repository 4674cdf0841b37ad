"""Measures librdkafka beside the Rust client, on three nodes that this script starts.

    benches/kafka.py PROGRAM DIR [--rounds N]

Needs kcat, and the package confluent-kafka, which `.ci/clients` installs.
"""

import argparse
import base64
import contextlib
import json
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic
from nodes import BROKERS, SERVERS, running_nodes

# The size of the batches of `cairnlog append`.
BATCH_BYTES = 256 << 10
# With its default limits, librdkafka pauses for a second whenever its queue is full.
LONG_QUEUE = ["-X", "queued.min.messages=10000000", "-X", "queued.max.messages.kbytes=2000000"]
IDEMPOTENCE = ["-X", "enable.idempotence=true"]
PARTITIONS = 6
IDLE_CONSUMERS = 100
IDLE_PARTITIONS = 1000
IDLE_SECONDS = 10


@dataclass
class Cluster:
    program: str
    folder: Path
    process_ids: list[int]
    admin: AdminClient

    def client(self, *arguments: str) -> list[str]:
        certificates = str(self.folder / "tls/client")
        return [self.program, *arguments, "--server", SERVERS, "--tls-dir", certificates]

    def create_topic(self, name: str, partitions: int = 1) -> str:
        self.admin.create_topics([NewTopic(name, partitions)])[name].result()
        return name

    def cpu_seconds(self) -> list[float]:
        """The user and system time of each node."""
        seconds = []
        for process_id in self.process_ids:
            fields = Path(f"/proc/{process_id}/stat").read_text().rpartition(")")[2].split()
            seconds.append((int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"))
        return seconds


@contextlib.contextmanager
def running_cluster(program: str, folder: Path) -> Iterator[Cluster]:
    with running_nodes(program, folder) as process_ids:
        admin = AdminClient({"bootstrap.servers": BROKERS, "log_level": 0})
        yield Cluster(program, folder, process_ids, admin)


def seconds_of(command: list[str], lines: Path = Path(os.devnull)) -> float:
    with open(lines, "rb") as source:
        start = time.perf_counter()
        subprocess.run(command, stdin=source, stdout=subprocess.DEVNULL, check=True)
        return time.perf_counter() - start


def print_rates(what: str, count: int, kafka: list[float], rust: list[float]) -> None:
    kafka_rate, rust_rate = count / statistics.median(kafka), count / statistics.median(rust)
    rates = f"{kafka_rate / 1000:.0f}k/s | {rust_rate / 1000:.0f}k/s"
    print(f"| {what} | {rates} | {kafka_rate / rust_rate:.2f} |", flush=True)


def measure_rates(cluster: Cluster, rounds: int, record_bytes: int, count: int) -> None:
    lines = cluster.folder / "lines"
    # A node compresses large Kafka batches as they arrive, so equal lines would hardly reach the disk.
    lines.write_bytes(b"".join(base64.b64encode(os.urandom(record_bytes))[:record_bytes] + b"\n" for _ in range(count)))
    produced, idempotent, spread, appended, consumed, read = [], [], [], [], [], []
    for turn in range(rounds):
        topic = cluster.create_topic(f"kafka-{record_bytes}-{turn}")
        stream = cluster.create_topic(f"rust-{record_bytes}-{turn}")
        other_topic = cluster.create_topic(f"idempotent-{record_bytes}-{turn}")
        wide_topic = cluster.create_topic(f"spread-{record_bytes}-{turn}", PARTITIONS)
        kcat = ["kcat", "-b", BROKERS]
        produce = [*kcat, "-P", "-X", f"batch.size={BATCH_BYTES}"]
        produced.append(seconds_of([*produce, "-t", topic], lines))
        idempotent.append(seconds_of([*produce, "-t", other_topic, *IDEMPOTENCE], lines))
        spread.append(seconds_of([*produce, "-t", wide_topic, *IDEMPOTENCE], lines))
        appended.append(seconds_of(cluster.client("append", "--stream", stream), lines))
        consumed.append(seconds_of([*kcat, "-C", "-t", topic, "-q", "-c", str(count), *LONG_QUEUE]))
        read.append(seconds_of(cluster.client("read", "--stream", topic)))
    print_rates(f"produce, records of {record_bytes:,} B", count, produced, appended)
    print_rates("the same with idempotence", count, idempotent, appended)
    print_rates(f"with idempotence, on {PARTITIONS} partitions", count, spread, appended)
    print_rates(f"consume, records of {record_bytes:,} B", count, consumed, read)


def median_ms_of_sends(producer: Producer, topic: str) -> float:
    latencies = []
    end = time.perf_counter() + 1.5
    while (start := time.perf_counter()) < end:
        producer.produce(topic, b"x" * 1024, on_delivery=lambda _error, _record: None)
        while not producer.poll(1):
            pass
        latencies.append(time.perf_counter() - start)
    return statistics.median(latencies) * 1000


def measure_latency(cluster: Cluster, rounds: int) -> None:
    topic = cluster.create_topic("latency")
    producer = Producer({"bootstrap.servers": BROKERS, "enable.idempotence": True, "linger.ms": 0})
    bench = cluster.client("bench", "--stream", topic, "--seconds", "1", "--format", "json")
    kafka, rust = [], []
    for _ in range(rounds):
        kafka.append(median_ms_of_sends(producer, topic))
        result = subprocess.run(bench, check=True, capture_output=True).stdout
        rust.append(json.loads(result)["p50_us"] / 1000)
    kafka_ms, rust_ms = statistics.median(kafka), statistics.median(rust)
    latencies = f"{kafka_ms:.2f} ms | {rust_ms:.2f} ms | {kafka_ms / rust_ms:.2f}"
    print(f"| one append of 1 KiB at a time, p50 | {latencies} |", flush=True)


def poll_for(consumers: list[Consumer], seconds: float) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for consumer in consumers:
            consumer.poll(0)
        time.sleep(0.2)


def measure_idle_group(cluster: Cluster, rounds: int) -> None:
    topic = cluster.create_topic("idle", IDLE_PARTITIONS)
    settings = {"bootstrap.servers": BROKERS, "group.id": "idle", "log_level": 0}
    consumers = [Consumer(settings) for _ in range(IDLE_CONSUMERS)]
    for consumer in consumers:
        consumer.subscribe([topic])
    while not all(consumer.assignment() for consumer in consumers):
        poll_for(consumers, 5)

    busiest, others = [], []
    for _ in range(rounds):
        start, before = time.monotonic(), cluster.cpu_seconds()
        poll_for(consumers, IDLE_SECONDS)
        used = sorted(now - then for now, then in zip(cluster.cpu_seconds(), before, strict=True))
        busiest.append(used[-1] / (time.monotonic() - start))
        others.append(used[-2] / (time.monotonic() - start))
    leader, follower = statistics.median(busiest), statistics.median(others)
    print(f"An idle group takes {leader:.3f} cores on the leader, {follower:.3f} on a follower.\n")
    # One by one, each would wait for the rebalance that the last one has caused.
    with ThreadPoolExecutor(IDLE_CONSUMERS) as threads:
        list(threads.map(Consumer.close, consumers))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the program cairnlog")
    parser.add_argument("folder", help="a folder on the disk to measure")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir=options.folder) as folder,
        running_cluster(options.program, Path(folder)) as cluster,
    ):
        # After the large loads, the nodes are busy with parity for a while.
        measure_idle_group(cluster, options.rounds)
        print("| | librdkafka | Rust client | ratio |\n| --- | ---: | ---: | ---: |")
        measure_latency(cluster, options.rounds)
        measure_rates(cluster, options.rounds, 100, 1_000_000)
        measure_rates(cluster, options.rounds, 1000, 200_000)


if __name__ == "__main__":
    main()
