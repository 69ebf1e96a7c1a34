// Keys and values that try to inject markup, to hide text, or to overload the page.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { gzipSync } from "node:zlib";
import { pageTest } from "./browser.js";

const MARKUP = `"'><img src=x id=injected onerror=alert(1)><script>alert(1)`;

/** Each key's bytes, and the name that the page shows for it. */
const NAMES = [
  [MARKUP, MARKUP],
  ["line\nbreak\x1b[31m\0", "line\\x0abreak\\x1b[31m\\x00"],
  [Buffer.of(0xff, 0xfe), "\\xff\\xfe"],
  ["\\xff", "\\\\xff"],
  ["evil\u202etxt.exe", "evil\\xe2\\x80\\xaetxt.exe"],
  ["%2F+?a=b&key=c#ключ🔑", "%2F+?a=b&key=c#ключ🔑"],
  ["__proto__", "__proto__"],
  ["long".repeat(500), `${"long".repeat(250)}…`],
];

export function hostileTests(target) {
  pageTest(target, "hostile keys are shown as text and address the right bytes", async (tab, cluster) => {
    const key = (name) => Buffer.concat([Buffer.from("/hostile/"), Buffer.from(name)]);
    for (const [index, [name]] of NAMES.entries()) await cluster.put(key(name), `${MARKUP} number ${index}`);
    await tab.open("keys", { prefix: "/hostile/" });
    for (const [index, [, shown]] of NAMES.entries()) {
      await tab.link(shown).click();
      await tab.sees(`${MARKUP} number ${index}`);
      await tab.fitsWindow();
    }
    await tab.link("\\xff\\xfe").click();
    await tab.sees("number 2");
    await tab.button("Edit").click();
    await tab.field("Value").fill("edited");
    await tab.button("Review change").click();
    await tab.button("Save").click();
    await tab.sees("Saved as revision");
    assert.equal(await cluster.text(key(Buffer.of(0xff, 0xfe))), "edited");

    for (const view of ["changes", "usage"]) {
      await tab.open(view, { prefix: "/hostile/" });
      await tab.sees(view === "usage" ? `Writes long` : `Created /hostile/${MARKUP}`);
      await tab.sees(MARKUP);
      await tab.fitsWindow();
      assert.equal(await tab.page.locator("#injected").count(), 0);
    }

    await tab.open("keys", { prefix: `${"/".repeat(8000)}\u202eabc` });
    await tab.sees("/\\xe2\\x80\\xaeabc", tab.page.getByRole("heading", { level: 2 }));
    assert.equal(await tab.page.getByRole("navigation", { name: "Folders" }).getByRole("link").count(), 10);
  });

  pageTest(target, "hostile values are escaped and shown in portions", async (tab, cluster) => {
    const MEGABYTE = 2 ** 20;
    const values = {
      control: ["a\r\nb\u202ec\td\x1b\u{e0041}", "a\\x0d b\\u202ec d\\x1b\\ue0041"],
      lines: ["\n".repeat(MEGABYTE), "This is the first 1 % of the value."],
      random: [randomBytes(MEGABYTE), "This is the first 2 % of the value."],
      nested: ["[".repeat(100000) + "]".repeat(100000), "% of the value."],
      bomb: [gzipSync(Buffer.alloc(20 * MEGABYTE)), "000000 1f 8b"],
      packed: [gzipSync("\n".repeat(3 * MEGABYTE)), "gzip, unpacked"],
      kubernetes: [Buffer.from("k8s\0\xff\xff\xff", "latin1"), "000000 6b 38 73 00"],
      line: [`${"x".repeat(MEGABYTE)}old`, "This is the first 5 % of the value."],
    };
    for (const [name, [value, shown]] of Object.entries(values)) {
      await cluster.put(`/values/${name}`, value);
      await tab.open("keys", { prefix: "/values/", key: `/values/${name}` });
      await tab.sees(`/values/${name} Edit Size`);
      await tab.sees(shown);
      await tab.fitsWindow();
    }
    await cluster.put("/values/line", `${"x".repeat(MEGABYTE)}new`);
    await tab.link("History").click();
    await tab.sees(/more characters ?x+new$/, tab.page.getByRole("insertion"));

    await tab.open("keys", { prefix: "/values/", key: "/values/packed", tab: "history" });
    await tab.sees("too many to compare here");

    await tab.open("keys", { prefix: "/values/", key: "/values/control" });
    await tab.sees("a\\x0d");
    await tab.button("Edit").click();
    await tab.sees("This value cannot be edited as text");
  });
}
