// The records of a topic or a stream that the server finds, newest first. Each is one line, which expands to the whole record.

/** @import { Preview, RecordBatch, SearchQuery, SearchStep } from "./responses.d.ts" */

import { get, isAtEnd, messageOf, post, ResponseError, sleep } from "./api.js";
import { element, setText } from "./dom.js";
import { readable } from "./envelope.js";
import { bytes, number, plural } from "./format.js";
import { linkToStream } from "./fragment.js";
import { recordContent, recordTime } from "./record.js";
import { markedText } from "./text.js";

/** A search pauses when it has found this many more records. */
const PAGE_RECORDS = 100;
/** Following begins a new search instead of a longer list. */
const FOLLOWED_MAX = 1000;
/** A longer backlog is searched anew, with progress and a button to stop. */
const FOLLOW_STEPS_MAX = 8;
const FOLLOW_MS = 2000;
const ATTEMPTS_MAX = 3;
const RETRY_MS = 500;

export class Search {
    #controller = new AbortController();
    /** Older and newer records are loaded in turn. */
    #turn = Promise.resolve();
    #list = element("ol", { "aria-label": "Found records, newest first" });
    #status = element("p", { class: "faint search-status", role: "status" });
    #error = element("p", { class: "bad", role: "alert" });
    #progress = element("progress", { "aria-label": "Progress of the search" });
    #stop = element("button", { type: "button" }, "Stop");
    #more = element("button", { type: "button", class: "more" });

    /** @type {SearchStep["ends"] | null} Where the newer records begin. `null` before the first response. */
    ends = null;
    /** @type {SearchStep["cursor"]} Where the older records end. */
    cursor = null;
    searched = 0;
    lost = 0;
    offsetsLeft = 0;
    hasOpenTransaction = false;
    isRunning = false;
    isStopped = false;

    /**
     * @param {HTMLElement} container
     * @param {SearchQuery} wanted
     * @param {{ follow: HTMLInputElement, streamOf: (partition: number) => string, isJson: boolean }} view
     */
    constructor(container, wanted, view) {
        this.container = container;
        this.wanted = wanted;
        this.view = view;
        this.signal = this.#controller.signal;
        this.isTopic = "topic" in wanted.source;
        this.isFiltered = Object.entries(wanted).some(([name, value]) => name !== "source" && value !== undefined);

        this.#stop.addEventListener("click", () => (this.isStopped = true));
        this.#more.addEventListener("click", () => this.inTurn(() => this.loadOlder()));
        const bar = element("div", { class: "search-bar" }, this.#status, this.#progress, this.#stop, this.#error);
        const heads = element("div", { class: "line heads", "aria-hidden": "true" }, ...this.cells("Partition", "Offset", "Time", "Key", "Value", "Size"));
        container.replaceChildren(bar, heads, this.#list, this.#more);
        this.run();
    }

    close() {
        this.#controller.abort();
        this.container.replaceChildren();
    }

    async run() {
        await this.inTurn(() => this.loadOlder());
        while (!this.signal.aborted) {
            await sleep(FOLLOW_MS);
            if (this.isFollowing()) await this.inTurn(() => this.loadNewer());
        }
    }

    /** Rows must not move while the user reads one of them, or has scrolled down. */
    isFollowing() {
        const isScrolled = this.#list.scrollTop > 0 || this.#list.getBoundingClientRect().top < 0;
        const isReading = isScrolled || this.#list.querySelector("[open]") !== null;
        return this.view.follow.checked && this.ends !== null && !isReading && !document.hidden && !this.signal.aborted;
    }

    /** @param {() => Promise<void>} task */
    inTurn(task) {
        this.#turn = this.#turn.then(async () => {
            try {
                await task();
                setText(this.#error, "");
            } catch (error) {
                setText(this.#error, messageOf(error));
                // The cursor and the ends are of no further use, so the user has to begin anew.
                if (error instanceof ResponseError && error.status < 500) this.ends = null;
            }
            this.isRunning = false;
            this.showStatus();
        });
        return this.#turn;
    }

    /**
     * @param {{ cursor: SearchStep["cursor"], after?: SearchStep["ends"] }} position
     * @returns {Promise<SearchStep>}
     */
    async step(position) {
        for (let attempt = 1; ; attempt++) {
            try {
                return await post("page/api/search", { ...this.wanted, ...position }, this.signal);
            } catch (error) {
                // Retention may have removed records while the server read them.
                if (!(error instanceof ResponseError && error.status === 503) || attempt === ATTEMPTS_MAX) throw error;
                await sleep(RETRY_MS);
            }
        }
    }

    /** Continues the search for a page of records, or begins it. */
    async loadOlder() {
        if (this.ends !== null && this.cursor === null) return;
        this.isRunning = true;
        this.isStopped = false;
        let found = 0;
        do {
            this.showStatus();
            const step = await this.step({ cursor: this.ends === null ? null : this.cursor });
            if (this.ends === null) {
                this.ends = step.ends;
                this.hasOpenTransaction = step.has_open_transaction;
                this.searched = 0;
                this.lost = 0;
                this.#list.replaceChildren();
            }
            this.cursor = step.cursor;
            this.searched += step.searched;
            this.lost += step.lost;
            this.offsetsLeft = step.offsets_left;
            this.#list.append(...step.records.map((record) => this.rowOf(record)));
            found += step.records.length;
        } while (this.cursor !== null && found < PAGE_RECORDS && !this.isStopped);
    }

    /** Searches the records that were appended since the last search. */
    async loadNewer() {
        const after = this.ends;
        if (after === null) return;
        const steps = [await this.step({ after, cursor: null })];
        const records = [...steps[0].records];
        let { cursor } = steps[0];
        while (cursor !== null && records.length < PAGE_RECORDS && steps.length < FOLLOW_STEPS_MAX && this.isFollowing()) {
            const step = await this.step({ cursor });
            steps.push(step);
            records.push(...step.records);
            cursor = step.cursor;
        }
        if (!this.isFollowing()) return;
        const isEmptied = this.dropRemoved(steps[0].starts);
        if (isEmptied || cursor !== null || (records.length > 0 && this.#list.childElementCount > FOLLOWED_MAX)) {
            // The old records are gone, or the new ones fill a page or take long to search, and the list must have no gap.
            this.ends = null;
            return this.loadOlder();
        }
        this.ends = steps[0].ends;
        this.hasOpenTransaction = steps[0].has_open_transaction;
        for (const step of steps) this.searched += step.searched;
        this.#list.prepend(...records.map((record) => this.rowOf(record)));
    }

    /**
     * Drops the rows of the records that retention or a trim has removed. Returns whether those were all rows.
     * @param {SearchStep["starts"]} starts
     */
    dropRemoved(starts) {
        const rows = [...this.#list.querySelectorAll("li")];
        const removed = rows.filter(({ dataset }) => Number(dataset.offset) < (starts[Number(dataset.partition)] ?? Infinity));
        for (const row of removed) row.remove();
        return removed.length > 0 && removed.length === rows.length;
    }

    showStatus() {
        const found = this.#list.childElementCount;
        const isComplete = this.ends !== null && this.cursor === null;
        const parts = [];
        if (this.ends === null) {
            parts.push(this.isRunning ? "Searching…" : "");
        } else if (this.isFiltered) {
            parts.push(`${number(found)} found in ${isComplete ? "" : "the newest "}${plural(this.searched, "record")}`);
            if (!isComplete) parts.push(`up to ${number(this.offsetsLeft)} left`);
        } else {
            parts.push(`${isComplete ? "" : "The newest "}${plural(found, "record")}`);
        }
        if (this.lost > 0) parts.push(`${plural(this.lost, "lost record")} skipped`);
        if (this.ends !== null && this.hasOpenTransaction) parts.push("an open transaction holds back newer records");
        setText(this.#status, parts.join(" · "));
        this.#progress.value = this.searched / Math.max(this.searched + this.offsetsLeft, 1);
        for (const part of [this.#progress, this.#stop]) part.hidden = !this.isRunning || !this.isFiltered;
        this.#more.hidden = this.isRunning || isComplete;
        setText(this.#more, this.ends === null ? "Search again" : this.isFiltered ? "Search older records" : "Show older");
    }

    /**
     * The cells of a line. A stream has no cell for the partition.
     * @param {(Node | string | (Node | string)[])[]} contents
     */
    cells(...contents) {
        const cells = ["partition", "offset", "time", "key", "value", "size"].map((name, at) => element("span", { class: name }, ...[contents[at]].flat()));
        return this.isTopic ? cells : cells.slice(1);
    }

    /** @param {Preview} record */
    rowOf(record) {
        const { partition, offset, timestamp, label, key, key_bytes, body, body_bytes } = record;
        const shownKey = key === null ? "" : markedText(readable(key, key_bytes));
        const value = label === null ? markedText(readable(body, body_bytes)) : element("span", { class: "badge" }, label);
        const cells = this.cells(String(partition), number(offset), recordTime(timestamp), shownKey, value, label === null ? bytes(body_bytes) : "");
        const whole = element("div", { class: "whole" });
        const details = element("details", {}, element("summary", { class: "line" }, ...cells), whole);
        details.addEventListener("toggle", async () => {
            if (!details.open) return whole.replaceChildren();
            const stream = this.view.streamOf(partition);
            const link = element("a", { href: linkToStream(stream, offset) }, "Show it in its stream");
            const content = await this.loadContent(stream, offset).catch((error) => element("p", { class: "bad" }, messageOf(error)));
            if (details.open) whole.replaceChildren(content, element("small", {}, recordTime(timestamp), " · ", link));
        });
        return element("li", { "data-partition": String(partition), "data-offset": String(offset) }, details);
    }

    /**
     * @param {string} stream
     * @param {number} seq_num
     */
    async loadContent(stream, seq_num) {
        const path = `v1/streams/${encodeURIComponent(stream)}/records`;
        /** @type {RecordBatch} */
        const { records = [] } = await get(path, { seq_num, count: 1 }, this.signal, { "s2-format": "base64" }).catch((error) => {
            // The record is too long for a response.
            if (error instanceof ResponseError && error.body.next_seq_num) return { records: [{ seq_num: error.body.next_seq_num - 1 }] };
            if (isAtEnd(error)) return {};
            throw error;
        });
        if (records[0]?.seq_num !== seq_num) throw new Error("This record has been removed.");
        return recordContent(records[0], this.view.isJson);
    }
}
