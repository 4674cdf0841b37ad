// The form that appends a record to the shown stream.

/** @import { Stream } from "./responses.d.ts" */

import { messageOf, NoResponse, post } from "./api.js";
import { byId, setText, typedById } from "./dom.js";

const form = typedById("append", HTMLFormElement);
const field = typedById("append-text", HTMLTextAreaElement);
const key = typedById("append-key", HTMLInputElement);
const headers = typedById("append-headers", HTMLTextAreaElement);
const inputs = [field, key, headers];
const button = typedById("append-button", HTMLButtonElement);
const result = byId("append-result");

/** @type {Map<string, string[]>} Texts that were not sent yet, by stream: a text must not reach another stream. */
const drafts = new Map();
/** @type {Stream | null} */
let stream = null;
let onAppended = () => {};
/** @type {string | null} The stream that was last found to be partition 0 of a topic. */
let firstPartition = null;

/** @param {string | null} contentType */
export const isJson = (contentType) => contentType?.split(";")[0].trim().toLowerCase() === "application/json";

/**
 * Shows the form for a stream, or hides it.
 * @param {Stream | null} shown
 */
export function showAppend(shown, whenAppended = () => {}) {
    if (shown?.name !== stream?.name) {
        if (stream) drafts.set(stream.name, inputs.map((input) => input.value));
        const draft = shown && drafts.get(shown.name);
        inputs.forEach((input, at) => (input.value = draft?.[at] ?? ""));
        report("");
    }
    stream = shown;
    onAppended = whenAppended;
    form.hidden = !stream;
    const isClosed = Boolean(stream?.closed);
    for (const part of [...inputs, button]) part.hidden = isClosed;
    if (isClosed) report("This stream is closed, and accepts no more records.");
}

/**
 * Partition 0 has the name of its topic, so a record with a key must ask for it as `NAME~0`.
 * @param {string} name The shown stream.
 * @param {boolean} isPartition
 */
export function notePartition(name, isPartition) {
    firstPartition = isPartition && !name.includes("~") ? name : null;
}

/** @param {string} text */
function report(text, isError = false) {
    setText(result, text);
    result.className = isError ? "bad" : "faint";
    field.setAttribute("aria-invalid", String(isError));
}

/**
 * A record for `v1/log/append`. Throws if it is empty, or a header is not valid.
 * @param {string} keyText Empty for a record without a key.
 * @param {string} headerLines
 * @param {string} body
 */
export function recordOf(keyText, headerLines, body) {
    const pairs = headerLines.split("\n").filter((line) => line.trim() !== "").map((line) => {
        const [, name, value] = /^\s*([^:]*[^:\s])\s*: ?(.*)$/s.exec(line) ?? [];
        if (name === undefined) throw new Error(`The header “${line}” is not valid: write it as “name: value”.`);
        return [name, value];
    });
    if (keyText === "" && pairs.length === 0 && body === "") throw new Error("The record is empty.");
    return { key: keyText || undefined, headers: pairs, body };
}

/**
 * @param {Stream} stream
 * @param {string} text
 */
async function append({ name, content_type }, text) {
    const isJsonStream = isJson(content_type);
    try {
        if (isJsonStream) JSON.parse(text);
    } catch (error) {
        throw new Error(`This is not valid JSON: ${messageOf(error)}`, { cause: error });
    }
    const record = recordOf(key.value, headers.value, isJsonStream ? text.trim() : text);
    await post("v1/log/append", [{ stream: name === firstPartition ? `${name}~0` : name, records: [record] }]);
}

form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const target = stream;
    if (!target || button.disabled) return;
    const sent = inputs.map((input) => input.value);
    button.disabled = true;
    report("Appending…");
    let failure = "";
    try {
        await append(target, field.value);
    } catch (error) {
        const advice = " The record may have been stored: check the newest records before you retry.";
        failure = messageOf(error) + (error instanceof NoResponse ? advice : "");
    }
    button.disabled = false;
    if (target.name !== stream?.name) {
        if (!failure) drafts.delete(target.name);
        return;
    }
    if (failure) return report(failure, true);
    report("Appended.");
    // A key that stayed would let a second click store an empty record.
    for (const [at, input] of inputs.entries()) {
        if (input.value === sent[at]) input.value = "";
    }
    onAppended();
});

button.addEventListener("click", (event) => {
    if (event.detail > 1) event.preventDefault();
});

field.addEventListener("keydown", (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) form.requestSubmit();
});
