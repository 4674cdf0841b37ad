"""What librdkafka can do only in the new group protocol, or does in another way there.

The cases run side by side, since they mostly wait for heartbeats.
"""

import contextlib
import json
import os
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from confluent_kafka import (
    Consumer,
    ConsumerGroupType,
    KafkaError,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic
from scenario import ADDRESS, TIMEOUT

SERVER: dict[str, Any] = {"bootstrap.servers": ADDRESS}
# Longer than the interval of the heartbeats, which would bring a rebalance.
QUIET_SECONDS = 4


class Member:
    def __init__(self, group: str, topics: list[str], settings: dict[str, str] | None = None):
        member = {"group.id": group, "group.protocol": "consumer", "auto.offset.reset": "earliest"}
        self.consumer = Consumer(SERVER | member | (settings or {}))
        self.values: list[bytes | None] = []
        self.callbacks = 0
        self.consumer.subscribe(topics, on_assign=self.count, on_revoke=self.count)

    def count(self, _consumer: Consumer, _partitions: list[TopicPartition]) -> None:
        self.callbacks += 1

    def poll(self) -> None:
        for record in self.consumer.consume(100, 0.05):
            error = record.error()
            # A missing topic is reported, and is no failure.
            assert error is None or error.code() != KafkaError._FATAL, error
            if error is None:
                self.values.append(record.value())

    def owned(self) -> set[tuple[str, int]]:
        return {(one.topic, one.partition) for one in self.consumer.assignment()}

    def close(self) -> None:
        self.consumer.close()


def poll_until(what: str, members: list[Member], is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not is_done():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        for member in members:
            member.poll()


def receive(member: Member, *values: bytes) -> None:
    poll_until(f"{values}", [member], lambda: len(member.values) >= len(values))
    assert member.values == list(values), member.values


def share(members: list[Member], each: int) -> None:
    poll_until("equal shares", members, lambda: all(len(one.owned()) == each for one in members))


def create(admin: AdminClient, topic: str, partitions: int = 1) -> None:
    admin.create_topics([NewTopic(topic, partitions)])[topic].result(TIMEOUT)


def send(topic: str, value: bytes) -> None:
    producer = Producer(SERVER)
    producer.produce(topic, value)
    assert producer.flush(TIMEOUT) == 0


def pattern_finds_a_new_topic(admin: AdminClient) -> None:
    for topic in ("matching.early", "matching.early2"):
        create(admin, topic)
        send(topic, topic.encode())
    with contextlib.closing(Member("matching", [r"^matching\.[a-z]+"])) as member:
        receive(member, b"matching.early")
        create(admin, "matching.late")
        send("matching.late", b"matching.late")
        receive(member, b"matching.early", b"matching.late")
        assert member.owned() == {("matching.early", 0), ("matching.late", 0)}, member.owned()
        described = admin.describe_consumer_groups(["matching"])["matching"].result(TIMEOUT)
        assert described.type == ConsumerGroupType.CONSUMER, described.type


def static_member_restarts_without_a_rebalance(admin: AdminClient) -> None:
    def join(instance: str) -> contextlib.closing[Member]:
        return contextlib.closing(Member("static", ["static"], {"group.instance.id": instance}))

    create(admin, "static", 4)
    with join("staying") as staying:
        with join("restarting") as first:
            share([staying, first], 2)
            owned, callbacks = first.owned(), staying.callbacks
        end = time.monotonic() + QUIET_SECONDS
        poll_until("a heartbeat", [staying], lambda: time.monotonic() > end)
        with join("restarting") as second:
            share([staying, second], 2)
            assert second.owned() == owned, f"{second.owned()} instead of {owned}"
            assert staying.callbacks == callbacks, "the group has rebalanced"


def range_assigns_the_same_partitions_of_each_topic(admin: AdminClient) -> None:
    def join() -> contextlib.closing[Member]:
        return contextlib.closing(Member("ranges", topics, {"group.remote.assignor": "range"}))

    topics = ["ranges.left", "ranges.right"]
    for topic in topics:
        create(admin, topic, 4)
    with join() as first, join() as second:
        share([first, second], 4)
        halves = [{(topic, n) for topic in topics for n in half} for half in ((0, 1), (2, 3))]
        assert [first.owned(), second.owned()] in (halves, halves[::-1]), first.owned()


def plain_stream_is_a_topic(_: AdminClient) -> None:
    def post(path: str, body: object) -> None:
        url, headers = os.environ["SERVER_URL"] + path, {"Content-Type": "application/json"}
        request = urllib.request.Request(url, json.dumps(body).encode(), headers)
        urllib.request.urlopen(request, timeout=TIMEOUT).close()

    post("/v1/streams", {"stream": "plain/logins"})
    post("/v1/streams/plain%2Flogins/records", {"records": [{"body": "signed in"}]})
    with contextlib.closing(Member("plain", ["plain.logins"])) as member:
        receive(member, b"signed in")


def topic_is_deleted_and_created_again(admin: AdminClient) -> None:
    create(admin, "recreated")
    send("recreated", b"old")
    # A commit names its topic, so a late one would apply to the new topic.
    settings = {"enable.auto.commit": "false"}
    with contextlib.closing(Member("recreated", ["recreated"], settings)) as member:
        receive(member, b"old")
        member.consumer.commit(asynchronous=False)
        admin.delete_topics(["recreated"])["recreated"].result(TIMEOUT)
        poll_until("the revocation", [member], lambda: not member.owned())
        create(admin, "recreated")
        send("recreated", b"new")
        receive(member, b"old", b"new")


def run(admin: AdminClient) -> None:
    cases = [
        pattern_finds_a_new_topic,
        static_member_restarts_without_a_rebalance,
        range_assigns_the_same_partitions_of_each_topic,
        plain_stream_is_a_topic,
        topic_is_deleted_and_created_again,
    ]
    with ThreadPoolExecutor(len(cases)) as pool:
        for case in [pool.submit(case, admin) for case in cases]:
            case.result()
