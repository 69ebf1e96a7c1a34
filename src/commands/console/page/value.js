// Shows a value: as JSON, YAML, text or hexadecimal bytes. Values only ever become text nodes, never markup.

import { html, useMemo, useState } from "./preact.js";
import { bytes, bytesOf, hexDump, looksLikeYaml, readable } from "./format.js";
import { Badge, Button, Choice, copy } from "./ui.js";

/** A value is shown in portions of this size, because the layout of a megabyte of text takes seconds. */
const PORTION = { lines: 1000, characters: 50000 };

/** Control characters except the tab, and characters that are invisible or change the direction of text. */
const INVISIBLE = /([[\p{Cc}\p{Default_Ignorable_Code_Point}\u2028\u2029]--\t]+)/v;

/** Replaces invisible characters with marked escapes. */
export function visible(text) {
  const escape = (character) => {
    const code = character.codePointAt(0);
    return code < 256 ? `\\x${code.toString(16).padStart(2, "0")}` : `\\u${code.toString(16).padStart(4, "0")}`;
  };
  const mark = (part) => html`<span class="escape">${[...part].map(escape).join("")}</span>`;
  return text.split(INVISIBLE).map((part, index) => (index % 2 ? mark(part) : part));
}

/** For each syntax, a pattern whose groups are named after the CSS classes of their colours. */
const TOKENS = {
  json: /(?<name>^\s*"(?:[^"\\]|\\.)*"(?=:))|(?<string>".*")|(?<literal>-?\d[\d.eE+-]*|true|false|null)/g,
  yaml: /(?<comment>^\s*#.*)|(?<name>^[\s-]{0,80}[\w./-]+(?=:(?:\s|$)))|(?<literal>(?<=: )(?:-?[\d.]+|true|false|null)$)/g,
  hex: /(?<comment>^\w+)/g,
};

function highlight(line, syntax) {
  if (!TOKENS[syntax]) return visible(line);
  const parts = [];
  let end = 0;
  for (const match of line.matchAll(TOKENS[syntax])) {
    const kind = Object.keys(match.groups).find((group) => match.groups[group]);
    parts.push(visible(line.slice(end, match.index)), html`<span class=${kind}>${visible(match[0])}</span>`);
    end = match.index + match[0].length;
  }
  return [...parts, visible(line.slice(end))];
}

function Code({ text, syntax }) {
  const [portions, setPortions] = useState(1);
  const lines = text.slice(0, portions * PORTION.characters).split("\n", portions * PORTION.lines);
  const shown = lines.join("\n").length;
  if (lines.length > 1 && lines.at(-1) === "") lines.pop();
  return html`
    <div class="code ${syntax}" role="group" aria-label="Value" tabindex="0">
      ${lines.map((line) => html`<div>${line ? highlight(line, syntax) : html`<br />`}</div>`)}
    </div>
    ${shown < text.length && html`
      <div class="more">
        <span>This is the first ${Math.ceil((100 * shown) / text.length)} % of the value.</span>
        <${Button} onClick=${() => setPortions(portions * 2)}>Show more<//>
      </div>`}`;
}

/** Returns the ways to show a value with their labels, the best one first. */
function modesOf({ format, text }) {
  if (format === "binary") return { hex: "Hex" };
  if (format === "kubernetes") return { json: "Kubernetes", hex: "Hex" };
  const best = format === "json" ? { json: "JSON" } : looksLikeYaml(text) && { yaml: "YAML" };
  return { ...best, text: "Text", hex: "Hex" };
}

function download(name, value) {
  const href = URL.createObjectURL(new Blob([bytesOf(value)], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href, download: name }).click();
  URL.revokeObjectURL(href);
}

export function Value({ name, value }) {
  const modes = modesOf(value);
  const [chosen, setChosen] = useState();
  const mode = chosen in modes ? chosen : Object.keys(modes)[0];
  const text = useMemo(() => {
    if (mode === "hex") return hexDump(bytesOf(value));
    return mode === "json" ? readable(value) : value.text;
  }, [value, mode]);
  if (value.size === 0) return html`<div class="card"><p class="note">The value is empty.</p></div>`;
  return html`
    <div class="card">
      <div class="card-head">
        <${Choice} label="Format" options=${modes} value=${mode} onChange=${setChosen} />
        ${value.gzip && html`<${Badge}>gzip${mode !== "hex" && ", unpacked"}<//>`}
        <span class="spacer" />
        ${value.text != null && html`<${Button} icon="copy" label="Copy value" onClick=${() => copy(value.text, "value")} />`}
        <${Button} icon="download" label="Download ${bytes(value.size)}" onClick=${() => download(name, value)} />
      </div>
      <${Code} key=${mode} text=${text} syntax=${mode} />
    </div>`;
}
