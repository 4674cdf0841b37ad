// The cluster: its verdict, outlook and figures, charts of the last minutes, each log on each node, and recent events.

/** @import { Archive, Cause, Cluster, Compaction, GroupList, Log, NodeEvent, NodeStatus, Prediction, Replica, Samples, Verdict } from "./responses.d.ts" */

import { get, repeat, sleep } from "./api.js";
import { summarizeBackups } from "./backup.js";
import { Chart, roundBytesMax, roundMax, SAMPLES } from "./chart.js";
import { byId, element, fact, numberCell, render, setText, timeElement } from "./dom.js";
import { linkToStreams } from "./fragment.js";
import { bytes, dateTime, duration, number, plural } from "./format.js";
import { Table } from "./table.js";
import { markedText, plainText } from "./text.js";
import { transactionFact } from "./transaction.js";

/** @param {number} value */
const milliseconds = (value) => `${value.toLocaleString("en", { maximumSignificantDigits: 2 })} ms`;

const records = new Chart("Records per second", [""], number, roundMax);
const traffic = new Chart("Bytes per second", [""], bytes, roundBytesMax);
const latency = new Chart("Append latency", ["p50", "p99"], milliseconds, roundMax);
byId("charts").append(records.figure, traffic.figure, latency.figure);
const logTable = new Table("log-rows", logCells);

/** For how long the latencies that the leaders have reported are used for missing samples. */
const REPORT_MS = 5000;
/** @type {{ time_ms: number, logs: Log[] }[]} What the leaders have reported since the web UI was opened, newest first. */
let reports = [];

const GROUPS_REFRESH_MS = 2000;
/** A listing of the groups scans all streams, so the pause after it is this many times as long. */
const PAUSE_FACTOR = 10;
const PAUSE_MS_MAX = 30_000;
/** @type {GroupList | null} Unlike the status, it has the lag of groups that have not committed yet. */
let groupList = null;
/** Draws the figures of the last status. */
let showFacts = () => {};

const groupRefresher = repeat(GROUPS_REFRESH_MS, async (signal) => {
    const started_ms = Date.now();
    const list = await get("page/api/groups", {}, signal).catch(() => null);
    if (signal.aborted) return;
    groupList = list;
    showFacts();
    if (list) await sleep(Math.min((Date.now() - started_ms) * PAUSE_FACTOR, PAUSE_MS_MAX));
});

export function openCluster() {
    groupList = null;
    groupRefresher.start();
}

export const closeCluster = groupRefresher.stop;

/**
 * A node measures only the appends that it leads, so the reports of the leaders fill the gaps in its samples.
 * @param {Samples} samples
 * @param {"append_p50_ms" | "append_p99_ms"} field
 */
function latencies(samples, field) {
    return samples[field].map((own, at, all) => {
        const sample_ms = samples.end_ms - (all.length - 1 - at) * samples.interval_ms;
        const report = reports.find(({ time_ms }) => time_ms <= sample_ms && sample_ms < time_ms + REPORT_MS);
        return own ?? (highest([0, ...(report?.logs ?? []).map((log) => log[field])]) || null);
    });
}

/** @param {Cluster} cluster */
export function showCluster({ status, outlook, verdict, logs, replicas, samples, events }) {
    const version = status.build_commit ? `${status.version}+${status.build_commit}` : status.version;
    setText(byId("node"), [`Node ${status.node_id}`, logs.length === 1 && status.role, version].filter(Boolean).join(" · "));
    showVerdict(verdict);
    setText(byId("outlook"), outlook.text);

    // A node has no role while it opens its log.
    const isOpen = Boolean(status.role);
    for (const id of ["facts", "replica-panel", "log-panel"]) byId(id).hidden = !isOpen;
    if (isOpen) {
        showFacts = () => render(byId("facts"), factsOf(status, logs, outlook.prediction));
        showFacts();
        showReplicas(logs, replicas, status.node_id);
        logTable.show(logs.map((log) => ({ ...log, streams: 0, bytes: 0, dead_bytes: 0, ...log.streams })));
    }

    const { end_ms, interval_ms } = samples;
    records.update([samples.records], end_ms, interval_ms);
    traffic.update([samples.bytes], end_ms, interval_ms);
    reports = [{ time_ms: end_ms, logs }, ...reports].slice(0, SAMPLES);
    latency.update([latencies(samples, "append_p50_ms"), latencies(samples, "append_p99_ms")], end_ms, interval_ms);
    render(byId("events"), events.toReversed().map(eventItem));
}

/** How each level of the verdict is shown. */
const LEVELS = {
    ok: { tone: "good", name: "Healthy" },
    attention: { tone: "warn", name: "Needs attention" },
    at_risk: { tone: "bad", name: "At risk" },
    down: { tone: "bad down", name: "Down" },
};

/**
 * Shows the level in the header, where every view has it, and the causes in this view.
 * @param {Verdict} verdict
 */
function showVerdict({ level, text, causes }) {
    const { tone, name } = level ? LEVELS[level] : { tone: "", name: "No verdict" };
    const health = byId("health");
    health.hidden = false;
    health.className = `badge ${tone}`;
    setText(health, name);
    setText(byId("verdict"), `${name}. ${text}`);
    render(byId("problems"), causes.map(causeItem));
}

/** @param {Cause} cause */
function causeItem({ kind, level, text, advice, page }) {
    const { tone, name } = LEVELS[level];
    return element(
        "li",
        { class: "panel", "data-kind": kind },
        element("span", { class: `badge ${tone}` }, name),
        element("div", {}, element("div", {}, plainText(text)), element("small", {}, advice), element("small", {}, `Manual: ${page}`)),
    );
}

/** An old verdict says nothing about the present. */
export function withdrawVerdict() {
    byId("health").className = "badge warn";
    setText(byId("health"), "Stale");
    setText(byId("verdict"), "The state of the cluster is unknown. The figures below are old.");
    setText(byId("outlook"), "");
    render(byId("problems"), []);
}

export function hideHealth() {
    byId("health").hidden = true;
}

/** @param {(number | null | undefined)[]} values */
const sum = (values) => values.map((value) => value ?? 0).reduce((total, value) => total + value, 0);

/** @param {(number | null)[]} values */
const highest = (values) => Math.max(...values.map((value) => value ?? 0));

/**
 * @param {string} name
 * @param {Node | string} value
 * @param {string} detail
 */
const tile = (name, value, detail) => fact(name, element("strong", {}, value), element("small", {}, detail));

/**
 * The figures of all logs together.
 * @param {NodeStatus} status The status of this node.
 * @param {Log[]} logs The logs as their leaders report them.
 * @param {Prediction | null} prediction
 */
function factsOf(status, logs, prediction) {
    const own = [status, ...(status.logs ?? [])];
    const free = status.disk_free_bytes;
    const archives = own.flatMap((log) => log.archive ?? []);
    const tierings = own.flatMap((log) => log.tiering ?? []);
    const streams = logs.flatMap((log) => log.streams ?? []);
    /** @param {"streams" | "bytes" | "dead_bytes"} field */
    const total = (field) => sum(streams.map((log) => log[field]));
    return [
        tile("Streams", element("a", { href: "#streams" }, number(total("streams"))), `${bytes(total("bytes"))} of records`),
        lagTile(),
        riskTile(prediction),
        tile("Disk, this node", bytes(sum(own.map((log) => log.log_bytes))), `${bytes(total("dead_bytes"))} of deleted records`),
        typeof free === "number" &&
            tile("Free, this node", element("a", { href: "#disk" }, bytes(free)), `of ${bytes(status.disk_total_bytes ?? 0)}`),
        tierings.length > 0 &&
            tile("Cold, this node", `about ${bytes(sum(tierings.map((log) => log.cold_bytes)))}`, "read from the backup"),
        archives.length > 0 && compressionTile(archives),
        tile("Backup", ...summarizeBackups(logs)),
        ...streams.map((log) => transactionFact(log.oldest_transaction)),
    ];
}

/** The sum of what the view of the groups shows. */
function lagTile() {
    if (!groupList) return tile("Consumer lag", element("a", { href: "#groups" }, "unknown"), "the groups are not listed");
    const { groups, omitted, unknown_members } = groupList;
    const lag = `${omitted > 0 || unknown_members ? "≥ " : ""}${number(sum(groups.map((group) => group.lag)))}`;
    return tile("Consumer lag", element("a", { href: "#groups" }, lag), `in ${plural(groups.length, "group")}`);
}

/**
 * What the compression of old segments saves, and could save.
 * @param {Archive[]} archives
 */
function compressionTile(archives) {
    const isUsed = archives.some((archive) => archive.packed);
    const saved = isUsed ? sum(archives.map((archive) => archive.plain_bytes - archive.bytes)) : 0;
    const possible = sum(archives.map((archive) => archive.could_save_bytes));
    return tile("Saved by compression", bytes(saved), possible ? `${bytes(possible)} more is possible` : "on this node");
}

/**
 * The acknowledged records that would be lost with the leaders, and with all nodes.
 * @param {Prediction | null} prediction
 */
function riskTile(prediction) {
    const name = "Records at risk";
    if (!prediction) return tile(name, "unknown", "a leader is missing, or is too old to tell");
    const { lost_with_leader, lost_with_cluster } = prediction;
    const withAll = lost_with_cluster === null ? "unknown" : number(lost_with_cluster);
    return tile(name, number(lost_with_leader), `with the leader, ${withAll} with all nodes`);
}

/**
 * Shows a matrix with a row for each log, and a column for each node.
 * @param {Log[]} logs
 * @param {Replica[]} replicas Sorted by node ID.
 * @param {number} ownId
 */
function showReplicas(logs, replicas, ownId) {
    /** @param {number} log */
    const replicasOf = (log) => replicas.filter((replica) => replica.log === log);
    const heads = replicasOf(1).map(({ node_id, address, version }) => {
        const details = element("small", {}, [address, version].filter(Boolean).join(" · "));
        return element("th", { scope: "col" }, `Node ${node_id}${node_id === ownId ? " (this node)" : ""}`, details);
    });
    render(byId("replica-heads"), [element("td"), ...heads]);
    const rows = logs.map(({ log }) => {
        return element("tr", {}, element("th", { scope: "row" }, `Log ${log}`), ...replicasOf(log).map(replicaCell));
    });
    render(byId("replica-rows"), rows);
}

/** @param {Replica} replica */
function replicaCell({ node_id, state, ready, behind_bytes, behind_ms, durable_lsn, compaction }) {
    const isLeader = state === "leader";
    const tone = ready ? (isLeader ? "leader" : "") : "bad";
    const progress = [];
    if (durable_lsn !== null) progress.push(`durable LSN ${number(durable_lsn)}`);
    if (behind_bytes) progress.push(`${bytes(behind_bytes)} and ${duration(behind_ms ?? 0)} behind`);
    else if (behind_bytes === 0 && ready && !isLeader) progress.push("in sync");
    return element(
        "td",
        { "data-node": `Node ${node_id}` },
        element("span", { class: `badge ${tone}` }, state),
        element("small", {}, progress.join(" · ")),
        ...describeCompaction(compaction).map((line) => element("small", {}, plainText(line))),
    );
}

/**
 * The state of compaction in one replica, as lines of text. None for a log without streams.
 * @param {Compaction | null} compaction
 */
function describeCompaction(compaction) {
    if (!compaction) return [];
    if (!compaction.on) return ["compaction off"];
    const { horizon_lsn, erase_lsn, erased_lsn, segments_done, segments_total, waits_because } = compaction;
    const work = erased_lsn < erase_lsn ? "erasure" : "compaction";
    const lines = [
        horizon_lsn ? `compaction on · horizon at LSN ${number(horizon_lsn)}` : "compaction on",
        `${bytes(compaction.freed_bytes)} freed · ${bytes(compaction.written_bytes)} written`,
    ];
    if (segments_total) lines.push(`${work}: ${number(segments_done)} of ${plural(segments_total, "segment")} done`);
    if (waits_because) lines.push(`${work} waits: ${waits_because}`);
    return lines;
}

/** @param {Omit<Log, "streams"> & { streams: number, bytes: number, dead_bytes: number }} row */
function logCells({ log, folder, leader, epoch, commit_lsn, streams, bytes: living_bytes, dead_bytes, log_bytes }) {
    const prefix = folder
        ? element("a", { class: "name", href: linkToStreams(folder) }, ...markedText(folder))
        : element("span", { class: "faint" }, log === 1 ? "default" : "–");
    return [
        element("th", { scope: "row" }, String(log)),
        element("td", {}, prefix),
        element("td", { class: leader ? "" : "bad" }, leader ? `node ${leader}` : "none"),
        numberCell(number(epoch ?? 0), "optional"),
        numberCell(number(commit_lsn ?? 0), "optional"),
        numberCell(number(streams)),
        numberCell(bytes(living_bytes), "optional"),
        numberCell(bytes(dead_bytes), "optional"),
        numberCell(bytes(log_bytes ?? 0)),
    ];
}

/** @param {NodeEvent} event */
function eventItem({ time_ms, level, event, text }) {
    const mark = element("span", { class: `level ${level}` }, level);
    return element("li", { title: event }, timeElement(time_ms, dateTime(time_ms)), mark, element("span", {}, plainText(text)));
}
