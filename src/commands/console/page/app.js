// The entry point: the sidebar, and the choice of the view.
//
// preact.js is Preact with htm: see preact.sh.

import { html, render, useEffect, useErrorBoundary, useLayoutEffect } from "./preact.js";
import { adoptToken, reload, useCall } from "./api.js";
import { Changes } from "./changes.js";
import { onKeyDown, openHelp, openJump } from "./keyboard.js";
import { Keys } from "./keys.js";
import { Leases } from "./leases.js";
import { Members, health, versionOf } from "./members.js";
import { bookmarks, consoleToken, dialog, link, rejected, route, session, theme, toast } from "./state.js";
import { Badge, Button, Empty, Header, Icon, Pending, keyLink } from "./ui.js";
import { Usage } from "./usage.js";
import { Users } from "./users.js";

const VIEWS = {
  keys: { title: "Keys", View: Keys },
  changes: { title: "Changes", View: Changes },
  usage: { title: "Usage", View: Usage },
  leases: { title: "Leases", View: Leases },
  members: { title: "Members", View: Members },
  users: { title: "Users", View: Users, rootOnly: true },
};

/** Each poll reads the metrics of all members, so it is frequent only while they are on the screen. */
const MEMBERS_POLL_MS = { shown: 2000, hidden: 10000 };
const SESSION_POLL_MS = 30000;
const TOAST_MS = 6000;

const Brand = () => html`<span class="brand"><img src="icon.svg" alt="" /><span>kv console</span></span>`;

/** A modal screen that cannot be closed. The view stays behind it, so an expired token does not lose an edit. */
function MissingToken() {
  const title = "Open the link from your terminal";
  const show = (element) => element && !element.open && queueMicrotask(() => element.showModal());
  return html`
    <dialog class="gate" ref=${show} aria-label=${title} closedby="none">
      <div class="stack">
        <${Brand} /><h1>${title}</h1>
        <p class="muted"><code>kv console</code> prints a link with a token, which is new at each start.</p>
      </div>
    </dialog>`;
}

function switchTheme() {
  const dark = theme.get() ? theme.get() === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  theme.set(dark ? "light" : "dark");
}

function Bookmarks() {
  const all = bookmarks.use();
  return all.length > 0 && html`
    <nav class="bookmarks" aria-label="Bookmarks">
      <p>Bookmarks</p>
      ${all.map(({ key, prefix }) => html`
        <a href=${key == null ? link("keys", { prefix }) : keyLink(key)} title=${key ?? prefix}>
          <${Icon} name=${key == null ? "folder" : "file"} /><span class="name"><bdi>${key ?? prefix}</bdi></span>
        </a>`)}
    </nav>`;
}

/** Returns the address of the cluster. */
function address() {
  const { endpoints: [first, ...others] } = session.get();
  if (!first) return location.host;
  return first.replace(/^\w+:\/\//, "") + (others.length ? ` +${others.length}` : "");
}

function Sidebar({ current, cluster }) {
  const { root, write, user, endpoints, cluster: id } = session.get();
  const versions = [...new Set(cluster.data?.members.filter(({ version }) => version).map(versionOf))].join(", ");
  const views = Object.entries(VIEWS).filter(([, { rootOnly }]) => root || !rootOnly);
  const { tone, text } = health(cluster);
  return html`
    <aside class="sidebar" aria-label="Console">
      <div class="sidebar-head"><${Brand} />${!write && html`<${Badge}>Read-only<//>`}</div>
      <p class="cluster" title=${endpoints.join(", ")}>
        <b class="name">${address()}</b>${id && html`<small class="name">Cluster ${id}</small>`}
      </p>
      <button class="jump-button" aria-keyshortcuts="o" onClick=${openJump}>
        <${Icon} name="search" /><span class="label">Go to key</span><kbd aria-hidden="true">o</kbd>
      </button>
      <nav class="views" aria-label="Views">
        ${views.map(([name, { title }], index) => html`
          <a href=${link(name)} aria-keyshortcuts=${index + 1} aria-current=${name === current ? "page" : null}>
            <${Icon} name=${name} />${title}
          </a>`)}
      </nav>
      <${Bookmarks} />
      <a class="health" href=${link("members")}>
        <span class="dot ${tone}" /><span aria-live="polite">${text}</span>${tone === "good" && html`<small>${versions}</small>`}
      </a>
      <div class="sidebar-foot">
        <span class="name">${user}</span>
        <${Button} icon="theme" label="Switch the theme" shortcut="t" onClick=${switchTheme} />
        <${Button} icon="help" label="Keyboard shortcuts" shortcut="?" onClick=${openHelp} />
      </div>
    </aside>`;
}

/** Confirms an action. If it offers to undo the action, it stays until the user closes it or navigates. */
function Toast() {
  const current = toast.use();
  const close = () => toast.set(null);
  useLayoutEffect(() => void (current?.undo && close()), [route.use()]);
  useEffect(() => {
    const timer = current && !current.undo && setTimeout(close, TOAST_MS);
    return () => clearTimeout(timer);
  }, [current]);
  const undo = () => {
    close();
    current.undo();
  };
  return html`
    <div class="toasts" role="status">
      ${current && html`
        <div class="toast">
          ${current.text}${current.undo && html`<${Button} kind="small" onClick=${undo}>Undo<//>`}
          <${Button} icon="close" label="Dismiss" onClick=${close} />
        </div>`}
    </div>`;
}

/** Shows a view. If it throws, the sidebar still works. */
function Guarded({ View, cluster }) {
  const [error] = useErrorBoundary(reportError);
  if (!error) return html`<${View} cluster=${cluster} />`;
  return html`
    <${Header} title="Error" />
    <${Empty} icon="alert" title="This view failed">This is a bug in the console. Reload the page, and please report it: ${error.message}<//>`;
}

function Shell() {
  const { view, params } = route.use();
  const current = Object.hasOwn(VIEWS, view) ? view : "keys";
  const cluster = useCall("members", {}, current === "members" ? MEMBERS_POLL_MS.shown : MEMBERS_POLL_MS.hidden);
  document.title = [params.key ?? params.prefix, VIEWS[current].title, address(), "kv console"].filter(Boolean).join(" · ");
  return html`
    <div class="shell">
      <button class="skip-link button" onClick=${() => document.querySelector("main").focus()}>Skip to the content</button>
      <${Sidebar} current=${current} cluster=${cluster} />
      <main tabindex="-1"><${Guarded} key=${current} View=${VIEWS[current].View} cluster=${cluster} /><${Toast} /></main>
    </div>`;
}

/** Lets the user see the members even if no quorum can say who the user is. It allows no writes. */
const UNKNOWN_SESSION = { write: false, root: true, origins: false, prefixes: [], endpoints: [], oldest_revision: 1 };

function App() {
  const { data, error } = useCall("session", {}, SESSION_POLL_MS);
  const [gate, colours, token] = [rejected.use(), theme.use(), consoleToken.use()];
  useLayoutEffect(() => void (document.documentElement.style.colorScheme = colours ?? ""), [colours]);
  useLayoutEffect(() => {
    if (!error && !gate) return;
    rejected.set(false);
    reload();
  }, [token]);
  session.set(data ?? (error?.code === "unavailable" ? UNKNOWN_SESSION : session.get()));
  return html`
    ${session.get()
      ? html`<${Shell} />`
      : !gate && html`<main class="starting stack"><h1><${Brand} /></h1><${Pending} error=${error} /></main>`}
    ${dialog.use()}
    ${gate && html`<${MissingToken} />`}`;
}

addEventListener("keydown", onKeyDown);
addEventListener("hashchange", adoptToken);
await adoptToken();
render(html`<${App} />`, document.body.appendChild(document.createElement("div")));
