// Tables that sort. The attribute `data-sort` of a column's head names the field of the rows by which it sorts.

import { buttonOf, byId, element, render } from "./dom.js";
import { pageButtons } from "./pager.js";

const PAGE_ROWS = 50;
const collator = new Intl.Collator("en", { numeric: true });

/**
 * A missing value is the least.
 * @param {unknown} a
 * @param {unknown} b
 */
function compare(a, b) {
    if (typeof a === "string" || typeof b === "string") return collator.compare(String(a ?? ""), String(b ?? ""));
    return Number(a ?? -Infinity) - Number(b ?? -Infinity) || 0;
}

/** The order that the user has chosen for a table. At first, it is that of the head with `aria-sort`, if any. */
export class Order {
    field = "";
    isDescending = false;

    /**
     * @param {HTMLElement} body
     * @param {() => void} onChange
     */
    constructor(body, onChange) {
        const heads = [...(body.previousElementSibling?.querySelectorAll("th") ?? [])];
        for (const head of heads) {
            const field = head.dataset.sort;
            if (!field) continue;
            if (head.hasAttribute("aria-sort")) {
                this.field = field;
                this.isDescending = head.getAttribute("aria-sort") === "descending";
            }
            head.append(element("button", { type: "button" }, ...head.childNodes));
            head.addEventListener("click", () => {
                this.isDescending = this.field === field ? !this.isDescending : head.classList.contains("number");
                this.field = field;
                for (const other of heads) other.removeAttribute("aria-sort");
                head.setAttribute("aria-sort", this.isDescending ? "descending" : "ascending");
                onChange();
            });
        }
    }

    /**
     * @template {object} Row
     * @param {Row[]} rows
     */
    sorted(rows) {
        const sign = this.isDescending ? -1 : 1;
        return rows.toSorted((a, b) => sign * compare(Reflect.get(a, this.field), Reflect.get(b, this.field)));
    }
}

/**
 * A table whose rows are all in the browser. It shows a page of them.
 * @template {object} Row
 */
export class Table {
    /** @type {Row[]} */
    #rows = [];
    #note = "";
    #page = 0;

    /**
     * @param {string} id The ID of its body.
     * @param {(row: Row) => HTMLElement[]} cellsOf
     */
    constructor(id, cellsOf) {
        this.body = byId(id);
        this.cellsOf = cellsOf;
        this.order = new Order(this.body, () => this.#turnTo(0));
        this.body.addEventListener("click", (event) => {
            const button = buttonOf(event);
            if (!button) return;
            this.#turnTo(this.#page + (button.value === "next" ? 1 : -1));
            this.body.parentElement?.querySelector("button")?.focus();
        });
    }

    /**
     * @param {Row[]} rows
     * @param {string} note Shown if there are no rows.
     */
    show(rows, note = "") {
        this.#rows = rows;
        this.#note = note;
        this.#turnTo(this.#page);
    }

    /** @param {number} page */
    #turnTo(page) {
        const last = Math.max(Math.ceil(this.#rows.length / PAGE_ROWS) - 1, 0);
        this.#page = Math.min(page, last);
        const rows = this.order.sorted(this.#rows).slice(this.#page * PAGE_ROWS, (this.#page + 1) * PAGE_ROWS);
        const footer = rows.length === 0 ? this.#note : pageButtons(this.#page + 1, this.#page === last);
        const colspan = String(this.body.previousElementSibling?.querySelectorAll("th, td").length);
        render(this.body, [
            ...rows.map((row) => element("tr", {}, ...this.cellsOf(row))),
            footer && element("tr", {}, element("td", { colspan, class: rows.length === 0 && "empty" }, footer)),
        ]);
    }
}
