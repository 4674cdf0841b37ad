// All topics, and one topic with its partitions and settings.

/** @import { Partition, Topic, TopicSummary } from "./responses.d.ts" */

import { change } from "./api.js";
import { allowActions, labeled, openChange, openDeletion } from "./change.js";
import { byId, element, fact, numberCell, render, rowHead } from "./dom.js";
import { bytes, number, plural } from "./format.js";
import { linkToList, linkToStream, linkToTopic } from "./fragment.js";
import { detailView, listView, nameElement } from "./report.js";
import { AGE, describeLimits, LimitField, limitText, SIZE } from "./retention.js";
import { Table } from "./table.js";
import { markedText, plainText } from "./text.js";
import { closeRecords, openRecords, showRecords } from "./topic-records.js";
import { transactionFact } from "./transaction.js";

/** @param {(TopicSummary | Partition) & { records: number }} row */
const figureCells = (row) => [
    numberCell(number(row.records)),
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
    render(byId("topic-facts"), [
        fact("Partitions", number(topic.partitions)),
        fact("Records", number(topic.records)),
        fact("Size", bytes(topic.bytes)),
        fact("Retention by age", limitText(AGE, topic.retain_seconds)),
        fact("Retention by size", limitText(SIZE, topic.retain_bytes)),
        fact("Consumers", element("a", { href: linkToList("consumers", topic.name.replaceAll(".", "/")) }, "Show their lag")),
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

byId("topic-create").addEventListener("click", () => {
    const name = element("input", { required: true, autocapitalize: "off", spellcheck: "false" });
    const count = element("input", { inputmode: "numeric", pattern: "[1-9][0-9]{0,3}", placeholder: "the server's default" });
    let hasWarning = false;
    function plan() {
        const topic = name.value.trim();
        const create = { partitions: count.value ? Number(count.value) : null, settings: {} };
        async function apply() {
            /** @type {Topic} */
            const { warnings } = await change("POST", "page/api/change-topic", { topic, change: { create } });
            hasWarning = warnings.length > 0;
            return warnings.join("; ");
        }
        const size = create.partitions === null ? "the default number of partitions" : plural(create.partitions, "partition");
        return { effect: [`This creates the topic ${plainText(topic)} with ${size}.`], apply };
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
    async function apply() {
        const seconds = age.value();
        const bytesMax = size.value();
        /** @type {Record<string, string>} */
        const force = {};
        if (seconds !== undefined) force["retention.ms"] = String(seconds === null ? -1 : seconds * 1000);
        if (bytesMax !== undefined) force["retention.bytes"] = String(bytesMax ?? -1);
        /** @type {Topic} */
        const changed = await change("POST", "page/api/change-topic", { topic: name, change: { force } });
        return changed.warnings.join("; ");
    }
    openChange({
        title: `Change the retention of ${name}`,
        fields: [age.element, size.element],
        plan: () => ({ effect: [...describeLimits([age, size]), `This applies to ${plural(streams.length, "partition")}.`], apply }),
        onDone: details.refresh,
    });
});

byId("topic-delete").addEventListener("click", () => {
    const { name, streams, records } = shown;
    const effect = `This deletes ${plural(streams.length, "partition")} with ${plural(records, "record")}, and all offsets in them.`;
    const remove = () => change("POST", "page/api/change-topic", { topic: name, change: "delete" });
    openDeletion(`Delete the topic ${name}`, effect, remove, "#topics");
});
