// The cluster: the problems of all logs on all nodes, charts of the last minutes, and recent events.

import { Chart, roundBytesMax, roundMax } from "./chart.js";
import { byId, element, fillList, setText, setTime } from "./dom.js";
import { bytes, dateTime, duration, number, plural } from "./format.js";
import { plainText } from "./text.js";

const records = new Chart("Records per second", [""], number, roundMax);
const traffic = new Chart("Bytes per second", [""], bytes, roundBytesMax);
const latency = new Chart("Append latency", ["p50", "p99"], milliseconds, roundMax);
byId("charts").append(records.figure, traffic.figure, latency.figure);

function milliseconds(value) {
    return `${value.toLocaleString("en", { maximumSignificantDigits: 2 })} ms`;
}

/** Shows an answer of `page/api/cluster`. */
export function showCluster({ status, problems, logs, replicas, samples, events }) {
    const version = status.build_commit ? `${status.version}+${status.build_commit}` : status.version;
    const hasOneLog = logs.length === 1;
    setText(byId("node"), [`node ${status.node_id}`, hasOneLog && status.role, version].filter(Boolean).join(" · "));
    fillList(byId("problems"), problems, () => element("li"), setText);
    const count = byId("problem-count");
    count.hidden = problems.length === 0;
    setText(count, plural(problems.length, "problem"));

    const isOpen = Boolean(status.role);
    for (const id of ["facts", "nodes"]) byId(id).hidden = !isOpen;
    if (isOpen) {
        fillList(byId("facts"), factsOf(status, logs), newFact, fillFact);
        byId("log-column").hidden = hasOneLog;
        const rows = replicas.map((replica) => ({ ...replica, hasOneLog, isOwn: replica.node_id === status.node_id }));
        fillList(byId("nodes").tBodies[0], rows, newReplica, fillReplica);
    }
    byId("logs").hidden = hasOneLog;
    fillList(byId("logs").tBodies[0], hasOneLog ? [] : logs, newLog, fillLog);
    const { end_ms, interval_ms } = samples;
    records.update([samples.records], end_ms, interval_ms);
    traffic.update([samples.bytes], end_ms, interval_ms);
    latency.update([samples.append_p50_ms, samples.append_p99_ms], end_ms, interval_ms);
    fillList(byId("events"), events.toReversed(), newEvent, fillEvent);
}

const sum = (objects, field) => objects.reduce((total, object) => total + (object[field] ?? 0), 0);
const highest = (objects, field) => Math.max(...objects.map((object) => object[field] ?? 0));

/** The figures of all logs together. `status` is that of this node, and `logs` are as their leaders know them. */
function factsOf(status, logs) {
    const own = [status, ...(status.logs ?? [])];
    const archives = own.map((log) => log.archive).filter(Boolean);
    const streams = logs.map((log) => log.streams).filter(Boolean);
    const backups = logs.map((log) => log.backup).filter(Boolean);
    const hasStreams = streams.length > 0;
    return [
        ...leadersOf(logs),
        ["Records at risk", riskOf(logs)],
        [logs.length === 1 ? "Log on this node" : "Logs on this node", bytes(sum(own, "log_bytes"))],
        ["Saved by packing", archives.length > 0 && savedOf(archives)],
        ["Streams", hasStreams ? `${number(sum(streams, "streams"))} (${bytes(sum(streams, "bytes"))})` : "none"],
        ["Removed, still on disk", hasStreams && bytes(sum(streams, "dead_bytes"))],
        ["Consumers", hasStreams && `${number(sum(streams, "consumers"))} (${plural(sum(streams, "lag"), "record")} behind)`],
        ["Backup", backups.length > 0 ? `${duration(highest(backups, "age_ms"))} behind` : "none"],
    ].filter(([, value]) => value !== false);
}

/** Epochs and LSNs count in each log, so with several logs they are in the table of logs. */
function leadersOf(logs) {
    if (logs.length > 1) {
        return [["Logs with a leader", `${logs.filter((log) => log.leader).length} of ${logs.length}`]];
    }
    const [{ leader, epoch, commit_lsn }] = logs;
    return [
        ["Leader", leader ? `node ${leader}` : "none"],
        ["Epoch", number(epoch)],
        ["Commit LSN", number(commit_lsn)],
    ];
}

/** What packing old segments saves, and would save. */
function savedOf(archives) {
    const saved = sum(archives, "packed") ? bytes(sum(archives, "plain_bytes") - sum(archives, "bytes")) : "nothing";
    const more = sum(archives, "could_save_bytes");
    return more ? `${saved}, ${bytes(more)} possible` : saved;
}

/** Records that would be lost if the leaders died now. */
function riskOf(logs) {
    if (logs.some((log) => !log.leader)) return "unknown";
    const atRisk = sum(logs, "at_risk_records");
    if (!atRisk) return "none";
    return `${number(atRisk)} (${bytes(sum(logs, "at_risk_bytes"))}, for ${duration(highest(logs, "at_risk_ms"))})`;
}

const newFact = () => element("div", "", element("dt"), element("dd"));

function fillFact(fact, [name, value]) {
    setText(fact.firstChild, name);
    setText(fact.lastChild, value);
}

const numberCells = (count) => Array.from({ length: count }, () => element("td", "number"));

function newReplica() {
    const name = element("th", "", element("span"), element("small"));
    name.scope = "row";
    return element("tr", "", name, element("td"), element("td"), ...numberCells(3));
}

function fillReplica(row, replica) {
    const [name, log, state, behindBytes, behindTime, lsn] = row.children;
    const ifKnown = (value, format) => (value === null ? "–" : format(value));
    setText(name.firstChild, `${replica.node_id}${replica.isOwn ? " (this node)" : ""}`);
    setText(name.lastChild, replica.log === 1 ? replica.address ?? "" : "");
    log.hidden = replica.hasOneLog;
    setText(log, String(replica.log));
    setText(state, replica.state);
    state.className = replica.ready ? "" : "bad";
    setText(behindBytes, ifKnown(replica.behind_bytes, bytes));
    setText(behindTime, ifKnown(replica.behind_ms, duration));
    setText(lsn, ifKnown(replica.durable_lsn, number));
}

function newLog() {
    const name = element("th");
    name.scope = "row";
    return element("tr", "", name, element("td"), ...numberCells(5));
}

function fillLog(row, { log, folder, leader, epoch, commit_lsn, streams, log_bytes }) {
    const texts = [
        log,
        log === 1 ? "everything else" : folder ?? "–",
        leader ?? "none",
        number(epoch),
        number(commit_lsn),
        number(streams?.streams ?? 0),
        bytes(log_bytes),
    ];
    texts.forEach((text, at) => setText(row.children[at], String(text)));
}

const newEvent = () => element("li", "", element("time"), element("span"), element("span"));

function fillEvent(item, { time_ms, level, event, text }) {
    const [time, mark, sentence] = item.children;
    setTime(time, time_ms, dateTime(time_ms));
    setText(mark, level);
    mark.className = `level ${level}`;
    setText(sentence, plainText(text));
    item.title = event;
}
