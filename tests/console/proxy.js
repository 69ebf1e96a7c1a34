// A web page cannot use `kv proxy`, whose certificate may open a cluster that is closed to the browser.

import assert from "node:assert/strict";
import { test } from "node:test";
import { runAt } from "./browser.js";

/** Runs in a page. Writes and reads in the ways that need no preflight request, and returns the statuses that it can see. */
async function attack({ base, key }) {
  const post = { method: "POST", body: JSON.stringify({ key }) };
  const status = (path, options) => fetch(base + path, options).then((response) => response.status, () => "hidden");
  await status("/v3/kv/put", { ...post, mode: "no-cors", referrerPolicy: "no-referrer" });
  return [await status("/v3/kv/put", post), await status("/v3/kv/range", post), await status("/version")];
}

export function proxyTests(target) {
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
