#!/usr/bin/env python3
"""Fills the disks of three servers with default settings, and frees them as the manual says, again and again without a restart.

A small stream gets a record between the others, so that most segments have to be rewritten. It must stay complete.

Needs root, and runs in private namespaces. A failure leaves the events and the disks in TMPDIR.
"""

import argparse
import base64
import json
import os
import sys
import time

from cluster import MIB, Cluster, Node, attempt, change, run, wait_while
from namespaces import enter_namespaces, run_check

LINE_BYTES = 20_000
APPEND_BYTES_MAX = 16 * MIB
# Packing may free another segment after the first refusals.
REFUSED_SECONDS = 10
# By then, the leader must either name a full disk or accept appends again.
UNEXPLAINED_SECONDS_MAX = 120
# The reserve, the next segment and the dead records in the newest ones take less than this.
OVERHEAD_BYTES = 6 * 64 * MIB


class DefaultCluster(Cluster):
    def settings_of(self, node: Node) -> str:
        return "".join(f"{name} = {json.dumps(value)}\n" for name, value in self.places_of(node).items())


def junk(size: int) -> str:
    """Lines that packing shrinks by a quarter."""
    return "".join(base64.b64encode(os.urandom(LINE_BYTES * 3 // 4)).decode() + "\n" for _ in range(size // LINE_BYTES))


def append(stream: str, lines: str) -> bool:
    return attempt("cairnlog", "append", "--stream", stream, "--timeout", 5, lines=lines).returncode == 0


def is_full(cluster: Cluster, refused_seconds: float) -> bool:
    if refused_seconds < REFUSED_SECONDS:
        return False
    if any(log["refuses_because"] for log in cluster.leaders().values()):
        return True
    assert refused_seconds < UNEXPLAINED_SECONDS_MAX, "appends fail, but no disk is full"
    return False


def fill(cluster: Cluster, size: int, notes: set[str]) -> int:
    """Appends until the cluster refuses. Returns the bytes that it has acknowledged, and adds to the acknowledged `notes`."""
    change("topic", "create", "dump")
    stored, accepted_at = 0, time.monotonic()
    while not is_full(cluster, time.monotonic() - accepted_at):
        if append("dump", junk(size)):
            stored, accepted_at = stored + size, time.monotonic()
            if append("notes", note := os.urandom(8).hex()):
                notes.add(note)
        elif size > LINE_BYTES:
            size, accepted_at = max(size // 16, LINE_BYTES), time.monotonic()
    return stored


def free(cluster: Cluster) -> None:
    change("topic", "delete", "dump")
    run("cairnlog", "compact", "--confirm")
    wait_while(lambda: "" if append("notes", junk(10 * LINE_BYTES)) else "appends do not resume")
    cluster.wait_for_followers()
    wait_while(lambda: cluster.why_not_ready(log_count=1))


def fill_and_free(disk_mib: int, rounds: int) -> None:
    enter_namespaces()
    cluster = DefaultCluster(disk_mib)
    for node in cluster.nodes:
        cluster.start(node)
    wait_while(lambda: cluster.why_not_ready(log_count=1))
    change("stream", "create", "notes")

    notes: set[str] = set()
    for number in range(1, rounds + 1):
        stored = fill(cluster, min(APPEND_BYTES_MAX, disk_mib * MIB // 32), notes)
        began = time.monotonic()
        free(cluster)
        used = " ".join(f"{node.disk.used_share():.0%}" for node in cluster.nodes)
        print(f"round {number}: {stored / MIB:.0f} MiB stored, freed in {time.monotonic() - began:.1f} s, disks at {used}")
        assert stored >= disk_mib * MIB - OVERHEAD_BYTES, "the disks were full too early"

    for node in cluster.nodes:
        lines = run("cairnlog", "read", "--server", node.address, "--stream", "notes").splitlines()
        assert notes <= set(lines), f"node {node.node_id} lacks {len(notes - set(lines))} notes"
    for node in cluster.nodes:
        node.stop()
    for node in cluster.nodes:
        run("cairnlog", "verify", "--dir", node.directory)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--disk-mib", type=int, default=1024)
    parser.add_argument("--rounds", type=int, default=10)
    return run_check(parser, lambda options: fill_and_free(options.disk_mib, options.rounds))


if __name__ == "__main__":
    sys.exit(main())
