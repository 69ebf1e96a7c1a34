// An operator's work on a cluster with realistic data: an incident, every screen with axe, a phone, and the keyboard.

import assert from "node:assert/strict";
import { PHONE, pageTest } from "./browser.js";
import { eventually } from "./cluster.js";
import { configMap, padded } from "./keys.js";

const CONFIG = "/shop/config/checkout";

function checkout(timeout_ms, providers) {
  return JSON.stringify({ currency: "EUR", timeout_ms, retries: 3, providers, fraud_check: { enabled: true, threshold: 0.85 } });
}

/** Writes the data of a web shop. The user bob then deletes all routes, and other writes follow. */
async function createShop(cluster) {
  await cluster.addUser("alice", "developers", { "/shop/config/": "READWRITE", "/shop/routes/": "READ" });
  await cluster.addUser("bob", "operators", { "/shop/": "READWRITE" });
  await cluster.addUser("deploy", "pipeline", { "/shop/config/": "READWRITE", "/shop/services/": "WRITE" });
  await cluster.fill(600, (index) => [`/shop/sessions/${padded(index)}`, "s".repeat(900)]);
  await cluster.fill(300, (index) => [`/shop/products/${padded(index)}`, `{"name":"Product ${index}","text":"${"t".repeat(300)}"}`]);
  await cluster.fill(240, (index) => [`/shop/routes/${padded(index)}`, `{"backend":"10.0.3.${index}:8080"}`]);
  await cluster.put(CONFIG, checkout(2000, ["card"]), { user: "deploy" });
  await cluster.put("/shop/config/logging", "# Reloaded every minute.\nlevel: info\nsample: 0.25\noutputs:\n  - stderr\n", { user: "deploy" });
  await cluster.put("/shop/config/map", configMap("shop"), { user: "deploy" });
  await cluster.put(CONFIG, checkout(2000, ["card", "invoice"]), { user: "alice" });
  await cluster.deletePrefix("/shop/routes/", { user: "bob" });
  for (const [name, TTL] of Object.entries({ cart: 900, payment: 1800, search: 7200 })) {
    const { ID } = await cluster.call("lease/grant", { TTL });
    await cluster.put(`/shop/services/${name}`, "10.0.2.7:8080", { user: "deploy", lease: ID });
  }
  for (let order = 1; order <= 12; order++) await cluster.put("/shop/orders/last", String(order), { user: "bob" });
  await cluster.put(CONFIG, checkout(3500, ["card", "invoice"]), { user: "alice" });
}

export function operatorTests(target) {
  let shop;
  const test = (name, steps) => pageTest(target, name, async (tab, cluster) => {
    await (shop ??= createShop(cluster));
    await steps(tab, cluster);
  });
  test("every screen passes axe in both themes", everyScreen);
  test("an operator finds who deleted a prefix, restores it, sees what fills the store and which member lags", incident);
  test("a phone shows one pane at a time", phone);
  test("the keyboard alone finds, edits and restores a key", keyboard);
}

/** Uses only what the page shows: no URL is typed. */
async function incident(tab, cluster) {
  await tab.link("Changes").click();
  await tab.button("Bulk deletions").click();
  const deletion = tab.page.locator(".feed > *").filter({ hasText: "240 keys in /shop/routes/" });
  await tab.sees(/Deleted 240 keys in \/shop\/routes\/ bob 127.0.0.1/, deletion);
  await deletion.getByRole("button", { name: "Undo" }).click();
  await tab.sees(/Changed by bob 127.0.0.1 on .* 240 keys to create/);
  await tab.button("Restore 240 keys").click();
  await tab.sees("Restored 240 keys");
  assert.equal(await cluster.count("/shop/routes/"), 240);
  assert.equal(await cluster.text("/shop/routes/0239"), '{"backend":"10.0.3.239:8080"}');

  await tab.button("All").click();
  await tab.sees(/Created 1\d\d keys in \/shop\/routes\/.* Deleted 240/);
  await tab.enter("Author", "alice");
  await eventually(async () => assert.equal(await tab.page.locator(".feed > *").count(), 2));

  await tab.link("Usage").click();
  await tab.sees(/Writes sessions\/ 8\d % 5\d\d kB 600/);

  const slow = (await cluster.roles()).followers.at(-1);
  slow.relay.cut(true);
  try {
    for (let write = 0; write < 120; write++) await cluster.put("/shop/counter", String(write));
    await tab.link("Members").click();
    await tab.sees(/\d+ behind/, tab.row(slow.name));
    assert.equal(await tab.row(/\d behind/).count(), 1);
    await tab.inspect("lag");
  } finally {
    slow.relay.cut(false);
  }
  await cluster.ready();
}

async function everyScreen(tab) {
  const screens = {
    folder: ["keys", { prefix: "/shop/" }, "Recent changes Show deletions Updated"],
    value: ["keys", { prefix: "/shop/", key: CONFIG }, "fraud_check"],
    history: ["keys", { prefix: "/shop/", key: CONFIG, tab: "history" }, "unchanged lines"],
    search: ["keys", { prefix: "/shop/", key: "/shop/config/logging", search: "config" }, "3 matches"],
    usage: ["usage", { prefix: "/shop/" }, "sessions/"],
    leases: ["leases", {}, "3 leases"],
    users: ["users", {}, "Permissions of each role"],
    changes: ["changes", {}, "start of the history"],
  };
  for (const [name, [view, params, text]] of Object.entries(screens)) {
    await tab.open(view, params);
    await tab.sees(text);
    if (name === "changes") await tab.button(/Updated.*checkout/).first().click();
    await tab.inspect(name);
  }
  await tab.page.locator(".feed > *").filter({ hasText: "Deleted 240" }).getByRole("button", { name: "Undo" }).click();
  await tab.sees("240 keys to create");
  await tab.inspect("undo");

  await tab.open("keys", { prefix: "/shop/", key: CONFIG });
  await tab.button("Edit").click();
  await tab.field("Value").fill(checkout(5000, ["card"]));
  await tab.button("Indent").click();
  assert.match(await tab.field("Value").inputValue(), /\n {2}"timeout_ms": 5000,\n/);
  await tab.inspect("edit");
  await tab.button("Review change").click();
  await tab.inspect("review");
  await tab.button("Cancel").click();
  await tab.button("Cancel").click();
  for (const name of ["New key", "Go to key", "Keyboard shortcuts"]) {
    await tab.button(name).click();
    await tab.inspect(name.toLowerCase().replaceAll(" ", "-"));
    await tab.button("Close").click();
  }
}

async function phone(tab) {
  await tab.page.setViewportSize(PHONE);
  await tab.open("keys", { prefix: "/shop/config/" });
  await tab.sees("Updated");
  await tab.inspect("phone-folder");
  await tab.link("checkout").click();
  await tab.sees("fraud_check");
  assert.equal(await tab.link("logging").count(), 0);
  await tab.inspect("phone-value");
  await tab.link("Back to the list").click();
  await tab.link("logging").waitFor();
  const views = { Changes: "Updated", Usage: "Share", Leases: "3 leases", Members: "Leader", Users: "developers" };
  for (const [view, text] of Object.entries(views)) {
    await tab.link(view).click();
    await tab.sees(text);
    await tab.fitsWindow();
    await tab.screenshot(`phone-${view.toLowerCase()}`);
  }
}

async function keyboard(tab, cluster) {
  const tabTo = (name) => eventually(async () => {
    await tab.press("Tab");
    assert.equal(await tab.page.evaluate(() => document.activeElement.ariaLabel ?? document.activeElement.innerText), name);
  });
  await cluster.put("/keyboard/folder/a", "first");
  await cluster.put("/keyboard/folder/b", "second");
  await tab.press("o");
  await tab.page.keyboard.type("/keyb");
  await tab.sees("/keyboard/ 2");
  await tab.press("Enter");
  await tab.link("folder/ 2").waitFor();
  await tab.press("j", "ArrowRight");
  await tab.link("b").waitFor();
  await tab.press("j", "j", "Enter");
  await tab.sees("second");

  await tab.press("e", "Control+a");
  await tab.page.keyboard.type("typed");
  await tab.press("Control+Enter");
  await tab.sees("Review your change");
  await tabTo("Save");
  await tab.press("Enter");
  await tab.sees("Saved as revision");
  assert.equal(await cluster.text("/keyboard/folder/b"), "typed");

  // The history is rendered anew when the saved version arrives, which would take the focus.
  await tab.sees("Version 2");
  await tab.press("h");
  await tab.sees("Updated 5 B Current");
  await tabTo(await tab.button(/^Undo revision/).getAttribute("aria-label"));
  await tab.press("Enter");
  await tab.sees("1 key to overwrite");
  await tabTo("Restore 1 key");
  await tab.press("Enter");
  await tab.sees("Restored 1 key");
  assert.equal(await cluster.text("/keyboard/folder/b"), "second");

  await tab.press("?");
  await tab.sees("Next row");
  await tab.press("Escape", "t");
  assert.equal(await tab.page.evaluate(() => getComputedStyle(document.documentElement).colorScheme), "dark");
  await tab.press("4");
  await tab.sees("Granted for");
}
