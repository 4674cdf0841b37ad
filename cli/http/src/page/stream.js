// The view of one stream: keeps its details, the form to append, and its records current.

/** @import { Stream } from "./responses.d.ts" */

import { get, isForbidden, messageOf, repeat } from "./api.js";
import { isJson, showAppend } from "./append.js";
import { hideDetails, showDetails } from "./details.js";
import { byId, element, render, setText, typedById } from "./dom.js";
import { linkToStream, linkToStreams, replaceFragment } from "./fragment.js";
import { RecordList } from "./records.js";
import { markedText } from "./text.js";

const REFRESH_MS = 2000;

const filter = typedById("filter", HTMLInputElement);

let name = "";
/** @type {number | null} The offset of the record that the link selects. */
let target = null;
/** @type {{ stream: Stream, list: RecordList } | null} `null` until the stream is found. */
let shown = null;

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
    showAppend(null);
    hideDetails();
    byId("record-panel").hidden = true;
    setText(byId("stream-note"), reason);
    setText(byId("stream-error"), "");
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
        showDetails(stream, details);
        setText(byId("stream-error"), "");
    } catch (error) {
        if (signal.aborted) return;
        if (isForbidden(error)) return showMissing(messageOf(error));
        setText(byId("stream-note"), "");
        setText(byId("stream-error"), messageOf(error));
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

filter.addEventListener("input", () => {
    replaceFragment(linkToStream(name, target, filter.value));
    shown?.list.showStatus();
});

byId("go").addEventListener("submit", (event) => {
    event.preventDefault();
    location.hash = linkToStream(name, Number(typedById("go-to", HTMLInputElement).value));
});
