// Line charts of the last minutes. All charts show the values of the moment that the pointer is at.

/** @import { Series } from "./responses.d.ts" */

import { element, setText } from "./dom.js";
import { clock, duration } from "./format.js";

export const SAMPLES = 300;
const HEIGHT = 100;
const SVG = "http://www.w3.org/2000/svg";

/** @type {Chart[]} */
const charts = [];
/** @type {number | null} The sample that the pointer is at. */
let pointed = null;

/**
 * Axes end at a round number: 1, 2 or 5 times a power of ten.
 * @param {number} value
 */
export function roundMax(value) {
    const power = 10 ** Math.floor(Math.log10(value));
    return [1, 2, 5].map((factor) => factor * power).find((round) => round >= value) ?? 10 * power;
}

/**
 * Axes of bytes end at a power of two.
 * @param {number} value
 */
export const roundBytesMax = (value) => 2 ** Math.ceil(Math.log2(value));

export class Chart {
    end_ms = 0;
    interval_ms = 0;

    /**
     * @param {string} title
     * @param {string[]} lines The names of the lines.
     * @param {(value: number) => string} format
     * @param {(value: number) => number} axisMax Rounds the end of the axis.
     */
    constructor(title, lines, format, axisMax) {
        this.format = format;
        this.axisMax = axisMax;
        /** @type {Series[]} */
        this.values = lines.map(() => []);
        this.paths = lines.map((_, at) => svg("path", { class: `line-${at + 1}` }));
        this.pointer = svg("line", { y1: 0, y2: HEIGHT, class: "pointer" });
        this.readings = lines.map((name, at) => {
            const reading = element("span", { class: `reading-${at + 1}` });
            return { name, reading };
        });
        this.max = element("span", { class: "axis-max" });
        this.from = element("span");
        this.time = element("span");

        const plot = svg("svg", { viewBox: `0 0 ${SAMPLES} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" });
        const half = svg("line", { x2: SAMPLES, y1: HEIGHT / 2, y2: HEIGHT / 2, class: "grid" });
        plot.append(half, ...this.paths, this.pointer);
        plot.addEventListener("pointermove", (event) => {
            const { left, width } = plot.getBoundingClientRect();
            pointAt(Math.floor(((event.clientX - left) / width) * SAMPLES));
        });
        plot.addEventListener("pointerleave", () => pointAt(null));

        const caption = element("figcaption", {}, element("strong", {}, title));
        caption.append(...this.readings.map(({ reading }) => reading));
        const axis = element("div", { class: "axis" }, this.from, this.time, element("span", {}, "now"));
        this.figure = element("figure", { class: "chart panel" }, caption, element("div", { class: "plot" }, plot, this.max), axis);
        charts.push(this);
    }

    /**
     * @param {Series[]} values The samples of each line.
     * @param {number} end_ms The time of the newest sample.
     * @param {number} interval_ms
     */
    update(values, end_ms, interval_ms) {
        // The newest value is always at the right edge, also when a new server has few samples.
        this.values = values.map((list) => [...Array(SAMPLES).fill(null), ...list].slice(-SAMPLES));
        this.end_ms = end_ms;
        this.interval_ms = interval_ms;
        const highest = Math.max(...this.values.flat().map((value) => value ?? 0));
        const max = highest > 0 ? this.axisMax(highest) : 1;
        this.paths.forEach((path, at) => path.setAttribute("d", outline(this.values[at], max)));
        setText(this.max, highest > 0 ? this.format(max) : "");
        setText(this.from, `${duration(SAMPLES * interval_ms)} ago`);
        this.read();
    }

    /** Writes the values at the pointer, or the newest ones. */
    read() {
        const isPointed = pointed !== null;
        const at = pointed ?? SAMPLES - 1;
        this.readings.forEach(({ name, reading }, line) => {
            const value = this.values[line][at] ?? null;
            setText(reading, `${name} ${value === null ? "–" : this.format(value)}`.trim());
        });
        this.pointer.setAttribute("x1", String(at + 0.5));
        this.pointer.setAttribute("x2", String(at + 0.5));
        this.pointer.classList.toggle("shown", isPointed);
        setText(this.time, isPointed ? clock(this.end_ms - (SAMPLES - 1 - at) * this.interval_ms) : "");
    }
}

/** @param {number | null} sample */
function pointAt(sample) {
    pointed = sample === null ? null : Math.min(Math.max(sample, 0), SAMPLES - 1);
    charts.forEach((chart) => chart.read());
}

/**
 * A path through the values, with a gap for each `null`. A value between two gaps becomes a dot.
 * @param {Series} values
 * @param {number} max
 */
function outline(values, max) {
    let path = "";
    values.forEach((value, at) => {
        if (value === null) return;
        const point = `${at + 0.5} ${(HEIGHT * (1 - value / max)).toFixed(2)}`;
        const continues = at > 0 && values[at - 1] !== null;
        path += continues ? `L${point}` : `M${point}h0`;
    });
    return path;
}

/**
 * @template {keyof SVGElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Record<string, string | number>} attributes
 */
function svg(tag, attributes) {
    const made = document.createElementNS(SVG, tag);
    for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, String(value));
    return made;
}
