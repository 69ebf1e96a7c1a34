// Tests of the page's files and pure functions, without a browser.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { readFileSync, readdirSync } from "node:fs";
import { test } from "node:test";
import { bytes, duration, groupRoutine, indentJson, segments } from "../../src/commands/console/page/format.js";
import { diffLines } from "../../src/commands/console/page/lines.js";

const page = new URL("../../src/commands/console/page/", import.meta.url);
const read = (name) => readFileSync(new URL(name, page));

test("the page is smaller than 200 kB", () => {
  const size = readdirSync(page).reduce((sum, name) => sum + read(name).length, 0);
  assert(size < 200000, `${size} bytes`);
});

test("the vendored Preact has its recorded checksum", () => {
  assert.equal(createHash("sha256").update(read("preact.js")).digest("hex"), JSON.parse(read("preact.json")).sha256);
});

test("a separator never splits an escape", () => {
  assert.deepEqual(segments("/a/b", "/"), ["/a/", "b"]);
  assert.deepEqual(segments("a::b:c::", "::"), ["a::", "b:c::", ""]);
  assert.deepEqual(segments("a\\x00bxc", "x"), ["a\\x00bx", "c"]);
  assert.deepEqual(segments("a\\\\x00b\\x00c", "\\x00"), ["a\\\\x00b\\x00", "c"]);
  assert.deepEqual(segments("a/b", ""), ["a/b"]);
});

test("indenting JSON changes only white space", () => {
  const indented = indentJson('{"b":9007199254740993, "1":[ ],"b":["\\", {"]}');
  assert.equal(indented, '{\n  "b": 9007199254740993,\n  "1": [ ],\n  "b": [\n    "\\", {"\n  ]\n}');
});

test("sizes and durations use the largest unit that fits", () => {
  assert.deepEqual([0, 999, 1000, 15e6].map(bytes), ["0 B", "999 B", "1.0 kB", "15 MB"]);
  assert.deepEqual([-1, 59, 60, 3725, 86460].map(duration), ["0 s", "59 s", "1 min", "1 h 2 min", "1 d"]);
});

test("routine changes share a row, but not across other changes or authors", () => {
  const commit = (name, type, origin) => ({ name, count: 1, changes: [{ type, key: name.toLowerCase() }], origin });
  const commits = {
    a: () => commit("a", "update", { user: "robot" }),
    A: () => commit("A", "update", { user: "alice" }),
    b: () => commit("b", "update", { user: "robot" }),
    x: () => commit("x", "delete", { kind: "lease_expiry" }),
    d: () => commit("d", "delete", { user: "bob" }),
  };
  const rows = groupRoutine([..."axbaAxabxdaad"].map((name) => commits[name]()));
  assert.equal(rows.map((row) => row.map(({ name }) => name).join("")).join(" "), "aaa xxx b A b d a a d");
});

test("a difference contains both texts, and keeps common lines", () => {
  const texts = ["a"];
  for (const text of texts) if (text.length < 7) texts.push(`${text}\na`, `${text}\nb`, `c\n${text}`);
  const without = (rows, omitted) => rows.filter(({ sign }) => sign !== omitted).map(({ text }) => text).join("\n");
  for (const before of ["", ...texts]) {
    for (const after of ["", ...texts]) {
      const rows = diffLines(before, after);
      assert.deepEqual([without(rows, "+"), without(rows, "-")], [before, after]);
    }
  }
  assert.equal(diffLines("1\n2\n3\n4", "0\n2\n3\n5").map(({ sign }) => sign).join(""), "-+  -+");
});
