// Records and names as text that cannot act: control characters become visible, and nothing becomes markup.

import { element } from "./dom.js";

/** Characters without a form of their own, or that change the order of the text beside them. */
// oxlint-disable-next-line no-control-regex -- Finding control characters is the purpose.
const HIDDEN = /[\0-\x08\x0b-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb]+/g;

/** @param {string} hidden */
function escaped(hidden) {
    const codes = Array.from(hidden, (character) => character.charCodeAt(0).toString(16));
    return codes.map((code) => (code.length <= 2 ? `\\x${code.padStart(2, "0")}` : `\\u${code.padStart(4, "0")}`)).join("");
}

/**
 * Returns `text` as content for an element, with hidden characters as marked escapes.
 * @param {string} text
 */
export function markedText(text) {
    const parts = [];
    let shown = 0;
    for (const { 0: hidden, index } of text.matchAll(HIDDEN)) {
        parts.push(text.slice(shown, index), element("span", { class: "hidden-character" }, escaped(hidden)));
        shown = index + hidden.length;
    }
    return [...parts, text.slice(shown)];
}

/**
 * Returns `text` with hidden characters as escapes, for titles and labels.
 * @param {string} text
 */
export const plainText = (text) => text.replace(HIDDEN, escaped);

const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"?|[[\]{},:]|[^\s"[\]{},:]+/gs;
const JSON_COLUMNS = 80;
const JSON_INDENTS_MAX = 20;

/**
 * Indents JSON. Objects and lists that fit into a line stay in one. The tokens are copied: parsed numbers would lose
 * digits. JSON without its end is accepted, and deep nesting costs no stack.
 * @param {string} text
 */
export function indentJson(text) {
    const tokens = text.match(JSON_TOKEN) ?? [];
    const spaced = tokens.map((token) => (token === ":" || token === "," ? `${token} ` : token));
    const groupEnds = endsOfGroups(spaced);
    /** @type {string[]} */
    const lines = [];
    let line = "";
    let depth = 0;
    const newLine = () => {
        lines.push(line.trimEnd());
        line = "  ".repeat(Math.min(depth, JSON_INDENTS_MAX));
    };
    for (let at = 0; at < tokens.length; at++) {
        const token = tokens[at];
        const group = groupEnds.get(at);
        if (group && line.length + group.length <= JSON_COLUMNS) {
            line += spaced.slice(at, group.end + 1).join("");
            at = group.end;
        } else if (token === "{" || token === "[") {
            line += token;
            depth++;
            newLine();
        } else if (token === "}" || token === "]") {
            depth = Math.max(depth - 1, 0);
            newLine();
            line += token;
        } else {
            line += spaced[at];
            if (token === ",") newLine();
        }
    }
    return [...lines, line].join("\n");
}

/**
 * Maps the first token of each complete object and array to its last token, and to its length on one line.
 * @param {string[]} tokens
 */
function endsOfGroups(tokens) {
    /** @type {Map<number, { end: number, length: number }>} */
    const ends = new Map();
    /** @type {{ at: number, length: number }[]} */
    const open = [];
    let length = 0;
    tokens.forEach((token, at) => {
        if (token === "{" || token === "[") open.push({ at, length });
        length += token.length;
        const start = token === "}" || token === "]" ? open.pop() : undefined;
        if (start) ends.set(start.at, { end: at, length: length - start.length });
    });
    return ends;
}

/**
 * Lines of an offset, `columns` bytes in hex, and the same bytes as ASCII.
 * @param {Uint8Array} bytes
 * @param {number} columns
 */
export function hexDump(bytes, columns) {
    const lines = [];
    for (let at = 0; at < bytes.length; at += columns) {
        const row = Array.from(bytes.subarray(at, at + columns));
        const hex = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
        const ascii = row.map((byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : ".")).join("");
        lines.push(`${at.toString(16).padStart(4, "0")}  ${hex.padEnd(columns * 3)} ${ascii}`);
    }
    return lines.join("\n");
}
