// Issues tokens with S2's TypeScript SDK, and uses one as a runner of background tasks does: a task writes its output in a session, trims
// it after each turn, and the application relays it as events. SERVER_URL names a node, and ISSUER is a token with all permissions.

import assert from "node:assert/strict";

import { AppendInput, AppendRecord, S2 } from "@s2-dev/streamstore";

const url = `${process.env.SERVER_URL}/v1`;
const BASIN = "tasks-of-node";

/** The timeouts allow for a busy machine. @param {string} accessToken */
const connect = (accessToken) =>
  new S2({ accessToken, endpoints: { account: url, basin: url }, requestTimeoutMillis: 60_000, connectionTimeoutMillis: 60_000 });

const application = connect(process.env.ISSUER ?? "");
await application.basins.create({ basin: BASIN, config: { createStreamOnAppend: true } });
const { accessToken } = await application.accessTokens.issue({
  id: "run/1",
  scope: { basins: { exact: BASIN }, streams: { prefix: "org/1" }, ops: ["append", "create-stream", "trim"] },
  expiresAt: new Date(Date.now() + 24 * 3600 * 1000),
  autoPrefixStreams: true,
});
const { accessTokens } = await application.accessTokens.list({ prefix: "run/" });
assert.deepEqual(accessTokens.map(({ id, autoPrefixStreams }) => [id, autoPrefixStreams]), [["run/1", true]]);

const output = connect(accessToken).basin(BASIN).stream("/runs/7/out");
const session = await output.appendSession();
for (const record of [AppendRecord.string({ body: "old" }), AppendRecord.string({ body: "new" }), AppendRecord.trim(1)]) {
  await (await session.submit(AppendInput.create([record]))).ack();
}
await session.close();
await assert.rejects(output.checkTail(), { status: 403 });

const headers = { Authorization: `Bearer ${process.env.ISSUER}`, Accept: "text/event-stream", "S2-Format": "raw", "S2-Basin": BASIN };
const events = await fetch(`${url}/streams/${encodeURIComponent("org/1/runs/7/out")}/records?seq_num=0&clamp=true&wait=0`, { headers });
const [, batch] = (await events.text()).match(/^data: (\{"records".*)$/m) ?? [];
const [kept, trim] = JSON.parse(batch).records;
assert.deepEqual([kept.seq_num, kept.body, trim.headers], [1, "new", [["", "trim"]]]);

await application.accessTokens.revoke({ id: "run/1" });
await assert.rejects(output.append(AppendInput.create([AppendRecord.string({ body: "late" })])), { status: 401 });
await assert.rejects(application.accessTokens.revoke({ id: "run/1" }), { status: 404 });
await output.close();
console.log("passed");
