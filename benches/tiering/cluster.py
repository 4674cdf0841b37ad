"""What both benchmarks share: the tiered cluster, its clients, and the check of all records."""

import contextlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from beside_kafka import peak_mib, running_client
from nodes import NODES, SERVERS, WAIT_SECONDS_MAX
from soak.cluster import Cairnlog, statuses
from soak.forms import Form
from soak.phases import LIVE_PARTITIONS, LIVE_TOPIC
from soak.sampling import SharedClient

RECORD_BYTES = 1024
DAY_SECONDS = 86_400
# The disk of a node has this share of the records.
DISK_SHARE = 1 / 5


@dataclass(frozen=True)
class Setup:
    program: str
    parent: Path
    output: Path
    jars: Path
    rate: int
    seconds: int
    segment_mib: int

    def records(self) -> int:
        return self.rate * self.seconds

    def form(self) -> Form:
        """No record expires, and the backup keeps every restore point."""
        return Form([self.seconds], retention=365 * DAY_SECONDS, undo_window=DAY_SECONDS, backup_period=365 * DAY_SECONDS)

    @contextlib.contextmanager
    def temporary_folder(self) -> Iterator[Path]:
        with tempfile.TemporaryDirectory(dir=self.parent, prefix="tiering-") as folder:
            yield Path(folder)


@dataclass(frozen=True)
class Goal:
    text: str
    measured: str
    is_met: bool


def print_goals(goals: list[Goal]) -> bool:
    """Returns whether all are met."""
    print("\n| goal | measured | met |\n| --- | --- | --- |")
    for goal in goals:
        print(f"| {goal.text} | {goal.measured} | {'yes' if goal.is_met else '**no**'} |")
    return all(goal.is_met for goal in goals)


def announce(step: str) -> None:
    print(time.strftime("%H:%M:%S"), step, file=sys.stderr)


class Tiered(Cairnlog):
    def __init__(self, setup: Setup, folder: Path, name: str, url: str, variables: dict[str, str]) -> None:
        """The variables lead to a store on loopback, which the caller runs."""
        super().__init__(setup.program, folder, setup.output / name, setup.form())
        self.setup, self.url = setup, url
        self.environment.update(variables)
        self.disk_bytes: int | None = None

    def start_store(self) -> None:
        """It runs already."""

    def settings(self, node: int) -> dict[str, object]:
        settings = super().settings(node)
        del settings["undo_seconds"]
        # Compressed, all records would fit on a fifth of the disk.
        settings.update(backup_to=self.url, pack="off", segment_bytes=f"{self.setup.segment_mib}MiB")
        if self.disk_bytes:
            settings["retain_disk_bytes"] = self.disk_bytes
        return settings

    @contextlib.contextmanager
    def client(self, name: str, heap: str) -> Iterator[SharedClient]:
        (self.folder / name).mkdir(exist_ok=True)
        with running_client(f"soak/{name}", self.folder / name, self.setup.jars, heap, self.client_arguments) as client:
            yield SharedClient(client)

    def insist(self, *arguments: str, lines: str = "") -> None:
        """Repeats a command for the servers until it succeeds."""
        command = [self.program, *arguments, "--server", SERVERS, "--tls-dir", f"{self.folder}/tls/client"]
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while (ended := subprocess.run(command, env=self.environment, input=lines, capture_output=True, text=True, check=False)).returncode:
            self.require_running()
            if time.monotonic() > deadline:
                raise RuntimeError(f"`cairnlog {' '.join(arguments)}` fails: {ended.stdout}{ended.stderr}")
            time.sleep(0.5)

    def create_topic(self, side: SharedClient) -> None:
        side.ask("create", topic=LIVE_TOPIC, partitions=LIVE_PARTITIONS, settings=self.live_topic_settings())

    def tier(self) -> None:
        self.insist("log", "tier", "1", "--confirm")

    def start_load(self, live: SharedClient) -> None:
        live.ask("start", topic=LIVE_TOPIC, partitions=LIVE_PARTITIONS, rate=self.setup.rate, seconds=self.setup.seconds)

    def peak_mib(self, node: int) -> float:
        return peak_mib(self.processes[f"node-{node}"].pid)


def local_starts() -> list[int]:
    """The first LSN that each node has. Each record of the load has one LSN, and few others lie between them."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while len(known := statuses()) < len(NODES):
        if time.monotonic() > deadline:
            raise TimeoutError(f"only the nodes {list(known)} report their status")
        time.sleep(0.1)
    return [status["tiering"]["local_lsn"] for status in known.values()]


def read_all(setup: Setup, side: SharedClient, cold_records: int) -> dict[str, int]:
    """Returns the counts of WholeRead.java."""
    return side.ask("read-all", topic=LIVE_TOPIC, partitions=LIVE_PARTITIONS, records=setup.records(), cold=cold_records)


def judge_records(text: str, setup: Setup, counts: dict[str, int]) -> Goal:
    faults = {name: counts[name] for name in ("failed", "missing", "duplicated", "reordered", "altered", "misplaced") if counts.get(name)}
    measured = ", ".join([f"{counts['delivered']:,} of {setup.records():,}", *(f"{count:,} {name}" for name, count in faults.items())])
    return Goal(text, measured, counts["delivered"] == setup.records() and not faults)
