// Makes a stream with holes, and reads it with S2's TypeScript SDK. SERVER_URL names a node.

import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";

import { AppendInput, AppendRecord, S2 } from "@s2-dev/streamstore";

const url = `${process.env.SERVER_URL}/v1`;
const KEPT = [0, 1500, 1501, 2999];

const patience = { requestTimeoutMillis: 120_000, connectionTimeoutMillis: 120_000 };
const basin = new S2({ accessToken: "none", endpoints: { account: url, basin: url }, ...patience }).basin("last-values");
await basin.streams.create({ stream: "prices" });
const stream = basin.stream("prices");

/** @param {number} number */
const recordOf = (number) => AppendRecord.string({ body: `${number}`, headers: [["cairnlog-key", `${KEPT.includes(number) ? number : 2999}`]] });

for (const first of [0, 1000, 2000]) {
  await stream.append(AppendInput.create(Array.from({ length: 1000 }, (_, index) => recordOf(first + index))));
}

// The SDK has no field for this option.
const body = JSON.stringify({ keep_last_per_key: { lag_secs: 0 } });
const response = await fetch(`${url}/streams/last-values%2Fprices`, { method: "PATCH", body });
assert.equal(response.status, 200, await response.text());

const start = { from: { seqNum: 0 } };
const deadline = Date.now() + 60_000;
while ((await stream.read({ start, stop: { limits: { count: 5 } } })).records.length > KEPT.length) {
  assert.ok(Date.now() < deadline, "the stream is not cleaned");
  await setTimeout(100);
}

for (const count of [2, 9]) {
  const found = [];
  for await (const record of await stream.readSession({ start, stop: { limits: { count } } })) {
    assert.equal(record.body, `${record.seqNum}`);
    found.push(record.seqNum);
  }
  assert.deepEqual(found, KEPT.slice(0, count));
}
await stream.close();
console.log("passed");
