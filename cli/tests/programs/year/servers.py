"""Real servers on small disks, with a clock that can be moved on."""

import contextlib
import http.client
import json
import os
import random
import re
import signal
import struct
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

Json = Any

BACKGROUND_THREADS = {"cairnlog-scrub", "cairnlog-backup", "cairnlog-prune", "cairnlog-verify"}
MIB = 1 << 20
DAY_SECONDS = 24 * 3600
PATIENCE_SECONDS = 120
MAKE_FILE_SYSTEM = {
    "ext4": ["mkfs.ext4", "-q", "-b", "4096", "-m", "0", "-N", "8192"],
    "xfs": ["mkfs.xfs", "-q"],
    "btrfs": ["mkfs.btrfs", "-q", "--mixed"],
}


def run(*command: str | Path) -> str:
    result = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
    assert result.returncode == 0, f"{command} exited with {result.returncode}:\n{result.stdout}{result.stderr}"
    return result.stdout


def wait_while(obstacle: Callable[[], object]) -> None:
    """Waits until `obstacle` returns nothing."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while reason := obstacle():
        assert time.monotonic() < deadline, f"after {PATIENCE_SECONDS} s: {reason}"
        time.sleep(0.05)


class Clock:
    """The clock of all servers."""

    def __init__(self) -> None:
        run("cc", "-O2", "-shared", "-fPIC", "-o", "clock.so", Path(__file__).with_name("clock.c"), "-ldl")
        self.day = 0
        self.file = os.open("clock", os.O_RDWR | os.O_CREAT)
        os.write(self.file, bytes(8))
        self.variables = {"LD_PRELOAD": os.path.abspath("clock.so"), "YEAR_CLOCK": os.path.abspath("clock")}

    def now(self) -> float:
        return time.time() + self.day * DAY_SECONDS

    def next_day(self) -> None:
        self.day += 1
        os.pwrite(self.file, struct.pack("q", self.day * DAY_SECONDS), 0)


class Node:
    def __init__(self, number: int, clock: Clock, flags: list[str]) -> None:
        self.number = number
        self.clock = clock
        self.flags = flags
        self.address = f"127.0.0.1:{7410 + number}"
        self.http_port = 7480 + number
        self.kafka_port = 9090 + number
        self.disk = Path(f"disk-{number}")
        self.disk.mkdir()
        self.directory = self.disk / "log"
        self.events = Path(f"node-{number}.log")
        self.events_read_bytes = 0
        self.process: subprocess.Popen[bytes] | None = None
        self.earlier_cpu_seconds = 0.0

    def mount_new_disk(self, file_system: str, size: int) -> None:
        image = self.disk.with_suffix(".img")
        if self.disk.is_mount():
            run("umount", self.disk)
            image.unlink()
        with image.open("wb") as file:
            file.truncate(size)
        run(*MAKE_FILE_SYSTEM[file_system], image)
        run("mount", "-o", "loop", image, self.disk)

    def start(self) -> None:
        command = ["cairnlog", "serve", "--dir", str(self.directory), "--listen", self.address, *self.flags]
        command += ["--http", f"127.0.0.1:{self.http_port}", "--kafka", f"127.0.0.1:{self.kafka_port}"]
        with self.events.open("ab") as events:
            self.process = subprocess.Popen(command, stderr=events, env=os.environ | self.clock.variables)

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        assert self.process
        self.earlier_cpu_seconds = self.cpu_seconds()
        self.process.send_signal(how)
        code = self.process.wait(PATIENCE_SECONDS)
        assert code == (0 if how == signal.SIGTERM else -how), f"node {self.number} exited with {code}"
        self.process = None

    def status(self) -> Json:
        """Empty if the server does not respond."""
        assert self.process and self.process.poll() is None, f"node {self.number} has exited"
        connection = http.client.HTTPConnection("127.0.0.1", self.http_port, timeout=10)
        try:
            connection.request("GET", "/status")
            response = connection.getresponse()
            return json.load(response) if response.status == 200 else {}
        except (OSError, http.client.HTTPException):
            return {}
        finally:
            connection.close()

    def wait_for(self, what: str, condition: Callable[[Json], object]) -> None:
        def obstacle() -> str:
            status = self.status()
            return "" if status and condition(status) else f"node {self.number} lacks {what}: {json.dumps(status)}"

        wait_while(obstacle)

    def wait_until_ready(self) -> None:
        self.wait_for("readiness", lambda status: status["ready"] and status["role"] in ("leader", "follower"))

    def new_refusals(self) -> list[str]:
        """The events about a full disk since the last call. A client misses those that end while its request waits."""
        with self.events.open("rb") as events:
            events.seek(self.events_read_bytes)
            lines = [line for line in events if line.endswith(b"\n")]
        self.events_read_bytes += sum(map(len, lines))
        return [line.decode() for line in lines if b" storage_refuses: " in line]

    def flip_a_bit(self) -> None:
        """Damages one of the older sealed segments, which stay for ever. Only the server can mend it."""
        segments = sorted(self.directory.glob("*.seg"))
        path = random.choice(segments[: max(1, len(segments) // 3)])
        with path.open("r+b", buffering=0) as file:
            # Most of a compacted file is parity and padding. Its records follow the header.
            offset = 4096 + random.randrange(512)
            (byte,) = os.pread(file.fileno(), 1, offset)
            os.pwrite(file.fileno(), bytes([byte ^ 1]), offset)
            os.fsync(file.fileno())
        print(f"day {self.clock.day}: flipped a bit of {path} at {offset}")

    def disk_bytes(self) -> int:
        """Includes deleted files that are still open."""
        usage = os.statvfs(self.disk)
        return (usage.f_blocks - usage.f_bfree) * usage.f_frsize

    def memory_bytes(self) -> int:
        """Heap and stacks, without the pages of the program's file."""
        assert self.process
        (kib,) = re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{self.process.pid}/status").read_text())
        return int(kib) << 10

    def cpu_seconds(self) -> float:
        """Of all processes that this node has had."""
        assert self.process
        user, system = Path(f"/proc/{self.process.pid}/stat").read_text().split()[13:15]
        return self.earlier_cpu_seconds + (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def serving_seconds(self) -> dict[str, float]:
        """The CPU time of each thread that may work for a request, by its id."""
        assert self.process
        seconds = {}
        for thread in Path(f"/proc/{self.process.pid}/task").iterdir():
            # The thread may end meanwhile.
            with contextlib.suppress(OSError):
                if (thread / "comm").read_text().strip() not in BACKGROUND_THREADS:
                    seconds[thread.name] = int((thread / "schedstat").read_text().split()[0]) / 1e9
        return seconds
