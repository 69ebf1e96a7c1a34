// Shows the difference between two values.

import { html, useMemo } from "./preact.js";
import { call, useLoad } from "./api.js";
import { bytesOf, count, hexDump, readable } from "./format.js";
import { diffLines, foldRows, pairRows } from "./lines.js";
import { session } from "./state.js";
import { Masked, Pending } from "./ui.js";
import { visible } from "./value.js";

/** These limits keep the layout fast for values of a megabyte. */
const MAX_LINES = 20000;
const MAX_ROWS = 600;
const MAX_PART_CHARACTERS = 400;

function shorten(text) {
  if (text.length <= MAX_PART_CHARACTERS) return visible(text);
  const half = MAX_PART_CHARACTERS / 2;
  const omitted = html`<span class="escape">${count(text.length - 2 * half, "more character")}</span>`;
  return [visible(text.slice(0, half)), omitted, visible(text.slice(-half))];
}

function Row({ sign, text, ends, skipped }) {
  if (skipped) return html`<div class="skipped">${count(skipped, "unchanged line")}</div>`;
  if (sign === " ") return html`<div>${shorten(text)}</div>`;
  const [start, end] = ends ? [ends[0], text.length - ends[1]] : [text.length, text.length];
  const changed = start < end && html`<mark>${shorten(text.slice(start, end))}</mark>`;
  return html`<${sign === "+" ? "ins" : "del"}>${shorten(text.slice(0, start))}${changed}${shorten(text.slice(end))}<//>`;
}

/**
 * Compares the most readable forms that differ: indented JSON hides a change of spaces, and gzip one of bytes.
 * Returns null if there are too many lines.
 */
function compare(before, after) {
  for (const form of [readable, (value) => value.text ?? "", (value) => hexDump(bytesOf(value))]) {
    const [a, b] = [before, after].map((value) => (value ? form(value) : ""));
    if (a === b) continue;
    const tooLong = [a, b].some((text) => text.split("\n", MAX_LINES + 1).length > MAX_LINES);
    return tooLong ? null : foldRows(pairRows(diffLines(a, b)));
  }
  return [];
}

/** `before` and `after` are values of the API, or null if the key does not exist. */
export function Diff({ before, after }) {
  const rows = useMemo(() => compare(before, after), [before, after]);
  if (!rows) return html`<p class="note">The values differ, but have more than ${count(MAX_LINES, "line")}: too many to compare here.</p>`;
  if (!rows.length) return html`<p class="note">The value is ${before && after ? "the same" : "empty"}.</p>`;
  return html`
    <div class="diff" role="group" aria-label="Difference" tabindex="0">
      ${rows.slice(0, MAX_ROWS).map((row) => html`<${Row} ...${row} />`)}
      ${rows.length > MAX_ROWS && html`<div class="skipped">${count(rows.length - MAX_ROWS, "more line")} not shown</div>`}
    </div>`;
}

/** Loads and compares the values of a key at the revisions `from` and `to`. */
export function RevisionDiff({ name, from, to }) {
  const { data, error } = useLoad(async (signal) => {
    const valueAt = async (revision) => (await call("get", { key: name, revision }, signal)).value;
    // A version that is older than the compaction can still be read at the oldest revision.
    const after = await valueAt(Math.max(to, session.get().oldest_revision));
    try {
      return { before: await valueAt(from), after };
    } catch (error) {
      if (error.code === "compacted") return { after, compacted: true };
      throw error;
    }
  }, JSON.stringify([name, from, to]));
  return html`
    <${Pending} error=${error} ready=${data} />
    ${data?.compacted && html`<p class="note">The previous value is compacted, so there is nothing to compare with.</p>`}
    ${data && html`<${Masked} name=${name}><${Diff} before=${data.before} after=${data.after} /><//>`}`;
}
