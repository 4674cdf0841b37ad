"""Applications that append all the time, over Kafka and HTTP, and tell the ledger what was acknowledged."""

import http.client
import itertools
import json
import threading
import time
from functools import partial
from urllib.parse import quote

from cluster import Cluster
from confluent_kafka import KafkaError, KafkaException, Message, Producer
from ledger import Ledger, Record

PAUSE_SECONDS = 0.25
KEY_COUNT = 7


class Client(threading.Thread):
    """Repeats `step`, except while it is held."""

    def __init__(self, name: str) -> None:
        super().__init__(name=name, daemon=True)
        self.may_run = threading.Event()
        self.may_run.set()

    def run(self) -> None:
        while self.may_run.wait():
            self.step()

    def step(self) -> None:
        raise NotImplementedError

    def hold(self) -> None:
        self.may_run.clear()

    def release(self) -> None:
        self.may_run.set()


class KafkaWriter(Client):
    """An idempotent producer for the first partitions of a topic."""

    def __init__(self, cluster: Cluster, ledger: Ledger, topic: str, partitions: int = 1, *, has_keys: bool = False) -> None:
        super().__init__(topic)
        self.cluster = cluster
        self.ledger = ledger
        self.partitions = partitions
        self.has_keys = has_keys
        self.numbers = itertools.count()
        self.producer: Producer | None = None

    def restart(self) -> None:
        self.producer = None

    def step(self) -> None:
        producer = self.producer
        if producer is None:
            settings = {"enable.idempotence": True, "message.timeout.ms": 5000, "topic.metadata.refresh.interval.ms": 2000}
            # The seed decides whether a deleted topic gets a successor, and not the moment of a refresh.
            settings["allow.auto.create.topics"] = False
            producer = self.producer = Producer(self.cluster.kafka_settings() | settings)
        number = next(self.numbers)
        name = f"{self.name}-{number}"
        key = f"key-{number % KEY_COUNT}" if self.has_keys else None
        try:
            on_delivery = partial(self.note_delivery, name, key, time.time())
            producer.produce(self.name, name, key, number % self.partitions, on_delivery=on_delivery)
            producer.flush(10)
        except (KafkaException, SystemError):
            # An application ends at a fatal error, and is started again.
            self.restart()
        time.sleep(PAUSE_SECONDS)

    def note_delivery(self, name: str, key: str | None, sent_at: float, error: KafkaError | None, message: Message) -> None:
        offset = message.offset()
        if error is None and offset is not None and offset >= 0:
            stream = self.name.replace(".", "/") + (f"~{message.partition()}" if message.partition() else "")
            self.ledger.acknowledge(stream, Record(offset, name, key), sent_at)


class HttpWriter(Client):
    """Tries the next node after an error, with a new record."""

    def __init__(self, cluster: Cluster, ledger: Ledger, stream: str) -> None:
        super().__init__(stream)
        self.cluster = cluster
        self.ledger = ledger
        self.numbers = itertools.count()
        self.nodes = itertools.cycle(cluster.nodes)
        self.connection = cluster.connect(next(self.nodes), 5)

    def step(self) -> None:
        # Readers of Durable Streams get the bodies without anything between them.
        name = f"event-{next(self.numbers)};"
        sent_at = time.time()
        offset = self.append(name)
        if offset is None:
            self.connection.close()
            self.connection = self.cluster.connect(next(self.nodes), 5)
        else:
            self.ledger.acknowledge(self.name, Record(offset, name), sent_at)
        time.sleep(PAUSE_SECONDS)

    def append(self, name: str) -> int | None:
        headers = self.cluster.authorization() | {"Content-Type": "application/json"}
        body = json.dumps({"records": [{"body": name}]})
        try:
            self.connection.request("POST", f"/v1/streams/{quote(self.name, safe='')}/records", body, headers)
            response = self.connection.getresponse()
            answer = response.read()
        except (OSError, http.client.HTTPException):
            return None
        return int(json.loads(answer)["start"]["seq_num"]) if response.status == 200 else None
