// The form that appends a record to the shown stream.

/** @import { Stream } from "./responses.d.ts" */

import { messageOf, NoResponse, post } from "./api.js";
import { byId, setText, typedById } from "./dom.js";

const form = typedById("append", HTMLFormElement);
const field = typedById("append-text", HTMLTextAreaElement);
const button = typedById("append-button", HTMLButtonElement);
const result = byId("append-result");

/** @type {Map<string, string>} Texts that were not sent yet, by stream: a text must not reach another stream. */
const drafts = new Map();
/** @type {Stream | null} */
let stream = null;
let onAppended = () => {};

/** @param {string | null} contentType */
export const isJson = (contentType) => contentType?.split(";")[0].trim().toLowerCase() === "application/json";

/**
 * Shows the form for a stream, or hides it.
 * @param {Stream | null} shown
 */
export function showAppend(shown, whenAppended = () => {}) {
    if (shown?.name !== stream?.name) {
        if (stream) drafts.set(stream.name, field.value);
        field.value = (shown && drafts.get(shown.name)) ?? "";
        report("");
    }
    stream = shown;
    onAppended = whenAppended;
    form.hidden = !stream;
    const isClosed = Boolean(stream?.closed);
    for (const part of [field, button]) part.hidden = isClosed;
    if (isClosed) report("This stream is closed, and accepts no more records.");
}

/** @param {string} text */
function report(text, isError = false) {
    setText(result, text);
    result.className = isError ? "bad" : "faint";
    field.setAttribute("aria-invalid", String(isError));
}

/**
 * The URL of a stream. Browsers resolve the path segments `.` and `..`, so that a record would reach another stream.
 * @param {string} name
 */
function addressOf(name) {
    const parts = name.split("/");
    if (parts.includes(".") || parts.includes("..")) {
        throw new Error("A browser cannot append to a stream with . or .. as a part of its name. Use `cairnlog append`.");
    }
    return `v1/stream/${parts.map(encodeURIComponent).join("/")}`;
}

/**
 * @param {Stream} stream
 * @param {string} text
 */
async function append({ name, content_type }, text) {
    const address = addressOf(name);
    const type = content_type ?? "application/octet-stream";
    if (!isJson(type)) return post(address, type, text);
    try {
        JSON.parse(text);
    } catch (error) {
        throw new Error(`This is not valid JSON: ${messageOf(error)}`, { cause: error });
    }
    // The server stores each element of an array as a record.
    return post(address, type, `[${text}]`);
}

form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const target = stream;
    if (!target || button.disabled) return;
    const text = field.value;
    button.disabled = true;
    report("Appending…");
    let failure = "";
    try {
        await append(target, text);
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
    if (field.value === text) field.value = "";
    onAppended();
});

field.addEventListener("keydown", (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) form.requestSubmit();
});
