"""Three idempotent producers and a group of five consumers use three nodes that fail.

Nodes are killed and paused, and consumers come and go. Then the nodes restart one by one, which
must fail no send. Each acknowledged record must be stored once, in order, at the offset that its
producer was told, and the group must have received it.
"""

import argparse
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

from confluent_kafka.admin import AdminClient, NewTopic

LIBRARIES = ["confluent", "kafka_python", "aiokafka"]
NODES = [1, 2, 3]
CONSUMERS = 5
TOPIC = "history"
PARTITIONS = 6
TIMEOUT = 90
# Below the ports that the system gives to clients, and apart from those of other tests.
PEER_PORT, HTTP_PORT, KAFKA_PORT = 7301, 7302, 7303
START = time.monotonic()


def say(text):
    print(f"{time.strftime('%H:%M:%S')} {time.monotonic() - START:6.1f} s  {text}", flush=True)


def eventually(what, ask):
    deadline = time.monotonic() + TIMEOUT
    while not (answer := ask()):
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.1)
    return answer


def host(node):
    """An address that no other process uses."""
    return f"127.{(os.getpid() >> 8) % 250 + 1}.{os.getpid() % 256}.{node}"


def addresses():
    return ",".join(f"{host(node)}:{KAFKA_PORT}" for node in NODES)


def get(node, path, timeout=TIMEOUT):
    with urllib.request.urlopen(f"http://{host(node)}:{HTTP_PORT}{path}", timeout=timeout) as got:
        return json.load(got)


def status(node):
    try:
        return get(node, "/status", timeout=2)
    except OSError:
        return {}


def leader(among=NODES):
    def leads(node):
        now = status(node)
        return now.get("role") == "leader" and now["ready"]

    return eventually("a leader", lambda: next(filter(leads, among), None))


def spawn(command, **streams):
    """Starts a process that ends with this one, even if this one is killed."""
    return subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *command], **streams)


def nft(rules):
    subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)


class Cluster:
    def __init__(self, program, folder):
        self.program, self.folder, self.nodes = program, folder, {}
        command = [program, "cert", "dev", "--nodes", "3", "--out", folder / "tls"]
        subprocess.run(command, check=True, capture_output=True)

    def start(self, node):
        command = [self.program, "serve", "--dir", self.folder / f"log-{node}"]
        command += ["--node-id", str(node), "--tls-dir", self.folder / f"tls/node-{node}"]
        command += ["--http", f"{host(node)}:{HTTP_PORT}", "--kafka", f"{host(node)}:{KAFKA_PORT}"]
        command += [f"--peer={peer}={host(peer)}:{PEER_PORT}" for peer in NODES]
        with open(self.folder / f"node-{node}.err", "ab") as errors:
            self.nodes[node] = spawn(command, stderr=errors)

    def wait_until_ready(self):
        def is_ready(node):
            assert self.nodes[node].poll() is None, f"node {node} has ended"
            return status(node).get("ready")

        eventually("all nodes", lambda: all(map(is_ready, NODES)))

    def outlast(self, node, seconds):
        """Waits until the others have a leader without this node, and then some more."""
        leader([other for other in NODES if other != node])
        time.sleep(seconds)

    def kill(self, node, seconds):
        self.nodes[node].kill()
        assert self.nodes[node].wait() == -signal.SIGKILL, f"node {node} had ended"
        self.outlast(node, seconds)
        self.start(node)

    def pause(self, node, seconds):
        self.nodes[node].send_signal(signal.SIGSTOP)
        self.outlast(node, seconds)
        self.nodes[node].send_signal(signal.SIGCONT)

    def cut_off(self, node, seconds, packets=""):
        rules = "".join(f"{packets} ip {end} {host(node)} drop;" for end in ("saddr", "daddr"))
        chain = f"chain input {{ type filter hook input priority 0; {rules} }}"
        nft(f"table ip faults {{\n{chain}\n}}\n")
        self.outlast(node, seconds)
        nft("delete table ip faults\n")

    def cut_off_from_peers(self, node, seconds):
        """Clients still reach the node."""
        self.cut_off(node, seconds, "ip protocol udp")

    def restart(self, node):
        self.nodes[node].terminate()
        assert self.nodes[node].wait(TIMEOUT) == 0, f"node {node} did not stop in good order"
        self.start(node)
        self.wait_until_ready()


class Worker:
    def __init__(self, role, library, path):
        self.path, self.offset = path, 0
        command = [sys.executable, Path(__file__).with_name("workers.py"), role, library]
        with open(path, "wb") as events, open(f"{path}.err", "wb") as errors:
            self.process = spawn([*command, addresses(), TOPIC], stdout=events, stderr=errors)

    def new_events(self):
        with open(self.path, "rb") as events:
            events.seek(self.offset)
            lines = events.read().split(b"\n")[:-1]
        self.offset += sum(len(line) + 1 for line in lines)
        return map(json.loads, lines)


class Clients:
    """The workers, and what they have reported."""

    def __init__(self, folder):
        self.folder, self.workers, self.producers, self.consumers = folder, [], [], []
        self.sent, self.acknowledged, self.failed = set(), {}, {}
        self.received, self.deliveries = set(), 0

    def start(self, role, library):
        path = self.folder / f"{role}-{len(self.workers)}-{library}"
        self.workers.append(Worker(role, library, path))
        (self.producers if role == "produce" else self.consumers).append(self.workers[-1])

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

    def wait_for(self, what, is_done):
        eventually(what, lambda: self.listen() or is_done())

    def wait_for_answers(self):
        """Waits until all sends so far have an outcome, and each producer has a newer success."""
        self.listen()
        earlier = set(self.sent)

        def is_done():
            producers = {value.split()[0] for value in self.acknowledged.keys() - earlier}
            open_sends = earlier - self.acknowledged.keys() - self.failed.keys()
            return not open_sends and len(producers) == len(LIBRARIES)

        self.wait_for("the answers to all sends", is_done)

    def wait_for_group(self):
        """Waits until the group has received all that is acknowledged now."""
        self.listen()
        expected = set(self.acknowledged.items())
        self.wait_for("the group", lambda: expected <= self.received)

    def stop_producers(self):
        producers, self.producers = self.producers, []
        for worker in producers:
            worker.process.terminate()
        for worker in producers:
            assert worker.process.wait(TIMEOUT) == 0, f"{worker.path.name} has failed"
        self.listen()


def stored_values(node, partition):
    stream = f"/v1/streams/{TOPIC}~{partition}" if partition else f"/v1/streams/{TOPIC}"
    end = get(node, f"{stream}/records/tail")["tail"]["seq_num"]
    values = []
    while len(values) < end:
        for record in get(node, f"{stream}/records?seq_num={len(values)}")["records"]:
            assert record["seq_num"] == len(values), f"a gap in {stream} before {record}"
            values.append(record["body"])
    return values


def check_stored(clients):
    places, node = {}, leader()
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


def disturb(cluster, clients, options):
    chance = random.Random(options.seed)
    faults = [cluster.kill, cluster.pause]
    faults += [cluster.cut_off, cluster.cut_off_from_peers] * options.cut_off
    end = time.monotonic() + options.seconds
    for turn in itertools.count():
        if turn >= len(faults) and time.monotonic() > end:
            return
        # Each fault meets the leader first. Later ones may outlast a member's session.
        is_first = turn < len(faults)
        fault = faults[turn] if is_first else chance.choice(faults)
        leading = leader()
        node = leading if is_first or chance.random() < 0.5 else chance.choice(NODES)
        seconds = 1 if is_first else chance.choice([0, 1, 3, 8])
        say(f"{fault.__name__} node {node} for {seconds} s, node {leading} leads")
        fault(node, seconds)
        cluster.wait_until_ready()
        how = signal.SIGKILL if turn % 2 else signal.SIGTERM
        clients.replace_consumer(how, LIBRARIES[(CONSUMERS + turn) % len(LIBRARIES)])
        clients.wait_for_answers()
        # Otherwise the group would spend the whole time in rebalances.
        if turn % 2 == 0:
            clients.wait_for_group()


def run(cluster, clients, options):
    for node in NODES:
        cluster.start(node)
    cluster.wait_until_ready()
    admin = AdminClient({"bootstrap.servers": addresses()})
    admin.create_topics([NewTopic(TOPIC, PARTITIONS)])[TOPIC].result(TIMEOUT)
    del admin
    for library in LIBRARIES:
        clients.start("produce", library)
    for library in itertools.islice(itertools.cycle(LIBRARIES), CONSUMERS):
        clients.start("consume", library)
    clients.wait_for_answers()
    clients.wait_for_group()
    disturb(cluster, clients, options)

    failed_before = set(clients.failed)
    for node in NODES:
        say(f"restart node {node}, node {leader()} leads")
        cluster.restart(node)
        clients.wait_for_answers()
    clients.stop_producers()
    failed = {value: why for value, why in clients.failed.items() if value not in failed_before}
    assert not failed, f"the rolling restart failed sends: {failed}"
    assert clients.sent == clients.acknowledged.keys() | failed_before, "sends have no outcome"
    check_stored(clients)
    clients.wait_for_group()
    check_stored(clients)
    repeats = clients.deliveries - len(clients.received)
    say(f"{len(clients.acknowledged)} acknowledged, {repeats} received again")
    say(f"{len(failed_before)} sends failed in faults: {set(clients.failed.values()) or ''}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the program cairnlog")
    parser.add_argument("folder", type=Path, help="an empty folder for data and messages")
    parser.add_argument("seconds", type=float, help="how long faults go on, after one of each kind")
    parser.add_argument("--seed", type=int, default=random.randrange(2**32))
    parser.add_argument("--cut-off", action="store_true", help="also drop packets, with nft")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.cut_off:
        # The rules for packets must apply only to a network of our own.
        if not options.in_namespace:
            os.execvp("unshare", ["unshare", "-rn", sys.executable, *sys.argv, "--in-namespace"])
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    say(f"seed {options.seed}")
    cluster, clients = Cluster(options.program, options.folder), Clients(options.folder)
    try:
        run(cluster, clients, options)
    except Exception:
        for path in sorted(options.folder.glob("*.err")):
            print(f"== {path.name}", *path.read_text().splitlines()[-15:], sep="\n")
        raise
    finally:
        for process in [*(worker.process for worker in clients.workers), *cluster.nodes.values()]:
            process.kill()
            process.wait()
    print("passed")


main()
