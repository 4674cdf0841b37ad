// The streams as a tree of prefixes. Only the expanded prefixes are loaded, with one page of each.

/** @import { StreamSummary, Sums, TreePage } from "./responses.d.ts" */

import { repeat } from "./api.js";
import { buttonOf, byId, element, numberCell, render, timeElement, typedById } from "./dom.js";
import { linkToStream, linkToStreams, replaceFragment } from "./fragment.js";
import { age, bytes, number } from "./format.js";
import { Pager } from "./pager.js";
import { Order } from "./table.js";
import { markedText, plainText } from "./text.js";

const REFRESH_MS = 3000;
/** Each expanded prefix takes a request in every refresh. Beyond this number, the oldest one collapses. */
const EXPANDED_MAX = 20;
const COLUMNS = "8";

const search = typedById("prefix", HTMLInputElement);
const body = byId("stream-rows");
const order = new Order(body, restart);

/** @type {string[]} The expanded prefixes, oldest first. */
let expanded = [];
/** @type {Map<string, Pager<TreePage>>} The levels of the tree, by prefix. The prefix of the root is the search text. */
const levels = new Map();
/** @type {string | null} The level whose first row gets the focus when its new page has arrived. */
let turnedLevel = null;

const refresher = repeat(REFRESH_MS, (signal) => loadLevel(search.value, signal));

/** @param {URLSearchParams} fields */
export function openStreams(fields) {
    const prefix = fields.get("prefix") ?? "";
    if (prefix !== search.value) levels.clear();
    search.value = prefix;
    expanded = fields.getAll("open").slice(-EXPANDED_MAX);
    update();
}

export const closeStreams = refresher.stop;

/** Applies a change of the search, of the expanded prefixes or of a page. */
function update() {
    for (const prefix of levels.keys()) {
        if (prefix !== search.value && !expanded.includes(prefix)) levels.delete(prefix);
    }
    const link = linkToStreams(search.value, expanded);
    replaceFragment(link);
    byId("to-streams").setAttribute("href", link);
    show();
    refresher.start();
}

/** @param {string} prefix */
function levelOf(prefix) {
    const isDefault = order.field === "name" && !order.isDescending;
    const sort = isDefault ? "" : `${order.isDescending ? "-" : ""}${order.field}`;
    const level = levels.get(prefix) ?? new Pager("page/api/tree", { prefix, sort });
    levels.set(prefix, level);
    return level;
}

/**
 * Loads a level, and then the expanded levels in its page.
 * @param {string} prefix
 * @param {AbortSignal} signal
 * @returns {Promise<void>}
 */
async function loadLevel(prefix, signal) {
    const level = levelOf(prefix);
    await level.load(signal);
    if (signal.aborted) return;
    show();
    if (level.error || !level.page) return;
    const children = level.page.entries.filter(({ name, stream }) => !stream && expanded.includes(name));
    await Promise.all(children.map(({ name }) => loadLevel(name, signal)));
}

function show() {
    render(body, rowsOf(search.value, 0));
    if (turnedLevel === null || levelOf(turnedLevel).isTurning) return;
    const first = [...body.querySelectorAll("tr")].find((row) => row.dataset.level === turnedLevel);
    const control = first?.querySelector("a, button");
    if (control instanceof HTMLElement) control.focus();
    turnedLevel = null;
}

/**
 * @param {string} prefix
 * @param {number} depth
 * @returns {HTMLTableRowElement[]}
 */
function rowsOf(prefix, depth) {
    const level = levelOf(prefix);
    const entries = level.page?.entries ?? [];
    /** @type {(className: string, content: Node | string) => HTMLTableRowElement} */
    const wideRow = (className, content) =>
        element("tr", { "data-level": prefix }, element("td", { colspan: COLUMNS, class: className }, indented(depth, content)));

    const rows = [];
    if (level.error) rows.push(wideRow("bad", element("span", { role: "alert" }, level.error)));
    else if (entries.length === 0) rows.push(wideRow(depth === 0 ? "empty" : "faint", reasonForNone(prefix)));
    if (level.page?.sorted_max) {
        const text = `Only the first ${number(level.page.sorted_max)} streams by name are sorted. The Disk view has the largest of all.`;
        rows.push(wideRow("warn", text));
    }

    for (const { name, stream, sums } of entries) {
        // The root shows whole names. So does a stream whose name is the prefix itself.
        const label = (depth > 0 && name.slice(prefix.length)) || name;
        const cells = stream ? streamCells(name, label, depth, stream, sums) : prefixCells(name, label, depth, sums);
        rows.push(element("tr", { "data-level": prefix, class: level.error ? "stale" : false }, ...cells));
        if (!stream && expanded.includes(name)) rows.push(...rowsOf(name, depth + 1));
    }

    const buttons = level.buttons();
    if (buttons) rows.push(wideRow("", buttons));
    return rows;
}

/** @param {string} prefix */
function reasonForNone(prefix) {
    const level = levelOf(prefix);
    if (!level.page) return "Loading…";
    if (!level.isFirst()) return "There are no more streams.";
    if (prefix) return "No stream that you can read has this prefix.";
    return "There are no streams that you can read. To create one, run: cairnlog stream create NAME";
}

/**
 * @param {number} depth
 * @param {(Node | string | false)[]} content
 */
function indented(depth, ...content) {
    const guides = Array.from({ length: depth }, () => element("span", { class: "guide" }));
    return element("div", { class: "branch" }, ...guides, ...content);
}

/**
 * @param {string} name
 * @param {string} label
 * @param {number} depth
 * @param {Sums} sums
 */
function prefixCells(name, label, depth, sums) {
    const attributes = { type: "button", class: "prefix", value: name, "aria-expanded": String(expanded.includes(name)) };
    const toggle = element("button", attributes, element("span", { class: "name" }, ...markedText(label)));
    const rest = element("td", { colspan: "3", class: "optional" });
    return [element("th", { scope: "row" }, indented(depth, toggle)), ...sumCells(sums), rest];
}

/** @param {Sums} sums */
function sumCells(sums) {
    const least = sums.is_partial ? "≥ " : "";
    return [
        numberCell(least + number(sums.records)),
        numberCell(least + bytes(sums.bytes)),
        numberCell(sums.consumers > 0 ? least + number(sums.consumers) : "–", "optional"),
        numberCell(sums.lag_max === null ? "–" : least + number(sums.lag_max), "optional"),
    ];
}

/**
 * @param {string} name
 * @param {string} label
 * @param {number} depth
 * @param {StreamSummary} stream
 * @param {Sums} sums
 */
function streamCells(name, label, depth, stream, sums) {
    const link = element("a", { class: "name", href: linkToStream(name), title: plainText(name) }, ...markedText(label));
    // Below the prefix `/`, the stream `/` would otherwise have the same label as the prefix `//`.
    if (depth > 0 && label === name) link.append(element("span", { class: "faint" }, " (full name)"));
    const closed = stream.closed && element("span", { class: "badge" }, "closed");
    return [
        element("th", { scope: "row" }, indented(depth, link, closed)),
        ...sumCells(sums),
        numberCell(number(stream.log), "optional"),
        element("td", { class: "optional faint type" }, stream.content_type ?? "–"),
        numberCell(timeElement(stream.created_ms, `${age(stream.created_ms)} ago`), "optional"),
    ];
}

function restart() {
    levels.clear();
    turnedLevel = null;
    update();
}

search.addEventListener("input", restart);

body.addEventListener("click", (event) => {
    const button = buttonOf(event);
    if (!button) return;
    if (!button.classList.contains("prefix")) {
        turnedLevel = button.closest("tr")?.dataset.level ?? "";
        levelOf(turnedLevel).turn(button.value);
    } else if (expanded.includes(button.value)) {
        expanded = expanded.filter((prefix) => !prefix.startsWith(button.value));
    } else {
        expand(button.value);
    }
    update();
});

/** @param {string} prefix */
function expand(prefix) {
    expanded.push(prefix);
    if (expanded.length <= EXPANDED_MAX) return;
    const oldest = expanded.find((other) => !prefix.startsWith(other));
    if (oldest !== undefined) {
        expanded = expanded.filter((other) => !other.startsWith(oldest));
    } else {
        // All expanded prefixes lead to this one, so it becomes the root.
        search.value = prefix;
        expanded = [];
    }
}
