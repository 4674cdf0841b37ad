// Runs a script in headless Chromium, in a page of a web server on localhost, and prints what the script logs to the console, and the text
// that it adds to the page. Run it in a folder with `playwright-core` from npm:
//
// node browser.mjs script.js
//
// CHROMIUM is the path of the browser, otherwise `chromium-headless-shell` is looked up on PATH.
// It ends with the script. If the script uses an EventSource, it ends after the end of the stream.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { setTimeout } from "node:timers/promises";

const { chromium } = createRequire(`${process.cwd()}/`)("playwright-core");
const executablePath =
    process.env.CHROMIUM ?? execFileSync("sh", ["-c", "command -v chromium-headless-shell"], { encoding: "utf8" }).trim();
const browser = await chromium.launch({ executablePath, args: ["--disable-quic"] });
const page = await browser.newPage({ ignoreHTTPSErrors: true });
page.on("console", (message) => message.type() === "log" && console.log(message.text()));
await page.addInitScript(() => {
    const [opened, Original] = [[], EventSource];
    window.streamEnd = new Promise((resolve) => {
        window.EventSource = class extends Original {
            constructor(...options) {
                super(...options);
                opened.push(this);
                this.addEventListener("control", ({ data }) => JSON.parse(data).streamClosed && resolve());
                this.addEventListener("message", ({ data }) => data === "[DONE]" && resolve());
            }
        };
    });
    const isText = (node) => node.parentNode === document.body && node instanceof Text;
    const logTexts = (changes) =>
        changes.flatMap((change) => [...change.addedNodes].filter(isText)).forEach((node) => console.log(node.data));
    new MutationObserver(logTexts).observe(document, { childList: true, subtree: true });
    window.isOver = () => opened.every((events) => events.readyState === Original.CLOSED);
});
const code = await readFile(process.argv[2], "utf8");
const server = createServer((_, answer) => answer.setHeader("content-type", "text/html").end("<title>a page</title>"));
await once(server.listen(0, "127.0.0.1"), "listening");
await page.goto(`http://localhost:${server.address().port}`);
await page.evaluate(`(async () => { ${code}\n })()`);
if (code.includes("EventSource")) {
    await page.evaluate("streamEnd");
    // Nothing may begin again.
    await setTimeout(1500);
    assert(await page.evaluate("isOver()"), "the script still reads a closed stream");
}
await browser.close();
server.close();
