// Headless Chromium and helpers for the tests of the web UI. Run a test in a directory with `playwright-core` from npm:
//
// SERVER_URL=http://127.0.0.1:7480 node page.test.mjs
//
// TOKEN is an access token with all permissions, if the server requires one. CHROMIUM is the path of the browser, otherwise
// `chromium-headless-shell` is looked up on PATH. SCREENSHOTS is a directory for pictures.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createRequire } from "node:module";
import { setTimeout } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";

const { chromium } = createRequire(`${process.cwd()}/`)("playwright-core");
export const { SERVER_URL, TOKEN } = process.env;
assert(SERVER_URL, "SERVER_URL is the address of a running server");
const CHROMIUM =
    process.env.CHROMIUM ?? execFileSync("sh", ["-c", "command -v chromium-headless-shell"], { encoding: "utf8" }).trim();
const NARROW = { width: 360, height: 740 };
const WIDE = { width: 1400, height: 900 };
/** A busy machine may pause the browser. */
const TIMEOUT_MS = 60_000;
export const MARKUP = '<img src=x onerror="window.hit=1"><script>window.hit=1</script>';

export const browser = await chromium.launch({ executablePath: CHROMIUM, args: ["--disable-quic"] });
export const page = await browser.newPage({ viewport: WIDE });
page.setDefaultTimeout(TIMEOUT_MS);
const errors = [];
const foreign = [];
page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
page.on("pageerror", (error) => errors.push(error.stack || error.message));
page.on("request", (request) => new URL(request.url()).origin !== new URL(SERVER_URL).origin && foreign.push(request.url()));

/**
 * @param {string} path
 * @param {RequestInit} options
 */
async function call(path, options) {
    const headers = TOKEN ? { ...options.headers, authorization: `Bearer ${TOKEN}` } : options.headers;
    const response = await fetch(new URL(path, SERVER_URL), { ...options, headers });
    assert(response.ok, `${options.method} ${path}: ${response.status} ${await response.text()}`);
}

/**
 * Sends a request of the Durable Streams protocol.
 * @param {string} method
 * @param {string} name
 * @param {string} type
 * @param {string | Uint8Array} [body]
 */
export function send(method, name, type, body) {
    const path = name.split("/").map(encodeURIComponent).join("/");
    return call(`v1/stream/${path}`, { method, headers: { "content-type": type }, body });
}

/**
 * Sends a request to a JSON route.
 * @param {string} path
 * @param {unknown} body
 * @param {Record<string, string>} [headers]
 */
export const post = (path, body, headers) => call(`v1/${path}`, { method: "POST", headers, body: JSON.stringify(body) });

/** @param {string} name */
export const button = (name) => page.getByRole("button", { name, exact: true });

/** @param {string} token */
export async function enterToken(token) {
    await page.getByLabel("Access token").fill(token);
    await button("Use token").click();
}

/**
 * Runs the program in the variable CAIRNLOG, and returns its output.
 * @param {string[]} words
 */
export const cairnlog = (...words) => execFileSync(process.env.CAIRNLOG, words, { encoding: "utf8", stdio: "pipe" });

/** @param {string} fragment */
export const open = (fragment) => page.goto(`${new URL(SERVER_URL)}#${fragment}`);

/** @param {string} name */
export const openStream = (name) => open(`stream=${encodeURIComponent(name)}`);

/**
 * Locates a detail or a setting of the shown stream.
 * @param {string} name
 * @param {string} value
 */
export const fact = (name, value) => page.locator(`#stream-details dt:text-is("${name}") + dd:text-is("${value}")`);

/**
 * Waits until the elements that `selector` matches have exactly these texts.
 * @param {string} selector
 * @param {string[]} expected
 */
export async function waitForTexts(selector, expected) {
    const deadline = Date.now() + TIMEOUT_MS;
    const texts = () => page.locator(selector).allTextContents();
    while (!isDeepStrictEqual(await texts(), expected)) {
        if (Date.now() > deadline) return assert.deepEqual(await texts(), expected);
        await setTimeout(50);
    }
}

/**
 * @param {string} name
 * @param {() => unknown} task
 */
export async function step(name, task) {
    try {
        await task();
        console.log(`ok: ${name}`);
    } catch (error) {
        process.exitCode = 1;
        console.error(`failed: ${name}\n${error.message}`);
    }
}

/**
 * Checks what holds for every view, and closes the browser.
 * @param {string[]} fragments The views that must fit a narrow screen.
 * @param {RegExp} expectedErrors The failed requests that the test has provoked.
 */
export async function finish(fragments, expectedErrors) {
    await step("nothing is wider than a narrow screen", async () => {
        await page.setViewportSize(NARROW);
        for (const fragment of fragments) {
            await open(fragment);
            await page.locator("main > section:visible :is(tbody th, #records li):visible").first().waitFor();
            const width = await page.evaluate(() => document.documentElement.scrollWidth);
            assert(width <= NARROW.width, `#${fragment} is ${width} pixels wide`);
        }
    });
    await step("the browser reports no error", () => assert.deepEqual(errors.filter((error) => !expectedErrors.test(error)), []));
    await step("every request goes to the server", () => assert.deepEqual(foreign, []));
    if (process.env.SCREENSHOTS) await takeScreenshots(process.env.SCREENSHOTS);
    await browser.close();
}

/** @param {string} directory */
async function takeScreenshots(directory) {
    for (const viewport of [NARROW, WIDE]) {
        for (const colorScheme of ["light", "dark"]) {
            await page.setViewportSize(viewport);
            await page.emulateMedia({ colorScheme });
            await page.screenshot({ path: `${directory}/page-${viewport.width}-${colorScheme}.png` });
        }
    }
}
