// All topics, and one topic with its partitions and settings.

/** @import { ChangePreview, Partition, Topic, TopicSummary } from "./responses.d.ts" */

import { change } from "./api.js";
import { allowActions, labeled, openChange, openDeletion } from "./change.js";
import { byId, element, fact, numberCell, render, rowHead } from "./dom.js";
import { bytes, number, plural } from "./format.js";
import { linkToConsumers, linkToStream, linkToTopic } from "./fragment.js";
import { planDeletion, planOf } from "./preview.js";
import { detailView, listView, nameElement } from "./report.js";
import { AGE, describeLimits, effectiveLimit, filledFields, LimitField, limitText, SIZE } from "./retention.js";
import { Table } from "./table.js";
import { markedText, plainText } from "./text.js";
import { closeRecords, openRecords, showRecords } from "./topic-records.js";
import { transactionFact } from "./transaction.js";

/** @param {{ records: number, may_count_markers?: boolean }} row */
const recordCount = ({ records, may_count_markers }) => `${may_count_markers ? "≤ " : ""}${number(records)}`;

/** @param {(TopicSummary | Partition) & { records: number }} row */
const figureCells = (row) => [
    numberCell(recordCount(row)),
    numberCell(bytes(row.bytes)),
    numberCell(limitText(AGE, row.retain_seconds), "optional"),
    numberCell(limitText(SIZE, row.retain_bytes), "optional"),
];

/**
 * The fields by which limits sort.
 * @param {TopicSummary | Partition} row
 */
const limitsOf = (row) => ({ age_limit: row.retain_seconds ?? Infinity, size_limit: row.retain_bytes ?? Infinity });

const topics = new Table("topic-rows", (/** @type {TopicSummary} */ topic) => {
    const missing = topic.missing_partitions.length;
    const warning = missing > 0 && element("small", { class: "warn" }, `${plural(missing, "partition")} deleted`);
    return [
        rowHead(nameElement(topic.name, linkToTopic(topic.name)), warning),
        numberCell(number(topic.partitions), "optional"),
        ...figureCells(topic),
        numberCell(number(topic.log), "optional"),
    ];
});

const partitions = new Table("partition-rows", (/** @type {Partition & { records: number }} */ row) => [
    rowHead(element("a", { href: linkToStream(row.stream) }, `Partition ${row.partition}`)),
    numberCell(number(row.first), "optional"),
    numberCell(number(row.next), "optional"),
    ...figureCells(row),
]);

export const topicsView = listView("topics", (/** @type {TopicSummary[]} */ all, matches) => {
    const rows = all.filter(({ name }) => matches(name)).map((topic) => ({ ...topic, ...limitsOf(topic) }));
    const none = "There are no topics that you can read.";
    topics.show(rows, all.length > 0 ? "No topic has this text in its name." : none);
    return [];
});

/** @type {Topic} */
let shown;

const details = detailView("topic", (/** @type {Topic} */ topic) => {
    shown = topic;
    for (const row of topic.streams) {
        row.retain_seconds = effectiveLimit(row.retain_seconds, topic.log_limits.retain_seconds);
        row.retain_bytes = effectiveLimit(row.retain_bytes, topic.log_limits.retain_bytes);
    }
    render(byId("topic-facts"), [
        fact("Partitions", number(topic.partitions)),
        fact("Records", recordCount(topic)),
        fact("Size", bytes(topic.bytes)),
        fact("Retention by age", limitText(AGE, topic.retain_seconds)),
        fact("Retention by size", limitText(SIZE, topic.retain_bytes)),
        fact("Consumers", element("a", { href: linkToConsumers("", topic.name) }, "Show their lag")),
        transactionFact(topic.oldest_transaction),
    ]);
    partitions.show(topic.streams.map((row) => ({ ...row, ...limitsOf(row), records: row.next - row.first - row.removed_records })));
    render(byId("topic-settings"), Object.entries(topic.settings).map(([name, value]) => fact(plainText(name), ...markedText(value))));
    allowActions("topic-actions", topic.may_change);
    showRecords(topic);
    return topic.warnings;
});

export const topicView = {
    id: details.id,
    /** @param {URLSearchParams} fields */
    open(fields) {
        openRecords(fields);
        details.open(fields);
    },
    close() {
        closeRecords();
        details.close();
    },
};

/**
 * Previews a change. `apply` makes it, and returns the warnings that the preview did not have.
 * @param {string} topic
 * @param {unknown} wanted
 */
async function previewChange(topic, wanted) {
    const request = { topic, change: wanted };
    /** @type {ChangePreview} */
    const preview = await change("POST", "page/api/preview-topic", request);
    async function apply() {
        /** @type {Topic} */
        const { warnings } = await change("POST", "page/api/change-topic", request);
        return warnings.filter((text) => !preview.warnings.includes(text)).join("; ");
    }
    return { preview, apply };
}

byId("topic-create").addEventListener("click", () => {
    const name = element("input", { required: true, autocapitalize: "off", spellcheck: "false" });
    const count = element("input", { inputmode: "numeric", pattern: "[1-9][0-9]{0,3}", placeholder: "the server's default" });
    let hasWarning = false;
    async function plan() {
        const topic = name.value.trim();
        const create = { partitions: count.value ? Number(count.value) : null, settings: {} };
        const { preview, apply } = await previewChange(topic, { create });
        return planOf(preview, [`This creates the topic ${plainText(topic)} with ${plural(preview.partitions, "partition")}.`], async () => {
            const warning = await apply();
            hasWarning = warning !== "";
            return warning;
        });
    }
    function onDone() {
        // Another view would close the dialog with the warning.
        if (!hasWarning) location.assign(linkToTopic(name.value.trim()));
    }
    openChange({ title: "Create a topic", fields: [labeled("Name", name), labeled("Number of partitions", count)], plan, onDone });
});

byId("topic-retention").addEventListener("click", () => {
    const { name, streams } = shown;
    const age = new LimitField(AGE, streams.map((row) => row.retain_seconds));
    const size = new LimitField(SIZE, streams.map((row) => row.retain_bytes));
    async function plan() {
        const filled = filledFields([age, size]);
        const seconds = age.value();
        const bytesMax = size.value();
        /** @type {Record<string, string>} */
        const force = {};
        if (seconds !== undefined) force["retention.ms"] = String(seconds === null ? -1 : seconds * 1000);
        if (bytesMax !== undefined) force["retention.bytes"] = String(bytesMax ?? -1);
        const { preview, apply } = await previewChange(name, { force });
        return planOf(preview, [...describeLimits(filled, preview), `This applies to ${plural(preview.partitions, "partition")}.`], apply);
    }
    openChange({ title: `Change the retention of ${name}`, fields: [age.element, size.element], plan, onDone: details.refresh });
});

byId("topic-delete").addEventListener("click", () => {
    const { name } = shown;
    async function plan() {
        const { preview, apply } = await previewChange(name, "delete");
        return planDeletion(preview, plural(preview.partitions, "partition"), apply);
    }
    openDeletion(`Delete the topic ${name}`, plan, "#topics");
});
