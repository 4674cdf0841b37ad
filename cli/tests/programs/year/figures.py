"""What the servers use in a month, and how much that may grow."""

import math
import time
from dataclasses import dataclass
from statistics import linear_regression, mean, median

from client import Client
from load import Load
from servers import MIB, Node

GROWTH_MAX = 1.2
COMPACTED_SEGMENT_BYTES = 44 << 10


@dataclass
class Usage:
    """Of one node in one month."""

    # The means of the days.
    disk_bytes: float
    compacted_segments: float
    # The mean of the highest quarter of the days, because each restart empties the caches.
    memory_bytes: float
    # Includes the background work.
    cpu_seconds_per_append: float


@dataclass
class Replay:
    """What one node needs to send the whole compacted topic."""

    records: float
    cpu_seconds: float
    # That time divided by the client's, whose work does not depend on the log's age. The speed of a shared machine drifts.
    cpu_ratio: float


def measure_replay(node: Node, load: Load) -> Replay:
    before = node.serving_seconds()
    client_before = time.thread_time()
    records = load.compacted.replay(Client([node]))
    client_seconds = time.thread_time() - client_before
    seconds = sum(after - before.get(thread, 0) for thread, after in node.serving_seconds().items())
    return Replay(records, seconds, seconds / client_seconds)


def median_replay(replays: list[Replay]) -> Replay:
    return Replay(
        records=median(one.records for one in replays),
        cpu_seconds=median(one.cpu_seconds for one in replays),
        cpu_ratio=median(one.cpu_ratio for one in replays),
    )


@dataclass
class Month:
    nodes: list[Usage]
    live_bytes: int
    backup_bytes: int
    replay: Replay

    def __str__(self) -> str:
        disk = " ".join(f"{node.disk_bytes / MIB:.0f}" for node in self.nodes)
        memory = " ".join(f"{node.memory_bytes / MIB:.0f}" for node in self.nodes)
        cpu = " ".join(f"{node.cpu_seconds_per_append * 1000:.2f}" for node in self.nodes)
        return (
            f"disk {disk} MiB, memory {memory} MiB, CPU {cpu} ms per append, "
            f"live {self.live_bytes / MIB:.0f} MiB, backup {self.backup_bytes / MIB:.0f} MiB, "
            f"replay {self.replay.records:.0f} records in {self.replay.cpu_seconds * 1000:.1f} ms "
            f"({self.replay.cpu_ratio:.2f} of the client's time)"
        )


class Meter:
    """Measures one node for one month."""

    def __init__(self, node: Node, load: Load) -> None:
        self.node = node
        self.load = load
        self.first_cpu_seconds = node.cpu_seconds()
        self.first_appends = load.appends
        self.disk: list[int] = []
        self.memory: list[int] = []
        self.compacted: list[int] = []

    def sample(self) -> None:
        self.disk.append(self.node.disk_bytes())
        self.memory.append(self.node.memory_bytes())
        # Also counts the few segments that are only compressed, in each month alike.
        self.compacted.append(self.node.status()["archive"]["packed"])

    def usage(self) -> Usage:
        cpu_seconds = self.node.cpu_seconds() - self.first_cpu_seconds
        return Usage(
            disk_bytes=mean(self.disk),
            compacted_segments=mean(self.compacted),
            memory_bytes=mean(sorted(self.memory)[len(self.memory) * 3 // 4 :]),
            cpu_seconds_per_append=cpu_seconds / (self.load.appends - self.first_appends),
        )


def disk_growth(early: Month, late: Month) -> dict[str, float]:
    """The factors, apart from the further live records and compacted segments."""
    factors = {}
    for number, (before, after) in enumerate(zip(early.nodes, late.nodes, strict=True), start=1):
        needed = late.live_bytes - early.live_bytes
        needed += int((after.compacted_segments - before.compacted_segments) * COMPACTED_SEGMENT_BYTES)
        factors[f"disk {number}"] = (after.disk_bytes - needed) / before.disk_bytes
    if early.backup_bytes:
        factors["backup"] = late.backup_bytes / early.backup_bytes
    return factors


def trend_growth(values: list[float]) -> float:
    """The factor from the first month to the last, on the straight line that fits all months best."""
    line = linear_regression(range(len(values)), values)
    first = line.intercept
    last = first + line.slope * (len(values) - 1)
    if first <= 0:
        # A steep rise in the last months has tilted the line. A negative factor would pass the check.
        return math.inf
    return last / first


def process_growth(months: list[Month]) -> dict[str, float]:
    """A leader needs more than a follower, and the roles change. So these factors are those of the cluster.

    Memory and CPU time vary by a tenth from one month to the next, so two single months cannot show their growth.
    """
    memory = [max(node.memory_bytes for node in month.nodes) for month in months]
    cpu = [sum(node.cpu_seconds_per_append for node in month.nodes) for month in months]
    early, late = months[0].replay, months[-1].replay
    return {
        "memory": trend_growth(memory),
        "CPU": trend_growth(cpu),
        "records of a replay": late.records / early.records,
        "CPU of a replay": late.cpu_ratio / early.cpu_ratio,
    }


def check_growth(factors: dict[str, float]) -> None:
    print("growth since month 2:", ", ".join(f"{name} {factor:.2f}" for name, factor in factors.items()))
    excessive = [name for name, factor in factors.items() if factor > GROWTH_MAX]
    assert not excessive, f"more than {GROWTH_MAX} times that of month 2: {excessive}"
