"""Draws runs over time as SVG: one panel for each kind of figure, with the phases behind them."""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from beside_kafka import TARGETS

from .forms import Phase
from .samples import Run
from .sampling import PERIOD_SECONDS

WIDTH, LEFT, RIGHT, TOP, BOTTOM = 860, 66, 20, 76, 34
PLOT_HEIGHT, TITLE_HEIGHT = 72, 32
POINTS_MAX = 150
BLUE, ORANGE, GREEN, PURPLE, GREY = "#0969da", "#d1620a", "#1a7f37", "#8250df", "#6e7781"

Measure = Callable[[Run, int, int], float | None]


@dataclass(frozen=True)
class Series:
    """Kafka has only those without a colour of their own."""

    label: str
    measure: Measure
    is_dashed: bool = False
    colour: str | None = None


@dataclass(frozen=True)
class Panel:
    title: str
    series: list[Series]
    is_logarithmic: bool = False


def rate(name: str) -> Measure:
    return lambda run, start, end: run.per_second(name, start, end)


def peak(name: str) -> Measure:
    return lambda run, start, end: run.peak(name, start, end)


def delay(share: float) -> Measure:
    return lambda run, start, end: run.delay_ms("delivered", share, start, end)


PANELS = [
    Panel("Records a second", [Series("live", rate("delivered")), Series("replayed", rate("replayed"), True)]),
    Panel("From producer to consumer, ms", [Series("p99", delay(0.99)), Series("p50", delay(0.5), True)], True),
    Panel("CPU, cores", [Series("servers", rate("cpu_servers")), Series("clients", rate("cpu_clients"), True)]),
    Panel("Memory, MiB", [Series("largest node", peak("memory_mib"))]),
    Panel("Disk, MiB", [Series("largest node", peak("disk_mib")), Series("backup", peak("store_mib"), colour=GREEN)]),
    Panel(
        "Backlog, segments",
        [Series(job, peak(job), colour=colour) for job, colour in [("packing", BLUE), ("parity", GREEN), ("compaction", PURPLE)]],
    ),
    Panel("Lag of the backup, s", [Series("", peak("backup_seconds"), colour=BLUE)]),
    Panel("Lag of the slowest follower, s", [Series("", peak("follower_seconds"), colour=BLUE)]),
]
TARGET_COLOURS = {"cairnlog": BLUE, "kafka": ORANGE}


@dataclass(frozen=True)
class Axis:
    ticks: list[float]
    is_logarithmic: bool

    @staticmethod
    def around(values: list[float], is_logarithmic: bool) -> "Axis":
        if is_logarithmic:
            least = math.floor(math.log10(min(values)))
            most = max(least + 1, math.ceil(math.log10(max(values))))
            return Axis([10.0**power for power in range(least, most + 1)], True)
        largest = max(*values, 1)
        unit = 10.0 ** math.floor(math.log10(largest))
        top = next(unit * factor for factor in (1, 2, 3, 4, 6, 8, 10) if unit * factor >= largest)
        return Axis([0, top / 2, top], False)

    def share(self, value: float) -> float:
        if self.is_logarithmic:
            return math.log(value / self.ticks[0]) / math.log(self.ticks[-1] / self.ticks[0])
        return value / self.ticks[-1]


def text(x: float, y: float, words: str, attributes: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" {attributes}>{words}</text>'


def stroke(path: str, colour: str, is_dashed: bool = False) -> str:
    style = 'stroke-width="1" stroke-dasharray="3 2"' if is_dashed else 'stroke-width="1.5"'
    return f'<path d="{path}" fill="none" stroke="{colour}" stroke-linejoin="round" {style}/>'


def legend(y: float, entries: list[tuple[str, str, bool]]) -> Iterator[str]:
    """The entries are a label, a colour, and whether the line is dashed. They end at the right margin."""
    x: float = WIDTH - RIGHT
    for label, colour, is_dashed in reversed(entries):
        x -= 6.6 * len(label)
        yield text(x, y, label)
        yield stroke(f"M{x - 22:.1f} {y - 4}h18", colour, is_dashed)
        x -= 34


class Picture:
    def __init__(self, runs: list[Run]) -> None:
        self.runs = runs
        self.phases: list[Phase] = runs[0].plan.form.phases()
        self.seconds = self.phases[-1].end
        self.step = PERIOD_SECONDS * math.ceil(self.seconds / POINTS_MAX / PERIOD_SECONDS)

    def x(self, seconds: float) -> float:
        return LEFT + (WIDTH - LEFT - RIGHT) * seconds / self.seconds

    def points(self, run: Run, series: Series) -> list[tuple[float, float]]:
        spans = [(start, min(start + self.step, self.seconds)) for start in range(0, self.seconds, self.step)]
        measured = [((start + end) / 2, series.measure(run, start, end)) for start, end in spans]
        return [(at, value) for at, value in measured if value is not None and math.isfinite(value)]

    def lines(self, panel: Panel) -> list[tuple[Run, Series, list[tuple[float, float]]]]:
        """Cairnlog's come last, and so lie on top."""
        every = [(run, series, self.points(run, series)) for run in reversed(self.runs) for series in panel.series]
        return [line for line in every if line[2]]

    def panel(self, panel: Panel, top: float) -> Iterator[str]:
        lines = self.lines(panel)
        axis = Axis.around([value for _, _, points in lines for _, value in points], panel.is_logarithmic)

        def y(value: float) -> float:
            return top + PLOT_HEIGHT * (1 - axis.share(value))

        yield text(LEFT, top - 8, panel.title, 'font-weight="bold"')
        labelled = [series for series in panel.series if series.label]
        yield from legend(top - 8, [(series.label, series.colour or GREY, series.is_dashed) for series in labelled])
        for tick in axis.ticks:
            yield f'<path d="M{LEFT} {y(tick):.1f}H{WIDTH - RIGHT}" stroke="#d0d7de" stroke-width="0.7"/>'
            yield text(LEFT - 6, y(tick) + 4, f"{tick:,g}", f'text-anchor="end" font-size="11" fill="{GREY}"')
        for run, series, points in lines:
            path = "M" + " ".join(f"{self.x(at):.1f},{y(value):.1f}" for at, value in points)
            yield stroke(path, series.colour or TARGET_COLOURS[run.plan.target], series.is_dashed)

    def background(self, bottom: float) -> Iterator[str]:
        for index, phase in enumerate(self.phases):
            left, right = self.x(phase.start), self.x(phase.end)
            if index % 2:
                yield f'<rect x="{left:.1f}" y="{TOP - 36}" width="{right - left:.1f}" height="{bottom - TOP + 36}" fill="#e9edf1"/>'
            first, _, last = phase.step.value.rpartition(" ")
            for y, words in [(TOP - 22, first), (TOP - 9, last)] if first else [(TOP - 15, last)]:
                yield text((left + right) / 2, y, words, 'text-anchor="middle" font-size="11"')
        for tenth in range(11):
            seconds = self.seconds * tenth / 10
            label = f"{seconds / 60:g} min" if self.seconds % 600 == 0 else f"{seconds:.0f} s"
            anchor = "end" if tenth == 10 else "middle"
            yield text(self.x(seconds), bottom + 18, label, f'text-anchor="{anchor}" font-size="11" fill="{GREY}"')

    def svg(self) -> str:
        panels = [panel for panel in PANELS if self.lines(panel)]
        bottom = TOP + len(panels) * (TITLE_HEIGHT + PLOT_HEIGHT)
        title = f"Three nodes with {self.runs[0].plan.rate:,} records of 1 KiB a second"
        parts = [
            (
                f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{bottom + BOTTOM}" viewBox="0 0 {WIDTH} {bottom + BOTTOM}" '
                'role="img" font-family="Helvetica, Arial, sans-serif" font-size="12" fill="#1f2328">'
            ),
            f"<title>{title}</title>",
            '<rect width="100%" height="100%" rx="8" fill="#f6f8fa"/>',
            text(LEFT, 26, title, 'font-size="15" font-weight="bold"'),
            *legend(26, [(TARGETS[run.plan.target], TARGET_COLOURS[run.plan.target], False) for run in self.runs]),
            *self.background(bottom),
        ]
        for index, panel in enumerate(panels):
            parts += self.panel(panel, TOP + TITLE_HEIGHT + index * (TITLE_HEIGHT + PLOT_HEIGHT))
        return "\n".join([*parts, "</svg>\n"])
