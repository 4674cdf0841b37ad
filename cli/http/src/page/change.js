// The dialog for changes. The user fills in its fields, reads what will happen, and confirms it. Confirm first repeats the
// preview, and shows that instead of making the change if it differs.

/** @import { Content } from "./dom.js" */

import { messageOf, NoResponse, ResponseError, sentence } from "./api.js";
import { byId, element, render, setText, typedById } from "./dom.js";
import { plainText } from "./text.js";

/**
 * @typedef {object} Plan
 * @property {Content[]} effect What will happen.
 * @property {unknown} [facts] What the effect depends on, as JSON.
 * @property {unknown} [figures] Those facts that may never stand still, such as the number of records in a busy topic.
 * @property {string} [refusal] Why the change is not possible now.
 * @property {() => Promise<string | void>} apply Returns a warning, if any.
 *
 * @typedef {object} Change
 * @property {string} title
 * @property {HTMLElement[]} fields
 * @property {() => Plan | Promise<Plan>} plan Changes nothing. Throws if the fields are not valid, or the server refuses.
 * @property {() => void} onDone Not called if the user has left the dialog.
 */

const dialog = typedById("change", HTMLDialogElement);
const fields = typedById("change-fields", HTMLFieldSetElement);
const review = typedById("change-review", HTMLButtonElement);
const confirm = typedById("change-confirm", HTMLButtonElement);
const cancel = byId("change-cancel");
const alert = byId("change-error");
const effect = byId("change-effect");
const anyFigures = typedById("change-any-figures", HTMLInputElement);

const CHANGED = "The facts have changed since your review, so nothing was done. Check the new preview, and confirm it.";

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
 * @param {Change["plan"]} plan
 * @param {string} link The view to show afterwards.
 */
export function openDeletion(title, plan, link) {
    const word = element("input", { required: true, pattern: "delete", autocapitalize: "off" });
    openChange({ title, fields: [labeled("Type “delete” to continue", word)], plan, onDone: () => location.assign(link) });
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
    planned = plan?.refusal ? null : plan;
    render(effect, plan?.effect ?? []);
    setText(alert, plan?.refusal ? sentence(plainText(plan.refusal)) : "");
    review.hidden = planned !== null;
    confirm.hidden = planned === null;
    anyFigures.checked = false;
    byId("change-moving").hidden = true;
}

/** Not a button, which a repeated Enter would press. */
const focusResult = () => (alert.textContent ? alert : effect).focus();

/**
 * @param {unknown} a
 * @param {unknown} b
 */
const differ = (a, b) => JSON.stringify(a) !== JSON.stringify(b);

/**
 * Repeats the preview. Returns whether the reviewed plan still holds, and otherwise shows the new one.
 * @param {Change} change
 * @param {Plan} reviewed
 */
async function holds(change, reviewed) {
    const current = await change.plan();
    if (shown !== change || !dialog.open) return false;
    const hasMoved = differ(current.figures, reviewed.figures) && !anyFigures.checked;
    if (!current.refusal && !hasMoved && !differ(current.facts, reviewed.facts)) return true;
    showPlan(current);
    if (!current.refusal) {
        setText(alert, CHANGED);
        byId("change-moving").hidden = !hasMoved;
    }
    return false;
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
    focusResult();
});

confirm.addEventListener("click", async ({ detail }) => {
    const change = shown;
    const reviewed = planned;
    // The second half of a double click on "Review" is no confirmation.
    if (!change || !reviewed || detail > 1) return;
    setBusy(true);
    let isSent = false;
    try {
        if (await holds(change, reviewed)) {
            isSent = true;
            const warning = await reviewed.apply();
            if (shown === change && dialog.open) finish(change, warning || "");
            return;
        }
    } catch (error) {
        if (shown !== change) return;
        const isUnknown = isSent && (error instanceof NoResponse || (error instanceof ResponseError && error.status >= 500));
        showPlan(null);
        setText(alert, `${messageOf(error)}${isUnknown ? " The change may have been made." : ""}`);
    }
    if (shown !== change) return;
    setBusy(false);
    focusResult();
});

/**
 * @param {Change} change
 * @param {string} warning Keeps the dialog open.
 */
function finish(change, warning) {
    if (warning) {
        showPlan(null);
        render(effect, [element("p", { class: "warn" }, `Done, with a warning: ${plainText(warning)}.`)]);
        focusResult();
    } else {
        dialog.close();
    }
    change.onDone();
}

fields.addEventListener("input", () => showPlan(null));
cancel.addEventListener("click", () => dialog.close());
addEventListener("hashchange", () => dialog.close());
