// Turns the server's preview of a change to a topic or a stream into a plan for the dialog.

/** @import { Plan } from "./change.js" */
/** @import { ChangePreview, Removal } from "./responses.d.ts" */

import { sentence } from "./api.js";
import { element } from "./dom.js";
import { bytes, number, plural } from "./format.js";
import { plainText } from "./text.js";

/**
 * @param {ChangePreview} preview
 * @param {Plan["effect"]} effect
 * @param {Plan["apply"]} apply
 * @returns {Plan}
 */
export function planOf({ removal, ...facts }, effect, apply) {
    const warnings = facts.warnings.map((text) => element("p", { class: "warn" }, sentence(plainText(text))));
    return { effect: [...effect, ...warnings], facts, figures: removal.records + removal.uncounted_records, apply };
}

/**
 * The count in the words of `--dry-run`.
 * @param {Removal} removal
 */
export function describeRemoval({ records, records_before, uncounted_records, is_estimate, bytes: removed_bytes }) {
    const records_max = records + uncounted_records;
    const count = `${is_estimate ? "about " : ""}${number(records)}${uncounted_records > 0 ? `, and at most ${number(records_max)},` : ""}`;
    const size = removed_bytes > 0 ? ` (about ${bytes(removed_bytes)})` : "";
    return element("p", { class: records_max > 0 && "bad" }, `This deletes ${count} of ${plural(records_before, "record")}${size} now.`);
}

/**
 * @param {ChangePreview} preview
 * @param {string} subject What goes, such as "the stream".
 * @param {() => Promise<unknown>} remove
 */
export function planDeletion(preview, subject, remove) {
    const { removal, groups } = preview;
    const readers = groups.length > 0 ? `These groups read it, and lose their offsets: ${plainText(groups.join(", "))}.` : "No group reads it.";
    const effect = [element("p", { class: "bad" }, `This deletes ${subject} with ${removal.is_estimate ? "up to " : ""}${plural(removal.records, "record")}.`), element("p", {}, readers)];
    return planOf(preview, effect, async () => void (await remove()));
}
