// The clients of all nodes, noisiest first.

/** @import { Client, ClientList } from "./responses.d.ts" */

import { element, numberCell, optionalCell, rowHead } from "./dom.js";
import { bytes, duration, number, plural, rounded } from "./format.js";
import { listView, nameElement } from "./report.js";
import { Table } from "./table.js";

const table = new Table("client-rows", (/** @type {Client} */ client) => [
    rowHead(nameElement(client.client_id || "–"), element("small", { class: "narrow" }, client.address)),
    optionalCell(nameElement(client.token ?? "–")),
    optionalCell(client.address),
    optionalCell(client.frontend),
    numberCell(number(client.node_id), "optional"),
    numberCell(number(client.connections), "optional"),
    numberCell(rounded(client.requests_per_second)),
    numberCell(element("span", { class: client.errors_per_second > 0 && "bad" }, rounded(client.errors_per_second)), "optional"),
    numberCell(bytes(Math.round(client.received_bytes_per_second))),
    numberCell(bytes(Math.round(client.sent_bytes_per_second)), "optional"),
    numberCell(duration(client.idle_ms), "optional"),
]);

export const clientsView = listView("clients", (/** @type {ClientList} */ { clients, omitted, missing }, matches) => {
    const rows = clients.filter(({ client_id, token, address }) => [client_id, token ?? "", address].some(matches));
    table.show(rows, "No client has this text in its ID, token or address.");
    const left = omitted > 0 ? [plural(omitted, "quieter client"), ...missing] : missing;
    return [left.length > 0 && `Left out: ${left.join("; ")}`];
});
