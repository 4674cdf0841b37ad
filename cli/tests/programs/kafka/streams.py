"""Leaders are killed under a producer and an application of Kafka Streams, which is Tally.java.

The application has a repartition topic and a changelog. At the end, a second instance rebuilds the
state from the changelog. The result must count each acknowledged record once: at-least-once
processing repeats records only if an instance crashes or loses its tasks, which a failover must
not cause.
"""

import argparse
import contextlib
import itertools
import json
from collections.abc import Iterator
from pathlib import Path

import history
from confluent_kafka import Consumer, TopicPartition

OUTPUT = "tallies"
REPARTITION = "tally-digits-repartition"
DOWN_SECONDS = 2


class Tallies:
    """The application's last output for each key."""

    def __init__(self) -> None:
        # At a higher level, each kill fills the output with lost connections.
        settings = {"group.id": "reader", "enable.auto.commit": False, "log_level": 2}
        self.consumer = Consumer({"bootstrap.servers": history.addresses(), **settings})
        self.consumer.assign([TopicPartition(OUTPUT, 0, 0)])
        self.counts: dict[bytes, int] = {}
        self.sets: dict[bytes, int] = {}

    def note(self, key: bytes, count: int, numbers: int) -> None:
        self.counts[key], self.sets[key] = count, numbers

    def numbers(self) -> int:
        """Reads the new output, and returns a bit for each number that was counted."""
        while (record := self.consumer.poll(0)) is not None:
            key, value = record.key(), record.value()
            assert key and value, record.error()
            count, numbers = value.split()
            self.note(key, int(count), int(numbers, 16))
        return sum(self.sets.values())


def acknowledged(clients: history.Clients) -> int:
    """A bit for each number."""
    return sum(1 << int(value.split()[1]) for value in clients.acknowledged)


def wait_for_tallies(clients: history.Clients, tallies: Tallies) -> None:
    clients.wait_for_answers()
    expected = acknowledged(clients)
    clients.wait_for("the tallies", lambda: tallies.numbers() & expected == expected)
    history.say(f"{expected.bit_count()} records are counted")


@contextlib.contextmanager
def instance(
    clients: history.Clients, java: list[str], path: Path, arguments: list[str] | None = None
) -> Iterator[history.Worker]:
    """Runs the application. By default, it begins without local state."""
    command = [*java, history.addresses(), history.TOPIC, OUTPUT, *(arguments or [f"{path}.state"])]
    worker = history.Worker(command, path)
    clients.consumers.append(worker)
    try:
        yield worker
        worker.process.terminate()
        worker.process.wait(history.TIMEOUT)
    finally:
        clients.consumers.remove(worker)
        worker.process.kill()
        worker.process.wait()


def is_purged(cluster: history.Cluster) -> bool:
    topic = json.loads(cluster.command("topic", "describe", REPARTITION))
    return any(stream["first"] > 0 for stream in topic["streams"])


def run(cluster: history.Cluster, clients: history.Clients, options: argparse.Namespace) -> None:
    java = history.compile_java("Tally", options.jars, options.folder)
    cluster.command("topic", "create", OUTPUT)
    tallies = Tallies()
    clients.start("produce", "java")
    with instance(clients, java, options.folder / "tally-1"):
        wait_for_tallies(clients, tallies)
        for log in itertools.islice(itertools.cycle(cluster.logs), options.kills):
            history.say(f"kill the leader of log {log}: {cluster.leaders()}")
            cluster.kill(history.leader(log), DOWN_SECONDS)
            cluster.wait_until_ready()
            wait_for_tallies(clients, tallies)
        clients.wait_for("a purge of the repartition topic", lambda: is_purged(cluster))

    history.say("a new instance rebuilds the state")
    with instance(clients, java, options.folder / "tally-2"):
        wait_for_tallies(clients, tallies)
        clients.stop_producers()
        assert not clients.failed, f"sends have failed: {set(clients.failed.values())}"
        clients.wait_for("the last tallies", lambda: tallies.numbers() == acknowledged(clients))
    tallies.consumer.close()
    history.check_stored(cluster, clients)
    repeats = sum(tallies.counts.values()) - len(clients.acknowledged)
    assert repeats == 0, f"{repeats} records were counted again"


def main() -> None:
    parser = history.common_parser(__doc__)
    parser.add_argument("--kills", type=int, default=6)
    options = parser.parse_args()
    if not options.jars:
        parser.error("--jars is required, with those of Kafka Streams")
    with history.running(options) as (cluster, clients):
        run(cluster, clients, options)
    print("passed")


if __name__ == "__main__":
    main()
