#!/usr/bin/env python3
"""The disaster drill: three servers with the manual's production set-up, on disks that are two thirds full after packing.

Writers and every kind of reader keep running. A seed selects disasters, also two at once, and each is remedied with the
commands of the manual, on the same disks. Afterwards each acknowledged record must be readable, unless a command has
reported a loss that the disaster explains, and no reader may have skipped a record. The drill prints the lost records
(RPO) and the time from the first step of the remedy until all nodes are ready, accept appends and have a current backup (RTO).
Each disaster also meets a committed, an aborted and an open transaction. After each remedy, `status --check` must pass.

Needs root and confluent-kafka, and runs in private namespaces. A failure leaves the events and the disks in TMPDIR.
"""

import argparse
import json
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path

from cluster import Cluster, run, wait_while
from disasters import SCENARIOS, NewHistory
from namespaces import enter_namespaces, run_in_namespaces
from setting import Setting


@dataclass(frozen=True)
class Outcome:
    disaster: str
    lost_records: int
    recovery_seconds: float


def survive(setting: Setting, scenario: str) -> Outcome:
    cluster = setting.cluster
    setting.bookings.prepare()
    disasters = []
    for kind in SCENARIOS[scenario]:
        disasters.append(kind(setting))
        disasters[-1].cause()

    began = time.monotonic()
    for disaster in sorted(disasters, key=lambda disaster: disaster.is_remedied_last):
        disaster.remedy()
    wait_while(cluster.why_not_ready)
    setting.wait_for_writers()
    cluster.wait_for_backup()
    recovery_seconds = time.monotonic() - began

    setting.backup_hindered_at = None
    for disaster in disasters:
        disaster.clean_up()
    setting.bookings.finish(has_new_history=any(isinstance(disaster, NewHistory) for disaster in disasters))
    may_readers_fail = any(disaster.invalidates_positions for disaster in disasters)
    lost_records = setting.check(disasters[-1].node, may_readers_fail=may_readers_fail)
    wait_while(cluster.why_at_risk)
    assert all(client.is_alive() for client in setting.clients), "a client has failed"
    return Outcome(" and ".join(disaster.name for disaster in disasters), lost_records, recovery_seconds)


def scenarios_of(seed: int, count: int) -> list[str]:
    """Consecutive seeds begin with different scenarios, so that a few seeds cover all."""
    names = list(SCENARIOS)
    return [names[seed % len(names)], *random.Random(seed).sample(names, count - 1)]


def drill(options: argparse.Namespace, seed: int) -> None:
    enter_namespaces()
    began = time.monotonic()
    setting = Setting(seed, Cluster(options.disk_mib, options.segment_bytes), options.used_share)
    outcomes = []
    try:
        for scenario in options.scenarios or scenarios_of(seed, options.count):
            used = " ".join(f"{node.disk.used_share():.0%}" for node in setting.cluster.nodes)
            print(f"seed {seed}, {time.monotonic() - began:.0f} s: {scenario}, on disks at {used}")
            outcomes.append(survive(setting, scenario))
            print(f"seed {seed}: {outcomes[-1].lost_records} records lost, recovered in {outcomes[-1].recovery_seconds:.1f} s")
        for node in setting.cluster.nodes:
            node.stop()
        for node in setting.cluster.nodes:
            run("cairnlog", "verify", "--dir", node.directory)
        run("cairnlog", "backup", "verify", "--from", setting.cluster.backup)
    finally:
        # A process that waits for a frozen file system cannot be killed.
        subprocess.run(["fsfreeze", "--unfreeze", setting.cluster.backup_disk.path], capture_output=True, check=False)
    Path("outcomes.json").write_text(json.dumps([asdict(outcome) for outcome in outcomes]))


def drill_in_namespaces(program: Path, seed: int) -> list[Outcome] | None:
    work = Path(tempfile.mkdtemp(prefix=f"cairnlog-drill-{seed}-"))
    if not run_in_namespaces(program, work, "--in-namespaces", str(seed)):
        print(f"\nSeed {seed} has failed. Its events and disks are in {work}")
        return None
    outcomes = [Outcome(**fields) for fields in json.loads((work / "outcomes.json").read_text())]
    shutil.rmtree(work)
    return outcomes


def print_table(outcomes: list[Outcome]) -> None:
    print("\n| disaster | runs | records lost (RPO): median, most | seconds to recover (RTO): median, most |")
    print("| --- | --- | --- | --- |")
    for disaster in sorted({outcome.disaster for outcome in outcomes}):
        lost = [outcome.lost_records for outcome in outcomes if outcome.disaster == disaster]
        seconds = [outcome.recovery_seconds for outcome in outcomes if outcome.disaster == disaster]
        figures = f"{statistics.median(lost):.0f}, {max(lost)} | {statistics.median(seconds):.0f}, {max(seconds):.0f}"
        print(f"| {disaster} | {len(lost)} | {figures} |")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=Path, help="a build of cairnlog")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds")
    parser.add_argument("--jobs", type=int, default=1, help="seeds that run at the same time")
    parser.add_argument("--count", type=int, default=3, help="scenarios of a seed")
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, help="these instead of those of the seed")
    parser.add_argument("--disk-mib", type=int, default=48)
    parser.add_argument("--segment-bytes", default="1MiB", help="or `default`, for segments that grow")
    parser.add_argument("--used-share", type=float, default=2 / 3)
    parser.add_argument("--in-namespaces", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.in_namespaces is not None:
        drill(options, options.in_namespaces)
        # The clients never end, and the interpreter would wait for their libraries.
        os._exit(0)

    seeds = range(options.seed, options.seed + options.seeds)
    with ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(lambda seed: drill_in_namespaces(options.program, seed), seeds))
    print_table([outcome for outcomes in results for outcome in outcomes or []])
    failed = [seed for seed, outcomes in zip(seeds, results, strict=True) if outcomes is None]
    print(f"failed seeds: {failed}" if failed else "passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
