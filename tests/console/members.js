// The members, their maintenance, and their failure while the page is open.

import assert from "node:assert/strict";
import { pageTest } from "./browser.js";
import { eventually, kill } from "./cluster.js";

export function memberTests(target) {
  const test = (name, steps) => pageTest(target, name, steps);

  test("the matrices show roles and permissions", async (tab, cluster) => {
    await cluster.addUser("<b>erin", "auditors", { "/audit/": "READ", "/audit/notes/": "WRITE" });
    await tab.open("users");
    await tab.sees(target.authenticates ? "Authentication is on" : "Authentication is off");
    const column = (await tab.page.getByRole("columnheader").allInnerTexts()).indexOf("auditors") - 1;
    await tab.row("<b>erin").getByRole("cell").nth(column).getByRole("img", { name: "yes" }).waitFor();
    assert.equal(await tab.row("<b>erin").getByRole("img", { name: "yes" }).count(), 1);
    assert.equal(await tab.row("/audit/ prefix").getByRole("cell").nth(column).innerText(), "Read");
    assert.equal(await tab.row("/audit/notes/ prefix").getByRole("cell").nth(column).innerText(), "Read, write");
  });

  test("the operator moves the leader, clears an alarm and compacts", async (tab, cluster) => {
    const { id, followers: [next] } = await cluster.roles();
    // The dialog accepts no revision beyond the one that the page has seen, so these writes come before the page opens.
    const old = await cluster.put("/compact/a", "1");
    const newest = await cluster.put("/compact/a", "2");
    await tab.open("members");
    await tab.button(`Make leader: ${next.name}`).click();
    await tab.button("Move the leader").click();
    await tab.sees(`${next.name} is the leader`);
    // The member that answers may learn of the new leader later.
    await eventually(async () => assert.equal((await cluster.roles()).leader, next));

    await cluster.call("maintenance/alarm", { action: "ACTIVATE", memberID: id, alarm: "NOSPACE" });
    await tab.sees(/NOSPACE of infra\d How to fix it/);
    if (target.name === "kv") await tab.inspect("alarm");
    await tab.button("Compact…").click();
    await tab.enter("Oldest revision to keep", String(newest));
    await tab.sees("Compacted the history");
    await assert.rejects(cluster.call("kv/range", { key: btoa("/compact/a"), revision: old }), /compacted/);
    await tab.button("Clear alarms…").click();
    await tab.button("Clear alarms").click();
    await tab.sees("Cleared 1 alarm");
    await cluster.put("/compact/b", "writable again");

    await tab.button("Check and compare data").click();
    await tab.sees(/Checked: 3 of 3 members answer/);
    await tab.sees(/Requests per second.* infra\d [\d.,]+ .*(Latency|Disk sync) 99th/);
    await tab.open("keys", { prefix: "/compact/", key: "/compact/a", tab: "history" });
    await tab.sees("The previous value is compacted");
  });

  test("the page shows the links to a member that the others cannot dial", async (tab, cluster) => {
    const { followers: [victim, other] } = await cluster.roles();
    const links = tab.page.getByRole("group", { name: "Links" });
    const row = ({ name }) => links.getByRole("row", { name: new RegExp(`^${name}`) });
    const cell = (from, to) => row(from).getByRole("cell").nth(cluster.members.indexOf(to));
    await tab.open("members");
    await tab.sees("3 of 3 members answer");

    victim.relay.cut(true);
    try {
      await tab.sees(`cannot reach ${victim.name};`);
      await tab.sees("Broken", cell(other, victim));
      await tab.sees(/[\d.]+ ms/, cell(victim, other));
      if (target.name === "kv") await tab.inspect("broken-link");
    } finally {
      victim.relay.cut(false);
    }

    await links.waitFor({ state: "detached" });
    await cluster.ready();
  });

  test("the page reports a member that dies, keeps working, and recovers", async (tab, cluster) => {
    // `kv console` loses the first of its endpoints.
    const victim = cluster.members[0];
    await tab.open("changes", { prefix: "/failure/" });
    await tab.sees("No changes");
    await kill(victim.process);
    await eventually(() => cluster.put("/failure/after", "written"));
    await tab.sees("Created /failure/after");
    await tab.link("Members").click();
    await tab.sees("Unreachable", tab.row(victim.name));
    await tab.sees("1 member down");
    if (target.name === "kv") await tab.inspect("member-down");
    victim.start();
    await tab.sees("3 of 3 members answer");
    await cluster.ready();
  });

  test("without a quorum, the page explains why and recovers", async (tab, cluster) => {
    const victims = cluster.members.slice(1);
    await cluster.put("/quorum/a", "still here");
    await tab.open("members");
    await tab.sees("3 of 3 members answer");
    await Promise.all(victims.map((victim) => kill(victim.process)));
    await tab.sees("1 of 3 members answer");
    await tab.open("keys", { prefix: "/quorum/", key: "/quorum/a" });
    await tab.sees("The cluster is not available");
    await tab.screenshot("no-quorum");
    for (const victim of victims) victim.start();
    await cluster.ready();
    await tab.sees("still here");
  });
}
