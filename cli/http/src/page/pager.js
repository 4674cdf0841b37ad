// A list that the server returns in pages, each of which has the cursor of the next one.

import { get, isForbidden, messageOf } from "./api.js";
import { element } from "./dom.js";
import { number } from "./format.js";

/** @template {{ next: string | null }} Page */
export class Pager {
    /** The cursors of the current page and of all pages before it. */
    #cursors = [""];
    /** @type {Page | null} The last page that was loaded. It stays after an error. */
    page = null;
    /** Why the last request failed, or empty. */
    error = "";
    /** Whether `page` is still the one from before `turn`. */
    isTurning = false;

    /**
     * @param {string} path
     * @param {Record<string, string>} query
     */
    constructor(path, query) {
        this.path = path;
        this.query = query;
    }

    /**
     * Loads the current page, or loads it again.
     * @param {AbortSignal} signal
     */
    async load(signal) {
        const cursors = this.#cursors;
        try {
            const page = await get(this.path, { ...this.query, after: cursors[cursors.length - 1] }, signal);
            if (cursors !== this.#cursors) return;
            this.page = page;
            this.error = "";
            this.isTurning = false;
        } catch (error) {
            if (signal.aborted) return;
            this.error = isForbidden(error) ? messageOf(error) : `This list cannot be updated. ${messageOf(error)} Retrying.`;
        }
    }

    /**
     * Selects the page that the next `load` requests.
     * @param {string} direction The value of one of the `buttons`.
     */
    turn(direction) {
        if (this.isTurning) return;
        if (direction === "previous" && !this.isFirst()) this.#cursors = this.#cursors.slice(0, -1);
        if (direction === "next" && this.page?.next) this.#cursors = [...this.#cursors, this.page.next];
        this.isTurning = true;
    }

    isFirst() {
        return this.#cursors.length === 1;
    }

    buttons() {
        return pageButtons(this.#cursors.length, !this.page?.next);
    }
}

/**
 * The controls that turn the page, or `null` if there is only one page.
 * @param {number} page The first is 1.
 * @param {boolean} isLast
 */
export function pageButtons(page, isLast) {
    if (page === 1 && isLast) return null;
    return element(
        "div",
        { class: "pager" },
        element("button", { type: "button", value: "previous", disabled: page === 1 }, "Previous"),
        element("span", {}, `Page ${number(page)}`),
        element("button", { type: "button", value: "next", disabled: isLast }, "Next"),
    );
}
