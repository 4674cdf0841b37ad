// Numbers, sizes, durations and times as text.

const grouped = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const three = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

/** @param {number | bigint} value */
export const number = (value) => grouped.format(value);

/**
 * @param {number} value
 * @param {string} noun
 */
export const plural = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

/**
 * At most three digits, for values that only need a size.
 * @param {number} value
 */
export const rounded = (value) => (value >= 1000 ? grouped : three).format(value);

/** @param {number} value */
export function bytes(value) {
    const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let unit = 0;
    for (; value >= 1024 && unit < units.length - 1; unit++) value /= 1024;
    return `${rounded(value)} ${units[unit]}`;
}

const SECOND = { name: "s", ms: 1000 };
const TIME_UNITS = [{ name: "d", ms: 86_400_000 }, { name: "h", ms: 3_600_000 }, { name: "min", ms: 60_000 }, SECOND];

/**
 * A duration, rounded down to its largest unit.
 * @param {number} ms
 */
export function duration(ms) {
    const unit = TIME_UNITS.find((candidate) => ms >= candidate.ms);
    return unit ? `${Math.floor(ms / unit.ms)} ${unit.name}` : `${rounded(ms)} ms`;
}

/**
 * A duration in the largest unit that divides it, for settings.
 * @param {number} seconds
 */
export function exactDuration(seconds) {
    const ms = seconds * SECOND.ms;
    const unit = TIME_UNITS.find((candidate) => ms % candidate.ms === 0) ?? SECOND;
    return `${number(ms / unit.ms)} ${unit.name}`;
}

let clockAhead_ms = 0;

/**
 * Sets the clock for ages to that of the server, from which this computer's clock may differ.
 * @param {number} now_ms
 */
export function setServerTime(now_ms) {
    clockAhead_ms = now_ms - Date.now();
}

/** @param {number} since_ms */
export const age = (since_ms) => duration(Math.max(Date.now() + clockAhead_ms - since_ms, 0));

/** @param {number} value */
const two = (value) => String(value).padStart(2, "0");

/**
 * The time of day in the reader's time zone.
 * @param {number} ms
 */
export function clock(ms) {
    const time = new Date(ms);
    return [time.getHours(), time.getMinutes(), time.getSeconds()].map(two).join(":");
}

/**
 * Date and time in the reader's time zone.
 * @param {number} ms
 */
export function dateTime(ms) {
    const time = new Date(ms);
    if (Number.isNaN(time.getTime())) return `${number(ms)} ms after 1970`;
    return `${[time.getFullYear(), two(time.getMonth() + 1), two(time.getDate())].join("-")} ${clock(ms)}`;
}
