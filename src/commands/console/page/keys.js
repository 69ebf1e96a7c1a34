// The view "Keys": a tree of folders next to a pane with the selected key, or with the changes of the open folder.

import { html, useLayoutEffect, useState } from "./preact.js";
import { reload, usePages, usePrefix } from "./api.js";
import { Feed } from "./changes.js";
import { DeletePrefix, NewKey } from "./edit.js";
import { clip, count, number } from "./format.js";
import { KeyPane } from "./key.js";
import { dialog, go, link, route, separator, session, setParams } from "./state.js";
import { Breadcrumbs, Button, Choice, Command, Empty, Filter, Header, Icon, More, Pending, Share } from "./ui.js";

const BATCH = 200;

function KeyRow({ item, name, top }) {
  const { params } = route.get();
  return html`
    <li><a class="row" data-row href=${link("keys", { ...params, prefix: top, key: item.key })} title=${clip(item.key)}
      aria-current=${item.key === params.key ? "true" : null}>
      <${Icon} name="file" /><span class="mono name">${clip(name) || html`<i class="muted">(the folder's own key)</i>`}</span>
      ${item.lease && html`<span role="img" aria-label="has a lease" title="Has a lease"><${Icon} name="leases" /></span>`}
    </a></li>`;
}

/** The name opens the folder. The arrow, and the left and right keys, unfold it in place. */
function FolderRow({ item, top }) {
  const [open, setOpen] = useState(false);
  const hasSelection = route.get().params.key?.startsWith(item.key);
  useLayoutEffect(() => void (hasSelection && setOpen(true)), [hasSelection]);
  const onKeyDown = ({ key }) => ["ArrowLeft", "ArrowRight"].includes(key) && setOpen(key === "ArrowRight");
  return html`
    <li>
      <button class="unfold" tabindex="-1" aria-label="Unfold ${item.name}" aria-expanded=${open} onClick=${() => setOpen(!open)}>
        <${Icon} name="chevron" />
      </button>
      <a class="row folder" data-row href=${link("keys", { prefix: item.key })} title=${clip(item.key)} onKeyDown=${onKeyDown}>
        <${Icon} name="folder" /><span class="mono name">${clip(item.name)}</span><span class="count">${number(item.count)}</span>
      </a>
      ${open && html`<${Branch} prefix=${item.key} top=${top} />`}
    </li>`;
}

const useTree = (prefix) => usePages("tree", { prefix, separator: separator(), limit: BATCH }, { batch: BATCH });

/** `top` is the prefix at which the tree starts. */
function Rows({ pages, top }) {
  return html`
    <${Pending} error=${pages.error} ready=${pages.last} />
    <ul>
      ${pages.items.map((item) => html`
        <${item.folder ? FolderRow : KeyRow} key=${`${item.folder}${item.key}`} item=${item} name=${item.name} top=${top} />`)}
    </ul>
    <${More} pages=${pages} />`;
}

const Branch = ({ prefix, top }) => html`<div class="branch"><${Rows} pages=${useTree(prefix)} top=${top} /></div>`;

function Search({ prefix, query, values }) {
  const pages = usePages("search", { prefix, query, values }, { batch: BATCH });
  return html`
    <div class="toolbar search-scope">
      <${Choice} label="Search in" options=${{ keys: "Keys", values: "Keys and values" }} value=${values ? "values" : "keys"}
        onChange=${(scope) => setParams({ in: scope === "values" ? scope : null })} />
      <span class="spacer" />
      <span class="muted" role="status">${pages.last && count(pages.items.length, "match", "matches")}</span>
      <${Button} icon="close" label="End the search" onClick=${() => setParams({ search: null, in: null })} />
    </div>
    <${Pending} error=${pages.error} ready=${pages.last} />
    <ul class="flat">
      ${pages.items.map((item) => html`<${KeyRow} key=${item.key} item=${item} name=${item.key.slice(prefix.length)} top=${prefix} />`)}
    </ul>
    ${pages.complete && !pages.items.length && html`
      <${Empty} icon="search" title="No matches">No ${values ? "key or value" : "key"} in this folder contains <code>${query}</code>.<//>`}
    <${More} pages=${pages} label="Search further" progress="${count(pages.last?.remaining, "key")} left" />`;
}

function Readable() {
  const { prefixes } = session.get();
  return prefixes.length > 0 && html`
    <p class="note">You can read:</p>
    <ul class="flat">${prefixes.map((prefix) => html`
      <li><a class="row" data-row href=${link("keys", { prefix })}><${Icon} name="folder" /><span class="mono name">${prefix}</span></a></li>`)}
    </ul>`;
}

function FolderPane({ prefix, total, onCommits }) {
  const remove = () => dialog.set(html`<${DeletePrefix} prefix=${prefix} />`);
  return html`
    <div class="pane-head">
      <h2 class=${prefix && "mono"}>${prefix || "All keys"}</h2>
      <div class="toolbar">
        ${prefix && html`<${Share} target=${{ prefix }} />`}
        ${prefix && total > 0 && session.get().write && html`<${Button} icon="trash" label="Delete folder" onClick=${remove} />`}
        <a class="button" href=${link("usage", { prefix })}><${Icon} name="usage" />Sizes</a>
      </div>
    </div>
    <div class="section-head">
      <h3>Recent changes</h3><a href=${link("changes", { prefix, only: "deletions" })}>Show deletions</a>
    </div>
    <${Feed} prefix=${prefix} batch=${15} onCommits=${onCommits} />`;
}

function Browser({ prefix }) {
  const { params } = route.get();
  const tree = useTree(prefix);
  // The tree does not move under the pointer. It only says that it is older than the last creation or deletion.
  const [lastChange, setLastChange] = useState(0);
  const onCommits = (commits) => {
    const last = commits.findLast(({ changes }) => changes.some(({ type }) => type !== "update"));
    if (last) setLastChange(last.revision);
  };
  const denied = tree.error?.code === "denied";
  return html`
    <div class="browser ${params.key == null ? "" : "has-key"}">
      <section class="tree" aria-label="Key tree">
        <div class="tree-head">
          <${Breadcrumbs} view="keys" prefix=${prefix} />
          <${Filter} icon="search" label="Search this folder" shortcut="/" value=${params.search ?? ""}
            onChange=${(text) => setParams({ prefix, search: text || null })} />
        </div>
        <div class="tree-body">
          ${params.search
            ? html`<${Search} prefix=${prefix} query=${params.search} values=${params.in === "values"} />`
            : html`<${Rows} pages=${tree} top=${prefix} />`}
          ${denied && html`<${Readable} />`}
          ${!params.search && tree.complete && !tree.items.length && html`
            <${Empty} icon="folder" title=${prefix ? "This folder is empty" : "No keys yet"}>
              ${prefix ? "If its keys were deleted, you can undo that in the recent changes." : html`Create one with <${Command} text="kv put KEY VALUE" />.`}
            <//>`}
        </div>
        <div class="tree-foot">
          <span>${tree.first && count(tree.first.total, "key")}</span>
          ${lastChange > tree.first?.revision
            ? html`<${Button} kind="small" icon="reload" shortcut="r" onClick=${reload}>Show changes<//>`
            : html`<${Button} icon="reload" label="Reload" shortcut="r" onClick=${reload} />`}
          <span class="spacer" />
          <${Filter} label="Separator" placeholder="none" value=${separator()}
            onChange=${(text) => go("keys", { prefix: params.prefix, separator: text === "/" ? null : text })} />
        </div>
      </section>
      <section class="pane stack" aria-label="Details">
        ${params.key != null && html`<${KeyPane} key=${params.key} name=${params.key} />`}
        ${params.key == null && !denied && html`<${FolderPane} prefix=${prefix} total=${tree.first?.total} onCommits=${onCommits} />`}
      </section>
    </div>`;
}

export function Keys() {
  const prefix = usePrefix(route.use().params.prefix, separator());
  const create = () => dialog.set(html`<${NewKey} prefix=${prefix ?? ""} />`);
  return html`
    <${Header} title="Keys">
      ${session.get().write && html`<${Button} kind="primary" icon="create" shortcut="n" onClick=${create}>New key<//>`}
    <//>
    ${prefix == null ? html`<div class="content"><${Pending} /></div>` : html`<${Browser} prefix=${prefix} />`}`;
}
