"""The servers of both targets: how they are set up, killed and replaced, and what they say about their backlogs."""

import contextlib
import http.client
import json
import os
import subprocess
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Any

from beside_kafka import new_broker
from nodes import BROKERS, NODES, listens, node_is_ready, wait_until

from . import store
from .forms import Form

Status = dict[str, Any]
STATUS_SECONDS_MAX = 2
CAUGHT_UP_MS = 1000


def file_bytes(folder: Path | str) -> int:
    """Allocated bytes, because Kafka's indexes are sparse. Files may vanish meanwhile."""
    total = 0
    with contextlib.suppress(FileNotFoundError), os.scandir(folder) as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError):
                total += file_bytes(entry.path) if entry.is_dir() else entry.stat().st_blocks * 512
    return total


class Cluster(ABC):
    """Three servers in `folder`, whose output goes to `logs`.node-N.log. Their clients need TLS and a token."""

    def __init__(self, program: str, folder: Path, logs: Path, form: Form) -> None:
        self.program, self.folder, self.logs, self.form = program, folder, logs, form
        # No setting of the caller may change a default, or send the backup elsewhere.
        self.environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("CAIRNLOG_", "AWS_")) and not name.lower().endswith("_proxy")
        }
        # Held while a process is measured, so that it is not killed meanwhile.
        self.lock = threading.Lock()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.commands: dict[int, list[str]] = {}
        self.log_names: set[str] = set()
        self.run_program("cert", "create", "--out", f"{folder}/tls", "--nodes", "3")
        permissions = ["--append", "soak/", "--read", "soak/", "--manage", "soak/", "--group", "soak"]
        self.token = self.run_program("token", "soak", "--file", f"{folder}/tokens.toml", *permissions)
        (folder / "token").write_text(self.token)
        self.client_arguments = [BROKERS, f"{folder}/tls/ca/ca.pem", f"{folder}/token"]

    @abstractmethod
    def directory(self, node: int) -> Path: ...

    @abstractmethod
    def set_up(self, node: int) -> list[str]:
        """Prepares a node without data, and returns its command."""

    @abstractmethod
    def is_ready(self, node: int) -> bool: ...

    @abstractmethod
    def has_caught_up(self, node: int, are_all_in_sync: Callable[[], bool]) -> bool:
        """The function asks for the in-sync replicas through Kafka's protocol."""

    def live_topic_settings(self) -> str:
        return f"retention.ms={self.form.retention * 1000}"

    def wide_topic_settings(self) -> str:
        """Its records outlive those around them, so that compaction has to rewrite segments."""
        return f"retention.ms={2 * self.form.retention * 1000}"

    def backlogs(self) -> tuple[dict[str, float], list[str]]:
        """The figures that the servers report now, and the kinds of their problems."""
        return {}, []

    def run_program(self, *arguments: str) -> str:
        ended = subprocess.run([self.program, *arguments], env=self.environment, check=False, capture_output=True, text=True)
        if ended.returncode:
            raise RuntimeError(f"`cairnlog {arguments[0]}` failed: {ended.stderr}")
        return ended.stdout.strip()

    def spawn(self, name: str, command: list[str]) -> None:
        with open(f"{self.logs}.{name}.log", "ab" if name in self.log_names else "wb") as log, self.lock:
            self.processes[name] = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)
        self.log_names.add(name)

    def require_running(self) -> None:
        with self.lock:
            for name, process in self.processes.items():
                if process.poll() is not None:
                    raise RuntimeError(f"{name} exited with {process.returncode}: see {self.logs}.{name}.log")

    def start_all(self) -> None:
        def all_ready() -> bool:
            self.require_running()
            return all(map(self.is_ready, NODES))

        self.commands = {node: self.set_up(node) for node in NODES}
        for node in NODES:
            self.start(node)
        wait_until("the servers are ready", all_ready)

    def start(self, node: int) -> None:
        self.spawn(f"node-{node}", self.commands[node])

    def kill(self, node: int) -> None:
        with self.lock:
            process = self.processes.pop(f"node-{node}")
        process.kill()
        process.wait()

    def replace(self, node: int) -> None:
        self.kill(node)
        # A deletion would keep the disk of the other nodes busy.
        self.directory(node).rename(self.folder / "lost")
        self.commands[node] = self.set_up(node)
        self.start(node)

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            process.wait()


def status_of(node: int) -> Status | None:
    """None while the node is down, opens its log, or is too busy to respond."""
    with contextlib.closing(http.client.HTTPConnection(f"127.0.0.1:2748{node}", timeout=STATUS_SECONDS_MAX)) as connection:
        try:
            connection.request("GET", "/status")
            response = connection.getresponse()
            status: Status = json.load(response)
        except (OSError, http.client.HTTPException):
            return None
    return status if response.status == 200 else None


def statuses() -> dict[int, Status]:
    return {node: status for node in NODES if (status := status_of(node))}


def leader_among(known: dict[int, Status]) -> Status | None:
    leaders = [status for status in known.values() if status["role"] == "leader"]
    return max(leaders, key=lambda status: int(status["epoch"]), default=None)


class Cairnlog(Cluster):
    def start_all(self) -> None:
        self.start_store()
        super().start_all()

    def start_store(self) -> None:
        (self.folder / "store").mkdir()
        self.environment.update(store.VARIABLES, PYTHONPATH=str(Path(__file__).parent.parent))
        self.spawn("store", [sys.executable, "-B", "-m", store.__name__, f"{self.folder}/store"])
        wait_until("the store listens", lambda: listens(store.PORT))

    def directory(self, node: int) -> Path:
        return self.folder / f"log-{node}"

    def settings(self, node: int) -> dict[str, object]:
        """Those of cli/docs/run/production.md, and `undo_seconds`."""
        return {
            "node_id": node,
            "peer": [f"{peer}=127.0.0.1:2740{peer}" for peer in NODES],
            "dir": str(self.directory(node)),
            "http": f"127.0.0.1:2748{node}",
            "kafka": [f"127.0.0.1:2909{node}"],
            "tls_dir": f"{self.folder}/tls/node-{node}",
            "token_file": f"{self.folder}/tokens.toml",
            "backup_to": "s3://soak/backup",
            "backup_keep_for": f"{self.form.backup_period}s",
            "undo_seconds": f"{self.form.undo_window}s",
        }

    def settings_file(self, node: int) -> Path:
        return self.folder / f"serve-{node}.toml"

    def set_up(self, node: int) -> list[str]:
        file = self.settings_file(node)
        file.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in self.settings(node).items()))
        return [self.program, "serve", "--config", str(file)]

    def is_ready(self, node: int) -> bool:
        return node_is_ready(node)

    def has_caught_up(self, node: int, are_all_in_sync: Callable[[], bool]) -> bool:
        leader, own = leader_among(statuses()), status_of(node)
        if not leader or not own or not own["ready"] or own["role"] not in ("follower", "leader"):
            return False
        return leader["node_id"] == node or any(
            follower["node_id"] == node
            and follower["in_service"]
            and follower["behind_ms"] < CAUGHT_UP_MS
            # Otherwise the leader still describes the node's previous disk.
            and follower["durable_lsn"] <= own["durable_lsn"]
            for follower in leader["followers"]
        )

    def backlogs(self) -> tuple[dict[str, float], list[str]]:
        known = statuses()
        figures: dict[str, float] = {}
        if with_log := {node: status for node, status in known.items() if status["archive"] and status["compaction"]}:
            figures["packing"] = max(status["archive"]["waiting"] for status in with_log.values())
            figures["parity"] = max(status["parity_backlog_bytes"] / status["segment_bytes"] for status in with_log.values())
            figures["compaction"] = max(status["compaction"]["backlog_segments"] for status in with_log.values())
            figures["has_deleted"] = all(
                status["first_lsn"] > 1 or status["compaction"]["freed_bytes"] > 0 for status in with_log.values()
            )
        if leader := leader_among(known):
            figures["leader"] = leader["node_id"]
            figures["follower_seconds"] = max((follower["behind_ms"] for follower in leader["followers"]), default=0) / 1000
            figures["backup_seconds"] = leader["backup"]["age_ms"] / 1000
            if restorable := leader["backup"]["restorable"]:
                figures["restorable_from_lsn"] = restorable["first_lsn"]
        return figures, sorted({problem["kind"] for status in known.values() for problem in status["problems"]})


class Kafka(Cluster):
    def __init__(self, program: str, folder: Path, logs: Path, form: Form, jars: Path) -> None:
        super().__init__(program, folder, logs, form)
        self.jars = jars

    def directory(self, node: int) -> Path:
        return self.folder / f"broker-{node}"

    def set_up(self, node: int) -> list[str]:
        tls = self.folder / f"tls/node-{node}"
        (tls / "both.pem").write_text((tls / "key.pem").read_text() + (tls / "cert.pem").read_text())
        login = f'org.apache.kafka.common.security.plain.PlainLoginModule required user_soak="{self.token}";'
        settings = {
            "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL",
            "sasl.enabled.mechanisms": "PLAIN",
            "listener.name.sasl_ssl.plain.sasl.jaas.config": login,
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": tls / "both.pem",
            "log.retention.check.interval.ms": 5000,
            "log.segment.delete.delay.ms": self.form.undo_window * 1000,
        }
        text = "".join(f"{name}={value}\n" for name, value in settings.items())
        return new_broker(self.jars, self.folder, node, text, f",SASL_SSL://127.0.0.1:2909{node}")

    def live_topic_settings(self) -> str:
        """Age counts from the arrival, as in Cairnlog. Kafka deletes only whole segments, which must not all end at once."""
        retention_ms = self.form.retention * 1000
        segments = f"segment.ms={retention_ms},segment.jitter.ms={retention_ms // 2}"
        return f"{super().live_topic_settings()},message.timestamp.type=LogAppendTime,{segments}"

    def wide_topic_settings(self) -> str:
        """Nothing expires, because 3,000 new segments would burden Kafka in a later phase."""
        return "retention.ms=-1"

    def is_ready(self, node: int) -> bool:
        return listens(29090 + node)

    def has_caught_up(self, node: int, are_all_in_sync: Callable[[], bool]) -> bool:
        # A broker listens only after its registration, by which its predecessor has left the in-sync replicas.
        return self.is_ready(node) and are_all_in_sync()
