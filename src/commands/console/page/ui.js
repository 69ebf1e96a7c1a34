// The small components that all views use.

import { html, useEffect, useLayoutEffect, useRef, useState } from "./preact.js";
import { isTemporary, reload } from "./api.js";
import { ago, capitalize, clip, dateTime, folderOf, segments } from "./format.js";
import { bookmarks, dialog, link, separator, session, toast } from "./state.js";

const CIRCLE = "M8 1.75a6.25 6.25 0 1 0 0 12.5 6.25 6.25 0 0 0 0-12.5";

/** Outlines on a grid of 16 by 16. */
const ICONS = {
  alert: "M8 2 1.5 13.5h13zM8 6.5v3M8 11.5v.1",
  changes: "M2 8a6 6 0 1 0 1.8-4.3L2 5.5M2 2.5v3h3M8 5v3.2l2 1.3",
  check: "m3 8.5 3.2 3L13 4.5",
  chevron: "m6 4 4 4-4 4",
  close: "m4 4 8 8M12 4l-8 8",
  copy: "M5.5 5.5h8v8h-8zM10.5 3v-.5h-8v8H3",
  create: "M8 3.5v9M3.5 8h9",
  delete: "M3.5 8h9",
  download: "M8 2.5v8M4.5 7 8 10.5 11.5 7M3 13.5h10",
  file: "M3.5 1.75H9l3.5 3.5v9h-9zM9 2v3.5h3.5",
  folder: "M1.75 3.25h4.5l1.5 1.75h6.5v8H1.75z",
  help: `${CIRCLE}M6.2 6.3C6.4 4.2 9.8 4.2 9.8 6.4 9.8 7.8 8 7.7 8 9.2M8 11.3v.1`,
  info: `${CIRCLE}M8 7.5V11M8 5v.1`,
  keys: "M5 8a3 3 0 1 0 0 6 3 3 0 0 0 0-6M7.2 8.8 13.5 2.5M11.5 4.5l2 2",
  leases: "M8 3.5a5.25 5.25 0 1 0 0 10.5A5.25 5.25 0 0 0 8 3.5M8 6v3M6.5 1.5h3",
  link: "m6.5 9.5 3-3M7 4.5l1.2-1.2a3.1 3.1 0 0 1 4.5 4.5L11.5 9M9 11.5l-1.2 1.2a3.1 3.1 0 0 1-4.5-4.5L4.5 7",
  lock: "M3.5 7h9v6.5h-9zM5.5 7V5a2.5 2.5 0 0 1 5 0v2",
  members: "M2 2.5h12V7H2zM2 9h12v4.5H2zM4.5 4.75h.1M4.5 11.25h.1",
  reload: "M13.5 8a5.5 5.5 0 1 1-1.7-4L13.5 5.5M13.5 2.5v3h-3",
  search: "M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9M10.5 10.5 14 14",
  skip: "M8 2.5a5.5 5.5 0 1 0 0 11 5.5 5.5 0 0 0 0-11M4.2 11.8l7.6-7.6",
  star: "m8 1.8 1.9 4 4.3.6-3.1 3 .7 4.4L8 11.7l-3.8 2.1.7-4.4-3.1-3 4.3-.6z",
  theme: "M13.5 9.5a5.75 5.75 0 1 1-7-7 5 5 0 0 0 7 7",
  trash: "M2.5 4h11M6 4V2h4v2M4 4l.6 10h6.8L12 4",
  undo: "M5.5 3 2.5 6l3 3M3 6h7a3.5 3.5 0 0 1 0 7H7",
  update: "m3 13 .6-3L11 2.6 13.4 5 6 12.4z",
  usage: "M2.5 3.5h11M2.5 8h7M2.5 12.5h4",
  users: "M8 2a2.75 2.75 0 1 0 0 5.5A2.75 2.75 0 0 0 8 2M2.75 14c.3-5.3 10.2-5.3 10.5 0",
};

export function Icon({ name }) {
  return html`<svg class="icon ${name}-icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${ICONS[name]} /></svg>`;
}

/** A button without children shows only its icon, and needs a `label`. The key `shortcut` presses the button. */
export function Button({ icon, label, kind = "", shortcut, children, ...rest }) {
  const title = label && (shortcut ? `${label} (${shortcut})` : label);
  return html`
    <button type="button" class="button ${kind} ${children ? "" : "quiet square"}" aria-label=${label} title=${title}
      aria-keyshortcuts=${shortcut} ...${rest}>${icon && html`<${Icon} name=${icon} />`}${children}</button>`;
}

/** A row of buttons of which one is selected. `options` maps each value to its label. */
export function Choice({ label, options, value, onChange }) {
  return html`
    <div class="choice" role="group" aria-label=${label}>
      ${Object.entries(options).map(([option, text]) => html`
        <button type="button" aria-pressed=${option === value} onClick=${() => onChange(option)}>${text}</button>`)}
    </div>`;
}

/** An input that reports its text on Enter, or when it loses the focus. */
export function Filter({ icon, label, value, onChange, shortcut, placeholder = label }) {
  const input = useRef();
  useLayoutEffect(() => void (input.current.value = value), [value]);
  return html`
    <label class="filter">
      ${icon ? html`<${Icon} name=${icon} />` : html`<span>${label}</span>`}
      <input ref=${input} aria-label=${label} aria-keyshortcuts=${shortcut} placeholder=${placeholder}
        spellcheck=${false} autocapitalize="off" onChange=${(event) => onChange(event.target.value)} />
      ${shortcut && html`<kbd aria-hidden="true">${shortcut}</kbd>`}
    </label>`;
}

export const Badge = ({ tone = "", children }) => html`<span class="badge ${tone}">${children}</span>`;

/** A bar that illustrates a figure next to it. `share` is between 0 and 1. */
export function Meter({ share, tone = "" }) {
  const width = `${Math.max(0, Math.min(1, share || 0)) * 100}%`;
  return html`<span class="meter ${tone}" aria-hidden="true"><span style=${{ width }} /></span>`;
}

/** Labelled figures. `items` maps each label to its content; labels without content are omitted. */
export function Facts({ items, kind = "" }) {
  const shown = Object.entries(items).filter(([, content]) => content);
  return html`
    <dl class="facts ${kind}">${shown.map(([name, content]) => html`<div><dt>${name}</dt><dd>${content}</dd></div>`)}</dl>`;
}

export function Header({ title, children }) {
  return html`<header class="header"><h1>${title}</h1>${children}</header>`;
}

/** A table that scrolls sideways on a narrow screen. A heading that starts with ">" is aligned to the right. */
export function Table({ label, headings, kind = "", children }) {
  return html`
    <div class="table ${kind}" role="group" aria-label=${label} tabindex="0">
      <table>
        <thead><tr>${headings.map((text) => html`
          <th scope="col" class=${text[0] === ">" ? "figure" : ""}>${text.replace(/^>/, "")}</th>`)}</tr></thead>
        <tbody>${children}</tbody>
      </table>
    </div>`;
}

/** A row that reveals its children, which are not rendered until then. `action` is a button at the end of the row. */
export function Disclosure({ summary, action, open: initial = false, children }) {
  const [open, setOpen] = useState(initial);
  return html`
    <div class="disclosure">
      <div class="disclosure-head">
        <button type="button" data-row aria-expanded=${open} onClick=${() => setOpen(!open)}>
          <${Icon} name="chevron" />${summary}
        </button>
        ${action}
      </div>
      ${open && html`<div class="disclosure-body">${children}</div>`}
    </div>`;
}

/** The symbol for a `type` of change: "create", "update", "delete", "skip", or "leases" for an expiry. */
export const Kind = ({ type }) => html`<span class="kind ${type}"><${Icon} name=${type} /></span>`;

export function Empty({ icon, title, children }) {
  return html`<div class="empty"><${Icon} name=${icon} /><strong>${title}</strong><div>${children}</div></div>`;
}

/** Hides the value of the key `name` until a click, if it is a Kubernetes Secret: consoles are often on a shared screen. */
export function Masked({ name, children }) {
  const [shown, setShown] = useState(!name.includes("/secrets/"));
  if (shown) return children;
  return html`<div class="more"><${Icon} name="lock" />This value is secret.<${Button} onClick=${() => setShown(true)}>Show the value<//></div>`;
}

export function Notice({ tone = "", title, action, children }) {
  return html`
    <div class="notice ${tone}" role=${tone === "bad" ? "alert" : null}>
      <${Icon} name=${tone === "good" ? "check" : tone ? "alert" : "info"} />
      <div>${title && html`<strong>${title}</strong>`}${children}</div>
      ${action}
    </div>`;
}

const ERROR_TITLES = {
  busy: "The console is busy",
  compacted: "This part of the history is compacted",
  conflict: "The data has changed",
  offline: "The console is not reachable",
  unavailable: "The cluster is not available",
};

/** Shows the error of an action. */
export function Failure({ error, action, children }) {
  return error && html`
    <${Notice} tone="bad" title=${ERROR_TITLES[error.code]} action=${action}>
      <p>${capitalize(error.message).replace(/\.?$/, ".")} ${children}</p>
    <//>`;
}

/** Shows the error of a read, or a placeholder until its first result is `ready`. */
export function Pending({ error, ready }) {
  if (!error) return !ready && html`<div class="skeleton" role="status" aria-label="Loading"><i /><i /><i /><i /></div>`;
  if (isTemporary(error)) return html`<${Failure} error=${error}>The page keeps trying.<//>`;
  const retry = ["failed", "compacted"].includes(error.code) && html`<${Button} onClick=${reload}>Try again<//>`;
  return html`<${Failure} error=${error} action=${retry} />`;
}

/** Ends a list from `usePages`: shows the progress while it loads, and then a button for the next batch. */
export function More({ pages, label = "Show more", progress = "Loading…" }) {
  if (!pages.last || pages.complete) return null;
  return html`
    <div class="more">
      ${pages.loading && html`<span class="spinner" /><span>${progress}</span>`}
      <${Button} data-row onClick=${pages.loading ? pages.stop : pages.more}>${pages.loading ? "Stop" : label}<//>
    </div>`;
}

export const closeDialog = () => dialog.set(null);

/**
 * A modal form. `action` comes from `useAction`, and runs when the user presses the button `submit`. Escape closes
 * the dialog, unless the action is running. `recover` is a button next to the action's error.
 */
export function Dialog({ title, kind = "", submit, danger, disabled, action, recover, onClose = closeDialog, children }) {
  const element = useRef();
  useLayoutEffect(() => {
    const opener = document.activeElement;
    element.current.showModal();
    element.current.querySelector("input:not([type=file]), textarea")?.focus();
    return () => queueMicrotask(() => (opener.isConnected ? opener : document.querySelector("main"))?.focus());
  }, []);
  const handle = (handler) => (event) => {
    event.preventDefault();
    if (!action?.busy) handler?.();
  };
  return html`
    <dialog ref=${element} class=${kind} aria-label=${title} onCancel=${handle(onClose)} onClose=${onClose}>
      <form onSubmit=${handle(!disabled && submit ? action.run : null)}>
        <div class="dialog-head"><h2>${title}</h2><${Button} icon="close" label="Close" onClick=${handle(onClose)} /></div>
        <div class="dialog-body stack">${children}</div>
        ${action?.error && html`<div class="dialog-error"><${Failure} error=${action.error} action=${recover} /></div>`}
        ${submit && html`
          <div class="dialog-foot">
            <${Button} onClick=${handle(onClose)}>Cancel<//>
            <${Button} type="submit" kind=${danger ? "danger" : "primary"} disabled=${disabled}>
              ${action.busy && html`<span class="spinner" />`}${submit}
            <//>
          </div>`}
      </form>
    </dialog>`;
}

/** Ends a successful write: closes the dialog, confirms the write, and shows the new data. */
export function finish(text, undo) {
  closeDialog();
  toast.set({ text, undo });
  reload();
}

/** Returns the current time, and renders the component again every `ms`. */
export function useNow(ms) {
  const [, render] = useState();
  useEffect(() => {
    const timer = setInterval(() => render({}), ms);
    return () => clearInterval(timer);
  }, []);
  return Date.now();
}

export function Time({ time }) {
  const now = useNow(10000);
  return time && html`<time title=${dateTime(time)}>${ago(time, now)}</time>`;
}

/** Names the author of a change: a user, a certificate or a lease, and the client's address. */
export function Author({ origin }) {
  if (!origin) return null;
  const cause = { lease_expiry: "Lease expired", migration: "Migration" }[origin.kind];
  const name = origin.user ?? origin.certificate ?? cause;
  return html`<span class="author">${name && html`<b>${name}</b> `}${origin.address}</span>`;
}

/** The columns at the end of a change's row: author, time and revision. */
export function Stamp({ origin, revision }) {
  return html`
    <span class="stamp">
      <${Author} origin=${origin} /><${Time} time=${origin?.time} /><span class="revision">rev ${revision}</span>
    </span>`;
}

export const keyLink = (key, params) => link("keys", { prefix: folderOf(key, separator()), key, ...params });

/** Names a range in a sentence. */
export const Scope = ({ prefix }) => (prefix ? html`keys that start with <code>${prefix}</code>` : "all keys");

/** Of a deeper path, only the last folders are shown. */
const MAX_CRUMBS = 8;

export function Breadcrumbs({ view, prefix }) {
  const parts = segments(prefix, separator()).filter(Boolean);
  const hidden = Math.max(0, parts.length - MAX_CRUMBS);
  const crumb = (text, depth) => html`
    <a href=${link(view, { prefix: parts.slice(0, depth).join("") })} aria-keyshortcuts=${depth === parts.length - 1 ? "u" : null}
      aria-current=${depth === parts.length ? "location" : null}>${clip(text)}</a>`;
  const arrow = html`<${Icon} name="chevron" />`;
  return html`
    <nav class="breadcrumbs" aria-label="Folders">
      ${crumb("All keys", 0)}${hidden > 0 && [arrow, crumb("…", hidden)]}
      ${parts.slice(hidden).map((part, index) => [arrow, crumb(part, hidden + index + 1)])}
    </nav>`;
}

/** Copies text with `execCommand`, because `navigator.clipboard` is missing on a member without TLS. */
export function copy(text, what) {
  const write = (event) => {
    event.clipboardData.setData("text/plain", text);
    event.preventDefault();
  };
  addEventListener("copy", write);
  const copied = document.execCommand("copy");
  removeEventListener("copy", write);
  toast.set({ text: copied ? `Copied the ${what}` : "The browser does not allow copying" });
}

/** The buttons that bookmark and share a `target`, which is `{key}` or `{prefix}`. */
export function Share({ target }) {
  const all = bookmarks.use();
  const others = all.filter(({ key, prefix }) => key !== target.key || prefix !== target.prefix);
  const marked = others.length < all.length;
  return html`
    <${Button} icon="star" label="Bookmark" shortcut="b" aria-pressed=${marked}
      onClick=${() => bookmarks.set(marked ? others : [...all, target])} />
    <${Button} icon="link" label="Copy link" onClick=${() => copy(location.href, "link")} />`;
}

/** Suggests a command, with the flags that select this cluster. */
export const Command = ({ text }) => html`<code>${text}${session.get().connection_flags}</code>`;
