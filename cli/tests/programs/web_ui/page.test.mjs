// Tests how the web UI shows and appends records, with a single server. `page-browser.mjs` explains how to run it.

import assert from "node:assert/strict";

import { fact, finish, MARKUP, openStream, page, post, send, SERVER_URL, step, waitForTexts } from "./page-browser.mjs";

const run = `page-test/${Date.now()}`;
const text = `${run}/text`;
const json = `${run}/json & more`;

await send("PUT", text, "text/plain");
await send("PUT", json, "application/json");
await send("POST", text, "text/plain", MARKUP);
await send("POST", json, "application/json", '{"exact": 12345678901234567890}');

/** @param {string | RegExp} content */
const record = (content) => page.locator("#records").getByText(content, { exact: true });
const visible = () => page.locator("#records li:visible pre").allTextContents();
/** @param {string[]} values */
const waitForFound = (values) => waitForTexts("#stream-found li .value", values);
/** @param {string} status */
const waitForStatus = (status) => waitForTexts("#stream-found .search-status", [status]);
/** @param {number} length */
const burst = (length) => Array.from({ length }, (_, number) => ({ body: number === 150 ? "needle" : "hay" }));

await step("the cluster has a leader", async () => {
    await page.goto(SERVER_URL);
    await page.getByRole("columnheader", { name: "(this node)" }).waitFor();
});
await step("a single server is healthy, but its records are at risk", async () => {
    await page.getByRole("link", { name: "Healthy", exact: true }).waitFor();
    await page.getByText(/^No node may fail now: appends could stop, [1-9]\d* acknowledged records/).waitFor();
    await page.locator('dt:text-is("Records at risk") + dd strong', { hasText: /^[1-9]/ }).waitFor();
});
await step("a stream is found by the start of its name", async () => {
    await page.getByRole("navigation").getByRole("link", { name: "Streams" }).click();
    await page.getByLabel("Name starts with").fill(`${run}/`);
    await page.getByRole("link", { name: text }).click();
    await page.getByRole("heading", { name: text }).waitFor();
});
await step("markup in a record is text", async () => {
    await record(MARKUP).waitFor();
    assert.equal(await page.evaluate(() => window.hit), undefined);
});
await step("a new record appears by itself", async () => {
    await send("POST", text, "text/plain", "from outside");
    await record("from outside").waitFor();
});
await step("a record is appended", async () => {
    await page.getByLabel("Append a record").fill("from the page");
    await page.getByRole("button", { name: "Append" }).click();
    await record("from the page").waitFor();
});
await step("a link leads to a stream, and invalid JSON is not sent", async () => {
    await openStream(json);
    await record('{"exact": 12345678901234567890}').waitFor();
    await page.getByLabel("Append a record").fill("[1, 2");
    await page.getByRole("button", { name: "Append" }).click();
    await page.getByText("This is not valid JSON").waitFor();
    await page.getByLabel("Append a record").fill("[1, 2]");
    await page.getByRole("button", { name: "Append" }).click();
    await record("[1, 2]").waitFor();
});
await step("bytes are shown in hex, and long records in part", async () => {
    const name = `${run}/bytes`;
    await send("PUT", name, "image/png");
    await send("POST", name, "image/png", Uint8Array.of(0x89, 0x50, 0x4e, 0x47, 0));
    await send("POST", name, "image/png", "é".repeat(40_000));
    await send("POST", name, "image/png", "x".repeat(2 << 20));
    await openStream(name);
    await record(/^0000 {2}89 50 4e 47 00 +\.PNG\.$/).waitFor();
    await page.getByText("exceeds the web UI's limit of 1 MiB").waitFor();
    await page.getByRole("button", { name: "Show the first 64 KiB" }).click();
    await record("é".repeat(32_768)).waitFor();
    await fact("Records", "3").waitFor();
});
await step("an empty stream says so, and shows its first record", async () => {
    const name = `${run}/empty/..`;
    await post("streams", { stream: name });
    await openStream(name);
    await page.getByText("This stream has no records.").waitFor();
    await post("log/append", [{ stream: name, records: [{ body: "the first" }] }]);
    await record("the first").waitFor();
    assert.equal(await page.getByText("This stream has no records.").count(), 0);
});
await step("older records are loaded, and a link leads to one", async () => {
    const name = `${run}/long`;
    const records = Array.from({ length: 950 }, (_, number) => ({ body: `number ${number}` }));
    await post("log/append", [{ stream: name, create: true, records }]);
    await openStream(name);
    await record("number 949").waitFor();
    assert.equal(await record("number 849").count(), 0);
    await page.getByRole("button", { name: "Show older" }).click();
    await record("number 750").waitFor();
    await page.getByLabel("Go to offset").fill("300");
    await page.getByRole("button", { name: "Go", exact: true }).click();
    await record("number 300").waitFor();
    assert.equal(await record("number 301").count(), 0);
    await page.getByRole("button", { name: "649 newer" }).click();
    await record("number 400").waitFor();
});
await step("the filter searches the whole stream and its new records, and survives a reload", async () => {
    const name = `${run}/long`;
    await openStream(name);
    await record("number 949").waitFor();
    await page.getByLabel("Filter records").fill("NUMBER 85");
    await waitForStatus("11 found in 950 records");
    assert.deepEqual(await visible(), []);

    await page.getByLabel("Filter records").fill("number");
    await page.getByRole("button", { name: "Search older records" }).click();
    await waitForStatus("200 found in the newest 200 records · up to 750 left");

    await page.getByLabel("Filter records").fill("number 177");
    await waitForFound(["number 177"]);
    await post("log/append", [{ stream: name, records: [{ body: "number 177 (again" }, { body: "other" }] }]);
    await waitForFound(["number 177 (again", "number 177"]);

    await page.getByLabel("Filter records").fill("7 (a");
    await page.reload();
    await waitForStatus("1 found in 952 records");
    await page.getByLabel("Filter records").fill("");
    await record("other").waitFor();
});
await step("the filter finds text in the folded part of a record", async () => {
    const name = `${run}/folded`;
    await post("log/append", [{ stream: name, create: true, records: [{ body: `${"x".repeat(5000)} needle` }, { body: "hay" }] }]);
    await openStream(name);
    await record("hay").waitFor();
    await page.getByLabel("Filter records").fill("needle");
    await waitForStatus("1 found in 2 records");
});
await step("the filter finds text that JSON has escaped", async () => {
    const name = `${run}/escaped`;
    const country = String.raw`{"c": "\u65e5\u672C"}`;
    const link = String.raw`"http:\/\/x"`;
    const backslash = String.raw`"\\u65e5\\u672c \u12"`;
    await post("log/append", [{ stream: name, create: true, records: [country, link, backslash].map((body) => ({ body })) }]);
    await openStream(name);
    await record(link).waitFor();
    for (const [search, match] of [["日本", country], ["http://x", link], [String.raw`:\/`, link]]) {
        await page.getByLabel("Filter records").fill(search);
        await waitForFound([match]);
    }
});
await step("the filter searches binary and long records", async () => {
    await openStream(`${run}/bytes`);
    await page.getByText("exceeds the web UI's limit of 1 MiB").waitFor();
    await page.getByLabel("Filter records").fill("png");
    await waitForFound(["0x89504e4700"]);
    await page.getByLabel("Filter records").fill("xx");
    await page.locator("#stream-found summary", { hasText: "2 MiB" }).click();
    await page.locator("#stream-found").getByText("exceeds the web UI's limit of 1 MiB").waitFor();
});
await step("a filter sees every record of a burst", async () => {
    const name = `${run}/burst`;
    await post("log/append", [{ stream: name, create: true, records: [{ body: "first needle" }] }]);
    await openStream(name);
    await record("first needle").waitFor();
    await page.getByLabel("Filter records").fill("needle");
    await post("log/append", [{ stream: name, records: burst(400) }]);
    await waitForStatus("2 found in 401 records");
    await post("log/append", [{ stream: name, records: burst(2000) }]);
    await waitForStatus("3 found in 2,401 records");
});
await step("keys and headers are shown as text, and the filter finds them", async () => {
    const name = `${run}/whole`;
    const headers = [["trace", MARKUP], [MARKUP, "a\u202eb"], ["key", null], ["empty", ""], ["text", "null"]];
    const many = Array.from({ length: 34 }, (_, number) => [`h${number}`, "v"]);
    const records = [{ key: MARKUP, headers, body: "plum" }, { key: "é".repeat(200), headers: many, body: "pear" }, { body: "fig" }];
    await post("log/append", [{ stream: name, create: true, records }]);
    await openStream(name);
    await waitForTexts('[data-offset="0"] .field', [`key: ${MARKUP}`]);
    await waitForTexts('[data-offset="0"] .header', [`trace: ${MARKUP}`, String.raw`${MARKUP}: a\u202eb`, "key: null", "empty: ", "text: null"]);
    await waitForTexts('[data-offset="0"] .header:has(.badge)', ["key: null"]);
    await waitForTexts('[data-offset="1"] :is(.field, .faint)', [`key: ${"é".repeat(128)}… (400 B)`, "and 2 more headers"]);
    assert.equal(await page.locator('[data-offset="2"] .envelope').count(), 0);
    assert.equal(await page.evaluate(() => window.hit), undefined);

    await page.getByLabel("Filter records").fill("TRACE: <img");
    await waitForFound(["plum"]);
    await waitForTexts("#stream-found li .key", [MARKUP]);
    assert.equal(await page.evaluate(() => window.hit), undefined);
});
await step("a record is appended with a key and headers", async () => {
    await openStream(text);
    await page.getByLabel("Append a record").fill("with a key");
    await page.getByLabel("Key of the record").fill("k1");
    await page.getByLabel("Headers of the record").fill("no colon");
    await page.getByRole("button", { name: "Append" }).click();
    await page.getByText("The header “no colon” is not valid").waitFor();
    await page.getByLabel("Headers of the record").fill("url: http://x\nempty:");
    await page.getByRole("button", { name: "Append" }).click();
    await waitForTexts("#records :is(.field, .header)", ["key: k1", "url: http://x", "empty: "]);
});
await step("a double click appends one record, and leaves no key for an empty one", async () => {
    const name = `${run}/double`;
    await post("streams", { stream: name });
    await openStream(name);
    await page.getByLabel("Append a record").fill("once");
    await page.getByLabel("Key of the record").fill("k2");
    // The response comes between the two clicks.
    await page.getByRole("button", { name: "Append" }).dblclick({ delay: 200 });
    await waitForTexts("#append-result", ["Appended."]);
    await page.getByRole("button", { name: "Append" }).click();
    await waitForTexts("#append-result", ["The record is empty."]);
    await page.reload();
    await fact("Records", "1").waitFor();
});
await step("tombstones and commands have labels, and binary keys are shown in hex", async () => {
    const name = `${run}/labels`;
    const path = `streams/${encodeURIComponent(name)}/records`;
    await post("log/append", [{ stream: name, create: true, records: [{ body: "trimmed" }] }]);
    await post("log/append", [{ stream: name, records: [{ key: btoa("\xff\x01"), tombstone: true }] }], { "s2-format": "base64" });
    await post(path, { records: [{ headers: [["", "fence"]], body: "<b>ada</b>" }] });
    await post(path, { records: [{ headers: [["", "trim"]], body: "\0\0\0\0\0\0\0\x01" }] });
    await openStream(name);
    await waitForTexts("#records .badge", ["trim command", "fence command", "tombstone"]);
    await waitForTexts("#records .field", ["before offset: 1", "fencing token: <b>ada</b>", "key: 0xff01"]);
    assert.deepEqual(await visible(), []);
});
await step("a missing stream is reported", async () => {
    await openStream(`${run}/missing`);
    await page.getByText("This stream does not exist").waitFor();
});

// 422 is the response for the record that is too long.
await finish(["", "streams", ...[text, `${run}/whole`].map((name) => `stream=${encodeURIComponent(name)}`)], /status of 422/);
