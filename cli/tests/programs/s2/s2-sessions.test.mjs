// Uses S2's TypeScript SDK with its default transport, which is sessions over HTTP/2. SERVER_URL names a node.

import assert from "node:assert/strict";

import { AppendInput, AppendRecord, FencingTokenMismatchError, S2, SeqNumMismatchError } from "@s2-dev/streamstore";

const url = `${process.env.SERVER_URL}/v1`;
const BATCHES = 200;
const RECORDS_IN_BATCH = 5;
const RECORDS = BATCHES * RECORDS_IN_BATCH;

/** @typedef {import("@s2-dev/streamstore").S2Stream} Stream */

/**
 * Every batch has more than 1 KiB. With compression, the SDK sends a shorter batch ahead of earlier ones that it has yet to compress.
 * @param {number} number @returns {string}
 */
const bodyOf = (number) => `${number} ${"green tea ".repeat(25 + (number % 700))}`;

/** @param {string} body @param {{matchSeqNum?: number, fencingToken?: string}} [conditions] */
const one = (body, conditions) => AppendInput.create([AppendRecord.string({ body })], conditions);

/** Appends several MiB without waiting for acknowledgements, while a reader follows the stream. @param {Stream} stream */
async function pipelineAndFollow(stream) {
  const reader = await stream.readSession({ start: { from: { seqNum: 0 } } });
  const followed = (async () => {
    let next = 0;
    for await (const record of reader) {
      assert.deepEqual([record.seqNum, record.body, record.headers], [next, bodyOf(next), [["number", `${next}`]]]);
      if (++next === RECORDS) break;
    }
    return next;
  })();

  const writer = await stream.appendSession();
  const tickets = [];
  for (let first = 0; first < RECORDS; first += RECORDS_IN_BATCH) {
    const numbers = Array.from({ length: RECORDS_IN_BATCH }, (_, index) => first + index);
    const records = numbers.map((number) => AppendRecord.string({ body: bodyOf(number), headers: [["number", `${number}`]] }));
    tickets.push(await writer.submit(AppendInput.create(records, { matchSeqNum: first })));
  }
  for (const [index, ticket] of tickets.entries()) {
    const { start, end } = await ticket.ack();
    assert.deepEqual([start.seqNum, end.seqNum], [index * RECORDS_IN_BATCH, (index + 1) * RECORDS_IN_BATCH]);
  }
  await writer.close();
  assert.equal(await followed, RECORDS);
}

/** A read with a limit ends by itself, also at the tail. @param {Stream} stream */
async function readToLimits(stream) {
  for (const [count, expected] of [[7, 7], [5 * RECORDS, RECORDS]]) {
    let found = 0;
    for await (const record of await stream.readSession({ start: { from: { seqNum: 0 } }, stop: { limits: { count } } })) {
      assert.equal(record.seqNum, found++);
    }
    assert.equal(found, expected);
  }
}

/** The SDK sends and reads bytes as protobuf. @param {Stream} stream */
async function exchangeBytes(stream) {
  const body = Uint8Array.of(0xff, 0, 0x80);
  const { start } = await stream.append(AppendInput.create([AppendRecord.bytes({ body })]));
  const { records } = await stream.read({ start: { from: { seqNum: start.seqNum } } }, { as: "bytes" });
  assert.deepEqual(records.map((record) => [[...record.body], record.timestamp]), [[[...body], start.timestamp]]);
}

/** @param {Stream} stream @param {AppendInput} input */
async function appendInSession(stream, input) {
  const writer = await stream.appendSession();
  const ack = await (await writer.submit(input)).ack();
  await writer.close();
  return ack;
}

/** @param {Stream} stream */
async function fenceAndTrim(stream) {
  await appendInSession(stream, AppendInput.create([AppendRecord.fence("mine"), AppendRecord.trim(10)]));
  await appendInSession(stream, one("accepted", { fencingToken: "mine" }));
  await assert.rejects(appendInSession(stream, one("fenced", { fencingToken: "other" })), FencingTokenMismatchError);
  await assert.rejects(appendInSession(stream, one("late", { matchSeqNum: 0 })), SeqNumMismatchError);
  const { records } = await stream.read({ start: { from: { seqNum: 0 } }, stop: { limits: { count: 1 } } });
  assert.equal(records[0].seqNum, 10);
}

// On a busy machine, the SDK would otherwise resend appends that were stored, and fail at their condition.
const patience = { requestTimeoutMillis: 120_000, connectionTimeoutMillis: 120_000 };

for (const [name, options] of Object.entries({ defaults: {}, gzip: { compression: "gzip" } })) {
  const basin = new S2({ accessToken: "none", endpoints: { account: url, basin: url }, ...patience, ...options }).basin("sessions");
  await basin.streams.create({ stream: name });
  const stream = basin.stream(name);
  await pipelineAndFollow(stream);
  await readToLimits(stream);
  await exchangeBytes(stream);
  await fenceAndTrim(stream);
  await stream.close();
}
console.log("passed");
