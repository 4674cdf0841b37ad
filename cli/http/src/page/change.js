// The dialog for changes. The user fills in its fields, reads what will happen, and confirms it.

/** @import { Content } from "./dom.js" */

import { messageOf, NoResponse, ResponseError } from "./api.js";
import { byId, element, render, setText, typedById } from "./dom.js";
import { plainText } from "./text.js";

/**
 * @typedef {object} Plan
 * @property {Content[]} effect What will happen.
 * @property {() => Promise<string | void>} apply Returns a warning, if any.
 *
 * @typedef {object} Change
 * @property {string} title
 * @property {HTMLElement[]} fields
 * @property {() => Plan | Promise<Plan>} plan Changes nothing. Throws if the fields are not valid.
 * @property {() => void} onDone Not called if the user has left the dialog.
 */

const dialog = typedById("change", HTMLDialogElement);
const fields = typedById("change-fields", HTMLFieldSetElement);
const review = typedById("change-review", HTMLButtonElement);
const confirm = typedById("change-confirm", HTMLButtonElement);
const cancel = byId("change-cancel");
const alert = byId("change-error");

/** @type {Change | null} */
let shown = null;
/** @type {Plan | null} */
let planned = null;

/** @param {Change} change */
export function openChange(change) {
    shown = change;
    setText(byId("change-title"), plainText(change.title));
    fields.replaceChildren(...change.fields);
    setBusy(false);
    showPlan(null);
    dialog.showModal();
}

/**
 * A deletion, for which the user has to type a word.
 * @param {string} title
 * @param {string} effect
 * @param {() => Promise<unknown>} remove
 * @param {string} link The view to show afterwards.
 */
export function openDeletion(title, effect, remove, link) {
    const word = element("input", { required: true, pattern: "delete", autocapitalize: "off" });
    openChange({
        title,
        fields: [labeled("Type “delete” to continue", word)],
        plan: () => ({ effect: [element("p", { class: "bad" }, effect)], apply: async () => void (await remove()) }),
        onDone: () => location.assign(link),
    });
}

/**
 * @param {string} label
 * @param {HTMLElement} control
 */
export const labeled = (label, control) => element("label", {}, label, control);

/**
 * Enables the buttons in an element, or shows why not.
 * @param {string} id
 * @param {boolean} isAllowed
 */
export function allowActions(id, isAllowed) {
    for (const button of byId(id).querySelectorAll("button")) button.disabled = !isAllowed;
    for (const reason of byId(id).querySelectorAll("small")) reason.hidden = isAllowed;
}

/** @param {Plan | null} plan */
function showPlan(plan) {
    planned = plan;
    render(byId("change-effect"), plan?.effect ?? []);
    setText(alert, "");
    review.hidden = plan !== null;
    confirm.hidden = plan === null;
}

/** @param {boolean} isBusy */
function setBusy(isBusy) {
    for (const control of [fields, review, confirm]) control.disabled = isBusy;
    // A request that was sent cannot be taken back.
    setText(cancel, isBusy ? "Close" : "Cancel");
}

dialog.addEventListener("submit", async (event) => {
    event.preventDefault();
    const change = shown;
    if (!change) return;
    showPlan(null);
    setBusy(true);
    try {
        const plan = await change.plan();
        if (shown === change) showPlan(plan);
    } catch (error) {
        if (shown === change) setText(alert, messageOf(error));
    }
    if (shown !== change) return;
    setBusy(false);
    // Not the button, which a repeated Enter would press.
    byId("change-effect").focus();
});

confirm.addEventListener("click", async ({ detail }) => {
    const change = shown;
    // The second half of a double click on "Review" is no confirmation.
    if (!change || !planned || detail > 1) return;
    setBusy(true);
    try {
        const warning = await planned.apply();
        if (shown !== change || !dialog.open) return;
        if (warning) render(byId("change-effect"), [element("p", { class: "warn" }, `Done, with a warning: ${plainText(warning)}.`)]);
        else dialog.close();
        change.onDone();
    } catch (error) {
        if (shown !== change) return;
        const isUnknown = error instanceof NoResponse || (error instanceof ResponseError && error.status >= 500);
        setBusy(false);
        showPlan(null);
        setText(alert, `${messageOf(error)}${isUnknown ? " The change may have been made." : ""}`);
    }
});

fields.addEventListener("input", () => showPlan(null));
cancel.addEventListener("click", () => dialog.close());
addEventListener("hashchange", () => dialog.close());
