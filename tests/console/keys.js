// Browsing, editing, history, undo and leases. Each test has its own prefix.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { gzipSync } from "node:zlib";
import { pageTest } from "./browser.js";
import { eventually } from "./cluster.js";

export const padded = (index) => String(index).padStart(4, "0");

/** Returns a ConfigMap as the Kubernetes API server stores it. Each protobuf field must be shorter than 128 bytes. */
export function configMap(name) {
  const field = (number, ...parts) => {
    const data = Buffer.concat(parts.map((part) => Buffer.from(part)));
    return Buffer.concat([Buffer.of((number << 3) | 2, data.length), data]);
  };
  const object = field(2, field(1, field(1, name), field(3, "default")), field(2, field(1, "mode"), field(2, "fast")));
  return Buffer.concat([Buffer.from("k8s\0"), field(1, field(1, "v1"), field(2, "ConfigMap")), object]);
}

export function keyTests(target) {
  for (const suite of [browsing, editing, history]) suite((name, steps) => pageTest(target, name, steps), target);
}

function browsing(test, { origins }) {
  test("the first screen shows the folders below a leading slash, and names the cluster", async (tab, cluster) => {
    for (const key of ["/first/a", "/second/a", "no-slash"]) await cluster.put(key, "1");
    const { header } = await cluster.call("maintenance/status");
    await tab.page.goto("about:blank");
    await tab.page.goto(tab.base);
    await tab.sees(/\/first\/ 1 .*\/second\/ 1 .*no-slash/, tab.page.getByRole("region", { name: "Key tree" }));
    const sidebar = tab.page.getByRole("complementary");
    await tab.sees(new RegExp(`${new URL(cluster.members[0].url).host}( \\+2)? Cluster ${BigInt(header.cluster_id).toString(16)}`), sidebar);
    await tab.screenshot("first");
    await tab.link("Usage").click();
    await tab.link("/second/").waitFor();
    await tab.link("Members").click();
    await tab.sees(origins ? /kv \d\S+ API 3/ : "etcd 3", tab.row("infra1"));
  });

  test("a Kubernetes Secret is masked until a click, and a Kubernetes object cannot be edited", async (tab, cluster) => {
    const [prefix, key] = ["/registry/secrets/", "/registry/secrets/default/db"];
    await cluster.put(key, configMap("hunter2"));
    const views = [
      ["value", () => tab.open("keys", { prefix, key })],
      ["history", () => tab.link("History").click()],
      ["changes", () => tab.open("changes", { prefix }).then(() => tab.button(/^Created/).click())],
    ];
    for (const [name, open] of views) {
      await open();
      await tab.button("Show the value").waitFor();
      assert.doesNotMatch(await tab.page.content(), /hunter2/);
      assert.equal(await tab.button(/^(Edit|Delete key)$/).count(), 0);
      await tab.screenshot(`secret-${name}`);
      await tab.button("Show the value").click();
      await tab.sees("hunter2");
    }
  });

  test("the tree counts, pages, searches and takes any separator", async (tab, cluster) => {
    await cluster.fill(450, (index) => [`/tree/many/${padded(index)}`, index === 333 ? "needle" : "hay"]);
    await cluster.fill(3, (index) => [`/tree/few/a:${index}`, ""]);
    await tab.open("keys", { prefix: "/tree/" });
    await tab.sees(/few\/ 3 many\/ 450 453 keys/);
    await tab.button("Unfold few/").click();
    await tab.link("a:2").click();
    await tab.sees("The value is empty.");

    await tab.link("many/ 450").click();
    await tab.link("0199").waitFor();
    assert.equal(await tab.link("0200").count(), 0);
    await tab.button("Show more").click();
    await tab.link("0399").waitFor();

    await tab.enter("Search this folder", "044");
    await tab.sees("11 matches");
    await tab.enter("Search this folder", "needle");
    await tab.sees("No key in this folder contains needle");
    await tab.button("Keys and values").click();
    await tab.link("0333").waitFor();

    await tab.open("keys", { prefix: "/tree/few/" });
    await tab.enter("Separator", ":");
    await tab.link("a: 3").click();
    await tab.link("2").waitFor();
  });

  test("links and bookmarks lead back to a key", async (tab, cluster) => {
    await cluster.put("/shared/a b&c#d", "found");
    await tab.open("keys", { prefix: "/shared/" });
    await tab.link("a b&c#d").click();
    await tab.sees("found");
    await tab.button("Bookmark").click();
    await tab.button("Copy link").click();
    const link = await tab.page.evaluate(() => navigator.clipboard.readText());
    assert.doesNotMatch(link, /token/);

    await tab.open("leases");
    await tab.page.reload();
    await tab.link("/shared/a b&c#d").click();
    await tab.sees("found");
    await tab.page.goto("about:blank");
    await tab.page.goto(link);
    await tab.sees("found");
  });

  test("each format of a value is readable", async (tab, cluster) => {
    const formats = {
      json: ['{"id":9007199254740993}', /JSON Text Hex \{ "id": 9007199254740993 \}/],
      yaml: ["replicas: 3\nimage: web\n", /YAML Text Hex replicas: 3/],
      gzip: [gzipSync('{"packed":true}'), /gzip, unpacked \{ "packed": true/],
      kubernetes: [configMap("settings"), /"kind": "ConfigMap".*"mode": "fast"/],
      text: ["hello", /Text Hex hello/],
    };
    for (const [name, [value, shown]] of Object.entries(formats)) {
      await cluster.put(`/formats/${name}`, value);
      await tab.open("keys", { prefix: "/formats/", key: `/formats/${name}` });
      await tab.sees(shown);
    }
    await tab.button("Hex").click();
    await tab.sees("000000 68 65 6c 6c 6f hello");
    await tab.button("Copy value").click();
    assert.equal(await tab.page.evaluate(() => navigator.clipboard.readText()), "hello");
  });

  test("usage sorts folders by size", async (tab, cluster) => {
    await cluster.fill(100, (index) => [`/usage/small/${padded(index)}`, "x"]);
    await cluster.fill(2, (index) => [`/usage/tall/${index}`, "x".repeat(51200)]);
    await tab.open("usage", { prefix: "/usage/" });
    await tab.sees(/tall\/ 98 % 102 kB 2 2 small\/ 2 % 1.8 kB 100 100/);
    await tab.link("tall/").click();
    await tab.link("1").click();
    await tab.sees("Size 51 kB");
  });

  test("a lease shows its keys and its remaining time, until it ends", async (tab, cluster) => {
    const { ID } = await cluster.call("lease/grant", { TTL: 3600 });
    const id = BigInt(ID).toString(16);
    await cluster.put("/leased/worker", "alive", { lease: ID });
    await tab.open("leases");
    await tab.sees(/^\/leased\/worker \w+ (1 h|59 min.*) 1 h$/, tab.row(id));
    await tab.link("/leased/worker").click();
    await tab.page.getByRole("link", { name: id }).click();
    await tab.sees("Granted for 1 h Keys /leased/worker");
    await cluster.call("lease/revoke", { ID });
    await tab.page.reload();
    await tab.sees("This lease has ended");
  });
}

function editing(test) {
  test("a new key never replaces an existing one", async (tab, cluster) => {
    await cluster.put("/new/taken", "first");
    await tab.open("keys", { prefix: "/new/" });
    await tab.button("New key").click();
    await tab.field("Value").fill("second");
    await tab.enter("Key", "/new/taken");
    await tab.sees("This key already exists.");
    await tab.enter("Key", "/new/free");
    await tab.link("free").waitFor();
    assert.deepEqual([await cluster.text("/new/taken"), await cluster.text("/new/free")], ["first", "second"]);
  });

  test("saving shows the difference, and asks again after a concurrent write", async (tab, cluster) => {
    await cluster.put("/edit/config", '{"size":1}');
    await tab.open("keys", { prefix: "/edit/", key: "/edit/config" });
    await tab.button("Edit").click();
    await tab.field("Value").fill('{"size":2}');
    await cluster.put("/edit/config", '{"size":7}');
    // The page has seen the other write. It must still compare with the version that was edited.
    await tab.sees("Version 2");
    await tab.button("Review change").click();
    await tab.sees('"size": 1', tab.dialog.getByRole("deletion"));
    await tab.sees('"size": 2', tab.dialog.getByRole("insertion"));

    await tab.button("Save").click();
    await tab.sees("Not saved: the key was changed while you edited it");
    await tab.sees('"size": 7', tab.dialog.getByRole("deletion"));
    assert.equal(await cluster.text("/edit/config"), '{"size":7}');
    assert(await tab.button("Overwrite").isDisabled());
    await tab.field("Replace the other change with mine").check();
    await cluster.put("/edit/config", '{"size":8}');
    await tab.button("Overwrite").click();
    await tab.sees('"size": 8', tab.dialog.getByRole("deletion"));
    assert(await tab.button("Overwrite").isDisabled());
    await tab.field("Replace the other change with mine").check();
    await tab.button("Overwrite").click();
    await tab.sees("Saved as revision");
    assert.equal(await cluster.text("/edit/config"), '{"size":2}');
  });

  test("leaving the editor asks before it discards text", async (tab, cluster) => {
    await cluster.put("/draft/a", "old");
    await tab.open("keys", { prefix: "/draft/", key: "/draft/a" });
    await tab.button("Edit").click();
    await tab.field("Value").fill("new");
    const answer = (method) => tab.page.waitForEvent("dialog").then((question) => question[method]());
    await Promise.all([answer("dismiss"), tab.link("Leases").click()]);
    await tab.page.waitForURL(/draft/);
    assert.equal(await tab.field("Value").inputValue(), "new");
    await Promise.all([answer("accept"), tab.link("Leases").click()]);
    await tab.page.getByRole("heading", { name: "Leases" }).waitFor();
  });

  test("a binary value is downloaded and replaced byte for byte", async (tab, cluster) => {
    const [before, after] = [0, 1].map((shift) => Buffer.from(Array.from({ length: 256 }, (_, byte) => byte + shift)));
    await cluster.put("/file/blob", before);
    await tab.open("keys", { prefix: "/file/", key: "/file/blob" });
    const [download] = await Promise.all([tab.page.waitForEvent("download"), tab.button("Download 256 B").click()]);
    assert.deepEqual(readFileSync(await download.path()), before);

    await tab.button("Edit").click();
    await tab.sees("This value cannot be edited as text");
    await tab.page.locator("[type=file]").setInputFiles({ name: "blob", mimeType: "application/octet-stream", buffer: after });
    await tab.button("Review change").click();
    await tab.button("Save").click();
    await tab.sees("Saved as revision");
    assert.deepEqual(await cluster.get("/file/blob"), after);
  });

  test("deleting a key or a folder fails if it changed, and can be undone", async (tab, cluster) => {
    await cluster.fill(3, (index) => [`/delete/${index}`, "value"]);
    await tab.open("keys", { prefix: "/delete/", key: "/delete/0" });
    await tab.button("Delete key").click();
    await tab.button("Delete").click();
    await tab.sees("This key does not exist");

    await tab.link("/delete/").click();
    await tab.button("Delete folder").click();
    await tab.button("Delete 2 keys").waitFor();
    await cluster.put("/delete/unseen", "value");
    await tab.button("Delete 2 keys").click();
    await tab.sees("The data has changed");
    await tab.button("Cancel").click();
    await tab.button("Delete folder").click();
    await tab.button("Delete 3 keys").click();
    await tab.button("Undo").click();
    assert.equal(await cluster.count("/delete/"), 0);
    await tab.button("Restore 3 keys").click();
    await tab.link("unseen").waitFor();
    assert.equal(await cluster.count("/delete/"), 3);
  });
}

function history(test, { origins, authenticates }) {
  test("the history shows differences and returns to a version", async (tab, cluster) => {
    const first = await cluster.put("/history/a", "one");
    await cluster.put("/history/a", "two");
    await cluster.deletePrefix("/history/");
    await tab.open("keys", { prefix: "/history/", key: "/history/a" });
    await tab.link("its history").click();
    const author = origins ? `${authenticates ? "root " : ""}127.0.0.1 (just now|.* ago) ` : "";
    await tab.sees(new RegExp(`Deleted ${author}rev .* two Updated 3 B ${author}rev .* Created 3 B`));
    await tab.button(`Restore revision ${first}`).click();
    await tab.button("Restore 1 key").click();
    await tab.sees("Current");
    assert.equal(await cluster.text("/history/a"), "one");
  });

  test("changes arrive live, also those during a pause", async (tab, cluster) => {
    await tab.open("changes", { prefix: "/live/" });
    await tab.sees("No changes");
    assert.equal(await tab.field("Author").count(), origins ? 1 : 0);
    await cluster.put("/elsewhere", "1");
    await cluster.put("/live/a", "1");
    await tab.sees("Created /live/a");
    await tab.button("Live").click();
    await cluster.put("/live/a", "2");
    await cluster.deletePrefix("/live/");
    await tab.button("Paused").click();
    await tab.sees(/Deleted \/live\/a.* Updated \/live\/a.* Created \/live\/a/);
    assert.equal(await tab.page.locator(".feed > *").count(), 3);
    await tab.button("Deletions").click();
    await eventually(async () => assert.equal(await tab.page.locator(".feed > *").count(), 1));
  });

  if (origins) test("routine changes share a row, and do not hide a deleted prefix", async (tab, cluster) => {
    await cluster.fill(3, (index) => [`/routine/config/${index}`, "1"]);
    await cluster.deletePrefix("/routine/config/");
    await cluster.put("/routine/event", "1");
    await cluster.deletePrefix("/routine/event");
    await cluster.put("/routine/flag", "0");
    // The keys are created in one revision, so that no creation separates the expiries. Leases that end before it are retried.
    await eventually(async () => {
      const leases = await Promise.all([0, 1, 2].map(() => cluster.call("lease/grant", { TTL: 2 })));
      const success = leases.map(({ ID }, index) => ({ request_put: { key: btoa(`/routine/session/${index}`), lease: ID } }));
      await cluster.call("kv/txn", { success });
    });
    // More updates than one response of the server has.
    for (let update = 1; update <= 60; update++) await cluster.put("/routine/flag", String(update));
    await eventually(async () => assert.equal(await cluster.count("/routine/session/"), 0));

    await tab.open("changes", { prefix: "/routine/" });
    await tab.sees("Updated /routine/flag 60 times");
    await tab.button(/^3 leases expired/).click();
    const expiries = tab.page.locator(".feed .feed");
    await tab.sees(/(Expired \/routine\/session\/\d.*){3}/, expiries);
    assert.equal(await expiries.getByRole("button", { name: "Undo" }).count(), 0);
    await tab.inspect("routine");
    const rows = () => tab.page.locator(".feed .what").allInnerTexts();
    await tab.button("Deletions").click();
    await eventually(async () => assert.deepEqual(await rows(), ["Deleted /routine/event", "Deleted 3 keys in /routine/config/"]));
    await tab.button("Bulk deletions").click();
    await eventually(async () => assert.deepEqual(await rows(), ["Deleted 3 keys in /routine/config/"]));
  });

  test("undoing one revision skips keys that changed again, and asks about ended leases", async (tab, cluster) => {
    const { ID } = await cluster.call("lease/grant", { TTL: 3600 });
    await cluster.fill(2, (index) => [`/revert/${index}`, "old"]);
    await cluster.put("/revert/leased", "old", { lease: ID });
    const { header } = await cluster.deletePrefix("/revert/");
    await cluster.put("/revert/1", "newer");
    await cluster.call("lease/revoke", { ID });
    await tab.open("changes", { prefix: "/revert/" });
    await tab.button(`Undo revision ${header.revision}`).click();
    await tab.sees(/1 key to create 2 keys to skip skip .* skip .* create \/revert\/0/);
    await tab.screenshot("skipped");
    await tab.button("Include them").click();
    await tab.button("Restore 2 keys").click();
    await tab.sees("Restored 2 keys");
    const values = await Promise.all(["0", "1", "leased"].map((name) => cluster.text(`/revert/${name}`)));
    assert.deepEqual(values, ["old", "newer", "old"]);
  });

  test("a large undo shows its progress", async (tab, cluster) => {
    await cluster.fill(300, (index) => [`/progress/${padded(index)}`, "1"]);
    await cluster.deletePrefix("/progress/");
    await tab.open("changes", { prefix: "/progress/" });
    await tab.page.locator(".feed > *").filter({ hasText: "Deleted 300" }).getByRole("button", { name: "Undo" }).click();
    // Hold the response back, so that the progress stays visible.
    const held = new Promise((resolve) => tab.page.route("**/undo/apply", resolve, { times: 1 }));
    await tab.button("Restore 300 keys").click();
    await tab.sees("0 of 300 keys written");
    const route = await held;
    const response = await route.fetch();
    await tab.sees("300 of 300 keys written");
    await tab.inspect("undo-progress");
    await route.fulfill({ response });
    await tab.sees("Restored 300 keys");
  });

  if (origins) test("rolling back to a time keeps earlier changes, and announces a removed lease", async (tab, cluster) => {
    const revision = await cluster.put("/time/a", "early");
    const time = Date.now();
    await eventually(async () => assert(Date.now() > time));
    const { ID } = await cluster.call("lease/grant", { TTL: 600 });
    await cluster.put("/time/a", "late", { lease: ID });
    await tab.open("changes", { prefix: "/time/" });
    await tab.button("Roll back…").click();
    await tab.enter("Time or revision", new Date(time).toISOString());
    await tab.sees(`Return to revision ${revision}`);
    await tab.sees("This removes the lease of 1 key");
    await tab.inspect("undo-lease");
    await tab.button("Restore 1 key").click();
    await tab.sees("Restored 1 key");
    assert.equal(await cluster.text("/time/a"), "early");
    await cluster.call("lease/revoke", { ID });
  });

  test("rolling back names each effect, and fails if the data changed after the plan", async (tab, cluster) => {
    const revision = await cluster.put("/back/old", "1");
    await cluster.put("/back/new", "1");
    await tab.open("changes", { prefix: "/back/" });
    await tab.button("Roll back…").click();
    await tab.enter(origins ? "Time or revision" : "Revision", String(revision));
    await tab.sees("delete /back/new (it did not exist then)");
    await cluster.put("/back/new", "2");
    await cluster.put("/back/old", "2");
    await tab.button("Change 1 key").click();
    await tab.button("Plan again").click();
    await tab.sees("1 key to overwrite 1 key to delete");
    await tab.button("Change 2 keys").click();
    await tab.sees("Changed 2 keys");
    assert.deepEqual([await cluster.text("/back/old"), await cluster.text("/back/new")], ["1", null]);
  });
}
