"""The soak of a tiered log: live delays beside replays and beside a store that hangs, and then a replay of the whole topic."""

import contextlib
import http.client
import os
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from enum import Enum
from statistics import fmean

import bucket
from nodes import NODES
from relay import Relay
from soak.forms import Plan
from soak.phases import (
    LIVE_PARTITIONS,
    LIVE_TOPIC,
    REPLAY_CONSUMERS,
    REPLAY_RATE,
    describe_machine,
)
from soak.samples import Run, Writer
from soak.sampling import MIB, Sampler, SharedClient
from soak.store import LATENCY_SECONDS

from .cluster import (
    DISK_SHARE,
    RECORD_BYTES,
    Goal,
    Setup,
    Tiered,
    announce,
    judge_records,
    local_starts,
    read_all,
)


class Step(Enum):
    FILL = "filling"
    REHEARSAL = "rehearsal of replays"
    STEADY = "steady"
    LOCAL = "local replays"
    COLD = "cold replays"
    HANG = "the store hangs"
    AFTER = "afterwards"


STEPS = [*[Step.FILL] * 5, Step.REHEARSAL, Step.FILL, Step.STEADY, *[Step.LOCAL, Step.COLD] * 2, Step.HANG, *[Step.AFTER] * 2]
PHASES = len(STEPS)
# As many as a node runs.
DOWNLOADS = 8
COLD_TO_LOCAL_MAX = 1.5
HANG_TO_STEADY_MAX = 2
REPLAY_BYTES_PER_SECOND_MIN = 100e6
# Replays count as equally fast if each kind reaches this share of its rate.
REPLAY_RATE_SHARE_MIN = 0.9


@dataclass(frozen=True)
class Phase:
    step: Step
    start: int
    end: int


def phases_of(setup: Setup) -> list[Phase]:
    return [Phase(step, setup.seconds * index // PHASES, setup.seconds * (index + 1) // PHASES) for index, step in enumerate(STEPS)]


@dataclass
class Conductor:
    setup: Setup
    side: SharedClient
    relay: Relay
    sampler: Sampler
    sampling: Future[None]
    downloaded: dict[Phase, int] = field(default_factory=dict)
    # For each phase of cold replays: the records that no node had when it began.
    cold_records: list[int] = field(default_factory=list)

    def sleep_until(self, seconds: float) -> None:
        """Raises what has ended the sampling, such as the exit of a server."""
        if wait([self.sampling], timeout=max(0, seconds - self.sampler.now())).done:
            self.sampling.result()

    def conduct(self, phase: Phase) -> None:
        announce(phase.step.value)
        before = self.relay.downloaded
        match phase.step:
            case Step.REHEARSAL:
                self.start_replays(phase)
            case Step.LOCAL:
                local_records = phase.start * self.setup.rate - max(local_starts())
                self.start_replays(phase, behind=max(1, local_records // 2 // LIVE_PARTITIONS))
            case Step.COLD:
                self.cold_records.append(min(local_starts()))
                self.start_replays(phase)
            case Step.HANG:
                self.relay.flows.clear()
                self.start_replays(phase)
        self.sleep_until(phase.end)
        self.relay.flows.set()
        self.downloaded[phase] = self.relay.downloaded - before

    def start_replays(self, phase: Phase, **start: int) -> None:
        """They end a second early, so that they delay no record of the next phase."""
        rate, seconds = self.setup.rate * REPLAY_RATE, phase.end - phase.start - 1
        self.side.ask("replay", topic=LIVE_TOPIC, partitions=LIVE_PARTITIONS, consumers=REPLAY_CONSUMERS, rate=rate, seconds=seconds, **start)


def carry_load(cluster: Tiered, relay: Relay, live: SharedClient, side: SharedClient, writer: Writer) -> Conductor:
    cluster.start_load(live)
    sampler, stop = Sampler(cluster, live, side, writer), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        conductor = Conductor(cluster.setup, side, relay, sampler, pool.submit(sampler.run_until, stop))
        try:
            for phase in phases_of(cluster.setup):
                conductor.conduct(phase)
        finally:
            stop.set()
    conductor.sampling.result()
    announce("waiting for the last records")
    loads = {"live": live.ask("finish"), **side.ask("finish")}
    # This one has the delays of the last records.
    sampler.sample()
    writer.write("checks", loads=loads)
    return conductor


def p99_ms(run: Run, phase: Phase) -> float:
    return run.delay_ms("delivered", 0.99, phase.start, phase.end)


def replay_rate(run: Run, phase: Phase) -> float:
    return run.per_second("replayed", phase.start, phase.end) or 0


def print_phases(run: Run, conductor: Conductor) -> None:
    print(f"{run.machine}\n\n| seconds | phase | live p50 | p99 | replayed | from the store | disk of a node | memory of a node |")
    print("| --- | --- | ---: | ---: | ---: | ---: | ---: | ---: |")
    for phase, downloaded in conductor.downloaded.items():
        delays = f"{run.delay_ms('delivered', 0.5, phase.start, phase.end):,.1f} ms | {p99_ms(run, phase):,.1f} ms"
        rates = f"{replay_rate(run, phase):,.0f}/s | {downloaded / 1e6:,.0f} MB"
        sizes = " | ".join(f"{run.peak(name, phase.start, phase.end) or 0:,.0f} MiB" for name in ("disk_mib", "memory_mib"))
        print(f"| {phase.start} to {phase.end} | {phase.step.value} | {delays} | {rates} | {sizes} |")
    problems = sorted({problem for sample in run.samples for problem in sample.problems})
    print(f"\nProblems that the status has reported: {', '.join(problems) or 'none'}", flush=True)


def judge_load(run: Run, conductor: Conductor, disk_bytes: int) -> list[Goal]:
    setup = conductor.setup
    phases = phases_of(setup)
    p99 = {step: fmean(p99_ms(run, phase) for phase in phases if phase.step == step) for step in Step}
    replays = [phase for phase in phases if phase.step in (Step.LOCAL, Step.COLD)]
    slowest = min(replay_rate(run, phase) for phase in replays)
    seconds = replays[0].end - replays[0].start - 1
    planned_records = setup.rate * REPLAY_RATE * seconds
    is_fast = slowest * (seconds + 1) >= REPLAY_RATE_SHARE_MIN * planned_records
    altered = run.checks["replays"]["altered"]
    disk_mib = run.peak("disk_mib", 0, setup.seconds) or 0

    def compare(text: str, step: Step, base: Step, factor: float) -> Goal:
        measured = f"{p99[step]:,.1f} ms and {p99[base]:,.1f} ms"
        return Goal(text, measured, p99[step] / p99[base] <= factor)

    return [
        judge_records("The live consumer gets every record, once.", setup, run.checks["live"]),
        Goal(
            f"A node stays within two segments of its limit of {disk_bytes / MIB:,.0f} MiB.",
            f"{disk_mib:,.0f} MiB",
            disk_mib <= disk_bytes / MIB + 2 * setup.segment_mib,
        ),
        Goal(
            f"No node has the {planned_records:,} records of a cold replay.",
            f"{min(conductor.cold_records):,} are cold",
            min(conductor.cold_records) >= planned_records,
        ),
        Goal("All replays keep their rate, and are intact.", f"at least {slowest:,.0f}/s, {altered} altered", is_fast and not altered),
        compare(f"The p99 beside cold replays is within {COLD_TO_LOCAL_MAX} times that beside local ones.", Step.COLD, Step.LOCAL, COLD_TO_LOCAL_MAX),
        compare(f"While the store hangs, the p99 is within {HANG_TO_STEADY_MAX} times the steady one.", Step.HANG, Step.STEADY, HANG_TO_STEADY_MAX),
    ]


def download_all(minio: bucket.Bucket, relay: Relay) -> tuple[int, float]:
    """Returns the stored bytes of all objects with batches, and the seconds that their download takes."""

    def download(key: str) -> int:
        path = f"/{bucket.NAME}/{key}"
        with contextlib.closing(http.client.HTTPConnection(relay.address, timeout=60)) as connection:
            connection.request("GET", path, headers=bucket.signed_headers("GET", path, ""))
            response = connection.getresponse()
            # The server deletes the short objects that it has merged.
            assert response.status in (200, 404), f"GET {path} fails with {response.status}"
            return len(response.read())

    keys = longest_objects(minio.keys())
    started = time.monotonic()
    with ThreadPoolExecutor(DOWNLOADS) as pool:
        return sum(pool.map(download, keys)), time.monotonic() - started


def longest_objects(keys: list[str]) -> list[str]:
    """Leaves out each object whose batches are also in a longer one, which has replaced it."""
    ranges = []
    for key in keys:
        if name := key.partition("/segments/")[2]:
            segment, start, end = map(int, name.split("-")[:3])
            ranges.append((segment, start, -end, key))
    kept, covered = [], (0, 0)
    for segment, _, negative_end, key in sorted(ranges):
        if (segment, -negative_end) > covered:
            covered = (segment, -negative_end)
            kept.append(key)
    return kept


def replay_whole_topic(cluster: Tiered, side: SharedClient, minio: bucket.Bucket, relay: Relay) -> list[Goal]:
    setup = cluster.setup
    announce("reading every record")
    cold_records, before = min(*local_starts(), setup.records()), relay.downloaded
    counts = read_all(setup, side, cold_records)
    downloaded = relay.downloaded - before
    announce("downloading every object")
    stored_bytes, seconds = download_all(minio, relay)

    cold_rate = cold_records * RECORD_BYTES * 1000 / max(1, counts["cold_millis"])
    store_rate = setup.records() * RECORD_BYTES / seconds
    print(f"\nThe replay of {setup.records() * RECORD_BYTES / 1e6:,.0f} MB took {counts['millis'] / 1000:.1f} s, and downloaded {downloaded / 1e6:,.0f} MB.")
    print(f"{cold_records / setup.records():.0%} of it was cold. The store delivers its {stored_bytes / 1e6:,.0f} MB in {seconds:.1f} s.")
    print(f"Peak memory of the nodes: {', '.join(f'{cluster.peak_mib(node):,.0f} MiB' for node in NODES)}")
    return [
        judge_records("Java reads every record from offset 0, once.", setup, counts),
        Goal(
            f"The cold records arrive at {REPLAY_BYTES_PER_SECOND_MIN / 1e6:.0f} MB/s, or at half the rate of the store.",
            f"{cold_rate / 1e6:,.0f} MB/s; the store delivers the objects of {store_rate / 1e6:,.0f} MB/s",
            cold_rate >= min(REPLAY_BYTES_PER_SECOND_MIN, store_rate / 2),
        ),
    ]


def run(setup: Setup) -> list[Goal]:
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(setup.temporary_folder())
        minio = bucket.Bucket(folder)
        stack.callback(minio.kill)
        relay = Relay(bucket.PORT, LATENCY_SECONDS)
        # `Bucket` has replaced all of these variables.
        variables = {name: value for name, value in os.environ.items() if name.startswith("AWS_")}
        cluster = Tiered(setup, folder, "soak", bucket.URL, variables | relay.variables)
        stack.callback(cluster.close)
        cluster.disk_bytes = disk_bytes = int(setup.records() * RECORD_BYTES * DISK_SHARE)
        samples = setup.output / "soak.jsonl"
        plan = Plan("cairnlog", "tiering", setup.form(), setup.rate, wide_producers=0, wide_partitions=0)
        writer = Writer(stack.enter_context(samples.open("w")), plan, describe_machine(cluster, setup.jars))

        live = stack.enter_context(cluster.client("LiveLoad", "1g"))
        cluster.start_all()
        side = stack.enter_context(cluster.client("SideLoad", "2g"))
        cluster.create_topic(side)
        cluster.tier()
        conductor = carry_load(cluster, relay, live, side, writer)
        measured = Run.read(samples)
        print_phases(measured, conductor)
        return judge_load(measured, conductor, disk_bytes) + replay_whole_topic(cluster, side, minio, relay)
