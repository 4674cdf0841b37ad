// Tests that the previews and figures of the web UI are true, and stay so. It needs `kafkajs`, and an empty server with
// `--kafka`. CAIRNLOG is the program, and SERVER the server's address for commands.

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { setTimeout } from "node:timers/promises";

import { browser, button, cairnlog, finish, open, page, post, SERVER_URL, step, waitForTexts } from "./page-browser.mjs";

const { Kafka, logLevel } = createRequire(`${process.cwd()}/`)("kafkajs");
const status = await (await fetch(new URL("status", SERVER_URL))).json();
const consumer = new Kafka({ brokers: status.advertised.kafka, logLevel: logLevel.NOTHING }).consumer({ groupId: "stuck", maxWaitTimeInMs: 100 });

const EFFECT = "#change-effect p";
const AGE = "Retention by age";
const SIZE = "Retention by size";

/** @param {string} line */
const command = (line) => JSON.parse(cairnlog(...line.split(" "), "--format", "json", "--server", process.env.SERVER));
/**
 * @param {string} stream
 * @param {number} length
 */
const produce = (stream, length, body = "x") => post("log/append", [{ stream, create: true, records: Array.from({ length }, () => ({ key: "k", body })) }]);
/**
 * @param {string} stream
 * @param {string} group
 */
const commit = (stream, group, from = 0, to = 1) => post("log/append", [{ stream, consumer: group, from, to }]);
const closed = () => page.getByRole("dialog").waitFor({ state: "hidden" });

/**
 * Reviews a limit in the shown topic or stream, and returns the lines of the preview.
 * @param {string} label
 * @param {string} limit
 */
async function reviewLimit(label, limit) {
    await button("Change retention").click();
    await page.getByLabel(label).fill(limit);
    await button("Review").click();
    await button("Confirm").waitFor();
    const lines = await page.locator(EFFECT).allTextContents();
    await button("Cancel").click();
    return lines;
}

/** @param {string} view */
async function openDeletion(view) {
    await page.locator(`#${view}-delete`).click();
    await page.getByLabel("to continue").fill("delete");
}

/** @param {string} reason */
async function expectRefusal(reason) {
    await page.locator("#change-error:focus", { hasText: reason }).waitFor();
    assert.equal(await button("Confirm").count(), 0);
}

for (const name of ["mixed", "busy", "moving", "pay.events", "pay.events2"]) command(`topic create ${name} --partitions 1`);
command("topic create last --partitions 1 --set cleanup.policy=compact");
for (const stream of ["mixed", "last", "plain"]) {
    await produce(stream, 190);
    await produce(stream, 10, "x".repeat(3000));
}
await setTimeout(1100);

await step("the preview of a retention has the count of the dry run", async () => {
    for (const [view, name, label, limit, records] of [
        ["topic", "mixed", AGE, "365 d", 0],
        ["topic", "mixed", AGE, "1 s", 200],
        ["topic", "mixed", SIZE, "10 KiB", 196],
        ["topic", "last", AGE, "1 s", 0],
        ["stream", "plain", AGE, "365 d", 0],
        ["stream", "plain", AGE, "1 s", 200],
    ]) {
        const flag = label === AGE ? "--keep-for" : "--keep-bytes";
        assert.equal(command(`${view} set ${name} ${flag} ${limit.replace(" ", "")} --dry-run`).records, records);
        await open(`${view}=${name}`);
        await page.getByRole("heading", { name, exact: true }).waitFor();
        const lines = await reviewLimit(label, limit);
        assert.match(lines[1], new RegExp(`^This deletes ${records} of 200 records`));
        assert.match(lines[0], name === "last" ? /stays unlimited/ : new RegExp(`from unlimited to ${limit}`));
    }
});
await step("a retention has the units of the command line", async () => {
    await open("topic=mixed");
    for (const [label, limit, shown] of [[AGE, "2h30m", "150 min"], [AGE, "30m", "30 min"], [AGE, "2 weeks", "14 d"], [SIZE, "1 GB", "954 MiB"]]) {
        assert.match((await reviewLimit(label, limit))[0], new RegExp(`to ${shown}\\.$`));
    }
});
await step("a deletion counts at the review, and again at Confirm", async () => {
    await produce("busy", 25);
    await open("topic=busy");
    await openDeletion("topic");
    await produce("busy", 500);
    await commit("busy", "mailer");
    await button("Review").click();
    const readers = "These groups read it, and lose their offsets: mailer.";
    await waitForTexts(EFFECT, ["This deletes 1 partition with 525 records.", readers]);

    await produce("busy", 5);
    await button("Confirm").click();
    await page.locator("#change-error:focus", { hasText: "nothing was done" }).waitFor();
    await waitForTexts(EFFECT, ["This deletes 1 partition with 530 records.", readers]);
    assert.equal(command("topic describe busy").records, 530);
});
await step("a busy topic can be deleted, but a new group still needs a new confirmation", async () => {
    await page.getByLabel("even if these numbers change").check();
    await commit("busy", "newcomer");
    await button("Confirm").click();
    await page.getByText("mailer, newcomer").waitFor();
    await produce("busy", 1);
    await button("Confirm").click();
    await page.getByLabel("even if these numbers change").check();
    await produce("busy", 1);
    await button("Confirm").click();
    await closed();
    assert.throws(() => command("topic describe busy"), /does not exist/);
});
await step("a seek goes to the offset of its preview", async () => {
    await produce("moving", 10);
    await commit("moving", "skipper");
    await open("group=skipper");
    await button("Seek").click();
    await page.getByLabel("Move to").selectOption("end");
    await button("Review").click();
    await waitForTexts("#change-effect td", ["1", "10"]);
    await produce("moving", 30);
    await button("Confirm").click();
    await closed();
    assert.equal(command("group describe skipper").offsets[0].offset, 10);
});
await step("an existing or invalid name is refused at the review, or at Confirm if it is taken by then", async () => {
    await open("topics");
    await button("Create a topic").click();
    for (const [name, reason] of [["mixed", "already exists"], ["no way", "name"]]) {
        await page.getByLabel("Name", { exact: true }).fill(name);
        await button("Review").click();
        await expectRefusal(reason);
    }
    await page.getByLabel("Name", { exact: true }).fill("taken");
    await button("Review").click();
    await page.getByText("This creates the topic taken with 1 partition.").waitFor();
    command("topic create taken");
    await button("Confirm").click();
    await expectRefusal("already exists");
    await button("Cancel").click();
});

await consumer.connect();
await consumer.subscribe({ topic: "mixed", fromBeginning: true });
await consumer.run({ autoCommit: false, eachMessage: async () => {} });

await step("a running group without commits has one lag", async () => {
    await open("groups");
    await waitForTexts("#group-rows td:nth-child(5)", ["200", "30"]);
    await open("");
    await waitForTexts('#facts a[href="#groups"]', ["230"]);
});
await step("the deletion of a running group is refused at the review, and that of its topic names it", async () => {
    await commit("moving", "stuck", 0, 40);
    await open("group=stuck");
    await openDeletion("group");
    await button("Review").click();
    await expectRefusal("Stop its members first");
    await open("topic=mixed");
    await openDeletion("topic");
    await button("Review").click();
    await page.getByText("lose their offsets: stuck.").waitFor();
});
await step("the focus stays with its group when the list is sorted anew", async () => {
    await open("groups");
    await waitForTexts("#group-rows th", ["stuck", "skipper"]);
    await page.getByRole("link", { name: "skipper" }).focus();
    await produce("pay/events2", 900);
    await commit("pay/events2", "skipper");
    await waitForTexts("#group-rows th", ["skipper", "stuck"]);
    await waitForTexts(":focus", ["skipper"]);
});
await step("a narrow screen has the offsets of a group, and the client ID and address of its members", async () => {
    const wide = page.viewportSize();
    await page.setViewportSize({ width: 700, height: 800 });
    await open("group=stuck");
    await waitForTexts("#member-rows td:visible", ["kafkajs", "127.0.0.1", "mixed: 0", "200"]);
    await waitForTexts("#offset-rows td:visible", ["0", "200", "–", "200", "0", "0", "40", "40"]);
    await page.setViewportSize(wide);
});
await step("a topic shows the lag of only its own consumers", async () => {
    await produce("pay/events", 3);
    await commit("pay/events", "payer");
    await open("topic=pay.events");
    await page.getByRole("link", { name: "Show their lag" }).click();
    await waitForTexts("#consumer-rows th", ["payer"]);
    await page.getByRole("link", { name: "Show all" }).click();
    await page.getByRole("link", { name: "pay/events2" }).waitFor();
});
await step("the link to a search finds the same records in another time zone", async () => {
    const records = ["17:59", "18:05", "18:11"].map((time) => ({ body: time, timestamp: Date.parse(`2024-05-06T${time}`) }));
    command("topic create timed --partitions 1");
    await post("log/append", [{ stream: "timed", records }]);
    await open("topic=timed");
    await page.locator("#topic-from").fill("2024-05-06T18:00");
    await page.locator("#topic-until").fill("2024-05-06T18:10");
    await button("Search").click();
    await waitForTexts("#topic-found li .value", ["18:05"]);

    const abroad = await browser.newPage({ timezoneId: "Asia/Kathmandu" });
    await abroad.goto(page.url());
    await abroad.getByText(/^\d+ found/).waitFor();
    assert.deepEqual(await abroad.locator("#topic-found li .value").allTextContents(), ["18:05"]);
    assert.match(await abroad.locator("#topic-from").inputValue(), /:[14]5$/);
    await abroad.close();
});
await step("a search whose From is after its Before says so", async () => {
    await page.locator("#topic-from").fill("2024-05-06T18:20");
    await button("Search").click();
    await page.getByText("The time in From must be earlier than that in Before.").waitFor();
});
await step("records that expire leave the list that follows them", async () => {
    for (const [view, name, rows] of [["topic", "pay.events", "#topic-found li"], ["stream", "plain", "#records li"]]) {
        await open(`${view}=${name}`);
        await page.locator(rows).first().waitFor();
        command(`${view} set ${name} --keep-for 1s`);
        await waitForTexts(rows, []);
    }
    await page.getByText("This stream has no records.").waitFor();
});

await finish(["group=stuck", "consumers&topic=moving"], /status of (400|404|409|416|422)/);
await consumer.disconnect();
