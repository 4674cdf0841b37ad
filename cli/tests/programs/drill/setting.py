"""What disasters strike: a cluster with its topics, its old records and its clients. Also compares it with the ledger."""

import hashlib
import json
import random
import time
from collections import Counter

from bookings import Bookings
from cluster import MIB, Cluster, Node, change, run, wait_while
from ledger import Ledger, Record, Stream
from readers import CommandReader, DurableReader, EventReader, GroupReader, Worker
from writers import Client, HttpWriter, KafkaWriter

PAID = [Stream("orders/paid"), Stream("orders/paid~1")]
# On a full disk, its retention must go on for longer than the reserve of a small segment lasts.
CLICKS = Stream("orders/clicks", keep_for_seconds=75)
STATE = Stream("orders/state", keeps_last_per_key=True)
EVENTS = Stream("audit/events", log=2)
STREAMS = [*PAID, CLICKS, STATE, EVENTS]
MAILS = "audit/mails"
ARCHIVES = ("archive", "audit/archive")


class Archive:
    """A stream of old orders that fills the disks. They pack to about a quarter."""

    def __init__(self, stream: str, chance: random.Random) -> None:
        self.stream = stream
        self.chance = chance
        self.digest = hashlib.sha256()
        self.size = 0

    def grow(self, size: int) -> None:
        def order() -> str:
            items = [{"sku": self.chance.randbytes(24).hex(), "warehouse": "north", "gift": False} for _ in range(40)]
            return json.dumps({"state": "paid", "items": items}) + "\n"

        lines = "".join(order() for _ in range(size // len(order())))
        run("cairnlog", "append", "--stream", self.stream, "--create", lines=lines)
        self.digest.update(lines.encode())
        self.size += len(lines)

    def check(self, node: Node) -> None:
        lines = run("cairnlog", "read", "--server", node.address, "--stream", self.stream)
        assert hashlib.sha256(lines.encode()).digest() == self.digest.digest(), f"{self.stream} differs at {node.address}"


class Setting:
    def __init__(self, seed: int, cluster: Cluster, used_share: float) -> None:
        self.chance = random.Random(seed)
        self.cluster = cluster
        self.ledger = Ledger()
        # For a stream, the streams into which its records were restored.
        self.copies: dict[str, list[str]] = {stream.name: [] for stream in STREAMS}
        # The time from which the backup cannot be current.
        self.backup_hindered_at: float | None = None
        self.archives = [Archive(stream, random.Random(seed)) for stream in ARCHIVES]
        self.set_up_cluster()
        self.bookings = Bookings(self.cluster)

        ledger = self.ledger
        self.payer = KafkaWriter(cluster, ledger, "orders.paid", len(PAID))
        self.auditor = HttpWriter(cluster, ledger, EVENTS.name)
        self.producers = [
            self.payer,
            KafkaWriter(cluster, ledger, "orders.clicks"),
            KafkaWriter(cluster, ledger, "orders.state", has_keys=True),
        ]
        self.group = GroupReader(cluster, "orders.paid")
        self.readers = [
            self.group,
            CommandReader(cluster, PAID[0].name),
            CommandReader(cluster, EVENTS.name),
            EventReader(cluster, PAID[0].name),
            EventReader(cluster, EVENTS.name),
            DurableReader(cluster, EVENTS.name),
        ]
        self.clients: list[Client] = [*self.producers, self.auditor, *self.readers, Worker(EVENTS.name, MAILS)]
        for client in self.clients:
            client.start()
        self.started_at = time.time()
        self.fill_disks(used_share)

    def set_up_cluster(self) -> None:
        for node in self.cluster.nodes:
            self.cluster.start(node)
        wait_while(lambda: self.cluster.why_not_ready(log_count=1))
        run("cairnlog", "log", "add", "--prefix", "audit/", "--confirm", 2)
        wait_while(self.cluster.why_not_ready)
        change("topic", "create", "orders.paid", "--partitions", len(PAID))
        change("topic", "create", "orders.clicks", "--keep-for", f"{CLICKS.keep_for_seconds}s")
        change("topic", "create", "orders.state", "--set", "cleanup.policy=compact")
        change("stream", "set", STATE.name, "--key-lag", 0)
        change("stream", "create", EVENTS.name)

    def fill_disks(self, used_share: float) -> None:
        disks = [node.disk for node in self.cluster.nodes]
        while (lacking := used_share - min(disk.used_share() for disk in disks)) > 0:
            # Each step fits before it is packed.
            size = max(MIB, int(min(lacking, 0.15) * disks[0].size_mib * MIB))
            for archive in self.archives:
                archive.grow(size)
            self.cluster.wait_for_packing()
        self.cluster.wait_for_backup()

    def restart_kafka_clients(self) -> None:
        self.group.restart()
        for producer in self.producers:
            producer.restart()

    def wait_for_writers(self, count: int = 1) -> None:
        """Waits until each stream has `count` new records."""
        began = time.time()

        def new_records(stream: Stream) -> int:
            return sum(entry.sent_at > began for entry in self.ledger.acknowledged(stream.name))

        wait_while(lambda: [f"{stream.name} gets no records" for stream in STREAMS if new_records(stream) < count])

    def wait_for_readers(self) -> None:
        """Waits until each reader has the newest record of its stream."""
        newest = {reader: self.ledger.acknowledged(reader.stream)[-1].record.name for reader in self.readers}
        wait_while(lambda: [f"{reader.name} lacks {name}" for reader, name in newest.items() if name not in reader.seen])

    def check(self, node: Node, *, may_readers_fail: bool) -> int:
        """Returns the number of records that were lost since the last check. Reads the old records at `node`."""
        lost = 0
        for stream in STREAMS:
            entries = self.ledger.acknowledged(stream.name)
            read = self.cluster.read_expiring if stream.keep_for_seconds else self.cluster.read
            readable = read(stream.name)
            self.check_readers(stream, readable)
            for copy in self.copies[stream.name]:
                readable |= self.cluster.read(copy)
            lost += self.ledger.check(stream, entries, readable)
        self.ledger.reports.clear()
        for archive in self.archives:
            archive.check(node)
        self.check_worker()
        for reader in self.readers:
            assert may_readers_fail or not reader.errors, f"no disaster explains the errors of {reader.name}: {reader.errors}"
            reader.errors.clear()
        return lost

    def check_readers(self, stream: Stream, readable: set[Record]) -> None:
        readers = [reader for reader in self.readers if reader.stream in (stream.name, stream.name.removesuffix("~1"))]
        readers = [reader for reader in readers if reader.stream == stream.name or reader is self.group]

        def skipped() -> str:
            for reader in readers:
                if offsets := sorted(record.offset for record in readable if record.name not in reader.seen):
                    return f"{reader.name} has skipped {len(offsets)} records of {stream.name}, from offset {offsets[0]} on"
            return ""

        wait_while(skipped, 60)

    def check_worker(self) -> None:
        events = {record.name for record in self.cluster.read(EVENTS.name)}

        def obstacle() -> str:
            mails = Counter(record.name for record in self.cluster.read(MAILS))
            assert all(count == 1 for count in mails.values()), f"the worker has repeated {mails.most_common(1)}"
            skipped = events - mails.keys()
            return f"the worker has skipped {sorted(skipped)}" if skipped else ""

        wait_while(obstacle, 90)
