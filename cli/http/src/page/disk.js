// What fills the disks: the largest prefixes, topics and streams, and the space of each log on each node.

/** @import { DiskUsage, ReplicaUsage, UsageEntry } from "./responses.d.ts" */

import { get, messageOf, repeat } from "./api.js";
import { byId, element, numberCell, render, setText } from "./dom.js";
import { linkToDisk, linkToStream, linkToStreams, linkToTopic } from "./fragment.js";
import { bytes, number } from "./format.js";
import { Order } from "./table.js";
import { markedText } from "./text.js";

/** Each request scans all streams on all nodes. */
const REFRESH_MS = 10_000;

let prefix = "";
/** @type {DiskUsage | null} */
let latest = null;

const replicaOrder = new Order(byId("disk-rows"), () => latest && show(latest));
const entryOrder = new Order(byId("largest-rows"), () => latest && show(latest));

const refresher = repeat(REFRESH_MS, async (signal) => {
    try {
        const usage = await get("page/api/disk", { prefix }, signal);
        if (signal.aborted) return;
        latest = usage;
        show(usage);
    } catch (error) {
        if (!signal.aborted) setText(byId("disk-error"), `This view cannot be updated. ${messageOf(error)} Retrying.`);
    }
});

/** @param {URLSearchParams} fields */
export function openDisk(fields) {
    prefix = fields.get("prefix") ?? "";
    latest = null;
    const up = element("a", { href: linkToDisk(prefix.replace(/[^/]*\/?$/, "")) }, "Up");
    render(byId("disk-prefix"), prefix ? [element("span", { class: "name" }, ...markedText(prefix)), " ", up] : []);
    render(byId("largest-rows"), [noteRow("Loading…")]);
    refresher.start();
}

export const closeDisk = () => refresher.stop();

/** @param {string} text */
const noteRow = (text) => element("tr", {}, element("td", { colspan: "5", class: "empty" }, text));

/** @param {DiskUsage} usage */
function show({ entries, other_streams, other_bytes, replicas, missing }) {
    setText(byId("disk-error"), missing.length > 0 ? `Left out: ${missing.join("; ")}.` : "");
    render(byId("disk-rows"), replicaOrder.sorted(replicas).flatMap(replicaRows));

    const others = { name: "", kind: "", streams: other_streams, bytes: other_bytes };
    const shown = entryOrder.sorted(entries);
    if (other_streams > 0) shown.push(others);
    const bytesMax = Math.max(entries[0]?.bytes ?? 0, other_bytes, 1);
    const note = shown.length === 0 && noteRow("There are no streams that you can read.");
    render(byId("largest-rows"), [note, ...shown.map((entry) => entryRow(entry, bytesMax))]);
}

/**
 * @param {UsageEntry} entry
 * @param {number} bytesMax The size that fills the bar.
 */
function entryRow(entry, bytesMax) {
    const { name, kind } = entry;
    // Streams can be named like partitions without having a name in Kafka.
    const topic = entry.topic ? linkToTopic(entry.topic) : linkToStreams(name);
    const href = { prefix: linkToDisk(name), topic, stream: linkToStream(name) }[kind];
    const bar = element("progress", { max: String(bytesMax), value: String(entry.bytes), "aria-hidden": "true" });
    return element(
        "tr",
        {},
        element("th", { scope: "row" }, href ? element("a", { class: "name", href }, ...markedText(entry.topic ?? name)) : "All others"),
        element("td", { class: "optional" }, kind),
        numberCell(number(entry.streams)),
        numberCell(bytes(entry.bytes)),
        element("td", { class: "optional bar" }, bar),
    );
}

/**
 * The figures of a replica, and the ways to get space back.
 * @param {ReplicaUsage} replica
 */
function replicaRows(replica) {
    const { hold, copy_bytes, cold_bytes } = replica;
    const figures = element(
        "tr",
        {},
        element("th", { scope: "row" }, `Node ${replica.node_id}, log ${replica.log}`),
        numberCell(bytes(replica.living_bytes)),
        numberCell(bytes(replica.dead_bytes)),
        numberCell(bytes(replica.file_bytes), "optional"),
        numberCell(replica.free_bytes === null ? "–" : bytes(replica.free_bytes)),
        numberCell(replica.total_bytes === null ? "–" : bytes(replica.total_bytes), "optional"),
    );
    const advice = element(
        "td",
        { colspan: "6", class: "advice faint" },
        cold_bytes !== undefined &&
            element("p", {}, `About ${bytes(cold_bytes)} more are cold: only the backup has them. The sizes of streams include them.`),
        hold && element("p", {}, "Dead records stay: ", ...markedText(hold.text), "."),
        commandOf(replica),
        copy_bytes > 0 && element("p", {}, `Forks and replaced files take ${bytes(copy_bytes)} until you delete them.`),
    );
    return [figures, advice.hasChildNodes() && element("tr", {}, advice)];
}

/** @param {ReplicaUsage} replica */
function commandOf({ remedy, log }) {
    if (!remedy) return null;
    const words = remedy.map((word) => (/^[\w.,:/=-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`));
    const needsLog = log !== 1 && remedy[0] !== "compact";
    const command = `cairnlog ${words.join(" ")} --server ADDR${needsLog ? ` --log ${log}` : ""}`;
    return element("p", {}, "To free them: ", element("code", {}, ...markedText(command)));
}
