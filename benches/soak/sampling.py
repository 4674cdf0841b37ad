"""Measures the servers and the clients at regular times."""

import json
import os
import threading
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

from beside_kafka import Client, memory_mib, peak_mib
from nodes import NODES, cpu_seconds

from .cluster import Cluster, Kafka, file_bytes
from .samples import Writer

PERIOD_SECONDS = 2
# Kafka has 3,300 directories, whose walk takes CPU time from it.
KAFKA_DISK_PERIOD_SECONDS = 10
DISK_BYTES_MAX = 30e9
MIB = 1 << 20
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


class SharedClient:
    """A JVM that gets commands from several threads."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.lock = threading.Lock()

    def ask(self, command: str, **arguments: object) -> dict[str, Any]:
        with self.lock:
            response: dict[str, Any] = json.loads(self.client.request(command, **arguments))
        return response


def idle_seconds() -> float:
    """Of all cores together, with the waits for the disk."""
    fields = Path("/proc/stat").read_text().split()
    return (int(fields[4]) + int(fields[5])) / TICKS_PER_SECOND


class Sampler:
    """Its clock begins when it is created."""

    def __init__(self, cluster: Cluster, live: SharedClient, side: SharedClient, writer: Writer) -> None:
        self.cluster, self.live, self.side, self.writer = cluster, live, side, writer
        self.started = time.monotonic()
        # By figure and process id, so that the time of a killed server still counts.
        self.cpu: dict[str, dict[int, float]] = defaultdict(dict)
        self.disk_due = 0.0

    def now(self) -> float:
        return time.monotonic() - self.started

    def run_until(self, stop: threading.Event) -> None:
        self.sample()
        while not stop.wait(PERIOD_SECONDS - self.now() % PERIOD_SECONDS):
            self.sample()

    def sample(self) -> None:
        self.cluster.require_running()
        live, at = self.live.ask("sample"), self.now()
        figures = {name: live["counts"][name] for name in ("acknowledged", "delivered")}
        figures |= self.processes() | self.side.ask("sample") | self.disks()
        backlogs, problems = self.cluster.backlogs()
        rounded = {name: round(value, 3) for name, value in (figures | backlogs).items()}
        self.writer.write("sample", at=round(at, 3), figures=rounded, problems=problems, delays=live["delays"])
        if figures.get("all_files_mib", 0) * MIB > DISK_BYTES_MAX:
            raise RuntimeError(f"the files exceed {DISK_BYTES_MAX / 1e9:.0f} GB")

    def processes(self) -> dict[str, float]:
        figures = {"cpu_idle": idle_seconds()}
        for client in (self.live, self.side):
            self.cpu["cpu_clients"][client.client.process.pid] = cpu_seconds(client.client.process.pid)
        self.cpu["cpu_others"][os.getpid()] = cpu_seconds(os.getpid())
        with self.cluster.lock:
            process_ids = {name: process.pid for name, process in self.cluster.processes.items()}
            if store := process_ids.pop("store", None):
                self.cpu["cpu_others"][store] = cpu_seconds(store)
            self.cpu["cpu_servers"].update({process_id: cpu_seconds(process_id) for process_id in process_ids.values()})
            memory = {f"memory_mib_{name}": memory_mib(process_id, "VmRSS") for name, process_id in process_ids.items()}
            figures |= memory | {"memory_mib": max(memory.values()), "peak_mib": max(map(peak_mib, process_ids.values()))}
        return figures | {name: sum(seconds.values()) for name, seconds in self.cpu.items()}

    def disks(self) -> dict[str, float]:
        if self.now() < self.disk_due:
            return {}
        if isinstance(self.cluster, Kafka):
            self.disk_due = self.now() + KAFKA_DISK_PERIOD_SECONDS - PERIOD_SECONDS / 2
        mib = {folder: file_bytes(folder) / MIB for folder in self.cluster.folder.iterdir() if folder.is_dir()}
        figures = {"all_files_mib": sum(mib.values())}
        figures["disk_mib"] = max(mib.get(self.cluster.directory(node), 0) for node in NODES)
        if self.cluster.folder / "store" in mib:
            figures["store_mib"] = mib[self.cluster.folder / "store"]
        return figures
