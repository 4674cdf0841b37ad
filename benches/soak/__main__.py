"""Keeps three nodes of Cairnlog or three brokers of Kafka busy, and judges whether they stay level.

    PYTHONPATH=benches python3 -B -m soak run PROGRAM DIR SAMPLES --jars JARS
    PYTHONPATH=benches python3 -B -m soak report SAMPLES [SAMPLES] --picture FILE

Both print Markdown, and exit with 1 if a goal is missed. Needs Linux and a JDK 17 or newer. "The soak" in METHODS.md has the method.
"""

import argparse
import os
import shutil
import signal
import sys
from dataclasses import replace
from pathlib import Path

from . import phases
from .forms import FORMS, Plan, Step
from .picture import Picture
from .samples import Run
from .sampling import DISK_BYTES_MAX
from .tables import print_comparison, print_run
from .verdicts import judge, print_verdicts

FULL_RATE = 10_000


def report(files: list[Path], picture: Path | None) -> bool:
    """Returns whether all goals are met."""
    runs = sorted(map(Run.read, files), key=lambda run: run.plan.target)
    by_target = {run.plan.target: run for run in runs}
    if len(by_target) < len(runs) or replace(runs[0].plan, target=runs[-1].plan.target) != runs[-1].plan:
        sys.exit("only runs of different targets with the same options can be combined")
    ours, kafka = by_target.get("cairnlog"), by_target.get("kafka")
    for run in runs:
        print_run(run)
    if ours and kafka:
        print_comparison(ours, kafka)
    verdicts = judge(ours, kafka)
    print_verdicts(verdicts)
    if picture:
        picture.write_text(Picture(runs).svg())
    return all(verdict.is_met for verdict in verdicts if verdict.counts)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="soak", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    add = commands.add_parser("run", help="measure one target, and report on it").add_argument
    add("program", help="the program cairnlog, which also makes Kafka's certificates")
    add("folder", type=Path, help="a folder with 30 GB free on the disk to measure")
    add("samples", type=Path, help="the file to write, such as short.jsonl. The picture and the servers' logs go beside it")
    add("--jars", type=Path, default=os.environ.get("TEST_KAFKA_JARS"), help="Kafka's jars (default: TEST_KAFKA_JARS)")
    add("--target", choices=["cairnlog", "kafka"], default="cairnlog", help="default: cairnlog")
    add("--form", choices=FORMS, default="short", help="10 minutes, or an hour (default: short)")
    add("--rate", type=int, default=FULL_RATE, help="live records a second; replays and wide producers follow it (default: 10000)")
    add("--wide-producers", type=int, default=200, help="default: 200")
    add("--wide-partitions", type=int, default=1000, help="default: 1000")
    add("--time-factor", type=float, default=1, help="scales the phases and the periods of deletion, to try the soak (default: 1)")
    add("--steady-only", action="store_true", help="end after the first steady phase, and judge only the records")
    add = commands.add_parser("report", help="report on a run again, or on those of both targets").add_argument
    add("samples", type=Path, nargs="+")
    add("--picture", type=Path, help="the SVG file to write")
    options = parser.parse_args()
    if options.command == "run":
        if not options.jars or not any(options.jars.glob("kafka-clients-*.jar")):
            parser.error("--jars must name a folder that `.ci/kafka-jars DIR` has filled")
        if min(options.rate, options.wide_producers, options.wide_partitions, options.time_factor) <= 0:
            parser.error("all numbers must be positive")
        # A log on a nearly full disk gives up its undo window, and packs at any rate.
        needed_bytes = DISK_BYTES_MAX * min(1, options.rate / FULL_RATE)
        if not options.folder.is_dir() or shutil.disk_usage(options.folder).free < needed_bytes:
            parser.error(f"{options.folder} must be a folder with {needed_bytes / 1e9:.0f} GB free")
    return options


def main() -> bool:
    options = parse_options()
    if options.command == "report":
        return report(options.samples, options.picture)
    # Without the cleanup, the servers would stay behind.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    form = FORMS[options.form].scaled(options.time_factor)
    if options.steady_only:
        form = form.until(Step.STEADY)
    plan = Plan(options.target, options.form, form, options.rate, options.wide_producers, options.wide_partitions)
    phases.run(plan, options.program, options.folder, options.jars.resolve(), options.samples)
    return report([options.samples], options.samples.with_suffix(".svg"))


sys.exit(0 if main() else 1)
