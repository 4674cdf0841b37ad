"""Times the replacement of a node and the recovery of a cluster, behind a small past and behind a large one."""

import contextlib
import json
import time
from dataclasses import dataclass

from beside_kafka import peak_mib
from nodes import NODES, wait_until
from soak import store
from soak.cluster import file_bytes, leader_among, statuses
from soak.sampling import MIB

from . import past
from .cluster import Goal, Setup, Tiered, announce, judge_records, read_all

REPLACEMENT_SECONDS_MAX = 60
RECOVERY_SECONDS_MAX = 90
GROWTH_MAX = 1.2
PATIENCE_SECONDS = 1800


@dataclass(frozen=True)
class Cost:
    seconds: float
    disk_mib: float
    peak_mib: float


@dataclass(frozen=True)
class Result:
    replacement: Cost
    recovery: Cost
    records: Goal


def backup_has_all_records() -> bool:
    leader = leader_among(statuses())
    return leader is not None and leader["backup"]["end_lsn"] == leader["end_lsn"]


def start_behind(cluster: Tiered, generated: past.Past) -> None:
    generated.write_seed(cluster.folder / "seed")
    cluster.run_program("restore", "--from", str(cluster.folder / "seed"), "--dir", str(cluster.directory(1)), "--node-id", "1")
    cluster.start_all()
    wait_until("all nodes are voters", lambda: [status["members"] for status in statuses().values()] == [NODES] * len(NODES))


def add_past(bucket: past.Bucket, generated: past.Past) -> None:
    """The first full verification must have ended, or it would read the past."""

    def is_verified() -> bool:
        stored = bucket.read("verification.json")
        return stored is not None and json.loads(stored[1]).get("verified_ms") is not None

    wait_until("the backup has all records", backup_has_all_records)
    wait_until("the backup is verified", is_verified)
    bucket.add_past(generated)


def wait_until_serving(cluster: Tiered, node: int) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (cluster.is_ready(node) and cluster.has_caught_up(node, lambda: True)):
        cluster.require_running()
        if time.monotonic() > deadline:
            raise TimeoutError(f"node {node} does not serve after {PATIENCE_SECONDS} s")
        time.sleep(0.2)


def replace_a_follower(cluster: Tiered, settle_seconds: int) -> Cost:
    node = next(node for node, status in statuses().items() if status["role"] == "follower")
    started = time.monotonic()
    cluster.replace(node)
    wait_until_serving(cluster, node)
    seconds = time.monotonic() - started
    time.sleep(settle_seconds)
    return Cost(seconds, file_bytes(cluster.directory(node)) / MIB, cluster.peak_mib(node))


def run_recover(cluster: Tiered) -> float:
    """Returns the peak memory of the command, in MiB."""
    cluster.spawn("recover", [cluster.program, "recover", "--config", str(cluster.settings_file(1)), "--confirm"])
    process, peak = cluster.processes["recover"], 0.0
    while process.poll() is None:
        # The status of a process that has just exited has no memory.
        with contextlib.suppress(IndexError):
            peak = peak_mib(process.pid)
        time.sleep(0.05)
    if process.returncode:
        cluster.require_running()
    del cluster.processes["recover"]
    return peak


def recover(cluster: Tiered, settle_seconds: int) -> Cost:
    wait_until("the backup has all records", backup_has_all_records)
    for node in NODES:
        cluster.kill(node)
        cluster.directory(node).rename(cluster.folder / f"lost-{node}")
    started = time.monotonic()
    command_mib = run_recover(cluster)
    for node in NODES:
        cluster.start(node)
    for node in NODES:
        wait_until_serving(cluster, node)
    cluster.insist("append", "--stream", "recovered", "--create", lines="it serves\n")
    seconds = time.monotonic() - started
    time.sleep(settle_seconds)
    disk_bytes = max(file_bytes(cluster.directory(node)) for node in NODES)
    return Cost(seconds, disk_bytes / MIB, max(command_mib, *map(cluster.peak_mib, NODES)))


def measure(setup: Setup, gigabytes: int, settle_seconds: int) -> Result:
    announce(f"generating the pages of {gigabytes:,} GB")
    generated = past.Past(gigabytes)
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(setup.temporary_folder())
        (folder / "store").mkdir()
        bucket = past.Bucket(folder / "store")
        stack.callback(stack.enter_context(past.serve(bucket)).shutdown)
        cluster = Tiered(setup, folder, f"age-{gigabytes}", past.URL, store.VARIABLES)
        stack.callback(cluster.close)
        start_behind(cluster, generated)
        with cluster.client("SideLoad", "1g") as side:
            cluster.create_topic(side)
        add_past(bucket, generated)
        cluster.tier()

        announce("writing the real records")
        with cluster.client("LiveLoad", "1g") as live:
            cluster.start_load(live)
            live.ask("finish")
        wait_until("the backup has all records", backup_has_all_records)
        time.sleep(settle_seconds)
        announce("replacing a follower")
        replacement = replace_a_follower(cluster, settle_seconds)
        announce("recovering the cluster")
        recovery = recover(cluster, settle_seconds)
        announce("reading every record")
        with cluster.client("SideLoad", "1g") as side:
            counts = read_all(setup, side, cold_records=0)
        records = judge_records(f"Behind {gigabytes:,} GB, Java reads every real record after the recovery.", setup, counts)
        return Result(replacement, recovery, records)


def judge(what: str, small: Cost, large: Cost, seconds_max: int) -> list[Goal]:
    def growth(name: str, small_mib: float, large_mib: float) -> Goal:
        text = f"Its {name} stays within {GROWTH_MAX} times that behind the small past."
        return Goal(text, f"{large_mib:,.0f} MiB and {small_mib:,.0f} MiB", large_mib <= GROWTH_MAX * small_mib)

    return [
        Goal(f"Behind the large past, {what} serves within {seconds_max} s.", f"{large.seconds:.1f} s", large.seconds <= seconds_max),
        growth("disk", small.disk_mib, large.disk_mib),
        growth("peak memory", small.peak_mib, large.peak_mib),
    ]


def run(setup: Setup, past_gigabytes: list[int], settle_seconds: int) -> list[Goal]:
    print("| past | case | serves after | disk | peak memory |\n| ---: | --- | ---: | ---: | ---: |")
    results = []
    for gigabytes in past_gigabytes:
        results.append(result := measure(setup, gigabytes, settle_seconds))
        for case, cost in {"replaced node": result.replacement, "recovered cluster": result.recovery}.items():
            print(f"| {gigabytes:,} GB | {case} | {cost.seconds:.1f} s | {cost.disk_mib:,.0f} MiB | {cost.peak_mib:,.0f} MiB |", flush=True)
    small, large = results
    return [
        *judge("a replaced node", small.replacement, large.replacement, REPLACEMENT_SECONDS_MAX),
        *judge("a recovered cluster", small.recovery, large.recovery, RECOVERY_SECONDS_MAX),
        small.records,
        large.records,
    ]
