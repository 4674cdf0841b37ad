"""Measures the share of a backup in MinIO that a read of a period and an erasure download.

    benches/downloads.py PROGRAM DIR [--gb N]

Needs `minio`, the packages that `.ci/clients` installs, and three times N GB in DIR. Exits with 1 if a goal is missed.
"""

import argparse
import base64
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "cli/tests/programs/drill"))

from bucket import PORT, URL, Bucket, free_port
from cluster import attempt, run, wait_while
from confluent_kafka import KafkaError, Message, Producer
from relay import Relay

TOPIC = "clicks"
# Base64 makes a value of 1 KiB, which compresses to about this length again.
RANDOM_BYTES = 768
# The key and the value of a record in these hundredths of the log.
ERASED = {25: "customer-who-leaves-first", 75: "customer-who-leaves-second"}
READ_HUNDREDTH = 50
SHARE_MAX = 1 / 20
QUIET_SECONDS = 15
PATIENCE_SECONDS = 3600


class Server:
    def __init__(self, program: Path) -> None:
        self.program = program
        self.address, self.kafka = (f"127.0.0.1:{free_port()}" for _ in range(2))
        self.relay = Relay(PORT)

    @contextlib.contextmanager
    def running(self, folder: Path) -> Iterator[None]:
        command = [str(self.program), "serve", "--dir", str(folder / "log"), "--backup-to", URL, "--log-level", "warn"]
        command += ["--listen", self.address, "--kafka", self.kafka, "--http", "127.0.0.1:0"]
        with subprocess.Popen(command, env=os.environ | self.relay.variables, stdout=subprocess.DEVNULL) as process:
            try:
                wait_while(lambda: attempt(*self.client("topic", "create", TOPIC, "--partitions", "6")).returncode)
                yield
            finally:
                process.kill()

    def client(self, *arguments: str) -> list[str]:
        return [str(self.program), *arguments, "--server", self.address]

    def wait_until_quiet(self) -> None:
        """The server reads each new object back, which is no part of an erasure."""

        def obstacle() -> str:
            before = self.relay.downloaded
            time.sleep(QUIET_SECONDS)
            status = json.loads(run(*self.client("status", "--format", "json")))
            is_quiet = status["backup"]["end_lsn"] == status["end_lsn"] and self.relay.downloaded - before < 1e6
            return "" if is_quiet else f"the backup is busy: {status['backup']}"

        wait_while(obstacle, PATIENCE_SECONDS)

    def erase(self, key: str) -> int:
        """Returns the downloaded bytes."""
        self.wait_until_quiet()
        before = self.relay.downloaded
        command = self.client("topic", "erase", TOPIC, "--key", key, "--confirm", "--timeout", str(PATIENCE_SECONDS))
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
        return self.relay.downloaded - before


def produce(server: Server, records_per_hundredth: int) -> list[str]:
    """Returns the 101 times at which the hundredths begin and end."""
    errors: list[KafkaError] = []

    def note(error: KafkaError | None, _: Message) -> None:
        if error:
            errors.append(error)

    settings = {"enable.idempotence": True, "delivery.report.only.error": True, "on_delivery": note}
    producer = Producer({"bootstrap.servers": server.kafka, **settings})

    def time_after_all_records() -> str:
        assert producer.flush(PATIENCE_SECONDS) == 0 and not errors, errors[:1]
        time.sleep(0.005)
        now = datetime.now(UTC).isoformat(timespec="milliseconds")
        time.sleep(0.005)
        return now

    times = [time_after_all_records()]
    for hundredth in range(100):
        if key := ERASED.get(hundredth):
            producer.produce(TOPIC, key.encode(), key.encode())
        for number in range(records_per_hundredth):
            producer.produce(TOPIC, base64.b64encode(os.urandom(RANDOM_BYTES)), b"%d" % number)
            # The producer's queue has 100,000 records.
            if number % 50_000 == 49_999:
                producer.flush(PATIENCE_SECONDS)
        times.append(time_after_all_records())
    return times


def read_period(program: Path, since: str, until: str, expected_records: int) -> int:
    """Returns the downloaded bytes."""
    relay = Relay(PORT)
    command = [str(program), "read", "--backup", URL, "--topic", TOPIC, "--since", since, "--until", until]
    records = subprocess.run(command, env=os.environ | relay.variables, stdout=subprocess.PIPE, check=True).stdout.count(b"\n")
    assert records == expected_records, f"the period has {records} records instead of {expected_records}"
    return relay.downloaded


def measure(server: Server, bucket: Bucket, gigabytes: float) -> bool:
    records_per_hundredth = int(gigabytes * 1e9 / RANDOM_BYTES / 100)
    times = produce(server, records_per_hundredth)
    server.wait_until_quiet()
    # This counts only the objects that the manifest lists, at their stored size.
    verify = [str(server.program), "backup", "verify", "--from", URL, "--format", "json"]
    backup_bytes = json.loads(subprocess.run(verify, stdout=subprocess.PIPE, check=True).stdout)["bytes"]
    print(f"| in a backup of {backup_bytes / 1e6:,.0f} MB | downloaded | share |\n| --- | ---: | ---: |")

    def report(what: str, downloaded: int) -> float:
        share: float = downloaded / backup_bytes
        print(f"| {what} | {downloaded / 1e6:,.1f} MB | {share:.1%} |", flush=True)
        return share

    period = read_period(server.program, times[READ_HUNDREDTH], times[READ_HUNDREDTH + 1], records_per_hundredth)
    period_share = report("a read of a hundredth", period)
    first, second = ERASED.values()
    report("the first erasure of one record", server.erase(first))
    assert bucket.keys_with(second), "the search does not find the record before its erasure"
    erasure_share = report("the second erasure of one record", server.erase(second))
    remaining = bucket.keys_with(second)
    print(f"\nObjects that still have that record: {', '.join(remaining) or 'none'}")
    return period_share <= SHARE_MAX and erasure_share < SHARE_MAX and not remaining


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=Path, help="a build of cairnlog")
    parser.add_argument("dir", type=Path, help="a directory for the log and the bucket")
    parser.add_argument("--gb", type=float, default=5, help="the size of the backup")
    options = parser.parse_args()
    # No variable of the caller may become a setting.
    for name in [name for name in os.environ if name.startswith("CAIRNLOG_")]:
        del os.environ[name]

    with tempfile.TemporaryDirectory(dir=options.dir) as folder, contextlib.ExitStack() as stack:
        bucket = Bucket(Path(folder))
        stack.callback(bucket.kill)
        server = Server(options.program.absolute())
        stack.enter_context(server.running(Path(folder)))
        return 0 if measure(server, bucket, options.gb) else 1


if __name__ == "__main__":
    sys.exit(main())
