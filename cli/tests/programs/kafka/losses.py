"""Consumers keep running while three nodes lose records that they have read, and new records take
those offsets: first by a return to disk snapshots, and then by `recover`. Each consumer must get all
new records, or fail if it has no reset policy. A failover must make none of them go back.
"""

import argparse
import contextlib
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import history
from confluent_kafka import Consumer, Producer, TopicPartition
from history import NODES, TOPIC, Cluster, eventually, say, status

# The mode and the settings of each consumer that has a reset policy. The default jumps to the end.
READERS = {
    "assigned": ["assign"],
    "classic": ["subscribe"],
    "new_protocol": ["subscribe", history.NEW_PROTOCOL],
}


class Reader:
    def __init__(self, command: list[str], folder: Path, name: str, arguments: list[str]) -> None:
        self.name, self.path = name, folder / f"{name}.out"
        command = [*command, history.addresses(), TOPIC, *arguments, f"group.id={name}"]
        with open(self.path, "wb") as values, open(folder / f"{name}.err", "wb") as errors:
            self.process = history.spawn(command, stdout=values, stderr=errors)

    def values(self) -> list[str]:
        return self.path.read_text().split("\n")[:-1]

    def wait_for(self, values: list[str]) -> None:
        eventually(f"{values[-1]} at {self.name}", lambda: values[-1] in self.values())
        skipped = sorted(set(values) - set(self.values()))
        assert not skipped, f"{self.name} has skipped {skipped}"


def produce(prefix: str, count: int) -> list[str]:
    values = [f"{prefix}-{number}" for number in range(count)]
    producer = Producer({"bootstrap.servers": history.addresses(), "enable.idempotence": True})
    for value in values:
        producer.produce(TOPIC, value.encode())
    assert producer.flush(history.TIMEOUT) == 0
    return values


def commit_start(group: str) -> None:
    consumer = Consumer({"bootstrap.servers": history.addresses(), "group.id": group})
    consumer.commit(offsets=[TopicPartition(TOPIC, 0, 0)], asynchronous=False)
    consumer.close()


@contextlib.contextmanager
def paused(processes: list[subprocess.Popen[bytes]]) -> Iterator[None]:
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    yield
    for process in processes:
        process.send_signal(signal.SIGCONT)


def take_snapshots(cluster: Cluster) -> None:
    with paused(list(cluster.nodes.values())):
        for node in NODES:
            snapshot = cluster.folder / f"snapshot-{node}"
            subprocess.run(["cp", "-a", cluster.folder / f"log-{node}", snapshot], check=True)
    cluster.wait_until_ready()


def return_to_snapshots(cluster: Cluster) -> None:
    cluster.kill_all()
    for node in NODES:
        shutil.rmtree(cluster.folder / f"log-{node}")
        (cluster.folder / f"snapshot-{node}").rename(cluster.folder / f"log-{node}")


def recover(cluster: Cluster) -> None:
    """Only the snapshot of the topic's leader is left."""
    survivor = cluster.leader(cluster.logs[-1])
    return_to_snapshots(cluster)
    for node in NODES:
        if node != survivor:
            shutil.rmtree(cluster.folder / f"log-{node}")
    peers = [f"{node}={history.host(node)}:{history.PEER_PORT}" for node in NODES]
    config = cluster.folder / "serve.toml"
    config.write_text(
        f'dir = "{cluster.folder}/log-{survivor}"\nnode_id = {survivor}\npeer = {peers}\n'
        f'tls_dir = "{cluster.folder}/tls/node-{survivor}"\n'
    )
    command = [cluster.program, "recover", "--config", str(config), "--from-directory", "--confirm"]
    subprocess.run(command, check=True, timeout=history.TIMEOUT)


def check_loss(
    cluster: Cluster, readers: list[Reader], strict: Reader, lose: Callable[[Cluster], None]
) -> None:
    name = lose.__name__
    say(name)
    kept = produce(f"kept-{name}", 10)
    take_snapshots(cluster)
    lost = produce(f"lost-{name}", 10)
    for reader in [*readers, strict]:
        reader.wait_for(kept + lost)

    # The topic must be longer than before when the consumers return.
    with paused([reader.process for reader in [*readers, strict]]):
        lose(cluster)
        for node in NODES:
            cluster.start(node)
        cluster.wait_until_ready()
        new = produce(f"new-{name}", 30)
    for reader in readers:
        reader.wait_for(new)
    assert readers[0].values()[-50:] == kept + lost + new, readers[0].values()
    strict.wait_for(["truncated"])
    assert strict.values()[-2] == lost[-1], strict.values()


def check_failover(cluster: Cluster, readers: list[Reader]) -> None:
    before = produce("before", 10)
    for reader in readers:
        reader.wait_for(before)
    with paused([reader.process for reader in readers]):
        cluster.kill(cluster.leader(cluster.logs[-1]), 0)
        cluster.wait_until_ready()
        after = produce("after", 10)
    for reader in readers:
        reader.wait_for(after)
    for reader in (readers[0], readers[-1]):
        assert reader.values() == before + after, reader.values()


def run(cluster: Cluster, options: argparse.Namespace) -> None:
    if options.library == "java":
        command, no_reset = history.compile_java("Reader", options.jars, options.folder), "none"
    else:
        command = [sys.executable, "-B", str(Path(__file__).with_name("reader.py"))]
        no_reset = "error"

    def start(name: str, arguments: list[str]) -> Reader:
        commit_start(name)
        return Reader(command, options.folder, name, arguments)

    cluster.set_up(options.logs, partitions=1)
    eventually("level 10", lambda: all(status(node).get("format_level") == 10 for node in NODES))
    readers = [start(name, arguments) for name, arguments in READERS.items()]
    without_policy = ["assign", f"auto.offset.reset={no_reset}"]
    strict = start("strict", without_policy)
    check_failover(cluster, [*readers, strict])
    check_loss(cluster, readers, strict, return_to_snapshots)
    check_loss(cluster, readers, start("strict_again", without_policy), recover)


def main() -> None:
    parser = history.common_parser(__doc__)
    parser.add_argument("library", choices=["confluent", "java"])
    options = parser.parse_args()
    cluster = Cluster(options.program, options.folder)
    try:
        run(cluster, options)
    finally:
        cluster.kill_all()
    print("passed")


if __name__ == "__main__":
    main()
