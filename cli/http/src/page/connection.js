// Marks the whole page as stale while the node that serves it gives no current state, and links to the other nodes.

/** @import { Cluster } from "./responses.d.ts" */

import { withdrawVerdict } from "./cluster.js";
import { byId, element, render } from "./dom.js";
import { clock } from "./format.js";
import { isWaitingForToken } from "./token.js";

/** A refresh takes up to 4 s, with its pause and the wait for a silent node. */
const CURRENT_MS = 6000;
const CHECK_MS = 250;
const LOOPBACK = /^(localhost|127\.[\d.]+|\[::1\])(:\d+)?$/;

/** @type {number | null} */
let lastResponse_ms = null;
let failure = "";
/** @type {Map<number, string>} The last known address of each other node. */
const addresses = new Map();

/** @param {Cluster["other_nodes"]} otherNodes */
export function noteResponse(otherNodes) {
    lastResponse_ms = Date.now();
    failure = "";
    if (otherNodes.length > 0) addresses.clear();
    for (const { node_id, address } of otherNodes) addresses.set(node_id, address);
    check();
}

/** @param {string} message */
export function noteFailure(message) {
    failure = message;
    check();
}

/** A node that listens only on its own machine cannot be reached from another one. */
function links() {
    const reachable = [...addresses].filter(([, address]) => address !== location.host && (LOOPBACK.test(location.host) || !LOOPBACK.test(address)));
    return reachable.map(([node_id, address]) => element("a", { href: `${location.protocol}//${address}/${location.hash}` }, `Open node ${node_id}`));
}

/** Why the page is stale, and what to do. Empty if it is current. */
function notice() {
    if (lastResponse_ms === null) return failure && !isWaitingForToken() ? [`${failure} Retrying.`] : [];
    const since = `This page is stale: its last update was at ${clock(lastResponse_ms)}.`;
    if (isWaitingForToken()) return [`${since} It needs a valid access token.`];
    if (!failure && Date.now() - lastResponse_ms < CURRENT_MS) return [];
    return [`${since} ${failure || "The server has not responded yet."} Retrying.`, ...links()];
}

function check() {
    const content = notice();
    render(byId("connection"), content);
    byId("content").classList.toggle("stale", content.length > 0);
    if (content.length > 0) withdrawVerdict();
}

setInterval(check, CHECK_MS);
document.addEventListener("visibilitychange", check);
