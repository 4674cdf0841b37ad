"""One reader of each kind. Each follows a stream, keeps its position over reconnects, and starts over only after an error."""

import contextlib
import http.client
import itertools
import json
import re
import signal
import subprocess
import time
from urllib.parse import quote

from cluster import Cluster, parse_record
from confluent_kafka import Consumer, KafkaException
from writers import Client

RECONNECT_SECONDS = 0.3


class Reader(Client):
    def __init__(self, kind: str, cluster: Cluster, stream: str) -> None:
        super().__init__(f"{kind} of {stream}")
        self.cluster = cluster
        self.stream = stream
        # The names of the records that it has got.
        self.seen: set[str] = set()
        # The errors that have made it give up its position.
        self.errors: list[str] = []


class CommandReader(Reader):
    """`read --follow`, and with it the Rust client."""

    def __init__(self, cluster: Cluster, stream: str) -> None:
        super().__init__("the command", cluster, stream)
        self.process: subprocess.Popen[str] | None = None

    def step(self) -> None:
        command = ["cairnlog", "read", "--stream", self.stream, "--follow", "--format", "json"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
            self.process = process
            assert process.stdout and process.stderr
            for line in process.stdout:
                self.seen.add(parse_record(line).name)
            message = process.stderr.read()
        assert process.returncode != 0, f"{self.name} has ended without an error: {message}"
        # The code 2 says that no server was available.
        if process.returncode == 1:
            self.errors.append(message)
        time.sleep(RECONNECT_SECONDS)

    def hold(self) -> None:
        super().hold()
        if self.process:
            self.process.send_signal(signal.SIGSTOP)

    def release(self) -> None:
        super().release()
        if self.process:
            self.process.send_signal(signal.SIGCONT)


class HttpReader(Reader):
    """Asks another node each time."""

    def __init__(self, kind: str, cluster: Cluster, stream: str) -> None:
        super().__init__(kind, cluster, stream)
        self.nodes = itertools.cycle(cluster.nodes)
        self.position: str | None = None

    def step(self) -> None:
        connection = self.cluster.connect(next(self.nodes), 15)
        with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(connection):
            self.request(connection)
            response = connection.getresponse()
            if response.status in (200, 204):
                self.receive(response)
            elif response.status < 500:
                self.start_over(f"{response.status} {response.read()!r}")
        time.sleep(RECONNECT_SECONDS)

    def start_over(self, error: str) -> None:
        self.errors.append(error)
        self.position = None

    def request(self, connection: http.client.HTTPConnection) -> None:
        raise NotImplementedError

    def receive(self, response: http.client.HTTPResponse) -> None:
        raise NotImplementedError


class EventReader(HttpReader):
    """Server-sent events, as a browser reads them."""

    def __init__(self, cluster: Cluster, stream: str) -> None:
        super().__init__("the event client", cluster, stream)

    def request(self, connection: http.client.HTTPConnection) -> None:
        headers = self.cluster.authorization() | {"Accept": "text/event-stream"}
        if self.position:
            headers["Last-Event-ID"] = self.position
        connection.request("GET", f"/v1/streams/{quote(self.stream, safe='')}/records?seq_num=0&clamp=true", headers=headers)

    def receive(self, response: http.client.HTTPResponse) -> None:
        event: dict[str, str] = {}
        for line in response:
            field, _, value = line.decode().strip().partition(":")
            if field:
                event[field] = value.strip()
                continue
            if event.get("event") == "batch":
                self.seen.update(record.get("body", "") for record in json.loads(event["data"])["records"])
                self.position = event["id"]
            event = {}


class DurableReader(HttpReader):
    """Long polls of the Durable Streams protocol."""

    def __init__(self, cluster: Cluster, stream: str) -> None:
        super().__init__("the long poll", cluster, stream)

    def request(self, connection: http.client.HTTPConnection) -> None:
        path = f"/v1/stream/{self.stream}?offset={self.position or -1}&live=long-poll"
        connection.request("GET", path, headers=self.cluster.authorization())

    def receive(self, response: http.client.HTTPResponse) -> None:
        self.seen.update(re.findall("[^;]*;", response.read().decode()))
        self.position = response.getheader("Stream-Next-Offset")


class GroupReader(Reader):
    """A member of a Kafka group. It cannot name a history, so the operator restarts it when a command says so."""

    def __init__(self, cluster: Cluster, topic: str) -> None:
        super().__init__("the Kafka group", cluster, topic.replace(".", "/"))
        self.topic = topic
        self.consumer: Consumer | None = None
        self.must_restart = False

    def restart(self) -> None:
        self.must_restart = True

    def step(self) -> None:
        if self.must_restart and self.consumer:
            self.consumer.close()
            self.consumer = None
        self.must_restart = False
        if self.consumer is None:
            # It commits by hand. A commit at its close would bring an offset of the old history into the new one.
            settings = {"group.id": "billing", "auto.offset.reset": "earliest", "enable.auto.commit": False}
            self.consumer = Consumer(self.cluster.kafka_settings() | settings | {"session.timeout.ms": 6000})
            self.consumer.subscribe([self.topic])
        values = [message.value() for message in self.consumer.consume(1000, 1) if not message.error()]
        self.seen.update(value.decode() for value in values if isinstance(value, bytes))
        if values and self.may_run.is_set():
            with contextlib.suppress(KafkaException):
                self.consumer.commit(asynchronous=False)


class Worker(Client):
    """`work`, which copies each record of a stream to another one."""

    def __init__(self, stream: str, results: str) -> None:
        super().__init__(f"the worker of {stream}")
        self.command = ["cairnlog", "work", "--consumer", "mailer", "--stream", stream, "--results", results]

    def step(self) -> None:
        # The pause lets a disaster strike between a claim and its commit.
        with open("worker.log", "ab") as messages:
            subprocess.run([*self.command, "--", "sh", "-c", "cat; sleep 1"], stderr=messages, check=False)
        time.sleep(RECONNECT_SECONDS)
