"""The figures of each phase, as Markdown."""

import math
from collections.abc import Callable

from beside_kafka import TARGETS

from .forms import Phase, Step
from .samples import Run

Column = Callable[[Run, Phase], str]


def number(value: float | None, decimals: int = 0) -> str:
    if value is None:
        return "–"
    return "∞" if math.isinf(value) else f"{value:,.{decimals}f}"


def print_table(head: list[str], rows: list[list[str]], text_columns: int = 1) -> None:
    rule = ["---"] * text_columns + ["---:"] * (len(head) - text_columns)
    for cells in [head, rule, *rows]:
        print(f"| {' | '.join(cells)} |")
    print()


def rates(*names: str, decimals: int = 0) -> Column:
    return lambda run, phase: "; ".join(number(run.per_second(name, phase.start, phase.end), decimals) for name in names)


def delays(name: str, *shares: float) -> Column:
    return lambda run, phase: "; ".join(number(run.delay_ms(name, share, phase.start, phase.end)) for share in shares)


def peak(name: str, decimals: int = 0) -> Column:
    return lambda run, phase: number(run.peak(name, phase.start, phase.end), decimals)


def beside(run: Run, phase: Phase) -> str:
    """What the phase has achieved beside the live load."""
    match phase.step:
        case Step.REPLAYS:
            return f"{rates('replayed')(run, phase)} records/s"
        case Step.SLOW:
            return f"{number((run.per_second('slow_bytes', phase.start, phase.end) or 0) / 1000)} kB/s"
        case Step.WIDE:
            return f"{rates('wide')(run, phase)} records/s"
        case Step.RETURN | Step.REPLACE:
            seconds = run.catch_up_seconds.get(phase.step)
            return "not caught up" if seconds is None else f"caught up in {seconds:.0f} s"
    return ""


def problems(run: Run, phase: Phase) -> str:
    return ", ".join(sorted({f"`{kind}`" for sample in run.between(phase.start, phase.end) for kind in sample.problems}))


LOAD_COLUMNS: dict[str, Column] = {
    "records a second": rates("delivered"),
    "to the consumer, ms: p50; p99; max": delays("delivered", 0.5, 0.99, 1),
    "to the acknowledgement: p99": delays("acknowledged", 0.99),
    "cores: servers; clients; store and sampling; idle": rates("cpu_servers", "cpu_clients", "cpu_others", "cpu_idle", decimals=2),
    "memory, MiB": peak("memory_mib"),
    "disk, MiB": peak("disk_mib"),
    "beside the load": beside,
}
BACKLOG_COLUMNS: dict[str, Column] = {
    "packing, segments": peak("packing"),
    "parity": peak("parity"),
    "compaction": peak("compaction"),
    "backup, s": peak("backup_seconds", 1),
    "followers, s": peak("follower_seconds", 1),
    "store, MiB": peak("store_mib"),
    "problems": problems,
}


def print_phases(run: Run, columns: dict[str, Column]) -> None:
    reached = [phase for phase in run.plan.form.phases() if run.between(phase.start, phase.end)]
    print_table(["phase", *columns], [[phase.step.value, *(cell(run, phase) for cell in columns.values())] for phase in reached])


def print_run(run: Run) -> None:
    plan = run.plan
    print(f"### {TARGETS[plan.target]}\n")
    wide = f"{plan.wide_producers} wide producers on {plan.wide_partitions:,} partitions"
    print(f"{plan.rate:,} records a second for {plan.form.phases()[-1].end:,} s, and {wide}; {run.machine}.")
    print("Memory, disk and backlogs are the peaks of the phase, on the node that has most.\n")
    print_phases(run, LOAD_COLUMNS)
    if plan.target == "cairnlog":
        print_phases(run, BACKLOG_COLUMNS)


def print_comparison(ours: Run, kafka: Run) -> None:
    columns = {
        "delay in ms, p50; p99": delays("delivered", 0.5, 0.99),
        "cores of the servers": rates("cpu_servers", decimals=2),
        "memory, MiB": peak("memory_mib"),
        "disk, MiB": peak("disk_mib"),
    }
    rows = [
        [phase.step.value, *(cell(run, phase) for cell in columns.values() for run in (ours, kafka))]
        for phase in ours.plan.form.phases()[1:]
    ]
    print("### Beside Kafka\n")
    print_table(["phase", *(title for name in columns for title in (name, "Kafka"))], rows)
