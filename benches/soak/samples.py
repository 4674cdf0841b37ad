"""The file of a run, in JSON lines, and the figures that follow from it.

The first line has the plan. Then come samples and catch-ups, and a complete run ends with the check of its records.
"""

import json
import math
from collections import Counter, defaultdict
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TextIO

from .forms import Form, Phase, Plan, Step

# As in Delays.java.
BUCKETS_PER_E = 50


class Writer:
    """Each line is one write, so threads can share it."""

    def __init__(self, file: TextIO, plan: Plan, machine: str) -> None:
        self.file = file
        self.write("plan", plan=asdict(plan), machine=machine)

    def write(self, kind: str, **fields: object) -> None:
        self.file.write(json.dumps({"kind": kind, **fields}, separators=(",", ":")) + "\n")
        self.file.flush()


@dataclass(frozen=True)
class Sample:
    at: float
    figures: dict[str, float]
    problems: list[str]


@dataclass
class Run:
    plan: Plan
    machine: str
    samples: list[Sample] = field(default_factory=list)
    # By "acknowledged" or "delivered" and the planned second: the number of records in each bucket.
    histograms: dict[tuple[str, int], Counter[int]] = field(default_factory=lambda: defaultdict(Counter))
    catch_up_seconds: dict[Step, float] = field(default_factory=dict)
    # The counts of Ledger.java for each load. Empty if the run broke off.
    checks: dict[str, dict[str, int]] = field(default_factory=dict)

    @staticmethod
    def read(path: Path) -> "Run":
        head, *lines = map(json.loads, path.read_text().splitlines())
        run = Run(Plan(**head["plan"] | {"form": Form(**head["plan"]["form"])}), head["machine"])
        for line in lines:
            if line["kind"] == "sample":
                run.samples.append(Sample(line["at"], line["figures"], line["problems"]))
                for name, seconds in line["delays"].items():
                    for second, counts in seconds.items():
                        run.histograms[name, int(second)].update({int(bucket): count for bucket, count in counts.items()})
            elif line["kind"] == "caught_up":
                run.catch_up_seconds[Step(line["step"])] = line["seconds"]
            elif line["kind"] == "checks":
                run.checks = line["loads"]
        return run

    def phase(self, step: Step) -> Phase:
        return next(phase for phase in self.plan.form.phases() if phase.step == step)

    def between(self, start: float, end: float) -> list[Sample]:
        return [sample for sample in self.samples if start <= sample.at < end]

    def values(self, name: str, start: float, end: float) -> list[float]:
        return [sample.figures[name] for sample in self.between(start, end) if name in sample.figures]

    def peak(self, name: str, start: float, end: float) -> float | None:
        return max(self.values(name, start, end), default=None)

    def mean(self, name: str, start: float, end: float) -> float | None:
        values = self.values(name, start, end)
        return sum(values) / len(values) if values else None

    def per_second(self, name: str, start: float, end: float) -> float | None:
        """The growth of a counter, between the samples that are nearest to these times."""
        known = [sample for sample in self.samples if name in sample.figures]
        if not known:
            return None
        first = min(known, key=lambda sample: abs(sample.at - start))
        last = min(known, key=lambda sample: abs(sample.at - end))
        return (last.figures[name] - first.figures[name]) / (last.at - first.at) if last.at > first.at else None

    def delay_ms(self, name: str, share: float, start: int, end: int) -> float:
        """The delay within which this share of the records of these seconds arrived. Infinite if too many never did."""
        counts: Counter[int] = Counter()
        for second in range(start, end):
            counts.update(self.histograms.get((name, second), {}))
        left = math.ceil(share * self.plan.rate * (end - start))
        for bucket in sorted(counts):
            left -= counts[bucket]
            if left <= 0:
                return math.exp(bucket / BUCKETS_PER_E) / 1000
        return math.inf

    def p99_ms(self, step: Step) -> float:
        phase = self.phase(step)
        return self.delay_ms("delivered", 0.99, phase.start, phase.end)
