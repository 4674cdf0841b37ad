"""The goals of the soak. A figure that is missing never meets one."""

import math
from collections.abc import Iterator
from dataclasses import dataclass

from beside_kafka import TARGETS

from .forms import Step
from .samples import Run
from .tables import beside, number, print_table

# "A server with the default settings" in cli/docs/reference/limits.md.
MEMORY_MIB_MAX = 640
BACKUP_SECONDS_MAX = 15
GROWTH_MAX = 1.2
SLOWDOWN_MAX = 3
# With a longer median delay, the machine does not carry the load.
CARRIED_MS_MAX = 1000
# A backlog below one segment or one second counts as that much: the ratio of two such means is noise.
LEVEL_FLOOR = 1
LEVELS = {
    "memory_mib": "memory, MiB",
    "disk_mib": "disk, MiB",
    "store_mib": "store, MiB",
    "packing": "packing, segments",
    "parity": "parity, segments",
    "compaction": "compaction, segments",
    "backup_seconds": "backup, s",
    "follower_seconds": "followers, s",
}
STEADY_STEPS = (Step.STEADY, Step.STEADY_AGAIN)


@dataclass(frozen=True)
class Verdict:
    goal: str
    measured: str
    is_met: bool
    # Otherwise it is only shown, because this form is too short for it.
    counts: bool = True


def at_most(goal: str, value: float | None, limit: float | None, decimals: int = 0, counts: bool = True) -> Verdict:
    is_met = value is not None and limit is not None and math.isfinite(value) and value <= limit
    return Verdict(goal, f"{number(value, decimals)}, of at most {number(limit, decimals)}", is_met, counts)


def records(run: Run) -> Iterator[Verdict]:
    name = TARGETS[run.plan.target]
    if not run.checks:
        yield Verdict(f"{name}: the run reaches its end", "it broke off", False)
        return

    def total(count: str) -> int:
        return sum(load.get(count, 0) for load in run.checks.values())

    faults = {fault: total(fault) for fault in ("missing", "duplicated", "reordered", "altered")}
    measured = ", ".join(f"{count:,} {fault}" for fault, count in faults.items())
    yield Verdict(f"{name}: each acknowledged record arrives once, in order and intact", measured, not any(faults.values()))
    measured = f"{total('acknowledged'):,} of {total('planned'):,}; {total('failed'):,} failed"
    yield Verdict(f"{name}: each planned record is acknowledged", measured, total("acknowledged") == total("planned"))
    for phase in (phase for phase in run.plan.form.phases() if phase.step in STEADY_STEPS):
        median = run.delay_ms("delivered", 0.5, phase.start, phase.end)
        yield at_most(f"{name}, {phase.step.value}: the machine carries the load, p50 in ms", median, CARRIED_MS_MAX)


def bounds(run: Run) -> Iterator[Verdict]:
    yield at_most("peak memory of a node, MiB", run.peak("peak_mib", 0, math.inf), MEMORY_MIB_MAX)
    for phase in map(run.phase, STEADY_STEPS):
        lag = run.peak("backup_seconds", phase.start, phase.end)
        yield at_most(f"{phase.step.value}: the backup's lag, s", lag, BACKUP_SECONDS_MAX, 1)
    phase = run.phase(Step.REPLACE)
    yield Verdict("the replaced node catches up within its phase", beside(run, phase), phase.step in run.catch_up_seconds)


def levels(run: Run) -> Iterator[Verdict]:
    first, last = map(run.phase, STEADY_STEPS)
    counts = run.plan.form_name == "hour"
    has_begun = {
        "the logs": any(run.values("has_deleted", 0, first.start)),
        "the backup": has_pruned(run.values("restorable_from_lsn", 0, first.start)),
    }
    for place, is_met in has_begun.items():
        yield Verdict(f"deletion in {place} begins during the warm-up", "yes" if is_met else "no", is_met, counts)
    for name, title in LEVELS.items():
        before = run.mean(name, first.start, first.end)
        limit = None if before is None else GROWTH_MAX * max(before, LEVEL_FLOOR)
        goal = f"{title}: the last steady mean is within {GROWTH_MAX} times the first, {number(before, 1)}"
        yield at_most(goal, run.mean(name, last.start, last.end), limit, 1, counts)


def has_pruned(restorable_from_lsns: list[float]) -> bool:
    return bool(restorable_from_lsns) and restorable_from_lsns[-1] > restorable_from_lsns[0]


def isolation(run: Run) -> Iterator[Verdict]:
    limit = SLOWDOWN_MAX * run.p99_ms(Step.STEADY)
    for step, counter in [(Step.REPLAYS, "replayed"), (Step.SLOW, "slow_bytes")]:
        phase = run.phase(step)
        delay = at_most(f"{step.value}: p99 within {SLOWDOWN_MAX} times the steady one, ms", run.p99_ms(step), limit)
        were_served = bool(run.per_second(counter, phase.start, phase.end))
        yield Verdict(delay.goal, f"{delay.measured}, beside {beside(run, phase)}", delay.is_met and were_served)


def beside_kafka(ours: Run, kafka: Run) -> Iterator[Verdict]:
    for step in list(Step)[1:]:
        yield at_most(f"{step.value}: p99 within Kafka's, ms", ours.p99_ms(step), kafka.p99_ms(step))


def judge(ours: Run | None, kafka: Run | None) -> list[Verdict]:
    runs = [run for run in (ours, kafka) if run]
    if any(Step.STEADY_AGAIN not in run.plan.form.steps() for run in runs):
        return [verdict for run in runs for verdict in records(run)]
    verdicts = []
    if ours:
        verdicts += [*records(ours), *bounds(ours), *levels(ours), *isolation(ours)]
    if kafka:
        verdicts += records(kafka)
    if ours and kafka:
        verdicts += beside_kafka(ours, kafka)
    return verdicts


def print_verdicts(verdicts: list[Verdict]) -> None:
    def word(verdict: Verdict) -> str:
        if not verdict.counts:
            return "only for the hour"
        return "met" if verdict.is_met else "**missed**"

    print("### Goals\n")
    print_table(["goal", "measured", "verdict"], [[verdict.goal, verdict.measured, word(verdict)] for verdict in verdicts], 3)
