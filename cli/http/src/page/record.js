// One record as a row: JSON is indented, other text stays as it is, and bytes are shown in hex.

/** @import { StreamRecord } from "./responses.d.ts" */

import { element, render, setText, timeElement } from "./dom.js";
import { envelopeElement, envelopeOf } from "./envelope.js";
import { bytes, dateTime, number } from "./format.js";
import { hexDump, indentJson, markedText } from "./text.js";

/** Only this much of a record is kept, to be shown. */
const KEPT_BYTES_MAX = 64 * 1024;
const FOLDED_LINES = 12;
const FOLDED_LENGTH = 1000;
/** This much of a record is formatted to show it folded. */
const START_LENGTH = 2 * FOLDED_LENGTH;

/**
 * @param {StreamRecord} record
 * @param {string} link The link to this record.
 * @param {boolean} isJson Whether the content type of the stream is JSON.
 */
export function recordRow(record, link, isJson) {
    const { seq_num, timestamp, body = "" } = record;
    const hasBody = timestamp !== undefined && envelopeOf(record).label === null;
    return element(
        "li",
        { "data-offset": String(seq_num) },
        element("a", { class: "offset", href: link }, number(seq_num)),
        timestamp === undefined ? element("span") : recordTime(timestamp),
        element("span", { class: "size" }, hasBody && bytes(atob(body).length)),
        recordContent(record, isJson),
    );
}

/** @param {number} ms */
export const recordTime = (ms) => timeElement(ms, `${dateTime(ms)}.${String(ms % 1000).padStart(3, "0")}`);

/**
 * The key, the headers and the body.
 * @param {StreamRecord} record
 * @param {boolean} isJson
 */
export function recordContent(record, isJson) {
    if (record.timestamp === undefined) {
        return element("div", { class: "content faint" }, "This record exceeds the web UI's limit of 1 MiB. Use `cairnlog read`.");
    }
    const envelope = envelopeOf(record);
    const content = element("div", { class: "content" }, envelopeElement(envelope));
    if (envelope.label !== null) return content;
    const binary = atob(record.body ?? "");
    const kept = textOrBytes(binary);
    content.append(...bodyElements(kept, binary.length, isJson || (typeof kept === "string" && containsJson(kept))));
    return content;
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
