// The backup of each log: whether it can be restored, to which times, and what it lacks.

/** @import { Backup, Log, Tiering } from "./responses.d.ts" */

import { byId, element, fact, render, setText, timeElement } from "./dom.js";
import { bytes, dateTime, duration, number, plural } from "./format.js";
import { plainText } from "./text.js";

const TONES = { restorable: "good", unreachable: "bad", broken: "bad", unknown: "" };
/** @type {(keyof typeof TONES)[]} */
const WORST_FIRST = ["broken", "unreachable", "unknown", "restorable"];

/**
 * A witness, or a node that is opening its log, does not know whether there is a backup.
 * @param {Log[]} logs
 */
const hasLeader = (logs) => logs.some((log) => log.leader !== null);

/** @param {string} text */
const link = (text) => element("a", { href: "#backup" }, text);

/**
 * The worst of all backups, for the view of the cluster.
 * @param {Log[]} logs
 * @returns {[Node, string]} A link to this view, and a remark.
 */
export function summarizeBackups(logs) {
    const backups = logs.flatMap((log) => log.backup ?? []);
    if (backups.length === 0) return hasLeader(logs) ? [link("none"), "no backup is running"] : [link("unknown"), "no leader responds"];
    const states = backups.map((backup) => backup.state ?? "unknown");
    const state = WORST_FIRST.find((name) => states.includes(name)) ?? "unknown";
    if (state === "broken") return [link(state), "it cannot be restored"];
    const age_ms = Math.max(...backups.map((backup) => backup.age_ms ?? 0));
    return [link(state), state === "restorable" && age_ms === 0 ? "up to date" : `${duration(age_ms)} behind the log`];
}

/** @param {Log[]} logs As their leaders report them, or else their longest replicas. */
export function showBackups(logs) {
    const panels = logs.flatMap(({ log, backup, tiering }) => (backup ? panelOf(log, backup, tiering) : []));
    const note = hasLeader(logs) ? "No backup is running. To start one, set backup_to on all nodes." : "No node reports a backup, and no leader responds.";
    setText(byId("backup-note"), panels.length > 0 ? "" : note);
    render(byId("backup-logs"), panels);
}

/**
 * @param {number} log
 * @param {Backup} backup
 * @param {Tiering | null} tiering
 */
function panelOf(log, backup, tiering) {
    const { url, restorable = null, age_ms, verified_ms, listed_ms } = backup;
    const state = backup.state ?? "unknown";
    const facts = [
        restorable && fact("Restorable from", ...pointOf(restorable.first_ms, restorable.first_lsn)),
        restorable && fact("Restorable to", ...pointOf(restorable.last_ms, restorable.end_lsn)),
        state !== "broken" && typeof age_ms === "number" && fact("Behind the log", age_ms ? duration(age_ms) : "no"),
        ...(tiering ? tieringFacts(tiering) : []),
        fact("Last verified", timeOf(verified_ms, "never")),
        fact("Last listed", timeOf(listed_ms, "never")),
        url ? fact("Location", element("span", { class: "name" }, plainText(url))) : null,
    ];
    return element(
        "div",
        { class: "panel" },
        element("h3", {}, `Log ${log} `, element("span", { class: `badge ${TONES[state] ?? ""}` }, state)),
        element("dl", { class: "facts" }, ...facts),
        ...(backup.forks ?? []).map(describeFork),
        ...(backup.older_folders ?? []).map(describeOlderFolder),
        ...faultsOf(backup).map((fault) => element("p", { class: "bad" }, plainText(fault))),
    );
}

/** @param {Tiering} tiering */
function tieringFacts({ local_lsn, cold_bytes, waiting_bytes, full_in_ms }) {
    return [
        fact("Cold, only in the backup", `about ${bytes(cold_bytes)}`, element("small", {}, `before LSN ${number(local_lsn)}`)),
        fact("Not archived yet", bytes(waiting_bytes)),
        full_in_ms !== null && fact("Disk full", full_in_ms ? `in about ${duration(full_in_ms)}` : "now"),
    ];
}

/**
 * @param {number | null | undefined} ms
 * @param {string} fallback
 */
const timeOf = (ms, fallback) => (ms ? timeElement(ms, dateTime(ms)) : fallback);

/**
 * @param {number | null} ms
 * @param {number} lsn
 */
const pointOf = (ms, lsn) => [timeOf(ms, "–"), element("small", {}, `LSN ${number(lsn)}`)];

/** @param {NonNullable<Backup["forks"]>[number]} fork */
function describeFork({ lineage_id, end_lsn, complete_until_ms }) {
    const flag = element("span", { class: "name" }, `--lineage ${plainText(lineage_id)}`);
    const end = timeOf(complete_until_ms, "–");
    return element("p", { class: "fork" }, "A recovery has undone a history that ends at ", end, ` (LSN ${number(end_lsn)}). Restore it with `, flag, ".");
}

/** @param {string} url */
function describeOlderFolder(url) {
    const flag = element("span", { class: "name" }, `--from ${plainText(url)}`);
    return element("p", { class: "fork" }, "An older folder has a history from before a recovery. Restore it with ", flag, ".");
}

/**
 * Each reason once, and the gaps.
 * @param {Backup} backup
 */
function faultsOf({ state_because, error, damage, gaps }) {
    const reasons = new Set([state_because, error, damage].flatMap((reason) => reason || []));
    const lacking = (gaps ?? []).map(({ first_lsn, end_lsn }) => {
        return `The backup lacks ${plural(end_lsn - first_lsn, "record")} from LSN ${number(first_lsn)} on, which the log has deleted.`;
    });
    return [...reasons, ...lacking];
}
