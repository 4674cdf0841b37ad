// Moves or deletes the offsets of a group, after a dry run has shown them.

/** @import { Plan } from "./change.js" */
/** @import { Group, GroupChange } from "./responses.d.ts" */

import { change } from "./api.js";
import { labeled, openChange, openDeletion } from "./change.js";
import { element, numberCell, rowHead, timeOf } from "./dom.js";
import { number, plural } from "./format.js";
import { nameElement } from "./report.js";
import { plainText } from "./text.js";

const TARGETS = { start: "The oldest record", end: "The end", time: "A time", offset: "An offset" };

/** @param {{ stream: string, topic: string | null, partition: number | null }} row */
const placeOf = ({ stream, topic, partition }) => (topic ? `Partition ${partition} of ${topic}` : `Stream ${stream}`);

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
    for (const row of group.offsets) {
        scopes.set(placeOf(row), { streams: [row.stream] });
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
        /** @type {GroupChange} */
        const preview = await change("POST", "page/api/seek-group", { ...request, is_dry_run: true });
        async function apply() {
            // The place of `to` may have moved since the preview.
            const offsets = Object.fromEntries(preview.offsets.map(({ stream, after }) => [stream, after]));
            /** @type {GroupChange} */
            const moved = await change("POST", "page/api/seek-group", { ...request, offsets });
            const other = moved.offsets.find(({ stream, after }) => Object.hasOwn(offsets, stream) && offsets[stream] !== after);
            return other && `${placeOf(other)}: the new offset is ${number(other.after ?? 0)}, unlike in the preview`;
        }
        return planOf(preview, `This sets ${countOf(preview)}. A lower offset repeats records, and a higher one skips them.`, apply);
    }
    const fields = [labeled("Apply to", scope), labeled("Move to", target), labeled("Local time", time), labeled("New offset", offset)];
    openChange({ title: `Seek the group ${group.name}`, fields, plan, onDone });
}

/** @param {number | null} offset */
const offsetCell = (offset) => numberCell(offset === null ? "–" : number(offset));

/** @param {string} group */
export function openGroupDeletion(group) {
    async function plan() {
        /** @type {GroupChange} */
        const preview = await change("POST", "page/api/preview-delete-group", { group });
        const text = `This deletes ${countOf(preview)}, and no records. The group's consumers then start as new ones do.`;
        return planOf(preview, text, async () => void (await change("POST", "page/api/delete-group", { group })));
    }
    openDeletion(`Delete the group ${group}`, plan, "#groups");
}

/** @param {GroupChange} preview */
const countOf = ({ offsets, omitted }) => plural(offsets.length + omitted, "offset");

/**
 * @param {GroupChange} preview
 * @param {string} text
 * @param {Plan["apply"]} apply
 * @returns {Plan}
 */
function planOf({ offsets, omitted, refusal }, text, apply) {
    const heads = ["Offset in", "From", "To"].map((head, at) => element("th", { scope: "col", class: at > 0 && "number" }, head));
    const rows = offsets.map((row) => {
        return element("tr", {}, rowHead(nameElement(placeOf(row))), offsetCell(row.before), offsetCell(row.after));
    });
    const table = element("table", {}, element("thead", {}, element("tr", {}, ...heads)), element("tbody", {}, ...rows));
    return {
        effect: [element("div", { class: "panel scroller" }, table), !refusal && text],
        facts: [offsets.map(({ stream }) => stream), omitted],
        figures: offsets.map(({ before }) => before),
        refusal,
        apply,
    };
}
