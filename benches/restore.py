#!/usr/bin/env python3
"""Measures the restore of a log beside a plain copy of the objects of its backup.

Both begin with an empty page cache, and end when their files are durable. Needs root.
"""

import argparse
import json
import os
import random
import shutil
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

MIB = 1 << 20
# Packing finds no repetition at this distance.
BLOCK_BYTES = 32 * MIB


def run(*command: object) -> None:
    subprocess.run([str(word) for word in command], stdout=subprocess.DEVNULL, check=True)


def orders() -> bytes:
    """Lines of JSON with 1 KiB each, which pack to about a quarter."""
    chance = random.Random(1)

    def order() -> bytes:
        items = [{"sku": chance.randbytes(24).hex(), "warehouse": "north", "gift": False} for _ in range(10)]
        return json.dumps({"state": "paid", "items": items}).encode() + b"\n"

    return b"".join(order() for _ in range(BLOCK_BYTES // len(order())))


def make_log(program: Path, log: Path, size: int) -> None:
    block = orders()
    command = [str(program), "append", "--dir", str(log)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as appender:
        assert appender.stdin
        for _ in range(size // BLOCK_BYTES):
            appender.stdin.write(block)
    if appender.returncode != 0:
        raise SystemExit("the append has failed")


def bytes_in(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())


def seconds_of(command: list[object], result: Path) -> float:
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("1")
    # The program itself is no part of the measurement.
    run(command[0], "--version")
    began = time.monotonic()
    run(*command)
    run("sync", "--file-system", result)
    seconds = time.monotonic() - began
    shutil.rmtree(result)
    return seconds


def measure(program: Path, folder: Path, backup: Path, rounds: int) -> None:
    result = folder / "result"
    commands: dict[str, list[object]] = {
        "copy": ["cp", "--recursive", "--reflink=never", backup, result],
        "restore": [program, "restore", "--from", backup, "--dir", result],
    }
    seconds: dict[str, list[float]] = {name: [] for name in commands}
    for number in range(rounds):
        for name in sorted(commands, reverse=number % 2 == 1):
            seconds[name].append(seconds_of(commands[name], result))
    megabytes = bytes_in(backup) / 1e6
    copy, restore = (megabytes / statistics.median(seconds[name]) for name in commands)
    print(f"| {backup.name} | {megabytes:,.0f} MB | {copy:,.0f} MB/s | {restore:,.0f} MB/s | {restore / copy:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=Path, help="a build of cairnlog")
    parser.add_argument("dir", type=Path, help="a directory on the disk to measure")
    parser.add_argument("--mib", type=int, default=2048, help="the size of the records")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    program = options.program.absolute()

    print("| backup | its objects | `cp` and `sync` | `restore` | restore ÷ copy |")
    print("| --- | ---: | ---: | ---: | ---: |")
    with tempfile.TemporaryDirectory(dir=options.dir) as name:
        folder = Path(name)
        make_log(program, folder / "log", options.mib * MIB)
        for kind, flags in (("plain", ["--pack", "off"]), ("packed", [])):
            run(program, "backup", "--dir", folder / "log", "--to", folder / kind, *flags)
            measure(program, folder, folder / kind, options.rounds)


if __name__ == "__main__":
    main()
