// The dialog that turns compaction by key on or off for a stream.

/** @import { StreamDetails } from "./responses.d.ts" */

import { change } from "./api.js";
import { labeled, openChange } from "./change.js";
import { element } from "./dom.js";
import { exactDuration } from "./format.js";
import { planOf } from "./preview.js";

const DEFAULTS = { lag_seconds: 3600, tombstone_seconds: 86_400 };

/** @param {number} seconds */
const secondsInput = (seconds) => element("input", { inputmode: "numeric", pattern: "[0-9]{1,12}", required: true, value: String(seconds) });

/**
 * @param {string} name
 * @param {StreamDetails["keys"]} present
 * @param {() => void} onDone
 */
export function openKeys(name, present, onDone) {
    const kept = element("select", {}, new Option("All records", "all"), new Option("The last record of each key", "last"));
    kept.value = present ? "last" : "all";
    const lag = secondsInput((present ?? DEFAULTS).lag_seconds);
    const tombstones = secondsInput((present ?? DEFAULTS).tombstone_seconds);
    function enableTimes() {
        for (const input of [lag, tombstones]) input.disabled = kept.value === "all";
    }
    kept.addEventListener("input", enableTimes);
    enableTimes();

    async function plan() {
        const times = kept.value === "all" ? null : { lag_secs: Number(lag.value), tombstone_secs: Number(tombstones.value) };
        if (!times && !present) throw new Error("The stream already keeps all records.");
        const apply = async () => void (await change("PATCH", `v1/streams/${encodeURIComponent(name)}`, { keep_last_per_key: times }));
        if (!times) return { effect: ["No more records will be deleted by key. Deleted ones do not come back."], apply };
        const warning = `A record will be deleted once a later one with its key is ${exactDuration(times.lag_secs)} old.`;
        const rest = `Tombstones then stay for ${exactDuration(times.tombstone_secs)}.`;
        const preview = await change("POST", "page/api/preview-stream", { stream: name, change: "keep_last_per_key" });
        return planOf(preview, [element("p", { class: "bad" }, warning), rest], apply);
    }
    const fields = [labeled("Records to keep", kept), labeled("Key lag, in seconds", lag), labeled("Tombstones stay, in seconds", tombstones)];
    openChange({ title: `Change compaction by key of ${name}`, fields, plan, onDone });
}
