// Like workers.py, with kafkajs: `kafkajs-worker.mjs ROLE ADDRESSES TOPIC GROUP [NAME=VALUE]...`.
// It has no settings for the consumer, and SIGTERM ends it at once.
import { readFileSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import kafkajs from "kafkajs";

process.env.KAFKAJS_NO_PARTITIONER_WARNING = "1";

const STEP_INTERVAL_MS = 50;
// What the manual of kafkajs demands for "exactly once".
const IDEMPOTENT = { idempotent: true, maxInFlightRequests: 1 };

const [role, addresses, topic, group, ...rest] = process.argv.slice(2);
const settings = new Map(
  rest.map((text) => [text.slice(0, text.indexOf("=")), text.slice(text.indexOf("=") + 1)]),
);

/** @param {(string | number)[]} event */
function report(...event) {
  writeSync(process.stdout.fd, `${JSON.stringify([Date.now() / 1000, ...event])}\n`);
}

/** @param {unknown} error */
function fail(error) {
  console.error(`fatal: ${error}`);
  process.exit(1);
}

/** @param {kafkajs.LogEntry} entry */
function log(entry) {
  console.error(JSON.stringify(entry.log));
}

function connect() {
  /** @type {kafkajs.KafkaConfig} */
  const config = { brokers: addresses.split(","), logCreator: () => log };
  const [ca, token] = [settings.get("ca"), settings.get("token")];
  if (ca && token) {
    config.ssl = { ca: readFileSync(ca) };
    config.sasl = { mechanism: "plain", username: "shop", password: token };
  }
  return new kafkajs.Kafka(config);
}

const kafka = connect();

async function produce() {
  const intervalMs = Number(settings.get("send.interval.ms") ?? 10);
  const producer = kafka.producer(IDEMPOTENT);
  await producer.connect();
  for (let number = 0; ; number++) {
    const value = `kafkajs ${number}`;
    report("sent", value);
    try {
      // Concurrent sends can change places when they are retried.
      const [stored] = await producer.send({ topic, messages: [{ key: value, value }] });
      report("acknowledged", value, stored.partition, Number(stored.baseOffset));
    } catch (error) {
      report("failed", value, String(error));
    }
    await sleep(intervalMs);
  }
}

async function join() {
  const consumer = kafka.consumer({ groupId: group });
  /** @type {number[]} */
  let owned = [];
  consumer.on(consumer.events.GROUP_JOIN, ({ payload }) => {
    report("revoked", ...owned);
    owned = payload.memberAssignment[topic] ?? [];
    report("assigned", ...owned);
  });
  consumer.on(consumer.events.CRASH, ({ payload }) => {
    if (!payload.restart) fail(payload.error);
  });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  return consumer;
}

async function consume() {
  const consumer = await join();
  await consumer.run({
    async eachMessage({ partition, message }) {
      report("received", String(message.value), partition, Number(message.offset));
    },
  });
}

/**
 * Returns whether it has committed or aborted.
 * @param {kafkajs.Producer} producer
 * @param {kafkajs.Batch} batch
 */
async function transact(producer, batch) {
  const { partition } = batch;
  const messages = batch.messages.map(({ value }) => ({ partition, value }));
  const offset = String(Number(batch.lastOffset()) + 1);
  const topics = [{ topic, partitions: [{ partition, offset }] }];
  const transaction = await producer.transaction();
  try {
    await transaction.send({ topic: `${topic}.copies`, messages });
    await sleep(STEP_INTERVAL_MS);
    await transaction.sendOffsets({ consumerGroupId: group, topics });
    await sleep(STEP_INTERVAL_MS);
    await transaction.commit();
    return true;
  } catch (error) {
    report("aborted", String(error));
    // After a failed commit or abort, the producer refuses all calls.
    await transaction.abort().catch((refusal) => fail(`cannot abort after ${error}: ${refusal}`));
    return false;
  }
}

async function copy() {
  const producer = kafka.producer({ ...IDEMPOTENT, transactionalId: group });
  await producer.connect();
  const consumer = await join();
  await consumer.run({
    autoCommit: false,
    async eachBatch({ batch }) {
      // The group has no other member, so the batch stays valid after an abort.
      while (!(await transact(producer, batch))) await sleep(STEP_INTERVAL_MS);
      for (const { value } of batch.messages) report("copied", String(value));
    },
  });
}

/** @type {Record<string, () => Promise<void>>} */
const roles = { produce, consume, copy };
await roles[role]().catch(fail);
