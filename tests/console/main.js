// The browser tests of the console: `make test-console`. All tests are in one process, so that they share one browser.
//
// KV names the program. REAL_ETCD can name a directory with 3.4/etcd to 3.7/etcd, which are then tested too.

import assert from "node:assert/strict";
import { after, describe } from "node:test";
import { accessTests, tokenTests } from "./access.js";
import { closeBrowser } from "./browser.js";
import { Cluster, KV, PASSWORD } from "./cluster.js";
import { hostileTests } from "./hostile.js";
import { keyTests } from "./keys.js";
import { memberTests } from "./members.js";
import { operatorTests } from "./operator.js";
import { proxyTests } from "./proxy.js";
import "./units.js";

assert(KV, "KV is not set; run `make test-console`");

/** Declares `suites` for one kind of cluster. Its cluster starts with the first test that is selected. */
function target(properties, launch, suites) {
  describe(properties.name, () => {
    let started;
    for (const suite of suites) suite({ ...properties, start: () => (started ??= launch()) });
    after(async () => (await started)?.cluster.stop());
  });
}

async function withConsole(command) {
  const cluster = await Cluster.start(command, 3);
  return { cluster, url: (await cluster.console("--write")).url };
}

async function withUsers() {
  const cluster = await Cluster.start([KV, "server"], 3);
  await cluster.enableAuthentication();
  return { cluster, url: (await cluster.console("--write", `--user=root:${PASSWORD}`)).url };
}

const EVERYWHERE = [keyTests, hostileTests, memberTests];

target({ name: "kv", origins: true }, () => withConsole([KV, "server"]), [tokenTests, proxyTests, ...EVERYWHERE]);
target({ name: "kv with users", origins: true, authenticates: true }, withUsers, [operatorTests, accessTests, ...EVERYWHERE]);

for (const version of process.env.REAL_ETCD ? ["3.4", "3.5", "3.6", "3.7"] : []) {
  const launch = () => withConsole([`${process.env.REAL_ETCD}/${version}/etcd`]);
  target({ name: `etcd ${version}`, origins: false }, launch, EVERYWHERE);
}

after(closeBrowser);
