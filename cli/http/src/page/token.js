// The access token, and the form that asks for it. The token lives as long as the tab, and is never in a URL.

import { byId, typedById } from "./dom.js";

const KEY = "cairnlog-token";
const form = byId("token-form");
const field = typedById("token", HTMLInputElement);
const change = byId("change-token");
const forget = byId("forget-token");

/** @type {(() => void)[]} The requests that wait for a token. */
const waiting = [];

export const currentToken = () => sessionStorage.getItem(KEY);

/**
 * Shows the form with the server's reason, and returns when the user has entered a token.
 * @param {string} reason
 * @returns {Promise<void>}
 */
export function askForToken(reason) {
    showForm(reason);
    return new Promise((resolve) => waiting.push(resolve));
}

export const isWaitingForToken = () => waiting.length > 0;

/** Lets the user enter another token, after a response that the current one lacks a permission. */
export function offerToken() {
    change.hidden = false;
}

/** @param {string} reason */
function showForm(reason) {
    byId("token-reason").textContent = reason;
    forget.hidden = !currentToken();
    if (form.hidden) {
        form.hidden = false;
        // The form must not take the focus while the user writes a record.
        if (document.activeElement === document.body) field.focus();
    }
}

form.addEventListener("submit", (event) => {
    event.preventDefault();
    const token = field.value.trim();
    if (!/^[\x21-\x7e]+$/.test(token)) {
        byId("token-reason").textContent = "This token is not valid: it contains a space or a character that is not ASCII.";
        return;
    }
    sessionStorage.setItem(KEY, token);
    field.value = "";
    byId("token-reason").textContent = "";
    form.hidden = true;
    change.hidden = false;
    for (const resume of waiting.splice(0)) resume();
});

change.addEventListener("click", () => {
    if (form.hidden || waiting.length > 0) {
        showForm(byId("token-reason").textContent);
        field.focus();
    } else {
        form.hidden = true;
    }
});

forget.addEventListener("click", () => {
    sessionStorage.removeItem(KEY);
    location.reload();
});

change.hidden = !currentToken();
