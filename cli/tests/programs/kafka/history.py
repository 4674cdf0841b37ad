"""An idempotent producer of each library and a group of five consumers use three nodes that fail.

Nodes are killed and paused, and consumers come and go. Then the nodes restart one by one, which
must fail no send. Each acknowledged record must be stored once, in order, at the offset that its
producer was told, and the group must have received it.
"""

import argparse
import contextlib
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from confluent_kafka.admin import AdminClient, NewTopic

PYTHON_LIBRARIES = ["confluent", "kafka_python", "aiokafka"]
NODES = [1, 2, 3]
CONSUMERS = 5
TOPIC = "shop.history"
# The prefix of the second log, if there is one. It covers the topic.
PREFIX = "shop/"
GROUP = "history"
PARTITIONS = 6
TIMEOUT = 90
# Below the ports that the system gives to clients, and apart from those of other tests.
PEER_PORT, HTTP_PORT, KAFKA_PORT = 7301, 7302, 7303
# A second listener, for the clients that come through a proxy.
PROXIED_PORT = 7304
JAVA_MEMBER = [
    # With the default of 45 s, each killed consumer would stop the group for that long.
    "session.timeout.ms=6000",
    "heartbeat.interval.ms=1000",
    # The members need an assignor in common, and aiokafka offers only this one.
    "partition.assignment.strategy=org.apache.kafka.clients.consumer.RoundRobinAssignor",
]
START = time.monotonic()


def say(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {time.monotonic() - START:6.1f} s  {text}", flush=True)


def eventually(what: str, ask: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + TIMEOUT
    while not (answer := ask()):
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.1)
    return answer


def host(node: int) -> str:
    """An address that no other process uses."""
    return f"127.{(os.getpid() >> 8) % 250 + 1}.{os.getpid() % 256}.{node}"


def addresses() -> str:
    return ",".join(f"{host(node)}:{KAFKA_PORT}" for node in NODES)


def get(node, path, timeout=TIMEOUT):
    with urllib.request.urlopen(f"http://{host(node)}:{HTTP_PORT}{path}", timeout=timeout) as got:
        return json.load(got)


def status(node):
    try:
        return get(node, "/status", timeout=2)
    except OSError:
        return {}


def log_status(node, log):
    now = status(node)
    if log == 1:
        return now
    return next((other for other in now.get("logs", []) if other["log"] == log), {})


def leader(log: int, among: Sequence[int] = NODES) -> int:
    def leads(node):
        now = log_status(node, log)
        return now.get("role") == "leader" and now["ready"]

    return eventually(f"a leader of log {log}", lambda: next(filter(leads, among), None))


def stream_of(partition):
    return TOPIC.replace(".", "/") + (f"~{partition}" if partition else "")


def spawn(command: Sequence[str | Path], **streams: Any) -> subprocess.Popen[bytes]:
    """Starts a process that ends with this one, even if this one is killed."""
    return subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *command], **streams)


def nft(rules):
    subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)


@contextlib.contextmanager
def dropping(node: int, packets: str) -> Iterator[None]:
    """Drops the packets from and to a node that match an expression of nft."""
    rules = "".join(f"{packets} ip {end} {host(node)} drop;" for end in ("saddr", "daddr"))
    chain = f"chain input {{ type filter hook input priority 0; {rules} }}"
    nft(f"table ip faults {{\n{chain}\n}}\n")
    yield
    nft("delete table ip faults\n")


class Cluster:
    def __init__(self, program, folder, zones=None, proxies=None):
        self.program, self.folder, self.nodes = program, folder, {}
        self.zones, self.proxies = zones or {}, proxies or {}
        # The first log has the coordinator of the group, and the last one has the topic.
        self.logs = [1]
        command = [program, "cert", "dev", "--nodes", "3", "--out", folder / "tls"]
        subprocess.run(command, check=True, capture_output=True)

    def start(self, node):
        command = [self.program, "serve", "--dir", self.folder / f"log-{node}"]
        command += ["--node-id", str(node), "--tls-dir", self.folder / f"tls/node-{node}"]
        command += ["--http", f"{host(node)}:{HTTP_PORT}", "--kafka", f"{host(node)}:{KAFKA_PORT}"]
        command += [f"--peer={peer}={host(peer)}:{PEER_PORT}" for peer in NODES]
        if node in self.zones:
            command += ["--zone", self.zones[node]]
        if node in self.proxies:
            command += ["--kafka", f"{host(node)}:{PROXIED_PORT}={self.proxies[node]}"]
        with open(self.folder / f"node-{node}.err", "ab") as errors:
            self.nodes[node] = spawn(command, stderr=errors)

    def command(self, *arguments: str) -> bytes:
        servers = ",".join(f"{host(node)}:{PEER_PORT}" for node in NODES)
        command = [self.program, *arguments, "--server", servers, "--format", "json"]
        command += ["--tls-dir", self.folder / "tls/client"]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, timeout=TIMEOUT).stdout

    def set_up(self, logs):
        """Starts the nodes, and creates the logs and the topic."""
        for node in NODES:
            self.start(node)
        self.wait_until_ready()
        if logs == 2:
            self.add_log()
        admin = AdminClient({"bootstrap.servers": addresses()})
        admin.create_topics([NewTopic(TOPIC, PARTITIONS)])[TOPIC].result(TIMEOUT)
        # This fails unless the topic is in that log.
        self.command("stream", "info", stream_of(0), "--log", str(self.logs[-1]))

    def add_log(self):
        self.command("log", "add", "--prefix", PREFIX, "--confirm", "2")
        self.logs.append(2)
        self.wait_until_ready()
        if leader(2) == leader(1):
            other = next(node for node in NODES if node != leader(1))
            self.command("handover", "--log", "2", "--to", str(other))
        assert leader(2) != leader(1), "one node leads both logs"

    def leaders(self):
        return ", ".join(f"node {leader(log)} leads log {log}" for log in self.logs)

    def wait_until_ready(self) -> None:
        def is_ready(node):
            assert self.nodes[node].poll() is None, f"node {node} has ended"
            return all(log_status(node, log).get("ready") for log in self.logs)

        eventually("all nodes", lambda: all(map(is_ready, NODES)))

    def outlast(self, node: int, seconds: float) -> None:
        """Waits until the others have leaders without this node, and then some more."""
        for log in self.logs:
            leader(log, [other for other in NODES if other != node])
        time.sleep(seconds)

    def kill(self, node: int, seconds: float) -> None:
        self.nodes[node].kill()
        assert self.nodes[node].wait() == -signal.SIGKILL, f"node {node} had ended"
        self.outlast(node, seconds)
        self.start(node)

    def pause(self, node: int, seconds: float) -> None:
        self.nodes[node].send_signal(signal.SIGSTOP)
        self.outlast(node, seconds)
        self.nodes[node].send_signal(signal.SIGCONT)

    def cut_off(
        self,
        node: int,
        seconds: float,
        packets: str = "",
        before_healing: Callable[[], None] = lambda: None,
    ) -> None:
        with dropping(node, packets):
            self.outlast(node, seconds)
            before_healing()

    def restart(self, node):
        say(f"restart node {node}: {self.leaders()}")
        self.nodes[node].terminate()
        assert self.nodes[node].wait(TIMEOUT) == 0, f"node {node} did not stop in good order"
        self.start(node)
        self.wait_until_ready()


class Worker:
    def __init__(self, command: Sequence[str | Path], path: Path) -> None:
        self.path, self.offset = path, 0
        # The number of partitions after each assignment and revocation.
        self.owned: list[int] = []
        with open(path, "wb") as events, open(f"{path}.err", "wb") as errors:
            self.process = spawn(command, stdout=events, stderr=errors)

    def new_events(self) -> Iterator[Any]:
        with open(self.path, "rb") as events:
            events.seek(self.offset)
            lines = events.read().split(b"\n")[:-1]
        self.offset += sum(len(line) + 1 for line in lines)
        return map(json.loads, lines)


def compile_java(name: str, jars: str, folder: Path) -> list[str]:
    """Returns the command that runs the class."""
    class_path = f"{folder}:{jars}/*"
    source = Path(__file__).with_name(f"{name}.java")
    # The jars of a broker contain an annotation processor.
    javac = ["javac", "-Xlint:all,-path", "-proc:none"]
    subprocess.run([*javac, "-cp", class_path, "-d", folder, source], check=True)
    # Without the optimizing compiler, a worker starts with less CPU time.
    java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
    # A killed JVM leaves its unpacked libraries behind.
    return [*java, f"-Djava.io.tmpdir={folder}", "-cp", class_path, name]


class Clients:
    """The workers, and what they have reported."""

    def __init__(self, folder, jars):
        self.java = compile_java("Worker", jars, folder) if jars else None
        self.libraries = [*PYTHON_LIBRARIES, "java"] if jars else PYTHON_LIBRARIES
        self.folder, self.workers, self.producers, self.consumers = folder, [], [], []
        self.sent, self.acknowledged, self.failed = set(), {}, {}
        self.received, self.deliveries = set(), 0
        # When each partition has last delivered a record.
        self.delivered_at = {}
        self.commit_errors, self.longest_catch_up = [], 0

    def start(self, role: str, library: str, java_member: Sequence[str] = JAVA_MEMBER) -> None:
        if library == "java":
            command = [*self.java, role, addresses(), TOPIC, GROUP, *java_member]
        else:
            script = Path(__file__).with_name("workers.py")
            command = [sys.executable, script, role, library, addresses(), TOPIC, GROUP]
        path = self.folder / f"{role}-{len(self.workers)}-{library}"
        self.workers.append(Worker(command, path))
        (self.producers if role == "produce" else self.consumers).append(self.workers[-1])

    def start_group(self, library: str, size: int) -> None:
        """Starts the consumers, and waits until each owns an equal share of the partitions."""
        for _ in range(size):
            self.start("consume", library, java_member=[])
        share = PARTITIONS // size
        members = self.consumers
        self.wait_for("equal shares", lambda: all(one.owned[-1:] == [share] for one in members))

    def replace_consumer(self, how, library):
        self.listen()
        leaving = self.consumers.pop(0)
        say(f"{how.name} for {leaving.path.name}")
        leaving.process.send_signal(how)
        self.start("consume", library)

    def listen(self):
        for worker in self.producers + self.consumers:
            assert worker.process.poll() is None, f"{worker.path.name} has ended"
        for worker in self.workers:
            for kind, value, *rest in worker.new_events():
                if kind == "sent":
                    self.sent.add(value)
                elif kind == "acknowledged":
                    self.acknowledged[value] = tuple(rest)
                elif kind == "failed":
                    self.failed[value] = rest[0]
                elif kind == "received":
                    self.received.add((value, tuple(rest)))
                    self.deliveries += 1
                    self.delivered_at[rest[0]] = time.monotonic()
                elif kind == "owns":
                    worker.owned.append(value)
                elif kind == "uncommitted":
                    self.commit_errors.append(value)

    def wait_for(self, what: str, is_done: Callable[[], Any]) -> None:
        eventually(what, lambda: self.listen() or is_done())

    def wait_for_answers(self):
        """Waits until all sends so far have an outcome, and each producer has a newer success."""
        self.listen()
        earlier = set(self.sent)

        def is_done():
            producers = {value.split()[0] for value in self.acknowledged.keys() - earlier}
            open_sends = earlier - self.acknowledged.keys() - self.failed.keys()
            return not open_sends and len(producers) == len(self.producers)

        self.wait_for("the answers to all sends", is_done)

    def wait_for_group(self):
        """Waits until the group has received all that is acknowledged now."""
        self.listen()
        expected = set(self.acknowledged.items())
        start = time.monotonic()
        self.wait_for("the group", lambda: expected <= self.received)
        seconds = time.monotonic() - start
        say(f"the group has caught up in {seconds:.1f} s")
        self.longest_catch_up = max(self.longest_catch_up, seconds)

    def stop_producers(self) -> None:
        producers, self.producers = self.producers, []
        for worker in producers:
            worker.process.terminate()
        for worker in producers:
            assert worker.process.wait(TIMEOUT) == 0, f"{worker.path.name} has failed"
        self.listen()


def stored_values(node, partition):
    stream = "/v1/streams/" + urllib.parse.quote(stream_of(partition), safe="")
    end = get(node, f"{stream}/records/tail")["tail"]["seq_num"]
    values = []
    while len(values) < end:
        for record in get(node, f"{stream}/records?seq_num={len(values)}")["records"]:
            assert record["seq_num"] == len(values), f"a gap in {stream} before {record}"
            values.append(record["body"])
    return values


def check_stored(cluster, clients):
    say("reading all records over HTTP")
    places, node = {}, leader(cluster.logs[-1])
    for partition in range(PARTITIONS):
        last = {}
        for offset, value in enumerate(stored_values(node, partition)):
            place = partition, offset
            assert value in clients.sent, f"{value} at {place} was never sent"
            assert value not in places, f"{value} is at {places[value]} and at {place}"
            places[value] = place
            library, number = value.split()
            assert int(number) > last.get(library, -1), f"{value} at {place} is out of order"
            last[library] = int(number)
    for value, place in itertools.chain(clients.acknowledged.items(), clients.received):
        assert places.get(value) == place, f"{value} was seen at {place}: {places.get(value)}"


def finish(cluster, clients):
    """Checks the history, after the producers have stopped."""
    assert clients.sent == clients.acknowledged.keys() | clients.failed, "sends have no outcome"
    try:
        clients.wait_for_group()
    finally:
        # If the group has waited in vain for a lost record, this names the record.
        check_stored(cluster, clients)
    repeats = clients.deliveries - len(clients.received)
    say(f"{len(clients.acknowledged)} acknowledged, {repeats} received again")
    say(f"the group needed at most {clients.longest_catch_up:.1f} s to catch up")


def disturb(cluster, clients, libraries, options):
    def wait_for_clients():
        clients.wait_for_answers()
        clients.wait_for_group()

    def cut_off_from_peers(node, seconds):
        """Clients still reach the node, and have to find the others."""
        cluster.cut_off(node, seconds, "ip protocol udp", wait_for_clients)

    chance = random.Random(options.seed)
    faults = [cluster.kill, cluster.pause]
    faults += [cluster.cut_off, cut_off_from_peers] * options.cut_off
    end = time.monotonic() + options.seconds
    for turn in itertools.count():
        if turn >= len(faults) and time.monotonic() > end:
            return
        # Each fault meets a leader first. Later ones may outlast a member's session.
        is_first = turn < len(faults)
        fault = faults[turn] if is_first else chance.choice(faults)
        leading = leader(chance.choice(cluster.logs))
        node = leading if is_first or chance.random() < 0.5 else chance.choice(NODES)
        seconds = 1 if is_first else chance.choice([0, 1, 3, 8])
        say(f"{fault.__name__} node {node} for {seconds} s: {cluster.leaders()}")
        fault(node, seconds)
        cluster.wait_until_ready()
        how = signal.SIGKILL if turn % 2 else signal.SIGTERM
        clients.replace_consumer(how, next(libraries))
        clients.wait_for_answers()
        # Otherwise the group would spend the whole time in rebalances.
        if turn % 2 == 0:
            clients.wait_for_group()


def run(cluster, clients, options):
    for library in clients.libraries:
        clients.start("produce", library)
    libraries = itertools.cycle(clients.libraries)
    for library in itertools.islice(libraries, CONSUMERS):
        clients.start("consume", library)
    clients.wait_for_answers()
    clients.wait_for_group()
    disturb(cluster, clients, libraries, options)

    failed_before = set(clients.failed)
    for node in NODES:
        cluster.restart(node)
        clients.wait_for_answers()
    clients.stop_producers()
    failed = {value: why for value, why in clients.failed.items() if value not in failed_before}
    assert not failed, f"the rolling restart failed sends: {failed}"
    finish(cluster, clients)
    say(f"{len(failed_before)} sends failed in faults: {set(clients.failed.values()) or ''}")


@contextlib.contextmanager
def running(options, zones=None, proxies=None):
    """Provides a cluster with the topic, and ends all processes afterwards."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    cluster = Cluster(options.program, options.folder, zones, proxies)
    clients = Clients(options.folder, options.jars)
    try:
        cluster.set_up(options.logs)
        yield cluster, clients
    except Exception:
        for path in sorted(options.folder.glob("*.err")):
            print(f"== {path.name}", *path.read_text().splitlines()[-15:], sep="\n")
        raise
    finally:
        for process in [*(worker.process for worker in clients.workers), *cluster.nodes.values()]:
            process.kill()
            process.wait()


def common_parser(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("program", help="the program cairnlog")
    parser.add_argument("folder", type=Path, help="an empty folder for data and messages")
    parser.add_argument(
        "--logs",
        type=int,
        choices=[1, 2],
        default=os.environ.get("TEST_KAFKA_LOGS", "1"),
        help="with 2, the topic is in log 2, which begins with another leader [TEST_KAFKA_LOGS]",
    )
    parser.add_argument(
        "--jars",
        default=os.environ.get("TEST_KAFKA_JARS"),
        help="use Java's client: a folder with kafka-clients and slf4j-api [TEST_KAFKA_JARS]",
    )
    return parser


def enter_network_namespace(options: argparse.Namespace) -> None:
    """Restarts the script in its own network, so that its packet filters affect nothing else."""
    if not options.in_namespace:
        flags = "-n" if os.geteuid() == 0 else "-rn"
        os.execvp("unshare", ["unshare", flags, sys.executable, "-B", *sys.argv, "--in-namespace"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def main():
    parser = common_parser(__doc__)
    parser.add_argument("seconds", type=float, help="how long faults go on, after one of each kind")
    parser.add_argument("--seed", type=int, default=random.randrange(2**32))
    parser.add_argument("--cut-off", action="store_true", help="also drop packets, with nft")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.cut_off:
        enter_network_namespace(options)
    say(f"seed {options.seed}")
    with running(options) as (cluster, clients):
        run(cluster, clients, options)
    print("passed")


if __name__ == "__main__":
    main()
