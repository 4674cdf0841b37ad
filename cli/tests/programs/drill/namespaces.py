"""Runs a script again as process 1 of private namespaces, where it may mount disks and use any port."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from cluster import run


def run_in_namespaces(program: Path, work: Path, *arguments: str) -> bool:
    """Repeats the command line in `work`, with further arguments. After a failure, prints the last events of each node."""
    # A build must not replace the program between two restarts.
    shutil.copy(program, work / "cairnlog")
    # The kernel ends all processes and mounts of the namespaces when the script exits.
    unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    command = [*unshare, sys.executable, "-Bu", os.path.abspath(sys.argv[0]), *sys.argv[1:], *arguments]
    # No variable of the caller may become a setting.
    variables = {"PATH": f"{work}:{os.environ['PATH']}:/usr/sbin", "RUST_BACKTRACE": "1", "TZ": "UTC"}
    variables["PLANTED_FAULT"] = os.environ.get("PLANTED_FAULT", "")
    if subprocess.run(command, cwd=work, env=variables, check=False).returncode == 0:
        return True
    for events in sorted(work.glob("node-*.log")):
        print(f"\n-- {events.name}", *events.read_text().splitlines()[-10:], sep="\n")
    return False


def run_check(parser: argparse.ArgumentParser, check: Callable[[argparse.Namespace], None]) -> int:
    """The `main` of a script that runs one check in namespaces. `parser` has the script's own flags. Returns the exit code."""
    parser.add_argument("program", type=Path, help="a build of cairnlog")
    parser.add_argument("--in-namespaces", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.in_namespaces:
        check(options)
        return 0

    work = Path(tempfile.mkdtemp(prefix=f"cairnlog-{Path(sys.argv[0]).stem}-"))
    if not run_in_namespaces(options.program, work, "--in-namespaces"):
        print(f"\nThe check has failed. Its events and disks are in {work}")
        return 1
    shutil.rmtree(work)
    print("passed")
    return 0


def enter_namespaces() -> None:
    assert os.getpid() == 1, "only process 1 of a new PID namespace may mount the disks"
    run("ip", "link", "set", "lo", "up")
