// Checks how the web UI shows one row of the table of failures in `clients/verdict.rs`:
//
// LEVEL is the level of the verdict, CAUSE the kind of its only cause or empty, and BACKUP the state of the backup or `none`.

import assert from "node:assert/strict";

import { finish, open, page, step, waitForTexts } from "./page-browser.mjs";

const { LEVEL, CAUSE, BACKUP, SCREENSHOTS } = process.env;
const NAMES = { ok: "Healthy", attention: "Needs attention", at_risk: "At risk", down: "Down" };

/** @param {string} view */
async function takeScreenshot(view) {
    if (SCREENSHOTS) await page.screenshot({ path: `${SCREENSHOTS}/${view}-${LEVEL}-${CAUSE}-${BACKUP}.png`, fullPage: true });
}

await step("the cluster view has the level, and the cause once with its command", async () => {
    await open("");
    await waitForTexts("#health", [NAMES[LEVEL]]);
    await waitForTexts("#problems .badge", CAUSE ? [NAMES[LEVEL]] : []);
    if (CAUSE) await page.locator(`#problems [data-kind="${CAUSE}"] small`, { hasText: /^Next.*: \w+ / }).waitFor();
    await waitForTexts('#facts a[href="#backup"]', [BACKUP]);
    // Nobody appends without a quorum, so the backup does not fall behind.
    if (LEVEL === "down") await page.getByText("up to date", { exact: true }).waitFor();
    await takeScreenshot("cluster");
});
await step("the backup view has the state, and a period only if there is one", async () => {
    await page.locator('#facts a[href="#backup"]').click();
    await page.getByRole("heading", { name: "Backup", exact: true }).waitFor();
    await waitForTexts("#backup .badge", BACKUP === "none" ? [] : [BACKUP]);
    assert.equal(await page.locator('#backup dt:text-is("Restorable to")').count(), ["none", "broken"].includes(BACKUP) ? 0 : 1);
    await waitForTexts("#health", [NAMES[LEVEL]]);
    await takeScreenshot("backup");
});

await finish([""], /^$/);
