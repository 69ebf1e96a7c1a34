// Turns numbers, times, keys and values into text.

/** Shown in place of a figure that is unknown. */
export const UNKNOWN = "–";

export const number = (value) => value?.toLocaleString("en") ?? UNKNOWN;
export const count = (value, noun, plural = `${noun}s`) => `${number(value)} ${value === 1 ? noun : plural}`;
export const rounded = (value) => number(value >= 100 ? Math.round(value) : Number(value.toPrecision(2)));
export const percent = (share) => `${share < 0.01 ? "< 1" : Math.round(100 * share)} %`;
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** Uses decimal units, as the commands do. */
export function bytes(value) {
  if (value == null) return UNKNOWN;
  const power = Math.min(4, Math.floor(Math.log10(value || 1) / 3));
  const scaled = value / 1000 ** power;
  return `${scaled.toFixed(power && scaled < 10 ? 1 : 0)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

/** Returns the two largest units of a duration, such as "3 h 20 min". */
export function duration(seconds) {
  const whole = Math.max(0, Math.floor(seconds));
  const parts = [[whole / 86400, "d"], [(whole / 3600) % 24, "h"], [(whole / 60) % 60, "min"], [whole % 60, "s"]];
  const first = parts.findIndex(([amount]) => amount >= 1);
  if (first < 0) return "0 s";
  const shown = parts.slice(first, first + 2).filter(([amount]) => amount >= 1);
  return shown.map(([amount, unit]) => `${number(Math.floor(amount))} ${unit}`).join(" ");
}

export function ago(time, now) {
  const seconds = (now - time) / 1000;
  return seconds < 10 ? "just now" : `${duration(seconds).split(" ", 2).join(" ")} ago`;
}

export const clock = (time) => new Date(time).toLocaleTimeString("en-GB");
export const dateTime = (time) => new Date(time).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "long" });

/** A key can have a megabyte. Only this many characters are split into folders, or shown in a list. */
const MAX_KEY_CHARACTERS = 1000;

export const clip = (key) => (key.length > MAX_KEY_CHARACTERS ? `${key.slice(0, MAX_KEY_CHARACTERS)}…` : key);

/** Escapes invisible characters in a key that does not come from the server, in the same way as the server. */
export function escapeKey(key) {
  const invisible = /[\p{Cc}\u00ad\u061c\u200b-\u200f\u2028-\u202e\u2060-\u2069\ufeff]/gu;
  return key.replace(invisible, (character) => encodeURIComponent(character).toLowerCase().replaceAll("%", "\\x"));
}

/** Splits a key after each separator, except at its start. The escapes `\\` and `\xNN` stand for one byte, and are never split. */
export function segments(key, separator) {
  const parts = [];
  let start = 0;
  for (const { index } of separator ? key.matchAll(/\\x[\da-f]{2}|\\\\|./gisu) : []) {
    if (index > MAX_KEY_CHARACTERS) break;
    if (index < Math.max(start, 1) || !key.startsWith(separator, index)) continue;
    parts.push(key.slice(start, index + separator.length));
    start = index + separator.length;
  }
  return [...parts, key.slice(start)];
}

/** Returns the folder that contains a key. */
export const folderOf = (key, separator) => segments(key, separator).slice(0, -1).join("");

/** Fewer changes of one kind are not routine, and keep their own rows. */
const MIN_GROUP = 3;

export const isExpiry = ({ origin }) => origin?.kind === "lease_expiry";

/**
 * Returns the rows for a list of commits, each as a list. Expired leases share a row, and so do the updates of one key by
 * one author. A group never extends across another kind of change.
 */
export function groupRoutine(commits) {
  const open = new Map();
  const groups = commits.map((commit) => {
    const { count, changes: [{ type, key }], origin } = commit;
    const isUpdate = count === 1 && type === "update";
    if (!isUpdate && !isExpiry(commit)) {
      open.clear();
      return [commit];
    }
    const id = JSON.stringify(isUpdate && [key, origin?.user, origin?.certificate, origin?.address]);
    if (!open.has(id)) open.set(id, []);
    open.get(id).push(commit);
    return open.get(id);
  });
  return commits.flatMap((commit, index) => (groups[index].length < MIN_GROUP ? [[commit]] : groups[index][0] === commit ? [groups[index]] : []));
}

/** Returns the stored bytes of a value. */
export function bytesOf(value) {
  if (value.base64 == null) return new TextEncoder().encode(value.text);
  return Uint8Array.from(atob(value.base64), (character) => character.charCodeAt(0));
}

export function hexDump(data) {
  const lines = [];
  for (let offset = 0; offset < data.length; offset += 16) {
    const row = [...data.subarray(offset, offset + 16)];
    const hex = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const text = row.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : ".")).join("");
    lines.push(`${offset.toString(16).padStart(6, "0")}  ${hex.padEnd(47)}  ${text}`);
  }
  return lines.join("\n");
}

/** Deeper levels are not indented further, so that the output grows linearly with the input. */
const MAX_INDENT = 20;
/** Longer JSON is left as it is: indenting can make it twenty times as long. */
const MAX_INDENTED_CHARACTERS = 256 * 1024;

/** Indents valid JSON. Unlike `JSON.parse`, this keeps large numbers, duplicate names and the order of names. */
export function indentJson(text) {
  if (text.length > MAX_INDENTED_CHARACTERS) return text;
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") depth++;
    if (token === "}" || token === "]") depth--;
    if (token === "{" || token === "[" || token === ",") return token + newline();
    if (token === "}" || token === "]") return newline() + token;
    return token === ":" ? ": " : token.trim();
  });
}

export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** True if the text starts like a YAML document. This only selects the colours, so a wrong guess is harmless. */
export function looksLikeYaml(text) {
  const lines = text.slice(0, 2000).split("\n").filter((line) => !/^\s*(#|$)/.test(line));
  return lines.length > 1 && lines.slice(0, 2).every((line) => /^\s*(---|- |[\w./-]+:(\s|$))/.test(line));
}

/** Returns a value as the text that people read most easily. */
export function readable(value) {
  if (value == null) return "";
  if (value.text == null) return hexDump(bytesOf(value));
  return ["json", "kubernetes"].includes(value.format) ? indentJson(value.text) : value.text;
}
