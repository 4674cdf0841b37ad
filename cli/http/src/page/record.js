// One record as a row: JSON is indented, other text stays as it is, and bytes are shown in hex.

/** @import { StreamRecord } from "./responses.d.ts" */

import { element, render, setText, timeElement } from "./dom.js";
import { envelopeElement, envelopeOf, envelopeTexts } from "./envelope.js";
import { bytes, dateTime, number } from "./format.js";
import { hexDump, indentJson, markedText } from "./text.js";

/** Only this much of a record is kept, to be shown and searched. */
const KEPT_BYTES_MAX = 64 * 1024;
const FOLDED_LINES = 12;
const FOLDED_LENGTH = 1000;
/** This much of a record is formatted to show it folded. */
const START_LENGTH = 2 * FOLDED_LENGTH;

const JSON_ESCAPES = /(?:\\u[\da-fA-F]{4}|\\["\\/bfnrt])+/g;

/** @type {WeakMap<HTMLElement, string[]>} The text of each row as it is stored and with its JSON escapes decoded, and its key and headers. */
const searchedTexts = new WeakMap();
/** @type {WeakSet<HTMLElement>} The rows that have only the start of their record. */
const cutRows = new WeakSet();
/** @type {WeakSet<HTMLElement>} The rows that have only a part of their key and headers. */
const cutEnvelopeRows = new WeakSet();

/**
 * @param {StreamRecord} record
 * @param {string} link The link to this record.
 * @param {boolean} isJson Whether the content type of the stream is JSON.
 */
export function recordRow(record, link, isJson) {
    const { seq_num, timestamp, body = "" } = record;
    const row = element("li", { "data-offset": String(seq_num) }, element("a", { class: "offset", href: link }, number(seq_num)));
    if (timestamp === undefined) {
        const note = "This record exceeds the web UI's limit of 1 MiB. Use `cairnlog read`.";
        row.append(element("span"), element("span"), element("div", { class: "content faint" }, note));
        return row;
    }
    const envelope = envelopeOf(record);
    const hasBody = envelope.label === null;
    const binary = hasBody ? atob(body) : "";
    const kept = textOrBytes(binary);
    const text = typeof kept === "string" ? kept : new TextDecoder().decode(kept);
    if (binary.length > KEPT_BYTES_MAX) cutRows.add(row);
    if (envelope.isCut) cutEnvelopeRows.add(row);
    const bodyTexts = text.includes("\\") ? [text, decodeJsonEscapes(text)] : [text];
    searchedTexts.set(row, [...bodyTexts, ...envelopeTexts(envelope)]);
    const shownBody = hasBody ? bodyElements(kept, binary.length, isJson || (typeof kept === "string" && containsJson(kept))) : [];
    row.append(
        timeElement(timestamp, `${dateTime(timestamp)}.${String(timestamp % 1000).padStart(3, "0")}`),
        element("span", { class: "size" }, hasBody && bytes(binary.length)),
        element("div", { class: "content" }, envelopeElement(envelope), ...shownBody),
    );
    return row;
}

/**
 * Hides the rows that contain `text` neither as stored, nor decoded, nor as shown, ignoring case. Returns the number of other rows.
 * @param {HTMLElement[]} rows
 * @param {string} text
 */
export function applyFilter(rows, text) {
    const pattern = new RegExp(text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"), "i");
    for (const row of rows) {
        const texts = [...(searchedTexts.get(row) ?? []), row.querySelector("pre")?.textContent ?? ""];
        row.hidden = !texts.some((searched) => pattern.test(searched));
    }
    return rows.filter((row) => !row.hidden).length;
}

/**
 * Returns a note for each kind of row that the filter cannot search completely.
 * @param {HTMLElement[]} rows
 */
export function filterLimits(rows) {
    const cut = rows.filter((row) => cutRows.has(row)).length;
    const cutEnvelopes = rows.filter((row) => cutEnvelopeRows.has(row)).length;
    const unsearched = rows.filter((row) => !searchedTexts.has(row)).length;
    const notes = [];
    if (cut > 0) notes.push(`${number(cut)} searched only in the first ${bytes(KEPT_BYTES_MAX)}`);
    if (cutEnvelopes > 0) notes.push(`${number(cutEnvelopes)} searched only in the shown part of key and headers`);
    if (unsearched > 0) notes.push(`${number(unsearched)} too long to search`);
    return notes;
}

/**
 * Also works for JSON that is cut off, or is part of a longer line.
 * @param {string} text
 */
function decodeJsonEscapes(text) {
    return text.replace(JSON_ESCAPES, (escapes) => JSON.parse(`"${escapes}"`));
}

/**
 * The start of a record as text. Returns bytes if it is not valid UTF-8, or contains a NUL, as `grep` decides.
 * @param {string} binary One character for each byte.
 */
function textOrBytes(binary) {
    const kept = Uint8Array.from(binary.slice(0, KEPT_BYTES_MAX), (character) => character.charCodeAt(0));
    if (kept.includes(0)) return kept;
    try {
        // The last character may be cut.
        const stream = binary.length > KEPT_BYTES_MAX;
        return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(kept, { stream });
    } catch {
        return kept;
    }
}

/** @param {string} text */
function containsJson(text) {
    if (!/^\s*[[{]/.test(text)) return false;
    try {
        JSON.parse(text);
        return true;
    } catch {
        return false;
    }
}

/**
 * The body, with a button if it is long. Only the shown part is formatted.
 * @param {string | Uint8Array} kept
 * @param {number} size
 * @param {boolean} isJson
 */
function bodyElements(kept, size, isJson) {
    const body = element("pre", { class: typeof kept !== "string" && "binary" });
    const start = readable(kept, isJson, START_LENGTH);
    const folded = start.slice(0, FOLDED_LENGTH).split("\n", FOLDED_LINES).join("\n");
    render(body, markedText(folded));
    const isLong = folded.length < start.length || kept.length > START_LENGTH;
    if (!isLong) return [body];

    const more = size > KEPT_BYTES_MAX ? `Show the first ${bytes(KEPT_BYTES_MAX)}` : "Show all";
    const button = element("button", { type: "button", class: "fold", "aria-expanded": "false" }, more);
    button.addEventListener("click", () => {
        const unfolds = button.getAttribute("aria-expanded") === "false";
        body.replaceChildren(...markedText(unfolds ? readable(kept, isJson) : folded));
        button.setAttribute("aria-expanded", String(unfolds));
        setText(button, unfolds ? "Show less" : more);
    });
    return [body, button];
}

/**
 * The first `length` characters or bytes of a record, or all that is kept.
 * @param {string | Uint8Array} kept
 * @param {boolean} isJson
 */
function readable(kept, isJson, length = Infinity) {
    if (typeof kept === "string") {
        const text = kept.slice(0, length);
        return isJson ? indentJson(text) : text;
    }
    const columns = matchMedia("(max-width: 40rem)").matches ? 8 : 16;
    return hexDump(kept.subarray(0, length), columns);
}
