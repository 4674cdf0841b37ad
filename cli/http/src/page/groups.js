// All groups, and one group with its members and offsets.

/** @import { Group, GroupList, GroupMember, GroupOffset, GroupRow } from "./responses.d.ts" */

import { allowActions } from "./change.js";
import { lastCommit } from "./consumers.js";
import { byId, element, fact, numberCell, optionalCell, render, rowHead } from "./dom.js";
import { number, plural } from "./format.js";
import { linkToGroup, linkToStream, linkToTopic } from "./fragment.js";
import { detailView, listView, nameElement } from "./report.js";
import { openGroupDeletion, openSeek } from "./seek.js";
import { Table } from "./table.js";

/** @param {string} state */
const stateBadge = (state) => element("span", { class: ["Stable", "Working"].includes(state) ? "badge good" : "badge" }, state);

/** @param {number} lag */
const lagCell = (lag) => numberCell(element(lag > 0 ? "strong" : "span", {}, number(lag)));

/** @param {GroupList | Group} response */
const warningsOf = ({ omitted, unknown_members }) => [
    unknown_members && `Kafka's members are not shown: ${unknown_members}`,
    omitted > 0 && `Left out: ${plural(omitted, "row")}`,
];

const groups = new Table("group-rows", (/** @type {GroupRow} */ group) => [
    rowHead(nameElement(group.name, linkToGroup(group.name))),
    optionalCell(stateBadge(group.state)),
    numberCell(number(group.members)),
    numberCell(number(group.streams), "optional"),
    lagCell(group.lag),
    numberCell(lastCommit({ time_ms: group.commit_ms ?? 0 }), "optional"),
]);

const members = new Table("member-rows", (/** @type {GroupMember & { assigned: string, lag: number }} */ member) => [
    rowHead(nameElement(member.id), member.instance_id && element("small", {}, "instance ", nameElement(member.instance_id))),
    element("td", {}, nameElement(member.client_id || "–")),
    element("td", {}, member.host || "–"),
    element("td", {}, nameElement(member.assigned || "–")),
    lagCell(member.lag),
]);

const offsets = new Table("offset-rows", (/** @type {GroupOffset} */ row) => {
    const { stream, topic, partition, offset } = row;
    const records = linkToStream(stream, offset !== null && offset >= 0 ? offset : null);
    return [
        rowHead(topic === null ? nameElement(stream, records) : nameElement(topic, linkToTopic(topic))),
        numberCell(partition === null ? "–" : element("a", { href: records }, String(partition))),
        lagCell(row.lag),
        numberCell(offset === null ? "–" : number(offset)),
        numberCell(number(row.end)),
        numberCell(lastCommit({ time_ms: row.commit_ms ?? 0 }), "optional"),
        optionalCell(nameElement(row.member ?? "–")),
    ];
});

export const groupsView = listView("groups", (/** @type {GroupList} */ list, matches) => {
    const none = "There are no groups that you can see. A group appears when it has a member or an offset.";
    groups.show(list.groups.filter(({ name }) => matches(name)), list.groups.length > 0 ? "No group has this text in its name." : none);
    return warningsOf(list);
});

/**
 * Adds the lag of a member, and a line for each of its topics and streams.
 * @param {GroupMember} member
 * @param {Map<string, GroupOffset>} byStream
 */
function withAssignment(member, byStream) {
    /** @type {Map<string, string>} */
    const lines = new Map();
    let lag = 0;
    for (const stream of member.streams) {
        const row = byStream.get(stream);
        lag += row?.lag ?? 0;
        if (!row?.topic) lines.set(stream, stream);
        else if (lines.has(row.topic)) lines.set(row.topic, `${lines.get(row.topic)}, ${row.partition}`);
        else lines.set(row.topic, `${row.topic}: ${row.partition}`);
    }
    return { ...member, assigned: [...lines.values()].join("\n"), lag };
}

/** @type {Group} */
let shown;

export const groupView = detailView("group", (/** @type {Group} */ group) => {
    shown = group;
    render(byId("group-facts"), [
        fact("State", stateBadge(group.state)),
        fact("Members", number(group.members.length)),
        fact("Lag", number(group.lag)),
    ]);
    const byStream = new Map(group.offsets.map((row) => [row.stream, row]));
    const none = group.unknown_members ? "No member is known." : "This group has no Kafka client, and no worker with a claim.";
    members.show(group.members.map((member) => withAssignment(member, byStream)), none);
    offsets.show(group.offsets.map((row) => ({ ...row, source: row.topic ?? row.stream })), "This group has no offsets.");
    allowActions("group-actions", group.may_change);
    return warningsOf(group);
});

byId("group-seek").addEventListener("click", () => openSeek(shown, groupView.refresh));

byId("group-delete").addEventListener("click", () => openGroupDeletion(shown.name));
