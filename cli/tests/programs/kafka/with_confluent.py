"""The scenario with confluent-kafka, and so with librdkafka, after the cases of new_groups.py."""

from contextlib import closing, contextmanager

import new_groups
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
)
from scenario import ADDRESS, PARTITIONS, TIMEOUT, Record, run, same, take

SERVER = {"bootstrap.servers": ADDRESS}


def result(futures):
    (future,) = futures.values()
    return future.result(TIMEOUT)


def poll(consumer):
    records = []
    for got in consumer.consume(500, 0.2):
        same(got.error(), None)
        place = got.partition(), got.offset(), got.timestamp()[1]
        records.append(Record(*place, got.key(), got.value(), got.headers() or []))
    return records


class Confluent:
    def __init__(self):
        self.admin = AdminClient(SERVER)

    def create_topic(self, topic, partitions, configs):
        result(self.admin.create_topics([NewTopic(topic, partitions, config=configs)]))

    def topics(self):
        topics = self.admin.list_topics(timeout=TIMEOUT).topics
        return {name: len(topic.partitions) for name, topic in topics.items()}

    def produce(self, topic, codec, records):
        settings = {"enable.idempotence": True, "compression.type": codec or "none"}
        producer = Producer(SERVER | settings)
        offsets = {}
        for record in records:

            def note(error, sent, timestamp=record.timestamp):
                offsets[timestamp] = error or sent.offset()

            fields = record._asdict()
            del fields["offset"]
            producer.produce(topic, on_delivery=note, **fields)
        same(producer.flush(TIMEOUT), 0)
        return [offsets[record.timestamp] for record in records]

    @contextmanager
    def member(self, topic, group):
        settings = {"group.id": group, "auto.offset.reset": "earliest"}
        with closing(Consumer(SERVER | settings)) as consumer:
            consumer.subscribe([topic])
            yield lambda: poll(consumer), lambda: consumer.commit(asynchronous=False)

    def committed(self, topic, group):
        partitions = [TopicPartition(topic, number) for number in range(PARTITIONS)]
        with closing(Consumer(SERVER | {"group.id": group})) as consumer:
            positions = consumer.committed(partitions, TIMEOUT)
        same([each.error for each in positions], [None] * PARTITIONS)
        return [each.offset if each.offset >= 0 else None for each in positions]

    def first_since(self, topic, partition, timestamp):
        with closing(Consumer(SERVER | {"group.id": "confluent-seeker"})) as consumer:
            wanted = TopicPartition(topic, partition, timestamp)
            (found,) = consumer.offsets_for_times([wanted], TIMEOUT)
            same(found.error, None)
            if found.offset < 0:
                return None
            consumer.assign([found])
            return take(lambda: poll(consumer), 1)[0]

    def configs(self, topic):
        entries = result(self.admin.describe_configs([ConfigResource("topic", topic)]))
        return {name: entry.value for name, entry in entries.items()}

    def alter_configs(self, topic, configs):
        operation = AlterConfigOpType.SET
        entries = [ConfigEntry(*pair, incremental_operation=operation) for pair in configs.items()]
        resource = ConfigResource("topic", topic, incremental_configs=entries)
        result(self.admin.incremental_alter_configs([resource]))

    def add_partitions(self, topic, total):
        result(self.admin.create_partitions([NewPartitions(topic, total)]))

    def groups(self):
        listed = self.admin.list_consumer_groups().result(TIMEOUT)
        same(listed.errors, [])
        return [group.group_id for group in listed.valid]

    def describe_group(self, group):
        described = result(self.admin.describe_consumer_groups([group]))
        return described.state.name.lower(), len(described.members)

    def delete_group(self, group):
        result(self.admin.delete_consumer_groups([group]))

    def delete_topic(self, topic):
        result(self.admin.delete_topics([topic]))

    @contextmanager
    def transactions(self, topic, group):
        def transaction(value, offset, commits):
            producer.begin_transaction()
            producer.produce(topic, value, partition=0)
            same(producer.flush(TIMEOUT), 0)
            offsets = [TopicPartition(topic, number, offset) for number in range(PARTITIONS)]
            producer.send_offsets_to_transaction(offsets, metadata, TIMEOUT)
            (producer.commit_transaction if commits else producer.abort_transaction)(TIMEOUT)

        with closing(Consumer(SERVER | {"group.id": group})) as consumer:
            metadata = consumer.consumer_group_metadata()
        producer = Producer(SERVER | {"transactional.id": topic})
        producer.init_transactions(TIMEOUT)
        yield transaction

    def read_committed(self, topic, count):
        with closing(Consumer(SERVER | {"group.id": "confluent-seeker"})) as consumer:
            consumer.assign([TopicPartition(topic, 0, 0)])
            return take(lambda: poll(consumer), count)


library = Confluent()
new_groups.run(library.admin)
run(library, "confluent")
