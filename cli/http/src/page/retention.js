// The limits of retention: as text, and as fields of the dialog for changes.

/** @import { ChangePreview } from "./responses.d.ts" */

import { labeled } from "./change.js";
import { element } from "./dom.js";
import { bytes, exactDuration } from "./format.js";
import { describeRemoval } from "./preview.js";

/**
 * @typedef {object} Kind
 * @property {"age" | "size"} name Its field in a preview.
 * @property {string} label
 * @property {string[]} examples
 * @property {Record<string, number>} units By their spellings, which are those of the command line in `cli/src/args/units.rs`.
 * @property {(limit: number) => string} format
 */

/** @type {Kind} */
export const AGE = {
    name: "age",
    label: "Retention by age",
    examples: ["7d", "2h30m"],
    units: {
        ms: 0.001,
        "s sec secs second seconds": 1,
        "m min mins minute minutes": 60,
        "h hr hrs hour hours": 3600,
        "d day days": 86_400,
        "w week weeks": 7 * 86_400,
        "y year years": 365 * 86_400,
    },
    format: exactDuration,
};
/** @type {Kind} */
export const SIZE = {
    name: "size",
    label: "Retention by size, for each partition",
    examples: ["10 GiB", "500 MB"],
    units: {
        B: 1,
        "kB KB kb": 1e3,
        "MB mb": 1e6,
        "GB gb": 1e9,
        "TB tb": 1e12,
        "KiB kib Ki K k": 2 ** 10,
        "MiB mib Mi M m": 2 ** 20,
        "GiB gib Gi G g": 2 ** 30,
        "TiB tib Ti T t": 2 ** 40,
    },
    format: bytes,
};
const NO_LIMIT = ["unlimited", "none", "infinite", "forever", "never", "-1"];

/**
 * @param {Kind} kind
 * @param {number | null} limit
 */
export const limitText = (kind, limit) => (limit === null ? "unlimited" : kind.format(limit));

/**
 * @param {Kind} kind
 * @param {(number | null)[]} limits Those of several partitions.
 */
const limitsText = (kind, limits) => [...new Set(limits)].map((limit) => limitText(kind, limit)).join(" or ");

/**
 * The limit that applies to a stream: the lower of its own and its log's.
 * @param {number | null | undefined} own
 * @param {number | null} ofLog
 */
export function effectiveLimit(own, ofLog) {
    const limit = Math.min(own ?? Infinity, ofLog ?? Infinity);
    return limit === Infinity ? null : limit;
}

/**
 * `NaN` if the text is not valid. Only a duration can have several parts.
 * @param {Kind} kind
 * @param {string} text
 */
function parseLimit(kind, text) {
    const parts = [...text.matchAll(/(\d+) *([a-z]+) */giy)];
    if (parts.map(([part]) => part).join("") !== text || (kind === SIZE && parts.length > 1)) return NaN;
    /** @param {string} unit */
    const factorOf = (unit) => Object.entries(kind.units).find(([names]) => names.split(" ").includes(unit))?.[1] ?? NaN;
    return parts.reduce((sum, [, count, unit]) => sum + Number(count) * factorOf(unit), 0);
}

export class LimitField {
    #input = element("input", { placeholder: "unchanged", autocapitalize: "off", spellcheck: "false" });

    /**
     * @param {Kind} kind
     * @param {(number | null)[]} limits The limit that applies to each stream.
     */
    constructor(kind, limits) {
        this.kind = kind;
        this.examples = `${kind.examples.map((text) => `“${text}”`).join(", ")} or “unlimited”`;
        const hint = element("small", {}, `Now ${limitsText(kind, limits)}. For example ${this.examples}.`);
        this.element = element("div", {}, labeled(kind.label, this.#input), hint);
    }

    /** The new limit: `null` for none, and `undefined` if it stays. */
    value() {
        const text = this.#input.value.trim();
        if (text === "") return undefined;
        if (NO_LIMIT.includes(text.toLowerCase())) return null;
        const limit = parseLimit(this.kind, text);
        if (limit > 0 && Number.isSafeInteger(limit)) return limit;
        throw new Error(`${this.kind.label}: enter a whole number above 0 with a unit, for example ${this.examples}.`);
    }
}

/**
 * The fields that have a new limit. Throws if there is none.
 * @param {LimitField[]} fields
 */
export function filledFields(fields) {
    const filled = fields.filter((field) => field.value() !== undefined);
    if (filled.length === 0) throw new Error("Enter a new limit.");
    return filled;
}

/**
 * Describes the limits that will apply, which can differ from the entered ones, and what they delete.
 * @param {LimitField[]} fields
 * @param {ChangePreview} preview
 */
export function describeLimits(fields, preview) {
    const lines = fields.map((field) => {
        const { kind } = field;
        const limits = preview[kind.name];
        const [before, after] = [limitsText(kind, limits.before), limitsText(kind, limits.after)];
        const isOverruled = limits.after.some((limit) => limit !== null && limit !== field.value());
        const text = before === after ? `stays ${after}` : `from ${before} to ${after}`;
        return element("p", {}, `${kind.label}: ${text}.`, isOverruled && " The log's retention takes precedence.");
    });
    return [...lines, describeRemoval(preview.removal)];
}
