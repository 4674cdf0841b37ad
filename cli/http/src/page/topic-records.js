// The records of the shown topic: the form that searches them, and the dialog that appends one.

/** @import { Topic } from "./responses.d.ts" */

import { change } from "./api.js";
import { recordOf } from "./append.js";
import { labeled, openChange } from "./change.js";
import { byId, element, timeOf, typedById } from "./dom.js";
import { dateTime } from "./format.js";
import { linkToTopic, replaceFragment } from "./fragment.js";
import { Search } from "./search.js";

/** By their names in the fragment. */
const inputs = {
    key: typedById("topic-key", HTMLInputElement),
    text: typedById("topic-text", HTMLInputElement),
    from: typedById("topic-from", HTMLInputElement),
    until: typedById("topic-until", HTMLInputElement),
};
const follow = typedById("topic-follow", HTMLInputElement);
const append = typedById("topic-append", HTMLButtonElement);

let name = "";
/** @type {Record<string, string>} The search as the fragment has it. Unlike in the form, its times have a zone. */
let query = {};
/** @type {Search | null} `null` until the topic is found. */
let search = null;

/** @param {URLSearchParams} fields */
export function openRecords(fields) {
    query = {};
    for (const [field, input] of Object.entries(inputs)) {
        const text = fields.get(field) ?? "";
        input.value = isTime(input) ? localTime(Date.parse(text)) : text;
        query[field] = input.value && text;
    }
    follow.checked = true;
}

/** @param {HTMLInputElement} input */
const isTime = (input) => input.type === "datetime-local";

/** @param {number} ms */
const localTime = (ms) => (Number.isNaN(ms) ? "" : dateTime(ms).replace(" ", "T"));

/** @param {string} text */
const parseTime = (text) => (text ? Math.max(Date.parse(text), 0) : undefined);

export function closeRecords() {
    search?.close();
    search = null;
}

/** @param {Topic} topic */
export function showRecords(topic) {
    name = topic.name;
    append.disabled = !topic.may_append;
    append.title = topic.may_append ? "" : "This needs a token with --append for this topic.";
    if (search === null) startSearch();
}

function startSearch() {
    const { key, text, from, until } = query;
    const wanted = {
        source: { topic: name },
        key: key || undefined,
        text: text || undefined,
        from_ms: parseTime(from),
        until_ms: parseTime(until),
    };
    const first = name.replaceAll(".", "/");
    /** @param {number} partition */
    const streamOf = (partition) => (partition === 0 ? first : `${first}~${partition}`);
    search?.close();
    search = new Search(byId("topic-found"), wanted, { follow, streamOf, isJson: false });
}

function searchAndLink() {
    for (const [field, input] of Object.entries(inputs)) {
        query[field] = isTime(input) && input.value ? new Date(timeOf(input)).toISOString() : input.value;
    }
    replaceFragment(linkToTopic(name, query));
    startSearch();
}

/** Clears the search, which could hide a record that was just appended. */
function showNewest() {
    openRecords(new URLSearchParams());
    searchAndLink();
}

byId("topic-search").addEventListener("submit", (event) => {
    event.preventDefault();
    searchAndLink();
});

append.addEventListener("click", () => {
    const topic = name;
    const plain = { spellcheck: "false", autocapitalize: "off" };
    const key = element("input", { ...plain, placeholder: "none" });
    const headers = element("textarea", { ...plain, rows: "2", placeholder: "name: value" });
    const body = element("textarea", { ...plain, rows: "5" });
    async function plan() {
        const record = recordOf(key.value, headers.value, body.value);
        /** @type {{ partition: number, stream: string }} */
        const { partition, stream } = await change("POST", "page/api/choose-partition", { topic, key: record.key });
        const reason = record.key === undefined ? "Without a key, any partition may get it." : "Kafka's Java client chooses the same one for this key.";
        const apply = async () => void (await change("POST", "v1/log/append", [{ stream, records: [record] }]));
        return { effect: [`The record goes to partition ${partition}. ${reason}`], facts: record.key && partition, apply };
    }
    const fields = [labeled("Key", key), labeled("Headers, one on each line", headers), labeled("Value", body)];
    openChange({ title: `Append to ${topic}`, fields, plan, onDone: showNewest });
});
