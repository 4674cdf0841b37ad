// The view of one stream: keeps its details, the form to append, and its records current.

/** @import { ChangePreview, RecordBatch, Stream, StreamDetails } from "./responses.d.ts" */

import { change, get, isAtEnd, isForbidden, messageOf, repeat, ResponseError } from "./api.js";
import { isJson, notePartition, showAppend } from "./append.js";
import { openChange, openDeletion } from "./change.js";
import { hideDetails, showDetails } from "./details.js";
import { byId, element, render, setText, timeOf, typedById } from "./dom.js";
import { linkToStream, linkToStreams, replaceFragment } from "./fragment.js";
import { openKeys } from "./keys.js";
import { planDeletion, planOf } from "./preview.js";
import { RecordList } from "./records.js";
import { AGE, describeLimits, effectiveLimit, filledFields, LimitField } from "./retention.js";
import { Search } from "./search.js";
import { markedText } from "./text.js";

const REFRESH_MS = 2000;
/** The search begins when the user has stopped typing for this long. */
const TYPING_MS = 300;

const filter = typedById("filter", HTMLInputElement);

let name = "";
/** @type {number | null} The offset of the record that the link selects. */
let target = null;
/** @type {{ stream: Stream, list: RecordList } | null} `null` until the stream is found. */
let shown = null;
/** @type {StreamDetails} */
let shownDetails;
/** @type {Search | null} */
let search = null;
let typingTimer = 0;

const refresher = repeat(REFRESH_MS, load);

/** @param {URLSearchParams} fields */
export function openStream(fields) {
    name = fields.get("stream") ?? "";
    const record = fields.get("record") ?? "";
    target = /^\d+$/.test(record) ? Number(record) : null;
    filter.value = fields.get("filter") ?? "";
    showName();
    showMissing("Loading…");
    refresher.start();
}

export function closeStream() {
    refresher.stop();
    showMissing("");
}

/** Shows the name, in which each prefix links to its place in the tree. */
function showName() {
    const parts = name.split(/(?<=\/)/);
    const links = parts.slice(0, -1).map((part, at) => {
        return element("a", { href: linkToStreams(parts.slice(0, at + 1).join("")) }, ...markedText(part));
    });
    render(byId("stream-name"), [...links, ...markedText(parts[parts.length - 1])]);
}

/** @param {string} reason */
function showMissing(reason) {
    shown?.list.close();
    shown = null;
    applyFilter();
    showAppend(null);
    hideDetails();
    byId("record-panel").hidden = true;
    setText(byId("stream-note"), reason);
    setText(byId("jump-note"), "");
    showError("");
}

/** @param {string} text Why the view cannot be updated, or empty. */
function showError(text) {
    setText(byId("stream-error"), text);
    byId("stream-columns").classList.toggle("stale", text !== "");
}

/** @param {AbortSignal} signal */
async function load(signal) {
    try {
        // The name itself sorts before all longer names that start with it.
        /** @type {{ streams: Stream[] }} */
        const { streams } = await get("v1/streams", { prefix: name, limit: 1 }, signal);
        if (signal.aborted) return;
        const [stream] = streams;
        if (stream?.name !== name) return showMissing("This stream does not exist, or you have no permission to read it.");
        showStream(stream);
        const details = await get("page/api/consumers", { stream: name }, signal);
        if (signal.aborted) return;
        shownDetails = details;
        notePartition(stream.name, Boolean(details.topic));
        if (shown) shown.list.removed = details.removed;
        showDetails(stream, details);
        showError("");
    } catch (error) {
        if (signal.aborted) return;
        if (isForbidden(error)) return showMissing(messageOf(error));
        setText(byId("stream-note"), "");
        showError(messageOf(error));
    }
}

/** @param {Stream} stream */
function showStream(stream) {
    // The stream may have been deleted and created again.
    if (shown?.stream.created_at === stream.created_at && shown.stream.next_seq_num <= stream.next_seq_num) {
        shown.stream = stream;
        shown.list.setStream(stream);
    } else {
        shown?.list.close();
        byId("record-panel").hidden = false;
        shown = { stream, list: new RecordList(stream, isJson(stream.content_type), target) };
        applyFilter();
    }
    setText(byId("stream-note"), "");
    showAppend(stream, followNewest);
}

/** Shows a record that was appended here, also if older ones were shown. */
function followNewest() {
    if (typedById("follow", HTMLInputElement).checked) shown?.list.scrollToNewest();
    else if (target === null) shown?.list.follow();
    else location.hash = linkToStream(name, null, filter.value);
}

/** Shows the records that the server finds for the filter, or else all records. */
function applyFilter() {
    clearTimeout(typingTimer);
    search?.close();
    search = null;
    if (shown && filter.value) {
        const view = { follow: typedById("follow", HTMLInputElement), streamOf: () => name, isJson: isJson(shown.stream.content_type) };
        search = new Search(byId("stream-found"), { source: { stream: name }, text: filter.value }, view);
    }
    byId("all-records").hidden = search !== null;
    shown?.list.showButtons();
}

filter.addEventListener("input", () => {
    replaceFragment(linkToStream(name, target, filter.value));
    clearTimeout(typingTimer);
    typingTimer = setTimeout(applyFilter, TYPING_MS);
});

byId("go").addEventListener("submit", (event) => {
    event.preventDefault();
    location.hash = linkToStream(name, Number(typedById("go-to", HTMLInputElement).value));
});

const streamPath = () => `v1/streams/${encodeURIComponent(name)}`;

/**
 * The offset of the first record whose stream time is at least `timestamp`, if any.
 * @param {number} timestamp
 * @param {AbortSignal} signal
 */
async function offsetAt(timestamp, signal) {
    try {
        /** @type {RecordBatch} */
        const { records } = await get(`${streamPath()}/records`, { timestamp, count: 1 }, signal, { "s2-format": "base64" });
        return records?.[0]?.seq_num ?? null;
    } catch (error) {
        // The record is too long for a response.
        if (error instanceof ResponseError && error.body.next_seq_num) return error.body.next_seq_num - 1;
        if (isAtEnd(error)) return null;
        throw error;
    }
}

byId("jump").addEventListener("submit", async (event) => {
    event.preventDefault();
    if (!shown) return;
    const { signal } = shown.list;
    try {
        const offset = await offsetAt(timeOf(typedById("jump-to", HTMLInputElement)), signal);
        if (signal.aborted) return;
        setText(byId("jump-note"), offset === null ? "There is no record at or after this time." : "");
        if (offset !== null) location.hash = linkToStream(name, offset);
    } catch (error) {
        if (!signal.aborted) setText(byId("jump-note"), messageOf(error));
    }
});

byId("toggle-details").addEventListener("click", () => {
    const toggle = byId("toggle-details");
    toggle.setAttribute("aria-expanded", String(toggle.getAttribute("aria-expanded") === "false"));
});

/**
 * @param {string} stream
 * @param {unknown} wanted
 * @returns {Promise<ChangePreview>}
 */
const previewChange = (stream, wanted) => change("POST", "page/api/preview-stream", { stream, change: wanted });

byId("stream-retention").addEventListener("click", () => {
    const [stream, path] = [name, streamPath()];
    const { settings, log_limits } = shownDetails;
    const field = new LimitField(AGE, [effectiveLimit(settings.retain_seconds, log_limits.retain_seconds)]);
    async function plan() {
        const filled = filledFields([field]);
        const age = field.value();
        const preview = await previewChange(stream, { retain_seconds: age });
        const apply = async () => void (await change("PATCH", path, { retention_policy: age === null ? { infinite: {} } : { age } }));
        return planOf(preview, describeLimits(filled, preview), apply);
    }
    openChange({ title: `Change the retention of ${name}`, fields: [field.element], plan, onDone: refresher.start });
});

byId("stream-keys").addEventListener("click", () => openKeys(name, shownDetails.keys, refresher.start));

byId("stream-delete").addEventListener("click", () => {
    const [stream, path] = [name, streamPath()];
    const plan = async () => planDeletion(await previewChange(stream, "delete"), "the stream", () => change("DELETE", path));
    openDeletion(`Delete the stream ${name}`, plan, "#streams");
});
