"""Measures the cost of a transaction on a new node, and on one that has had a million of them.

    python3 -B benches/aged_transactions.py PROGRAM DIR

Fails if any request is refused. Needs a JDK 17 or newer. "Aged transactions" in METHODS.md has the method.
"""

import argparse
import contextlib
import json
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from beside_kafka import (
    Client,
    Figures,
    Topic,
    peak_mib,
    print_progress,
    running_client,
)
from nodes import BROKERS, SERVERS, cpu_seconds, node_is_ready, wait_until

# The producers that stay take turns with the ids that are used once, in steps of this many transactions.
STEP_TRANSACTIONS = 10_000
# What `cairnlog read` prints for each committed record of TransactionLoad.java.
COMMITTED_LINE = b"c" * 50 + b"\n"


@dataclass(frozen=True)
class Load:
    """The arguments of TransactionLoad.java."""

    producers: int
    count: int = 0
    partitions: int = 3
    batches: str = "1"
    has_offsets: bool = False
    has_new_ids: bool = False


ROWS = [
    ("lone", "p50_ms", "lone producer, p50, ms"),
    ("lone", "p99_ms", "lone producer, p99, ms"),
    ("lone", "cpu_us", "lone producer, server's CPU, µs"),
    ("many", "cpu_us", "16 producers, server's CPU, µs"),
    ("new-ids", "cpu_us", "with a new id, server's CPU, µs"),
    ("new-ids", "peak_mib", "peak memory of the node, MiB"),
]


@dataclass
class Node:
    name: str
    program: str
    client_options: list[str]
    broker: str
    process_id: int
    abort_every: int
    is_only_plain: bool
    committed_plain_records: int = 0

    def command(self, *arguments: str) -> Any:
        command = [self.program, *arguments, *self.client_options, "--format", "json"]
        result = subprocess.run(command, check=False, capture_output=True, text=True)
        if result.returncode:
            raise RuntimeError(f"`{' '.join(arguments)}` failed:\n{result.stderr}")
        return json.loads(result.stdout)

    def run(self, client: Client, name: str, load: Load) -> Figures:
        before = cpu_seconds(self.process_id)
        topic = Topic("", self.broker, [])
        figures = client.run(name, topic, abort_every=self.abort_every, is_only_plain=self.is_only_plain, **asdict(load))
        cpu_us = (cpu_seconds(self.process_id) - before) * 1e6 / load.count
        self.committed_plain_records += int(figures.pop("committed_plain_records"))
        return figures | {"cpu_us": cpu_us, "peak_mib": peak_mib(self.process_id)}


def create_topics(node: Node, partitions: int) -> None:
    for name in ["plain", "compacted"]:
        node.command("topic", "create", name, f"--partitions={partitions}")
    # The settings of a topic allow no lag below an hour.
    for partition in node.command("topic", "describe", "compacted")["streams"]:
        node.command("stream", "set", f"compacted~{partition['partition']}", "--keep-last-per-key", "--key-lag", "0")


@contextlib.contextmanager
def running_node(name: str, number: int, folder: Path, options: argparse.Namespace) -> Iterator[Node]:
    """A cluster of one node, with both topics. It has the ports of node `number` in nodes.py. A name that was used restarts."""
    server, broker = SERVERS.split(",")[number - 1], BROKERS.split(",")[number - 1]
    tls, output = folder / f"{name}-tls", folder / f"{name}.err"
    is_new = not tls.exists()
    if is_new:
        subprocess.run([options.program, "cert", "create", "--nodes", "1", "--out", tls], check=True, capture_output=True)
    command = [options.program, "serve", "--dir", folder / name, "--node-id", "1", "--tls-dir", tls / "node-1"]
    command += [f"--peer=1={server}", "--http", f"127.0.0.1:2748{number}", "--kafka", broker]
    with open(output, "wb") as file, subprocess.Popen(command, stdout=file, stderr=file) as process:
        try:
            wait_until("the node is ready", lambda: node_is_ready(number))
            client_options = ["--server", server, "--tls-dir", f"{tls}/client"]
            node = Node(name, options.program, client_options, broker, process.pid, options.abort_every, options.only_plain)
            if is_new:
                create_topics(node, options.partitions)
            yield node
        except Exception:
            print(f"== the {name} node", *output.read_text().splitlines()[-10:], sep="\n", file=sys.stderr)
            raise
        finally:
            process.kill()


def age(client: Client, node: Node, options: argparse.Namespace) -> None:
    loads = {
        "staying": Load(512, options.transactions - options.ids),
        "once": Load(512, options.ids, options.partitions, has_new_ids=True),
    }
    steps = max(1, options.transactions // STEP_TRANSACTIONS)
    step_seconds_min = options.ids / steps / options.ids_per_second if options.ids_per_second else 0
    for step in range(steps):
        end = time.monotonic() + step_seconds_min
        for name, load in loads.items():
            if count := len(range(step, load.count, steps)):
                figures = node.run(client, name, replace(load, count=count))
                if step % 10 == 0:
                    print_progress(f"{step + 1}/{steps}", name, node.name, figures)
        time.sleep(max(0, end - time.monotonic()))


def compare(client: Client, nodes: list[Node], options: argparse.Namespace) -> None:
    loads = {
        "lone": Load(1, options.measured, batches="4,3,3", has_offsets=True),
        "many": Load(16, options.measured * 2, batches="4,3,3", has_offsets=True),
        "new-ids": Load(16, options.measured * 2, options.partitions, has_new_ids=True),
    }
    turns = defaultdict(list)
    # Round 0 connects and warms up.
    for number in range(options.rounds + 1):
        for name, load in loads.items():
            for node in nodes if number % 2 else nodes[::-1]:
                figures = node.run(client, name, load)
                print_progress(f"round {number}", name, node.name, figures)
                turns[name, node.name].append(figures)
    print("| a transaction | new | aged | aged ÷ new |\n| --- | ---: | ---: | ---: |")
    for name, figure, title in ROWS:
        new, aged = (statistics.median(turn[figure] for turn in turns[name, node.name][1:]) for node in nodes)
        digits = 2 if figure.endswith("_ms") else 0
        print(f"| {title} | {new:,.{digits}f} | {aged:,.{digits}f} | {aged / new:.2f} |")


def print_topics(node: Node) -> None:
    for name in ["plain", "compacted"]:
        topic = node.command("topic", "describe", name)
        written = sum(stream["next"] for stream in topic["streams"])
        print(f"The {name} topic keeps {topic['records']:,} of {written:,} records and markers.")


def check_reads(node: Node, committed_records: int) -> None:
    command = [node.program, "read", "--topic", "plain", *node.client_options]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        lines = Counter(process.stdout or [])
    if process.returncode or lines != Counter({COMMITTED_LINE: committed_records}):
        raise RuntimeError(f"the plain topic must have exactly its {committed_records} committed records: {lines.most_common(3)}")
    hole_bytes = node.command("status")["streams"]["abort_hole_bytes"]
    print(f"After a restart, a read returns only the {committed_records:,} committed records. The holes take {hole_bytes:,} bytes.")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("program", help="the program cairnlog")
    add("folder", help="a folder on the disk to measure")
    add("--transactions", type=int, default=1_000_000, help="that age the node (default: %(default)s)")
    add("--ids", type=int, default=300_000, help="how many of those have an id that is used once (default: %(default)s)")
    add("--ids-per-second", type=int, help="default: no limit")
    add("--abort-every", type=int, default=100, metavar="N", help="abort every Nth transaction (default: %(default)s)")
    add("--only-plain", action="store_true", help="write only to the topic that keeps everything")
    add("--partitions", type=int, default=128, help="of each topic (default: %(default)s)")
    add("--rounds", type=int, default=5, help="default: %(default)s")
    add("--measured", type=int, default=300, help="transactions in a turn of the lone producer (default: %(default)s)")
    add("--again-after", type=int, default=0, metavar="SECONDS", help="compare a second time after this pause")
    options = parser.parse_args()
    if not 0 <= options.ids <= options.transactions:
        parser.error("--ids must be between 0 and --transactions")
    if options.rounds <= 0 or options.measured <= 0 or options.abort_every <= 0 or options.partitions < 3:
        parser.error("--rounds, --measured and --abort-every must be positive, and --partitions at least 3")
    return options


def main() -> None:
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.folder)))
        client = stack.enter_context(running_client("TransactionLoad", folder))
        with running_node("aged", 1, folder, options) as aged:
            start = time.monotonic()
            age(client, aged, options)
            seconds = time.monotonic() - start
            with running_node("new", 2, folder, options) as new:
                compare(client, [new, aged], options)
                if options.again_after:
                    before = cpu_seconds(aged.process_id)
                    time.sleep(options.again_after)
                    spent = cpu_seconds(aged.process_id) - before
                    print(f"\nAfter a pause of {options.again_after} s, in which the aged node used {spent:.2f} s of CPU:\n")
                    compare(client, [new, aged], options)
            print(f"\n{options.transactions:,} transactions with {options.ids:,} new ids took {seconds:.0f} s. No request was refused.")
            print_topics(aged)
        with running_node("aged", 1, folder, options) as restarted:
            check_reads(restarted, aged.committed_plain_records)


if __name__ == "__main__":
    main()
