// The steps of scenario.py with kafkajs, whose only codec is gzip.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import kafkajs from "kafkajs";

const { CompressionTypes, ConfigResourceTypes, Kafka, logLevel } = kafkajs;
const PARTITIONS = 3;
const RECORDS_PER_CODEC = 30;
const TIMEOUT_MS = 60_000;
const HOUR_AGO = Date.now() - 3_600_000;
const topic = "kafkajs.orders";
const groupId = "kafkajs-billing";

process.env.KAFKAJS_NO_PARTITIONER_WARNING = "1";
const logCreator = () => (entry) => console.error(JSON.stringify(entry.log));
const brokers = [process.env.KAFKA_ADDRESS];
const kafka = new Kafka({ brokers, logLevel: logLevel.WARN, logCreator });
const admin = kafka.admin();

function record(number) {
  const text = number % 11 === 5 ? "" : `${number} ${"a plum ".repeat(180)}`;
  return {
    partition: number % PARTITIONS,
    offset: String(Math.floor(number / PARTITIONS)),
    timestamp: String(HOUR_AGO + 10 * number),
    key: number % 7 === 3 ? null : `key ${number}`,
    value: number % 11 === 4 ? null : text,
    headers: number % 2 ? { trace: [String(number), "again"] } : {},
  };
}

const byPartition = (list) => [...list].sort((a, b) => a.partition - b.partition);

async function produce(compression, first) {
  const messages = Array.from({ length: RECORDS_PER_CODEC }, (_, index) => record(first + index));
  const producer = kafka.producer({ idempotent: true });
  await producer.connect();
  const answers = await producer.send({ topic, compression, messages });
  await producer.disconnect();
  const offsets = byPartition(answers).map((answer) => answer.baseOffset);
  assert.deepEqual(offsets, Array(PARTITIONS).fill(messages[0].offset));
  return messages;
}

async function committed() {
  const [{ partitions }] = await admin.fetchOffsets({ groupId, topics: [topic] });
  return byPartition(partitions).slice(0, PARTITIONS).map(({ offset }) => Number(offset));
}

async function describeGroup() {
  const [{ state, members }] = (await admin.describeGroups([groupId])).groups;
  return [state, members.length];
}

// A new member gets exactly these records, and leaves. It commits by itself.
async function consume(records) {
  const consumer = kafka.consumer({ groupId });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  const got = [];
  const eachMessage = async ({ partition, message }) => {
    const { offset, timestamp } = message;
    const [key, value] = [message.key, message.value].map((bytes) => bytes && String(bytes));
    const pairs = Object.entries(message.headers).map(([name, all]) => [name, all.map(String)]);
    got.push({ partition, offset, timestamp, key, value, headers: Object.fromEntries(pairs) });
  };
  await consumer.run({ eachMessage });
  for (const deadline = Date.now() + TIMEOUT_MS; got.length < records.length; await sleep(50)) {
    assert(Date.now() < deadline, `only ${got.length} of ${records.length} records arrived`);
  }
  assert.deepEqual(await describeGroup(), ["Stable", 1]);
  await consumer.disconnect();
  assert.deepEqual(byPartition(got), byPartition(records));
  assert.deepEqual(await committed(), Array(PARTITIONS).fill(Number(records.at(-1).offset) + 1));
}

async function readOverHttp(records) {
  for (let partition = 0; partition < PARTITIONS; partition++) {
    const stream = `kafkajs%2Forders${partition ? `~${partition}` : ""}`;
    const answer = await fetch(`${process.env.SERVER_URL}/v1/streams/${stream}/records?seq_num=0`);
    const got = (await answer.json()).records;
    const sent = records.filter((one) => one.partition === partition);
    assert.deepEqual(
      got.map((one) => [String(one.seq_num), one.tombstone ? null : (one.body ?? "")]),
      sent.map((one) => [one.offset, one.value]),
    );
  }
}

async function configs(configNames) {
  const resources = [{ type: ConfigResourceTypes.TOPIC, name: topic, configNames }];
  const [{ configEntries }] = (await admin.describeConfigs({ resources })).resources;
  return Object.fromEntries(configEntries.map((entry) => [entry.configName, entry.configValue]));
}

const entries = (all) => Object.entries(all).map(([name, value]) => ({ name, value }));
const groups = async () => (await admin.listGroups()).groups.map((group) => group.groupId);
const partitions = async () =>
  (await admin.fetchTopicMetadata({ topics: [topic] })).topics[0].partitions.length;

await admin.connect();
const initial = { "retention.ms": "86400000" };
const topics = [{ topic, numPartitions: PARTITIONS, configEntries: entries(initial) }];
assert(await admin.createTopics({ topics }));
assert((await admin.listTopics()).includes(topic));
assert.equal(await partitions(), PARTITIONS);

const records = await produce(CompressionTypes.None, 0);
records.push(...(await produce(CompressionTypes.GZIP, records.length)));
await consume(records);
const later = await produce(CompressionTypes.None, records.length);
await consume(later);
records.push(...later);
await readOverHttp(records);

const wanted = records[23 * PARTITIONS + 1];
const since = Number(wanted.timestamp);
const found = byPartition(await admin.fetchTopicOffsetsByTimestamp(topic, since));
assert.deepEqual(found.map(({ offset }) => offset), ["24", "23", "23"]);
await admin.setOffsets({ groupId, topic, partitions: found });
await consume(records.slice(records.indexOf(wanted)));

assert.deepEqual(await configs(Object.keys(initial)), initial);
const changed = { "retention.ms": "172800000", "segment.ms": "3600000" };
const resource = { type: ConfigResourceTypes.TOPIC, name: topic, configEntries: entries(changed) };
await admin.alterConfigs({ resources: [resource] });
assert.deepEqual(await configs(Object.keys(changed)), changed);
await admin.createPartitions({ topicPartitions: [{ topic, count: PARTITIONS + 2 }] });
assert.equal(await partitions(), PARTITIONS + 2);

assert((await groups()).includes(groupId));
assert.deepEqual(await describeGroup(), ["Empty", 0]);
await admin.deleteGroups([groupId]);
assert(!(await groups()).includes(groupId));
assert.deepEqual(await committed(), Array(PARTITIONS).fill(-1));
await admin.deleteTopics({ topics: [topic] });
assert(!(await admin.listTopics()).includes(topic));

// Only the committed transaction leaves its records and offsets.
assert(await admin.createTopics({ topics }));
const transactional = kafka.producer({ transactionalId: "kafkajs-transfers", idempotent: true });
await transactional.connect();
const row = (offset) => records.slice(offset * PARTITIONS, (offset + 1) * PARTITIONS);
for (const [first, end, expected] of [[0, "abort", -1], [2, "commit", 0]]) {
  const transaction = await transactional.transaction();
  await transaction.send({ topic, messages: row(first) });
  await transaction.sendOffsets({
    consumerGroupId: groupId,
    topics: [{ topic, partitions: row(0) }],
  });
  await transaction[end]();
  assert.deepEqual(await committed(), Array(PARTITIONS).fill(expected));
}
await transactional.disconnect();
// The markers have the offsets 1 and 3.
await consume([...row(2), ...(await produce(CompressionTypes.None, 4 * PARTITIONS))]);
await admin.disconnect();
console.log("passed");
