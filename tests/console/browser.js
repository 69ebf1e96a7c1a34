// Opens the page in Chromium. A test fails if the page throws, violates its content security policy, or loads anything
// from another origin.

import assert from "node:assert/strict";
import { existsSync, mkdirSync } from "node:fs";
import { delimiter, join } from "node:path";
import { test } from "node:test";
import axe from "axe-core";
import { chromium } from "playwright-core";
import { TIMEOUT_MS, eventually } from "./cluster.js";

const DESKTOP = { width: 1280, height: 800 };
export const PHONE = { width: 375, height: 720 };

/** All tests use one page, because a new one starts several processes. */
let page;

async function launch() {
  const paths = process.env.PATH.split(delimiter).map((dir) => join(dir, "chromium"));
  const executablePath = paths.find(existsSync);
  assert(executablePath, "chromium is not in PATH; on Debian, run: apt-get install chromium");
  const args = ["--disable-gpu", "--disable-site-isolation-trials", "--no-proxy-server", "--host-resolver-rules=MAP *.test 127.0.0.1"];
  const browser = await chromium.launch({ executablePath, args });
  const context = await browser.newContext({ viewport: DESKTOP, reducedMotion: "reduce", permissions: ["clipboard-read"] });
  context.setDefaultTimeout(TIMEOUT_MS);
  return context.newPage();
}

export const closeBrowser = () => page?.context().browser().close();

/** A page, with the steps of a user as methods. Controls are found by their role and name, as a screen reader does. */
class Tab {
  constructor(page, url) {
    Object.assign(this, { page, base: url.split("#")[0], dialog: page.getByRole("dialog").last() });
  }

  open(view, params = {}) {
    return this.page.goto(`${this.base}#/${view}?${new URLSearchParams(params)}`);
  }

  /** While a dialog is open, only its content counts. */
  get scope() {
    return this.page.locator("dialog:modal, body:not(:has(dialog:modal))").last();
  }

  button(name) {
    return this.scope.getByRole("button", { name, exact: true });
  }

  link(name) {
    return this.scope.getByRole("link", { name, exact: true });
  }

  row(text) {
    return this.scope.getByRole("row").filter({ hasText: text });
  }

  field(name) {
    return this.scope.getByLabel(name, { exact: true }).and(this.page.locator("input, textarea"));
  }

  async enter(name, text) {
    await this.field(name).fill(text);
    await this.field(name).press("Enter");
  }

  async press(...keys) {
    for (const key of keys) await this.page.keyboard.press(key);
  }

  /** Waits until `scope` shows the text, which is a string or a pattern. Each run of white space counts as one space. */
  sees(text, scope = this.scope) {
    return eventually(async () => {
      const shown = (await scope.allInnerTexts()).join(" ").replace(/\s+/g, " ");
      assert(text.test?.(shown) ?? shown.includes(text), `expected ${text} in: ${shown.slice(0, 3000)}`);
    });
  }

  /** Checks the screen with axe in both themes, and that it fits the window. Saves it in SCREENSHOTS, if that is set. */
  async inspect(name) {
    await this.page.locator(".skeleton").first().waitFor({ state: "detached" });
    if (!(await this.page.evaluate(() => "axe" in window))) await this.page.evaluate(axe.source);
    for (const colorScheme of ["dark", "light"]) {
      await this.page.emulateMedia({ colorScheme });
      await this.screenshot(`${name}-${colorScheme}`);
      // The themes differ only in their colours.
      const rules = colorScheme === "dark" ? { runOnly: ["color-contrast"] } : { rules: { "target-size": { enabled: true } } };
      const { violations } = await this.page.evaluate((options) => axe.run(options), { ...rules, resultTypes: ["violations"] });
      const problems = violations.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html} ${node.failureSummary}`));
      assert.deepEqual(problems.slice(0, 5), [], `${name}, ${colorScheme}`);
    }
    await this.fitsWindow();
  }

  /** Only values and tables may scroll sideways. */
  async fitsWindow() {
    const tooWide = await this.page.locator("html, main, .pane, .tree-body, .dialog-body").evaluateAll((all) =>
      all.filter((element) => element.scrollWidth > element.clientWidth).map((element) => element.className || element.tagName));
    assert.deepEqual(tooWide, []);
  }

  async screenshot(name) {
    if (!process.env.SCREENSHOTS) return;
    mkdirSync(process.env.SCREENSHOTS, { recursive: true });
    await this.page.screenshot({ path: join(process.env.SCREENSHOTS, `${name}.png`) });
  }
}

/** Opens `url` with empty storage, and passes the tab to `steps`. */
export async function visit({ url }, steps) {
  page ??= await launch();
  const problems = [];
  const listeners = Object.entries({
    pageerror: (error) => problems.push(error.stack),
    console: (message) => /Content Security Policy/i.test(message.text()) && problems.push(message.text()),
    request: (request) => new URL(request.url()).origin === new URL(url).origin || problems.push(request.url()),
  });
  for (const [event, listener] of listeners) page.on(event, listener);
  const tab = new Tab(page, url);
  try {
    await page.goto(url);
    await steps(tab);
  } catch (error) {
    await tab.screenshot(`failure-${Date.now()}`);
    throw error;
  } finally {
    for (const [event, listener] of listeners) page.off(event, listener);
    await page.evaluate(() => localStorage.clear());
    await page.goto("about:blank");
    await page.setViewportSize(DESKTOP);
  }
  assert.deepEqual(problems, []);
}

/** Runs `script` in a page at `url`, and returns its result. All names in `.test` resolve to this machine. */
export async function runAt(url, script, argument) {
  page ??= await launch();
  try {
    await page.goto(url);
    return await page.evaluate(script, argument);
  } finally {
    await page.goto("about:blank");
  }
}

/** Declares a test that visits the page of a target. `steps` receives the tab and the cluster. */
export function pageTest(target, name, steps) {
  test(`${target.name}: ${name}`, async () => {
    const started = await target.start();
    await visit(started, async (tab) => {
      await tab.page.getByRole("navigation", { name: "Views" }).waitFor();
      await steps(tab, started.cluster);
    });
  });
}
