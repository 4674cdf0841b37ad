// A group reads two topics: alone, after retention has overtaken it, with two members, and across
// a failover. node_groups.py runs the nodes, and closes standard input when the leader is dead.
import assert from "node:assert/strict";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { Consumer, Producer, stringSerializers } from "@platformatic/kafka";
import kafkajs from "kafkajs";

// @platformatic/kafka needs this function of Node.js 22, and Debian has version 20.
Promise.withResolvers ??= () => {
  const parts = {};
  parts.promise = new Promise((resolve, reject) => Object.assign(parts, { resolve, reject }));
  return parts;
};
process.env.KAFKAJS_NO_PARTITIONER_WARNING = "1";

const PARTITIONS = [0, 1, 2];
const TIMEOUT_MS = 60_000;
const brokers = process.argv[2].split(",");
const name = process.argv[3];
const topics = [`${name}.orders`, `${name}.payments`];
// These only shorten the rebalances.
const group = { groupId: name, heartbeatInterval: 500, sessionTimeout: 6000 };
const FETCH_WAIT_MS = 500;

const say = (text) => console.error(`${process.uptime().toFixed(1)} s ${name}: ${text}`);
const logCreator = () => (entry) => say(entry.log.message);
const kafka = new kafkajs.Kafka({ brokers, logLevel: kafkajs.logLevel.WARN, logCreator });
const admin = kafka.admin();

// `producer` returns a function that sends, and `join` one that leaves.
const library = {
  kafkajs: {
    async producer() {
      const producer = kafka.producer({ idempotent: true });
      await producer.connect();
      return (topic, messages) => producer.send({ topic, messages });
    },
    async join(receive) {
      // It looks for a new coordinator only when it has used up its retries, and restarts.
      const retry = { maxRetryTime: 500 };
      const consumer = kafka.consumer({ ...group, retry, maxWaitTimeInMs: FETCH_WAIT_MS });
      await consumer.connect();
      await consumer.subscribe({ topics, fromBeginning: true });
      await consumer.run({ eachMessage: async (one) => receive({ ...one, ...one.message }) });
      return () => consumer.disconnect();
    },
  },
  platformatic: {
    async producer() {
      const options = { idempotent: true, serializers: stringSerializers };
      const producer = new Producer({ clientId: name, bootstrapBrokers: brokers, ...options });
      return (topic, all) => producer.send({ messages: all.map((one) => ({ topic, ...one })) });
    },
    async join(receive) {
      const consumer = new Consumer({ clientId: name, bootstrapBrokers: brokers, ...group });
      const start = { mode: "committed", fallbackMode: "earliest" };
      const stream = await consumer.consume({ topics, maxWaitTime: FETCH_WAIT_MS, ...start });
      stream.on("data", receive);
      return () => consumer.close(true);
    },
  },
}[name];

async function eventually(what, isDone) {
  for (const deadline = Date.now() + TIMEOUT_MS; !(await isDone()); await sleep(100)) {
    assert(Date.now() < deadline, `${name} waited in vain for ${what}`);
  }
  say(what);
}

// The number of records in each partition.
let end = 0;
// The member that has last received each value.
const receivers = new Map();

// Adds a record to each partition. Its value is the place where it must be stored.
async function produce() {
  const values = [];
  for (const topic of topics) {
    const record = (partition) => ({ partition, value: `${topic} ${partition} ${end}` });
    const messages = PARTITIONS.map(record);
    await send(topic, messages);
    values.push(...messages.map(({ value }) => value));
  }
  end++;
  return values;
}

const join = (member) =>
  library.join(({ topic, partition, offset, value }) => {
    assert.equal(String(value), `${topic} ${partition} ${offset}`);
    receivers.set(String(value), member);
  });

// Waits until the group has received and committed all. Returns how many members took part.
async function consume(what, values) {
  await eventually(what, () => values.every((value) => receivers.has(value)));
  await eventually("the commits", async () => {
    const offsets = await admin.fetchOffsets({ groupId: name, topics });
    return offsets.flatMap((one) => one.partitions).every(({ offset }) => Number(offset) === end);
  });
  return new Set(values.map((value) => receivers.get(value))).size;
}

async function expireAll() {
  const retain = (value) => {
    const configEntries = [{ name: "retention.ms", value }];
    const type = kafkajs.ConfigResourceTypes.TOPIC;
    return admin.alterConfigs({ resources: topics.map((name) => ({ type, name, configEntries })) });
  };
  await retain("1000");
  for (const topic of topics) {
    await eventually(`the retention of ${topic}`, async () =>
      (await admin.fetchTopicOffsets(topic)).every(({ low }) => Number(low) === end),
    );
  }
  await retain("-1");
}

await admin.connect();
const numPartitions = PARTITIONS.length;
await admin.createTopics({ topics: topics.map((topic) => ({ topic, numPartitions })) });
const send = await library.producer();
say("the topics and the producer");

const leave = await join("early");
await consume("the first records", await produce());
await leave();

await produce();
await expireAll();
const kept = await produce();
await join("first");
await consume("the oldest records that are kept", kept);

await join("second");
const isShared = async (what) => (await consume(what, await produce())) === 2;
await eventually("two members", () => isShared("more records"));

console.log("kill the leader");
await once(process.stdin.resume(), "end");
await eventually("two members again", () => isShared("records after the failover"));
process.exit(0);
