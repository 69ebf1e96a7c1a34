// Compares two texts line by line.

/** The largest table for the longest common subsequence: 8 MB. Larger changes are shown as one replaced block. */
const MAX_CELLS = 4e6;
const CONTEXT_LINES = 3;
const WORD_CHARACTERS = 20;

/** Returns the lengths of the common start and the common end of two strings or arrays. They do not overlap. */
function commonEnds(a, b) {
  const shorter = Math.min(a.length, b.length);
  let [start, end] = [0, 0];
  while (start < shorter && a[start] === b[start]) start++;
  while (start + end < shorter && a[a.length - 1 - end] === b[b.length - 1 - end]) end++;
  return [start, end];
}

const rowsOf = (sign, lines) => lines.map((text) => ({ sign, text }));

/** Returns the shortest list of rows that turns the lines `a` into `b`. */
function shortestEdit(a, b) {
  const width = b.length + 1;
  if ((a.length + 1) * width > MAX_CELLS) return [...rowsOf("-", a), ...rowsOf("+", b)];
  // The cell for (i, j) is the length of the longest common subsequence of a[i..] and b[j..].
  const common = new Uint16Array((a.length + 1) * width);
  for (let i = a.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) {
      const at = i * width + j;
      common[at] = a[i] === b[j] ? common[at + width + 1] + 1 : Math.max(common[at + width], common[at + 1]);
    }
  }
  const rows = [];
  let [i, j] = [0, 0];
  while (i < a.length && j < b.length) {
    const sign = a[i] === b[j] ? " " : common[(i + 1) * width + j] >= common[i * width + j + 1] ? "-" : "+";
    rows.push({ sign, text: sign === "+" ? b[j] : a[i] });
    if (sign !== "+") i++;
    if (sign !== "-") j++;
  }
  return [...rows, ...rowsOf("-", a.slice(i)), ...rowsOf("+", b.slice(j))];
}

/** Compares two texts. Each row has the `text` of a line, and a `sign`: "-", "+" or " ". */
export function diffLines(before, after) {
  const [a, b] = [before, after].map((text) => (text ? text.split("\n") : []));
  const [start, end] = commonEnds(a, b);
  const middle = shortestEdit(a.slice(start, a.length - end), b.slice(start, b.length - end));
  return [...rowsOf(" ", a.slice(0, start)), ...middle, ...rowsOf(" ", a.slice(a.length - end))];
}

/** Like `commonEnds`, but leaves out a word that is partly different, if the word is short. */
function commonWords(a, b) {
  const [start, end] = commonEnds(a, b);
  const before = a.slice(Math.max(0, start - WORD_CHARACTERS), start).match(/\w*$/)[0];
  const after = a.slice(a.length - end).slice(0, WORD_CHARACTERS).match(/^\w*/)[0];
  return [start - (before.length % WORD_CHARACTERS), end - (after.length % WORD_CHARACTERS)];
}

/** Where n lines replace n others, gives each row the `ends` that it has in common with its counterpart. */
export function pairRows(rows) {
  for (const { 1: removed, 2: added, index } of rows.map((row) => row.sign).join("").matchAll(/(-+)(\+*)/g)) {
    if (removed.length !== added.length) continue;
    for (let at = index; at < index + removed.length; at++) {
      const [a, b] = [rows[at], rows[at + removed.length]];
      a.ends = b.ends = commonWords(a.text, b.text);
    }
  }
  return rows;
}

/** Replaces each run of unchanged lines that is far from a change with one row `{skipped}`. */
export function foldRows(rows) {
  const folded = [];
  rows.forEach((row, index) => {
    const near = rows.slice(Math.max(0, index - CONTEXT_LINES), index + CONTEXT_LINES + 1);
    if (near.some(({ sign }) => sign !== " ")) folded.push(row);
    else if (folded.at(-1)?.skipped) folded.at(-1).skipped++;
    else folded.push({ skipped: 1 });
  });
  return folded;
}
