"""Measures three nodes whose log is tiered.

    PYTHONPATH=benches python3 -B -m tiering soak PROGRAM DIR OUTPUT --jars JARS
    PYTHONPATH=benches python3 -B -m tiering age PROGRAM DIR OUTPUT --jars JARS

Both print Markdown, and exit with 1 if a goal is missed. They need Linux, a JDK 17 or newer, and the packages that `.ci/clients`
installs. `soak` also needs `minio`. "Tiering" in METHODS.md has the method.
"""

import argparse
import os
import signal
import sys
from pathlib import Path

from . import age, load
from .cluster import Setup, print_goals


def parse_options() -> argparse.Namespace:
    common = argparse.ArgumentParser(add_help=False)
    add = common.add_argument
    add("program", type=Path, help="a build of cairnlog")
    add("folder", type=Path, help="a folder with 30 GB free on the disk to measure")
    add("output", type=Path, help="a folder for the samples and the servers' logs")
    add("--jars", type=Path, default=os.environ.get("TEST_KAFKA_JARS"), help="Kafka's jars (default: TEST_KAFKA_JARS)")
    add("--rate", type=int, default=10_000, help="live records of 1 KiB a second (default: 10000)")
    add("--segment-mib", type=int, default=64, help="a short run needs short segments (default: 64)")

    parser = argparse.ArgumentParser(prog="tiering", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    add = commands.add_parser("soak", parents=[common], help="live delays and cold replays, on MinIO").add_argument
    add("--seconds", type=int, default=1800, help=f"of the load. Each of its {load.PHASES} phases has an equal share (default: 1800)")
    add = commands.add_parser("age", parents=[common], help="a replacement and a recovery, behind a generated past").add_argument
    add("--past-gb", type=int, nargs=2, default=[10, 100_000], metavar=("SMALL", "LARGE"), help="default: 10 100000")
    add("--seconds", type=int, default=250, help="of the load that writes the real records (default: 250)")
    add("--settle-seconds", type=int, default=60, help="from serving until disk and memory are measured (default: 60)")

    options = parser.parse_args()
    if not options.jars or not any(options.jars.glob("kafka-clients-*.jar")):
        parser.error("--jars must name a folder that `.ci/kafka-jars DIR` has filled")
    if min(options.rate, options.segment_mib) <= 0 or options.seconds < 2 * load.PHASES:
        parser.error(f"all numbers must be positive, and --seconds at least {2 * load.PHASES}")
    if options.command == "age" and min(options.past_gb) < 2:
        parser.error("a past has at least 2 GB")
    return options


def main() -> bool:
    options = parse_options()
    # Without the cleanup, the servers would stay behind.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options.output.mkdir(parents=True, exist_ok=True)
    program, folder, output, jars = (path.resolve() for path in (options.program, options.folder, options.output, options.jars))
    setup = Setup(str(program), folder, output, jars, options.rate, options.seconds, options.segment_mib)
    if options.command == "soak":
        return print_goals(load.run(setup))
    return print_goals(age.run(setup, options.past_gb, options.settle_seconds))


sys.exit(0 if main() else 1)
