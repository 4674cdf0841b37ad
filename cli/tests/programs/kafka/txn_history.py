"""A group copies numbers in transactions, while nodes and copiers are killed, paused and cut off.

A proxy delivers the copiers' requests late. In each zone, a `read_committed` consumer observes the
copies. Each number must be copied once, each transaction must be atomic and have the outcome that
its copier was told, and the observers must have seen exactly what is committed in the end.

Beside the group, the producers of txn_edges.py meet a paused leader and retention.
"""

import argparse
import contextlib
import itertools
import json
import random
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import history
import txn_workers
from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition
from history import NODES, PARTITIONS, Worker, say
from txn_checks import Copies, Ledger, no_copies
from txn_edges import LateRecords, OutgrownLimit
from txn_proxy import Proxy
from txn_workers import INPUT, SERVER_ASSIGNOR, SESSION_SECONDS, TRANSACTION_SECONDS

ZONES = {1: "west", 2: "north", 3: "east"}
COPIERS = 3
ASSIGNORS = ["range", "cooperative-sticky"]
# Even the shortest run kills, pauses and cuts off both a leader and a copier.
TURNS_MIN = 3
# The topics in which a transaction is open all the time.
LIMITS = {"brief": "--keep-for=1s", "small": "--keep-bytes=16KiB"}


def assignor_of(options: argparse.Namespace) -> str:
    return SERVER_ASSIGNOR if options.new_protocol else ASSIGNORS[int(options.seed) % 2]


class Clients:
    """The processes of txn_workers.py."""

    def __init__(self, options: argparse.Namespace, proxy: Proxy, started: list[Worker]) -> None:
        self.options, self.proxy, self.started = options, proxy, started
        self.ledger = Ledger()
        self.running: set[Worker] = set()
        self.feeder = self.start("feed", history.addresses())
        self.observers = [self.start("observe", history.addresses(), one) for one in ZONES.values()]
        # With the transactional id of each.
        self.copiers: dict[Worker, str] = {}
        for _ in range(COPIERS):
            self.start_copier()

    def start(self, role: str, *arguments: str) -> Worker:
        name = f"{role}-{len(self.started)}"
        command = [sys.executable, "-B", txn_workers.__file__, role, name, *arguments]
        worker = Worker(command, Path(self.options.folder, name))
        self.started.append(worker)
        self.running.add(worker)
        return worker

    def start_copier(self, inherited_id: str | None = None) -> None:
        serial, seed = len(self.started), self.options.seed
        own_id = inherited_id or f"id-{serial}"
        addresses = ",".join(self.proxy.addresses.values())
        assignor = assignor_of(self.options)
        copier = self.start("copy", addresses, own_id, assignor, f"{seed}/{serial}")
        self.copiers[copier] = own_id

    def stop(self, worker: Worker, how: signal.Signals) -> None:
        self.listen()
        self.running.remove(worker)
        self.copiers.pop(worker, None)
        worker.process.send_signal(how)

    def listen(self) -> None:
        for worker in self.started:
            for event in worker.new_events():
                self.ledger.note(worker.path.name, event)
        for worker in self.running:
            assert worker.process.poll() is None, f"{worker.path.name} has ended"

    def wait_for(self, what: str, is_done: Callable[[], bool]) -> None:
        def ask() -> bool:
            self.listen()
            return is_done()

        history.eventually(what, ask)

    def wait_for_more(self, event: str, more: int) -> None:
        self.listen()
        wanted = self.ledger.counts[event] + more
        self.wait_for(f"{more} more {event}", lambda: self.ledger.counts[event] >= wanted)


class Faults:
    """Each turn has a fault of a copier, and meanwhile one or two faults of nodes."""

    def __init__(self, cluster: history.Cluster, clients: Clients, seed: int) -> None:
        self.cluster, self.clients, self.chance = cluster, clients, random.Random(seed)
        self.late_records = LateRecords(cluster)
        self.of_nodes: list[Callable[[int, float], None]]
        self.of_nodes = [cluster.kill, self.pause_node, self.cut_off_from_peers, cluster.cut_off]
        self.of_copiers = [self.pause, self.kill, self.cut_off, self.replace, self.make_zombie]

    def pause_node(self, node: int, seconds: float) -> None:
        # The first pause always meets a leader, even if it has just changed.
        if node == history.leader(1) or not self.late_records.committed:
            self.late_records.pause_leader(seconds)
        else:
            self.cluster.pause(node, seconds)

    def cut_off_from_peers(self, node: int, seconds: float) -> None:
        self.cluster.cut_off(node, seconds, "ip protocol udp")

    def lag_follower(self, seconds: float) -> None:
        node = self.chance.choice(sorted(set(NODES) - {history.leader(1)}))
        say(f"node {node} loses packets for {seconds} s")
        with history.dropping(node, "ip protocol udp numgen random mod 100 < 30"):
            time.sleep(seconds)

    @contextlib.contextmanager
    def pause(self, copier: Worker) -> Iterator[None]:
        copier.process.send_signal(signal.SIGSTOP)
        yield
        copier.process.send_signal(signal.SIGCONT)

    @contextlib.contextmanager
    def kill(self, copier: Worker) -> Iterator[None]:
        """Unless the successor inherits the id, only the timeout ends the open transaction."""
        inherited_id = self.chance.choice([self.clients.copiers[copier], None])
        self.clients.stop(copier, signal.SIGKILL)
        self.clients.start_copier(inherited_id)
        yield

    @contextlib.contextmanager
    def cut_off(self, copier: Worker) -> Iterator[None]:
        self.clients.proxy.cut_off.add(copier.path.name)
        yield
        self.clients.proxy.cut_off.clear()

    @contextlib.contextmanager
    def replace(self, copier: Worker) -> Iterator[None]:
        self.clients.stop(copier, signal.SIGTERM)
        self.clients.start_copier()
        yield

    @contextlib.contextmanager
    def make_zombie(self, copier: Worker) -> Iterator[None]:
        """The copier tries to finish its transaction after a successor has taken its id."""
        with self.pause(copier):
            self.clients.start_copier(self.clients.copiers[copier])
            yield
            self.clients.stop(copier, signal.SIGTERM)

    def hit_node(self, fault: Callable[[int, float], None], node: int, seconds: float) -> None:
        say(f"{fault.__name__} node {node} for {seconds} s: node {history.leader(1)} leads")
        fault(node, seconds)
        self.cluster.wait_until_ready()

    def take_turn(self, turn: int) -> None:
        choice = self.chance.choice
        is_fixed = turn < TURNS_MIN
        fault = self.of_copiers[turn] if is_fixed else choice(self.of_copiers)
        copier = choice(list(self.clients.copiers))
        say(f"{fault.__name__} {copier.path.name}")
        with fault(copier):
            # The node fails around the rebalance for a new or an expelled member, or the timeout.
            delays = [0, 0, SESSION_SECONDS, SESSION_SECONDS + 1, TRANSACTION_SECONDS]
            time.sleep(SESSION_SECONDS * (turn == 0) if is_fixed else choice(delays))
            time.sleep(self.chance.random())
            if is_fixed:
                self.hit_node(self.of_nodes[turn], history.leader(1), 1)
            elif self.chance.random() < 0.8:
                node = choice([history.leader(1), choice(NODES)])
                self.hit_node(choice(self.of_nodes), node, choice([0, 1, 3, 6]))
        if turn % 3 == 0:
            time.sleep(self.chance.random())
            self.hit_node(choice(self.of_nodes), history.leader(1), 0)
        # Otherwise the group would spend the whole time in rebalances.
        self.clients.wait_for_more("committed", COPIERS if is_fixed else 5 * COPIERS)
        if turn % 2:
            self.lag_follower(2)


def has_copied_all(consumer: Consumer) -> bool:
    partitions = [TopicPartition(INPUT, index) for index in range(PARTITIONS)]
    latest = [TopicPartition(INPUT, index, -1) for index in range(PARTITIONS)]
    try:
        ends = [one.offset for one in consumer.offsets_for_times(latest, history.TIMEOUT)]
        offsets = [one.offset for one in consumer.committed(partitions, history.TIMEOUT)]
        return min(offsets) > 0 and offsets == ends
    except KafkaException as failure:
        # On a busy machine, the leader can change without a fault.
        say(f"no offsets: {failure}")
        return False


def read_copies(isolation: str) -> Copies:
    settings = txn_workers.settings_of("checker", history.addresses())
    settings |= {"isolation.level": isolation, "enable.partition.eof": True}
    copies, ended = no_copies(), set[int | None]()
    with contextlib.closing(txn_workers.reader_of_copies(settings)) as consumer:
        while len(ended) < PARTITIONS:
            record = consumer.poll(history.TIMEOUT)
            assert record is not None, f"only the partitions {ended} have ended"
            if (error := record.error()) and error.code() == KafkaError._PARTITION_EOF:
                ended.add(record.partition())
            else:
                partition, offset, value = txn_workers.fields_of(record)
                copies[partition].append((offset, value))
    return copies


def settle(cluster: history.Cluster, clients: Clients) -> None:
    """Lets the group finish, and waits until no transaction is open."""
    clients.proxy.is_faulty = False
    clients.stop(clients.feeder, signal.SIGTERM)
    assert clients.feeder.process.wait(history.TIMEOUT) == 0, "the feeder has failed"
    settings = {"bootstrap.servers": history.addresses(), "group.id": history.GROUP}
    with contextlib.closing(Consumer(settings)) as consumer:
        clients.wait_for("the offsets of the group", lambda: has_copied_all(consumer))
    for copier in list(clients.copiers):
        clients.stop(copier, signal.SIGKILL)
    clients.wait_for("the late requests", lambda: clients.proxy.held_requests == 0)
    clients.wait_for(
        "the end of all transactions",
        lambda: not json.loads(cluster.command("transaction", "list"))["transactions"],
    )


def check(clients: Clients) -> None:
    ledger, stored = clients.ledger, read_copies("read_committed")
    clients.listen()
    ledger.check_transactions(stored)
    assert read_copies("read_uncommitted") == stored, "open or aborted records are left"
    names = [observer.path.name for observer in clients.observers]
    clients.wait_for("observers", lambda: all(ledger.has_observed_ends(n, stored) for n in names))


def run(cluster: history.Cluster, clients: Clients, options: argparse.Namespace) -> None:
    counts, proxy = clients.ledger.counts, clients.proxy
    outgrown = [OutgrownLimit(cluster, topic, limit) for topic, limit in LIMITS.items()]
    clients.wait_for_more("committed", COPIERS)
    clients.wait_for("a read at a follower", lambda: counts["observed at a follower"] > 0)
    proxy.is_faulty = True
    faults, end = Faults(cluster, clients, options.seed), time.monotonic() + options.seconds
    for turn in itertools.count():
        if turn >= TURNS_MIN and time.monotonic() > end:
            break
        faults.take_turn(turn)
    # Without these, the history would prove little.
    clients.wait_for("each fault of the proxy", lambda: all(proxy.caused.values()))
    clients.wait_for(
        "an abort and a rebalance", lambda: min(counts["aborted"], counts["revoked"]) > 0
    )
    say(f"the faults end after {turn} turns")
    faults.late_records.check()
    for transaction in outgrown:
        transaction.commit_and_check()
    settle(cluster, clients)
    check(clients)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the program cairnlog")
    parser.add_argument("folder", type=Path, help="an empty folder for data and messages")
    parser.add_argument("seconds", type=float, help="how long faults go on, at least")
    parser.add_argument(
        "--seed", type=int, default=random.randrange(2**32), help="odd: cooperative"
    )
    parser.add_argument("--new-protocol", action="store_true", help="use the new group protocol")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    # Only topics of log 1 take part in transactions.
    parser.set_defaults(logs=1, jars=None)
    options = parser.parse_args()
    history.enter_network_namespace(options)
    # On an overloaded machine, most transactions time out, and a commit can take minutes.
    history.TIMEOUT = 300
    say(f"seed {options.seed}, assignor {assignor_of(options)}")
    proxy = Proxy(options.seed)
    flags = [history.SHORT_SESSION_FLAG] if options.new_protocol else []
    with history.running(options, ZONES, proxy.addresses, flags) as (cluster, processes):
        cluster.command("topic", "create", INPUT, "--partitions", str(PARTITIONS))
        clients = Clients(options, proxy, processes.workers)
        try:
            run(cluster, clients, options)
        finally:
            say(f"events: {dict(clients.ledger.counts)}")
            say(f"errors of copiers: {dict(clients.ledger.errors)}")
            say(f"faults of the proxy: {proxy.caused}")
    print("passed")


if __name__ == "__main__":
    main()
