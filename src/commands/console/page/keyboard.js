// Keyboard control: the shortcuts, their list, and the dialog that jumps to a key.
//
// A view declares a shortcut with `aria-keyshortcuts` on a control, and marks the rows of its lists with `data-row`.

import { html, useState } from "./preact.js";
import { useCall } from "./api.js";
import { clip, number } from "./format.js";
import { dialog, link, separator } from "./state.js";
import { Dialog, Icon, closeDialog, keyLink } from "./ui.js";

const SHORTCUTS = {
  Anywhere: { "1 to 6": "Switch the view", o: "Go to a key or folder", "/": "Search or filter", t: "Switch the theme", "?": "Show this list" },
  Lists: { "j ↓": "Next row", "k ↑": "Previous row", Enter: "Open the row", "→ ←": "Unfold or fold a folder", u: "Up one folder" },
  Keys: { n: "New key", e: "Edit", "Ctrl+Enter": "Review the edit", "v h": "Value or history", b: "Bookmark", r: "Reload" },
  Changes: { p: "Pause or follow" },
};

const STEPS = { ArrowDown: 1, j: 1, ArrowUp: -1, k: -1 };

const visible = (scope, selector) => [...scope.querySelectorAll(selector)].filter((element) => element.offsetParent);

/** Moves the focus to the next or the previous row. Outside the rows, it starts at the selected or the first one. */
function moveFocus(scope, step) {
  const rows = visible(scope, "[data-row]");
  const index = rows.indexOf(document.activeElement);
  const target = index < 0 ? (rows.find((row) => row.ariaCurrent) ?? rows[0]) : rows[index + step];
  target?.focus();
  return Boolean(target);
}

/** Returns true if the key was a shortcut. */
function handle({ key, target }) {
  const scope = target.closest("dialog") ?? document;
  if (target.matches("input, textarea")) {
    if (key === "Escape" && scope === document) document.querySelector("main").focus();
    return key === "ArrowDown" && target.type === "text" && moveFocus(scope, 1);
  }
  // In a value or a table that has the focus, the arrow keys scroll.
  if (key in STEPS) return !(key.startsWith("Arrow") && target.matches("[role=group]")) && moveFocus(scope, STEPS[key]);
  const [control] = visible(scope, `[aria-keyshortcuts="${CSS.escape(key)}"]`);
  control?.focus();
  control?.click();
  return Boolean(control);
}

export function onKeyDown(event) {
  if (!event.ctrlKey && !event.metaKey && !event.altKey && handle(event)) event.preventDefault();
}

function Help() {
  const keys = (text) => text.split(" ").map((key) => (key === "to" ? "to" : html`<kbd>${key}</kbd>`));
  return html`
    <${Dialog} title="Keyboard shortcuts" kind="wide">
      <div class="shortcuts">
        ${Object.entries(SHORTCUTS).map(([group, entries]) => html`
          <div>
            <h3>${group}</h3>
            <dl>${Object.entries(entries).map(([key, effect]) => html`<div><dt>${effect}</dt><dd>${keys(key)}</dd></div>`)}</dl>
          </div>`)}
      </div>
    <//>`;
}

/** Lists the keys and folders that start with the typed text. Enter opens the first one. */
function Jump() {
  const [text, setText] = useState("");
  const { data, error } = useCall("tree", { prefix: text, separator: separator(), limit: 8 });
  const href = ({ folder, key }) => (folder ? link("keys", { prefix: key }) : keyLink(key));
  const open = (event) => {
    if (event.key !== "Enter") return;
    event.preventDefault();
    // Without a match, the text may name a deleted key or folder, which still has a history.
    const typed = { key: text, folder: !text || text.endsWith(separator()) };
    location.assign(href(typed.folder ? typed : (data?.items[0] ?? typed)));
    closeDialog();
  };
  return html`
    <${Dialog} title="Go to a key or folder" kind="jump">
      <input class="mono" aria-label="Start of the key" placeholder="Type the start of a key" value=${text}
        spellcheck=${false} autocapitalize="off" onInput=${(event) => setText(event.target.value)} onKeyDown=${open} />
      <ul class="flat">
        ${data?.items.map((item) => html`
          <li><a class="row" data-row href=${href(item)} onClick=${closeDialog}>
            <${Icon} name=${item.folder ? "folder" : "file"} /><span class="mono name">${clip(item.key)}</span>
            ${item.folder && html`<span class="count">${number(item.count)}</span>`}
          </a></li>`)}
        ${data?.items.length === 0 && html`<li class="note">No key starts with this text. Press Enter to look for a deleted one.</li>`}
        ${error && html`<li class="note">${error.message}</li>`}
      </ul>
    <//>`;
}

export const openHelp = () => dialog.set(html`<${Help} />`);
export const openJump = () => dialog.set(html`<${Jump} />`);
