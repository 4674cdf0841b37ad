// Opens inbox.html of cli/docs/use/browsers.md in headless Chromium, revokes its token, and checks that it continues. APP_TOKEN is the issuer.
// CHROMIUM is the path of the browser, otherwise `chromium-headless-shell` is looked up on PATH.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";

import { chromium } from "playwright-core";

/** @param {string} method @param {string} path */
async function request(method, path) {
  const headers = { authorization: `Bearer ${process.env.APP_TOKEN}` };
  const response = await fetch(`http://127.0.0.1:7480/v1/${path}`, { method, headers });
  assert(response.ok, `${path}: ${response.status}`);
  return response;
}

const executablePath =
  process.env.CHROMIUM ?? execFileSync("sh", ["-c", "command -v chromium-headless-shell"], { encoding: "utf8" }).trim();
const browser = await chromium.launch({ executablePath, args: ["--disable-quic"] });
const page = await browser.newPage();
page.setDefaultTimeout(120_000);
await page.goto("http://127.0.0.1:8000/");
await page.getByText("hello").waitFor();

const { access_tokens: tokens } = await (await request("GET", "access-tokens")).json();
for (const { id } of tokens) await request("DELETE", `access-tokens/${id}`);
execFileSync("cairnlog", ["append", "--stream", "inbox/ada"], { input: " <b>again</b>\n" });
await page.getByText("again").waitFor();
assert.equal((await page.innerText("body")).trim(), "hello <b>again</b>");
await browser.close();
