#!/usr/bin/env python3
"""Counts what one append at `quorum` costs each of three nodes, and prints its timeline.

The load is `cairnlog bench --stream`, with 100 B and one append in flight. The counts include
the timers and the background work during the load. Needs root, perf, valgrind and a C compiler.
"""

import argparse
import contextlib
import http.client
import itertools
import json
import os
import re
import subprocess
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

NODES = [1, 2, 3]
SERVERS = ",".join(f"127.0.0.1:2741{node}" for node in NODES)
ROLES = ["leader", "follower 1", "follower 2", "client"]
RECORD_BYTES = 100
# Ethernet, IP and UDP.
PACKET_HEADER_BYTES = 42
READY_SECONDS_MAX = 60
# A row is left out if all its counts for an append are below this.
COUNT_MIN = 0.02

CALL = "raw_syscalls:sys_enter"
RETURN = "raw_syscalls:sys_exit"
SWITCH = "sched:sched_switch"
PACKET = "net:net_dev_start_xmit"
DIRECT_IO = "iomap:iomap_dio_rw_begin"
SUBMISSION = "io_uring:io_uring_submit_req"
KINDS = [CALL, RETURN, SWITCH, PACKET, DIRECT_IO, SUBMISSION]
EVENT = re.compile(r"\s*(.+?)\s+(\d+)/\d+\s+([\d.]+):\s+(\w+:\w+):\s*(.*)")
ALLOCATION = re.compile(
    r"^cfn=(?:malloc|calloc|realloc|posix_memalign)\ncalls=(\d+)", re.MULTILINE
)

# For each row, the count of each role.
Counts = defaultdict[str, Counter[str]]


def output_of(command: list[str], text: str = "") -> str:
    result = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise SystemExit(f"{' '.join(command)} failed: {result.stderr}")
    return result.stdout


def status_of(node: int) -> Any:
    connection = http.client.HTTPConnection(f"127.0.0.1:2749{node}", timeout=READY_SECONDS_MAX)
    with contextlib.closing(connection):
        connection.request("GET", "/status")
        return json.load(connection.getresponse())


def wait_for_leader(processes: dict[int, subprocess.Popen[bytes]], folder: Path) -> int:
    """Returns the leader when both followers are connected."""
    deadline = time.monotonic() + READY_SECONDS_MAX
    while time.monotonic() < deadline:
        time.sleep(0.2)
        for node, process in processes.items():
            if process.poll() is not None:
                raise SystemExit((folder / f"node-{node}.err").read_text())
        for node in NODES:
            with contextlib.suppress(OSError):
                status = status_of(node)
                connected = sum(one["connected"] for one in status.get("followers") or [])
                if status.get("ready") and connected == len(NODES) - 1:
                    return node
    raise SystemExit(f"no node leads after {READY_SECONDS_MAX} s")


@dataclass
class Cluster:
    program: str
    folder: Path
    leader: int
    # The role of each process id.
    roles: dict[int, str]

    def load(self, seconds: float) -> list[str]:
        command = [self.program, "bench", "--server", SERVERS, "--stream", "counts"]
        command += ["--tls-dir", f"{self.folder}/tls/client", "--seconds", str(seconds)]
        return [*command, "--record-bytes", str(RECORD_BYTES)]

    def records(self) -> int:
        return int(status_of(self.leader)["durable_lsn"])


@contextlib.contextmanager
def running_cluster(
    program: str, parent: Path, wrapper: list[str], flags: list[str]
) -> Iterator[Cluster]:
    with contextlib.ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir=parent)))
        output_of([program, "cert", "create", "--nodes", "3", "--out", f"{folder}/tls"])
        processes = {}
        for node in NODES:
            command = [*wrapper, program, "serve", *flags, "--node-id", str(node)]
            command += ["--dir", f"log-{node}", "--tls-dir", f"tls/node-{node}"]
            command += ["--http", f"127.0.0.1:2749{node}"]
            command += [f"--peer={peer}=127.0.0.1:2741{peer}" for peer in NODES]
            with open(folder / f"node-{node}.err", "wb") as errors:
                process = subprocess.Popen(command, stderr=errors, cwd=folder)
            processes[node] = cleanup.enter_context(process)
            cleanup.callback(process.kill)
        leader = wait_for_leader(processes, folder)
        ordered = sorted(NODES, key=lambda node: node != leader)
        roles = {processes[node].pid: ROLES[place] for place, node in enumerate(ordered)}
        cluster = Cluster(program, folder, leader, roles)
        # Creates the stream, which does not count.
        output_of(cluster.load(0.5))
        yield cluster


@dataclass
class Event:
    seconds: float
    role: str
    thread: str
    kind: str
    # The name of a system call, or the fields of another event.
    text: str

    def number(self, field: str) -> int:
        found = re.search(rf"\b{field}[= ](\w+)", self.text)
        if not found:
            raise SystemExit(f"{self.kind} has no {field}: {self.text}")
        return int(found[1], 0)

    def payload_bytes(self) -> int:
        return self.number("len") - PACKET_HEADER_BYTES

    def is_sleep(self) -> bool:
        return self.kind == SWITCH and "prev_state=R" not in self.text

    def is_sync(self) -> bool:
        if self.kind == DIRECT_IO:
            return "DSYNC" in self.text
        if self.kind == SUBMISSION:
            return "FSYNC" in self.text
        return self.kind == CALL and self.text in ("fsync", "fdatasync")


def record_events(cluster: Cluster, seconds: float) -> dict[int, str]:
    """Traces a load into `perf.data`. Returns the roles of the traced processes."""
    # The client waits for a line, and perf's command prints it when the trace has started.
    waiting = ["sh", "-c", 'read line && exec "$@"', "sh", *cluster.load(seconds)]
    with subprocess.Popen(waiting, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        roles = cluster.roles | {client.pid: "client"}
        perf = ["perf", "record", "--no-buildid", "--no-bpf-event", "--mmap-pages=32M"]
        perf += ["--output", f"{cluster.folder}/perf.data", "--pid", ",".join(map(str, roles))]
        perf += [f"--event={kind}" for kind in KINDS]
        perf += ["--", "sh", "-c", "echo; cat >/dev/null"]
        subprocess.run(perf, stdin=client.stdout, stdout=client.stdin, check=True)
    if client.returncode != 0:
        raise SystemExit("the load failed")
    return roles


def read_events(folder: Path, roles: dict[int, str]) -> list[Event]:
    macros = output_of(["cc", "-dM", "-E", "-"], "#include <sys/syscall.h>")
    calls = {number: name for name, number in re.findall(r"__NR_(\w+) (\d+)", macros)}
    script = ["perf", "script", "--input", f"{folder}/perf.data", "--show-lost-events"]
    lines = output_of([*script, "--fields", "trace:comm,pid,tid,time,event,trace"])
    if "PERF_RECORD_LOST" in lines:
        raise SystemExit("perf has lost events: use an idle machine, or fewer --seconds")
    events = []
    for found in filter(None, map(EVENT.match, lines.splitlines())):
        thread, process_id, seconds, kind, text = found.groups()
        if kind in (CALL, RETURN):
            number = text.split()[1]
            text = calls.get(number, number)
        events.append(Event(float(seconds), roles[int(process_id)], thread, kind, text))
    return events


def count_events(events: list[Event]) -> Counts:
    counts: Counts = defaultdict(Counter)
    for event in events:
        if event.kind == CALL:
            counts["system calls"][event.role] += 1
            counts[f"system calls: `{event.text}`"][event.role] += 1
        if event.kind == PACKET:
            counts["packets sent"][event.role] += max(1, event.number("gso_segs"))
            counts["packets sent: bytes"][event.role] += event.payload_bytes()
        # Each sleep ends with a wake-up, which an interrupt may cause outside of the trace.
        if event.is_sleep():
            counts["wake-ups"][event.role] += 1
            counts[f"wake-ups: `{event.thread}`"][event.role] += 1
        if event.is_sync():
            counts["syncs and durable writes"][event.role] += 1
    return counts


def device_flushes(folder: Path) -> int:
    """The FLUSH commands of the whole disk, for which the kernel merges concurrent syncs."""
    number = folder.stat().st_dev
    device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
    if (device / "partition").exists():
        device = device.parent
    return int((device / "stat").read_text().split()[15])


def print_counts(counts: Counts, appends: int, roles: list[str]) -> None:
    print(f"| for each of {appends} appends | {' | '.join(roles)} |")
    print("| --- |" + " ---: |" * len(roles))
    for row, totals in sorted(counts.items()):
        means = [totals[role] / appends for role in roles]
        if max(means) >= COUNT_MIN:
            cells = [f"{mean:,.2f}" if mean < 100 else f"{mean:,.0f}" for mean in means]
            print(f"| {row} | {' | '.join(cells)} |")
    print()


def print_timeline(events: list[Event], percentile: float) -> None:
    """Prints the events from one request of the client to its next one."""
    requests = [
        event.seconds
        for event in events
        if event.role == "client" and event.kind == PACKET and event.payload_bytes() > RECORD_BYTES
    ]
    spans = sorted(itertools.pairwise(requests), key=lambda span: span[1] - span[0])
    start, end = spans[round((len(spans) - 1) * percentile / 100)]
    print(f"The append at p{percentile:g}, in µs:\n\n```text")
    sleeping = set()
    for event in events:
        thread = (event.role, event.thread)
        if event.is_sleep():
            sleeping.add(thread)
            continue
        if event.kind == RETURN and thread in sleeping:
            sleeping.remove(thread)
            action = f"wakes in {event.text}"
        elif event.kind == CALL:
            action = event.text
        elif event.kind == PACKET:
            action = f"  packet of {event.payload_bytes()} B"
        elif event.kind == DIRECT_IO:
            name = "durable write" if event.is_sync() else "direct I/O"
            action = f"  {name} of {event.number('length')} B"
        elif event.is_sync():
            action = "  sync"
        else:
            continue
        if start <= event.seconds <= end:
            microseconds = (event.seconds - start) * 1e6
            print(f"{microseconds:6.0f}  {event.role:<11} {event.thread:<16} {action}")
    print("```\n")


def trace(program: str, parent: Path, seconds: float, percentile: float) -> None:
    with running_cluster(program, parent, [], []) as cluster:
        records_before = cluster.records()
        flushes_before = device_flushes(parent)
        roles = record_events(cluster, seconds)
        flushes = device_flushes(parent) - flushes_before
        appends = cluster.records() - records_before
        if status_of(cluster.leader)["role"] != "leader":
            raise SystemExit("the leader has changed: use an idle machine")
        events = read_events(cluster.folder, roles)
    print_counts(count_events(events), appends, ROLES)
    print(f"Flushes of the whole device for each append: {flushes / appends:.2f}\n")
    print_timeline(events, percentile)


def count_instructions(program: str, parent: Path, seconds: float) -> None:
    wrapper = ["valgrind", "--tool=callgrind", "--compress-strings=no", "--vgdb-prefix=vgdb"]
    # Nodes under valgrind are too slow for elections, and a wait for io_uring stops all threads.
    flags = ["--coordination", "manual", "--backend", "blocking"]
    counts: Counts = defaultdict(Counter)
    with running_cluster(program, parent, wrapper, flags) as cluster:
        vgdb = ["vgdb", f"--vgdb-prefix={cluster.folder}/vgdb"]
        records_before = cluster.records()
        for process_id in cluster.roles:
            output_of([*vgdb, f"--pid={process_id}", "zero"])
        output_of(cluster.load(seconds))
        for process_id, role in cluster.roles.items():
            output_of([*vgdb, f"--pid={process_id}", "dump"])
            profile = (cluster.folder / f"callgrind.out.{process_id}.1").read_text()
            counts["instructions in user space"][role] = int(profile.rpartition("totals:")[2])
            counts["allocations"][role] = sum(map(int, ALLOCATION.findall(profile)))
        print_counts(counts, cluster.records() - records_before, list(cluster.roles.values()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="path of an optimized build of cairnlog")
    parser.add_argument("dir", type=Path, help="an existing directory on ext4 or XFS")
    parser.add_argument("--seconds", type=float, default=3, help="duration of each load")
    parser.add_argument("--only", choices=["trace", "instructions"], help="run one of the loads")
    parser.add_argument(
        "--percentile", type=float, default=50, help="selects the append of the timeline"
    )
    arguments = parser.parse_args()
    if not 0 <= arguments.percentile <= 100:
        parser.error("--percentile must be from 0 to 100")
    program = str(arguments.program.resolve())
    parent = arguments.dir.resolve()
    if arguments.only != "instructions":
        trace(program, parent, arguments.seconds, arguments.percentile)
    if arguments.only != "trace":
        count_instructions(program, parent, arguments.seconds)


if __name__ == "__main__":
    main()
