// The records of a stream, newest first: all in a range of offsets, which grows at both ends.

/** @import { RecordBatch, Stream, StreamRecord } from "./responses.d.ts" */
/** @typedef {{ records: StreamRecord[], from: number, next: number }} Loaded All records from `from` to before `next`. */

import { get, isAtEnd, messageOf, NoResponse, ResponseError, sleep } from "./api.js";
import { byId, setText, typedById } from "./dom.js";
import { linkToStream } from "./fragment.js";
import { number } from "./format.js";
import { recordRow } from "./record.js";

/** One page has about this many bytes, and at most `PAGE_MAX` records. */
const PAGE_BYTES = 4 << 20;
const PAGE_MAX = 100;
const SHOWN_MAX = 1000;
const WAIT_S = 20;
const RETRY_MS = 2000;
/** New records are shown at most twice a second. */
const PAUSE_MS = 500;
/** New records are highlighted for 2 s, unless there are so many that the whole list would blink. */
const HIGHLIGHTED_MAX = 10;

const list = byId("records");
const note = byId("records-note");
const follow = typedById("follow", HTMLInputElement);
const newer = typedById("newer", HTMLButtonElement);
const older = typedById("older", HTMLButtonElement);

/** Whether the newest rows have been scrolled out of sight. */
const isScrolled = () => list.getBoundingClientRect().top < byId("record-bar").getBoundingClientRect().bottom - 1;

/** A user who has scrolled down reads older records, which must not move. */
const isFollowing = () => follow.checked && !byId("all-records").hidden && !isScrolled() && !document.hidden;

export class RecordList {
    #controller = new AbortController();
    /** The stream has the offsets from `start` to before `end`. */
    start = 0;
    end = 0;
    /** How many of these offsets are in holes. */
    removed = 0;
    /** The list has the offsets from `first` to before `next`. */
    first = 0;
    next = 0;
    /** @type {number | null} The first record in an open transaction. Reads stop before it. */
    heldFrom = null;
    isClosed = false;
    pageRecords = PAGE_MAX;
    /** Whether the next request jumps to the newest page, instead of continuing at `next`. */
    skips = true;

    /**
     * @param {Stream} stream
     * @param {boolean} isJson
     * @param {number | null} target Shows the records up to this offset. `null` follows the newest records.
     */
    constructor(stream, isJson, target) {
        this.name = stream.name;
        this.isJson = isJson;
        this.target = target;
        this.signal = this.#controller.signal;
        this.setStream(stream);
        follow.checked = target === null;
        const options = { signal: this.signal };
        follow.addEventListener("change", () => follow.checked && this.follow(), options);
        newer.addEventListener("click", () => this.showNewer(), options);
        older.addEventListener("click", () => this.showOlder(), options);

        setText(note, "Loading…");
        this.restart(target === null ? -1 : Math.min(Math.max(target, this.start) + 1, this.end));
        if (target !== null) this.showTarget();
        this.run();
    }

    close() {
        this.#controller.abort();
        list.replaceChildren();
        setText(byId("held-back"), "");
    }

    /**
     * Updates which records the stream has.
     * @param {Stream} stream
     */
    setStream({ first_seq_num, next_seq_num, bytes, closed }) {
        this.start = first_seq_num;
        this.end = next_seq_num;
        this.isClosed = closed;
        const count = Math.max(next_seq_num - first_seq_num - this.removed, 0);
        this.pageRecords = Math.ceil(Math.min(PAGE_MAX, (PAGE_BYTES * count) / Math.max(bytes, 1))) || PAGE_MAX;
        if (this.first < this.start && follow.checked) this.dropRemoved();
    }

    /** Drops the rows of the records that retention or a trim has removed. */
    dropRemoved() {
        const removed = [...list.querySelectorAll("li")].filter((row) => Number(row.dataset.offset) < this.start);
        if (removed.length === 0) return;
        for (const row of removed) row.remove();
        this.clearNote();
        this.showButtons();
    }

    /**
     * Empties the list, and places it at `offset`.
     * @param {number} offset
     */
    restart(offset) {
        list.replaceChildren();
        this.first = offset;
        this.next = offset;
        this.skips = true;
        this.showButtons();
    }

    follow() {
        follow.checked = true;
        this.skips = true;
        this.scrollToNewest();
    }

    scrollToNewest() {
        if (isScrolled()) byId("record-panel").scrollIntoView();
    }

    async run() {
        while (!this.signal.aborted) {
            if (!isFollowing()) {
                this.showButtons();
                await sleep(PAUSE_MS / 2);
                continue;
            }
            const isComplete = await this.loadNewest().catch((error) => this.report(error));
            if (isComplete) return;
            await sleep(PAUSE_MS);
        }
    }

    /** Returns whether the stream is closed and its last record is shown. */
    async loadNewest() {
        const { skips } = this;
        const loaded = skips
            ? await this.loadBefore(this.end)
            : await this.load({ seq_num: this.next, count: PAGE_MAX, wait: WAIT_S });
        if (this.signal.aborted || !isFollowing()) return false;
        this.add(loaded);
        this.clearNote();
        // If records arrive faster than they are shown, the next request skips to the newest.
        this.skips = !skips && (this.heldFrom ?? this.end) - this.next > this.pageRecords;
        return this.isClosed && this.next === this.end;
    }

    /**
     * @param {{ seq_num: number, count: number, wait?: number }} query
     * @returns {Promise<Loaded>}
     */
    async load(query) {
        if ([".", ".."].includes(this.name)) {
            throw new Error("A browser cannot request a stream with this name. Use `cairnlog read`.");
        }
        const path = `v1/streams/${encodeURIComponent(this.name)}/records`;
        /** @type {RecordBatch} */
        const { records = [], tail, open_transaction } = await get(path, query, this.signal, { "s2-format": "base64" }).catch((error) => {
            if (!(error instanceof ResponseError)) throw error;
            // The record is too long for a response.
            if (error.body.next_seq_num) return { records: [{ seq_num: error.body.next_seq_num - 1 }] };
            // There are no records from this offset on.
            if (isAtEnd(error)) return error.body;
            throw error;
        });
        this.signal.throwIfAborted();
        const last = records.at(-1);
        // A full page may not tell whether there is an open transaction.
        const mayBeHeld = last && records.length === query.count && last.seq_num < (this.heldFrom ?? 0);
        if (open_transaction || !mayBeHeld) this.heldFrom = open_transaction?.seq_num ?? null;
        const next = last ? last.seq_num + 1 : (tail?.seq_num ?? query.seq_num);
        this.end = Math.max(this.end, tail?.seq_num ?? next);
        return { records, from: Math.min(Math.max(query.seq_num, this.start), next), next };
    }

    /**
     * Loads the records from `from` to before `to`, but at most a page. Long records may take several requests.
     * @param {number} from
     * @param {number} to
     * @returns {Promise<Loaded>}
     */
    async loadRange(from, to) {
        const records = [];
        let next = from;
        while (next < to && records.length < this.pageRecords) {
            const loaded = await this.load({ seq_num: next, count: Math.min(to - next, this.pageRecords - records.length) });
            if (loaded.records.length === 0) break;
            records.push(...loaded.records.filter(({ seq_num }) => seq_num < to));
            next = Math.min(loaded.next, to);
        }
        return { records, from, next };
    }

    /**
     * Loads about a page of the records before `end`. Reads go only forward, so in a stream with holes, the steps back
     * grow until one has more than a page, and that one is bisected.
     * @param {number} end
     * @returns {Promise<Loaded>}
     */
    async loadBefore(end) {
        const page = await this.loadRange(Math.max(end - this.pageRecords, this.start), end);
        if (this.heldFrom !== null && this.heldFrom < end) return this.loadBefore(this.heldFrom);
        let tooEarly = Infinity;
        while (page.next === end && page.records.length < this.pageRecords && page.from > this.start) {
            const to = page.from;
            const step = tooEarly < to ? Math.ceil((to - tooEarly) / 2) : 2 * (end - to);
            const { records, from, next } = await this.loadRange(Math.max(to - step, this.start), to);
            if (next < to) {
                if (records.length === 0) break;
                tooEarly = from;
            } else {
                page.records.unshift(...records);
                page.from = from;
            }
        }
        return page;
    }

    /**
     * Shows records above the others, or instead of them if there is a gap.
     * @param {Loaded} loaded
     */
    add({ records, from, next }) {
        if (from > this.next || next < this.next) this.restart(from);
        const rows = this.rowsOf(records.filter((record) => record.seq_num >= this.next));
        const isUpdate = list.childElementCount > 0 && rows.length <= HIGHLIGHTED_MAX;
        if (isUpdate) rows.forEach((row) => row.classList.add("fresh"));
        list.prepend(...rows);
        this.next = next;
        for (const row of [...list.querySelectorAll("li")].slice(SHOWN_MAX).toReversed()) {
            this.first = Number(row.dataset.offset) + 1;
            row.remove();
        }
        this.showButtons();
    }

    /**
     * Returns the rows of records, newest first.
     * @param {StreamRecord[]} records
     */
    rowsOf(records) {
        return records.toReversed().map((record) => {
            const row = recordRow(record, linkToStream(this.name, record.seq_num), this.isJson);
            row.classList.toggle("target", record.seq_num === this.target);
            return row;
        });
    }

    async showTarget() {
        await this.showOlder();
        // On a narrow screen, the records may begin below the details of the stream.
        list.querySelector(".target")?.scrollIntoView({ block: "nearest" });
    }

    async showOlder() {
        const to = this.first;
        await this.whileBusy(older, async () => {
            const { records, from } = await this.loadBefore(to);
            if (to !== this.first) return;
            list.append(...this.rowsOf(records));
            this.first = from;
            this.clearNote();
        });
    }

    async showNewer() {
        if (follow.checked) return this.scrollToNewest();
        const from = this.next;
        await this.whileBusy(newer, async () => {
            const loaded = await this.loadRange(from, this.end);
            if (from === this.next) this.add(loaded);
        });
    }

    /**
     * @param {HTMLButtonElement} button
     * @param {() => Promise<void>} task
     */
    async whileBusy(button, task) {
        button.disabled = true;
        await task().catch((error) => this.report(error));
        button.disabled = false;
        if (!this.signal.aborted) this.showButtons();
    }

    showButtons() {
        const held = this.heldFrom === null ? "" : `An open transaction holds back the records from offset ${number(this.heldFrom)} on.`;
        setText(byId("held-back"), held);
        const missing = (this.heldFrom ?? this.end) - this.next;
        newer.hidden = missing <= 0 || isFollowing() || byId("all-records").hidden === true;
        setText(newer, `${this.removed > 0 ? "Up to " : ""}${number(missing)} newer`);
        older.hidden = this.first <= this.start;
        const isTrimmed = older.hidden && this.start > 0;
        setText(byId("oldest"), isTrimmed ? `Records before offset ${number(this.start)} were removed.` : "");
    }

    clearNote() {
        setText(note, this.end === this.start ? "This stream has no records." : "");
    }

    /** @param {unknown} error */
    async report(error) {
        if (this.signal.aborted) return;
        this.skips = true;
        // The notice at the top of the window reports a server that does not respond.
        if (!(error instanceof NoResponse)) setText(note, messageOf(error));
        await sleep(RETRY_MS);
    }
}
