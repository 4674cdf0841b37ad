"""An idempotent producer of each library and a group of five consumers use three nodes that fail.

Nodes are killed and paused, and consumers come and go. Then the nodes restart one by one, which
must fail no send. Each acknowledged record must be stored once, in order, at the offset that its
producer was told, and the group must have received it.
"""

import argparse
import contextlib
import functools
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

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
# With the default of 45 s, each killed consumer would stop the group for that long.
SHORT_SESSION = ["session.timeout.ms=6000", "heartbeat.interval.ms=1000"]
# The members need an assignor in common, and aiokafka offers only this one.
ROUND_ROBIN = "partition.assignment.strategy=org.apache.kafka.clients.consumer.RoundRobinAssignor"
CLASSIC_MEMBERS = {"confluent": SHORT_SESSION, "java": [*SHORT_SESSION, ROUND_ROBIN]}
NEW_PROTOCOL = "group.protocol=consumer"
# In that protocol, the server decides how long a killed member keeps its partitions.
SHORT_SESSION_FLAG = "--kafka-session-timeout=6s"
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


def login_settings(ca: str, token: str) -> dict[str, str]:
    """The settings of librdkafka for TLS and SASL."""
    return {
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": ca,
        "sasl.mechanism": "PLAIN",
        "sasl.username": "shop",
        "sasl.password": token,
    }


def get(node, path, timeout=TIMEOUT):
    with urllib.request.urlopen(f"http://{host(node)}:{HTTP_PORT}{path}", timeout=timeout) as got:
        return json.load(got)


def status(node: int) -> Any:
    try:
        return get(node, "/status", timeout=2)
    except OSError:
        return {}


def log_status(node: int, log: int) -> Any:
    now = status(node)
    if log == 1:
        return now
    return next((other for other in now.get("logs", []) if other["log"] == log), {})


def leader(log: int, among: Sequence[int] = NODES) -> int:
    def leads(node):
        now = log_status(node, log)
        return now.get("role") == "leader" and now["ready"]

    return eventually(f"a leader of log {log}", lambda: next(filter(leads, among), None))


def stream_of(partition: int, topic: str = TOPIC) -> str:
    return topic.replace(".", "/") + (f"~{partition}" if partition else "")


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
    def __init__(
        self,
        program: str,
        folder: Path,
        zones: dict[int, str] | None = None,
        proxies: dict[int, str] | None = None,
    ) -> None:
        self.program, self.folder = program, folder
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}
        self.zones, self.proxies = zones or {}, proxies or {}
        # Further flags of `serve`.
        self.flags: list[str] = []
        # The first log has the coordinator of the group, and the last one has the topic.
        self.logs = [1]
        command = [program, "cert", "create", "--nodes", "3", "--out", str(folder / "tls")]
        command += [f"--host={host(node)}" for node in NODES]
        subprocess.run(command, check=True, capture_output=True)

    def start(self, node: int) -> None:
        command = [self.program, "serve", "--dir", self.folder / f"log-{node}"]
        command += ["--node-id", str(node), "--tls-dir", self.folder / f"tls/node-{node}"]
        command += ["--http", f"{host(node)}:{HTTP_PORT}", "--kafka", f"{host(node)}:{KAFKA_PORT}"]
        command += [f"--peer={peer}={host(peer)}:{PEER_PORT}" for peer in NODES]
        command += self.flags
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

    def set_up(self, logs: int, partitions: int) -> None:
        """Starts the nodes, and creates the logs and the topic."""
        for node in NODES:
            self.start(node)
        self.wait_until_ready()
        if logs == 2:
            self.add_log()
        admin = AdminClient({"bootstrap.servers": addresses()})
        admin.create_topics([NewTopic(TOPIC, partitions)])[TOPIC].result(TIMEOUT)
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

    def leader(self, log: int = 1, among: Sequence[int] = NODES) -> int:
        return leader(log, among)

    def leaders(self) -> str:
        return ", ".join(f"node {self.leader(log)} leads log {log}" for log in self.logs)

    def wait_until_ready(self) -> None:
        def is_ready(node):
            assert self.nodes[node].poll() is None, f"node {node} has ended"
            return all(log_status(node, log).get("ready") for log in self.logs)

        eventually("all nodes", lambda: all(map(is_ready, NODES)))

    def outlast(self, node: int, seconds: float) -> None:
        """Waits until the others have leaders without this node, and then some more."""
        for log in self.logs:
            self.leader(log, [other for other in NODES if other != node])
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

    def restart(self, node: int) -> None:
        say(f"restart node {node}: {self.leaders()}")
        self.nodes[node].terminate()
        assert self.nodes[node].wait(TIMEOUT) == 0, f"node {node} did not stop in good order"
        self.start(node)
        self.wait_until_ready()

    def kill_all(self) -> None:
        for process in self.nodes.values():
            process.kill()
            process.wait()


class Change(NamedTuple):
    """A callback of a rebalance."""

    time: float
    # "assigned", "revoked" or "lost"
    kind: str
    partitions: set[int]


class Worker:
    def __init__(self, command: Sequence[str | Path], path: Path) -> None:
        self.path, self.offset = path, 0
        self.changes: list[Change] = []
        self.owned: set[int] = set()
        with open(path, "wb") as events, open(f"{path}.err", "wb") as errors:
            self.process = spawn(command, stdout=events, stderr=errors)

    def new_events(self) -> Iterator[Any]:
        with open(self.path, "rb") as events:
            events.seek(self.offset)
            lines = events.read().split(b"\n")[:-1]
        self.offset += sum(len(line) + 1 for line in lines)
        return map(json.loads, lines)

    def note_change(self, change: Change) -> None:
        self.changes.append(change)
        if change.kind == "assigned":
            self.owned |= change.partitions
        else:
            self.owned -= change.partitions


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


@functools.cache
def worker_command(library: str, folder: Path, jars: str | None) -> list[str]:
    """Builds the worker of a library in the folder. Returns the command that runs it."""
    sources = Path(__file__).parent
    if library == "java":
        assert jars, "Java's client requires --jars"
        return compile_java("Worker", jars, folder)
    if library in ("franz_go", "sarama"):
        program = folder.resolve() / "go_worker"
        subprocess.run(["go", "build", "-o", program], cwd=sources / "go_worker", check=True)
        return [str(program), library]
    if library == "kafkajs":
        # Node.js looks for packages beside the script. `.ci/clients` puts them beside this Python.
        (folder / "node_modules").symlink_to(Path(sys.prefix).with_name("node_modules"))
        return ["node", str(shutil.copy(sources / "kafkajs-worker.mjs", folder))]
    return [sys.executable, "-B", str(sources / "workers.py"), library]


class Clients:
    """The workers of a topic and a group, and what they have reported."""

    def __init__(
        self, folder: Path, jars: str | None, topic: str = TOPIC, group: str = GROUP
    ) -> None:
        self.folder, self.jars, self.topic, self.group = folder, jars, topic, group
        self.workers: list[Worker] = []
        self.producers: list[Worker] = []
        self.consumers: list[Worker] = []
        self.sent: set[str] = set()
        self.acknowledged: dict[str, tuple[int, int]] = {}
        self.failed: dict[str, str] = {}
        self.received: set[tuple[str, tuple[int, int]]] = set()
        self.deliveries = 0
        # When each value was first sent, acknowledged, received and copied.
        self.times: dict[str, dict[str, float]] = {
            kind: {} for kind in ("sent", "acknowledged", "received", "copied")
        }
        # When each partition has last delivered a record.
        self.delivered_at: dict[int, float] = {}
        self.commit_errors: list[str] = []
        self.aborts: list[str] = []
        self.longest_catch_up = 0.0

    def start(self, role: str, library: str, settings: Sequence[str] = ()) -> Worker:
        """workers.py explains the roles and the settings."""
        command = worker_command(library, self.folder, self.jars)
        # The copier has a group of its own.
        group = f"{self.group}-copier" if role == "copy" else self.group
        path = self.folder / f"{self.group}-{role}-{len(self.workers)}-{library}"
        worker = Worker([*command, role, addresses(), self.topic, group, *settings], path)
        self.workers.append(worker)
        if role == "produce":
            self.producers.append(worker)
        elif role == "consume":
            self.consumers.append(worker)
        return worker

    def start_group(self, library: str, size: int) -> None:
        for _ in range(size):
            self.start("consume", library, SHORT_SESSION if library == "confluent" else [])
        self.wait_for_equal_shares()

    def has_equal_shares(self, partitions: int) -> bool:
        shares = [member.owned for member in self.consumers]
        is_complete = sorted(itertools.chain(*shares)) == list(range(partitions))
        return is_complete and max(map(len, shares)) - min(map(len, shares)) <= 1

    def wait_for_equal_shares(self, partitions: int = PARTITIONS) -> None:
        self.wait_for("equal shares", lambda: self.has_equal_shares(partitions))

    def stop_oldest_consumer(self, how: signal.Signals) -> Worker:
        self.listen()
        leaving = self.consumers.pop(0)
        say(f"{how.name} for {leaving.path.name}")
        leaving.process.send_signal(how)
        return leaving

    def listen(self) -> None:
        for worker in self.producers + self.consumers:
            assert worker.process.poll() is None, f"{worker.path.name} has ended"
        self.read_events()

    def read_events(self) -> None:
        for worker in self.workers:
            for moment, kind, *details in worker.new_events():
                if kind in self.times:
                    self.times[kind].setdefault(details[0], moment)
                match [kind, *details]:
                    case ["sent", value]:
                        self.sent.add(value)
                    case ["acknowledged", value, partition, offset]:
                        self.acknowledged[value] = partition, offset
                    case ["failed", value, error]:
                        self.failed[value] = error
                    case ["received", value, partition, offset]:
                        self.received.add((value, (partition, offset)))
                        self.deliveries += 1
                        self.delivered_at[partition] = time.monotonic()
                    case ["assigned" | "revoked" | "lost", *partitions]:
                        worker.note_change(Change(moment, kind, set(partitions)))
                    case ["uncommitted", error]:
                        self.commit_errors.append(error)
                    case ["aborted", error]:
                        self.aborts.append(error)

    def wait_for(self, what: str, is_done: Callable[[], Any]) -> None:
        eventually(what, lambda: self.listen() or is_done())

    def wait_for_answers(self) -> None:
        """Waits until all sends so far have an outcome, and each producer has a newer success."""
        self.listen()
        earlier = set(self.sent)

        def is_done():
            producers = {value.split()[0] for value in self.acknowledged.keys() - earlier}
            open_sends = earlier - self.acknowledged.keys() - self.failed.keys()
            return not open_sends and len(producers) == len(self.producers)

        self.wait_for("the answers to all sends", is_done)

    def wait_for_group(self) -> None:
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

    def kill_all(self) -> None:
        for worker in self.workers:
            worker.process.kill()
            worker.process.wait()


def stored_values(node: int, topic: str, partition: int) -> list[str]:
    stream = "/v1/streams/" + urllib.parse.quote(stream_of(partition, topic), safe="")
    end = get(node, f"{stream}/records/tail")["tail"]["seq_num"]
    values = []
    while len(values) < end:
        for record in get(node, f"{stream}/records?seq_num={len(values)}")["records"]:
            assert record["seq_num"] == len(values), f"a gap in {stream} before {record}"
            values.append(record["body"])
    return values


def check_stored(cluster: Cluster, clients: Clients, partitions: int = PARTITIONS) -> None:
    say("reading all records over HTTP")
    node = leader(cluster.logs[-1])
    stored = [stored_values(node, clients.topic, partition) for partition in range(partitions)]
    check_values(stored, clients.sent, [*clients.acknowledged.items(), *clients.received])


def check_values(
    stored: list[list[str]], sent: set[str], seen: list[tuple[str, tuple[int, int]]]
) -> None:
    """Compares the values of each partition with the places at which clients have seen them."""
    places: dict[str, tuple[int, int]] = {}
    for partition, values in enumerate(stored):
        last: dict[str, int] = {}
        for offset, value in enumerate(values):
            place = partition, offset
            assert value in sent, f"{value} at {place} was never sent"
            assert value not in places, f"{value} is at {places[value]} and at {place}"
            places[value] = place
            library, number = value.split()
            assert int(number) > last.get(library, -1), f"{value} at {place} is out of order"
            last[library] = int(number)
    for value, place in seen:
        assert places.get(value) == place, f"{value} was seen at {place}: {places.get(value)}"


def finish(cluster: Cluster, clients: Clients, partitions: int = PARTITIONS) -> None:
    """Checks the history, after the producers have stopped."""
    assert clients.sent == clients.acknowledged.keys() | clients.failed, "sends have no outcome"
    try:
        clients.wait_for_group()
    finally:
        # If the group has waited in vain for a lost record, this names the record.
        check_stored(cluster, clients, partitions)
    repeats = clients.deliveries - len(clients.received)
    say(f"{len(clients.acknowledged)} acknowledged, {repeats} received again")
    say(f"the group needed at most {clients.longest_catch_up:.1f} s to catch up")


def disturb(cluster, clients, members, options):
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
        clients.stop_oldest_consumer(how)
        clients.start("consume", *next(members))
        clients.wait_for_answers()
        # Otherwise the group would spend the whole time in rebalances.
        if turn % 2 == 0:
            clients.wait_for_group()


def run(cluster, clients, options):
    libraries = [*PYTHON_LIBRARIES, "java"] if options.jars else PYTHON_LIBRARIES
    for library in libraries:
        clients.start("produce", library)
    if options.new_protocol:
        kinds = [(one, [NEW_PROTOCOL]) for one in libraries if one in ("confluent", "java")]
    else:
        kinds = [(one, CLASSIC_MEMBERS.get(one, [])) for one in libraries]
    members = itertools.cycle(kinds)
    for library, settings in itertools.islice(members, CONSUMERS):
        clients.start("consume", library, settings)
    clients.wait_for_answers()
    clients.wait_for_group()
    disturb(cluster, clients, members, options)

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
def running(
    options: argparse.Namespace,
    zones: dict[int, str] | None = None,
    proxies: dict[int, str] | None = None,
    flags: Sequence[str] = (),
    partitions: int = PARTITIONS,
) -> Iterator[tuple[Cluster, Clients]]:
    """Provides a cluster with the topic, and ends all processes afterwards."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    cluster = Cluster(options.program, options.folder, zones, proxies)
    cluster.flags += flags
    if options.jars:
        # Later, the compiler would slow the nodes.
        worker_command("java", options.folder, options.jars)
    clients = Clients(options.folder, options.jars)
    try:
        cluster.set_up(options.logs, partitions)
        yield cluster, clients
    except Exception:
        for path in sorted(options.folder.glob("*.err")):
            print(f"== {path.name}", *path.read_text().splitlines()[-15:], sep="\n")
        raise
    finally:
        clients.kill_all()
        cluster.kill_all()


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
    parser.add_argument("--new-protocol", action="store_true", help="use the new group protocol")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.cut_off:
        enter_network_namespace(options)
    say(f"seed {options.seed}")
    flags = [SHORT_SESSION_FLAG] if options.new_protocol else []
    with running(options, flags=flags) as (cluster, clients):
        run(cluster, clients, options)
    print("passed")


if __name__ == "__main__":
    main()
