// Who may use the page: the token of `kv console`, read-only mode, and the roles of its user.

import assert from "node:assert/strict";
import { test } from "node:test";
import { pageTest, visit } from "./browser.js";
import { PASSWORD, kill } from "./cluster.js";

export function tokenTests(target) {
  pageTest(target, "an empty cluster explains each view", async (tab) => {
    await tab.sees("No keys yet");
    await tab.inspect("empty");
    for (const [view, text] of Object.entries({ Changes: "No changes", Usage: "No keys", Leases: "No leases", Users: "No users" })) {
      await tab.link(view).click();
      await tab.sees(text);
    }
    // The page's own requests have a latency, so an idle member is simulated.
    const json = { interval_ms: 10000, members: [{ name: "infra1", points: [{ time: Date.now(), requests: 0 }] }] };
    await tab.page.route("**/api/charts", (route) => route.fulfill({ json }));
    try {
      await tab.link("Members").click();
      await tab.sees(/Latency 99th.* No requests to measure/);
      await tab.screenshot("idle");
    } finally {
      await tab.page.unrouteAll({ behavior: "ignoreErrors" });
    }
  });

  test(`${target.name}: the page needs the token, writes only with --write, and reports that the console has ended`, async () => {
    const { cluster } = await target.start();
    const revision = await cluster.put("/readonly/a", "value");
    const server = await cluster.console();
    await visit({ url: server.url.split("#")[0] }, async (tab) => {
      await tab.sees("Open the link from your terminal");
      await tab.page.goto(server.url);
      await tab.sees("Read-only");
      await Promise.all([tab.page.waitForResponse((response) => response.status() === 401), tab.page.goto(`${tab.base}#token=wrong`)]);
      await tab.page.reload();
      await tab.open("keys", { prefix: "/readonly/", key: "/readonly/a", tab: "history" });
      await tab.button(`Undo revision ${revision}`).waitFor();
      assert.equal(await tab.button(/^(New key|Edit|Delete key)$/).count(), 0);
      await tab.button(`Undo revision ${revision}`).click();
      await tab.sees("kv console --write");
      assert.equal(await tab.button("Restore 1 key").count(), 0);
      await tab.button("Close").click();
      await tab.link("Members").click();
      await tab.sees("Leader");
      assert.equal(await tab.button(/^(Compact|Make leader)/).count(), 0);

      await kill(server);
      await tab.sees("The console is not reachable");
      await tab.sees("Last known state");
    });
  });
}

export function accessTests(target) {
  test(`${target.name}: a user sees and changes only what the roles allow`, async () => {
    const { cluster } = await target.start();
    await cluster.addUser("dana", "readers", { "/team/": "READ" });
    await cluster.put("/team/plan", "visible");
    await cluster.put("/secret/plan", "hidden");
    await visit(await cluster.console(), async (tab) => {
      await tab.sees("start kv console with --user");
    });
    await visit(await cluster.console("--write", `--user=dana:${PASSWORD}`), async (tab) => {
      await tab.link("plan").click();
      await tab.sees("visible");
      assert.equal(await tab.link("Users").count(), 0);
      await tab.button("Delete key").click();
      await tab.button("Delete").click();
      await tab.sees("Permission denied");

      await tab.open("keys", { prefix: "/secret/", key: "/secret/plan" });
      await tab.sees(/Permission denied.* You can read: \/team\/.* Permission denied/);
      await tab.screenshot("denied");
    });
  });
}
