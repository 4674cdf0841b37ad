#!/usr/bin/env python3
"""Tests the drill: it must fail, and for the right reason, with each fault planted in a copy of the program.

One build contains all faults, and the variable PLANTED_FAULT selects one. Without it, the copy behaves as the original.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

FOLDER = Path(__file__).resolve().parent
ROOT = FOLDER.parents[3]


@dataclass(frozen=True)
class Fault:
    description: str
    scenario: str
    # A pattern for the assertion that must end the drill.
    symptom: str
    file: str
    # `statement` runs before this line.
    line: str
    statement: str
    # Filling the disks takes most of a drill's time.
    needs_used_disks: bool = False


FAULTS = {
    "unpacked": Fault(
        "a restore does not pack",
        "cluster",
        "recover exits with (?s:.*)disk space",
        "replication/backup/src/restore/build.rs",
        "        Builder { job, plan: job.plan(), end_lsn: job.end_lsn, packs: layout > Layout::Plain }",
        "return Builder { job, plan: job.plan(), end_lsn: job.end_lsn, packs: false };",
        needs_used_disks=True,
    ),
    "successor": Fault(
        "a restore takes the successor for the deleted topic",
        "successor",
        "gone without a report",
        "cli/src/commands/restore/generations.rs",
        "    let is_folder = existing.is_none() && is_folder(search, wanted);",
        "return Ok(existing);",
    ),
    "stop": Fault(
        "an orderly stop makes no last copy",
        "stop",
        "gone without a report",
        "replication/server/src/node/operator/backup/stopping.rs",
        "        let deadline = Instant::now() + TIME_LIMIT;",
        "return;",
    ),
    "pause": Fault(
        "one slow write stops the backup for ten times as long",
        "stall",
        "the backup of log . lacks records",
        "replication/backup/src/copy/head.rs",
        "        let cost = self.last.min(self.previous);",
        "return interval.max(self.last * 10);",
    ),
    "history": Fault(
        "a position does not name its history",
        "stall+cluster",
        "has skipped",
        "replication/protocol/src/history.rs",
        "        if let Some(end_lsn) = self.marks.end_of(position.writer) {",
        "return None;",
    ),
    "reserve": Fault(
        "automatic trims use up the reserve",
        "disks",
        "'set', 'dump'.* exited with",
        "engine/src/streams/retention/expiry/batching.rs",
        "        let segment = shared.state.lock().writer.durable_end().segment;",
        "return bundle(operations, SpaceUse::Compacts);",
        needs_used_disks=True,
    ),
}


def plant(name: str, source: str) -> str:
    fault = FAULTS[name]
    assert source.count(f"\n{fault.line}\n") == 1, f"{fault.file} does not have the line of the fault {name} exactly once"
    condition = f'std::env::var("PLANTED_FAULT").is_ok_and(|name| name == "{name}")'
    return source.replace(f"\n{fault.line}\n", f"\nif {condition} {{ {fault.statement} }}\n{fault.line}\n")


def build() -> Path:
    work = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).absolute() / "faults"
    sources = work / "sources"
    shutil.rmtree(sources, ignore_errors=True)
    sources.mkdir(parents=True)
    for name in ("Cargo.toml", "Cargo.lock", "README.md"):
        shutil.copy2(ROOT / name, sources)
    for name in ("engine", "replication", "cli", "fuzz", "benches"):
        shutil.copytree(ROOT / name, sources / name, symlinks=True, ignore=shutil.ignore_patterns("target"))
    for name, fault in FAULTS.items():
        (sources / fault.file).write_text(plant(name, (sources / fault.file).read_text()))

    variables = {"CARGO_TARGET_DIR": str(work)}
    subprocess.run(["cargo", "build", "--release", "--locked", "-p", "cairnlog"], cwd=sources, env=os.environ | variables, check=True)
    return work / "release/cairnlog"


def is_noticed(name: str, program: Path) -> bool:
    fault = FAULTS[name]
    # A drill that fails leaves its disks behind.
    with tempfile.TemporaryDirectory() as disks:
        command = [sys.executable, "-B", str(FOLDER / "drill.py"), str(program), "--scenarios", fault.scenario]
        command += [] if fault.needs_used_disks else ["--used-share", "0.2"]
        variables = os.environ | {"PLANTED_FAULT": name, "TMPDIR": disks}
        drill = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    symptom = re.search(f"^AssertionError: .*{fault.symptom}.*", drill.stderr, re.MULTILINE)
    if drill.returncode == 0 or symptom is None:
        outcome = "has passed" if drill.returncode == 0 else "has failed for another reason"
        print(f"{drill.stdout}{drill.stderr}NOT NOTICED: {fault.description}. The drill {outcome}.", flush=True)
        return False
    print(f"noticed: {fault.description}\n    {symptom[0][:200]}", flush=True)
    return True


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--faults", nargs="*", choices=FAULTS, default=list(FAULTS), help="only these")
    parser.add_argument("--program", type=Path, help="a copy that an earlier run has built")
    parser.add_argument("--lines", action="store_true", help="only check that the sources have the quoted lines")
    options = parser.parse_args()
    for name, fault in FAULTS.items():
        plant(name, (ROOT / fault.file).read_text())
    if options.lines:
        return 0
    program = options.program or build()
    noticed = [is_noticed(name, program) for name in options.faults]
    return 0 if all(noticed) else 1


if __name__ == "__main__":
    sys.exit(main())
