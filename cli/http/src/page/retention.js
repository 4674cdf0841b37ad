// The limits of retention: as text, and as fields of the dialog for changes.

import { labeled } from "./change.js";
import { element } from "./dom.js";
import { bytes, exactDuration } from "./format.js";

/** @typedef {{ label: string, example: string, units: Record<string, number>, format: (limit: number) => string }} Kind */

/** @type {Kind} */
export const AGE = { label: "Retention by age", example: "7 d", units: { s: 1, min: 60, h: 3600, d: 86_400 }, format: exactDuration };
/** @type {Kind} */
export const SIZE = {
    label: "Retention by size, for each partition",
    example: "10 GiB",
    units: { B: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 },
    format: bytes,
};

/**
 * @param {Kind} kind
 * @param {number | null} limit
 */
export const limitText = (kind, limit) => (limit === null ? "unlimited" : kind.format(limit));

export class LimitField {
    #input = element("input", { placeholder: "unchanged", autocapitalize: "off", spellcheck: "false" });

    /**
     * @param {Kind} kind
     * @param {(number | null)[]} limits The present limit of each stream.
     */
    constructor(kind, limits) {
        this.kind = kind;
        this.limits = [...new Set(limits)];
        this.present = this.limits.map((limit) => limitText(kind, limit)).join(" or ");
        const hint = element("small", {}, `Now ${this.present}. For example “${kind.example}” or “unlimited”.`);
        this.element = element("div", {}, labeled(kind.label, this.#input), hint);
    }

    /** The new limit: `null` for none, and `undefined` if it stays. */
    value() {
        const text = this.#input.value.trim().toLowerCase();
        if (text === "") return undefined;
        if (text === "unlimited") return null;
        const { label, units } = this.kind;
        const [, count, unit] = /^(\d+) *([a-z]+)$/.exec(text) ?? [];
        const limit = Number(count) * (Object.entries(units).find(([name]) => name.toLowerCase() === unit)?.[1] ?? 0);
        if (limit > 0 && Number.isSafeInteger(limit)) return limit;
        throw new Error(`${label}: enter a whole number above 0 with a unit (${Object.keys(units).join(", ")}), or “unlimited”.`);
    }
}

/**
 * Describes what the fields change. Throws if that is nothing.
 * @param {LimitField[]} fields
 */
export function describeLimits(fields) {
    const lines = fields.flatMap((field) => {
        const value = field.value();
        if (value === undefined) return [];
        const isLower = value !== null && field.limits.some((limit) => limit === null || value < limit);
        const warning = isLower && element("strong", { class: "bad" }, " Records beyond the new limit will be deleted.");
        return element("p", {}, `${field.kind.label}: from ${field.present} to ${limitText(field.kind, value)}.`, warning);
    });
    if (lines.length === 0) throw new Error("Enter a new limit.");
    return lines;
}
