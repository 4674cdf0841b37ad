// Makes each call for basins in S2's TypeScript SDK. SERVER_URL names a node.

import assert from "node:assert/strict";

import { AppendInput, AppendRecord, S2 } from "@s2-dev/streamstore";

const url = `${process.env.SERVER_URL}/v1`;
const name = "typescript-shop";
// On a busy machine, the SDK would otherwise resend a creation that was stored.
const patience = { requestTimeoutMillis: 120_000, connectionTimeoutMillis: 120_000 };
// Without both endpoints, the SDK would call S2's cloud.
const s2 = new S2({ accessToken: "none", endpoints: { account: url, basin: url }, ...patience });
const basin = s2.basin(name);

async function createAndConfigure() {
  const created = await s2.basins.create({ basin: name, config: { defaultStreamConfig: { retentionPolicy: { ageSecs: 3600 } } } });
  assert.ok(created.createdAt instanceof Date);
  await assert.rejects(s2.basins.create({ basin: name }), { status: 409 });
  const config = await s2.basins.reconfigure({ basin: name, createStreamOnAppend: true, createStreamOnRead: true });
  assert.deepEqual(await s2.basins.getConfig({ basin: name }), config);
  assert.equal((await s2.basins.ensure({ basin: name, config })).result, "noop");

  assert.equal((await s2.basins.ensure({ basin: `${name}-2` })).result, "created");
  const names = [];
  for await (const info of s2.basins.listAll({ prefix: name, limit: 1 })) names.push(info.name);
  assert.deepEqual(names, [name, `${name}-2`]);
}

async function createStreamsOnDemand() {
  const retentionOf = async (/** @type {string} */ stream) => (await basin.streams.getConfig({ stream })).retentionPolicy;
  await assert.rejects(basin.stream("read").read({ start: { from: { seqNum: 0 } } }), { status: 416 });
  assert.deepEqual(await retentionOf("read"), { ageSecs: 3600 });

  const stream = basin.stream("appended");
  const session = await stream.appendSession({ streamConfig: { retentionPolicy: { ageSecs: 60 } } });
  const ticket = await session.submit(AppendInput.create([AppendRecord.string({ body: "a pear" })]));
  assert.equal((await ticket.ack()).end.seqNum, 1);
  await session.close();
  await stream.close();
  assert.deepEqual(await retentionOf("appended"), { ageSecs: 60 });
}

await createAndConfigure();
await createStreamsOnDemand();
await s2.basins.delete({ basin: name });
await assert.rejects(s2.basins.getConfig({ basin: name }), { status: 404, code: "basin_not_found" });
assert.deepEqual((await basin.streams.list()).streams, []);
console.log("passed");
