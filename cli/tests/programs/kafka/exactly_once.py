"""An exactly-once application counts numbers while the leader is killed five times, and itself twice.

The application is Tally.java for Kafka Streams, or FlinkTally.java. It writes a tally for each input.
A `read_committed` consumer must get each tally once and in order, both live and in a replay.
"""

import argparse
import json
import random
import time
from pathlib import Path
from typing import Any

import history
import streams

# For each instance of the application. All but the last one are killed.
LEADER_KILLS = [2, 2, 1]
COMMIT_INTERVAL_MS = 1000


class ExactTallies(streams.Tallies):
    """The last tally alone would not show an output that is repeated, lost or aborted."""

    def note(self, key: bytes, count: int, numbers: int) -> None:
        previous = self.counts.get(key, 0)
        assert count == previous + 1, f"tally {count} of {key!r} follows tally {previous}"
        assert count == numbers.bit_count(), f"tally {count} of {key!r} counts a number twice"
        assert not self.sets.get(key, 0) & ~numbers, f"tally {count} of {key!r} has lost a number"
        super().note(key, count, numbers)


def streams_arguments(folder: Path, instance: int) -> list[str]:
    # The folder determines the transactional id. So the second instance fences the first one, and
    # the third one waits for the timeout of the second one's transaction.
    return [
        f"{folder}/state-{instance // 2}",
        "processing.guarantee=exactly_once_v2",
        f"commit.interval.ms={COMMIT_INTERVAL_MS}",
        "statestore.cache.max.bytes=0",
    ]


def flink_arguments(folder: Path, instance: int, naming: str) -> list[str]:
    arguments = [
        naming,
        f"execution.checkpointing.interval={COMMIT_INTERVAL_MS}ms",
        f"execution.checkpointing.dir={(folder / 'checkpoints').as_uri()}",
        "execution.checkpointing.externalized-checkpoint-retention=RETAIN_ON_CANCELLATION",
        f"heartbeat.timeout={history.TIMEOUT}s",
        *(f"{name}=127.0.0.1" for name in ("rest.bind-address", "jobmanager.bind-host")),
    ]
    if instance > 0:
        complete = (path.parent for path in folder.glob("checkpoints/*/chk-*/_metadata"))
        newest = max(complete, key=lambda path: int(path.name.removeprefix("chk-")))
        arguments.append(f"execution.state-recovery.path={newest.as_uri()}")
    return arguments


def describe_output(cluster: history.Cluster) -> Any:
    return json.loads(cluster.command("stream", "info", streams.OUTPUT))


def has_open_records(cluster: history.Cluster) -> bool:
    return "stable_sequence" in describe_output(cluster)


def kill_leader(cluster: history.Cluster) -> None:
    # Otherwise each kill would directly follow a commit.
    time.sleep(random.uniform(0, COMMIT_INTERVAL_MS / 1000))
    leader = history.leader(1)
    history.say(f"kill the leader, node {leader}")
    cluster.kill(leader, streams.DOWN_SECONDS)
    cluster.wait_until_ready()


def finish(cluster: history.Cluster, clients: history.Clients, live: ExactTallies) -> None:
    clients.stop_producers()
    assert not clients.failed, f"sends have failed: {set(clients.failed.values())}"
    expected = streams.acknowledged(clients)
    clients.wait_for("the last tallies", lambda: live.numbers() == expected)
    clients.wait_for("the end of all transactions", lambda: not has_open_records(cluster))
    replay = ExactTallies()
    clients.wait_for("the replay", lambda: replay.numbers() == live.numbers() == expected)
    replay.consumer.close()
    aborted = describe_output(cluster).get("removed_records", 0)
    assert aborted > 0, "no kill has interrupted a transaction"
    history.say(f"{expected.bit_count()} records are counted once, and {aborted} tallies aborted")


def run(cluster: history.Cluster, clients: history.Clients, options: argparse.Namespace) -> None:
    folder = options.folder.resolve()
    is_flink = options.application == "flink"
    java = history.compile_java("FlinkTally" if is_flink else "Tally", options.jars, folder)
    cluster.command("topic", "create", streams.OUTPUT)
    tallies = ExactTallies()
    clients.start("produce", "java", ["send.interval.ms=100"])
    for instance, kills in enumerate(LEADER_KILLS):
        if is_flink:
            arguments = flink_arguments(folder, instance, options.naming)
        else:
            arguments = streams_arguments(folder, instance)
        with streams.instance(clients, java, folder / f"tally-{instance}", arguments) as worker:
            streams.wait_for_tallies(clients, tallies)
            for _ in range(kills):
                kill_leader(cluster)
                streams.wait_for_tallies(clients, tallies)
            if instance == len(LEADER_KILLS) - 1:
                finish(cluster, clients, tallies)
            else:
                clients.wait_for("an open transaction", lambda: has_open_records(cluster))
                history.say("kill the application")
            worker.process.kill()
    tallies.consumer.close()


def main() -> None:
    parser = history.common_parser(__doc__)
    parser.add_argument("application", choices=["streams", "flink"])
    parser.add_argument(
        "--naming",
        choices=["INCREMENTING", "POOLING"],
        default="INCREMENTING",
        help="Flink's strategy for transactional ids",
    )
    # Only the topics of log 1 take part in transactions.
    parser.set_defaults(logs=1)
    options = parser.parse_args()
    if not options.jars:
        parser.error("--jars is required, with those of the application")
    # On a busy machine, Flink takes minutes to start.
    history.TIMEOUT = 300
    with history.running(options) as (cluster, clients):
        run(cluster, clients, options)
    print("passed")


main()
