"""The oracle. It knows what writers were acknowledged and which losses were reported, and nothing about the servers."""

import threading
import time
from collections import defaultdict
from dataclasses import dataclass

# The servers round times down to milliseconds.
ROUNDING_SECONDS = 0.002


@dataclass(frozen=True)
class Record:
    """A record as a reader gets it. No two records have the same name."""

    offset: int
    name: str
    key: str | None = None


@dataclass(frozen=True)
class Acknowledged:
    record: Record
    sent_at: float
    acknowledged_at: float


@dataclass(frozen=True)
class Report:
    """A command has said that the records of a log after a time may be lost."""

    log: int
    after: float
    # The disaster explains the loss of records that were acknowledged from then on.
    explained_from: float
    made_at: float

    def covers(self, entry: Acknowledged) -> bool:
        return entry.acknowledged_at >= self.after - ROUNDING_SECONDS and entry.sent_at < self.made_at

    def is_too_wide_for(self, entry: Acknowledged) -> bool:
        return entry.sent_at > self.after + ROUNDING_SECONDS and entry.acknowledged_at < self.explained_from


@dataclass(frozen=True)
class Stream:
    name: str
    log: int = 1
    keep_for_seconds: int | None = None
    keeps_last_per_key: bool = False


class Ledger:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.entries: dict[str, list[Acknowledged]] = defaultdict(list)
        self.reports: list[Report] = []

    def acknowledge(self, stream: str, record: Record, sent_at: float) -> None:
        with self.lock:
            self.entries[stream].append(Acknowledged(record, sent_at, time.time()))

    def acknowledged(self, stream: str) -> list[Acknowledged]:
        with self.lock:
            return list(self.entries[stream])

    def check(self, stream: Stream, entries: list[Acknowledged], readable: set[Record]) -> int:
        """Compares `entries` with what was read after them. Forgets the records that are gone, and counts the lost ones."""
        reports = [report for report in self.reports if report.log == stream.log]
        for report in reports:
            early = [entry for entry in entries if report.is_too_wide_for(entry)]
            assert not early, f"{report} gives up {len(early)} records of {stream.name} from before the disaster: {early[0]}"

        missing = {entry for entry in entries if entry.record not in readable}
        lost = {entry for entry in missing if any(report.covers(entry) for report in reports)}
        unexplained = sorted(missing - lost - due_for_removal(stream, missing, readable), key=lambda entry: entry.sent_at)
        assert not unexplained, (
            f"{len(unexplained)} acknowledged records of {stream.name} are gone without a report, "
            f"from {unexplained[0]} to {unexplained[-1]}. Reports: {reports}"
        )
        with self.lock:
            self.entries[stream.name] = [entry for entry in self.entries[stream.name] if entry not in missing]
        return len(lost)


def due_for_removal(stream: Stream, entries: set[Acknowledged], readable: set[Record]) -> set[Acknowledged]:
    """The entries that the settings of the stream remove."""
    if stream.keep_for_seconds is not None:
        return {entry for entry in entries if entry.sent_at + stream.keep_for_seconds <= time.time()}
    if stream.keeps_last_per_key:
        newest = {record.key: record.offset for record in sorted(readable, key=lambda record: record.offset)}
        return {entry for entry in entries if newest.get(entry.record.key, -1) > entry.record.offset}
    return set()
