// A web page cannot use `kv proxy`, whose certificate may open a cluster that is closed to the browser. The console can.

import assert from "node:assert/strict";
import { test } from "node:test";
import { runAt, visit } from "./browser.js";

/** Runs in a page. Writes and reads in the ways that need no preflight request, and returns the statuses that it can see. */
async function attack({ base, key }) {
  const post = { method: "POST", body: JSON.stringify({ key }) };
  const status = (path, options) => fetch(base + path, options).then((response) => response.status, () => "hidden");
  await status("/v3/kv/put", { ...post, mode: "no-cors", referrerPolicy: "no-referrer" });
  return [await status("/v3/kv/put", post), await status("/v3/kv/range", post), await status("/version")];
}

export function proxyTests(target) {
  test(`${target.name}: through a proxy, the console shows keys, and claims nothing about members`, async () => {
    const { cluster } = await target.start();
    const endpoint = `127.0.0.1:${await cluster.proxy()}`;
    await cluster.put("/代理/服务", "1");

    await visit(await cluster.consoleAt(endpoint), async (tab) => {
      await tab.open("members");
      await tab.sees(`The members cannot be seen through the proxy at ${endpoint}`);
      await tab.screenshot("proxy");
      assert.doesNotMatch(await tab.page.locator("body").textContent(), /quorum|No leader|Healthy/);

      await tab.open("keys", { prefix: "/代理/" });
      await tab.sees("服务");
      await tab.open("users");
      await tab.sees(`kv auth enable --endpoints=${endpoint}`);
    });
    await cluster.call("kv/deleterange", { key: Buffer.from("/代理/服务").toString("base64") });
  });

  test(`${target.name}: neither another origin nor a rebound host name gets through the proxy`, async () => {
    const { cluster } = await target.start();
    const port = await cluster.proxy();
    const page = `http://other.test:${port}/health`;
    const key = btoa("/planted");

    assert.deepEqual(await runAt(page, attack, { base: `http://127.0.0.1:${port}`, key }), ["hidden", "hidden", "hidden"]);
    assert.deepEqual(await runAt(page, attack, { base: "", key }), [403, 403, 403]);
    assert.equal((await cluster.call("kv/range", { key })).kvs, undefined);

    // The browser itself does not stop the page: a member with the default --cors serves it.
    assert.deepEqual(await runAt(page, attack, { base: cluster.members[0].url, key }), [200, 200, 200]);
    await cluster.call("kv/deleterange", { key });
  });
}
