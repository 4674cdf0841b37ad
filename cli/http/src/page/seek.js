// Moves the offsets of a group, after a dry run has shown where to.

/** @import { Group, GroupChange } from "./responses.d.ts" */

import { change } from "./api.js";
import { labeled, openChange } from "./change.js";
import { element, numberCell, rowHead, timeOf } from "./dom.js";
import { number, plural } from "./format.js";
import { nameElement } from "./report.js";
import { plainText } from "./text.js";

const TARGETS = { start: "The oldest record", end: "The end", time: "A time", offset: "An offset" };

/**
 * @param {Group} group
 * @param {() => void} onDone
 */
export function openSeek(group, onDone) {
    /** @type {Map<string, { topics?: string[], streams?: string[] }>} */
    const scopes = new Map([["All topics and streams", {}]]);
    for (const { topic } of group.offsets) {
        if (topic !== null) scopes.set(`Topic ${topic}`, { topics: [topic] });
    }
    for (const { topic, partition, stream } of group.offsets) {
        scopes.set(topic === null ? `Stream ${stream}` : `Partition ${partition} of ${topic}`, { streams: [stream] });
    }
    const scope = element("select", {}, ...[...scopes.keys()].map((value) => new Option(plainText(value), value)));
    const target = element("select", {}, ...Object.entries(TARGETS).map(([value, text]) => new Option(text, value)));
    const time = element("input", { type: "datetime-local", step: "1", required: true, disabled: true });
    const offset = element("input", { inputmode: "numeric", pattern: "[0-9]{1,15}", required: true, disabled: true });
    target.addEventListener("input", () => {
        time.disabled = target.value !== "time";
        offset.disabled = target.value !== "offset";
    });

    async function plan() {
        const to = { time: { time_ms: timeOf(time) }, offset: { offset: Number(offset.value) } }[target.value] ?? target.value;
        const request = { group: group.name, to, ...scopes.get(scope.value) };
        /** @param {boolean} is_dry_run */
        const seek = (is_dry_run) => change("POST", "page/api/seek-group", { ...request, is_dry_run });
        return { effect: describe(await seek(true)), apply: async () => void (await seek(false)) };
    }
    const fields = [labeled("Apply to", scope), labeled("Move to", target), labeled("Local time", time), labeled("New offset", offset)];
    openChange({ title: `Seek the group ${group.name}`, fields, plan, onDone });
}

/** @param {number | null} offset */
const offsetCell = (offset) => numberCell(offset === null ? "–" : number(offset));

/** @param {GroupChange} moved */
function describe({ offsets, omitted, refusal }) {
    const heads = ["Stream", "From", "To"].map((text, at) => element("th", { scope: "col", class: at > 0 && "number" }, text));
    const rows = offsets.map(({ stream, before, after }) => {
        return element("tr", {}, rowHead(nameElement(stream)), offsetCell(before), offsetCell(after));
    });
    const table = element("table", {}, element("thead", {}, element("tr", {}, ...heads)), element("tbody", {}, ...rows));
    return [
        element("div", { class: "panel scroller" }, table),
        `This sets ${plural(offsets.length + omitted, "offset")}. A lower offset repeats records, and a higher one skips them.`,
        ...(refusal ? [element("p", { class: "bad" }, `Not possible now: ${plainText(refusal)}`)] : []),
    ];
}
