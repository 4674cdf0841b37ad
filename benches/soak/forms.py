"""The plan of a run: its phases, their lengths, and the periods after which records are deleted."""

from dataclasses import dataclass, replace
from enum import Enum


class Step(str, Enum):
    WARM_UP = "warm-up"
    STEADY = "steady"
    REPLAYS = "replays"
    SLOW = "slow consumers"
    WIDE = "wide producers"
    KILL = "leader killed"
    RETURN = "it returns"
    REPLACE = "it is replaced"
    STEADY_AGAIN = "steady again"


@dataclass(frozen=True)
class Phase:
    """The times are seconds from the start of the load."""

    step: Step
    start: int
    end: int


@dataclass(frozen=True)
class Form:
    """All values are seconds. There is a length for each step that is run."""

    lengths: list[int]
    retention: int
    undo_window: int
    backup_period: int

    def scaled(self, factor: float) -> "Form":
        def scale(seconds: int) -> int:
            return max(1, round(seconds * factor))

        return Form(list(map(scale, self.lengths)), *map(scale, (self.retention, self.undo_window, self.backup_period)))

    def until(self, last: Step) -> "Form":
        return replace(self, lengths=self.lengths[: list(Step).index(last) + 1])

    def steps(self) -> list[Step]:
        return list(Step)[: len(self.lengths)]

    def phases(self) -> list[Phase]:
        return [Phase(step, sum(self.lengths[:index]), sum(self.lengths[: index + 1])) for index, step in enumerate(self.steps())]


# A log is level after its retention and two undo windows, and a backup after its own period too. Only the hour's warm-up is that long.
FORMS = {
    "short": Form([120, 60, 60, 60, 60, 50, 50, 80, 60], retention=60, undo_window=20, backup_period=60),
    "hour": Form([600, 600, 300, 300, 300, 120, 300, 480, 600], retention=180, undo_window=30, backup_period=120),
}


@dataclass(frozen=True)
class Plan:
    target: str
    form_name: str
    form: Form
    rate: int
    wide_producers: int
    wide_partitions: int
