#!/usr/bin/env python3
"""Runs tests of several programs from one queue, each in a process of its own.

    .ci/test_queue.py AT_ONCE_MIN AT_ONCE_MAX TIMES < TESTS

Each line of TESTS has, separated by tabs: the folder of a package, a test program, the name of a
test with `#[ignore]`, and optionally VARIABLE=VALUE. Appends a line for each test to the file TIMES:
its seconds, the processor seconds of it and of the processes that it has waited for, and its name.

Most tests wait for disks, leaders and timers, and some compute. So further tests than AT_ONCE_MIN
start only while the processors have time left. Each test has its own mounts, which needs root.
"""

import os
import subprocess
import sys
import tempfile
import textwrap
import time
import zlib
from collections import deque
from dataclasses import dataclass
from pathlib import Path
from typing import IO

POLL_SECONDS = 0.02
# The load is measured over this time, and then lets one further test start.
SAMPLE_SECONDS = 0.5
# The background work of servers has the lowest priority, and needs the rest.
LOAD_MAX = 0.75
# A test that hangs is named at this interval.
REMINDER_SECONDS = 300
# The only failure after which a test runs again. See replication/tests/common/clocked.rs.
MISSED_DEADLINE = "the test missed a deadline in every run"


@dataclass(frozen=True)
class Test:
    folder: str
    program: str
    name: str
    setting: str = ""

    def title(self) -> str:
        return f"{self.folder} {self.name} {self.setting}".rstrip()


@dataclass
class Running:
    test: Test
    process: subprocess.Popen[bytes]
    output: IO[bytes]
    started: float
    reminders: int = 0


@dataclass
class Result:
    test: Test
    has_passed: bool
    output: str
    seconds: float
    processor_seconds: float


class Load:
    """The share of the time in which the processors run work of normal priority."""

    def __init__(self) -> None:
        self.time = time.monotonic()
        self.ticks = self.busy_ticks()

    @staticmethod
    def busy_ticks() -> int:
        processors = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        ticks = 0
        for line in Path("/proc/stat").read_text().splitlines():
            name, *fields = line.split()
            if name in processors:
                user, _nice, system, _idle, _iowait, irq, softirq, steal = map(int, fields[:8])
                ticks += user + system + irq + softirq + steal
        return ticks

    def has_room(self) -> bool:
        """Whether a sample has just ended, and shows a low load."""
        now = time.monotonic()
        if now - self.time < SAMPLE_SECONDS:
            return False
        ticks = self.busy_ticks()
        capacity = (now - self.time) * os.sysconf("SC_CLK_TCK") * len(os.sched_getaffinity(0))
        load = (ticks - self.ticks) / capacity
        self.time = now
        self.ticks = ticks
        return load < LOAD_MAX


def start(test: Test) -> Running:
    # A test that copies the mounts would otherwise keep those of the others alive.
    command = ["unshare", "--mount", "env", *test.setting.split()]
    command += [test.program, "--ignored", "--exact", test.name]
    output = tempfile.TemporaryFile()  # noqa: SIM115 - `finish` closes it.
    process = subprocess.Popen(
        command, cwd=test.folder, stdin=subprocess.DEVNULL, stdout=output, stderr=output
    )
    return Running(test, process, output, time.monotonic())


def finish(running: Running) -> Result | None:
    """The result of a test; None while it runs."""
    seconds = time.monotonic() - running.started
    process_id, status, usage = os.wait4(running.process.pid, os.WNOHANG)
    if process_id == 0:
        if seconds > (running.reminders + 1) * REMINDER_SECONDS:
            running.reminders += 1
            print(f"still running after {seconds:.0f} s: {running.test.title()}", flush=True)
        return None
    running.process.returncode = os.waitstatus_to_exitcode(status)
    with running.output as file:
        file.seek(0)
        output = file.read().decode(errors="replace")
    # A name that selects no test also exits with 0.
    has_passed = status == 0 and "test result: ok. 1 passed" in output
    return Result(running.test, has_passed, output, seconds, usage.ru_utime + usage.ru_stime)


def report(result: Result) -> None:
    if result.has_passed:
        lines = [line for line in result.output.splitlines() if "missed a deadline" in line]
    else:
        # Indented, so that the count of this program is not taken for that of the queue.
        lines = [textwrap.indent(result.output, "    ")]
    verdict = "ok" if result.has_passed else "FAILED"
    lines.append(f"{verdict} in {result.seconds:.1f} s: {result.test.title()}")
    print("\n".join(lines), flush=True)


def run(tests: list[Test], at_once_min: int, at_once_max: int) -> list[Result]:
    waiting = deque(tests)
    running: list[Running] = []
    results = []
    load = Load()
    while waiting or running:
        has_room = load.has_room() and len(running) < at_once_max
        if waiting and (has_room or len(running) < at_once_min):
            running.append(start(waiting.popleft()))
        time.sleep(POLL_SECONDS)
        for one in list(running):
            if result := finish(one):
                running.remove(one)
                report(result)
                results.append(result)
    return results


def main() -> int:
    at_once_min, at_once_max, times = sys.argv[1:]
    tests = [Test(*line.split("\t")) for line in sys.stdin.read().splitlines()]
    if not tests:
        sys.exit("no test is selected")
    # Mixes the tests that compute with those that wait, in the same order each time.
    tests.sort(key=lambda test: zlib.crc32(test.title().encode()))

    results = []
    for result in run(tests, int(at_once_min), int(at_once_max)):
        if not result.has_passed and MISSED_DEADLINE in result.output:
            print(f"{result.test.title()} missed a deadline, and runs again alone", flush=True)
            results += run([result.test], 1, 1)
        else:
            results.append(result)

    with open(times, "a") as file:
        for result in results:
            seconds = f"{result.seconds:7.1f} {result.processor_seconds:7.1f}"
            file.write(f"{seconds}  {result.test.title()}\n")
    failed = [result.test.title() for result in results if not result.has_passed]
    for title in failed:
        print(f"failed: {title}")
    verdict = "FAILED" if failed else "ok"
    print(f"test result: {verdict}. {len(results) - len(failed)} passed; {len(failed)} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
