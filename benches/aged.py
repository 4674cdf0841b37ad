"""Measures librdkafka on three nodes with an aged log, beside three nodes with a new one.

    benches/aged.py PROGRAM AGED_LOG DIR [--rounds N] [--seconds S] [--rate N] [--staging DIR]

AGED_LOG is a directory `log` that the benchmark `aged` has kept. It is copied, and stays unchanged.
Needs the package confluent-kafka, which `.ci/clients` installs.
"""

import argparse
import contextlib
import json
import multiprocessing
import os
import statistics
import struct
import subprocess
import sys
import tempfile
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from confluent_kafka import (
    OFFSET_BEGINNING,
    OFFSET_END,
    Consumer,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

NODES = [1, 2, 3]
TOPIC = "orders"
PARTITIONS = 100
# A record of 200 bytes begins with the time at which it was sent.
RECORD = struct.Struct("d192s")
# A node compresses large batches as they arrive. With a prime number of these, none repeats in a batch.
FILLERS = [os.urandom(96).hex().encode() for _ in range(1009)]
# The records that are sent and not yet received, at most.
WINDOW = 10_000
# The pace of the replay in records per second, so that both clusters get the same work.
REPLAY_RATE = 20_000
# The generator has turned both off. Scrub and parity are on by default.
FLAGS = ["--compact=on", "--pack=on"]
# The generated log has no parity, and is mostly uncompressed. An old log has done that work long ago, so it is made up
# for at full speed. A follower prepares files of this length, and discards those that its leader's do not fit.
PREPARING_FLAGS = ["--scrub-bytes-per-second=100GB", "--segment-bytes=128KiB"]


def wait_until(what: str, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 1200
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.2)


@dataclass
class Cluster:
    name: str
    first_port: int
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def address(self, protocol: str, node: int) -> str:
        port = self.first_port + 10 * ["quic", "http", "kafka"].index(protocol) + node
        return f"127.0.0.1:{port}"

    def brokers(self) -> str:
        return ",".join(self.address("kafka", node) for node in NODES)

    def start(
        self, program: str, folder: Path, stack: contextlib.ExitStack, flags: list[str]
    ) -> None:
        for node in NODES:
            command = [program, "serve", f"--dir={folder}/{self.name}-{node}", *FLAGS, *flags]
            command += [f"--node-id={node}", f"--tls-dir={folder}/tls/node-{node}"]
            command += [f"--{name}={self.address(name, node)}" for name in ["http", "kafka"]]
            command += [f"--peer={peer}={self.address('quic', peer)}" for peer in NODES]
            process = stack.enter_context(subprocess.Popen([*command, "--log-level=error"]))
            stack.callback(process.kill)
            self.processes.append(process)
        wait_until("three voters", lambda: all(self.is_voter(node) for node in NODES))
        wait_until("the end of the backlogs", lambda: all(map(self.is_level, NODES)))

    def status(self, node: int) -> dict[str, Any] | None:
        if any(process.poll() is not None for process in self.processes):
            raise RuntimeError("a node has ended")
        try:
            url = f"http://{self.address('http', node)}/status"
            with urllib.request.urlopen(url, timeout=10) as response:
                status: dict[str, Any] = json.load(response)
        except OSError:
            return None
        return status

    def is_voter(self, node: int) -> bool:
        status = self.status(node)
        return bool(status and status["ready"] and status["members"] == NODES)

    def is_level(self, node: int) -> bool:
        """Whether no segment waits for compression, parity or compaction."""
        status = self.status(node)
        if status is None:
            return False
        # A log without streams has no compaction.
        compaction = status["compaction"] or {}
        waits = status["archive"]["waiting"] or status["parity_backlog_bytes"]
        return not (waits or compaction.get("backlog_segments"))

    def bytes_read(self) -> int:
        counters = [Path(f"/proc/{process.pid}/io").read_text() for process in self.processes]
        return sum(int(text.split()[1]) for text in counters)

    def is_quiet(self) -> bool:
        before = self.bytes_read()
        time.sleep(2)
        return self.bytes_read() - before < 100_000


def prepare(cluster: Cluster, options: argparse.Namespace, folder: Path) -> None:
    """Gives three nodes the aged log with its background work done, and moves them to `folder`."""
    with contextlib.ExitStack() as stack:
        staging = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.staging or folder)))
        (staging / "tls").symlink_to((folder / "tls").resolve())
        names = [f"{cluster.name}-{node}" for node in NODES]
        subprocess.run(["cp", "-a", options.aged_log, staging / names[0]], check=True)
        cluster.start(options.program, staging, stack, PREPARING_FLAGS)
        wait_until("the end of background work", cluster.is_quiet)
        for process in cluster.processes:
            process.terminate()
        while cluster.processes:
            cluster.processes.pop().wait()
        for name in names:
            subprocess.run(["mv", staging / name, folder], check=True)


def is_disk_calm(folder: Path) -> bool:
    """Whether ten seconds pass without a slow sync. A large copy keeps a disk busy for long."""
    seconds = []
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        for _ in range(100):
            start = time.monotonic()
            file.write(bytes(1 << 20))
            os.fsync(file.fileno())
            seconds.append(time.monotonic() - start)
            time.sleep(0.1)
    return max(seconds) < statistics.median(seconds) + 0.1


def join_group(brokers: str, start: int) -> Consumer:
    """The only member of a new group. A short queue keeps it from fetching far ahead."""
    consumer = Consumer(
        {
            "bootstrap.servers": brokers,
            "group.id": str(uuid.uuid4()),
            "queued.min.messages": 2 * WINDOW,
            "fetch.queue.backoff.ms": 10,
            "fetch.max.bytes": 4 << 20,
            "log_level": 0,
        }
    )
    # The offsets are fixed before the first record is sent.
    partitions = [TopicPartition(TOPIC, partition, start) for partition in range(PARTITIONS)]
    consumer.commit(offsets=consumer.offsets_for_times(partitions, 60), asynchronous=False)
    consumer.subscribe([TOPIC])
    wait_until("the group", lambda: consumer.poll(0.1) is not None or bool(consumer.assignment()))
    return consumer


class Load:
    """A producer, and a group that receives its records."""

    def __init__(self, brokers: str) -> None:
        self.producer = Producer({"bootstrap.servers": brokers, "log_level": 0})
        self.consumer = join_group(brokers, OFFSET_END)

    def run(self, seconds: float, rate: int) -> list[float]:
        """Sends at most `rate` records a second. Returns the seconds until each was received."""
        latencies: list[float] = []
        sent = 0
        start = time.monotonic()
        while (elapsed := time.monotonic() - start) < seconds or len(latencies) < sent:
            if elapsed > seconds + 120:
                raise TimeoutError(f"{len(latencies)} of {sent} records have arrived")
            due = min(int(elapsed * rate), len(latencies) + WINDOW) if elapsed < seconds else 0
            while sent < due:
                value = RECORD.pack(time.monotonic(), FILLERS[sent % len(FILLERS)])
                self.producer.produce(TOPIC, value, partition=sent % PARTITIONS)
                sent += 1
            self.producer.poll(0)
            messages = self.consumer.consume(WINDOW, 0.001)
            now = time.monotonic()
            for message in messages:
                if message.error():
                    raise RuntimeError(message.error())
                latencies.append(now - RECORD.unpack(message.value() or b"")[0])
        return latencies

    def throughput(self, seconds: float) -> float:
        start = time.monotonic()
        return len(self.run(seconds, 10**9)) / (time.monotonic() - start)

    def p99_ms(self, seconds: float, rate: int) -> float:
        return statistics.quantiles(self.run(seconds, rate), n=100)[-1] * 1000


def replay(brokers: str, pipe: Connection) -> None:
    """Replays the topic from its start between two messages, and answers with the rate."""
    consumer = join_group(brokers, OFFSET_BEGINNING)
    partitions = consumer.assignment()
    rate = 0.0
    while True:
        consumer.pause(partitions)
        pipe.send(rate)
        pipe.recv()
        consumer.resume(partitions)
        for partition in range(PARTITIONS):
            consumer.seek(TopicPartition(TOPIC, partition, OFFSET_BEGINNING))
        records = 0
        start = time.monotonic()
        while not pipe.poll(max(0, start + records / REPLAY_RATE - time.monotonic())):
            records += len(consumer.consume(1000, 0.05))
        pipe.recv()
        rate = records / (time.monotonic() - start)


@contextlib.contextmanager
def replaying_group(brokers: str) -> Iterator[Connection]:
    """Runs `replay` in its own process, so that it does not hold the interpreter of the load."""
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=replay, args=(brokers, theirs))
    process.start()
    theirs.close()
    try:
        ours.recv()
        yield ours
    finally:
        process.kill()
        process.join()


def print_line(what: str, values: dict[str, list[float]], goal: str = "") -> None:
    ratio = statistics.median(values["aged"]) / statistics.median(values["new"])
    cells = [
        f"{statistics.median(turns):.1f} ({min(turns):.1f} to {max(turns):.1f})"
        for turns in (values["new"], values["aged"])
    ]
    if goal:
        limit = float(goal.split()[-1])
        is_met = ratio >= limit if goal.startswith("at least") else ratio <= limit
        goal += ", met" if is_met else ", **missed**"
    print(f"| {what} | {' | '.join(cells)} | {ratio:.2f} | {goal} |", flush=True)


def measure(
    loads: dict[str, Load], replays: dict[str, Connection], options: argparse.Namespace
) -> None:
    rates: dict[str, list[float]] = {name: [] for name in loads}
    latencies: dict[str, list[float]] = {name: [] for name in loads}
    replayed: dict[str, list[float]] = {name: [] for name in loads}
    for round_number in range(options.rounds):
        for name in sorted(loads, reverse=round_number % 2 == 1):
            time.sleep(0.5)
            if replays:
                replays[name].send("start")
            latencies[name].append(loads[name].p99_ms(options.seconds, options.rate))
            rates[name].append(loads[name].throughput(options.seconds) / 1000)
            if replays:
                replays[name].send("stop")
                replayed[name].append(replays[name].recv() / 1000)
    beside = ", beside a replay" if replays else ""
    print_line(f"1,000 records/s{beside}", rates, "at least 0.9")
    print_line(f"p99 in ms at {options.rate} records/s{beside}", latencies, "at most 1.2")
    if replays:
        print_line("1,000 records/s of the replay", replayed)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the program cairnlog")
    parser.add_argument("aged_log", help="the directory of an aged log")
    parser.add_argument("folder", help="a folder on the disk to measure")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2, help="the duration of each load")
    parser.add_argument("--rate", type=int, default=2000, help="records per second for the p99")
    parser.add_argument("--staging", help="a tmpfs in which the nodes are prepared")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.folder)))
        certificates = [options.program, "cert", "create", "--nodes=3", f"--out={folder}/tls"]
        subprocess.run(certificates, check=True, capture_output=True)
        aged, new = Cluster("aged", 27500), Cluster("new", 27600)
        print("preparing the nodes with the aged log", file=sys.stderr)
        prepare(aged, options, folder)
        for cluster in aged, new:
            print(f"starting the nodes with the {cluster.name} log", file=sys.stderr)
            cluster.start(options.program, folder, stack, ["--segment-bytes=64MiB"])
        admin = AdminClient({"bootstrap.servers": new.brokers(), "log_level": 0})
        admin.create_topics([NewTopic(TOPIC, PARTITIONS)])[TOPIC].result()
        os.sync()

        brokers = {cluster.name: cluster.brokers() for cluster in (aged, new)}
        loads = {name: Load(brokers[name]) for name in brokers}
        for load in loads.values():
            load.throughput(options.seconds)
        wait_until("a calm disk", lambda: is_disk_calm(folder))
        print("| | new log | aged log | ratio | goal |\n| --- | ---: | ---: | ---: | --- |")
        measure(loads, {}, options)
        replays = {name: stack.enter_context(replaying_group(brokers[name])) for name in brokers}
        measure(loads, replays, options)
        # Not after an error or Ctrl-C: a consumer would wait for nodes that have ended.
        for load in loads.values():
            load.producer.flush(10)
            load.consumer.close()


if __name__ == "__main__":
    main()
