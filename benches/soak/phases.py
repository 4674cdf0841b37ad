"""Conducts a run: starts servers and clients, does what each phase needs, and checks the records at the end."""

import contextlib
import os
import sys
import tempfile
import threading
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

from beside_kafka import running_client

from .cluster import Cairnlog, Cluster, Kafka
from .forms import Phase, Plan, Step
from .samples import Writer
from .sampling import Sampler, SharedClient

LIVE_TOPIC, LIVE_PARTITIONS = "soak.live", 100
WIDE_TOPIC = "soak.wide"
REPLAY_CONSUMERS = 20
SLOW_CONSUMERS = 100
# As multiples of the live rate.
REPLAY_RATE = 3
WIDE_RATE = 0.3
# Each wide producer sends once in this time.
WIDE_PERIOD_SECONDS = 20
# What a phase does begins this late and ends this early, so that it delays no record of another phase.
LEAD_SECONDS, TRAIL_SECONDS = 1, 2
CATCH_UP_POLL_SECONDS = 2


@dataclass
class Conductor:
    plan: Plan
    cluster: Cluster
    side: SharedClient
    sampler: Sampler
    sampling: Future[None]
    victim: int = 0

    def sleep_until(self, seconds: float) -> None:
        """Raises what has ended the sampling, such as the exit of a server."""
        if wait([self.sampling], timeout=max(0, seconds - self.sampler.now())).done:
            self.sampling.result()

    def conduct(self, phase: Phase) -> None:
        self.sleep_until(phase.start + LEAD_SECONDS)
        print(f"{self.sampler.now():5.0f} s  {phase.step.value}", file=sys.stderr)
        seconds = max(1, phase.end - phase.start - LEAD_SECONDS - TRAIL_SECONDS)
        match phase.step:
            case Step.WARM_UP:
                self.rehearse(phase)
            case Step.REPLAYS:
                self.start_replays(self.plan.rate * REPLAY_RATE, seconds)
            case Step.SLOW:
                self.side.ask("slow", topic=LIVE_TOPIC, consumers=SLOW_CONSUMERS, seconds=seconds)
            case Step.WIDE:
                self.start_wide_producers(self.plan.wide_producers, seconds)
            case Step.KILL:
                self.victim = self.side.ask("leader", topic=LIVE_TOPIC)["node"]
                self.cluster.kill(self.victim)
            case Step.RETURN:
                self.cluster.start(self.victim)
                self.await_catch_up(phase)
            case Step.REPLACE:
                self.cluster.replace(self.victim)
                self.await_catch_up(phase)
        self.sleep_until(phase.end)

    def rehearse(self, phase: Phase) -> None:
        """Lets the JVMs compile the code of the later phases, which would otherwise take CPU time there."""
        seconds = max(1, phase.end // 6)
        self.sleep_until(phase.end / 4)
        self.start_replays(self.plan.rate, seconds)
        self.start_wide_producers(max(1, self.plan.wide_producers // 10), seconds)

    def start_replays(self, rate: int, seconds: int) -> None:
        self.side.ask("replay", topic=LIVE_TOPIC, partitions=LIVE_PARTITIONS, consumers=REPLAY_CONSUMERS, rate=rate, seconds=seconds)

    def start_wide_producers(self, producers: int, seconds: int) -> None:
        rate = max(1, round(self.plan.rate * WIDE_RATE * producers / self.plan.wide_producers))
        burst = max(1, rate * min(WIDE_PERIOD_SECONDS, seconds) // producers)
        partitions = self.plan.wide_partitions
        self.side.ask("wide", topic=WIDE_TOPIC, partitions=partitions, producers=producers, burst=burst, rate=rate, seconds=seconds)

    def await_catch_up(self, phase: Phase) -> None:
        def are_all_in_sync() -> bool:
            return bool(self.side.ask("in-sync", topics=f"{LIVE_TOPIC},{WIDE_TOPIC}")["all"])

        started = self.sampler.now()
        while self.sampler.now() < phase.end:
            self.sleep_until(min(phase.end, self.sampler.now() + CATCH_UP_POLL_SECONDS))
            if self.cluster.has_caught_up(self.victim, are_all_in_sync):
                self.sampler.writer.write("caught_up", step=phase.step.value, seconds=round(self.sampler.now() - started, 1))
                return


def describe_machine(cluster: Cluster, jars: Path) -> str:
    versions = [cluster.run_program("--version")] if isinstance(cluster, Cairnlog) else []
    versions += [jar.stem for jar in jars.glob("kafka-clients-*.jar")]
    # It decides how much of a slow consumer's response the kernel takes.
    congestion_control = Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip()
    return f"{', '.join(versions)}, {len(os.sched_getaffinity(0))} cores, TCP with {congestion_control}"


def carry_load(plan: Plan, cluster: Cluster, live: SharedClient, side: SharedClient, writer: Writer) -> None:
    phases = plan.form.phases()
    side.ask("create", topic=LIVE_TOPIC, partitions=LIVE_PARTITIONS, settings=cluster.live_topic_settings())
    side.ask("create", topic=WIDE_TOPIC, partitions=plan.wide_partitions, settings=cluster.wide_topic_settings())
    live.ask("start", topic=LIVE_TOPIC, partitions=LIVE_PARTITIONS, rate=plan.rate, seconds=phases[-1].end)
    sampler, stop = Sampler(cluster, live, side, writer), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        conductor = Conductor(plan, cluster, side, sampler, pool.submit(sampler.run_until, stop))
        try:
            for phase in phases:
                conductor.conduct(phase)
        finally:
            stop.set()
    conductor.sampling.result()
    print(f"{sampler.now():5.0f} s  waiting for the last records, which can take minutes after an overload", file=sys.stderr)
    loads = {"live": live.ask("finish"), **side.ask("finish")}
    # This one has the delays of the last records.
    sampler.sample()
    writer.write("checks", loads=loads)


def run(plan: Plan, program: str, parent: Path, jars: Path, samples: Path) -> None:
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=parent, prefix="soak-"))).resolve()
        arguments = (program, folder, samples.with_suffix(""), plan.form)
        cluster = Kafka(*arguments, jars) if plan.target == "kafka" else Cairnlog(*arguments)
        stack.callback(cluster.close)
        writer = Writer(stack.enter_context(samples.open("w")), plan, describe_machine(cluster, jars))

        def client(name: str, heap: str) -> SharedClient:
            (folder / name).mkdir()
            running = running_client(f"soak/{name}", folder / name, jars, heap, cluster.client_arguments)
            return SharedClient(stack.enter_context(running))

        live = client("LiveLoad", "1g")
        cluster.start_all()
        carry_load(plan, cluster, live, client("SideLoad", "2g"), writer)
