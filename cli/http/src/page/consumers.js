// All consumers of all logs, with the greatest lag first.

/** @import { Consumer, LagPage, RankedConsumer } from "./responses.d.ts" */

import { repeat } from "./api.js";
import { buttonOf, byId, element, numberCell, render, setText, timeElement, typedById } from "./dom.js";
import { linkToConsumers, linkToGroup, linkToStream, replaceFragment } from "./fragment.js";
import { age, number, plural } from "./format.js";
import { Pager } from "./pager.js";
import { nameElement } from "./report.js";
import { Order } from "./table.js";

/** Each request scans all streams. The server's own summary does so at the same interval. */
const REFRESH_MS = 5000;
/** A search begins when the user has not typed for this time. */
const TYPING_MS = 200;

const search = typedById("consumer-search", HTMLInputElement);
const body = byId("consumer-rows");
const pages = byId("consumer-pages");
const order = new Order(body, show);

/** Empty for the consumers of all streams. */
let topic = "";

/** @returns {Pager<LagPage>} */
const newPager = () => new Pager("page/api/lag", { search: search.value, topic });

let pager = newPager();
let typingTimer = 0;

const refresher = repeat(REFRESH_MS, async (signal) => {
    const { isTurning } = pager;
    await pager.load(signal);
    if (signal.aborted) return;
    show();
    if (isTurning && !pager.isTurning) byId("consumers-title").focus();
});

/** @param {URLSearchParams} fields */
export function openConsumers(fields) {
    search.value = fields.get("search") ?? "";
    topic = fields.get("topic") ?? "";
    render(byId("consumer-topic"), topic ? ["of the topic ", nameElement(topic), " · ", element("a", { href: "#consumers" }, "Show all")] : []);
    update();
}

export function closeConsumers() {
    clearTimeout(typingTimer);
    refresher.stop();
}

function update() {
    if (pager.query.search !== search.value || pager.query.topic !== topic) pager = newPager();
    replaceFragment(linkToConsumers(search.value, topic));
    byId("to-consumers").setAttribute("href", linkToConsumers(search.value, ""));
    show();
    refresher.start();
}

function show() {
    const { page, error } = pager;
    const consumers = order.sorted(page?.consumers ?? []);
    const lagMax = Math.max(...consumers.map(({ lag }) => lag), 1);
    const isEmpty = consumers.length === 0 && !error;
    const note = isEmpty && element("tr", {}, element("td", { colspan: "8", class: "empty" }, reasonForNone()));
    render(body, [note, ...consumers.map((consumer) => consumerRow(consumer, lagMax))]);
    body.classList.toggle("stale", error !== "");
    setText(byId("consumers-error"), error);
    const buttons = pager.buttons();
    const limit = buttons && !(order.field === "lag" && order.isDescending) ? ", sorted only within this page" : "";
    setText(byId("consumer-count"), page ? `${plural(page.total, "consumer offset")}${limit}` : "");
    render(pages, [buttons]);
}

function reasonForNone() {
    if (!pager.page) return "Loading…";
    if (!pager.isFirst()) return "There are no more consumers.";
    if (pager.query.search) return "No consumer or stream has this text in its name.";
    if (topic) return "This topic has no consumers. A consumer appears when it commits its first offset.";
    return "There are no consumers of streams that you can read. A consumer appears when it commits its first offset.";
}

/**
 * @param {RankedConsumer} consumer
 * @param {number} lagMax The lag that fills the bar.
 */
function consumerRow(consumer, lagMax) {
    const { stream, lag, log } = consumer;
    const source =
        stream === null
            ? element("span", { class: "faint" }, `all of log ${log}`)
            : nameElement(stream, linkToStream(stream));
    const bar = element("progress", { max: String(lagMax), value: String(lag), "aria-hidden": "true" });
    return element(
        "tr",
        {},
        consumerCell(consumer, consumer.first),
        element("td", {}, source),
        numberCell(element(lag > 0 ? "strong" : "span", {}, number(lag))),
        element("td", { class: "optional bar" }, bar),
        numberCell(number(consumer.next), "optional"),
        numberCell(number(consumer.end), "optional"),
        numberCell(number(log), "optional"),
        numberCell(lastCommit(consumer), "optional"),
    );
}

/**
 * The name of a consumer, with a warning if it has missed records.
 * @param {Consumer & { stream?: string | null }} consumer
 * @param {number} first The offset of the oldest retained record.
 */
export function consumerCell({ name, next, stream }, first) {
    const warning = `${plural(first - next, "record")} removed before processing`;
    const missed = next < first && element("small", { class: "warn" }, warning);
    return element("th", { scope: "row" }, nameElement(name, stream !== null && linkToGroup(name)), missed);
}

/** @param {{ time_ms: number }} consumer */
export const lastCommit = ({ time_ms }) => (time_ms > 0 ? timeElement(time_ms, `${age(time_ms)} ago`) : "never");

search.addEventListener("input", () => {
    clearTimeout(typingTimer);
    typingTimer = setTimeout(update, TYPING_MS);
});

pages.addEventListener("click", (event) => {
    const button = buttonOf(event);
    if (!button) return;
    pager.turn(button.value);
    refresher.start();
});
