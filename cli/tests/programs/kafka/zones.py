"""A consumer of confluent-kafka with `client.rack` reads from the follower in its zone.

When that follower dies, the consumer continues at the leader, and returns with the follower. It
must receive each record once and in order, and may never reset an offset.
"""

import json

import history
from confluent_kafka import Consumer, Producer, TopicPartition

ZONES = {1: "west", 2: "north", 3: "east"}
PARTITIONS = range(history.PARTITIONS)
RECORD_BYTES = 10_000
RECORDS_PER_ROUND = 5


class Reader:
    def __init__(self, rack):
        self.statistics = {}
        self.next_offsets = dict.fromkeys(PARTITIONS, 0)
        self.consumer = Consumer(
            {
                "bootstrap.servers": history.addresses(),
                "group.id": history.GROUP,
                "client.rack": rack,
                "enable.auto.commit": False,
                "auto.offset.reset": "error",
                "reconnect.backoff.max.ms": 500,
                "statistics.interval.ms": 200,
                "stats_cb": lambda text: self.statistics.update(json.loads(text)),
            }
        )
        self.consumer.assign([TopicPartition(history.TOPIC, index, 0) for index in PARTITIONS])

    def poll(self):
        for message in self.consumer.consume(100, 0.1):
            assert not message.error(), message.error()
            assert message.offset() == self.next_offsets[message.partition()], message.offset()
            self.next_offsets[message.partition()] += 1

    def wait_for(self, what, condition):
        history.eventually(what, lambda: self.poll() or condition())

    def fetches_from(self, node):
        partitions = self.statistics.get("topics", {}).get(history.TOPIC, {}).get("partitions", {})
        return all(partitions.get(str(index), {}).get("broker") == node for index in PARTITIONS)

    def bytes_from(self, node):
        brokers = self.statistics.get("brokers", {}).values()
        return sum(broker["rxbytes"] for broker in brokers if broker["nodeid"] == node)


def check_reads_from(node, reader, producer):
    """The bytes of new records arrive from this node."""
    reader.wait_for(f"fetches from node {node}", lambda: reader.fetches_from(node))
    end = reader.next_offsets[0] + RECORDS_PER_ROUND
    wanted_bytes = reader.bytes_from(node) + len(PARTITIONS) * RECORDS_PER_ROUND * RECORD_BYTES
    for index in PARTITIONS:
        for _ in range(RECORDS_PER_ROUND):
            producer.produce(history.TOPIC, b"x" * RECORD_BYTES, partition=index)
    assert producer.flush(history.TIMEOUT) == 0
    reader.wait_for("all records", lambda: set(reader.next_offsets.values()) == {end})
    reader.wait_for(f"bytes from node {node}", lambda: reader.bytes_from(node) >= wanted_bytes)
    history.say(f"the consumer reads from node {node}")


def main() -> None:
    options = history.common_parser(__doc__).parse_args()
    with history.running(options, ZONES) as (cluster, _):
        log = cluster.logs[-1]
        follower = next(node for node in history.NODES if node != history.leader(log))
        producer = Producer({"bootstrap.servers": history.addresses(), "enable.idempotence": True})
        reader = Reader(ZONES[follower])
        check_reads_from(follower, reader, producer)

        cluster.nodes[follower].kill()
        cluster.nodes[follower].wait()
        check_reads_from(history.leader(log), reader, producer)

        cluster.start(follower)
        check_reads_from(follower, reader, producer)
        reader.consumer.close()
    print("passed")


main()
