// Helpers for the document. A refresh changes only what differs, so that focus and selected text survive it.

/** @typedef {Node | string | false | null} Content Texts never become markup. `false` and `null` are left out. */
/** @typedef {Record<string, string | boolean>} Attributes `false` leaves an attribute out. */

/**
 * The element with this ID, which must have the class `type`.
 * @template {HTMLElement} T
 * @param {string} id
 * @param {new () => T} type
 */
export function typedById(id, type) {
    const found = document.getElementById(id);
    if (!(found instanceof type)) throw new Error(`index.html has no ${type.name} with the ID ${id}`);
    return found;
}

/** @param {string} id */
export const byId = (id) => typedById(id, HTMLElement);

/** @param {Content[]} content */
function nodesOf(content) {
    const present = content.filter((part) => part !== false && part !== null);
    return present.filter((part) => part !== "").map((part) => (typeof part === "string" ? new Text(part) : part));
}

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} attributes
 * @param {Content[]} content
 */
export function element(tag, attributes = {}, ...content) {
    const made = document.createElement(tag);
    for (const [name, value] of Object.entries(attributes)) {
        if (value !== false) made.setAttribute(name, value === true ? "" : value);
    }
    made.append(...nodesOf(content));
    return made;
}

/**
 * Makes the children of `parent` equal to `content`. Existing elements are reused, so listen for events on `parent`. The
 * focus stays with the target of its link or button, even if that moves to another row.
 * @param {Element} parent
 * @param {Content[]} content
 */
export function render(parent, content) {
    const focused = document.activeElement;
    const target = focused?.matches("a, button") && parent.contains(focused) ? targetOf(focused) : null;
    update(parent, content);
    if (target === null || (focused?.isConnected && targetOf(focused) === target)) return;
    const moved = [...parent.querySelectorAll("a, button")].find((control) => targetOf(control) === target);
    (moved instanceof HTMLElement ? moved : byId("content")).focus({ preventScroll: true });
}

/**
 * What a link or a button leads to. A link to a consumer's next record stays the same while the consumer advances.
 * @param {Element} control
 */
const targetOf = (control) => control.getAttribute("href")?.replace(/&record=\d+/, "") ?? control.getAttribute("value") ?? "";

/**
 * @param {Element} parent
 * @param {Content[]} content
 */
function update(parent, content) {
    const wanted = nodesOf(content);
    const existing = [...parent.childNodes];
    for (const surplus of existing.slice(wanted.length)) surplus.remove();
    wanted.forEach((node, at) => {
        const shown = existing[at];
        if (!shown) {
            parent.append(node);
        } else if (shown instanceof Element && node instanceof Element && shown.tagName === node.tagName) {
            copyAttributes(node, shown);
            update(shown, [...node.childNodes]);
        } else if (!shown.isEqualNode(node)) {
            shown.replaceWith(node);
        }
    });
}

/**
 * @param {Element} source
 * @param {Element} target
 */
function copyAttributes(source, target) {
    for (const name of target.getAttributeNames()) {
        if (!source.hasAttribute(name)) target.removeAttribute(name);
    }
    for (const { name, value } of source.attributes) {
        if (target.getAttribute(name) !== value) target.setAttribute(name, value);
    }
}

/**
 * @param {Node} node
 * @param {string} text
 */
export function setText(node, text) {
    if (node.textContent !== text) node.textContent = text;
}

/**
 * A time that `text` describes in the reader's time zone. The tooltip has it in UTC.
 * @param {number} ms
 * @param {string} text
 */
export function timeElement(ms, text) {
    // A setting can specify a later time than `Date` supports.
    const utc = new Date(ms).toJSON() ?? false;
    return element("time", { datetime: utc, title: utc }, text);
}

/**
 * A cell with a figure. Narrow screens hide an `optional` one.
 * @param {Content} content
 * @param {"" | "optional"} priority
 */
export const numberCell = (content, priority = "") => element("td", { class: `number ${priority}` }, content);

/**
 * A term and its value, for a `dl`.
 * @param {string} name
 * @param {Content[]} value
 */
export const fact = (name, ...value) => element("div", {}, element("dt", {}, name), element("dd", {}, ...value));

/**
 * The button that an event is for, if any.
 * @param {Event} event
 */
export const buttonOf = ({ target }) => (target instanceof Element ? target.closest("button") : null);

/** @param {Content[]} content */
export const rowHead = (...content) => element("th", { scope: "row" }, ...content);

/** @param {Content} content */
export const optionalCell = (content) => element("td", { class: "optional" }, content);

/**
 * The value of a `datetime-local` field, in milliseconds since 1970.
 * @param {HTMLInputElement} field
 */
export const timeOf = (field) => Math.max(new Date(field.value).getTime(), 0);
