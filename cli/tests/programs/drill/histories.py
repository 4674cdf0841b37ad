#!/usr/bin/env python3
"""Three disasters in a row strike three servers with two logs, whose backup is in MinIO. `recover` remedies each:

1. The quorum is lost.
2. The cluster is lost while its bucket is down, and is recovered from the backup. Then two old nodes return with more records,
   and the operator abandons that recovery.
3. A program appends wrong records, and the operator goes back to an earlier time.

Afterwards each listed history, and each moment, must restore its own records. Then a key is erased. It must be in no restore
point, and in no object of the bucket. The drill prints how long each `recover` takes.

Needs root and `minio`, and runs in private namespaces. A failure leaves the events and the disks in TMPDIR.
"""

import argparse
import json
import os
import shutil
import signal
import sys
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from bucket import URL, Bucket
from cluster import (
    LOGS,
    Cluster,
    Json,
    Node,
    attempt,
    change,
    parse_record,
    run,
    wait_while,
)
from ledger import Record
from namespaces import enter_namespaces, run_check

# One in each log.
STREAMS = ("orders", "audit/events")
KEPT_KEY = "customer-who-stays"
ERASED_KEY = "customer-who-leaves"
# For each key and stream. A few writes fill a segment.
RECORDS_PER_WRITE = 200
DISK_MIB = 128

# The records of each stream.
Content = dict[str, list[Record]]


@dataclass(frozen=True)
class Moment:
    """A time at which the backup had all records."""

    name: str
    time_ms: int
    content: Content

    @property
    def time(self) -> str:
        return (datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=self.time_ms)).isoformat(timespec="milliseconds")


class BucketCluster(Cluster):
    def places_of(self, node: Node) -> dict[str, object]:
        return super().places_of(node) | {"backup_to": URL}


def without_erased_key(content: Content) -> Content:
    return {stream: [record for record in records if record.key != ERASED_KEY] for stream, records in content.items()}


def assert_equal(found: Content, expected: Content, source: str) -> None:
    for stream in STREAMS:
        lacking = {record.name.split()[0] for record in set(expected[stream]) - set(found[stream])}
        foreign = {record.name.split()[0] for record in set(found[stream]) - set(expected[stream])}
        assert found[stream] == expected[stream], f"{stream} in {source} lacks records of {lacking}, and has others of {foreign}"


def read_content(*flags: object) -> Content:
    lines = {stream: run("cairnlog", "read", "--stream", stream, "--format", "json", *flags).splitlines() for stream in STREAMS}
    return {stream: [parse_record(line) for line in lines[stream]] for stream in STREAMS}


def list_backup() -> Json:
    return json.loads(run("cairnlog", "backup", "list", "--from", URL, "--format", "json"))


def restore(*flags: str) -> Content | None:
    """None if the backup has no such point."""
    shutil.rmtree("restored", ignore_errors=True)
    result = attempt("cairnlog", "restore", "--from", URL, "--dir", "restored", *flags)
    if result.returncode == 1 and not Path("restored/superblock").exists():
        print(f"restore {' '.join(flags)} is refused: {result.stderr.strip()}")
        return None
    assert result.returncode == 0, f"{result.args} exits with {result.returncode}: {result.stderr}"
    return read_content("--dir", "restored")


def assert_restores(expected: Content, *flags: str) -> None:
    restored = restore(*flags)
    assert restored, f"the restore with {flags} is refused"
    assert_equal(restored, expected, f"the restore with {flags}")


def refuses_appends(node: Node) -> bool:
    commands = [["cairnlog", "append", "--server", node.address, "--stream", stream, "--timeout", "2"] for stream in STREAMS]
    return all(attempt(*command, lines="refused\n").returncode != 0 for command in commands)


class Drill:
    def __init__(self) -> None:
        self.bucket = Bucket()
        self.cluster = BucketCluster(DISK_MIB, "1MiB")
        self.nodes = self.cluster.nodes
        # What the running cluster must have.
        self.content: Content = {stream: [] for stream in STREAMS}
        self.moments: list[Moment] = []
        self.recovery_seconds: dict[str, float] = {}

        for node in self.nodes:
            self.cluster.start(node)
        wait_while(lambda: self.cluster.why_not_ready(log_count=1))
        run("cairnlog", "log", "add", "--prefix", "audit/", "--confirm", 2)
        wait_while(self.cluster.why_not_ready)
        for stream in STREAMS:
            change("stream", "create", stream)

    def write(self, name: str) -> None:
        """Appends records that begin with `name`, and waits until each node has them."""
        self.content = {stream: list(records) for stream, records in self.content.items()}
        for stream, records in self.content.items():
            # The erasure of a stream's newest record would add a command, which readers get.
            for key in (ERASED_KEY, KEPT_KEY):
                texts = [f"{name} {key} {os.urandom(500).hex()}" for _ in range(RECORDS_PER_WRITE)]
                run("cairnlog", "append", "--stream", stream, "--key", key, lines="".join(f"{text}\n" for text in texts))
                first_offset = records[-1].offset + 1 if records else 0
                records += [Record(offset, text, key) for offset, text in enumerate(texts, first_offset)]
        wait_while(self.why_replicas_differ)

    def why_replicas_differ(self) -> str:
        ends = {(log.get("log", 1), log[field]) for log in self.cluster.all_logs() for field in ("commit_lsn", "end_lsn")}
        return "" if len(ends) == len(LOGS) else f"the logs end at {sorted(ends)}"

    def write_moment(self, name: str) -> Moment:
        self.write(name)
        # A record of the same millisecond would be after the moment.
        time_ms = time.time_ns() // 1_000_000 + 1

        def obstacle() -> str:
            listed = list_backup()
            complete_ms = min(log["complete_until_ms"] for log in [listed, *listed["logs"]])
            return f"the backup is complete only until {complete_ms}" if complete_ms < time_ms else ""

        self.cluster.wait_for_backup()
        wait_while(obstacle)
        self.moments.append(Moment(name, time_ms, self.content))
        return self.moments[-1]

    def stop_all(self, how: signal.Signals) -> None:
        for node in self.nodes:
            node.send(how)
        for node in self.nodes:
            node.wait_for_exit()

    def recover(self, node: Node, disaster: str, *flags: str) -> None:
        began = time.monotonic()
        run("cairnlog", "recover", "--config", node.settings, "--confirm", *flags)
        self.recovery_seconds[disaster] = time.monotonic() - began
        print(f"recovered from {disaster} in {self.recovery_seconds[disaster]:.1f} s")
        self.cluster.start(node)

    def refill_others(self) -> None:
        """Starts the nodes that do not run with empty directories, and checks the records of the cluster."""
        for node in self.nodes:
            if not node.process:
                shutil.rmtree(node.directory, ignore_errors=True)
                self.cluster.start(node)
        wait_while(self.cluster.why_not_ready)
        change("stream", "resume-expiry", "--confirm")
        wait_while(self.cluster.why_at_risk)
        assert_equal(read_content(), self.content, "the recovered cluster")

    def lose_quorum(self) -> None:
        survivor = self.nodes[0]
        self.write_moment("first")
        self.write("before-the-lost-quorum")
        self.stop_all(signal.SIGKILL)

        self.recover(survivor, "a lost quorum")
        wait_while(lambda: "a log has no leader" if len(self.cluster.leaders()) < len(LOGS) else "")
        assert refuses_appends(survivor), "one disk acknowledges `quorum`"
        self.refill_others()

    def lose_cluster_and_abandon_recovery(self) -> None:
        backed_up = self.write_moment("second")
        self.bucket.kill()
        self.write("never-backed-up")
        old_content = self.content
        self.stop_all(signal.SIGKILL)
        self.bucket.start()
        returning = self.nodes[:2]
        for node in returning:
            node.directory.rename(node.disk.path / "old")

        shutil.rmtree(self.nodes[2].directory)
        self.recover(self.nodes[2], "a lost cluster")
        self.content = backed_up.content
        self.refill_others()
        self.write_moment("abandoned")
        self.stop_all(signal.SIGTERM)

        # The old nodes have a quorum. Only the backup can tell them that they are replaced.
        for node in returning:
            shutil.rmtree(node.directory)
            (node.disk.path / "old").rename(node.directory)
            self.cluster.start(node)
        wait_while(lambda: [node.node_id for node in returning if not self.reports_replacement(node)])
        assert all(refuses_appends(node) for node in returning), "a replaced node acknowledges"
        self.content = old_content
        self.undo_recovery(*returning)

    def reports_replacement(self, node: Node) -> bool:
        return any(problem["kind"] == "replaced" for log in self.cluster.logs_of(node) for problem in log.get("problems", []))

    def undo_recovery(self, chosen: Node, fenced: Node) -> None:
        chosen.stop()
        refused = attempt("cairnlog", "recover", "--config", chosen.settings, "--confirm")
        assert refused.returncode == 1 and "--from-directory" in refused.stderr, f"recover chooses a history: {refused}"
        self.recover(chosen, "an abandoned recovery", "--from-directory")
        fenced.stop()
        self.cluster.start(fenced, "--adopt")
        self.refill_others()

    def undo_wrong_records(self) -> None:
        correct = self.write_moment("third")
        self.write_moment("wrong")
        self.stop_all(signal.SIGTERM)

        self.recover(self.nodes[1], "wrong records", "--to-time", correct.time)
        self.content = correct.content
        self.refill_others()
        self.write_moment("fourth")

    def check_all_points(self) -> None:
        names = set()
        for history in list_backup()["histories"]:
            last = [moment for moment in self.moments if moment.time_ms <= history["complete_until_ms"]][-1]
            names.add(last.name)
            flags = history["select_with"].split()
            assert_restores(last.content, *flags)
            # All histories have the records from before the abandoned recovery.
            for moment in self.moments[:2]:
                assert_restores(moment.content, *flags, "--to-time", moment.time)
        assert names == {"abandoned", "wrong", "fourth"}, f"the listed histories end with {names}"

        for moment in self.moments:
            assert_restores(moment.content, "--to-time", moment.time)
        run("cairnlog", "backup", "verify", "--from", URL)

    def erase_key(self) -> None:
        for text in (ERASED_KEY, f"abandoned {ERASED_KEY}", f"wrong {ERASED_KEY}"):
            assert self.bucket.keys_with(text), f"the search does not find `{text}` before the erasure"
        for stream in STREAMS:
            run("cairnlog", "stream", "erase", stream, "--key", ERASED_KEY, "--confirm")
        remaining = self.bucket.keys_with(ERASED_KEY)
        assert not remaining, f"the erased key is in {remaining}"
        assert self.bucket.keys_with(f"first {KEPT_KEY}"), "the search does not find the oldest records"

        self.content = without_erased_key(self.content)
        assert_equal(read_content(), self.content, "the cluster")
        self.cluster.wait_for_backup()
        assert "histories" not in list_backup(), "the erasure has left a fork"
        assert_restores(self.content)
        for moment in self.moments:
            if restored := restore("--to-time", moment.time):
                assert_equal(restored, without_erased_key(moment.content), f"the moment {moment.name}")
        run("cairnlog", "backup", "verify", "--from", URL)


def drill() -> None:
    enter_namespaces()
    drill = Drill()
    drill.lose_quorum()
    drill.lose_cluster_and_abandon_recovery()
    drill.undo_wrong_records()
    drill.check_all_points()
    drill.erase_key()

    print("\n| disaster | seconds in `recover --confirm` |\n| --- | ---: |")
    for disaster, seconds in drill.recovery_seconds.items():
        print(f"| {disaster} | {seconds:.1f} |")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    return run_check(parser, lambda _: drill())


if __name__ == "__main__":
    sys.exit(main())
