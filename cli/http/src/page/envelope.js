// What a record has besides its body: a key, headers, or the label of a tombstone or a command.

/** @import { StreamRecord } from "./responses.d.ts" */
/**
 * @typedef {object} Envelope
 * @property {string | null} label Set if the record has no body to show.
 * @property {[name: string, value: string][]} fields The key, or the argument of a command.
 * @property {[name: string, value: string | null][]} headers The first headers.
 * @property {number} moreHeaders The number of the other headers.
 */

import { element } from "./dom.js";
import { bytes, number, plural } from "./format.js";
import { markedText } from "./text.js";

/** The S2 API sends the key as a first header with this name, in base64. */
const KEY_HEADER = btoa("cairnlog-key");
const HEADERS_MAX = 32;
/** Only this much of a key, or of a header's name or value, is shown. */
const TEXT_BYTES_MAX = 256;

/**
 * @param {StreamRecord} record
 * @returns {Envelope}
 */
export function envelopeOf({ headers = [], null_headers = [], body = "", tombstone }) {
    // The S2 API sends a command as one header without a name, and its argument as the body.
    if (headers.length === 1 && headers[0][0] === "") return commandEnvelope(atob(headers[0][1]), body);

    const key = headers[0]?.[0] === KEY_HEADER ? headers[0][1] : null;
    const firstOther = key === null ? 0 : 1;
    const others = headers.slice(firstOther);
    const shown = others.slice(0, HEADERS_MAX);
    const moreHeaders = others.length - shown.length;
    return {
        label: tombstone ? "tombstone" : null,
        fields: key === null ? [] : [["key", readable(key)]],
        headers: shown.map(([name, value], index) => [readable(name), null_headers.includes(firstOther + index) ? null : readable(value)]),
        moreHeaders,
    };
}

/**
 * @param {string} command
 * @param {string} body In base64.
 * @returns {Envelope}
 */
function commandEnvelope(command, body) {
    /** @type {[string, string]} */
    const argument = command === "trim" ? ["before offset", number(bigEndian(body))] : ["fencing token", readable(body) || "(none)"];
    return { label: `${command} command`, fields: [argument], headers: [], moreHeaders: 0 };
}

/** @param {string} base64 */
const bigEndian = (base64) => Array.from(atob(base64)).reduce((sum, byte) => sum * 256n + BigInt(byte.charCodeAt(0)), 0n);

/**
 * The start of a key, or of a header's name or value: as text, or in hex if it is not valid UTF-8.
 * @param {string} base64
 * @param {number} [size] The size of the whole, if `base64` is only its start.
 */
export function readable(base64, size) {
    const binary = atob(base64);
    size ??= binary.length;
    const kept = Uint8Array.from(binary.slice(0, TEXT_BYTES_MAX), (character) => character.charCodeAt(0));
    const isCut = kept.length < size;
    const rest = isCut ? `… (${bytes(size)})` : "";
    try {
        // The last character may be cut.
        return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(kept, { stream: isCut }) + rest;
    } catch {
        return `0x${Array.from(kept, (byte) => byte.toString(16).padStart(2, "0")).join("")}${rest}`;
    }
}

/**
 * Returns `null` for a record that is only a body.
 * @param {Envelope} envelope
 */
export function envelopeElement({ label, fields, headers, moreHeaders }) {
    const parts = [...fields.map((pair) => pairElement("field", pair)), ...headers.map((pair) => pairElement("header", pair))];
    if (label !== null) parts.unshift(element("span", { class: "badge" }, label));
    if (moreHeaders > 0) parts.push(element("span", { class: "faint" }, `and ${plural(moreHeaders, "more header")}`));
    return parts.length > 0 ? element("div", { class: "envelope" }, ...parts) : null;
}

/**
 * @param {"field" | "header"} kind Their styles differ, so that a header with the name `key` does not look like the key.
 * @param {[name: string, value: string | null]} pair
 */
function pairElement(kind, [name, value]) {
    const shown = value === null ? element("span", { class: "badge" }, "null") : element("bdi", {}, ...markedText(value));
    return element("span", { class: kind }, element("bdi", {}, ...markedText(name)), ": ", shown);
}
